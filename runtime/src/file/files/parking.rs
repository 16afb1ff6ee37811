//! Closes idle files and reopens them on demand. Scope: part of [`Files`].
//! Invariants: opens and reopens get descriptors in arrival order; an operation that waits for its file counts as in
//! flight on it, so the file is neither closed nor parked again before the operation has run.
//! Not here: choosing the file to park, the system calls (`descriptors`).

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::{Files, Handle, Reply, Says};
use crate::clock::Tick;
use crate::file::descriptors::{Descriptors, Origin};
use crate::file::{DiskError, FileId, LockKind, OpenFlags, Outcome, Token, VolumeId};

/// How long a reopen is retried while the process is out of descriptors. Giving up fails a write, which stops its log.
const REOPEN_PATIENCE: Duration = Duration::from_secs(60);
/// Idle files parked each time the process turns out to have no descriptor left.
const PARKED_PER_SHORTAGE: usize = 8;

/// A request for a descriptor.
pub(super) enum Waiter {
    Open { volume: VolumeId, path: PathBuf, flags: OpenFlags },
    Reopen { id: FileId, since: Tick },
}

/// The outcome of a [`Waiter`].
pub(super) enum Opened {
    New { flags: OpenFlags, result: Result<(File, u64, Origin), DiskError> },
    Again { id: FileId, since: Tick, result: Result<File, DiskError> },
}

impl Files {
    /// Limits the files below the top-level directory `dir` of every volume to `max` descriptors. Call it before opening
    /// any. Beyond the limit, idle files are closed and reopened by name when next used, under the same [`FileId`]. So
    /// operations on such a file may fail with `Missing` once it is renamed or removed, and a shared lock on it is
    /// certain only while an operation is in flight.
    pub fn limit_descriptors(&mut self, dir: &'static str, max: usize) {
        self.descriptors = Descriptors::new(dir, max.max(1));
    }

    /// Starts as many waiting opens as there are descriptors for.
    pub(super) fn serve_waiters(&mut self) {
        while !self.waiters.is_empty() {
            let full = self.descriptors.is_full();
            let parked = if full { self.park_one() } else { None };
            if full && parked.is_none() {
                return;
            }
            let Some((token, waiter)) = self.waiters.pop_front() else { return };
            self.descriptors.opening += 1;
            match waiter {
                Waiter::Open { volume, path, flags } => {
                    let open = move || Origin::open(path, flags);
                    self.start_open(token, volume, parked, open, move |result| Opened::New { flags, result });
                }
                Waiter::Reopen { id, since } => {
                    let handle = self.handles.get(&id);
                    let volume = handle.map_or(VolumeId(0), |handle| handle.volume);
                    let origin = handle.and_then(|handle| handle.origin.clone());
                    let open = move || origin.ok_or(DiskError::StaleFile)?.reopen();
                    self.start_open(token, volume, parked, open, move |result| Opened::Again {
                        id,
                        since,
                        result,
                    });
                }
            }
        }
    }

    /// Has a thread close `parked` and then run `open`.
    fn start_open<T>(
        &mut self,
        token: Token,
        volume: VolumeId,
        parked: Option<Arc<File>>,
        open: impl FnOnce() -> Result<T, DiskError> + Send + 'static,
        outcome: impl Fn(Result<T, DiskError>) -> Opened + Copy + Send + 'static,
    ) {
        let job = move || {
            drop(parked);
            Reply { token, volume, file: None, says: Says::Opened(outcome(open())) }
        };
        if let Err(error) = self.threads.start(volume, job) {
            self.take_opened(token, volume, outcome(Err(DiskError::from_io(&error))));
        }
    }

    /// Takes the descriptor of a file that has not been used lately.
    fn park_one(&mut self) -> Option<Arc<File>> {
        let may_park = |handle: &mut Handle| {
            let exclusive =
                handle.origin.as_ref().is_some_and(|origin| origin.lock == Some(LockKind::Exclusive));
            handle.busy == 0 && !exclusive && !std::mem::take(&mut handle.used)
        };
        let id = self.descriptors.evict(|id| self.handles.get_mut(&id).is_some_and(may_park))?;
        self.handles.get_mut(&id)?.file.take()
    }

    /// Something else has used up the process's descriptors: frees a few, so that the next attempt succeeds.
    pub(super) fn relieve_shortage(&mut self) {
        for _ in 0..PARKED_PER_SHORTAGE {
            drop(self.park_one());
        }
    }

    pub(super) fn take_opened(&mut self, token: Token, volume: VolumeId, opened: Opened) {
        self.descriptors.opening -= 1;
        match opened {
            Opened::New { flags, result } => {
                let result = result.map(|(file, len, origin)| {
                    let id = self.add_handle(volume, file, flags, Some(origin));
                    self.descriptors.resident.insert(id);
                    Outcome::Opened { file: id, len }
                });
                self.complete_now(token, result);
            }
            Opened::Again { id, since, result: Err(DiskError::TooManyFiles) }
                if self.clock.now() < since + REOPEN_PATIENCE =>
            {
                self.relieve_shortage();
                self.waiters.push_back((token, Waiter::Reopen { id, since }));
            }
            Opened::Again { id, result, .. } => self.resume(id, result),
        }
    }

    /// Starts, or fails, the operations that waited for a parked file.
    fn resume(&mut self, id: FileId, reopened: Result<File, DiskError>) {
        let Some(handle) = self.handles.get_mut(&id) else { return };
        let reopened = reopened.map(|file| {
            handle.file = Some(Arc::new(file));
            self.descriptors.resident.insert(id);
        });
        for (token, op) in std::mem::take(&mut handle.deferred) {
            if let Err(error) = reopened.and_then(|()| self.start_on_file(token, id, op, true)) {
                self.complete_now(token, Err(error));
            }
            self.finished_on(Some(id));
        }
    }
}
