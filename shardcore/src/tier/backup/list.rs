//! Lists the backups and offloaded histories of one stream name. Scope: functions, on the tier thread.
//! Invariants: an entry that cannot be read is listed with its problem, and hides no other.

use std::rc::Rc;

use felix_control::{
    BACKUP_FORMAT, Backup, Consistency, Delivery, OFFLOAD_BACKUP_PREFIX, Retention, Stream, StreamKey,
    StreamKind,
};
use futures::{StreamExt, TryStreamExt, stream};

use super::{READS_AT_ONCE, archive, cluster_of, extent_of, maker};
use crate::tier::archive::Archive;
use crate::tier::bucket::Bucket;
use crate::tier::error::{Error, Result};
use crate::tier::manifest::Extent;
use crate::tier::{Tier, layout};

pub(crate) async fn list(tier: &Tier, bucket: &Rc<Bucket>, key: &StreamKey) -> Result<Vec<Backup>> {
    let histories = bucket.directories(&layout::histories(key)?).await?;
    let mut names = bucket.directories(&layout::backups(key)?).await?;
    names.extend(histories.iter().map(|id| format!("{OFFLOAD_BACKUP_PREFIX}{id}")));
    let cluster_id = tier.routes.borrow().cluster.id.clone();
    let entry = async |name: String| {
        let found = match name.strip_prefix(OFFLOAD_BACKUP_PREFIX) {
            Some(id) => history(tier, bucket, key, id).await,
            None => backup(tier, bucket, key, &name).await,
        };
        let found = found.unwrap_or_else(|error| Some(unreadable(key, error)))?;
        Some(Backup {
            name,
            foreign: found.cluster.as_deref().is_some_and(|maker| *maker != *cluster_id),
            ..found
        })
    };
    let found: Vec<Option<Backup>> = stream::iter(names).map(&entry).buffered(READS_AT_ONCE).collect().await;
    Ok(found.into_iter().flatten().collect())
}

/// `None` if it is incomplete.
async fn backup(tier: &Tier, bucket: &Rc<Bucket>, key: &StreamKey, name: &str) -> Result<Option<Backup>> {
    let dir = layout::backup(key, name)?;
    let path = dir.clone().join(layout::BACKUP_FILE);
    let Some(mut backup) = bucket.get_document::<Backup>(&path).await? else { return Ok(None) };
    if backup.format > BACKUP_FORMAT {
        return Err(Error::Conflict(format!("{path} has format {}; upgrade this broker", backup.format)));
    }
    if backup.cluster.is_none() {
        backup.cluster = maker(tier, bucket, &dir).await?;
    }
    Ok(Some(backup))
}

/// Describes an offloaded history as a backup without groups, dated by its newest record.
async fn history(tier: &Tier, bucket: &Rc<Bucket>, key: &StreamKey, id: &str) -> Result<Option<Backup>> {
    let dir = layout::history(key, id)?;
    let Some(stream) = bucket.get_document::<Stream>(&dir.clone().join(layout::STREAM_FILE)).await? else {
        return Ok(None);
    };
    let open = async |shard| archive(tier, bucket, &dir, shard).await;
    let archives: Vec<_> =
        stream::iter(0..stream.shards).map(&open).buffered(READS_AT_ONCE).try_collect().await?;
    let newest = |archive: &Rc<Archive>| Extent::over(&archive.manifest().extents).newest_ms;
    Ok(Some(Backup {
        created_at_millis: archives.iter().map(newest).max().unwrap_or(0),
        shards: archives.iter().map(|archive| extent_of(archive)).collect(),
        cluster: Some(cluster_of(id).to_owned()),
        ..empty(stream)
    }))
}

fn unreadable(key: &StreamKey, error: Error) -> Backup {
    let StreamKey { tenant_id, namespace, stream } = key.clone();
    let unknown = Stream {
        tenant_id,
        namespace,
        stream,
        kind: StreamKind::Stream,
        shards: 0,
        replication_factor: 1,
        retention: Retention::default(),
        consistency: Consistency::Leader,
        delivery: Delivery::AtLeastOnce,
        durable: true,
        region: None,
        routing: None,
        tier: None,
        growth: Vec::new(),
        incarnation: 0,
        revision: Default::default(),
        dedup_window_seconds: None,
        cleanup: Default::default(),
        kafka_configs: Default::default(),
        compression: None,
    };
    Backup { problem: Some(error.into()), ..empty(unknown) }
}

fn empty(stream: Stream) -> Backup {
    Backup {
        format: BACKUP_FORMAT,
        name: String::new(),
        created_at_millis: 0,
        stream,
        shards: Vec::new(),
        groups: Vec::new(),
        kafka_groups: Vec::new(),
        cluster: None,
        foreign: false,
        problem: None,
    }
}
