//! Scrubs a whole log at once, after damage was found in it or because the control plane is about to delete another replica.
//! Scope: one [`Checks`] per core and volume.
//! Invariants: checks run even if the periodic scrub is off; an order counts as carried out only after a check has read
//! everything that the log had when the order arrived, and has found no damage. Nothing is stored, so an order starts over
//! after a restart or a move.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_replica::LOGS;
use felix_runtime::clock::Tick;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;

use super::{Scrub, Turn, Work};
use crate::env::Env;
use crate::host::Hosts;
use crate::host::compaction::time_for;
use crate::host::replicas::ReplicaLog;
use crate::store::LogAt;

/// A check reads as fast as copies within the broker may, but at least this much.
const BYTES_PER_SEC_MIN: u64 = 64 << 20;
/// How often an order looks at a log that is being repaired, or has uncommitted records.
const WAIT: Duration = Duration::from_millis(100);
/// The pause after a check that has not satisfied its order.
const RETRY: Duration = Duration::from_millis(500);

/// The logs of one volume that need a check.
#[derive(Default)]
pub(super) struct Checks {
    /// Includes the log whose check is running.
    needs: BTreeMap<LogAt, Need>,
    /// The others, by when they may start.
    queue: BTreeSet<(Tick, LogAt)>,
    running: Option<Running>,
}

#[derive(Clone, Copy, Default)]
struct Need {
    /// Damage was found, and there may be more.
    is_suspect: bool,
    order: Option<Order>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Order {
    number: u64,
    /// The end of the log when the order arrived.
    end: Offset,
}

#[derive(Clone, Copy)]
struct Running {
    turn: Turn,
    /// The order that it satisfies if it finds the log sound.
    order: Option<Order>,
    /// When the next step may start, or when the step in flight started.
    due: Tick,
    bytes_per_sec: u64,
}

impl Checks {
    pub fn due(&self) -> Option<Tick> {
        self.running.map(|running| running.due).or(self.queue.first().map(|(due, _)| *due))
    }

    pub fn turn(&mut self) -> Option<&mut Turn> {
        self.running.as_mut().map(|running| &mut running.turn)
    }

    /// Delays the next step after one that has read `bytes`.
    pub fn charge(&mut self, bytes: u64) {
        if let Some(running) = &mut self.running {
            running.due += time_for(bytes, running.bytes_per_sec);
        }
    }
}

impl Scrub {
    /// Searches the rest of a log in which damage has just been found.
    pub fn check_after_damage(&mut self, at: LogAt, now: Tick) {
        self.need(at, now).is_suspect = true;
    }

    /// Whether that search has yet to end.
    pub fn suspects(&self, at: LogAt) -> bool {
        self.passes[usize::from(at.volume)].checks.needs.get(&at).is_some_and(|need| need.is_suspect)
    }

    fn need(&mut self, at: LogAt, now: Tick) -> &mut Need {
        let Checks { needs, queue, .. } = &mut self.passes[usize::from(at.volume)].checks;
        needs.entry(at).or_insert_with(|| {
            queue.insert((now, at));
            self.due = Some(now);
            Need::default()
        })
    }
}

impl Hosts {
    /// Queues the logs of a replica that its order to verify them has not covered yet.
    pub(in crate::host) fn verify_replica(&mut self, slot: usize, env: &Env) -> Option<()> {
        let replica = &self.replicas.all[slot];
        let (number, logs) = (replica.route.verification, replica.files.as_ref()?.logs);
        let ends = replica.protocol.as_ref()?.ends();
        for log in (0..LOGS).filter(|log| replica.tracked.verified[*log] != number) {
            self.scrub_target(logs[log])?;
            let order = &mut self.scrub.need(logs[log], env.now).order;
            order.take_if(|old| old.number != number);
            order.get_or_insert(Order { number, end: ends[log] });
        }
        Some(())
    }

    /// Starts, continues or ends the check that is due on a volume.
    pub(super) fn run_check(&mut self, volume: usize, env: &Env) {
        let Some(Running { mut turn, order, .. }) = self.scrub.passes[volume].checks.running.take() else {
            self.begin_check(volume, env);
            return;
        };
        let Some(target) = self.scrub_target(turn.at) else { return self.forget_check(turn.at) };
        if !turn.narrow(&target) || order.is_some() && planted::is(Defect::VerifiedUnread) {
            let is_sound = !turn.is_incomplete && turn.damaged.is_none();
            return self.end_check(turn.at, order.filter(|_| is_sound), env);
        }
        let bytes_per_sec = match self.copy_bytes_per_sec() {
            0 => u64::MAX,
            rate => rate.max(BYTES_PER_SEC_MIN),
        };
        let pass = &mut self.scrub.passes[volume];
        pass.checks.running = Some(Running { turn, order, due: env.now, bytes_per_sec });
        if let Some(store) = &mut self.shared.store {
            pass.in_flight = Some(Work::Check);
            turn.start_step(&target, bytes_per_sec, store);
        }
    }

    fn begin_check(&mut self, volume: usize, env: &Env) -> Option<()> {
        let checks = &mut self.scrub.passes[volume].checks;
        let (_, at) = checks.queue.pop_first()?;
        let need = *checks.needs.get(&at)?;
        let Some(target) = self.scrub_target(at) else {
            self.forget_check(at);
            return None;
        };
        // A replica that has just started does not know yet how much of its log is committed.
        let end_of = |&ReplicaLog { slot, log }: &ReplicaLog| {
            Some(self.replicas.all[slot].protocol.as_ref()?.ends()[log])
        };
        let end = self.replicas.by_log.get(&at).and_then(end_of).unwrap_or(target.end);
        let is_ready = |order: &Order| target.end >= order.end.min(end) && !self.repairs.has_damage(at);
        let is_wanted = need.order.is_some_and(|order| self.is_ordered(at, order));
        let (order, checks) = (need.order.filter(is_ready), &mut self.scrub.passes[volume].checks);
        if order.is_some() || need.is_suspect {
            let turn = Turn::new(at, target.start, target.end, None);
            checks.running = Some(Running { turn, order, due: env.now, bytes_per_sec: BYTES_PER_SEC_MIN });
        } else if is_wanted {
            checks.queue.insert((env.now + WAIT, at));
        } else {
            self.forget_check(at);
        }
        Some(())
    }

    /// `satisfied` is the order for which the check has found the log sound.
    fn end_check(&mut self, at: LogAt, satisfied: Option<Order>, env: &Env) {
        let order =
            self.scrub.passes[usize::from(at.volume)].checks.needs.get(&at).and_then(|need| need.order);
        self.forget_check(at);
        if let Some(order) = order.filter(|order| Some(*order) != satisfied && self.is_ordered(at, *order)) {
            let checks = &mut self.scrub.passes[usize::from(at.volume)].checks;
            checks.needs.insert(at, Need { is_suspect: false, order: Some(order) });
            checks.queue.insert((env.now + RETRY, at));
        } else if let Some((order, &ReplicaLog { slot, log })) = satisfied.zip(self.replicas.by_log.get(&at))
        {
            let tracked = &mut self.replicas.all[slot].tracked;
            // The control plane is waiting, so the report is due at once.
            (tracked.verified[log], tracked.reported) = (order.number, None);
        }
    }

    fn is_ordered(&self, at: LogAt, order: Order) -> bool {
        self.replicas.owner(at).is_some_and(|replica| replica.route.verification == order.number)
    }

    fn forget_check(&mut self, at: LogAt) {
        self.scrub.passes[usize::from(at.volume)].checks.needs.remove(&at);
        self.update_repairing(at);
    }
}
