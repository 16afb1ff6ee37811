//! A seeded random stream. Scope: one per independent source of randomness, so that adding one does not shift others.
//! Invariants: the sequence is fixed for ever by the seed (a seed printed by a failed run must replay it).
//! Not here: anything that must be unpredictable.

use std::time::Duration;

/// xoshiro256++, its state filled from the seed by splitmix64.
#[derive(Debug, Clone)]
pub struct SimRng {
    state: [u64; 4],
}

impl SimRng {
    pub fn new(seed: u64) -> SimRng {
        let mut at = seed;
        let mut split = || {
            at = at.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut word = at;
            word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            word ^ (word >> 31)
        };
        SimRng { state: [split(), split(), split(), split()] }
    }

    /// A stream that shares nothing with this one but its seed.
    pub fn fork(&mut self) -> SimRng {
        SimRng::new(self.next_u64())
    }

    pub fn next_u64(&mut self) -> u64 {
        let [a, b, c, d] = self.state;
        let out = a.wrapping_add(d).rotate_left(23).wrapping_add(a);
        let shifted = b << 17;
        let c = c ^ a;
        let d = d ^ b;
        self.state = [a ^ d, b ^ c, c ^ shifted, d.rotate_left(45)];
        out
    }

    /// Uniform in `0..bound`; 0 when `bound` is 0. The bias is below 2^-32 for bounds under 2^32.
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64
    }

    /// True with a probability of `ppm` per million.
    pub fn chance(&mut self, ppm: u32) -> bool {
        self.below(1_000_000) < u64::from(ppm)
    }

    /// Uniform from zero to `max`, inclusive.
    pub fn duration(&mut self, max: Duration) -> Duration {
        let nanos = u64::try_from(max.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(self.below(nanos.saturating_add(1)))
    }

    /// A duration with a long tail: half of all are below `median`, one in 2^n above `median * n`, at most
    /// `median * 20`.
    pub(crate) fn long_tail(&mut self, median: Duration) -> Duration {
        let halvings = self.next_u64().trailing_ones().min(19);
        median * halvings + self.duration(median)
    }

    pub fn fill(&mut self, out: &mut [u8]) {
        for chunk in out.chunks_mut(8) {
            let word = self.next_u64().to_le_bytes();
            chunk.copy_from_slice(&word[..chunk.len()]);
        }
    }

    /// 32 bytes, the seed a `QuicSettings` takes.
    pub fn seed_bytes(&mut self) -> [u8; 32] {
        let mut out = [0; 32];
        self.fill(&mut out);
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_always_gives_the_same_sequence() {
        let mut rng = SimRng::new(0);
        let first: Vec<u64> = std::iter::repeat_with(|| rng.next_u64()).take(4).collect();
        // Kept here so that a change of the generator, which would make old seeds useless, is noticed.
        assert_eq!(first, FIRST_OF_SEED_ZERO);
        assert_ne!(SimRng::new(1).next_u64(), first[0]);
    }

    const FIRST_OF_SEED_ZERO: [u64; 4] = [
        5_987_356_902_031_041_503,
        7_051_070_477_665_621_255,
        6_633_766_593_972_829_180,
        211_316_841_551_650_330,
    ];

    #[test]
    fn below_stays_below_and_reaches_every_value() {
        let mut rng = SimRng::new(3);
        let mut seen = [0u32; 7];
        for _ in 0..7_000 {
            seen[rng.below(7) as usize] += 1;
        }
        assert!(seen.iter().all(|count| (800..1_200).contains(count)), "{seen:?}");
        assert_eq!(rng.below(0), 0);
    }

    #[test]
    fn chance_keeps_its_odds() {
        let mut rng = SimRng::new(4);
        let hits = (0..100_000).filter(|_| rng.chance(100_000)).count();
        assert!((9_500..10_500).contains(&hits), "{hits} of 100,000 at a tenth");
        assert!(!(0..1_000).any(|_| rng.chance(0)));
        assert!((0..1_000).all(|_| rng.chance(1_000_000)));
    }

    #[test]
    fn the_tail_is_long_and_bounded() {
        let mut rng = SimRng::new(5);
        let median = Duration::from_millis(1);
        let draws: Vec<_> = (0..100_000).map(|_| rng.long_tail(median)).collect();
        let below = draws.iter().filter(|draw| **draw <= median).count();
        assert!((48_000..52_000).contains(&below), "{below} of 100,000 within the median");
        assert!(draws.iter().any(|draw| *draw > median * 10));
        assert!(draws.iter().all(|draw| *draw <= median * 20));
    }
}
