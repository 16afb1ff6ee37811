//! The newest records of one shard, in memory. Scope: one per shard, on the core that owns it.
//! Owns: the batches, in offset order, and how many bytes they hold.
//! Invariants: offsets are dense from `start` to `end`; nothing at or above the pin is evicted; every offset is
//! appended once, because a `Claim` is consumed by its append.
//! Not here: who waits for the records (`shard`), who reads them (`projection::stream`).

use std::collections::VecDeque;
use std::num::NonZeroU32;

use felix_wire::client::Records;
use felix_wire::compression::Compressed;
use felix_wire::id::Offset;

use super::times::TimeChanges;

/// What a slot costs besides its bytes.
pub const SLOT_OVERHEAD_BYTES: usize = 128;
/// Batches below this are copied to a buffer of their own: they may be a slice of a 64 KiB receive buffer.
const COPY_BELOW_BYTES: usize = 32 << 10;

/// Offsets taken and not yet written. Not Clone: one claim, one append.
#[must_use = "a dropped claim is a hole in the log"]
#[derive(Debug)]
pub struct Claim {
    base: Offset,
    count: NonZeroU32,
}

/// Proof that a claim was appended. An ack can be built only from this.
#[must_use = "an append that is not settled is never acknowledged"]
#[derive(Debug)]
pub struct Appended {
    base: Offset,
}

impl Appended {
    /// Offset of the first record of the append.
    pub fn base(&self) -> Offset {
        self.base
    }
}

/// One batch in the ring. Cheap to clone: the bytes are shared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slot {
    pub base: Offset,
    /// Milliseconds since 1970. It applies to the records before the first of `later`.
    pub appended_ms: u64,
    pub later: TimeChanges,
    pub records: Records,
}

impl Slot {
    /// Records that were appended together.
    pub fn new(base: Offset, appended_ms: u64, records: Records) -> Slot {
        Slot { base, appended_ms, later: TimeChanges::default(), records }
    }

    /// One past the last offset.
    pub fn end(&self) -> Offset {
        Offset(self.base.0 + u64::from(self.records.count()))
    }

    /// Bytes that the slot costs in a budget.
    pub fn cost(&self) -> usize {
        self.records.encoded_len()
            + self.records.compressed().map_or(0, |body| body.bytes.len())
            + SLOT_OVERHEAD_BYTES
    }

    /// The batch in the form in which it was published, if that was compressed.
    pub fn compressed(&self) -> Option<CompressedSlot> {
        let (count, annotated) = (self.records.count(), self.records.is_annotated());
        let body = self.records.compressed()?.clone();
        Some(CompressedSlot { base: self.base, count, annotated, appended_ms: self.appended_ms, body })
    }
}

/// A batch that is decompressed only for a subscriber that needs it plain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompressedSlot {
    pub base: Offset,
    pub count: u32,
    pub annotated: bool,
    /// Milliseconds since 1970.
    pub appended_ms: u64,
    pub body: Compressed,
}

impl CompressedSlot {
    /// One past the last offset.
    pub fn end(&self) -> Offset {
        Offset(self.base.0 + u64::from(self.count))
    }

    /// Decompresses the batch. Returns `None` if it is corrupt.
    pub fn records(&self) -> Option<Records> {
        self.body.records(self.count, self.annotated)
    }
}

/// Bounds of one ring. At least the newest batch is always held.
#[derive(Clone, Copy, Debug)]
pub struct RingLimits {
    pub records_max: u64,
    pub bytes_max: usize,
}

/// The slots starting with the one that holds `from`, and where to continue.
#[derive(Debug, Default)]
pub struct Page {
    pub slots: Vec<Slot>,
    /// The compressed batches among them, in order. Only a page of a log has any.
    pub compressed: Vec<CompressedSlot>,
    /// The offset to request next; equal to the shard's end when nothing follows.
    pub next: Offset,
}

impl Page {
    /// About the memory that its batches keep allocated.
    pub fn bytes(&self) -> usize {
        let compressed = self.compressed.iter().map(|slot| slot.body.bytes.len() + SLOT_OVERHEAD_BYTES);
        self.slots.iter().map(|slot| slot.cost() + slot.later.bytes()).chain(compressed).sum()
    }
}

/// A bounded queue of a shard's newest batches.
#[derive(Debug)]
pub struct Ring {
    slots: VecDeque<Slot>,
    end: Offset,
    records: u64,
    bytes: usize,
    limits: RingLimits,
}

impl Ring {
    /// An empty ring whose next offset is `end`.
    pub fn new(end: Offset, limits: RingLimits) -> Ring {
        Ring { slots: VecDeque::new(), end, records: 0, bytes: 0, limits }
    }

    /// The oldest offset held, or the end if the ring is empty.
    pub fn start(&self) -> Offset {
        self.slots.front().map_or(self.end, |s| s.base)
    }

    /// The next offset to be claimed.
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Bytes held, overhead included.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Makes room for `bytes` more by evicting slots wholly below `pin`. Returns false if the pinned slots leave no
    /// room; only unpinned slots were evicted then. An empty ring accepts a batch of any size.
    pub fn make_room(&mut self, bytes: usize, pin: Offset) -> bool {
        let cost = bytes + SLOT_OVERHEAD_BYTES;
        while self.bytes + cost > self.limits.bytes_max && self.evict_oldest(pin) > 0 {}
        self.slots.is_empty() || self.bytes + cost <= self.limits.bytes_max
    }

    /// Takes the next `count` offsets.
    pub fn claim(&mut self, count: NonZeroU32) -> Claim {
        let base = self.end;
        self.end = Offset(base.0 + u64::from(count.get()));
        Claim { base, count }
    }

    /// Writes a claim. Afterwards the records are readable, and older ones below `pin` may be gone.
    pub fn append(&mut self, claim: Claim, records: Records, pin: Offset) -> Appended {
        assert_eq!(claim.count.get(), records.count(), "a claim is for exactly the records appended");
        let tail = self.slots.back().map_or(claim.base, Slot::end);
        assert!(tail <= claim.base, "appends happen in claim order");
        let records =
            if records.encoded_len() < COPY_BELOW_BYTES { records.into_detached() } else { records };
        let slot = Slot::new(claim.base, 0, records);
        self.bytes += slot.cost();
        self.records += u64::from(claim.count.get());
        self.slots.push_back(slot);
        while self.has_spare() && self.evict_oldest(pin) > 0 {}
        Appended { base: claim.base }
    }

    /// Sets the append time of the newest slot.
    pub fn stamp(&mut self, appended_ms: u64) {
        self.slots.back_mut().into_iter().for_each(|slot| slot.appended_ms = appended_ms);
    }

    /// Whether the ring would still hold `records_max` records without its oldest slot.
    fn has_spare(&self) -> bool {
        let oldest = self.slots.front().map_or(0, |slot| u64::from(slot.records.count()));
        self.slots.len() > 1 && self.records - oldest >= self.limits.records_max
    }

    /// Skips the next `count` offsets without storing their records, and drops all earlier ones. Returns the first
    /// skipped offset.
    pub fn pass(&mut self, count: NonZeroU32) -> Offset {
        self.slots.clear();
        (self.bytes, self.records) = (0, 0);
        let base = self.end;
        self.end = Offset(base.0 + u64::from(count.get()));
        base
    }

    /// Skips an offset that has no record, and returns it. The earlier records stay.
    pub fn skip(&mut self) -> Offset {
        self.claim(NonZeroU32::MIN).base
    }

    /// Evicts the oldest slot if it lies wholly below `pin`. Returns the bytes freed, or 0.
    pub fn evict_oldest(&mut self, pin: Offset) -> usize {
        match self.slots.front() {
            Some(slot) if slot.end() <= pin => {
                let cost = slot.cost();
                self.records -= u64::from(slot.records.count());
                self.bytes -= cost;
                self.slots.pop_front();
                cost
            }
            _ => 0,
        }
    }

    /// Slots from the one that holds `from` (or the oldest, when `from` is gone) up to `bytes_max` bytes, at least one.
    pub fn page(&self, from: Offset, bytes_max: usize) -> Page {
        let first = self.slots.partition_point(|s| s.end() <= from);
        let mut page = Page { next: self.end, ..Page::default() };
        let mut bytes = 0;
        for slot in self.slots.iter().skip(first) {
            if bytes > 0 && bytes + slot.cost() > bytes_max {
                page.next = slot.base;
                break;
            }
            bytes += slot.cost();
            page.slots.push(slot.clone());
        }
        page
    }
}
