//! The real disk of one core. Scope: one per core.
//! Owns: the core's volumes and open files, how many operations each file has in flight, the completions not yet
//! polled.
//! Invariants: at most `ops_max` operations are in flight; a file is closed only when nothing is in flight on it; only
//! opening a volume and [`Files::close`] block the core.
//! Not here: writes, reads and syncs in flight (`ring`, `blocking`), work done on helper threads (`threads`, `carry`).

mod bulk;
mod parking;

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::fs::File;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use foldhash::fast::FixedState;

use super::blocking::{Blocking, Returned};
use super::carry::{self, JobOutput};
use super::descriptors::{Descriptors, Origin};
use super::queue::Requests;
use super::ring::{CompletionSource, Finished, Ring, Work};
use super::threads::Threads;
use super::volume::{Volume, VolumeError};
use super::{
    BLOCK_BYTES, BufPool, Disk, DiskError, Done, FileId, Full, LockKind, Op, OpenFlags, OpenMode, Outcome,
    Token, VolumeId,
};
use crate::clock::{Clock, Tick};
use crate::executor::{Background, CoreIo};
use crate::waker::CoreWaker;
use parking::{Opened, Waiter};

/// Attempts for an operation that completes only in part or fails transiently.
const TRIES: u32 = 3;
/// The maximum number of operations in a ring.
const RING_MAX: usize = 16_384;
/// Helper threads per volume without a ring. It is the queue depth, and keeps a slow sync from holding up other logs.
const THREADS_WITHOUT_RING: usize = 32;

/// Limits on one core's concurrent disk I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FilesSettings {
    /// The limit on operations in flight, at most 16,384.
    pub ops_max: usize,
    /// The limit on memory for read and write buffers.
    pub pool_bytes: usize,
}

impl Default for FilesSettings {
    /// 256 operations, 64 MiB.
    fn default() -> FilesSettings {
        FilesSettings { ops_max: 256, pool_bytes: 64 << 20 }
    }
}

struct Handle {
    volume: VolumeId,
    /// None while the file is parked.
    file: Option<Arc<File>>,
    /// Present if the file may be parked.
    origin: Option<Origin>,
    /// Used since the last search for a file to park.
    used: bool,
    /// Operations that wait for the file to be reopened.
    deferred: Vec<(Token, Op)>,
    flags: OpenFlags,
    /// Operations in flight on it.
    busy: u32,
    closing: Option<Token>,
}

/// Identifies a write, read or sync.
#[derive(Debug, Clone, Copy)]
struct Note {
    token: Token,
    volume: VolumeId,
    file: FileId,
    flags: OpenFlags,
    tries: u32,
    requests: Requests,
}

/// A helper thread's result.
struct Reply {
    token: Token,
    volume: VolumeId,
    /// The open file that the job used.
    file: Option<FileId>,
    says: Says,
}

enum Says {
    Finished(Result<JobOutput, DiskError>),
    /// Another handle holds the lock.
    Held(LockTry),
    Locked(LockKind),
    Opened(Opened),
    Returned(Returned),
    Bulk(Result<JobOutput, DiskError>, Requests),
}

struct LockTry {
    file: Arc<File>,
    kind: LockKind,
    until: Tick,
}

/// The disks as one core sees them.
pub struct Files {
    settings: FilesSettings,
    pool: BufPool,
    clock: Clock,
    /// Without it, helper threads run the operations in `blocking`.
    ring: Option<Rc<Ring<Note>>>,
    blocking: Blocking<Note>,
    threads: Threads<Reply>,
    bell: CoreWaker,
    /// Completions that are ready to be polled.
    ready: VecDeque<Done>,
    volumes: Vec<Volume>,
    backgrounds: HashMap<VolumeId, Background, FixedState>,
    handles: HashMap<FileId, Handle, FixedState>,
    descriptors: Descriptors,
    waiters: VecDeque<(Token, Waiter)>,
    files: u64,
    in_flight: usize,
    #[cfg(debug_assertions)]
    watch: super::watch::Watch,
}

impl Files {
    /// Creates a disk with no volumes, and makes its completions end the core's waits. Call it once per core, from the
    /// core's task.
    ///
    /// # Errors
    /// The io_uring cannot be created.
    pub fn new(io: &mut CoreIo, settings: FilesSettings) -> io::Result<Files> {
        let ring = Rc::new(Ring::open(settings.ops_max.clamp(1, RING_MAX))?);
        io.hear(ring.clone());
        Ok(Files::over(io, settings, Some(ring)))
    }

    /// Like [`Files::new`], but uses helper threads if the io_uring cannot be created. They give the same guarantees.
    pub fn with_fallback(io: &mut CoreIo, settings: FilesSettings) -> Files {
        Files::new(io, settings).unwrap_or_else(|error| {
            tracing::warn!(core = io.index, %error, "no io_uring; this core's disk I/O uses slower helper threads");
            let mut files = Files::over(io, settings, None);
            files.threads.per_volume = THREADS_WITHOUT_RING;
            files
        })
    }

    fn over(io: &CoreIo, settings: FilesSettings, ring: Option<Rc<Ring<Note>>>) -> Files {
        Files {
            settings: FilesSettings { ops_max: settings.ops_max.clamp(1, RING_MAX), ..settings },
            pool: BufPool::new(settings.pool_bytes),
            clock: io.clock(),
            ring,
            blocking: Blocking::new(),
            threads: Threads::new(io.waker().clone()),
            bell: io.waker().clone(),
            ready: VecDeque::new(),
            volumes: Vec::new(),
            backgrounds: HashMap::default(),
            handles: HashMap::default(),
            descriptors: Descriptors::new("", usize::MAX),
            waiters: VecDeque::new(),
            files: 0,
            in_flight: 0,
            #[cfg(debug_assertions)]
            watch: super::watch::Watch::default(),
        }
    }

    /// Adds the directory `root` as the next volume. It must exist; a file `.felix-probe` is created in it. Blocks.
    ///
    /// # Errors
    /// When it cannot be used for direct I/O.
    pub fn open_volume(&mut self, root: &Path) -> Result<VolumeId, VolumeError> {
        let number = u16::try_from(self.volumes.len()).map_err(|_| VolumeError::TooMany)?;
        self.volumes.push(Volume::open(root)?);
        if let Some(ring) = self.ring.as_ref().filter(|_| number == 1) {
            ring.allow_worker_per_operation();
        }
        Ok(VolumeId(number))
    }

    /// The buffer pool for these disks.
    pub fn pool(&self) -> &BufPool {
        &self.pool
    }

    /// Submits the queued operations to the kernel, which sees none of them until then. Call it before the core waits.
    /// The wait ends at once if a completion is already available.
    pub fn hand_over(&mut self) {
        self.ring.iter().for_each(|ring| ring.hand_over());
        if !self.ready.is_empty() {
            // Neither the kernel nor a helper thread wakes the core for an operation that completed immediately.
            self.bell.wake();
        }
    }

    /// Waits for everything in flight, then closes every file. Unpolled completions are dropped. Blocks for as long as
    /// the slowest operation takes.
    pub fn close(mut self) {
        loop {
            while self.poll_done().is_some() {}
            if self.in_flight == 0 {
                return;
            }
            if let Some(ring) = self.ring.as_ref().filter(|ring| ring.is_busy()) {
                ring.wait();
            } else if let Some(reply) = self.threads.wait() {
                self.take_reply(reply);
                self.serve_waiters();
            }
        }
    }

    /// Completes an operation immediately.
    fn complete_now(&mut self, token: Token, result: Result<Outcome, DiskError>) {
        if matches!(result, Err(DiskError::TooManyFiles)) {
            self.relieve_shortage();
        }
        self.ready.push_back(Done { token, result });
    }

    /// Runs `job` on a helper thread.
    fn help(
        &mut self,
        token: Token,
        volume: VolumeId,
        file: Option<FileId>,
        job: impl FnOnce() -> Says + Send + 'static,
    ) {
        let job = move || Reply { token, volume, file, says: job() };
        if let Err(error) = self.threads.start(volume, job) {
            self.finished_on(file);
            self.complete_now(token, Err(DiskError::from_io(&error)));
        }
    }

    /// Starts a write, a read or a sync.
    fn enqueue(&mut self, mut note: Note, work: Work) {
        let OpenFlags { buffered, dsync, .. } = note.flags;
        let bytes = match &work {
            Work::Write { data, .. } => data.len(),
            Work::Read { into, .. } => into.len(),
            // It writes back any amount of the page cache.
            Work::Sync { .. } if buffered => usize::MAX,
            Work::Sync { .. } => 0,
        };
        note.requests = self.volumes[usize::from(note.volume.0)].queue.enter(bytes, self.clock.now());
        if let Some(ring) = &self.ring {
            // XFS and btrfs complete buffered writes on the submitting thread, where a sync would block the core.
            // Without one, such a write does not enter the drive's queue.
            let is_cached = buffered && matches!(work, Work::Write { .. });
            return ring.enqueue(note, work, if is_cached { dsync } else { !note.requests.fit });
        }
        // A thread of the volume has opened the file, and threads never end, so the job is always accepted.
        let call = self.blocking.begin(note, work);
        self.help(note.token, note.volume, Some(note.file), move || Says::Returned(call.run()));
    }

    /// Starts an operation on an open file. A `resumed` one was accepted earlier and goes ahead of a pending close.
    fn start_on_file(&mut self, token: Token, id: FileId, op: Op, resumed: bool) -> Result<(), DiskError> {
        let handle = self.handles.get_mut(&id).filter(|handle| resumed || handle.closing.is_none());
        let handle = handle.ok_or(DiskError::StaleFile)?;
        allowed(&op, handle.flags.mode)?;
        if matches!(op, Op::Close { .. }) {
            handle.closing = Some(token);
            self.close_if_idle(id);
            return Ok(());
        }
        handle.used = true;
        let Some(file) = handle.file.clone() else {
            if handle.deferred.is_empty() {
                self.waiters.push_back((token, Waiter::Reopen { id, since: self.clock.now() }));
            }
            handle.busy += 1;
            handle.deferred.push((token, op));
            return Ok(());
        };
        let volume = handle.volume;
        let note =
            Note { token, volume, file: id, flags: handle.flags, tries: 1, requests: Requests::default() };
        match op {
            Op::Write { at, data, .. } => {
                let whole = !data.is_empty() && data.len().is_multiple_of(BLOCK_BYTES);
                if !whole || !at.is_multiple_of(BLOCK_BYTES as u64) {
                    return Err(DiskError::Misaligned);
                }
                handle.busy += 1;
                self.enqueue(note, Work::Write { file, at, data });
            }
            Op::Read { at, room, .. } => {
                if !at.is_multiple_of(BLOCK_BYTES as u64) {
                    return Err(DiskError::Misaligned);
                }
                handle.busy += 1;
                self.enqueue(note, Work::Read { file, at, into: room.into_memory() });
            }
            Op::Scan { at, len, .. } if !bulk::is_aligned(at, len) => return Err(DiskError::Misaligned),
            Op::BulkWrite { at, data, .. } if !bulk::is_aligned(at, data.len()) => {
                return Err(DiskError::Misaligned);
            }
            Op::Scan { .. } | Op::BulkWrite { .. } => {
                handle.busy += 1;
                self.start_bulk(note, file, op);
            }
            Op::Len { .. } => self.complete_now(token, carry::len_of(&file).map(Outcome::Len)),
            Op::Sync { .. } => {
                handle.busy += 1;
                self.enqueue(note, Work::Sync { file });
            }
            Op::Presize { len, .. } => {
                handle.busy += 1;
                self.help(token, volume, Some(id), move || Says::Finished(carry::presize(&file, len)));
            }
            Op::SetLen { len, .. } => {
                handle.busy += 1;
                self.help(token, volume, Some(id), move || Says::Finished(carry::set_len(&file, len)));
            }
            Op::Lock { kind, wait, .. } => {
                handle.busy += 1;
                let until = self.clock.now() + wait;
                self.lock(token, volume, id, LockTry { file, kind, until });
            }
            _ => return Err(DiskError::WrongMode),
        }
        Ok(())
    }

    fn lock(&mut self, token: Token, volume: VolumeId, id: FileId, lock: LockTry) {
        self.help(token, volume, Some(id), move || match carry::lock(&lock.file, lock.kind) {
            Err(DiskError::Locked) => Says::Held(lock),
            Err(error) => Says::Finished(Err(error)),
            Ok(_) => Says::Locked(lock.kind),
        });
    }

    fn start_on_volume(&mut self, token: Token, volume: VolumeId, op: Op) -> Result<(), DiskError> {
        let root = self.volumes.get(usize::from(volume.0)).ok_or(DiskError::NoVolume)?.root();
        if let Op::Open { path, flags } = &op
            && self.descriptors.covers(path)
        {
            let path = root.join(path.as_str());
            self.waiters.push_back((token, Waiter::Open { volume, path, flags: *flags }));
            return Ok(());
        }
        let job = carry::by_name(root, op).ok_or(DiskError::WrongMode)?;
        self.help(token, volume, None, move || Says::Finished(job()));
        Ok(())
    }

    fn close_if_idle(&mut self, id: FileId) {
        let idle = |handle: &Handle| handle.busy == 0 && handle.closing.is_some();
        if !self.handles.get(&id).is_some_and(idle) {
            return;
        }
        if let Some(Handle { volume, file, closing: Some(token), .. }) = self.handles.remove(&id) {
            self.descriptors.resident.remove(&id);
            // The last close of an unlinked file frees its space, which can be slow.
            self.help(token, volume, None, move || {
                drop(file);
                Says::Finished(Ok(JobOutput::Done))
            });
        }
    }

    /// Records that an operation on the file has completed.
    fn finished_on(&mut self, file: Option<FileId>) {
        let Some(id) = file else { return };
        if let Some(handle) = self.handles.get_mut(&id) {
            handle.busy -= 1;
        }
        self.close_if_idle(id);
    }

    /// Handles the completion of a write, read or sync, and resubmits one that completed only in part.
    fn take_finished(&mut self, finished: Finished<Note>) {
        let Finished { note, work, result } = finished;
        let queue = &mut self.volumes[usize::from(note.volume.0)].queue;
        queue.leave(note.requests);
        if result >= 0 && !note.flags.buffered {
            queue.responded(self.clock.now());
        }
        let again = match (&work, result) {
            (_, result) if result == -libc::EINTR || result == -libc::EAGAIN => true,
            (Work::Write { data, .. }, 0..) => result.unsigned_abs() as usize != data.len(),
            _ => false,
        };
        if again && note.tries < TRIES {
            self.enqueue(Note { tries: note.tries + 1, ..note }, work);
            self.ring.iter().for_each(|ring| ring.hand_over());
            return;
        }
        let result = match (work, u32::try_from(result)) {
            (_, Err(_)) => Err(DiskError::from_errno(result.wrapping_neg())),
            (Work::Write { .. }, Ok(written)) if again => {
                Err(DiskError::ShortWrite { written: written.into() })
            }
            // SAFETY: the kernel reports that it wrote this many bytes, and it no longer uses the memory.
            (Work::Read { into, .. }, Ok(read)) => Ok(Outcome::Read(unsafe { into.filled(read as usize) })),
            _ => Ok(Outcome::Done),
        };
        self.finished_on(Some(note.file));
        self.complete_now(note.token, result);
    }

    fn take_reply(&mut self, reply: Reply) {
        let Reply { token, volume, file, says } = reply;
        let finished = match (says, file) {
            (Says::Held(lock), Some(id)) if self.clock.now() < lock.until => {
                return self.lock(token, volume, id, lock);
            }
            (Says::Held(_), _) => Err(DiskError::Locked),
            (Says::Locked(kind), id) => {
                if let Some(origin) = id.and_then(|id| self.handles.get_mut(&id)?.origin.as_mut()) {
                    origin.lock = Some(kind);
                }
                Ok(JobOutput::Done)
            }
            (Says::Opened(opened), _) => return self.take_opened(token, volume, opened),
            (Says::Returned(returned), _) => {
                let finished = self.blocking.finish(returned);
                return self.take_finished(finished);
            }
            (Says::Bulk(result, requests), _) => {
                self.volumes[usize::from(volume.0)].queue.leave(requests);
                result
            }
            (Says::Finished(finished), _) => finished,
        };
        self.finished_on(file);
        let result = finished.map(|output| match output {
            JobOutput::Done => Outcome::Done,
            JobOutput::Scanned(result) => Outcome::Scanned(result),
            JobOutput::Mapped(bytes) => Outcome::Mapped(bytes),
            JobOutput::Listed(entries) => Outcome::Listed(entries),
            JobOutput::Space(space) => Outcome::Space(space),
            JobOutput::Opened { file, flags, len } => {
                Outcome::Opened { file: self.add_handle(volume, file, flags, None), len }
            }
        });
        self.complete_now(token, result);
    }

    fn add_handle(
        &mut self,
        volume: VolumeId,
        file: File,
        flags: OpenFlags,
        origin: Option<Origin>,
    ) -> FileId {
        self.files += 1;
        let (id, file) = (FileId(self.files), Some(Arc::new(file)));
        let handle =
            Handle { volume, file, origin, used: true, deferred: Vec::new(), flags, busy: 0, closing: None };
        self.handles.insert(id, handle);
        id
    }

    /// Moves the next completion, if any, into `ready`.
    fn look(&mut self) {
        while self.ready.is_empty() {
            if let Some(finished) = self.ring.as_ref().and_then(|ring| ring.next()) {
                self.take_finished(finished);
            } else if let Some(reply) = self.threads.next() {
                self.take_reply(reply);
            } else {
                return;
            }
            self.serve_waiters();
        }
    }
}

impl Disk for Files {
    fn submit(&mut self, token: Token, op: Op) -> Result<(), Full> {
        if self.in_flight >= self.settings.ops_max {
            return Err(Full { token, op });
        }
        #[cfg(debug_assertions)]
        self.watch.before(token, &op);
        self.in_flight += 1;
        let started = match &op {
            Op::Close { file }
            | Op::Lock { file, .. }
            | Op::Write { file, .. }
            | Op::Read { file, .. }
            | Op::Scan { file, .. }
            | Op::BulkWrite { file, .. }
            | Op::Sync { file }
            | Op::Presize { file, .. }
            | Op::SetLen { file, .. }
            | Op::Len { file } => self.start_on_file(token, *file, op, false),
            Op::Rename { from, to } if from.volume() != to.volume() => {
                Err(DiskError::Io { errno: libc::EXDEV })
            }
            Op::Open { path, .. }
            | Op::MakeDir { path }
            | Op::RemoveDir { path }
            | Op::Unlink { path }
            | Op::SyncDir { dir: path }
            | Op::Map { path, .. }
            | Op::List { dir: path }
            | Op::Rename { from: path, .. } => self.start_on_volume(token, path.volume(), op),
            Op::Space { volume } => self.start_on_volume(token, *volume, op),
        };
        if let Err(error) = started {
            self.complete_now(token, Err(error));
        }
        self.serve_waiters();
        Ok(())
    }

    fn poll_done(&mut self) -> Option<Done> {
        self.look();
        let done = self.ready.pop_front()?;
        self.in_flight -= 1;
        #[cfg(debug_assertions)]
        self.watch.after(&done);
        Some(done)
    }

    fn in_flight(&self) -> usize {
        self.in_flight
    }
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Files")
            .field("volumes", &self.volumes.len())
            .field("open", &self.handles.len())
            .field("in_flight", &self.in_flight)
            .field("pool", &self.pool)
            .finish_non_exhaustive()
    }
}

/// Checks that a file opened with `mode` allows `op`.
fn allowed(op: &Op, mode: OpenMode) -> Result<(), DiskError> {
    let takes = match op {
        Op::Close { .. } | Op::Lock { .. } => true,
        Op::Write { .. } | Op::BulkWrite { .. } | Op::Presize { .. } | Op::SetLen { .. } => {
            !matches!(mode, OpenMode::Read | OpenMode::Directory)
        }
        _ => mode != OpenMode::Directory,
    };
    if takes { Ok(()) } else { Err(DiskError::WrongMode) }
}
