//! Scripts: sequences of disk operations, written as async functions. Scope: one [`DiskQueue`] and [`Scripts`] per engine or
//! recovery.
//! Owns: the operations that scripts requested, and which script waits for which completion.
//! Invariants: a script only requests operations, receives their results and computes; it reads no clock and does no
//! I/O itself, so it is a compiler-generated state machine. Scripts run only inside [`Scripts::start`],
//! [`Scripts::complete`] and `retry_starved`, in a deterministic order.
//! Not here: executing operations. The queue and the scripts share state through `Rc`, because a script outlives the
//! call that started it.

use std::any::Any;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use felix_runtime::file::{
    AlignedBuf, BufPool, BulkJob, DiskError, DiskPath, Done, Entry, FileId, Inspector, LockKind, Op,
    OpenFlags, OpenMode, Outcome, ReadBuf, ReadRoom, SharedBuf, Token,
};

use crate::engine::Reservations;

/// The errno for a new name that another failed directory sync may have lost.
const EIO: i32 = 5;
/// The size limit of one read.
const READ_BYTES_MAX: usize = 2 << 20;

/// The queue to which scripts submit disk operations. Clones share the queue.
///
/// It is reference-counted, because each script holds it while waiting and the engine delivers completions meanwhile.
/// Everything runs on one thread, and no borrow is held while a script is resumed.
#[derive(Clone)]
pub struct DiskQueue {
    inner: Rc<RefCell<Inner>>,
    pool: BufPool,
    volume: Reservations,
}

/// A point in time before a directory entry was created; see [`DiskQueue::sync_name`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct NameSince(u64);

struct Inner {
    next_token: u64,
    /// The script that is running.
    current: u64,
    requested: VecDeque<(Token, Op)>,
    pending: BTreeMap<u64, PendingOp>,
    /// Scripts that wait for memory.
    starved: Vec<(u64, Waker)>,
}

struct PendingOp {
    script: u64,
    result: Option<Result<Outcome, DiskError>>,
    waker: Option<Waker>,
}

/// A future for the result of one operation.
struct OpFuture {
    inner: Rc<RefCell<Inner>>,
    state: OpState,
}

enum OpState {
    New(Op),
    Waiting(u64),
    Over,
}

impl Future for OpFuture {
    type Output = Result<Outcome, DiskError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let inner = self.inner.clone();
        let mut inner = inner.borrow_mut();
        match std::mem::replace(&mut self.state, OpState::Over) {
            OpState::New(op) => {
                let token = inner.next_token;
                inner.next_token += 1;
                let script = inner.current;
                inner
                    .pending
                    .insert(token, PendingOp { script, result: None, waker: Some(cx.waker().clone()) });
                inner.requested.push_back((Token(token), op));
                self.state = OpState::Waiting(token);
                Poll::Pending
            }
            OpState::Waiting(token) => {
                let Some(pending) = inner.pending.get_mut(&token) else { return Poll::Pending };
                let Some(result) = pending.result.take() else {
                    pending.waker = Some(cx.waker().clone());
                    self.state = OpState::Waiting(token);
                    return Poll::Pending;
                };
                inner.pending.remove(&token);
                Poll::Ready(result)
            }
            OpState::Over => Poll::Pending,
        }
    }
}

/// The error for a result of the wrong kind, which means that the disk broke its contract.
fn mismatch() -> DiskError {
    DiskError::Io { errno: 0 }
}

fn done(outcome: Outcome) -> Result<(), DiskError> {
    match outcome {
        Outcome::Done => Ok(()),
        _ => Err(mismatch()),
    }
}

impl DiskQueue {
    /// Creates a queue whose tokens start at `first_token` and whose buffers come from `pool`. All queues of one volume
    /// share `volume`.
    #[must_use]
    pub fn new(first_token: u64, pool: BufPool, volume: Reservations) -> DiskQueue {
        let inner = Inner {
            next_token: first_token,
            current: 0,
            requested: VecDeque::new(),
            pending: BTreeMap::new(),
            starved: Vec::new(),
        };
        DiskQueue { inner: Rc::new(RefCell::new(inner)), pool, volume }
    }

    /// The next disk operation to execute.
    pub fn poll_op(&self) -> Option<(Token, Op)> {
        self.inner.borrow_mut().requested.pop_front()
    }

    /// The memory that scripts and rounds share.
    #[must_use]
    pub fn pool(&self) -> &BufPool {
        &self.pool
    }

    /// Submits `op` and resolves with its result.
    pub async fn request(&self, op: Op) -> Result<Outcome, DiskError> {
        OpFuture { inner: self.inner.clone(), state: OpState::New(op) }.await
    }

    /// Waits until the pool can provide a buffer. Never resolves if `bytes` exceeds the pool's limit.
    pub(crate) async fn buffer(&self, bytes: usize) -> AlignedBuf {
        self.memory(|pool| pool.take(bytes).ok()).await
    }

    async fn read_room(&self, bytes: usize) -> ReadRoom {
        self.memory(|pool| pool.read_room(bytes).ok()).await
    }

    async fn memory<T>(&self, take: impl Fn(&BufPool) -> Option<T>) -> T {
        std::future::poll_fn(|cx| {
            if let Some(taken) = take(&self.pool) {
                return Poll::Ready(taken);
            }
            let mut inner = self.inner.borrow_mut();
            let script = inner.current;
            inner.starved.push((script, cx.waker().clone()));
            Poll::Pending
        })
        .await
    }

    /// Opens `path`, and returns the file and its length in bytes.
    pub async fn open(&self, path: DiskPath, flags: OpenFlags) -> Result<(FileId, u64), DiskError> {
        match self.request(Op::Open { path, flags }).await? {
            Outcome::Opened { file, len } => Ok((file, len)),
            _ => Err(mismatch()),
        }
    }

    /// Opens `path` twice, plain and with a sync in each write, and locks both against recovery.
    pub(crate) async fn open_writer(&self, path: DiskPath, flags: OpenFlags) -> Result<Handles, DiskError> {
        let (plain, _) = self.open(path.clone(), flags).await?;
        let second = self.open(path, OpenFlags { mode: OpenMode::Write, dsync: true, ..flags }).await;
        let dsync = match second {
            Ok((dsync, _)) => dsync,
            Err(error) => {
                self.close(plain).await;
                return Err(error);
            }
        };
        let handles = Handles { plain, dsync };
        for file in [plain, dsync] {
            let locked = self.lock(file, LockKind::Shared, Duration::ZERO).await;
            if let Err(error) = locked {
                self.close_both(handles).await;
                return Err(error);
            }
        }
        Ok(handles)
    }

    /// Closes a file. Errors are ignored, because they cannot affect synced data.
    pub async fn close(&self, file: FileId) {
        let _ = self.request(Op::Close { file }).await;
    }

    pub(crate) async fn close_both(&self, handles: Handles) {
        self.close(handles.dsync).await;
        self.close(handles.plain).await;
    }

    /// Closes the files, and then deletes those of `paths` that it can.
    pub async fn discard(&self, files: Vec<FileId>, handles: Vec<Handles>, paths: Vec<DiskPath>) {
        for file in files {
            self.close(file).await;
        }
        for handles in handles {
            self.close_both(handles).await;
        }
        for path in paths {
            let _ = self.unlink(path).await;
        }
    }

    pub async fn lock(&self, file: FileId, kind: LockKind, wait: Duration) -> Result<(), DiskError> {
        self.request(Op::Lock { file, kind, wait }).await.and_then(done)
    }

    /// Writes whole blocks.
    pub async fn write(&self, file: FileId, at: u64, data: SharedBuf) -> Result<(), DiskError> {
        self.request(Op::Write { file, at, data }).await.and_then(done)
    }

    /// Writes `bytes`, padded to whole blocks with zeros.
    pub async fn write_bytes(&self, file: FileId, at: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let mut buffer = self.buffer(bytes.len()).await;
        buffer.push(bytes);
        self.write(file, at, buffer.freeze()).await
    }

    /// Reads up to `bytes` from `at`; fewer only at the end of the file or on a short read.
    pub async fn read(&self, file: FileId, at: u64, bytes: usize) -> Result<ReadBuf, DiskError> {
        let room = self.read_room(bytes).await;
        match self.request(Op::Read { file, at, room }).await? {
            Outcome::Read(read) => Ok(read),
            _ => Err(mismatch()),
        }
    }

    /// Reads `bytes` from `at`, or up to the end of the file. Both must be block-aligned.
    pub async fn read_all(&self, file: FileId, at: u64, bytes: usize) -> Result<Vec<u8>, DiskError> {
        self.read_rest(file, at, bytes, Vec::new()).await
    }

    /// Like [`DiskQueue::read_all`], without a copy if one read is enough.
    pub(crate) async fn read_shared(&self, file: FileId, at: u64, bytes: usize) -> Result<Bytes, DiskError> {
        let first = self.read(file, at, bytes.min(READ_BYTES_MAX)).await?.into_bytes();
        if first.len() == bytes || first.is_empty() {
            return Ok(first);
        }
        self.read_rest(file, at, bytes, first.into()).await.map(Bytes::from)
    }

    async fn read_rest(
        &self,
        file: FileId,
        at: u64,
        bytes: usize,
        mut out: Vec<u8>,
    ) -> Result<Vec<u8>, DiskError> {
        out.reserve_exact(bytes.saturating_sub(out.len()));
        while out.len() < bytes {
            // After a short read that ended inside a block, read again from the start of that block.
            let whole = out.len() - out.len() % felix_runtime::file::BLOCK_BYTES;
            let read = self.read(file, at + whole as u64, (bytes - whole).min(READ_BYTES_MAX)).await?;
            if read.is_empty()
                || (whole + read.len() <= out.len() && self.ends_at(file, at + out.len() as u64).await?)
            {
                break;
            }
            if whole + read.len() <= out.len() {
                continue;
            }
            out.truncate(whole);
            out.extend_from_slice(&read);
        }
        out.truncate(bytes);
        Ok(out)
    }

    /// Reads `len` bytes from `at`, or up to the end of the file, and passes them to `inspect` away from the core.
    pub async fn scan<T: Any + Clone + Send + Sync>(
        &self,
        job: BulkJob,
        file: FileId,
        at: u64,
        len: usize,
        inspect: impl FnOnce(Bytes) -> T + Send + 'static,
    ) -> Result<T, DiskError> {
        match self.request(Op::Scan { file, at, len, job, inspector: Inspector::new(inspect) }).await? {
            Outcome::Scanned(result) => result.downcast_ref().cloned().ok_or_else(mismatch),
            _ => Err(mismatch()),
        }
    }

    /// Writes whole blocks of a copy, away from the core.
    pub(crate) async fn bulk_write(&self, file: FileId, at: u64, data: Bytes) -> Result<(), DiskError> {
        self.request(Op::BulkWrite { file, at, data }).await.and_then(done)
    }

    /// Whether the file ends at or before byte `at`.
    async fn ends_at(&self, file: FileId, at: u64) -> Result<bool, DiskError> {
        match self.request(Op::Len { file }).await? {
            Outcome::Len(len) => Ok(len <= at),
            _ => Err(mismatch()),
        }
    }

    pub async fn sync(&self, file: FileId) -> Result<(), DiskError> {
        self.request(Op::Sync { file }).await.and_then(done)
    }

    pub async fn presize(&self, file: FileId, len: u64) -> Result<(), DiskError> {
        self.request(Op::Presize { file, len }).await.and_then(done)
    }

    /// Cuts the file at `path` to `len` bytes, without a sync: a power loss may undo it.
    pub async fn truncate(&self, path: DiskPath, len: u64) -> Result<(), DiskError> {
        let (file, _) = self.open(path, OpenFlags::plain(OpenMode::Write)).await?;
        let result = self.request(Op::SetLen { file, len }).await.and_then(done);
        self.close(file).await;
        result
    }

    pub(crate) async fn sync_dir(&self, dir: DiskPath) -> Result<(), DiskError> {
        let result = self.request(Op::SyncDir { dir }).await.and_then(done);
        // A directory that was removed with its log has nothing to sync.
        if !matches!(result, Ok(()) | Err(DiskError::Missing)) {
            self.volume.dir_failed();
        }
        result
    }

    /// Call this before creating a name that [`DiskQueue::sync_name`] will make durable.
    #[must_use]
    pub(crate) fn before_name(&self) -> NameSince {
        NameSince(self.volume.dirs_failed())
    }

    /// Makes durable the names that were created in `dir` after `since`.
    ///
    /// # Errors
    /// Also fails if this sync succeeds but another has failed in the meantime. That sync may have been the one to
    /// store the name, and no later sync will.
    pub(crate) async fn sync_name(&self, dir: DiskPath, since: NameSince) -> Result<(), DiskError> {
        self.sync_dir(dir).await?;
        if self.before_name().0 == since.0 { Ok(()) } else { Err(DiskError::Io { errno: EIO }) }
    }

    /// Creates a directory unless it already exists.
    pub async fn make_dir(&self, path: DiskPath) -> Result<(), DiskError> {
        match self.request(Op::MakeDir { path }).await {
            Ok(outcome) => done(outcome),
            Err(DiskError::Exists) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Creates a directory, or recreates it if it exists and is empty. The sync that should have stored its name may
    /// have failed, and no later sync would store it.
    pub(crate) async fn make_dir_again(&self, path: DiskPath) -> Result<(), DiskError> {
        match self.request(Op::MakeDir { path: path.clone() }).await {
            Err(DiskError::Exists) => {}
            other => return other.and_then(done),
        }
        match self.remove_dir(path.clone()).await {
            Ok(()) => self.make_dir(path).await,
            Err(DiskError::NotEmpty) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn remove_dir(&self, path: DiskPath) -> Result<(), DiskError> {
        self.request(Op::RemoveDir { path }).await.and_then(done)
    }

    pub async fn rename(&self, from: DiskPath, to: DiskPath) -> Result<(), DiskError> {
        self.request(Op::Rename { from, to }).await.and_then(done)
    }

    /// Removes a file. A missing file is not an error.
    pub async fn unlink(&self, path: DiskPath) -> Result<(), DiskError> {
        match self.request(Op::Unlink { path }).await {
            Ok(outcome) => done(outcome),
            Err(DiskError::Missing) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Creates an empty file unless it exists. Does not sync.
    pub async fn touch(&self, path: DiskPath) -> Result<(), DiskError> {
        let (file, _) = self.open(path, OpenFlags::plain(OpenMode::Create)).await?;
        self.close(file).await;
        Ok(())
    }

    /// Lists a directory, sorted by name. A missing directory is empty.
    pub async fn list(&self, dir: DiskPath) -> Result<Vec<Entry>, DiskError> {
        match self.request(Op::List { dir }).await {
            Ok(Outcome::Listed(entries)) => Ok(entries),
            Ok(_) => Err(mismatch()),
            Err(DiskError::Missing) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }
}

/// The two write handles of a file: plain, and with a sync in each write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Handles {
    pub plain: FileId,
    pub dsync: FileId,
}

type Running<T> = Pin<Box<dyn Future<Output = T>>>;

/// The running scripts of one engine or recovery. `T` is the result of a script.
pub struct Scripts<T> {
    disk_queue: DiskQueue,
    next: u64,
    running: BTreeMap<u64, Running<T>>,
    ended: VecDeque<T>,
}

impl<T> Scripts<T> {
    #[must_use]
    pub fn new(disk_queue: DiskQueue) -> Scripts<T> {
        Scripts { disk_queue, next: 1, running: BTreeMap::new(), ended: VecDeque::new() }
    }

    /// Begins a script and runs it up to its first operations.
    pub fn start(&mut self, script: impl Future<Output = T> + 'static) {
        let id = self.next;
        self.next += 1;
        self.running.insert(id, Box::pin(script));
        self.run(id);
    }

    /// Delivers a completion to the script that waits for it. Returns false if the token is not from this queue.
    pub fn complete(&mut self, done: Done) -> bool {
        let script = {
            let mut inner = self.disk_queue.inner.borrow_mut();
            let Some(pending) = inner.pending.get_mut(&done.token.0) else { return false };
            pending.result = Some(done.result);
            if let Some(waker) = pending.waker.take() {
                waker.wake();
            }
            pending.script
        };
        self.run(script);
        self.retry_starved();
        true
    }

    /// Resumes the scripts that are waiting for memory, since some may have been freed.
    pub fn retry_starved(&mut self) {
        let starved = std::mem::take(&mut self.disk_queue.inner.borrow_mut().starved);
        let due: BTreeSet<u64> = starved.iter().map(|(script, _)| *script).collect();
        for (_, waker) in starved {
            waker.wake();
        }
        for id in due {
            self.run(id);
        }
    }

    /// The result of the next finished script.
    pub(crate) fn poll_ended(&mut self) -> Option<T> {
        self.ended.pop_front()
    }

    /// The number of running scripts.
    #[must_use]
    pub fn len(&self) -> usize {
        self.running.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    fn run(&mut self, id: u64) {
        let Some(script) = self.running.get_mut(&id) else { return };
        self.disk_queue.inner.borrow_mut().current = id;
        if let Poll::Ready(end) = script.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            self.running.remove(&id);
            self.ended.push_back(end);
        }
    }
}
