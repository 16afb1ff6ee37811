//! Which CPUs share a physical core or a NUMA node, and the order in which cores take them. Scope: read once at start.
//! Invariants: a CPU that `/sys` says nothing about counts as a physical core of its own, on node 0.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use super::tuning::word;

/// Where a CPU is. The order of the fields is the order in which CPUs are taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cpu {
    /// How many usable siblings have a lower number.
    pub thread: usize,
    pub node: usize,
    /// The lowest CPU number of its physical core.
    pub physical: usize,
    pub id: usize,
}

/// Locates `cpus` in the tree at `sys`. Every physical core comes before any second thread, because a stream's shards go
/// to consecutive cores.
pub fn read(sys: &Path, cpus: &[usize]) -> Vec<Cpu> {
    let mut threads = BTreeMap::new();
    let locate = |&id: &usize| {
        let directory = sys.join(format!("devices/system/cpu/cpu{id}"));
        let siblings = cpu_list(&directory.join("topology/thread_siblings_list"));
        let physical = siblings.first().copied().unwrap_or(id);
        let names = fs::read_dir(&directory).into_iter().flatten().flatten().map(|entry| entry.file_name());
        let node = names.filter_map(|name| name.to_str()?.strip_prefix("node")?.parse().ok()).next();
        let thread = *threads.entry(physical).and_modify(|count| *count += 1).or_insert(0);
        Cpu { thread, node: node.unwrap_or(0), physical, id }
    };
    let mut located: Vec<Cpu> = cpus.iter().map(locate).collect();
    located.sort();
    located
}

/// The NUMA nodes that the CPUs are on.
pub fn nodes(cpus: &[Cpu]) -> BTreeSet<usize> {
    cpus.iter().map(|cpu| cpu.node).collect()
}

/// Reads a list such as `0-3,8`. It is empty if the file is unreadable.
pub fn cpu_list(path: &Path) -> Vec<usize> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(usize::from(first.parse::<u16>().ok()?)..=last.parse::<u16>().ok()?.into())
    };
    word(path).unwrap_or_default().split(',').filter_map(range).flatten().collect()
}

/// Makes this thread allocate on its CPU's node, and keeps automatic NUMA balancing from unmapping its pages to see who
/// uses them. A policy that the process has inherited, as from `numactl`, stays.
///
/// # Errors
/// The kernel has no NUMA support, or a seccomp filter forbids the calls.
pub fn keep_memory_local() -> std::io::Result<()> {
    let (mut mode, no_nodes) = (libc::MPOL_DEFAULT, std::ptr::null_mut::<libc::c_ulong>());
    // SAFETY: `mode` outlives the call, and both calls accept a null node mask of length 0.
    let failed = unsafe {
        libc::syscall(libc::SYS_get_mempolicy, &raw mut mode, no_nodes, 0usize, 0usize, 0usize) != 0
            || mode == libc::MPOL_DEFAULT
                && libc::syscall(libc::SYS_set_mempolicy, libc::MPOL_LOCAL, no_nodes, 0usize) != 0
    };
    if failed { Err(std::io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two nodes with two physical cores each, whose threads have consecutive numbers.
    fn imitate(sys: &Path) {
        for id in 0..8 {
            let cpu = sys.join(format!("devices/system/cpu/cpu{id}"));
            fs::create_dir_all(cpu.join(format!("node{}", id / 2 % 2))).unwrap();
            fs::create_dir(cpu.join("topology")).unwrap();
            fs::write(cpu.join("topology/thread_siblings_list"), format!("{}-{}\n", id & !1, id | 1))
                .unwrap();
        }
    }

    #[test]
    fn physical_cores_come_first_and_node_by_node() {
        let sys = tempfile::tempdir().unwrap();
        let order =
            |cpus: &[usize]| Vec::from_iter(read(sys.path(), cpus).iter().map(|cpu| (cpu.id, cpu.thread)));
        assert_eq!(order(&[0, 1, 5]), [(0, 0), (1, 0), (5, 0)], "without a topology, every CPU is a core");
        imitate(sys.path());
        assert_eq!(
            order(&[0, 1, 2, 3, 4, 5, 6, 7]),
            [(0, 0), (4, 0), (2, 0), (6, 0), (1, 1), (5, 1), (3, 1), (7, 1)]
        );
        assert_eq!(order(&[1, 2, 3]), [(1, 0), (2, 0), (3, 1)], "a cpuset may leave only the second thread");
    }
}
