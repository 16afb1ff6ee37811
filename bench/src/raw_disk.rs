//! Measures a disk without a broker: overwrites of previously written blocks, and sequential reads.
//! Scope: one file in one directory, one core that issues the I/O. Owns: that file's contents.
//! Invariants: operations bypass the page cache, like the broker's; offsets wrap around, so no write changes the file's
//! length or extents; an operation counts only if it completed within the window, and a write only if it is durable.
//! Not here: what it is compared with (`compare::disk`).

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use felix_runtime::executor::{CoreIo, CoreSpec, ExecutorError, spawn_core};
use felix_runtime::file::{
    Disk, DiskError, DiskPath, Done, FileId, Files, FilesSettings, Op, OpenFlags, OpenMode, Outcome,
    SharedBuf, Token,
};
use felix_runtime::udp::DEFAULT_PINNED_BYTES;
use felix_runtime::waker::CoreWaker;
use felix_runtime::{Clock, Tick};
use serde::{Deserialize, Serialize};

use crate::load::noise;
use crate::measure::{CpuSample, Latency, LatencySummary, MB};

/// Buffer memory for operations in flight.
const POOL_BYTES: usize = 64 << 20;
/// The limit on operations in flight.
const DEPTH_MAX: usize = 128;
/// How long an operation may take before the disk counts as dead.
const COMPLETION_DEADLINE: Duration = Duration::from_secs(60);
/// The file is filled in pieces of this size.
const FILL_BYTES: usize = 1 << 20;

/// The I/O pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RawKind {
    /// `depth` writes, then one sync of them all, and again.
    GroupSynced,
    /// `depth` writes in flight, each durable when it completes.
    EachSynced,
    /// `depth` sequential reads in flight.
    Read,
}

/// One run.
#[derive(Debug, Clone)]
pub(crate) struct RawPlan {
    pub kind: RawKind,
    pub depth: usize,
    /// Bytes of an operation, whole blocks.
    pub op_bytes: usize,
    pub duration: Duration,
}

/// The result of a run.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct RawRate {
    pub seconds: f64,
    pub operations: u64,
    pub bytes: u64,
    /// From submission to completion; for a group, to the end of its sync.
    pub latency: LatencySummary,
    /// CPU time of this process, which only issues I/O, in percent of one CPU.
    pub core_busy_percent: f64,
}

impl RawRate {
    /// Megabytes (10^6) per second.
    #[must_use]
    pub(crate) fn mb_per_s(&self) -> f64 {
        self.bytes as f64 / MB / self.seconds
    }
}

/// Why a run failed.
#[derive(Debug, thiserror::Error)]
pub enum RawError {
    #[error("cannot start the disk thread: {0}")]
    Core(#[from] ExecutorError),
    #[error("cannot create a socket: {0}")]
    Socket(String),
    #[error("{dir}: {why}")]
    Volume { dir: PathBuf, why: String },
    #[error("{what}: {error}")]
    Disk { what: &'static str, error: DiskError },
    #[error("{0}")]
    Plan(&'static str),
    #[error("the disk did not respond within {} s", COMPLETION_DEADLINE.as_secs())]
    NoAnswer,
}

/// A file to run on.
#[derive(Debug, Clone)]
pub(crate) struct RawFile {
    dir: PathBuf,
    name: &'static str,
    bytes: u64,
    cpu: usize,
    /// Its blocks were written before.
    recycled: bool,
}

impl RawFile {
    /// Creates `name` in `dir` as `make` does, but only preallocates it. A write run ends at the end of the file, and
    /// after that the file is no longer fresh.
    ///
    /// # Errors
    /// As `make`.
    pub(crate) fn fresh(dir: &Path, name: &'static str, bytes: u64, cpu: usize) -> Result<RawFile, RawError> {
        RawFile::create(dir, name, bytes, cpu, false)
    }

    /// Creates `name` (letters and dashes) in `dir` and writes all of it. Its size is `bytes` rounded down to MiB, at
    /// least one. Runs on it issue their I/O from `cpu`.
    ///
    /// # Errors
    /// The directory does not support direct I/O, or the disk failed.
    pub(crate) fn make(dir: &Path, name: &'static str, bytes: u64, cpu: usize) -> Result<RawFile, RawError> {
        RawFile::create(dir, name, bytes, cpu, true)
    }

    fn create(
        dir: &Path,
        name: &'static str,
        bytes: u64,
        cpu: usize,
        recycled: bool,
    ) -> Result<RawFile, RawError> {
        let bytes = (bytes - bytes % FILL_BYTES as u64).max(FILL_BYTES as u64);
        let file = RawFile { dir: dir.to_owned(), name, bytes, cpu, recycled };
        file.on_core(OpenFlags::plain(OpenMode::Create), move |core, file| {
            core.one("preallocating", Op::Presize { file, len: bytes })?;
            if recycled {
                let data = core.buffer(&noise(FILL_BYTES))?;
                for at in (0..bytes).step_by(FILL_BYTES) {
                    core.one("filling", Op::Write { file, at, data: data.clone() })?;
                }
            }
            core.one("a sync", Op::Sync { file }).map(drop)
        })?;
        Ok(file)
    }

    /// # Errors
    /// The plan cannot be run on this file, or the disk failed.
    pub(crate) fn run(&self, plan: &RawPlan) -> Result<RawRate, RawError> {
        if plan.depth == 0 || plan.depth > DEPTH_MAX || plan.depth * plan.op_bytes > POOL_BYTES / 2 {
            return Err(RawError::Plan("the queue depth is zero or exceeds the buffer pool"));
        }
        let places = self.bytes / plan.op_bytes.max(1) as u64;
        if places < plan.depth as u64 {
            return Err(RawError::Plan("the file is smaller than the bytes in flight"));
        }
        let plan = plan.clone();
        let once = !self.recycled && plan.kind != RawKind::Read;
        let flags = if plan.kind == RawKind::EachSynced { OpenFlags::dsync } else { OpenFlags::plain };
        self.on_core(flags(OpenMode::Write), move |core, file| {
            let data = core.buffer(&noise(plan.op_bytes))?;
            let submitted_at = HashMap::default();
            let latency = Latency::default();
            let mut round = Round { plan: &plan, file, data, places, next: 0, once, submitted_at, latency };
            round.run(core)
        })
    }

    fn on_core<T: Send + 'static>(
        &self,
        flags: OpenFlags,
        work: impl FnOnce(&mut RawCore<'_>, FileId) -> Result<T, RawError> + Send + 'static,
    ) -> Result<T, RawError> {
        let bound = crate::load::endpoint::bind(([127, 0, 0, 1], 0).into());
        let (socket, _) = bound.map_err(|error| RawError::Socket(error.to_string()))?;
        let settings = FilesSettings { ops_max: DEPTH_MAX, pool_bytes: POOL_BYTES };
        let spec = CoreSpec {
            index: 0,
            cpu: Some(self.cpu),
            spin: Duration::ZERO,
            name: "raw-disk".to_owned(),
            pinned_bytes: DEFAULT_PINNED_BYTES,
            clock: Clock::start(),
            waker: CoreWaker::new(),
        };
        let (dir, name) = (self.dir.clone(), self.name);
        let task = move |mut io| async move {
            let (mut core, file) = RawCore::open(&mut io, settings, &dir, name, flags)?;
            let outcome = work(&mut core, file);
            core.files.close();
            outcome
        };
        spawn_core(spec, socket, task)?.join()?
    }
}

/// Blocking disk operations on a core.
pub(crate) struct RawCore<'io> {
    io: &'io mut CoreIo,
    pub files: Files,
}

impl<'io> RawCore<'io> {
    /// Opens the file `name` in `dir`.
    pub(crate) fn open(
        io: &'io mut CoreIo,
        settings: FilesSettings,
        dir: &Path,
        name: &str,
        flags: OpenFlags,
    ) -> Result<(RawCore<'io>, FileId), RawError> {
        let mut files = Files::with_fallback(io, settings);
        let opened = files.open_volume(dir);
        let volume =
            opened.map_err(|error| RawError::Volume { dir: dir.to_owned(), why: error.to_string() })?;
        let path = DiskPath::new(volume, name).map_err(|_| RawError::Plan("not a file name"))?;
        let mut core = RawCore { io, files };
        match core.one("opening", Op::Open { path, flags })? {
            Outcome::Opened { file, .. } => Ok((core, file)),
            _ => Err(RawError::Plan("opening the file returned no handle")),
        }
    }

    fn done(&mut self) -> Result<Done, RawError> {
        let until = self.io.now() + COMPLETION_DEADLINE;
        loop {
            if let Some(done) = self.files.poll_done() {
                return Ok(done);
            }
            if self.io.now() >= until {
                return Err(RawError::NoAnswer);
            }
            self.files.hand_over();
            self.io.wait(Some(until));
        }
    }

    fn start(&mut self, token: u64, op: Op) -> Result<(), RawError> {
        self.files.submit(Token(token), op).map_err(|_| RawError::Plan("too many disk operations in flight"))
    }

    /// Runs one operation on its own.
    fn one(&mut self, what: &'static str, op: Op) -> Result<Outcome, RawError> {
        self.start(0, op)?;
        self.done()?.result.map_err(|error| RawError::Disk { what, error })
    }

    /// Copies `bytes` into an aligned buffer.
    pub(crate) fn buffer(&self, bytes: &[u8]) -> Result<SharedBuf, RawError> {
        let taken = self.files.pool().take(bytes.len());
        let mut buffer = taken.map_err(|_| RawError::Plan("cannot allocate a write buffer"))?;
        buffer.push_zeros(bytes.len()).copy_from_slice(bytes);
        Ok(buffer.freeze())
    }
}

/// A run in progress.
struct Round<'p> {
    plan: &'p RawPlan,
    file: FileId,
    data: SharedBuf,
    places: u64,
    next: u64,
    /// No offset is used twice, so the run ends at the end of the file.
    once: bool,
    /// The submission time of each operation, by token.
    submitted_at: HashMap<u64, Tick, foldhash::fast::RandomState>,
    latency: Latency,
}

impl Round<'_> {
    /// Whether the file has room for `depth` more operations.
    fn has_room(&self) -> bool {
        !self.once || self.next + self.plan.depth as u64 <= self.places
    }

    fn run(&mut self, core: &mut RawCore<'_>) -> Result<RawRate, RawError> {
        let cpu = || CpuSample::of(std::process::id()).unwrap_or_default();
        let (before, begun) = (cpu(), core.io.now());
        let ends = begun + self.plan.duration;
        let mut operations = 0;
        // Lengths of reads, which may be short.
        let mut bytes = 0;
        if self.plan.kind != RawKind::GroupSynced {
            for _ in 0..self.plan.depth {
                self.submit_next(core)?;
            }
        }
        while core.io.now() < ends && self.has_room() {
            if self.plan.kind == RawKind::GroupSynced {
                let submitted_at = core.io.now();
                for _ in 0..self.plan.depth {
                    self.submit_next(core)?;
                }
                for _ in 0..self.plan.depth {
                    bytes += self.next_completion(core)?;
                    operations += 1;
                }
                core.one("a sync", Op::Sync { file: self.file })?;
                self.latency.record(core.io.now().saturating_since(submitted_at));
            } else {
                bytes += self.next_completion(core)?;
                operations += 1;
                self.submit_next(core)?;
            }
        }
        let length = core.io.now().saturating_since(begun);
        let used = cpu().since(&before, length);
        let core_busy_percent = 100.0 * used.seconds / length.as_secs_f64();
        while core.files.in_flight() > 0 {
            self.next_completion(core)?;
        }
        Ok(RawRate {
            seconds: length.as_secs_f64(),
            operations,
            bytes,
            latency: self.latency.summary(),
            core_busy_percent,
        })
    }

    fn submit_next(&mut self, core: &mut RawCore<'_>) -> Result<(), RawError> {
        let at = (self.next % self.places) * self.plan.op_bytes as u64;
        self.next += 1;
        let op = match self.plan.kind {
            RawKind::Read => {
                let room = core.files.pool().read_room(self.plan.op_bytes);
                Op::Read {
                    file: self.file,
                    at,
                    room: room.map_err(|_| RawError::Plan("cannot allocate a read buffer"))?,
                }
            }
            RawKind::GroupSynced | RawKind::EachSynced => {
                Op::Write { file: self.file, at, data: self.data.clone() }
            }
        };
        self.submitted_at.insert(self.next, core.io.now());
        core.start(self.next, op)
    }

    /// Waits for the next completion and returns its byte count.
    fn next_completion(&mut self, core: &mut RawCore<'_>) -> Result<u64, RawError> {
        let done = core.done()?;
        let submitted_at = self.submitted_at.remove(&done.token.0);
        if let (Some(submitted_at), true) = (submitted_at, self.plan.kind != RawKind::GroupSynced) {
            self.latency.record(core.io.now().saturating_since(submitted_at));
        }
        match done.result.map_err(|error| RawError::Disk { what: "an operation", error })? {
            Outcome::Read(read) => Ok(read.len() as u64),
            _ => Ok(self.plan.op_bytes as u64),
        }
    }
}
