//! Combines what all slots record about each log. Scope: one per recovery.
//! Invariants: a higher lineage overrides a lower one; within one lineage, ends only rise; a deletion mark is
//! permanent, because keys are never reused.
//! Not here: evidence from segments (`shard`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::collections::{BTreeMap, BTreeSet};

use felix_runtime::planted::{self, Defect};
use felix_wire::id::{CoreId, Offset};

use super::slots::{RoundRead, SlotRead};
use crate::commit::slot::RECOVERY_CORE;
use crate::commit::{Mark, MarkKind, PieceHead, ReplicaState};
use crate::id::{Lineage, Run, ShardKey};
use crate::names;

/// What the slots record about one log.
#[derive(Debug, Clone, Default)]
pub(crate) struct Known {
    /// The mark of the highest lineage with the furthest end.
    pub mark: Option<Mark>,
    /// The largest start of any mark since the last recovery or repair. A repair may move the start back.
    pub start: Offset,
    /// The lineage that the last recovery or repair gave it.
    recovered: Option<Lineage>,
    pub deleted: bool,
    /// The latest run lists the log as existing.
    pub listed: bool,
    /// Its last process shut down gracefully.
    pub clean: bool,
    /// Ends that were durable, by lineage.
    pub durable: BTreeMap<Lineage, Offset>,
    /// Intact pieces of rounds that are still needed: header, slot, position in the slot.
    pub pieces: Vec<(PieceHead, usize, u64)>,
    /// A round that may have held bytes of it cannot be read.
    pub suspect: bool,
    /// A round that may have held its newest replica state cannot be read.
    pub state_in_doubt: bool,
    /// The earliest segment that marks of readable rounds name.
    pub first_segment: Option<u64>,
    /// The lineages that rounds name, each with the boot id of the process that wrote it.
    boots: BTreeSet<(Lineage, [u8; 16])>,
}

/// What the slots record about all logs.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    pub logs: BTreeMap<ShardKey, Known>,
    /// The highest run of any slot.
    pub run: Run0,
    /// The boot id of the latest run, or `None` if there was no run.
    pub boot: Option<[u8; 16]>,
}

/// A run number, or 0 for none.
pub(crate) type Run0 = u64;

impl Evidence {
    pub(crate) fn gather(slots: &[SlotRead]) -> Evidence {
        let mut evidence = Evidence::default();
        let mut groups: BTreeMap<(Run, CoreId), Vec<(usize, &SlotRead)>> = BTreeMap::new();
        for (index, slot) in slots.iter().enumerate() {
            if let Some(head) = &slot.head {
                groups.entry((head.run, head.core)).or_default().push((index, slot));
                if head.run.0 >= evidence.run {
                    evidence.run = head.run.0;
                    evidence.boot = Some(head.boot);
                }
            }
        }
        let recoveries = slots.iter().filter(|slot| slot.head.is_some_and(|head| head.core == RECOVERY_CORE));
        for mark in recoveries.flat_map(|slot| &slot.rounds).flat_map(|round| &round.round.marks) {
            let known = evidence.logs.entry(mark.key).or_default();
            known.recovered = known.recovered.max(Some(mark.lineage));
        }
        let newest = Run(evidence.run);
        let damaged = slots.iter().any(|slot| slot.damaged);
        for ((run, core), group) in groups {
            evidence.add_group(&group, run == newest, damaged && core != RECOVERY_CORE);
        }
        if slots.iter().any(|slot| slot.damaged && names::run_of_slot(slot.path.name()) >= Some(newest)) {
            evidence.logs.values_mut().for_each(|known| known.state_in_doubt = true);
        }
        evidence
    }

    /// Logs that should have a directory but are not among `keys`, the logs that have one.
    pub(crate) fn without_directory(&self, keys: &[ShardKey]) -> impl Iterator<Item = ShardKey> {
        let due = self.logs.iter().filter(|(_, known)| known.listed && !known.deleted && !known.is_moving());
        due.map(|(key, _)| *key).filter(|key| !keys.contains(key))
    }

    /// Logs that have moved to another volume, or have not arrived from one.
    pub(crate) fn moved_away(&self, keys: &[ShardKey]) -> impl Iterator<Item = ShardKey> {
        let moving = self.logs.iter().filter(|(_, known)| known.is_moving() && !known.deleted);
        moving.map(|(key, _)| *key).filter(|key| !keys.contains(key))
    }

    fn add_group(&mut self, group: &[(usize, &SlotRead)], newest: bool, damaged: bool) {
        let mut rounds: Vec<(usize, &RoundRead)> =
            group.iter().flat_map(|(index, slot)| slot.rounds.iter().map(|round| (*index, round))).collect();
        rounds.sort_by_key(|(_, round)| round.round.number);
        let live_from = rounds.iter().map(|(_, round)| round.round.live_from).max();
        let live: Vec<(usize, &RoundRead)> =
            rounds.into_iter().filter(|(_, round)| Some(round.round.number) >= live_from).collect();
        let dropped = usize::from(planted::is(Defect::LastRoundDropped));
        for (slot, round) in live.iter().take(live.len().saturating_sub(dropped)) {
            let head = group.iter().find(|(index, _)| index == slot).and_then(|(_, read)| read.head);
            self.add_round(*slot, head.map_or([0; 16], |head| head.boot), round);
        }
        if newest {
            self.add_listed(group);
        }
        let first = live.first().map_or(0, |(_, round)| round.round.number.0);
        let due = live_from.map_or(first, |from| from.0.min(first));
        let numbers: Vec<u64> = live.iter().map(|(_, round)| round.round.number.0).collect();
        let follow = |numbers: &[u64], due: u64| {
            numbers.iter().enumerate().all(|(index, number)| *number == due.saturating_add(index as u64))
        };
        // A slot can be reused before any round has said that its rounds are no longer needed.
        let needed = group.iter().filter_map(|(_, slot)| Some(slot.head?.live_from)).max().unwrap_or(0);
        let rest = numbers.iter().position(|number| *number == needed).and_then(|at| numbers.get(at..));
        let complete = follow(&numbers, due) || rest.is_some_and(|rest| follow(rest, needed));
        // A crash may tear the last round, but not a round that another followed.
        let torn = live.iter().rev().skip(1).any(|(_, round)| round.torn);
        if !complete || torn || damaged {
            let keys: BTreeSet<ShardKey> = live.iter().flat_map(|(_, round)| keys_of(round)).collect();
            for key in keys {
                self.logs.entry(key).or_default().suspect = true;
            }
        }
        if !complete {
            for mark in live.iter().flat_map(|(_, round)| &round.round.marks) {
                let known = self.logs.entry(mark.key).or_default();
                known.state_in_doubt |= Some(mark.lineage) >= known.recovered;
            }
        }
        let last = live.last().filter(|(_, round)| round.round.clean && newest);
        for mark in last.iter().flat_map(|(_, round)| &round.round.marks) {
            self.logs.entry(mark.key).or_default().clean |= mark.kind == MarkKind::State;
        }
    }

    fn add_round(&mut self, slot: usize, boot: [u8; 16], round: &RoundRead) {
        for mark in &round.round.marks {
            let known = self.logs.entry(mark.key).or_default();
            known.add_mark(mark);
            known.boots.insert((mark.lineage, boot));
        }
        for prior in &round.round.prior {
            let known = self.logs.entry(prior.key).or_default();
            known.add_durable(prior.lineage, prior.end);
            known.boots.insert((prior.lineage, boot));
        }
        for (piece, byte) in &round.pieces {
            let known = self.logs.entry(piece.key).or_default();
            known.pieces.push((*piece, slot, *byte));
            known.boots.insert((piece.lineage, boot));
        }
    }

    /// Notes which logs exist. A core's newest slot with a round lists all its logs, as does the recovery slot.
    fn add_listed(&mut self, group: &[(usize, &SlotRead)]) {
        let used = group.iter().filter(|(_, slot)| !slot.rounds.is_empty());
        let Some((_, slot)) = used.max_by_key(|(_, slot)| slot.head.map(|head| head.number)) else { return };
        let mut last: BTreeMap<ShardKey, MarkKind> = BTreeMap::new();
        for mark in slot.rounds.iter().flat_map(|round| &round.round.marks) {
            last.insert(mark.key, mark.kind);
        }
        for (key, kind) in last {
            let gone = matches!(kind, MarkKind::Deleted | MarkKind::Released | MarkKind::Moving);
            self.logs.entry(key).or_default().listed |= !gone;
        }
    }
}

pub(super) fn keys_of(round: &RoundRead) -> impl Iterator<Item = ShardKey> + '_ {
    let marks = round.round.marks.iter().map(|mark| mark.key);
    let prior = round.round.prior.iter().map(|prior| prior.key);
    marks.chain(prior).chain(round.round.pieces.iter().map(|piece| piece.key))
}

impl Known {
    /// Whether damage in a sealed segment must be found at startup. A replica repairs it from the others instead.
    pub(crate) fn needs_sealed_scan(&self) -> bool {
        self.suspect && self.mark.is_none_or(|mark| mark.replica.is_none())
    }

    fn is_moving(&self) -> bool {
        self.mark.is_some_and(|mark| mark.kind == MarkKind::Moving)
    }

    /// Whether the rounds show that the boot id has changed since the log was last written. The volume's latest run
    /// may be more recent and still not count: a recovery that refused the log did not process it.
    pub(crate) fn is_from_before(&self, boot: [u8; 16]) -> bool {
        let newest = self.boots.last().map(|(lineage, _)| *lineage);
        self.boots.iter().any(|(lineage, written)| Some(*lineage) == newest && *written != boot)
    }

    fn add_mark(&mut self, mark: &Mark) {
        if Some(mark.lineage) >= self.recovered {
            self.start = self.start.max(mark.start);
        }
        self.deleted |= mark.kind == MarkKind::Deleted;
        self.add_durable(mark.lineage, mark.end);
        let segment = mark.place.segment.0;
        self.first_segment = Some(self.first_segment.map_or(segment, |first| first.min(segment)));
        let merged = match self.mark {
            Some(known) if known.lineage > mark.lineage => known,
            Some(known) if known.lineage == mark.lineage => {
                let ceiling = known.ceiling.max(mark.ceiling);
                // Of two marks with the same end, prefer the one in the newer segment.
                let later = (mark.end, mark.place) >= (known.end, known.place);
                let chosen = if later { *mark } else { known };
                let replica = known.replica.into_iter().chain(mark.replica).reduce(ReplicaState::merge);
                Mark { ceiling, replica, ..chosen }
            }
            _ => *mark,
        };
        self.mark = Some(merged);
    }

    fn add_durable(&mut self, lineage: Lineage, end: Offset) {
        let known = self.durable.entry(lineage).or_default();
        *known = (*known).max(end);
    }

    /// The durable end of `lineage`, according to the slots.
    pub(crate) fn durable_of(&self, lineage: Lineage) -> Offset {
        self.durable.get(&lineage).copied().unwrap_or_default()
    }
}
