//! Writes the logs of one core to one volume. Scope: one per (core, volume), on the core that owns it.
//! Owns: the parts below, and the order in which they run.
//! Invariants: nothing here blocks; no part sees the engine, only the other parts that its caller passes in.
//! Not here: executing operations (the caller takes them from [`Engine::poll_op`] and passes their completions to
//! [`Engine::complete`]); recovery, which finishes before an engine starts.
//!
//! | Part | Owns |
//! |---|---|
//! | `Io` | The time, running disk tasks, events and metrics |
//! | `LogTable` | The logs, the total of their memory, and which are due for upkeep |
//! | `Router` | Whether a piece goes to its segment or into a round; the direct writes |
//! | `CommitFile` | Slots, rounds, marks, spills and flushes; it stops a log whose write failed |
//! | `Space` | The volume's free space |
//! | `Pool` | Spare segment files |
//! | `Reads` | Read handles and indexes |
//! | `Jobs` | Snapshots and index files, written in the background |
//!
//! A part starts a disk task with `Io::start`, and `Engine::handle` returns the result to it. Work that spans several
//! parts is a method of [`Engine`], in `appends`, `changes`, `upkeep`, `rewrite` or `stop`.

mod api;
mod appends;
mod changes;
mod commit;
mod config;
mod counts;
mod directs;
mod disk_tasks;
mod event;
mod indexes;
mod io;
mod jobs;
mod latency;
mod log_space;
mod logs;
mod marks;
mod page;
mod pool;
mod reads;
mod reserve;
mod rewrite;
mod room;
mod router;
mod seek;
mod space;
mod stop;
mod transfer;
mod upkeep;
mod verify;
mod waits;

use felix_runtime::clock::Tick;
use felix_runtime::file::{BufPool, Done, Op, Token};

use crate::id::ShardKey;
use crate::log::{Log, LogConfig};
use crate::names;
use commit::CommitFile;
use io::{Completion, Io, earliest};
use jobs::Jobs;
use logs::{Allocation, LogTable};
use pool::Pool;
use reads::Reads;
use rewrite::Rewrites;
use room::RoomWaits;
use router::Router;
use space::Space;

pub use config::EngineConfig;
pub use counts::Counts;
use counts::Gauges;
pub(crate) use disk_tasks::remove_log;
pub use event::{Event, LogId, ReadError, ReadId};
pub use jobs::{NextPart, SaveProgress, Snapshot};
pub use latency::{Histogram, Latencies};
pub use log_space::SpaceLimit;
pub use reserve::Reservations;
pub use rewrite::{RewriteError, RewriteStep};
pub use verify::{Checkpoint, ScrubMark, Verified};

/// The storage engine of one core and volume: a state machine that emits disk operations and events.
pub struct Engine {
    config: EngineConfig,
    io: Io,
    logs: LogTable,
    router: Router,
    commit: CommitFile,
    reads: Reads,
    jobs: Jobs,
    rewrites: Rewrites,
    pool: Pool,
    space: Space,
    sweeps: u64,
    room_waits: RoomWaits,
}

impl Engine {
    /// Creates an engine without logs. Its first operations create its slots.
    ///
    /// # Errors
    /// Describes the invalid limit in `config`.
    pub fn new(config: EngineConfig, pool: BufPool, now: Tick) -> Result<Engine, &'static str> {
        config.check()?;
        let mut io = Io::new(&config, pool, now);
        Ok(Engine {
            router: Router::new(&config),
            commit: CommitFile::new(&config, &mut io),
            io,
            logs: LogTable::default(),
            reads: Reads::new(&config),
            jobs: Jobs::default(),
            rewrites: Rewrites::default(),
            pool: Pool::new(&config),
            space: Space::new(&config, now),
            sweeps: 0,
            room_waits: RoomWaits::default(),
            config,
        })
    }

    /// Creates a new log. `Created` or `CreateFailed` follows; claims are refused until then. Returns `None` if the key
    /// already exists, the engine is closing, or it has as many logs as its slots can mark.
    pub fn create(&mut self, key: ShardKey, config: LogConfig) -> Option<LogId> {
        let log = self.insert(Log::new(key, config), Allocation::CreatingDirectory)?;
        let dir = names::shard(self.io.volume, key);
        self.io.start(async move |disk_queue| {
            let result = disk_tasks::make_log(disk_queue, dir).await;
            Completion::LogCreated { log, result }
        });
        Some(log)
    }

    /// Takes over a log that recovery found or another core released. Its segments are opened on demand. Returns `None`
    /// in the same cases as [`Engine::create`].
    pub fn adopt(&mut self, log: Log) -> Option<LogId> {
        let id = self.insert(log, Allocation::Idle)?;
        self.commit.marks.note_adopted(id, self.logs.log(id)?);
        self.logs.mark_due(id);
        self.jobs.segments_changed(id);
        Some(id)
    }

    fn insert(&mut self, log: Log, allocation: Allocation) -> Option<LogId> {
        let key = log.key();
        if !self.commit.has_room_for(key, &self.logs)
            || self.logs.find(key).is_some()
            || self.logs.is_closing()
        {
            return None;
        }
        self.commit.marks.forget_departure(key);
        Some(self.logs.insert(log, allocation))
    }

    /// Does all work that is ready. Call it after claims, appends and completions, and at [`Engine::next_timeout`].
    pub fn poll(&mut self, now: Tick) {
        self.io.now = now;
        self.io.retry_starved();
        self.take_completions();
        self.commit.flush_periodic(&mut self.logs, &mut self.io);
        if self.space.is_check_due(now) {
            self.space.start_check(self.pool.is_emptied(), &mut self.io);
            self.sweep();
        }
        loop {
            while let Some(log) = self.logs.pop_due() {
                self.tend(log, now);
            }
            self.commit.flush_wanted(&mut self.logs, &mut self.io);
            if self.rewrites.has_step() {
                self.tend_rewrite();
            }
            self.jobs.poll(
                &mut self.reads.indexes,
                &mut self.commit.marks,
                &self.space,
                &mut self.logs,
                &mut self.io,
            );
            self.router.submit(now, &mut self.commit, &mut self.logs, &mut self.io);
            self.commit.spill(!self.room_waits.is_empty(), &self.space, &mut self.logs, &mut self.io);
            self.take_completions();
            if !self.logs.has_due() {
                break;
            }
        }
        self.commit.tend_stalls(&self.space, &self.logs, &mut self.io);
        if self.logs.is_closing() {
            self.pool.drop_fill(&mut self.io);
        } else {
            let is_disk_busy = self.commit.is_writing() || self.router.is_writing();
            self.pool.fill(is_disk_busy, &self.space, &mut self.io);
        }
        self.io.report_overdue();
        self.tend_closing();
        self.room_waits.notify(
            self.config.memory_bytes_max,
            &self.commit,
            &self.space,
            &mut self.logs,
            &mut self.io,
        );
    }

    /// The next disk operation to execute.
    pub fn poll_op(&mut self) -> Option<(Token, Op)> {
        self.io.poll_op()
    }

    /// The next event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.io.poll_event()
    }

    /// Handles a completed operation; call [`Engine::poll`] afterwards. Returns false if the token belongs to another
    /// component.
    pub fn complete(&mut self, now: Tick, done: Done) -> bool {
        self.io.now = now;
        let ours = self.io.complete(done);
        self.take_completions();
        ours
    }

    /// When [`Engine::poll`] is due even if nothing happens.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Tick> {
        let writes = earliest(self.commit.next_timeout(self.io.now), self.router.next_timeout());
        let files = earliest(self.space.next_timeout(), self.pool.next_timeout());
        earliest(earliest(writes, files), self.io.waits().next_timeout())
    }

    fn take_completions(&mut self) {
        while let Some(completion) = self.io.poll_completion() {
            self.handle(completion);
            while let Some(log) = self.commit.poll_stopped() {
                self.jobs.cancel(log);
            }
        }
    }

    fn handle(&mut self, completion: Completion) {
        match completion {
            Completion::Commit(done) => self.commit.complete(done, &mut self.logs, &mut self.io),
            Completion::Round(result) => {
                if let Ok(notes) = self.commit.round_written(result, &mut self.logs, &mut self.io) {
                    notes.into_iter().for_each(|note| self.note_durable(note));
                    self.commit.free_slots(&self.logs, &mut self.io);
                }
            }
            Completion::Direct(write, result) => {
                let synced_bytes =
                    self.router.complete(write, result, &mut self.commit, &mut self.logs, &mut self.io);
                self.pool.earn(synced_bytes);
            }
            Completion::LogCreated { log, result } => self.log_created(log, result),
            Completion::SegmentCreated { log, created } => self.segment_created(log, created),
            Completion::HeadWritten { log, head, result } => self.head_written(log, &head, result),
            Completion::Page { read, log, page } => {
                self.reads.complete(read, log, *page, &mut self.logs, &mut self.io)
            }
            Completion::CutFound { log, point } => self.cut_found(log, point),
            Completion::Space(check) => self.space_checked(&check),
            Completion::Trimmed { log, seq, result } => self.trimmed(log, seq, result),
            Completion::Pool(done) => {
                self.pool.complete(done, self.logs.is_closing(), &mut self.space, &mut self.io)
            }
            Completion::Removed { key, result } => self.commit.marks.log_removed(key, result),
            Completion::Event(event) => self.io.emit(event),
            Completion::Job { log, done } => {
                self.jobs.complete(log, done, &mut self.reads.indexes, &mut self.logs, &mut self.io)
            }
            Completion::Snapshot(read) => read.deliver(&mut self.logs, &mut self.io),
            Completion::Rewritten(log, rewritten) => self.rewritten(log, rewritten),
            Completion::Nothing => {}
            Completion::AllClosed => self.all_closed(),
        }
    }
}
