//! Sidecar files: the sparse index and the snapshots stored next to a segment. Scope: values and functions.
//! Owns: their names and their common header.
//! Invariants: a sidecar is a hint, and the log is complete without it. Its header names a segment's epoch and an offset.
//! A segment is never rewritten under the same epoch, so the two identify the exact history that the file describes.
//! Not here: index entries (`segment::index`), the contents of snapshots, when files are written (`engine::sidecars`).
//!
//! The header is `FLXINDEX`, `FLXPRODS` or `FLXSTATE` (8), version 1 (4) and a checksum of header and body (4). Six
//! 8-byte fields follow: the segment's epoch, the end offset covered, the offset and position of a batch boundary near
//! that end, the body's length, and zero. The file is padded to a block.
//!
//! | File | Body |
//! |---|---|
//! | `.idx` | One entry of `segment::index` per 64 KiB |
//! | `.producers` | The end of damaged offsets or 0 (8); optionally `FLXD`, a count (4) and stored ids; then producer state |
//! | `.state` | The snapshot of commit state (`felix_projection::commit::snapshot`) |
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::collections::BTreeMap;

use bytes::Bytes;
use felix_wire::id::Offset;

use crate::checksum::{Epoch, extend};
use crate::field::{Fields, Writer, patch_u32};
use crate::id::SegmentSeq;
use crate::limits::BLOCK;

/// The largest body of a snapshot. A core encodes and decodes it within one turn.
pub const SNAPSHOT_BYTES_MAX: usize = 64 << 20;

const VERSION: u32 = 1;
const HEADER_BYTES: usize = 64;
const CHECKSUM_AT: usize = 12;

/// What a sidecar holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Index,
    /// A snapshot of the idempotent producers.
    Producers,
    /// A snapshot of the state written by atomic commits.
    State,
}

impl Kind {
    fn extension(self) -> &'static str {
        match self {
            Kind::Index => "idx",
            Kind::Producers => "producers",
            Kind::State => "state",
        }
    }

    fn magic(self) -> &'static [u8; 8] {
        match self {
            Kind::Index => b"FLXINDEX",
            Kind::Producers => b"FLXPRODS",
            Kind::State => b"FLXSTATE",
        }
    }
}

/// One sidecar of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sidecar {
    pub kind: Kind,
    pub segment: SegmentSeq,
}

/// The sidecars of a log, each with the length of its file.
pub type Sidecars = BTreeMap<Sidecar, u64>;

impl Sidecar {
    #[must_use]
    pub fn file_name(self) -> String {
        format!("{:016x}.{}", self.segment.0, self.kind.extension())
    }

    #[must_use]
    pub fn from_file_name(name: &str) -> Option<Sidecar> {
        let segment = SegmentSeq(u64::from_str_radix(name.get(..16)?, 16).ok()?);
        let all = [Kind::Index, Kind::Producers, Kind::State].map(|kind| Sidecar { kind, segment });
        all.into_iter().find(|sidecar| sidecar.file_name() == name)
    }
}

/// The contents of a sidecar file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contents {
    /// The body describes the log below this offset.
    pub end: Offset,
    /// Offset and position of a batch boundary at or shortly before `end`, so that replay needs no search.
    pub resume: (Offset, u64),
    pub body: Bytes,
}

impl Contents {
    /// The header that precedes the body. `epoch` is the segment's.
    #[must_use]
    pub fn header(&self, kind: Kind, epoch: Epoch) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_BYTES);
        Writer::new(&mut out)
            .bytes(kind.magic())
            .u32(VERSION)
            .u32(0)
            .u64(epoch.0)
            .u64(self.end.0)
            .u64(self.resume.0.0)
            .u64(self.resume.1)
            .u64(self.body.len() as u64)
            .u64(0);
        let checksum = extend(extend(epoch.seed(), &out), &self.body);
        patch_u32(&mut out, CHECKSUM_AT, checksum);
        out
    }

    /// Returns `None` for a file that is damaged, of another version, or written for another segment.
    #[must_use]
    pub fn decode(file: &Bytes, kind: Kind, epoch: Epoch) -> Option<Contents> {
        let (header, rest) = file.split_at_checked(HEADER_BYTES)?;
        // The fields before these are checked by comparing whole headers.
        let mut fields = Fields::new(header.get(24..)?);
        let (end, resume) = (Offset(fields.u64()?), (Offset(fields.u64()?), fields.u64()?));
        let body = file.slice_ref(rest.get(..usize::try_from(fields.u64()?).ok()?)?);
        let contents = Contents { end, resume, body };
        (contents.header(kind, epoch) == header).then_some(contents)
    }
}

/// Length of the file for a body of `body_bytes`.
pub(crate) const fn file_bytes(body_bytes: usize) -> u64 {
    ((HEADER_BYTES + body_bytes) as u64).next_multiple_of(BLOCK)
}
