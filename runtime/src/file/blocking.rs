//! Writes, reads and syncs as blocking system calls, for hosts that deny io_uring. Scope: one per core.
//! Owns: the memory of every such operation in flight. Helper threads borrow it, so nothing is copied.
//! Invariants: borrowed memory stays in place until its [`Call`] has returned, even if this is dropped first.
//! Not here: the threads (`threads`), retries (`files`).

use std::io;
use std::os::fd::{AsRawFd, RawFd};

use slab::Slab;

use super::ring::{Finished, Work};

/// The operations that helper threads are running. `T` is the caller's tag, returned with each completion.
pub(super) struct Blocking<T> {
    in_flight: Slab<Finished<T>>,
}

/// A system call for a helper thread.
pub(super) struct Call {
    slot: usize,
    fd: RawFd,
    kind: Kind,
}

enum Kind {
    Write { from: *const u8, len: usize, at: u64 },
    Read { into: *mut u8, len: usize, at: u64 },
    Sync,
}

// SAFETY: `Blocking` keeps the descriptor and the memory until it gets the `Returned` that consumes the call. Until then,
// a write's buffer is immutable, and nothing else uses a read's.
unsafe impl Send for Call {}

/// Proof that a [`Call`] is over.
pub(super) struct Returned {
    slot: usize,
    /// As in a ring: a byte count or a negated errno.
    result: i32,
}

impl<T> Blocking<T> {
    pub(crate) fn new() -> Blocking<T> {
        Blocking { in_flight: Slab::new() }
    }

    pub(crate) fn begin(&mut self, note: T, work: Work) -> Call {
        let (file, kind) = match &work {
            Work::Write { file, at, data } => {
                (file, Kind::Write { from: data.as_ptr(), len: data.len(), at: *at })
            }
            Work::Read { file, at, into } => {
                (file, Kind::Read { into: into.as_mut_ptr(), len: into.len(), at: *at })
            }
            Work::Sync { file } => (file, Kind::Sync),
        };
        let fd = file.as_raw_fd();
        Call { slot: self.in_flight.insert(Finished { note, work, result: 0 }), fd, kind }
    }

    pub(crate) fn finish(&mut self, Returned { slot, result }: Returned) -> Finished<T> {
        Finished { result, ..self.in_flight.remove(slot) }
    }
}

impl<T> Drop for Blocking<T> {
    fn drop(&mut self) {
        // Leak the buffers and descriptors: drop does not wait for the threads, which may still use them.
        self.in_flight.drain().for_each(std::mem::forget);
    }
}

impl Call {
    pub(crate) fn run(self) -> Returned {
        // SAFETY: the descriptor is open and each pointer is valid for its length; see `Send` above.
        let count = unsafe {
            match self.kind {
                Kind::Write { from, len, at } => libc::pwrite(self.fd, from.cast(), len, at.cast_signed()),
                Kind::Read { into, len, at } => libc::pread(self.fd, into.cast(), len, at.cast_signed()),
                Kind::Sync => libc::fdatasync(self.fd) as isize,
            }
        };
        let result = match count {
            ..0 => -io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO),
            _ => i32::try_from(count).expect("Linux transfers less than 2 GiB in one call"),
        };
        Returned { slot: self.slot, result }
    }
}
