//! Connects the supervisor to the store: feeds it the committed rows, and writes its decisions.
//! Invariants: the supervisor has seen every row that a broker can have seen; a promotion never waits for a placement pass.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_wire::control::{Assignment, AssignmentChange, ShardRef};

use crate::assignment::{self, ApplyError, PlacementToken, SEATS_PER_WRITE_MAX};
use crate::feed::{self, Feed};
use crate::ledger::{Counter, Ledger, Tx, WriteError};
use crate::metrics::ReasonLabel;
use crate::plane::Plane;
use crate::store::StoreError;
use crate::supervisor::{Cause, Decision, Supervisor};
use crate::{clock, events, row};

/// The resolution of the supervisor's timeouts. Reports and node changes wake it at once.
const TICK: Duration = Duration::from_millis(250);

/// A supervisor, and how much of the store it has seen.
#[derive(Default)]
pub(crate) struct Tracker {
    supervisor: Supervisor,
    nodes_version: Option<u64>,
    next_seq: Option<u64>,
}

impl Tracker {
    pub(crate) fn catch_up(&mut self, ledger: &Ledger, now: Duration) -> Result<&mut Supervisor, StoreError> {
        let nodes_version = Some(*ledger.watch_nodes().borrow());
        if self.nodes_version != nodes_version {
            self.supervisor.set_nodes(ledger.list(&row::nodes())?);
            self.nodes_version = nodes_version;
        }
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
        Ok(&mut self.supervisor)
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

/// Appoints leaders until the process drains or another one takes over.
pub(crate) async fn run(plane: &Plane, token: PlacementToken) {
    let (mut drain, mut nodes) = (plane.drain_signal(), plane.ledger.watch_nodes());
    loop {
        tokio::select! {
            _ = tokio::time::timeout(TICK, plane.reported.notified()) => {}
            _ = nodes.changed() => {}
            _ = drain.wait_for(|draining| *draining) => return,
        }
        match pass(plane, token).await {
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

async fn pass(plane: &Plane, token: PlacementToken) -> Result<(), ApplyError> {
    let began = clock::since_boot();
    for decisions in plane.supervise(Supervisor::decide)?.chunks(SEATS_PER_WRITE_MAX) {
        let decisions = decisions.to_vec();
        let written = plane.ledger.write(move |tx| apply(tx, token, &decisions)).await?;
        let took_ms = clock::since_boot().saturating_sub(began).as_millis();
        for (Transfer { cause, from, to }, shards) in written {
            let reason = cause.as_str();
            tracing::info!(shards, from, to, reason, took_ms, "started new terms");
            plane.metrics.shard_terms.get_or_create(&ReasonLabel { reason }).inc_by(shards);
        }
    }
    Ok(())
}

/// The part of an assignment row that shows whether it has changed.
#[derive(serde::Deserialize)]
struct Stored {
    generation: u64,
}

/// Writes the decisions whose rows have not changed, and counts them.
fn apply(
    tx: &mut Tx<'_>,
    token: PlacementToken,
    decisions: &[Decision],
) -> Result<BTreeMap<Transfer, u64>, ApplyError> {
    token.check(tx)?;
    let floor = tx.counter(Counter::GenerationFloor)?;
    let mut written = BTreeMap::new();
    for Decision { row, previous_leader, cause } in decisions {
        let stored: Option<Stored> = tx.get(&row::assignment(&row.key))?;
        if stored.is_some_and(|stored| stored.generation == row.generation) {
            assignment::write(tx, row.clone(), floor)?;
            let transfer = Transfer { cause: *cause, from: previous_leader.clone(), to: row.leader.clone() };
            *written.entry(transfer).or_default() += 1;
        }
    }
    for (Transfer { cause, from, to }, shards) in &written {
        if !matches!(cause, Cause::Created | Cause::VoterJoined | Cause::Frozen) {
            let message = format!("{}: {to} now leads {shards} of its shards", cause.as_str());
            events::record(tx, clock::wall_millis(), "leader_changed", from, message)?;
        }
    }
    Ok(written)
}
