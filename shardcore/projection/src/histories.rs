//! Runs the seeded histories of the model tests. `SEED=n` replays one.

use std::collections::BTreeMap;
use std::ops::Range;

/// How often each case occurred.
pub(crate) type Met = BTreeMap<&'static str, u32>;

/// Runs one history for each seed. Together they must reach every case in `wanted`, unless one seed is replayed.
pub(crate) fn run(seeds: Range<u64>, wanted: &[&str], history: impl Fn(u64) -> Met) {
    let only = std::env::var("SEED").ok().map(|seed| seed.parse().expect("SEED is a number"));
    let mut met = Met::new();
    for seed in only.map_or(seeds, |seed: u64| seed..seed + 1) {
        println!("SEED={seed}");
        met.extend(history(seed));
    }
    let missing = Vec::from_iter(wanted.iter().filter(|what| !met.contains_key(**what)));
    assert!(only.is_some() || missing.is_empty(), "never met: {missing:?}");
}
