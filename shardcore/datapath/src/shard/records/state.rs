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
use crate::logging::log;
use crate::projection::commit::{Found, StateCore};
use crate::projection::snapshot::Keyed;
use crate::shard::keyed::{Part, Restored};
use crate::shard::mail::PageLoss;
use crate::shard::request::{Reply, RequestRefused};
use crate::store::Store;

/// Bytes of the log read at once.
pub(super) const PAGE_BYTES: usize = 4 << 20;
/// Values that a shard keeps in memory; the others are read from the log.
const HOT_BYTES_MAX: usize = 1 << 20;
/// State that is unused for this long is unloaded.
const REST_AFTER: Duration = Duration::from_secs(600);
/// How long to wait before retrying a failed load.
const READ_AGAIN: Duration = Duration::from_secs(1);
/// How long to wait before reloading state that was dropped for lack of memory.
const ROOM_AGAIN: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
enum Known {
    /// Not loaded.
    #[default]
    No,
    /// Being restored from a snapshot, whose part with this number has been requested.
    Restoring {
        core: Box<StateCore>,
        part: Offset,
        /// The object store has no snapshot, so the local one is being tried.
        is_fallback: bool,
    },
    /// Being read from the log; `page` has been requested.
    Reading {
        core: Box<StateCore>,
        page: Range<Offset>,
    },
    Yes(Box<StateCore>),
    /// The log could not be read, or there was no memory. Loading may be retried from `again` on.
    Lost {
        again: Tick,
        why: RequestRefused,
    },
    /// The state is invalid or has too many keys.
    Refused(RequestRefused),
}

/// A shard's commit state and the progress of loading it.
#[derive(Debug, Default)]
pub struct ShardState {
    known: Known,
    /// Every damaged range lies between these offsets.
    damage: Option<(Offset, Offset)>,
    /// The last commit or read.
    used: Tick,
    last_read: Option<Tick>,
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
    /// Looks up a key. `held` is the log's start and its settled end.
    pub(super) fn get(&mut self, key: &Bytes, held: (Offset, Offset), now: Tick) -> Looked {
        self.used = now;
        self.last_read = Some(now);
        let core = match &mut self.known {
            Known::Yes(core) => core,
            Known::Restoring { .. } | Known::Reading { .. } => return Looked::Wait,
            Known::Lost { again, why } if now < *again => return Looked::Done(Reply::Refused(why.clone())),
            Known::Refused(why) => return Looked::Done(Reply::Refused(why.clone())),
            Known::No | Known::Lost { .. } => {
                return if self.begin_load(held) { Looked::Begin } else { self.get(key, held, now) };
            }
        };
        let damage = self.damage;
        let sure = |at: Offset| damage.is_none_or(|(_, next)| at >= next);
        let unsure = || {
            let (from, next) = damage.unwrap_or_default();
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
            Found::InLog { version, as_of } => Looked::InLog(StateRead { key: key.clone(), version, as_of }),
        }
    }

    /// Returns whether there is anything to read.
    fn begin_load(&mut self, (start, end): (Offset, Offset)) -> bool {
        let core = Box::new(StateCore::new(HOT_BYTES_MAX, start));
        self.damage = None;
        self.known = match start < end {
            true => Known::Restoring { core, part: Offset(0), is_fallback: false },
            false => Known::Yes(core),
        };
        start < end
    }

    /// A commit was claimed. Returns whether loading has to be started.
    pub(super) fn track(&mut self, held: (Offset, Offset), now: Tick) -> bool {
        self.used = now;
        matches!(self.known, Known::No) && self.begin_load(held)
    }

    /// Takes a part of the snapshot. Returns whether the log is to be read next.
    pub(super) fn restore(&mut self, mut loaded: Part<'_>, store: &mut Store) -> bool {
        let Known::Restoring { core, part, is_fallback } = &mut self.known else { return false };
        // This part belongs to an abandoned load.
        if loaded.page.from != *part {
            return false;
        }
        let start = store.start(loaded.at);
        let is_offloaded = start < store.local_start(loaded.at);
        if is_offloaded
            && loaded.snapshot.is_none()
            && *part == Offset(0)
            && !std::mem::replace(is_fallback, true)
        {
            store.load_local_snapshot(loaded.at, loaded.page, Kind::State);
            return false;
        }
        loaded.snapshot.take_if(|snapshot| *is_fallback && StateCore::is_whole_snapshot(&snapshot.body));
        let mut core = std::mem::replace(core, Box::new(StateCore::new(HOT_BYTES_MAX, start)));
        let from = match loaded.restore(&mut *core, start, store) {
            Restored::Partly => {
                self.known = Known::Restoring { core, part: Offset(part.0 + 1), is_fallback: *is_fallback };
                return false;
            }
            Restored::Whole { from, .. } => from,
            Restored::Unusable => {
                if is_offloaded {
                    log!(
                        WARN,
                        "a tiered shard has no usable snapshot of its commit state; replaying its whole history"
                    );
                }
                *core = StateCore::new(HOT_BYTES_MAX, start);
                start
            }
        };
        self.known = Known::Reading { core, page: from..from };
        true
    }

    /// The next offsets to read, or `None` once the state is loaded. `unknown` finds those that may have commits.
    pub(super) fn next_page(
        &mut self,
        unknown: impl FnOnce(Offset) -> Range<Offset>,
    ) -> Option<Range<Offset>> {
        let Known::Reading { page, .. } = &mut self.known else { return None };
        *page = unknown(page.start);
        if !page.is_empty() {
            return Some(page.clone());
        }
        if let Known::Reading { core, .. } = std::mem::take(&mut self.known) {
            self.known = Known::Yes(core);
        }
        None
    }

    /// The state, if it is complete and worth a snapshot.
    pub(super) fn savable(&mut self) -> Option<&mut StateCore> {
        match &mut self.known {
            Known::Yes(core) if self.damage.is_none() && core.has_commits() => Some(core),
            _ => None,
        }
    }

    /// Whether a client has read it recently.
    pub(super) fn is_read(&self, now: Tick) -> bool {
        self.last_read.is_some_and(|read| now < read + REST_AFTER)
    }

    /// Takes the result of the read at `from`. Returns whether loading continues.
    pub(super) fn take_page(&mut self, from: Offset, read: Result<&[Batch], PageLoss>, now: Tick) -> bool {
        let Known::Reading { core, page: Range { start: at, end } } = &mut self.known else { return false };
        // This page belongs to an abandoned load.
        if from != *at {
            return false;
        }
        match read {
            Ok(batches) => {
                for batch in batches {
                    if let Err(why) = take(core, batch) {
                        self.refuse(why);
                        return false;
                    }
                }
                // An empty page means that only offsets without records remain before the end.
                *at = batches.last().map_or(*end, |batch| batch.head().end()).max(*at);
            }
            Err(PageLoss::TooOld(start)) => {
                core.log_starts(start);
                *at = start.max(*at);
            }
            Err(PageLoss::Damaged { from, next }) => {
                let known = self.damage.unwrap_or((from, next));
                self.damage = Some((known.0.min(from), known.1.max(next)));
                *at = next.max(*at);
            }
            Err(loss) => {
                self.known = Known::Lost { again: now + READ_AGAIN, why: loss.into() };
                return false;
            }
        }
        true
    }

    /// Applies a settled commit. A load in progress reads it from the log instead.
    pub fn committed(&mut self, record: &Bytes, at: Offset) {
        let Known::Yes(core) = &mut self.known else { return };
        if !core.has_room(record.len()) {
            return self.refuse(too_many());
        }
        core.claimed(record.clone(), at);
        if let Err(error) = core.settle(Offset(at.0 + 1)) {
            self.refuse(RequestRefused::Broken(error.to_string().into()));
        }
    }

    /// Records that the log now starts at `start`.
    pub fn log_starts(&mut self, start: Offset) {
        self.damage = self.damage.filter(|(_, next)| *next > start);
        if let Known::Yes(core) | Known::Restoring { core, .. } | Known::Reading { core, .. } =
            &mut self.known
        {
            core.log_starts(start);
        }
    }

    /// Unloads the state if it has been unused for long.
    pub(super) fn rest(&mut self, now: Tick) {
        if let Known::Yes(core) = &mut self.known
            && self.used + REST_AFTER <= now
            && !core.saved().is_outdated
        {
            self.known = Known::No;
        }
    }

    /// Bytes of memory that it takes.
    pub(super) fn memory_bytes(&self) -> usize {
        match &self.known {
            Known::Yes(core) | Known::Restoring { core, .. } | Known::Reading { core, .. } => {
                core.memory_bytes()
            }
            Known::No | Known::Lost { .. } | Known::Refused(_) => 0,
        }
    }

    /// Unloads the state for lack of memory, and delays reloading it.
    pub(super) fn give_up(&mut self, now: Tick) {
        let why = RequestRefused::Limit(
            "the shard's commit state exceeds its memory budget; raise key_memory_percent".into(),
        );
        // State that was loaded only for its snapshot must not delay the first reader.
        let again = if self.is_read(now) { now + ROOM_AGAIN } else { now };
        self.known = Known::Lost { again, why };
    }

    fn refuse(&mut self, why: RequestRefused) {
        log!(ERROR, ?why, "cannot serve a shard's commit state");
        self.known = Known::Refused(why);
    }
}

fn take(core: &mut StateCore, batch: &Batch) -> Result<(), RequestRefused> {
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
    version: Offset,
    as_of: Option<Offset>,
}

impl StateRead {
    pub(super) fn step(&self) -> Step {
        Step::Read { from: self.version, until: Offset(self.version.0 + 1), bytes_max: 1 }
    }

    pub(super) fn take(&self, read: Result<&[Batch], PageLoss>, state: &mut ShardState) -> Step {
        let (version, as_of) = (self.version, self.as_of);
        let gone = Reply::State { value: None, version: None, as_of };
        let batches = match read {
            Ok(batches) => batches,
            Err(PageLoss::TooOld(_)) => return Step::Done(gone),
            Err(loss) => return Step::Done(Reply::Refused(loss.into())),
        };
        let mut records = batches.iter().flat_map(Batch::records);
        let record = records.find(|record| record.offset == version);
        let value = match (&mut state.known, record) {
            (Known::Yes(core), Some(record)) => core.read_back(&self.key, version, &record.payload).ok(),
            // The state was unloaded meanwhile, but the record alone gives the value.
            (_, Some(record)) => {
                let mut core = StateCore::new(0, version);
                core.read_back(&self.key, version, &record.payload).ok()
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
}
