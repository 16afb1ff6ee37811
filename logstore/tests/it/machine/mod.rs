//! An engine on the real disk of the machine that runs the tests.

use std::collections::{HashSet, VecDeque};
use std::path::Path;
use std::time::Duration;

use felix_logstore::driver::Driver;
use felix_logstore::engine::{Engine, EngineConfig, Event, LogId, ReadId};
use felix_logstore::id::{Fsync, ShardKey};
use felix_logstore::log::{ClaimError, Log, LogConfig};
use felix_logstore::recovery::{LOCK_WAIT, Recovered, Recovery, RecoveryConfig};
use felix_runtime::clock::Clock;
use felix_runtime::executor::{CoreIo, CoreSpec, spawn_core};
use felix_runtime::file::{Disk, Done, FileId, Files, FilesSettings, Full, Op, Outcome, Token, VolumeId};
use felix_runtime::udp::{BufferSizes, DEFAULT_PINNED_BYTES, ReusePortGroup};
use felix_runtime::waker::CoreWaker;
use felix_wire::id::{CoreId, Incarnation};

use crate::support::try_append;
pub use dir::Dir;
use quota::Quota;

mod dir;
pub mod quota;

/// How long a test waits for one thing before it fails.
pub const LONG: Duration = Duration::from_secs(60);
const SETTINGS: FilesSettings = FilesSettings { ops_max: 128, pool_bytes: 48 << 20 };
pub const KEY: ShardKey = ShardKey { name: 0xfe11, incarnation: Incarnation(1) };

/// The real disk, optionally limited by a quota.
pub struct RealDisk {
    files: Files,
    quota: Option<Quota>,
    pub segment_reads: SegmentReads,
}

/// Counts the bytes read from segment files.
#[derive(Default)]
pub struct SegmentReads {
    pub bytes: usize,
    files: HashSet<FileId>,
    tokens: HashSet<Token>,
}

impl SegmentReads {
    fn submitted(&mut self, token: Token, op: &Op) {
        match op {
            Op::Open { path, .. } if path.name().ends_with(".seg") => self.tokens.insert(token),
            Op::Read { file, .. } if self.files.contains(file) => self.tokens.insert(token),
            Op::Close { file } => self.files.remove(file),
            _ => false,
        };
    }

    fn completed(&mut self, done: &Done) {
        match self.tokens.take(&done.token).and(done.result.as_ref().ok()) {
            Some(Outcome::Opened { file, .. }) => _ = self.files.insert(*file),
            Some(Outcome::Read(data)) => self.bytes += data.len(),
            _ => {}
        }
    }
}

impl Disk for RealDisk {
    fn submit(&mut self, token: Token, op: Op) -> Result<(), Full> {
        self.segment_reads.submitted(token, &op);
        match &mut self.quota {
            Some(quota) => quota.submit(&mut self.files, token, op),
            None => self.files.submit(token, op),
        }
    }

    fn poll_done(&mut self) -> Option<Done> {
        let done = match &mut self.quota {
            Some(quota) => quota.poll_done(&mut self.files),
            None => self.files.poll_done(),
        }?;
        self.segment_reads.completed(&done);
        Some(done)
    }

    fn in_flight(&self) -> usize {
        self.files.in_flight()
    }
}

pub struct Core {
    pub io: CoreIo,
    pub disk: RealDisk,
    pub volume: VolumeId,
    pub driver: Driver,
    pub events: VecDeque<Event>,
}

impl Core {
    pub fn recover(&mut self) -> Recovered {
        let config = RecoveryConfig {
            volume: self.volume,
            boot: [1; 16],
            entropy: u64::from(std::process::id()),
            first_token: 1 << 40,
            lock_wait: LOCK_WAIT,
        };
        let mut recovery = Recovery::new(config, self.disk.files.pool().clone());
        let mut driver = Driver::default();
        let until = self.io.now() + LONG;
        loop {
            if let Some(result) = driver.recover(&mut self.disk, &mut recovery) {
                return result.expect("the volume can be used");
            }
            assert!(self.io.now() < until, "recovery does not end");
            self.disk.files.hand_over();
            self.io.wait(Some(until));
        }
    }

    pub fn engine(&mut self) -> Engine {
        self.engine_with(|_| {}, &log_config())
    }

    pub fn engine_with(&mut self, change: impl FnOnce(&mut EngineConfig), logs: &LogConfig) -> Engine {
        let recovered = self.recover();
        assert!(recovered.refused.is_empty(), "{:?}", recovered.refused);
        let mut config =
            EngineConfig::new(self.volume, CoreId(0), recovered.run, [1; 16], 7 * recovered.run.0);
        config.slot_bytes = 4 << 20;
        config.space_low_bytes = 1;
        config.space_high_bytes = 2;
        change(&mut config);
        let now = self.io.now();
        let mut engine =
            Engine::new(config, self.disk.files.pool().clone(), now).expect("a sound configuration");
        for state in recovered.logs {
            engine.adopt(Log::from_state(state, logs.clone())).expect("room");
        }
        engine
    }

    pub fn turn(&mut self, engine: &mut Engine) {
        let others = self.driver.turn(&mut self.disk, engine, self.io.now());
        assert!(others.is_empty(), "only the engine requests operations");
        while let Some(event) = engine.poll_event() {
            let failed = matches!(
                event,
                Event::DiskTrouble { .. } | Event::Stopped { .. } | Event::CreateFailed { .. }
            );
            assert!(!failed, "{event:?}");
            self.events.push_back(event);
        }
    }

    pub fn until(&mut self, engine: &mut Engine, mut done: impl FnMut(&Engine, &VecDeque<Event>) -> bool) {
        let until = self.io.now() + LONG;
        loop {
            self.turn(engine);
            if done(engine, &self.events) {
                return;
            }
            assert!(self.io.now() < until, "it does not come");
            let timeout = engine.next_timeout().map_or(until, |timeout| timeout.min(until));
            self.disk.files.hand_over();
            self.io.wait(Some(timeout));
        }
    }

    /// Runs until `events` has an event that `is_wanted` accepts.
    pub fn wait_for(&mut self, engine: &mut Engine, is_wanted: impl Fn(&Event) -> bool) {
        self.until(engine, |_, events| events.iter().any(&is_wanted));
    }

    pub fn settle(&mut self, engine: &mut Engine, log: LogId) {
        self.until(engine, |engine, _| engine.log(log).expect("there").is_settled());
    }

    /// Shuts the engine down gracefully.
    pub fn close(&mut self, engine: &mut Engine) {
        engine.close();
        self.wait_for(engine, |event| matches!(event, Event::Closed));
    }

    pub fn create(&mut self, engine: &mut Engine) -> LogId {
        self.create_as(engine, KEY, log_config())
    }

    pub fn create_as(&mut self, engine: &mut Engine, key: ShardKey, config: LogConfig) -> LogId {
        let log = engine.create(key, config).expect("a new key");
        self.wait_for(engine, |event| matches!(event, Event::Created { log: created } if *created == log));
        log
    }

    /// Publishes batches of one record, as many as fit in `in_flight`, and waits until all are durable.
    pub fn publish(&mut self, engine: &mut Engine, log: LogId, records: &[Vec<u8>], in_flight: u64) {
        let first = engine.log(log).expect("there").claimed_end().0;
        let mut next = 0;
        while next < records.len() {
            let settled = engine.log(log).expect("there").settled_end().0;
            let record = &records[next];
            let room = first + next as u64 - settled < in_flight;
            if room {
                match try_append(engine, log, &[record]) {
                    Ok(()) => {
                        next += 1;
                        continue;
                    }
                    Err(ClaimError::NoRoom) => {}
                    Err(error) => panic!("{error}"),
                }
            }
            self.until(engine, |engine, events| {
                let moved = engine.log(log).expect("there").settled_end().0 > settled;
                moved || events.iter().any(|event| matches!(event, Event::Room { .. }))
            });
            self.events.clear();
        }
        self.settle(engine, log);
    }

    /// Publishes `records` as one batch, and waits until it has settled.
    pub fn publish_batch(&mut self, engine: &mut Engine, log: LogId, records: &[Vec<u8>]) {
        while let Err(error) = try_append(engine, log, records) {
            assert_eq!(error, ClaimError::NoRoom);
            self.events.clear();
            self.wait_for(engine, |event| matches!(event, Event::Room { .. }));
        }
        self.settle(engine, log);
    }

    pub fn read_all(&mut self, engine: &mut Engine, log: LogId) -> Vec<Vec<u8>> {
        let end = engine.log(log).expect("there").settled_end();
        let mut at = engine.log(log).expect("there").start();
        let mut records = Vec::new();
        while at < end {
            engine.read(ReadId(at.0), log, at, end, 1 << 20);
            let page = |event: &Event| matches!(event, Event::Page { .. } | Event::ReadFailed { .. });
            self.wait_for(engine, page);
            let found = self.events.iter().position(page).expect("a page");
            match self.events.remove(found) {
                Some(Event::Page { batches, .. }) => {
                    for batch in batches {
                        records.extend(batch.records().map(|record| record.payload.to_vec()));
                        at = batch.head().end();
                    }
                }
                other => panic!("{other:?}"),
            }
        }
        records
    }
}

pub fn log_config() -> LogConfig {
    LogConfig { policy: Fsync::OnCommit, segment_bytes_max: 16 << 20, ..LogConfig::default() }
}

pub fn on_core(dir: &Dir, test: impl FnOnce(&mut Core) + Send + 'static) {
    on_volume(&dir.0, None, test);
}

/// Runs `test` on a core with the volume in `root`, optionally limited to `quota_bytes`.
pub fn on_volume<T: Send + 'static>(
    root: &Path,
    quota_bytes: Option<u64>,
    test: impl FnOnce(&mut Core) -> T + Send + 'static,
) -> T {
    let group =
        ReusePortGroup::bind(([127, 0, 0, 1], 0).into(), 1, BufferSizes::default()).expect("a free port");
    let spec = CoreSpec {
        index: 0,
        cpu: None,
        spin: Duration::ZERO,
        name: "test-log".to_owned(),
        pinned_bytes: DEFAULT_PINNED_BYTES,
        clock: Clock::start(),
        waker: CoreWaker::new(),
    };
    let root = root.to_owned();
    let socket = group.sockets.into_iter().next().expect("one socket");
    let join = spawn_core(spec, socket, move |mut io| async move {
        let mut files = Files::with_fallback(&mut io, SETTINGS);
        let volume = files.open_volume(&root).expect("a usable volume");
        let disk =
            RealDisk { files, quota: quota_bytes.map(Quota::new), segment_reads: SegmentReads::default() };
        let mut core = Core { io, disk, volume, driver: Driver::default(), events: VecDeque::new() };
        let result = test(&mut core);
        core.disk.files.close();
        result
    });
    join.expect("the core starts").join().expect("the core ends")
}
