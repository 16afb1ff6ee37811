//! Checks the rounds of all slots, core by core. Scope: functions of one inspection.
//! Invariants: an unreadable round is damage if it was synced and is still needed. The last round may be torn. Rounds
//! that hold only appends which settle before they are durable are not synced, so a power loss may drop any of them.
//! Not here: what rounds prove about shards (`recovery::evidence`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::collections::{BTreeMap, BTreeSet};

use super::finding::{Finding, Sink, What};
use crate::commit::slot::{RECOVERY_CORE, ROUNDS_AT};
use crate::commit::{Round, RoundFault};
use crate::id::{Fsync, ShardKey};
use crate::recovery::slots::{RoundRead, SlotRead};

/// A slot as it was read.
pub(super) struct Slot {
    pub read: SlotRead,
    pub bytes: u64,
    /// The location of each round that was read.
    pub places: Vec<Place>,
    /// The unreadable rounds, sorted by position.
    pub bad: Vec<Bad>,
}

/// Where a round is.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place {
    pub end: u64,
    /// The position and index of its first incomplete piece.
    pub torn_at: Option<(u64, usize)>,
}

/// A round that cannot be read.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bad {
    pub byte: u64,
    pub fault: RoundFault,
}

/// A round with its place.
#[derive(Clone, Copy)]
struct At<'a> {
    slot: usize,
    place: Place,
    read: &'a RoundRead,
}

impl At<'_> {
    fn number(&self) -> u64 {
        self.read.round.number.0
    }
}

/// The fsync policies of one core's logs, which determine the rounds that are synced before the next is written.
struct Policies {
    known: BTreeMap<ShardKey, Fsync>,
    /// Every round is synced, regardless of its contents.
    always: bool,
}

impl Policies {
    fn of(rounds: &[At<'_>], core: u16) -> Policies {
        let marks = rounds.iter().flat_map(|at| &at.read.round.marks);
        Policies {
            known: marks.map(|mark| (mark.key, mark.policy)).collect(),
            always: core == RECOVERY_CORE.0,
        }
    }

    fn is_on_commit(&self, key: ShardKey) -> bool {
        self.known.get(&key) == Some(&Fsync::OnCommit)
    }

    fn is_synced(&self, round: &Round) -> bool {
        let pieces = round.pieces.iter().any(|piece| self.is_on_commit(piece.key));
        self.always || !round.marks.is_empty() || pieces
    }

    /// Whether other rounds show that a round between `from` and `after` was synced. `first` means that `from` was the
    /// first round of its slot, which marks every log.
    fn was_synced(&self, from: u64, first: bool, after: &Round) -> bool {
        let named = after.prior.iter().any(|prior| self.is_on_commit(prior.key));
        // The very first round has no marks when there are no logs yet.
        let only_first = from == 1 && after.number.0 == 2;
        let all = self.known.values().all(|policy| *policy == Fsync::OnCommit);
        self.always || named || (!only_first && (first || all))
    }
}

/// Reports problems with rounds. Returns how many rounds of each slot are still needed.
pub(super) fn judge(slots: &[Slot], sink: &mut Sink<'_>) -> Vec<u64> {
    let mut groups: BTreeMap<(u64, u16), Vec<usize>> = BTreeMap::new();
    for (index, slot) in slots.iter().enumerate() {
        if let Some(head) = &slot.read.head {
            groups.entry((head.run.0, head.core.0)).or_default().push(index);
        }
    }
    let mut live = vec![0; slots.len()];
    for ((_, core), group) in &groups {
        judge_group(slots, (*core, group), &mut live, sink);
    }
    live
}

/// Checks the slots of one core in one run.
fn judge_group(slots: &[Slot], (core, group): (u16, &[usize]), live: &mut [u64], sink: &mut Sink<'_>) {
    let mut rounds: Vec<At<'_>> = Vec::new();
    for index in group {
        let Some(slot) = slots.get(*index) else { continue };
        let read = slot.read.rounds.iter().zip(&slot.places);
        rounds.extend(read.map(|(read, place)| At { slot: *index, place: *place, read }));
    }
    rounds.sort_by_key(At::number);
    let policies = Policies::of(&rounds, core);
    let live_from = rounds.iter().map(|at| at.read.round.live_from.0).max().unwrap_or(0);
    let last = rounds.last().map_or(0, At::number);
    let mut due =
        rounds.iter().map(At::number).find(|number| *number >= live_from).unwrap_or(0).min(live_from);
    // As in recovery, a reused slot's header accounts for the rounds that it replaced.
    let needed = group.iter().filter_map(|index| Some(slots.get(*index)?.read.head?.live_from)).max();
    let needed = needed.filter(|needed| rounds.iter().any(|at| at.number() == *needed)).unwrap_or(0);
    let mut before: Option<At<'_>> = None;
    let mut reported = BTreeSet::new();
    for at in &rounds {
        if at.number() >= live_from {
            if let Some(count) = live.get_mut(at.slot) {
                *count += 1;
            }
            if at.number() > due.max(needed) {
                reported.extend(report_gap(slots, (before, *at), due, &policies, sink));
            }
            let may_be_torn = at.number() == last || !policies.is_synced(&at.read.round);
            report_torn_piece(slots, at, may_be_torn, sink);
            due = at.number().saturating_add(1);
        }
        before = Some(*at);
    }
    // Look only after the last round. Other unreadable rounds are not needed, or were reported as a gap.
    let Some(newest) = before else { return report_without_rounds(slots, group, sink) };
    let Some(slot) = slots.get(newest.slot) else { return };
    let behind = slot.bad.iter().find(|bad| bad.byte == newest.place.end);
    if let Some(bad) = behind.filter(|bad| !reported.contains(&(newest.slot, bad.byte))) {
        let what = What::TornRound { fault: bad.fault };
        sink.note(Finding::of_slot(&slot.read.path, bad.byte, what));
    }
    report_torn_first(slots, group, newest, &reported, sink);
}

/// Reports the torn rounds of a core that has no readable round.
fn report_without_rounds(slots: &[Slot], group: &[usize], sink: &mut Sink<'_>) {
    for slot in group.iter().filter_map(|index| slots.get(*index)) {
        if let Some(bad) = slot.bad.iter().find(|bad| bad.byte == ROUNDS_AT) {
            let what = What::TornRound { fault: bad.fault };
            sink.note(Finding::of_slot(&slot.read.path, bad.byte, what));
        }
    }
}

/// Reports a torn first round in any slot that is newer than the slot of the last readable round.
fn report_torn_first(
    slots: &[Slot],
    group: &[usize],
    newest: At<'_>,
    reported: &BTreeSet<(usize, u64)>,
    sink: &mut Sink<'_>,
) {
    let number = |index: usize| slots.get(index).and_then(|slot| slot.read.head).map(|head| head.number);
    for index in group.iter().filter(|index| number(**index) > number(newest.slot)) {
        let Some(slot) = slots.get(*index) else { continue };
        let bad = slot.bad.iter().find(|bad| bad.byte == ROUNDS_AT && slot.read.rounds.is_empty());
        if let Some(bad) = bad.filter(|bad| !reported.contains(&(*index, bad.byte))) {
            let what = What::TornRound { fault: bad.fault };
            sink.note(Finding::of_slot(&slot.read.path, bad.byte, what));
        }
    }
}

/// Reports that the rounds from `from` up to `after` are missing. Returns the slot and position that were reported.
fn report_gap(
    slots: &[Slot],
    (before, after): (Option<At<'_>>, At<'_>),
    from: u64,
    policies: &Policies,
    sink: &mut Sink<'_>,
) -> Option<(usize, u64)> {
    // The gap starts at the end of the previous round, or at the start of the next round's slot.
    let follows = before
        .filter(|before| before.slot == after.slot || bad_at(slots, before.slot, before.place.end).is_some());
    let (slot, byte) = follows.map_or((after.slot, ROUNDS_AT), |before| (before.slot, before.place.end));
    let (path, to) = (&slots.get(slot)?.read.path, after.number());
    if policies.was_synced(from, byte == ROUNDS_AT, &after.read.round) {
        let what = match bad_at(slots, slot, byte) {
            Some(fault) => What::RoundDamaged { from, to, fault },
            None => What::RoundsMissing { from, to },
        };
        sink.damage(Finding::of_slot(path, byte, what));
    } else {
        sink.note(Finding::of_slot(path, byte, What::RoundsUnsynced { from, to }));
    }
    Some((slot, byte))
}

fn bad_at(slots: &[Slot], slot: usize, byte: u64) -> Option<RoundFault> {
    slots.get(slot)?.bad.iter().find(|bad| bad.byte == byte).map(|bad| bad.fault)
}

fn report_torn_piece(slots: &[Slot], at: &At<'_>, may_be: bool, sink: &mut Sink<'_>) {
    let (Some((byte, index)), Some(slot)) = (at.place.torn_at, slots.get(at.slot)) else { return };
    let Some(piece) = at.read.round.pieces.get(index) else { return };
    let (round, key) = (at.number(), piece.key);
    if may_be {
        sink.note(Finding::of_slot(&slot.read.path, byte, What::TornPiece { round, key }));
    } else {
        sink.damage(Finding::of_slot(&slot.read.path, byte, What::PieceDamaged { round, key }));
    }
}
