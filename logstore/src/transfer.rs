//! Moves one log to another volume of the same machine. Sans-io. Scope: one per moving log, on the log's core.
//! Owns: the order of the steps, and the pace of the copy.
//! Invariants: after a crash at any point, a complete copy exists under the log's name; two such copies hold the same
//! records, and both are marked as moving; the log takes writes again only when exactly one copy has its name.
//! Not here: what to copy next (`copy`), carrying out a step (`engine::transfer`).
//!
//! 1. While the log is in use, its files are copied to a temporary directory, in passes, until little is left. Every
//!    write is read back.
//! 2. The caller releases the log, and the rest is copied.
//! 3. Both volumes record that the log is moving, which allows its directory to be absent from either.
//! 4. The copy gets the log's name, and the original then gets the temporary name.
//! 5. The caller reopens the log, and the original is removed.

mod copy;

use std::time::Duration;

use bytes::Bytes;
use felix_runtime::clock::Tick;
use felix_runtime::file::DiskError;
use felix_runtime::planted::{self, Defect};

use crate::commit::{Mark, MarkKind};
use crate::id::SegmentSeq;
use crate::log::Log;
use crate::sidecar::Sidecar;
use copy::Copier;
pub use copy::Progress;

/// How long a released log waits for its copy before it stays where it is.
const FINISH_WAIT: Duration = Duration::from_secs(2);

/// A file of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogFile {
    Segment(SegmentSeq),
    Sidecar(Sidecar),
}

impl LogFile {
    pub(crate) fn name(self) -> String {
        match self {
            LogFile::Segment(seq) => crate::names::segment_name(seq),
            LogFile::Sidecar(sidecar) => sidecar.file_name(),
        }
    }
}

/// Work for the engine of one volume. Only `Read` uses the log's own directory; other files are in the temporary one.
#[derive(Debug)]
pub enum Step {
    /// Creates the temporary directory, empty.
    Prepare,
    Read {
        file: LogFile,
        at: u64,
        len: usize,
    },
    Write {
        file: LogFile,
        at: u64,
        bytes: Bytes,
    },
    Sync(LogFile),
    Remove(LogFile),
    SyncNames,
    Record(Box<Mark>),
    /// Gives the temporary directory the log's name.
    Install,
    /// Gives the log's directory the temporary name.
    Withdraw,
    /// Removes the temporary directory.
    Discard,
}

/// The bytes that a `Read` returned; empty for other steps.
pub type StepResult = Result<Bytes, TransferError>;

/// Why a log did not move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    #[error("{0}")]
    Disk(#[from] DiskError),
    #[error("the destination already has a directory of this log")]
    Exists,
    #[error("repeated reads of a segment return different bytes")]
    Unstable,
    #[error("the destination does not return the bytes that were written to it; check its drive")]
    Corrupted,
    #[error("a segment is shorter than its records")]
    Short,
    #[error("the core has too many logs on the destination")]
    TooManyLogs,
    #[error("the disks were too slow to finish the copy")]
    TimedOut,
    #[error("the log is read-only after a failed write")]
    Stopped,
    #[error("the broker is shutting down")]
    Closing,
    #[error("the move was cancelled")]
    Cancelled,
}

/// What a transfer needs from its caller.
#[derive(Debug)]
pub enum Output {
    /// Run this step, and pass its result to [`Transfer::complete`].
    Step { volume: u16, step: Step },
    /// The released log may be opened again, on this volume.
    Reopen { volume: u16 },
    /// A rename failed, so only recovery can tell where the released log is. It must not be opened.
    InDoubt { volume: u16, error: TransferError },
    /// The last output.
    Ended(Result<(), TransferError>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Prepare,
    Copy,
    SyncNames,
    RecordDestination,
    RecordSource,
    Install,
    Withdraw,
    /// Removes the temporary directory of this volume.
    Discard(u16),
    Ended,
}

/// The move of one log between two volumes.
#[derive(Debug)]
pub struct Transfer {
    from: u16,
    to: u16,
    phase: Phase,
    /// The phase of the step in flight.
    running: Option<Phase>,
    copier: Copier,
    /// Set while the log is released.
    deadline: Option<Tick>,
    error: Option<TransferError>,
    verdict: Option<Output>,
    /// The log's marks as moving are no longer the latest once it is reopened.
    lineage_due: bool,
}

impl Transfer {
    /// Starts a move. The first pass copies `bytes_per_sec`, and each later pass is twice as fast; 0 is no limit.
    #[must_use]
    pub fn new(from: u16, to: u16, bytes_per_sec: u64) -> Transfer {
        Transfer {
            from,
            to,
            phase: Phase::Prepare,
            running: None,
            copier: Copier::new(bytes_per_sec),
            deadline: None,
            error: None,
            verdict: None,
            lineage_due: false,
        }
    }

    /// Ends a move that a crash interrupted, by removing the copy on `spare`. The log counts as released.
    #[must_use]
    pub fn resolve(spare: u16, kept: u16) -> Transfer {
        Transfer { phase: Phase::Withdraw, ..Transfer::new(spare, kept, 0) }
    }

    /// Changes the rate that was given to [`Transfer::new`].
    pub fn set_rate(&mut self, bytes_per_sec: u64) {
        self.copier.set_rate(bytes_per_sec);
    }

    /// The destination.
    #[must_use]
    pub fn to(&self) -> u16 {
        self.to
    }

    #[must_use]
    pub fn progress(&self) -> Progress {
        self.copier.progress()
    }

    /// Whether it can take the released log.
    #[must_use]
    pub fn is_copying(&self) -> bool {
        matches!(self.phase, Phase::Prepare | Phase::Copy)
    }

    /// Notes that the log was released. Call it only while `is_copying`; `Reopen` or `InDoubt` follows.
    pub fn released(&mut self, now: Tick) {
        self.deadline = Some(now + FINISH_WAIT);
        self.copier.begin_last_pass();
    }

    /// Leaves the log where it is, unless it is too late for that.
    pub fn cancel(&mut self, error: TransferError) {
        if matches!(self.phase, Phase::Install | Phase::Withdraw | Phase::Discard(_) | Phase::Ended) {
            return;
        }
        (self.phase, self.error) = (Phase::Discard(self.to), Some(error));
        self.verdict = self.deadline.take().map(|_| Output::Reopen { volume: self.from });
    }

    /// Ends the move of a log that has no files yet.
    pub fn skip(&mut self) {
        self.phase = Phase::Discard(self.to);
    }

    /// The next output while the log is in use. `log` is `None` if it has not been created.
    pub fn poll_live(&mut self, log: Option<&Log>, now: Tick) -> Option<Output> {
        let step = match self.phase {
            _ if self.running.is_some() => return None,
            Phase::Copy => self.copier.next_step(log, now),
            Phase::Prepare => Ok(Some(Step::Prepare)),
            Phase::Ended => return Some(Output::Ended(self.error.map_or(Ok(()), Err))),
            _ => Ok(Some(Step::Discard)),
        };
        match step {
            Ok(step) => step.map(|step| self.start(step)),
            Err(error) => {
                self.cancel(error);
                self.verdict.take().or_else(|| self.poll_live(log, now))
            }
        }
    }

    /// The next output while the log is released. A log from recovery is `None`.
    pub fn poll_released(&mut self, mut log: Option<&mut Log>, now: Tick) -> Option<Output> {
        if self.deadline.is_some_and(|deadline| now >= deadline) {
            self.cancel(TransferError::TimedOut);
        }
        if let Some(verdict) = self.verdict.take() {
            if let Some(log) = log {
                self.prepare_reopening(log);
            }
            return Some(verdict);
        }
        let step = match (self.phase, log.as_deref_mut()) {
            _ if self.running.is_some() => return None,
            (Phase::SyncNames, _) => Step::SyncNames,
            // The original gets the higher lineage, so recovery prefers it to a copy whose name may not be durable.
            (Phase::RecordDestination | Phase::RecordSource, Some(log)) => {
                self.lineage_due = true;
                log.raise_lineage();
                Step::Record(Box::new(log.mark(MarkKind::Moving)))
            }
            (Phase::Install, _) => Step::Install,
            (Phase::Withdraw, _) => Step::Withdraw,
            _ => {
                let output = self.poll_live(log.as_deref(), now);
                if output.is_some() || self.phase != Phase::Copy {
                    return output;
                }
                self.phase = Phase::SyncNames;
                return self.poll_released(log, now);
            }
        };
        Some(self.start(step))
    }

    /// Takes the result of the step in flight.
    pub fn complete(&mut self, result: StepResult, now: Tick) {
        let Some(phase) = self.running.take().filter(|phase| *phase == self.phase) else { return };
        let result = if phase == Phase::Copy { self.copier.complete(result, now) } else { result.map(drop) };
        self.phase = match (phase, result) {
            // The next start removes what is left.
            (Phase::Discard(_) | Phase::Ended, _) => Phase::Ended,
            (Phase::Install | Phase::Withdraw, Err(error)) => {
                let volume = if phase == Phase::Install { self.from } else { self.to };
                (self.verdict, self.error) = (Some(Output::InDoubt { volume, error }), Some(error));
                Phase::Ended
            }
            (_, Err(error)) => return self.cancel(error),
            (Phase::Prepare | Phase::Copy, _) => Phase::Copy,
            (Phase::SyncNames, _) => Phase::RecordDestination,
            (Phase::RecordDestination, _) if planted::is(Defect::MoveNotRecorded) => Phase::Install,
            (Phase::RecordDestination, _) => Phase::RecordSource,
            (Phase::RecordSource, _) => Phase::Install,
            (Phase::Install, _) => Phase::Withdraw,
            (Phase::Withdraw, _) => {
                self.verdict = Some(Output::Reopen { volume: self.to });
                Phase::Discard(self.from)
            }
        };
        self.deadline.take_if(|_| self.phase == Phase::Install);
    }

    /// When it must be polled even if no step completes.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Tick> {
        let idle = self.phase == Phase::Copy && self.running.is_none();
        self.deadline.or(idle.then(|| self.copier.resume_at()))
    }

    fn start(&mut self, step: Step) -> Output {
        self.running = Some(self.phase);
        let volume = match (self.phase, &step) {
            (Phase::Discard(volume), _) => volume,
            (Phase::RecordSource | Phase::Withdraw, _) | (_, Step::Read { .. }) => self.from,
            _ => self.to,
        };
        Output::Step { volume, step }
    }

    fn prepare_reopening(&mut self, log: &mut Log) {
        if std::mem::take(&mut self.lineage_due) {
            log.raise_lineage();
        }
        if self.error.is_none() {
            self.copier.describe(log);
        }
    }
}
