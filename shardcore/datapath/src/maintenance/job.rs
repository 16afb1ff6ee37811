//! What a background job implements, and what it may use. Scope: one [`Commons`] per core.

use std::collections::{BTreeSet, VecDeque};

use felix_runtime::clock::Tick;

use super::leases::{Leases, LogLease, Status};
use super::{Output, Shards};
use crate::env::Env;
use crate::id::ShardId;
use crate::logs::{LogAt, LogView, Logs};

/// A state machine that works on logs in the background. Its `handle_*` methods take the results of what it has started.
pub(super) trait Job {
    /// Starts the steps that are due. It may be called at any time.
    fn poll(&mut self, cx: &mut JobCx<'_>);

    /// When `poll` is due.
    fn next_timeout(&self) -> Option<Tick>;

    /// Looks for work. The core calls it often, so a job that visits every log must limit itself.
    fn sweep(&mut self, _cx: &mut JobCx<'_>) {}

    /// Whether it waits for something that no event reports, so that every turn must poll it.
    fn is_polling(&self) -> bool {
        false
    }

    /// Whether it continues while the logs are closing.
    fn runs_while_closing(&self) -> bool {
        false
    }

    /// The leases that it has not released. The scheduler checks that none is lost.
    fn lease_count(&self) -> usize {
        0
    }
}

/// What the jobs of a core share.
#[derive(Default)]
pub(super) struct Commons {
    pub leases: Leases,
    pub outputs: VecDeque<Output>,
    /// Logs with damaged segments that are not replaced yet.
    pub damaged: BTreeSet<LogAt>,
    /// Logs that are being searched for more damage.
    pub suspect: BTreeSet<LogAt>,
    pub is_compaction_stopped: bool,
}

/// A job's access to its core, for the length of one call.
pub(super) struct JobCx<'a> {
    pub logs: &'a mut Logs,
    pub shards: &'a mut dyn Shards,
    pub env: &'a Env,
    pub commons: &'a mut Commons,
}

impl JobCx<'_> {
    pub(crate) fn view(&self, at: LogAt) -> Option<LogView> {
        self.shards.view(at, self.logs)
    }

    pub(crate) fn emit(&mut self, output: Output) {
        self.commons.outputs.push_back(output);
    }

    /// The rate for moves between volumes and for repairs. 0 is unlimited.
    pub(crate) fn copy_bytes_per_sec(&self) -> u64 {
        self.shards.copy_bytes_per_sec(self.logs)
    }

    /// The rate of compaction. 0 means that nothing may be compacted.
    pub(crate) fn compact_bytes_per_sec(&self) -> u64 {
        if self.commons.is_compaction_stopped { 0 } else { self.logs.settings().compact_bytes_per_sec }
    }

    /// Whether a log is moving to another core or volume. That can take hours, so a job should turn to other logs.
    pub(crate) fn is_moving(&self, view: &LogView) -> bool {
        self.shards.is_moving(view.shard) || self.commons.leases.is_moving(view.key)
    }

    /// The status of a lease to rewrite a log of `shard`. A move between cores always revokes it, because it cannot wait.
    pub(crate) fn status(&self, lease: &LogLease, shard: ShardId) -> Status {
        if self.shards.is_moving(shard) { Status::Revoked } else { self.commons.leases.status(lease) }
    }

    /// A log counts as sound again only once it is repaired and the rest of it has been searched.
    pub(crate) fn is_repairing(&self, at: LogAt) -> bool {
        self.commons.damaged.contains(&at) || self.commons.suspect.contains(&at)
    }

    /// Call it after changing the damaged or suspect logs.
    pub(crate) fn report_repairing(&mut self, at: LogAt) {
        self.emit(Output::Repairing { at, is_repairing: self.is_repairing(at) });
    }
}
