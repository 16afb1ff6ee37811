//! Writes the logs of one core to one volume. Scope: one per (core, volume), on the core that owns it.
//! Owns: the logs, the commit file, the pool of segment files, the memory limit, and which files are poisoned.
//! Invariants: at most one round is in flight; a log never has pieces in a round and in direct writes at once, so they
//! settle in order; a failed operation is never retried on the same file; nothing here blocks.
//! Not here: executing operations (the caller takes them from [`Engine::poll_op`] and passes their completions to
//! [`Engine::complete`]); recovery, which finishes before an engine starts.

mod changes;
mod commit;
mod config;
mod counts;
mod directs;
mod event;
mod flush;
mod indexes;
mod latency;
mod logs;
mod page;
mod parts;
mod pool;
mod reads;
mod ready;
mod replicated;
mod reserve;
mod rewrite;
mod room;
mod scripts;
mod seek;
mod sidecars;
mod slots;
mod space;
mod spill;
mod stop;
mod sweep;
mod tend;
mod transfer;
mod verify;
mod waits;
mod write;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::num::NonZeroU32;

use felix_runtime::clock::Tick;
use felix_runtime::file::{BufPool, DiskError, Done, Op, Token};
use felix_wire::id::Offset;
use foldhash::fast::FixedState;

use crate::checksum::Epoch;
use crate::commit::{Mark, MarkKind, ReplicaState};
use crate::id::{Fsync, ShardKey};
use crate::limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX};
use crate::log::{AppendMeta, Claim, ClaimError, CutPoint, Log, LogConfig, StopReason};
use crate::names;
use crate::record::{Batch, BatchKind, encoded_len};
use crate::script::{DiskQueue, Scripts};

pub use config::EngineConfig;
pub use counts::{Counts, Gauges};
use directs::Directs;
pub use event::{Event, LogId, ReadError, ReadId};
pub use latency::{BUCKETS, Histogram, Latencies};
pub use parts::{NextPart, SaveProgress};
pub use reserve::Reservations;
pub use rewrite::{RewriteError, RewriteStep};
use scripts::Ended;
pub(crate) use scripts::remove_log;
pub use sidecars::Snapshot;
use slots::{Slots, Ways};
pub use space::SpaceLimit;
pub use verify::{Checkpoint, ScrubMark, Verified};

/// One log may use at most this fraction (1/n) of the memory, so that a stalled log leaves the rest to the others.
const LOG_MEMORY_SHARE: usize = 2;

/// A log and the engine's state for it.
struct Shard {
    log: Log,
    /// Its directory is durable.
    created: bool,
    /// A segment file is being created.
    creating_segment: bool,
    /// The last attempt to create a segment failed for lack of space. It is retried when there is space.
    starved: bool,
    limit: SpaceLimit,
    /// The size of the segment that did not fit in the headroom.
    held_back: Option<u64>,
    /// Since when copies have lacked space, while the leader may need them.
    short_since: Option<Tick>,
    /// The next segment may use the disk reserve, because its records will free older segments.
    frees: bool,
    /// A copy of another replica's batch waits for room, and may use this part of the reserve.
    copy_waits: Option<space::Reserve>,
    /// `Event::Synced` is due when the log is durable up to here.
    sync_to: Option<Offset>,
    /// The size of a batch that did not fit in a segment.
    need_bytes: usize,
    /// The size of a batch that did not fit in memory.
    memory_need: usize,
    /// A caller is waiting for `Event::Room`.
    wants_room: bool,
    /// Which queues of logs with batches to submit it is in.
    queued: ready::ByWait<bool>,
    /// Its last piece was a direct write of several batches, so the next piece gets time to gather batches too.
    gathers: bool,
    /// A mark that raises the ceiling is in flight.
    ceiling_requested: bool,
    flushing: bool,
    /// A sealed segment is being truncated.
    trimming: bool,
    /// It may have an unfinished compacted segment.
    is_rewriting: bool,
    /// A change that waits until the log has nothing in flight.
    change: Option<changes::Change>,
    stop_reported: bool,
    /// A retired segment file, kept for reuse as the log's next segment.
    kept: pool::Kept,
    /// The recovery slot or another core's slots may name it, so its end must be remembered.
    known_elsewhere: bool,
}

/// A mark to write in the next round, and the action to take once it is durable.
struct Note {
    mark: Mark,
    then: NoteThen,
}

enum NoteThen {
    Nothing,
    Ceiling { log: LogId, ceiling: Offset },
    Start { log: LogId, start: Offset },
    Cut { log: LogId, point: CutPoint },
    Replica { log: LogId, state: ReplicaState, start: Option<Offset> },
    Deleted { log: LogId },
    Released { log: LogId },
    Moving { key: ShardKey },
}

/// The storage engine of one core and volume: a state machine that emits disk operations and events.
pub struct Engine {
    config: EngineConfig,
    disk_queue: DiskQueue,
    scripts: Scripts<Ended>,
    logs: logs::Logs,
    by_key: HashMap<ShardKey, LogId, FixedState>,
    next_log: u64,
    next_epoch: u64,
    slots: Slots,
    round: Option<commit::RoundInFlight>,
    next_round: u64,
    /// Logs in the previous round, whose durable ends the next round confirms.
    prior: Vec<LogId>,
    notes: VecDeque<Note>,
    /// Logs whose durable end is not yet recorded in a round.
    unmarked: BTreeSet<LogId>,
    /// Logs to visit in the next turn.
    due: BTreeSet<LogId>,
    /// Logs to visit when the round in flight completes.
    due_after_round: BTreeSet<LogId>,
    ready: ready::Ready,
    /// Marks of deleted and released logs, kept while an older slot may still name them.
    tombstones: Vec<changes::Tombstone>,
    spills: spill::Spills,
    reads: reads::Reads,
    indexes: indexes::Indexes,
    jobs: sidecars::Jobs,
    rewrite: Option<Box<rewrite::Rewrite>>,
    memory_bytes: usize,
    /// A claim waits for memory that the open slot may hold.
    memory_wanted: bool,
    /// Direct writes to segments that are in flight.
    directs: Directs,
    pool: pool::Pool,
    space_ok: bool,
    space: space::Space,
    next_space: Tick,
    sweeps: u64,
    next_flush: Tick,
    flushes: flush::Flushes,
    /// Logs with `Fsync::Periodic` that may have settled records which are not yet durable.
    behind: BTreeSet<LogId>,
    room_waits: room::RoomWaits,
    /// Replicated logs with claims since `poll_appended` last returned them.
    unshipped: BTreeSet<LogId>,
    last_settle: Tick,
    /// The latest time that the caller passed in.
    now: Tick,
    waits: waits::Waits,
    closing: stop::Closing,
    counts: Counts,
    latencies: Latencies,
    events: VecDeque<Event>,
}

impl Engine {
    /// Creates an engine without logs. Its first operations create its slots.
    ///
    /// # Errors
    /// Describes the invalid limit in `config`.
    pub fn new(config: EngineConfig, pool: BufPool, now: Tick) -> Result<Engine, &'static str> {
        config.check()?;
        let disk_queue = DiskQueue::new(config.first_token, pool, config.reservations.clone());
        let mut engine = Engine {
            scripts: Scripts::new(disk_queue.clone()),
            disk_queue,
            logs: logs::Logs::default(),
            by_key: HashMap::default(),
            next_log: 1,
            next_epoch: config.entropy,
            slots: Slots::default(),
            round: None,
            next_round: 1,
            prior: Vec::new(),
            notes: VecDeque::new(),
            unmarked: BTreeSet::new(),
            due: BTreeSet::new(),
            due_after_round: BTreeSet::new(),
            ready: ready::Ready::default(),
            tombstones: Vec::new(),
            spills: spill::Spills::default(),
            reads: reads::Reads::default(),
            indexes: indexes::Indexes::new(config.index_bytes_max),
            jobs: sidecars::Jobs::default(),
            rewrite: None,
            memory_bytes: 0,
            memory_wanted: false,
            directs: Directs::default(),
            pool: pool::Pool::default(),
            space_ok: true,
            space: space::Space::new(config.reservations.clone()),
            next_space: now,
            sweeps: 0,
            next_flush: now + config.flush_every,
            flushes: flush::Flushes::default(),
            behind: BTreeSet::new(),
            room_waits: room::RoomWaits::default(),
            unshipped: BTreeSet::new(),
            last_settle: now,
            now,
            waits: waits::Waits::default(),
            closing: stop::Closing::No,
            counts: Counts::default(),
            latencies: Latencies::default(),
            events: VecDeque::new(),
            config,
        };
        for _ in 0..engine.config.slots {
            engine.space.take(engine.config.slot_bytes);
            engine.make_slot();
        }
        Ok(engine)
    }

    /// Creates a new log. `Created` or `CreateFailed` follows; claims are refused until then. Returns `None` if the key
    /// already exists, the engine is closing, or it has as many logs as its slots can mark.
    pub fn create(&mut self, key: ShardKey, config: LogConfig) -> Option<LogId> {
        let log = self.insert(Log::new(key, config), false)?;
        let (disk_queue, dir) = (self.disk_queue.clone(), names::shard(self.config.volume, key));
        if let Some(shard) = self.logs.get_mut(&log) {
            // Blocks the creation of segments until the directory exists.
            shard.creating_segment = true;
        }
        self.scripts.start(async move {
            let result = scripts::make_log(&disk_queue, dir).await;
            Ended::LogCreated { log, result }
        });
        Some(log)
    }

    /// Takes over a log that recovery found or another core released. Its segments are opened on demand. Returns `None`
    /// in the same cases as [`Engine::create`].
    pub fn adopt(&mut self, log: Log) -> Option<LogId> {
        let id = self.insert(log, true)?;
        let mark = self.logs.get(&id)?.log.mark(MarkKind::State);
        self.notes.push_back(Note { mark, then: NoteThen::Nothing });
        self.due.insert(id);
        self.jobs.due.insert(id);
        Some(id)
    }

    fn insert(&mut self, log: Log, known_elsewhere: bool) -> Option<LogId> {
        let key = log.key();
        if !self.has_room_for(key) || self.by_key.contains_key(&key) || self.closing != stop::Closing::No {
            return None;
        }
        self.tombstones.retain(|tombstone| !tombstone.is_departure_of(key));
        let id = LogId(self.next_log);
        self.next_log += 1;
        self.by_key.insert(log.key(), id);
        self.memory_bytes += log.memory_bytes();
        self.slots.contents.replicated |= log.is_replicated();
        let shard = Shard {
            log,
            created: known_elsewhere,
            creating_segment: false,
            starved: false,
            frees: false,
            copy_waits: None,
            limit: SpaceLimit::default(),
            held_back: None,
            short_since: None,
            sync_to: None,
            need_bytes: 0,
            memory_need: 0,
            wants_room: false,
            queued: ready::ByWait::default(),
            gathers: false,
            ceiling_requested: false,
            flushing: false,
            trimming: false,
            is_rewriting: false,
            change: None,
            stop_reported: false,
            kept: pool::Kept::None,
            known_elsewhere,
        };
        self.logs.insert(id, shard);
        Some(id)
    }

    /// The log with that key.
    #[must_use]
    pub fn find(&self, key: ShardKey) -> Option<LogId> {
        self.by_key.get(&key).copied()
    }

    /// The current state of a log.
    #[must_use]
    pub fn log(&self, log: LogId) -> Option<&Log> {
        self.logs.get(&log).map(|shard| &shard.log)
    }

    /// Whether a log is being released or deleted, so that `Released` or `Deleted` follows. Lookups still find the log
    /// until then, but no new work may rely on it. A stopped log is not released.
    #[must_use]
    pub fn is_leaving(&self, log: LogId) -> bool {
        self.logs.get(&log).is_some_and(changes::is_leaving)
    }

    /// Changes rolling and retention of a log; its fsync policy stays.
    pub fn configure(&mut self, log: LogId, config: LogConfig) {
        if let Some(shard) = self.logs.get_mut(&log) {
            shard.log.set_config(config);
            self.due.insert(log);
        }
    }

    /// Claims the next `count` offsets of `log` for a batch whose payloads total `payload_bytes`.
    ///
    /// # Errors
    /// No offsets were claimed. After `NoRoom`, an `Event::Room` signals when to retry.
    pub fn claim(
        &mut self,
        log: LogId,
        kind: BatchKind,
        count: NonZeroU32,
        payload_bytes: usize,
    ) -> Result<Claim, ClaimError> {
        let refuses = matches!(kind, BatchKind::Data | BatchKind::Commit) && self.refuses(log);
        self.claim_if(self.has_space() && !refuses, log, kind, (count, payload_bytes))
    }

    /// Claims offsets for data that frees older segments once it is durable. Low space does not refuse the claim: its
    /// segment may use up to half of the disk reserve. The caller must not claim more than the data frees.
    ///
    /// # Errors
    /// As [`Engine::claim`].
    pub fn claim_freeing(
        &mut self,
        log: LogId,
        count: NonZeroU32,
        payload_bytes: usize,
    ) -> Result<Claim, ClaimError> {
        let short = !self.space_ok;
        let no_slots = self.slots.ways() == Ways::Nowhere;
        let shard = self.logs.get_mut(&log).ok_or(ClaimError::Unknown)?;
        if no_slots || (shard.starved && !short) {
            return Err(ClaimError::NoSpace);
        }
        shard.starved = false;
        let claim = self.claim_if(true, log, BatchKind::Data, (count, payload_bytes));
        if let Some(shard) = self.logs.get_mut(&log) {
            shard.frees = short && matches!(claim, Err(ClaimError::NoRoom));
        }
        claim
    }

    fn claim_if(
        &mut self,
        space: bool,
        log: LogId,
        kind: BatchKind,
        (count, payload_bytes): (NonZeroU32, usize),
    ) -> Result<Claim, ClaimError> {
        let refused = self.closing != stop::Closing::No;
        let coming = self.slots.ways() == Ways::Coming;
        let stalled = self.is_stalled(log) || coming;
        let shard = self.logs.get_mut(&log).ok_or(ClaimError::Unknown)?;
        if shard.change.is_some() || refused {
            return Err(ClaimError::Stopped(StopReason::Closing));
        }
        if shard.log.stopped().is_none() && !space {
            return Err(ClaimError::NoSpace);
        }
        if shard.starved && shard.copy_waits.is_none() {
            return Err(ClaimError::NoSpace);
        }
        let records = if kind == BatchKind::Skip { 0 } else { count.get() };
        let need = encoded_len(records as usize, payload_bytes.min(u32::MAX as usize));
        if need > BATCH_BYTES_MAX as usize || records > BATCH_RECORDS_MAX {
            return Err(ClaimError::TooLarge);
        }
        let over = |held: usize, max: usize| held > 0 && held.saturating_add(need) > max;
        let max = self.config.memory_bytes_max;
        if stalled || over(self.memory_bytes, max) || over(shard.log.memory_bytes(), max / LOG_MEMORY_SHARE) {
            shard.wants_room = true;
            shard.memory_need = need;
            if coming {
                // The log's segment is created while it waits for a slot.
                shard.need_bytes = need;
            }
            self.room_waits.check(log);
            // Without further writes, data in the open slot would stay in memory forever.
            self.memory_wanted |= !stalled;
            self.due.insert(log);
            return Err(ClaimError::NoRoom);
        }
        let claim = shard.log.claim(kind, count, payload_bytes);
        if matches!(claim, Err(ClaimError::NoRoom)) {
            shard.wants_room = true;
            shard.need_bytes = need;
            self.room_waits.check(log);
        } else if shard.log.is_replicated() && shard.copy_waits.is_none() {
            self.unshipped.insert(log);
        }
        self.due.insert(log);
        claim
    }

    /// Appends the batch for a claim; the next [`Engine::poll`] submits it. Returns the batch as encoded on disk, or
    /// `None` if the log no longer exists, in which case nothing is written.
    pub fn append<'a>(
        &mut self,
        log: LogId,
        claim: Claim,
        meta: AppendMeta,
        records: impl Iterator<Item = (u64, &'a [u8])>,
    ) -> Option<Batch> {
        self.slots.contents.replicated |= meta.annotated;
        let batch = self.with(log, |log| log.append(claim, meta, records))?;
        self.due.insert(log);
        Some(batch)
    }

    /// Starts a new segment at the next claim of `log`, so that the active segment can eventually be retired.
    pub fn roll(&mut self, log: LogId) {
        self.with(log, Log::roll);
        self.due.insert(log);
    }

    /// Flushes the settled records of `log`, regardless of its policy; its durable end advances on completion. Does
    /// nothing while a flush of the log is in flight.
    pub fn make_durable(&mut self, log: LogId) {
        let Some(shard) = self.logs.get(&log) else { return };
        let behind = shard.log.durable_end() < shard.log.settled_end();
        if behind && !shard.flushing && shard.log.stopped().is_none() {
            self.flush(vec![log]);
        }
    }

    /// Runs `change` on a log and updates the memory accounting.
    fn with<T>(&mut self, log: LogId, change: impl FnOnce(&mut Log) -> T) -> Option<T> {
        let shard = self.logs.get_mut(&log)?;
        let before = shard.log.memory_bytes();
        let out = change(&mut shard.log);
        shard.log.check_invariants();
        self.memory_bytes = self.memory_bytes + shard.log.memory_bytes() - before;
        Some(out)
    }

    /// Does all work that is ready. Call it after claims, appends and completions, and at [`Engine::next_timeout`].
    pub fn poll(&mut self, now: Tick) {
        self.now = now;
        self.scripts.retry_starved();
        self.take_ended(now);
        self.tend_timers(now);
        loop {
            while let Some(log) = self.due.pop_first() {
                self.tend(log, now);
            }
            self.flush_wanted();
            if self.rewrite.is_some() {
                self.tend_rewrite();
            }
            self.tend_sidecars();
            self.submit(now);
            self.spill();
            self.take_ended(now);
            if self.due.is_empty() {
                break;
            }
        }
        self.tend_stalls();
        self.tend_fill(now);
        self.tend_waits(now);
        self.tend_closing();
        self.notify_room();
    }

    /// The next disk operation to execute.
    pub fn poll_op(&mut self) -> Option<(Token, Op)> {
        let (token, op) = self.disk_queue.poll_op()?;
        self.waits.started(self.now, token, &op);
        Some((token, op))
    }

    /// The next event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Handles a completed operation; call [`Engine::poll`] afterwards. Returns false if the token belongs to another
    /// component.
    pub fn complete(&mut self, now: Tick, done: Done) -> bool {
        self.now = now;
        self.waits.answered(done.token);
        let ours = self.scripts.answer(done);
        self.take_ended(now);
        ours
    }

    /// When [`Engine::poll`] is due even if nothing happens.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Tick> {
        let can_write = self.round.is_none() && self.slots.open().is_some();
        let idle =
            (can_write && !self.unmarked.is_empty()).then(|| self.last_settle + self.config.idle_after);
        let stall = self.stall_due().filter(|due| *due > self.now);
        let flush = (self.flushes.is_free() && !self.behind.is_empty()).then_some(self.next_flush);
        // No space check is scheduled while another is in flight.
        let space = (!self.space.is_checking()).then_some(self.next_space);
        let of_parts = [self.pool.next_timeout(), self.directs.next_timeout(), self.waits.next_timeout()];
        [space, idle, flush, stall].into_iter().chain(of_parts).flatten().min()
    }

    /// Bytes of all logs that are held in memory until they reach their segments.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// The engine's counters.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Histograms of write latencies and write sizes.
    #[must_use]
    pub fn latencies(&self) -> &Latencies {
        &self.latencies
    }

    /// The engine's gauges.
    #[must_use]
    pub fn gauges(&self) -> Gauges {
        let slots = self.slots.gauges();
        let kept = || self.logs.values().filter_map(|shard| shard.kept.bytes());
        Gauges {
            logs: self.logs.len(),
            memory_bytes: self.memory_bytes,
            pooled: self.pool.len() + kept().count(),
            pool_bytes: self.pool.bytes() + kept().sum::<u64>(),
            index_bytes: self.indexes.cache.bytes(),
            reads: self.reads.under_way(),
            unanswered: self.overdue_ops(),
            commit_bytes: (slots.slots - self.slots.missing.len()) as u64 * self.config.slot_bytes,
            ..slots
        }
    }

    /// Whether the volume had space for writes at the last check, and a slot exists or is being created for them.
    #[must_use]
    pub fn has_space(&self) -> bool {
        self.space_ok && self.slots.ways() != Ways::Nowhere
    }

    /// The number of failed logs, which refuse writes until the process restarts. Scans every log.
    #[must_use]
    pub fn stopped_logs(&self) -> usize {
        self.logs
            .values()
            .filter(|shard| shard.log.stopped().is_some_and(|why| why != StopReason::Closing))
            .count()
    }

    /// The number of segments of all logs, and their total file size. Scans every log.
    #[must_use]
    pub fn disk_use(&self) -> (u64, u64) {
        let of_log =
            |shard: &Shard| (shard.log.sealed().count() + shard.log.open().count(), shard.log.disk_bytes());
        let logs = self.logs.values().map(of_log);
        logs.fold((0, 0), |(segments, bytes), (more, disk)| (segments + more as u64, bytes + disk))
    }

    fn trouble(&mut self, what: &'static str, error: DiskError) {
        self.counts.troubles += 1;
        self.events.push_back(Event::DiskTrouble { what, error });
    }

    /// Whether no work is in flight or pending.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.scripts.is_empty() && self.ready.len() == 0 && self.notes.is_empty() && self.due.is_empty()
    }

    /// The epoch for the next use of a file. SplitMix64, seeded with the startup entropy, never repeats a value.
    fn take_epoch(&mut self) -> Epoch {
        self.next_epoch = self.next_epoch.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut word = self.next_epoch;
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        Epoch(word ^ (word >> 31))
    }

    fn take_ended(&mut self, now: Tick) {
        while let Some(ended) = self.scripts.poll_ended() {
            self.handle(ended, now);
        }
    }

    fn handle(&mut self, ended: Ended, now: Tick) {
        match ended {
            Ended::SlotCreated { index, files } => self.slot_created(index, files),
            Ended::SlotOpened { index, result } => self.slot_opened(index, result),
            Ended::RoundWritten { result } => self.round_written(result, now),
            Ended::PieceWritten { log, written, result } => self.piece_written(log, written, result, now),
            Ended::LogCreated { log, result } => self.log_created(log, result),
            Ended::SegmentCreated { log, created } => self.segment_created(log, created),
            Ended::HeadWritten { log, head, result } => self.head_written(log, &head, result),
            Ended::RunSpilled { slot, log, segment, run, result } => {
                self.run_spilled(slot, log, segment, run, result)
            }
            Ended::SegmentSynced { log, segment, result } => self.segment_synced(log, segment, result),
            Ended::SlotsSynced { logs, results, started } => {
                self.latencies.synced(now.saturating_since(started));
                self.slots_synced(logs, results);
            }
            Ended::Flushed { log, point, result, started } => {
                self.latencies.synced(now.saturating_since(started));
                self.segments_flushed(log, point, result);
            }
            Ended::Page { read, log, page } => self.page_read(read, log, *page),
            Ended::CutFound { log, point } => self.cut_found(log, point),
            Ended::Space { free_bytes, created } => self.space_checked(free_bytes, created),
            Ended::Trimmed { log, seq, result } => self.trimmed(log, seq, result),
            Ended::PoolEmptied => self.pool_emptied(),
            Ended::FillBegun { result } => self.fill_begun(result, now),
            Ended::FillWritten { result } => self.fill_written(result, now),
            Ended::Filled { path, size_bytes, result } => self.filled(path, size_bytes, result),
            Ended::Pooled { path, size_bytes, result } => self.pooled(path, size_bytes, result),
            Ended::Kept { log, path, size_bytes } => self.kept(log, path, size_bytes),
            Ended::Removed { key, result } => self.log_removed(key, result),
            Ended::LogClosed { log, machine } => self.events.push_back(Event::Released { log, machine }),
            Ended::Job { log, finished } => self.job_finished(log, finished),
            Ended::SnapshotRead { read, log, sidecar, loaded } => {
                self.snapshot_read(read, log, sidecar, loaded)
            }
            Ended::Transferred { key, result } => self.events.push_back(Event::Transferred { key, result }),
            Ended::Verified { log, verified } => self.events.push_back(Event::Verified { log, verified }),
            Ended::Tidied => {}
            Ended::AllClosed => self.all_closed(),
        }
    }

    /// Stops a failed log. Its claims are refused, and the outcome of its writes in flight is unknown.
    fn stop_log(&mut self, log: LogId, reason: StopReason) {
        if reason == StopReason::SegmentFailed {
            self.slots.pin(log);
        }
        self.with(log, |log| log.stop(reason));
        self.jobs.cancel(log);
        if let Some(shard) = self.logs.get_mut(&log)
            && !shard.stop_reported
        {
            shard.stop_reported = true;
            let unknown_from = shard.log.settled_end();
            self.events.push_back(Event::Stopped { log, reason, unknown_from });
            // A failed sync can lose settled writes, and the kernel does not report it to the next process.
            let has_unsynced = shard.log.durable_end() < unknown_from;
            let may_settle_more =
                shard.log.config().policy != Fsync::OnCommit && shard.log.in_flight() != (0, 0);
            if has_unsynced || may_settle_more {
                let disk_queue = self.disk_queue.clone();
                let path = names::sync_failed(self.config.volume, shard.log.key());
                self.scripts.start(async move {
                    // A file system that has shut down refuses this, but recovery notices the remount.
                    let _ = disk_queue.touch(path).await;
                    Ended::Tidied
                });
                self.demote(log, ReplicaState::not_intact);
            }
        }
    }
}
