//! What background work may know about a log, whether or not it is replicated. Scope: values.
//! Invariants: a view is made when it is needed and never stored, so its commit offset is never stale; a replicated log
//! has a view only through its replica.

use felix_logstore::id::ShardKey;
use felix_wire::id::Offset;

use super::commit::committed_in;
use super::{LogAt, Logs};
use crate::id::{LogRole, ShardId};

/// A log that is in use on this core, by a served shard or by a running replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogView {
    pub shard: ShardId,
    pub role: LogRole,
    pub key: ShardKey,
    pub start: Offset,
    pub committed_end: Offset,
    pub replica: Option<ReplicaView>,
}

/// What a replica adds to the view of one of its logs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplicaView {
    /// The end of the log, committed or not.
    pub end: Offset,
    /// How far every member has compacted its first log.
    pub cleaned_everywhere: Offset,
    /// The control plane's order to verify the log, or 0.
    pub verification: u64,
    pub has_other_members: bool,
    /// Only a rebuild can restore its records.
    pub is_damaged: bool,
    pub is_halted: bool,
}

impl Logs {
    /// The view of an unreplicated log, unless it serves no shard or is leaving this core.
    pub(crate) fn view(&self, at: LogAt) -> Option<LogView> {
        let log = self.log(at).filter(|log| !log.is_replicated() && !self.is_leaving(at))?;
        let (shard, role) = self.served_by(at)?;
        let (key, start, committed_end) = (log.key(), log.start(), committed_in(log).end);
        Some(LogView { shard, role, key, start, committed_end, replica: None })
    }

    /// The open logs of a volume.
    pub(crate) fn on_volume(&self, volume: u16) -> impl Iterator<Item = LogAt> {
        let logs = self.engines.get(usize::from(volume)).into_iter().flat_map(|engine| engine.logs());
        logs.map(move |(log, _)| LogAt { volume, log })
    }

    pub(crate) fn volumes(&self) -> std::ops::Range<u16> {
        0..self.engines.len() as u16
    }
}
