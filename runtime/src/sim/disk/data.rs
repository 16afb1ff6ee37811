//! One simulated file: what is durable, what is visible, and the changes between. Scope: one file (inode).
//! Invariants: the visible content is the durable content plus every change that has begun; after a power loss each
//! non-durable change survives whole, in part (in sectors of [`SECTOR_BYTES`]) or not at all, independently of other
//! changes and sectors; a later sync never makes durable what a failed sync covered.
//! Not here: names, time.

use std::collections::VecDeque;
use std::sync::Arc;

use super::content::Content;
use crate::sim::SimRng;

/// The unit that a disk writes atomically.
pub(crate) const SECTOR_BYTES: usize = 512;

#[derive(Debug, Clone)]
pub(super) enum Change {
    Write {
        at: u64,
        bytes: Arc<[u8]>,
    },
    /// Truncates, or extends with zeros.
    SetLen(u64),
    /// At least this long.
    Grow(u64),
}

/// The progress of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    InFlight,
    /// Completed, as the `nth` completion overall.
    Stored {
        nth: u64,
    },
    Durable,
    /// The change failed, or the sync that covered it did.
    Doubtful,
}

#[derive(Debug, Clone)]
struct Pending {
    number: u64,
    change: Change,
    state: State,
}

#[derive(Debug, Clone, Default)]
pub(super) struct FileData {
    durable: Content,
    visible: Content,
    pending: VecDeque<Pending>,
    /// The volume space that the file uses.
    space_bytes: u64,
}

/// What a power loss does to the changes of one kind that are not durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Keep {
    Nothing,
    Everything,
    /// Keeps the first changes in order, and perhaps part of the next.
    First(usize),
    /// Keeps each change independently, with a probability in parts per million.
    Any {
        ppm: u32,
    },
}

impl Keep {
    pub(super) fn draw(rng: &mut SimRng, changes: usize) -> Keep {
        match rng.below(8) {
            0 => Keep::Nothing,
            1 => Keep::Everything,
            2 | 3 => Keep::First(rng.below(changes as u64 + 1) as usize),
            4 => Keep::Any { ppm: 100_000 },
            5 => Keep::Any { ppm: 900_000 },
            _ => Keep::Any { ppm: 500_000 },
        }
    }
}

impl FileData {
    pub(super) fn visible(&self) -> &Content {
        &self.visible
    }

    pub(super) fn space_bytes(&self) -> u64 {
        self.space_bytes
    }

    /// The volume space that the file would use after `change`.
    pub(super) fn space_after(&self, change: &Change) -> u64 {
        let up = |bytes: u64| bytes.next_multiple_of(super::content::PAGE_BYTES as u64);
        match change {
            Change::Write { at, bytes } => self.space_bytes.max(up(at + bytes.len() as u64)),
            Change::SetLen(len) => self.space_bytes.min(up(*len)),
            Change::Grow(len) => self.space_bytes.max(up(*len)),
        }
    }

    /// Begins a change: visible at once, stored on completion.
    ///
    /// # Panics
    /// When it meets another change in flight over the same bytes: their order would be chance on a real disk.
    pub(super) fn begin(&mut self, number: u64, change: Change) {
        for other in self.pending.iter().filter(|other| other.state == State::InFlight) {
            assert!(!clash(&other.change, &change), "two changes of the same bytes are in flight at once");
        }
        self.space_bytes = self.space_after(&change);
        change.apply(&mut self.visible);
        self.pending.push_back(Pending { number, change, state: State::InFlight });
    }

    /// Records that a change has completed.
    pub(super) fn set_state(&mut self, number: u64, state: State) {
        if let Some(pending) = self.pending.iter_mut().find(|pending| pending.number == number) {
            pending.state = state;
        }
        self.settle();
    }

    /// Records the completion of a sync that began after the `upto`th completion.
    pub(super) fn synced(&mut self, upto: u64, state: State) {
        for pending in &mut self.pending {
            if matches!(pending.state, State::Stored { nth } if nth <= upto) {
                pending.state = state;
            }
        }
        self.settle();
    }

    fn settle(&mut self) {
        while self.pending.front().is_some_and(|first| first.state == State::Durable) {
            if let Some(first) = self.pending.pop_front() {
                first.change.apply(&mut self.durable);
            }
        }
    }

    /// Undoes the writes that failed or whose sync failed. The file keeps its length.
    pub(super) fn drop_failed_writes(&mut self) {
        self.visible = self.durable.clone();
        for pending in &mut self.pending {
            if let (State::Doubtful, Change::Write { at, bytes }) = (pending.state, &pending.change) {
                pending.change = Change::Grow(at + bytes.len() as u64);
            }
            pending.change.apply(&mut self.visible);
        }
    }

    /// Changes bytes in every version of the file, as a bad medium does.
    pub(super) fn damage(&mut self, at: u64, bytes: &[u8]) {
        for content in [&mut self.durable, &mut self.visible] {
            let len = content.len();
            content.write(at, bytes);
            content.set_len(len);
        }
    }

    /// Whether a power loss now could take anything away.
    pub(super) fn is_durable(&self) -> bool {
        self.pending.iter().all(|pending| pending.state == State::Durable)
    }

    /// The file after a power loss.
    pub(super) fn after_power_loss(&self, rng: &mut SimRng) -> FileData {
        let keep = Keep::draw(rng, self.pending.len());
        let mut content = self.durable.clone();
        for (index, pending) in self.pending.iter().enumerate() {
            match keep {
                _ if pending.state == State::Durable => pending.change.apply(&mut content),
                Keep::Everything => pending.change.apply(&mut content),
                Keep::First(count) if index < count => pending.change.apply(&mut content),
                Keep::First(count) if index == count => {
                    pending.change.apply_part(&mut content, 500_000, rng);
                }
                Keep::Any { ppm } => pending.change.apply_part(&mut content, ppm, rng),
                Keep::Nothing | Keep::First(_) => {}
            }
        }
        FileData::of(content)
    }

    /// A copy in which everything visible is durable.
    pub(super) fn at_rest(&self) -> FileData {
        FileData::of(self.visible.clone())
    }

    /// A copy without the changes that a power loss could undo.
    pub(super) fn synced_only(&self) -> FileData {
        let mut content = self.durable.clone();
        let synced = self.pending.iter().filter(|pending| pending.state == State::Durable);
        synced.for_each(|pending| pending.change.apply(&mut content));
        FileData::of(content)
    }

    fn of(content: Content) -> FileData {
        let space_bytes = content.len().next_multiple_of(super::content::PAGE_BYTES as u64);
        FileData { durable: content.clone(), visible: content, pending: VecDeque::new(), space_bytes }
    }
}

fn clash(one: &Change, other: &Change) -> bool {
    match (one, other) {
        (Change::Write { at, bytes }, Change::Write { at: other_at, bytes: other_bytes }) => {
            *at < other_at + other_bytes.len() as u64 && *other_at < at + bytes.len() as u64
        }
        (Change::SetLen(len), Change::Write { at, bytes })
        | (Change::Write { at, bytes }, Change::SetLen(len)) => at + bytes.len() as u64 > *len,
        (Change::Grow(_), Change::Write { .. } | Change::Grow(_))
        | (Change::Write { .. }, Change::Grow(_)) => false,
        (Change::SetLen(_), _) | (_, Change::SetLen(_)) => true,
    }
}

impl Change {
    fn apply(&self, content: &mut Content) {
        match self {
            Change::Write { at, bytes } => content.write(*at, bytes),
            Change::SetLen(len) => content.set_len(*len),
            Change::Grow(len) => content.set_len(content.len().max(*len)),
        }
    }

    /// Applies each sector, and each length change, with a probability of `ppm` per million.
    fn apply_part(&self, content: &mut Content, ppm: u32, rng: &mut SimRng) {
        let Change::Write { at, bytes } = self else {
            if rng.chance(ppm) {
                self.apply(content);
            }
            return;
        };
        let end = at + bytes.len() as u64;
        // The length is decided once: sectors past it are invisible, and missing sectors before it read as zeros.
        if end > content.len() && rng.chance(ppm) {
            content.set_len(end);
        }
        let mut from = *at;
        for sector in bytes.chunks(SECTOR_BYTES) {
            if from + sector.len() as u64 <= content.len() && rng.chance(ppm) {
                content.write(from, sector);
            }
            from += sector.len() as u64;
        }
    }
}
