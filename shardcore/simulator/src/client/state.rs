//! The lifecycle that subscriptions and watches share.

use felix_runtime::clock::Tick;
use felix_runtime::quic::ConnKey;

use super::WireKey;

/// `epoch` is the shard's generation (in memory) or incarnation (durable) at the time of the request, if certain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Idle { until: Tick },
    Requesting { on: WireKey, epoch: Option<u64> },
    Live { id: u64, conn: ConnKey },
    Over,
}

impl State {
    /// The subscription id.
    pub fn id(self) -> Option<u64> {
        if let State::Live { id, .. } = self { Some(id) } else { None }
    }

    /// Ids are unique only within one broker.
    pub(crate) fn is_called(self, conn: ConnKey, id: u64) -> bool {
        self == State::Live { id, conn }
    }

    /// Whether it waits for a reply on that stream.
    pub(crate) fn is_requesting(self, key: WireKey) -> bool {
        matches!(self, State::Requesting { on, .. } if on == key)
    }

    /// Whether it depends on that connection.
    pub(crate) fn is_of(self, key: ConnKey) -> bool {
        match self {
            State::Requesting { on, .. } => on.0 == key,
            State::Live { conn, .. } => conn == key,
            State::Idle { .. } | State::Over => false,
        }
    }

    /// Whether it is neither live nor over.
    pub(crate) fn is_pending(self) -> bool {
        !matches!(self, State::Live { .. } | State::Over)
    }

    /// The next moment at which it does something by itself.
    pub fn next(self, now: Tick, stalled_until: Tick) -> Option<Tick> {
        let begins = if let State::Idle { until } = self { Some(until) } else { None };
        let stalled = Some(stalled_until).filter(|at| *at < Tick::MAX);
        begins.into_iter().chain(stalled).filter(|at| *at > now).min()
    }

    /// Whether it wants a stream for its request.
    pub(crate) fn wants_stream(self, now: Tick) -> bool {
        matches!(self, State::Idle { until } if until <= now)
    }

    /// Records the stream that will carry the request.
    pub(crate) fn requesting(&mut self, on: WireKey) {
        *self = State::Requesting { on, epoch: None };
    }
}
