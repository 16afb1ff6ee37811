//! Encodes the messages of a replication link. Scope: one per connection.
//! Owns: the slots of both directions, each with what a shard last sent.
//! Invariants: the receiver gets exactly the messages that were put, in order; nothing waits for a later message; a large
//! batch has its own frame, and is not copied here; bytes from a peer never panic.
//!
//! A replication frame is a series of entries, so the messages that a turn has for all shards share a frame, up to about
//! 16 KiB. An entry starts with a tag (1):
//!
//! | Tag | Entry | Fields |
//! |---|---|---|
//! | 0 | Any message | Shard name (16), incarnation (8), the message. It has its own frame |
//! | 1 | Assign a slot | Slot, shard name (16), incarnation (8), session (24) |
//! | 2 | The leader's status | Slot, changes |
//! | 3 | A follower's ack | Slot, changes |
//! | 4, 5 | Append to log 0 or 1 | Slot, distance from the slot's last batch, offset count, length, the stored batch |
//!
//! Fields without a size are varints (LEB128). Each direction of a connection has up to 4,096 slots, which are first used
//! in order. A slot stands for a shard and a session, and holds the numbers of their last status, ack and batches. Assigning
//! it sets those to 0. *Changes* are a bit mask of the numbers that differ, then each difference modulo 2^64. Tags 4 and 5
//! carry batches below 4 KiB that have the session's term.
#![deny(clippy::unwrap_used, clippy::expect_used)]

use bytes::Bytes;
use felix_logstore::id::ShardKey;
use felix_replica::{Ack, Batch, Body, Content, LOGS, LogAck, LogStatus, Message, Session, Status};
use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;
use felix_wire::peer::{Field, Malformed, Varint, Writer, decode};

use super::frame::Replicate;
use crate::projection::hash::Map;

/// Bounds what a link remembers, at about 1 MiB for each direction. A sender that runs out starts again at slot 0.
pub(super) const SLOTS_MAX: usize = 4_096;
/// A frame takes no further entry from this size on, because its first message waits for its last byte.
pub(super) const SHARED_FRAME_BYTES: usize = 16 << 10;
/// From this size on, a batch would gain under 2% from an entry.
pub(super) const LARGE_BATCH_BYTES: usize = 4 << 10;
/// Where a large appended batch begins in its frame.
pub(super) const LARGE_BATCH_AT: usize = 83;

const WHOLE: u8 = 0;
const ASSIGN: u8 = 1;
const STATUS: u8 = 2;
const ACK: u8 = 3;
/// Plus the index of the log.
const APPEND: u8 = 4;
const APPEND_END: u8 = APPEND + LOGS as u8;

/// The encoder and the decoder of one connection.
#[derive(Debug, Default)]
pub(super) struct Codec {
    sent: Vec<Slot>,
    /// Indexes into `sent`.
    by_shard: Map<ShardKey, usize>,
    received: Vec<Slot>,
}

#[derive(Debug)]
struct Slot {
    shard: ShardKey,
    session: Session,
    last: Numbers,
}

/// The numbers of a slot's last entry of each type.
#[derive(Debug, Default)]
struct Numbers {
    ends: [u64; LOGS],
    status: [u64; 8],
    ack: [u64; 10],
}

impl Codec {
    /// Appends a message to the frames in `out`.
    pub(crate) fn put(&mut self, frame: Replicate, out: &mut Writer) {
        match &frame.message.body {
            Body::Status(status) => {
                put_changes(&mut self.start_entry(STATUS, &frame, out).status, status_numbers(status), out);
            }
            Body::Ack(ack) => put_changes(&mut self.start_entry(ACK, &frame, out).ack, ack_numbers(ack), out),
            Body::Append { log, batch: Batch { term, offsets, content: Content::Records(bytes) } }
                if bytes.len() < LARGE_BATCH_BYTES && *term == frame.message.session.ballot.term =>
            {
                let last_end = &mut self.start_entry(APPEND + *log as u8, &frame, out).ends[*log];
                Varint(offsets.start.0.wrapping_sub(std::mem::replace(last_end, offsets.end.0))).put(out);
                Varint(offsets.end.0.wrapping_sub(offsets.start.0)).put(out);
                Varint(bytes.len() as u64).put(out);
                out.raw(bytes);
            }
            _ => out.frame(&(WHOLE, frame)),
        }
    }

    /// Passes each message of a frame to `take`. After an error, the connection cannot be read further.
    pub(crate) fn read(
        &mut self,
        mut frame: Bytes,
        mut take: impl FnMut(Replicate),
    ) -> Result<(), Malformed> {
        while !frame.is_empty() {
            let tag = u8::get(&mut frame)?;
            if tag == WHOLE {
                return decode(frame).map(take);
            }
            let index = usize::try_from(Varint::get(&mut frame)?.0).unwrap_or(usize::MAX);
            if tag == ASSIGN {
                self.take_assignment(index, &mut frame)?;
                continue;
            }
            let Slot { shard, session, last } =
                self.received.get_mut(index).ok_or(Malformed::Value("slot"))?;
            let body = match tag {
                STATUS => Body::Status(status_of(get_changes(&mut last.status, &mut frame)?)),
                ACK => Body::Ack(ack_of(get_changes(&mut last.ack, &mut frame)?)?),
                APPEND..APPEND_END => {
                    let log = usize::from(tag - APPEND);
                    Body::Append { log, batch: get_batch(&mut last.ends[log], session, &mut frame)? }
                }
                tag => return Err(Malformed::Tag { of: "entry", tag }),
            };
            let message = Message { session: *session, body };
            take(Replicate { name: shard.name, incarnation: shard.incarnation, message });
        }
        Ok(())
    }

    /// Writes an entry's tag and slot, after the entry that assigns the slot if one is needed.
    fn start_entry(&mut self, tag: u8, frame: &Replicate, out: &mut Writer) -> &mut Numbers {
        out.continue_frame(SHARED_FRAME_BYTES);
        let (shard, session) = (frame.shard(), frame.message.session);
        let index = match self.by_shard.get(&shard) {
            Some(&index) if self.sent[index].session == session => index,
            _ => self.assign(shard, session, out),
        };
        (tag, Varint(index as u64)).put(out);
        &mut self.sent[index].last
    }

    fn assign(&mut self, shard: ShardKey, session: Session, out: &mut Writer) -> usize {
        if self.by_shard.len() == SLOTS_MAX && !self.by_shard.contains_key(&shard) {
            self.by_shard.clear();
        }
        let next = self.by_shard.len();
        let index = *self.by_shard.entry(shard).or_insert(next);
        set_slot(&mut self.sent, index, Slot { shard, session, last: Numbers::default() });
        ((ASSIGN, Varint(index as u64)), ((shard.name, shard.incarnation), session)).put(out);
        index
    }

    fn take_assignment(&mut self, index: usize, from: &mut Bytes) -> Result<(), Malformed> {
        if index > self.received.len() || index >= SLOTS_MAX {
            return Err(Malformed::Value("slot"));
        }
        let ((name, incarnation), session) = Field::get(from)?;
        let kept = self.received.get(index).filter(|_| planted::is(Defect::LinkSlotNotReset));
        let last = Numbers { ends: kept.map_or([0; LOGS], |old| old.last.ends), ..Numbers::default() };
        set_slot(&mut self.received, index, Slot { shard: ShardKey { name, incarnation }, session, last });
        Ok(())
    }
}

/// Replaces a slot, or adds the next one.
fn set_slot(slots: &mut Vec<Slot>, index: usize, slot: Slot) {
    match slots.get_mut(index) {
        Some(old) => *old = slot,
        None => slots.push(slot),
    }
}

fn put_changes<const N: usize>(last: &mut [u64; N], new: [u64; N], out: &mut Writer) {
    let mask = (0..N).fold(0, |mask, index| mask | u64::from(new[index] != last[index]) << index);
    Varint(mask).put(out);
    for index in set_bits(mask) {
        Varint(new[index].wrapping_sub(last[index])).put(out);
    }
    *last = new;
}

fn get_changes<const N: usize>(last: &mut [u64; N], from: &mut Bytes) -> Result<[u64; N], Malformed> {
    for index in set_bits(Varint::get(from)?.0) {
        let number = last.get_mut(index).ok_or(Malformed::Value("mask of changes"))?;
        *number = number.wrapping_add(Varint::get(from)?.0);
    }
    Ok(*last)
}

fn set_bits(mut mask: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let index = mask.trailing_zeros() as usize;
        mask &= mask.checked_sub(1)?;
        Some(index)
    })
}

fn get_batch(last_end: &mut u64, session: &Session, from: &mut Bytes) -> Result<Batch, Malformed> {
    let start = last_end.wrapping_add(Varint::get(from)?.0);
    let end = start.checked_add(Varint::get(from)?.0).filter(|end| *end > start);
    *last_end = end.ok_or(Malformed::Value("Batch"))?;
    let length = usize::try_from(Varint::get(from)?.0).ok().filter(|length| *length <= from.len());
    let content = Content::Records(from.split_to(length.ok_or(Malformed::Truncated)?));
    Ok(Batch { term: session.ballot.term, offsets: Offset(start)..Offset(*last_end), content })
}

/// The numbers that change often come first, so that their mask takes one byte.
fn status_numbers(&Status { round, time_ms, logs: [a, b] }: &Status) -> [u64; 8] {
    [a.committed.0, b.committed.0, round, time_ms, a.start.0, b.start.0, a.barrier.0, b.barrier.0]
}

fn status_of(numbers: [u64; 8]) -> Status {
    let log = |log: usize| LogStatus {
        committed: Offset(numbers[log]),
        start: Offset(numbers[4 + log]),
        barrier: Offset(numbers[6 + log]),
    };
    Status { round: numbers[2], time_ms: numbers[3], logs: [log(0), log(1)] }
}

fn ack_numbers(&Ack { intact, round, logs: [a, b] }: &Ack) -> [u64; 10] {
    let intact = u64::from(intact);
    [
        a.stored.0,
        b.stored.0,
        round,
        intact,
        a.synced.0,
        b.synced.0,
        a.start.0,
        b.start.0,
        a.ceiling.0,
        b.ceiling.0,
    ]
}

fn ack_of(numbers: [u64; 10]) -> Result<Ack, Malformed> {
    let log = |log: usize| LogAck {
        stored: Offset(numbers[log]),
        synced: Offset(numbers[4 + log]),
        start: Offset(numbers[6 + log]),
        ceiling: Offset(numbers[8 + log]),
    };
    if numbers[3] > 1 {
        return Err(Malformed::Value("Ack"));
    }
    Ok(Ack { round: numbers[2], intact: numbers[3] == 1, logs: [log(0), log(1)] })
}
