//! How Raft state is stored. The encoding is ours, so that upgrading openraft cannot change it.
//! A line is 16 hex digits of the SHA-256 of its JSON, a space, and that JSON.
//!
//! The file `log` has a `header` with the format (1) and member id, then one record a line: `vote`, `blank`, `commit`,
//! `members`, `truncated` or `purged`. The file `snapshot` has the last entry and the members, then every row in the backup
//! format, which has its own checksum. A member takes a snapshot after 10,000 entries or 32 MiB.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use felix_control::Instance;
use openraft::{CommittedLeaderId, EntryPayload, LogId, Membership, StoredMembership, Vote};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Entry;
use crate::access::vault::fingerprint;

/// The version of this encoding.
pub(crate) const FORMAT: u32 = 1;

/// A line of the file `log`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Record {
    /// The first line.
    Header {
        format: u32,
        member: u64,
    },
    Vote {
        term: u64,
        member: u64,
        committed: bool,
    },
    /// Entries up to here are in the snapshot.
    Purged(Position),
    /// Entries from this index on are void.
    Truncated(u64),
    Blank(Position),
    /// A line of the journal's encoding.
    Commit(Position, Arc<str>),
    Members(Position, Members),
}

/// The first line of the file `snapshot`. A dump of the rows follows it.
#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    pub last: Option<Position>,
    pub members_at: Option<Position>,
    pub members: Members,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Position {
    term: u64,
    leader: u64,
    index: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Members {
    /// Two sets during a change.
    voters: Vec<BTreeSet<u64>>,
    instances: BTreeMap<u64, Instance>,
}

pub(crate) fn encode(line: &impl Serialize) -> Vec<u8> {
    let json = serde_json::to_vec(line).expect("records have string or integer keys");
    [&fingerprint(&json).as_bytes()[..16], b" ", &json, b"\n"].concat()
}

/// Returns `None` unless the line is complete and intact.
pub(crate) fn decode<T: DeserializeOwned>(line: &[u8]) -> Option<T> {
    let (checksum, json) = line.strip_suffix(b"\n")?.split_at_checked(17)?;
    serde_json::from_slice(json).ok().filter(|_| fingerprint(json).as_bytes()[..16] == checksum[..16])
}

impl Record {
    pub(crate) fn into_entry(self) -> Option<Entry> {
        let (at, payload) = match self {
            Record::Blank(at) => (at, EntryPayload::Blank),
            Record::Commit(at, line) => (at, EntryPayload::Normal(line)),
            Record::Members(at, members) => (at, EntryPayload::Membership(members.into())),
            _ => return None,
        };
        Some(Entry { log_id: at.into(), payload })
    }
}

impl From<&Entry> for Record {
    fn from(Entry { log_id, payload }: &Entry) -> Record {
        match payload {
            EntryPayload::Blank => Record::Blank((*log_id).into()),
            EntryPayload::Normal(line) => Record::Commit((*log_id).into(), Arc::clone(line)),
            EntryPayload::Membership(members) => Record::Members((*log_id).into(), members.into()),
        }
    }
}

impl From<&Vote<u64>> for Record {
    fn from(vote: &Vote<u64>) -> Record {
        Record::Vote { term: vote.leader_id.term, member: vote.leader_id.node_id, committed: vote.committed }
    }
}

impl From<LogId<u64>> for Position {
    fn from(id: LogId<u64>) -> Position {
        Position { term: id.leader_id.term, leader: id.leader_id.node_id, index: id.index }
    }
}

impl From<Position> for LogId<u64> {
    fn from(at: Position) -> LogId<u64> {
        LogId::new(CommittedLeaderId::new(at.term, at.leader), at.index)
    }
}

impl From<&Membership<u64, Instance>> for Members {
    fn from(members: &Membership<u64, Instance>) -> Members {
        let instances = members.nodes().map(|(id, instance)| (*id, instance.clone())).collect();
        Members { voters: members.get_joint_config().clone(), instances }
    }
}

impl From<Members> for Membership<u64, Instance> {
    fn from(members: Members) -> Membership<u64, Instance> {
        Membership::new(members.voters, members.instances)
    }
}

impl From<&super::SnapshotMeta> for SnapshotHeader {
    fn from(meta: &super::SnapshotMeta) -> SnapshotHeader {
        let members = &meta.last_membership;
        SnapshotHeader {
            last: meta.last_log_id.map(Into::into),
            members_at: members.log_id().map(Into::into),
            members: members.membership().into(),
        }
    }
}

impl From<SnapshotHeader> for super::SnapshotMeta {
    fn from(header: SnapshotHeader) -> super::SnapshotMeta {
        let last_membership = StoredMembership::new(header.members_at.map(Into::into), header.members.into());
        super::state::meta(header.last.map(Into::into), last_membership)
    }
}
