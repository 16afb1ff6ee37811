//! Describes the machine that produced a result, and secures CPU time on it. Scope: per process.
//! Invariants: nothing here fails a run: whatever is unavailable is left out or reported on standard error.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use felix_runtime::probe::{self, Facts};
use felix_runtime::udp::BufferSizes;
use serde::{Deserialize, Serialize};

/// The machine and build that produced a result.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    pub cpu: String,
    pub cpus: usize,
    pub kernel: String,
    /// The commit of the binary's directory, with `-dirty` if there are uncommitted changes.
    pub commit: String,
    /// `debug` builds are not worth measuring; the result says so.
    pub build: String,
    /// Why disk I/O takes the slower path without io_uring, and how to enable it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slow_disk_io: Option<String>,
}

impl Machine {
    /// Inspects this machine.
    #[must_use]
    pub fn look() -> Machine {
        let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let model = cpuinfo.lines().find(|line| line.starts_with("model name"));
        let model = model.and_then(|line| line.split_once(':')).map(|(_, name)| name.trim());
        Machine {
            cpu: model.unwrap_or("unknown").to_owned(),
            cpus: std::thread::available_parallelism().map_or(1, usize::from),
            kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
            commit: program_folder().as_deref().and_then(commit_of).unwrap_or_else(|| "unknown".to_owned()),
            build: if cfg!(debug_assertions) { "with assertions" } else { "release" }.to_owned(),
            slow_disk_io: probe::missing_io_uring(&Facts::read(BufferSizes::default()), false)
                .map(|finding| finding.to_string()),
        }
    }

    /// The CPU, kernel, commit and build, for a heading.
    #[must_use]
    pub fn summary(&self) -> String {
        format!("{}, kernel {}, commit {}, {} build", self.cpu, self.kernel, self.commit, self.build)
    }

    /// The commit, or the version for a binary that is not in a repository.
    #[must_use]
    pub fn code(&self) -> String {
        match self.commit.as_str() {
            "unknown" => format!("version {}", env!("CARGO_PKG_VERSION")),
            commit => format!("commit {commit}"),
        }
    }
}

fn program_folder() -> Option<PathBuf> {
    std::env::current_exe().ok()?.parent().map(Path::to_owned)
}

/// The Git commit of `folder`; `None` outside a repository.
#[must_use]
pub(crate) fn commit_of(folder: &Path) -> Option<String> {
    let output = Command::new("git")
        .arg("-C")
        .arg(folder)
        .args(["describe", "--always", "--dirty", "--abbrev=12"])
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let text = text.trim();
    (output.status.success() && !text.is_empty()).then(|| text.to_owned())
}

/// The one-minute load average; 0 if the kernel does not report it.
#[must_use]
pub(crate) fn load_average() -> f64 {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().and_then(|first| first.parse().ok()).unwrap_or(0.0)
}

/// The number of CPUs that a `cpu_set_t` holds, which bounds pinning.
pub(crate) const CPUS_MAX: usize = 1_024;

/// Pins the calling thread to `cpu`. False if that is denied or the CPU does not exist.
#[must_use]
pub(crate) fn try_pin(cpu: usize) -> bool {
    cpu < CPUS_MAX && core_affinity::set_for_current(core_affinity::CoreId { id: cpu })
}

/// Pins the calling thread to `cpu`. On failure it warns and continues.
pub(crate) fn pin_thread(cpu: usize) {
    if !try_pin(cpu) {
        eprintln!("felix-bench: cannot pin to CPU {cpu}; results will be noisier");
    }
}

/// Puts this process and its children in their own scheduling group with the highest weight, so that other sessions do
/// not take its CPUs. That needs privileges, and the process must not lead a process group; otherwise it warns and
/// continues.
pub(crate) fn raise_priority() {
    let leads = leads_session(&fs::read_to_string("/proc/self/stat").unwrap_or_default());
    if !leads && rustix::process::setsid().is_err() {
        eprintln!("felix-bench: not a session leader; start it with `setsid` for a fair share of the CPUs");
        return;
    }
    // A new session has no terminal to interrupt it from, so exit when our parent does.
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM));
    if fs::write("/proc/self/autogroup", "-20").is_err() {
        eprintln!("felix-bench: note: running at normal priority; raising it needs root");
    }
}

/// Whether the process with this `/proc/<pid>/stat` leads its session. `getsid` is not used, because the session's
/// leader may be outside the PID namespace, and the session id is then 0.
fn leads_session(stat: &str) -> bool {
    let Some((pid, rest)) = stat.split_once(' ') else { return false };
    // The name of the program is in parentheses and may hold any character, these included.
    let fields = rest.rsplit_once(')').map_or("", |(_, fields)| fields);
    // state, parent, process group, session
    fields.split_whitespace().nth(3) == Some(pid)
}

#[cfg(test)]
mod tests {
    use super::leads_session;

    #[test]
    fn a_session_may_be_led_by_oneself_by_another_or_from_outside_the_namespace() {
        assert!(leads_session("71 (felix-bench) R 70 71 71 0 -1 4194304"));
        assert!(leads_session("71 (a) 9 9 (b) R 70 71 71 0 -1 4194304"));
        assert!(!leads_session("71 (felix-bench) R 70 71 12 0 -1 4194304"));
        assert!(!leads_session("71 (felix-bench) R 0 0 0 0 -1 4194304"));
        assert!(!leads_session(""));
    }
}
