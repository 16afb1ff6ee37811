//! Pauses a leader's writes so that its successor can take over with no write left in an unknown state.
//! Invariants: a pause starts only when the successor is nearly current, and always ends. Safety never depends on it.

use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use crate::LOGS;
use crate::peer::Peer;
use crate::storage::Storage;

/// The successor must hold what was committed this long ago.
const LAG_MAX: Duration = Duration::from_millis(100);
/// The longest pause, and the least time between two. Requests wait for twice as long before they fail.
const PAUSE_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Handover {
    #[default]
    Idle,
    Approaching {
        committed: [Offset; LOGS],
        until: Tick,
    },
    Paused {
        /// Everything is committed and stored on the successor.
        drained: bool,
        until: Tick,
    },
    Resting {
        until: Tick,
    },
}

impl Handover {
    /// `successor` is `None` unless the leader serves and should hand over to a voter that is in sync.
    pub(crate) fn advance(
        &mut self,
        successor: Option<&Peer>,
        confirmed: bool,
        now: Tick,
        storage: &Storage,
    ) {
        let Some(successor) = successor else { return *self = Handover::Idle };
        let holds = |ends: [Offset; LOGS]| (0..LOGS).all(|log| successor.ack.logs[log].stored >= ends[log]);
        let committed = storage.state.committed;
        let expired = self.next_timeout().is_none_or(|until| until <= now);
        match self {
            Handover::Paused { .. } if expired => *self = Handover::Resting { until: now + PAUSE_MAX },
            _ if expired => *self = Handover::Approaching { committed, until: now + LAG_MAX },
            _ => {}
        }
        if matches!(*self, Handover::Approaching { committed, .. } if holds(committed)) {
            *self = Handover::Paused { drained: false, until: now + PAUSE_MAX };
        }
        if let Handover::Paused { drained, .. } = self {
            // The host may append once it sees the pause, to pass state to the successor.
            *drained = (*drained || confirmed) && committed == storage.ends() && holds(committed);
        }
    }

    pub(crate) fn next_timeout(&self) -> Option<Tick> {
        match *self {
            Handover::Idle => None,
            Handover::Approaching { until, .. }
            | Handover::Paused { until, .. }
            | Handover::Resting { until } => Some(until),
        }
    }
}
