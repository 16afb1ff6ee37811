//! Replicas on a simulated disk with two volumes, one for each log. A replica is polled only when its host would poll it.

use felix_logstore::driver::Driver;
use felix_logstore::engine::Reservations;
use felix_logstore::recovery::{LOCK_WAIT, Recovery, RecoveryConfig};
use felix_logstore::retention::Retention;
use felix_replica::Session;
use felix_runtime::file::{BufPool, Disk};
use felix_runtime::sim::{SimDisk, TraceDisk};
use felix_wire::id::{CoreId, Incarnation};

use super::*;
use crate::store::{LogSource, StoreSettings, VolumeStart};

const FAULTS: DiskFaults = DiskFaults::slow(Duration::from_micros(100));
pub const LOW_BYTES: u64 = 4 << 20;

pub struct World {
    pub disk: TraceDisk<SimDisk>,
    pub store: Store,
    pub replicas: Vec<ReplicaDisk>,
    pub events: Vec<DiskEvent>,
    pub snapshots: Vec<Option<Snapshot>>,
    pub recovered: Vec<LogState>,
}

pub fn key(replica: usize, log: usize) -> ShardKey {
    ShardKey { name: (replica * LOGS + log) as u128, incarnation: Incarnation(1) }
}

pub fn empty() -> DiskImage {
    DiskImage::empty(&[1 << 30; LOGS])
}

impl World {
    /// Recovers the volumes and starts the engines. Another `boot` means that the machine has restarted.
    pub fn boot(image: DiskImage, policy: Fsync, boot: u8) -> World {
        let seed = image.files().iter().map(|(_, len)| len + 1).sum::<u64>() + u64::from(boot);
        let mut disk = TraceDisk::new(SimDisk::from_image(seed, image.clone(), FAULTS), image);
        disk.inner().set_ops_max(usize::MAX);
        let (pool, boot, mut recovered) = (BufPool::new(96 << 20), [boot; 16], Vec::new());
        let volumes = [0, 1].map(|volume| {
            let config = RecoveryConfig {
                volume: VolumeId(volume),
                boot,
                entropy: seed,
                first_token: 1 << 40,
                lock_wait: LOCK_WAIT,
            };
            let (mut recovery, mut driver) = (Recovery::new(config, pool.clone()), Driver::default());
            let found = loop {
                if let Some(result) = driver.recover(&mut disk, &mut recovery) {
                    break result.unwrap();
                }
                let due = disk.inner().next_due().unwrap();
                disk.inner().advance_to(due);
            };
            assert_eq!(found.refused, []);
            recovered.extend(found.logs);
            VolumeStart {
                run: found.run,
                boot,
                entropy: 77 * found.run.0,
                reservations: Reservations::default(),
            }
        });
        let settings = StoreSettings {
            policy,
            flush_every: Duration::from_millis(250),
            segment_bytes_first: 64 << 10,
            segment_bytes_max: 256 << 10,
            slot_bytes: 1 << 20,
            memory_bytes_max: 32 << 20,
            index_bytes_max: 4 << 20,
            space_low_bytes: LOW_BYTES,
            space_high_bytes: 2 * LOW_BYTES,
            retention: Retention::default(),
            retain_every: Duration::from_secs(1),
            compact_bytes_per_sec: 0,
            compact_keys_max: 64,
            rebuild: crate::store::RebuildRate::new(None),
            scrub_bytes_per_sec: 0,
            scrub_period: Duration::ZERO,
            scrub_marks: Default::default(),
            offload_after: Duration::from_secs(3_600),
        };
        let store = Store::open(settings, CoreId(0), &volumes, &pool, disk.inner().now()).unwrap();
        World { disk, store, replicas: Vec::new(), events: Vec::new(), snapshots: Vec::new(), recovered }
    }

    /// One new replica with the id 1 and a ballot of term 9.
    pub fn new(policy: Fsync) -> World {
        let mut world = World::boot(empty(), policy, 1);
        assert_eq!(world.open(1).unwrap(), State::new(ReplicaId(1)));
        world.push(DiskOp::Sync(in_term(9)));
        world.settle();
        world.events.clear();
        world
    }

    pub fn restart(mut self, boot: u8) -> World {
        World::boot(self.disk.inner().image(), self.store.settings().policy, boot)
    }

    pub fn bring(&mut self, log: usize) -> LogAt {
        let key = key(self.replicas.len(), log);
        let found = self.recovered.extract_if(.., |state| state.key == key).next();
        let source = found.map_or(LogSource::New, |state| LogSource::Recovered(Box::new(state)));
        self.store
            .find(key)
            .or_else(|| self.store.bring(log as u16, key, source, self.store.whole_config()))
            .unwrap()
    }

    pub fn add(&mut self, fresh: u64) {
        let logs = std::array::from_fn(|log| self.bring(log));
        self.replicas.push(ReplicaDisk::open(
            logs,
            Identity { fresh, ..Identity::default() },
            &mut self.store,
        ));
        self.poll(self.replicas.len() - 1);
    }

    pub fn open(&mut self, fresh: u64) -> Result<State, Arc<str>> {
        self.add(fresh);
        self.until(|world| !world.events.is_empty());
        match &self.events[0] {
            DiskEvent::Opened { state, .. } => Ok(*state),
            _ => Err(self.failure().unwrap()),
        }
    }

    pub fn failure(&self) -> Option<Arc<str>> {
        if let Some(DiskEvent::Failed { why, .. }) = self.events.last() { Some(why.clone()) } else { None }
    }

    pub fn log(&self, log: usize) -> &Log {
        self.store.log(self.replicas[0].logs[log]).unwrap()
    }

    pub fn poll(&mut self, replica: usize) {
        self.events.extend(std::iter::from_fn(|| self.replicas[replica].poll(&mut self.store)));
    }

    /// Gives every replica the operation.
    pub fn push(&mut self, op: DiskOp) {
        for replica in 0..self.replicas.len() {
            self.replicas[replica].push(op.clone());
            self.poll(replica);
        }
    }

    pub fn append(&mut self, batch: Batch) {
        self.push(DiskOp::Append { log: 0, batch });
    }

    /// Runs the engines now if they have pending work, or else when the disk or a timer is next due.
    pub fn step(&mut self) {
        let sim = self.disk.inner();
        if !self.store.is_asked() {
            sim.advance_to(sim.next_due().into_iter().chain(self.store.next_timeout()).min().unwrap());
        }
        let now = sim.now();
        while let Some(done) = self.disk.poll_done() {
            self.store.complete(now, done);
        }
        self.store.poll(now);
        while let Some((volume, event)) = self.store.poll_event() {
            if let Event::Snapshot { snapshot, .. } = &event {
                self.snapshots.push(snapshot.as_deref().cloned());
            }
            let log = usize::from(volume);
            if let Some(replica) =
                self.replicas.iter().position(|disk| Some(disk.logs[log].log) == event.log())
            {
                self.replicas[replica].handle_event(log, &event);
                self.poll(replica);
            }
        }
        while let Some((token, op)) = self.store.poll_op() {
            self.disk.submit(token, op).unwrap();
        }
    }

    #[track_caller]
    pub fn until(&mut self, done: impl Fn(&World) -> bool) {
        for _ in 0..100_000 {
            if done(self) {
                return;
            }
            self.step();
        }
        panic!("no progress; failure: {:?}", self.failure());
    }

    pub fn pass(&mut self, seconds: u64) {
        let until = self.disk.inner().now() + Duration::from_secs(seconds);
        while self.disk.inner().now() < until {
            self.step();
        }
    }

    #[track_caller]
    pub fn settle(&mut self) {
        self.until(|world| {
            world.replicas.iter().all(ReplicaDisk::is_idle)
                && (0..LOGS).all(|log| world.log(log).is_settled())
        });
        assert_eq!(self.failure(), None);
    }

    pub fn request(&mut self, log: usize, from: Offset) {
        let session = Session { ballot: Ballot::default(), number: 0 };
        self.replicas[0].read(Read { log, from, peer: "peer".parse().unwrap(), session });
        self.poll(0);
    }

    pub fn take_page(&mut self) -> Option<Vec<Batch>> {
        match self.events.extract_if(.., |event| matches!(event, DiskEvent::Page { .. })).next() {
            Some(DiskEvent::Page { batches, .. }) => Some(batches),
            _ => None,
        }
    }

    /// Everything from `from` on, encoded as [`records`] does.
    pub fn read(&mut self, log: usize, from: Offset) -> Vec<Batch> {
        let mut all: Vec<Batch> = Vec::new();
        loop {
            self.request(log, all.last().map_or(from, |last| last.offsets.end));
            self.until(|world| world.events.iter().any(|event| matches!(event, DiskEvent::Page { .. })));
            match self.take_page().unwrap() {
                page if page.is_empty() => return all,
                page => all.extend(page.iter().map(normalize)),
            }
        }
    }
}
