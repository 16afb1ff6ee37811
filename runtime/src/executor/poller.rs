//! Level-triggered readiness of any number of descriptors. Scope: one per core, used only on its thread.
//! Owns: the io_uring in which the core sleeps. Where the host denies io_uring, `ppoll` does the same job.
//! Invariants: each watch either has a one-shot poll in the ring or is listed in `unarmed`. Polls stay armed between
//! calls, so a sleep takes one system call and idle descriptors cost nothing. Keys are never reused.
//! Not here: what the descriptors mean (`wait`).

use std::io;
use std::os::fd::RawFd;
use std::time::Duration;

use foldhash::HashMap;
use io_uring::{EnterFlags, IoUring, opcode, squeue, types};

/// Keeps each of the ring's two mappings within a page. It bounds one submission, not the number of watches.
const ENTRIES: u32 = 64;
/// Longer sleeps are split, so that a deadline cannot overflow the kernel's clock.
const SLEEP_MAX: Duration = Duration::from_secs(86_400);
/// The key of cancellations, whose completions are ignored.
const NO_WATCH: u64 = 0;

/// Identifies one watch of a descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatchKey(u64);

/// What to wait for. Errors and hangups satisfy both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interest {
    Read,
    Write,
}

pub(super) struct Poller {
    ring: Option<SleepRing>,
    watches: HashMap<WatchKey, libc::pollfd>,
    /// New watches and those that have fired. Right after `poll`, exactly the ready ones.
    unarmed: Vec<WatchKey>,
    /// Scratch space for `poll`.
    arming: Vec<WatchKey>,
    last_key: u64,
}

impl Poller {
    pub fn new() -> Poller {
        let ring = SleepRing::open()
            .inspect_err(|error| tracing::info!(%error, "no io_uring; this core sleeps in ppoll"));
        Poller {
            ring: ring.ok(),
            watches: HashMap::default(),
            unarmed: Vec::new(),
            arming: Vec::new(),
            last_key: NO_WATCH,
        }
    }

    /// Watches `fd`, which must stay open until it is removed.
    pub fn add(&mut self, fd: RawFd, interest: Interest) -> WatchKey {
        self.last_key += 1;
        let key = WatchKey(self.last_key);
        let events = match interest {
            Interest::Read => libc::POLLIN,
            Interest::Write => libc::POLLOUT,
        };
        self.watches.insert(key, libc::pollfd { fd, events, revents: 0 });
        self.unarmed.push(key);
        key
    }

    /// Cancels a watch at once, because an armed poll keeps its file open.
    pub fn remove(&mut self, key: WatchKey) {
        self.watches.remove(&key);
        let Some(ring) = &mut self.ring else { return };
        let pushed =
            ring.push(&opcode::PollRemove::new(key.0).build().user_data(NO_WATCH), &mut self.unarmed);
        if let Err(error) = pushed.and_then(|()| ring.enter(Some(Duration::ZERO), &mut self.unarmed)) {
            self.abandon_ring(&error);
        }
    }

    /// Sleeps until a watch is ready, `timeout` has passed or a signal arrives. Returns the ready watches.
    pub fn poll(&mut self, timeout: Option<Duration>) -> &[WatchKey] {
        if let Err(error) = self.poll_ring(timeout) {
            self.abandon_ring(&error);
        }
        if self.ring.is_none() {
            self.ppoll(timeout);
        }
        &self.unarmed
    }

    fn poll_ring(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        let Some(ring) = &mut self.ring else { return Ok(()) };
        // A poll that fired while the core was working may be stale. Arming it again makes the kernel recheck.
        ring.reap(&mut self.unarmed)?;
        std::mem::swap(&mut self.unarmed, &mut self.arming);
        for key in self.arming.drain(..) {
            let Some(watch) = self.watches.get(&key) else { continue };
            let poll = opcode::PollAdd::new(types::Fd(watch.fd), watch.events as u32);
            ring.push(&poll.build().user_data(key.0), &mut self.unarmed)?;
        }
        ring.enter(if self.unarmed.is_empty() { timeout } else { Some(Duration::ZERO) }, &mut self.unarmed)?;
        self.unarmed.retain(|key| self.watches.contains_key(key));
        Ok(())
    }

    pub(super) fn abandon_ring(&mut self, error: &io::Error) {
        tracing::warn!(%error, "io_uring failed; this core now sleeps in ppoll");
        self.ring = None;
    }

    fn ppoll(&mut self, timeout: Option<Duration>) {
        let mut fds: smallvec::SmallVec<[_; 4]> = self.watches.values().copied().collect();
        let time = timeout.map(|time| libc::timespec {
            tv_sec: libc::time_t::try_from(time.as_secs()).unwrap_or(libc::time_t::MAX),
            tv_nsec: libc::c_long::from(time.subsec_nanos()),
        });
        let time = time.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
        // SAFETY: `fds` and the timespec outlive the call. On an error, `revents` stay zero.
        unsafe { libc::ppoll(fds.as_mut_ptr(), fds.len() as libc::nfds_t, time, std::ptr::null()) };
        self.unarmed.clear();
        self.unarmed
            .extend(self.watches.keys().zip(fds).filter(|(_, fd)| fd.revents != 0).map(|(key, _)| key));
    }
}

impl Drop for Poller {
    /// The kernel tears a ring down in the background, which would leave the core's port bound after it has stopped.
    fn drop(&mut self) {
        std::mem::take(&mut self.watches).into_keys().for_each(|key| self.remove(key));
    }
}

/// Each method appends the keys of completed polls to `fired`.
struct SleepRing {
    ring: IoUring,
    flags: EnterFlags,
}

impl SleepRing {
    fn open() -> io::Result<SleepRing> {
        let ring = crate::file::ring::open_cooperative(ENTRIES)?;
        if !ring.params().is_feature_ext_arg() {
            return Err(io::Error::other("timed waits need Linux 5.11"));
        }
        // Without NO_IOWAIT an idle core is accounted as waiting for I/O. Kernels before 6.15 reject the flag.
        let mut flags = EnterFlags::GETEVENTS | EnterFlags::EXT_ARG;
        flags.set(EnterFlags::NO_IOWAIT, ring.params().is_feature_no_iowait());
        Ok(SleepRing { ring, flags })
    }

    fn push(&mut self, entry: &squeue::Entry, fired: &mut Vec<WatchKey>) -> io::Result<()> {
        // SAFETY: polls and their cancellations point to no memory.
        while unsafe { self.ring.submission().push(entry) }.is_err() {
            self.enter(Some(Duration::ZERO), fired)?;
        }
        Ok(())
    }

    /// Submits the queued entries and waits up to `timeout` for a completion.
    fn enter(&mut self, timeout: Option<Duration>, fired: &mut Vec<WatchKey>) -> io::Result<()> {
        let queued = self.ring.submission().len() as u32;
        let wanted = u32::from(timeout != Some(Duration::ZERO));
        let time = types::Timespec::from(timeout.unwrap_or(SLEEP_MAX).min(SLEEP_MAX));
        let args = types::SubmitArgs::new().timespec(&time);
        // SAFETY: `SubmitArgs` is the `io_uring_getevents_arg` that EXT_ARG announces; it and `time` outlive the call.
        match unsafe { self.ring.submitter().enter(queued, wanted, self.flags.bits(), Some(&args)) } {
            Err(error)
                if !matches!(
                    error.raw_os_error(),
                    Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN)
                ) =>
            {
                Err(error)
            }
            _ => self.reap(fired),
        }
    }

    fn reap(&mut self, fired: &mut Vec<WatchKey>) -> io::Result<()> {
        loop {
            fired.extend(self.ring.completion().map(|done| WatchKey(done.user_data())));
            if !self.ring.submission().cq_overflow() {
                return Ok(());
            }
            // Fetches the completions that did not fit.
            self.ring.submit()?;
        }
    }
}
