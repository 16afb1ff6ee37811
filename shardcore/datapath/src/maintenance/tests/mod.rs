//! Runs the jobs on real engines and a simulated disk, without a core.

mod scrub;
mod segment_repair;
mod snapshots;
mod state_compaction;
mod stream_compaction;
mod volume_move;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use felix_control::CleanupPolicy;
use felix_logstore::engine::{Event as LogEvent, ReadError};
use felix_logstore::id::Fsync;
use felix_logstore::log::{AppendMeta, Log};
use felix_runtime::counters::counters;
use felix_runtime::file::Disk;
use felix_runtime::sim::{DiskImage, SimDisk, TraceDisk};
use felix_wire::client::Entry;
use felix_wire::id::{CoreId, Generation, Incarnation, ShardIndex};

use super::*;
use crate::admin_messages::{Routes, StreamName, StreamRoute};
use crate::cluster::TopicSettings;
use crate::count::counters::{CoreCounters, Counter};
use crate::env::Env;
use crate::id::{Resource, StreamUid};
use crate::logs::{LogSource, ReplicaView, StoreSettings};
use crate::projection::snapshot::Keyed;

const MS: Duration = Duration::from_millis(1);
const SWEEP: Duration = Duration::from_millis(50);
const SHARD: ShardId = shard(1);
const KEY: ShardKey = ShardKey { name: 1, incarnation: Incarnation(1) };

const fn shard(stream: u64) -> ShardId {
    ShardId { stream: StreamUid(stream), shard: ShardIndex(0) }
}

/// What a test pretends about its shards.
#[derive(Default)]
struct TestShards {
    replica: Option<ReplicaView>,
    /// Nothing from this offset on is committed.
    commit_limit: Option<Offset>,
    moving: BTreeSet<ShardId>,
    copy_bytes_per_sec: u64,
    keys: Option<(LogAt, Box<dyn Keyed>)>,
    /// The backlogs of the producers that are not saved yet.
    producers: BTreeMap<ShardId, u64>,
}

impl Shards for TestShards {
    fn view(&self, at: LogAt, logs: &Logs) -> Option<LogView> {
        let view = logs.view(at)?;
        let committed_end = view.committed_end.min(self.commit_limit.unwrap_or(Offset(u64::MAX)));
        let replica = self.replica.map(|replica| ReplicaView { end: view.committed_end, ..replica });
        Some(LogView { committed_end, replica, ..view })
    }

    fn is_moving(&self, shard: ShardId) -> bool {
        self.moving.contains(&shard)
    }

    fn copy_bytes_per_sec(&self, _: &Logs) -> u64 {
        self.copy_bytes_per_sec
    }

    fn savable(&mut self, _: LogAt, _: &Logs) -> Option<Savable<'_>> {
        let committed_end = self.commit_limit.unwrap_or(Offset(u64::MAX));
        Some(Savable { projection: &mut *self.keys.as_mut()?.1, committed_end })
    }

    fn visit_savable(&mut self, visit: &mut dyn FnMut(LogAt, Savable<'_>)) {
        if let Some((at, keys)) = &mut self.keys {
            visit(*at, Savable { projection: &mut **keys, committed_end: Offset(0) });
        }
    }

    fn due_producers(&mut self, _: Option<Tick>, _: &mut Logs) -> Vec<(u64, ShardId)> {
        self.producers.iter().map(|(shard, backlog)| (*backlog, *shard)).collect()
    }

    fn save_producers(&mut self, shard: ShardId, _: &mut Logs) {
        self.producers.remove(&shard);
    }
}

/// A scheduler and one served log, with a few sealed segments of records that share 4 keys.
struct TestJobs {
    disk: TraceDisk<SimDisk>,
    logs: Logs,
    at: LogAt,
    scheduler: Scheduler,
    shards: TestShards,
    env: Env,
    outputs: Vec<Output>,
    next_sweep: Tick,
}

impl TestJobs {
    fn new(configure: impl FnOnce(&mut StoreSettings)) -> TestJobs {
        let mut settings = crate::logs::tests::settings(Fsync::OnCommit);
        configure(&mut settings);
        let (mut disk, mut logs, _) = crate::logs::tests::boot(DiskImage::empty(&[1 << 30; 2]), settings, 1);
        let at = logs.bring(0, KEY, LogSource::New, logs.whole_config()).unwrap();
        logs.serve(at, SHARD, LogRole::Records);
        let (now, mut scheduler) = (disk.inner().now(), Scheduler::default());
        scheduler.open(&logs, now);
        let env = Env {
            core: CoreId(0),
            cores: 1,
            boot: 1,
            limits: Arc::default(),
            counters: CoreCounters::new(counters(Counter::ALL.len()).0),
            routes: Arc::default(),
            now,
            unix_ms: 0,
            steady_ms: 0,
            timeline: Default::default(),
        };
        let (shards, outputs) = (TestShards::default(), Vec::new());
        let mut jobs = TestJobs { disk, logs, at, scheduler, shards, env, outputs, next_sweep: now };
        (0..150).for_each(|index| jobs.append(index % 4));
        jobs.pass(1_000);
        assert!(jobs.log().sealed().count() >= 3);
        jobs.outputs.clear();
        jobs
    }

    fn append(&mut self, key: u8) {
        let record = Entry { key: Some(&[key]), ..Entry::plain(&[7; 4 << 10]) }.to_bytes();
        let meta = AppendMeta { generation: Generation(1), timestamp_ms: 1, producer: None, annotated: true };
        let write = |logs: &mut Logs, at: LogAt| logs.engine(at).unwrap().write(at.log, meta, &record);
        let is_written =
            (0..1_000).any(|_| write(&mut self.logs, self.at).inspect_err(|_| self.step()).is_ok());
        assert!(is_written);
        self.logs.note_batch(record.len());
        self.until(|jobs| jobs.log().is_settled());
    }

    /// Makes the log that of a compacted stream.
    fn compact(&mut self) {
        let route = StreamRoute {
            resource: Resource::Stream,
            uid: SHARD.stream,
            name: StreamName { tenant: "t".into(), namespace: "n".into(), stream: "s".into() },
            incarnation: KEY.incarnation,
            mapping: Default::default(),
            log: Some(Default::default()),
            owners: Vec::new(),
            growth: None,
        };
        let (mut routes, mut topic) = (Routes::new(1, [Arc::new(route)], []), TopicSettings::default());
        topic.cleanup.policy = CleanupPolicy::Compact;
        routes.cluster.topics.insert(SHARD.stream, topic);
        self.env.routes = Arc::new(routes);
    }

    /// Reports damage in the first segment of a log that has another copy. Its reads still succeed, as borrowed ones do.
    fn report_damage(&mut self) {
        self.shards.replica.get_or_insert_default().has_other_members = true;
        let segment = self.log().sealed().next().unwrap().seq;
        self.handle(Event::Damaged(Damage { at: self.at, segment, offsets: Offset(1)..Offset(2) }));
    }

    fn log(&self) -> &Log {
        self.logs.log(self.at).unwrap()
    }

    fn count(&self, counter: Counter) -> u64 {
        self.env.counters.get(counter)
    }

    fn has_output(&self, is_wanted: impl Fn(&Output) -> bool) -> bool {
        self.outputs.iter().any(is_wanted)
    }

    fn handle(&mut self, event: Event<'_>) {
        self.scheduler.handle(event, &mut self.logs, &mut self.shards, &self.env);
        self.outputs.extend(std::iter::from_fn(|| self.scheduler.poll_output()));
    }

    /// Runs one turn: now if the engines have work, or else when the disk, a timer or a sweep is due.
    fn step(&mut self) {
        let disk = self.disk.inner();
        if !self.logs.is_due() {
            let timers = [disk.next_due(), self.logs.next_timeout(), self.scheduler.next_timeout()];
            disk.advance_to(timers.into_iter().flatten().fold(self.next_sweep, Tick::min).max(disk.now()));
        }
        let now = disk.now();
        (self.env.now, self.env.steady_ms) = (now, now.saturating_since(Tick::ZERO).as_millis() as u64);
        while let Some(done) = self.disk.poll_done() {
            self.logs.complete(now, done);
        }
        self.logs.poll(now);
        while let Some((volume, event)) = self.logs.poll_event() {
            self.handle_log_event(volume, event);
        }
        if self.scheduler.is_due(now) {
            self.handle(Event::Timeout);
        }
        if now >= self.next_sweep {
            self.next_sweep = now + SWEEP;
            self.handle(Event::Sweep);
        }
        while let Some((token, op)) = self.logs.poll_op() {
            self.disk.submit(token, op).unwrap();
        }
    }

    fn handle_log_event(&mut self, volume: u16, event: LogEvent) {
        let at = self.at;
        match event {
            LogEvent::Page { read, batches, .. } => {
                let reader = self.logs.take_read(read).unwrap().reader;
                self.handle(Event::Page { reader, read: Ok(&batches) });
            }
            LogEvent::ReadFailed { read, error, .. } => {
                let reader = self.logs.take_read(read).unwrap().reader;
                let ReadError::Damaged { from, next, .. } = error else { panic!("{error}") };
                self.handle(Event::Page { reader, read: Err(&PageLoss::Damaged { from, next }) });
            }
            LogEvent::Verified { verified, .. } => self.handle(Event::Verified { at, verified: &verified }),
            LogEvent::Rewritten { result, .. } => self.handle(Event::Rewritten { at, result }),
            LogEvent::Transferred { key, result } => self.handle(Event::Transferred { key, result }),
            LogEvent::Released { machine, .. } => {
                self.handle(Event::Released(KEY, Grant { volume, source: LogSource::Moved(machine) }));
            }
            _ => {}
        }
    }

    /// Changes a byte of the first record on the disk.
    fn corrupt(&mut self) {
        let sealed = self.log().sealed().next().unwrap();
        let path = felix_logstore::names::segment(felix_runtime::file::VolumeId(0), KEY, sealed.seq);
        let byte =
            self.disk.inner().image().read(&path).unwrap().windows(64).position(|bytes| bytes == [7; 64]);
        self.disk.inner().damage(&path, byte.unwrap() as u64, &[8]).unwrap();
    }

    #[track_caller]
    fn until(&mut self, is_done: impl Fn(&TestJobs) -> bool) {
        for _ in 0..100_000 {
            if is_done(self) {
                return;
            }
            self.step();
        }
        panic!("no progress");
    }

    fn pass(&mut self, ms: u32) {
        let end = self.env.now + MS * ms;
        self.until(|jobs| jobs.env.now >= end);
    }
}

#[test]
fn an_idle_scheduler_is_never_due() {
    let jobs = TestJobs::new(|_| {});
    assert_eq!(jobs.scheduler.next_timeout(), None);
    assert!(!jobs.scheduler.is_due(jobs.env.now + MS * 1_000_000));
}
