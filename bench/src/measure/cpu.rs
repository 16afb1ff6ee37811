//! CPU time of a process and its threads from /proc. Scope: one process on this machine.
//! Owns: reading `stat` files and taking differences.
//! Invariants: threads that ended within the window count only for the process. Times come from the scheduler's
//! nanosecond counters where they exist, and otherwise from clock ticks, which are usually 10 ms.
//! Not here: what the time is divided by (`report`).

use std::collections::HashMap;
use std::fs;
use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A sample of a process's cumulative CPU time.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct CpuSample {
    process_ticks: u64,
    /// By thread id.
    threads: HashMap<u64, ThreadSample>,
}

/// A sample of one thread.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct ThreadSample {
    name: String,
    ticks: u64,
    /// 0 where the kernel does not count it.
    ran_nanos: u64,
    /// Time spent waiting for a CPU; 0 where the kernel does not count it.
    waited_nanos: u64,
}

/// CPU time a process used in a window.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct CpuUse {
    /// User and system seconds of all threads.
    pub seconds: f64,
    /// The busiest thread's share of the window, percent: for a pinned core, how busy that core was.
    pub core_busy_percent: f64,
    /// How long that thread waited for a CPU, as a percentage of the window. If it waited, the run measured the machine
    /// rather than the server.
    pub core_waited_percent: f64,
    /// Threads that used CPU time, the busiest first.
    pub threads: Vec<ThreadUse>,
}

/// CPU time a thread used in a window.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ThreadUse {
    pub name: String,
    pub seconds: f64,
}

impl CpuSample {
    /// CPU time of process `pid` until now.
    ///
    /// # Errors
    /// The process does not exist, or its `stat` is malformed. A thread that exits meanwhile is left out.
    pub(crate) fn of(pid: u32) -> io::Result<CpuSample> {
        let folder = crate::proc::folder(pid);
        let (_, process_ticks) = parse_stat(&fs::read_to_string(folder.join("stat"))?)?;
        let mut threads = HashMap::new();
        for entry in fs::read_dir(folder.join("task"))? {
            let entry = entry?;
            let Some(thread) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };
            if let Ok(text) = fs::read_to_string(entry.path().join("stat")) {
                let (name, ticks) = parse_stat(&text)?;
                let schedstat = fs::read_to_string(entry.path().join("schedstat")).unwrap_or_default();
                let (ran_nanos, waited_nanos) = parse_schedstat(&schedstat).unwrap_or_default();
                threads.insert(thread, ThreadSample { name, ticks, ran_nanos, waited_nanos });
            }
        }
        Ok(CpuSample { process_ticks, threads })
    }

    /// What was used since `earlier`, a sample of the same process `window` ago.
    #[must_use]
    pub(crate) fn since(&self, earlier: &CpuSample, window: Duration) -> CpuUse {
        let seconds = |ticks: u64| ticks as f64 / rustix::param::clock_ticks_per_second() as f64;
        // User and system ticks are rounded separately. A larger gap means that `precise` missed some time.
        let refine = |ticks: u64, precise: f64| {
            if precise > 0.0 && seconds(ticks) < precise + seconds(3) { precise } else { seconds(ticks) }
        };
        let none = ThreadSample::default();
        let mut threads: Vec<(ThreadUse, u64)> = self
            .threads
            .iter()
            .map(|(thread, now)| {
                let before = earlier.threads.get(thread).unwrap_or(&none);
                let ran = now.ran_nanos.saturating_sub(before.ran_nanos) as f64 / 1e9;
                let used = refine(now.ticks.saturating_sub(before.ticks), ran);
                let waited = now.waited_nanos.saturating_sub(before.waited_nanos);
                (ThreadUse { name: now.name.clone(), seconds: used }, waited)
            })
            .filter(|(thread, _)| thread.seconds > 0.0)
            .collect();
        threads.sort_by(|(a, _), (b, _)| b.seconds.total_cmp(&a.seconds));
        let (busy, waited) =
            threads.first().map_or((0.0, 0.0), |(thread, waited)| (thread.seconds, *waited as f64 / 1e9));
        let percent = |seconds: f64| 100.0 * seconds / window.as_secs_f64().max(f64::MIN_POSITIVE);
        let of_threads = threads.iter().map(|(thread, _)| thread.seconds).sum();
        CpuUse {
            seconds: refine(self.process_ticks.saturating_sub(earlier.process_ticks), of_threads),
            core_busy_percent: percent(busy),
            core_waited_percent: percent(waited),
            threads: threads.into_iter().map(|(thread, _)| thread).collect(),
        }
    }
}

/// Treats several processes as one.
impl std::iter::Sum for CpuSample {
    fn sum<I: Iterator<Item = CpuSample>>(samples: I) -> CpuSample {
        samples.zip(0..).fold(CpuSample::default(), |mut all, (sample, index)| {
            all.process_ticks += sample.process_ticks;
            // Threads on different hosts may have the same id.
            all.threads.extend(sample.threads.into_iter().map(|(id, thread)| (id << 8 | index, thread)));
            all
        })
    }
}

/// Name and user plus system ticks of a `stat` line. The name is in brackets and may hold brackets and spaces itself.
fn parse_stat(line: &str) -> io::Result<(String, u64)> {
    let broken = || io::Error::new(io::ErrorKind::InvalidData, "not a stat line");
    let (before, after) = line.rsplit_once(')').ok_or_else(broken)?;
    let (_, name) = before.split_once('(').ok_or_else(broken)?;
    // After the name: state, then ten fields, then utime and stime.
    let mut fields = after.split_ascii_whitespace().skip(11);
    let mut ticks = || fields.next().and_then(|field| field.parse::<u64>().ok()).ok_or_else(broken);
    Ok((name.to_owned(), ticks()? + ticks()?))
}

/// The nanoseconds on a CPU, and waiting for one, in a `schedstat` line.
fn parse_schedstat(line: &str) -> Option<(u64, u64)> {
    let mut fields = line.split_ascii_whitespace().map(|field| field.parse().ok());
    Some((fields.next()??, fields.next()??))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_brackets_and_spaces_does_not_shift_the_fields() {
        let line = "42 (a (b) c) S 1 42 42 0 -1 4194304 107 0 0 0 250 31 0 0 20 0 1 0 7 9 8";
        assert_eq!(parse_stat(line).unwrap(), ("a (b) c".to_owned(), 281));
        assert!(parse_stat("42 nothing").is_err());
        assert!(parse_stat("42 (x) S 1 2").is_err());
        assert_eq!((parse_schedstat("500 77 3\n"), parse_schedstat("")), (Some((500, 77)), None));
    }

    #[test]
    fn a_difference_counts_new_threads_whole_and_sorts_by_use() {
        let thread = |name: &str, ticks, waited_nanos| ThreadSample {
            name: name.to_owned(),
            ticks,
            ran_nanos: 0,
            waited_nanos,
        };
        let earlier = CpuSample {
            process_ticks: 100,
            threads: HashMap::from([(1, thread("core", 90, 1_000_000_000))]),
        };
        let later = CpuSample {
            process_ticks: 350,
            threads: HashMap::from([
                (1, thread("core", 290, 2_000_000_000)),
                (2, thread("admin", 50, 9_000_000_000)),
            ]),
        };
        let used = later.since(&earlier, Duration::from_secs(4));
        let per_tick = 1.0 / rustix::param::clock_ticks_per_second() as f64;
        assert!((used.seconds - 250.0 * per_tick).abs() < 1e-9);
        assert_eq!(used.threads.iter().map(|t| t.name.as_str()).collect::<Vec<_>>(), ["core", "admin"]);
        assert!((used.core_busy_percent - 200.0 * per_tick / 4.0 * 100.0).abs() < 1e-9);
        assert!((used.core_waited_percent - 25.0).abs() < 1e-9, "one of four seconds");
    }

    #[test]
    fn nanoseconds_refine_ticks_unless_a_thread_is_missing() {
        let used = |process_ticks| {
            let thread = ThreadSample { ticks: 12, ran_nanos: 125_000_000, ..ThreadSample::default() };
            let sample = CpuSample { process_ticks, threads: HashMap::from([(1, thread)]) };
            sample.since(&CpuSample::default(), Duration::from_secs(1)).seconds
        };
        assert_eq!((used(12), used(rustix::param::clock_ticks_per_second())), (0.125, 1.0));
    }

    #[test]
    fn this_process_has_used_something_once_it_has_worked() {
        let pid = std::process::id();
        let before = CpuSample::of(pid).unwrap();
        let begun = std::time::Instant::now();
        // The condition is the kernel's own count, which moves in ticks.
        while CpuSample::of(pid).unwrap().since(&before, begun.elapsed()).seconds == 0.0 {
            assert!(begun.elapsed() < Duration::from_secs(20), "no CPU time was counted");
        }
    }
}
