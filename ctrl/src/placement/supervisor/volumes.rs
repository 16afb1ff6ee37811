//! Describes the brokers' volumes for operators, and estimates when each will be full.
//! Invariants: a single jump in free space, such as a copied file, predicts nothing; memory per volume is constant.

use std::collections::VecDeque;
use std::time::Duration;

use felix_control::storage::{StorageFault, VolumeSample, VolumeView};

use super::Supervisor;

/// A trend covers two halves of this many intervals each.
const HALF: usize = 6;
const INTERVAL: Duration = Duration::from_secs(30);
/// A volume that will be full sooner than this is `filling`.
const FILLING_WITHIN: Duration = Duration::from_secs(3_600);

/// The recent free space of one volume, oldest first.
#[derive(Debug, Default)]
pub(super) struct Trend(VecDeque<Reading>);

#[derive(Clone, Copy, Debug)]
struct Reading {
    at: Duration,
    free_bytes: u64,
}

/// The state of one volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VolumeState {
    Ok,
    /// At its recent rate, it will be full within an hour.
    Filling,
    Low,
    Faulty(StorageFault),
    /// A write to it has failed since its broker started.
    Failed,
    Draining,
    Drained,
}

/// One volume, as its broker last reported it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VolumeCondition<'a> {
    pub sample: &'a VolumeSample,
    pub state: VolumeState,
    pub full_in: Option<Duration>,
}

impl Trend {
    pub(crate) fn add(&mut self, volume: &VolumeSample, at: Duration) {
        let is_due = self.0.back().is_none_or(|last| at >= last.at + INTERVAL);
        let Some(free_bytes) = volume.free_bytes.filter(|_| is_due) else { return };
        if self.0.len() > 2 * HALF {
            self.0.pop_front();
        }
        self.0.push_back(Reading { at, free_bytes });
    }

    /// When the volume will reach `disk_low`, at the rate of the slower half.
    fn full_in(&self, volume: &VolumeSample) -> Option<Duration> {
        let bytes_per_second = |from: usize| {
            let (old, new) = (self.0.get(from)?, self.0.get(from + HALF)?);
            Some(old.free_bytes.checked_sub(new.free_bytes)? / (new.at - old.at).as_secs())
        };
        let rate = bytes_per_second(0)?.min(bytes_per_second(HALF)?);
        volume.free_bytes?.saturating_sub(volume.low_bytes).checked_div(rate).map(Duration::from_secs)
    }
}

impl Supervisor {
    /// The volumes of one broker, in its own order.
    pub(crate) fn volume_conditions(&self, node_id: &str) -> impl Iterator<Item = VolumeCondition<'_>> {
        let trends = self.brokers.get(node_id).map_or(&[][..], |broker| &broker.trends);
        let queue = self.volume_queue(node_id);
        let faults = self.storage(node_id).into_iter().flat_map(|storage| storage.faults.values());
        // A tenant's share ends before the volume does.
        let full: Vec<u16> = faults
            .filter(|fault| fault.kind == StorageFault::Full)
            .filter_map(|fault| fault.volume)
            .collect();
        self.volumes(node_id).iter().zip(trends).zip(0..).map(move |((sample, trend), at)| {
            let full_in = trend.full_in(sample);
            let drain = queue.and_then(|queue| queue.draining.get(&sample.id));
            let state = match sample.fault {
                _ if drain == Some(&true) => VolumeState::Drained,
                _ if sample.failed => VolumeState::Failed,
                Some(fault) => VolumeState::Faulty(fault),
                None if drain.is_some() => VolumeState::Draining,
                None if full.contains(&at)
                    || sample.free_bytes.is_some_and(|free| free < low_threshold(sample)) =>
                {
                    VolumeState::Low
                }
                None if full_in.is_some_and(|left| left < FILLING_WITHIN) => VolumeState::Filling,
                None => VolumeState::Ok,
            };
            VolumeCondition { sample, state, full_in }
        })
    }

    /// What a broker must give up before one of its volumes is no longer short of space. 0 if one has enough.
    pub(crate) fn shortfall_bytes(&self, node_id: &str) -> u64 {
        let shortfall = |VolumeCondition { sample, state, .. }| match state {
            VolumeState::Ok => Some(0),
            VolumeState::Filling | VolumeState::Low | VolumeState::Faulty(StorageFault::Full) => {
                Some(low_threshold(sample).saturating_sub(sample.free_bytes?).max(1))
            }
            _ => None,
        };
        self.volume_conditions(node_id).filter_map(shortfall).min().unwrap_or(0)
    }

    /// The largest shard that a broker can take without getting short of space, if that is known.
    pub(super) fn spare_bytes(&self, node_id: &str) -> Option<u64> {
        let spare = |volume: VolumeCondition<'_>| {
            if volume.state == VolumeState::Ok { spare_bytes(volume.sample) } else { 0 }
        };
        self.volume_conditions(node_id).map(spare).max()
    }

    /// The volumes of one broker, with the shards on them.
    pub(crate) fn volume_views(&self, node_id: &str, now: Duration) -> Vec<VolumeView> {
        let up = self.is_up(node_id, now);
        let view = |VolumeCondition { sample, state, full_in }| VolumeView {
            node_id: node_id.to_owned(),
            path: sample.path.clone(),
            state: if up { state.as_str() } else { "unknown" }.to_owned(),
            total_bytes: sample.total_bytes,
            free_bytes: sample.free_bytes.filter(|_| up),
            shard_bytes: 0,
            leaders: 0,
            replicas: 0,
            full_in_seconds: full_in.filter(|_| up).map(|left| left.as_secs()),
            scrub: sample.scrub.filter(|_| up),
        };
        let mut views: Vec<VolumeView> = self.volume_conditions(node_id).map(view).collect();
        for (shard, logs) in self.storage(node_id).iter().flat_map(|storage| &storage.logs) {
            if let Some((view, row)) = views.get_mut(usize::from(logs.volume)).zip(self.row(*shard)) {
                view.shard_bytes = view.shard_bytes.saturating_add(logs.size_bytes);
                view.leaders += usize::from(row.leader == node_id);
                view.replicas += 1;
            }
        }
        views
    }
}

impl VolumeState {
    fn as_str(self) -> &'static str {
        match self {
            VolumeState::Ok => "ok",
            VolumeState::Filling => "filling",
            VolumeState::Low => "low",
            VolumeState::Faulty(StorageFault::Full) => "full",
            VolumeState::Faulty(StorageFault::Stalled) => "stalled",
            VolumeState::Faulty(_) => "unwritable",
            VolumeState::Failed => "failed",
            VolumeState::Draining => "draining",
            VolumeState::Drained => "drained",
        }
    }
}

/// The warning starts at a tenth of the volume, but between two and ten times `disk_low`.
fn low_threshold(&VolumeSample { total_bytes, low_bytes, .. }: &VolumeSample) -> u64 {
    (total_bytes / 10).clamp(low_bytes.saturating_mul(2), low_bytes.saturating_mul(10))
}

/// What a volume can take and stay clear of the warning. The margin keeps shards from moving back and forth.
pub(super) fn spare_bytes(volume: &VolumeSample) -> u64 {
    volume
        .free_bytes
        .map_or(u64::MAX, |free| free.saturating_sub((low_threshold(volume) / 4).saturating_mul(5)))
}
