//! Host settings that cost speed or distort measurements: the frequency governor, the clock source and huge pages.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::{Finding, Severity, finding};

const HUGE_PAGES: &str = "/sys/kernel/mm/transparent_hugepage/enabled";

/// The frequency governors in use; empty where the kernel has none.
pub fn governors() -> Vec<String> {
    governors_in(Path::new("/sys/devices/system/cpu"))
}

/// The kernel's current clock source.
pub fn clock_source() -> Option<String> {
    word(Path::new("/sys/devices/system/clocksource/clocksource0/current_clocksource"))
}

/// Warns about a governor that lowers the frequency.
pub fn check_governors(governors: &[String]) -> Option<Finding> {
    let governor = governors.iter().find(|name| *name != "performance")?;
    finding(
        Severity::Warning,
        format!("the frequency governor is {governor}"),
        "write `performance` to each CPU's cpufreq/scaling_governor",
    )
}

/// Warns about a clock that cannot be read from user space.
pub fn check_clock_source(source: &str) -> Option<Finding> {
    if matches!(source, "tsc" | "kvm-clock" | "arch_sys_counter" | "hyperv_clocksource_tsc_page") {
        return None;
    }
    finding(
        Severity::Warning,
        format!("the clock source is {source}: reading it is a system call"),
        "boot with a stable TSC, or expect latencies to include that cost",
    )
}

/// The kernel's choices for transparent huge pages, with the current one in brackets.
pub fn huge_pages() -> Option<String> {
    word(Path::new(HUGE_PAGES))
}

/// Warns if the allocator gets no huge pages. A direct write must then pin and transfer each 4 KiB page separately.
pub fn check_huge_pages(choices: &str) -> Option<Finding> {
    if !choices.contains("[never]") {
        return None;
    }
    finding(
        Severity::Warning,
        "transparent huge pages are disabled, which slows large durable writes".to_owned(),
        format!("write `madvise` to {HUGE_PAGES}"),
    )
}

pub(super) fn word(path: &Path) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    let text = text.trim();
    (!text.is_empty()).then(|| text.to_owned())
}

fn governors_in(cpus: &Path) -> Vec<String> {
    let directories = fs::read_dir(cpus).into_iter().flatten().flatten();
    let found: BTreeSet<String> =
        directories.filter_map(|cpu| word(&cpu.path().join("cpufreq/scaling_governor"))).collect();
    found.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_disabled_huge_pages_are_reported() {
        let choices = ["[always] madvise never", "always [madvise] never", "always madvise [never]"];
        assert_eq!(choices.map(|choices| check_huge_pages(choices).is_some()), [false, false, true]);
    }
}
