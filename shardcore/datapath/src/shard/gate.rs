//! A shard's part in keeping each key in its shard, as when the stream gains shards. Scope: part of [`Shard`].
//! Not here: the rules that keep each key in order (`growth`), reporting the boundary (`host::growth`).

use felix_logstore::sidecar::Kind;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::{CoreId, Offset};

use super::log::{ShardLog, Writer};
use super::mail::{Job, QueuePosition};
use super::{Checked, Outputs, Shard, ShardCx, sender_of};
use crate::growth::Gate;
use crate::logs::{Logs, NotWritten};

impl Shard {
    /// Applies to every later write.
    pub(crate) fn set_gate(&mut self, mut gate: Gate) {
        gate.closed &= !planted::is(Defect::NewShardOpensEarly);
        if self.gate != gate {
            (self.gate, self.gated_at) = (gate, self.appended_end());
        }
    }

    /// An offset above every record that was routed by an older shard count, once those are all committed. A log that
    /// has failed may hold more than it knows, until it is recovered.
    pub(crate) fn boundary(&self) -> Option<Offset> {
        let drained = self.ring.end() >= self.gated_at || planted::is(Defect::BoundaryBeforeCommit);
        let failed =
            self.log.as_ref().is_some_and(ShardLog::is_stopped) && !planted::is(Defect::FailedLogBoundary);
        (drained && !failed).then(|| self.records_end())
    }

    /// Whether the log is known to have commit state, which would stay here when an entity moves to a new shard.
    pub(crate) fn has_commits(&self, logs: Option<&Logs>) -> bool {
        let log = self.log().zip(logs).and_then(|(at, logs)| logs.log(at));
        self.has_commits || log.is_some_and(|log| log.has_snapshot(Kind::State))
    }

    /// Refuses a publish in its turn. Without a `refusal`, its sender retries shortly.
    pub(crate) fn turn_away(
        &mut self,
        from: CoreId,
        at: QueuePosition,
        job: Job,
        refusal: Option<NotWritten>,
        out: &mut Outputs,
    ) {
        let Some(why) = refusal.filter(|_| self.is_next(from, at)) else {
            return self.give_back(from, job, out);
        };
        sender_of(&mut self.senders, from).next = Some(at.behind(1));
        Writer::Publish(from, job.token).refuse(&self.instance, why, out);
    }

    #[cold]
    pub(super) fn refuse_outdated(&self, writer: Writer, cx: &mut ShardCx<'_>) -> Checked {
        // An unused log has no start record, so a later leader could still commit an earlier leader's first batch.
        let log = self.stored_log(cx);
        let proven = self.ring.end() > Offset(0) || log.is_none_or(|log| !log.is_replicated());
        writer.refuse(&self.instance, NotWritten::ShardsAdded { proven }, cx.out);
        Checked::Replied
    }
}
