//! Runs the passes over the logs of compacted streams. Scope: one [`StreamCompaction`] per core.
//! Invariants: every replica compacts its own log. Logs rotate, one pass at a time, except that a stalled volume holds up
//! no other. A pass writes only under the lease of its log, has one read or write in flight, and ends only between two.
//! Not here: what a pass does (`projection::compact`), the logs of caches and groups (`state_compaction`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_logstore::engine::{RewriteError, RewriteStep};
use felix_logstore::record::Batch;
use felix_runtime::clock::Tick;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;

use super::Output;
use super::job::{Job, JobCx};
use super::leases::{Access, LogLease, Status};
use super::pace::{after, backoff, time_for};
use crate::count::counters::Counter;
use crate::id::{LogRole, ShardId};
use crate::logs::commit::committed_in;
use crate::logs::{LogAt, LogView, PageFor, PageLoss, PageReader};
use crate::projection::compact::{Due, Pass, Plan, Rules, Schedule, Standing, Step, Surveyed};

/// How often the logs are checked, and how often a pass checks whether it has got its lease.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// The core's clients wait while a page is filtered, which takes time for each record. So a page is sized for this many.
const PAGE_RECORDS: u64 = 200;
const PAGE_BYTES_MIN: u64 = 16 << 10;
const PAGE_BYTES_MAX: u64 = 128 << 10;
/// A pass that has waited this long for its volume lets another start.
const STALLED_AFTER: Duration = Duration::from_secs(10);
/// The first pause after a failure.
const RETRY_FIRST: Duration = Duration::from_secs(1);
/// Health reports this many failures in a row, until a pass succeeds or no retry has failed for a while.
const REPORTED_FAILURES: u32 = 3;
const REPORTED_FOR: Duration = Duration::from_secs(300);
/// A pass over this many bytes runs at four times the configured rate.
const HURRY_BYTES: u64 = 4 << 30;

#[derive(Default)]
pub(super) struct StreamCompaction {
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
    lease: LogLease,
    state: State,
    bytes_per_sec: u64,
    page_bytes: u64,
    /// When the next step is due, or since when one has been in flight.
    time: Tick,
    in_flight: bool,
}

enum State {
    /// It has not held the lease yet.
    Queued,
    Passing(Box<Pass>),
    /// It removes the segment that it may have half written.
    CleaningUp,
}

/// Whether a pass continues after a step.
#[derive(PartialEq, Eq)]
enum Progress {
    Continues,
    Ended,
}

impl Job for StreamCompaction {
    fn poll(&mut self, cx: &mut JobCx<'_>) {
        // A move should not wait for the pace.
        let is_due = |running: &&mut Running| {
            !running.in_flight
                && (running.time <= cx.env.now || cx.status(&running.lease, running.shard) == Status::Revoked)
        };
        let Some(running) = self.passes.values_mut().find(is_due) else { return };
        let volume = running.at.volume;
        if running.advance(self.logs.get_mut(&running.shard), cx) == Progress::Ended {
            self.end_pass(volume, cx);
        }
    }

    fn next_timeout(&self) -> Option<Tick> {
        self.passes.values().filter(|running| !running.in_flight).map(|running| running.time).min()
    }

    /// Updates which logs need a pass, and what their replicas tell each other.
    fn sweep(&mut self, cx: &mut JobCx<'_>) {
        let is_unused = cx.env.routes.cluster.topics.is_empty() && self.logs.is_empty();
        if is_unused || cx.env.now < self.next_look {
            return;
        }
        self.next_look = cx.env.now + LOOK_EVERY;
        let mut before = std::mem::take(&mut self.logs);
        for at in Vec::from_iter(cx.logs.volumes().flat_map(|volume| cx.logs.on_volume(volume))) {
            let Some((view, rules)) = candidate(at, cx).filter(|(view, _)| !cx.is_moving(view)) else {
                continue;
            };
            let mut watched =
                before.remove(&view.shard).filter(|old| old.at == at).unwrap_or_else(|| Watched {
                    at,
                    rules,
                    schedule: Schedule::default(),
                    plan: None,
                    surveyed: None,
                    failures: 0,
                    retry_at: cx.env.now,
                });
            watched.rules = rules;
            watched.plan = watched.plan_pass(&view, cx);
            self.logs.insert(view.shard, watched);
        }
        let backlog_bytes = self.logs.values().map(|log| log.schedule.backlog_bytes()).sum();
        cx.env.counters.set(Counter::LogCompactionBacklogBytes, backlog_bytes);
        self.start_pass(cx);
    }

    fn lease_count(&self) -> usize {
        self.passes.len()
    }
}

impl StreamCompaction {
    /// Has a shard's log compacted up to `end` soon.
    pub(crate) fn handle_need(&mut self, shard: ShardId, end: Offset) {
        self.logs.entry(shard).and_modify(|log| log.schedule.require(end));
    }

    pub(crate) fn handle_page(&mut self, volume: u16, read: Result<&[Batch], &PageLoss>, cx: &JobCx<'_>) {
        let Some(running) = self.end_step(volume) else { return };
        match read {
            Ok(batches @ [_, ..]) => running.take_page(batches),
            Err(PageLoss::TooOld(_)) => {}
            Ok([]) => self.fail_pass(volume, None, cx),
            Err(_) => self.fail_pass(volume, Some(&"its log cannot be read"), cx),
        }
    }

    pub(crate) fn handle_rewritten(
        &mut self,
        volume: u16,
        result: Result<(), RewriteError>,
        cx: &mut JobCx<'_>,
    ) {
        let Some(running) = self.end_step(volume) else { return };
        match result {
            _ if matches!(running.state, State::CleaningUp) => self.end_pass(volume, cx),
            Ok(()) => {}
            Err(RewriteError::Outdated) => self.fail_pass(volume, None, cx),
            Err(error) => self.fail_pass(volume, Some(&error), cx),
        }
    }

    /// The logs whose passes keep failing.
    pub(crate) fn failing(&self, now: Tick) -> BTreeSet<LogAt> {
        let fails = |log: &&Watched| log.failures >= REPORTED_FAILURES && now < log.retry_at + REPORTED_FOR;
        self.logs.values().filter(fails).map(|log| log.at).collect()
    }

    /// The logs that need a pass or are in one.
    pub(crate) fn backlog(&self) -> usize {
        self.logs.values().filter(|log| log.plan.is_some()).count()
    }

    /// The backlog of a shard's log, if compaction does not keep up with it, and otherwise 0.
    pub(crate) fn behind_bytes(&self, shard: ShardId) -> u64 {
        let behind = self.logs.get(&shard).filter(|log| log.schedule.is_behind());
        behind.map_or(0, |log| log.schedule.backlog_bytes())
    }

    /// The pass whose read or write has completed.
    fn end_step(&mut self, volume: u16) -> Option<&mut Running> {
        debug_assert!(
            self.passes.get(&volume).is_some_and(|running| running.in_flight),
            "a completion reaches the pass that waits for it"
        );
        let running = self.passes.get_mut(&volume)?;
        running.in_flight = false;
        Some(running)
    }

    /// Queues for the next log that has a plan.
    fn start_pass(&mut self, cx: &mut JobCx<'_>) {
        let now = cx.env.now;
        if !self.passes.values().all(|running| running.in_flight && now >= running.time + STALLED_AFTER) {
            return;
        }
        let is_ready = |log: &&Watched| {
            log.plan.is_some() && log.retry_at <= now && !self.passes.contains_key(&log.at.volume)
        };
        let rotation = self.logs.range(after(self.last)).chain(&self.logs).map(|(_, log)| log);
        let free_view =
            |log: &Watched| Some((log.at, log.rules, cx.view(log.at).filter(|view| !cx.is_moving(view))?));
        let Some((at, rules, LogView { shard, key, .. })) = rotation.filter(is_ready).find_map(free_view)
        else {
            return;
        };
        let is_large = cx.logs.log(at).is_some_and(|log| log.disk_bytes() >= HURRY_BYTES);
        let running = Running {
            shard,
            at,
            rules,
            lease: cx.commons.leases.request(key, Access::Compact),
            state: State::Queued,
            bytes_per_sec: cx.compact_bytes_per_sec().saturating_mul(if is_large { 4 } else { 1 }),
            page_bytes: PAGE_BYTES_MAX,
            time: now,
            in_flight: false,
        };
        self.passes.insert(at.volume, running);
        self.last = Some(shard);
    }

    fn end_pass(&mut self, volume: u16, cx: &mut JobCx<'_>) {
        if let Some(running) = self.passes.remove(&volume) {
            assert!(!running.in_flight, "a pass keeps its lease until its last step has completed");
            cx.commons.leases.release(running.lease);
            // The next look plans it again.
            self.logs.entry(running.shard).and_modify(|log| log.plan = None);
        }
        self.start_pass(cx);
    }

    /// Makes a pass clean up and end. Without a reason, the log has only changed.
    fn fail_pass(&mut self, volume: u16, why: Option<&dyn std::fmt::Display>, cx: &JobCx<'_>) {
        let Some(running) = self.passes.get_mut(&volume) else { return };
        running.state = State::CleaningUp;
        let Some(watched) = self.logs.get_mut(&running.shard) else { return };
        watched.retry_at = cx.env.now + backoff(RETRY_FIRST, watched.failures);
        if let Some((why, route)) = why.zip(cx.env.routes.route(running.shard.stream)) {
            watched.failures += 1;
            cx.env.counters.add(Counter::LogCompactionFailures, 1);
            let (name, shard) = (&route.name, running.shard.shard.get());
            let stream = format!("{}/{}/{}", name.tenant, name.namespace, name.stream);
            tracing::warn!(stream, shard, volume, "compaction failed, and will be retried: {why}");
        }
    }
}

impl Watched {
    /// The pass that the log needs now, if any.
    fn plan_pass(&mut self, view: &LogView, cx: &mut JobCx<'_>) -> Option<Plan> {
        let (at, now_ms) = (self.at, cx.env.steady_ms);
        let (log, horizon_ms) = (cx.logs.log(at)?, self.rules.horizon_ms(now_ms));
        let cleaned = log.cleaned().end_at(horizon_ms);
        // The store may still have a deleted key's value. Only the leader knows how far it is compacted.
        let stored =
            cx.logs.history(at).and_then(|history| history.summary).unwrap_or_default().cleaned.cleaned;
        let is_tiered = cx.env.routes.cluster.tiers.contains_key(&view.shard.stream);
        let limit = if is_tiered { stored.end_at(horizon_ms) } else { Offset(u64::MAX) };
        let committed = match planted::is(Defect::UncommittedCompacted) {
            true => committed_in(log).end,
            false => view.committed_end,
        };
        let cleaned_everywhere = match view.replica {
            Some(replica) if !planted::is(Defect::TombstonesPurgedAlone) => replica.cleaned_everywhere,
            _ => cleaned.min(limit),
        };
        let standing = Standing { committed, cleaned_everywhere, now_ms };
        let due = self.schedule.due(log, &self.rules, standing, &cx.env.timeline);
        if let Due::Pass(plan) = &due {
            assert!(
                plan.end <= committed.max(log.cleaned().end()).max(log.start()),
                "only a committed record supersedes another"
            );
            assert!(
                plan.purge_end <= cleaned_everywhere,
                "a tombstone stays while any copy may have its key"
            );
        }
        if view.replica.is_some() {
            cx.emit(Output::Cleaned { at, end: cleaned, limit });
        }
        match due {
            Due::Pass(plan) => return Some(plan),
            Due::Seal(end) => cx.logs.roll_below(at, end),
            Due::Nothing => {}
        }
        None
    }
}

impl Running {
    /// Starts a read or a write, once it has the lease. A log that is moving is not watched.
    fn advance(&mut self, mut watched: Option<&mut Watched>, cx: &mut JobCx<'_>) -> Progress {
        let (at, shard, status) = (self.at, self.shard, cx.status(&self.lease, self.shard));
        let may_continue = status != Status::Revoked
            && candidate(at, cx).is_some_and(|(view, rules)| (view.shard, rules) == (shard, self.rules));
        let Some(engine) = cx.logs.engine(at) else { return Progress::Ended };
        let (seed, epoch) = (engine.new_epoch(), engine.new_epoch());
        let Some(log) = cx.logs.log(at).filter(|_| cx.compact_bytes_per_sec() > 0) else {
            return Progress::Ended;
        };
        match (&self.state, watched.as_deref_mut()) {
            (State::Queued, _) if may_continue && status == Status::Waiting => {
                self.time = cx.env.now + LOOK_EVERY;
                return Progress::Continues;
            }
            (State::Queued, Some(Watched { plan: Some(plan), surveyed, .. })) if may_continue => {
                self.state = State::Passing(Box::new(Pass::new(log, *plan, seed, surveyed.take())));
            }
            (State::Queued, _) => return Progress::Ended,
            _ if !may_continue => self.state = State::CleaningUp,
            _ => {}
        }
        (self.in_flight, self.time) = (true, cx.env.now);
        let step = match &mut self.state {
            State::Passing(pass) => pass.step(log, &self.rules, epoch, cx.env.steady_ms),
            _ => Step::Rewrite(RewriteStep::Discard),
        };
        self.start_step(step, watched, cx)
    }

    fn start_step(&mut self, step: Step, watched: Option<&mut Watched>, cx: &mut JobCx<'_>) -> Progress {
        assert!(cx.commons.leases.is_first(&self.lease), "a pass works only under the lease of its log");
        let (at, shard) = (self.at, self.shard);
        match step {
            Step::Read(offsets) => {
                let reader = PageReader::Cleaner { volume: at.volume };
                let page = PageFor { shard, reader, from: offsets.start, instance: 0 };
                cx.logs.read(at, page, offsets.end, self.page_bytes as usize);
            }
            Step::Rewrite(step) => {
                cx.env.counters.add(Counter::LogCompactedBytes, step.bytes());
                cx.logs.rewrite(at, step);
            }
            Step::Postponed => {
                self.in_flight = false;
                watched.into_iter().for_each(|log| log.schedule.found_ids());
                return Progress::Ended;
            }
            Step::Done => {
                cx.env.counters.add(Counter::LogCompactionPasses, 1);
                if let (State::Passing(pass), Some(log)) =
                    (std::mem::replace(&mut self.state, State::CleaningUp), watched)
                {
                    (log.failures, log.surveyed) = (0, pass.finish());
                }
                // Retention may have overtaken a segment that was half written.
                cx.logs.rewrite(at, RewriteStep::Discard);
            }
        }
        Progress::Continues
    }

    fn take_page(&mut self, batches: &[Batch]) {
        if let State::Passing(pass) = &mut self.state {
            pass.take_page(batches);
        }
        let bytes = batches.iter().map(|batch| batch.bytes().len() as u64).sum();
        self.time += time_for(bytes, self.bytes_per_sec);
        let records: u64 = batches.iter().map(|batch| u64::from(batch.head().record_count())).sum();
        self.page_bytes = (bytes * PAGE_RECORDS / records.max(1)).clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX);
    }
}

/// The view and the rules of a compacted stream's log, unless its state forbids compacting it now.
fn candidate(at: LogAt, cx: &JobCx<'_>) -> Option<(LogView, Rules)> {
    let (cluster, view) = (&cx.env.routes.cluster, cx.view(at).filter(|view| view.role == LogRole::Records)?);
    let rules = cluster.compaction(view.shard.stream, cx.logs.settings().compact_keys_max)?;
    // A replica outlives its route.
    let is_sound = match (view.replica, cluster.replicas.get(&view.shard)) {
        (Some(replica), Some(route)) if route.logs[0] == view.key => {
            !replica.is_damaged && !replica.is_halted && !cx.is_repairing(at)
        }
        (None, None) => true,
        _ => false,
    };
    let is_writable = cx.logs.log(at)?.stopped().is_none();
    (is_sound && is_writable && cx.compact_bytes_per_sec() > 0).then_some((view, rules))
}
