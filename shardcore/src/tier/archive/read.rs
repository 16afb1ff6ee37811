//! Reads batches from an archive. Scope: part of [`Archive`].
//! Invariants: nothing is returned that fails a checksum; an object counts as damaged only if it fails twice and the store's
//! newest manifest still lists it.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use felix_datapath::logs::history::Filter;
use felix_logstore::record::Batch;

use super::Archive;
use crate::tier::bucket::from_document;
use crate::tier::cache::Object;
use crate::tier::error::{Error, Result};
use crate::tier::manifest::{Extent, Manifest, has_records};
use crate::tier::uploads::OBJECT_BYTES;

/// Objects that are downloaded ahead of a sequential reader.
const READ_AHEAD_MAX: u64 = 4;
/// A page below this fraction (1/n) of its object is copied out of it.
const SHARED_PART: usize = 3;
/// A smaller read is a lookup.
pub(super) const SEQUENTIAL_BYTES: usize = OBJECT_BYTES / 256;

/// Selects extents. It is called in offset order, on an index before its entries, and must select an index if it would
/// select one of the entries.
type Select<'a> = &'a mut dyn FnMut(&Extent) -> bool;

impl Archive {
    /// The first batches of `offsets` that pass the filter, about `bytes_max` of them.
    pub(crate) async fn read(
        self: &Rc<Self>,
        offsets: Range<u64>,
        bytes_max: usize,
        filter: Filter,
    ) -> Result<Vec<Batch>> {
        let attempt = async |manifest| match filter {
            Filter::All => self.read_page(&manifest, offsets.clone(), bytes_max).await,
            _ => self.search(&manifest, offsets.clone(), filter).await,
        };
        match attempt(self.manifest()).await {
            // Another writer may have dropped the object, or an index above it.
            Err(damage @ Error::Damaged { .. }) => match self.newest().await {
                Err(Error::Corrupt(_)) => Err(damage),
                newest => attempt(newest?).await,
            },
            result => result,
        }
    }

    async fn read_page(
        self: &Rc<Self>,
        manifest: &Rc<Manifest>,
        offsets: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Batch>> {
        if offsets.start < manifest.start {
            return Err(Error::TooOld(manifest.start));
        }
        let Some(extent) = self.find(&manifest.extents, offsets.start, &mut |_| true).await? else {
            return Err(Error::Damaged { offsets, why: "the manifest does not list them".into() });
        };
        if bytes_max >= SEQUENTIAL_BYTES {
            self.read_ahead(manifest, extent.end..offsets.end).await;
        }
        let object = self.load(&extent).await?;
        let first = object.batches.partition_point(|batch| batch.head().end().0 <= offsets.start);
        let (mut page, mut bytes) = (Vec::new(), 0);
        for batch in object.batches[first..].iter().take_while(|batch| batch.head().base.0 < offsets.end) {
            bytes += batch.bytes().len();
            if bytes > bytes_max && !page.is_empty() {
                break;
            }
            page.push(batch.clone());
        }
        if first + page.len() == object.batches.len() {
            self.cache.passed(&extent.name);
        }
        // A page keeps its whole object in memory, even after the cache has dropped it.
        let size = |batches: &[Batch]| batches.iter().map(|batch| batch.bytes().len()).sum::<usize>();
        if size(&page) < size(&object.batches) / SHARED_PART {
            for batch in &mut page {
                if let Ok(copy) = Batch::from_any_segment(&Bytes::copy_from_slice(batch.bytes())) {
                    *batch = copy;
                }
            }
        }
        Ok(page)
    }

    async fn read_ahead(self: &Rc<Self>, manifest: &Manifest, mut offsets: Range<u64>) {
        for _ in 0..READ_AHEAD_MAX {
            let Ok(Some(extent)) = self.find(&manifest.extents, offsets.start, &mut |_| true).await else {
                return;
            };
            if offsets.is_empty() {
                return;
            }
            offsets.start = extent.end;
            if self.cache.contains(&extent.name) {
                continue;
            }
            // One object per read, which is in the cache before the next read decides. Waiting readers come first.
            if self.bucket.downloads.available_permits() > 1 && self.cache.has_room_ahead() {
                let archive = Rc::clone(self);
                tokio::task::spawn_local(async move { archive.load(&extent).await.is_ok() });
            }
            return;
        }
    }

    async fn search(&self, manifest: &Manifest, offsets: Range<u64>, filter: Filter) -> Result<Vec<Batch>> {
        if offsets.start < manifest.start {
            return Err(Error::TooOld(manifest.start));
        }
        let within = manifest
            .extents
            .iter()
            .filter(|extent| offsets.start <= extent.base && extent.end <= offsets.end);
        let (by_event, at_ms) = match filter {
            Filter::All => (false, 0),
            Filter::AppendedSince(at_ms) => (false, at_ms),
            Filter::EventSince(at_ms) => (true, at_ms),
            Filter::NewestEventSince(at_ms) => {
                (true, within.map(|extent| extent.newest_event_ms).fold(at_ms, u64::max))
            }
        };
        let mut select =
            |extent: &Extent| at_ms <= if by_event { extent.newest_event_ms } else { extent.newest_ms };
        let matches = |batch: &&Batch| {
            has_records(batch)
                && batch.record_refs().filter(|record| offsets.contains(&record.offset.0)).any(|record| {
                    let appended_ms = record.timestamp_ms;
                    at_ms
                        <= if by_event {
                            batch.head().event_time_ms(appended_ms, record.payload)
                        } else {
                            appended_ms
                        }
                })
        };
        let mut from = offsets.start;
        while let Some(extent) =
            self.find(&manifest.extents, from, &mut select).await?.filter(|extent| extent.base < offsets.end)
        {
            if let Some(batch) = self.load(&extent).await?.batches.iter().find(matches) {
                return Ok(vec![batch.clone()]);
            }
            from = extent.end;
        }
        Ok(Vec::new())
    }

    /// The first selected extent of batches that ends after `from`.
    pub(super) async fn find(
        &self,
        extents: &[Extent],
        from: u64,
        select: Select<'_>,
    ) -> Result<Option<Extent>> {
        for extent in &extents[extents.partition_point(|extent| extent.end <= from)..] {
            if !select(extent) {
                continue;
            }
            if extent.level == 0 {
                return Ok(Some(extent.clone()));
            }
            let index = self.load(extent).await?;
            if let Some(found) = Box::pin(self.find(&index.entries, from, select)).await? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    pub(super) async fn load(&self, extent: &Extent) -> Result<Rc<Object>> {
        let damaged = |why: String| Error::Damaged { offsets: extent.base..extent.end, why };
        if extent.name.is_empty() {
            return Err(damaged(
                "they left the brokers before they were uploaded, or the store has lost recent writes".into(),
            ));
        }
        self.cache
            .get(&extent.name, async {
                let (_permit, path) = (self.bucket.downloads.acquire().await, self.path(&extent.name));
                let bytes = self.bucket.get(&path).await?;
                let bytes =
                    bytes.ok_or_else(|| damaged(format!("{} is missing", self.bucket.describe(&path))))?;
                decode(extent, &bytes)
                    .ok_or_else(|| damaged(format!("{} is corrupt", self.bucket.describe(&path))))
            })
            .await
    }
}

pub(super) fn decode(extent: &Extent, bytes: &Bytes) -> Option<Object> {
    (crc32c::crc32c(bytes) == extent.crc32c).then_some(())?;
    if extent.level > 0 {
        let entries: Vec<Extent> = from_document(bytes)?;
        return entries
            .iter()
            .all(|entry| entry.level < extent.level)
            .then(|| Object { entries, batches: Vec::new() });
    }
    let (mut batches, mut rest) = (Vec::new(), bytes.clone());
    while !rest.is_empty() {
        let batch = Batch::from_any_segment(&rest).ok()?;
        rest = rest.slice(batch.bytes().len()..);
        batches.push(batch);
    }
    batches.shrink_to_fit();
    let whole = batches.first()?.head().base.0 <= extent.base && batches.last()?.head().end().0 == extent.end;
    whole.then(|| Object { batches, entries: Vec::new() })
}
