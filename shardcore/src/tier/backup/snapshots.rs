//! Stores and fetches the objects of cluster backups, which the CLI builds. Scope: functions, on the tier thread.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use felix_control::{SnapshotAction, StoreOutcome, StoredObject};
use object_store::path::Path;

use crate::tier::bucket::Bucket;
use crate::tier::error::{Error, Result};
use crate::tier::layout;

/// Names in one response.
const NAMES_MAX: usize = 50_000;

pub(crate) async fn run(bucket: &Bucket, action: SnapshotAction) -> Result<StoreOutcome> {
    Ok(match action {
        SnapshotAction::Clusters => StoreOutcome::Names(bucket.directories(&layout::snapshots(&[])?).await?),
        SnapshotAction::Histories => StoreOutcome::Names(histories(bucket).await?),
        SnapshotAction::List { path, after } => {
            let mut names = bucket.list(&layout::snapshots(&path)?, &after).await?;
            names.truncate(NAMES_MAX);
            StoreOutcome::Names(names)
        }
        SnapshotAction::Get { path } => {
            let path = layout::snapshots(&path)?;
            let missing = || Error::NotFound(format!("{} is missing", bucket.describe(&path)));
            let bytes = bucket.get(&path).await?.ok_or_else(missing)?;
            StoreOutcome::Object(StoredObject { base64: STANDARD.encode(bytes) })
        }
        SnapshotAction::Put { path, object } => {
            let bytes = STANDARD.decode(object.base64).map_err(|error| Error::Conflict(error.to_string()))?;
            bucket.put_verified(&layout::snapshots(&path)?, bytes.into()).await?;
            StoreOutcome::Done
        }
        SnapshotAction::Delete { path } => {
            bucket.delete(vec![layout::snapshots(&path)?]).await?;
            StoreOutcome::Done
        }
    })
}

async fn histories(bucket: &Bucket) -> Result<Vec<String>> {
    let mut directories = vec![Path::from(layout::HISTORIES_DIR)];
    for _level in ["tenant", "namespace", "stream", "id"] {
        for parent in std::mem::take(&mut directories) {
            directories
                .extend(bucket.directories(&parent).await?.into_iter().map(|name| parent.clone().join(name)));
        }
    }
    Ok(directories.iter().filter_map(|path| Some(path.as_ref().split_once('/')?.1.to_owned())).collect())
}
