//! Tracks which consumer holds which records of one group. Scope: one per group; logged only at a handover.
//! Owns: a slot for every unfinished record that was delivered or awaits redelivery, stored once per run of consecutive
//! records with equal slots; the times at which claims end.
//! Invariants: runs are non-empty and disjoint, so a record has at most one slot; a run appears once in `timers` if it
//! waits for a time, in `ready` if it is ready, and in `held_by` if a named member holds it; an operation costs O(log
//! runs) for each run that it changes.
//! Not here: finished records (`durable`), waiting polls (`polls`).

use std::collections::{BTreeMap, BTreeSet};

use felix_runtime::clock::Tick;
use felix_wire::id::{ClaimToken, HolderId, LeaseId};

use super::CHECKED_MAX;

/// Identifies a poll. The caller chooses the id and must not reuse it until the poll is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PollId(pub u64);

/// Identifies a poll's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// Identifies a group member while it holds records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberId(u64);

/// The state of an unfinished record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// Being read for a poll.
    Reserved { poll: PollId },
    /// Delivered to a consumer.
    Claimed {
        until: Tick,
        member: Option<MemberId>,
        connection: ConnectionId,
        lease: Option<LeaseId>,
        holding: Option<Holding>,
        token: Option<ClaimToken>,
        /// Its poll returned no other record.
        single: bool,
    },
    /// Ready for redelivery. Records reclaimed from a predecessor go first.
    Ready { reclaimed: bool },
    /// Ready for a last attempt, which it must have to itself.
    Suspect,
    /// Out of attempts, but the dead-letter list is full.
    Exhausted,
}

/// The worker that reports on a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holding {
    pub holder: HolderId,
    /// The worker runs no other record.
    pub alone: bool,
}

/// An unfinished record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slot {
    /// How many times it has been delivered.
    pub attempts: u32,
    pub state: State,
}

impl Slot {
    /// The worker that holds the record.
    pub(crate) fn holder(&self) -> Option<HolderId> {
        match self.state {
            State::Claimed { holding, .. } => holding.map(|holding| holding.holder),
            _ => None,
        }
    }
}

/// Consecutive records `start..end` with equal slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Run {
    pub start: u64,
    /// One past the last.
    pub end: u64,
    pub slot: Slot,
}

impl Run {
    /// The number of records.
    pub fn records(&self) -> u64 {
        self.end - self.start
    }

    /// The part of the run in `start..end`, if any.
    pub fn within(mut self, start: u64, end: u64) -> Option<Run> {
        self.start = self.start.max(start);
        self.end = self.end.min(end);
        (self.start < self.end).then_some(self)
    }
}

/// The number of unfinished records in each state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Reserved or claimed.
    pub in_flight: usize,
    /// Awaiting redelivery.
    pub owed: usize,
}

#[derive(Debug, Default)]
struct Member {
    id: u64,
    held: u64,
}

/// The unfinished records of one group that are in flight or await redelivery.
#[derive(Debug, Default)]
pub struct Claims {
    /// Maps the start of each run to its end and slot.
    runs: BTreeMap<u64, (u64, Slot)>,
    records: u64,
    in_flight: u64,
    /// Reclaimed ones first, then by offset.
    ready: BTreeSet<(bool, u64)>,
    timers: BTreeSet<(Tick, u64)>,
    exhausted: BTreeSet<u64>,
    suspects: BTreeSet<u64>,
    members: BTreeMap<Box<[u8]>, Member>,
    names: BTreeMap<u64, Box<[u8]>>,
    next_member: u64,
    held_by: BTreeSet<(MemberId, u64)>,
}

impl Claims {
    /// How many records have a slot.
    pub fn len(&self) -> usize {
        usize::try_from(self.records).unwrap_or(usize::MAX)
    }

    /// How many runs the slots are stored in.
    pub(crate) fn runs(&self) -> usize {
        self.runs.len()
    }

    /// Whether no record has a slot.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// The number of records in each state.
    pub fn counts(&self) -> Counts {
        let count = |records: u64| usize::try_from(records).unwrap_or(usize::MAX);
        Counts { in_flight: count(self.in_flight), owed: count(self.records - self.in_flight) }
    }

    /// The slot of a record.
    pub fn get(&self, at: u64) -> Option<Slot> {
        self.run_of(at).map(|run| run.slot)
    }

    /// The run that contains a record.
    pub(crate) fn run_of(&self, at: u64) -> Option<Run> {
        // Most lookups name the start of a run, and an exact search is much cheaper than a range.
        if let Some(exact) = self.runs.get_key_value(&at) {
            return Some(run(exact));
        }
        let run = self.runs.range(..=at).next_back().map(run)?;
        (at < run.end).then_some(run)
    }

    /// The first run that begins above a record.
    pub(crate) fn run_above(&self, at: u64) -> Option<Run> {
        self.runs.range(at.checked_add(1)?..).next().map(run)
    }

    /// The parts of runs in `start..end`, lowest first.
    pub fn within(&self, start: u64, end: u64) -> impl Iterator<Item = Run> + '_ {
        let first = self.run_of(start).map_or(start, |run| run.start);
        self.runs.range(first..end.max(first)).filter_map(move |at| run(at).within(start, end))
    }

    /// The first part of a run in `start..end`.
    pub(crate) fn first_within(&self, start: u64, end: u64) -> Option<Run> {
        self.run_of(start).or_else(|| self.run_above(start))?.within(start, end)
    }

    /// When the next claim ends.
    pub(crate) fn next_timer(&self) -> Option<Tick> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Records whose claim has ended by `now`.
    pub fn due(&self, now: Tick) -> Option<Run> {
        self.timers.first().filter(|(at, _)| *at <= now).and_then(|(_, at)| self.run_of(*at))
    }

    /// The next run to redeliver.
    pub(crate) fn first_ready(&self) -> Option<Run> {
        self.ready.first().and_then(|(_, at)| self.run_of(*at))
    }

    /// The lowest record that waits for an attempt to itself.
    pub(crate) fn first_suspect(&self) -> Option<u64> {
        self.suspects.first().copied()
    }

    /// The lowest record that waits for room in the dead-letter list.
    pub(crate) fn first_exhausted(&self) -> Option<u64> {
        self.exhausted.first().copied()
    }

    /// Sets a record's state and attempt count.
    pub fn set(&mut self, at: u64, slot: Slot) {
        self.set_run(Run { start: at, end: at + 1, slot });
    }

    /// Sets the slot of every record in a non-empty run.
    pub(crate) fn set_run(&mut self, run: Run) {
        // Pin the member, so that removing its old claim does not forget it before the new one is linked.
        let member = member_of(&run.slot);
        self.count_held(member, 1, true);
        self.remove_run(run.start, run.end);
        self.link(run);
        self.count_held(member, 1, false);
    }

    /// Removes the slot of a record.
    pub fn remove(&mut self, at: u64) {
        self.remove_run(at, at + 1);
    }

    /// Removes every slot in `start..end`.
    pub(crate) fn remove_run(&mut self, start: u64, end: u64) {
        let mut below = end;
        while start < below
            && let Some(whole) = self.runs.range(..below).next_back().map(run).filter(|last| last.end > start)
        {
            below = whole.start;
            self.unlink(whole);
            for left in [whole.within(0, start), whole.within(end, u64::MAX)].into_iter().flatten() {
                self.link(left);
            }
            if let Some(member) = member_of(&whole.slot) {
                self.release(member);
            }
        }
    }

    fn link(&mut self, run: Run) {
        debug_assert!(run.start < run.end, "a run is not empty");
        debug_assert_eq!(self.first_within(run.start, run.end), None, "a record has at most one slot");
        let Run { start, end, slot } = run;
        self.records += run.records();
        match slot.state {
            State::Reserved { .. } => self.in_flight += run.records(),
            State::Claimed { until, member, .. } => {
                self.in_flight += run.records();
                self.timers.insert((until, start));
                if let Some(member) = member {
                    debug_assert!(
                        self.name(member).is_some(),
                        "a member is remembered while it holds records"
                    );
                    self.held_by.insert((member, start));
                    self.count_held(Some(member), run.records(), true);
                }
            }
            State::Ready { reclaimed } => {
                self.ready.insert((!reclaimed, start));
            }
            State::Suspect => {
                self.suspects.insert(start);
            }
            State::Exhausted => {
                self.exhausted.insert(start);
            }
        }
        self.runs.insert(start, (end, slot));
    }

    fn unlink(&mut self, run: Run) {
        let Run { start, slot, .. } = run;
        self.records -= run.records();
        match slot.state {
            State::Reserved { .. } => self.in_flight -= run.records(),
            State::Claimed { until, member, .. } => {
                self.in_flight -= run.records();
                self.timers.remove(&(until, start));
                if let Some(member) = member {
                    self.held_by.remove(&(member, start));
                    self.count_held(Some(member), run.records(), false);
                }
            }
            State::Ready { reclaimed } => {
                self.ready.remove(&(!reclaimed, start));
            }
            State::Suspect => {
                self.suspects.remove(&start);
            }
            State::Exhausted => {
                self.exhausted.remove(&start);
            }
        }
        self.runs.remove(&start);
    }

    /// Panics if the indexes or totals disagree with the runs.
    pub(super) fn check_invariants(&self) {
        let listed = self.timers.len() + self.ready.len() + self.suspects.len() + self.exhausted.len();
        assert!(listed <= self.runs.len(), "a run is listed under one state only");
        assert!(self.held_by.len() <= self.timers.len(), "members hold only claimed runs");
        if self.runs.len() <= CHECKED_MAX {
            let runs = || self.runs.iter().map(run);
            let reserved = runs().filter(|run| matches!(run.slot.state, State::Reserved { .. }));
            assert_eq!(
                listed + reserved.count(),
                self.runs.len(),
                "no run is left without a timer or a queue"
            );
            assert_eq!(
                self.records,
                runs().map(|run| run.records()).sum::<u64>(),
                "every slot is counted once"
            );
        }
    }

    /// Changes when a claim expires.
    pub fn extend(&mut self, at: u64, until: Tick) {
        if let Some(mut slot @ Slot { state: State::Claimed { .. }, .. }) = self.get(at) {
            if let State::Claimed { until: held, .. } = &mut slot.state {
                *held = until;
            }
            self.set(at, slot);
        }
    }

    /// The runs claimed under a lease other than `than`, lowest first.
    pub(crate) fn under_other_leases(&self, than: LeaseId) -> Vec<Run> {
        let other =
            |run: &Run| matches!(run.slot.state, State::Claimed { lease: Some(lease), .. } if lease != than);
        self.runs.iter().map(run).filter(other).collect()
    }

    /// Removes every slot below `at`.
    pub(crate) fn remove_below(&mut self, at: u64) {
        self.remove_run(0, at);
    }

    /// The id of the member with this name. A member is remembered while it holds records.
    pub fn member(&mut self, name: &[u8]) -> MemberId {
        if let Some(member) = self.members.get(name) {
            return MemberId(member.id);
        }
        let id = self.next_member;
        self.next_member += 1;
        self.members.insert(name.into(), Member { id, held: 0 });
        self.names.insert(id, name.into());
        MemberId(id)
    }

    /// The name of a member that holds records.
    pub fn name(&self, member: MemberId) -> Option<&[u8]> {
        self.names.get(&member.0).map(Box::as_ref)
    }

    /// Forgets a member that holds nothing.
    pub fn release(&mut self, member: MemberId) {
        let Some(name) = self.names.get(&member.0) else { return };
        if self.members.get(name).is_some_and(|known| known.held == 0) {
            self.members.remove(name);
            self.names.remove(&member.0);
        }
    }

    /// The runs that a member holds through other connections, lowest first.
    pub(crate) fn held_elsewhere(&self, name: &[u8], connection: ConnectionId) -> Vec<Run> {
        let Some(member) = self.members.get(name) else { return Vec::new() };
        let member = MemberId(member.id);
        let held = self.held_by.range((member, 0)..=(member, u64::MAX));
        let elsewhere = |run: &Run| match run.slot.state {
            State::Claimed { connection: other, .. } => other != connection,
            _ => false,
        };
        held.filter_map(|(_, at)| self.run_of(*at)).filter(elsewhere).collect()
    }

    fn count_held(&mut self, member: Option<MemberId>, records: u64, more: bool) {
        let known = member.and_then(|member| self.names.get(&member.0));
        let Some(known) = known.and_then(|name| self.members.get_mut(name)) else { return };
        match more {
            true => known.held += records,
            false => known.held -= records,
        }
    }
}

fn run((start, (end, slot)): (&u64, &(u64, Slot))) -> Run {
    Run { start: *start, end: *end, slot: *slot }
}

fn member_of(slot: &Slot) -> Option<MemberId> {
    match slot.state {
        State::Claimed { member, .. } => member,
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use felix_runtime::sim::SimRng;

    use super::*;

    fn some_state(rng: &mut SimRng, claims: &mut Claims) -> State {
        let at = Tick::ZERO + Duration::from_millis(rng.below(5));
        match rng.below(5) {
            0 => State::Reserved { poll: PollId(rng.below(2)) },
            1 | 2 => {
                let name = [b"a", b"b"][rng.below(2) as usize];
                let member = rng.chance(500_000).then(|| claims.member(name));
                let lease = rng.chance(300_000).then(|| LeaseId(rng.below(2)));
                State::Claimed {
                    until: at,
                    member,
                    connection: ConnectionId(rng.below(2)),
                    lease,
                    holding: None,
                    token: None,
                    single: false,
                }
            }
            3 => State::Ready { reclaimed: rng.chance(500_000) },
            _ => State::Exhausted,
        }
    }

    fn each(runs: impl IntoIterator<Item = Run>) -> BTreeMap<u64, Slot> {
        runs.into_iter().flat_map(|run| (run.start..run.end).map(move |at| (at, run.slot))).collect()
    }

    fn check(claims: &Claims, model: &BTreeMap<u64, Slot>) {
        assert_eq!(each(claims.within(0, u64::MAX)), *model);
        let count = |what: fn(&State) -> bool| model.values().filter(|slot| what(&slot.state)).count();
        let in_flight = count(|state| matches!(state, State::Reserved { .. } | State::Claimed { .. }));
        assert_eq!(claims.counts(), Counts { in_flight, owed: model.len() - in_flight });
        let timed = model.iter().filter_map(|(at, slot)| match slot.state {
            State::Claimed { until, .. } => Some((until, *at)),
            _ => None,
        });
        let first = timed.min();
        assert_eq!(claims.next_timer(), first.map(|(until, _)| until));
        assert_eq!(claims.due(Tick::MAX).map(|run| run.start), first.map(|(_, at)| at));
        let ready = model.iter().filter_map(|(at, slot)| match slot.state {
            State::Ready { reclaimed } => Some((!reclaimed, *at)),
            _ => None,
        });
        assert_eq!(claims.first_ready().map(|run| run.start), ready.min().map(|(_, at)| at));
        let members: BTreeSet<MemberId> = model.values().filter_map(member_of).collect();
        assert_eq!(claims.members.len(), members.len(), "a member is known while it holds something");
        for member in members {
            let held = model.values().filter(|slot| member_of(slot) == Some(member)).count();
            let name = &claims.names[&member.0];
            assert_eq!(claims.members[name].held, held as u64);
            let elsewhere = each(claims.held_elsewhere(name, ConnectionId(0)));
            let wanted = model.iter().filter(|(_, slot)| {
                member_of(slot) == Some(member)
                    && matches!(slot.state, State::Claimed { connection: ConnectionId(1), .. })
            });
            assert!(elsewhere.keys().eq(wanted.map(|(at, _)| at)));
        }
    }

    #[test]
    fn runs_hold_what_a_slot_for_each_record_holds() {
        let mut rng = SimRng::new(7);
        let (mut claims, mut model) = (Claims::default(), BTreeMap::new());
        for _ in 0..20_000 {
            let (start, len) = (rng.below(40), 1 + rng.below(8));
            let end = start + len;
            match rng.below(8) {
                0..4 => {
                    let slot =
                        Slot { attempts: rng.below(3) as u32, state: some_state(&mut rng, &mut claims) };
                    claims.set_run(Run { start, end, slot });
                    model.extend((start..end).map(|at| (at, slot)));
                }
                4 | 5 => {
                    claims.remove_run(start, end);
                    model.retain(|at, _| !(start..end).contains(at));
                }
                6 => {
                    let later = Tick::ZERO + Duration::from_millis(rng.below(9));
                    claims.extend(start, later);
                    if let Some(State::Claimed { until, .. }) =
                        model.get_mut(&start).map(|slot| &mut slot.state)
                    {
                        *until = later;
                    }
                }
                _ => {
                    claims.remove_below(start / 4);
                    model.retain(|at, _| *at >= start / 4);
                }
            }
            check(&claims, &model);
        }
    }
}
