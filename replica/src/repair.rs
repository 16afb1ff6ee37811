//! Searches the members of a shard for what a replica cannot read from its own log. Scope: one [`Search`] per range.
//! Invariants: a range counts as lost only after every member has reported, in two separate rounds, that it lacks the
//! range. A member that cannot tell sends nothing.
//! Not here: reading and checking the batches, which the host does.
//!
//! These messages need no leader and no session: two batches with the same term and offset hold the same records, so
//! the receiver can check a batch against its own history.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_wire::id::{NodeId, Offset};

use crate::{Batch, Span};

/// Links drop messages while they are down, so a request is repeated.
const REPEAT_AFTER: Duration = Duration::from_millis(500);
/// The pause before the second round, which guards against a transient misread and against a copy in flight.
const CONFIRM_AFTER: Duration = Duration::from_millis(250);

/// A request or response about one log. A response repeats the session of its request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Repair {
    /// Requests a page of batches. The sender can use it only if the receiver's log is compacted up to `cleaned`.
    Borrow { offsets: Range<Offset>, cleaned: Offset },
    /// The page, from a log that is compacted up to `cleaned`.
    Lent { batches: Vec<Batch>, cleaned: Offset },
    /// The sender has no sound copy from the first requested offset up to `until`.
    Lacks { until: Offset },
    /// Requests the terms of the offsets around `from` and after it, because damage hides where a term ends.
    GetTerms { from: Offset },
    /// The terms that the sender knows, lowest first.
    Terms { spans: Vec<Span>, committed: Offset },
}

/// What the host of a search does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SearchStep {
    /// Sends the request to these members, with [`Search::round`] as the session number.
    Request(Vec<NodeId>),
    /// Polls again at [`Search::next_timeout`], or after a response.
    Wait,
    /// No member has the range below `until`.
    Lost { until: Offset },
}

/// The negative responses to one request. The host ends the search itself when a member has the range.
#[derive(Debug)]
pub struct Search {
    id: u64,
    is_confirming: bool,
    lacking: BTreeSet<NodeId>,
    until: Offset,
    request_at: Tick,
}

impl Search {
    /// Starts a search for a range that ends at `until`. `id` must be unique in the process, and below 2^63.
    pub fn new(id: u64, until: Offset, now: Tick) -> Search {
        Search { id, is_confirming: false, lacking: BTreeSet::new(), until, request_at: now }
    }

    /// Identifies the requests of the current round.
    pub fn round(&self) -> u64 {
        2 * self.id + u64::from(self.is_confirming)
    }

    /// Notes that a member lacks the range below `until`. Responses to other rounds are ignored.
    pub fn lacks(&mut self, member: &NodeId, round: u64, until: Offset) {
        if round == self.round() {
            self.lacking.insert(member.clone());
            self.until = self.until.min(until);
        }
    }

    /// The next step. `members` are all that may have the range, and may change between calls.
    pub fn poll(&mut self, mut members: Vec<NodeId>, now: Tick) -> SearchStep {
        members.retain(|member| !self.lacking.contains(member));
        if members.is_empty() {
            if std::mem::replace(&mut self.is_confirming, true) {
                return SearchStep::Lost { until: self.until };
            }
            self.lacking.clear();
            self.request_at = now + CONFIRM_AFTER;
        }
        if now < self.request_at {
            return SearchStep::Wait;
        }
        self.request_at = now + REPEAT_AFTER;
        SearchStep::Request(members)
    }

    /// When `poll` is due if no response arrives.
    pub fn next_timeout(&self) -> Tick {
        self.request_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_lost_only_when_every_member_lacks_it_twice() {
        let members = ["a", "b"].map(|name| NodeId::new(name).unwrap());
        let poll = |search: &mut Search| search.poll(members.to_vec(), search.next_timeout());
        let mut search = Search::new(1, Offset(20), Tick::ZERO);
        let first_round = search.round();
        search.lacks(&members[0], first_round, Offset(30));
        for _ in 0..100 {
            assert_eq!(poll(&mut search), SearchStep::Request(members[1..].to_vec()));
        }
        search.lacks(&members[1], first_round, Offset(15));
        assert_eq!(poll(&mut search), SearchStep::Wait);
        members.iter().for_each(|member| search.lacks(member, first_round, Offset(12)));
        assert_eq!(poll(&mut search), SearchStep::Request(members.to_vec()));
        members.iter().for_each(|member| search.lacks(member, search.round(), Offset(30)));
        assert_eq!(poll(&mut search), SearchStep::Lost { until: Offset(15) });
    }
}
