//! CPU and memory limits of this process under cgroup v1, v2 or both. The tightest limit of any ancestor applies.

use std::path::{Path, PathBuf};

/// Returns a file's contents, or None if it cannot be read.
pub(super) type Read<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// The smaller of physical memory and the cgroup's limits.
pub(super) fn memory_bytes(read: Read<'_>) -> Option<u64> {
    let physical = read(Path::new("/proc/meminfo")).and_then(|meminfo| {
        let kib = super::facts::field(&meminfo, "MemTotal:")?.split_whitespace().next()?;
        kib.parse::<u64>().ok()?.checked_mul(1_024)
    });
    directories(read, "memory")
        .iter()
        .flat_map(|group| ["memory.max", "memory.high", "memory.limit_in_bytes"].map(|name| group.join(name)))
        .filter_map(|file| read(&file)?.trim().parse::<u64>().ok())
        // v1 reports "unlimited" as a huge number.
        .filter(|bytes| *bytes < 1 << 60)
        .chain(physical)
        .min()
}

/// The CPU quota, in CPUs.
pub(super) fn cpu_quota(read: Read<'_>) -> Option<f64> {
    let quota = |group: &PathBuf| {
        let file = |name| read(&group.join(name));
        let v1 = || Some(format!("{} {}", file("cpu.cfs_quota_us")?, file("cpu.cfs_period_us")?));
        parse_cpu_max(&file("cpu.max").or_else(v1)?)
    };
    directories(read, "cpu").iter().filter_map(quota).reduce(f64::min)
}

/// Parses "QUOTA PERIOD"; a quota of `max` or -1 is unlimited.
pub(super) fn parse_cpu_max(text: &str) -> Option<f64> {
    let mut words = text.split_whitespace();
    let quota: f64 = words.next()?.parse().ok()?;
    let period: f64 = words.next()?.parse().ok()?;
    (quota > 0.0 && period > 0.0).then_some(quota / period)
}

/// Our group and its visible ancestors in the hierarchy that has `controller`.
fn directories(read: Read<'_>, controller: &str) -> Vec<PathBuf> {
    let listed = |list: &str| list.split(',').any(|name| name == controller);
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let groups = || groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let v1 = groups().find(|(controllers, _)| listed(controllers));
    let Some((_, group)) = v1.or_else(|| groups().find(|(controllers, _)| controllers.is_empty())) else {
        return Vec::new();
    };
    let in_mount = |line: &str| {
        let (mount, source) = line.split_once(" - ")?;
        let ours = match source.split(' ').collect::<Vec<_>>()[..] {
            ["cgroup", _, options] => listed(options),
            ["cgroup2", ..] => v1.is_none(),
            _ => false,
        };
        let mut fields = mount.split(' ').skip(3);
        let (root, point) = (fields.next()?, Path::new(fields.next()?));
        // A container may have only its own subtree mounted.
        let below = Path::new(group).strip_prefix(root).unwrap_or(Path::new(""));
        ours.then(|| below.ancestors().map(|path| point.join(path)).collect::<Vec<_>>())
    };
    read(Path::new("/proc/self/mountinfo"))
        .unwrap_or_default()
        .lines()
        .filter_map(in_mount)
        .flatten()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIFIED: &str = "30 20 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw";
    const HYBRID: &str = "30 20 0:26 / /cg/unified rw - cgroup2 cgroup2 rw\n\
                          31 20 0:27 / /cg/memory rw - cgroup cgroup rw,memory\n\
                          32 20 0:28 /docker/a /cg/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct";

    fn limits(mounts: &str, groups: &str, files: &[(&str, &str)]) -> (Option<u64>, Option<f64>) {
        let proc = [
            ("/proc/self/mountinfo", mounts),
            ("/proc/self/cgroup", groups),
            ("/proc/meminfo", "MemTotal:  8 kB\n"),
        ];
        let read = |path: &Path| {
            proc.iter()
                .chain(files)
                .find(|(name, _)| Path::new(name) == path)
                .map(|(_, text)| (*text).to_owned())
        };
        (memory_bytes(&read), cpu_quota(&read))
    }

    #[test]
    fn the_limits_of_an_ancestor_cgroup_apply() {
        let files = [
            ("/cg/pod/app/memory.max", "max\n"),
            ("/cg/pod/memory.max", "4096\n"),
            ("/cg/pod/app/cpu.max", "400000 100000\n"),
            ("/cg/pod/cpu.max", "150000 100000\n"),
        ];
        assert_eq!(limits(UNIFIED, "0::/pod/app\n", &files), (Some(4_096), Some(1.5)));
        assert_eq!(limits(UNIFIED, "0::/other\n", &files), (Some(8_192), None));
        assert_eq!(limits("", "", &files), (Some(8_192), None));
    }

    #[test]
    fn a_hybrid_host_keeps_its_limits_in_v1() {
        let files = [
            ("/cg/memory/jobs/a/memory.limit_in_bytes", "9223372036854771712\n"),
            ("/cg/memory/jobs/memory.limit_in_bytes", "2048\n"),
            ("/cg/cpu,cpuacct/cpu.cfs_quota_us", "-1\n"),
            ("/cg/cpu,cpuacct/cpu.cfs_period_us", "100000\n"),
            ("/cg/cpu,cpuacct/b/cpu.cfs_quota_us", "200000\n"),
            ("/cg/cpu,cpuacct/b/cpu.cfs_period_us", "100000\n"),
        ];
        let groups = "5:cpuset:/\n4:memory:/jobs/a\n2:cpu,cpuacct:/docker/a/b\n0::/user.slice\n";
        assert_eq!(limits(HYBRID, groups, &files), (Some(2_048), Some(2.0)));
    }
}
