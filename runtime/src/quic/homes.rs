//! Spreads the connections that aim at no core evenly over the cores. Scope: one per machine, over counts that the
//! machines of a port share.
//! Owns: this core's count, and the attempts that it has recently sent elsewhere.
//! Invariants: each count has one writer; a connection that aims at a core is neither counted nor redirected; an attempt
//! is redirected at most once, because a client follows only one Retry.
//! Not here: sending the Retry (admission), and its connection id, which names the new core (cid).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use quinn_proto::ConnectionId;

use super::settings::CORES_MAX;

/// Redirected attempts that are remembered. The packets of one attempt arrive close together.
const REDIRECTS_MAX: usize = 64;

/// How many connections that aimed at no core each core holds. Clones share the counts.
#[derive(Debug, Clone)]
pub struct HomeCounts(Arc<[AtomicU32]>);

impl Default for HomeCounts {
    fn default() -> HomeCounts {
        HomeCounts((0..CORES_MAX).map(|_| AtomicU32::new(0)).collect())
    }
}

pub(super) struct Homes {
    counts: HomeCounts,
    core: u16,
    cores: u16,
    /// The search for a core starts after this one, so that simultaneous attempts do not all go to the same core.
    last_chosen: u16,
    /// A ClientHello can take several packets, and all of them must get the same response.
    redirects: VecDeque<(ConnectionId, u16)>,
}

impl Homes {
    pub(super) fn new(counts: HomeCounts, core: u16, cores: u16) -> Homes {
        Homes { counts, core, cores, last_chosen: core, redirects: VecDeque::new() }
    }

    pub(super) fn add(&self) {
        self.counts.0[usize::from(self.core)].fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn remove(&self) {
        self.counts.0[usize::from(self.core)].fetch_sub(1, Ordering::Relaxed);
    }

    /// The core that should take the attempt with this first connection id, unless it is ours.
    ///
    /// A redirect costs the client a round trip, so a core keeps attempts until it exceeds the average by an eighth and
    /// one connection.
    pub(super) fn redirect(&mut self, first_id: &ConnectionId) -> Option<u16> {
        if let Some((_, core)) = self.redirects.iter().find(|(id, _)| id == first_id) {
            return Some(*core);
        }
        let count = |core: u16| u64::from(self.counts.0[usize::from(core)].load(Ordering::Relaxed));
        let (total, cores) = ((0..self.cores).map(count).sum::<u64>(), u64::from(self.cores));
        if 8 * count(self.core) * cores < 9 * total + 8 * cores {
            return None;
        }
        let mut candidates = (1..=self.cores).map(|step| (self.last_chosen + step) % self.cores);
        let chosen = candidates.find(|core| *core != self.core && count(*core) * cores <= total)?;
        self.last_chosen = chosen;
        self.redirects.truncate(REDIRECTS_MAX - 1);
        self.redirects.push_front((*first_id, chosen));
        Some(chosen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::SimRng;

    /// Lands `clients` attempts on the cores that a random byte picks. Redirected ones arrive after each `wave` of attempts.
    /// Returns the largest count and the number of redirects.
    fn spread(seed: u64, clients: u64, cores: u16, wave: u64) -> (u64, u64) {
        let counts = HomeCounts::default();
        let mut homes = Vec::from_iter((0..cores).map(|core| Homes::new(counts.clone(), core, cores)));
        let (mut rng, mut in_flight, mut redirects) = (SimRng::new(seed), Vec::new(), 0);
        for client in 1..=clients {
            let mut id = [0; 20];
            rng.fill(&mut id);
            let landed = &mut homes[usize::from(u16::from(id[0]) % cores)];
            match landed.redirect(&ConnectionId::new(&id)) {
                Some(core) => in_flight.push(usize::from(core)),
                None => landed.add(),
            }
            if client % wave == 0 {
                redirects += in_flight.len() as u64;
                in_flight.drain(..).for_each(|core| homes[core].add());
            }
        }
        (counts.0.iter().map(|count| count.load(Ordering::Relaxed)).max().unwrap().into(), redirects)
    }

    #[test]
    fn no_core_gets_twice_its_share_and_most_clients_are_not_redirected() {
        let cases = [(100, 8, 1, 5_000), (100, 8, 100, 5_000), (100, 48, 1, 500), (1_000, 48, 1_000, 50)];
        for (clients, cores, wave, trials) in cases.into_iter().chain([(1_000, 200, 10, 10)]) {
            let mut redirects = 0;
            for seed in 0..trials {
                let (most, redirected) = spread(seed, clients, cores, wave);
                assert!(
                    most * u64::from(cores) <= 2 * clients,
                    "{most} of {clients} on one of {cores} cores"
                );
                redirects += redirected;
            }
            assert!(redirects <= trials * clients / 4, "{redirects} redirects on {cores} cores");
        }
    }

    #[test]
    fn every_packet_of_an_attempt_gets_the_same_core_and_the_memory_is_bounded() {
        let mut homes = Homes::new(HomeCounts::default(), 0, 4);
        let id = |number: u64| ConnectionId::new(&number.to_be_bytes());
        (0..8).for_each(|_| homes.add());
        assert!((0..300).all(|number| homes.redirect(&id(number)) == Some(1 + (number % 3) as u16)));
        assert_eq!(homes.redirects.len(), REDIRECTS_MAX);
        (0..8).for_each(|_| homes.remove());
        assert_eq!((homes.redirect(&id(298)), homes.redirect(&id(300))), (Some(2), None));
    }
}
