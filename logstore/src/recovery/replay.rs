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
    moves: &[Move],
) -> Result<(), DiskError> {
    let mut at = 0;
    while let Some(first) = moves.get(at) {
        let mut extent = read_piece(disk_queue, first).await?;
        at += 1;
        while let Some(next) = moves.get(at) {
            let end = first.byte() + extent.len() as u64;
            if next.byte() != end || extent.len() as u64 + u64::from(next.piece.len) > EXTENT_BYTES_MAX {
                break;
            }
            extent.extend_from_slice(&read_piece(disk_queue, next).await?);
            at += 1;
        }
        write_extent(disk_queue, to, first.byte(), &extent).await?;
    }
    Ok(())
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
