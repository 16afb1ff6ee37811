//! Rebuilds a projection from its snapshot and its log. Sans-io. Scope: one per projection.
//! Owns: the projection, the progress of loading it, when to retry, and the damage that was skipped.
//! Invariants: a projection is ready only after every offset of its range was restored, replayed, removed from the log or
//! remembered as damaged; no batch is returned twice; a load that has failed holds no projection.
//! Not here: starting reads and applying batches (the loader's owner), what records mean (`projection`).
//!
//! The owner calls [`Loader::begin`] and requests the snapshot. It passes the result to [`Loader::take_part`] or
//! [`Loader::replay_from`]. It then reads [`Loader::next_page`] until there is none, and applies what
//! [`Loader::take_page`] returns. [`Loader::follow`] continues with later offsets.

mod part;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::time::Duration;

use felix_logstore::record::Batch;
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::cursor::{Cursor, Page, PageLoss};

pub(crate) use part::{Part, Restored};

/// Bytes of the log that a leader replays at once.
pub(crate) const PAGE_BYTES: usize = 4 << 20;
/// The first and the longest pause before a failed read is retried.
const PAUSE: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long a failed load waits before it may begin again.
pub(crate) const RELOAD_AFTER: Duration = Duration::from_secs(1);

/// What a loader does when it cannot read a part of its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnDamage {
    /// For a projection that needs every record. Damage breaks it for good. A failed read is retried with backoff.
    Refuse,
    /// For a projection that can serve what damage does not affect. A failed read ends the load, which the next request
    /// may begin again after [`RELOAD_AFTER`].
    SkipAndRemember,
    /// For a follower's copy, which only saves time. It is dropped at any failure, and it passes no offset that it has not
    /// read.
    Unload,
}

#[derive(Debug)]
enum State<E> {
    Unloaded,
    /// The part of the snapshot with this number has been requested.
    Restoring {
        part: Offset,
    },
    Replaying,
    /// The replay continues at `retry_at`.
    Paused {
        retry_at: Tick,
    },
    Ready,
    /// A new load may begin from `retry_at` on.
    Failed {
        retry_at: Tick,
        why: E,
    },
    Broken(E),
}

/// What a request that needs the projection can do.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Status<'a, E> {
    /// Begin a load.
    Unloaded,
    /// Wait.
    Loading,
    Ready,
    /// Refuse the request.
    Unavailable(&'a E),
}

/// A projection `P` and the progress of loading it. `E` says why it is unavailable.
#[derive(Debug)]
pub(crate) struct Loader<P, E = PageLoss> {
    on_damage: OnDamage,
    state: State<E>,
    /// Present while it is loading or ready.
    projection: Option<P>,
    cursor: Cursor,
    /// Consecutive failed reads.
    failures: u32,
    /// Every damaged range that was skipped lies within these offsets.
    damage: Option<Range<Offset>>,
}

impl<P, E: From<PageLoss>> Loader<P, E> {
    /// A loader that has not begun.
    pub(crate) fn new(on_damage: OnDamage) -> Self {
        let cursor = Cursor::default();
        Loader { on_damage, state: State::Unloaded, projection: None, cursor, failures: 0, damage: None }
    }

    /// Begins to load `offsets` into an empty projection, and forgets any earlier load. Returns whether the snapshot is to
    /// be requested; otherwise there are no offsets, and the projection is ready.
    pub(crate) fn begin(&mut self, projection: P, offsets: Range<Offset>) -> bool {
        *self = Loader {
            projection: Some(projection),
            cursor: Cursor::new(offsets),
            ..Loader::new(self.on_damage)
        };
        self.enter(if self.cursor.is_done() { State::Ready } else { State::Restoring { part: Offset(0) } });
        self.is_loading()
    }

    /// Takes a projection that needs no loading.
    pub(crate) fn adopt(&mut self, projection: P) {
        self.begin(projection, Range::default());
    }

    pub(crate) fn status(&self, now: Tick) -> Status<'_, E> {
        match &self.state {
            State::Unloaded => Status::Unloaded,
            State::Restoring { .. } | State::Replaying | State::Paused { .. } => Status::Loading,
            State::Ready => Status::Ready,
            State::Failed { retry_at, .. } if *retry_at <= now => Status::Unloaded,
            State::Failed { why, .. } | State::Broken(why) => Status::Unavailable(why),
        }
    }

    /// Whether it holds nothing, and not because of a failure.
    pub(crate) fn is_unloaded(&self) -> bool {
        matches!(self.state, State::Unloaded)
    }

    pub(crate) fn is_loading(&self) -> bool {
        matches!(self.state, State::Restoring { .. } | State::Replaying | State::Paused { .. })
    }

    pub(crate) fn is_restoring(&self) -> bool {
        matches!(self.state, State::Restoring { .. })
    }

    pub(crate) fn is_ready(&self) -> bool {
        matches!(self.state, State::Ready)
    }

    /// The projection, if it is complete.
    pub(crate) fn ready(&self) -> Option<&P> {
        self.projection.as_ref().filter(|_| self.is_ready())
    }

    pub(crate) fn ready_mut(&mut self) -> Option<&mut P> {
        if self.is_ready() { self.projection.as_mut() } else { None }
    }

    /// The projection, which may be incomplete.
    pub(crate) fn projection(&self) -> Option<&P> {
        self.projection.as_ref()
    }

    pub(crate) fn projection_mut(&mut self) -> Option<&mut P> {
        self.projection.as_mut()
    }

    /// The first offset that it has not passed.
    pub(crate) fn position(&self) -> Offset {
        self.cursor.position()
    }

    /// Whether it waits for the part of a snapshot with this number. Any other belongs to an abandoned load.
    pub(crate) fn awaits_part(&self, number: Offset) -> bool {
        matches!(self.state, State::Restoring { part } if part == number)
    }

    /// Whether it waits for a page that begins at `from`. Any other belongs to an abandoned load.
    pub(crate) fn awaits_page(&self, from: Offset) -> bool {
        self.next_page().is_some_and(|page| page.start == from)
    }

    /// Takes the result of [`Part::restore`] for a log that begins at `start`.
    pub(crate) fn take_part(&mut self, restored: Restored, start: Offset) {
        match (restored, &mut self.state) {
            (Restored::Partly, State::Restoring { part }) => part.0 += 1,
            (Restored::Partly, _) => {}
            (Restored::Whole { from, .. }, _) => self.replay_from(from),
            (Restored::Unusable, _) => self.replay_from(start),
        }
    }

    /// Continues a load with the log, because the projection has what it needs of the offsets below `from`.
    pub(crate) fn replay_from(&mut self, from: Offset) {
        if self.is_loading() {
            self.replay(from..self.cursor.end());
        }
    }

    /// Continues with `offsets`, and passes those before them. The projection is ready again once they are replayed.
    pub(crate) fn follow(&mut self, offsets: Range<Offset>) {
        assert!(
            matches!(self.state, State::Replaying | State::Ready),
            "only a restored projection follows its log"
        );
        assert!(offsets.start >= self.position(), "no batch is replayed twice");
        self.replay(offsets);
    }

    /// The offsets to read next, unless the replay has not begun, is paused or has ended.
    pub(crate) fn next_page(&self) -> Option<Range<Offset>> {
        matches!(self.state, State::Replaying).then(|| self.cursor.next_read())
    }

    /// Takes the result of reading [`Loader::next_page`], and handles any loss. The caller applies the batches at once.
    /// Returns `None` if no page was expected.
    pub(crate) fn take_page<'a>(
        &mut self,
        read: Result<&'a [Batch], PageLoss>,
        now: Tick,
    ) -> Option<Page<'a>> {
        let offsets = self.next_page()?.start..self.cursor.end();
        let page = self.cursor.take(read);
        if let Page::Batches(batches) = page {
            debug_assert!(
                batches.first().is_none_or(|first| first.head().end() > offsets.start),
                "no batch is returned twice"
            );
            debug_assert!(
                batches.is_sorted_by(|batch, next| batch.head().end() <= next.head().base),
                "batches are replayed in offset order"
            );
        }
        match (page, self.on_damage) {
            (Page::Batches([]) | Page::Damaged { .. } | Page::Failed(_), OnDamage::Unload) => {
                self.cursor.seek(offsets);
                self.unload();
            }
            (Page::Removed { .. }, OnDamage::Unload) => self.replay(offsets),
            (Page::Damaged { from, next }, OnDamage::Refuse) => {
                self.break_down(PageLoss::Damaged { from, next }.into());
            }
            (Page::Failed(_), OnDamage::Refuse) => {
                self.failures += 1;
                self.enter(State::Paused { retry_at: now + self.pause() });
            }
            (Page::Damaged { from, next }, OnDamage::SkipAndRemember) => {
                self.remember_damage(from..next);
                self.replay_from(self.position());
            }
            (Page::Failed(loss), OnDamage::SkipAndRemember) => self.fail(loss.into(), now + RELOAD_AFTER),
            (Page::Batches(_) | Page::Retry | Page::Removed { .. }, _) => self.replay_from(self.position()),
        }
        Some(page)
    }

    /// Whether the last read failed and is being retried.
    pub(crate) fn is_retrying(&self) -> bool {
        self.failures > 0
    }

    /// How long the replay pauses after the last failed read.
    pub(crate) fn pause(&self) -> Duration {
        PAUSE.saturating_mul(1 << self.failures.saturating_sub(1).min(16)).min(PAUSE_MAX)
    }

    /// Ends a pause that is over. Returns whether it did, so that the next page is to be read.
    pub(crate) fn resume(&mut self, now: Tick) -> bool {
        let is_due = matches!(self.state, State::Paused { retry_at } if retry_at <= now);
        if is_due {
            self.enter(State::Replaying);
        }
        is_due
    }

    /// The offsets within which all skipped damage lies.
    pub(crate) fn damage(&self) -> Option<Range<Offset>> {
        self.damage.clone()
    }

    /// Adds damage that the projection does not reflect.
    pub(crate) fn remember_damage(&mut self, offsets: Range<Offset>) {
        assert_eq!(self.on_damage, OnDamage::SkipAndRemember, "no other projection is served despite damage");
        let known = self.damage.get_or_insert(offsets.clone());
        *known = known.start.min(offsets.start)..known.end.max(offsets.end);
    }

    /// Forgets the damage once it has left the log, which now begins at `start`.
    pub(crate) fn forget_damage_below(&mut self, start: Offset) {
        self.damage.take_if(|damage| damage.end <= start);
    }

    /// Gives up the projection. A new load may begin at once.
    pub(crate) fn unload(&mut self) -> Option<P> {
        let projection = self.projection.take();
        self.enter(State::Unloaded);
        projection
    }

    /// Drops the projection. A new load may begin from `retry_at` on.
    pub(crate) fn fail(&mut self, why: E, retry_at: Tick) {
        self.unload();
        self.enter(State::Failed { retry_at, why });
    }

    /// Drops the projection, because loading it again would end the same way.
    pub(crate) fn break_down(&mut self, why: E) {
        self.unload();
        self.enter(State::Broken(why));
    }

    fn replay(&mut self, offsets: Range<Offset>) {
        self.cursor.seek(offsets);
        self.failures = 0;
        self.enter(if self.cursor.is_done() { State::Ready } else { State::Replaying });
    }

    fn enter(&mut self, state: State<E>) {
        self.state = state;
        assert_eq!(
            self.projection.is_some(),
            self.is_loading() || self.is_ready(),
            "only a load holds a projection"
        );
        assert!(!self.is_ready() || self.cursor.is_done(), "a ready projection has passed its whole range");
    }
}
