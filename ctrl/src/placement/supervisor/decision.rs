//! A change to an assignment row, and the event that reports it. Scope: values.

use felix_control::{Assignment, MoveReason};

/// A row to write, if the stored row still has `row.generation`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// `assignment::advance` gives it its new generation, and a new term if its term is 0.
    pub row: Assignment,
    pub cause: Cause,
    /// The brokers that lose and gain something. Either may be empty.
    pub from: String,
    pub to: String,
}

/// Why a row changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The members have created their replicas.
    Created,
    Unreachable,
    Restarted,
    Expired,
    Deregistered,
    Shutdown,
    Resigned,
    ReplicaFailed,
    /// The leader cannot write, and could not hand over.
    DiskFault,
    Stalled,
    HandedOver,
    /// One of two voters is lost, so the other goes on alone.
    SoleSurvivor,
    /// An operator promoted a replica without a majority.
    Forced,
    /// Brokers know more of the shard's history than the catalog does.
    Frozen,
    VotersRecovered,
    Started(MoveReason),
    Damaged,
    /// A step that is of no interest to operators.
    Progress,
    VotersChanged,
    Aborted,
    Abandoned,
    /// A replica holds committed records that its leader lacks.
    Conflict,
    /// An operator gave such replicas up.
    Discarded,
}

impl Cause {
    /// The spelling in metrics and events.
    pub fn as_str(self) -> &'static str {
        match self {
            Cause::Created => "created",
            Cause::Unreachable => "unreachable",
            Cause::Restarted => "restarted",
            Cause::Expired => "expired",
            Cause::Deregistered => "deregistered",
            Cause::Shutdown => "shutdown",
            Cause::Resigned => "resigned",
            Cause::ReplicaFailed => "replica_failed",
            Cause::DiskFault => "disk_fault",
            Cause::Stalled => "stalled",
            Cause::HandedOver => "handover",
            Cause::SoleSurvivor => "sole_survivor",
            Cause::Forced => "forced",
            Cause::Frozen => "frozen",
            Cause::VotersRecovered => "voters_recovered",
            Cause::Started(reason) => reason.as_str(),
            Cause::Damaged => "damaged",
            Cause::Progress => "progress",
            Cause::VotersChanged => "voters_changed",
            Cause::Aborted => "aborted",
            Cause::Abandoned => "abandoned",
            Cause::Conflict => "conflict",
            Cause::Discarded => "discarded",
        }
    }

    /// Whether it appoints a leader.
    pub(crate) fn starts_term(self) -> bool {
        self <= Cause::Forced || self == Cause::VotersRecovered
    }

    /// The kind and message of the event for this many shards, if the cause has an event.
    pub(crate) fn event(self, to: &str, shards: u64) -> Option<(&'static str, String)> {
        let why = self.as_str();
        Some(match self {
            Cause::Created | Cause::Progress => return None,
            Cause::Frozen => {
                ("shards_frozen", format!("the catalog has outdated voters for {shards} of its shards"))
            }
            Cause::VotersRecovered => ("voters_recovered", format!("{to} leads {shards} shard(s) again")),
            Cause::Started(_) if to.is_empty() => {
                ("move_started", format!("{why}: removing {shards} of its replicas"))
            }
            Cause::Started(_) => ("move_started", format!("{why}: {shards} shard(s) to {to}")),
            Cause::Damaged => ("rebuild_started", format!("rebuilding {shards} damaged replica(s)")),
            Cause::VotersChanged if to.is_empty() => (why, format!("no longer votes in {shards} shard(s)")),
            Cause::VotersChanged => (why, format!("{to} caught up and now votes in {shards} shard(s)")),
            Cause::Aborted => ("move_aborted", format!("{shards} shard(s) no longer move to {to}")),
            Cause::Abandoned => {
                ("shard_abandoned", format!("{shards} of its shards restarted empty on {to}"))
            }
            Cause::Conflict => {
                ("replica_conflict", format!("holds acknowledged records that {shards} shard(s) have lost"))
            }
            Cause::Discarded => {
                ("conflict_discarded", format!("an operator discarded {shards} conflicting replica(s)"))
            }
            _ => ("leader_changed", format!("{why}: {to} now leads {shards} of its shards")),
        })
    }
}
