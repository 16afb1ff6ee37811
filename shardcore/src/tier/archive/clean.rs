//! Finds what retention drops from an archive, and deletes objects. Scope: part of [`Archive`].
//! Invariants: an unlisted object is deleted only if it ends within a committed manifest. No later version can list it,
//! because a commit adds only objects that end beyond the previous end. Compaction's objects are deleted only once the
//! version in their name exists.

use std::collections::BTreeSet;

use felix_control::Retention;
use felix_runtime::failpoint;
use felix_wire::id::Offset;

use super::Archive;
use crate::tier::error::{Error, Result};
use crate::tier::manifest::{Extent, number_of, replacing_version, sortable};

impl Archive {
    /// The start that `limits` call for, if the shard has `lag_bytes` beyond the archive.
    pub(crate) async fn retention_start(
        &self,
        limits: Retention,
        lag_bytes: u64,
        now_ms: u64,
    ) -> Result<u64> {
        let (manifest, limits) = (self.manifest(), limits.effective(Retention::default()));
        let total = manifest.summary().bytes.saturating_add(lag_bytes);
        let mut excess = limits.max_size_bytes.map_or(0, |limit| total.saturating_sub(limit));
        let oldest_ms =
            limits.max_age_seconds.map_or(0, |age| now_ms.saturating_sub(age.saturating_mul(1_000)));
        let mut stays = |extent: &Extent| {
            let goes = excess > 0 && extent.bytes <= excess || extent.newest_ms < oldest_ms;
            excess = excess.saturating_sub(if goes { extent.bytes } else { 0 });
            !goes
        };
        if limits == Retention::default() {
            return Ok(manifest.start);
        }
        let start =
            self.find(&manifest.extents, 0, &mut stays).await?.map_or(manifest.end, |first| first.base);
        Ok(manifest.known_holes().records_end(Offset(start)).0.max(manifest.start))
    }

    /// Deletes what the manifest has dropped, and what interrupted writers have left behind.
    pub(crate) async fn clean(&self) -> Result<()> {
        let manifest = self.manifest();
        if self.collected.get() < manifest.version {
            self.delete_trees(&manifest.garbage).await?;
            self.collected.set(manifest.version);
        }
        if self.tidy.get() || self.listed.get() == manifest.version {
            return Ok(());
        }
        let dir = self.dir.clone().join("data");
        let stored = self.bucket.list(&dir, &sortable(manifest.swept.saturating_add(1))).await?;
        let mut listed = BTreeSet::new();
        let after =
            if stored.iter().any(|name| replacing_version(name).is_some()) { 0 } else { manifest.swept };
        match self.collect_names(&manifest.extents, after, &mut listed).await {
            // What a damaged index lists is unknown, so nothing can be deleted.
            Err(Error::Damaged { .. }) => listed.extend(stored.iter().cloned()),
            result => result?,
        }
        let is_orphan = |name: &str| match replacing_version(name) {
            Some(version) => Some(version <= manifest.version),
            None => Some(number_of(name)? <= manifest.end),
        };
        let unlisted = stored.iter().filter(|name| !listed.contains(*name));
        let (orphans, ahead): (Vec<_>, Vec<_>) =
            unlisted.filter_map(|name| Some((name, is_orphan(name)?))).partition(|(_, is_orphan)| *is_orphan);
        self.bucket.delete(orphans.into_iter().map(|(name, _)| self.path(name)).collect()).await?;
        for dir in ["data", "manifest", "state"] {
            self.bucket.delete_partial(&self.dir.clone().join(dir)).await?;
        }
        self.tidy.set(ahead.is_empty());
        self.listed.set(manifest.version);
        Ok(())
    }

    /// Deletes an index after its entries, so that an interrupted deletion can be repeated.
    async fn delete_trees(&self, extents: &[Extent]) -> Result<()> {
        for index in extents.iter().filter(|extent| extent.level > 0) {
            match self.load(index).await {
                Err(Error::Damaged { .. }) => {}
                object => Box::pin(self.delete_trees(&object?.entries)).await?,
            }
        }
        let names = extents.iter().map(|extent| &extent.name).filter(|name| !name.is_empty());
        let paths: Vec<_> = names.map(|name| self.path(name)).collect();
        if !paths.is_empty() {
            failpoint::hit("tier.dropped");
        }
        self.bucket.delete(paths).await
    }

    pub(super) async fn collect_names(
        &self,
        extents: &[Extent],
        after: u64,
        names: &mut BTreeSet<String>,
    ) -> Result<()> {
        for extent in extents.iter().filter(|extent| extent.end > after) {
            names.insert(extent.name.clone());
            if extent.level > 0 {
                Box::pin(self.collect_names(&self.load(extent).await?.entries, after, names)).await?;
            }
        }
        Ok(())
    }
}
