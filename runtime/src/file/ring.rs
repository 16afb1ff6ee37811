//! A core's io_uring for writes, reads and syncs.
//! Scope: one per core, used on its thread only.
//! Owns: the ring, and the memory and id of every operation in flight.
//! Invariants: memory given to the kernel stays in place until the operation completes, even if the ring is dropped
//! first; operations never outnumber the ring's entries, so the completion queue never overflows; only
//! [`Ring::hand_over`] submits operations.
//! Not here: what an operation means, when to poll.
//!
//! The kernel posts a completion when the core next enters the kernel, and does not interrupt a running core, because
//! an inter-processor interrupt costs more than all the rest of a completion. It does wake a core that sleeps on the
//! ring's descriptor. (With deferred task running it would not.)

use std::cell::{Cell, RefCell};
use std::fmt;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::Arc;

use io_uring::{IoUring, opcode, squeue, types};
use slab::Slab;

use super::SharedBuf;
use super::buffer::Filling;

/// An operation for the kernel.
#[derive(Debug)]
pub(super) enum Work {
    Write { file: Arc<File>, at: u64, data: SharedBuf },
    Read { file: Arc<File>, at: u64, into: Filling },
    Sync { file: Arc<File> },
}

/// A completed operation and its result: a byte count or a negated errno.
#[derive(Debug)]
pub(super) struct Finished<T> {
    pub note: T,
    pub work: Work,
    pub result: i32,
}

/// The view of a ring that the core's wait needs.
pub(crate) trait CompletionSource {
    /// Whether a completion is available or an entry still needs submitting. Makes no system call.
    fn has_completions(&self) -> bool;
    /// Readable when a completion is available.
    fn fd(&self) -> BorrowedFd<'_>;
    /// Whether the kernel has work.
    fn is_busy(&self) -> bool;
}

/// An io_uring that owns the memory of its operations. `T` is the caller's tag, returned with each completion.
///
/// Uses interior mutability, because the core's wait polls the ring that its files submit to. Both run on one thread,
/// never at the same time.
pub(super) struct Ring<T> {
    ring: RefCell<IoUring>,
    entries: usize,
    /// Operations in flight, indexed by their `user_data`.
    in_flight: RefCell<Slab<(T, Work)>>,
    /// Entries queued but not yet submitted.
    unseen: Cell<usize>,
}

impl<T> Ring<T> {
    /// A ring for up to `entries` operations at once.
    ///
    /// # Errors
    /// The kernel's error, if io_uring is unavailable or the process is out of descriptors or memory.
    pub(crate) fn open(entries: usize) -> io::Result<Ring<T>> {
        let wanted = u32::try_from(entries.max(1)).unwrap_or(u32::MAX);
        Ok(Ring::over(open_cooperative(wanted)?, wanted as usize))
    }

    /// Keeps operations that hang on one volume from taking all of the kernel's workers, of which there are only four
    /// per CPU by default. Kernels before 5.15 keep that limit.
    pub(crate) fn allow_worker_per_operation(&self) {
        let workers = u32::try_from(self.entries).unwrap_or(u32::MAX);
        let _ = self.ring.borrow().submitter().register_iowq_max_workers(&mut [workers, 0]);
    }

    fn over(ring: IoUring, entries: usize) -> Ring<T> {
        Ring {
            ring: RefCell::new(ring),
            entries,
            in_flight: RefCell::new(Slab::with_capacity(entries)),
            unseen: Cell::new(0),
        }
    }

    /// Queues `work`. [`Ring::hand_over`] submits it to the kernel. With `in_worker`, a kernel worker starts it instead of
    /// the core's thread.
    ///
    /// # Panics
    /// If the ring is full.
    pub(crate) fn enqueue(&self, note: T, work: Work, in_worker: bool) {
        let mut in_flight = self.in_flight.borrow_mut();
        assert!(in_flight.len() < self.entries, "a ring of {} entries takes no more", self.entries);
        let entry = entry(&work).flags(if in_worker { squeue::Flags::ASYNC } else { squeue::Flags::empty() });
        let number = in_flight.insert((note, work));
        let mut ring = self.ring.borrow_mut();
        // SAFETY: the entry points to heap memory and an open descriptor. `in_flight` holds both until the operation
        // completes, and the memory never moves.
        let pushed = unsafe { ring.submission().push(&entry.user_data(number as u64)) };
        assert!(pushed.is_ok(), "the ring has an entry for everything that is asked");
        self.unseen.set(self.unseen.get() + 1);
    }

    /// Submits the queued entries and lets the kernel post pending completions. Does nothing if there are neither.
    /// Entries that the kernel does not accept now are submitted by the next call.
    pub(crate) fn hand_over(&self) {
        let mut ring = self.ring.borrow_mut();
        if self.unseen.get() == 0 && !ring.submission().taskrun() {
            return;
        }
        match ring.submit_and_wait(0) {
            Ok(taken) => self.unseen.set(self.unseen.get().saturating_sub(taken)),
            // Interrupted, or short of memory: the entries stay queued.
            Err(error) => tracing::debug!(%error, "io_uring submission failed"),
        }
    }

    /// Submits the queued entries and waits for a completion. Do not call it with nothing in flight.
    pub(crate) fn wait(&self) {
        let ring = self.ring.borrow();
        match ring.submit_and_wait(1) {
            Ok(taken) => self.unseen.set(self.unseen.get().saturating_sub(taken)),
            Err(error) => tracing::debug!(%error, "waiting for io_uring failed"),
        }
    }

    /// The next available completion.
    pub(crate) fn next(&self) -> Option<Finished<T>> {
        let mut ring = self.ring.borrow_mut();
        let found = ring.completion().next();
        let found = match found {
            Some(found) => found,
            None if ring.submission().taskrun() => {
                drop(ring);
                self.hand_over();
                ring = self.ring.borrow_mut();
                ring.completion().next()?
            }
            None => return None,
        };
        let number = usize::try_from(found.user_data()).unwrap_or(usize::MAX);
        let (note, work) = self.in_flight.borrow_mut().try_remove(number)?;
        Some(Finished { note, work, result: found.result() })
    }
}

impl<T> CompletionSource for Ring<T> {
    fn has_completions(&self) -> bool {
        let mut ring = self.ring.borrow_mut();
        self.unseen.get() > 0 || !ring.completion().is_empty() || ring.submission().taskrun()
    }

    fn fd(&self) -> BorrowedFd<'_> {
        let fd = self.ring.borrow().as_raw_fd();
        // SAFETY: the ring lives as long as `self` and keeps its descriptor.
        unsafe { BorrowedFd::borrow_raw(fd) }
    }

    fn is_busy(&self) -> bool {
        !self.in_flight.borrow().is_empty()
    }
}

impl<T> Drop for Ring<T> {
    fn drop(&mut self) {
        // Leak the buffers: drop does not wait for the kernel, which may still read or write them.
        std::mem::take(self.in_flight.get_mut()).into_iter().for_each(std::mem::forget);
    }
}

impl<T> fmt::Debug for Ring<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ring({} asked, {} unseen)", self.in_flight.borrow().len(), self.unseen.get())
    }
}

/// Opens a ring whose completions do not interrupt a running core. Before Linux 5.19, opens an ordinary ring.
pub(crate) fn open_cooperative(entries: u32) -> io::Result<IoUring> {
    let ring = IoUring::builder().setup_coop_taskrun().setup_taskrun_flag().build(entries);
    let ring = ring.or_else(|_| IoUring::new(entries)).map_err(crate::probe::explain_ring_error)?;
    // A sandbox may allow creating a ring but not entering it.
    ring.submit().map(|_| ring)
}

fn entry(work: &Work) -> squeue::Entry {
    let fd = |file: &Arc<File>| types::Fd(file.as_raw_fd());
    match work {
        Work::Write { file, at, data } => {
            let len = u32::try_from(data.len()).expect("a buffer of the pool is below 4 GiB");
            opcode::Write::new(fd(file), data.as_ptr(), len).offset(*at).build()
        }
        Work::Read { file, at, into } => {
            let len = u32::try_from(into.len()).expect("a buffer of the pool is below 4 GiB");
            opcode::Read::new(fd(file), into.as_mut_ptr(), len).offset(*at).build()
        }
        Work::Sync { file } => opcode::Fsync::new(fd(file)).flags(types::FsyncFlags::DATASYNC).build(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::{BLOCK_BYTES, BufPool};

    const ENTRIES: usize = 8;

    /// An anonymous file.
    fn file() -> Arc<File> {
        let name = format!("felix-ring-{}-{:?}", std::process::id(), std::thread::current().id());
        let path = std::env::temp_dir().join(name);
        let file = File::options().read(true).write(true).create_new(true).open(&path).expect("a file");
        std::fs::remove_file(path).expect("it is there");
        Arc::new(file)
    }

    fn pattern(pool: &BufPool, fill: u8) -> SharedBuf {
        let mut buf = pool.take(BLOCK_BYTES).expect("room");
        buf.push_zeros(BLOCK_BYTES).fill(fill);
        buf.freeze()
    }

    /// Sleeps as a core does until every operation has completed. Returns the completions, sorted by note.
    fn completions(ring: &Ring<usize>) -> Vec<Finished<usize>> {
        let mut all = Vec::new();
        while ring.is_busy() {
            ring.hand_over();
            if !ring.has_completions() {
                let mut fd = libc::pollfd { fd: ring.fd().as_raw_fd(), events: libc::POLLIN, revents: 0 };
                // SAFETY: the pointer is to one pollfd that lives through the call.
                let ready = unsafe { libc::poll(&raw mut fd, 1, 10_000) };
                assert!(ready == 1 && ring.has_completions(), "{ring:?}: nothing came");
            }
            all.extend(std::iter::from_fn(|| ring.next()));
        }
        all.sort_by_key(|finished| finished.note);
        all
    }

    fn everything_completes_once(ring: &Ring<usize>) {
        let (file, pool) = (file(), BufPool::new(2 * ENTRIES * BLOCK_BYTES));
        let at = |note: usize| (note * BLOCK_BYTES) as u64;
        for round in 0..20 {
            for note in 0..ENTRIES {
                let data = pattern(&pool, (round + note) as u8);
                ring.enqueue(note, Work::Write { file: file.clone(), at: at(note), data }, round % 2 == 0);
            }
            assert!(completions(ring).iter().map(|a| (a.note, a.result)).eq((0..ENTRIES).map(|n| (n, 4096))));
            (0..ENTRIES).for_each(|note| ring.enqueue(note, Work::Sync { file: file.clone() }, false));
            assert!(completions(ring).iter().map(|a| (a.note, a.result)).eq((0..ENTRIES).map(|n| (n, 0))));
            for note in 0..ENTRIES {
                let into = pool.read_room(BLOCK_BYTES).expect("room").into_memory();
                ring.enqueue(note, Work::Read { file: file.clone(), at: at(note), into }, round % 2 == 0);
            }
            for Finished { note, work, result } in completions(ring) {
                let Work::Read { into, .. } = work else { panic!("{work:?}") };
                assert_eq!(result, 4096);
                // SAFETY: the kernel has written this many bytes.
                let read = unsafe { into.filled(result as usize) };
                assert_eq!(&read[..], [(round + note) as u8; BLOCK_BYTES]);
            }
        }
        assert!(!ring.has_completions() && ring.next().is_none());
        assert_eq!(pool.used_bytes(), 0);
    }

    #[test]
    fn a_ring_as_full_as_it_may_be_completes_everything_and_wakes_who_polls_it() {
        everything_completes_once(&Ring::open(ENTRIES).expect("a ring"));
    }

    #[test]
    fn so_does_one_of_a_kernel_that_cannot_leave_the_core_alone() {
        everything_completes_once(&Ring::over(IoUring::new(ENTRIES as u32).expect("a ring"), ENTRIES));
    }

    #[test]
    fn a_ring_that_is_dropped_keeps_the_memory_that_the_kernel_has() {
        let (file, pool) = (file(), BufPool::new(ENTRIES * BLOCK_BYTES));
        let ring = Ring::open(ENTRIES).expect("a ring");
        ring.enqueue(1, Work::Write { file, at: 0, data: pattern(&pool, 1) }, false);
        ring.hand_over();
        drop(ring);
        assert_eq!(pool.used_bytes(), BLOCK_BYTES);
    }
}
