//! Collects the cores' measurements, and decides what to send to the control plane. Sans-io.
//! Scope: per process, on the admin thread.
//! Invariants: a report needs a measurement from every core, so a stuck core makes the broker unreachable rather than idle;
//! a shard that is between two cores keeps its last metrics; only changed shards are sent; at most `labels_max` streams
//! have metrics of their own.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use felix_control::storage::{MoveProgress, ScrubProgress, ShardFault, StorageFault, VolumeSample};
use felix_control::{
    Boundary, CopyOrders, CoreLoad, LOAD_REPORT_ITEMS_MAX, LoadAck, LoadReport, RandomId, ShardRef,
    ShardSample, Traffic,
};
use felix_datapath::admin::logs::LogRegistry;
use felix_datapath::admin_messages::{LogUse, Owner, Routes, StreamName};
use felix_datapath::count::load::{CoreSample, ShardWork, Timings, merge};
use felix_datapath::host::tenants::HEADROOM_MAX;
use felix_datapath::id::{Resource, ShardId};
use felix_logstore::id::ShardKey;
use felix_runtime::Tick;
use felix_wire::id::ShardIndex;

use super::storage;

const INTERVAL: Duration = Duration::from_secs(1);

/// What `/metrics` shows.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    pub streams: BTreeMap<(Resource, StreamName), StreamTotal>,
    /// The streams beyond the limit.
    pub overflow: StreamTotal,
    pub timings: Timings,
    pub volumes: Vec<VolumeSample>,
}

/// The shards of a stream or cache that this broker leads.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StreamTotal {
    pub served: Traffic,
    pub size_bytes: u64,
    pub stored_bytes: u64,
    pub uncompressed_bytes: u64,
}

/// Shared by the admin loop and the metrics listener, which run on one thread.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedTotals(Arc<Mutex<Totals>>);

impl SharedTotals {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Totals> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Combines the cores' measurements into load reports and stream metrics.
#[derive(Default)]
pub(crate) struct LoadReporter {
    pub totals: SharedTotals,
    pub probes: storage::DriveProbes,
    process: RandomId,
    labels_max: usize,
    /// The measurement in progress, by core.
    samples: Option<Vec<CoreSample>>,
    /// The shards that have been moving between cores at some time during that measurement.
    moving: BTreeSet<ShardId>,
    measure_at: Tick,
    cores: Vec<CoreLoad>,
    volumes: Vec<VolumeSample>,
    moves: Vec<MoveProgress>,
    boundaries: BTreeMap<ShardId, Boundary>,
    /// The volume of each log that recovery refused.
    refused: BTreeMap<ShardKey, u16>,
    shards: BTreeMap<ShardRef, ShardWork>,
    /// The shards that have changed or gone since they were last sent.
    unsent: BTreeSet<ShardRef>,
    seq: u64,
    due: bool,
    in_flight: bool,
    /// The last `volume_use` had entries.
    was_short: bool,
    use_due: bool,
    /// From the last [`LoadAck`]. They end when the control plane does not respond, which could not lift them.
    refusing: BTreeSet<ShardRef>,
    lagging: BTreeSet<ShardRef>,
    /// The window ends likewise, but a limit stays.
    copies: CopyOrders,
    copies_changed: bool,
}

impl LoadReporter {
    pub(crate) fn new(process: u64, labels_max: usize) -> LoadReporter {
        LoadReporter { process: RandomId(process), labels_max, ..LoadReporter::default() }
    }

    /// Takes the volumes with their ids, and the directories that the broker has started without.
    pub(crate) fn use_volumes<'a>(
        &mut self,
        roots: &[PathBuf],
        ids: impl Iterator<Item = &'a str>,
        skipped: Vec<VolumeSample>,
    ) {
        let usable = roots
            .iter()
            .zip(ids)
            .map(|(root, id)| VolumeSample { id: id.to_owned(), ..storage::sample(root) });
        self.volumes = usable.chain(skipped).collect();
    }

    /// Takes what the cores do not measure. Call it before each measurement.
    pub(crate) fn describe_logs(&mut self, logs: &LogRegistry, moves: Vec<MoveProgress>) {
        for ((volume, count), at) in self.volumes.iter_mut().zip(logs.count_by_volume()).zip(0..) {
            (volume.logs, volume.draining) = (count, logs.draining.contains(&at));
        }
        self.refused.clone_from(logs.unopened());
        self.moves = moves;
    }

    /// The volumes at the last measurement.
    pub(crate) fn volumes(&self) -> &[VolumeSample] {
        &self.volumes
    }

    /// What each core must know about its logs that are running out of space, if there is news.
    pub(crate) fn volume_use(&mut self, routes: &Routes) -> Option<Vec<BTreeMap<ShardKey, LogUse>>> {
        std::mem::take(&mut self.use_due).then_some(())?;
        // Twice the most that a log must leave free, so that the cores know in time.
        let is_short = |at: &u16| {
            let volume = self.volumes.get(usize::from(*at)).filter(|_| routes.tenant_count() > 1);
            volume.is_some_and(|volume| {
                volume.free_bytes.is_some_and(|free| free / (2 + 4 * HEADROOM_MAX) < volume.low_bytes)
            })
        };
        let has_news = self.was_short || !self.lagging.is_empty() || !self.refusing.is_empty();
        if !has_news && !(0..).zip(&self.volumes).any(|(at, _)| is_short(&at)) {
            return None;
        }
        let place = |work: &ShardWork| {
            let volume = work.sample.volume.filter(is_short)?;
            Some((&*routes.route(work.id.stream)?.name.tenant, volume))
        };
        let mut held = BTreeMap::<(&str, u16), u64>::new();
        for work in self.shards.values() {
            place(work)
                .into_iter()
                .for_each(|place| *held.entry(place).or_default() += work.sample.size_bytes);
        }
        let mut cores = vec![BTreeMap::new(); self.cores.len()];
        for (shard, work) in &self.shards {
            let tenant_bytes = place(work).map_or(0, |place| held[&place]);
            let (lags, refuses) = (self.lagging.contains(shard), self.refusing.contains(shard));
            if (tenant_bytes > 0 || lags || refuses)
                && let Some((core, route)) =
                    cores.get_mut(usize::from(work.sample.core)).zip(routes.route(work.id.stream))
            {
                core.insert(routes.log_keys(route, work.id.shard)[0], LogUse { tenant_bytes, lags, refuses });
            }
        }
        let is_short = cores.iter().any(|core| !core.is_empty());
        (std::mem::replace(&mut self.was_short, is_short) || is_short).then_some(cores)
    }

    /// How fast the cores may copy logs, if that has changed.
    pub(crate) fn copy_orders(&mut self) -> Option<CopyOrders> {
        std::mem::take(&mut self.copies_changed).then_some(self.copies)
    }

    /// When the cores are measured next.
    pub(crate) fn next_due(&self) -> Option<Tick> {
        self.samples.is_none().then_some(self.measure_at)
    }

    /// Returns whether to measure the cores now.
    pub(crate) fn start_measuring(&mut self, now: Tick) -> bool {
        let due = self.next_due().is_some_and(|at| at <= now);
        if due {
            (self.samples, self.measure_at) = (Some(Vec::new()), now + INTERVAL);
        }
        due
    }

    /// Notes the shards that are moving between cores. Call it at the start of a measurement and before each `take`.
    pub(crate) fn note_moving(&mut self, shards: impl Iterator<Item = ShardId>) {
        self.moving.extend(shards);
    }

    /// Takes the measurement of one of the `cores` cores.
    pub(crate) fn take(&mut self, sample: CoreSample, cores: u16, routes: &Routes) {
        self.samples.get_or_insert_default().push(sample);
        let Some(mut samples) = self.samples.take_if(|samples| samples.len() == usize::from(cores)) else {
            return;
        };
        samples.sort_by_key(|sample| sample.load.core);
        self.boundaries.retain(|id, _| {
            let growth = routes.route(id.stream).and_then(|route| route.growth.as_ref());
            growth.is_some_and(|growth| growth.needs_boundary(id.shard))
        });
        let is_repeat = self.moving.is_empty() && samples.iter().all(|sample| sample.is_repeat);
        self.keep_moving_shards(&mut samples);
        self.update_volumes(&samples);
        self.mark_dead_drives(&mut samples);
        self.cores = samples.iter().map(|sample| sample.load.clone()).collect();
        self.due = true;
        if is_repeat && !self.volumes.iter().any(|volume| volume.failed) {
            return self.totals.lock().volumes.clone_from(&self.volumes);
        }
        self.add_up(&samples, routes);
        let measured = samples.into_iter().flat_map(|sample| sample.shards);
        let shards = measured.chain(self.without_logs(routes)).map(|work| (work.sample.shard, work));
        let before = std::mem::replace(&mut self.shards, shards.collect());
        let changed = self
            .shards
            .iter()
            .filter(|(shard, work)| before.get(shard).is_none_or(|old| old.sample != work.sample));
        self.unsent.extend(
            changed
                .map(|(shard, _)| shard)
                .chain(before.keys().filter(|shard| !self.shards.contains_key(shard))),
        );
    }

    /// Takes a shard's boundary, and reports it at once, because publishes are waiting for it.
    pub(crate) fn take_boundary(&mut self, shard: ShardId, boundary: Boundary) {
        self.due |= self.boundaries.insert(shard, boundary) != Some(boundary) && !self.cores.is_empty();
    }

    /// The report that is due, if any. It is in flight until `handle_reply`.
    pub(crate) fn next(&mut self) -> Option<LoadReport> {
        if self.in_flight || !self.due {
            return None;
        }
        if self.seq == 0 {
            self.unsent = self.shards.keys().copied().collect();
        }
        let mut report = LoadReport {
            process: self.process,
            seq: self.seq,
            cores: self.cores.clone(),
            volumes: self.volumes.clone(),
            moves: self.moves.clone(),
            boundaries: self.boundaries.values().copied().collect(),
            ..LoadReport::default()
        };
        let mut items = 0;
        while let Some(&shard) = self.unsent.first() {
            let sample = self.shards.get(&shard).map(|work| &work.sample);
            items += 1 + sample.map_or(0, |sample| sample.groups.len());
            match sample {
                _ if items > LOAD_REPORT_ITEMS_MAX => break,
                Some(sample) => report.shards.push(sample.clone()),
                None => report.removed.push(shard),
            }
            self.unsent.pop_first();
        }
        (self.in_flight, self.due) = (true, !self.unsent.is_empty());
        Some(report)
    }

    /// Takes the response, `None` if the call failed. A failed call is repeated with the next measurement.
    pub(crate) fn handle_reply(&mut self, ack: Option<&LoadAck>) {
        (self.in_flight, self.use_due) = (false, true);
        self.refusing = ack.iter().flat_map(|ack| &ack.refuse).copied().collect();
        self.lagging = ack.iter().flat_map(|ack| &ack.lag).copied().collect();
        let copies = ack.map_or(CopyOrders { window_percent: None, ..self.copies }, |ack| ack.copies);
        self.copies_changed |= std::mem::replace(&mut self.copies, copies) != copies;
        (self.seq, self.due) = match ack {
            Some(LoadAck { restart: false, .. }) => (self.seq + 1, self.due),
            Some(LoadAck { restart: true, .. }) => (0, self.seq > 0),
            None => (0, false),
        };
    }

    /// Each core has its own view of a volume, and the worst one counts.
    fn update_volumes(&mut self, samples: &[CoreSample]) {
        for (index, volume) in self.volumes.iter_mut().enumerate() {
            let views = || samples.iter().filter_map(|sample| sample.volumes.get(index));
            volume.free_bytes = views().filter_map(|view| view.free_bytes).min().or(volume.free_bytes);
            volume.waiting_ms = views().map(|view| view.waiting_ms).max().unwrap_or(0);
            volume.low_bytes = views().map(|view| view.low_bytes).max().unwrap_or(0);
            volume.fault = views().filter_map(|view| view.fault).min();
            volume.failed |= views().any(|view| view.failed);
            volume.scrub = views().filter_map(|view| view.scrub).reduce(ScrubProgress::merge);
        }
    }

    /// A core learns of a dead drive only from its own writes, so it reports idle logs there as sound.
    fn mark_dead_drives(&mut self, samples: &mut [CoreSample]) {
        let kind = StorageFault::Unwritable;
        for (volume, at) in
            self.volumes.iter_mut().zip(0u16..).filter(|(_, at)| self.probes.is_dead((*at).into()))
        {
            (volume.failed, volume.fault) = (true, Some(kind));
            let shards = samples.iter_mut().flat_map(|core| &mut core.shards).map(|work| &mut work.sample);
            for shard in shards.filter(|shard| shard.volume == Some(at)) {
                let worse = shard.fault.filter(|fault| fault.kind <= StorageFault::Stopped);
                shard.fault = worse.or(Some(ShardFault { kind, volume: Some(at) }));
            }
        }
    }

    /// The shards that no core serves, because their logs cannot be opened.
    fn without_logs(&self, routes: &Routes) -> Vec<ShardWork> {
        let mut shards = Vec::new();
        for route in routes.iter() {
            let owners = (0..).map(ShardIndex).zip(&route.owners);
            for (shard, _) in owners.filter(|(_, owner)| matches!(owner, Owner::NoLog { .. })) {
                let volume = route.log_keys(shard).find_map(|key| self.refused.get(&key).copied());
                let kind = if volume.is_some() { StorageFault::Refused } else { StorageFault::Missing };
                let idle =
                    ShardSample::idle(ShardRef { incarnation: route.incarnation.0, index: shard.0 }, 0);
                let sample = ShardSample { fault: Some(ShardFault { kind, volume }), volume, ..idle };
                shards.push(ShardWork {
                    id: ShardId { stream: route.uid, shard },
                    served: Traffic::default(),
                    sample,
                });
            }
        }
        shards
    }

    /// No core measures a shard that has left one core and not yet arrived at the next.
    fn keep_moving_shards(&mut self, samples: &mut [CoreSample]) {
        let mut missing = std::mem::take(&mut self.moving);
        samples.iter().flat_map(|sample| &sample.shards).for_each(|work| _ = missing.remove(&work.id));
        for ShardWork { id, sample, .. } in self.shards.values().filter(|work| missing.contains(&work.id)) {
            let core = &mut samples[usize::from(sample.core)];
            core.load.shards += 1;
            core.shards.push(ShardWork { id: *id, served: Traffic::default(), sample: sample.clone() });
        }
    }

    fn add_up(&self, samples: &[CoreSample], routes: &Routes) {
        let Totals { streams, overflow, timings, volumes } = &mut *self.totals.lock();
        volumes.clone_from(&self.volumes);
        let scratch = &mut String::new();
        streams.retain(|(resource, name), _| {
            let name = (&*name.tenant, &*name.namespace, &*name.stream);
            if *resource == Resource::Cache {
                routes.cache(name, scratch)
            } else {
                routes.stream(name, scratch)
            }
            .is_some()
        });
        for total in streams.values_mut().chain([&mut *overflow]) {
            *total = StreamTotal { served: total.served, ..StreamTotal::default() };
        }
        *timings = Timings::default();
        for sample in samples {
            timings
                .stages
                .iter_mut()
                .zip(&sample.timings.stages)
                .for_each(|(total, stage)| merge(total, stage));
            merge(&mut timings.sync, &sample.timings.sync);
            for ShardWork { id, served, sample } in sample.shards.iter().filter(|work| work.sample.leader) {
                let Some(route) = routes.route(id.stream) else { continue };
                let key = (route.resource, route.name.clone());
                let labelled = streams.len() < self.labels_max || streams.contains_key(&key);
                let total = if labelled { streams.entry(key).or_default() } else { &mut *overflow };
                total.served += *served;
                total.size_bytes += sample.size_bytes;
                total.stored_bytes += sample.stored_bytes.unwrap_or(0);
                total.uncompressed_bytes += sample.uncompressed_bytes.or(sample.stored_bytes).unwrap_or(0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use felix_datapath::id::StreamUid;

    const ID: ShardId = ShardId { stream: StreamUid(1), shard: ShardIndex(0) };
    const SHARD: ShardRef = ShardRef { incarnation: 1, index: 0 };

    /// Measures two cores, of which `holder` has the shard, and returns the report.
    fn measure(reporter: &mut LoadReporter, holder: Option<u16>, moving: bool) -> LoadReport {
        assert!(reporter.start_measuring(reporter.next_due().unwrap()));
        reporter.note_moving(moving.then_some(ID).into_iter());
        for core in 0..2 {
            let per_second = Traffic::default();
            let sample = ShardSample { leader: true, ..ShardSample::idle(SHARD, core) };
            let shards = Vec::from_iter((holder == Some(core)).then_some(ShardWork {
                id: ID,
                served: per_second,
                sample,
            }));
            let load = CoreLoad { core, shards: shards.len() as u32, ..CoreLoad::default() };
            reporter.take(
                CoreSample {
                    load,
                    shards,
                    is_repeat: false,
                    volumes: Vec::new(),
                    scrub_marks: BTreeMap::new(),
                    timings: Timings::default(),
                },
                2,
                &Routes::default(),
            );
        }
        let report = reporter.next().unwrap();
        reporter.handle_reply(Some(&LoadAck::default()));
        report
    }

    #[test]
    fn a_copy_limit_outlasts_the_control_plane_but_the_window_does_not() {
        let mut reporter = LoadReporter::new(1, 10);
        let copies = CopyOrders { bytes_per_sec: Some(1 << 20), window_percent: Some(100) };
        let ack = LoadAck { copies, ..LoadAck::default() };
        let orders = [Some(&ack), Some(&ack), None].map(|ack| {
            reporter.handle_reply(ack);
            reporter.copy_orders()
        });
        assert_eq!(orders, [Some(copies), None, Some(CopyOrders { window_percent: None, ..copies })]);
    }

    #[test]
    fn a_shard_between_two_cores_stays_in_the_reports() {
        let reporter = &mut LoadReporter::new(1, 10);
        assert_eq!(measure(reporter, Some(1), false).shards[0].core, 1);
        for _ in 0..2 {
            let report = measure(reporter, None, true);
            assert_eq!((report.removed, report.cores[1].shards), (vec![], 1));
        }
        let arrived = measure(reporter, Some(0), true);
        assert_eq!((arrived.shards[0].core, arrived.cores[1].shards), (0, 0));
        assert_eq!(measure(reporter, None, false).removed, [SHARD]);
    }
}
