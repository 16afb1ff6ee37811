//! Offloads one shard while this broker leads it, and serves its remote reads. Scope: one per session, on the tier thread.
//! Invariants: the core hears only of committed manifests, and only of the part that the shard was found to continue; nothing
//! in the store changes while the tier is read-only, or while the store's manifest is missing or differs from the shard.
//! Not here: what may be uploaded (`host::tier`), preparing a stream's directory (`streams`).

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

use felix_control::Retention;
use felix_datapath::cluster::TierRoute;
use felix_datapath::host::tier::{FromTier, Status};
use felix_datapath::id::ShardId;
use felix_datapath::logs::history::{Filter, Query, Summary};
use felix_datapath::projection::compact::HistoryCleaned;
use felix_logstore::record::Batch;
use felix_wire::id::{CoreId, Offset};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::archive::Archive;
use super::compaction::Compactor;
use super::error::{Error, Result};
use super::streams::absent_history;
use super::{Backoff, Tier, layout};

/// A reader gets a retryable error after this long.
const READ_DEADLINE: Duration = Duration::from_secs(10);
/// The pause between two audits of a shard is this part (1/n) of the time since its manifest changed, up to the maximum.
const AUDIT_PAUSE_PART: u32 = 10;
const AUDIT_PAUSE_MAX: Duration = Duration::from_secs(600);

/// How the store's manifest must be compared with the known one before the next step.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Audit {
    #[default]
    None,
    /// Reading it is enough, unless it has changed.
    Read,
    List,
}

#[derive(Clone)]
enum Load {
    Pending,
    Failed,
    /// The stream's directory is still being prepared.
    Absent,
    Open(Rc<Archive>),
    /// The archive differs from the shard. Only the offsets below this one are the shard's own, since they had left its disk.
    Forked(Rc<Archive>, Offset),
}

/// The offload state of one shard that this broker leads.
pub(crate) struct Offload {
    core: CoreId,
    session: u64,
    pub shard: ShardId,
    pub status: watch::Sender<Status>,
    load: watch::Sender<Load>,
    /// The oldest `upload_to` that the store has not reached, and since when.
    behind: Cell<Option<(Offset, Instant)>>,
    failure: RefCell<Option<Error>>,
    /// The last read that failed, with its offset.
    read_failure: RefCell<Option<(u64, Error)>>,
    probe_due: Cell<bool>,
    audit_due: Cell<Audit>,
    /// The version at the last periodic audit, when that was first seen, and when the next audit may run.
    audited: Cell<(u64, Instant, Instant)>,
    /// The last comparison found the manifest missing or different.
    doubted: Cell<bool>,
    /// The shard's end when it opened, or the end of a later pass. If the manifest is compacted beyond it, the log has lost
    /// records, and their offsets may get other keys.
    surveyed_max: Cell<Offset>,
    /// See [`Summary::expired_end`].
    expired_end: Cell<Offset>,
}

/// What the worker remembers between rounds.
#[derive(Default)]
struct Progress {
    /// The id of the directory that the rest is about.
    directory: String,
    sent: Option<Summary>,
    /// The highest start that this worker has tried to commit.
    ordered_start: u64,
    /// The end up to which the stored commit state is current.
    state_end: u64,
    compactor: Compactor,
}

impl Offload {
    pub(crate) fn new(core: CoreId, session: u64, shard: ShardId, status: Status) -> Offload {
        Offload {
            core,
            session,
            shard,
            status: watch::Sender::new(status),
            load: watch::Sender::new(Load::Pending),
            behind: Cell::new(None),
            failure: RefCell::default(),
            read_failure: RefCell::default(),
            probe_due: Cell::new(false),
            audit_due: Cell::default(),
            audited: Cell::new((0, Instant::now(), Instant::now())),
            doubted: Cell::new(false),
            surveyed_max: Cell::new(status.end),
            expired_end: Cell::default(),
        }
    }

    pub(crate) fn summary(&self) -> Summary {
        match &*self.load.borrow() {
            Load::Open(archive) => {
                let all = archive.manifest().summary();
                let cleaned =
                    Some(all.cleaned).filter(|cleaned| cleaned.cleaned.end() <= self.surveyed_max.get());
                let (doubted, expired_end) = (self.doubted.get(), self.expired_end.get());
                Summary { doubted, expired_end, cleaned: cleaned.unwrap_or_default(), ..all }
            }
            Load::Forked(archive, end) => {
                let (all, end) = (archive.manifest().summary(), *end);
                let start = all.start.map(|start| start.min(end));
                Summary {
                    start,
                    end,
                    records_end: all.records_end.min(end),
                    records: u64::MAX,
                    doubted: true,
                    cleaned: HistoryCleaned::default(),
                    ..all
                }
            }
            Load::Pending | Load::Failed | Load::Absent => Summary::default(),
        }
    }

    /// How long an upload has been due. It is as exact as the calls are frequent.
    pub(crate) fn lag_seconds(&self) -> u64 {
        let (end, upload_to) = (self.summary().end, self.status.borrow().upload_to);
        let behind = [self.behind.get(), Some((upload_to, Instant::now()))];
        self.behind.set(behind.into_iter().flatten().find(|(target, _)| *target > end));
        self.behind.get().map_or(0, |(_, since)| since.elapsed().as_secs())
    }

    /// What an operator needs to know.
    pub(crate) fn problem(&self) -> Option<Error> {
        let start = self.summary().start.unwrap_or_default().0;
        let read = self.read_failure.borrow().clone().filter(|(from, _)| *from >= start);
        self.failure.borrow().clone().or(read.map(|(_, error)| error))
    }

    fn archive(&self) -> Option<Rc<Archive>> {
        if let Load::Open(archive) = &*self.load.borrow() { Some(Rc::clone(archive)) } else { None }
    }

    fn is_loaded(&self) -> bool {
        matches!(*self.load.borrow(), Load::Open(_) | Load::Forked(..))
    }

    /// Runs until it is aborted.
    pub(crate) async fn run(self: Rc<Self>, tier: Rc<Tier>) {
        let (mut routes, mut progress) = (tier.routes.clone(), Progress::default());
        loop {
            let route = routes.borrow_and_update().cluster.tiers.get(&self.shard.stream).cloned();
            let work = async {
                match route.as_deref().filter(|route| route.is_ready() || route.tier.restore.is_none()) {
                    Some(route) => self.work(route, &mut progress, &tier).await,
                    None => std::future::pending().await,
                }
            };
            // No step outlives the definition that it began under.
            tokio::select! {
                biased;
                changed = routes.wait_for(|routes| routes.cluster.tiers.get(&self.shard.stream) != route.as_ref()) => {
                    if changed.is_err() {
                        return;
                    }
                }
                () = work => {}
            }
            progress.compactor = Compactor::default();
        }
    }

    async fn work(&self, route: &TierRoute, progress: &mut Progress, tier: &Tier) {
        let (mut status, mut backoff, name) = (self.status.subscribe(), Backoff::default(), self.name(route));
        if progress.directory != route.id {
            *progress = Progress { directory: route.id.clone(), ..Progress::default() };
            self.load.send_replace(Load::Pending);
            self.read_failure.take();
            self.failure.take();
        }
        self.audit_due.set(Audit::List);
        loop {
            status.mark_unchanged();
            match self.round(route, progress, tier).await {
                Ok(more) => {
                    if !progress.compactor.has_failed() {
                        backoff.succeeded(&self.failure, &name);
                    }
                    if !more {
                        _ = status.changed().await;
                    }
                }
                Err(error) => {
                    self.audit_due.set(Audit::List);
                    progress.compactor.interrupt();
                    if matches!(*self.load.borrow(), Load::Pending | Load::Absent) {
                        self.load.send_replace(Load::Failed);
                        self.send(None, tier).await;
                    }
                    backoff.failed(&self.failure, &name, error).await;
                }
            }
        }
    }

    /// Takes the most urgent step. Returns whether there may be another.
    async fn round(&self, route: &TierRoute, progress: &mut Progress, tier: &Tier) -> Result<bool> {
        // A blank log is moving past the end that it was given, so that end must stay.
        let pinned = route.tier.read_only || self.status.borrow().blank;
        let due = match (if pinned { Audit::None } else { self.audit_due.take() }, self.archive()) {
            (Audit::None, _) => !self.is_loaded(),
            (Audit::Read, Some(known)) if !self.doubted.get() => known.is_unchanged().await != Ok(true),
            (Audit::Read | Audit::List, _) => true,
        };
        let followed = if due { self.follow(route, progress, tier).await } else { Ok(()) };
        if followed.is_ok() || self.is_loaded() {
            self.announce(progress, tier).await;
        }
        followed?;
        let status = *self.status.borrow();
        let Some(archive) = self.archive().filter(|_| route.is_ready() && !status.blank && !pinned) else {
            let load = self.load.borrow().clone();
            if let Load::Open(archive) | Load::Forked(archive, _) = load {
                self.probe(&archive).await;
            }
            return Ok(false);
        };
        let manifest = archive.manifest();
        if manifest.sealed >= route.tier.move_number.max(1) {
            return if route.tier.moving.is_some() { Ok(false) } else { Err(moved_away()) };
        }
        let source = async |offsets| tier.read_shard(self.core, self.shard, offsets).await;
        let start = self.retention_start(route, &archive, status).await;
        self.announce(progress, tier).await;
        let wanted = status.trim_to.0.max(*start.as_ref().unwrap_or(&0));
        if manifest.version == 0 {
            archive.trim(status.local_start.0).await?;
        } else if manifest.start < wanted {
            progress.ordered_start = progress.ordered_start.max(wanted);
            archive.trim(wanted).await?;
            self.announce(progress, tier).await;
            // Otherwise a backlog of uploads could postpone the deletion forever. A failure is reported below.
            _ = archive.clean().await;
        } else if let Some(refusal) = region_refusal(route, tier) {
            return Err(refusal);
        } else if manifest.end < status.local_start.0 {
            let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
            archive.append_hole(status.local_start.0, now_ms).await?;
            tracing::error!(
                shard = self.name(route),
                from = manifest.end,
                to = status.local_start.0,
                "neither the broker nor the store has these offsets"
            );
        } else if manifest.end < status.upload_to.0 {
            archive.append(&source, status.upload_to.0).await?;
            self.save_state(&archive, progress).await?;
        } else {
            archive.clean().await?;
            self.save_state(&archive, progress).await?;
            self.probe(&archive).await;
            return Ok(self.compact(&archive, progress, tier).await? || start.map(|_| false)?);
        }
        Ok(true)
    }

    /// Where retention may move the start now.
    async fn retention_start(&self, route: &TierRoute, archive: &Archive, status: Status) -> Result<u64> {
        let manifest = archive.manifest();
        // Right after an upload, the status still counts the uploaded bytes as lag.
        let lag_bytes = if status.lag_from.0 == manifest.end { status.lag_bytes } else { 0 };
        let mut limits = route.tier.retention.effective(Retention::default());
        // A compacted stream's history has superseded records, which must not push live keys over the size limit.
        limits.max_size_bytes.take_if(|limit| route.stream.cleanup.policy.compacts() && lag_bytes < *limit);
        limits.max_size_bytes = limits.max_size_bytes.map(|limit| limit.saturating_add(status.exempt_bytes));
        let start = archive.retention_start(limits, lag_bytes, status.retention_ms).await?;
        if !manifest.extents.iter().any(|extent| extent.commits) {
            return Ok(start);
        }
        self.expired_end.set(Offset(start));
        Ok(start.min(status.state_start.0))
    }

    /// Runs the next step of history compaction. Returns false if there is nothing to do.
    async fn compact(&self, archive: &Archive, progress: &mut Progress, tier: &Tier) -> Result<bool> {
        // The core may not have heard of the last pass yet.
        let due = self.status.borrow().compaction.filter(|due| due.plan.before == self.summary().cleaned);
        let before = archive.manifest().cleaned;
        let source = async |offsets| tier.read_shard(self.core, self.shard, offsets).await;
        let stepped = progress.compactor.step(archive, due, &tier.compaction_permits, &source).await?;
        if let Some(cleaned) = archive.manifest().cleaned.filter(|cleaned| Some(*cleaned) != before) {
            self.surveyed_max.update(|end| end.max(HistoryCleaned::from(cleaned).cleaned.end()));
        }
        Ok(stepped)
    }

    /// Loads the store's manifest, and adopts it if the shard continues it. Otherwise the known one stays.
    async fn follow(&self, route: &TierRoute, progress: &Progress, tier: &Tier) -> Result<()> {
        let result = self.adopt_newest(route, progress, tier).await;
        match &result {
            Ok(()) => self.doubted.set(false),
            Err(Error::Conflict(_) | Error::Lost(_) | Error::Corrupt(_)) => self.doubted.set(true),
            Err(_) => {}
        }
        match result {
            // The cluster that owns the history may have moved on.
            Err(Error::Conflict(_)) if route.tier.read_only && self.is_loaded() => Ok(()),
            result => result,
        }
    }

    async fn adopt_newest(&self, route: &TierRoute, progress: &Progress, tier: &Tier) -> Result<()> {
        let bucket = tier.bucket(&route.tier.store)?;
        let dir = layout::shard(&layout::history(&route.stream.key(), &route.id)?, self.shard.shard.0);
        // A shard that is being added has no history yet. The stream does not route to it until it has opened one.
        if route.is_ready() && !route.tier.read_only && self.shard.shard.0 >= route.stream.routed_shards() {
            tier.checked_bucket(&route.tier.store).await?;
            Archive::create(&bucket, &dir, &route.id).await?;
        }
        let found = Archive::open(&bucket, &tier.cache, dir.clone()).await?;
        // Until the stream is ready, its store may still change.
        let Some(archive) = found.filter(|archive| route.is_ready() || archive.manifest().version > 0) else {
            if route.is_ready() {
                return Err(absent_history(&bucket, &dir, tier).await);
            }
            self.load.send_replace(Load::Absent);
            return Ok(());
        };
        let (newest, known) = (archive.manifest(), self.archive().map(|known| known.manifest()));
        let status = *self.status.borrow();
        if known.as_ref() == Some(&newest) {
            return Ok(());
        }
        if newest.source != route.id || known.as_ref().is_some_and(|known| !newest.descends_from(known)) {
            return Err(Error::Lost(format!(
                "the manifest in {} was replaced with an older one, or with another stream's",
                bucket.describe(&dir)
            )));
        }
        let source = async |offsets| tier.read_shard(self.core, self.shard, offsets).await;
        if !status.blank && !archive.is_continued_by(&source, status.local_start.0..status.end.0).await? {
            if !self.is_loaded() {
                self.load.send_replace(Load::Forked(archive, status.local_start));
            }
            return Err(Error::Conflict(format!(
                "the store has other records up to offset {} than the shard, because another cluster writes to its \
                 directory or its disk is an older copy; offloading has stopped, and local records are kept",
                newest.end
            )));
        }
        // A deposed leader may still apply the tier's retention, but any other trim is repeated here.
        let ordered = progress.ordered_start.max(status.trim_to.0).max(status.local_start.0);
        if known.is_some_and(|known| known.version > 0 && newest.start > ordered.max(known.start))
            && route.tier.retention.effective(Retention::default()) == Retention::default()
        {
            return Err(Error::Conflict(format!(
                "another writer has removed the offsets below {0} from the store; offloading has stopped, and local \
                 records are kept. If that was intended, repeat the trim with `--before {0}`",
                newest.start
            )));
        }
        self.load.send_replace(Load::Open(archive));
        Ok(())
    }

    /// Keeps the snapshot current, so that a new leader replays no remote commits.
    async fn save_state(&self, archive: &Archive, progress: &mut Progress) -> Result<()> {
        let manifest = archive.manifest();
        if manifest.extents.iter().any(|extent| extent.commits && extent.end > progress.state_end) {
            progress.state_end = archive.save_state().await?.map_or(u64::MAX, |snapshot| snapshot.end.0);
        }
        Ok(())
    }

    /// Repeats the read that failed last, so that the problem is reported for as long as it lasts.
    async fn probe(&self, archive: &Rc<Archive>) {
        let Some((from, _)) = self.read_failure.borrow().clone().filter(|_| self.probe_due.take()) else {
            return;
        };
        let result = archive.read(from..from + 1, 1, Filter::All).await;
        self.read_failure.replace(
            result.err().filter(|error| !matches!(error, Error::TooOld(_))).map(|error| (from, error)),
        );
    }

    /// Responds to a read of the core.
    pub(crate) async fn respond(&self, token: usize, query: Query) -> FromTier {
        let mut load = self.load.subscribe();
        let loaded = async {
            load.wait_for(|load| !matches!(load, Load::Pending))
                .await
                .map_or(Load::Failed, |load| load.clone())
        };
        let Query::Batches { from, until, local_start, bytes_max, filter } = query else {
            let state = async {
                if let Load::Open(archive) = loaded.await { archive.state().await.ok()? } else { None }
            };
            return FromTier::State { token, snapshot: timeout(READ_DEADLINE, state).await.ok().flatten() };
        };
        let read = async {
            match loaded.await {
                Load::Open(archive) if archive.manifest().version > 0 => {
                    archive.read(from.0..until.0, bytes_max, filter).await
                }
                Load::Forked(archive, _) => archive.read(from.0..until.0, bytes_max, filter).await,
                Load::Open(_) | Load::Absent => Err(Error::TooOld(local_start.0)),
                Load::Pending | Load::Failed => {
                    Err(Error::Unavailable("the manifest cannot be loaded".into()))
                }
            }
        };
        let page = timeout(READ_DEADLINE, read).await;
        let page = match page {
            // Another cluster's trim must not make a reader skip local records.
            Ok(Err(Error::TooOld(start))) => Err(Error::TooOld(start.min(local_start.0))),
            Ok(page) => page,
            Err(_) => Err(Error::Unavailable("a read from the store timed out".into())),
        };
        self.note_read(from, &page);
        FromTier::Page { token, page: page.map_err(Into::into) }
    }

    fn note_read(&self, from: Offset, page: &Result<Vec<Batch>>) {
        let (from, error) = match page {
            Ok(_) | Err(Error::TooOld(_)) => return,
            Err(error @ Error::Damaged { offsets, .. }) => (offsets.start, error),
            Err(error) => (from.0, error),
        };
        if self.read_failure.replace(Some((from, error.clone()))).is_none() {
            tracing::error!(%error, "cannot read offloaded records");
        }
    }

    /// Makes the worker repeat a failed read.
    pub(crate) fn recheck(&self) {
        if self.read_failure.borrow().is_some() {
            self.probe_due.set(true);
            self.status.send_modify(|_| {});
        }
    }

    /// Makes the worker compare its manifest with the store's, less often the longer that has not changed.
    pub(crate) fn audit(&self) {
        let ((seen, since, due), now) = (self.audited.get(), Instant::now());
        let version = self.archive().map_or(0, |archive| archive.manifest().version);
        if version == seen && now < due {
            return;
        }
        let since = if version == seen { since } else { now };
        self.audited.set((version, since, now + AUDIT_PAUSE_MAX.min((now - since) / AUDIT_PAUSE_PART)));
        self.audit_due.update(|due| due.max(Audit::Read));
        self.status.send_modify(|_| {});
    }

    async fn announce(&self, progress: &mut Progress, tier: &Tier) {
        let summary = Some(self.summary());
        if progress.sent != summary {
            self.send(summary, tier).await;
            progress.sent = summary;
        }
    }

    async fn send(&self, summary: Option<Summary>, tier: &Tier) {
        let holes = self.archive().map(|archive| archive.manifest().known_holes()).unwrap_or_default();
        tier.send(self.core, FromTier::Summary { session: self.session, shard: self.shard, summary, holes })
            .await;
    }

    fn name(&self, route: &TierRoute) -> String {
        let stream = &route.stream;
        format!("{}/{}/{}/{}", stream.tenant_id, stream.namespace, stream.stream, self.shard.shard.0)
    }
}

/// The catalog is older than the move, or its change has not arrived yet.
fn moved_away() -> Error {
    Error::Conflict(
        "the history is being moved to another store, but the catalog does not say so; offloading has stopped. If the \
         catalog was restored, repeat `felix stream move-history`"
            .into(),
    )
}

/// The control plane checks the regions when a stream gets its tier, but the store's region and the bridges can change later.
fn region_refusal(route: &TierRoute, tier: &Tier) -> Option<Error> {
    let (home, store) = (route.stream.region.as_deref()?, tier.find(&route.tier.store)?.info());
    (!tier.routes.borrow().cluster.bridges.allows(Some(home), &store.region)).then(|| {
        Error::Unavailable(format!(
            "store `{}` is in region `{}`, but the stream must stay in `{home}`; correct the store's region, or bridge the regions",
            store.name, store.region
        ))
    })
}
