//! Broker-wide limits, of which a busy core may use what the others do not. Scope: one ledger per process.
//! Invariants: a core writes only its own row and the totals; it can always use its reserve; nothing waits. Cores that
//! take the last of a budget at the same moment can exceed it by what each took since its last claim.
//! Not here: how tenants share what a core may use (`shares`).

pub(crate) mod pool;
pub(crate) mod quota;
pub(crate) mod shares;
pub(crate) mod turns;

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use crate::budgets::shares::HELD_PER_FREE;

/// A core keeps one part in this many of its even share, however much the others want.
const RESERVED_PART: usize = 4;
const BUDGETS: usize = Budget::CommitState as usize + 1;

/// A limit that is set for the broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Budget {
    Connections,
    KafkaConnections,
    /// Subscriptions and watches.
    Readers,
    Keys,
    Groups,
    CacheValues,
    SubscriberQueues,
    Ids,
    CommitState,
}

/// What the cores of one process hold beyond their reserves. It is shared, and atomic, because a core must admit or refuse
/// a connection at once and cannot wait for mail from the others.
#[derive(Debug)]
pub struct Ledger {
    cores: Box<[Row]>,
    totals: Row,
}

/// Aligned, so that cores do not share cache lines.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Row([AtomicUsize; BUDGETS]);

/// One core's use of a budget.
#[derive(Clone, Copy, Debug)]
pub struct Claim {
    pub budget: Budget,
    /// The budget divided by the cores.
    pub share: usize,
    pub used: usize,
    /// Several tenants share the core, so it must also keep the room that the largest leaves for the others.
    pub keeps_room: bool,
}

impl Budget {
    /// Whether a core above its limit frees the excess, rather than only refusing more.
    fn is_reclaimed(self) -> bool {
        matches!(self, Budget::CacheValues | Budget::SubscriberQueues | Budget::CommitState | Budget::Ids)
    }
}

impl Ledger {
    pub fn new(cores: u16) -> Ledger {
        Ledger { cores: (0..cores).map(|_| Row::default()).collect(), totals: Row::default() }
    }

    /// Records a core's use, and returns the most that it may use now.
    pub fn claim(&self, core: u16, Claim { budget, share, used, keeps_room }: Claim) -> usize {
        let (row, total) =
            (&self.cores[usize::from(core)].0[budget as usize], &self.totals.0[budget as usize]);
        let (reserve, before) = (share.div_ceil(RESERVED_PART), row.load(Relaxed));
        let others = total.load(Relaxed).saturating_sub(before);
        let limit = reserve + (share - reserve).saturating_mul(self.cores.len()).saturating_sub(others);
        let room = if keeps_room { used / HELD_PER_FREE as usize } else { 0 };
        let borrowed = (used + room).min(limit).max(used).saturating_sub(reserve);
        if borrowed != before {
            row.store(borrowed, Relaxed);
            total.fetch_add(borrowed.wrapping_sub(before), Relaxed);
        }
        if budget.is_reclaimed() { limit.max(share) } else { limit }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes one at a time up to the limit, and returns how many the core then holds.
    fn fill(ledger: &Ledger, core: u16, budget: Budget) -> usize {
        let claim = |used| ledger.claim(core, Claim { budget, share: 128, used, keeps_room: false });
        (0..).find(|used| *used >= claim(*used)).unwrap()
    }

    #[test]
    fn one_core_may_use_what_the_others_do_not_and_the_total_holds() {
        let ledger = Ledger::new(64);
        let held: Vec<_> = (0..64).map(|core| fill(&ledger, core, Budget::Connections)).collect();
        assert_eq!((held[0], held[1], held.iter().sum()), (6_176, 32, 8_192));
        ledger.claim(0, Claim { budget: Budget::Connections, share: 128, used: 0, keeps_room: false });
        assert_eq!(fill(&ledger, 9, Budget::Connections), 6_176);
    }

    #[test]
    fn a_core_gets_its_share_of_a_cache_back_from_a_borrower() {
        let (ledger, budget) = (Ledger::new(2), Budget::CacheValues);
        assert_eq!([0, 1].map(|core| fill(&ledger, core, budget)), [224, 128]);
        assert_eq!(ledger.claim(0, Claim { budget, share: 128, used: 224, keeps_room: false }), 128);
    }

    #[test]
    fn a_tenant_that_fills_every_core_leaves_room_on_each() {
        let ledger = Ledger::new(4);
        let claim = |core, used| {
            ledger.claim(core, Claim { budget: Budget::Readers, share: 900, used, keeps_room: true })
        };
        let greedy = |core| (0..).find(|used| *used >= claim(core, *used) / 9 * 8).unwrap();
        for (core, used) in (0..).zip([0, 1, 2, 3].map(greedy)) {
            assert!(claim(core, used) >= used + used / 8, "core {core} holds {used}");
        }
    }
}
