//! Evens out a stream's leaders when no single handover can: A hands a shard to B, and B hands another one to C.
//! Invariants: only the two ends of a chain change their count, and the sum of the stream's prices falls, so balancing ends.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use felix_control::MoveReason;

use super::{Change, Planner, Shard, Step};

impl<'a> Planner<'a, '_> {
    /// Whether some broker could give up a leadership that would cost another one less.
    pub(super) fn is_uneven(&self) -> bool {
        self.eligible().map(|at| self.refund_of(at)).max() > self.eligible().map(|at| self.price_of(at)).min()
    }

    /// The handovers of one chain, which start together. Empty if no chain helps.
    pub(super) fn chain(&self, shards: &[&'a Shard]) -> Vec<(&'a Shard, Step<'a>)> {
        let mut led = BTreeMap::<usize, Vec<&Shard>>::new();
        for shard in shards {
            self.hosts.leader(shard).into_iter().for_each(|at| led.entry(at).or_default().push(shard));
        }
        let refunds: BTreeSet<i64> = self.eligible().map(|at| self.refund_of(at)).collect();
        refunds.into_iter().rev().find_map(|refund| self.search(&led, refund)).unwrap_or_default()
    }

    /// Searches breadth first, from the brokers with this refund to one with a lower price.
    fn search(
        &self,
        led: &BTreeMap<usize, Vec<&'a Shard>>,
        refund: i64,
    ) -> Option<Vec<(&'a Shard, Step<'a>)>> {
        let (mut queue, mut unseen): (VecDeque<usize>, VecDeque<usize>) =
            self.eligible().partition(|at| self.refund_of(*at) == refund);
        let mut reached_by = BTreeMap::new();
        while let Some(mut from) = queue.pop_front() {
            if self.price_of(from) < refund {
                let mut steps = Vec::new();
                while let Some((previous, shard)) = reached_by.remove(&from) {
                    steps.push((shard, self.handover_to(shard, from)));
                    from = previous;
                }
                return Some(steps);
            }
            for &shard in led.get(&from).into_iter().flatten() {
                let Some(serving) = self.supervisor.serving(shard, self.now) else { continue };
                for to in self.hosts.members(shard).filter(|to| self.can_lead(serving, *to)) {
                    if let Ok(index) = unseen.binary_search(&to) {
                        queue.extend(unseen.remove(index));
                        reached_by.insert(to, (from, shard));
                    }
                }
            }
        }
        None
    }

    fn handover_to(&self, shard: &'a Shard, to: usize) -> Step<'a> {
        let change = Change { leader: Some(self.hosts.name(to)), ..Change::default() };
        Step { row: &shard.row, reason: MoveReason::Balance, change, blocked: None, loses_zone: false }
    }

    fn eligible(&self) -> impl Iterator<Item = usize> {
        (0..self.hosts.all.len()).filter(|at| self.hosts.all[*at].settled && !self.is_foreign(*at))
    }

    fn price_of(&self, at: usize) -> i64 {
        self.leaders[at].price(self.hosts.all[at].leaders).stream
    }

    /// The lowest possible value for a broker that has nothing to give up.
    fn refund_of(&self, at: usize) -> i64 {
        match self.leaders[at].count {
            0 => i64::MIN,
            _ => self.leaders[at].refund(self.hosts.all[at].leaders).stream,
        }
    }
}
