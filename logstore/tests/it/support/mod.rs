//! An engine over a simulated disk, with a model of what it promised.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU32;
use std::rc::Rc;
use std::time::Duration;

use felix_logstore::driver::Driver;
use felix_logstore::engine::{Engine, EngineConfig, Event, LogId, ReadError, ReadId, Reservations};
use felix_logstore::id::{Fsync, ShardKey};
use felix_logstore::log::{AppendMeta, ClaimError, Log, LogConfig, StopReason};
use felix_logstore::record::{Batch, BatchKind};
use felix_logstore::recovery::{LOCK_WAIT, Recovered, Recovery, RecoveryConfig, RecoveryError};
use felix_runtime::clock::Tick;
use felix_runtime::file::{BufPool, Disk, DiskError, Done, Full, Op, Token, VolumeId};
use felix_runtime::sim::{DiskFaults, DiskImage, Fault, OpRequest, SimDisk, SimRng, TraceDisk};
use felix_wire::id::{CoreId, Generation, Incarnation, Offset};

pub const VOLUME: VolumeId = VolumeId(0);
pub const VOLUME_BYTES: u64 = 1 << 30;
pub const EIO: Fault = Fault::Error(DiskError::Io { errno: 5 });

/// A simulated disk, with or without a trace.
#[allow(clippy::large_enum_variant, reason = "there is one per volume")]
pub enum AnyDisk {
    Plain(SimDisk),
    Traced(TraceDisk<SimDisk>),
}

impl AnyDisk {
    pub fn sim(&mut self) -> &mut SimDisk {
        match self {
            AnyDisk::Plain(disk) => disk,
            AnyDisk::Traced(disk) => disk.inner(),
        }
    }

    /// Counts the later operations that `is_counted` accepts. Replaces any chosen faults.
    pub fn count_ops(&mut self, is_counted: impl Fn(OpRequest<'_>) -> bool + 'static) -> Rc<Cell<u64>> {
        let count = Rc::new(Cell::new(0));
        let shared = count.clone();
        self.sim().choose_faults(move |op| {
            shared.set(shared.get() + u64::from(is_counted(op)));
            None
        });
        count
    }

    pub fn position(&self) -> usize {
        match self {
            AnyDisk::Plain(_) => 0,
            AnyDisk::Traced(disk) => disk.position(),
        }
    }
}

impl Disk for AnyDisk {
    fn submit(&mut self, token: Token, op: Op) -> Result<(), Full> {
        match self {
            AnyDisk::Plain(disk) => disk.submit(token, op),
            AnyDisk::Traced(disk) => disk.submit(token, op),
        }
    }

    fn poll_done(&mut self) -> Option<Done> {
        match self {
            AnyDisk::Plain(disk) => disk.poll_done(),
            AnyDisk::Traced(disk) => disk.poll_done(),
        }
    }

    fn in_flight(&self) -> usize {
        match self {
            AnyDisk::Plain(disk) => disk.in_flight(),
            AnyDisk::Traced(disk) => disk.in_flight(),
        }
    }
}

pub fn key(name: u128, incarnation: u64) -> ShardKey {
    ShardKey { name, incarnation: Incarnation(incarnation) }
}

pub fn pool() -> BufPool {
    BufPool::new(128 << 20)
}

/// Recovers a volume, giving up once `stop_after` operations have completed.
pub fn recover_some(
    disk: &mut AnyDisk,
    boot: u8,
    stop_after: Option<u64>,
) -> Option<Result<Recovered, RecoveryError>> {
    let entropy = disk.sim().counts().completed ^ 0x5eed_0000 ^ u64::from(boot);
    let config = RecoveryConfig {
        volume: VOLUME,
        boot: [boot; 16],
        entropy,
        first_token: 1 << 40,
        lock_wait: LOCK_WAIT,
    };
    let mut recovery = Recovery::new(config, pool());
    let mut driver = Driver::default();
    let before = disk.sim().counts().completed;
    loop {
        if let Some(result) = driver.recover(disk, &mut recovery) {
            return Some(result);
        }
        if stop_after.is_some_and(|most| disk.sim().counts().completed - before >= most) {
            return None;
        }
        let due = disk.sim().next_due().expect("recovery waits for the disk only");
        disk.sim().advance_to(due);
    }
}

pub fn recover(disk: &mut AnyDisk, boot: u8) -> Recovered {
    recover_some(disk, boot, None).expect("it runs to its end").expect("the volume can be used")
}

pub fn engine_config(recovered: &Recovered, boot: u8) -> EngineConfig {
    let mut config = EngineConfig::new(VOLUME, CoreId(0), recovered.run, [boot; 16], 77 * recovered.run.0);
    config.slot_bytes = 1 << 20;
    config.space_low_bytes = 1 << 20;
    config.space_high_bytes = 2 << 20;
    config
}

pub fn log_config(policy: Fsync) -> LogConfig {
    LogConfig { policy, segment_bytes_max: 256 << 10, ..LogConfig::default() }
}

/// The header fields of a plain batch of generation 1.
pub fn meta(timestamp_ms: u64) -> AppendMeta {
    AppendMeta { generation: Generation(1), timestamp_ms, producer: None, annotated: false }
}

/// Claims and appends one batch, without running a turn.
pub fn try_append(engine: &mut Engine, log: LogId, payloads: &[impl AsRef<[u8]>]) -> Result<(), ClaimError> {
    let count = NonZeroU32::new(payloads.len() as u32).expect("records");
    let bytes = payloads.iter().map(|payload| payload.as_ref().len()).sum();
    let claim = engine.claim(log, BatchKind::Data, count, bytes)?;
    let records = payloads.iter().map(|payload| (1, payload.as_ref()));
    engine.append(log, claim, meta(1), records).expect("the log is there");
    Ok(())
}

/// Payloads by offset; `None` for an offset without a record.
pub type Records = BTreeMap<u64, Option<Vec<u8>>>;

/// Adds the records of `batch` from `at` on. Returns the next offset to read.
fn take_records(batch: &Batch, at: Offset, records: &mut Records) -> Offset {
    let head = *batch.head();
    assert!(head.base <= at && at < head.end(), "dense at {at}: {head:?}");
    records.insert(at.0, None);
    records.insert(head.end().0 - 1, None);
    for record in batch.records().filter(|record| record.offset >= at) {
        records.insert(record.offset.0, Some(record.payload.to_vec()));
    }
    head.end()
}

/// An engine on a simulated disk, with simulated time.
pub struct TestVolume {
    pub disk: AnyDisk,
    pub engine: Engine,
    pub driver: Driver,
    pub recovered: Recovered,
    pub events: VecDeque<Event>,
    pub boot: u8,
    next_read: u64,
}

impl TestVolume {
    /// Recovers the disk and gives every log it finds to an engine.
    pub fn start(disk: AnyDisk, boot: u8) -> TestVolume {
        TestVolume::start_with(disk, boot, |_| {})
    }

    pub fn start_with(mut disk: AnyDisk, boot: u8, change: impl FnOnce(&mut EngineConfig)) -> TestVolume {
        let recovered = recover(&mut disk, boot);
        TestVolume::over(disk, recovered, boot, change)
    }

    /// Starts an engine on a disk that is already recovered.
    pub fn over(
        mut disk: AnyDisk,
        mut recovered: Recovered,
        boot: u8,
        change: impl FnOnce(&mut EngineConfig),
    ) -> TestVolume {
        let mut config = engine_config(&recovered, boot);
        change(&mut config);
        let now = disk.sim().now();
        let mut engine = Engine::new(config, pool(), now).expect("a sound configuration");
        for state in std::mem::take(&mut recovered.logs) {
            let policy = state.policy;
            engine.adopt(Log::from_state(state, log_config(policy))).expect("room for the log");
        }
        let mut volume = TestVolume {
            disk,
            engine,
            driver: Driver::default(),
            recovered,
            events: VecDeque::new(),
            boot,
            next_read: 1,
        };
        volume.turn();
        volume
    }

    pub fn empty(seed: u64) -> TestVolume {
        TestVolume::start(fresh_disk(seed), 1)
    }

    /// An empty volume with one log, whose key is `key(1, 1)`.
    pub fn with_log(seed: u64, policy: Fsync) -> (TestVolume, LogId) {
        let mut volume = TestVolume::empty(seed);
        let log = volume.create(key(1, 1), policy);
        (volume, log)
    }

    /// Kills the process, and starts another with boot id 1.
    pub fn restart_after_kill(mut self) -> TestVolume {
        self.disk.sim().kill();
        TestVolume::start(self.disk, 1)
    }

    /// Cuts the power and starts again. `seed` chooses which unsynced writes survive.
    pub fn restart_after_power_loss(mut self, seed: u64, boot: u8) -> TestVolume {
        self.disk.sim().crash(&mut SimRng::new(seed));
        TestVolume::start(self.disk, boot)
    }

    #[track_caller]
    pub fn find(&self, key: ShardKey) -> LogId {
        self.engine.find(key).expect("the log is there")
    }

    #[track_caller]
    pub fn log(&self, log: LogId) -> &Log {
        self.engine.log(log).expect("the log is there")
    }

    pub fn has_event(&self, is_wanted: impl Fn(&Event) -> bool) -> bool {
        self.events.iter().any(is_wanted)
    }

    /// The logs that `events` reports as stopped.
    pub fn stopped(&self) -> Vec<(LogId, StopReason)> {
        let stops = self.events.iter().filter_map(|event| match event {
            Event::Stopped { log, reason, .. } => Some((*log, *reason)),
            _ => None,
        });
        stops.collect()
    }

    pub fn now(&mut self) -> Tick {
        self.disk.sim().now()
    }

    pub fn turn(&mut self) {
        let now = self.disk.sim().now();
        let others = self.driver.turn(&mut self.disk, &mut self.engine, now);
        assert!(others.is_empty(), "only the engine requests operations");
        while let Some(event) = self.engine.poll_event() {
            self.events.push_back(event);
        }
    }

    /// Advances time to the next deadline, and runs a turn.
    pub fn step(&mut self) {
        self.turn();
        let due = self.disk.sim().next_due();
        let timeout = self.engine.next_timeout();
        let next = [due, timeout].into_iter().flatten().min().expect("something is due");
        let next = next.max(self.disk.sim().now() + Duration::from_nanos(1));
        self.disk.sim().advance_to(next);
        self.turn();
    }

    /// Steps until `until` returns true. Events accumulate in `events`.
    pub fn run_until(&mut self, mut until: impl FnMut(&TestVolume) -> bool) {
        for _ in 0..2_000_000 {
            if until(self) {
                return;
            }
            self.step();
        }
        panic!("nothing came of it; last events {:?}", self.events.iter().rev().take(5).collect::<Vec<_>>());
    }

    /// Steps until `events` has an event that `is_wanted` accepts.
    pub fn wait_for(&mut self, is_wanted: impl Fn(&Event) -> bool) {
        self.run_until(|volume| volume.has_event(&is_wanted));
    }

    pub fn pass(&mut self, time: Duration) {
        let until = self.now() + time;
        while self.now() < until {
            self.step();
        }
    }

    pub fn create(&mut self, key: ShardKey, policy: Fsync) -> LogId {
        let log = self.engine.create(key, log_config(policy)).expect("a new key");
        self.wait_for(|event| matches!(event, Event::Created { log: created } if *created == log));
        log
    }

    /// Publishes one batch, waiting for room.
    pub fn publish(&mut self, log: LogId, payloads: &[Vec<u8>]) -> Offset {
        self.publish_as(log, payloads, false)
    }

    /// Like `publish`. With `annotated`, the payloads are encoded entries.
    pub fn publish_as(&mut self, log: LogId, payloads: &[Vec<u8>], annotated: bool) -> Offset {
        let bytes = payloads.iter().map(Vec::len).sum();
        let count = NonZeroU32::new(payloads.len() as u32).expect("records");
        for _ in 0..100_000 {
            match self.engine.claim(log, BatchKind::Data, count, bytes) {
                Ok(claim) => {
                    let base = claim.base();
                    let meta = AppendMeta { annotated, ..meta(1_000) };
                    let records = payloads.iter().map(|payload| (1_000, payload.as_slice()));
                    self.engine.append(log, claim, meta, records).expect("the log is there");
                    self.turn();
                    return base;
                }
                Err(ClaimError::NoRoom) => self.step(),
                Err(error) => panic!("refused: {error}"),
            }
        }
        panic!("there was never room");
    }

    /// Publishes one record if the log accepts it now.
    pub fn try_publish(&mut self, log: LogId, payload: &[u8]) -> bool {
        let accepted = try_append(&mut self.engine, log, &[payload]).is_ok();
        if accepted {
            self.turn();
        }
        accepted
    }

    /// Publishes one batch, and waits until it has settled.
    pub fn store(&mut self, log: LogId, payloads: &[Vec<u8>]) {
        self.publish(log, payloads);
        self.settle(log);
    }

    pub fn settle(&mut self, log: LogId) {
        self.run_until(|volume| volume.engine.log(log).is_some_and(|log| log.is_settled()));
    }

    pub fn read(&mut self, log: LogId, from: Offset, bytes_max: usize) -> Result<Vec<Batch>, ReadError> {
        let read = ReadId(self.next_read);
        self.next_read += 1;
        self.engine.read(read, log, from, Offset(u64::MAX), bytes_max);
        loop {
            self.turn();
            let found = self.events.iter().position(|event| match event {
                Event::Page { read: of, .. } | Event::ReadFailed { read: of, .. } => *of == read,
                _ => false,
            });
            match found.and_then(|at| self.events.remove(at)) {
                Some(Event::Page { batches, .. }) => return Ok(batches),
                Some(Event::ReadFailed { error, .. }) => return Err(error),
                _ => self.step(),
            }
        }
    }

    /// Every record from the start of the log. A skipped range appears as its first and last offset, without payloads.
    pub fn read_log(&mut self, log: LogId) -> Result<Records, ReadError> {
        let mut records = Records::new();
        let machine = self.log(log);
        let (mut at, end) = (machine.start(), machine.settled_end());
        while at < end {
            let batches = self.read(log, at, 64 << 10)?;
            assert!(!batches.is_empty(), "something is between {at} and {end}");
            for batch in batches {
                at = take_records(&batch, at, &mut records);
            }
        }
        Ok(records)
    }

    /// Like [`TestVolume::read_log`], but continues past damage. Also returns the ranges that were reported as damaged.
    pub fn read_around(&mut self, log: LogId) -> (Records, Vec<(u64, u64)>) {
        let (mut records, mut holes) = (Records::new(), Vec::new());
        let machine = self.log(log);
        let (mut at, end) = (machine.start(), machine.settled_end());
        while at < end {
            let batches = match self.read(log, at, 64 << 10) {
                Ok(batches) => batches,
                Err(ReadError::Damaged { from, next, .. }) => {
                    assert!(from <= at && at < next && next <= end, "{from}..{next} at {at} of {end}");
                    holes.push((from.0, next.0));
                    at = next;
                    continue;
                }
                Err(error) => panic!("at {at}: {error}"),
            };
            assert!(!batches.is_empty(), "something is between {at} and {end}");
            for batch in batches {
                at = take_records(&batch, at, &mut records);
            }
        }
        (records, holes)
    }

    pub fn close(mut self) -> AnyDisk {
        self.engine.close();
        self.wait_for(|event| matches!(event, Event::Closed));
        // The process exits, which releases the volume's lock.
        self.disk.sim().kill();
        self.disk
    }
}

pub fn faults() -> DiskFaults {
    DiskFaults::slow(Duration::from_micros(100))
}

pub fn fresh_disk(seed: u64) -> AnyDisk {
    AnyDisk::Plain(SimDisk::new(seed, &[VOLUME_BYTES], faults()))
}

pub fn from_image(seed: u64, image: DiskImage) -> AnyDisk {
    AnyDisk::Plain(SimDisk::from_image(seed, image, faults()))
}

pub fn traced(seed: u64, image: DiskImage) -> AnyDisk {
    AnyDisk::Traced(TraceDisk::new(SimDisk::from_image(seed, image.clone(), faults()), image))
}

pub fn payload(rng: &mut SimRng, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    rng.fill(&mut bytes);
    bytes
}

/// Dumps bytes as text: one line with the number and hex of each nonzero block, without its trailing zeros.
pub fn to_text(bytes: &[u8]) -> String {
    let mut text = format!("{} bytes\n", bytes.len());
    for (number, block) in bytes.chunks(4_096).enumerate() {
        let used = block.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        if used > 0 {
            text += &format!("block {number} {}\n", hex::encode(&block[..used]));
        }
    }
    text
}

pub fn from_text(text: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for line in text.lines() {
        let words: Vec<&str> = line.split(' ').collect();
        match words[..] {
            [len, "bytes"] => bytes = vec![0; len.parse().expect("a length")],
            ["block", number, digits] => {
                let at = number.parse::<usize>().expect("a number") * 4_096;
                let block = hex::decode(digits).expect("hex");
                bytes[at..at + block.len()].copy_from_slice(&block);
            }
            _ => panic!("not a line of a dump: {line:?}"),
        }
    }
    bytes
}

pub fn dump_volume(image: &DiskImage) -> String {
    let mut text = String::new();
    for (path, _) in image.files() {
        let bytes = image.read(&path).expect("it is listed");
        text += &format!("file {}\n{}", path.as_str(), to_text(&bytes));
    }
    text
}

/// A disk with the files of a dump.
pub fn load_volume(text: &str) -> AnyDisk {
    use felix_logstore::script::{DiskQueue, Scripts};
    use felix_runtime::file::{DiskPath, OpenFlags, OpenMode};
    let mut disk = fresh_disk(1);
    let disk_queue = DiskQueue::new(1, pool(), Reservations::default());
    let mut scripts: Scripts<()> = Scripts::new(disk_queue.clone());
    for file in text.split("file ").skip(1) {
        let (name, rest) = file.split_once('\n').expect("a name");
        let path = DiskPath::new(VOLUME, name).expect("a path");
        let bytes = from_text(rest);
        let queue = disk_queue.clone();
        scripts.start(async move {
            let parent = path.parent();
            if !parent.parent().is_root() {
                queue.make_dir(parent.parent()).await.expect("a directory");
            }
            queue.make_dir(parent).await.ok();
            let (file, _) = queue.open(path, OpenFlags::plain(OpenMode::CreateNew)).await.expect("a file");
            queue.presize(file, bytes.len() as u64).await.expect("space");
            for (number, block) in bytes.chunks(4_096).enumerate() {
                if block.iter().any(|byte| *byte != 0) {
                    queue.write_bytes(file, number as u64 * 4_096, block).await.expect("a write");
                }
            }
            queue.close(file).await;
        });
        while !scripts.is_empty() {
            while let Some((token, op)) = disk_queue.poll_op() {
                disk.submit(token, op).expect("room");
            }
            if let Some(due) = disk.sim().next_due() {
                disk.sim().advance_to(due);
            }
            while let Some(done) = disk.poll_done() {
                scripts.complete(done);
            }
        }
    }
    disk
}
