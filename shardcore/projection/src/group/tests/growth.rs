//! Groups on shards that were added to their stream.

use std::collections::BTreeSet;

use felix_wire::client::Entry;
use felix_wire::client::group::details::GroupOptions;
use felix_wire::routing::{key_hash, shard_for_hash};

use super::*;
use crate::lineage::{InquiryReply, KeyedRecord, Question};

const ORDERED: GroupOptions = GroupOptions {
    ordered: true,
    block_on_dead_letter: true,
    max_attempts: None,
    visibility_ms: Some(3_600_000),
    backoff_ms: None,
    backoff_max_ms: None,
};

/// A stream whose group has settings only on its first shard.
struct Stream {
    shards: Vec<Shard>,
    /// The key of each record, by shard.
    keys: Vec<Vec<u32>>,
    counts: Vec<u32>,
    /// The questions in flight, with the shards that asked.
    in_flight: Vec<(usize, Inquiry)>,
}

fn hash(key: u32) -> u64 {
    key_hash(&key.to_le_bytes())
}

/// The keys that are on the second of two shards.
fn moving_keys() -> impl Iterator<Item = u32> {
    (0..).filter(|key| shard_for_hash(hash(*key), 2) == 1)
}

impl Stream {
    fn new(options: GroupOptions) -> Stream {
        let mut first = Shard::new(0, GroupSettings::default());
        first.configure(options).unwrap();
        Stream { shards: vec![first], keys: vec![Vec::new()], counts: Vec::new(), in_flight: Vec::new() }
    }

    fn grow(&mut self, shards: u32) {
        let (from, boundaries) =
            (self.shards.len() as u32, Vec::from_iter(self.keys.iter().map(|keys| keys.len() as u64)));
        self.counts.push(from);
        for shard in from..shards {
            let lineage = Lineage {
                shard,
                shards,
                earlier_counts: self.counts.clone(),
                boundaries: boundaries.clone(),
            };
            let mut added = Shard { now: self.shards[0].now, ..Shard::new(0, GroupSettings::default()) };
            added.core.set_lineage(Some(&Arc::new(lineage)));
            self.shards.push(added);
            self.keys.push(Vec::new());
        }
    }

    /// Returns the record's shard and offset.
    fn publish(&mut self, key: u32) -> (usize, u64) {
        let index = shard_for_hash(hash(key), self.shards.len() as u32) as usize;
        let (shard, at) = (&mut self.shards[index], self.keys[index].len() as u64);
        self.keys[index].push(key);
        shard.entries.push(Entry { key: Some(&key.to_le_bytes()), ..Entry::plain(b"job") }.to_bytes().into());
        shard.core.shard_ends(Offset(at + 1), shard.now, &mut shard.out);
        (index, at)
    }

    fn start_poll(&mut self, index: usize, max: u32) {
        self.shards[index].start_poll("g", max).unwrap();
    }

    /// Lets time pass on a shard. Returns the records of each poll that has ended.
    fn step(&mut self, index: usize, by: Duration) -> Vec<Vec<u64>> {
        let mut ended = self.shards[index].pass(by);
        self.in_flight.extend(self.shards[index].core.inquiries().drain(..).map(|inquiry| (index, inquiry)));
        ended.drain(..).map(|(_, records)| offsets(&records)).collect()
    }

    fn reply(&mut self, (from, inquiry): (usize, Inquiry), fails: bool) {
        let (older, keys) = (&self.shards[inquiry.to as usize].core, &self.keys[inquiry.to as usize]);
        let reply = match inquiry.question.clone() {
            Question::Unsettled { group, offsets } => older.unsettled(&group, offsets),
            Question::Settled { group, offsets } => older.settled(&group, offsets),
            Question::Keys { offsets, shard, shards } => {
                let next = offsets.end.min(offsets.start + (keys.len() as u64 / 64).max(7));
                let records =
                    (offsets.start..next).map(|at| KeyedRecord { key: hash(keys[at as usize]), at });
                InquiryReply::Keys {
                    records: records.filter(|record| shard_for_hash(record.key, shards) == shard).collect(),
                    next,
                }
            }
            Question::Ids { .. } => unreachable!("groups have no ids"),
        };
        let shard = &mut self.shards[from];
        shard.core.handle_reply(&inquiry, (!fails).then_some(reply), shard.now, &mut shard.out);
    }

    fn reply_to_all(&mut self, fails: bool) {
        std::mem::take(&mut self.in_flight).into_iter().for_each(|sent| self.reply(sent, fails));
    }

    /// Polls without a wait. Every question gets its reply, unless `fails`.
    fn poll(&mut self, index: usize, fails: bool) -> Vec<u64> {
        self.step(index, MS);
        self.start_poll(index, 1_000);
        loop {
            if let Some(records) = self.step(index, if fails { 50 * MS } else { Duration::ZERO }).pop() {
                return records;
            }
            // A failed question is repeated after a pause.
            assert!(fails || !self.in_flight.is_empty(), "the poll waits for nothing");
            self.reply_to_all(fails);
        }
    }

    fn fail_over(&mut self, index: usize) {
        let shard = &mut self.shards[index];
        let mut standby = GroupsCore::new(shard.core.settings, Offset(0), Offset(0));
        shard.log.batches.iter().for_each(|batch| standby.replay(batch).unwrap());
        let mut leader = GroupsCore::new(shard.core.settings, Offset(0), shard.core.records_end());
        let clock = Clock { now: shard.now, steady_ms: shard.now.as_micros() / 1_000 };
        leader.set_clock(clock, &Timeline::default());
        leader.set_lineage(shard.core.lineage.as_ref());
        leader.adopt(standby);
        shard.core = leader;
        shard.out.clear();
    }
}

/// A random run. About every fifth record is never acked: it stays claimed, or is delayed or dead-lettered.
struct Run {
    stream: Stream,
    /// The records of each key that were not acked, in the order of publishing.
    unacked: BTreeMap<u32, Vec<(usize, u64)>>,
    stuck: BTreeSet<(usize, u64)>,
    claimed: Vec<(usize, u64)>,
    /// Memory is mostly spent when a reply arrives, so that filters stand for the older records.
    lacks_memory: bool,
}

impl Run {
    /// Lets time pass on a shard, and checks that each delivered record is the first unacked one of its key.
    fn step(&mut self, index: usize, by: Duration) {
        for at in self.stream.step(index, by).concat() {
            assert_eq!(self.unacked[&self.stream.keys[index][at as usize]].first(), Some(&(index, at)));
            self.claimed.push((index, at));
        }
    }

    fn settle(&mut self, (index, at): (usize, u64)) {
        let shard = &mut self.stream.shards[index];
        if !self.stuck.contains(&(index, at)) {
            shard.ack(at).unwrap();
            self.unacked.get_mut(&self.stream.keys[index][at as usize]).unwrap().remove(0);
        } else if at % 3 == 0 {
            shard.nack(at, 0, 3_600 * SECOND).unwrap();
        } else if at % 3 == 1 {
            shard.bury(at);
        }
    }

    fn act(&mut self, rng: &mut SimRng) {
        let (stream, pick) = (&mut self.stream, rng.next_u64() as usize);
        let index = pick % stream.shards.len();
        match rng.below(100) {
            0..15 => {
                let key = rng.below(40) as u32;
                let record = stream.publish(key);
                self.unacked.entry(key).or_default().push(record);
                self.stuck.extend((rng.below(5) == 0).then_some(record));
            }
            15..30 => stream.start_poll(index, 1 + rng.below(4) as u32),
            30..42 if !self.claimed.is_empty() => {
                let record = self.claimed.swap_remove(pick % self.claimed.len());
                self.settle(record);
            }
            42..90 if !stream.in_flight.is_empty() => {
                let sent = stream.in_flight.swap_remove(pick % stream.in_flight.len());
                let from = sent.0;
                stream.shards[from].core.set_full(self.lacks_memory && rng.below(4) > 0);
                stream.reply(sent, rng.below(10) == 0);
                stream.shards[from].core.set_full(false);
            }
            99 => {
                stream.fail_over(index);
                self.claimed.retain(|(shard, _)| *shard != index);
            }
            _ => {}
        }
        let by = rng.duration(20 * MS);
        for index in 0..self.stream.shards.len() {
            self.step(index, by);
        }
    }

    /// Handles everything that can be delivered.
    fn drain(&mut self) {
        let mut quiet = 0;
        while quiet < 100 {
            quiet = if self.claimed.is_empty() { quiet + 1 } else { 0 };
            std::mem::take(&mut self.claimed).into_iter().for_each(|record| self.settle(record));
            self.stream.reply_to_all(false);
            for index in 0..self.stream.shards.len() {
                self.stream.start_poll(index, 100);
                self.step(index, 100 * MS);
            }
        }
    }
}

#[test]
fn an_unsettled_record_holds_back_only_its_own_key_through_growth_and_failovers() {
    let mut held_across_shards = 0;
    for seed in 0..60 {
        let rng = &mut SimRng::new(seed);
        let mut run = Run {
            stream: Stream::new(ORDERED),
            unacked: BTreeMap::new(),
            stuck: BTreeSet::new(),
            claimed: Vec::new(),
            lacks_memory: seed >= 30,
        };
        for shards in [1, 3, 5] {
            if shards > 1 {
                run.stream.grow(shards);
            }
            (0..400).for_each(|_| run.act(rng));
        }
        run.drain();
        for records in run.unacked.values().filter(|records| !records.is_empty()) {
            assert!(run.stuck.contains(&records[0]), "seed {seed}: {records:?} were never delivered");
            held_across_shards += usize::from(records.iter().any(|(shard, _)| *shard != records[0].0));
        }
    }
    assert!(held_across_shards > 100, "{held_across_shards}");
}

#[test]
fn a_poll_without_a_wait_sees_the_last_ack_on_the_older_shard() {
    let (mut stream, key) = (Stream::new(ORDERED), moving_keys().next().unwrap());
    // More than one question can check.
    (0..5_000).for_each(|_| _ = stream.publish(key));
    stream.grow(2);
    stream.publish(key);
    assert_eq!(stream.poll(1, false), [0_u64; 0]);
    let details = stream.shards[1].core.details("g").unwrap();
    assert_eq!((details.settings, details.blocked), (ORDERED, 1));
    assert_eq!(details.blocked_by.map(|older| (older.shard, older.offset.0)), Some((0, 4_999)));
    let first = &mut stream.shards[0];
    first.core.seek("g", (Seek::Latest, false), first.now, &mut first.out).unwrap();
    assert_eq!(stream.poll(1, false), [0]);
    assert!(stream.poll(1, true).is_empty() && stream.in_flight.is_empty(), "it asks no more");

    for shard in &mut stream.shards {
        shard.core.seek("g", (Seek::Earliest, false), shard.now, &mut shard.out).unwrap();
    }
    assert_eq!(stream.poll(1, false), [0_u64; 0], "a replay starts with the older records");
}

#[test]
fn many_scattered_records_are_listed_in_pages() {
    let mut stream = Stream::new(GroupOptions::default());
    let keys = Vec::from_iter(moving_keys().take(9_000));
    keys.iter().for_each(|key| _ = stream.publish(*key));
    while !stream.poll(0, false).is_empty() {}
    let first = &mut stream.shards[0];
    (0..9_000).step_by(2).for_each(|at| first.ack(at).unwrap());
    first.core.configure("g", ORDERED, false, first.now, &mut first.out).unwrap();
    stream.grow(2);
    keys.iter().for_each(|key| _ = stream.publish(*key));
    let delivered =
        std::iter::repeat_with(|| stream.poll(1, false)).take_while(|records| !records.is_empty());
    assert!(delivered.flatten().eq((0..9_000).step_by(2)));
}

/// A stream of two shards whose first has these unsettled records.
fn backlogged(keys: Vec<u32>) -> Stream {
    let mut stream = Stream::new(ORDERED);
    stream.shards[0].core.shard_ends(Offset(keys.len() as u64), Tick::ZERO, &mut Vec::new());
    stream.keys[0] = keys;
    stream.grow(2);
    stream
}

/// Polls the second shard until it has no record to confirm.
fn poll_all(stream: &mut Stream) -> Vec<u64> {
    let mut records: Vec<u64> = (0..4).flat_map(|_| stream.poll(1, false)).collect();
    records.sort_unstable();
    records
}

fn settle_below(stream: &mut Stream, end: usize) {
    let first = &mut stream.shards[0];
    first.core.seek("g", (Seek::Offset(Offset(end as u64)), false), first.now, &mut first.out).unwrap();
}

#[test]
fn a_backlog_of_any_size_holds_back_only_its_own_keys() {
    let keys = Vec::from_iter(moving_keys().take(160));
    let mut stream = backlogged(vec![keys[0]; BACKLOG_MAX + 12_000]);
    keys.iter().for_each(|key| _ = stream.publish(*key));
    assert_eq!(poll_all(&mut stream), Vec::from_iter(1..160));
    assert!(stream.shards[1].core.memory_bytes() < 14 << 20);
    settle_below(&mut stream, BACKLOG_MAX + 11_999);
    assert_eq!(poll_all(&mut stream), [0_u64; 0], "the key's last record is unsettled");
    settle_below(&mut stream, BACKLOG_MAX + 12_000);
    assert_eq!(poll_all(&mut stream), [0]);
}

#[test]
fn keys_that_an_overfull_filter_matches_are_delivered_all_the_same() {
    let keys = Vec::from_iter(moving_keys().take(60_020));
    let mut stream = backlogged(keys[..60_000].to_vec());
    stream.shards[1].core.configure("g", ORDERED, false, Tick::ZERO, &mut Vec::new()).unwrap();
    stream.shards[1].core.set_full(true);
    keys[59_980..].iter().for_each(|key| _ = stream.publish(*key));
    assert_eq!(poll_all(&mut stream), Vec::from_iter(20..40));
    assert!(stream.shards[1].core.memory_bytes() < 20_000);
    settle_below(&mut stream, 59_990);
    assert_eq!(poll_all(&mut stream), Vec::from_iter(0..10));
}

#[test]
fn a_group_that_waits_for_an_older_shard_is_reported_until_that_shard_responds() {
    let state = |stream: &Stream| {
        let Shard { core, now, .. } = &stream.shards[1];
        let (stall, counts) = (core.stalls(*now).next(), core.counts("g"));
        (stall.map(|(_, stall)| (stall.cause, stall.awaited_shard)), counts.ready, counts.blocked)
    };
    let end_outage = |stream: &mut Stream| {
        for _ in 0..10 {
            stream.step(1, SECOND);
            stream.reply_to_all(false);
        }
    };
    for knows_settings in [false, true] {
        let keys = Vec::from_iter(moving_keys().take(2));
        let mut stream = backlogged(vec![keys[0]]);
        if knows_settings {
            stream.shards[1].core.configure("g", ORDERED, false, Tick::ZERO, &mut Vec::new()).unwrap();
        }
        stream.publish(keys[1]);
        (0..2).for_each(|_| assert_eq!(stream.poll(1, true), [0_u64; 0]));
        assert_eq!(state(&stream), (Some((StallCause::OlderUnavailable, Some(0))), 0, 1));
        assert_eq!(stream.shards[1].core.details("g").unwrap().awaited_shard, Some(0));
        end_outage(&mut stream);
        assert_eq!(state(&stream), (None, 1, 0), "it recovers without a poll");
        assert_eq!(stream.poll(1, false), [0]);
    }
}

#[test]
fn an_unordered_group_waits_for_no_record_and_survives_an_outage_of_the_first_shard() {
    let (mut stream, key) = (Stream::new(GroupOptions::default()), moving_keys().next().unwrap());
    (0..3).for_each(|_| _ = stream.publish(key));
    let first_pending = |stream: &Stream, connection| {
        stream.shards[0].core.details_for("g", ConnectionId(connection)).unwrap().first_pending.unwrap().0
    };
    assert_eq!(first_pending(&stream, 2), 0);
    assert_eq!(stream.poll(0, false), [0, 1, 2]);
    stream.shards[0].nack(0, 0, SECOND).unwrap();
    assert_eq!(
        [1, 2].map(|connection| first_pending(&stream, connection)),
        [1, 3],
        "only its own claims count"
    );

    stream.grow(2);
    (0..2).for_each(|_| _ = stream.publish(key));
    assert_eq!(stream.poll(1, false), [0, 1]);
    stream.shards[1].ack(0).unwrap();
    stream.fail_over(1);
    assert_eq!(stream.poll(1, true), [1]);
}
