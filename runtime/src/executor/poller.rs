//! Level-triggered readiness of any number of descriptors. Scope: one per core, used only on its thread.
//! Owns: the io_uring in which the core sleeps. Where the host denies io_uring, `ppoll` does the same job.
//! Invariants: each watch either has a one-shot poll in the ring or is listed in `unarmed`. Polls stay armed between
//! calls, so a sleep takes one system call and idle descriptors cost nothing. Keys are never reused.
//! Not here: what the descriptors mean (`wait`).

use std::collections::VecDeque;
use std::io;
use std::os::fd::RawFd;
use std::time::Duration;

use foldhash::HashMap;
use io_uring::{EnterFlags, IoUring, cqueue, opcode, squeue, types};

use super::buffers::Buffers;

/// Keeps each of the ring's two mappings within a page. It bounds one submission, not the number of watches.
const ENTRIES: u32 = 64;
/// Longer sleeps are split, so that a deadline cannot overflow the kernel's clock.
const SLEEP_MAX: Duration = Duration::from_secs(86_400);
/// Entries name memory and descriptors that may go away, so the ring is abandoned rather than left with any queued.
const SUBMIT_TRIES: u32 = 2 * ENTRIES;
/// The key of cancellations, whose completions are ignored.
const NO_WATCH: u64 = 0;
/// Set in the tag of every entry that is not a poll.
pub(super) const OPERATION: u64 = 1 << 63;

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
    #[cfg(test)]
    ppoll_calls: u64,
}

impl Poller {
    pub(crate) fn new() -> Poller {
        let ring = SleepRing::open()
            .inspect_err(|error| tracing::info!(%error, "no io_uring; this core sleeps in ppoll"));
        Poller {
            ring: ring.ok(),
            watches: HashMap::default(),
            unarmed: Vec::new(),
            arming: Vec::new(),
            last_key: NO_WATCH,
            #[cfg(test)]
            ppoll_calls: 0,
        }
    }

    pub(crate) fn next_key(&mut self) -> u64 {
        self.last_key += 1;
        self.last_key
    }

    pub(crate) fn register_buffers(&mut self) -> io::Result<()> {
        let ring = self.ring.as_mut().ok_or(io::ErrorKind::Unsupported)?;
        ring.buffers = Some(Buffers::register(&ring.ring)?);
        Ok(())
    }

    pub(crate) fn has_ring(&self) -> bool {
        self.ring.is_some()
    }

    /// Lends out the bytes that an operation has received, which may be none, and frees their buffer.
    pub(crate) fn read_buffer(&mut self, done: &cqueue::Entry, read: impl FnOnce(&[u8])) {
        let buffers = self.ring.as_mut().and_then(|ring| ring.buffers.as_mut());
        match buffers.zip(cqueue::buffer_select(done.flags())) {
            Some((buffers, id)) => buffers.take(id, done.result().max(0) as usize, read),
            None => read(&[]),
        }
    }

    /// The last operation completes during its submission, and that should not end a sleep.
    pub(crate) fn expect_completion(&mut self) {
        self.ring.iter_mut().for_each(|ring| ring.expected += 1);
    }

    /// Queues an operation for the next call that enters the kernel. `tag` must include [`OPERATION`].
    ///
    /// # Safety
    /// The memory that `entry` points to must stay valid for as long as the kernel uses it.
    pub(crate) unsafe fn push(&mut self, entry: squeue::Entry, tag: u64) {
        let Some(ring) = &mut self.ring else { return };
        if let Err(error) = ring.push(&entry.user_data(tag), &mut self.unarmed) {
            self.abandon_ring(&error);
        }
    }

    /// Submits the queued entries and collects completions, with a system call only if one is needed.
    pub(crate) fn submit(&mut self) {
        let Some(ring) = &mut self.ring else { return };
        let is_due = !ring.ring.submission().is_empty() || ring.ring.submission().taskrun();
        let fired = &mut self.unarmed;
        if let Err(error) = if is_due { ring.enter(Some(Duration::ZERO), fired) } else { ring.reap(fired) } {
            self.abandon_ring(&error);
        }
    }

    /// The next completion of an operation.
    pub(crate) fn take_completion(&mut self) -> Option<cqueue::Entry> {
        self.ring.as_mut()?.completions.pop_front()
    }

    /// Watches `fd`, which must stay open until it is removed.
    pub(crate) fn add(&mut self, fd: RawFd, interest: Interest) -> WatchKey {
        let key = WatchKey(self.next_key());
        let events = match interest {
            Interest::Read => libc::POLLIN,
            Interest::Write => libc::POLLOUT,
        };
        self.watches.insert(key, libc::pollfd { fd, events, revents: 0 });
        self.unarmed.push(key);
        key
    }

    /// Cancels a watch at once, because an armed poll keeps its file open.
    pub(crate) fn remove(&mut self, key: WatchKey) {
        self.watches.remove(&key);
        let Some(ring) = &mut self.ring else { return };
        let pushed =
            ring.push(&opcode::PollRemove::new(key.0).build().user_data(NO_WATCH), &mut self.unarmed);
        if let Err(error) = pushed.and_then(|()| ring.enter(Some(Duration::ZERO), &mut self.unarmed)) {
            self.abandon_ring(&error);
        }
    }

    /// Sleeps until a watch is ready, an operation completes, `timeout` has passed or a signal arrives. Returns the ready watches.
    pub(crate) fn poll(&mut self, timeout: Option<Duration>) -> &[WatchKey] {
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
        let is_idle = self.unarmed.is_empty() && ring.completions.is_empty();
        ring.enter(if is_idle { timeout } else { Some(Duration::ZERO) }, &mut self.unarmed)?;
        self.unarmed.retain(|key| self.watches.contains_key(key));
        Ok(())
    }

    pub(super) fn abandon_ring(&mut self, error: &io::Error) {
        tracing::warn!(%error, "io_uring failed; this core now sleeps in ppoll");
        self.ring = None;
    }

    #[cfg(test)]
    pub(super) fn system_calls(&self) -> u64 {
        self.ppoll_calls + self.ring.as_ref().map_or(0, |ring| ring.enter_calls)
    }

    fn ppoll(&mut self, timeout: Option<Duration>) {
        #[cfg(test)]
        {
            self.ppoll_calls += 1;
        }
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
    buffers: Option<Buffers>,
    /// Queued entries that will complete at once.
    expected: u32,
    /// Those of operations other than polls.
    completions: VecDeque<cqueue::Entry>,
    #[cfg(test)]
    enter_calls: u64,
}

impl Drop for SleepRing {
    fn drop(&mut self) {
        self.buffers.take().into_iter().for_each(|buffers| buffers.unregister(&self.ring));
    }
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
        Ok(SleepRing {
            ring,
            flags,
            buffers: None,
            expected: 0,
            completions: VecDeque::new(),
            #[cfg(test)]
            enter_calls: 0,
        })
    }

    fn push(&mut self, entry: &squeue::Entry, fired: &mut Vec<WatchKey>) -> io::Result<()> {
        // SAFETY: polls point to no memory, and the callers of `Poller::push` vouch for the other entries.
        while unsafe { self.ring.submission().push(entry) }.is_err() {
            self.enter(Some(Duration::ZERO), fired)?;
        }
        Ok(())
    }

    /// Submits every queued entry and waits up to `timeout` for a completion.
    fn enter(&mut self, mut timeout: Option<Duration>, fired: &mut Vec<WatchKey>) -> io::Result<()> {
        for _ in 0..SUBMIT_TRIES {
            #[cfg(test)]
            {
                self.enter_calls += 1;
            }
            let (queued, expected) =
                (self.ring.submission().len() as u32, std::mem::take(&mut self.expected));
            let wanted = if timeout == Some(Duration::ZERO) { 0 } else { 1 + expected };
            let time = types::Timespec::from(timeout.unwrap_or(SLEEP_MAX).min(SLEEP_MAX));
            let args = types::SubmitArgs::new().timespec(&time);
            // SAFETY: `SubmitArgs` is the `io_uring_getevents_arg` that EXT_ARG announces; it and `time` outlive the call.
            let entered =
                unsafe { self.ring.submitter().enter(queued, wanted, self.flags.bits(), Some(&args)) };
            if let Err(error) = entered
                && !matches!(
                    error.raw_os_error(),
                    Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN)
                )
            {
                return Err(error);
            }
            self.reap(fired)?;
            if self.ring.submission().is_empty() {
                return Ok(());
            }
            timeout = Some(Duration::ZERO);
        }
        Err(io::Error::other("the kernel accepts no entries"))
    }

    fn reap(&mut self, fired: &mut Vec<WatchKey>) -> io::Result<()> {
        loop {
            for done in self.ring.completion() {
                match done.user_data() {
                    tag if tag & OPERATION != 0 => self.completions.push_back(done),
                    key => fired.push(WatchKey(key)),
                }
            }
            if !self.ring.submission().cq_overflow() {
                return Ok(());
            }
            // Fetches the completions that did not fit.
            self.ring.submit()?;
        }
    }
}
