//! Lets a leader with `leader` consistency reuse a confirmation round for a short time.
//! Invariants: a lease is counted from before its round was sent; a successor that has not heard from the holder waits
//! longer than any lease after it has fenced a majority.
//!
//! A lease lasts 1 s from the start of a round that a majority confirmed while in sync. A new leader that has heard from
//! neither its predecessor nor every voter waits 1.25 s after fencing. It also skips past the highest ceiling, because the
//! predecessor may have acknowledged offsets that no follower has.

use std::time::Duration;

use felix_runtime::clock::Tick;

use crate::planted::Defect;

pub(crate) const LEASE: Duration = Duration::from_secs(1);
/// The extra quarter allows for clocks that run at different rates.
pub(crate) const TAKEOVER_WAIT: Duration = Duration::from_millis(1_250);

#[derive(Debug, Default)]
pub(crate) struct Lease {
    end: Tick,
    renewal: Option<Renewal>,
}

#[derive(Debug)]
struct Renewal {
    round: u64,
    sent_at: Tick,
}

impl Lease {
    pub(crate) fn is_valid(&self, now: Tick) -> bool {
        now < self.end
    }

    pub(crate) fn needs_renewal(&self, now: Tick) -> bool {
        self.renewal.is_none() && self.end <= now + LEASE / 2
    }

    pub(crate) fn renew(&mut self, round: u64, now: Tick) {
        self.renewal = Some(Renewal { round, sent_at: now });
    }

    /// Takes the latest round that a majority has confirmed. Followers that lag grant nothing, which bounds what a
    /// failover can lose.
    pub(crate) fn confirmed(&mut self, round: u64, in_sync: bool) {
        let unconfirmed = Defect::LeaseWithoutMajority.planted();
        if let Some(renewal) = self.renewal.take_if(|renewal| renewal.round <= round || unconfirmed)
            && in_sync
        {
            self.end = renewal.sent_at + LEASE;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_counted_from_when_its_round_was_sent() {
        let mut lease = Lease::default();
        lease.renew(1, Tick::ZERO);
        assert!(!lease.is_valid(Tick::ZERO));
        lease.confirmed(1, true);
        assert!(lease.is_valid(Tick::ZERO + LEASE / 2) && !lease.is_valid(Tick::ZERO + LEASE));
    }
}
