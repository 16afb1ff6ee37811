//! Deadlines and periodic work of the hosts: timeouts, retention and gauges. Scope: part of [`Hosts`].

use std::time::Duration;

use felix_logstore::engine::Engine;
use felix_logstore::log::Log;

use super::{Host, Hosts, Machine, dedup, memory};
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::ShardId;
use crate::logs::commit::committed_in;
use crate::maintenance::Event;
use crate::projection::group::Notice;
use crate::shard::group::GroupShard;
use crate::shard::log::Timeouts;

/// How often log statistics are added up, which visits every log.
const METRICS_EVERY: Duration = Duration::from_millis(250);
/// Retention also runs once a core has written this much, so that old segments are reused one by one. A whole interval's
/// worth would overflow the pool, and writes to new files are slower.
const RETAIN_EVERY_BYTES: u64 = 128 << 20;

/// A sweep visits every shard, so an idle core with many shards sweeps less often.
const IDLE_PAUSE_PER_SHARD: Duration = Duration::from_micros(250);
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(1);
/// An idle core's statistics change little, so it adds them up only once in this many pauses.
const IDLE_METRICS_PAUSES: u32 = 4;

impl Hosts {
    /// Seeds the lease numbers from the clock. Only the first call has an effect.
    pub(crate) fn seed_leases(&mut self, env: &Env) {
        self.members.begin(env.now, env.steady_ms);
    }

    /// Expires the claims, delays, polls and memberships that are due.
    pub(super) fn run_timers(&mut self, env: &Env) {
        if self.shared.groups_due.take_if(|due| *due <= env.now).is_some() {
            for groups in self.all.values_mut().filter_map(Host::groups) {
                self.shared.groups(groups, env, GroupShard::handle_deadline);
            }
        }
        if self.members.next_deadline().is_some_and(|due| due <= env.now) {
            self.with_members(|members, out| members.tick(env.now, out));
        }
    }

    /// Does the work that needs no exact deadline.
    pub fn sweep(&mut self, env: &Env) {
        if !self.shared.active && env.now < self.next_idle_sweep {
            return;
        }
        self.repeats.has_run |= self.shared.active;
        let shards = u32::try_from(self.all.len() + self.replicas.count()).unwrap_or(u32::MAX);
        let pause = IDLE_PAUSE_MAX.min(IDLE_PAUSE_PER_SHARD * shards);
        let metrics_every = if self.shared.active { Duration::ZERO } else { pause * IDLE_METRICS_PAUSES };
        self.sweep_machines(env);
        memory::bound_state(&mut self.all, env);
        self.tenancy.short_of_ids = dedup::bound_ids(&mut self.all, &mut self.replicas, env);
        dedup::bound_producers(&mut self.all, env);
        self.shared.bound_caches(&mut self.all, env);
        self.tenancy.bound(&mut self.all, &self.replicas, self.shared.logs.as_mut(), env);
        self.sweep_logs(metrics_every.max(METRICS_EVERY), env);
        for host in self.all.values_mut().filter(|host| host.tiered.is_some()) {
            host.tend_tier(&self.replicas, &mut self.shared, env);
        }
        self.maintain(Event::Sweep, env);
        self.next_idle_sweep = env.now + pause;
        self.shared.active = false;
        if cfg!(debug_assertions) {
            self.check_invariants();
        }
    }

    /// Panics if the core's totals or its links to replicas disagree with its hosts. It visits every shard.
    fn check_invariants(&self) {
        let (mut streams, mut caches) = (0, 0);
        for (id, host) in &self.all {
            assert_eq!(*id, host.id, "a host is found by its id");
            streams += usize::from(matches!(host.machine, Machine::Stream { .. }));
            caches += usize::from(matches!(host.machine, Machine::Cache(_)));
            assert!(
                host.replica.is_none_or(|slot| self.replicas.get(slot).is_serving()),
                "a host's replica exists, and knows that it serves"
            );
        }
        assert_eq!(self.shared.streams, streams, "every open stream is counted once");
        assert_eq!(self.shared.caches, caches, "every open cache is counted once");
        self.replicas.check_invariants();
    }

    fn sweep_machines(&mut self, env: &Env) {
        let timeouts =
            Timeouts { room: env.limits.publish_queue_wait, commit: env.limits.publish_confirm_wait };
        let (mut group_count, mut polls, mut unread) = (0, 0, 0);
        for host in self.all.values_mut() {
            // It may open the groups, which must not take a state batch for a record.
            if !host.stream().is_some_and(|shard| shard.is_finding_tail()) {
                host.keep_ids(&mut self.shared, env);
            }
            match &mut host.machine {
                Machine::Stream { records, groups } => {
                    records.handle_timeout(timeouts, &mut self.shared.cx(env));
                    let window = || Duration::from_millis(env.routes.cluster.dedup_window_ms(host.id.stream));
                    records.expire_older_ids(window, env.now);
                    if records.is_trimming() {
                        let protocol = host.replica.and_then(|slot| self.replicas.get(slot).protocol());
                        let replicated = protocol.map(|protocol| protocol.stored_start(0));
                        records.advance_trims(replicated, timeouts, &mut self.shared.cx(env));
                    }
                    let Some(groups) = groups else { continue };
                    self.shared.groups(groups, env, |groups, cx| {
                        groups.handle_timeout(timeouts, records.records_end(), cx)
                    });
                    for (group, notice) in groups.take_notices() {
                        let trimmed = records.starts_at_trim(&self.shared.cx(env));
                        report_notice(env, host.id, &group, notice, trimmed);
                    }
                    group_count += groups.counts().0;
                    polls += groups.counts().1;
                    unread += u64::from(groups.is_unread());
                }
                Machine::Cache(cache) => {
                    self.shared.cache(cache, env, |cache, cx| cache.handle_timeout(timeouts, cx));
                    unread += u64::from(cache.is_unread());
                }
                Machine::Closed => {}
            }
        }
        let (rosters, members) = self.members.counts();
        env.counters.set(Counter::Groups, group_count as u64);
        env.counters.set(Counter::GroupPolls, polls as u64);
        env.counters.set(Counter::GroupRosters, rosters as u64);
        env.counters.set(Counter::GroupMembers, members as u64);
        env.counters.set(Counter::ShardsUnread, unread);
    }

    fn sweep_logs(&mut self, metrics_every: Duration, env: &Env) {
        let Some(logs) = &mut self.shared.logs else { return };
        let metrics_due = self.metrics_at.is_none_or(|at| env.now >= at + metrics_every);
        let written: u64 =
            logs.engines().map(Engine::counts).map(|counts| counts.direct_bytes + counts.spilled_bytes).sum();
        let is_time = env.now >= self.next_retention;
        let check_all = is_time || written - self.retained_at_bytes >= RETAIN_EVERY_BYTES;
        if is_time {
            self.next_retention = env.now + logs.settings().retain_every;
            self.shared.retention_ms = env.steady_ms;
        }
        if check_all {
            self.retained_at_bytes = written;
        } else if !metrics_due {
            return;
        }
        // A busy log can outgrow its size limit many times over between two retention checks.
        let due = |log: &Log| {
            check_all || log.config().retention.bytes.is_some_and(|limit| log.disk_bytes() / 2 > limit)
        };
        for shard in self.all.values_mut().filter_map(Host::stream) {
            let Some((at, log)) = shard.log().and_then(|at| Some((at, logs.log(at)?))) else { continue };
            if !due(log) && !shard.has_delayed_start(logs) && !shard.is_keeping_state(logs) {
                continue;
            }
            let exempt_bytes = shard.exempt_bytes();
            let start_below =
                |limit| logs.retention_start(at, &env.timeline, env.steady_ms, limit, exempt_bytes);
            let mut wanted =
                start_below(if log.is_replicated() { shard.end() } else { committed_in(log).end });
            // The commit state of a tiered shard needs only its history.
            if logs.history(at).is_none() {
                wanted = wanted
                    .map(|start| shard.state_kept_below(start, logs))
                    .filter(|start| *start > log.start());
            }
            let start = wanted.and_then(|wanted| match shard.removable_end(wanted, env.now) {
                limit if limit < wanted => start_below(limit),
                _ => Some(wanted),
            });
            if let Some(start) = start {
                logs.move_start(at, start);
            }
        }
        if metrics_due {
            self.metrics_at = Some(env.now);
            self.opening.append(&mut self.retrying);
            logs.set_metrics(&env.counters);
        }
    }
}

/// Logs and counts a loss, a rewind or an expiry. A loss to a trim was intended, so it is not counted.
fn report_notice(env: &Env, id: ShardId, group: &str, notice: Notice, trimmed: bool) {
    let Notice { lost, rewind, lacks_keys, expired } = notice;
    let Some(name) = env.routes.route(id.stream).map(|route| &route.name) else { return };
    let (stream, shard) = (format!("{}/{}/{}", name.tenant, name.namespace, name.stream), id.shard.get());
    let (records, dead_letters) = (lost.records, lost.dead_letters);
    if !lost.is_empty() && trimmed {
        tracing::info!(
            stream,
            shard,
            group,
            records,
            dead_letters,
            "a trim removed records that a group had not finished"
        );
    } else if !lost.is_empty() {
        env.counters.add(Counter::GroupRecordsLost, records);
        env.counters.add(Counter::GroupDeadLettersLost, dead_letters);
        tracing::warn!(
            stream,
            shard,
            group,
            records,
            dead_letters,
            "retention removed records that a group had not finished; raise the limit with `felix stream set`"
        );
    }
    if expired {
        env.counters.add(Counter::GroupsExpired, 1);
        tracing::info!(stream, shard, group, "deleted a group that was unused for group_expiry_seconds");
    }
    if lacks_keys {
        tracing::warn!(
            stream,
            shard,
            group,
            "an ordered group is reading records without stored keys, which have no order"
        );
    }
    if let Some(rewind) = rewind {
        env.counters.add(Counter::GroupRewinds, 1);
        tracing::warn!(
            stream,
            shard,
            group,
            from = rewind.from,
            to = rewind.to,
            "a group was past the end of the log and was moved back; the log was restored or lost records"
        );
    }
}
