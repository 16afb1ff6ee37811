//! The node's readiness, and the metrics that do not belong to a core. Scope: per process.
//! Owns: the cells. Written by the admin thread; the metrics listener reads them at any time.
//! Invariants: ready means that every core serves, the control plane has been read and has accepted this node, and no
//! drain has begun.
//! Not here: the cores' counters (`count::counters`), how it is shown (`metrics`, `http`).

use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The failure kinds that are counted separately, as `ApiError::kind` names them.
pub(crate) const FAILURE_KINDS: [&str; 5] =
    ["credential", "unreachable", "unauthorized", "refused", "answer"];

/// Whether the broker can take traffic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    Ready,
    /// What is still missing.
    Starting(String),
    Draining,
}

/// The node's state.
#[derive(Debug, Default)]
pub(crate) struct NodeStatus {
    cores: u16,
    cores_ready: AtomicU16,
    synced: AtomicBool,
    registered: AtomicBool,
    draining: AtomicBool,
    /// What an operator must do before this node can serve. The agent shares it with the HTTP task; no core locks it.
    obstacle: Mutex<Option<String>>,
    /// The control plane counts this node as serving.
    pub member_live: AtomicBool,
    pub heartbeats: AtomicU64,
    /// By kind, in the order of `FAILURE_KINDS`.
    pub heartbeat_failures: [AtomicU64; FAILURE_KINDS.len()],
    pub fetch_failures: [AtomicU64; FAILURE_KINDS.len()],
    /// Milliseconds of the process's clock when the last answered heartbeat was sent; 0 before the first.
    pub heartbeat_sent_ms: AtomicU64,
    /// Milliseconds of the process's clock now, as of the admin thread's last turn.
    pub now_ms: AtomicU64,
    /// The expiry of the node's credential in seconds since 1970, or 0 if it states none.
    pub credential_ends_at: AtomicU64,
    /// Seconds since 1970 as of the admin thread's last turn.
    pub unix_s: AtomicU64,
    /// Seconds since 1970; 0 for a generated certificate.
    pub certificate_expires_at: AtomicU64,
    /// A certificate's files were replaced with ones that cannot be used.
    pub certificate_unusable: AtomicBool,
    /// Nodes with a client address.
    pub nodes: AtomicU64,
    /// Version of the newest routes.
    pub routes_version: AtomicU64,
    /// Logs that recovery refused.
    pub logs_refused: AtomicU64,
    /// Logs that no stream of the catalog names.
    pub logs_unclaimed: AtomicU64,
    /// Times the certificate was replaced.
    pub certificate_reloads: AtomicU64,
    /// How long the drain took, once it ended.
    pub drain_duration_ms: AtomicU64,
    /// Cores that did not settle within the drain budget.
    pub drain_forced: AtomicU64,
    pub replication: ReplicaGauges,
}

/// Totals over the broker's replicas; `metrics` describes each.
#[derive(Debug, Default)]
pub(crate) struct ReplicaGauges {
    pub replicas: AtomicU64,
    pub leaders: AtomicU64,
    pub pending: AtomicU64,
    pub halted: AtomicU64,
    pub under_replicated: AtomicU64,
    pub lag_max: AtomicU64,
    pub suspects: AtomicU64,
}

impl NodeStatus {
    /// A node of `cores` cores, none of which serves yet.
    pub(crate) fn new(cores: u16) -> NodeStatus {
        NodeStatus { cores, ..NodeStatus::default() }
    }

    /// Cores of the node.
    pub(crate) fn cores(&self) -> u16 {
        self.cores
    }

    /// Notes that one more core is serving.
    pub(crate) fn core_ready(&self) {
        self.cores_ready.fetch_add(1, Relaxed);
    }

    /// Notes that the control plane has been read in full for the first time.
    pub(crate) fn set_synced(&self) {
        self.synced.store(true, Relaxed);
    }

    /// Whether `set_synced` was called.
    pub(crate) fn is_synced(&self) -> bool {
        self.synced.load(Relaxed)
    }

    /// Notes that the control plane has accepted this node.
    pub(crate) fn set_registered(&self) {
        self.registered.store(true, Relaxed);
    }

    /// Notes what an operator must do before this node can serve. Returns whether that has changed.
    pub(crate) fn set_obstacle(&self, obstacle: Option<&str>) -> bool {
        std::mem::replace(&mut *self.obstacle(), obstacle.map(str::to_owned)).as_deref() != obstacle
    }

    fn obstacle(&self) -> MutexGuard<'_, Option<String>> {
        self.obstacle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that this node is shutting down.
    pub(crate) fn set_draining(&self) {
        self.draining.store(true, Relaxed);
    }

    /// Whether the broker can take traffic.
    pub(crate) fn readiness(&self) -> Readiness {
        if self.draining.load(Relaxed) {
            Readiness::Draining
        } else if !self.registered.load(Relaxed) {
            Readiness::Starting(
                "recovering logs, or waiting for the control plane to accept this node".into(),
            )
        } else if let Some(obstacle) = self.obstacle().clone() {
            Readiness::Starting(obstacle)
        } else if !self.synced.load(Relaxed) {
            Readiness::Starting("loading the catalog from the control plane".into())
        } else if self.cores_ready.load(Relaxed) < self.cores {
            Readiness::Starting("cores are starting".into())
        } else {
            Readiness::Ready
        }
    }

    /// Counts a failure under its `ApiError::kind`.
    pub(crate) fn count_failure(cells: &[AtomicU64; FAILURE_KINDS.len()], kind: &str) {
        if let Some(cell) = FAILURE_KINDS.iter().position(|known| *known == kind).and_then(|at| cells.get(at))
        {
            cell.fetch_add(1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_ready_only_between_its_last_start_step_and_its_drain() {
        let status = NodeStatus::new(2);
        status.set_synced();
        status.set_registered();
        status.core_ready();
        assert!(matches!(status.readiness(), Readiness::Starting(_)));
        status.core_ready();
        assert_eq!(status.readiness(), Readiness::Ready);
        status.set_draining();
        assert_eq!(status.readiness(), Readiness::Draining);
    }

    #[test]
    fn a_node_that_nobody_registered_is_not_ready() {
        let status = NodeStatus::new(1);
        status.core_ready();
        assert!(matches!(status.readiness(), Readiness::Starting(_)));
        status.set_synced();
        assert!(matches!(status.readiness(), Readiness::Starting(_)));
        status.set_registered();
        assert_eq!(status.readiness(), Readiness::Ready);
    }
}
