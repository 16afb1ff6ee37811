//! The list of a shard's objects. Sans-io. Scope: values.
//! Invariants: the extents cover `start..end` without a gap; neither offset ever decreases; an object's name begins with
//! the end of the manifest that first listed it, or with `r` and that manifest's version if compaction wrote it.
//! Not here: storing it (`archive`).
//!
//! It is stored as the JSON of [`Manifest`]. `last` reveals a shard that has reused offsets, and `holes` is a hint for counts
//! and retention. After a trim, an object may begin before its extent's `base`. An extent without a name reads as damaged;
//! a gap that a restore has accepted is a skip batch instead. Repairing a backup can change the number and levels of the
//! extents in an index.

use std::ops::Range;

use felix_datapath::logs::history::Summary;
use felix_datapath::projection::compact::HistoryCleaned;
use felix_logstore::holes::Holes;
use felix_logstore::record::{Batch, BatchKind};
use felix_logstore::segment::compacted::{Checkpoint, Cleaned};
use felix_wire::id::Offset;
use serde::{Deserialize, Serialize};

pub(crate) const FORMAT: u32 = 1;
/// This many extents move into an index, which keeps a manifest small at any length of history.
const INDEX_EXTENTS: usize = if cfg!(test) { 4 } else { 256 };
/// Beyond this many holes, the shortest are forgotten, oldest first.
const HOLES_MAX: usize = 1_024;

/// One version of the list of a shard's objects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub format: u32,
    /// Counts commits. Version 0 has no start yet.
    pub version: u64,
    /// The id of the stream whose records these are.
    pub source: String,
    pub start: u64,
    pub end: u64,
    /// One past the last record. The offsets from there to `end` have none.
    pub records_end: u64,
    /// Offsets without records. It lacks those that an older version uploaded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holes: Vec<Range<u64>>,
    /// The [`fingerprint`] of the record before `end`, if there is one.
    pub last: Option<u32>,
    /// Every unlisted object that ends here or earlier has been deleted.
    pub swept: u64,
    /// The number of the last move that has stopped all changes. It binds leaders that know of no higher number.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub sealed: u64,
    /// When the backup of a compacted stream began, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub began_ms: u64,
    /// Compaction has removed records from these offsets for later ones, which lie below this offset.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub needs_end: u64,
    /// The last version in which compaction replaced objects.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub rewritten: u64,
    /// How far the history of a compacted stream is compacted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cleaned: Option<StoredCleaned>,
    pub extents: Vec<Extent>,
    /// Dropped, and perhaps not deleted yet.
    pub garbage: Vec<Extent>,
}

/// One object: batches at level 0, and otherwise an index of the extents of the level below.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Extent {
    /// Empty if the records were lost before they were uploaded.
    pub name: String,
    pub crc32c: u32,
    pub level: u8,
    pub base: u64,
    pub end: u64,
    /// Of the batches, also for an index.
    pub bytes: u64,
    pub records: u64,
    pub newest_ms: u64,
    pub newest_event_ms: u64,
    /// It may have atomic commits.
    pub commits: bool,
}

/// The stored form of [`HistoryCleaned`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredCleaned {
    /// Offsets with their times.
    checkpoints: [(u64, u64); 3],
    tombstone_end: u64,
    overdue_end: u64,
}

impl From<HistoryCleaned> for StoredCleaned {
    fn from(HistoryCleaned { cleaned, overdue_end }: HistoryCleaned) -> StoredCleaned {
        let checkpoints = cleaned.checkpoints.map(|checkpoint| (checkpoint.end.0, checkpoint.at_ms));
        StoredCleaned { checkpoints, tombstone_end: cleaned.tombstone_end.0, overdue_end: overdue_end.0 }
    }
}

impl From<StoredCleaned> for HistoryCleaned {
    fn from(stored: StoredCleaned) -> HistoryCleaned {
        let checkpoints = stored.checkpoints.map(|(end, at_ms)| Checkpoint { end: Offset(end), at_ms });
        let cleaned = Cleaned { checkpoints, tombstone_end: Offset(stored.tombstone_end) };
        HistoryCleaned { cleaned, overdue_end: Offset(stored.overdue_end) }
    }
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Manifest {
    pub(crate) fn new(source: &str) -> Manifest {
        Manifest { format: FORMAT, source: source.to_owned(), ..Manifest::default() }
    }

    pub(crate) fn summary(&self) -> Summary {
        let Extent { bytes, records, newest_ms, commits, .. } = Extent::over(&self.extents);
        Summary {
            start: (self.version > 0).then_some(Offset(self.start)),
            end: Offset(self.end),
            records_end: Offset(self.records_end.max(self.start)),
            bytes,
            records,
            doubted: false,
            newest_ms,
            is_sparse: self.needs_end > 0,
            cleaned: self.cleaned.map(Into::into).unwrap_or_default(),
            has_state: commits,
            expired_end: Offset(0),
        }
    }

    /// The offsets that are known to have no record.
    pub(crate) fn known_holes(&self) -> Holes {
        let last = self.records_end.max(self.start)..self.end;
        let listed: Holes = self.holes.iter().map(|hole| Offset(hole.start)..Offset(hole.end)).collect();
        // Releases up to 0.1.2 listed all of a repair's gap, although the object before its end may have those records.
        let start_of = |hole: &Range<u64>| {
            let has_more = |extent: &&Extent| {
                extent.records > listed.count_records(Offset(extent.base)..Offset(extent.end))
            };
            let first = self.extents.partition_point(|extent| extent.end <= hole.start);
            // An index does not show where its objects end, so none of the holes in it can be trusted.
            let is_within =
                |extent: &&Extent| extent.end < hole.end || extent.level > 0 && extent.base < hole.end;
            let within = self.extents[first..].iter().take_while(is_within);
            within.filter(has_more).last().map_or(hole.start, |extent| extent.end.min(hole.end))
        };
        self.holes.iter().chain([&last]).map(|hole| Offset(start_of(hole))..Offset(hole.end)).collect()
    }

    /// Lists the holes of an object that is about to be added.
    pub(crate) fn add_holes(&mut self, holes: &Holes) {
        for hole in holes.within(Offset(self.start)..Offset(u64::MAX)) {
            let joined = self.holes.pop_if(|last| last.end == hole.start.0);
            self.holes.push(joined.map_or(hole.start.0, |last| last.start)..hole.end.0);
            if self.holes.len() > HOLES_MAX {
                let shortest =
                    (0..HOLES_MAX).min_by_key(|at| self.holes[*at].end.saturating_sub(self.holes[*at].start));
                self.holes.remove(shortest.unwrap_or(0));
            }
        }
    }

    /// Whether the extents cover its offsets.
    pub(crate) fn is_sound(&self) -> bool {
        let ends = self
            .extents
            .iter()
            .try_fold(self.start, |at, extent| (extent.base == at && extent.end > at).then_some(extent.end));
        ends == Some(self.end)
    }

    /// Whether no interrupted writer can have left objects among its offsets.
    pub(crate) fn is_swept(&self) -> bool {
        self.garbage.is_empty() && (self.swept >= self.end || self.extents.is_empty())
    }

    /// Whether commits can have produced this manifest from `known`.
    pub(crate) fn descends_from(&self, known: &Manifest) -> bool {
        let grown = self.version > known.version && self.start >= known.start && self.end >= known.end;
        self == known || grown && self.source == known.source
    }

    /// Adds the extent that follows the last one.
    pub(crate) fn push(&mut self, extent: Extent) {
        assert!(extent.end > self.end && extent.base == self.end, "extents are consecutive");
        self.end = extent.end;
        self.extents.push(extent);
    }

    /// Removes the last extents if they fill an index, which the caller must then `push`.
    pub(crate) fn take_full_index(&mut self) -> Option<Vec<Extent>> {
        let first = self.extents.len().checked_sub(INDEX_EXTENTS)?;
        let Extent { level, base, .. } = self.extents[first];
        self.extents[first..].iter().all(|extent| extent.level == level).then(|| {
            self.end = base;
            self.extents.split_off(first)
        })
    }

    /// Drops the extents below `start`. Returns the extent that `start` divides, which the caller must then shorten.
    pub(crate) fn drop_below(&mut self, start: u64) -> Option<&mut Extent> {
        let dropped = self.extents.partition_point(|extent| extent.end <= start);
        self.garbage.extend(self.extents.drain(..dropped));
        self.start = self.start.max(start);
        if self.end <= start {
            (self.end, self.last) = (start, None);
        }
        self.extents.first_mut().filter(|extent| extent.base < start)
    }

    /// Replaces the first extent, an index, with its entries.
    pub(crate) fn unfold(&mut self, entries: &[Extent]) {
        // At level 0 its entries are not deleted with it.
        self.garbage.extend(
            self.extents.splice(..1, entries.iter().cloned()).map(|index| Extent { level: 0, ..index }),
        );
    }
}

impl Extent {
    /// An empty extent at `base`.
    pub(crate) fn at(base: u64) -> Extent {
        Extent { base, end: base, ..Extent::default() }
    }

    /// The suffix of its object's name.
    pub(crate) fn kind(&self) -> &'static str {
        if self.level == 0 { "batches" } else { "index" }
    }

    /// The totals of consecutive extents, one level above them.
    pub(crate) fn over(extents: &[Extent]) -> Extent {
        extents.iter().fold(Extent::at(extents.first().map_or(0, |first| first.base)), |sum, extent| Extent {
            level: extent.level.saturating_add(1),
            end: extent.end,
            bytes: sum.bytes.saturating_add(extent.bytes),
            records: sum.records.saturating_add(extent.records),
            newest_ms: sum.newest_ms.max(extent.newest_ms),
            newest_event_ms: sum.newest_event_ms.max(extent.newest_event_ms),
            commits: sum.commits || extent.commits,
            ..sum
        })
    }

    /// Accounts for the next batch, which may begin before `end`.
    pub(crate) fn add(&mut self, batch: &Batch) {
        let head = batch.head();
        if head.base.0 >= self.end && batch.compressed().is_some() {
            let newest = batch.newest();
            self.records += u64::from(head.record_count());
            self.newest_ms = self.newest_ms.max(newest.appended_ms);
            self.newest_event_ms = self.newest_event_ms.max(newest.event_ms);
        } else if has_records(batch) {
            for record in batch.record_refs().filter(|record| record.offset.0 >= self.end) {
                self.records += 1;
                self.newest_ms = self.newest_ms.max(record.timestamp_ms);
                self.newest_event_ms =
                    self.newest_event_ms.max(head.event_time_ms(record.timestamp_ms, record.payload));
            }
        }
        self.bytes += batch.bytes().len() as u64;
        self.commits |= head.kind.has_state();
        self.end = self.end.max(head.end().0);
    }
}

pub(crate) fn has_records(batch: &Batch) -> bool {
    matches!(batch.head().kind, BatchKind::Data | BatchKind::Commit)
}

/// Identifies the record at `offset`, on any replica.
pub(crate) fn fingerprint(batch: &Batch, offset: u64) -> Option<u32> {
    let record =
        batch.record_refs().find(|record| record.offset.0 == offset).filter(|_| has_records(batch))?;
    Some(crc32c::crc32c_append(crc32c::crc32c(&record.timestamp_ms.to_le_bytes()), record.payload))
}

/// A number in a form that sorts.
pub(crate) fn sortable(number: u64) -> String {
    format!("{number:020}")
}

/// The name of an object with which compaction replaces others in the manifest of this version.
pub(crate) fn replacement_name(version: u64, extent: &Extent) -> String {
    format!("r{}-{:016x}.{}", sortable(version), rand::random::<u64>(), extent.kind())
}

/// The version in a [`replacement_name`].
pub(crate) fn replacing_version(name: &str) -> Option<u64> {
    number_of(name.strip_prefix('r')?)
}

/// The number that a name begins with.
pub(crate) fn number_of(name: &str) -> Option<u64> {
    name.get(..20)?.parse().ok()
}
