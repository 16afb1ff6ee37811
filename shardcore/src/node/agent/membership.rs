//! This node's place in the control plane's registry: registration, then heartbeats. Sans-io. Scope: per process.
//! Owns: the registration's incarnation and the time of the next call.
//! Invariants: at most one call is in flight; a refused heartbeat always leads to a new registration; no call starts
//! after `leave`.
//! Not here: HTTP (`api`), what is served meanwhile (a node keeps serving while the control plane is down).

use std::ops::Range;
use std::time::Duration;

use felix_control::{HeartbeatAnswer, Lifecycle, RegisterAnswer};
use felix_runtime::Tick;

use super::backoff::Backoff;

/// Bounds on the interval the control plane may request.
const INTERVAL: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(60));
/// Bound on the lease the control plane may grant.
const LEASE_MAX: Duration = Duration::from_secs(86_400);

/// The next call to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Say {
    Register,
    Heartbeat { incarnation: u64 },
}

/// The outcome of a call.
#[derive(Debug)]
pub(crate) enum Said {
    Registered(Box<RegisterAnswer>),
    Heard(HeartbeatAnswer),
    /// The control plane rejected the heartbeat: the node is unknown, or its name has a newer registration.
    Unknown,
    /// The registration advertises an address that the machine has lost.
    Moved,
    /// The node token is missing, expired or not accepted.
    Unauthorized,
    /// No reply, or another error.
    Failed,
}

/// The registration.
#[derive(Debug, Default)]
pub(crate) struct Membership {
    /// Incarnation of the registration, once there is one.
    incarnation: Option<u64>,
    in_flight: bool,
    due: Tick,
    left: bool,
    backoff: Backoff,
    sent_at: Tick,
    /// When the last acknowledged heartbeat or registration was sent.
    heard_at: Option<Tick>,
    lifecycle: Option<Lifecycle>,
    lease_end: Tick,
}

impl Membership {
    /// The call that is due, if any. It is in flight until `handle_reply`.
    pub(crate) fn next(&mut self, now: Tick) -> Option<Say> {
        if self.in_flight || self.left || self.due > now {
            return None;
        }
        self.in_flight = true;
        self.sent_at = now;
        Some(match self.incarnation {
            Some(incarnation) => Say::Heartbeat { incarnation },
            None => Say::Register,
        })
    }

    /// When `next` may next return a call, unless a response arrives first.
    pub(crate) fn next_due(&self) -> Option<Tick> {
        (!self.in_flight && !self.left).then_some(self.due)
    }

    /// Takes the outcome of the last `Say`.
    pub(crate) fn handle_reply(&mut self, said: Said, now: Tick) {
        self.in_flight = false;
        let (interval_ms, lease_ms) = match said {
            Said::Registered(reply) => {
                self.incarnation = Some(reply.node.status.incarnation);
                self.lifecycle = Some(reply.node.status.lifecycle);
                (reply.heartbeat_interval_ms, reply.expiry_timeout_ms)
            }
            Said::Heard(reply) => {
                self.lifecycle = Some(reply.lifecycle);
                if matches!(reply.lifecycle, Lifecycle::Down | Lifecycle::Left) {
                    self.incarnation = None;
                    self.due = now;
                    return;
                }
                (reply.heartbeat_interval_ms, reply.expiry_timeout_ms)
            }
            Said::Unknown | Said::Moved => {
                self.incarnation = None;
                self.due = now + self.backoff.failed();
                return;
            }
            Said::Unauthorized => {
                self.lifecycle = None;
                self.due = now + self.backoff.failed();
                return;
            }
            Said::Failed => {
                self.due = now + self.backoff.failed();
                return;
            }
        };
        self.backoff.succeeded();
        self.heard_at = Some(self.sent_at);
        self.lease_end = self.sent_at + Duration::from_millis(lease_ms).min(LEASE_MAX);
        self.due = self.sent_at + Duration::from_millis(interval_ms).clamp(INTERVAL.0, INTERVAL.1);
    }

    /// Makes the next heartbeat due at once.
    pub(crate) fn hurry(&mut self) {
        self.due = Tick::ZERO;
    }

    /// Stops the heartbeats, because the node is shutting down.
    pub(crate) fn leave(&mut self) {
        self.left = true;
    }

    /// Whether the control plane counts this node as serving.
    pub(crate) fn is_live(&self, now: Tick) -> bool {
        now < self.lease_end
            && self.incarnation.is_some()
            && matches!(self.lifecycle, Some(Lifecycle::Live | Lifecycle::Draining))
    }

    /// The lease that the last answered heartbeat earned.
    pub(crate) fn lease(&self) -> Option<Range<Tick>> {
        self.heard_at.map(|start| start..self.lease_end)
    }

    /// When the last answered heartbeat was sent.
    pub(crate) fn heard_at(&self) -> Option<Tick> {
        self.heard_at
    }
}

#[cfg(test)]
mod tests {
    use felix_control::{Node, NodeSpec, NodeStatus};

    use super::*;

    fn registered(incarnation: u64) -> Said {
        let spec = NodeSpec {
            advertise_addr: "127.0.0.1:1".to_owned(),
            client_addr: None,
            kafka_addr: None,
            region: "local".to_owned(),
            zone: None,
            labels: Default::default(),
            capacity: Default::default(),
        };
        let status = NodeStatus {
            lifecycle: Lifecycle::Live,
            last_heartbeat_at_millis: 0,
            registered_at_millis: 0,
            incarnation,
            features: Vec::new(),
            process: None,
            storage: Default::default(),
        };
        Said::Registered(Box::new(RegisterAnswer {
            draining_volumes: Vec::new(),
            node: Node { node_id: "n".to_owned(), spec, status },
            heartbeat_interval_ms: 5_000,
            expiry_timeout_ms: 15_000,
            fleet_features: Vec::new(),
        }))
    }

    fn heard(lifecycle: Lifecycle) -> Said {
        Said::Heard(HeartbeatAnswer {
            node_id: "n".to_owned(),
            lifecycle,
            heartbeat_interval_ms: 5_000,
            expiry_timeout_ms: 15_000,
            fleet_features: Vec::new(),
        })
    }

    fn seconds(s: u64) -> Tick {
        Tick::ZERO + Duration::from_secs(s)
    }

    #[test]
    fn heartbeats_follow_the_registration_at_the_interval_counted_from_sending() {
        let mut member = Membership::default();
        assert_eq!(member.next(seconds(0)), Some(Say::Register));
        assert_eq!(member.next(seconds(0)), None);
        member.handle_reply(registered(3), seconds(2));
        assert!(member.is_live(seconds(5)));
        assert_eq!((member.next(seconds(4)), member.next_due()), (None, Some(seconds(5))));
        assert_eq!(member.next(seconds(5)), Some(Say::Heartbeat { incarnation: 3 }));
        member.handle_reply(heard(Lifecycle::Live), seconds(6));
        assert_eq!((member.next_due(), member.heard_at()), (Some(seconds(10)), Some(seconds(5))));
    }

    #[test]
    fn a_node_that_is_down_unknown_or_moved_registers_again() {
        for refusal in [heard(Lifecycle::Down), heard(Lifecycle::Left), Said::Unknown, Said::Moved] {
            let mut member = Membership::default();
            member.next(seconds(0));
            member.handle_reply(registered(1), seconds(0));
            member.next(seconds(5));
            member.handle_reply(refusal, seconds(5));
            assert!(!member.is_live(seconds(5)));
            assert_eq!(member.next(seconds(6)), Some(Say::Register));
        }
    }

    #[test]
    fn a_silent_control_plane_is_retried_with_backoff() {
        let mut member = Membership::default();
        let mut now = seconds(0);
        let mut last = Duration::ZERO;
        for _ in 0..4 {
            assert_eq!(member.next(now), Some(Say::Register));
            member.handle_reply(Said::Failed, now);
            let due = member.next_due().unwrap();
            assert!(due.saturating_since(now) > last);
            last = due.saturating_since(now);
            now = due;
        }
    }

    #[test]
    fn membership_ends_with_the_lease_or_the_token() {
        let mut member = Membership::default();
        member.next(seconds(0));
        member.handle_reply(registered(1), seconds(0));
        member.next(seconds(5));
        member.handle_reply(Said::Failed, seconds(5));
        assert!(member.is_live(seconds(14)) && !member.is_live(seconds(15)));
        member.next(seconds(6));
        member.handle_reply(Said::Unauthorized, seconds(6));
        assert!(!member.is_live(seconds(6)));
        member.next(seconds(7));
        member.handle_reply(heard(Lifecycle::Live), seconds(7));
        assert!(member.is_live(seconds(21)));
    }

    #[test]
    fn nothing_is_said_after_leaving() {
        let mut member = Membership::default();
        member.leave();
        assert_eq!((member.next(seconds(9)), member.next_due()), (None, None));
    }
}
