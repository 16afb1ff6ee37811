//! Writing pieces into their segments. Scope: functions of one recovery.
//! Invariants: a piece is written exactly at its recorded position, and only if it is intact; other bytes in its first
//! and last block are preserved; replay is idempotent.
//! Not here: which pieces (`shard`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::ops::Range;

use felix_runtime::file::{DiskError, FileId};

use super::look::{read_agreed, read_checked};
use super::slots::is_whole;
use crate::commit::PieceHead;
use crate::limits::BLOCK;
use crate::script::DiskQueue;

/// Bytes of one write.
const EXTENT_BYTES_MAX: u64 = 1 << 20;

/// A piece to be written: where it is in a slot and where it belongs in the segment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Move {
    pub slot: FileId,
    pub slot_byte: u64,
    pub piece: PieceHead,
}

impl Move {
    fn byte(&self) -> u64 {
        self.piece.place.byte
    }
}

/// Writes `moves`, which are sorted by position, to the segment `to`. Does not sync.
pub(super) async fn write_pieces(
    disk_queue: &DiskQueue,
    to: FileId,
    mut moves: &[Move],
) -> Result<(), DiskError> {
    while let Some(first) = moves.first() {
        let (mut count, mut len) = (0, 0);
        for next in moves {
            let longer = len + u64::from(next.piece.len);
            if count > 0 && (next.byte() != first.byte() + len || longer > EXTENT_BYTES_MAX) {
                break;
            }
            (count, len) = (count + 1, longer);
        }
        let (adjacent, rest) = moves.split_at(count);
        let extent = read_extent(disk_queue, to, first.byte()..first.byte() + len, adjacent).await?;
        write_extent(disk_queue, to, first.byte(), &extent).await?;
        moves = rest;
    }
    Ok(())
}

/// Reads the adjacent pieces that fill `range` of a segment. Most pieces were spilled and only lack a sync, so one read of
/// the segment saves a read of the slot for each piece that is intact there.
async fn read_extent(
    disk_queue: &DiskQueue,
    segment: FileId,
    range: Range<u64>,
    moves: &[Move],
) -> Result<Vec<u8>, DiskError> {
    let from = range.start - range.start % BLOCK;
    let mut stored = Vec::new();
    if moves.len() > 1 {
        let len = (range.end - from).next_multiple_of(BLOCK) as usize;
        stored = disk_queue.read_all(segment, from, len).await.unwrap_or_default();
    }
    let mut extent = Vec::with_capacity((range.end - range.start) as usize);
    for next in moves {
        let at = (next.byte() - from) as usize;
        match stored.get(at..at + next.piece.len as usize).filter(|bytes| is_whole(&next.piece, bytes)) {
            Some(bytes) => extent.extend_from_slice(bytes),
            None => extent.extend_from_slice(&read_piece(disk_queue, next).await?),
        }
    }
    Ok(extent)
}

/// Returns the bytes of a segment in `range` as they will be after `moves`. `stored` is what its file has there.
pub(super) async fn overlay_pieces(
    disk_queue: &DiskQueue,
    mut stored: Vec<u8>,
    range: Range<u64>,
    moves: &[Move],
) -> Result<Vec<u8>, DiskError> {
    for next in moves {
        let (from, to) = (next.byte().max(range.start), next.byte() + u64::from(next.piece.len));
        // A piece can lie past the end of the file.
        stored.resize(stored.len().max(to.min(range.end).saturating_sub(range.start) as usize), 0);
        if from < to.min(range.end) {
            let piece = read_piece(disk_queue, next).await?;
            let source = piece.into_iter().skip((from - next.byte()) as usize);
            stored
                .iter_mut()
                .skip((from - range.start) as usize)
                .zip(source)
                .for_each(|(old, new)| *old = new);
        }
    }
    Ok(stored)
}

/// Reads a piece that was intact when its slot was scanned.
async fn read_piece(
    disk_queue: &DiskQueue,
    Move { slot, slot_byte, piece }: &Move,
) -> Result<Vec<u8>, DiskError> {
    let from = slot_byte - slot_byte % BLOCK;
    let (skip, len) = ((slot_byte - from) as usize, piece.len as usize);
    let of =
        |bytes: &[u8]| bytes.get(skip..skip + len).filter(|bytes| is_whole(piece, bytes)).map(<[u8]>::to_vec);
    let whole = (skip + len).next_multiple_of(BLOCK as usize);
    let bytes = read_checked(disk_queue, *slot, (from, whole), |bytes| of(bytes).is_some()).await?;
    of(&bytes).ok_or(DiskError::Io { errno: 0 })
}

async fn write_extent(disk_queue: &DiskQueue, to: FileId, byte: u64, bytes: &[u8]) -> Result<(), DiskError> {
    let from = byte - byte % BLOCK;
    let end = byte + bytes.len() as u64;
    let before = (byte - from) as usize;
    let mut whole = Vec::with_capacity(before + bytes.len() + BLOCK as usize);
    if before > 0 {
        whole = read_agreed(disk_queue, to, from, BLOCK as usize).await?;
        whole.resize(before, 0);
    }
    whole.extend_from_slice(bytes);
    let over = (end % BLOCK) as usize;
    if over > 0 {
        let last = read_agreed(disk_queue, to, end - over as u64, BLOCK as usize).await?;
        whole.extend_from_slice(last.get(over..).unwrap_or_default());
    }
    let mut at = from;
    for chunk in whole.chunks(EXTENT_BYTES_MAX as usize) {
        disk_queue.write_bytes(to, at, chunk).await?;
        at += chunk.len() as u64;
    }
    Ok(())
}
