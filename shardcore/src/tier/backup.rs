//! The steps of the backup commands. Scope: functions, on the tier thread.
//! Invariants: a backup only grows, and has one stream's records without a gap; its descriptor is written last and
//! deleted first; only the cluster that created it extends it, and another deletes it only on an order that names that
//! cluster.
//! Not here: listings (`backup::list`), backups of a whole cluster (`backup::snapshots`).

mod list;
mod snapshots;

use std::ops::Range;
use std::rc::Rc;

use felix_runtime::failpoint;
use felix_wire::control::{
    Backup, BackupShard, CopyProgress, StoreAction, StoreOutcome, StoreTask, StreamKey, VerifyProgress,
};
use felix_wire::id::{CoreId, ShardIndex};
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;

use super::archive::{Archive, Salvaged};
use super::bucket::{Bucket, to_document};
use super::cache::Cache;
use super::error::{Error, Result};
use super::streams::open;
use super::uploads::OBJECT_BYTES;
use super::{Tier, layout};
use crate::id::ShardId;
use crate::snapshot::Owner;

/// Backups and manifests that are read at once.
const READS_AT_ONCE: usize = 16;

pub async fn run(tier: &Tier, task: StoreTask) -> Result<StoreOutcome> {
    let (bucket, key) = (tier.checked_bucket(&task.store).await?, &task.key);
    match task.action {
        StoreAction::List => list::list(tier, &bucket, key).await.map(StoreOutcome::Listed),
        StoreAction::Copy { backup, incarnation, shard, until } => {
            let leader = Leader::find(tier, key, incarnation, ShardIndex(shard))?;
            let copied = leader.copy(tier, &bucket, &layout::backup(key, &backup)?, until).await;
            copied.map(StoreOutcome::Copied).map_err(|error| match error {
                Error::Corrupt(path) => {
                    Error::Conflict(format!("{path} is corrupt; run the backup with --repair"))
                }
                error => error,
            })
        }
        StoreAction::Snapshot(action) => snapshots::run(&bucket, action).await,
        StoreAction::Finish { backup } => {
            finish(tier, &bucket, key, &backup).await.map(|()| StoreOutcome::Done)
        }
        StoreAction::Delete { backup, made_by } => {
            delete(tier, &bucket, key, &backup, made_by.as_deref()).await.map(|()| StoreOutcome::Done)
        }
        StoreAction::Verify { backup, shard, from, until } => {
            let found =
                salvage(&bucket, layout::shard(&layout::restore_source(key, &backup)?, shard), until).await?;
            found.verify(from..until).await.map(StoreOutcome::Verified)
        }
        StoreAction::Repair { backup, incarnation, shard, from, until } => {
            let leader = Leader::find(tier, key, incarnation, ShardIndex(shard))?;
            let found = salvage(&bucket, layout::shard(&layout::backup(key, &backup)?, shard), until).await?;
            leader.repair(tier, &found, from..until).await.map(StoreOutcome::Verified)
        }
    }
}

async fn finish(tier: &Tier, bucket: &Rc<Bucket>, key: &StreamKey, backup: &Backup) -> Result<()> {
    let dir = layout::backup(key, &backup.name)?;
    let stored = archives(tier, bucket, &dir, backup.stream.shards).await?;
    let own = source_of(tier, backup.stream.incarnation);
    stored.iter().try_for_each(|archive| require_source(archive, &own))?;
    let holds = |(stored, wanted): (&Rc<Archive>, &BackupShard)| {
        stored.manifest().start <= wanted.start && wanted.end <= stored.manifest().end
    };
    if stored.len() != backup.shards.len() || !stored.iter().zip(&backup.shards).all(holds) {
        return Err(Error::Conflict("the store lacks records of this backup; run the backup again".into()));
    }
    failpoint::hit("tier.copied");
    bucket.put_verified(&dir.join(layout::BACKUP_FILE), to_document(backup)).await
}

async fn delete(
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
    let own = tier.routes.borrow().cluster.id.clone();
    if let Some(maker) = maker(tier, bucket, &dir).await?.filter(|maker| maker != made_by.unwrap_or(&own)) {
        return Err(Error::Conflict(format!(
            "the cluster {maker} made this backup, and may still need it; to delete it anyway, pass `--made-by {maker}`"
        )));
    }
    bucket.delete(vec![dir.clone().join(layout::BACKUP_FILE)]).await?;
    // Manifests go next, so that a later backup under this name never builds on deleted objects.
    for shard in bucket.directories(&dir).await? {
        bucket.delete_all(&dir.clone().join(shard).join("manifest")).await?;
    }
    bucket.delete_all(&dir).await.map(drop)
}

/// The cluster that created a backup, if any of its manifests can be read.
async fn maker(tier: &Tier, bucket: &Rc<Bucket>, dir: &Path) -> Result<Option<String>> {
    for shard in bucket.directories(dir).await? {
        match Salvaged::open(bucket, &tier.cache, dir.clone().join(shard), 0).await {
            Ok(Some(found)) => return Ok(Some(cluster_of(&found.archive.manifest().source).to_owned())),
            Ok(None) | Err(Error::Corrupt(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Identifies a stream across clusters.
fn source_of(tier: &Tier, incarnation: u64) -> String {
    format!("{}-{incarnation}", tier.routes.borrow().cluster.id)
}

/// The cluster in a manifest's `source`, which is `<cluster>-<incarnation>` or `<cluster>.<time>-<incarnation>`.
fn cluster_of(source: &str) -> &str {
    source.split_once('.').or(source.rsplit_once('-')).map_or(source, |(cluster, _)| cluster)
}

fn require_source(archive: &Archive, own: &str) -> Result<()> {
    match &archive.manifest().source {
        source if source == own => Ok(()),
        source if cluster_of(source) == cluster_of(own) => Err(earlier_stream()),
        source => Err(Error::Conflict(format!(
            "the cluster {} made this backup; choose a new name with --name",
            cluster_of(source)
        ))),
    }
}

fn earlier_stream() -> Error {
    Error::Conflict(
        "this backup has the records of an earlier stream with the same name; choose a new name with --name"
            .into(),
    )
}

/// With a cache of its own, since the shared one may have a sound copy of a damaged object.
async fn salvage(bucket: &Rc<Bucket>, dir: Path, until: u64) -> Result<Salvaged> {
    let found = Salvaged::open(bucket, &Rc::new(Cache::new(OBJECT_BYTES as u64)), dir.clone(), until).await?;
    found.ok_or_else(|| Error::NotFound(format!("{} has no manifest", bucket.describe(&dir))))
}

/// A shard that this broker leads.
struct Leader {
    core: CoreId,
    shard: ShardId,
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
                Ok(Leader { core, shard, source: source_of(tier, incarnation) })
            }
            _ => Err(Error::Unavailable("the broker does not lead the shard".into())),
        }
    }

    async fn copy(
        &self,
        tier: &Tier,
        bucket: &Rc<Bucket>,
        backup: &Path,
        until: Option<u64>,
    ) -> Result<CopyProgress> {
        let held = tier.shard_offsets(self.core, self.shard).await?;
        let claim = async |shard| {
            let dir = layout::shard(backup, shard);
            Archive::create(bucket, &dir, &self.source).await?;
            let archive = open(bucket, dir, tier).await?;
            require_source(&archive, &self.source).map(|()| archive)
        };
        // Shard 0 decides whose backup it is, so that a stream with more shards adds none to another's.
        if self.shard.shard.0 > 0 {
            claim(0).await?;
        }
        let archive = claim(self.shard.shard.0).await?;
        let source = async |offsets| tier.read_shard(self.core, self.shard, offsets).await;
        if !archive.is_continued_by(&source, held.clone()).await? {
            return Err(earlier_stream());
        }
        let manifest = archive.manifest();
        if manifest.version == 0 || manifest.extents.is_empty() && manifest.start < held.start {
            archive.trim(held.start).await?;
        }
        if manifest.extents.is_empty() && tier.routes.borrow().cluster.is_compacted(self.shard.stream) {
            archive.begin(felix_runtime::clock::Clock::start().unix_micros() / 1_000).await?;
        }
        // Each key needs its latest record, even if that was appended after the backup began.
        let until = || until.unwrap_or(held.end).min(held.end).max(archive.manifest().needs_end);
        // Cleaning first lets the append record that it is done, so the next step lists only new objects.
        archive.clean().await?;
        match archive.append_to_backup(&source, until().min(held.end)).await {
            // The next step starts at the new start, or reports the gap.
            Err(Error::TooOld(_)) if archive.manifest().extents.is_empty() => {}
            Err(gap @ Error::TooOld(_)) => {
                return Err(Error::Conflict(format!("{gap}; start a new backup with --name")));
            }
            result => result?,
        }
        archive.clean().await?;
        Ok(CopyProgress { held: extent_of(&archive), until: until() })
    }

    async fn repair(&self, tier: &Tier, found: &Salvaged, offsets: Range<u64>) -> Result<VerifyProgress> {
        let held = tier.shard_offsets(self.core, self.shard).await?;
        let source = async |offsets| tier.read_shard(self.core, self.shard, offsets).await;
        if found.archive.manifest().source != self.source
            || !found.archive.is_continued_by(&source, held).await?
        {
            return Err(Error::Conflict(
                "this backup has the records of another stream with the same name, so this one cannot repair it".into(),
            ));
        }
        found.repair(offsets, &source).await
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
