//! The steps of the backup commands. Scope: functions, on the tier thread.
//! Invariants: a backup only grows, and has one stream's records without a gap; its descriptor is written last and deleted
//! first.

use std::rc::Rc;

use felix_runtime::failpoint;
use felix_wire::control::{
    BACKUP_FORMAT, Backup, BackupShard, CopyProgress, OFFLOAD_BACKUP_PREFIX, StoreAction, StoreOutcome,
    StoreTask, Stream, StreamKey,
};
use felix_wire::id::{CoreId, ShardIndex};
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;

use super::archive::Archive;
use super::bucket::{Bucket, to_document};
use super::error::{Error, Result};
use super::manifest::Extent;
use super::streams::open;
use super::{Tier, layout};
use crate::id::ShardId;
use crate::snapshot::Owner;

/// Backups and manifests that are read at once.
const READS_AT_ONCE: usize = 16;

pub async fn run(tier: &Tier, task: StoreTask) -> Result<StoreOutcome> {
    let (bucket, key) = (tier.checked_bucket(&task.store).await?, &task.key);
    match task.action {
        StoreAction::List => list(tier, &bucket, key).await.map(StoreOutcome::Listed),
        StoreAction::Copy { backup, incarnation, shard, until } => {
            let dir = layout::shard(&layout::backup(key, &backup)?, shard);
            let leader = Leader::find(tier, key, incarnation, ShardIndex(shard))?;
            leader.copy(tier, &bucket, dir, until).await.map(StoreOutcome::Copied)
        }
        StoreAction::Finish { backup } => {
            let dir = layout::backup(key, &backup.name)?;
            let stored = archives(tier, &bucket, &dir, backup.stream.shards).await?;
            let holds = |(stored, wanted): (&Rc<Archive>, &BackupShard)| {
                stored.manifest().start <= wanted.start && wanted.end <= stored.manifest().end
            };
            if stored.len() != backup.shards.len() || !stored.iter().zip(&backup.shards).all(holds) {
                return Err(Error::Conflict(
                    "the store lacks records of this backup; run the backup again".into(),
                ));
            }
            failpoint::hit("tier.copied");
            bucket.put_verified(&dir.join(layout::BACKUP_FILE), to_document(&backup)).await?;
            Ok(StoreOutcome::Done)
        }
        StoreAction::Delete { backup } => {
            let dir = layout::backup(key, &backup)?;
            let names = bucket.directories(&layout::backups(key)?).await?;
            if !names.contains(&backup) {
                let message = format!(
                    "store `{}` has no backup `{backup}` of this stream; complete or not, it has [{}]",
                    task.store,
                    names.join(", ")
                );
                return Err(Error::NotFound(message));
            }
            bucket.delete(vec![dir.clone().join(layout::BACKUP_FILE)]).await?;
            // Manifests go next, so that a later backup under this name never builds on deleted objects.
            for shard in bucket.directories(&dir).await? {
                bucket.delete_all(&dir.clone().join(shard).join("manifest")).await?;
            }
            bucket.delete_all(&dir).await.map(|_| StoreOutcome::Done)
        }
    }
}

/// A shard that this broker leads.
struct Leader {
    core: CoreId,
    shard: ShardId,
    /// Identifies its stream across clusters.
    source: String,
}

impl Leader {
    fn find(tier: &Tier, key: &StreamKey, incarnation: u64, shard: ShardIndex) -> Result<Leader> {
        let routes = tier.routes.borrow();
        let route = routes.stream((&key.tenant_id, &key.namespace, &key.stream), &mut String::new());
        let shard = route
            .filter(|route| route.incarnation.0 == incarnation)
            .map(|route| ShardId { stream: route.uid, shard });
        match shard.and_then(|shard| Some((shard, routes.owner(shard)?))) {
            Some((shard, &Owner::Here { core, .. })) => {
                Ok(Leader { core, shard, source: format!("{}-{incarnation}", routes.cluster.id) })
            }
            _ => Err(Error::Unavailable("the broker does not lead the shard".into())),
        }
    }

    async fn copy(
        &self,
        tier: &Tier,
        bucket: &Rc<Bucket>,
        dir: Path,
        until: Option<u64>,
    ) -> Result<CopyProgress> {
        let held = tier.shard_offsets(self.core, self.shard).await?;
        let until = until.unwrap_or(held.end).min(held.end);
        Archive::create(bucket, &dir, &self.source).await?;
        let archive = open(bucket, dir, tier).await?;
        let source = async |offsets| tier.read_shard(self.core, self.shard, offsets).await;
        if archive.manifest().source != self.source || !archive.is_continued_by(&source, held.clone()).await?
        {
            return Err(Error::Conflict(
                "this backup has the records of an earlier stream with the same name; choose a new name with --name".into(),
            ));
        }
        let manifest = archive.manifest();
        if manifest.version == 0 || manifest.extents.is_empty() && manifest.start < held.start {
            archive.trim(held.start).await?;
        }
        // Cleaning first lets the append record that it is done, so the next step lists only new objects.
        archive.clean().await?;
        match archive.append(&source, until).await {
            // The next step starts at the new start, or reports the gap.
            Err(Error::TooOld(_)) if archive.manifest().extents.is_empty() => {}
            Err(gap @ Error::TooOld(_)) => {
                return Err(Error::Conflict(format!("{gap}; start a new backup with --name")));
            }
            result => result?,
        }
        archive.clean().await?;
        Ok(CopyProgress { held: extent_of(&archive), until })
    }
}

fn extent_of(archive: &Archive) -> BackupShard {
    let manifest = archive.manifest();
    BackupShard { start: manifest.start, end: manifest.end, bytes: manifest.summary().bytes }
}

async fn archives(tier: &Tier, bucket: &Rc<Bucket>, dir: &Path, count: u32) -> Result<Vec<Rc<Archive>>> {
    let read = async |shard| {
        let archive = Archive::open(bucket, &tier.cache, layout::shard(dir, shard)).await?;
        archive.ok_or_else(|| Error::NotFound(format!("{} lacks shard {shard}", bucket.describe(dir))))
    };
    stream::iter(0..count).map(&read).buffered(READS_AT_ONCE).try_collect().await
}

async fn list(tier: &Tier, bucket: &Rc<Bucket>, key: &StreamKey) -> Result<Vec<Backup>> {
    let backup = async |name: String| {
        let path = layout::backup(key, &name)?.join(layout::BACKUP_FILE);
        match bucket.get_document::<Backup>(&path).await? {
            Some(backup) if backup.format > BACKUP_FORMAT => {
                Err(bucket.unavailable(format!("{path} has format {}; upgrade this broker", backup.format)))
            }
            backup => Ok(backup.map(|backup| Backup { name, ..backup })),
        }
    };
    let names = bucket.directories(&layout::backups(key)?).await?;
    let mut found: Vec<Option<Backup>> =
        stream::iter(names).map(&backup).buffered(READS_AT_ONCE).try_collect().await?;
    for id in bucket.directories(&layout::histories(key)?).await? {
        match history(tier, bucket, key, &id).await {
            // It must not keep a sound backup from being restored.
            Err(error @ (Error::Corrupt(_) | Error::NotFound(_))) => {
                tracing::error!(%error, "an offloaded history cannot be restored")
            }
            history => found.push(history?),
        }
    }
    Ok(found.into_iter().flatten().collect())
}

/// Describes an offloaded history as a backup without groups, dated by its newest record.
async fn history(tier: &Tier, bucket: &Rc<Bucket>, key: &StreamKey, id: &str) -> Result<Option<Backup>> {
    let dir = layout::history(key, id)?;
    let Some(stream) = bucket.get_document::<Stream>(&dir.clone().join(layout::STREAM_FILE)).await? else {
        return Ok(None);
    };
    let archives = archives(tier, bucket, &dir, stream.shards).await?;
    let newest = |archive: &Rc<Archive>| Extent::over(&archive.manifest().extents).newest_ms;
    Ok(Some(Backup {
        format: BACKUP_FORMAT,
        name: format!("{OFFLOAD_BACKUP_PREFIX}{id}"),
        created_at_millis: archives.iter().map(newest).max().unwrap_or(0),
        shards: archives.iter().map(|archive| extent_of(archive)).collect(),
        stream,
        groups: Vec::new(),
        kafka_groups: Vec::new(),
    }))
}
