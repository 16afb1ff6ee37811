//! Checks that the parts of a group agree with each other, in builds with debug assertions. Scope: part of [`Group`].

use super::{Extent, Group};
use crate::group::CHECKED_MAX;
use crate::group::claims::State;

impl Group {
    /// Panics if a record is in two states, or waits for a poll that has ended.
    pub(crate) fn check_invariants(&self, extent: Extent) {
        self.durable.check_invariants();
        self.claims.check_invariants();
        for run in self.claims.within(0, u64::MAX).take(CHECKED_MAX) {
            assert!(run.end <= extent.end, "only committed records have slots");
            assert!(
                !self.durable.is_finished(run.start) && !self.durable.is_finished(run.end - 1),
                "the position never passes an unsettled record, and a finished record has no slot"
            );
            if let State::Reserved { poll } = run.slot.state {
                assert!(self.reading.contains_key(&poll), "a poll that ends gives back what it has reserved");
            }
        }
        assert!(
            self.backlog.scan.is_none_or(|scan| self.reading.contains_key(&scan.poll)),
            "a poll that ends lets another read new keys"
        );
        assert_eq!(
            (self.waits.len(), self.places.len()),
            (self.waiting.len(), self.waiting.len()),
            "a waiting poll has one deadline and one place"
        );
    }
}
