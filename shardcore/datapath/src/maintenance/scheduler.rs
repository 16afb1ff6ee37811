//! Passes events to the background jobs, and polls them when one is due. Scope: one [`Scheduler`] per core.
//! Invariants: a turn in which no job is due costs one comparison; a completion reaches only the job that started it;
//! every lease belongs to a job.

use std::collections::{BTreeMap, BTreeSet};

use felix_control::storage::ScrubProgress;
use felix_logstore::engine::ScrubMark;
use felix_logstore::id::ShardKey;
use felix_runtime::clock::Tick;

use super::job::{Commons, Job, JobCx};
use super::scrub::Scrub;
use super::segment_repair::SegmentRepair;
use super::snapshots::Snapshots;
use super::state_compaction::StateCompaction;
use super::stream_compaction::StreamCompaction;
use super::volume_move::VolumeMoves;
use super::{Event, Output, Shards};
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::ShardId;
use crate::logs::{LogAt, Logs, PageReader};

/// The background jobs of one core.
#[derive(Default)]
pub(crate) struct Scheduler {
    jobs: Jobs,
    commons: Commons,
    /// The earliest timeout of any job.
    timeout: Option<Tick>,
    /// The same, or the start of time while a job must be polled in every turn.
    poll_at: Option<Tick>,
    is_closing: bool,
}

#[derive(Default)]
struct Jobs {
    repair: SegmentRepair,
    scrub: Scrub,
    states: StateCompaction,
    snapshots: Snapshots,
    streams: StreamCompaction,
    moves: VolumeMoves,
}

impl Jobs {
    /// Moves come last, so that they get a log in the turn in which it is released.
    fn all(&mut self) -> [&mut dyn Job; 6] {
        let Jobs { repair, scrub, states, snapshots, streams, moves } = self;
        [repair, scrub, states, snapshots, streams, moves]
    }

    fn running(&mut self, is_closing: bool) -> impl Iterator<Item = &mut dyn Job> {
        self.all().into_iter().filter(move |job| !is_closing || job.runs_while_closing())
    }
}

impl Scheduler {
    /// Call it once the log engines are open, before the first event.
    pub(crate) fn open(&mut self, logs: &Logs, now: Tick) {
        self.jobs.scrub = Scrub::new(logs, now);
        self.reschedule();
    }

    /// Whether this turn must pass it [`Event::Timeout`].
    #[inline]
    pub(crate) fn is_due(&self, now: Tick) -> bool {
        self.poll_at.is_some_and(|at| at <= now)
    }

    /// When a turn is due if nothing arrives.
    pub(crate) fn next_timeout(&self) -> Option<Tick> {
        self.timeout
    }

    /// Whether a job has requested this page.
    pub(crate) fn is_reader(reader: PageReader) -> bool {
        matches!(reader, PageReader::Scrub { .. } | PageReader::Rewrite(_) | PageReader::Cleaner { .. })
    }

    /// Takes an event. Call `poll_output` afterwards.
    pub(crate) fn handle(&mut self, event: Event<'_>, logs: &mut Logs, shards: &mut dyn Shards, env: &Env) {
        let (jobs, cx) = (&mut self.jobs, &mut JobCx { logs, shards, env, commons: &mut self.commons });
        match event {
            Event::Timeout => jobs.running(self.is_closing).for_each(|job| job.poll(cx)),
            Event::Sweep => jobs.running(self.is_closing).for_each(|job| job.sweep(cx)),
            Event::Measure => {
                jobs.scrub.handle_measure(cx);
                cx.commons.leases.forget_absent(|key| cx.logs.volume_of(key).is_some());
            }
            Event::Page { reader, read } => match reader {
                PageReader::Scrub { volume } => jobs.scrub.handle_page(volume, read),
                PageReader::Rewrite(at) => jobs.repair.handle_page(at, read.unwrap_or_default(), env.now),
                PageReader::Cleaner { volume } => jobs.streams.handle_page(volume, read, cx),
                _ => unreachable!("no job reads as {reader:?}"),
            },
            Event::Verified { at, verified } => jobs.scrub.handle_verified(at, verified, cx),
            Event::Rewritten { at, result } => match jobs.repair.is_copying(at) {
                true => jobs.repair.handle_rewritten(at, result, cx),
                false => jobs.streams.handle_rewritten(at.volume, result, cx),
            },
            Event::Transferred { key, result } => jobs.moves.handle_step(key, result, env.now),
            Event::Suspect(at) => jobs.scrub.handle_suspect(at, cx),
            Event::Damaged(damage) => {
                if !cx.commons.damaged.contains(&damage.at) {
                    jobs.scrub.handle_suspect(damage.at, cx);
                }
                jobs.repair.handle_damage(damage, cx);
            }
            Event::GapServed(at) => jobs.repair.handle_gap(at),
            Event::VerificationOrdered(at) => jobs.scrub.handle_order(at, cx),
            Event::CompactionNeeded { shard, end } => jobs.streams.handle_need(shard, end),
            Event::LongLogs(logs) => {
                jobs.states.handle_long_logs(logs, env.now);
                env.counters
                    .set(Counter::LogsCompacting, (jobs.states.backlog() + jobs.streams.backlog()) as u64);
            }
            Event::StateCompacted(step, metrics) => jobs.states.handle_step(step, metrics, cx),
            Event::StateCopied(metrics) => jobs.states.handle_copied(metrics, env),
            Event::Transfer(key, order) => jobs.moves.handle_order(key, order, cx),
            Event::Released(key, grant) => jobs.moves.handle_released(key, grant, cx),
        }
        self.reschedule();
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.commons.outputs.pop_front()
    }

    /// Stops most jobs and starts the last snapshots, because the logs are about to close.
    pub(crate) fn close(&mut self, logs: &mut Logs, shards: &mut dyn Shards) {
        self.is_closing = true;
        self.jobs.snapshots.handle_closing(logs, shards);
        self.reschedule();
    }

    /// Ends compaction for good.
    pub(crate) fn stop_compaction(&mut self) {
        self.commons.is_compaction_stopped = true;
    }

    /// Whether a log must stay on this core for now.
    pub(crate) fn pins(&self, at: LogAt) -> bool {
        self.jobs.repair.is_copying(at)
    }

    /// The scrub's progress on a volume, as of [`Event::Measure`].
    pub(crate) fn scrub_progress(&self, volume: usize) -> Option<ScrubProgress> {
        self.jobs.scrub.progress(volume)
    }

    /// The scrub's marks that the admin thread does not have yet.
    pub(crate) fn take_scrub_marks(&mut self) -> BTreeMap<ShardKey, ScrubMark> {
        self.jobs.scrub.take_marks()
    }

    /// The logs whose compaction keeps failing.
    pub(crate) fn uncompacted_logs(&self, now: Tick) -> BTreeSet<LogAt> {
        self.jobs.streams.failing(now)
    }

    /// The backlog of a shard's log, if compaction does not keep up with it, and otherwise 0.
    pub(crate) fn uncompacted_bytes(&self, shard: ShardId) -> u64 {
        self.jobs.streams.behind_bytes(shard)
    }

    fn reschedule(&mut self) {
        self.timeout = self.jobs.running(self.is_closing).filter_map(|job| job.next_timeout()).min();
        let is_polling = self.jobs.running(self.is_closing).any(|job| job.is_polling());
        self.poll_at = if is_polling { Some(Tick::ZERO) } else { self.timeout };
        debug_assert_eq!(
            self.jobs.all().iter().map(|job| job.lease_count()).sum::<usize>(),
            self.commons.leases.count(),
            "every lease belongs to a job"
        );
    }
}
