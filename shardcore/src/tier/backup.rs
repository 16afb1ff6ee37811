//! The steps of the backup commands. Scope: functions, on the tier thread.
//! Invariants: a backup only grows, and has one stream's records without a gap; its descriptor is written last and
//! deleted first; only the cluster that created it extends it, and another deletes it only on an order that names that
//! cluster.
//! Not here: deleting (`backup::delete`), listings (`backup::list`), backups of a whole cluster (`backup::snapshots`).

mod delete;
mod list;
mod snapshots;

use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;

use felix_control::{
    Backup, BackupShard, CopyProgress, StoreAction, StoreOutcome, StoreTask, StreamKey, VerifyProgress,
};
use felix_datapath::admin_messages::Owner;
use felix_datapath::id::ShardId;
use felix_runtime::failpoint;
use felix_wire::id::{CoreId, ShardIndex};
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;

use super::archive::{Archive, Salvaged};
use super::bucket::{Bucket, OPERATIONS_MAX, to_document};
use super::cache::Cache;
use super::error::{Error, Result};
use super::manifest::Manifest;
use super::streams::open;
use super::uploads::OBJECT_BYTES;
use super::{Tier, layout};

/// Backups and manifests that are read at once.
const READS_AT_ONCE: usize = OPERATIONS_MAX;

pub(crate) async fn run(tier: &Tier, task: StoreTask) -> Result<StoreOutcome> {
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
        StoreAction::Finish { backup, versions } => {
            finish(tier, &bucket, key, &backup, &versions).await.map(|()| StoreOutcome::Done)
        }
        StoreAction::Delete { backup, made_by } => {
            delete::delete(tier, &bucket, key, &backup, made_by.as_deref()).await.map(|()| StoreOutcome::Done)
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

async fn finish(
    tier: &Tier,
    bucket: &Rc<Bucket>,
    key: &StreamKey,
    backup: &Backup,
    versions: &[u64],
) -> Result<()> {
    let (dir, expected) = (layout::backup(key, &backup.name)?, source_of(tier, backup.stream.incarnation));
    let lacks = || Error::Conflict("the store lacks records of this backup; run the backup again".into());
    let check = async |shard: u32| {
        let wanted = backup.shards.get(shard as usize).ok_or_else(lacks)?;
        let holds = |stored: &Manifest| stored.start <= wanted.start && wanted.end <= stored.end;
        // A backup only grows, so the version that the copy has reported shows that the records are there.
        let reported = match versions.get(shard as usize) {
            Some(&version @ 1..) => {
                Archive::manifest_at(bucket, &layout::shard(&dir, shard), version).await?
            }
            _ => None,
        };
        let stored = match reported.filter(holds) {
            Some(manifest) => Rc::new(manifest),
            None => archive(tier, bucket, &dir, shard).await?.manifest(),
        };
        require_source(&stored, &expected)?;
        if holds(&stored) { Ok(()) } else { Err(lacks()) }
    };
    if backup.shards.len() != backup.stream.shards as usize {
        return Err(lacks());
    }
    stream::iter(0..backup.stream.shards).map(&check).buffered(READS_AT_ONCE).try_collect::<()>().await?;
    failpoint::hit("tier.copied");
    bucket.put_verified(&dir.join(layout::BACKUP_FILE), to_document(backup)).await
}

/// The cluster that created a backup, if any of its manifests can be read.
async fn maker(tier: &Tier, bucket: &Rc<Bucket>, dir: &Path) -> Result<Option<String>> {
    let open = async |shard: String| Salvaged::open(bucket, &tier.cache, dir.clone().join(shard), 0).await;
    let mut shards = pin!(stream::iter(bucket.directories(dir).await?).map(&open).buffered(READS_AT_ONCE));
    while let Some(opened) = shards.next().await {
        match opened {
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

fn require_source(manifest: &Manifest, expected: &str) -> Result<()> {
    match &manifest.source {
        source if source == expected => Ok(()),
        source if cluster_of(source) == cluster_of(expected) => Err(earlier_stream()),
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
        let archive = self.claim(tier, bucket, backup).await?;
        let source = async |offsets| tier.read_shard(self.core, self.shard, offsets).await;
        if !archive.is_continued_by(&source, held.clone()).await? {
            return Err(earlier_stream());
        }
        let manifest = archive.manifest();
        let is_overtaken = manifest.version > 0 && manifest.extents.is_empty() && manifest.start < held.start;
        // The commit state of the removed records was appended again, after the end that the first step chose.
        let until = until.filter(|_| !is_overtaken);
        if manifest.version == 0 || is_overtaken {
            archive.trim(held.start).await?;
        }
        // Each key needs its latest record, even if that was appended after the backup began.
        let until = || until.unwrap_or(held.end).min(held.end).max(archive.manifest().needs_end);
        let progress = || CopyProgress {
            held: extent_of(&archive),
            until: until(),
            version: archive.manifest().version,
        };
        if archive.manifest().end >= until() && archive.manifest().is_swept() {
            return Ok(progress());
        }
        if manifest.extents.is_empty() && tier.routes.borrow().cluster.is_compacted(self.shard.stream) {
            archive.begin(felix_runtime::clock::Clock::start().unix_micros() / 1_000).await?;
        }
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
        Ok(progress())
    }

    /// Opens the shard's part of a backup, and creates it if there is none.
    async fn claim(&self, tier: &Tier, bucket: &Rc<Bucket>, backup: &Path) -> Result<Rc<Archive>> {
        let require_own =
            |archive: Rc<Archive>| require_source(&archive.manifest(), &self.source).map(|()| archive);
        let find = async |shard| Archive::open(bucket, &tier.cache, layout::shard(backup, shard)).await;
        let create = async |shard| {
            Archive::create(bucket, &layout::shard(backup, shard), &self.source).await?;
            require_own(open(bucket, layout::shard(backup, shard), tier).await?)
        };
        if let Some(archive) = find(self.shard.shard.0).await? {
            return require_own(archive);
        }
        // Shard 0 decides whose backup it is, so that a stream with more shards adds none to another's.
        if self.shard.shard.0 > 0 {
            match find(0).await? {
                Some(first) => require_own(first)?,
                None => create(0).await?,
            };
        }
        create(self.shard.shard.0).await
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

async fn archive(tier: &Tier, bucket: &Rc<Bucket>, dir: &Path, shard: u32) -> Result<Rc<Archive>> {
    let archive = Archive::open(bucket, &tier.cache, layout::shard(dir, shard)).await?;
    archive.ok_or_else(|| Error::NotFound(format!("{} lacks shard {shard}", bucket.describe(dir))))
}
