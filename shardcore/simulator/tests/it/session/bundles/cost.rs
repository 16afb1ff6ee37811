//! Measures the cost of a bundled batch: one idempotent record for a shard in memory, so that no log dilutes the count.
//! In the count: everything that runs in both cores, with QUIC and TLS. Not in it: the client and the network.

use super::*;
use crate::cost::instructions::{Counted, FLOOR, case, count, say};
use crate::cost::{is_alone, so_far};

/// The batches of a bundle, and the bundles that are measured.
const TOGETHER: u64 = 48;
const TIMES: u64 = 40;
const RECORD_BYTES: usize = 256;

/// Each entry: the first of the two shards, the most allocations per batch, and the most instructions per batch (about
/// 7 % above the measured count).
const CEILINGS: [(u32, f64, f64); 2] = [
    // On the connection's core. Measured: 1.17 and 9,101.
    (0, 1.5, 9_740.0),
    // On the other core. Measured: 1.23 and 10,270.
    (2, 1.5, 10_990.0),
];

fn warm(shard: u32) -> (Broker, StreamId) {
    let mut broker = Broker::new(CoreLimits { ring_records_max: 64, ..CoreLimits::default() });
    let stream = broker.stream();
    broker.step = MS * 10;
    send_bundles(&mut broker, stream, shard, 0);
    (broker, stream)
}

fn send_bundles(broker: &mut Broker, stream: StreamId, shard: u32, first: u64) {
    let mut acked = 0;
    for time in first..first + TIMES {
        let batches = (time * TOGETHER..(time + 1) * TOGETHER).map(|n| {
            let producer = Some((ProducerId(9), Sequence(n / 2)));
            edited(batch(n, shard + n as u32 % 2, RECORD_BYTES), |head| head.producer = producer)
        });
        let responses = broker.exchange(stream, &bundle_of(&HEAD, batches));
        acked += responses.iter().filter(|(_, response)| response.is_ok()).count() as u64;
    }
    assert_eq!(acked, TIMES * TOGETHER);
}

/// Returns how many batches were acked. Callgrind finds this function by name.
#[inline(never)]
fn measured(broker: &mut Broker, stream: StreamId, shard: u32) -> u64 {
    send_bundles(broker, stream, shard, TIMES);
    TIMES * TOGETHER
}

#[test]
fn a_bundled_batch_allocates_no_more_than_its_ceiling() {
    if !is_alone("session::bundles::cost::a_bundled_batch_allocates_no_more_than_its_ceiling") {
        return;
    }
    for (shard, max, _) in CEILINGS {
        let (mut broker, stream) = warm(shard);
        let before = so_far().0;
        let batches = measured(&mut broker, stream, shard);
        let each = (so_far().0 - before) as f64 / batches as f64;
        println!("shard {shard}: {each:.2} allocations for each of {batches} batches");
        assert!(each <= max, "the ceiling is {max}");
    }
}

#[test]
fn alternating_between_streams_allocates_nothing() {
    if !is_alone("session::bundles::cost::alternating_between_streams_allocates_nothing") {
        return;
    }
    let mut broker = Broker::new(CoreLimits { ring_records_max: 8, ..CoreLimits::default() });
    let stream = broker.stream();
    let [_, one, two] = [["s", "t"], ["s", "s"], ["s", "t"]].map(|names| {
        let frame =
            |n: u64| bundle_of(&BundleHead { stream: names[n as usize % 2], ..HEAD }, [batch(n, 0, 1)]);
        let before = so_far().0;
        assert_eq!(broker.exchange(stream, &Vec::from_iter((0..200).flat_map(frame))).len(), 200);
        so_far().0 - before
    });
    assert!(two < one + 50, "{two} allocations for 200 bundles, against {one} for one stream");
}

mod slow {
    use super::*;

    #[test]
    fn a_bundled_batch_takes_no_more_instructions_than_its_ceiling() {
        if let Some(case) = case() {
            let shard = CEILINGS[case].0;
            let (mut broker, stream) = warm(shard);
            return say(&[measured(&mut broker, stream, shard)]);
        }
        let name =
            "session::bundles::cost::slow::a_bundled_batch_takes_no_more_instructions_than_its_ceiling";
        let mut wrong = Vec::new();
        for (case, (shard, _, max)) in CEILINGS.into_iter().enumerate() {
            let Counted { instructions, counts: [batches] } = count(name, case);
            let each = instructions as f64 / batches as f64;
            println!("shard {shard}: {each:.0} instructions for each of {batches} batches");
            if !(max * FLOOR..=max).contains(&each) {
                wrong.push(format!(
                    "shard {shard}: {each:.0} instructions, and not {:.0} to {max:.0}",
                    max * FLOOR
                ));
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}; the bounds are those of the profile ci");
    }
}
