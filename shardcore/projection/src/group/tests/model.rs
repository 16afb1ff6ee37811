//! Long random histories of one group against a model that keeps a state for every record. `SEED` replays one.

use std::collections::BTreeSet;

use felix_wire::client::group::jobs::CancelOutcome;

use super::*;
use crate::histories::{self, Met};

const RECORDS: u64 = 400;
const SETTINGS: GroupSettings = GroupSettings {
    visibility: Duration::from_secs(30),
    visibility_max: Duration::from_secs(100),
    attempts_max: 3,
    in_flight_max: 40,
    expiry: None,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Is {
    New,
    Ready,
    Claimed(Tick),
    /// It waits for a last attempt to itself.
    Suspect,
    /// It stays so until a poll finds it due.
    Delayed(Tick),
    Done,
    Dead,
}

#[derive(Debug, Clone, Copy)]
struct Record {
    is: Is,
    attempts: u32,
    /// The attempt count in the log.
    recorded: u32,
    /// The due time in the log.
    due: Option<Tick>,
    /// Its poll returned no other record.
    single: bool,
    token: u64,
}

const NEW: Record = Record { is: Is::New, attempts: 0, recorded: 0, due: None, single: false, token: 0 };

struct History {
    rng: SimRng,
    shard: Shard,
    records: Vec<Record>,
    tail: u64,
    start: u64,
    position: u64,
    /// Polls have passed the records below this.
    reached: u64,
    lost: durable::Lost,
    /// The suspect that was delivered last.
    trial: Option<u64>,
    /// How many more records than it wants a poll reads.
    surplus: usize,
    /// The durable state at each earlier end of the group log.
    past: Vec<(Offset, Option<Durable>)>,
    met: Met,
}

impl History {
    fn new(seed: u64) -> History {
        let mut shard = Shard::new(0, SETTINGS);
        shard.core.seek("g", (Seek::Earliest, false), Tick::ZERO, &mut shard.out).unwrap();
        shard.append();
        let records = vec![NEW; RECORDS as usize];
        let rng = SimRng::new(seed);
        History {
            rng,
            shard,
            records,
            tail: 0,
            start: 0,
            position: 0,
            reached: 0,
            lost: durable::Lost::default(),
            trial: None,
            surplus: 0,
            past: Vec::new(),
            met: Met::new(),
        }
    }

    fn meet(&mut self, what: &'static str) {
        *self.met.entry(what).or_default() += 1;
    }

    fn at(&mut self, at: u64) -> &mut Record {
        &mut self.records[at as usize]
    }

    /// Ends the claims that are due.
    fn lapse(&mut self) {
        let now = self.shard.now;
        for record in &mut self.records {
            if matches!(record.is, Is::Claimed(until) if until <= now) {
                if record.attempts == SETTINGS.attempts_max && !record.single {
                    record.attempts -= 1;
                    *self.met.entry("spared").or_default() += 1;
                }
                record.fail(Is::Ready);
                *self.met.entry("lapsed").or_default() += 1;
            }
        }
    }

    fn count(&self, is: impl Fn(Is) -> bool) -> usize {
        self.records[..self.tail as usize].iter().filter(|record| is(record.is)).count()
    }

    fn poll(&mut self) {
        let max = 1 + self.rng.below(30) as u32;
        let visibility = self.rng.duration(Duration::from_secs(130));
        let holds =
            if visibility.is_zero() { SETTINGS.visibility } else { visibility.min(SETTINGS.visibility_max) };
        let token = self.rng.below(u64::MAX);
        let poll = Poll { visibility, token: Some(ClaimToken(token)), ..self.shard.new_poll(max) };
        let wanted = self.next_records(max as usize);
        let found = self.shard.poll_with(poll).expect("it does not wait");
        let other = offsets(&found).into_iter().find(|at| !wanted.contains(at));
        assert_eq!(offsets(&found), wanted, "{other:?} is {:?}", other.map(|at| self.records[at as usize]));
        let (until, single) = (self.shard.now + holds, found.len() == 1);
        for (at, attempts) in found {
            let record = self.at(at);
            *record =
                Record { is: Is::Claimed(until), attempts: record.attempts + 1, single, token, ..*record };
            assert_eq!(attempts, record.attempts);
            assert!(attempts <= SETTINGS.attempts_max);
        }
    }

    /// What a poll gets. It reads again for as long as it only sets suspects aside.
    fn next_records(&mut self, max: usize) -> Vec<u64> {
        let trial = self.trial.map(|at| self.records[at as usize]);
        let on_trial = trial.is_some_and(|record| matches!(record.is, Is::Claimed(_)) && record.attempts > 1);
        loop {
            self.wake_due();
            let suspect = (0..self.tail).find(|at| !on_trial && self.records[*at as usize].is == Is::Suspect);
            let read = suspect.map_or_else(|| self.gather(max + self.surplus), |at| vec![at]);
            if read.is_empty() {
                return read;
            }
            read.iter().for_each(|at| self.at(*at).is = Is::Ready);
            let (mut taken, mut set_aside) = (Vec::new(), 0);
            for at in read {
                let is_suspect = self.at(at).is_suspect();
                if is_suspect && (on_trial || !taken.is_empty()) {
                    (self.at(at).is, set_aside) = (Is::Suspect, set_aside + 1);
                    continue;
                }
                taken.push(at);
                if is_suspect {
                    self.trial = Some(at);
                    self.meet("isolated");
                }
                if is_suspect || taken.len() == max {
                    break;
                }
            }
            self.surplus = if taken.len() < max { 2 * set_aside } else { set_aside };
            if !taken.is_empty() {
                return taken;
            }
        }
    }

    fn unfinished(&self) -> usize {
        self.count(|is| matches!(is, Is::Claimed(_) | Is::Ready | Is::Suspect))
    }

    fn wake_due(&mut self) {
        let (now, room) = (self.shard.now, SETTINGS.in_flight_max.saturating_sub(self.unfinished()));
        let is_due = |record: &&mut Record| matches!(record.is, Is::Delayed(until) if until <= now);
        let mut due = Vec::from_iter(self.records.iter_mut().filter(is_due));
        due.sort_by_key(|record| record.due);
        due.into_iter().take(room).for_each(|record| record.is = Is::Ready);
    }

    /// The records to read: redeliveries, then new ones.
    fn gather(&mut self, max: usize) -> Vec<u64> {
        let (now, in_flight) = (self.shard.now, self.count(|is| matches!(is, Is::Claimed(_))));
        let room = SETTINGS.in_flight_max.saturating_sub(in_flight).min(max);
        let (records, all) = (&self.records, self.start..self.tail);
        let of = |wanted: Is| all.clone().filter(move |at| records[*at as usize].is == wanted);
        let mut wanted: Vec<u64> = of(Is::Ready).take(room).collect();
        let fresh = (SETTINGS.in_flight_max.saturating_sub(self.unfinished())).min(room - wanted.len());
        let most = wanted.len() + fresh;
        for at in Vec::from_iter(of(Is::New)) {
            match self.at(at).due {
                _ if wanted.len() == most => break,
                Some(due) if due > now => self.at(at).is = Is::Delayed(due),
                _ => wanted.push(at),
            }
        }
        self.reached = wanted[most - fresh..].last().map_or(self.reached, |last| last + 1);
        self.reached = if wanted.len() < most { self.tail } else { self.reached };
        wanted
    }

    /// Checks that only the current claim of a record passes its fence.
    fn fence(&mut self) {
        let at = self.some_record();
        let Some(record) = self.records[..self.tail as usize].get(at as usize).copied() else { return };
        let passes = |attempts, token| {
            let fence = Fence { attempts, token: Some(ClaimToken(token)), tokenless: None };
            self.shard.core.check_fence("g", Offset(at), 1, fence).is_ok()
        };
        let Record { attempts, token, .. } = record;
        let found = [passes(attempts, token), passes(attempts + 1, token), passes(attempts, !token)];
        match record.is {
            Is::Claimed(_) => assert_eq!(found, [true, false, false]),
            Is::Done => assert_eq!(found, [true; 3]),
            // An ack fails all the same.
            Is::New => {}
            _ => assert_eq!(found, [false; 3], "{record:?}"),
        }
    }

    fn cancel(&mut self) {
        let at = self.rng.below(self.tail + 1);
        let outcome = match self.records[..self.tail as usize].get(at as usize).map(|record| record.is) {
            None => Err(GroupRefused::InFuture { tail: Offset(self.tail) }),
            Some(Is::Done | Is::Dead) => Ok(CancelOutcome::Finished),
            Some(Is::Claimed(_)) => Ok(CancelOutcome::Claimed),
            Some(_) => Ok(CancelOutcome::Cancelled),
        };
        assert_eq!(self.shard.cancel(at), outcome);
        if outcome == Ok(CancelOutcome::Cancelled) {
            self.at(at).finish();
            self.meet("cancelled");
        }
    }

    fn some_record(&mut self) -> u64 {
        // Usually a claimed record.
        let held: Vec<u64> =
            (0..self.tail).filter(|at| matches!(self.records[*at as usize].is, Is::Claimed(_))).collect();
        match held.len() as u64 {
            len if len > 0 && self.rng.below(8) > 0 => held[self.rng.below(len) as usize],
            _ => self.rng.below(self.tail + 2),
        }
    }

    /// Acks one record or several.
    fn ack(&mut self) {
        let (from, count) = (self.some_record(), [1, 1, 1, 2, 5][self.rng.below(5) as usize]);
        let end = from + u64::from(count);
        let acked = self.shard.ack_run(from, count);
        let can = |at: u64| {
            at < self.tail && matches!(self.records[at as usize].is, Is::Claimed(_) | Is::Done | Is::Dead)
        };
        if from >= self.tail {
            return assert_eq!(acked, Err(GroupRefused::NeverHandedOut));
        }
        assert_eq!(acked.is_ok(), (from..end).all(can), "{from} {count}");
        if acked.is_ok() {
            let claimed = |at: &u64| matches!(self.records[*at as usize].is, Is::Claimed(_));
            let finished: Vec<u64> = (from..end).filter(claimed).collect();
            self.meet(["ack", "ack of many"][usize::from(finished.len() > 1)]);
            finished.into_iter().for_each(|at| self.at(at).finish());
        }
    }

    fn nack(&mut self) {
        let at = self.some_record();
        let delay = Duration::from_secs([0, 0, 10, 1_000][self.rng.below(4) as usize]);
        let known = if at < self.tail { *self.at(at) } else { NEW };
        let attempts = [0, known.attempts, known.attempts + 1][self.rng.below(3) as usize];
        let unread = self.rng.below(4) == 0;
        let nacked = self.shard.give_back((at, attempts), (delay, unread));
        let right = attempts == 0 || attempts == known.attempts;
        assert_eq!(nacked.is_ok(), matches!(known.is, Is::Claimed(_)) && right, "{at} {known:?} {nacked:?}");
        if nacked.is_ok() {
            let until = self.shard.now + delay.min(SETTINGS.visibility_max) + MS;
            let then = if delay.is_zero() { Is::Ready } else { Is::Delayed(until) };
            if unread {
                let record = self.at(at);
                (record.attempts, record.is) = (record.attempts - 1, then);
            } else {
                self.at(at).fail(then);
                if self.at(at).is_suspect() {
                    self.at(at).due = Some(Tick::ZERO + MS);
                }
            }
            if self.at(at).is == Is::Delayed(until) {
                self.at(at).due = Some(until);
                self.at(at).is = if at < self.reached.max(self.position) { then } else { Is::New };
            }
            self.meet(if unread { "given back unread" } else { "nack" });
        }
    }

    fn dead(&mut self) {
        let listed: Vec<u64> =
            (0..self.tail).filter(|at| self.records[*at as usize].is == Is::Dead).collect();
        assert_eq!(self.shard.dead(), listed);
        let Some(at) = listed.get(self.rng.below(listed.len() as u64 + 1) as usize).copied() else { return };
        let (now, out) = (self.shard.now, &mut self.shard.out);
        if self.rng.below(2) == 0 {
            self.shard.core.discard("g", Offset(at), now, out).unwrap();
            self.at(at).is = Is::Done;
            self.meet("discarded");
        } else {
            self.shard.core.redrive("g", Offset(at), now, out).unwrap();
            *self.at(at) = Record { is: Is::Ready, ..NEW };
            self.meet("redriven");
        }
        self.shard.append();
    }

    fn seek(&mut self) {
        let to = self.start + self.rng.below(self.tail - self.start + 1);
        self.shard
            .core
            .seek("g", (Seek::Offset(Offset(to)), false), self.shard.now, &mut self.shard.out)
            .unwrap();
        self.shard.append();
        for (at, record) in self.records.iter_mut().enumerate().filter(|(_, record)| record.is != Is::Dead) {
            *record = if (at as u64) < to { Record { is: Is::Done, ..NEW } } else { NEW };
        }
        (self.position, self.reached, self.surplus) = (to, to, 0);
        self.meet("seek");
    }

    fn retain(&mut self) {
        self.start += self.rng.below((self.tail - self.start).min(20) + 1);
        self.shard.core.shard_starts(Offset(self.start), self.shard.now, &mut self.shard.out);
        self.shard.append();
        for record in &self.records[..self.start as usize] {
            self.lost.records += u64::from(!matches!(record.is, Is::Done | Is::Dead));
            self.lost.dead_letters += u64::from(record.is == Is::Dead);
        }
        self.records[..self.start as usize].fill(Record { is: Is::Done, ..NEW });
        self.position = self.position.max(self.start);
    }

    /// Changes the leader. Claims survive if that is `planned`.
    fn restart(&mut self, planned: bool) {
        let redriven: BTreeSet<u64> =
            self.shard.core.durable("g").map(|durable| durable.redriven().clone()).unwrap_or_default();
        self.shard = if planned { self.shard.moved() } else { self.shard.restarted() };
        (self.reached, self.trial, self.surplus) = (self.position, None, 0);
        let latest = self.shard.now + SETTINGS.visibility_max;
        for at in 0..self.tail {
            let record = self.at(at);
            match record.is {
                Is::Done | Is::Dead => {}
                Is::Claimed(until) if planned => {
                    let left_ms = until.saturating_since(self.shard.now).as_millis() as u32 + 1;
                    self.at(at).is = Is::Claimed(latest.min(self.shard.now + left_ms * MS));
                    self.trial = self.trial.or(self.at(at).is_suspect().then_some(at));
                }
                _ => {
                    record.is = if redriven.contains(&at) {
                        record.due.map_or(Is::Ready, Is::Delayed)
                    } else {
                        Is::New
                    };
                    record.attempts = record.recorded;
                }
            }
        }
        self.meet(if planned { "moved" } else { "restarted" });
    }

    fn rest(&mut self) {
        self.pass(1_000);
        let out = self.count(|is| matches!(is, Is::Claimed(_)));
        assert_eq!(out, 0, "everything lapses");
        self.shard.now += 700 * SECOND;
        self.shard.core.rest(self.shard.now);
        self.shard.core.rest(self.shard.now);
        if self.count(|is| matches!(is, Is::Delayed(_))) > 0 {
            return;
        }
        let position = self.position;
        (self.reached, self.trial, self.surplus) = (position, None, 0);
        for (at, record) in self
            .records
            .iter_mut()
            .enumerate()
            .filter(|(_, record)| matches!(record.is, Is::Ready | Is::Suspect))
        {
            record.is =
                if (at as u64) < position { record.due.map_or(Is::Ready, Is::Delayed) } else { Is::New };
        }
    }

    fn pass(&mut self, seconds: u64) {
        let by = Duration::from_millis(self.rng.below(seconds * 1_000));
        let by = if seconds == 1_000 { 200 * SECOND } else { by };
        self.shard.pass(by);
        self.lapse();
    }

    fn check(&mut self) {
        while self.position < self.tail && matches!(self.at(self.position).is, Is::Done | Is::Dead) {
            self.position += 1;
        }
        let any_delayed = self.count(|is| matches!(is, Is::Delayed(_))) > 0;
        let ahead = self.records[self.position as usize..self.tail as usize].iter();
        let info = GroupInfo {
            committed: Some(Offset(self.position)),
            tail: Offset(self.tail),
            lag: ahead.filter(|record| !any_delayed || record.is != Is::Done).count() as u64,
            in_flight: self.count(|is| matches!(is, Is::Claimed(_))) as u64,
            owed: self.count(|is| matches!(is, Is::Ready | Is::Suspect | Is::Delayed(_))) as u64,
            dead_letters: self.count(|is| is == Is::Dead) as u64,
        };
        assert_eq!(self.shard.info(), info);
        let counts = self.shard.core.counts("g");
        let unfinished = self.count(|is| !matches!(is, Is::Done | Is::Dead)) as u64;
        assert_eq!(counts.ready + counts.delayed + counts.in_flight, unfinished, "{counts:?}");
        for at in self.shard.dead() {
            let failure = self.shard.core.durable("g").and_then(|durable| durable.failure(at));
            assert_eq!(failure.map(|failure| failure.attempts), Some(SETTINGS.attempts_max));
        }
        assert_eq!(self.shard.core.durable("g").map(Durable::lost), Some(self.lost));
        self.past.push((self.shard.log.end, self.shard.core.durable("g").cloned()));
    }

    fn rebuild(&mut self) {
        let (end, durable) = self.past[self.rng.below(self.past.len() as u64) as usize].clone();
        if end <= self.shard.log.start {
            return;
        }
        let mut core = GroupsCore::new(SETTINGS, Offset(0), Offset(RECORDS));
        self.shard.log.prefix(end).batches.iter().for_each(|batch| core.replay(batch).unwrap());
        core.replayed();
        assert_eq!(core.durable("g").cloned(), durable);
        self.meet("rebuilt");
    }

    fn compact(&mut self) {
        let start = self.shard.log.start;
        let before = self.shard.core.durable("g").cloned();
        compact(&mut self.shard, 32);
        assert_eq!(self.shard.restarted().core.durable("g").cloned(), before);
        if self.shard.log.start > start {
            // Earlier prefixes of the log are now incomplete.
            self.past.clear();
            self.meet("compacted");
        }
    }

    fn step(&mut self) {
        match self.rng.below(108) {
            0..25 => self.poll(),
            25..50 => self.ack(),
            50..65 => self.nack(),
            65..75 => {
                self.tail = (self.tail + self.rng.below(20)).min(RECORDS);
                self.shard.core.shard_ends(Offset(self.tail), self.shard.now, &mut self.shard.out);
            }
            75..83 => self.pass(40),
            83..91 => self.dead(),
            91 => self.seek(),
            92 => self.retain(),
            93 => self.restart(false),
            94 => self.rest(),
            95 => self.compact(),
            96 => self.restart(true),
            97..100 => self.cancel(),
            100..104 => self.fence(),
            _ if !self.past.is_empty() => self.rebuild(),
            _ => {}
        }
        self.check();
    }
}

impl Record {
    fn is_suspect(&self) -> bool {
        self.recorded + 1 >= SETTINGS.attempts_max && self.due.is_none()
    }

    fn finish(&mut self) {
        *self = Record { is: Is::Done, ..NEW };
    }

    fn fail(&mut self, then: Is) {
        if self.attempts >= SETTINGS.attempts_max {
            *self = Record { is: Is::Dead, ..NEW };
        } else {
            (self.recorded, self.due) = (self.attempts, None);
            self.is = then;
        }
    }
}

#[test]
fn random_histories_hand_out_what_the_model_says_and_their_log_says_it_again() {
    let wanted = [
        "ack",
        "ack of many",
        "cancelled",
        "compacted",
        "discarded",
        "isolated",
        "lapsed",
        "moved",
        "nack",
        "rebuilt",
        "redriven",
        "restarted",
        "seek",
        "spared",
    ];
    histories::run(0..60, &wanted, |seed| {
        let mut history = History::new(seed);
        (0..1_500).for_each(|_| history.step());
        history.met
    });
}
