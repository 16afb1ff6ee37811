//! Replaces the objects of a compacted stream's history with smaller ones. Scope: part of [`Archive`].
//! Invariants: replacements cover the offsets of the objects that they replace. Each is named after the only version that can
//! first list it, so no writer takes another's replacement for an orphan before that version exists.
//! Not here: which records stay (`felix_projection::compact`), the order of the steps (`compaction`).

use std::time::Duration;

use bytes::Bytes;
use felix_datapath::projection::compact::{HistoryCleaned, HistoryFilter};
use felix_logstore::checksum::Epoch;
use felix_logstore::record::Batch;
use felix_logstore::segment::compacted::Rewriter;
use felix_runtime::failpoint;
use felix_wire::id::Offset;

use super::Archive;
use crate::tier::bucket::to_document;
use crate::tier::error::Result;
use crate::tier::manifest::{Extent, Manifest, replacement_name};

/// The objects that one commit can replace.
const OBJECTS_AT_ONCE: usize = if cfg!(test) { 3 } else { 32 };

/// The progress of a pass through the objects.
pub(crate) struct Rewrite {
    pub filter: HistoryFilter,
    /// The objects that end here or earlier are done.
    pub at: u64,
    pub bytes_per_sec: u64,
    /// Small objects are merged. That would delay their expiry under an age limit.
    pub merges: bool,
}

/// An object that is being written.
struct Output {
    rewriter: Rewriter,
    originals: Vec<Extent>,
    has_lost_records: bool,
}

impl Archive {
    /// The batches of the object that has `offset`, and its end. Records that were lost before their upload have no batches.
    pub(crate) async fn object_at(&self, offset: u64) -> Result<Option<(Vec<Batch>, u64)>> {
        let Some(extent) = self.find(&self.manifest().extents, offset, &mut |_| true).await? else {
            return Ok(None);
        };
        Ok(Some((self.batches_of(&extent).await?, extent.end)))
    }

    /// Rewrites the next few objects. Returns false if none was left. Call [`Archive::clean`] afterwards.
    pub(crate) async fn compact(&self, rewrite: &mut Rewrite) -> Result<bool> {
        let mut next = (*self.manifest()).clone();
        if rewrite.at.max(next.start) >= next.end.min(rewrite.filter.end().0) {
            return Ok(false);
        }
        let was_tidy = self.tidy.replace(false);
        let known = next.garbage.len();
        self.compact_in(&mut next.extents, rewrite, &mut next.garbage).await?;
        if next.garbage.len() > known {
            next.rewritten = next.version + 1;
            next.needs_end = next.needs_end.max(rewrite.filter.end().0);
            failpoint::hit("tier.verified");
            self.commit(next).await?;
        }
        self.tidy.set(was_tidy);
        Ok(true)
    }

    /// Records the end of a pass.
    pub(crate) async fn set_cleaned(&self, cleaned: HistoryCleaned) -> Result<()> {
        self.commit(Manifest { cleaned: Some(cleaned.into()), ..(*self.manifest()).clone() }).await
    }

    /// Adds what it replaces in `extents`, or below them, to `garbage`.
    async fn compact_in(
        &self,
        extents: &mut Vec<Extent>,
        rewrite: &mut Rewrite,
        garbage: &mut Vec<Extent>,
    ) -> Result<()> {
        let first = extents.partition_point(|extent| extent.end <= rewrite.at);
        if let Some(index) = extents.get_mut(first).filter(|extent| extent.level > 0) {
            let (mut entries, known) = (self.load(index).await?.entries.clone(), garbage.len());
            Box::pin(self.compact_in(&mut entries, rewrite, garbage)).await?;
            if garbage.len() > known {
                let new = Extent { level: index.level, ..Extent::over(&entries) };
                let old = std::mem::replace(index, self.put_replacement(new, to_document(&entries)).await?);
                // At level 0 an index is deleted without its entries.
                garbage.push(Extent { level: 0, ..old });
            }
            return Ok(());
        }
        let count =
            extents[first..].iter().take(OBJECTS_AT_ONCE).take_while(|extent| extent.level == 0).count();
        let replacements = self.compact_objects(&extents[first..first + count], rewrite, garbage).await?;
        extents.splice(first..first + count, replacements);
        Ok(())
    }

    async fn compact_objects(
        &self,
        objects: &[Extent],
        rewrite: &mut Rewrite,
        garbage: &mut Vec<Extent>,
    ) -> Result<Vec<Extent>> {
        let (mut done, mut open) = (Vec::new(), None::<Output>);
        let object_bytes = self.bucket.uploads.settings.object_bytes as u64;
        for extent in objects {
            let batches = self.batches_of(extent).await?;
            let loses_records = batches.iter().any(|batch| rewrite.filter.removes_from(batch));
            let is_merged = rewrite.merges && !batches.is_empty() && extent.bytes < object_bytes / 4;
            let takes = loses_records || is_merged;
            let is_complete =
                |output: &mut Output| !takes || !rewrite.merges || output.rewriter.end().byte >= object_bytes;
            done.extend(self.close(open.take_if(is_complete), rewrite, garbage).await?);
            if takes {
                let output = open.get_or_insert_with(|| Output {
                    rewriter: Rewriter::without_segment(Offset(extent.base), Epoch(1)),
                    originals: Vec::new(),
                    has_lost_records: false,
                });
                batches.iter().for_each(|batch| rewrite.filter.take(batch, &mut output.rewriter));
                output.originals.push(extent.clone());
                output.has_lost_records |= loses_records;
            } else {
                done.push(extent.clone());
            }
            rewrite.at = extent.end;
            tokio::time::sleep(Duration::from_secs_f64(extent.bytes as f64 / rewrite.bytes_per_sec as f64))
                .await;
        }
        done.extend(self.close(open, rewrite, garbage).await?);
        Ok(done)
    }

    /// Returns the extent that takes the place of the output's originals.
    async fn close(
        &self,
        output: Option<Output>,
        rewrite: &mut Rewrite,
        garbage: &mut Vec<Extent>,
    ) -> Result<Option<Extent>> {
        let Some(Output { mut rewriter, mut originals, has_lost_records }) = output else { return Ok(None) };
        rewrite.filter.flush(&mut rewriter);
        if originals.len() == 1 && !has_lost_records {
            return Ok(originals.pop());
        }
        let (bytes, mut extent) = (Bytes::from(rewriter.into_batches()), Extent::at(originals[0].base));
        while extent.bytes < bytes.len() as u64 {
            extent.add(
                &Batch::from_any_segment(&bytes.slice(extent.bytes as usize..)).expect("it was just encoded"),
            );
        }
        assert_eq!(Some(extent.end), originals.last().map(|last| last.end), "no offset changes");
        garbage.append(&mut originals);
        self.put_replacement(extent, bytes).await.map(Some)
    }

    async fn put_replacement(&self, extent: Extent, bytes: Bytes) -> Result<Extent> {
        let name = replacement_name(self.manifest().version + 1, &extent);
        let extent = Extent { name, crc32c: crc32c::crc32c(&bytes), ..extent };
        self.bucket.put_verified(&self.path(&extent.name), bytes).await?;
        Ok(extent)
    }

    /// The batches of exactly the extent's offsets. After a trim, its object has more.
    async fn batches_of(&self, extent: &Extent) -> Result<Vec<Batch>> {
        if extent.name.is_empty() {
            return Ok(Vec::new());
        }
        let object = self.load(extent).await?;
        self.cache.passed(&extent.name);
        let listed = object.batches.iter().filter(|batch| batch.head().end().0 > extent.base);
        Ok(listed.map(|batch| batch.suffix(Offset(extent.base))).collect())
    }
}
