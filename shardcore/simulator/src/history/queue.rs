//! The history of deliveries, acks, nacks and seeks in one group on one shard. Scope: one per group. Checked on each
//! poll: the record was published, and is the same for every consumer; an acked record is not redelivered unless the
//! group seeks back; a held record goes to no other consumer until its claim expires, it is nacked, its member reclaims
//! it, or the group seeks; attempts rise up to the limit, which an expiry may repeat once. Checked at the end: every record was
//! delivered, and again after a seek to before it, or is a dead letter that used all its attempts; no record is both
//! acked and a dead letter. Claims exist only in the broker's memory, so a restart or a shard move voids them and their
//! attempt counts.
//! Not here: what is polled and acknowledged (`requests`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_runtime::clock::Tick;

use crate::check::RecordId;

/// One delivery of a record in a poll response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Handed {
    pub record: RecordId,
    pub attempts: u32,
    /// When the poll was sent and answered. The record was claimed in between, for the duration `holds`.
    pub call: Tick,
    pub ret: Tick,
    pub holds: Duration,
    /// The member name that the claim is held under.
    pub member: Option<u32>,
}

/// A request that affects the whole group. It took effect between `call` and `ret`, or any time after `call` if it has
/// no `ret`.
#[derive(Clone, Copy, Debug)]
struct RequestSpan {
    call: Tick,
    ret: Option<Tick>,
}

impl RequestSpan {
    fn at(call: Tick) -> RequestSpan {
        RequestSpan { call, ret: None }
    }

    /// Whether it may have taken effect between `from` and `to`.
    fn may_be_within(&self, from: Tick, to: Tick) -> bool {
        self.call <= to && self.ret.is_none_or(|ret| ret >= from)
    }
}

/// A seek of the group to `to`.
#[derive(Clone, Copy, Debug)]
struct Seek {
    to: u64,
    span: RequestSpan,
    refused: bool,
}

/// The requests other than polls and acks that affect a group's claims.
#[derive(Debug, Default)]
struct Moves {
    seeks: Vec<Seek>,
    /// Each reclaim, with the member that requested it.
    reclaims: Vec<(u32, RequestSpan)>,
}

impl Moves {
    fn seeks(&self) -> impl Iterator<Item = &Seek> {
        self.seeks.iter().filter(|seek| !seek.refused)
    }

    /// Whether a seek or reclaim may have voided the claim of `before` by the time of the delivery `now`.
    fn may_void(&self, before: &Handed, now: &Handed) -> bool {
        let within = |span: &RequestSpan| {
            span.may_be_within(before.call, now.ret) || span.may_be_within(now.call, before.ret)
        };
        self.seeks().any(|seek| within(&seek.span)) || self.reclaims_of(before).any(within)
    }

    /// The reclaims by the member that got this delivery.
    fn reclaims_of(&self, handed: &Handed) -> impl Iterator<Item = &RequestSpan> {
        self.reclaims.iter().filter(|(member, _)| handed.member == Some(*member)).map(|(_, span)| span)
    }

    /// Whether a reclaim may have ended the claim by `now`. A poll does not reclaim the records that it delivers.
    fn may_reclaim(&self, handed: &Handed, now: Tick) -> bool {
        let is_own = |span: &RequestSpan| span.call == handed.call && span.ret == Some(handed.ret);
        self.reclaims_of(handed).any(|span| !is_own(span) && span.may_be_within(handed.call, now))
    }

    /// Whether a seek may have reopened the record at `offset` after it was finished.
    fn may_bring_back(&self, offset: u64, first: Option<&Handed>, until: Tick) -> bool {
        let from = first.map_or(Tick::ZERO, |first| first.call);
        self.seeks().any(|seek| seek.to <= offset && seek.span.may_be_within(from, until))
    }

    fn may_skip(&self, offset: u64) -> bool {
        self.seeks().any(|seek| seek.to > offset)
    }

    /// The time of the last seek after which the record at `offset` had to be delivered again.
    fn due_again(&self, offset: u64) -> Option<Tick> {
        let back = self.seeks().filter(|seek| seek.to <= offset && seek.span.ret.is_some());
        let last = back.map(|seek| seek.span.call).max()?;
        let skipped =
            self.seeks().any(|seek| seek.to > offset && seek.span.ret.is_none_or(|ret| ret >= last));
        (!skipped).then_some(last)
    }
}

/// One record of the group, by its offset.
#[derive(Debug, Default)]
struct Item {
    handed: Vec<Handed>,
    /// When an ack of it was first confirmed.
    acked: Option<Tick>,
    /// The record was held when the ack was confirmed, so the ack finished it. Acks of dead letters are confirmed too.
    acked_held: bool,
    /// An ack was sent for it.
    maybe_acked: bool,
    /// Acks that are in flight, or whose outcome is unknown.
    acks_open: u32,
    /// When an ack of it was last confirmed.
    acked_last: Option<Tick>,
    /// When a nack was first sent for it.
    nacked: Option<Tick>,
}

/// The limits and faults that apply to all groups.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rules {
    pub attempts_max: u32,
    /// The claims of polls sent before this time are void, and their attempts may not have been counted.
    pub void_until: Tick,
    /// A power loss may have discarded acks.
    pub lossy: bool,
    /// Disks fail, so groups may reload from their log at any time.
    pub unsteady: bool,
    /// Records may become dead letters because they cannot be read.
    pub unreadable: bool,
}

impl Item {
    fn may_be_acked_after(&self, at: Tick) -> bool {
        self.acks_open > 0 || self.acked_last.is_some_and(|last| last >= at)
    }

    /// The rule that this delivery violates, if any.
    fn fault(&self, offset: u64, now: &Handed, (rules, moves): (&Rules, &Moves)) -> Option<&'static str> {
        if self.handed.iter().any(|before| before.record != now.record) {
            return Some("it is two records");
        }
        let again = moves.may_bring_back(offset, self.handed.first(), now.ret);
        if self.acked.is_some_and(|at| at < now.call) && !rules.lossy && !again {
            return Some("it was finished");
        }
        if now.attempts == 0 || now.attempts > rules.attempts_max {
            return Some("there are not so many attempts");
        }
        let certain = |before: &&Handed| !rules.unsteady && before.call.min(now.call) > rules.void_until;
        let earlier = || self.handed.iter().filter(certain).filter(|before| !moves.may_void(before, now));
        // A last attempt that expired together with other records is repeated once, alone.
        let may_repeat = now.attempts == rules.attempts_max
            && earlier().filter(|before| before.attempts == now.attempts).count() == 1;
        for before in earlier() {
            let given_back = self.nacked.is_some_and(|at| at < now.ret.max(before.ret));
            let apart = now.ret >= before.call + before.holds || before.ret >= now.call + now.holds;
            if !apart && !given_back {
                return Some("two hold it at once");
            }
            if before.ret < now.call && before.attempts >= now.attempts && !(may_repeat && apart) {
                return Some("attempts do not rise");
            }
        }
        None
    }
}

/// The history of one group on one shard.
#[derive(Debug, Default)]
pub(crate) struct QueueHistory {
    items: BTreeMap<u64, Item>,
    moves: Moves,
    /// Polls that may have claimed records without delivering them.
    pub lost_polls: u64,
    /// The dead letters at the end of the run.
    pub dead: Option<BTreeSet<u64>>,
}

impl QueueHistory {
    /// Records a delivery of the record at `offset`.
    ///
    /// # Errors
    /// The rule that the delivery violates.
    pub(crate) fn handed(&mut self, offset: u64, now: Handed, rules: &Rules) -> Result<(), String> {
        let item = self.items.entry(offset).or_default();
        if let Some(fault) = item.fault(offset, &now, (rules, &self.moves)) {
            let moves = &self.moves;
            return Err(format!(
                "offset {offset} was handed out: {now:?}, after {item:?}, {moves:?}: {fault}"
            ));
        }
        item.handed.push(now);
        Ok(())
    }

    /// A record is about to be acknowledged.
    pub(crate) fn acking(&mut self, offset: u64) {
        let item = self.items.entry(offset).or_default();
        item.maybe_acked = true;
        item.acks_open += 1;
    }

    /// Notes that an ack was refused.
    pub(crate) fn not_acked(&mut self, offset: u64) {
        self.items.entry(offset).or_default().acks_open -= 1;
    }

    /// Notes that an ack was confirmed.
    pub(crate) fn acked(&mut self, offset: u64, now: Tick) {
        let item = self.items.entry(offset).or_default();
        item.acked.get_or_insert(now);
        item.acked_last = Some(now);
        item.acks_open -= 1;
        let last = item.handed.iter().max_by_key(|handed| handed.attempts);
        let held =
            last.is_some_and(|last| now < last.call + last.holds && !self.moves.may_reclaim(last, now));
        item.acked_held |= held && item.nacked.is_none();
    }

    /// Registers a seek that is about to be sent, and returns its number.
    pub(crate) fn seeking(&mut self, to: u64, now: Tick) -> usize {
        self.moves.seeks.push(Seek { to, span: RequestSpan::at(now), refused: false });
        self.moves.seeks.len() - 1
    }

    /// Notes that a seek succeeded.
    ///
    /// # Errors
    /// The group did not move, or moved to a different offset.
    pub(crate) fn sought(
        &mut self,
        number: usize,
        (to, moved): (u64, bool),
        now: Tick,
    ) -> Result<(), String> {
        let seek = &mut self.moves.seeks[number];
        seek.span.ret = Some(now);
        if moved && to == seek.to { Ok(()) } else { Err(format!("moved to {to} ({moved}): {seek:?}")) }
    }

    /// Notes that a seek was refused.
    pub(crate) fn not_sought(&mut self, number: usize) {
        self.moves.seeks[number].refused = true;
    }

    /// Registers a member's reclaim that is about to be sent, and returns its number.
    pub(crate) fn reclaiming(&mut self, member: u32, now: Tick) -> usize {
        self.moves.reclaims.push((member, RequestSpan::at(now)));
        self.moves.reclaims.len() - 1
    }

    /// Notes that a reclaim succeeded.
    pub(crate) fn reclaimed(&mut self, number: usize, now: Tick) {
        self.moves.reclaims[number].1.ret = Some(now);
    }

    /// The numbers of seeks and of reclaims.
    pub(crate) fn moves(&self) -> (u64, u64) {
        (self.moves.seeks().count() as u64, self.moves.reclaims.len() as u64)
    }

    /// A record is about to be nacked.
    pub(crate) fn nacking(&mut self, offset: u64, now: Tick) {
        self.items.entry(offset).or_default().nacked.get_or_insert(now);
    }

    /// The numbers of deliveries and of acked records.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let handed = self.items.values().map(|item| item.handed.len() as u64).sum();
        (handed, self.items.values().filter(|item| item.acked.is_some()).count() as u64)
    }

    /// Runs the final checks, once the group reports that it has finished all records. `records` is the log's contents.
    ///
    /// # Errors
    /// The first violation.
    pub(crate) fn check(&self, records: &BTreeMap<u64, RecordId>, rules: &Rules) -> Result<(), String> {
        let Some(dead) = &self.dead else { return Err("nobody has asked for its dead letters".to_owned()) };
        for (offset, record) in records {
            let item = self.items.get(offset);
            let handed = item.map_or(&[][..], |item| &item.handed[..]);
            if let Some(other) = handed.iter().find(|handed| handed.record != *record) {
                return Err(format!("offset {offset} is {record:?} and was handed out as {other:?}"));
            }
            let back = self.moves.may_bring_back(*offset, handed.first(), Tick::MAX);
            let acked = item.is_some_and(|item| item.acked_held) && !back;
            let due_again = self.moves.due_again(*offset).filter(|_| !rules.lossy && !dead.contains(offset));
            // An ack names no claim, so a late one can finish a redelivery whose response was lost.
            let unseen =
                |at: Tick| self.lost_polls > 0 && item.is_some_and(|item| item.may_be_acked_after(at));
            if let Some(at) =
                due_again.filter(|at| handed.iter().all(|handed| handed.ret < *at) && !unseen(*at))
            {
                return Err(format!(
                    "offset {offset} was not handed out since the group was moved at {at}: {item:?}"
                ));
            }
            match dead.contains(offset) {
                true if acked && !rules.lossy => {
                    return Err(format!("offset {offset} was acknowledged and is a dead letter: {item:?}"));
                }
                true => {
                    let most = handed.iter().map(|handed| handed.attempts).max().unwrap_or(0);
                    if most < rules.attempts_max && self.lost_polls == 0 && !rules.unreadable {
                        return Err(format!("offset {offset} is a dead letter too early: {item:?}"));
                    }
                }
                false if self.moves.may_skip(*offset) => {}
                false if handed.is_empty() => {
                    return Err(format!("offset {offset}, {record:?}, was never handed out"));
                }
                false if !item.is_some_and(|item| item.maybe_acked) => {
                    return Err(format!(
                        "offset {offset} is finished and nobody has asked for that: {item:?}"
                    ));
                }
                false => {}
            }
        }
        if let Some(offset) = dead.iter().find(|offset| !records.contains_key(offset))
            && !rules.lossy
        {
            return Err(format!("dead letter {offset} is no record"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: u64 = 1_000_000_000;
    const RULES: Rules =
        Rules { attempts_max: 3, void_until: Tick::ZERO, lossy: false, unsteady: false, unreadable: false };

    fn handed(attempts: u32, call: u64, ret: u64) -> Handed {
        let (record, holds) = (RecordId { lane: 1, seq: 7 }, Duration::from_secs(10));
        Handed { record, attempts, call: Tick(call), ret: Tick(ret), holds, member: None }
    }

    #[test]
    fn a_member_takes_back_what_it_held_itself_and_a_move_frees_everything() {
        let twice = |member: Option<u32>, moved: bool| {
            let mut queue = QueueHistory::default();
            queue.handed(4, Handed { member, ..handed(1, S, S + 1) }, &RULES).unwrap();
            let reclaim = queue.reclaiming(7, Tick(2 * S));
            queue.reclaimed(reclaim, Tick(2 * S + 1));
            if moved {
                let seek = queue.seeking(0, Tick(2 * S));
                queue.sought(seek, (0, true), Tick(2 * S + 1)).unwrap();
            }
            queue.handed(4, handed(2, 3 * S, 3 * S + 1), &RULES)
        };
        assert_eq!((twice(Some(7), false), twice(None, true)), (Ok(()), Ok(())));
        assert!(twice(Some(8), false).is_err(), "of another member");
        assert!(twice(None, false).is_err(), "without a name");
        let mut queue = QueueHistory::default();
        let seek = queue.seeking(9, Tick(S));
        assert!(queue.sought(seek, (8, true), Tick(S + 1)).is_err(), "elsewhere");
    }

    #[test]
    fn an_acked_record_may_be_a_dead_letter_only_if_its_last_claim_was_reclaimed_first() {
        let records = BTreeMap::from([(4, RecordId { lane: 1, seq: 7 })]);
        let run = |member: u32, at: u64| {
            let mut queue = QueueHistory { dead: Some(BTreeSet::from([4])), ..QueueHistory::default() };
            let reclaim = queue.reclaiming(member, Tick(at));
            queue.reclaimed(reclaim, Tick(at + 1));
            queue.handed(4, Handed { member: Some(7), ..handed(3, 2 * S, 2 * S + 1) }, &RULES).unwrap();
            queue.acking(4);
            queue.acked(4, Tick(4 * S));
            queue.check(&records, &RULES)
        };
        assert_eq!(run(7, 3 * S), Ok(()));
        assert!(run(8, 3 * S).is_err(), "by another member");
        assert!(run(7, S).is_err(), "before the delivery");
        assert!(run(7, 2 * S).is_err(), "by the poll that delivered it");
        assert!(run(7, 5 * S).is_err(), "after the ack");
    }

    #[test]
    fn a_replayed_record_may_go_unseen_only_after_both_a_lost_poll_and_a_late_ack() {
        let records = BTreeMap::from([(4, RecordId { lane: 1, seq: 7 })]);
        let run = |lost_polls: u64, settle: fn(&mut QueueHistory)| {
            let mut queue =
                QueueHistory { dead: Some(BTreeSet::new()), lost_polls, ..QueueHistory::default() };
            queue.handed(4, handed(1, S, S + 1), &RULES).unwrap();
            queue.acking(4);
            let seek = queue.seeking(0, Tick(3 * S));
            queue.sought(seek, (0, true), Tick(3 * S + 1)).unwrap();
            settle(&mut queue);
            queue.check(&records, &RULES)
        };
        assert_eq!((run(1, |_| {}), run(1, |queue| queue.acked(4, Tick(4 * S)))), (Ok(()), Ok(())));
        assert!(run(0, |_| {}).is_err(), "no poll was lost");
        assert!(run(1, |queue| queue.acked(4, Tick(2 * S))).is_err(), "the ack preceded the seek");
        assert!(run(1, |queue| queue.not_acked(4)).is_err(), "the ack was refused");
    }

    #[test]
    fn what_was_finished_is_handed_out_again_when_the_group_is_moved_back_and_only_then() {
        let records = BTreeMap::from([(4, RecordId { lane: 1, seq: 7 })]);
        let run = |seeks: &[(u64, u64)], again: Option<u64>| {
            let mut queue = QueueHistory { dead: Some(BTreeSet::new()), ..QueueHistory::default() };
            queue.handed(4, handed(1, 10 * S, 10 * S + 1), &RULES).unwrap();
            queue.acking(4);
            queue.acked(4, Tick(11 * S));
            for (to, at) in seeks {
                let seek = queue.seeking(*to, Tick(at * S));
                queue.sought(seek, (*to, true), Tick(at * S + 1)).unwrap();
            }
            if let Some(at) = again {
                queue.handed(4, handed(1, at * S, at * S + 1), &RULES)?;
            }
            queue.check(&records, &RULES)
        };
        assert!(run(&[], Some(20)).is_err(), "nobody moved it");
        assert!(run(&[(0, 5)], Some(20)).is_err(), "it was moved before");
        assert!(run(&[(5, 15)], Some(20)).is_err(), "it was moved behind it");
        assert_eq!((run(&[(4, 15)], Some(20)), run(&[], None)), (Ok(()), Ok(())));
        assert!(run(&[(4, 15)], None).is_err(), "it was not handed out again");
        assert_eq!(run(&[(4, 15), (5, 16)], None), Ok(()), "it was passed over then");
    }

    #[test]
    fn a_record_is_held_by_one_until_its_time_is_over_or_it_is_given_back() {
        let twice = |attempts, call, nacked: bool| {
            let mut queue = QueueHistory::default();
            queue.handed(4, handed(1, S, S + 1), &RULES).unwrap();
            if nacked {
                queue.nacking(4, Tick(S + 2));
            }
            queue.handed(4, handed(attempts, call, call + 1), &RULES)
        };
        assert!(twice(2, 2 * S, false).is_err(), "too early");
        assert_eq!((twice(2, 2 * S, true), twice(2, 11 * S, false)), (Ok(()), Ok(())));
        assert!(twice(1, 11 * S, false).is_err(), "the same attempt");
        assert!(twice(4, 11 * S, false).is_err(), "too many attempts");
    }

    #[test]
    fn claims_are_void_when_the_process_ends_and_what_was_acknowledged_is_not() {
        let rules = Rules { void_until: Tick(2 * S), ..RULES };
        let mut queue = QueueHistory::default();
        queue.handed(4, handed(1, S, S + 1), &RULES).unwrap();
        queue.handed(4, handed(1, 3 * S, 3 * S + 1), &rules).unwrap();
        queue.acking(4);
        queue.acked(4, Tick(3 * S + 2));
        assert!(
            queue
                .handed(4, handed(1, 5 * S, 5 * S + 1), &Rules { void_until: Tick(4 * S), ..RULES })
                .is_err()
        );
    }

    #[test]
    fn at_the_end_every_record_was_handed_out_or_is_a_dead_letter_for_a_reason() {
        let records = BTreeMap::from([(4, RecordId { lane: 1, seq: 7 })]);
        let check = |fill: &dyn Fn(&mut QueueHistory), dead: &[u64]| {
            let dead = Some(dead.iter().copied().collect());
            let mut queue = QueueHistory { dead, ..QueueHistory::default() };
            fill(&mut queue);
            queue.check(&records, &RULES)
        };
        assert!(check(&|_| {}, &[]).is_err(), "never handed out");
        let once = |queue: &mut QueueHistory| queue.handed(4, handed(1, S, S + 1), &RULES).unwrap();
        assert!(check(&once, &[]).is_err(), "never acknowledged");
        assert!(check(&once, &[4]).is_err(), "a dead letter after one attempt");
        let acked = |queue: &mut QueueHistory| {
            once(queue);
            queue.acking(4);
            queue.acked(4, Tick(2 * S));
        };
        assert_eq!(check(&acked, &[]), Ok(()));
        assert!(check(&acked, &[4]).is_err(), "acknowledged and dead");
        let often = |queue: &mut QueueHistory| {
            let hand = |queue: &mut QueueHistory, n: u64| {
                queue.handed(4, handed(n as u32, n * 20 * S, n * 20 * S + 1), &RULES)
            };
            (1..=3).for_each(|n| hand(queue, n).unwrap());
        };
        assert_eq!(check(&often, &[4]), Ok(()));
    }
}
