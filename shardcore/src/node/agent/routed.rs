//! Tracks which changes of the catalog every core applies, so that the control plane knows when a new or changed stream is
//! served. Sans-io. Scope: per process.
//! Invariants: a position is reported only after every core has applied routes that include it; one report is in flight at
//! a time.

use felix_wire::id::CoreId;

/// The next sequence number of each feed that routes are made from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    pub assignments: u64,
    pub streams: u64,
    pub caches: u64,
}

/// Routes that the cores have been sent, and how far the feeds had been read by then.
#[derive(Clone, Copy)]
struct Sent {
    version: u64,
    position: Position,
}

pub(crate) struct Routed {
    /// The version of each core's routes.
    versions: Vec<u64>,
    awaited: Option<Sent>,
    confirmed: Option<Position>,
    reported: Option<Position>,
    in_flight: bool,
}

impl Routed {
    pub(crate) fn new(cores: u16) -> Routed {
        Routed {
            versions: vec![0; cores.into()],
            awaited: None,
            confirmed: None,
            reported: None,
            in_flight: false,
        }
    }

    /// The routes of `version` have every change below `position`. Earlier routes are confirmed first, so that
    /// constant changes cannot postpone every report.
    pub(crate) fn sent(&mut self, version: u64, position: Position) {
        self.awaited.get_or_insert(Sent { version, position });
        self.confirm();
    }

    pub(crate) fn applied(&mut self, core: CoreId, version: u64) {
        self.versions[usize::from(core.0)] = version;
        self.confirm();
    }

    /// Reports again, because the last report may have failed, and a new control plane knows none.
    pub(crate) fn repeat(&mut self) {
        self.reported = None;
    }

    pub(crate) fn is_due(&self) -> bool {
        !self.in_flight && self.confirmed != self.reported
    }

    /// The position to report, if any. It is in flight until `completed`.
    pub(crate) fn next_report(&mut self) -> Option<Position> {
        let position = self.confirmed.filter(|_| self.is_due())?;
        (self.reported, self.in_flight) = (Some(position), true);
        Some(position)
    }

    pub(crate) fn completed(&mut self) {
        self.in_flight = false;
    }

    fn confirm(&mut self) {
        let is_applied = |sent: &mut Sent| self.versions.iter().all(|version| *version >= sent.version);
        self.confirmed = self.awaited.take_if(is_applied).map(|sent| sent.position).or(self.confirmed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_reported_once_the_slowest_core_has_its_routes() {
        let at = |assignments| Position { assignments, streams: 1, caches: 1 };
        let mut routed = Routed::new(2);
        routed.sent(1, at(10));
        routed.sent(2, at(20));
        routed.applied(CoreId(0), 2);
        assert_eq!(routed.next_report(), None);
        routed.applied(CoreId(1), 1);
        routed.sent(2, at(20));
        assert_eq!(routed.next_report(), Some(at(10)));
        routed.applied(CoreId(1), 2);
        assert_eq!(routed.next_report(), None);
        routed.completed();
        assert_eq!(routed.next_report(), Some(at(20)));
        routed.completed();
        assert_eq!(routed.next_report(), None);
        routed.repeat();
        assert_eq!(routed.next_report(), Some(at(20)));
    }
}
