//! Copies an archive to another store, object by object. Scope: part of [`Archive`].
//! Invariants: the copy gets a manifest only when the source is sealed and every listed object has been read back, so a
//! copy with a manifest is complete. Nothing in the source is deleted.
//! Not here: when to seal (`streams`), what a seal stops (`offload`).

use std::cell::Cell;

use felix_runtime::failpoint;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::PutMode;
use object_store::path::Path;

use super::{Archive, manifest_path, versions};
use crate::tier::bucket::{Bucket, to_document};
use crate::tier::error::{Error, Result};
use crate::tier::manifest::{Extent, Manifest};
use crate::tier::uploads::CONCURRENCY_MAX;

/// Holds an offset. Every object that ends there or earlier has been copied.
const PROGRESS_FILE: &str = "copied.json";

/// One shard's directory in the new store.
pub(crate) struct Destination<'a> {
    pub bucket: &'a Bucket,
    pub dir: Path,
    /// Counts the listed bytes that it has, for all shards.
    pub bytes: &'a Cell<u64>,
}

impl Destination<'_> {
    pub(crate) async fn is_complete(&self) -> Result<bool> {
        Ok(!versions(self.bucket, &self.dir, 0).await?.is_empty())
    }

    /// Progress counts only until compaction replaces objects.
    fn progress_path(&self, manifest: &Manifest) -> Path {
        match manifest.rewritten {
            0 => self.dir.clone().join(PROGRESS_FILE),
            version => self.dir.clone().join(format!("r{version}-{PROGRESS_FILE}")),
        }
    }
}

impl Archive {
    /// Copies the objects that `to` lacks.
    pub(crate) async fn copy_objects(&self, to: &Destination<'_>) -> Result<()> {
        let copied = match to.bucket.get_document(&to.progress_path(&self.manifest())).await {
            Err(Error::Corrupt(_)) => None,
            found => found?,
        };
        let manifest = self.manifest();
        if let Err(error) = self.copy_trees(&manifest.extents, copied.unwrap_or(0), to).await {
            // Retention may have deleted the object that is missing.
            self.expect_version(manifest.version).await?;
            return Err(error);
        }
        to.bucket
            .put(&to.progress_path(&self.manifest()), to_document(&manifest.end), PutMode::Overwrite)
            .await
            .map(drop)
    }

    /// Stops the shard's leader from changing the archive during the move with this number.
    pub(crate) async fn seal(&self, number: u64) -> Result<()> {
        match self.manifest() {
            manifest if manifest.sealed >= number => Ok(()),
            // A commit would give it a start.
            manifest if manifest.version == 0 => {
                Err(Error::Unavailable("a shard has not begun to offload; it may have no leader".into()))
            }
            manifest => self.commit(Manifest { sealed: number, ..(*manifest).clone() }).await,
        }
    }

    /// Completes the copy of a sealed archive, as the history with the id `source`.
    pub(crate) async fn finish_copy(&self, to: &Destination<'_>, source: &str) -> Result<()> {
        self.copy_objects(to).await?;
        let states = self.dir.clone().join("state");
        if let Some(name) = self.bucket.list(&states, "").await?.pop()
            && let Some(bytes) = self.bucket.get(&states.join(&*name)).await?
        {
            to.bucket.put_verified(&to.dir.clone().join("state").join(name), bytes).await?;
        }
        // Objects that were dropped after they were copied are unlisted there, so everything needs a sweep.
        let manifest = Manifest {
            source: source.to_owned(),
            sealed: 0,
            swept: 0,
            garbage: Vec::new(),
            ..(*self.manifest()).clone()
        };
        let (path, bytes) = (manifest_path(&to.dir, manifest.version), to_document(&manifest));
        to.bucket.put(&path, bytes.clone(), PutMode::Create).await?;
        if to.bucket.get(&path).await? != Some(bytes) {
            to.bucket.delete(vec![path.clone()]).await?;
            return Err(to.bucket.unavailable(format!("{path} reads back differently than it was written")));
        }
        failpoint::hit("tier.copied");
        to.bucket.delete(vec![to.progress_path(&self.manifest())]).await
    }

    /// Copies an index after its entries, so that progress is one offset.
    async fn copy_trees(&self, extents: &[Extent], copied: u64, to: &Destination<'_>) -> Result<()> {
        let (done, rest) = extents.split_at(extents.partition_point(|extent| extent.end <= copied));
        to.bytes.update(|sum| sum + Extent::over(done).bytes);
        for run in rest.chunk_by(|a, b| a.level == 0 && b.level == 0) {
            let first = &run[0];
            if first.level > 0 {
                Box::pin(self.copy_trees(&self.load(first).await?.entries, copied, to)).await?;
            } else if first.base > copied {
                to.bucket
                    .put(&to.progress_path(&self.manifest()), to_document(&first.base), PutMode::Overwrite)
                    .await?;
            }
            // An extent without a name stands for lost records.
            let named = run.iter().filter(|extent| !extent.name.is_empty());
            let copies = stream::iter(named).map(|extent| self.copy_object(extent, to));
            copies.buffer_unordered(CONCURRENCY_MAX).try_collect::<()>().await?;
        }
        Ok(())
    }

    async fn copy_object(&self, extent: &Extent, to: &Destination<'_>) -> Result<()> {
        let slot = to.bucket.uploads.slot().await;
        let path = self.path(&extent.name);
        let bytes = self.bucket.get_unqueued(&path).await?;
        let bytes = bytes.filter(|bytes| crc32c::crc32c(bytes) == extent.crc32c).ok_or_else(|| {
            let why = format!("{} is missing or corrupt", self.bucket.describe(&path));
            Error::Damaged { offsets: extent.base..extent.end, why }
        })?;
        to.bucket.upload(&to.dir.clone().join("data").join(&*extent.name), bytes, slot).await?;
        to.bytes.update(|sum| sum + if extent.level == 0 { extent.bytes } else { 0 });
        Ok(())
    }
}
