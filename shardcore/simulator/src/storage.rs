//! The storage of one simulated broker: its disks, recovery at each start, its `LogRegistry`, and the phase of its process.
//! Scope: one per durable broker; it outlives the broker's processes.
//! Owns: the disks and the machine's boot id. Invariants: recovery, the engines and the book are the real broker's;
//! this module only carries operations and orders between them.
//! Not here: the cores (`broker`), when a process ends (`scenario`).

use std::path::PathBuf;
use std::time::Duration;

use felix_logstore::driver::Driver;
use felix_logstore::recovery::{Recovery, Refusal, Refused};
use felix_runtime::clock::Tick;
use felix_runtime::file::{BufPool, VolumeId};
use felix_runtime::sim::{DiskFaults, DiskImage, SimDisk, SimRng};
use felix_wire::id::CoreId;

use crate::disks::Disks;
use crate::storage_plan::{End, ReadFaults, StoragePlan};
use crate::volumes::{VolumeEvent, Volumes};
use felix_datapath::admin::logs::{CarriesOrders, LogRegistry};
use felix_datapath::admin_messages::{LogOrder, RecoveredVolume};
use felix_datapath::logs::{RebuildRate, StoreSettings, VolumeStart};
use felix_datapath::turn::disks::recovery_of;

const MIB: u64 = 1 << 20;
/// Buffers of one core for its disks, in bytes.
const POOL_BYTES: usize = 96 << 20;
/// Bytes in flight to the disk, per core and volume: the minimum that an engine accepts.
const MEMORY_BYTES: usize = 32 << 20;

/// The phase of the broker's process.
pub(crate) enum Phase {
    /// No process is running. The next starts at the given time.
    Down {
        until: Tick,
    },
    /// The first core is recovering the volumes, and is not serving.
    Recovering(Box<Recovering>),
    Up,
    /// Its cores close their logs. The next process starts that long after.
    Stopping {
        down: Duration,
    },
}

/// A recovery in progress.
pub(crate) struct Recovering {
    recovery: Recovery,
    driver: Driver,
    found: Vec<RecoveredVolume>,
}

/// Orders about logs, with the cores they are for.
#[derive(Default)]
pub struct Orders(pub Vec<(CoreId, LogOrder)>);

impl CarriesOrders for Orders {
    fn order(&mut self, core: CoreId, order: LogOrder) {
        self.0.push((core, order));
    }
}

/// A simulated broker's disks, logs and process phase.
pub struct Storage {
    pub plan: StoragePlan,
    pub disks: Disks,
    pub registry: LogRegistry,
    pub orders: Orders,
    pub volumes: Volumes,
    phase: Phase,
    rng: SimRng,
    /// The number of the machine's boots, which serves as its boot id.
    boots: u8,
    cores: u16,
    entropy: u64,
    pool: BufPool,
    /// The current disk faults.
    faults: DiskFaults,
    reads: ReadFaults,
    /// Operations may currently fail for lack of space.
    small: bool,
    /// Operations may have failed since the process started.
    fails: bool,
    /// Reads may have returned flipped bits. A read and its retry that both do look like damage.
    pub has_misread: bool,
}

impl Storage {
    /// Empty volumes and a process that starts at once.
    pub fn new(plan: &StoragePlan, cores: u16) -> Storage {
        let sizes = vec![plan.volume_bytes; usize::from(plan.volumes + plan.spare_volumes)];
        let mut rng = SimRng::new(plan.seed);
        let disk = SimDisk::new(rng.next_u64(), &sizes, plan.sound);
        Storage {
            plan: plan.clone(),
            disks: Disks::new(disk, usize::from(cores)),
            registry: LogRegistry::for_volumes(Vec::new()),
            orders: Orders::default(),
            volumes: Volumes::default(),
            phase: Phase::Down { until: Tick::ZERO },
            rng,
            boots: 1,
            cores,
            entropy: 0,
            pool: BufPool::new(POOL_BYTES),
            faults: plan.sound,
            reads: ReadFaults::default(),
            small: false,
            fails: false,
            has_misread: false,
        }
    }

    /// What a copy of the volumes taken now would hold.
    pub(crate) fn snapshot(&mut self) -> DiskImage {
        self.disks.machine.image_after_power_loss(&mut self.rng)
    }

    /// The storage of a new machine with empty volumes or those of `image`.
    pub(crate) fn replacement(&self, image: Option<DiskImage>) -> Storage {
        let mut new = Storage::new(&self.plan, self.cores);
        new.volumes.added = self.volumes.added;
        if let Some(image) = image {
            new.disks.machine = SimDisk::from_image(new.rng.next_u64(), image, self.plan.sound);
            (new.boots, new.rng) = (self.boots + 1, SimRng::new(self.entropy));
            new.heal();
        }
        new
    }

    /// The phase of the process.
    pub(crate) fn phase(&self) -> &Phase {
        &self.phase
    }

    /// When it has something to do by itself.
    pub fn next(&self) -> Option<Tick> {
        let starts = if let Phase::Down { until } = &self.phase { Some(*until) } else { None };
        starts.into_iter().chain(self.disks.machine.next_due()).min()
    }

    /// Whether logs can be opened.
    pub fn is_up(&self) -> bool {
        matches!(self.phase, Phase::Up)
    }

    /// The settings of the logs.
    pub fn settings(&self) -> StoreSettings {
        StoreSettings {
            policy: self.plan.policy,
            flush_every: self.plan.flush_every,
            segment_bytes_first: self.plan.segment_bytes_first,
            segment_bytes_max: self.plan.segment_bytes_max,
            slot_bytes: MIB,
            memory_bytes_max: MEMORY_BYTES,
            index_bytes_max: 64 << 10,
            space_low_bytes: 2 * MIB,
            space_high_bytes: 4 * MIB,
            retention: if self.plan.retains_by_default { self.plan.retention } else { Default::default() },
            retain_every: self.plan.retain_every,
            compact_bytes_per_sec: 64 << 20,
            compact_keys_max: 64,
            rebuild: RebuildRate::new(None),
            scrub_bytes_per_sec: if self.plan.scrubs { 256 << 20 } else { 0 },
            scrub_period: Duration::ZERO,
            scrub_marks: Default::default(),
            offload_after: Duration::from_secs(3_600),
        }
    }

    /// Memory of a core for its disks.
    pub(crate) fn pool() -> BufPool {
        BufPool::new(POOL_BYTES)
    }

    /// Starts a process, which begins to recover the volumes.
    pub fn start(&mut self) {
        self.volumes.moves = Default::default();
        let roots = (0..self.plan.volumes + self.volumes.added)
            .map(|volume| PathBuf::from(format!("/volume-{volume}")));
        self.registry = LogRegistry::for_volumes(roots.collect());
        self.pool = Storage::pool();
        self.entropy = self.rng.next_u64();
        self.fails = self.small;
        self.phase = Phase::Recovering(Box::new(self.recover(Vec::new())));
        self.apply_faults();
    }

    fn recover(&self, found: Vec<RecoveredVolume>) -> Recovering {
        let volume = found.len() as u16;
        let recovery = recovery_of(volume, ([self.boots; 16], self.entropy), &self.pool);
        Recovering { recovery, driver: Driver::default(), found }
    }

    /// Advances recovery. Once it has ended, returns the volumes for each core's engines.
    ///
    /// # Errors
    /// A volume that cannot be used.
    pub(crate) fn poll_recovered(&mut self) -> Result<Option<Vec<Vec<VolumeStart>>>, String> {
        loop {
            let Phase::Recovering(at) = &mut self.phase else { return Ok(None) };
            let Some(result) = at.driver.recover(&mut self.disks.seat(0), &mut at.recovery) else {
                return Ok(None);
            };
            let found = result.map_err(|error| error.to_string())?;
            let excused = |refused: &Refused| self.fails && matches!(refused.why, Refusal::Disk(_));
            if let Some(refused) = found.refused.iter().find(|refused| !excused(refused)) {
                return Err(format!("recovery refused {refused}"));
            }
            at.found.push(RecoveredVolume::from(found));
            let found = std::mem::take(&mut at.found);
            if found.len() < self.registry.roots().len() {
                self.phase = Phase::Recovering(Box::new(self.recover(found)));
                continue;
            }
            let rng = &mut self.rng;
            let starts = self.registry.recovered(found, self.cores, || rng.next_u64());
            self.phase = Phase::Up;
            self.apply_faults();
            return Ok(Some(starts));
        }
    }

    /// Notes that the cores have been ordered to close their logs.
    pub(crate) fn stopping(&mut self, down: Duration) {
        self.phase = Phase::Stopping { down };
    }

    /// Notes that the process has ended.
    pub fn ended(&mut self, how: End, until: Tick) {
        match how {
            // Nothing is in flight, and what is open is closed with the process.
            End::Stop | End::Kill => self.disks.kill(),
            End::Power => {
                self.disks.lose_power(&mut self.rng);
                self.boots += 1;
            }
        }
        self.orders.0.clear();
        self.phase = Phase::Down { until };
    }

    /// Ends all faults.
    pub fn heal(&mut self) {
        self.volumes.heal();
        self.set_faults(self.plan.sound);
        self.set_reads(ReadFaults::default());
        self.resize(self.plan.volume_bytes);
    }

    /// Sets the faults of all operations except reads.
    pub fn set_faults(&mut self, faults: DiskFaults) {
        self.faults = faults;
        self.apply_faults();
    }

    /// Sets the read faults.
    pub(crate) fn set_reads(&mut self, reads: ReadFaults) {
        self.reads = reads;
        self.has_misread |= reads.flip_ppm > 0;
        self.apply_faults();
    }

    fn apply_faults(&mut self) {
        let recovering = matches!(self.phase, Phase::Recovering(_));
        let faults = self.reads.over(self.faults, recovering);
        let errors = faults.write_error_ppm + faults.sync_error_ppm + faults.other_error_ppm;
        self.fails |= errors + faults.read_error_ppm > 0 || self.volumes.has_failed();
        self.disks.machine.set_faults(faults);
    }

    /// Applies an event of one volume.
    pub(crate) fn happen(&mut self, volume: u16, event: VolumeEvent, now: Tick) {
        if event == VolumeEvent::Fill {
            (self.small, self.fails) = (true, true);
            self.disks.machine.set_volume_bytes(VolumeId(volume), 4 * MIB);
        }
        self.volumes.happen(volume, event, &mut self.disks.machine, now);
        self.apply_faults();
    }

    /// Every volume has this size from now on.
    pub fn resize(&mut self, bytes: u64) {
        self.small = bytes < self.plan.volume_bytes;
        self.fails |= self.small;
        for volume in 0..self.plan.volumes {
            self.disks.machine.set_volume_bytes(VolumeId(volume), bytes);
        }
    }

    /// Whether operations have failed since the process started: then it may not be able to start.
    pub(crate) fn fails(&self) -> bool {
        self.fails
    }
}
