//! Runs the passes over the logs of compacted streams. Scope: one [`Cleaner`] per core.
//! Invariants: every replica compacts its own log. Logs take turns, one pass at a time, except that a stalled volume holds up
//! no other. A pass has one read or write in flight, and ends only between two of them.
//! Not here: what a pass does (`projection::compact`), the logs of caches and groups (`compaction`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use felix_logstore::engine::{RewriteError, RewriteStep};
use felix_logstore::record::Batch;
use felix_runtime::clock::Tick;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;

use super::commit::{committed_by, committed_in};
use super::compaction::time_for;
use super::{Hosts, Machine};
use crate::cluster::Phase;
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::ShardId;
use crate::logging::log;
use crate::projection::compact::{Due, Pass, Plan, Rules, Schedule, Standing, Step, Surveyed};
use crate::shard::mail::PageLoss;
use crate::store::{LogAt, PageFor, PageReader};

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// The core's clients wait while a page is filtered, which takes time for each record. So a page is sized for this many.
const PAGE_RECORDS: u64 = 200;
const PAGE_BYTES_MIN: u64 = 16 << 10;
const PAGE_BYTES_MAX: u64 = 128 << 10;
/// A pass that has waited this long for its volume lets another start.
const STALLED_AFTER: Duration = Duration::from_secs(10);
/// The pause after a failure. It doubles with each further one, up to six times.
const RETRY_FIRST: Duration = Duration::from_secs(1);
/// Health reports this many failures in a row, until a pass succeeds or no retry has failed for a while.
const REPORTED_FAILURES: u32 = 3;
const REPORTED_FOR: Duration = Duration::from_secs(300);
/// A pass over this many bytes runs at four times the configured rate.
const HURRY_BYTES: u64 = 4 << 30;

#[derive(Default)]
pub(super) struct Cleaner {
    logs: BTreeMap<ShardId, Watched>,
    /// By volume.
    passes: BTreeMap<u16, Running>,
    /// The shard whose pass started last.
    last: Option<ShardId>,
    next_look: Tick,
}

struct Watched {
    at: LogAt,
    rules: Rules,
    schedule: Schedule,
    plan: Option<Plan>,
    /// From its last pass.
    surveyed: Option<Surveyed>,
    failures: u32,
    retry_at: Tick,
}

struct Running {
    shard: ShardId,
    at: LogAt,
    rules: Rules,
    /// `None` once it only cleans up.
    pass: Option<Pass>,
    bytes_per_sec: u64,
    page_bytes: u64,
    /// When the next step is due, or since when one has been in flight.
    time: Tick,
    in_flight: bool,
}

/// A local log of a compacted stream.
struct Candidate {
    at: LogAt,
    rules: Rules,
    /// The slot of its replica.
    replica: Option<usize>,
    is_tiered: bool,
}

impl Cleaner {
    pub fn due(&self) -> Option<Tick> {
        self.passes.values().filter(|own| !own.in_flight).map(|own| own.time).min()
    }

    pub fn is_idle(&self) -> bool {
        self.passes.is_empty()
    }

    pub fn is_compacting(&self, at: LogAt) -> bool {
        self.passes.get(&at.volume).is_some_and(|running| running.at == at)
    }

    /// Has a shard's log compacted up to `end` soon, so that a member which is that far can be repaired from it.
    pub fn require(&mut self, shard: ShardId, end: Offset) {
        self.logs.entry(shard).and_modify(|log| log.schedule.require(end));
    }

    /// Withdraws the plan for a shard's next pass.
    pub fn postpone(&mut self, shard: ShardId) {
        self.logs.entry(shard).and_modify(|log| log.plan = None);
    }

    /// The logs whose passes keep failing.
    pub fn failing(&self, now: Tick) -> BTreeSet<LogAt> {
        let fails = |log: &&Watched| log.failures >= REPORTED_FAILURES && now < log.retry_at + REPORTED_FOR;
        self.logs.values().filter(fails).map(|log| log.at).collect()
    }

    /// The logs that need a pass or are in one.
    pub fn backlog(&self) -> usize {
        self.logs.values().filter(|log| log.plan.is_some()).count()
    }

    /// The backlog of a shard's log, if compaction does not keep up with it, and otherwise 0.
    pub fn behind_bytes(&self, shard: ShardId) -> u64 {
        let behind = self.logs.get(&shard).filter(|log| log.schedule.is_behind());
        behind.map_or(0, |log| log.schedule.backlog_bytes())
    }
}

impl Hosts {
    /// Updates which logs need a pass, and what their replicas tell each other.
    pub(super) fn find_streams_to_compact(&mut self, env: &Env) {
        let is_unused = env.routes.cluster.topics.is_empty() && self.cleaner.logs.is_empty();
        if is_unused || env.now < self.cleaner.next_look {
            return;
        }
        self.cleaner.next_look = env.now + LOOK_EVERY;
        let replicas = self.replicas.all.iter().map(|(_, replica)| replica.id);
        let shards =
            Vec::from_iter(self.all.values().filter(|own| !own.replicated).map(|own| own.id).chain(replicas));
        let mut before = std::mem::take(&mut self.cleaner.logs);
        for shard in shards {
            let Some(candidate @ Candidate { at, rules, .. }) = self.candidate(shard, env) else { continue };
            let mut watched = before.remove(&shard).filter(|own| own.at == at).unwrap_or_else(|| Watched {
                at,
                rules,
                schedule: Schedule::default(),
                plan: None,
                surveyed: None,
                failures: 0,
                retry_at: env.now,
            });
            (watched.rules, watched.plan) = (rules, self.plan_pass(&candidate, &mut watched.schedule, env));
            self.cleaner.logs.insert(shard, watched);
        }
        let backlog_bytes = self.cleaner.logs.values().map(|log| log.schedule.backlog_bytes()).sum();
        env.counters.set(Counter::LogCompactionBacklogBytes, backlog_bytes);
        self.start_pass(env);
    }

    /// Takes the steps that are due.
    pub(super) fn run_cleaner(&mut self, env: &Env) {
        let is_due =
            |(volume, own): (&u16, &Running)| (!own.in_flight && own.time <= env.now).then_some(*volume);
        if let Some(volume) = self.cleaner.passes.iter().find_map(is_due)
            && self.advance_pass(volume, env).is_none()
        {
            self.end_pass(volume, env);
        }
    }

    pub(super) fn cleaner_page(&mut self, volume: u16, read: Result<&[Batch], &PageLoss>, env: &Env) {
        let Some(running) = self.cleaner.passes.get_mut(&volume) else { return };
        running.in_flight = false;
        match read {
            Ok(batches @ [_, ..]) => {
                running.pass.iter_mut().for_each(|pass| pass.take_page(batches));
                let bytes = batches.iter().map(|batch| batch.bytes().len() as u64).sum();
                running.time += time_for(bytes, running.bytes_per_sec);
                let records: u64 = batches.iter().map(|batch| u64::from(batch.head().record_count())).sum();
                running.page_bytes =
                    (bytes * PAGE_RECORDS / records.max(1)).clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX);
            }
            Err(PageLoss::TooOld(_)) => {}
            Ok([]) => self.fail_pass(volume, None, env),
            Err(_) => self.fail_pass(volume, Some(&"its log cannot be read"), env),
        }
    }

    pub(super) fn cleaner_wrote(&mut self, volume: u16, result: Result<(), RewriteError>, env: &Env) {
        let Some(running) = self.cleaner.passes.get_mut(&volume) else { return };
        running.in_flight = false;
        match result {
            _ if running.pass.is_none() => self.end_pass(volume, env),
            Ok(()) => {}
            Err(RewriteError::Outdated) => self.fail_pass(volume, None, env),
            Err(error) => self.fail_pass(volume, Some(&error), env),
        }
    }

    /// The shard's log, unless something forbids compacting it now.
    fn candidate(&self, shard: ShardId, env: &Env) -> Option<Candidate> {
        let (cluster, store) = (&env.routes.cluster, self.store()?);
        let rules = cluster.compaction(shard.stream, store.settings().compact_keys_max)?;
        let (at, replica) = match cluster.replicas.get(&shard) {
            Some(route) => {
                let slot = *self.replicas.by_key.get(&route.logs[0])?;
                let replica = &self.replicas.all[slot];
                let is_sound = !replica.damaged
                    && !replica.tracked.repairing[0]
                    && !matches!(replica.phase()?, Phase::Halted(_));
                (replica.files.as_ref().filter(|_| is_sound)?.logs[0], Some(slot))
            }
            None => match &self.all.get(&shard).filter(|host| !host.replicated)?.machine {
                Machine::Stream { records, .. } => (records.log()?, None),
                _ => return None,
            },
        };
        let log = store.log(at).filter(|log| log.stopped().is_none())?;
        let is_moving = self.frozen.contains(&shard) || self.transfers.contains_key(&log.key());
        let is_tiered = cluster.tiers.contains_key(&shard.stream);
        (!is_moving && self.may_compact()).then_some(Candidate { at, rules, replica, is_tiered })
    }

    fn plan_pass(&mut self, candidate: &Candidate, schedule: &mut Schedule, env: &Env) -> Option<Plan> {
        let Candidate { at, rules, replica, is_tiered } = *candidate;
        let store = self.shared.store.as_mut()?;
        let (log, now_ms) = (store.log(at)?, env.steady_ms);
        let cleaned = log.cleaned().end_at(rules.horizon_ms(now_ms));
        // The store may still have a deleted key's value. Only the leader knows how far it is compacted.
        let stored =
            store.history(at).and_then(|history| history.summary).unwrap_or_default().cleaned.cleaned;
        let limit = if is_tiered { stored.end_at(rules.horizon_ms(now_ms)) } else { Offset(u64::MAX) };
        let mut standing =
            Standing { committed: committed_in(log).end, cleaned_everywhere: cleaned.min(limit), now_ms };
        if let Some(slot) = replica {
            let protocol = self.replicas.all[slot].protocol.as_mut()?;
            if !planted::is(Defect::UncommittedCompacted) {
                standing.committed = committed_by(protocol, 0).end;
            }
            if !planted::is(Defect::TombstonesPurgedAlone) {
                standing.cleaned_everywhere = protocol.cleaned_everywhere();
            }
            if protocol.limit_cleaned(limit) | protocol.set_cleaned(cleaned) {
                self.replicas.wake(slot);
            }
        }
        match schedule.due(log, &rules, standing, &env.timeline) {
            Due::Pass(plan) => return Some(plan),
            Due::Seal(end) => store.roll_below(at, end),
            Due::Nothing => {}
        }
        None
    }

    fn start_pass(&mut self, env: &Env) -> Option<()> {
        let (Cleaner { logs, passes, last, .. }, store) = (&mut self.cleaner, self.shared.store.as_mut()?);
        if !passes.values().all(|own| own.in_flight && env.now >= own.time + STALLED_AFTER) {
            return None;
        }
        let later = logs.range((last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let is_free = |log: &Watched| log.retry_at <= env.now && !passes.contains_key(&log.at.volume);
        let (&shard, &Watched { at, rules, plan, .. }) =
            later.chain(logs.iter()).find(|(_, log)| log.plan.is_some() && is_free(log))?;
        let seed = store.engine(at)?.new_epoch();
        let log = store.log(at)?;
        let bytes_per_sec = store.settings().compact_bytes_per_sec.saturating_mul(match log.disk_bytes() {
            ..HURRY_BYTES => 1,
            _ => 4,
        });
        let pass = Some(Pass::new(log, plan?, seed, logs.get_mut(&shard)?.surveyed.take()));
        passes.insert(
            at.volume,
            Running {
                shard,
                at,
                rules,
                pass,
                bytes_per_sec,
                page_bytes: PAGE_BYTES_MAX,
                time: env.now,
                in_flight: false,
            },
        );
        *last = Some(shard);
        Some(())
    }

    /// Starts a read or a write. Returns `None` if the pass is over.
    fn advance_pass(&mut self, volume: u16, env: &Env) -> Option<()> {
        let Running { shard, at, rules, .. } =
            *self.cleaner.passes.get(&volume).filter(|_| self.may_compact())?;
        let may_continue = self.candidate(shard, env).is_some_and(|now| now.at == at && now.rules == rules);
        let (running, store) = (self.cleaner.passes.get_mut(&volume)?, self.shared.store.as_mut()?);
        (running.in_flight, running.time) = (true, env.now);
        running.pass.take_if(|_| !may_continue);
        let epoch = store.engine(at)?.new_epoch();
        let log = store.log(at)?;
        let step = running.pass.as_mut().map(|pass| pass.step(log, &rules, epoch, env.steady_ms));
        match step.unwrap_or(Step::Rewrite(RewriteStep::Discard)) {
            Step::Read(offsets) => {
                let reader = PageReader::Cleaner { volume };
                store.read(
                    at,
                    PageFor { shard, reader, from: offsets.start, life: 0 },
                    offsets.end,
                    running.page_bytes as usize,
                );
            }
            Step::Rewrite(step) => {
                env.counters.add(Counter::LogCompactedBytes, step.bytes());
                store.rewrite(at, step);
            }
            Step::Postponed => {
                self.cleaner.logs.get_mut(&shard)?.schedule.found_ids();
                return None;
            }
            Step::Done => {
                env.counters.add(Counter::LogCompactionPasses, 1);
                let surveyed = running.pass.take().and_then(Pass::finish);
                self.cleaner.logs.entry(shard).and_modify(|log| (log.failures, log.surveyed) = (0, surveyed));
                // Retention may have overtaken a segment that was half written.
                store.rewrite(at, RewriteStep::Discard);
            }
        }
        Some(())
    }

    fn end_pass(&mut self, volume: u16, env: &Env) {
        if let Some(running) = self.cleaner.passes.remove(&volume) {
            // The next look plans it again.
            self.cleaner.postpone(running.shard);
        }
        self.start_pass(env);
    }

    /// Makes a pass clean up and end. Without a reason, the log has only changed.
    fn fail_pass(&mut self, volume: u16, why: Option<&dyn std::fmt::Display>, env: &Env) {
        let Some(running) = self.cleaner.passes.get_mut(&volume) else { return };
        running.pass = None;
        let Some(watched) = self.cleaner.logs.get_mut(&running.shard) else { return };
        watched.retry_at = env.now + RETRY_FIRST * (1 << watched.failures.min(6));
        if let Some((why, route)) = why.zip(env.routes.route(running.shard.stream)) {
            watched.failures += 1;
            env.counters.add(Counter::LogCompactionFailures, 1);
            let (name, shard) = (&route.name, running.shard.shard.get());
            let stream = format!("{}/{}/{}", name.tenant, name.namespace, name.stream);
            log!(WARN, stream, shard, volume, "compaction failed, and will be retried: {why}");
        }
    }
}
