//! The state of atomic commits as of an archive's end. Scope: part of [`Archive`].
//! Invariants: a snapshot is only a hint; without a usable one, the objects that have commits are replayed.

use felix_datapath::projection::commit::StateCore;
use felix_logstore::engine::Snapshot;
use felix_logstore::sidecar::SNAPSHOT_BYTES_MAX;
use felix_wire::id::Offset;
use object_store::PutMode;

use super::Archive;
use crate::tier::bucket::{seal, unseal};
use crate::tier::error::{Error, Result};
use crate::tier::manifest::{Extent, number_of, sortable};

impl Archive {
    /// Builds the state. `None` if it is too large, or some commits are damaged.
    pub(crate) async fn state(&self) -> Result<Option<Snapshot>> {
        self.build_state(false).await
    }

    /// Also stores the state, if building it took a replay.
    pub(crate) async fn save_state(&self) -> Result<Option<Snapshot>> {
        self.build_state(true).await
    }

    async fn build_state(&self, save: bool) -> Result<Option<Snapshot>> {
        let (manifest, dir) = (self.manifest(), self.dir.clone().join("state"));
        let (start, end) = (Offset(manifest.start), Offset(manifest.end));
        let (mut state, mut from, mut older) = (StateCore::new(0, start), manifest.start, Vec::new());
        if manifest.extents.iter().any(|extent| extent.commits) {
            older = self.bucket.list(&dir, "").await?;
            older.retain(|name| number_of(name).is_some_and(|at| at <= manifest.end));
        }
        if let Some((name, at)) = older.last().and_then(|name| Some((name, number_of(name)?)))
            && at > from
            && let Some(bytes) = self.bucket.get(&dir.clone().join(&**name)).await?
            && let Some(stored) =
                unseal(&bytes).and_then(|body| StateCore::decode(body, 0, start..Offset(at)))
        {
            (state, from) = (stored, at);
        }
        let restored = from;
        loop {
            let next = match self.find(&manifest.extents, from, &mut |extent: &Extent| extent.commits).await {
                Ok(Some(extent)) => self.load(&extent).await.map(|object| (extent.end, object)),
                Ok(None) => break,
                Err(error) => Err(error),
            };
            let (end, object) = match next {
                Err(Error::Damaged { .. }) => return Ok(None),
                next => next?,
            };
            if object.batches.iter().any(|batch| state.replay(batch).is_err())
                || state.encoded_len() > SNAPSHOT_BYTES_MAX
            {
                return Ok(None);
            }
            from = end;
        }
        let body = state.encode();
        if save && from > restored {
            let name = sortable(manifest.end);
            self.bucket.put(&dir.clone().join(&*name), seal(body.clone()), PutMode::Overwrite).await?;
            older.retain(|other| *other != name);
            self.bucket.delete(older.iter().map(|name| dir.clone().join(&**name)).collect()).await?;
        }
        Ok(Some(Snapshot::new(end, body.into())))
    }
}
