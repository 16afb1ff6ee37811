//! Tracks which assignments every core routes by, so that the control plane knows when a new stream is served. Sans-io.
//! Scope: per process. Invariants: a position is reported only after every core has applied routes that include it; one
//! report is in flight at a time.

use felix_wire::id::CoreId;

/// Routes that the cores have been sent, and how far the assignment feed had been read by then.
#[derive(Clone, Copy)]
struct Sent {
    version: u64,
    next_seq: u64,
}

pub struct Routed {
    /// The version of each core's routes.
    versions: Vec<u64>,
    awaited: Option<Sent>,
    confirmed: Option<u64>,
    reported: Option<u64>,
    in_flight: bool,
}

impl Routed {
    pub fn new(cores: u16) -> Routed {
        Routed {
            versions: vec![0; cores.into()],
            awaited: None,
            confirmed: None,
            reported: None,
            in_flight: false,
        }
    }

    /// The routes of `version` have every assignment below `next_seq`. Earlier routes are confirmed first, so that
    /// constant changes cannot postpone every report.
    pub fn sent(&mut self, version: u64, next_seq: u64) {
        self.awaited.get_or_insert(Sent { version, next_seq });
        self.confirm();
    }

    pub fn applied(&mut self, core: CoreId, version: u64) {
        self.versions[usize::from(core.0)] = version;
        self.confirm();
    }

    /// Reports again, because the last report may have failed, and a new control plane knows none.
    pub fn repeat(&mut self) {
        self.reported = None;
    }

    pub fn is_due(&self) -> bool {
        !self.in_flight && self.confirmed != self.reported
    }

    /// The position to report, if any. It is in flight until `completed`.
    pub fn next_report(&mut self) -> Option<u64> {
        let next_seq = self.confirmed.filter(|_| self.is_due())?;
        (self.reported, self.in_flight) = (Some(next_seq), true);
        Some(next_seq)
    }

    pub fn completed(&mut self) {
        self.in_flight = false;
    }

    fn confirm(&mut self) {
        let is_applied = |sent: &mut Sent| self.versions.iter().all(|version| *version >= sent.version);
        self.confirmed = self.awaited.take_if(is_applied).map(|sent| sent.next_seq).or(self.confirmed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_reported_once_the_slowest_core_has_its_routes() {
        let mut routed = Routed::new(2);
        routed.sent(1, 10);
        routed.sent(2, 20);
        routed.applied(CoreId(0), 2);
        assert_eq!(routed.next_report(), None);
        routed.applied(CoreId(1), 1);
        routed.sent(2, 20);
        assert_eq!(routed.next_report(), Some(10));
        routed.applied(CoreId(1), 2);
        assert_eq!(routed.next_report(), None);
        routed.completed();
        assert_eq!(routed.next_report(), Some(20));
        routed.completed();
        assert_eq!(routed.next_report(), None);
        routed.repeat();
        assert_eq!(routed.next_report(), Some(20));
    }
}
