//! Prepares, restores, moves and deletes the directories of whole streams. Scope: functions, on the tier thread.
//! Invariants: a stream is reported as prepared only when every shard has a manifest, and a restored one only when every
//! object was checked on both sides, apart from the gaps that the order accepts. Each step can be repeated after a crash.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use felix_control::{RestoreSource, Stream, StreamKey, TierMove, TierRef};
use felix_datapath::cluster::TierRoute;
use felix_datapath::logs::history::Filter;
use felix_runtime::failpoint;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use tokio::time::Instant;

use super::archive::{Archive, Destination, Salvaged, gap, missing_manifest};
use super::bucket::{Bucket, to_document};
use super::error::{Error, Result};
use super::uploads::OBJECT_BYTES;
use super::{Backoff, Tier, layout};

const SHARDS_AT_ONCE: usize = 4;
/// A move stops the uploads after a pass over the shards that was this short, or after this many passes.
const LAST_PASS: Duration = Duration::from_secs(5);
const PASSES_MAX: usize = 5;
/// An upload of a deleted stream may still arrive, so its directory must stay empty for this long.
const DELETE_SETTLE: Duration = Duration::from_secs(3);

/// The work on a stream's directory.
pub(crate) struct Setup {
    pub route: Arc<TierRoute>,
    /// The broker leads shard 0. Any other only checks that it can see the directory.
    pub leads: bool,
    pub done: Cell<bool>,
    pub copied_bytes: Cell<u64>,
    pub failure: RefCell<Option<Error>>,
}

impl Setup {
    pub(crate) fn new(route: Arc<TierRoute>, leads: bool) -> Setup {
        Setup {
            route,
            leads,
            done: Cell::new(false),
            copied_bytes: Cell::new(0),
            failure: RefCell::default(),
        }
    }

    /// The directory that it is filling, if any.
    pub(crate) fn target(&self) -> Option<TierRef> {
        let current = reference(&self.route);
        match self.route.tier.moving.clone().filter(|_| self.leads) {
            Some(TierMove { store, id }) => Some(TierRef { store, id, ..current }),
            None => (!self.route.is_ready()).then_some(current),
        }
    }

    /// Ends when the store has the stream's current definition.
    pub(crate) async fn run(self: Rc<Self>, tier: Rc<Tier>) {
        let (mut backoff, stream) = (Backoff::default(), &self.route.stream);
        let name = format!("{}/{}/{}", stream.tenant_id, stream.namespace, stream.stream);
        while let Err(error) = self.attempt(&tier).await {
            backoff.failed(&self.failure, &name, error).await;
        }
        backoff.succeeded(&self.failure, &name);
        self.done.set(true);
        tier.changed.notify_one();
    }

    async fn attempt(&self, tier: &Tier) -> Result<()> {
        let TierRoute { stream, tier: target, id } = &*self.route;
        let (bucket, dir) = (tier.bucket(&target.store)?, layout::history(&stream.key(), id)?);
        if self.route.is_ready() {
            let first = layout::shard(&dir, 0);
            if Archive::open(&bucket, &tier.cache, first.clone()).await?.is_none() {
                return Err(absent_history(&bucket, &first, tier).await);
            }
            // The definition below must not name a shard without a manifest.
            for shard in (stream.routed_shards()..stream.shards).filter(|_| self.leads && !target.read_only) {
                Archive::create(&bucket, &layout::shard(&dir, shard), id).await?;
            }
        } else if target.read_only {
            return Err(Error::Unavailable(
                "the history cannot be created, because the catalog was restored and is not confirmed".into(),
            ));
        } else {
            tier.checked_bucket(&target.store).await?;
            self.copied_bytes.set(0);
            let prepare = async |shard| {
                let dir = layout::shard(&dir, shard);
                Archive::create(&bucket, &dir, id).await?;
                match &target.restore {
                    Some(source) => {
                        self.restore(source, shard, &*open(&bucket, dir, tier).await?, tier).await
                    }
                    None => Ok(()),
                }
            };
            stream::iter(0..stream.shards)
                .map(&prepare)
                .buffer_unordered(SHARDS_AT_ONCE)
                .try_collect::<()>()
                .await?;
            failpoint::hit("tier.prepared");
        }
        let path = dir.join(layout::STREAM_FILE);
        if self.leads
            && !target.read_only
            && bucket.get_document::<Stream>(&path).await.ok().flatten().as_ref() != Some(stream)
        {
            bucket.put_verified(&path, to_document(stream)).await?;
        }
        match &target.moving {
            Some(to) if self.leads => self.relocate(to, tier).await,
            _ => Ok(()),
        }
    }

    /// Copies the history while it grows, and the rest after sealing it.
    async fn relocate(&self, to: &TierMove, tier: &Tier) -> Result<()> {
        let TierRoute { stream, tier: from, id } = &*self.route;
        if from.read_only {
            return Err(Error::Unavailable(
                "the history cannot move, because the catalog was restored and is not confirmed".into(),
            ));
        }
        let (old, new) = (tier.bucket(&from.store)?, tier.checked_bucket(&to.store).await?);
        new.check_writes().await?;
        let (old_dir, new_dir) =
            (layout::history(&stream.key(), id)?, layout::history(&stream.key(), &to.id)?);
        let pass = async |last: bool| {
            self.copied_bytes.set(0);
            let copy = async |shard| {
                let copy = Destination {
                    bucket: &new,
                    dir: layout::shard(&new_dir, shard),
                    bytes: &self.copied_bytes,
                };
                if copy.is_complete().await? {
                    return Ok(());
                }
                let source = open(&old, layout::shard(&old_dir, shard), tier).await?;
                if !last {
                    return source.copy_objects(&copy).await;
                }
                source.seal(from.move_number).await?;
                failpoint::hit("tier.sealed");
                source.finish_copy(&copy, &to.id).await
            };
            stream::iter(0..stream.shards)
                .map(&copy)
                .buffer_unordered(SHARDS_AT_ONCE)
                .try_collect::<()>()
                .await
        };
        for _ in 0..PASSES_MAX {
            let began = Instant::now();
            pass(false).await?;
            self.failure.take();
            if began.elapsed() < LAST_PASS {
                break;
            }
        }
        pass(true).await
    }

    async fn restore(&self, from: &RestoreSource, shard: u32, target: &Archive, tier: &Tier) -> Result<()> {
        let RestoreSource { store, namespace, stream, backup, ends, gaps, history } = from.clone();
        let key = StreamKey { tenant_id: self.route.stream.tenant_id.clone(), namespace, stream };
        let of_shard = |offsets: &[u64]| offsets.get(shard as usize).copied().unwrap_or_default();
        let open = async |store: &str, name: &str, end| {
            let dir = layout::shard(&layout::restore_source(&key, name)?, shard);
            let found = Salvaged::open(&tier.checked_bucket(store).await?, &tier.cache, dir, end).await?;
            let absent =
                || Error::NotFound(format!("store `{store}` lacks shard {shard} of backup `{name}`"));
            found.map(|found| found.archive).ok_or_else(absent)
        };
        let end = of_shard(&ends);
        let backup_end = history.as_ref().map_or(end, |history| of_shard(&history.from).min(end));
        let source = match &history {
            // The shard may have been added after the backup.
            Some(history) if backup_end == 0 => open(&history.store, &history.name, 0).await?,
            _ => open(&store, &backup, backup_end).await?,
        };
        let newer = match history.filter(|_| backup_end < end) {
            Some(history) => Some(open(&history.store, &history.name, end).await?),
            None => None,
        };
        if target.manifest().version == 0 {
            target.trim(source.manifest().start.min(backup_end)).await?;
        }
        let read = async |offsets: Range<u64>| {
            let (source, offsets) = match newer.as_ref().filter(|_| offsets.start >= backup_end) {
                // Retention removed these after the backup.
                Some(newer) if offsets.start < newer.manifest().start => {
                    // The first batch may begin before the start, and a gap must not overlap it.
                    let kept = newer.manifest().start.min(offsets.end)..offsets.end;
                    let page = if kept.is_empty() {
                        Vec::new()
                    } else {
                        newer.read(kept.clone(), 1, Filter::All).await?
                    };
                    let base = page.first().map_or(kept.start, |batch| batch.head().base.0);
                    return Ok(if offsets.start < base { vec![gap(offsets.start..base)] } else { page });
                }
                Some(newer) => (newer, offsets),
                None => (&source, offsets.start..offsets.end.min(backup_end)),
            };
            let page = source.read(offsets.clone(), OBJECT_BYTES / 16, Filter::All).await;
            let Err(Error::Damaged { offsets: lost, .. }) = &page else { return page };
            let lost = offsets.start..lost.end.min(offsets.end);
            let accepted =
                gaps.iter().any(|gap| gap.shard == shard && gap.start <= lost.start && lost.end <= gap.end);
            if accepted { Ok(vec![gap(lost)]) } else { page }
        };
        let mut counted = 0;
        loop {
            let summary = target.manifest().summary();
            self.copied_bytes
                .update(|sum| sum + summary.bytes - std::mem::replace(&mut counted, summary.bytes));
            if summary.end.0 >= end {
                return Ok(());
            }
            target.append(&read, end).await?;
            self.failure.take();
        }
    }
}

/// The stream's own directory.
pub(crate) fn reference(route: &TierRoute) -> TierRef {
    TierRef {
        key: route.stream.key(),
        incarnation: route.stream.incarnation,
        store: route.tier.store.clone(),
        id: route.id.clone(),
    }
}

/// Opens an archive that must exist.
pub(crate) async fn open(bucket: &Rc<Bucket>, dir: Path, tier: &Tier) -> Result<Rc<Archive>> {
    Archive::open(bucket, &tier.cache, dir.clone()).await?.ok_or_else(|| missing_manifest(bucket, &dir))
}

/// Distinguishes a lost history from a broker that looks in the wrong place.
pub(crate) async fn absent_history(bucket: &Bucket, dir: &Path, tier: &Tier) -> Error {
    match tier.checked_bucket(&bucket.name).await {
        Ok(_) => Error::Lost(format!("the current manifest is missing from {}", bucket.describe(dir))),
        Err(_) => missing_manifest(bucket, dir),
    }
}

/// Deletes the directory of a deleted stream.
pub(crate) async fn delete(tier: &Tier, order: &TierRef) -> Result<()> {
    let (bucket, dir) = (tier.checked_bucket(&order.store).await?, layout::history(&order.key, &order.id)?);
    // First, so that a partly deleted history is not offered for a restore.
    bucket.delete(vec![dir.clone().join(layout::STREAM_FILE)]).await?;
    bucket.delete_all(&dir).await?;
    loop {
        tokio::time::sleep(DELETE_SETTLE).await;
        if !bucket.delete_all(&dir).await? {
            return Ok(());
        }
    }
}
