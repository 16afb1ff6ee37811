//! Child processes and signals. Invariants: a child ends with its test, even if the test fails.

use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};

use crate::wait_for;

/// A child that is killed when it is dropped.
pub struct Process(pub Child);

impl Process {
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// See [`signal`].
    pub fn signal(&self, signal: Signal) {
        self::signal(self.id(), signal);
    }

    /// Its exit status, if it has exited.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().unwrap()
    }

    /// Waits for it to exit.
    #[track_caller]
    pub fn wait(&mut self) -> ExitStatus {
        wait_for("the end of the process", || self.ended())
    }

    /// Its exit status, if it exits within `longest`.
    pub fn wait_for(&mut self, longest: Duration) -> Option<ExitStatus> {
        let began = Instant::now();
        wait_for("the end of the process", || self.ended().is_some() || began.elapsed() >= longest);
        self.ended()
    }

    /// Waits for its exit code, which is -1 after a signal.
    #[track_caller]
    pub fn status(&mut self) -> i32 {
        self.wait().code().unwrap_or(-1)
    }

    /// Shuts it down gracefully, which must succeed.
    #[track_caller]
    pub fn stop(&mut self) {
        self.signal(Signal::TERM);
        assert_eq!(self.status(), 0);
    }

    /// Kills it and waits for it to exit.
    pub fn kill(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Sends a signal. After `STOP` it waits for every thread, because the last one to stop may still acknowledge a write.
pub fn signal(pid: impl Into<u64>, signal: Signal) {
    let pid = pid.into();
    kill_process(to_pid(pid), signal).unwrap_or_else(|error| panic!("cannot signal process {pid}: {error}"));
    wait_for("every thread to stop", || signal != Signal::STOP || !has_running_thread(pid));
}

/// Whether the process exists and is not a zombie. Avoids `/proc`, which may belong to another PID namespace.
pub fn is_running(pid: u64) -> bool {
    let Ok(process) = pidfd_open(to_pid(pid), PidfdFlags::empty()) else { return false };
    // The descriptor is readable once the process exits, whether or not it was reaped.
    let mut fds = [PollFd::new(&process, PollFlags::IN)];
    poll(&mut fds, Some(&Timespec::default())).unwrap() == 0
}

fn to_pid(pid: u64) -> Pid {
    i32::try_from(pid).ok().and_then(Pid::from_raw).expect("a process id")
}

/// Whether a thread of the process is neither stopped nor dead.
fn has_running_thread(pid: u64) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads
        .filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok())
        // The kernel's io_uring threads run none of the process's code.
        .filter(|stat| !stat.contains("(iou-"))
        .any(|stat| stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with(['T', 'Z', 'X'])))
}
