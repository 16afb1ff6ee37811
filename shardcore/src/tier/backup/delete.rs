//! Deletes a stream's backup. Scope: functions, on the tier thread.
//! Invariants: the descriptor goes first; a shard's manifests go before its other objects, so that a later backup under this
//! name never builds on deleted objects; an attempt continues where the last one stopped.

use std::rc::Rc;
use std::time::Duration;

use felix_control::{DELETION_UNFINISHED, StreamKey};
use object_store::path::Path;
use tokio::time::Instant;

use super::maker;
use crate::tier::bucket::Bucket;
use crate::tier::error::{Error, Result};
use crate::tier::{Tier, layout};

/// An attempt starts no further step after this long, so that it reports its progress before its task's deadline.
const ATTEMPT_FOR: Duration = Duration::from_secs(10);
/// Objects in a step. Some stores take a request for each, so a whole page can outlast the task.
const STEP_OBJECTS: usize = 100;
/// Shards in a step. The next attempt pays a listing for each shard that has lost only its manifests.
const STEP_SHARDS: usize = 25;

pub(crate) async fn delete(
    tier: &Tier,
    bucket: &Rc<Bucket>,
    key: &StreamKey,
    name: &str,
    made_by: Option<&str>,
) -> Result<()> {
    let (dir, names) = (layout::backup(key, name)?, bucket.directories(&layout::backups(key)?).await?);
    if !names.iter().any(|other| other == name) {
        return Err(Error::NotFound(format!(
            "store `{}` has no backup `{name}` of this stream; complete or not, it has [{}]",
            bucket.name,
            names.join(", ")
        )));
    }
    let cluster = tier.routes.borrow().cluster.id.clone();
    if let Some(maker) = maker(tier, bucket, &dir).await?.filter(|maker| maker != made_by.unwrap_or(&cluster))
    {
        return Err(Error::Conflict(format!(
            "the cluster {maker} made this backup, and may still need it; to delete it anyway, pass `--made-by {maker}`"
        )));
    }
    bucket.delete(vec![dir.clone().join(layout::BACKUP_FILE)]).await?;
    delete_shards(bucket, &dir).await
}

/// Deletes the objects of many shards with each listing.
async fn delete_shards(bucket: &Bucket, dir: &Path) -> Result<()> {
    let manifests_of = |path: &Path| Some(dir.clone().join(path.prefix_match(dir)?.next()?).join("manifest"));
    let (began, mut deleted) = (Instant::now(), 0);
    loop {
        let mut page = bucket.first_objects(dir).await?;
        let Some(last) = page.last().and_then(manifests_of) else {
            return bucket.delete_all(dir).await.map(drop);
        };
        let is_manifest =
            |path: &Path| manifests_of(path).is_some_and(|manifests| path.prefix_matches(&manifests));
        // The page may end before the manifests of its last shard. A stray file has no such directory.
        if !page.iter().any(|path| !is_manifest(path) && last.prefix_matches(path)) {
            page.extend(bucket.list(&last, "").await?.into_iter().map(|name| last.clone().join(name)));
        }
        let shards = Vec::from_iter(page.chunk_by(|one, other| manifests_of(one) == manifests_of(other)));
        for shards in shards.chunks(STEP_SHARDS) {
            let (mut objects, others): (Vec<Path>, Vec<Path>) =
                shards.concat().into_iter().partition(is_manifest);
            let manifests = objects.len();
            objects.extend(others);
            for (index, step) in objects.chunks(STEP_OBJECTS).enumerate() {
                if deleted > 0 && began.elapsed() >= ATTEMPT_FOR {
                    return Err(Error::Unavailable(format!(
                        "{DELETION_UNFINISHED}: {deleted} more objects are deleted; repeat it to continue"
                    )));
                }
                let (first, rest) =
                    step.split_at(manifests.saturating_sub(index * STEP_OBJECTS).min(step.len()));
                bucket.delete(first.to_vec()).await?;
                bucket.delete(rest.to_vec()).await?;
                deleted += step.len();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use felix_control::{StoreDefinition, StoreInfo};
    use futures::TryStreamExt;
    use object_store::memory::InMemory;
    use object_store::throttle::{ThrottleConfig, ThrottledStore};
    use object_store::{ObjectStore, ObjectStoreExt};

    use super::*;
    use crate::tier::UploadSettings;
    use crate::tier::config::StoreConfig;

    #[tokio::test(start_paused = true)]
    async fn a_deletion_that_is_interrupted_leaves_no_manifest_without_its_objects() {
        let (memory, dir) = (Arc::new(InMemory::new()), Path::from("backup"));
        // The seven objects of a shard do not divide a page.
        let objects = ["data/a", "data/b", "data/c", "data/d", "manifest/1", "manifest/2", "state/a"];
        for path in (0..600).flat_map(|shard| objects.map(|object| format!("backup/{shard}/{object}"))) {
            memory.put(&Path::from(path), "".into()).await.unwrap();
        }
        // A whole page takes longer than a task may.
        let config = ThrottleConfig { wait_delete_per_call: Duration::from_millis(40), ..Default::default() };
        let client = Some(Arc::new(ThrottledStore::new(Arc::clone(&memory), config)) as _);
        let info = StoreInfo { name: "s".into(), region: "r".into(), location: "here".into() };
        let store = StoreConfig { info, definition: StoreDefinition::default(), client };
        let bucket = Bucket::new(store, UploadSettings::default());
        let check = async {
            loop {
                tokio::time::sleep(Duration::from_millis(700)).await;
                let left: BTreeSet<String> = memory
                    .list(None)
                    .map_ok(|object| object.location.to_string())
                    .try_collect()
                    .await
                    .unwrap();
                for shard in left.iter().filter_map(|path| Some(path.split_once("/manifest/")?.0)) {
                    assert!(
                        ["data/a", "state/a"].iter().all(|rest| left.contains(&format!("{shard}/{rest}"))),
                        "{shard}"
                    );
                }
            }
        };
        let attempts = async {
            let (mut unfinished, mut began) = (0, Instant::now());
            while let Err(error) = delete_shards(&bucket, &dir).await {
                assert!(error.to_string().starts_with(DELETION_UNFINISHED), "{error}");
                assert!((ATTEMPT_FOR..2 * ATTEMPT_FOR).contains(&began.elapsed()), "{:?}", began.elapsed());
                (unfinished, began) = (unfinished + 1, Instant::now());
            }
            unfinished
        };
        tokio::select! {
            unfinished = attempts => assert!(unfinished >= 10, "{unfinished}"),
            () = check => {}
        }
        assert_eq!(bucket.first_objects(&dir).await, Ok(Vec::new()));
    }
}
