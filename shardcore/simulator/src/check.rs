//! Checks what the clients observe. Scope: one per simulation. Owns: the fate of every record as its publisher knows
//! it, and what every subscription received. Checked immediately: each subscription gets the records of a publishing
//! stream in publish order and without duplicates; a record that was refused as not written is never seen; offsets
//! rise, and within one incarnation of a shard all clients see the same record at an offset. Checked at the end: a
//! record that was acked (or sent unacked on a connection that survived) reached every subscription that predates it
//! and is owed everything; the broker has counted all gaps.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use felix_runtime::clock::Tick;

use crate::filters;

/// A shard of a stream.
pub(crate) type ShardKey = (usize, u32);

/// One record: the publishing stream it was sent on, and its number among those for the same shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordId {
    pub lane: u32,
    pub seq: u64,
}

/// What the publisher knows of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Sent, and the reply is either pending or was lost with the connection.
    Unknown,
    /// Sent without requesting an ack.
    Unacked,
    Acked,
    Refused,
}

/// A record as its publisher knows it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sent {
    pub at: Tick,
    pub fate: Fate,
    /// When it was last answered.
    pub replied: Option<Tick>,
    /// The offset that its publisher received.
    pub offset: Option<u64>,
}

/// The position at which a subscription received a record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    /// The incarnation or generation that the offset belongs to.
    pub incarnation: u64,
    pub offset: u64,
    /// The number of offsets just before it that were reported to hold no record.
    pub skipped: u64,
}

/// The first sighting of a record at an offset.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seen {
    pub record: RecordId,
    pub at: Tick,
}

/// Everything received by a subscription that started at the beginning.
#[derive(Clone, Debug, Default)]
pub struct Kept {
    pub start: u64,
    pub records: BTreeMap<u64, RecordId>,
}

/// What one subscription received, across all its resumptions.
#[derive(Debug, Default)]
pub struct Reader {
    pub shard: ShardKey,
    /// Every record sent from this time on must arrive. `None` if nothing is owed.
    pub owed_since: Option<Tick>,
    /// It began while its shard was moving: the old core may still take records that only its own readers get.
    pub began_in_move: bool,
    last: BTreeMap<u32, u64>,
    seen: BTreeSet<RecordId>,
    /// The next offset and its incarnation, for subscriptions with positions.
    position: Option<(u64, u64)>,
    pub gaps: u64,
    /// The first gap: its incarnation, the expected offset and the received offset.
    pub gap_at: Option<(u64, u64, u64)>,
    pub records: u64,
    /// Set for a subscription that reads the whole log.
    pub kept: Option<Kept>,
    pub filter: Option<u8>,
    /// The offsets that its frames covered without a record, each with their incarnation.
    passed: Vec<(u64, Range<u64>)>,
}

/// The model of what was published and delivered, against which deliveries are checked.
#[derive(Debug, Default)]
pub struct Model {
    sent: BTreeMap<(ShardKey, u32), Vec<Sent>>,
    lanes: u32,
    readers: Vec<Reader>,
    /// By shard and generation: what lies at each offset.
    log: BTreeMap<(ShardKey, u64), BTreeMap<u64, Seen>>,
    /// The offsets that the broker reported as having no record, with their shard and incarnation.
    holes: Vec<((ShardKey, u64), Range<u64>)>,
    /// For durable streams: the records that any subscription received, and when first.
    given: BTreeMap<(ShardKey, RecordId), Tick>,
    durable: bool,
    /// The base offsets in acks, each with the record that belongs there.
    acked_offsets: Vec<(ShardKey, u64, RecordId)>,
    pub acked: u64,
    pub refused: u64,
    /// Subscriptions that ended and resumed exactly where the broker directed.
    pub went_on: u64,
    /// Subscriptions whose resume offset had already been removed.
    pub too_old: u64,
    /// Event frames that arrived compressed.
    pub compressed_events: u64,
    /// Offsets that were reported to subscriptions as holding no record.
    pub skipped: u64,
    /// The count that the control plane routes the growing stream by, and the count that each of its lanes declared.
    pub routed: u32,
    pub routed_by: BTreeMap<u32, u32>,
    /// Batches in doubt that an older shard proved it had never stored.
    pub proven_unstored: u64,
    /// The records that were published with a key and a header.
    pub keyed: BTreeSet<(ShardKey, RecordId)>,
    /// The records with a key that only the empty prefix matches.
    pub otherwise_keyed: BTreeSet<(ShardKey, RecordId)>,
    /// The append times that subscriptions received.
    times: BTreeMap<(ShardKey, u64, u64), u64>,
    /// Offsets that filters left out, and records that they let through.
    pub filtered: (u64, u64),
}

impl Reader {
    /// The next offset, for a subscription that receives offsets.
    pub fn next(&self) -> Option<u64> {
        self.position.map(|(_, next)| next)
    }
}

impl Model {
    /// A model in which nothing was sent.
    pub fn new(durable: bool) -> Model {
        Model { durable, ..Model::default() }
    }

    /// A new publishing stream.
    pub(crate) fn lane(&mut self) -> u32 {
        self.lanes += 1;
        self.lanes
    }

    /// A new subscription.
    pub(crate) fn new_reader(&mut self, shard: ShardKey) -> usize {
        self.readers.push(Reader { shard, ..Reader::default() });
        self.readers.len() - 1
    }

    /// The subscription with that number.
    pub(crate) fn reader(&self, id: usize) -> &Reader {
        &self.readers[id]
    }

    /// The same, to be changed.
    pub(crate) fn reader_mut(&mut self, id: usize) -> &mut Reader {
        &mut self.readers[id]
    }

    /// Registers a record that is about to be sent, and returns its number.
    pub fn send(&mut self, now: Tick, shard: ShardKey, lane: u32, acked: bool) -> u64 {
        let all = self.sent.entry((shard, lane)).or_default();
        let fate = if acked { Fate::Unknown } else { Fate::Unacked };
        all.push(Sent { at: now, fate, replied: None, offset: None });
        all.len() as u64 - 1
    }

    /// Records the reply for `count` records starting at `first`, which are stored starting at `offset`.
    pub fn settle(
        &mut self,
        now: Tick,
        (shard, first, count): (ShardKey, RecordId, u64),
        fate: Fate,
        offset: Option<u64>,
    ) {
        match fate {
            Fate::Acked => self.acked += count,
            Fate::Refused => self.refused += count,
            Fate::Unknown | Fate::Unacked => {}
        }
        let Some(all) = self.sent.get_mut(&(shard, first.lane)) else { return };
        for (at, sent) in (0..).zip(all.iter_mut().skip(first.seq as usize).take(count as usize)) {
            sent.fate = fate;
            sent.replied = Some(now);
            sent.offset = offset.map(|offset| offset + at);
        }
        if let Some(offset) = offset {
            self.acked_offsets.push((shard, offset, first));
        }
    }

    /// Notes that `count` records starting at `first` are being resent, so their fate is unknown again.
    pub(crate) fn resend(&mut self, shard: ShardKey, first: RecordId, count: u64) {
        let Some(all) = self.sent.get_mut(&(shard, first.lane)) else { return };
        for sent in all.iter_mut().skip(first.seq as usize).take(count as usize) {
            sent.fate = Fate::Unknown;
        }
    }

    /// Every record that was sent.
    pub(crate) fn sent(&self) -> impl Iterator<Item = (ShardKey, RecordId, &Sent)> {
        self.sent.iter().flat_map(|((shard, lane), all)| {
            let id = |seq| RecordId { lane: *lane, seq };
            (0..).zip(all).map(move |(seq, sent)| (*shard, id(seq), sent))
        })
    }

    /// What is known of one record.
    pub(crate) fn sent_one(&self, shard: ShardKey, record: RecordId) -> Option<&Sent> {
        self.sent.get(&(shard, record.lane))?.get(usize::try_from(record.seq).ok()?)
    }

    /// The records that any client saw at the offsets of one incarnation.
    pub(crate) fn seen(&self, shard: ShardKey, incarnation: u64) -> impl Iterator<Item = (u64, Seen)> {
        self.log.get(&(shard, incarnation)).into_iter().flatten().map(|(offset, seen)| (*offset, *seen))
    }

    /// The records of durable streams that any subscription received, and when first.
    pub(crate) fn given(&self) -> impl Iterator<Item = (ShardKey, RecordId, Tick)> {
        self.given.iter().map(|((shard, record), at)| (*shard, *record, *at))
    }

    /// Checks a record that was delivered to a subscription or to a group's consumer.
    ///
    /// # Errors
    /// It was never sent, or refused as not written.
    pub(crate) fn check_sent(&self, shard: ShardKey, record: RecordId) -> Result<(), String> {
        match self.sent_one(shard, record).map(|sent| sent.fate) {
            None => Err(format!("{record:?} of {shard:?} was never sent there")),
            Some(Fate::Refused) => Err(format!("{record:?} of {shard:?} was refused as not written")),
            Some(_) => Ok(()),
        }
    }

    /// Handles the loss of a publishing stream's connection: the fate of its unacked records becomes unknown.
    pub(crate) fn abandon(&mut self, lane: u32) {
        for ((_, of), all) in &mut self.sent {
            if *of == lane {
                for sent in all.iter_mut().filter(|s| s.fate == Fate::Unacked) {
                    sent.fate = Fate::Unknown;
                }
            }
        }
    }

    /// Checks a record that a subscription received.
    ///
    /// # Errors
    /// The invariant that the delivery violates.
    pub(crate) fn deliver(
        &mut self,
        now: Tick,
        reader: usize,
        record: RecordId,
        position: Option<Position>,
    ) -> Result<(), String> {
        let shard = self.readers[reader].shard;
        self.check_sent(shard, record)?;
        let held = &mut self.readers[reader];
        held.records += 1;
        if let Some(last) = held.last.insert(record.lane, record.seq)
            && last >= record.seq
        {
            return Err(format!(
                "reader {reader} of {shard:?} got {record:?} after number {last} of its lane"
            ));
        }
        held.seen.insert(record);
        if self.durable {
            self.given.entry((shard, record)).or_insert(now);
        }
        let Some(Position { incarnation, offset, skipped }) = position else { return Ok(()) };
        self.skipped += skipped;
        self.holes.extend((skipped > 0).then(|| ((shard, incarnation), offset - skipped..offset)));
        if let Some(kept) = &mut held.kept {
            kept.records.insert(offset, record);
        }
        if let Some((before, next)) = held.position.filter(|(before, _)| *before == incarnation) {
            if offset < next {
                return Err(format!("reader {reader}: offset {offset} of life {before} after {next}"));
            }
            if offset < next + skipped {
                return Err(format!(
                    "reader {reader}: {skipped} offsets from {next} on hold nothing, but {offset} does"
                ));
            }
            if offset > next + skipped {
                held.gaps += offset - next - skipped;
                held.gap_at.get_or_insert((incarnation, next, offset));
            }
        }
        held.position = Some((incarnation, offset + 1));
        let seen = Seen { record, at: now };
        let known = self.log.entry((shard, incarnation)).or_default().entry(offset).or_insert(seen).record;
        if known != record {
            return Err(format!(
                "offset {offset} of {shard:?} life {incarnation} is {known:?} and {record:?}"
            ));
        }
        Ok(())
    }

    /// Checks a record of a timed frame. Call `deliver` too.
    ///
    /// # Errors
    /// The filter should have left it out, or another subscription got another time.
    pub(crate) fn deliver_timed(
        &mut self,
        reader: usize,
        record: RecordId,
        at: Position,
        ms: u64,
    ) -> Result<(), String> {
        let Reader { shard, filter, .. } = self.readers[reader];
        self.filtered.1 += u64::from(filter.is_some());
        let known = *self.times.entry((shard, at.incarnation, at.offset)).or_insert(ms);
        if !self.is_wanted(reader, record) {
            Err(format!("reader {reader} of {shard:?} got {record:?}, which its filter does not match"))
        } else if known != ms || ms == 0 {
            Err(format!("offset {} of {shard:?} was appended at {known} and at {ms}", at.offset))
        } else {
            Ok(())
        }
    }

    /// Advances a filtered subscription over offsets at which it gets no record.
    ///
    /// # Errors
    /// It has passed them before.
    pub(crate) fn pass(
        &mut self,
        reader: usize,
        incarnation: u64,
        offsets: Range<u64>,
    ) -> Result<(), String> {
        let held = &mut self.readers[reader];
        let next = held
            .position
            .filter(|(before, _)| *before == incarnation)
            .map_or(offsets.start, |(_, next)| next);
        if offsets.start < next {
            return Err(format!("reader {reader}: offsets {offsets:?} of life {incarnation} after {next}"));
        } else if offsets.start > next {
            held.gaps += offsets.start - next;
            held.gap_at.get_or_insert((incarnation, next, offsets.start));
        }
        held.position = Some((incarnation, offsets.end));
        self.filtered.0 += offsets.end - offsets.start;
        held.passed.push((incarnation, offsets));
        Ok(())
    }

    /// Checks that no filter left out a matching record which another subscription received, unless the log has lost it.
    ///
    /// # Errors
    /// The first such record.
    pub(crate) fn check_filters(&self) -> Result<(), String> {
        for (reader, held) in self.readers() {
            for (incarnation, offsets) in &held.passed {
                let log = (held.shard, *incarnation);
                let is_gone = |at| self.holes.iter().any(|(of, hole)| *of == log && hole.contains(at));
                let mut seen = self.log.get(&log).into_iter().flat_map(|log| log.range(offsets.clone()));
                let missed = seen.find(|(at, seen)| self.is_wanted(reader, seen.record) && !is_gone(*at));
                if let Some((at, _)) = missed {
                    return Err(format!("the filter of reader {reader} left out the match at offset {at}"));
                }
            }
        }
        Ok(())
    }

    fn is_wanted(&self, reader: usize, record: RecordId) -> bool {
        let Reader { shard, filter, .. } = self.readers[reader];
        filter.is_none_or(|filter| match self.keyed.contains(&(shard, record)) {
            true => filters::matches(filter, record),
            false => filter == filters::ANY_KEY && self.otherwise_keyed.contains(&(shard, record)),
        })
    }

    /// Sets a subscription's position to `offset` in an incarnation of its shard. A jump from there counts as a gap.
    pub(crate) fn stand(&mut self, reader: usize, incarnation: u64, offset: u64) {
        let held = &mut self.readers[reader];
        if held.position.is_none_or(|(before, _)| before != incarnation) {
            held.position = Some((incarnation, offset));
        }
    }

    /// Every core knows where the shards are.
    pub(crate) fn agreed(&mut self, now: Tick) {
        for reader in self.readers.iter_mut().filter(|r| r.began_in_move) {
            reader.began_in_move = false;
            reader.owed_since = reader.owed_since.map(|_| now);
        }
    }

    /// The records that a subscription is owed and did not receive. `unacked` includes those sent without requesting an
    /// ack.
    pub(crate) fn missing(&self, reader: usize, unacked: bool) -> Vec<RecordId> {
        let held = &self.readers[reader];
        let Some(since) = held.owed_since else { return Vec::new() };
        let mut missing = Vec::new();
        let owed = |fate| fate == Fate::Acked || (unacked && fate == Fate::Unacked);
        for ((_, lane), all) in self.sent.iter().filter(|((shard, _), _)| *shard == held.shard) {
            for (seq, _) in all.iter().enumerate().filter(|(_, s)| s.at > since && owed(s.fate)) {
                let record = RecordId { lane: *lane, seq: seq as u64 };
                if !held.seen.contains(&record) && self.is_wanted(reader, record) {
                    missing.push(record);
                }
            }
        }
        missing
    }

    /// Every subscription's number.
    pub fn readers(&self) -> impl Iterator<Item = (usize, &Reader)> {
        self.readers.iter().enumerate()
    }

    /// Finds an acked offset at which a subscription saw a different record. Valid only if no shard had a second
    /// incarnation.
    pub(crate) fn mistold(&self) -> Option<String> {
        self.acked_offsets.iter().find_map(|(shard, offset, record)| {
            let seen = &self.log.get(&(*shard, 1))?.get(offset)?.record;
            (seen != record)
                .then(|| format!("{shard:?} offset {offset} was told for {record:?} and is {seen:?}"))
        })
    }
}
