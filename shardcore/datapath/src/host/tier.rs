//! Connects the tiered shards of a core to the tier thread. Sans-io. Scope: part of [`Hosts`].
//! Invariants: only records that a majority has committed and this broker has synced are offered for upload; an empty log
//! serves nothing until it has moved past the history in its store, so that no offset gets a second record.
//! Not here: routing reads and bounding retention (`store::history`), the stores (`tier`).

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use felix_logstore::engine::Snapshot;
use felix_logstore::holes::Holes;
use felix_logstore::log::Log;
use felix_logstore::names;
use felix_logstore::record::Batch;
use felix_replica::Replica;
use felix_runtime::clock::Tick;
use felix_runtime::file::{DiskPath, VolumeId};
use felix_wire::control::Retention;
use felix_wire::id::Offset;

use super::commit::{committed_by, committed_in};
use super::logs::Change;
use super::{Host, Hosts, Machine, Shared};
use crate::cluster::TierRoute;
use crate::env::Env;
use crate::id::ShardId;
use crate::projection::compact::{self, HistoryPlan};
use crate::shard::Shard;
use crate::shard::mail::{PageLoss, ShardInput, Start};
use crate::shard::request::{Request, StreamRequest};
use crate::store::history::{History, RemoteRead, Summary};
use crate::store::{LogAt, PageFor, PageReader, Store};

/// Bytes that the core reads and checks at once for an upload.
const PAGE_BYTES: usize = 256 << 10;
/// How often a shard reports a changed size.
const REPORT_EVERY: Duration = Duration::from_millis(200);
/// No status is queued behind this many messages.
const OUTBOX_MAX: usize = 1_024;
/// The longest that readers of remote offsets wait for the first attempt to load the manifest.
const LOAD_WAIT: Duration = Duration::from_secs(1);

/// From a core to the tier thread.
#[derive(Debug)]
pub enum ToTier {
    /// The first status of a session starts its worker.
    Status {
        session: u64,
        shard: ShardId,
        status: Box<Status>,
    },
    Close {
        session: u64,
    },
    Read(RemoteRead),
    /// The response to [`FromTier::Read`], or `None` if the shard is not served here.
    Page {
        token: u64,
        page: Option<ShardPage>,
    },
}

/// A tiered shard as its leader sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    pub local_start: Offset,
    /// The offset of the next record.
    pub end: Offset,
    /// The log has no records, and will move past whatever the store has.
    pub blank: bool,
    pub upload_to: Offset,
    pub trim_to: Offset,
    pub local_bytes: u64,
    /// The local bytes from `lag_from` on.
    pub lag_bytes: u64,
    pub lag_from: Offset,
    /// The time of the last retention check, set back so that no step of the clock expires a record early.
    pub retention_ms: u64,
    /// The pass that the history of a compacted stream needs.
    pub compaction: Option<Compaction>,
}

/// An order to compact a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compaction {
    pub plan: HistoryPlan,
    pub bytes_per_sec: u64,
    /// The shard's last record lies beyond the history.
    pub has_local_records: bool,
    /// The history has no age limit, so objects of different ages may be merged.
    pub merges: bool,
}

/// Committed batches of a shard.
#[derive(Debug)]
pub enum ShardPage {
    /// The committed offsets, in response to an empty range.
    Offsets(Range<Offset>),
    Batches(Result<Vec<Batch>, PageLoss>),
    /// The first batch is damaged on this broker's disk.
    Damaged {
        offsets: Range<Offset>,
        segment: DiskPath,
    },
}

/// From the tier thread to a core.
#[derive(Debug)]
pub enum FromTier {
    /// The manifest was loaded or has changed. `None` means that the first attempt has failed.
    Summary {
        session: u64,
        shard: ShardId,
        summary: Option<Summary>,
        holes: Holes,
    },
    Page {
        token: usize,
        page: Result<Vec<Batch>, PageLoss>,
    },
    State {
        token: usize,
        snapshot: Option<Snapshot>,
    },
    Read {
        token: u64,
        shard: ShardId,
        offsets: Range<Offset>,
    },
}

/// A tiered shard's progress.
#[derive(Debug, Default)]
pub(super) struct Tiered {
    /// The id of the stream's directory, and whether it is read-only, as the routes last had them.
    directory: String,
    read_only: bool,
    /// The log had no records when the shard opened, and has not caught up with the store yet.
    blank: bool,
    loading: Option<Loading>,
    /// Records beyond the reported `upload_to` have waited since then.
    waiting_since: Option<Tick>,
    /// Upload to here without waiting for a seal.
    flush_to: Offset,
    reported: Option<(Status, Tick)>,
    /// The history, while the shard moves between cores.
    packed: Option<History>,
}

/// Reads that wait for the manifest.
#[derive(Clone, Copy, Debug)]
struct Loading {
    below: Offset,
    until: Until,
}

/// What ends the wait if the manifest cannot be loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Until {
    /// The first failed attempt, or this time.
    Deadline(Tick),
    FirstFailure,
    /// Nothing.
    Loaded,
}

impl Loading {
    /// A log that ends in a gap may have lost its last records, and the store may still have them.
    fn new(records: &Shard, log: &Log, is_only_copy: bool, salvaged: bool, now: Tick) -> Loading {
        // A new term takes one offset.
        let gap = (records.end().0 - records.records_end().0).saturating_sub(log.is_replicated().into());
        if gap == 0 || !is_only_copy && !salvaged {
            return Loading { below: log.start(), until: Until::Deadline(now + LOAD_WAIT) };
        }
        // The gap of a power loss looks like that of a repair. Elections leave gaps too, but a repaired replica leads
        // only after a forced promotion.
        let may_be_repaired = salvaged || !log.is_replicated();
        Loading {
            below: records.end(),
            until: if may_be_repaired { Until::Loaded } else { Until::FirstFailure },
        }
    }
}

pub(super) type Outbox = VecDeque<ToTier>;

impl Tiered {
    /// Whether the sender must try again later.
    pub fn holds_back(&self, input: &ShardInput) -> bool {
        let from = match input {
            ShardInput::Ask { ask: Request::Lease(_), .. } => return false,
            _ if self.blank => return true,
            ShardInput::Subscribe { start: Start::At(from), .. } => *from,
            ShardInput::Ask { ask: Request::Stream(request), .. } => match &**request {
                StreamRequest::Commit { .. }
                | StreamRequest::PublishIf { .. }
                | StreamRequest::FindIds { .. } => return false,
                StreamRequest::Fetch(fetch) => fetch.from,
                _ => Offset(0),
            },
            ShardInput::Subscribe { start: Start::Earliest, .. } | ShardInput::Ask { .. } => Offset(0),
            _ => return false,
        };
        self.loading.is_some_and(|loading| from < loading.below)
    }
}

impl Host {
    /// Whether it holds every request back until it has read the object store.
    pub(super) fn is_opening(&self) -> bool {
        self.tiered.as_ref().is_some_and(|tiered| tiered.blank)
    }

    /// Makes an open shard tiered or not, as the routes say. Call it before retention or a request can reach the shard.
    pub(super) fn follow_tier(&mut self, shared: &mut Shared, env: &Env) {
        let Some(route) = env.routes.cluster.tiers.get(&self.id.stream) else {
            return self.close_tier(shared);
        };
        let (Machine::Stream { records, .. }, Some(store)) = (&self.machine, &mut shared.store) else {
            return;
        };
        let Some(at) = records.log() else { return };
        let tiered = self.tiered.get_or_insert_with(|| {
            let blank =
                records.records_end() == Offset(0) && (route.is_ready() || route.tier.restore.is_some());
            let replica = env.routes.cluster.replicas.get(&self.id);
            let is_only_copy = replica.is_none_or(|replica| replica.assignment.voters.len() == 1);
            let loading = store
                .log(at)
                .map(|log| Loading::new(records, log, is_only_copy, route.tier.salvaged, env.now));
            Box::new(Tiered { blank, loading, ..Tiered::default() })
        });
        let is_new = store.history(at).is_none();
        if is_new {
            store.open_history(at, tiered.packed.take().unwrap_or_default());
        }
        store.describe_history(at, route.stream.cleanup.policy.compacts(), route.tier.salvaged);
        if !is_new && tiered.directory == route.id && tiered.read_only == route.tier.read_only {
            return;
        }
        if tiered.directory != route.id || tiered.read_only != route.tier.read_only {
            (tiered.directory, tiered.read_only) = (route.id.clone(), route.tier.read_only);
            store.reset_history(at, tiered.read_only);
        }
        tiered.reported = None;
        self.report(route, None, shared, env);
    }

    /// Ends the session, but keeps its state for [`Host::follow_tier`] on another core.
    pub(super) fn pack_tier(&mut self, shared: &mut Shared) {
        let at = self.stream().and_then(|shard| shard.log());
        let history = at.zip(shared.store.as_mut()).and_then(|(at, store)| store.close_history(at));
        if let Some((history, tiered)) = history.zip(self.tiered.as_mut()) {
            shared.to_tier.push_back(ToTier::Close { session: history.session });
            tiered.packed = Some(history);
        }
    }

    pub(super) fn close_tier(&mut self, shared: &mut Shared) {
        self.pack_tier(shared);
        self.tiered = None;
    }

    /// Makes the local log follow the manifest: past the history if it is blank, and up to the start in any case.
    fn follow_manifest(&mut self, protocol: Option<&Replica>, shared: &mut Shared, env: &Env) -> Option<()> {
        let (Machine::Stream { records, .. }, Some(tiered)) = (&mut self.machine, &mut self.tiered) else {
            return None;
        };
        tiered.loading.take_if(|loading| matches!(loading.until, Until::Deadline(at) if at <= env.now));
        let (at, store) = (records.log()?, shared.store.as_mut()?);
        let summary = store.history(at)?.summary?;
        let start = if tiered.blank { summary.end } else { summary.start? };
        if records.end() < start {
            tiered.blank.then(|| shared.stream(records, env, |records, cx| records.skip_to(start, cx)));
            return None;
        }
        if tiered.blank && summary.records_end > Offset(0) {
            records.doubt_ids(env.unix_ms);
        }
        if records.removable_end(start, env.now) == start {
            store.trim_local(at, start);
        }
        records.follow_history(summary, store.local_start(at));
        tiered.blank &= store.local_start(at).min(protocol.map_or(start, |own| own.stored_start(0))) < start;
        Some(())
    }

    /// Sends the status if it has changed.
    fn report(
        &mut self,
        route: &TierRoute,
        protocol: Option<&Replica>,
        shared: &mut Shared,
        env: &Env,
    ) -> Option<()> {
        let (Machine::Stream { records, .. }, Some(tiered)) = (&self.machine, &mut self.tiered) else {
            return None;
        };
        let (at, store) = (records.log()?, shared.store.as_mut()?);
        let (log, history) = (store.log(at)?, *store.history(at)?);
        let before = match tiered.reported {
            Some((_, sent)) if env.now < sent + REPORT_EVERY || shared.to_tier.len() >= OUTBOX_MAX => {
                return None;
            }
            reported => reported.map(|(status, _)| status),
        };
        // The first report of a replicated shard comes without its protocol, and offers nothing.
        let committed = protocol
            .map_or(if self.replicated { Offset(0) } else { committed_in(log).end }, |own| {
                committed_by(own, 0).end
            });
        let safe = committed.min(log.durable_end());
        let sealed = log.sealed().next_back().map_or(Offset(0), |sealed| sealed.end.offset);
        let uploaded = history.summary.unwrap_or_default().end;
        // A compacted stream uploads nothing. Its local records expire after its history, by a trim of the manifest.
        let is_compacted = route.stream.cleanup.policy.compacts();
        let upload_to = if is_compacted { Offset(0) } else { safe.min(sealed.max(tiered.flush_to)) };
        let is_emptied = |summary: &Summary| is_compacted && summary.start >= Some(summary.records_end);
        let expired = history
            .summary
            .filter(is_emptied)
            .and_then(|_| store.expired_end(at, &env.timeline, shared.retention_ms, safe));
        if is_compacted
            || committed <= upload_to.max(uploaded)
            || before.is_some_and(|before| before.upload_to < upload_to)
        {
            tiered.waiting_since = None;
        } else if env.now >= *tiered.waiting_since.get_or_insert(env.now) + upload_delay(route, store) {
            tiered.flush_to = committed;
        }
        let status = Status {
            local_start: log.start(),
            end: records.end(),
            blank: tiered.blank,
            upload_to,
            trim_to: history.trim_to.max(expired.unwrap_or_default()).min(safe),
            local_bytes: log.disk_bytes(),
            lag_bytes: store.upload_lag_bytes(at)?,
            lag_from: uploaded,
            retention_ms: route.tier.retention.max_age_seconds.map_or(0, |seconds| {
                let age_ms = seconds.saturating_mul(1_000);
                env.timeline.cutoff_ms(age_ms, shared.retention_ms).saturating_add(age_ms)
            }),
            compaction: compaction(self.id, route, (at, store), records.records_end().min(safe), safe, env),
        };
        if log.durable_end() < tiered.flush_to.max(history.trim_to) {
            store.make_durable(at);
        }
        tiered.reported = Some((status, env.now));
        if before != Some(status) {
            shared.to_tier.push_back(ToTier::Status {
                session: history.session,
                shard: self.id,
                status: Box::new(status),
            });
        }
        Some(())
    }
}

/// The pass that the shard's history needs now. The shard's records are committed and durable up to `safe`.
fn compaction(
    id: ShardId,
    route: &TierRoute,
    (at, store): (LogAt, &Store),
    records_end: Offset,
    safe: Offset,
    env: &Env,
) -> Option<Compaction> {
    let (cluster, settings) = (&env.routes.cluster, store.settings());
    let is_allowed =
        cluster.history_compaction && route.tier.moving.is_none() && settings.compact_bytes_per_sec > 0;
    let rules = cluster.compaction(id.stream, settings.compact_keys_max).filter(|_| is_allowed)?;
    let Summary { start, end, records, bytes, newest_ms, cleaned, .. } =
        store.history(at)?.summary.filter(|summary| !summary.doubted)?;
    let history = compact::History { start: start?, end, records, bytes, newest_ms, cleaned };
    Some(Compaction {
        plan: history.due(store.log(at)?.cleaned().end().min(safe), rules, &env.timeline, env.steady_ms)?,
        bytes_per_sec: settings.compact_bytes_per_sec,
        has_local_records: records_end > end,
        merges: route.tier.retention.effective(Retention::default()).max_age_seconds.is_none(),
    })
}

/// Only uploaded records can expire, so a short age limit shortens the wait.
fn upload_delay(route: &TierRoute, store: &Store) -> Duration {
    let age = route.tier.retention.max_age_seconds.map_or(Duration::MAX, Duration::from_secs);
    store.settings().offload_after.min(age / 4)
}

impl Hosts {
    /// The next message for the tier thread.
    #[inline]
    pub fn poll_tier(&mut self) -> Option<ToTier> {
        let shared = &mut self.shared;
        shared.to_tier.pop_front().or_else(|| shared.store.as_mut()?.poll_remote_read().map(ToTier::Read))
    }

    /// Takes a message from the tier thread.
    pub fn handle_tier(&mut self, message: FromTier, env: &Env) {
        match message {
            FromTier::Summary { session, shard, summary, holes } => {
                if let Some(at) = self.take_summary(shard, session, summary, holes) {
                    self.log_changed(
                        at,
                        Change::Start(self.store().map_or(Offset(0), |store| store.local_start(at))),
                        env,
                    );
                    self.tend_tier(shard, env);
                }
            }
            FromTier::Page { token, page } => {
                if let Some(reader) = self.store_mut().and_then(|store| store.take_remote_read(token)) {
                    self.deliver_page(reader, page.as_deref(), env);
                }
            }
            FromTier::State { token, snapshot } => {
                if let Some(reader) = self.store_mut().and_then(|store| store.take_remote_read(token)) {
                    self.deliver_snapshot(reader, snapshot.as_ref(), env);
                }
            }
            FromTier::Read { token, shard, offsets } => {
                if self.read_for_tier(token, shard, offsets).is_none() {
                    self.shared.to_tier.push_back(ToTier::Page { token, page: None });
                }
            }
        }
    }

    pub(super) fn sweep_tiers(&mut self, env: &Env) {
        let tiered = self.all.values().filter(|host| host.tiered.is_some());
        for id in tiered.map(|host| host.id).collect::<Vec<_>>() {
            self.tend_tier(id, env);
        }
    }

    fn tend_tier(&mut self, id: ShardId, env: &Env) {
        let Some((host, route)) = self.all.get_mut(&id).zip(env.routes.cluster.tiers.get(&id.stream)) else {
            return;
        };
        let protocol = host.replica.and_then(|slot| self.replicas.all[slot].protocol.as_ref());
        host.follow_manifest(protocol, &mut self.shared, env);
        host.report(route, protocol, &mut self.shared, env);
    }

    fn take_summary(
        &mut self,
        id: ShardId,
        session: u64,
        summary: Option<Summary>,
        holes: Holes,
    ) -> Option<LogAt> {
        let (host, store) = (self.all.get_mut(&id)?, self.shared.store.as_mut()?);
        let at =
            host.stream()?.log().filter(|at| store.history(*at).is_some_and(|own| own.session == session))?;
        host.tiered.as_mut()?.loading.take_if(|loading| summary.is_some() || loading.until != Until::Loaded);
        store.set_summary(at, summary?, holes);
        Some(at)
    }

    /// What a read for the tier thread has returned.
    pub(super) fn page_for_tier(&mut self, id: ShardId, read: Result<&[Batch], &PageLoss>) -> ShardPage {
        if let Err(&PageLoss::Damaged { from, next }) = read
            && let Some(segment) = self.segment_at(id, from)
        {
            return ShardPage::Damaged { offsets: from..next, segment };
        }
        ShardPage::Batches(read.map(<[Batch]>::to_vec).map_err(|loss| *loss))
    }

    fn segment_at(&mut self, id: ShardId, offset: Offset) -> Option<DiskPath> {
        let at = self.all.get_mut(&id)?.stream()?.log()?;
        let log = self.store()?.log(at).filter(|log| log.start() <= offset)?;
        let sealed = log.sealed().map(|sealed| (sealed.base, sealed.seq));
        let segments = sealed.chain(log.open().map(|open| (open.base, open.seq)));
        let (_, seq) = segments.rev().find(|(base, _)| *base <= offset)?;
        Some(names::segment(VolumeId(at.volume), log.key(), seq))
    }

    fn read_for_tier(&mut self, token: u64, id: ShardId, offsets: Range<Offset>) -> Option<()> {
        let (host, store) = (self.all.get_mut(&id)?, self.shared.store.as_mut()?);
        let protocol = host.replica.and_then(|slot| self.replicas.all[slot].protocol.as_ref());
        let records = host.stream()?;
        let (at, skipped) = (records.log()?, records.after_gap(offsets.start));
        let end = protocol.map_or(committed_in(store.log(at)?), |own| committed_by(own, 0)).end;
        if offsets.is_empty() {
            let unknown = host.tiered.as_ref().is_some_and(|own| own.blank || own.loading.is_some());
            let page = (!unknown).then(|| ShardPage::Offsets(store.start(at)..end));
            self.shared.to_tier.push_back(ToTier::Page { token, page });
        } else if offsets.end <= end.max(skipped.unwrap_or_default()) {
            let page =
                PageFor { shard: id, reader: PageReader::Tier { token }, from: offsets.start, life: 0 };
            store.read(at, page, offsets.end, PAGE_BYTES);
        } else {
            return None;
        }
        Some(())
    }
}
