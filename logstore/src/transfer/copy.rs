//! Copies the files of a log that may be growing, in passes. Scope: part of a [`super::Transfer`].
//! Invariants: only bytes that will not change are copied; a pass ends with every file synced; the last pass copies
//! every segment, but no sidecar.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use felix_runtime::clock::Tick;

use super::{LogFile, Step, StepResult, TransferError};
use crate::checksum::Epoch;
use crate::limits::BLOCK;
use crate::log::Log;

/// Bytes in the first step. Later steps take as much as has been copied, up to the limit, or an eighth of a second's worth.
const STEP_BYTES_MIN: u64 = 256 << 10;
const STEP_BYTES_MAX: u64 = 8 << 20;
/// The copy is ready after a pass of at most this size. It doubles with every fourth pass, up to five times.
const READY_BYTES_FIRST: u64 = 2 << 20;
/// The pause between passes once it is ready.
const READY_PAUSE: Duration = Duration::from_millis(50);

/// How far a copy is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    pub copied_bytes: u64,
    pub total_bytes: u64,
    /// So little is left that the log can be released.
    pub ready: bool,
}

#[derive(Debug, Clone, Copy)]
enum Task {
    /// Copies a file from `at` up to `len`.
    Copy {
        file: LogFile,
        at: u64,
        len: u64,
    },
    Sync(LogFile),
    Remove(LogFile),
}

#[derive(Debug)]
enum Chunk {
    Read(Bytes),
    Unreadable(TransferError),
    Writing(u64),
}

#[derive(Debug, Default)]
pub(super) struct Copier {
    bytes_per_sec: u64,
    /// The length of each file at the destination.
    copied: BTreeMap<LogFile, u64>,
    /// The sidecars that were copied, each with the size that the log had recorded for it.
    sidecars: BTreeMap<LogFile, u64>,
    /// The epoch that each segment had when the pass was planned. Compaction replaces a segment under its name.
    epochs: BTreeMap<LogFile, Epoch>,
    /// The rest of the pass. Its first task is in progress.
    tasks: VecDeque<Task>,
    chunk: Option<Chunk>,
    passes: u32,
    pass_bytes: u64,
    last_pass: bool,
    resume_at: Tick,
    progress: Progress,
}

impl Copier {
    pub(crate) fn new(bytes_per_sec: u64) -> Copier {
        Copier { bytes_per_sec, ..Copier::default() }
    }

    pub(crate) fn set_rate(&mut self, bytes_per_sec: u64) {
        self.bytes_per_sec = bytes_per_sec;
    }

    pub(crate) fn progress(&self) -> Progress {
        self.progress
    }

    pub(crate) fn resume_at(&self) -> Tick {
        self.resume_at
    }

    /// Stops pacing. From now on, `next_step` returns `None` only once the copy is complete.
    pub(crate) fn begin_last_pass(&mut self) {
        (self.last_pass, self.resume_at) = (true, Tick::ZERO);
    }

    pub(crate) fn next_step(&mut self, log: Option<&Log>, now: Tick) -> Result<Option<Step>, TransferError> {
        while now >= self.resume_at {
            let Some(&task) = self.tasks.front() else {
                self.plan(log);
                if !self.tasks.is_empty() {
                    continue;
                }
                self.end_pass(now);
                break;
            };
            let (file, at, len) = match task {
                Task::Sync(file) if !self.copied.contains_key(&file) => {
                    self.end_task(now);
                    continue;
                }
                Task::Sync(file) => return Ok(Some(Step::Sync(file))),
                Task::Remove(file) => return Ok(Some(Step::Remove(file))),
                Task::Copy { file, at, len } => (file, at, len),
            };
            // Retention, a truncation or compaction may remove a segment, and its file may be reused.
            let planned = self.epochs.get(&file).map(|epoch| (file, *epoch));
            let needed = log.into_iter().flat_map(epochs).any(|current| Some(current) == planned);
            match self.chunk.take() {
                None if at < len => {
                    let len = (len - at).min(self.step_bytes()).next_multiple_of(BLOCK) as usize;
                    return Ok(Some(Step::Read { file, at, len }));
                }
                Some(Chunk::Read(bytes)) if !bytes.is_empty() => {
                    self.chunk = Some(Chunk::Writing(bytes.len() as u64));
                    self.copied.entry(file).or_default();
                    return Ok(Some(Step::Write { file, at, bytes }));
                }
                Some(Chunk::Read(_)) if needed => return Err(TransferError::Short),
                Some(Chunk::Unreadable(error)) if needed => return Err(error),
                _ => self.end_task(now),
            }
        }
        Ok(None)
    }

    /// Takes the result of the step that `next_step` returned.
    pub(crate) fn complete(&mut self, result: StepResult, now: Tick) -> Result<(), TransferError> {
        match (self.tasks.front_mut(), self.chunk.take()) {
            (Some(Task::Copy { file, at, .. }), Some(Chunk::Writing(bytes))) => {
                result?;
                *at += bytes.next_multiple_of(BLOCK);
                self.copied.insert(*file, *at);
                self.progress.copied_bytes += bytes;
                if self.bytes_per_sec > 0 && !self.last_pass {
                    let rate = self.bytes_per_sec as f64 * f64::from(1 << self.passes.min(16));
                    let pause = Duration::from_secs_f64(bytes as f64 / rate);
                    self.resume_at = (self.resume_at + pause).max(now);
                }
            }
            (Some(Task::Copy { .. }), _) => {
                self.chunk = Some(result.map_or_else(Chunk::Unreadable, Chunk::Read))
            }
            _ => result.map(|_| self.end_task(now))?,
        }
        Ok(())
    }

    /// Updates a log's record of its files to match the copy.
    pub(crate) fn describe(&self, log: &mut Log) {
        log.sidecars.clear();
        for (file, bytes) in &self.copied {
            match *file {
                LogFile::Segment(seq) => {
                    log.sealed_mut(seq).into_iter().for_each(|sealed| sealed.size_bytes = *bytes)
                }
                LogFile::Sidecar(sidecar) => _ = log.sidecars.insert(sidecar, *bytes),
            }
        }
    }

    fn step_bytes(&self) -> u64 {
        let paced = match self.bytes_per_sec {
            rate @ 1.. if !self.last_pass => (rate / 8).saturating_mul(1 << self.passes.min(16)),
            _ => u64::MAX,
        };
        paced.min(self.progress.copied_bytes).clamp(STEP_BYTES_MIN, STEP_BYTES_MAX)
    }

    fn plan(&mut self, log: Option<&Log>) {
        let segments =
            log.into_iter().flat_map(Log::stable_lengths).map(|(seq, len)| (LogFile::Segment(seq), len));
        let sidecars = log
            .into_iter()
            .flat_map(|log| &log.sidecars)
            .map(|(sidecar, len)| (LogFile::Sidecar(*sidecar), *len));
        let wanted: BTreeMap<LogFile, u64> = segments.chain(sidecars).collect();
        self.sidecars.retain(|file, _| wanted.contains_key(file));
        let before = std::mem::replace(&mut self.epochs, log.into_iter().flat_map(epochs).collect());
        let is_outdated =
            |file: &LogFile| !wanted.contains_key(file) || before.get(file) != self.epochs.get(file);
        let outdated = self.copied.extract_if(.., |file, _| is_outdated(file));
        self.tasks.extend(outdated.map(|(file, _)| Task::Remove(file)));
        self.pass_bytes = 0;
        for (&file, &len) in &wanted {
            let at = match file {
                LogFile::Segment(_) => self.copied.get(&file).copied().unwrap_or(0),
                LogFile::Sidecar(_) if self.last_pass || self.sidecars.insert(file, len) == Some(len) => len,
                LogFile::Sidecar(_) => 0,
            };
            if at < len {
                self.pass_bytes += len - at;
                self.tasks.extend([Task::Copy { file, at, len }, Task::Sync(file)]);
            }
        }
        self.progress.total_bytes = wanted.values().sum();
        self.progress.copied_bytes = self.progress.total_bytes - self.pass_bytes;
    }

    fn end_task(&mut self, now: Tick) {
        self.tasks.pop_front();
        if self.tasks.is_empty() {
            self.end_pass(now);
        }
    }

    fn end_pass(&mut self, now: Tick) {
        self.progress.ready = self.pass_bytes <= READY_BYTES_FIRST << (self.passes / 4).min(5);
        self.passes = self.passes.saturating_add(1);
        if self.progress.ready && !self.last_pass {
            self.resume_at = now + READY_PAUSE;
        }
    }
}

fn epochs(log: &Log) -> impl Iterator<Item = (LogFile, Epoch)> {
    let sealed = log.sealed().map(|sealed| (LogFile::Segment(sealed.seq), sealed.epoch));
    sealed.chain(log.open().map(|open| (LogFile::Segment(open.seq), open.epoch)))
}
