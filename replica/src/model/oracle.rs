//! What clients may have seen of one log, and the invariants that follow from it. It knows nothing of the protocol.

use std::collections::BTreeMap;
use std::ops::Range;

use felix_wire::id::{Generation, Offset};

use super::disk::Log;
use crate::{Batch, Content};

/// The invariant that was violated, if any.
pub(crate) type Verdict = Result<(), &'static str>;

pub(crate) fn require(holds: bool, violation: &'static str) -> Verdict {
    if holds { Ok(()) } else { Err(violation) }
}

/// Records that a replica reported as committed.
struct Exposed {
    batch: Batch,
    /// The term in which that first happened.
    term: Generation,
    /// Power losses removed them from every voter.
    lost: bool,
    /// No majority has committed them, so a failover may lose them.
    leased: bool,
}

impl Exposed {
    fn may_be_lost(&self) -> bool {
        self.lost || self.leased
    }
}

#[derive(Default)]
pub(crate) struct Oracle {
    /// Every batch by term and first offset, with the term before it.
    written: BTreeMap<(Generation, Offset), (Batch, Generation)>,
    exposed: BTreeMap<Offset, Exposed>,
}

impl Oracle {
    pub(crate) fn appended(&mut self, log: &Log, batch: &Batch) -> Verdict {
        require(log.last().end == batch.offsets.start, "a log has a hole")?;
        let entry = (batch.clone(), log.last().term);
        let first = self.written.entry((batch.term, batch.offsets.start)).or_insert_with(|| entry.clone());
        require(*first == entry, "one term and offset name different batches or prefixes")
    }

    pub(crate) fn committed(&mut self, log: &Log, offsets: Range<Offset>, term: Generation) -> Verdict {
        self.expose(log, offsets, term, false)
    }

    pub(crate) fn released(&mut self, log: &Log, offsets: Range<Offset>, term: Generation) -> Verdict {
        self.expose(log, offsets, term, true)
    }

    fn expose(&mut self, log: &Log, offsets: Range<Offset>, term: Generation, leased: bool) -> Verdict {
        require(offsets.start < offsets.end, "a commit offset went back")?;
        require(offsets.end <= log.last().end, "committed records are not readable locally")?;
        for batch in log.since(offsets.start).iter().take_while(|batch| batch.offsets.start < offsets.end) {
            let records = matches!(batch.content, Content::Records(_));
            let earlier = self.exposed.range(..batch.offsets.end).rev().map(|(_, exposed)| exposed);
            for other in earlier.take_while(|other| other.batch.offsets.end > batch.offsets.start) {
                require(
                    other.batch == *batch || other.may_be_lost() && !records,
                    "a committed offset was reused",
                )?;
            }
            if records {
                let new = || Exposed { batch: batch.clone(), term, lost: false, leased };
                let exposed = self.exposed.entry(batch.offsets.start).or_insert_with(new);
                if exposed.leased && !leased {
                    (exposed.term, exposed.leased) = (term, false);
                }
            }
        }
        Ok(())
    }

    /// Checks a leader that starts serving.
    pub(crate) fn serving(&self, log: &Log, committed: Offset, term: Generation) -> Verdict {
        for exposed in self.exposed.values().filter(|exposed| exposed.term <= term) {
            require(
                exposed.may_be_lost() || log.covers(&exposed.batch),
                "a leader lacks a committed record",
            )?;
            // This also keeps a group's position within the records, lost ones included.
            require(
                exposed.batch.offsets.end <= committed,
                "a leader serves below an earlier commit offset",
            )?;
        }
        Ok(())
    }

    /// Excuses the records that no voter has retained.
    pub(crate) fn power_lost(&mut self, voters: &[&Log]) {
        for exposed in self.exposed.values_mut() {
            exposed.lost |= !voters.iter().any(|log| log.covers(&exposed.batch));
        }
    }

    /// The least end that a read starting now may report.
    pub(crate) fn end(&self) -> Offset {
        self.exposed.values().next_back().map_or(Offset(0), |exposed| exposed.batch.offsets.end)
    }

    pub(crate) fn lost(&self) -> usize {
        self.exposed.values().filter(|exposed| exposed.lost).count()
    }
}
