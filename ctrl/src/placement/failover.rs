//! Connects the supervisor to the store: feeds it the committed rows, and writes its decisions.
//! Invariants: the supervisor has seen every row that a broker can have seen; a promotion never waits for a placement pass.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use felix_control::{Assignment, AssignmentChange, Cache, DEFAULT_STORE, ShardRef, Stream};

use crate::blocking;
use crate::catalog::cluster_settings::Resolved;
use crate::catalog::events;
use crate::catalog::feed::{self, Feed};
use crate::catalog::recovery::Hold;
use crate::catalog::redundancy::Redundancy;
use crate::clock;
use crate::placement::assignment::{self, ApplyError, PLACEMENTS_PER_WRITE_MAX, PlacementToken};
use crate::placement::supervisor::{Cause, Decision, Growing, Observations, Policy, Supervisor};
use crate::process::metrics::ReasonLabel;
use crate::process::plane::ControlPlane;
use crate::store::ledger::{Counter, Ledger, Tx, WriteError};
use crate::store::{StoreError, row};

/// The resolution of the supervisor's timeouts. Reports and node changes wake it at once.
const TICK: Duration = Duration::from_millis(250);
/// Planning visits every shard, so it waits at least this long between runs, and takes at most a tenth of the time.
const PLAN_PAUSE_MIN: Duration = Duration::from_millis(100);

/// A supervisor, and how much of the store it has seen.
pub(crate) struct Tracker {
    supervisor: Supervisor,
    nodes_version: Option<u64>,
    /// The positions of the stream and cache feeds, and the revision of the cluster's stores.
    specs_version: Option<[u64; 3]>,
    next_seq: Option<u64>,
    /// The previous instance's observations, until the supervisor has the rows that they refer to.
    inherited: Option<Observations>,
}

impl Tracker {
    pub(crate) fn new(policy: Policy, inherited: Observations, now: Duration) -> Tracker {
        let mut supervisor = Supervisor::default();
        (supervisor.policy, supervisor.started_at) = (policy, now);
        Tracker {
            supervisor,
            nodes_version: None,
            specs_version: None,
            next_seq: None,
            inherited: Some(inherited),
        }
    }

    pub(crate) fn catch_up(
        &mut self,
        ledger: &Ledger,
        cluster: &Resolved,
        now: Duration,
    ) -> Result<&mut Supervisor, StoreError> {
        self.load_nodes(ledger, now)?;
        let policy = &mut self.supervisor.policy;
        if policy.bridges != cluster.bridges {
            policy.bridges = cluster.bridges.clone();
        }
        policy.paused = ledger.get(row::placement_paused())?.unwrap_or(false);
        policy.limits = ledger.get(row::copy_limits())?.unwrap_or_default();
        policy.unconfirmed = ledger.view(Hold::read)?.is_some_and(|hold| !hold.is_drill());
        policy.balanced_by_load = ledger.get(row::balanced_by_load())?.unwrap_or(false);
        self.load_specs(ledger, cluster, now)?;
        let seen = self.next_seq;
        if !self.apply_changes(ledger, now)? {
            let snapshot = feed::snapshot::<Assignment>(ledger, Feed::Assignments)?;
            let mut deleted: BTreeSet<ShardRef> = self.supervisor.rows().map(Assignment::shard_ref).collect();
            for row in snapshot.items {
                deleted.remove(&row.shard_ref());
                self.supervisor.set_row(row, now);
            }
            deleted.into_iter().for_each(|shard| self.supervisor.remove_row(shard));
            self.next_seq = Some(snapshot.next_seq);
        }
        if self.next_seq != seen {
            // The new rows may refer to a node, stream or cache that was written after the reads above.
            self.load_nodes(ledger, now)?;
            self.load_specs(ledger, cluster, now)?;
        }
        if let Some(inherited) = self.inherited.take() {
            self.supervisor.recall(inherited);
        }
        Ok(&mut self.supervisor)
    }

    fn load_nodes(&mut self, ledger: &Ledger, now: Duration) -> Result<(), StoreError> {
        let nodes_version = ledger.settled_nodes_version();
        if nodes_version.is_none() || self.nodes_version != nodes_version {
            self.supervisor.set_nodes(ledger.list(&row::nodes())?, now);
            self.nodes_version = nodes_version;
        }
        Ok(())
    }

    fn load_specs(&mut self, ledger: &Ledger, cluster: &Resolved, now: Duration) -> Result<(), StoreError> {
        let (streams, caches) = (ledger.next_seq(Feed::Streams)?, ledger.next_seq(Feed::Caches)?);
        let version = Some([streams, caches, cluster.values.stores_revision]);
        if self.specs_version == version {
            return Ok(());
        }
        let caches = ledger.list::<Cache>(&row::caches())?;
        let mut specs: BTreeMap<_, _> =
            caches.iter().map(|cache| (cache.incarnation, Redundancy::from(cache).spec())).collect();
        let before = std::mem::take(&mut self.supervisor.growing);
        let (mut tiered, has_default) = (BTreeMap::new(), cluster.stores.contains_key(DEFAULT_STORE));
        for stream in ledger.list::<Stream>(&row::streams())? {
            let chosen = stream.tier.as_ref().filter(|tier| !tier.stopped).map(|tier| tier.store.as_str());
            let store = chosen
                .or((has_default && crate::brokers::tiers::takes_default_tier(&stream))
                    .then_some(DEFAULT_STORE));
            tiered.extend(store.map(|store| (stream.incarnation, store.to_owned())));
            let mut spec = Redundancy::from(&stream).spec();
            spec.has_log =
                spec.has_log || ledger.get(row::once_durable(stream.incarnation))?.unwrap_or(false);
            specs.insert(stream.incarnation, spec);
            if stream.growing().is_some() {
                let same = before.get(&stream.incarnation).filter(|old| old.stream.shards == stream.shards);
                let since = same.map_or(now, |old| old.since);
                self.supervisor.growing.insert(stream.incarnation, Growing { stream, since });
            }
        }
        self.supervisor.set_tiered(tiered);
        (self.supervisor.specs, self.specs_version) = (specs, version);
        Ok(())
    }

    /// Returns false if the feed does not reach back far enough.
    fn apply_changes(&mut self, ledger: &Ledger, now: Duration) -> Result<bool, StoreError> {
        let Some(since) = self.next_seq else { return Ok(false) };
        let changes = feed::changes::<AssignmentChange>(ledger, Feed::Assignments, since, usize::MAX)?;
        if changes.items.first().map_or(changes.next_seq, |first| first.seq) != since {
            return Ok(false);
        }
        for AssignmentChange { assignment, incarnation, key, .. } in changes.items {
            match assignment {
                Some(row) => self.supervisor.set_row(row, now),
                None => self.supervisor.remove_row(ShardRef { incarnation, index: key.shard }),
            }
        }
        self.next_seq = Some(changes.next_seq);
        Ok(true)
    }
}

/// Appoints leaders and runs moves until the process drains or another one takes over.
pub(crate) async fn run(plane: &Arc<ControlPlane>, token: PlacementToken) {
    let (mut drain, mut nodes) = (plane.drain_signal(), plane.ledger.watch_nodes());
    let mut next_plan = Duration::ZERO;
    loop {
        tokio::select! {
            _ = tokio::time::timeout(TICK, plane.reported.notified()) => {}
            _ = nodes.changed() => {}
            _ = drain.wait_for(|draining| *draining) => return,
        }
        match pass(plane, token, &mut next_plan).await {
            Ok(()) | Err(ApplyError::Write(WriteError::Busy)) => {}
            Err(ApplyError::Fenced) => return,
            Err(ApplyError::Write(WriteError::Store(error))) => plane.note_store_failure(&error),
        }
    }
}

/// What the decisions of one event have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Transfer {
    cause: Cause,
    from: String,
    to: String,
}

async fn pass(
    plane: &Arc<ControlPlane>,
    token: PlacementToken,
    next_plan: &mut Duration,
) -> Result<(), ApplyError> {
    let decisions = decide(plane, Supervisor::decide).await?;
    let began = clock::since_boot();
    if write(plane, token, decisions).await? > 0 {
        // The next step of a move may need no further report.
        plane.reported.notify_one();
    } else if began >= *next_plan {
        let moves = decide(plane, |supervisor, now| supervisor.start_moves(now)).await?;
        *next_plan = began + PLAN_PAUSE_MIN.max(clock::since_boot().saturating_sub(began) * 10);
        write(plane, token, moves).await?;
    }
    Ok(())
}

/// Deciding visits every shard, so it must not run on the thread that serves requests.
async fn decide(
    plane: &Arc<ControlPlane>,
    how: fn(&mut Supervisor, Duration) -> Vec<Decision>,
) -> Result<Vec<Decision>, StoreError> {
    let plane = Arc::clone(plane);
    blocking::run(move || plane.supervise(how)).await
}

/// Writes the decisions whose rows have not changed, and returns how many.
async fn write(
    plane: &ControlPlane,
    token: PlacementToken,
    decisions: Vec<Decision>,
) -> Result<usize, ApplyError> {
    let (began, mut count) = (clock::since_boot(), 0);
    for decisions in decisions.chunks(PLACEMENTS_PER_WRITE_MAX) {
        let decisions = decisions.to_vec();
        let written = plane.ledger.write(move |tx| apply(tx, Some(token), &decisions)).await?;
        announce(plane, &written, began)?;
        count += written.len();
    }
    Ok(count)
}

/// Logs and counts written decisions. `began` is when they were made.
pub(crate) fn announce(
    plane: &ControlPlane,
    written: &[Decision],
    began: Duration,
) -> Result<(), StoreError> {
    let took_ms = clock::since_boot().saturating_sub(began).as_millis();
    for (Transfer { cause, from, to }, shards) in group(written) {
        let reason = cause.as_str();
        if cause.starts_term() {
            tracing::info!(shards, from, to, reason, took_ms, "started new terms");
            plane.metrics.shard_terms.get_or_create(&ReasonLabel { reason }).inc_by(shards);
        } else if cause != Cause::Progress {
            tracing::info!(shards, from, to, reason, "changed shard members");
            plane.metrics.shard_moves.get_or_create(&ReasonLabel { reason }).inc_by(shards);
        }
    }
    if written.iter().any(|decision| decision.cause == Cause::Aborted) {
        plane.supervise(|supervisor, now| {
            written.iter().for_each(|decision| supervisor.written(decision, now))
        })?;
    }
    Ok(())
}

fn group(decisions: &[Decision]) -> BTreeMap<Transfer, u64> {
    let mut counts = BTreeMap::new();
    for Decision { cause, from, to, .. } in decisions {
        *counts.entry(Transfer { cause: *cause, from: from.clone(), to: to.clone() }).or_default() += 1;
    }
    counts
}

/// The part of an assignment row that shows whether it has changed.
#[derive(serde::Deserialize)]
struct Stored {
    generation: u64,
}

/// Writes the decisions whose rows have not changed, and returns them. An operator's order needs no `token`.
pub(crate) fn apply(
    tx: &mut Tx<'_>,
    token: Option<PlacementToken>,
    decisions: &[Decision],
) -> Result<Vec<Decision>, ApplyError> {
    token.map_or(Ok(()), |token| token.check(tx))?;
    let (floor, now_ms) = (tx.counter(Counter::GenerationFloor)?, clock::wall_millis());
    let mut written = Vec::new();
    for decision in decisions {
        written.extend(put(tx, decision, floor, now_ms)?.then(|| decision.clone()));
    }
    for (Transfer { cause, from, to }, shards) in group(&written) {
        if let Some((kind, mut message)) = cause.event(&to, shards) {
            let matches = |decision: &&Decision| {
                shards == 1 && (decision.cause, &decision.from, &decision.to) == (cause, &from, &to)
            };
            message.extend(written.iter().find(matches).map(|only| format!(" ({})", only.row.key)));
            events::record(tx, now_ms, kind, if from.is_empty() { &to } else { &from }, message)?;
        }
    }
    Ok(written)
}

/// Writes a decision without an event. Returns false if its row has changed.
pub(crate) fn put(tx: &mut Tx<'_>, decision: &Decision, floor: u64, now_ms: u64) -> Result<bool, StoreError> {
    let mut row = decision.row.clone();
    let stored: Option<Stored> = tx.get(&row::assignment(&row.key))?;
    if stored.is_none_or(|stored| stored.generation != row.generation) {
        return Ok(false);
    }
    row.move_started_at_millis = row.move_reason.map(|_| row.move_started_at_millis.unwrap_or(now_ms));
    assignment::write(tx, row, floor).map(|()| true)
}
