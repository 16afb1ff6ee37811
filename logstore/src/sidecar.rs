//! Sidecar files: the sparse index and the snapshots stored next to a segment. Scope: values and functions.
//! Owns: their names and their common header.
//! Invariants: a sidecar is a hint, and the log is complete without it. Its header names a segment's epoch and an offset.
//! A segment is never rewritten under the same epoch, so the two identify the exact history that the file describes.
//! Not here: index entries (`segment::index`), the contents of snapshots, when files are written (`engine::jobs`).
//!
//! The header is `FLXINDEX`, `FLXPRODS` or `FLXSTATE` (8), version 1 (4) and a checksum of header and body (4). Six
//! 8-byte fields follow: the segment's epoch, the end offset covered, the offset and position of a batch boundary near
//! that end, the body's length, and zero. The file is padded to a block.
//!
//! | File | Body |
//! |---|---|
//! | `.idx` | One entry of `segment::index` per 64 KiB |
//! | `.producers` | The end of damaged offsets or 0 (8); optionally `FLXD`, a count (4) and stored ids; then producer state |
//! | `.state` | The snapshot of commit state (`felix_projection::commit::snapshot`); no longer written |
//!
//! A *trailer* may follow the body: its length (4), a checksum of the header and the trailer (4), and its bytes. Releases
//! that do not know it take it for padding. In `.producers` it lists the offsets without commits.
//!
//! Version 2 of `.state` holds the keys of commit state, a cache or counters (`felix_projection::snapshot`), in any number
//! of *parts*. Its body is the offset to replay from (8), the file's length (8) and the last part's checksum (4). Parts
//! start at the second block, and each is padded to a block: its length (4), a checksum (4) and its bytes. A checksum
//! continues from the one before, and the first from that of the offset to replay from.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::collections::BTreeMap;

use bytes::Bytes;
use felix_wire::id::Offset;

use crate::checksum::{Epoch, extend};
use crate::field::{Fields, Writer, patch_u32};
use crate::id::SegmentSeq;
use crate::limits::BLOCK;

/// The largest body or part of a snapshot. A core encodes and decodes it within one turn.
pub const SNAPSHOT_BYTES_MAX: usize = 64 << 20;

const VERSION: u32 = 1;
const VERSION_PARTS: u32 = 2;
/// The length and checksum before a trailer or a part.
const FRAME_BYTES: usize = 8;
const HEADER_BYTES: usize = 64;
const CHECKSUM_AT: usize = 12;

/// What a sidecar holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Index,
    /// A snapshot of the idempotent producers.
    Producers,
    /// A snapshot of the keys of a cache, of counters, or of the state written by atomic commits.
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
    pub(crate) fn from_file_name(name: &str) -> Option<Sidecar> {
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
        self.versioned_header(VERSION, kind, epoch)
    }

    fn versioned_header(&self, version: u32, kind: Kind, epoch: Epoch) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_BYTES);
        Writer::new(&mut out)
            .bytes(kind.magic())
            .u32(version)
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
        Contents::decode_version(VERSION, file, kind, epoch)
    }

    /// The trailer of `file`, which holds these contents. It is empty if it is missing or damaged.
    #[must_use]
    pub fn trailer(&self, file: &Bytes) -> Bytes {
        let found = file.get(..HEADER_BYTES).zip(file.get(HEADER_BYTES + self.body.len()..));
        let trailer = found.and_then(|(header, rest)| unframe(extend(0, header), rest));
        trailer.map_or_else(Bytes::new, |(trailer, _)| Bytes::copy_from_slice(trailer))
    }

    fn decode_version(version: u32, file: &Bytes, kind: Kind, epoch: Epoch) -> Option<Contents> {
        let (header, rest) = file.split_at_checked(HEADER_BYTES)?;
        // The fields before these are checked by comparing whole headers.
        let mut fields = Fields::new(header.get(24..)?);
        let (end, resume) = (Offset(fields.u64()?), (Offset(fields.u64()?), fields.u64()?));
        let body = file.slice_ref(rest.get(..usize::try_from(fields.u64()?).ok()?)?);
        let contents = Contents { end, resume, body };
        (contents.versioned_header(version, kind, epoch) == header).then_some(contents)
    }
}

/// The first block of a snapshot in parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartsHead {
    /// The parts reflect every record below `from`, and none from `reach` on.
    pub from: Offset,
    pub reach: Offset,
    /// As in [`Contents`], for `from`.
    pub resume: (Offset, u64),
    pub file_bytes: u64,
    pub last_checksum: u32,
}

impl PartsHead {
    /// `epoch` is that of the segment in which `reach` lies.
    #[must_use]
    pub fn encode(&self, epoch: Epoch) -> Vec<u8> {
        let mut body = Vec::new();
        Writer::new(&mut body).u64(self.from.0).u64(self.file_bytes).u32(self.last_checksum);
        let contents = Contents { end: self.reach, resume: self.resume, body: body.into() };
        [contents.versioned_header(VERSION_PARTS, Kind::State, epoch), contents.body.to_vec()].concat()
    }

    /// Returns `None` for a block that is damaged, of another version, or written for another segment.
    #[must_use]
    pub fn decode(block: &Bytes, epoch: Epoch) -> Option<PartsHead> {
        let Contents { end, resume, body } =
            Contents::decode_version(VERSION_PARTS, block, Kind::State, epoch)?;
        let mut fields = Fields::new(&body);
        let (from, file_bytes, last_checksum) = (Offset(fields.u64()?), fields.u64()?, fields.u32()?);
        Some(PartsHead { from, reach: end, resume, file_bytes, last_checksum })
    }
}

/// Where the next part of a snapshot begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartPlace {
    pub byte: u64,
    /// The checksum of the part before.
    pub checksum: u32,
}

impl PartPlace {
    /// The place of the first part.
    #[must_use]
    pub fn first(from: Offset) -> PartPlace {
        PartPlace { byte: BLOCK, checksum: extend(0, &from.0.to_le_bytes()) }
    }

    /// Moves past `part`, and returns the bytes that precede it in the file.
    pub fn frame(&mut self, part: &[u8]) -> Vec<u8> {
        let (frame, checksum) = frame(self.checksum, part);
        self.pass(part, checksum);
        frame
    }

    /// Moves past the part that `bytes` begin with, and returns it. Returns `None` if it is damaged or of another file.
    pub fn unframe(&mut self, bytes: &Bytes) -> Option<Bytes> {
        let (part, checksum) = unframe(self.checksum, bytes)?;
        self.pass(part, checksum);
        Some(bytes.slice_ref(part))
    }

    fn pass(&mut self, part: &[u8], checksum: u32) {
        *self = PartPlace { byte: self.byte + framed_bytes(part.len()), checksum };
    }
}

/// What follows the body in a file with `header`.
pub(crate) fn encode_trailer(header: &[u8], trailer: &[u8]) -> Vec<u8> {
    if trailer.is_empty() { Vec::new() } else { [&frame(extend(0, header), trailer).0, trailer].concat() }
}

/// The padded length of the part that starts with `block`.
pub(crate) fn part_bytes(block: &[u8]) -> Option<u64> {
    Some(Fields::new(block).u32()? as usize).filter(|len| *len <= SNAPSHOT_BYTES_MAX).map(framed_bytes)
}

fn framed_bytes(len: usize) -> u64 {
    ((FRAME_BYTES + len) as u64).next_multiple_of(BLOCK)
}

/// The length and checksum of `bytes`, and that checksum.
fn frame(seed: u32, bytes: &[u8]) -> (Vec<u8>, u32) {
    let len = (bytes.len() as u32).to_le_bytes();
    let checksum = extend(extend(seed, &len), bytes);
    ([len, checksum.to_le_bytes()].concat(), checksum)
}

fn unframe(seed: u32, framed: &[u8]) -> Option<(&[u8], u32)> {
    let (found, rest) = framed.split_at_checked(FRAME_BYTES)?;
    let bytes = rest.get(..Fields::new(found).u32()? as usize)?;
    let (expected, checksum) = frame(seed, bytes);
    (expected == found).then_some((bytes, checksum))
}

/// Length of the file for a body of `body_bytes`.
pub(crate) const fn file_bytes(body_bytes: usize) -> u64 {
    ((HEADER_BYTES + body_bytes) as u64).next_multiple_of(BLOCK)
}
