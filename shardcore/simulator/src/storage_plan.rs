//! The storage part of one seed's plan: log settings, disk faults and restarts.
//! Scope: one per durable simulation. Invariants: everything is drawn from the seed by a separate generator, so that
//! the rest of the plan equals the seed's in-memory plan; each seed leaves out about half of the possible faults; no
//! new fault starts after `heal_at`.

use std::time::Duration;

use felix_logstore::id::Fsync;
use felix_logstore::retention::Retention;
use felix_runtime::clock::Tick;
use felix_runtime::sim::{DiskFaults, SimRng};

use crate::plan::{Plan, ScheduledEvent, before, chance, on};
use crate::volumes::VolumeEvent;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const MS: Duration = Duration::from_millis(1);
/// Enough for all logs of a plan many times over.
const VOLUME_BYTES: u64 = 512 * MIB;

/// How the broker's process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// It shuts down gracefully and closes its logs.
    Stop,
    /// It is killed. Writes that reached the kernel survive.
    Kill,
    /// The machine loses power; what was not synced may be gone.
    Power,
}

/// A scheduled storage event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScheduledStorageEvent {
    /// The process ends, and another one starts that much later.
    Restart {
        how: End,
        down: Duration,
    },
    Delete {
        stream: usize,
    },
    /// The stream is recreated as a new incarnation.
    Create {
        stream: usize,
    },
    /// Every volume has this size from now on.
    Size {
        bytes: u64,
    },
    /// Sets the faults of disk operations.
    Faults(DiskFaults),
    /// Sets the read faults, independently of the other faults.
    Reads(ReadFaults),
    Volume {
        volume: u16,
        event: VolumeEvent,
    },
}

/// Read faults, in parts per million of reads. The bytes on the disk stay intact.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadFaults {
    /// Reads that fail.
    pub error_ppm: u32,
    /// Short reads.
    pub short_ppm: u32,
    /// Reads with one flipped bit. They are rare during recovery, which reads twice: if both reads of the last write
    /// have a flipped bit, recovery mistakes it for a torn tail.
    pub flip_ppm: u32,
}

/// At this rate, about one recovery in a million gets two flips in a row where it matters.
const RECOVERY_FLIP_PPM_MAX: u32 = 1_000;

impl ReadFaults {
    /// `faults` combined with these read faults.
    pub(crate) fn over(self, faults: DiskFaults, recovering: bool) -> DiskFaults {
        DiskFaults {
            read_error_ppm: self.error_ppm,
            short_read_ppm: self.short_ppm.max(faults.short_read_ppm),
            flip_ppm: if recovering { self.flip_ppm.min(RECOVERY_FLIP_PPM_MAX) } else { self.flip_ppm },
            ..faults
        }
    }
}

/// The log settings, disk faults and restarts of one seed.
#[derive(Clone, Debug)]
pub struct StoragePlan {
    pub policy: Fsync,
    pub flush_every: Duration,
    pub segment_bytes_first: u64,
    pub segment_bytes_max: u64,
    pub volumes: u16,
    /// Drives that are used only once they have been added.
    pub spare_volumes: u16,
    pub volume_bytes: u64,
    /// The retention of every stream.
    pub retention: Retention,
    pub retain_every: Duration,
    /// Whether the retention is also the broker's default, from which no stream is exempt.
    pub retains_by_default: bool,
    pub scrubs: bool,
    /// A disk with latency but no faults.
    pub sound: DiskFaults,
    /// Whether each publisher is idempotent, indexed by client and publisher as in the main plan.
    pub idempotent: Vec<Vec<bool>>,
    pub events: Vec<(Tick, ScheduledStorageEvent)>,
    /// A final restart after healing, before the logs are checked.
    pub last: Option<End>,
    /// The seed of the disks' random generator.
    pub seed: u64,
}

impl StoragePlan {
    /// Draws the storage plan for the seed of `plan`.
    pub fn draw(plan: &Plan) -> StoragePlan {
        let mut rng = SimRng::new(plan.seed ^ 0xd15c_fe11);
        let rng = &mut rng;
        let policies = [Fsync::OnCommit, Fsync::OnCommit, Fsync::OnCommit, Fsync::Periodic, Fsync::None];
        let latency = Duration::from_micros(20 + rng.below(400));
        let sound = if on(rng) { DiskFaults::slow(latency) } else { DiskFaults::none(latency) };
        let of_client = |client: &super::plan::ClientPlan, rng: &mut SimRng| {
            client.publishers.iter().map(|_| on(rng)).collect()
        };
        let mut storage = StoragePlan {
            policy: policies[rng.below(5) as usize],
            flush_every: MS * (20 + rng.below(400) as u32),
            segment_bytes_first: 64 * KIB,
            segment_bytes_max: (64 * KIB) << rng.below(5),
            volumes: 1 + rng.below(2) as u16,
            spare_volumes: 0,
            volume_bytes: VOLUME_BYTES,
            retention: retention(rng),
            retain_every: MS * (100 + rng.below(900) as u32),
            retains_by_default: true,
            scrubs: false,
            sound,
            idempotent: plan.clients.iter().map(|client| of_client(client, rng)).collect(),
            events: Vec::new(),
            last: [None, Some(End::Stop), Some(End::Kill), Some(End::Power)][rng.below(4) as usize],
            seed: rng.next_u64(),
        };
        storage.events = events(rng, plan, sound);
        storage.events.extend(wrong_reads(plan));
        storage.events.sort_by_key(|(at, _)| *at);
        storage
    }

    /// Turns every power loss into a kill.
    pub(crate) fn keep_power(&mut self) {
        let restarts = self.events.iter_mut().filter_map(|(_, what)| match what {
            ScheduledStorageEvent::Restart { how, .. } => Some(how),
            _ => None,
        });
        restarts.chain(&mut self.last).filter(|how| **how == End::Power).for_each(|how| *how = End::Kill);
    }

    /// Whether something of that kind is planned.
    pub fn has(&self, pick: impl Fn(&ScheduledStorageEvent) -> bool) -> bool {
        self.events.iter().any(|(_, what)| pick(what))
    }
}

fn retention(rng: &mut SimRng) -> Retention {
    if chance(rng, 70) {
        return Retention::default();
    }
    let bytes = on(rng).then(|| (64 * KIB) << rng.below(4));
    let age_ms = on(rng).then(|| 1_000 + rng.below(3_000));
    Retention { bytes, age_ms }
}

fn events(rng: &mut SimRng, plan: &Plan, sound: DiskFaults) -> Vec<(Tick, ScheduledStorageEvent)> {
    let heal_at = plan.heal_at;
    let mut all = Vec::new();
    if chance(rng, 70) {
        let ends = [End::Stop, End::Kill, End::Kill, End::Power, End::Power];
        for _ in 0..1 + rng.below(4) {
            let how = ends[rng.below(5) as usize];
            let down = if on(rng) { MS } else { MS * rng.below(500) as u32 };
            all.push((before(rng, heal_at), ScheduledStorageEvent::Restart { how, down }));
        }
    }
    let deleted = plan.events.iter().filter_map(|(at, what)| match what {
        ScheduledEvent::Delete { stream } => Some((*at, *stream)),
        _ => None,
    });
    let mut deleted: Vec<(Tick, usize)> = deleted.collect();
    if chance(rng, 30) {
        for _ in 0..1 + rng.below(3) {
            let (at, stream) = (before(rng, heal_at), rng.below(plan.shards.len() as u64) as usize);
            all.push((at, ScheduledStorageEvent::Delete { stream }));
            deleted.push((at, stream));
        }
    }
    for (at, stream) in deleted {
        if chance(rng, 80) {
            let later = if on(rng) { rng.duration(MS * 20) } else { rng.duration(MS * 1_000) };
            all.push(((at + later).min(heal_at), ScheduledStorageEvent::Create { stream }));
        }
    }
    if chance(rng, 25) {
        all.push((before(rng, heal_at), ScheduledStorageEvent::Size { bytes: MIB << (2 + rng.below(6)) }));
    }
    if chance(rng, 25) {
        all.push((before(rng, heal_at), ScheduledStorageEvent::Faults(wrong(rng, sound))));
        if on(rng) {
            all.push((before(rng, heal_at), ScheduledStorageEvent::Faults(sound)));
        }
    }
    if chance(rng, 25) {
        let stalls = DiskFaults { stall_ppm: 50_000, stall: MS * (10 << rng.below(9)), ..sound };
        all.push((before(rng, heal_at), ScheduledStorageEvent::Faults(stalls)));
    }
    all.sort_by_key(|(at, _)| *at);
    all
}

/// Writes and syncs that fail now and then.
fn wrong(rng: &mut SimRng, sound: DiskFaults) -> DiskFaults {
    let mut ppm = || if rng.chance(500_000) { 0 } else { 200 << rng.below(8) };
    DiskFaults { write_error_ppm: ppm(), sync_error_ppm: ppm(), other_error_ppm: ppm() / 4, ..sound }
}

/// Periods in which reads fail or return wrong bytes. They are drawn by a separate generator, so that they do not
/// change the rest of a seed's plan.
fn wrong_reads(plan: &Plan) -> Vec<(Tick, ScheduledStorageEvent)> {
    let mut rng = SimRng::new(plan.seed ^ 0x4ead_fa11);
    let rng = &mut rng;
    let mut all = Vec::new();
    if !chance(rng, 35) {
        return all;
    }
    let mut ppm = || if rng.chance(400_000) { 0 } else { 1_000 << rng.below(8) };
    let faults = ReadFaults { error_ppm: ppm(), short_ppm: ppm(), flip_ppm: ppm() };
    let from = before(rng, plan.heal_at);
    all.push((from, ScheduledStorageEvent::Reads(faults)));
    if on(rng) {
        let until = from + rng.duration(plan.heal_at.saturating_since(from));
        all.push((until, ScheduledStorageEvent::Reads(ReadFaults::default())));
    }
    all
}
