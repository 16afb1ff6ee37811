//! Limits and settings of the machine as the kernel reports them. Scope: plain values.
//! Not here: whether they are enough (`felix_runtime::probe`, the parent).

use std::fmt;

use felix_runtime::probe::{Facts, tuning};
use serde::{Deserialize, Serialize};

use crate::machine::load_average;

/// The kernel limits and settings that affect a measurement.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Host {
    /// Why io_uring cannot be used; `None` when it can.
    pub io_uring_error: Option<String>,
    /// Bytes of memory that may be locked; `None` is without limit.
    pub memlock_bytes: Option<u64>,
    pub memlock_ignored: bool,
    pub open_files: Option<u64>,
    /// The UDP buffer sizes granted when requesting the broker's, in bytes.
    pub udp_recv_bytes: Option<usize>,
    pub udp_send_bytes: Option<usize>,
    pub cpus_allowed: Vec<usize>,
    /// The cgroup's CPU quota, in CPUs.
    pub cpu_quota: Option<f64>,
    /// The frequency governors in use, each once; empty where the kernel has none.
    pub governors: Vec<String>,
    pub clock_source: Option<String>,
    pub load_average: f64,
}

impl Host {
    /// Combines `facts` with further settings read from the kernel.
    #[must_use]
    pub fn look(facts: &Facts) -> Host {
        let granted = facts.udp_granted.as_ref().ok();
        Host {
            io_uring_error: facts
                .io_uring
                .err()
                .map(|errno| std::io::Error::from_raw_os_error(errno).to_string()),
            memlock_bytes: facts.memlock_bytes,
            memlock_ignored: facts.cap_ipc_lock,
            open_files: facts.open_files_soft,
            udp_recv_bytes: granted.map(|sizes| sizes.recv_bytes),
            udp_send_bytes: granted.map(|sizes| sizes.send_bytes),
            cpus_allowed: facts.cpus_allowed.clone(),
            cpu_quota: facts.cpu_quota,
            governors: tuning::governors(),
            clock_source: tuning::clock_source(),
            load_average: load_average(),
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = |value: Option<u64>| value.map_or("no limit".to_owned(), |value| value.to_string());
        let size = |value: Option<usize>| value.map_or("unknown".to_owned(), |value| value.to_string());
        writeln!(f, "io_uring   {}", self.io_uring_error.as_deref().unwrap_or("works"))?;
        let ignored = if self.memlock_ignored { ", not applied to this process" } else { "" };
        writeln!(f, "memlock    {} bytes{ignored}", number(self.memlock_bytes))?;
        writeln!(f, "open files {}", number(self.open_files))?;
        writeln!(
            f,
            "UDP        buffers of {} bytes to receive and {} to send",
            size(self.udp_recv_bytes),
            size(self.udp_send_bytes)
        )?;
        let governors = if self.governors.is_empty() { "none".to_owned() } else { self.governors.join(", ") };
        writeln!(
            f,
            "CPUs       {} allowed, governor {governors}, clock {}, load average {:.1}",
            self.cpus_allowed.len(),
            self.clock_source.as_deref().unwrap_or("unknown"),
            self.load_average
        )
    }
}
