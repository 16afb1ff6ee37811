//! Measures the load of a core's shards. Scope: part of [`Hosts`].
//! Invariants: a request costs a few additions; everything else happens once per measurement.

use std::time::Duration;

use felix_control::storage::{ShardFault, StorageFault, VolumeSample};
use felix_control::{
    CoreLoad, LOAD_GROUPS_MAX, Readiness, ShardCondition, ShardRef, ShardSample, StalledGroup, StreamShard,
    Traffic,
};
use felix_logstore::engine::Histogram;
use felix_logstore::log::Log;
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::{Host, Hosts, Machine, memory};
use crate::admin::logs::VOLUME_MISSING;
use crate::admin_messages::StreamRoute;
use crate::count::load::{CoreSample, ShardWork, Stage, Timings, merge};
use crate::env::Env;
use crate::id::ShardId;
use crate::logs::{Faults, Logs};
use crate::maintenance::Event;
use crate::shard::mail::{FromShard, ShardOutput};

/// Measuring visits every shard, so an idle core with many shards repeats its last samples for a while.
const REPEAT_PER_SHARD: Duration = Duration::from_millis(1);
const REPEAT_MAX: Duration = Duration::from_secs(5);
/// The most shards or groups that a core names for each kind of problem.
const NAMED_MAX: usize = 32;

/// The samples that an idle core repeats.
#[derive(Default)]
pub(super) struct Repeats {
    /// A shard or a replica has run since the last measurement.
    pub has_run: bool,
    /// The number of hosts and replicas at the last measurement.
    count: usize,
    shards: Vec<ShardWork>,
    until: Tick,
}

impl Repeats {
    /// Starts a measurement of `count` hosts and replicas. Returns whether nothing has happened since the last.
    fn is_idle(&mut self, count: usize) -> bool {
        !std::mem::take(&mut self.has_run) & (std::mem::replace(&mut self.count, count) == count)
    }

    fn repeat(&self, is_idle: bool, now: Tick) -> Option<Vec<ShardWork>> {
        (is_idle && now < self.until).then(|| self.shards.clone())
    }

    /// Takes new samples. Only those of an idle interval can be repeated, because their rates are zero.
    fn keep(&mut self, shards: &[ShardWork], is_idle: bool, now: Tick) {
        self.shards = if is_idle { shards.to_vec() } else { Vec::new() };
        self.until = now + REPEAT_MAX.min(REPEAT_PER_SHARD * self.shards.len() as u32);
    }
}

impl Hosts {
    /// The core's timings.
    #[inline]
    pub(crate) fn timings(&mut self) -> &mut Timings {
        &mut self.shared.timings
    }

    /// Counts the bytes that a shard has sent to a reader.
    #[inline]
    pub(crate) fn count_output(&mut self, output: &FromShard) {
        let bytes = match &output.what {
            ShardOutput::Page { page, .. } => {
                page.slots.iter().map(|slot| slot.records.payload_bytes()).sum()
            }
            ShardOutput::Replied { reply, .. } => reply.read_bytes().unwrap_or(0),
            _ => return,
        };
        if let Some(host) = self.all.get_mut(&output.shard) {
            host.work.bytes_out += bytes as u64;
        }
    }

    /// Measures the shards over the `elapsed` time since the last call. The caller fills in the rest of the core's load.
    pub fn measure(&mut self, elapsed: Duration, env: &Env) -> CoreSample {
        self.replicas.reload_standbys(memory::key_bytes(&self.all), env);
        let mut volumes = self.logs_mut().map(|logs| logs.measure_volumes(env.now)).unwrap_or_default();
        self.maintain(Event::Measure, env);
        for (index, volume) in volumes.iter_mut().enumerate() {
            volume.scrub = self.jobs.scrub_progress(index);
        }
        let faults = Faults::new(self.shared.logs.as_ref(), &volumes, self.jobs.uncompacted_logs(env.now));
        let count = self.all.len() + self.replicas.count();
        let is_idle = self.repeats.is_idle(count) && !self.shared.active && faults.is_healthy;
        let (repeated, mut total) = (self.repeats.repeat(is_idle, env.now), Traffic::default());
        let is_repeat = repeated.is_some();
        let shards = repeated.unwrap_or_else(|| {
            let shards = self.measure_shards(elapsed, &volumes, &mut total, env);
            self.repeats.keep(&shards, is_idle, env.now);
            shards
        });
        let load = CoreLoad {
            core: env.core.0,
            shards: shards.len() as u32,
            per_second: per_second(total, elapsed),
            fsync_p99_us: self.collect_disk_timings(),
            full_pools: self.tenancy.exhausted_pools(
                &self.all,
                &self.replicas,
                &self.members,
                self.logs(),
                env,
            ),
            key_bytes_max: env.capacity(env.limits.keys_bytes_max).for_one_tenant(),
            copies: self.replicas.take_copy_sample(elapsed, env.unix_ms),
            lost_ids: self
                .all
                .values()
                .filter(|host| host.has_lost_ids())
                .take(NAMED_MAX)
                .map(Host::name)
                .collect(),
            stalled_groups: self
                .all
                .values()
                .flat_map(|host| host.stalled_groups(env.now))
                .take(NAMED_MAX)
                .collect(),
            ..CoreLoad::default()
        };
        let scrub_marks = self.jobs.take_scrub_marks();
        CoreSample { load, shards, is_repeat, volumes, scrub_marks, timings: self.shared.timings.clone() }
    }

    /// Samples every shard and replica, and adds what they served to `total`.
    fn measure_shards(
        &mut self,
        elapsed: Duration,
        volumes: &[VolumeSample],
        total: &mut Traffic,
        env: &Env,
    ) -> Vec<ShardWork> {
        let faults = Faults::new(self.shared.logs.as_ref(), volumes, self.jobs.uncompacted_logs(env.now));
        let (logs, mut shards) = (self.shared.logs.as_ref(), Vec::new());
        let start_of = |key| logs.and_then(|logs| logs.log_by_key(key)).map_or(0, |log| log.start().0);
        for host in self.all.values_mut() {
            let fault = host.fault(&faults, logs);
            if matches!(host.machine, Machine::Closed) && (host.replicated || fault.is_none()) {
                continue;
            }
            let mut served = std::mem::take(&mut host.work);
            host.stream().into_iter().for_each(|shard| served += std::mem::take(&mut shard.appended));
            *total += served;
            let sample =
                host.describe(new_sample(host.id, &host.route, per_second(served, elapsed), env), logs);
            let volume = host.logs.first().and_then(|key| faults.volume(*key));
            let start = host.logs.first().filter(|_| host.replicated).map_or(0, |key| start_of(*key));
            shards.push(ShardWork {
                id: host.id,
                served,
                sample: ShardSample { fault, volume, start, ..sample },
            });
        }
        for follower in
            self.replicas.measure().filter(|follower| env.routes.cluster.replicas.contains_key(&follower.id))
        {
            let (id, key) = (follower.id, follower.logs[0]);
            let sample = new_sample(id, follower.stream, per_second(follower.work, elapsed), env);
            let sample = ShardSample {
                size_bytes: follower.log_bytes,
                fault: faults.of_logs(&follower.logs),
                volume: faults.volume(key),
                start: start_of(key),
                blocked: logs.is_some_and(|logs| logs.is_copy_blocked(key)),
                condition: ShardCondition { readiness: Some(follower.readiness), ..sample.condition },
                ..sample
            };
            shards.push(ShardWork { id, served: Traffic::default(), sample });
        }
        for work in &mut shards {
            work.sample.condition.uncompacted_bytes = self.jobs.uncompacted_bytes(work.id);
        }
        shards
    }

    /// Copies the engines' histograms, and returns the 99th percentile of the syncs since the last call.
    fn collect_disk_timings(&mut self) -> Option<u64> {
        let [mut sync, mut write] = [Histogram::default(); 2];
        for engine in self.logs()?.engines() {
            merge(&mut sync, &engine.latencies().sync_us);
            merge(&mut write, &engine.latencies().settle_us);
        }
        let timings = &mut self.shared.timings;
        timings.stages[Stage::Write as usize] = write;
        let before = std::mem::replace(&mut timings.sync, sync);
        let buckets = std::array::from_fn(|bucket| sync.buckets[bucket] - before.buckets[bucket]);
        let recent = Histogram { buckets, count: sync.count - before.count, sum: 0 };
        (recent.count > 0).then(|| recent.quantile(0.99))
    }
}

impl Host {
    fn name(&self) -> StreamShard {
        let name = &self.route.name;
        StreamShard {
            stream: format!("{}/{}/{}", name.tenant, name.namespace, name.stream),
            index: self.id.shard.0,
        }
    }

    fn stalled_groups(&self, now: Tick) -> Vec<StalledGroup> {
        let Machine::Stream { groups: Some(groups), .. } = &self.machine else { return Vec::new() };
        let stalls = groups.stalls(now).into_iter().map(|(group, stall)| StalledGroup {
            shard: self.name(),
            group: group.map(str::to_owned),
            cause: stall.cause,
            awaited_shard: stall.awaited_shard,
        });
        stalls.collect()
    }

    /// The worst fault of its machine and logs.
    fn fault(&self, faults: &Faults<'_>, logs: Option<&Logs>) -> Option<ShardFault> {
        // A stream whose other log was refused has no host, so this can only be the log of its groups.
        // A missing volume is reported for the whole broker, and most streams never had such a log on it.
        let refused =
            |key| logs.and_then(|logs| logs.refused.get(key)).is_some_and(|why| **why != *VOLUME_MISSING);
        let broken = match &self.machine {
            _ if self.replicated => None,
            Machine::Cache(cache) => cache.broken().map(|_| StorageFault::Refused),
            Machine::Stream { groups: Some(groups), .. } => groups.broken().map(|_| StorageFault::Damaged),
            _ => self.logs.iter().any(refused).then_some(StorageFault::Damaged),
        };
        let volume = || self.logs.first().and_then(|key| faults.volume(*key));
        let broken = broken.map(|kind| ShardFault { kind, volume: volume() });
        broken.into_iter().chain(faults.of_logs(&self.logs)).min_by_key(|fault| fault.kind)
    }

    /// Adds what its machine holds to a sample.
    fn describe(&self, mut sample: ShardSample, logs: Option<&Logs>) -> ShardSample {
        let log_of = |key| logs?.log_by_key(key);
        let memory_bytes = match &self.machine {
            Machine::Stream { records, groups } => {
                let log = self.logs.first().copied().and_then(log_of);
                sample.stored_bytes = log.map(Log::used_bytes);
                sample.uncompressed_bytes = log.and_then(Log::uncompressed_bytes);
                sample.items = records.count_from(Offset(0), logs);
                (sample.opening, sample.commits) = (self.is_opening(), records.has_commits(logs));
                sample.groups = groups.iter().flat_map(|groups| groups.samples(LOAD_GROUPS_MAX)).collect();
                sample.condition.groups = groups.as_ref().map_or(0, |groups| groups.counts().0);
                records.ring_bytes()
            }
            Machine::Cache(cache) => {
                (sample.items, sample.opening) = (cache.size().0 as u64, cache.is_replaying());
                sample.condition.key_bytes = cache.keys_memory_bytes() as u64;
                sample.condition.readiness = sample.opening.then_some(Readiness::Loading);
                cache.size().1
            }
            Machine::Closed => 0,
        };
        let open = self.logs.iter().copied().filter_map(log_of);
        let size_bytes =
            if self.logs.is_empty() { memory_bytes as u64 } else { open.map(|log| log.disk_bytes()).sum() };
        ShardSample { leader: !matches!(self.machine, Machine::Closed), size_bytes, ..sample }
    }
}

fn new_sample(id: ShardId, route: &StreamRoute, per_second: Traffic, env: &Env) -> ShardSample {
    let shard = ShardRef { incarnation: route.incarnation.0, index: id.shard.0 };
    ShardSample { per_second, ..ShardSample::idle(shard, env.core.0) }
}

fn per_second(work: Traffic, elapsed: Duration) -> Traffic {
    let [requests, records, bytes_in, bytes_out] =
        [work.requests, work.records, work.bytes_in, work.bytes_out]
            .map(|count| (count as f64 / elapsed.as_secs_f64().max(1e-3)).round() as u64);
    Traffic { requests, records, bytes_in, bytes_out }
}

#[cfg(test)]
mod tests {
    use felix_wire::id::ShardIndex;

    use super::*;
    use crate::id::StreamUid;

    /// Measures `count` shards at a second, and returns whether the samples were repeated.
    fn is_repeated(repeats: &mut Repeats, count: usize, second: u64) -> bool {
        let work = ShardWork {
            id: ShardId { stream: StreamUid(1), shard: ShardIndex(0) },
            served: Traffic::default(),
            sample: ShardSample::idle(ShardRef { incarnation: 1, index: 0 }, 0),
        };
        let (is_idle, now) = (repeats.is_idle(count), Tick::ZERO + Duration::from_secs(second));
        let repeated = repeats.repeat(is_idle, now).inspect(|shards| assert_eq!(shards.len(), count));
        if repeated.is_none() {
            repeats.keep(&vec![work; count], is_idle, now);
        }
        repeated.is_some()
    }

    #[test]
    fn only_an_idle_core_with_many_shards_repeats_samples_and_not_for_long() {
        let repeats = &mut Repeats::default();
        assert_eq!([0, 1, 2].map(|second| is_repeated(repeats, 1_000, second)), [false; 3]);
        let many = [3, 4, 5, 8, 9, 10].map(|second| is_repeated(repeats, 8_000, second));
        assert_eq!(many, [false, false, true, true, false, true]);
        repeats.has_run = true;
        assert_eq!([11, 12, 13].map(|second| is_repeated(repeats, 8_000, second)), [false, false, true]);
        assert!(!is_repeated(repeats, 7_999, 14));
    }
}
