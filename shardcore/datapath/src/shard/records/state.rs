//! The state written by atomic commits, as a shard keeps it: loaded from a snapshot and the log at the first commit or
//! read, kept up to date from then on, and dropped when idle. Sans-io. Scope: one per shard. Owns: the state
//! projection.
//! Invariants: a value is returned only after every settled commit has been applied; if the log is damaged, only keys
//! put after the damage can be read.
//! Not here: what a commit does to keys (`projection::commit`), commits in flight (`super`).
//!
//! The state is unloaded after ten idle minutes, unless its snapshot is outdated. If it exceeds its memory budget, state that
//! nobody reads goes first; then the largest shard's state is unloaded and refused for 30 seconds.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use felix_logstore::record::Batch;
use felix_logstore::sidecar::Kind;
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::Step;
use crate::logs::Logs;
use crate::logs::cursor::{Page, PageLoss};
use crate::logs::loader::{Loader, OnDamage, Part, Restored, Status};
use crate::projection::commit::{Found, StateCore};
use crate::projection::snapshot::Keyed;
use crate::shard::request::{Reply, RequestRefused};

/// Values that a shard keeps in memory; the others are read from the log.
const HOT_BYTES_MAX: usize = 1 << 20;
/// State that is unused for this long is unloaded.
const REST_AFTER: Duration = Duration::from_secs(600);
/// How long to wait before reloading state that was dropped for lack of memory.
const ROOM_AGAIN: Duration = Duration::from_secs(30);

/// A shard's commit state and the progress of loading it.
#[derive(Debug)]
pub(crate) struct ShardState {
    loader: Loader<Box<StateCore>, RequestRefused>,
    /// The object store has no snapshot, so this load tries the local one.
    is_fallback: bool,
    /// The last commit or read.
    used: Tick,
    last_read: Option<Tick>,
}

impl Default for ShardState {
    fn default() -> ShardState {
        let loader = Loader::new(OnDamage::SkipAndRemember);
        ShardState { loader, is_fallback: false, used: Tick::ZERO, last_read: None }
    }
}

/// The result of a key lookup.
#[derive(Debug)]
pub(super) enum Looked {
    Done(Reply),
    /// Loading has to be started, with the snapshot.
    Begin,
    /// The state is still loading.
    Wait,
    /// The value is in the log.
    InLog(StateRead),
}

impl ShardState {
    /// Looks up a key. `held` runs from the log's start to its settled end.
    pub(super) fn get(&mut self, key: &Bytes, held: Range<Offset>, now: Tick) -> Looked {
        self.used = now;
        self.last_read = Some(now);
        match self.loader.status(now) {
            Status::Unavailable(why) => return Looked::Done(Reply::Refused(why.clone())),
            Status::Unloaded => {
                if self.begin_load(held) {
                    return Looked::Begin;
                }
            }
            Status::Loading | Status::Ready => {}
        }
        let damage = self.loader.damage();
        let Some(core) = self.loader.ready_mut() else { return Looked::Wait };
        let sure = |at: Offset| damage.as_ref().is_none_or(|damage| at >= damage.end);
        let unsure = || {
            let Range { start: from, end: next } = damage.clone().unwrap_or_default();
            Looked::Done(Reply::Refused(RequestRefused::Damaged { from, next }))
        };
        match core.get(key) {
            // The key may have been put in the damaged range.
            Found::Absent { .. } if damage.is_some() => unsure(),
            Found::Absent { as_of } => Looked::Done(Reply::State { value: None, version: None, as_of }),
            Found::Here { version, .. } | Found::InLog { version, .. } if !sure(version) => unsure(),
            Found::Here { value, version, as_of } => {
                let (value, version) = (Some(value.clone()), Some(version));
                Looked::Done(Reply::State { value, version, as_of })
            }
            Found::InLog { at, version, as_of } => {
                Looked::InLog(StateRead { key: key.clone(), at, version, as_of })
            }
        }
    }

    /// Returns whether there is anything to read.
    fn begin_load(&mut self, held: Range<Offset>) -> bool {
        self.is_fallback = false;
        self.loader.begin(Box::new(StateCore::new(HOT_BYTES_MAX, held.start)), held)
    }

    /// A commit was claimed. Returns whether loading has to be started.
    pub(super) fn track(&mut self, held: Range<Offset>, now: Tick) -> bool {
        self.used = now;
        self.loader.is_unloaded() && self.begin_load(held)
    }

    /// Like [`ShardState::track`], but also after a failure whose pause is over.
    pub(super) fn load(&mut self, held: Range<Offset>, now: Tick) -> bool {
        self.used = now;
        matches!(self.loader.status(now), Status::Unloaded) && self.begin_load(held)
    }

    /// The state, if it is loaded. It then stays loaded for a while.
    pub(super) fn in_use(&mut self, now: Tick) -> Option<&mut StateCore> {
        self.used = now;
        self.loader.ready_mut().map(Box::as_mut)
    }

    /// Whether the last load has failed, or the state was unloaded for lack of memory.
    pub(super) fn has_failed(&self) -> bool {
        !self.loader.is_unloaded() && self.loader.projection().is_none()
    }

    /// Values in records below this offset may have been replaced by a damaged commit.
    pub(super) fn sure_from(&self) -> Offset {
        self.loader.damage().unwrap_or_default().end
    }

    /// Takes a part of the snapshot. Returns whether the log is to be read next.
    pub(super) fn restore(&mut self, mut part: Part<'_>, logs: &mut Logs) -> bool {
        let is_awaited = self.loader.awaits_part(part.page.from);
        let Some(core) = self.loader.projection_mut().filter(|_| is_awaited) else { return false };
        let start = logs.start(part.at);
        let is_offloaded = start < logs.local_start(part.at);
        if is_offloaded && part.snapshot.is_none() && part.page.from == Offset(0) && !self.is_fallback {
            self.is_fallback = true;
            logs.load_local_snapshot(part.at, part.page, Kind::State);
            return false;
        }
        part.snapshot.take_if(|snapshot| self.is_fallback && StateCore::is_whole_snapshot(&snapshot.body));
        let restored = part.restore(&mut **core, start, logs);
        if restored == Restored::Unusable {
            if is_offloaded {
                tracing::warn!(
                    "a tiered shard has no usable snapshot of its commit state; replaying its whole history"
                );
            }
            **core = StateCore::new(HOT_BYTES_MAX, start);
        }
        self.loader.take_part(restored, start);
        restored != Restored::Partly
    }

    /// The next offsets to read, or `None` once the state is loaded. `unknown` finds those that may have commits, which
    /// include the commits that have settled during the load.
    pub(super) fn next_page(
        &mut self,
        unknown: impl FnOnce(Offset) -> Range<Offset>,
    ) -> Option<Range<Offset>> {
        self.loader.follow(unknown(self.loader.position()));
        self.loader.next_page()
    }

    /// The state, if it is complete and worth a snapshot.
    pub(super) fn savable(&mut self) -> Option<&mut StateCore> {
        let is_sound = self.loader.damage().is_none();
        self.loader.ready_mut().map(Box::as_mut).filter(|core| is_sound && core.has_commits())
    }

    /// Whether a client has read it recently.
    pub(super) fn is_read(&self, now: Tick) -> bool {
        self.last_read.is_some_and(|read| now < read + REST_AFTER)
    }

    /// Takes the result of the read at `from`. Returns whether loading continues.
    pub(super) fn take_page(&mut self, from: Offset, read: Result<&[Batch], PageLoss>, now: Tick) -> bool {
        if !self.loader.awaits_page(from) {
            return false;
        }
        match (self.loader.take_page(read, now), self.loader.projection_mut()) {
            (Some(Page::Batches(batches)), Some(core)) => {
                if let Err(why) = batches.iter().try_for_each(|batch| replay(core, batch)) {
                    self.refuse(why);
                }
            }
            (Some(Page::Removed { start }), Some(core)) => core.log_starts(start),
            _ => {}
        }
        self.loader.projection().is_some()
    }

    /// Applies a settled commit. A load in progress reads it from the log instead.
    pub(crate) fn committed(&mut self, record: &Bytes, at: Offset) {
        let Some(core) = self.loader.ready_mut() else { return };
        if !core.has_room(record.len()) {
            return self.refuse(too_many());
        }
        core.claimed(record.clone(), at);
        if let Err(error) = core.settle(Offset(at.0 + 1)) {
            self.refuse(RequestRefused::Broken(error.to_string().into()));
        }
    }

    /// Records that the log now starts at `start`.
    pub(crate) fn log_starts(&mut self, start: Offset) {
        self.loader.forget_damage_below(start);
        if let Some(core) = self.loader.projection_mut() {
            core.log_starts(start);
        }
    }

    /// Unloads the state if it has been unused for long.
    pub(super) fn rest(&mut self, now: Tick) {
        if let Some(core) = self.loader.ready_mut()
            && self.used + REST_AFTER <= now
            && !core.saved().is_outdated
        {
            self.loader.unload();
        }
    }

    /// Bytes of memory that it takes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.loader.projection().map_or(0, |core| core.memory_bytes())
    }

    /// Unloads the state for lack of memory, and delays reloading it.
    pub(super) fn give_up(&mut self, now: Tick) {
        let why = RequestRefused::Limit(
            "the shard's commit state exceeds its memory budget; raise key_memory_percent".into(),
        );
        // State that was loaded only for its snapshot must not delay the first reader.
        let retry_at = if self.is_read(now) { now + ROOM_AGAIN } else { now };
        self.loader.fail(why, retry_at);
    }

    fn refuse(&mut self, why: RequestRefused) {
        tracing::error!(?why, "cannot serve a shard's commit state");
        self.loader.break_down(why);
    }
}

fn replay(core: &mut StateCore, batch: &Batch) -> Result<(), RequestRefused> {
    if !core.has_room(batch.bytes().len()) {
        return Err(too_many());
    }
    core.replay(batch).map_err(|error| RequestRefused::Broken(error.to_string().into()))
}

fn too_many() -> RequestRefused {
    RequestRefused::Limit("the shard's commit state has too many keys".into())
}

/// A read of a key's value from the log.
#[derive(Debug)]
pub(super) struct StateRead {
    key: Bytes,
    at: Offset,
    version: Offset,
    as_of: Option<Offset>,
}

impl StateRead {
    pub(super) fn step(&self) -> Step {
        Step::Read { offsets: self.at..Offset(self.at.0 + 1), bytes_max: 1 }
    }

    pub(super) fn take(&mut self, read: Result<&[Batch], PageLoss>, state: &mut ShardState) -> Step {
        let (at, version, as_of) = (self.at, self.version, self.as_of);
        let batches = match read {
            Ok(batches) => batches,
            Err(PageLoss::TooOld(_)) => return self.follow(state),
            Err(loss) => return Step::refuse(loss),
        };
        let mut records = batches.iter().flat_map(Batch::records);
        let record = records.find(|record| record.offset == at);
        let value = match (state.loader.ready_mut(), record) {
            (Some(core), Some(record)) => core.read_back(&self.key, at, &record.payload).ok(),
            // The state was unloaded meanwhile, but the record alone gives the value.
            (_, Some(record)) => {
                let mut core = StateCore::new(0, at);
                core.read_back(&self.key, at, &record.payload).ok()
            }
            (_, None) => None,
        };
        Step::Done(match value {
            // Copy the value, so that it does not pin the batch.
            Some(value) => {
                let (value, version) = (Some(Bytes::copy_from_slice(&value)), Some(version));
                Reply::State { value, version, as_of }
            }
            None => Reply::Refused(RequestRefused::Unreadable),
        })
    }

    /// Looks the key up again, because its record has left the log and a later record may have its value.
    fn follow(&mut self, state: &mut ShardState) -> Step {
        let Some(core) = state.loader.ready_mut() else { return Step::refuse(RequestRefused::Overloaded) };
        match core.get(&self.key) {
            Found::InLog { at, version, as_of } if at > self.at => {
                (self.at, self.version, self.as_of) = (at, version, as_of);
                self.step()
            }
            Found::Here { value, version, as_of } => {
                Step::Done(Reply::State { value: Some(value.clone()), version: Some(version), as_of })
            }
            Found::InLog { as_of, .. } | Found::Absent { as_of } => {
                Step::Done(Reply::State { value: None, version: None, as_of })
            }
        }
    }
}
