//! How shards share a link, and in what groups their batches arrive.

use super::*;

const QUIET: ShardKey = ShardKey { name: 99, ..SHARD };

impl Pair {
    /// Runs for a millisecond, in which about `bytes` reach broker 1. The rest waits in `queue`, up to 20 ms' worth.
    fn run_limited(&mut self, bytes: usize, queue: &mut VecDeque<bytes::BytesMut>) {
        while let Some(delivery) = self.net.poll(self.now + STEP) {
            if delivery.to == addr(0) {
                self.ends[0].socket.push(delivery.bytes);
            } else if queue.iter().map(|data| data.len()).sum::<usize>() < 20 * bytes {
                queue.push_back(delivery.bytes);
            }
        }
        let socket = &mut self.ends[1].socket;
        while socket.iter().map(|data| data.len()).sum::<usize>() < bytes
            && let Some(data) = queue.pop_front()
        {
            socket.push(data);
        }
        self.run(1);
    }

    /// The shard and number of each message that broker 1 has received.
    fn arrivals(&self) -> Vec<(ShardKey, u64)> {
        let arrival = |event: &LinkEvent| match event {
            LinkEvent::Message(envelope) => (envelope.shard, envelope.message.session.number),
            other => panic!("{other:?}"),
        };
        self.ends[1].events.iter().map(arrival).collect()
    }
}

#[test]
fn a_quiet_shard_waits_for_about_one_batch_of_each_busy_shard_and_every_shard_keeps_its_order() {
    const BATCH_BYTES: usize = 256 << 10;
    for busy in [1, 3] {
        let (mut pair, mut queue) = (Pair::connected(), VecDeque::new());
        let shards: Vec<_> = (0..busy).map(|name| ShardKey { name, ..SHARD }).collect();
        let batch = Bytes::from(vec![0; BATCH_BYTES]);
        let batches = 24 / busy as u64;
        for shard in &shards {
            (0..batches).for_each(|number| pair.send_for(*shard, 0, number, &batch));
        }
        for number in 0..4 {
            (0..37).for_each(|_| pair.run_limited(8_000, &mut queue));
            let received = |pair: &Pair| pair.ends[1].env.counters.get(Counter::PeerReceivedBytes) as usize;
            let before = received(&pair);
            let on_the_path: usize = queue.iter().map(|data| data.len()).sum();
            pair.send_for(QUIET, 0, number, &vec![0; 256].into());
            while !pair.arrivals().contains(&(QUIET, number)) {
                pair.run_limited(8_000, &mut queue);
                assert!(pair.now < Tick::ZERO + 5_000 * STEP);
            }
            // One more for what the transport has taken.
            let (ahead, most) = ((received(&pair) - before).saturating_sub(on_the_path), shards.len() + 1);
            assert!(ahead <= most * BATCH_BYTES, "{ahead} bytes were ahead, with {busy} busy shards");
        }
        assert!(pair.arrivals().len() < 24, "the link was busy throughout");
        pair.ends[1].socket.extend(queue);
        pair.run(1_000);
        for shard in shards {
            let numbers =
                pair.arrivals().into_iter().filter(|(of, _)| *of == shard).map(|(_, number)| number);
            assert!(numbers.eq(0..batches));
        }
    }
}

#[test]
fn small_batches_that_were_sent_together_reach_the_hosts_together_unless_the_rest_is_late() {
    for (is_late, expected) in [(false, &[12][..]), (true, &[1, 11])] {
        let mut pair = Pair::connected();
        // Opens the congestion window.
        pair.send(0, 0, &vec![0; 4 << 20].into());
        pair.run(200);
        (0..12).for_each(|number| pair.send(0, number, &vec![0; 16 << 10].into()));
        pair.ends[1].state = State::Paused;
        pair.run(5);
        let End { peers, env, socket, .. } = &mut pair.ends[1];
        let (mut groups, mut received) = (Vec::new(), 0);
        let mut turn = |peers: &mut Peers, env: &Env| {
            peers.run(env);
            groups.extend(Some(std::iter::from_fn(|| peers.poll_event()).count()).filter(|count| *count > 0));
        };
        for data in socket.drain(..) {
            let was_first = received <= 16 << 10;
            received += data.len();
            peers.quic.handle_datagram(env.now, addr(0), None, None, data);
            turn(peers, env);
            if is_late && was_first && received > 16 << 10 {
                env.now = peers.conns.values().find_map(|conn| conn.burst.deadline()).unwrap();
                assert!(peers.next_timeout() <= Some(env.now));
                turn(peers, env);
            }
        }
        assert_eq!(groups, expected);
    }
}

#[test]
fn a_distant_link_carries_more_than_its_first_window_in_a_round_trip() {
    let mut pair = Pair { net: SimNet::new(1, Faults::none(25 * STEP)), ..Pair::new() };
    (0..2).for_each(|index| pair.route(index, index == 0));
    pair.run(300);
    let batch = Bytes::from(vec![0; 256 << 10]);
    (0..128).for_each(|number| pair.send(0, number, &batch));
    let per_round_trip = (0..20).map(|_| {
        pair.run(50);
        (std::mem::take(&mut pair.ends[1].events).len() * batch.len()) as u64
    });
    let most = per_round_trip.max().unwrap();
    assert!(most > SEND_WINDOW * 3 / 2, "{most} bytes");
}
