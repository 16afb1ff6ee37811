//! Checks the invariants of replication after every step of every replica in a cluster. Scope: one per cluster.
//! Not here: what clients see (`check`, `history`), and how soon replicas agree (`scenario`).

use std::collections::BTreeMap;
use std::hash::BuildHasher;

use felix_logstore::id::ShardKey;
use felix_logstore::record;
use felix_replica::{Batch, Body, Content, DiskOp, LOGS, Message, Output, ReplicaId, Voter};
use felix_wire::id::{Generation, NodeId, Offset};

use crate::broker::Broker;
use felix_datapath::host::ReplicaStep;
use felix_datapath::projection::hash::HashState;

type Verdict = Result<(), &'static str>;

/// What the replicas have written, voted and committed so far, for checking each new step.
#[derive(Default)]
pub(crate) struct ReplicaCheck {
    shards: BTreeMap<ShardKey, Shard>,
    /// Leaders commit alone, so a failover may lose committed records.
    leased: bool,
}

#[derive(Default)]
struct Shard {
    /// The process that wrote the batches of each term.
    authors: BTreeMap<Generation, u64>,
    /// The id and term of each replica's last vote.
    votes: BTreeMap<Place, (Option<ReplicaId>, Generation)>,
    logs: [Log; LOGS],
}

/// Where a replica's files are.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    node: NodeId,
    id_mask: u64,
    salt: u64,
}

#[derive(Default)]
struct Log {
    /// By term and first offset.
    written: BTreeMap<(Generation, Offset), Written>,
    /// How much each intact replica has acknowledged in each term, by its id.
    acked: BTreeMap<(Generation, Option<u64>), Offset>,
    /// The term of the batch before each commit offset.
    commits: BTreeMap<Offset, Generation>,
    /// The highest offset that was first committed in each term.
    committed_in: BTreeMap<Generation, Offset>,
    /// The start and the commit offset by process and salt.
    bounds: BTreeMap<(u64, u64), [Offset; 2]>,
}

#[derive(Clone, Copy, PartialEq)]
struct Written {
    end: Offset,
    digest: u64,
    previous_term: Generation,
}

/// One step of one replica.
struct Actor<'a> {
    node: &'a NodeId,
    process: u64,
    id_mask: u64,
    leased: bool,
    step: &'a ReplicaStep,
}

impl ReplicaCheck {
    pub(crate) fn new(leased: bool) -> ReplicaCheck {
        ReplicaCheck { leased, ..ReplicaCheck::default() }
    }

    /// # Errors
    /// The invariant that the step violates.
    pub(crate) fn step(&mut self, broker: &Broker, step: &ReplicaStep) -> Result<(), String> {
        let node = &broker.machine.node_id();
        let actor =
            Actor { node, process: broker.process(), id_mask: broker.id_mask, leased: self.leased, step };
        let shard = self.shards.entry(step.shard).or_default();
        let ReplicaStep { stored, histories, outputs, .. } = step;
        shard
            .check_state(&actor)
            .and_then(|()| outputs.iter().try_for_each(|output| shard.check_output(&actor, output)))
            .and_then(|()| shard.check_compaction(&actor))
            .map_err(|why| {
                format!("{node}: {why}: {stored:?}, {histories:?}, {:.2000}", format!("{outputs:?}"))
            })
    }
}

impl Shard {
    fn check_state(&mut self, actor: &Actor<'_>) -> Verdict {
        if let Some((id, voted)) = self.votes.get(&actor.place()) {
            require(actor.id() == *id, "a voter's replica was deleted")?;
            require(actor.term() >= *voted || !actor.is_intact(), "an intact voter forgot its ballot")?;
        }
        for (index, log) in self.logs.iter_mut().enumerate() {
            let now = [actor.step.histories[index].first().end, actor.step.committed[index]];
            let before = log.bounds.insert((actor.process, actor.step.salt), now).unwrap_or_default();
            // A replica that loses its route during a move is closed, and starts again from its stored commit offset.
            let commit_min = if actor.step.is_first { actor.step.stored[index].committed } else { before[1] };
            require(
                now[0] >= before[0] && (now[1] >= before[1].min(commit_min) || actor.leased),
                "a log start or commit offset went back",
            )?;
        }
        Ok(())
    }

    fn check_compaction(&self, actor: &Actor<'_>) -> Verdict {
        let committed = self.logs[0].committed_in.values().max().copied().unwrap_or_default();
        require(actor.step.compacted <= committed, "records were compacted before they were committed")
    }

    fn check_output(&mut self, actor: &Actor<'_>, output: &Output) -> Verdict {
        match output {
            Output::Disk(DiskOp::Append { log, batch }) => self.appended(actor, *log, batch),
            Output::Send { message, .. } => self.sent(actor, message),
            Output::Committed { .. } | Output::Serving if actor.leased => Ok(()),
            Output::Committed { log, end } => self.logs[*log].committed(actor, *log, *end),
            Output::Serving => (0..LOGS).try_for_each(|log| self.logs[log].serving(actor, log)),
            Output::PowerLost => {
                self.logs.iter_mut().for_each(|log| log.commits.clear());
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn appended(&mut self, actor: &Actor<'_>, log: usize, batch: &Batch) -> Verdict {
        let (history, base, end) = (&actor.step.histories[log], batch.offsets.start, batch.offsets.end);
        // The same step may have dropped the batch again.
        if base < history.first().end || end > history.last().end || history.at(end) != batch.position() {
            return Ok(());
        }
        let Some(digest) = digest(batch)? else { return Ok(()) };
        let written = Written { end, digest, previous_term: history.at(base).term };
        match self.logs[log].written.insert((batch.term, base), written) {
            Some(first) => {
                require(first == written, "one term and offset name different batches or prefixes")
            }
            None => require(
                *self.authors.entry(batch.term).or_insert(actor.process) == actor.process,
                "two processes wrote in one term",
            ),
        }
    }

    fn sent(&mut self, actor: &Actor<'_>, Message { session, body }: &Message) -> Verdict {
        if !matches!(body, Body::Vote(_) | Body::Ack(_)) {
            return Ok(());
        }
        let ballot = (session.ballot.term, session.ballot.process);
        require(
            actor.step.stored.iter().all(|stored| (stored.term, stored.process) == ballot),
            "a vote or ack lacks its stored ballot",
        )?;
        self.votes.insert(actor.place(), (actor.id(), session.ballot.term));
        if let Body::Ack(ack) = body
            && ack.intact
        {
            for (log, ack) in self.logs.iter_mut().zip(ack.logs) {
                let acked = log.acked.entry((session.ballot.term, actor.id().map(|id| id.0))).or_default();
                *acked = ack.stored.max(*acked);
            }
        }
        Ok(())
    }
}

impl Log {
    fn committed(&mut self, actor: &Actor<'_>, log: usize, end: Offset) -> Verdict {
        let (term, voters) = (actor.term(), &actor.step.voters);
        if self.committed_in.values().all(|known| *known < end) {
            let holds = |voter: &&Voter| match voter.node == *actor.node {
                true => actor.id() == Some(voter.replica) && actor.is_intact(),
                false => self.acked.get(&(term, Some(voter.replica.0))).is_some_and(|acked| *acked >= end),
            };
            require(
                2 * voters.iter().filter(holds).count() > voters.len(),
                "a commit lacks an intact majority",
            )?;
            self.committed_in.insert(term, end);
        }
        self.require_committed_prefix(actor, log, end)?;
        self.commits.insert(end, actor.step.histories[log].at(end).term);
        Ok(())
    }

    fn serving(&self, actor: &Actor<'_>, log: usize) -> Verdict {
        let committed = actor.step.committed[log];
        require(committed == actor.step.histories[log].last().end, "a leader serves an uncommitted log")?;
        require(
            self.committed_in.range(..=actor.term()).all(|(_, end)| *end <= committed),
            "a leader serves below an earlier commit offset",
        )?;
        self.require_committed_prefix(actor, log, committed)
    }

    /// Logs that share a position are equal up to it, so one comparison covers every earlier commit.
    fn require_committed_prefix(&self, actor: &Actor<'_>, log: usize, end: Offset) -> Verdict {
        let history = &actor.step.histories[log];
        let latest = self.commits.range(..=end).next_back().filter(|(at, _)| **at >= history.first().end);
        require(
            latest.is_none_or(|(at, term)| history.at(*at).term == *term),
            "a committed record was replaced",
        )
    }
}

impl Actor<'_> {
    fn place(&self) -> Place {
        Place { node: self.node.clone(), id_mask: self.id_mask, salt: self.step.salt }
    }

    fn term(&self) -> Generation {
        self.step.stored.iter().map(|stored| stored.term).max().unwrap_or_default()
    }

    fn is_intact(&self) -> bool {
        self.step.stored.iter().all(|stored| stored.intact)
    }

    fn id(&self) -> Option<ReplicaId> {
        self.step.stored[0]
            .id
            .filter(|id| self.step.stored[1].id == Some(*id))
            .map(|id| ReplicaId(id ^ self.id_mask))
    }
}

/// Covers everything that replicas must agree on. Epochs, lineages, checksums and sparse batches are local.
fn digest(batch: &Batch) -> Result<Option<u64>, &'static str> {
    let Content::Records(bytes) = &batch.content else {
        return Ok(Some(u64::from(batch.content == Content::Start)));
    };
    let stored = record::Batch::from_replica(bytes).map_err(|_| "a batch does not decode")?;
    let records: Vec<_> = stored.record_refs().map(|record| (record.timestamp_ms, record.payload)).collect();
    let digest = HashState::default().hash_one((stored.head().kind, stored.head().producer, records));
    Ok(stored.head().kept.is_none().then_some(digest))
}

fn require(holds: bool, violation: &'static str) -> Verdict {
    if holds { Ok(()) } else { Err(violation) }
}
