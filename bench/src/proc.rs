//! Reads a process's `/proc` entries by pid. Scope: functions.
//! Invariants: pids belong to our PID namespace, even if `/proc` belongs to an enclosing namespace.
//! Not here: interpreting the files.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The `/proc` directory of process `pid`. If there is no such process, the path does not exist.
#[must_use]
pub(crate) fn folder(pid: u32) -> PathBuf {
    let named = Path::new("/proc").join(pid.to_string());
    let this_pid = std::process::id();
    if pid == this_pid {
        return PathBuf::from("/proc/self");
    }
    if fs::read_link("/proc/self").is_ok_and(|link| link == Path::new(&this_pid.to_string())) {
        return named;
    }
    // This `/proc` belongs to another namespace. It names processes by that namespace's pids, and lists ours alongside.
    let namespace = |folder: &Path| fs::read_link(folder.join("ns/pid")).ok();
    let ours = namespace(Path::new("/proc/self"));
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path());
    let mut same = entries.filter(|folder| {
        let status = fs::read_to_string(folder.join("status")).unwrap_or_default();
        innermost_id(&status) == Some(pid) && ours.is_some() && namespace(folder) == ours
    });
    same.next().unwrap_or_else(|| PathBuf::from("/proc/none"))
}

/// Resident memory of process `pid`, bytes.
///
/// # Errors
/// There is no such process, or the kernel does not report it.
pub(crate) fn resident_bytes(pid: u32) -> io::Result<u64> {
    status_bytes(pid, "VmRSS")
}

/// The most resident memory that process `pid` has had, in bytes.
pub(crate) fn peak_resident_bytes(pid: u32) -> io::Result<u64> {
    status_bytes(pid, "VmHWM")
}

fn status_bytes(pid: u32, field: &str) -> io::Result<u64> {
    let status = fs::read_to_string(folder(pid).join("status"))?;
    parse_bytes(&status, field).ok_or_else(|| io::Error::other(format!("process {pid} reports no {field}")))
}

fn parse_bytes(status: &str, field: &str) -> Option<u64> {
    status_number(status, field)?.checked_mul(1_024)
}

/// A number from `/proc/<pid>/status`, in the file's own unit.
pub(crate) fn status_number(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    line.split_whitespace().next()?.parse().ok()
}

/// The innermost-namespace pid in a `status` file.
fn innermost_id(status: &str) -> Option<u32> {
    let ids = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
    ids.split_ascii_whitespace().next_back()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_process_is_found_by_the_id_it_has_here() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // A reply proves that the child has executed the program, and is not still about to.
        child.stdin.as_mut().unwrap().write_all(b".").unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let command = fs::read(folder(child.id()).join("cmdline")).unwrap();
        drop(child.stdin.take());
        child.wait().unwrap();
        assert_eq!(command, b"cat\0");
        assert!(!folder(child.id()).join("stat").exists());
        assert!(folder(std::process::id()).join("stat").exists());
    }

    #[test]
    fn resident_memory_is_reported_in_bytes() {
        let resident = |status| parse_bytes(status, "VmRSS");
        assert_eq!(resident("Name:\tx\nVmRSS:\t    1532 kB\nRssAnon:\t 1 kB\n"), Some(1_568_768));
        assert_eq!((resident("VmRSS: many kB"), resident("Name:\tx\n")), (None, None));
        assert!(resident_bytes(std::process::id()).unwrap() > 1 << 20);
    }

    #[test]
    fn a_status_is_read_by_whole_names() {
        let status = "VmLck:\t      12 kB\nThreads:\t7\nVmPin:\t 0 kB\n";
        assert_eq!((status_number(status, "VmLck"), status_number(status, "Threads")), (Some(12), Some(7)));
        assert_eq!((status_number(status, "Vm"), status_number(status, "VmRSS")), (None, None));
    }

    #[test]
    fn the_last_number_is_that_of_the_innermost_namespace() {
        assert_eq!(innermost_id("Name:\tcat\nNSpid:\t9120\t12\nThreads:\t1\n"), Some(12));
        assert_eq!(innermost_id("NSpid:\t7\n"), Some(7));
        assert_eq!(innermost_id("Name:\tcat\n"), None);
    }
}
