//! A stream that goes unread while writes of mixed sizes arrive, each in its own packet.

use super::*;
use crate::sim::SimRng;

const WINDOW: usize = 2 << 20;

/// Writes to an unread stream until flow control blocks it, then reads everything.
fn fill_then_read(sizes: &[usize], by_sender: bool) {
    let window = WINDOW as u64;
    let server = QuicSettings { stream_window: window, conn_window_before_auth: 2 * window, ..settings() };
    let mut pair = Pair::with_server(server);
    let (ours, theirs) = pair.connected();
    if by_sender {
        pair.client.quic.protect_peer(ours);
    }
    let stream = pair.client.quic.open_bi(ours).unwrap();
    let all = pattern(1, 2 * WINDOW);
    let (mut rng, mut sent) = (SimRng::new(7), 0);
    loop {
        let size = sizes[rng.below(sizes.len() as u64) as usize];
        let outcome = pair.client.quic.write(ours, stream, &mut all.slice(sent..sent + size));
        sent += outcome.written;
        pair.run_for(2 * MS);
        assert_eq!(pair.server.closed(), None, "sizes {sizes:?}, after {sent} bytes");
        if by_sender {
            // Disables the receiver's own protection.
            pair.server.quic.conn(theirs).unwrap().backlog.drained();
        }
        if outcome.state != WriteState::All {
            break;
        }
    }
    assert_eq!(sent, WINDOW, "an unread stream holds exactly its window");
    pair.run_for(SECOND);
    assert!(pair.server.received(theirs, stream) == all[..sent], "sizes {sizes:?}");
}

const MIXES: [&[usize]; 3] = [&[1_000, 1_000, 20, 20, 20], &[500, 1, 1], &[2_500, 200, 30]];

#[test]
fn an_unread_stream_fills_its_window_with_any_mix_of_sizes() {
    for sizes in MIXES {
        fill_then_read(sizes, false);
    }
}

#[test]
fn a_sender_protects_a_receiver_that_does_not_protect_itself() {
    for sizes in MIXES {
        fill_then_read(sizes, true);
    }
}

#[test]
fn a_prompt_reader_survives_thousands_of_mixed_writes_behind_a_lost_packet() {
    let window = 8 * WINDOW as u64;
    let server = QuicSettings { stream_window: window, conn_window_before_auth: window, ..settings() };
    let mut pair = Pair::with(settings(), server, 1, Faults::none(100 * MS));
    let (ours, theirs) = pair.connected();
    let stream = pair.client.quic.open_bi(ours).unwrap();
    let all = pattern(1, 5 * WINDOW);
    let (mut sent, mut received) = (4 * WINDOW, Vec::new());
    // Opens the congestion window, so that all the writes fit into one round trip.
    let mut bulk = all.slice(..sent);
    pair.wait(60 * SECOND, |pair| {
        pair.client.quic.write(ours, stream, &mut bulk);
        pair.server.read_all(theirs, stream, &mut received);
        (received.len() == sent).then_some(())
    });
    pair.run_for(SECOND);
    for (number, size) in [500, 20, 20].into_iter().cycle().take(2_400).enumerate() {
        sent += pair.client.quic.write(ours, stream, &mut all.slice(sent..sent + size)).written;
        if number == 0 {
            let mut nowhere = SimNet::new(0, Faults::none(MS));
            pair.client.pass(pair.clock, &mut nowhere, |_, _| {});
        }
        pair.run_for(MS / 25);
    }
    pair.wait(60 * SECOND, |pair| {
        assert_eq!(pair.server.closed(), None);
        pair.server.read_all(theirs, stream, &mut received);
        (received.len() == sent).then_some(())
    });
    assert!(received == all[..sent]);
}
