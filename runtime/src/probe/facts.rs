//! Reads facts about this machine.
//! Scope: read once at start. Owns nothing afterwards.
//! Invariants: whatever cannot be read is unknown (`None` or empty), never a guess.
//! Not here: whether it is enough (`probe`).

use std::fs;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::path::Path;

use super::cgroup;
use super::tuning::word;
use crate::udp::{BufferSizes, grantable, host_has_ipv6};

const CAP_IPC_LOCK_BIT: u32 = 14;

/// What was found. An `Err` holds an errno.
#[derive(Debug, Clone)]
pub struct Facts {
    /// The release, such as `6.1.0-18-amd64`.
    pub kernel: Option<String>,
    pub io_uring: Result<(), i32>,
    /// Whether the sysctl of this name restricts io_uring.
    pub io_uring_disabled: bool,
    /// Soft limit of locked memory; `None` is unlimited or unknown.
    pub memlock_bytes: Option<u64>,
    /// With this capability the kernel ignores the limit.
    pub cap_ipc_lock: bool,
    /// `None` is unlimited or unknown.
    pub open_files_soft: Option<u64>,
    pub open_files_hard: Option<u64>,
    /// The buffer sizes granted to a socket that requested the wanted sizes.
    pub udp_granted: Result<BufferSizes, i32>,
    /// Ascending; empty when unknown.
    pub cpus_allowed: Vec<usize>,
    /// The cgroup's CPU quota, in CPUs, if it has one.
    pub cpu_quota: Option<f64>,
    /// The smaller of physical memory and the cgroup's limit.
    pub memory_bytes: Option<u64>,
    pub page_bytes: u64,
    /// Whether a seccomp filter restricts this process.
    pub seccomp: bool,
    pub ipv6: bool,
}

impl Facts {
    /// Queries the kernel. `udp_buffers` are the sizes to try on a temporary socket.
    pub fn read(udp_buffers: BufferSizes) -> Facts {
        let limits = fs::read_to_string("/proc/self/limits").unwrap_or_default();
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let (open_files_soft, open_files_hard) = limit(&limits, "Max open files");
        let read = |path: &Path| fs::read_to_string(path).ok();
        Facts {
            kernel: word(Path::new("/proc/sys/kernel/osrelease")),
            io_uring: try_io_uring(),
            io_uring_disabled: word(Path::new("/proc/sys/kernel/io_uring_disabled"))
                .is_some_and(|mode| mode != "0"),
            memlock_bytes: memlock_bytes(),
            page_bytes: page_bytes(),
            seccomp: field(&status, "Seccomp:").is_some_and(|mode| mode != "0"),
            cap_ipc_lock: has_capability(&status, CAP_IPC_LOCK_BIT),
            open_files_soft,
            open_files_hard,
            udp_granted: grantable(udp_buffers).map_err(|error| error.raw_os_error().unwrap_or(libc::EIO)),
            cpus_allowed: usable_cpus(),
            cpu_quota: cgroup::cpu_quota(&read),
            memory_bytes: cgroup::memory_bytes(&read),
            ipv6: host_has_ipv6(),
        }
    }
}

/// Soft and hard value of one line of `/proc/self/limits`.
pub(super) fn limit(limits: &str, name: &str) -> (Option<u64>, Option<u64>) {
    let line = limits.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    let mut values = line.split_whitespace().map(|word| word.parse().ok());
    (values.next().flatten(), values.next().flatten())
}

pub(super) fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

pub(super) fn has_capability(status: &str, bit: u32) -> bool {
    field(status, "CapEff:")
        .and_then(|hex| u64::from_str_radix(hex, 16).ok())
        .is_some_and(|set| set >> bit & 1 == 1)
}

/// The CPUs we may run on. Unlike `Cpus_allowed_list` in `/proc`, this leaves out offline ones.
fn usable_cpus() -> Vec<usize> {
    core_affinity::get_core_ids().unwrap_or_default().into_iter().map(|cpu| cpu.id).collect()
}

/// A comma-separated list.
pub(super) fn list_cpus(cpus: &[usize]) -> String {
    cpus.iter().map(usize::to_string).collect::<Vec<_>>().join(",")
}

/// The soft limit on locked memory; None if unlimited or unknown.
pub(super) fn memlock_bytes() -> Option<u64> {
    limit(&fs::read_to_string("/proc/self/limits").ok()?, "Max locked memory").0
}

pub(super) fn page_bytes() -> u64 {
    // SAFETY: no pointers are involved.
    u64::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4_096)
}

/// Creates a small ring, enters it and closes it.
pub(super) fn try_io_uring() -> Result<(), i32> {
    const ENTRIES: libc::c_long = 4;
    // struct io_uring_params: 120 bytes, all zero for a plain ring.
    let mut params = [0u64; 15];
    // SAFETY: the pointer is to 120 writable bytes, the size of io_uring_params; the kernel writes no more.
    let fd = unsafe { libc::syscall(libc::SYS_io_uring_setup, ENTRIES, params.as_mut_ptr()) };
    let errno = || std::io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO);
    match RawFd::try_from(fd) {
        Ok(fd) if fd >= 0 => {
            // SAFETY: the kernel just gave us this descriptor; nobody else has it.
            let _ring = unsafe { OwnedFd::from_raw_fd(fd) };
            // SAFETY: nothing is submitted or awaited, and the only pointer is null.
            let entered = unsafe { libc::syscall(libc::SYS_io_uring_enter, fd, 0, 0, 0, 0_usize, 0_usize) };
            if entered < 0 { Err(errno()) } else { Ok(()) }
        }
        Ok(_) | Err(_) => Err(errno()),
    }
}
