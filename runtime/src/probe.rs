//! Startup checks of whether this machine provides what a core needs, with a remedy for each problem.
//! Scope: called once per process, before anything else. Owns nothing.
//! Invariants: evaluation is a pure function of [`Facts`] and [`Needs`]; every finding has one line for the problem and
//! one for the fix.
//! Not here: reading the machine (`facts`), limits of the protocol.

mod cgroup;
mod facts;
pub mod offloads;
#[cfg(test)]
mod tests;
pub mod topology;
pub mod tuning;
pub(crate) mod volume;

use std::fmt;
use std::path::PathBuf;

use crate::udp::BufferSizes;
pub use facts::Facts;
use facts::list_cpus;
pub use volume::{probe_volume, try_volume};

/// What an executor registers: its rings, and a little memory.
const MEMLOCK_PER_EXECUTOR_BYTES: u64 = 512 * 1024;
/// Descriptors an executor opens for itself.
pub const FILES_PER_EXECUTOR: u64 = 16;

/// Two mappings and one registered buffer for each of an executor's three rings, and the ring its core sleeps in.
const PAGES_PER_EXECUTOR: u64 = 11;
/// The larger of the two mappings of a core's log ring.
const RING_MAPPING_BYTES: u64 = 16 * 1024;
const RAISE_MEMLOCK: &str = "raise the memlock limit, which all processes of this user share \
                             (`ulimit -l unlimited`, or LimitMEMLOCK=infinity in the unit)";

/// What the process needs from the machine.
#[derive(Debug, Clone)]
pub struct Needs {
    /// How many executors will run.
    pub cores: u16,
    /// The processors they are to be pinned to; empty when they are not.
    pub cpus: Vec<usize>,
    /// Descriptors for files, sockets and HTTP in addition to the executors' own.
    pub open_files: u64,
    pub udp_buffers: BufferSizes,
    /// Whether IPv6 clients are to be served.
    pub ipv6: bool,
    /// Whether logs are kept on disk, which takes one io_uring per core.
    pub logs: bool,
    /// Whether the logs must not fall back to helper threads.
    pub require_io_uring: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The process works, but could perform better.
    Note,
    /// The process works badly, or not for every client.
    Warning,
    /// The process will not start.
    Fatal,
}

/// A problem with the machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub severity: Severity,
    /// What is wrong, with the numbers.
    pub what: String,
    /// What to do about it.
    pub mend: String,
    /// The same remedy, if a script can apply it.
    pub fix: Option<Fix>,
}

/// A change to the host that `felix doctor --fix-script` can print as commands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fix {
    Sysctl(&'static str, u64),
    /// An item of limits.conf(5), in its unit.
    Limit(&'static str, u64),
    CreateDirectory(PathBuf),
    MakePrivate(PathBuf),
}

type Check = fn(&Facts, &Needs) -> Option<Finding>;

/// Every check, by the name that `felix doctor` reports.
pub const CHECKS: [(&str, Check); 9] = [
    ("kernel", kernel),
    ("io_uring", io_uring),
    ("memlock", memlock),
    ("open_files", open_files),
    ("udp_receive", udp_receive),
    ("udp_send", udp_send),
    ("cpus", cpus),
    ("cpu_quota", cpu_quota),
    ("ipv6", ipv6),
];

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.what, self.mend)
    }
}

/// Reads and evaluates the machine. Returns the findings, worst first; none if all is well.
pub fn probe(needs: &Needs) -> Vec<Finding> {
    evaluate(&Facts::read(needs.udp_buffers), needs)
}

/// Evaluates `facts`. Returns the findings, worst first.
pub fn evaluate(facts: &Facts, needs: &Needs) -> Vec<Finding> {
    let mut findings: Vec<Finding> = CHECKS.iter().filter_map(|(_, check)| check(facts, needs)).collect();
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    findings
}

fn finding(severity: Severity, what: String, remedy: impl Into<String>) -> Option<Finding> {
    Some(Finding { severity, what, mend: remedy.into(), fix: None })
}

/// Only a warning, because distributions backport io_uring.
fn kernel(facts: &Facts, _: &Needs) -> Option<Finding> {
    let release = facts.kernel.as_ref()?;
    let mut numbers =
        release.split(|c: char| !c.is_ascii_digit()).map_while(|number| number.parse::<u32>().ok());
    if (numbers.next()?, numbers.next()?) >= (5, 11) {
        return None;
    }
    finding(
        Severity::Warning,
        format!("Linux {release} may lack io_uring features that Felix uses"),
        "upgrade to Linux 5.11 or later",
    )
}

fn io_uring(facts: &Facts, needs: &Needs) -> Option<Finding> {
    missing_io_uring(facts, needs.require_io_uring).filter(|_| needs.logs)
}

/// What a lack of io_uring means for durable storage, if this host lacks it.
pub fn missing_io_uring(facts: &Facts, is_required: bool) -> Option<Finding> {
    let errno = facts.io_uring.err()?;
    let remedy = match errno {
        // A service's own filter allows io_uring, so the sysctl comes first.
        libc::EPERM | libc::EACCES if facts.io_uring_disabled => "set `sysctl kernel.io_uring_disabled=0`",
        // Podman's default profile returns ENOSYS, Docker's EPERM.
        libc::ENOSYS | libc::EPERM | libc::EACCES if facts.seccomp => {
            "a seccomp filter is active and probably blocks it: run the container with \
             `--security-opt seccomp=docs/deploy/seccomp.json`, and check `sysctl kernel.io_uring_disabled`"
        }
        libc::ENOSYS => "run on Linux 5.11 or later with io_uring built in",
        libc::EPERM | libc::EACCES => {
            "set `sysctl kernel.io_uring_disabled=0`, and check SELinux or AppArmor"
        }
        libc::ENOMEM => RAISE_MEMLOCK,
        _ => "see io_uring_setup(2) for this error",
    };
    let error = std::io::Error::from_raw_os_error(errno);
    let (severity, consequence) = match is_required {
        true => (Severity::Fatal, "but require_io_uring is set"),
        false => (Severity::Warning, "so durable storage uses slower helper threads"),
    };
    finding(severity, format!("io_uring is not available, {consequence}: {error}"), remedy).map(|found| {
        Finding {
            fix: facts.io_uring_disabled.then_some(Fix::Sysctl("kernel.io_uring_disabled", 0)),
            ..found
        }
    })
}

/// Only a warning, because only some kernels charge rings to the limit.
fn memlock(facts: &Facts, needs: &Needs) -> Option<Finding> {
    let limit = facts.memlock_bytes.filter(|_| needs.logs && !facts.cap_ipc_lock)?;
    let ring_bytes = 2 * RING_MAPPING_BYTES.next_multiple_of(facts.page_bytes);
    // Executors and the rings that cores sleep in may take the other half.
    let wanted = 2 * ring_bytes * u64::from(needs.cores);
    if limit >= wanted {
        return None;
    }
    finding(
        Severity::Warning,
        format!(
            "the memlock limit is {limit} bytes, but io_uring may need {wanted} for {} cores",
            needs.cores
        ),
        format!("set `ulimit -l {}`, or LimitMEMLOCK={wanted} in the unit", wanted / 1_024),
    )
    .map(|found| Finding { fix: Some(Fix::Limit("memlock", wanted / 1_024)), ..found })
}

/// Whether core `index` can have an executor and still leave half the memlock limit to the rings of logs.
pub(crate) fn executor_fits(index: u16) -> bool {
    let each = MEMLOCK_PER_EXECUTOR_BYTES.max(PAGES_PER_EXECUTOR * facts::page_bytes());
    facts::memlock_bytes().is_none_or(|limit| (u64::from(index) + 1) * each <= limit / 2)
        && facts::try_io_uring().is_ok()
}

/// Adds the likely cause when the kernel refuses a ring for lack of memory.
pub(crate) fn explain_ring_error(error: std::io::Error) -> std::io::Error {
    match error.raw_os_error() {
        Some(libc::ENOMEM) => std::io::Error::new(error.kind(), format!("{error}; {RAISE_MEMLOCK}")),
        _ => error,
    }
}

fn open_files(facts: &Facts, needs: &Needs) -> Option<Finding> {
    let (soft, hard) = (facts.open_files_soft?, facts.open_files_hard);
    let wanted = needs.open_files + u64::from(needs.cores) * FILES_PER_EXECUTOR;
    if soft >= wanted {
        return None;
    }
    let severity =
        if soft < u64::from(needs.cores) * FILES_PER_EXECUTOR { Severity::Fatal } else { Severity::Warning };
    let remedy = match hard {
        Some(hard) if hard < wanted => {
            format!("raise the hard limit too: LimitNOFILE={wanted} in the unit (hard is {hard})")
        }
        Some(_) | None => format!("set `ulimit -n {wanted}`, or LimitNOFILE={wanted} in the unit"),
    };
    finding(severity, format!("the open files limit is {soft}, {wanted} may be needed"), remedy)
        .map(|found| Finding { fix: Some(Fix::Limit("nofile", wanted)), ..found })
}

fn udp_receive(facts: &Facts, needs: &Needs) -> Option<Finding> {
    let granted = facts.udp_granted.ok()?.recv_bytes;
    let wanted = needs.udp_buffers.recv_bytes;
    (granted < wanted).then(|| short_buffer("receive", "net.core.rmem_max", granted, wanted))
}

fn udp_send(facts: &Facts, needs: &Needs) -> Option<Finding> {
    match facts.udp_granted {
        Ok(BufferSizes { send_bytes: granted, .. }) => {
            let wanted = needs.udp_buffers.send_bytes;
            (granted < wanted).then(|| short_buffer("send", "net.core.wmem_max", granted, wanted))
        }
        Err(errno) => finding(
            Severity::Fatal,
            format!("cannot create a UDP socket: {}", std::io::Error::from_raw_os_error(errno)),
            "see socket(2) for this error",
        ),
    }
}

fn short_buffer(which: &str, sysctl: &'static str, granted: usize, wanted: usize) -> Finding {
    // Below a quarter of the requested size, bursts start to lose datagrams.
    let severity = if granted < wanted / 4 { Severity::Warning } else { Severity::Note };
    Finding {
        severity,
        what: format!("requested a UDP {which} buffer of {wanted} bytes but got {granted}"),
        mend: format!("`sysctl {sysctl}={wanted}`, or give CAP_NET_ADMIN"),
        fix: Some(Fix::Sysctl(sysctl, wanted as u64)),
    }
}

fn cpus(facts: &Facts, needs: &Needs) -> Option<Finding> {
    let missing: Vec<usize> =
        needs.cpus.iter().copied().filter(|cpu| !facts.cpus_allowed.contains(cpu)).collect();
    if !missing.is_empty() && !facts.cpus_allowed.is_empty() {
        return finding(
            Severity::Fatal,
            format!("`cores` includes CPUs {}, which this process may not use", list_cpus(&missing)),
            format!("choose from {}, or widen the cpuset", list_cpus(&facts.cpus_allowed)),
        );
    }
    let allowed = facts.cpus_allowed.len();
    if allowed > 0 && usize::from(needs.cores) > allowed {
        return finding(
            Severity::Warning,
            format!("{} cores share {allowed} processors", needs.cores),
            "run at most one core per processor",
        );
    }
    None
}

fn cpu_quota(facts: &Facts, needs: &Needs) -> Option<Finding> {
    let quota = facts.cpu_quota?;
    if quota >= f64::from(needs.cores) {
        return None;
    }
    finding(
        Severity::Warning,
        format!("the cgroup grants {quota:.2} processors to {} cores: they will be throttled", needs.cores),
        "raise cpu.max, or run fewer cores",
    )
}

fn ipv6(facts: &Facts, needs: &Needs) -> Option<Finding> {
    if facts.ipv6 || !needs.ipv6 {
        return None;
    }
    finding(
        Severity::Note,
        "this host has no IPv6: only IPv4 clients are served".to_owned(),
        "enable IPv6 if clients need it",
    )
}
