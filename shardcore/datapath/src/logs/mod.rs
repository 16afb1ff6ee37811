//! The log engines of one core, one per volume. Sans-io: emits disk operations and receives their completions.
//! Scope: one per core that has volumes. Owns: the engines, the grants, which shard each open log serves, the reads in flight,
//! the faults found so far.
//! Invariants: a log is open in only one engine; a log is created only when the admin thread has confirmed that it
//! never existed; every operation of an engine is emitted once, in order.
//! Not here: what a shard does with settled records (`shard::log`), running the operations (`turn::run`).

pub(crate) mod commit;
pub(crate) mod cursor;
mod faults;
mod grants;
pub mod history;
pub(crate) mod loader;
mod metrics;
mod reads;
pub(crate) mod replica_disk;
mod replica_reads;
#[cfg(test)]
pub(crate) mod tests;
mod view;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use felix_logstore::engine::{
    Checkpoint, Engine, EngineConfig, Event, LogId, Reservations, RewriteStep, ScrubMark,
};
use felix_logstore::id::{Fsync, Run, ShardKey};
use felix_logstore::limits::DEEP_BYTES;
use felix_logstore::log::{Log, LogConfig, LogState};
use felix_logstore::retention::Retention;
use felix_logstore::segment::size_class;
use felix_logstore::transfer::Step;
use felix_runtime::clock::{Tick, Timeline};
use felix_runtime::file::{BufPool, DiskError, Done, Op, Token, VolumeId};
use felix_wire::id::{CoreId, Offset, Sequence};
use felix_wire::routing::Partitioners;
use slab::Slab;

use crate::id::{LogRole, ShardId};
pub use cursor::PageLoss;
use faults::DiskFaults;
pub(crate) use faults::Faults;
pub(crate) use grants::Grant;
use grants::Grants;
use history::Remote;
pub(crate) use reads::{PageFor, PageReader, ParkedRead};
use reads::{PageWanted, Wanted};
use replica_reads::{REPLICA_READS_MAX, ReplicaReads};
pub(crate) use view::{LogView, ReplicaView};

/// Ends every message about a damaged or refused log.
pub(crate) const REPAIR_HINT: &str = "stop the broker, then run `felix-broker inspect log DIR` on its storage directory (by \
    default `log` in data_dir) for details, or `felix-broker repair log DIR` to keep what is readable";

/// The size of each engine's token range. A process never issues that many operations.
const TOKENS_PER_VOLUME: u64 = 1 << 56;
/// Concurrent reads per engine. Each holds buffers from the core's pool.
const READS_MAX: usize = 16;
/// Disk operations in flight per engine. The core's disk takes this many for each volume, so one that hangs blocks no other.
pub const OPS_PER_VOLUME: usize = 256;

/// The smallest size that `fit_segments` chooses, because each segment costs a sync of its header.
const FITTED_BYTES_MIN: u64 = 256 << 10;

/// The settings of a core's logs.
#[derive(Clone, Debug)]
pub struct StoreSettings {
    pub policy: Fsync,
    /// The flush interval under `Fsync::Periodic`.
    pub flush_every: Duration,
    pub segment_bytes_first: u64,
    pub segment_bytes_max: u64,
    pub slot_bytes: u64,
    /// Bytes in flight to the disk, per core and volume. Publishes wait at this limit.
    pub memory_bytes_max: usize,
    /// Memory for the cached indexes of segments, per core.
    pub index_bytes_max: u64,
    /// Writes are refused below this much free space, and resume above `space_high_bytes`.
    pub space_low_bytes: u64,
    pub space_high_bytes: u64,
    /// The default for streams that set none.
    pub retention: Retention,
    pub retain_every: Duration,
    /// Bytes per second that a core reads or copies to compact logs; 0 disables compaction.
    pub compact_bytes_per_sec: u64,
    /// The keys that one pass over a compacted stream's log may hold.
    pub compact_keys_max: usize,
    pub rebuild: RebuildRate,
    /// What a core reads to find damage; 0 disables that.
    pub scrub_bytes_per_sec: u64,
    /// The scrub runs faster if that is needed to verify every log within this time. Zero keeps it at its rate.
    pub scrub_period: Duration,
    /// Where the scrub of the previous process stopped.
    pub scrub_marks: Arc<BTreeMap<ShardKey, ScrubMark>>,
    /// How long a record of a tiered stream waits for its segment to be sealed before it is uploaded anyway.
    pub offload_after: Duration,
}

/// What a core sends to learners beyond the live write rate.
#[derive(Clone, Copy, Debug)]
pub struct RebuildRate {
    /// 0 is unlimited.
    pub bytes_per_sec: u64,
    /// No operator has chosen that rate, so copies use idle capacity when they can.
    pub adapts: bool,
}

impl RebuildRate {
    /// Takes the setting `rebuild_bytes_per_sec`.
    pub fn new(setting: Option<u64>) -> RebuildRate {
        RebuildRate { bytes_per_sec: setting.unwrap_or(64 << 20), adapts: setting.is_none() }
    }
}

/// A volume's state after recovery.
#[derive(Clone, Debug)]
pub struct VolumeStart {
    pub run: Run,
    /// The volume's boot id.
    pub boot: [u8; 16],
    /// Random, and different for every core and start.
    pub entropy: u64,
    /// The same for every core.
    pub reservations: Reservations,
}

/// Where a log is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LogAt {
    pub volume: u16,
    pub log: LogId,
}

/// Where a log comes from.
#[derive(Debug)]
pub enum LogSource {
    /// The log never existed on this node.
    New,
    Recovered(Box<LogState>),
    /// Another core gave it away.
    Moved(Box<Log>),
}

/// Why a publish was refused permanently. It claimed no offsets, or they were discarded before any reader saw them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotWritten {
    /// The volume of the log is nearly full.
    NoSpace { volume: u16 },
    /// The rest of the volume is kept for other tenants or streams.
    HeldBack { volume: u16 },
    /// No majority of the shard's replicas has space.
    ReplicasFull,
    /// The directory of the log's volume is gone.
    VolumeGone { volume: u16 },
    /// The log needs a new file and cannot create one.
    NoFile { volume: u16 },
    /// The log failed and accepts no writes until the process restarts.
    Stopped { volume: u16 },
    /// Too large for one batch of the log.
    TooLarge,
    /// The producer state cannot be read from the log.
    Unreadable,
    /// The log is damaged where the producer state lies, and no other replica has supplied that part yet.
    Repairing,
    /// Offsets below this one are damaged, and batches of the producer may be among them.
    Damaged { next: Offset },
    /// The sequence number does not match the producer's state.
    Number(NumberRefusal),
    /// It was routed by fewer shards than the stream has now. If `proven`, no earlier attempt was written either.
    ShardsAdded { proven: bool },
    /// None of the partitioners that the compacted stream allows puts all its keys in this shard.
    Misplaced { allowed: Partitioners },
    /// The stream was deleted, along with its log.
    Deleted,
}

impl NotWritten {
    /// The volume, if that is at fault.
    pub fn volume(self) -> Option<u16> {
        use NotWritten::{HeldBack, NoFile, NoSpace, Stopped, VolumeGone};
        match self {
            NoSpace { volume }
            | HeldBack { volume }
            | VolumeGone { volume }
            | NoFile { volume }
            | Stopped { volume } => Some(volume),
            _ => None,
        }
    }
}

/// Why an idempotent publish was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NumberRefusal {
    Gap { expected: Sequence },
    Expired,
    Reused,
    Unknown,
}

struct WaitingRewrite {
    at: LogAt,
    step: RewriteStep,
}

/// A core's log engines and the reads in flight on them.
pub struct Logs {
    settings: StoreSettings,
    engines: Vec<Engine>,
    grants: Grants,
    faults: DiskFaults,
    serving: BTreeMap<LogAt, (ShardId, LogRole)>,
    /// Logs that recovery refused although their shard is served, with the reason.
    pub refused: BTreeMap<ShardKey, Arc<str>>,
    /// Starts that replicated logs are to move to, once their replicas agree.
    pub trims: Vec<(LogAt, Offset)>,
    /// Every broker reads state batches.
    pub keeps_state: bool,
    /// The totals of the counters `PublishCopiedBytes` and `PublishHashedBytes`.
    pub copied_bytes: u64,
    pub hashed_bytes: u64,
    reads: Slab<PageWanted>,
    /// Reads that wait until others have ended.
    waiting: VecDeque<PageWanted>,
    replica_reads: ReplicaReads,
    /// Steps that wait for their engine, which compaction and repair share.
    rewrites: Vec<WaitingRewrite>,
    remote: Remote,
    /// The size of the latest batch.
    batch_bytes: usize,
    /// Work was started since the last `poll`, so another is due. Reads from memory have already completed.
    poll_due: bool,
    closed: usize,
    /// Each volume's last disk error, and when it was logged.
    troubles: Vec<Option<(DiskError, Tick)>>,
}

impl Logs {
    /// Opens one engine per volume, with no logs.
    ///
    /// # Errors
    /// Names the limit that conflicts with the others.
    pub fn open(
        settings: StoreSettings,
        core: CoreId,
        volumes: &[VolumeStart],
        pool: &BufPool,
        now: Tick,
    ) -> Result<Logs, &'static str> {
        let mut engines = Vec::with_capacity(volumes.len());
        for (index, volume) in volumes.iter().enumerate() {
            let number = u16::try_from(index).map_err(|_| "too many volumes")?;
            let config = EngineConfig {
                first_token: TOKENS_PER_VOLUME * u64::from(number),
                slot_bytes: settings.slot_bytes,
                buffered: settings.policy != Fsync::OnCommit,
                memory_bytes_max: settings.memory_bytes_max,
                index_bytes_max: settings.index_bytes_max / volumes.len() as u64,
                flush_every: settings.flush_every,
                space_low_bytes: settings.space_low_bytes,
                space_high_bytes: settings.space_high_bytes,
                reads_max: READS_MAX + REPLICA_READS_MAX,
                pool_fill_bytes: settings.segment_bytes_max.min(64 << 20),
                reservations: volume.reservations.clone(),
                ..EngineConfig::new(VolumeId(number), core, volume.run, volume.boot, volume.entropy)
            };
            engines.push(Engine::new(config, pool.clone(), now)?);
        }
        Ok(Logs {
            settings,
            keeps_state: false,
            copied_bytes: 0,
            hashed_bytes: 0,
            troubles: vec![None; engines.len()],
            engines,
            grants: Grants::default(),
            faults: DiskFaults::default(),
            serving: BTreeMap::new(),
            refused: BTreeMap::new(),
            trims: Vec::new(),
            reads: Slab::new(),
            waiting: VecDeque::new(),
            replica_reads: ReplicaReads::default(),
            rewrites: Vec::new(),
            remote: Remote::default(),
            batch_bytes: 0,
            poll_due: false,
            closed: 0,
        })
    }

    /// The settings that it was opened with.
    pub fn settings(&self) -> &StoreSettings {
        &self.settings
    }

    /// The configuration of a log with this retention. Segments roll often enough to honor the age limit.
    fn log_config(&self, retention: Retention) -> LogConfig {
        let retention = Retention {
            bytes: retention.bytes.or(self.settings.retention.bytes),
            age_ms: retention.age_ms.or(self.settings.retention.age_ms),
        };
        LogConfig {
            policy: self.settings.policy,
            segment_bytes_first: self.settings.segment_bytes_first,
            segment_bytes_max: self.settings.segment_bytes_max,
            roll_after: retention.age_ms.map(|ms| Duration::from_millis((ms / 4).clamp(1_000, 3_600_000))),
            retention,
        }
    }

    /// Where the log with that key is open.
    pub fn find(&self, key: ShardKey) -> Option<LogAt> {
        self.engines
            .iter()
            .zip(0..)
            .find_map(|(engine, volume)| engine.find(key).map(|log| LogAt { volume, log }))
    }

    /// The open log at `at`.
    pub fn log(&self, at: LogAt) -> Option<&Log> {
        self.engines.get(usize::from(at.volume))?.log(at.log)
    }

    /// The log with that key, when it is open here.
    pub(crate) fn log_by_key(&self, key: ShardKey) -> Option<&Log> {
        self.log(self.find(key)?)
    }

    /// A log that a shard may open over: it has nothing in flight and is not leaving this core. A log that is being
    /// released is not served until it comes back, even if idle, because its shard would end when it leaves.
    pub(crate) fn at_rest(&self, at: LogAt) -> Option<&Log> {
        self.log(at).filter(|log| log.is_settled() && !self.is_leaving(at))
    }

    /// Whether a log is being released or deleted.
    pub(crate) fn is_leaving(&self, at: LogAt) -> bool {
        self.engines.get(usize::from(at.volume)).is_some_and(|engine| engine.is_leaving(at.log))
    }

    /// Syncs an unreplicated log, and returns whether it can become replicated now.
    pub(crate) fn bring_to_rest(&mut self, at: LogAt) -> bool {
        let busy = |log: &&Log| !log.is_replicated() && !log.is_at_rest() && log.stopped().is_none();
        let Some(end) = self.log(at).filter(busy).map(Log::claimed_end) else { return true };
        self.engine_for_work(at).sync(at.log, end);
        false
    }

    /// The engine a log is open in.
    pub fn engine(&mut self, at: LogAt) -> Option<&mut Engine> {
        self.engines.get_mut(usize::from(at.volume))
    }

    /// Adopts or creates a log. `None` if the volume is missing, has no room for more logs, or already has the key.
    pub(crate) fn bring(
        &mut self,
        volume: u16,
        key: ShardKey,
        source: LogSource,
        config: LogConfig,
    ) -> Option<LogAt> {
        assert!(self.find(key).is_none_or(|at| at.volume == volume), "a log is open in only one engine");
        let engine = self.engines.get_mut(usize::from(volume))?;
        let log = match source {
            LogSource::New => engine.create(key, config)?,
            LogSource::Recovered(state) => engine.adopt(Log::from_state(*state, config))?,
            LogSource::Moved(log) => engine.adopt(*log)?,
        };
        Some(LogAt { volume, log })
    }

    /// The configuration of a log without retention, which only its own shard compacts.
    pub(crate) fn whole_config(&self) -> LogConfig {
        LogConfig {
            roll_after: None,
            retention: Retention::default(),
            ..self.log_config(Retention::default())
        }
    }

    /// Sizes a compacted log's next segments to about `bytes`, rounded to a size class.
    pub(crate) fn fit_segments(&mut self, at: LogAt, bytes: u64) {
        let most = self.settings.segment_bytes_max;
        let size = size_class(bytes, 0, most).max(FITTED_BYTES_MIN.min(most));
        let config = LogConfig {
            segment_bytes_first: self.settings.segment_bytes_first.min(size),
            segment_bytes_max: size,
            ..self.whole_config()
        };
        if self.log(at).is_some_and(|log| log.config().segment_bytes_max != size)
            && let Some(engine) = self.engine(at)
        {
            engine.configure(at.log, config);
        }
    }

    /// Rolls a log whose open segment exceeds the current segment size.
    pub(crate) fn roll_large(&mut self, at: LogAt) {
        if self.log(at).is_some_and(|log| log.open_bytes() > log.config().segment_bytes_max)
            && let Some(engine) = self.engine(at)
        {
            engine.roll(at.log);
        }
    }

    /// Records that the log now serves `shard`.
    pub fn serve(&mut self, at: LogAt, shard: ShardId, role: LogRole) {
        let earlier = self.serving.insert(at, (shard, role));
        debug_assert!(earlier.is_none_or(|(other, _)| other == shard), "a log serves one shard at a time");
    }

    /// Records that the log no longer serves a shard. It stays open.
    pub(crate) fn unserve(&mut self, at: LogAt) {
        self.serving.remove(&at);
    }

    /// Records a disk error. Returns whether to log it: a repeated error is logged once every ten seconds.
    fn note_trouble(&mut self, now: Tick, volume: u16, error: DiskError) -> bool {
        let Some(last) = self.troubles.get_mut(usize::from(volume)) else { return true };
        let new = last.is_none_or(|(before, at)| before != error || now >= at + Duration::from_secs(10));
        if new {
            *last = Some((error, now));
        }
        new
    }

    /// Whether the log cannot grow, because the rest of its volume is kept for others.
    pub(crate) fn is_held_back(&self, at: LogAt) -> bool {
        self.engines.get(usize::from(at.volume)).is_some_and(|engine| engine.is_held_back(at.log))
    }

    /// Whether a follower's log has records that wait for space.
    pub(crate) fn is_copy_blocked(&self, key: ShardKey) -> bool {
        let blocked = |at: LogAt| Some(self.engines.get(usize::from(at.volume))?.is_copy_blocked(at.log));
        self.find(key).and_then(blocked) == Some(true)
    }

    /// Whether the log refuses writes only because its other replicas lack space.
    pub(crate) fn has_full_replicas(&self, at: LogAt) -> bool {
        self.engines
            .get(usize::from(at.volume))
            .is_some_and(|engine| engine.has_space() && engine.refuses(at.log))
    }

    /// Why logs on this volume cannot grow.
    pub(crate) fn why_no_space(&self, volume: u16) -> NotWritten {
        let Some(engine) = self.engines.get(usize::from(volume)).filter(|engine| !engine.is_full()) else {
            return NotWritten::NoSpace { volume };
        };
        match self.troubles.get(usize::from(volume)).copied().flatten().map(|(error, _)| error) {
            Some(DiskError::TooManyFiles | DiskError::Io { .. } | DiskError::Denied) => {
                NotWritten::NoFile { volume }
            }
            _ if !engine.has_space() => NotWritten::NoSpace { volume },
            Some(DiskError::Missing | DiskError::NoVolume) => NotWritten::VolumeGone { volume },
            Some(DiskError::NoSpace) => NotWritten::NoSpace { volume },
            _ => NotWritten::NoFile { volume },
        }
    }

    /// The shard that a log serves, and its role.
    pub(crate) fn served_by(&self, at: LogAt) -> Option<(ShardId, LogRole)> {
        self.serving.get(&at).copied()
    }

    /// Records that a batch of `bytes` was appended.
    pub(crate) fn note_batch(&mut self, bytes: usize) {
        self.batch_bytes = bytes;
        self.poll_due = true;
    }

    /// Whether incoming batches are large enough to deserve one write each.
    pub(crate) fn takes_large_batches(&self) -> bool {
        self.batch_bytes >= DEEP_BYTES
    }

    /// Starts a step of a log's move between volumes.
    pub(crate) fn transfer(&mut self, volume: u16, key: ShardKey, step: Step) {
        self.poll_due = true;
        self.engines[usize::from(volume)].transfer(key, step);
    }

    /// Starts a check of the scrub. `Event::Verified` follows.
    pub fn verify(&mut self, at: LogAt, from: Checkpoint, until: Offset, bytes_max: usize) {
        self.engine_for_work(at).verify(at.log, from, until, bytes_max);
    }

    /// Starts a step of writing a compacted or repaired segment.
    pub fn rewrite(&mut self, at: LogAt, step: RewriteStep) {
        self.rewrites.push(WaitingRewrite { at, step });
        self.start_rewrite(at.volume);
    }

    fn start_rewrite(&mut self, volume: u16) {
        if !self.engines[usize::from(volume)].is_rewriting()
            && let Some(index) = self.rewrites.iter().position(|waiting| waiting.at.volume == volume)
        {
            let WaitingRewrite { at, step } = self.rewrites.remove(index);
            self.engine_for_work(at).rewrite(at.log, step);
        }
    }

    /// Drops the beginning of a log. `Event::StartMoved` follows.
    pub fn move_start(&mut self, at: LogAt, start: Offset) {
        if self.log(at).is_some_and(Log::is_replicated) {
            self.trims.push((at, start));
            self.poll_due = true;
        } else if let Some(engine) = self.engine(at) {
            engine.move_start(at.log, start);
        }
    }

    /// Takes the next step towards starting a log at exactly `start`. Call it until the log starts there.
    /// A tiered log waits until its manifest starts there.
    pub fn trim(&mut self, at: LogAt, start: Offset) {
        match self.remote.histories.get_mut(&at) {
            Some(history) => history.trim_to = history.trim_to.max(start),
            None => self.trim_local(at, start),
        }
    }

    /// Like `trim`, for the local part only.
    pub(crate) fn trim_local(&mut self, at: LogAt, start: Offset) {
        let Some(log) = self.log(at).filter(|log| log.start() < start) else { return };
        if log.is_replicated() {
            self.move_start(at, start);
        } else if log.durable_end() < start {
            self.make_durable(at);
        } else {
            self.engine_for_work(at).move_start(at.log, start);
            self.roll_below(at, start);
        }
    }

    /// Syncs what a log has settled, whatever its policy.
    pub(crate) fn make_durable(&mut self, at: LogAt) {
        self.engine_for_work(at).make_durable(at.log);
    }

    /// Seals the active segment if it begins below `start`, because only sealed segments can be removed.
    pub(crate) fn roll_below(&mut self, at: LogAt, start: Offset) {
        if self.log(at).and_then(|log| log.open().next()).is_some_and(|open| open.base < start) {
            self.engine_for_work(at).roll(at.log);
        }
    }

    /// Applies retention to the served logs. `limit` gives the offset that it must not pass, or `None` to skip a log.
    pub fn retain(&mut self, timeline: &Timeline, now_ms: u64, limit: impl Fn(&Log) -> Option<Offset>) {
        let start_of = |at: &LogAt| {
            let end = self.log(*at).filter(|log| !log.is_replicated()).and_then(&limit)?;
            Some((*at, self.retention_start(*at, timeline, now_ms, end, 0)?))
        };
        for (at, start) in self.serving.keys().filter_map(start_of).collect::<Vec<_>>() {
            self.move_start(at, start);
        }
    }

    /// Where retention would move the start of a log, at most to `limit`. [`Logs::retain`] skips replicated logs.
    /// `exempt_bytes` raise the size limit of the whole log.
    pub fn retention_start(
        &self,
        at: LogAt,
        timeline: &Timeline,
        now_ms: u64,
        limit: Offset,
        exempt_bytes: u64,
    ) -> Option<Offset> {
        let exempt_bytes = if self.history(at).is_some() { 0 } else { exempt_bytes };
        self.expired_end(at, timeline, now_ms, limit.min(self.offloaded_end(at)), exempt_bytes)
    }

    /// Like [`Logs::retention_start`], but it does not wait for uploads.
    pub(crate) fn expired_end(
        &self,
        at: LogAt,
        timeline: &Timeline,
        now_ms: u64,
        limit: Offset,
        exempt_bytes: u64,
    ) -> Option<Offset> {
        let (engine, log) = (self.engines.get(usize::from(at.volume))?, self.log(at)?);
        let start = engine.retention_start(timeline, at.log, now_ms, limit, exempt_bytes)?;
        // Readers of a tiered log see the start of its manifest instead.
        let start = if self.history(at).is_some() { start } else { log.holes().records_end(start) };
        assert!(start <= limit, "retention never passes what must be kept");
        (start > log.start()).then_some(start)
    }

    /// The next replicated log that has batches for [`replica_disk::ReplicaDisk::take_appended`].
    pub(crate) fn poll_appended(&mut self) -> Option<LogAt> {
        self.engines
            .iter_mut()
            .zip(0..)
            .find_map(|(engine, volume)| Some(LogAt { volume, log: engine.poll_appended()? }))
    }

    /// The engine of an open log, for work that makes `poll` due.
    pub(crate) fn engine_for_work(&mut self, at: LogAt) -> &mut Engine {
        self.poll_due = true;
        &mut self.engines[usize::from(at.volume)]
    }

    /// Advances every engine.
    pub fn poll(&mut self, now: Tick) {
        self.poll_due = false;
        for engine in &mut self.engines {
            engine.poll(now);
        }
    }

    /// Whether `poll` is due now.
    pub fn is_due(&self) -> bool {
        self.poll_due
    }

    /// The next event from any engine, with its volume.
    pub fn poll_event(&mut self) -> Option<(u16, Event)> {
        let mut engines = self.engines.iter_mut().zip(0..);
        let next_event =
            engines.find_map(|(engine, volume)| engine.poll_event().map(|event| (volume, event)));
        match next_event {
            Some((_, Event::Closed)) => self.closed += 1,
            Some((_, Event::Page { read, .. } | Event::ReadFailed { read, .. })) => self.read_ended(read),
            Some((volume, Event::Rewritten { .. })) => self.start_rewrite(volume),
            _ => {}
        }
        next_event
    }

    /// The next operation to carry out.
    pub(crate) fn poll_op(&mut self) -> Option<(Token, Op)> {
        self.engines
            .iter_mut()
            .filter(|engine| engine.ops_in_flight() < OPS_PER_VOLUME)
            .find_map(Engine::poll_op)
    }

    /// Takes a disk completion; `poll` is due afterwards.
    pub fn complete(&mut self, now: Tick, done: Done) {
        let volume = usize::try_from(done.token.0 / TOKENS_PER_VOLUME).unwrap_or(usize::MAX);
        if let Some(engine) = self.engines.get_mut(volume) {
            engine.complete(now, done);
        }
    }

    /// When `poll` is due if no completion arrives.
    pub fn next_timeout(&self) -> Option<Tick> {
        self.engines.iter().filter_map(Engine::next_timeout).min()
    }

    /// Records the end of every log and closes everything; `is_closed` reports completion.
    pub fn close(&mut self) {
        for engine in &mut self.engines {
            engine.close();
        }
    }

    /// Sets whether closing waits for more snapshots.
    pub(crate) fn expect_snapshots(&mut self, expected: bool) {
        self.engines.iter_mut().for_each(|engine| engine.expect_snapshots(expected));
        self.poll_due = true;
    }

    /// Whether everything is written and closed.
    pub fn is_closed(&self) -> bool {
        self.closed >= self.engines.len()
    }

    /// The engines in volume order, for their statistics.
    pub fn engines(&self) -> impl Iterator<Item = &Engine> {
        self.engines.iter()
    }
}
