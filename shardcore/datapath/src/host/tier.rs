//! Connects the tiered shards of a core to the tier thread. Sans-io. Scope: one per tiered shard.
//! Invariants: only records that a majority has committed and this broker has synced are offered for upload; an empty log
//! serves nothing until it has moved past the history in its store, so that no offset gets a second record.
//! Not here: routing reads and bounding retention (`logs::history`), the stores (`tier`).

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use felix_control::Retention;
use felix_logstore::engine::Snapshot;
use felix_logstore::holes::Holes;
use felix_logstore::log::Log;
use felix_logstore::names;
use felix_logstore::record::Batch;
use felix_replica::Replica;
use felix_runtime::clock::Tick;
use felix_runtime::file::{DiskPath, VolumeId};
use felix_wire::id::Offset;

use super::{Host, Machine, Shared};
use crate::cluster::TierRoute;
use crate::env::Env;
use crate::id::ShardId;
use crate::logs::commit::{committed_by, committed_in};
use crate::logs::history::{History, RemoteRead, Summary};
use crate::logs::{LogAt, Logs, PageFor, PageLoss, PageReader};
use crate::projection::compact::{self, HistoryPlan};
use crate::replication::Replicas;
use crate::shard::Shard;
use crate::shard::mail::{Served, ShardInput, Start};
use crate::shard::request::{Request, StreamRequest};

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
    /// The commit state needs no record below this offset.
    pub state_start: Offset,
    /// Kept commit state raises the size limit by this much.
    pub exempt_bytes: u64,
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
    pub(crate) fn holds_back(&self, input: &ShardInput) -> bool {
        let from = match input {
            ShardInput::Request { request: Request::Lease(_), .. } => return false,
            _ if self.blank => return true,
            ShardInput::Subscribe { start: Start::At(from), .. } => *from,
            ShardInput::Request { request: Request::Stream(request), .. } => match &**request {
                StreamRequest::Commit { .. }
                | StreamRequest::PublishIf { .. }
                | StreamRequest::FindIds { .. } => return false,
                StreamRequest::Fetch(fetch) => fetch.from,
                _ => Offset(0),
            },
            ShardInput::Subscribe { start: Start::Earliest, .. } | ShardInput::Request { .. } => Offset(0),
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
        let (Machine::Stream { records, .. }, Some(logs)) = (&self.machine, &mut shared.logs) else {
            return;
        };
        let Some(at) = records.log() else { return };
        let tiered = self.tiered.get_or_insert_with(|| {
            let blank =
                records.records_end() == Offset(0) && (route.is_ready() || route.tier.restore.is_some());
            let replica = env.routes.cluster.replicas.get(&self.id);
            let is_only_copy = replica.is_none_or(|replica| replica.assignment.voters.len() == 1);
            let loading = logs
                .log(at)
                .map(|log| Loading::new(records, log, is_only_copy, route.tier.salvaged, env.now));
            Box::new(Tiered { blank, loading, ..Tiered::default() })
        });
        let is_new = logs.history(at).is_none();
        if is_new {
            logs.open_history(at, tiered.packed.take().unwrap_or_default());
        }
        logs.describe_history(at, route.stream.cleanup.policy.compacts(), route.tier.salvaged);
        if !is_new && tiered.directory == route.id && tiered.read_only == route.tier.read_only {
            return;
        }
        if tiered.directory != route.id || tiered.read_only != route.tier.read_only {
            (tiered.directory, tiered.read_only) = (route.id.clone(), route.tier.read_only);
            logs.reset_history(at, tiered.read_only);
        }
        tiered.reported = None;
        self.report(route, None, shared, env);
    }

    /// Ends the session, but keeps its state for [`Host::follow_tier`] on another core.
    pub(super) fn pack_tier(&mut self, shared: &mut Shared) {
        let at = self.stream().and_then(|shard| shard.log());
        let history = at.zip(shared.logs.as_mut()).and_then(|(at, logs)| logs.close_history(at));
        if let Some((history, tiered)) = history.zip(self.tiered.as_mut()) {
            shared.to_tier.push_back(ToTier::Close { session: history.session });
            tiered.packed = Some(history);
        }
    }

    pub(super) fn close_tier(&mut self, shared: &mut Shared) {
        self.pack_tier(shared);
        self.tiered = None;
    }

    /// Follows the manifest, and reports to the tier thread.
    pub(super) fn tend_tier(&mut self, replicas: &Replicas, shared: &mut Shared, env: &Env) {
        let Some(route) = env.routes.cluster.tiers.get(&self.id.stream) else { return };
        let protocol = self.replica.and_then(|slot| replicas.get(slot).protocol());
        self.follow_manifest(protocol, shared, env);
        self.report(route, protocol, shared, env);
    }

    /// Takes the manifest, or the failure to load it. Returns the log if its history has changed.
    pub(super) fn take_summary(
        &mut self,
        session: u64,
        summary: Option<Summary>,
        holes: Holes,
        logs: &mut Logs,
    ) -> Option<LogAt> {
        let at = self
            .stream()?
            .log()
            .filter(|at| logs.history(*at).is_some_and(|history| history.session == session))?;
        self.tiered.as_mut()?.loading.take_if(|loading| summary.is_some() || loading.until != Until::Loaded);
        logs.set_summary(at, summary?, holes);
        Some(at)
    }

    /// Serves a read of the tier thread. If it cannot start, the reply is `None`.
    pub(super) fn read_for_tier(
        &mut self,
        token: u64,
        offsets: Range<Offset>,
        replicas: &Replicas,
        logs: &mut Logs,
    ) -> Served<Option<ShardPage>> {
        let Machine::Stream { records, .. } = &self.machine else { return Served::Now(None) };
        let Some((at, log)) = records.log().and_then(|at| Some((at, logs.log(at)?))) else {
            return Served::Now(None);
        };
        let protocol = self.replica.and_then(|slot| replicas.get(slot).protocol());
        let end = protocol.map_or(committed_in(log), |protocol| committed_by(protocol, 0)).end;
        if offsets.is_empty() {
            let is_unknown =
                self.tiered.as_ref().is_some_and(|tiered| tiered.blank || tiered.loading.is_some());
            return Served::Now((!is_unknown).then(|| ShardPage::Offsets(logs.start(at)..end)));
        }
        if offsets.end > end.max(records.after_gap(offsets.start).unwrap_or_default()) {
            return Served::Now(None);
        }
        let page =
            PageFor { shard: self.id, reader: PageReader::Tier { token }, from: offsets.start, instance: 0 };
        logs.read(at, page, offsets.end, PAGE_BYTES);
        Served::Later(())
    }

    /// The file that has a record of its stream.
    pub(super) fn segment_at(&mut self, offset: Offset, logs: &Logs) -> Option<DiskPath> {
        let at = self.stream()?.log()?;
        let log = logs.log(at).filter(|log| log.start() <= offset)?;
        let sealed = log.sealed().map(|sealed| (sealed.base, sealed.seq));
        let segments = sealed.chain(log.open().map(|open| (open.base, open.seq)));
        let (_, seq) = segments.rev().find(|(base, _)| *base <= offset)?;
        Some(names::segment(VolumeId(at.volume), log.key(), seq))
    }

    /// Makes the local log follow the manifest: past the history if it is blank, and up to the start in any case.
    fn follow_manifest(&mut self, protocol: Option<&Replica>, shared: &mut Shared, env: &Env) {
        let (Machine::Stream { records, .. }, Some(tiered)) = (&mut self.machine, &mut self.tiered) else {
            return;
        };
        tiered.loading.take_if(|loading| matches!(loading.until, Until::Deadline(at) if at <= env.now));
        let Some((at, logs)) = records.log().zip(shared.logs.as_mut()) else { return };
        let Some(summary) = logs.history(at).and_then(|history| history.summary) else { return };
        let Some(start) = (if tiered.blank { Some(summary.end) } else { summary.start }) else { return };
        if records.end() < start {
            tiered.blank.then(|| shared.stream(records, env, |records, cx| records.skip_to(start, cx)));
            return;
        }
        if tiered.blank && summary.records_end > Offset(0) {
            records.doubt_ids(env.unix_ms);
        }
        if records.removable_end(start, env.now) == start {
            logs.trim_local(at, start);
        }
        records.follow_history(summary, logs.local_start(at));
        tiered.blank &=
            logs.local_start(at).min(protocol.map_or(start, |protocol| protocol.stored_start(0))) < start;
    }

    /// Sends the status if it has changed.
    fn report(&mut self, route: &TierRoute, protocol: Option<&Replica>, shared: &mut Shared, env: &Env) {
        let (Machine::Stream { records, .. }, Some(tiered)) = (&mut self.machine, &mut self.tiered) else {
            return;
        };
        let Some((at, logs)) = records.log().zip(shared.logs.as_mut()) else { return };
        let Some((log, &history)) = logs.log(at).zip(logs.history(at)) else { return };
        let before = match tiered.reported {
            Some((_, sent)) if env.now < sent + REPORT_EVERY || shared.to_tier.len() >= OUTBOX_MAX => return,
            reported => reported.map(|(status, _)| status),
        };
        // The first report of a replicated shard comes without its protocol, and offers nothing.
        let committed = protocol
            .map_or(if self.replicated { Offset(0) } else { committed_in(log).end }, |protocol| {
                committed_by(protocol, 0).end
            });
        let safe = committed.min(log.durable_end());
        let sealed = log.sealed().next_back().map_or(Offset(0), |sealed| sealed.end.offset);
        let Summary { end: uploaded, expired_end, .. } = history.summary.unwrap_or_default();
        tiered.flush_to = tiered.flush_to.max(records.awaited_upload());
        // A compacted stream uploads nothing. Its local records expire after its history, by a trim of the manifest.
        let is_compacted = route.stream.cleanup.policy.compacts();
        let upload_to = if is_compacted { Offset(0) } else { safe.min(sealed.max(tiered.flush_to)) };
        let is_emptied = |summary: &Summary| is_compacted && summary.start >= Some(summary.records_end);
        let expired = history
            .summary
            .filter(is_emptied)
            .and_then(|_| {
                logs.expired_end(at, &env.timeline, shared.retention_ms, safe, records.exempt_bytes())
            })
            .map(|end| records.state_kept_below(end, logs));
        if is_compacted
            || committed <= upload_to.max(uploaded)
            || before.is_some_and(|before| before.upload_to < upload_to)
        {
            tiered.waiting_since = None;
        } else if env.now >= *tiered.waiting_since.get_or_insert(env.now) + upload_delay(route, logs) {
            tiered.flush_to = committed;
        }
        let status = Status {
            local_start: log.start(),
            end: records.end(),
            blank: tiered.blank,
            upload_to,
            trim_to: history.trim_to.max(expired.unwrap_or_default()).min(safe),
            local_bytes: log.disk_bytes(),
            lag_bytes: logs.upload_lag_bytes(at).unwrap_or(0),
            lag_from: uploaded,
            retention_ms: retention_time_ms(route, shared.retention_ms, env),
            state_start: records.state_kept_below(expired_end, logs),
            exempt_bytes: records.exempt_bytes(),
            compaction: compaction(self.id, route, (at, logs), records.records_end().min(safe), safe, env),
        };
        if log.durable_end() < tiered.flush_to.max(history.trim_to) {
            logs.make_durable(at);
        }
        tiered.reported = Some((status, env.now));
        if before != Some(status) {
            shared.to_tier.push_back(ToTier::Status {
                session: history.session,
                shard: self.id,
                status: Box::new(status),
            });
        }
    }
}

/// The pass that the shard's history needs now. The shard's records are committed and durable up to `safe`.
fn compaction(
    id: ShardId,
    route: &TierRoute,
    (at, logs): (LogAt, &Logs),
    records_end: Offset,
    safe: Offset,
    env: &Env,
) -> Option<Compaction> {
    let (cluster, settings) = (&env.routes.cluster, logs.settings());
    let is_allowed = route.tier.moving.is_none() && settings.compact_bytes_per_sec > 0;
    let rules = cluster.compaction(id.stream, settings.compact_keys_max).filter(|_| is_allowed)?;
    let Summary { start, end, records, bytes, newest_ms, cleaned, .. } =
        logs.history(at)?.summary.filter(|summary| !summary.doubted)?;
    let history = compact::History { start: start?, end, records, bytes, newest_ms, cleaned };
    Some(Compaction {
        plan: history.due(logs.log(at)?.cleaned().end().min(safe), rules, &env.timeline, env.steady_ms)?,
        bytes_per_sec: settings.compact_bytes_per_sec,
        has_local_records: records_end > end,
        merges: route.tier.retention.effective(Retention::default()).max_age_seconds.is_none(),
    })
}

/// See [`Status::retention_ms`].
fn retention_time_ms(route: &TierRoute, checked_ms: u64, env: &Env) -> u64 {
    route.tier.retention.max_age_seconds.map_or(0, |seconds| {
        let age_ms = seconds.saturating_mul(1_000);
        env.timeline.cutoff_ms(age_ms, checked_ms).saturating_add(age_ms)
    })
}

/// Only uploaded records can expire, so a short age limit shortens the wait.
fn upload_delay(route: &TierRoute, logs: &Logs) -> Duration {
    let age = route.tier.retention.max_age_seconds.map_or(Duration::MAX, Duration::from_secs);
    logs.settings().offload_after.min(age / 4)
}
