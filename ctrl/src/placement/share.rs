//! What it costs a broker to take one more shard. Placing and balancing use the same prices, so a new shard stays put.
//! Invariants: a price never falls as a broker takes more, so a move to a lower price reduces the sum of all prices and
//! balancing ends.

/// Divisible by every core count up to 16.
const SCALE: u64 = 720_720;
/// What exceeding `shards_per_core` adds to a price. It outweighs any imbalance.
const CROWDED: i64 = 1 << 33;

/// A broker's leaderships or replicas of one stream or cache, compared with its share.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Share {
    pub count: u32,
    floor: u32,
    ceiling: u32,
}

/// Compared field by field: the stream's spread matters more than the cluster's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Price {
    pub stream: i64,
    cluster: u64,
}

/// A broker's leaderships or replicas in the whole cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    pub count: u32,
    step: u64,
    preferred: Option<u32>,
}

impl Load {
    pub(crate) fn new(cores: u16) -> Load {
        Load { count: 0, step: SCALE / u64::from(cores.max(1)), preferred: None }
    }

    /// Makes every shard beyond `preferred` expensive.
    pub(crate) fn preferring(self, preferred: Option<u32>) -> Load {
        Load { preferred, ..self }
    }

    /// Whether one more would exceed what the broker prefers.
    pub(crate) fn is_crowded(self) -> bool {
        self.preferred.is_some_and(|preferred| self.count >= preferred)
    }
}

impl Share {
    /// Divides `total` in proportion to `weights`.
    pub(crate) fn divide(total: usize, weights: &[u16]) -> Vec<Share> {
        let sum = weights.iter().map(|weight| u64::from(*weight)).sum::<u64>().max(1);
        let share = |weight: &u16| {
            let part = total as u64 * u64::from(*weight);
            let [floor, ceiling] =
                [part / sum, part.div_ceil(sum)].map(|n| u32::try_from(n).unwrap_or(u32::MAX));
            Share { count: 0, floor, ceiling }
        };
        weights.iter().map(share).collect()
    }

    /// The price of one more.
    pub(crate) fn price(self, load: Load) -> Price {
        let count = i64::from(self.count);
        let stream = (count - i64::from(self.floor)).min(0) + (count - i64::from(self.ceiling) + 1).max(0);
        Price {
            stream: stream + CROWDED * i64::from(load.is_crowded()),
            cluster: (2 * u64::from(load.count) + 1) * load.step,
        }
    }

    /// The price of the last one that it took.
    pub(crate) fn refund(self, load: Load) -> Price {
        Share { count: self.count.saturating_sub(1), ..self }
            .price(Load { count: load.count.saturating_sub(1), ..load })
    }
}
