//! What the jobs and budgets of a core learn from its replicas, and what the jobs report. Scope: part of [`Replicas`].
//! Invariants: a view reads the protocol itself, and only a replica that runs has one.

use felix_control::{Readiness, Traffic};
use felix_logstore::id::ShardKey;
use felix_replica::LOGS;
use felix_wire::id::Offset;

use super::{LocalReplica, ReplicaLog, Replicas};
use crate::admin_messages::StreamRoute;
use crate::cluster::Phase;
use crate::id::{LogRole, ShardId};
use crate::logs::commit::committed_by;
use crate::logs::{LogAt, LogView, Logs, ReplicaView};
use crate::projection::dedup::IdWindow;
use crate::shard::keyed::Savable;

/// A replica that is not serving, as a measurement sees it.
pub(crate) struct Follower<'a> {
    pub id: ShardId,
    pub stream: &'a StreamRoute,
    pub logs: [ShardKey; LOGS],
    /// What it has appended since the last measurement.
    pub work: Traffic,
    pub log_bytes: u64,
    pub readiness: Readiness,
}

impl Replicas {
    /// Ends a measurement, and returns the followers.
    pub(crate) fn measure(&mut self) -> impl Iterator<Item = Follower<'_>> {
        self.all.iter_mut().filter_map(|(_, replica)| {
            let (work, replica) = (std::mem::take(&mut replica.tracked.work), &**replica);
            (!replica.serving).then(|| Follower {
                id: replica.id,
                stream: &replica.stream,
                logs: replica.route.logs,
                work,
                log_bytes: replica.tracked.log_bytes,
                readiness: replica.readiness(),
            })
        })
    }

    /// The first log of each replica, and its stream.
    pub(crate) fn first_logs(&self) -> impl Iterator<Item = (ShardKey, &StreamRoute)> {
        self.all.iter().map(|(_, replica)| (replica.route.logs[0], &*replica.stream))
    }

    /// The deduplication ids of the followers, without those that their group logs have too.
    pub(crate) fn id_windows(&mut self) -> impl Iterator<Item = (&StreamRoute, &mut IdWindow)> {
        self.all.iter_mut().flat_map(|(_, replica)| {
            let LocalReplica { stream, standbys, .. } = &mut **replica;
            if let [Some(producers), Some(groups), ..] = standbys {
                producers.forget_saved_ids(groups);
            }
            let stream = &**stream;
            standbys.iter_mut().flatten().filter_map(move |standby| Some((stream, standby.ids()?)))
        })
    }

    /// Whether a replica has this log open.
    pub(crate) fn has_log(&self, at: LogAt) -> bool {
        self.by_log.contains_key(&at)
    }

    /// Whether the log has copies on other brokers.
    pub(crate) fn has_other_members(&self, at: LogAt) -> bool {
        self.owner(at).is_some_and(|replica| replica.route.assignment.members.len() > 1)
    }

    /// The view of a replica's log, unless the replica is opening or has failed, or the log is leaving this core.
    pub(crate) fn view(&self, at: LogAt, logs: &Logs) -> Option<LogView> {
        let ReplicaLog { slot, log: index } = *self.by_log.get(&at)?;
        let (replica, log) = (&self.all[slot], logs.log(at).filter(|_| !logs.is_leaving(at))?);
        let protocol = replica.protocol.as_ref().filter(|_| !replica.failed)?;
        Some(LogView {
            shard: replica.id,
            role: LogRole::of(replica.stream.resource)[index],
            key: log.key(),
            start: protocol.history(index).first().end.max(log.start()),
            committed_end: committed_by(protocol, index).end,
            replica: Some(ReplicaView {
                end: protocol.ends()[index],
                cleaned_everywhere: protocol.cleaned_everywhere(),
                verification: replica.route.verification,
                has_other_members: self.has_other_members(at),
                is_damaged: replica.damaged,
                is_halted: matches!(protocol.phase(), Phase::Halted(_)),
            }),
        })
    }

    /// The keys that a follower has loaded from this log.
    pub(crate) fn savable(&mut self, at: LogAt) -> Option<Savable<'_>> {
        let standbys = self.all[self.by_log.get(&at)?.slot].standbys.iter_mut().flatten();
        standbys.filter(|standby| standby.at() == at).find_map(|standby| standby.savable())
    }

    /// The logs of a replica that the control plane's order to verify them has not covered yet.
    pub(crate) fn unverified_logs(&self, slot: usize) -> Vec<LogAt> {
        let LocalReplica { files, route, tracked, .. } = &*self.all[slot];
        let logs = files.iter().flat_map(|files| files.logs).zip(tracked.verified);
        logs.filter(|(_, verified)| *verified != route.verification).map(|(at, _)| at).collect()
    }

    pub(crate) fn set_verified(&mut self, at: LogAt, order: u64) {
        let Some(&ReplicaLog { slot, log }) = self.by_log.get(&at) else { return };
        let tracked = &mut self.all[slot].tracked;
        // The control plane is waiting, so the report is due at once.
        (tracked.verified[log], tracked.reported) = (order, None);
        self.wake(slot);
    }

    pub(crate) fn set_repairing(&mut self, at: LogAt, is_repairing: bool) {
        let Some(&ReplicaLog { slot, log }) = self.by_log.get(&at) else { return };
        self.all[slot].tracked.repairing[log] = is_repairing;
        self.wake(slot);
    }

    /// Lets the other members know that the log is compacted up to `end`. None may drop tombstones beyond `limit`.
    pub(crate) fn set_cleaned(&mut self, at: LogAt, end: Offset, limit: Offset) {
        if let Some(&ReplicaLog { slot, .. }) = self.by_log.get(&at)
            && let Some(protocol) = &mut self.all[slot].protocol
            && protocol.limit_cleaned(limit) | protocol.set_cleaned(end)
        {
            self.wake(slot);
        }
    }
}
