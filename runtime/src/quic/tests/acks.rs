//! How often clients acknowledge, and that the server never waits for a delayed ACK.

use super::*;

/// The frame of a record of 256 bytes.
const EVENT_BYTES: usize = 310;
/// 500 records a second.
const INTERVAL: Duration = Duration::from_millis(2);
/// The longest that a client delays an ACK.
const ACK_DELAY: Duration = Duration::from_millis(25);

/// Clients that each read one stream from the server.
struct FanOut {
    pair: Pair,
    subscribers: Vec<Subscriber>,
    written: Vec<u8>,
}

struct Subscriber {
    client: ConnKey,
    server: ConnKey,
    stream: StreamId,
    received: Vec<u8>,
}

impl FanOut {
    fn new(subscribers: usize, ack_frequency: bool, mtu_upper_bound: u16, delay: Duration) -> FanOut {
        let client = QuicSettings { conn_window_before_auth: 64 << 20, ..settings() };
        let server = QuicSettings { ack_frequency, mtu_upper_bound, ..settings() };
        let mut pair = Pair::with(client, server, 1, Faults::none(delay));
        let subscribe = |number: usize| {
            let (client, server) = pair.connected();
            if number % 2 == 1 {
                pair.server.quic.protect_peer(server);
            }
            let stream = pair.server.quic.open_uni(server).unwrap();
            Subscriber { client, server, stream, received: Vec::new() }
        };
        let subscribers = (0..subscribers).map(subscribe).collect();
        pair.run_for(SECOND);
        FanOut { pair, subscribers, written: Vec::new() }
    }

    fn publish(&mut self, bytes: usize) {
        let record = pattern(self.written.len() as u64, bytes);
        self.written.extend_from_slice(&record);
        for Subscriber { server, stream, .. } in &self.subscribers {
            assert_eq!(self.pair.server.quic.write(*server, *stream, &mut record.clone()).written, bytes);
        }
    }

    fn trickle(&mut self, records: usize, bytes: usize) {
        for _ in 0..records {
            self.publish(bytes);
            self.pair.run_for(INTERVAL);
        }
    }

    /// Runs until every subscriber has everything, and returns how long that took.
    fn deliver(&mut self) -> Duration {
        let FanOut { pair, subscribers, written } = self;
        let start = pair.now();
        for Subscriber { client, stream, received, .. } in subscribers {
            pair.wait(600 * SECOND, |pair| {
                if pair.client.quic.conn(*client).unwrap().readable.contains(stream) {
                    pair.client.read_all(*client, *stream, received);
                }
                (received.len() == written.len()).then_some(())
            });
            assert!(received == written);
        }
        pair.now().saturating_since(start)
    }

    /// The datagrams that the server receives for each delivery of a steady trickle.
    fn datagrams_per_delivery(&mut self, bytes: usize) -> f64 {
        let received = |FanOut { pair, subscribers, .. }: &FanOut| -> u64 {
            subscribers.iter().map(|one| pair.server.quic.stats(one.server).unwrap().received_datagrams).sum()
        };
        self.trickle(20, bytes);
        let before = received(self);
        self.trickle(100, bytes);
        let datagrams = received(self) - before;
        self.deliver();
        datagrams as f64 / (100 * self.subscribers.len()) as f64
    }
}

#[test]
fn a_hundred_subscribers_acknowledge_one_small_record_in_ten_at_most() {
    for (subscribers, mtu) in [(100, 1_452), (2, 8_900)] {
        let datagrams = FanOut::new(subscribers, true, mtu, MS / 10).datagrams_per_delivery(EVENT_BYTES);
        assert!(datagrams <= 0.1, "{datagrams} datagrams per delivery at an MTU of {mtu}");
    }
    assert!(FanOut::new(2, false, 1_452, MS / 10).datagrams_per_delivery(EVENT_BYTES) >= 0.49);
}

#[test]
fn subscribers_acknowledge_rarely_again_after_a_burst_and_after_losses() {
    let mut fan = FanOut::new(2, true, 1_452, MS / 10);
    fan.trickle(20, EVENT_BYTES);
    fan.publish(500_000);
    fan.pair.net.set_faults(Faults { loss_ppm: 5_000, ..Faults::none(MS / 10) });
    fan.deliver();
    fan.pair.net.set_faults(Faults::none(MS / 10));
    assert!(fan.pair.net.counts().lost > 0);
    assert!(fan.datagrams_per_delivery(EVENT_BYTES) <= 0.1);
}

#[test]
fn no_record_of_any_size_waits_for_a_delayed_ack() {
    for bytes in [20, EVENT_BYTES, 700, 1_000, 1_400, 3_000] {
        let mut fan = FanOut::new(2, true, 1_452, MS / 10);
        // The first records lower the frequency, and the later ones must restore it in time.
        for record in 0..80 {
            fan.publish(if record < 30 { 100 } else { bytes });
            assert!(fan.deliver() <= MS, "record {record} of {bytes} bytes");
        }
    }
}

#[test]
fn a_burst_after_a_trickle_is_as_fast_as_with_the_default_frequency() {
    for (mtu, trickled) in [1_452, 8_900].into_iter().flat_map(|mtu| (20..34).map(move |count| (mtu, count)))
    {
        let [default, adaptive] = [false, true].map(|ack_frequency| {
            let mut fan = FanOut::new(1, ack_frequency, mtu, MS / 2);
            fan.trickle(trickled, EVENT_BYTES);
            fan.publish(200_000);
            fan.deliver()
        });
        // The packets that were not yet acknowledged may cost one round trip.
        assert!(adaptive <= default + MS, "{adaptive:?} against {default:?}: MTU {mtu}, {trickled} records");
    }
}

#[test]
fn a_lost_request_for_the_default_frequency_is_repeated() {
    let [default, adaptive] = [false, true].map(|ack_frequency| {
        let mut fan = FanOut::new(1, ack_frequency, 1_452, MS / 2);
        fan.trickle(20, EVENT_BYTES);
        fan.pair.run_for(2 * ACK_DELAY);
        let (server, client) = (fan.pair.server.addr, fan.pair.client.addr);
        fan.pair.net.cut(server, client);
        fan.publish(200_000);
        fan.pair.run_for(MS);
        fan.pair.net.heal(server, client);
        fan.deliver()
    });
    assert!(adaptive < default + ACK_DELAY / 2, "{adaptive:?} against {default:?}");
}

#[test]
fn a_lossy_path_is_as_fast_as_with_the_default_frequency() {
    let [default, adaptive] = [false, true].map(|ack_frequency| {
        let mut fan = FanOut::new(2, ack_frequency, 1_452, MS);
        fan.pair.net.set_faults(Faults { loss_ppm: 30_000, ..Faults::none(MS) });
        let round = |_| {
            fan.trickle(40, EVENT_BYTES);
            fan.publish(100_000);
            fan.deliver()
        };
        (0..60).map(round).sum::<Duration>()
    });
    assert!(adaptive <= default.mul_f64(1.1), "{adaptive:?} against {default:?}");
}

#[test]
fn the_end_of_a_stream_is_acknowledged_as_soon_as_by_default() {
    let mut fan = FanOut::new(1, true, 1_452, MS / 10);
    fan.trickle(20, EVENT_BYTES);
    fan.pair.run_for(2 * ACK_DELAY);
    fan.trickle(1, EVENT_BYTES);
    fan.publish(EVENT_BYTES);
    assert!(fan.pair.server.quic.finish(fan.subscribers[0].server, fan.subscribers[0].stream));
    fan.pair.wait(MS, |pair| {
        pair.server.find(|_, event| matches!(event, QuicEvent::Finished { .. }).then_some(()))
    });
}

#[test]
fn the_outdated_loss_timers_of_a_fan_out_wake_the_server_once() {
    let mut fan = FanOut::new(20, true, 1_452, MS / 10);
    for Subscriber { server, stream, .. } in &fan.subscribers {
        fan.pair.server.quic.write(*server, *stream, &mut pattern(1, 2_000));
        fan.pair.run_for(MS / 10);
    }
    fan.pair.run_for(MS);
    let (quic, until, mut wakeups) = (&mut fan.pair.server.quic, fan.pair.clock + SECOND, 0);
    while let Some(at) = quic.next_timeout().filter(|at| *at < until) {
        quic.handle_timeouts(at);
        wakeups += 1;
    }
    assert!(wakeups <= 1, "{wakeups} wakeups");
}
