//! Send windows that grow, and the order in which connections send.

use super::*;

const WINDOW: u64 = 32 << 10;
const BUDGET: u64 = 384 << 10;
const ROUND_TRIP: Duration = Duration::from_millis(200);

/// A stream on which the server always has more to send.
struct Download {
    client: ConnKey,
    server: ConnKey,
    stream: StreamId,
    is_read: bool,
    received: u64,
}

fn pair(send_window_budget: u64, round_trip: Duration) -> Pair {
    let client = QuicSettings { stream_window: 512 << 10, conn_window_before_auth: 4 << 20, ..settings() };
    let server =
        QuicSettings { send_window: WINDOW, send_window_budget, mtu_upper_bound: 1_452, ..settings() };
    Pair::with(client, server, 1, Faults::none(round_trip / 2))
}

fn download(pair: &mut Pair) -> Download {
    let (client, server) = pair.connected();
    let stream = pair.server.quic.open_uni(server).unwrap();
    Download { client, server, stream, is_read: true, received: 0 }
}

/// Runs for `time`, and returns what each download received in that time.
fn transfer(pair: &mut Pair, downloads: &mut [Download], time: Duration) -> Vec<u64> {
    let end = pair.now() + time;
    while pair.now() < end {
        for Download { client, server, stream, is_read, received } in downloads.iter_mut() {
            let mut write = || pair.server.quic.write(*server, *stream, &mut Bytes::from_static(&[7; 4_096]));
            while write().state == WriteState::All {}
            if *is_read && pair.client.quic.conn(*client).unwrap().readable.contains(stream) {
                *received +=
                    pair.client.quic.read_into(*client, *stream, usize::MAX, &mut Vec::new()).0 as u64;
            }
        }
        pair.run_for(time.min(ROUND_TRIP) / 40);
    }
    downloads.iter_mut().map(|download| std::mem::take(&mut download.received)).collect()
}

/// What each download receives in a round trip, once the windows have settled.
fn per_round_trip(pair: &mut Pair, downloads: &mut [Download]) -> Vec<u64> {
    transfer(pair, downloads, 10 * ROUND_TRIP);
    transfer(pair, downloads, 4 * ROUND_TRIP).into_iter().map(|bytes| bytes / 4).collect()
}

#[track_caller]
fn assert_about(bytes: u64, window: u64) {
    assert!((window * 3 / 4..=window * 9 / 8).contains(&bytes), "{bytes} bytes with a window of {window}");
}

#[test]
fn a_window_grows_only_with_a_budget_and_on_a_long_path() {
    for (budget, window) in [(0, WINDOW), (BUDGET, WINDOW + BUDGET / 2)] {
        let mut pair = pair(budget, ROUND_TRIP);
        let mut downloads = [download(&mut pair)];
        assert_about(per_round_trip(&mut pair, &mut downloads)[0], window);
    }
    let mut pair = pair(BUDGET, MS / 50);
    let mut downloads = [download(&mut pair)];
    assert!(transfer(&mut pair, &mut downloads, MS)[0] > 10 * WINDOW);
    assert!(pair.server.quic.windows.grants.is_empty());
}

#[test]
fn a_greedy_client_shares_the_budget_and_a_stalled_one_returns_its_part() {
    let mut pair = pair(BUDGET, ROUND_TRIP);
    let mut downloads = [download(&mut pair), download(&mut pair)];
    transfer(&mut pair, &mut downloads[..1], 10 * ROUND_TRIP);
    for bytes in per_round_trip(&mut pair, &mut downloads) {
        assert_about(bytes, WINDOW + BUDGET / 3);
    }
    downloads[0].is_read = false;
    assert_about(per_round_trip(&mut pair, &mut downloads)[1], WINDOW + BUDGET / 2);
}

#[test]
fn unacknowledged_bytes_stay_charged_until_their_connection_ends() {
    let mut pair = pair(BUDGET, ROUND_TRIP);
    let mut downloads = [download(&mut pair)];
    transfer(&mut pair, &mut downloads, 10 * ROUND_TRIP);
    pair.net.cut(pair.client.addr, pair.server.addr);
    transfer(&mut pair, &mut downloads, 10 * ROUND_TRIP);
    let Download { server, stream, .. } = downloads[0];
    assert_eq!(pair.server.quic.send_window(server), WINDOW + BUDGET / 2);
    assert_eq!(pair.server.quic.write(server, stream, &mut pattern(1, 1)).written, 0);
    assert_eq!(pair.server.quic.write_urgent(server, stream, &mut pattern(1, 1)).written, 1);
    pair.run_for(60 * SECOND);
    pair.server.quic.handle_timeouts(pair.clock);
    assert!(pair.server.quic.windows.grants.is_empty());
}

#[test]
fn a_connection_sends_its_burst_before_the_next_one_starts() {
    for (burst_bytes, is_whole) in [(0, false), (512 << 10, true)] {
        let client = QuicSettings { conn_window_before_auth: 4 << 20, ..settings() };
        let mut pair =
            Pair::with(client, QuicSettings { burst_bytes, ..settings() }, 1, Faults::none(MS / 20));
        let downloads = [download(&mut pair), download(&mut pair)];
        for Download { server, stream, .. } in &downloads {
            // Opens the congestion window.
            pair.server.quic.write(*server, *stream, &mut pattern(1, 1 << 20));
        }
        pair.run_for(SECOND);
        for Download { server, stream, .. } in &downloads {
            pair.server.quic.write(*server, *stream, &mut pattern(1, 150_000));
        }
        pair.server.quic.set_port(downloads[1].server, Port::Own);
        let mut batch = Transmits::new(8);
        pair.server.quic.poll_transmit(pair.clock, &mut batch);
        let first: usize = batch.next_run().1.map(|transmit| transmit.contents.len()).sum();
        assert_eq!(first > 150_000, is_whole, "{first} bytes");
    }
}
