//! What can go wrong on a simulated disk. Scope: values, and the randomness behind them.
//! Invariants: with the same seed and the same operations the same things go wrong.
//! Not here: power loss and damage at rest.

use std::time::Duration;

use crate::file::{DiskError, DiskPath, Op};
use crate::sim::SimRng;

/// Random faults. Rates are in parts per million operations of that kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskFaults {
    /// Every operation takes at least this long,
    pub latency: Duration,
    /// and up to this much longer, evenly spread.
    pub jitter: Duration,
    /// Operations that take `stall` on top.
    pub stall_ppm: u32,
    pub stall: Duration,
    /// Writes that fail and store an arbitrary subset of their sectors.
    pub write_error_ppm: u32,
    /// Syncs, of files and directories, that fail.
    pub sync_error_ppm: u32,
    pub read_error_ppm: u32,
    /// Other operations that fail, with no effect.
    pub other_error_ppm: u32,
    /// Short reads.
    pub short_read_ppm: u32,
    /// Reads that return one flipped bit; the bytes on disk stay intact.
    pub flip_ppm: u32,
}

impl DiskFaults {
    /// A perfect disk on which everything takes `latency`.
    pub const fn none(latency: Duration) -> DiskFaults {
        DiskFaults {
            latency,
            jitter: Duration::ZERO,
            stall_ppm: 0,
            stall: Duration::ZERO,
            write_error_ppm: 0,
            sync_error_ppm: 0,
            read_error_ppm: 0,
            other_error_ppm: 0,
            short_read_ppm: 0,
            flip_ppm: 0,
        }
    }

    /// A slow but correct disk: operations complete in any order, 1% take 100 times longer, and 5% of reads are short.
    pub const fn slow(latency: Duration) -> DiskFaults {
        DiskFaults {
            jitter: latency.saturating_mul(4),
            stall_ppm: 10_000,
            stall: latency.saturating_mul(100),
            short_read_ppm: 50_000,
            ..DiskFaults::none(latency)
        }
    }

    pub(super) fn draw(&self, kind: OpKind, rng: &mut SimRng) -> Option<Fault> {
        let error_ppm = match kind {
            OpKind::Write => self.write_error_ppm,
            OpKind::Sync | OpKind::SyncDir => self.sync_error_ppm,
            OpKind::Read => self.read_error_ppm,
            OpKind::Close | OpKind::Lock => 0,
            _ => self.other_error_ppm,
        };
        if rng.chance(error_ppm) {
            return Some(Fault::Error(DiskError::Io { errno: libc::EIO }));
        }
        if rng.chance(self.stall_ppm) {
            return Some(Fault::Stall(self.stall));
        }
        if kind == OpKind::Read {
            if rng.chance(self.short_read_ppm) {
                return Some(Fault::ShortRead);
            }
            if rng.chance(self.flip_ppm) {
                return Some(Fault::FlippedBit);
            }
        }
        None
    }
}

/// What goes wrong with one operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The operation fails with this error. A write stores an arbitrary subset of its sectors, a sync leaves the
    /// durability of what it covered unknown for good, and other operations have no effect.
    Error(DiskError),
    /// It takes this much longer, and then works.
    Stall(Duration),
    /// A read is short, but returns at least one sector.
    ShortRead,
    /// A read returns one flipped bit.
    FlippedBit,
}

/// The kind of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OpKind {
    Open,
    Close,
    Lock,
    Write,
    Read,
    Sync,
    Presize,
    SetLen,
    Len,
    SyncDir,
    MakeDir,
    RemoveDir,
    Rename,
    Unlink,
    List,
    Space,
}

impl OpKind {
    pub fn of(op: &Op) -> OpKind {
        match op {
            Op::Open { .. } => OpKind::Open,
            Op::Close { .. } => OpKind::Close,
            Op::Lock { .. } => OpKind::Lock,
            Op::Write { .. } | Op::BulkWrite { .. } => OpKind::Write,
            Op::Read { .. } | Op::Scan { .. } | Op::Map { .. } => OpKind::Read,
            Op::Sync { .. } => OpKind::Sync,
            Op::Presize { .. } => OpKind::Presize,
            Op::SetLen { .. } => OpKind::SetLen,
            Op::Len { .. } => OpKind::Len,
            Op::SyncDir { .. } => OpKind::SyncDir,
            Op::MakeDir { .. } => OpKind::MakeDir,
            Op::RemoveDir { .. } => OpKind::RemoveDir,
            Op::Rename { .. } => OpKind::Rename,
            Op::Unlink { .. } => OpKind::Unlink,
            Op::List { .. } => OpKind::List,
            Op::Space { .. } => OpKind::Space,
        }
    }
}

/// An operation, as passed to the fault chooser.
#[derive(Debug, Clone, Copy)]
pub struct OpRequest<'a> {
    /// The number of earlier operations on this disk. With the same seed it identifies the same operation in every run.
    pub number: u64,
    pub kind: OpKind,
    /// The operation's path, or the path by which its file was opened. For a rename, the old path.
    pub path: Option<&'a DiskPath>,
}
