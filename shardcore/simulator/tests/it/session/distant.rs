//! Tests a client that is far from its broker.

use felix_wire::client::StartPosition;

use super::*;

#[test]
fn a_replay_over_a_round_trip_of_200_ms_reaches_15_mb_per_second() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let publisher = pair.publisher();
    for request in 0..128 {
        pair.write(publisher, &publish(request, None, 200_000));
        pair.run(MS * 20);
        assert_eq!(pair.ack(publisher), (request, None));
    }
    let round_trip = MS * 200;
    pair.net.set_faults(Faults::none(round_trip / 2));
    let tls = Arc::clone(&Credentials::get().client);
    pair.conn = pair.quic.connect(pair.now, tls, addr(1), "localhost", None).unwrap();
    pair.run(round_trip * 2);
    // The SDK's. Its stream window of 4 MiB is the default here too.
    pair.quic.set_receive_window(pair.conn, 16 << 20);
    let reader = pair.open();
    pair.send(reader, &auth(&token("p", &BOTH)));
    pair.send(reader, &messages::subscribe(Some(StartPosition::Earliest), None));
    let received: Vec<usize> = (0..20)
        .map(|_| {
            pair.run(round_trip);
            let events = pair.event_streams.last().copied();
            std::iter::from_fn(|| pair.next(events?)).map(|frame| frame.payload.len()).sum()
        })
        .collect();
    println!("bytes in each round trip: {received:?}");
    assert!(received.windows(4).any(|run| run.iter().sum::<usize>() >= 4 * 3_000_000), "{received:?}");
}
