//! Asks the control plane what a rolling restart must wait for. Scope: per process, on the admin thread.
//! Invariants: only a probe causes a call, and however many probes arrive, calls are `CALL_GAP` apart.
//! Not here: the routes (`http`).

use std::sync::Arc;
use std::time::Duration;

use felix_control::SyncStatus;
use felix_wire::id::NodeId;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::agent::ControlPlane;

const CALL_GAP: Duration = Duration::from_millis(250);
/// Outlasts a restart of the control plane, yet lets the brokers stop when the whole cluster is shut down.
const OUTAGE_WAIT: Duration = Duration::from_secs(30);

/// The source of `/ready?in_sync` and `/can-stop`.
pub(crate) struct SyncProbe {
    node: NodeId,
    api: watch::Receiver<Option<Arc<ControlPlane>>>,
    /// Locked during a call, so that concurrent probes share its result. No core uses it.
    calls: Mutex<Calls>,
}

#[derive(Clone, Copy, Default)]
struct Calls {
    last_at: Option<Instant>,
    /// The start of the first of the calls that have failed in a row.
    failing_since: Option<Instant>,
    /// The response to the last call, unless that failed.
    status: Option<SyncStatus>,
}

impl Calls {
    /// The call counts as failed until it has a response, because a probe that disconnects cancels it.
    fn begin(&mut self, now: Instant) {
        // After a pause, nothing shows that the control plane has been down all the time.
        let is_recent = self.last_at.is_some_and(|at| now - at < OUTAGE_WAIT);
        self.failing_since = self.failing_since.filter(|_| is_recent).or(Some(now));
        (self.last_at, self.status) = (Some(now), None);
    }

    fn needed(&self, now: Instant) -> Option<usize> {
        match self.status {
            Some(status) => Some(status.needed),
            None => self.failing_since.is_none_or(|since| now - since >= OUTAGE_WAIT).then_some(0),
        }
    }
}

impl SyncProbe {
    pub(crate) fn new(node: NodeId, api: watch::Receiver<Option<Arc<ControlPlane>>>) -> SyncProbe {
        SyncProbe { node, api, calls: Mutex::default() }
    }

    /// The shards that this broker has yet to catch up with, or `None` if the control plane does not respond.
    pub(crate) async fn behind(&self) -> Option<usize> {
        self.refresh().await.status.map(|status| status.behind)
    }

    /// The shards that would lose their majority if this broker stopped. While the control plane does not respond, that is
    /// `None` for `OUTAGE_WAIT`, and then 0.
    pub(crate) async fn needed(&self) -> Option<usize> {
        self.refresh().await.needed(Instant::now())
    }

    async fn refresh(&self) -> Calls {
        let mut calls = self.calls.lock().await;
        let api = self.api.borrow().clone();
        if let Some(api) = api.filter(|_| calls.last_at.is_none_or(|at| at.elapsed() >= CALL_GAP)) {
            calls.begin(Instant::now());
            // The heartbeat logs an outage.
            if let Ok(status) = api.sync_status(self.node.as_str()).await {
                (calls.status, calls.failing_since) = (Some(status), None);
            }
            calls.last_at = Some(Instant::now());
        }
        *calls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_may_stop_only_after_it_has_seen_a_whole_outage_wait() {
        let (mut calls, start) = (Calls::default(), Instant::now());
        let mut probe = |seconds| {
            let now = start + Duration::from_secs(seconds);
            calls.begin(now);
            calls.needed(now)
        };
        assert_eq!([0, 20, 30, 100, 120, 130].map(&mut probe), [None, None, Some(0), None, None, Some(0)]);
    }
}
