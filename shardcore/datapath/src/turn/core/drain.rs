//! The graceful shutdown of a core's connections. Scope: part of [`Core`].

use std::time::Duration;

use felix_runtime::clock::Tick;

use super::Core;
use crate::admin_messages::FromCore;
use crate::kafka::Listener;
use crate::session::Session;
use crate::turn::context::Context;

/// How long the last replies get to reach their clients and other brokers.
const LEAVE: Duration = Duration::from_millis(250);

/// How long a broker with replicas waits for writes in flight before it resigns: at least for those of its other cores
/// and of other brokers to arrive, and at most until waiting would be worse than a crash.
const YIELD_MIN: Duration = Duration::from_millis(20);
const YIELD_MAX: Duration = Duration::from_millis(500);

/// The phases of a shutdown, with their deadlines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Drain {
    No,
    /// Clients have not been read since this time, so that leaders can resign with no write in doubt.
    Yielding {
        since: Tick,
    },
    /// New connections and streams are refused while accepted requests finish.
    Settling(Tick),
    /// The last replies are in flight.
    Leaving(Tick),
    /// CONNECTION_CLOSE was sent.
    Closing(Tick),
    Done,
    /// The admin thread has been notified.
    Reported,
}

impl Drain {
    pub(crate) fn is_yielding(self) -> bool {
        matches!(self, Drain::Yielding { .. })
    }

    pub(crate) fn takes_requests(self) -> bool {
        matches!(self, Drain::No | Drain::Yielding { .. } | Drain::Settling(_))
    }
}

impl Core {
    /// Whether a drain has ended.
    pub fn is_drained(&self) -> bool {
        matches!(self.drain, Drain::Done | Drain::Reported)
    }

    pub(super) fn begin_drain(&mut self) {
        if self.drain == Drain::No {
            self.drain = Drain::Yielding { since: self.cx.env.now };
            self.cx.clients.drain();
            self.cx.kafka(Listener::drain);
            self.cx.peers.iter_mut().for_each(|peers| self.cx.inbound.drain(peers));
            self.cx.hosts.cancel_all(&self.cx.env);
            self.resign_when_quiet();
        }
    }

    /// Ends `Yielding` when it is time. Afterwards requests for this broker's quorum shards go to their next leaders.
    pub(super) fn resign_when_quiet(&mut self) {
        let Drain::Yielding { since } = self.drain else { return };
        let Context { env, hosts, .. } = &mut self.cx;
        let wait = if self.publishes.len() + self.requests.len() == 0 { YIELD_MIN } else { YIELD_MAX };
        if env.routes.cluster.replicas.is_empty() || env.now >= since + wait {
            hosts.resign_all(env);
            self.drain = Drain::Settling(since + env.limits.drain_timeout / 2);
        }
    }

    pub(super) fn advance_drain(&mut self) {
        let Context { env, clients, inbound, peers, kafka, .. } = &mut self.cx;
        self.drain = match self.drain {
            Drain::Settling(until)
                if env.now >= until
                    || self.publishes.len() == 0
                        && inbound.is_idle()
                        && kafka.as_ref().is_none_or(|kafka| kafka.connections() == 0)
                        && clients.sessions().all(Session::is_settled) =>
            {
                let wait =
                    if clients.sessions().len() == 0 && peers.is_none() { Duration::ZERO } else { LEAVE };
                Drain::Leaving(env.now + wait.min(env.limits.close_wait))
            }
            Drain::Leaving(until) if env.now >= until => {
                clients.close_all(env);
                Drain::Closing(env.now + env.limits.close_wait)
            }
            Drain::Closing(until) if env.now >= until || clients.quic().connection_count() == 0 => {
                Drain::Done
            }
            unchanged => unchanged,
        };
    }

    pub(super) fn poll_drained(&mut self) -> Option<FromCore> {
        (self.drain == Drain::Done).then(|| {
            self.drain = Drain::Reported;
            FromCore::Drained { core: self.cx.env.core }
        })
    }
}
