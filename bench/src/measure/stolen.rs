//! CPU time that the host gave to others while a CPU of this machine had work. Scope: the whole machine, from `/proc/stat`.
//! Invariants: stolen time is zero on bare metal, or where the kernel does not count it.
//! Not here: interpreting it (`gate::verdict`).

use std::fs;

/// Clock ticks of all CPUs so far.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StolenSample {
    stolen: u64,
    all: u64,
}

impl StolenSample {
    /// Takes a sample.
    #[must_use]
    pub(crate) fn now() -> StolenSample {
        parse(&fs::read_to_string("/proc/stat").unwrap_or_default()).unwrap_or_default()
    }

    /// The percentage of all CPUs' time since `earlier` that was stolen. A virtual machine that exhausts its quota is
    /// paused entirely, and the host CPU time spent on its disks may count against that quota.
    #[must_use]
    pub(crate) fn percent_since(&self, earlier: &StolenSample) -> f64 {
        let all = self.all.saturating_sub(earlier.all).max(1);
        100.0 * self.stolen.saturating_sub(earlier.stolen) as f64 / all as f64
    }
}

/// Parses the first line: user, nice, system, idle, iowait, irq, softirq, steal. Guest times follow, but are already
/// included in the first two.
fn parse(text: &str) -> Option<StolenSample> {
    let mut fields = text.lines().next()?.split_ascii_whitespace();
    let ticks: Vec<u64> =
        (fields.next()? == "cpu").then(|| fields.take(8).map_while(|field| field.parse().ok()))?.collect();
    Some(StolenSample { stolen: *ticks.get(7)?, all: ticks.iter().sum() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stolen_time_is_a_share_of_all_cpus() {
        let earlier = parse("cpu  100 0 50 800 10 0 0 40 7 0\ncpu0 1 2 3\n").unwrap();
        let later = parse("cpu  160 0 60 810 10 0 0 60 9 0\n").unwrap();
        assert!((later.percent_since(&earlier) - 20.0).abs() < 1e-9);
        assert!(later.percent_since(&later).abs() < 1e-9);
        assert!(
            parse("").is_none() && parse("cpu 1 2 3").is_none() && parse("intr 1 2 3 4 5 6 7 8").is_none()
        );
    }
}
