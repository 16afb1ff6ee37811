//! Two brokers' links over a simulated network.

mod codec;
pub(crate) mod decoders;
mod sharing;

use felix_logstore::id::ShardKey;
use felix_replica::{Assignment, Ballot, Batch, Body, Content, Message, Session};
use felix_runtime::quic::{CLIENT_ALPN, Transmits, client_tls};
use felix_runtime::sim::{Faults, SimNet};
use felix_wire::id::{Generation, Incarnation, Offset, ShardIndex};

use super::connection::{BACKLOG_BYTES_MAX, frame_stream};
use super::frame::{Hello, VERSIONS, Versions};
use super::*;
use crate::admin_messages::Routes;
use crate::cluster::PeerHealth::{Dead, Silent, Up};
use crate::cluster::ReplicaRoute;
use crate::fixtures::peers::{addr, cluster, env, node, parts};
use crate::id::{ShardId, StreamUid};

const STEP: Duration = Duration::from_millis(1);
const SHARD: ShardKey = ShardKey { name: 7, incarnation: Incarnation(9) };

#[derive(Clone, Copy, PartialEq)]
enum State {
    Running,
    Paused,
    Killed,
}

struct End {
    peers: Peers,
    env: Env,
    state: State,
    socket: Vec<bytes::BytesMut>,
    events: Vec<LinkEvent>,
    health: Vec<Option<PeerHealth>>,
}

impl End {
    fn new(boot: u64, tls: PeerTls) -> End {
        let env = env(boot);
        let peers = Peers::new(parts(tls, boot as u8));
        End { peers, env, state: State::Running, socket: Vec::new(), events: Vec::new(), health: Vec::new() }
    }

    /// The events since the last call, with each message as its number.
    fn take(&mut self) -> String {
        let word = |event| match event {
            LinkEvent::Message(envelope) => envelope.message.session.number.to_string(),
            LinkEvent::Reset(_) => "reset".to_owned(),
            LinkEvent::Congested { congested, .. } => format!("congested={congested}"),
        };
        self.events.drain(..).map(word).collect::<Vec<_>>().join(" ")
    }

    fn link(&self) -> &Link {
        self.peers.links.values().next().unwrap()
    }
}

struct Pair {
    ends: [End; 2],
    net: SimNet,
    now: Tick,
}

impl Pair {
    fn new() -> Pair {
        let ends = [0, 1].map(|index| End::new(index as u64 + 1, TestCa::get().tls(&node(index))));
        Pair { ends, net: SimNet::new(1, Faults::none(STEP)), now: Tick::ZERO }
    }

    fn connected() -> Pair {
        let mut pair = Pair::new();
        (0..2).for_each(|index| pair.route(index, true));
        pair.run(250);
        for end in &mut pair.ends {
            assert_eq!(end.take(), "reset");
            assert_eq!(std::mem::take(&mut end.health), [Some(Up)]);
        }
        pair
    }

    /// Gives one end routes with the current processes, with or without a replica that both hold.
    fn route(&mut self, index: usize, shared: bool) {
        let mut routes = Routes::new(1, [], []);
        routes.cluster = cluster(index, &self.ends.each_ref().map(|end| end.env.boot));
        let members = [0, 1].map(|n| felix_replica::Member { node: node(n), salt: 0 }).into();
        let assignment = Assignment { members, ..Assignment::new(Ballot::default(), node(0), Vec::new()) };
        let replica = ReplicaRoute {
            verification: 0,
            logs: [SHARD; 2],
            salt: 0,
            spread: 0,
            pin: None,
            assignment,
            first_term: Default::default(),
        };
        let shard = ShardId { stream: StreamUid(1), shard: ShardIndex(0) };
        routes.cluster.replicas.extend(shared.then(|| (shard, Arc::new(replica))));
        let End { peers, env, .. } = &mut self.ends[index];
        env.routes = Arc::new(routes);
        peers.apply_routes(env);
    }

    fn send(&mut self, from: usize, number: u64, bytes: &Bytes) {
        self.send_for(SHARD, from, number, bytes);
    }

    fn send_for(&mut self, shard: ShardKey, from: usize, number: u64, bytes: &Bytes) {
        let batch = Batch {
            term: Generation(1),
            offsets: Offset(0)..Offset(1),
            content: Content::Records(bytes.clone()),
        };
        let message = Message {
            session: Session { ballot: Ballot { term: batch.term, process: 0 }, number },
            body: Body::Append { log: 0, batch },
        };
        let peer = PeerCore { node: node(1 - from), core: CoreId(0) };
        self.ends[from].peers.send(Envelope { peer, shard, message });
    }

    fn run(&mut self, millis: u32) {
        let mut batch = Transmits::new(8);
        for _ in 0..millis {
            self.now += STEP;
            while let Some(delivery) = self.net.poll(self.now) {
                let to = usize::from(delivery.to == addr(1));
                match self.ends[to].state {
                    State::Killed => self.ends[1 - to].peers.handle_unreachable(delivery.to),
                    _ => self.ends[to].socket.push(delivery.bytes),
                }
            }
            for (index, end) in
                self.ends.iter_mut().enumerate().filter(|(_, end)| end.state == State::Running)
            {
                end.env.now = self.now;
                for data in end.socket.drain(..) {
                    end.peers.make_room(data.len(), &end.env);
                    end.peers.quic.handle_datagram(self.now, addr(1 - index), None, None, data);
                }
                end.peers.run(&end.env);
                end.events.extend(std::iter::from_fn(|| end.peers.poll_event()));
                end.health.extend(std::iter::from_fn(|| end.peers.poll_report()).map(|report| report.health));
                end.peers.flush(&end.env);
                while end.peers.quic.poll_transmit(self.now, &mut batch) > 0 {
                    for datagram in batch.iter().flat_map(|transmit| transmit.datagrams()) {
                        self.net.send(self.now, addr(index), addr(1 - index), datagram);
                    }
                    batch.clear();
                }
            }
        }
    }

    /// Broker 0 has rejected broker 1, which has learned why.
    fn assert_rejected(&self, why: &str) {
        assert!(self.ends[0].env.counters.get(Counter::PeerRejections) > 0, "{why}");
        let failure = &self.ends[1].link().failure;
        assert!(failure.contains(why), "{failure}");
    }
}

#[test]
fn crossing_dials_leave_one_ordered_link_on_a_rough_network() {
    for seed in 0..20 {
        let mut pair = Pair { net: SimNet::new(seed, Faults::rough(STEP)), ..Pair::new() };
        (0..2).for_each(|index| pair.route(index, true));
        pair.run(1_000);
        for from in 0..2 {
            pair.ends[from].take();
            (0..6).for_each(|number| pair.send(from, number, &vec![0; 10_usize.pow(number as u32)].into()));
        }
        pair.run(1_000);
        for end in &mut pair.ends {
            assert_eq!((&*end.take(), end.peers.conns.len()), ("0 1 2 3 4 5", 1), "seed {seed}");
        }
    }
}

#[test]
fn large_batches_arrive_ready_for_direct_io_and_are_gathered_before_the_turn() {
    let mut pair = Pair::connected();
    // Opens the congestion window.
    pair.send(0, 0, &vec![0; 4 << 20].into());
    pair.run(200);
    assert_eq!(pair.ends[1].take(), "0");
    let sent: Bytes = (0..70_000).map(|at| (at % 251) as u8).collect();
    (1..5).for_each(|number| pair.send(0, number, &sent));
    pair.ends[1].state = State::Paused;
    pair.run(5);
    let End { peers, env, socket, .. } = &mut pair.ends[1];
    for data in socket.drain(..) {
        peers.make_room(data.len(), env);
        peers.quic.handle_datagram(pair.now, addr(0), None, None, data);
    }
    let Some(LinkEvent::Message(Envelope { message, .. })) = peers.poll_event() else {
        panic!("not gathered")
    };
    let Body::Append { batch: Batch { content: Content::Records(bytes), .. }, .. } = message.body else {
        panic!()
    };
    let bytes = bytes.try_into_mut().expect("not shared");
    assert!(bytes == sent && bytes.capacity() >= sent.len().next_multiple_of(4_096));
    assert_eq!(bytes.as_ptr().addr() % 4_096, 0);
    pair.ends[1].state = State::Running;
    pair.run(20);
    assert_eq!(pair.ends[1].take(), "2 3 4");
}

#[test]
fn a_killed_broker_is_dead_within_200_ms_and_its_successor_gets_a_link() {
    let mut pair = Pair::connected();
    pair.ends[1].state = State::Killed;
    pair.run(200);
    assert_eq!(pair.ends[0].health, [Some(Dead)]);
    pair.send(0, 1, &Bytes::new());
    pair.run(5_000);
    pair.ends[1] = End::new(3, TestCa::get().tls(&node(1)));
    (0..2).for_each(|index| pair.route(index, true));
    pair.run(20);
    pair.send(0, 2, &Bytes::new());
    pair.run(20);
    assert_eq!(pair.ends[0].health, [Some(Dead), None, Some(Up)]);
    assert_eq!(pair.ends.each_mut().map(End::take), ["reset reset", "reset 2"]);
}

#[test]
fn an_idle_link_detects_a_kill_and_tolerates_a_pause_at_any_phase() {
    for phase in (0..200).step_by(20) {
        let mut pair = Pair::connected();
        for (state, millis) in [
            (State::Running, 2_000 + phase),
            (State::Paused, 1_700),
            (State::Running, 2_000),
            (State::Killed, 250),
        ] {
            assert_eq!(pair.ends[0].health, []);
            pair.ends[1].state = state;
            pair.run(millis);
        }
        assert_eq!(pair.ends[0].health, [Some(Dead)]);
    }
}

#[test]
fn one_icmp_error_is_confirmed_by_silence_and_refuted_by_a_reply() {
    for phase in (0..200).step_by(20) {
        let mut pair = Pair::connected();
        for (state, health) in [(State::Running, &[][..]), (State::Paused, &[Some(Dead)])] {
            pair.run(2_000 + phase);
            pair.ends[1].state = state;
            pair.ends[0].peers.handle_unreachable(addr(1));
            pair.run(210);
            assert_eq!(pair.ends[0].health, health);
        }
    }
}

#[test]
fn a_stopped_or_replaced_process_is_dead_without_icmp() {
    let mut pair = Pair::connected();
    let End { peers, env, .. } = &mut pair.ends[1];
    peers.stop(env);
    pair.run(5);
    assert_eq!(pair.ends[0].health, [Some(Dead)]);

    let mut pair = Pair::connected();
    // The same transport keys, as after a restart.
    pair.ends[1] = End::new(2 + 256, TestCa::get().tls(&node(1)));
    pair.run(200);
    assert_eq!(pair.ends[0].health, [Some(Dead)]);
}

#[test]
fn a_short_pause_of_the_peer_or_any_pause_of_our_own_raises_no_suspicion() {
    for (millis, expected) in [(1_800, &[][..]), (5_000, &[Some(Silent), Some(Up)])] {
        let mut pair = Pair::connected();
        pair.ends[1].state = State::Paused;
        pair.run(millis);
        pair.ends[1].state = State::Running;
        pair.run(3_000);
        assert_eq!(pair.ends[0].health, expected);
        assert_eq!(pair.ends[1].health, []);
        assert_eq!(pair.ends[0].events.is_empty(), expected.is_empty());
    }
}

#[test]
fn a_one_way_partition_is_silence_at_both_ends_until_it_heals() {
    for from in 0..2 {
        let mut pair = Pair::connected();
        pair.net.cut(addr(from), addr(1 - from));
        pair.run(2_100);
        assert!(pair.ends.iter().all(|end| end.health == [Some(Silent)]));
        pair.run(20_000);
        pair.net.heal(addr(from), addr(1 - from));
        pair.run(1_000);
        assert!(pair.ends.iter().all(|end| end.health == [Some(Silent), Some(Up)]));
        assert_eq!(pair.ends.each_mut().map(End::take), ["reset reset"; 2]);
    }
}

#[test]
fn repeated_partitions_of_any_length_leave_no_link_on_the_shared_port() {
    for first in (500..7_000).step_by(500) {
        let mut pair = Pair::new();
        pair.route(0, true);
        pair.route(1, false);
        for millis in [first, 3_000, 5_000, 7_000] {
            pair.ends[1].state = State::Paused;
            pair.run(millis);
            pair.ends[1].socket.clear();
            pair.ends[1].state = State::Running;
            pair.run(3_000);
            let link = pair.ends[0].link();
            assert_eq!((link.health, link.port), (Some(Up), Port::Own), "{first} ms, then {millis} ms");
        }
    }
}

#[test]
fn a_peer_never_reached_is_silent_and_forgotten_with_the_last_shared_replica() {
    let mut pair = Pair::new();
    pair.ends[1].state = State::Paused;
    pair.route(0, true);
    pair.run(2_200);
    pair.route(0, false);
    pair.run(11_000);
    assert_eq!(pair.ends[0].health, [Some(Silent), None]);
    assert_eq!(pair.ends[0].peers.next_timeout(), None);
}

#[test]
fn a_backlog_congests_the_link_without_delaying_pings_and_has_a_hard_limit() {
    let mut pair = Pair::connected();
    let megabyte = Bytes::from(vec![0; 1 << 20]);
    pair.net.set_faults(Faults::none(Duration::from_millis(150)));
    (0..40).for_each(|number| pair.send(0, number, &megabyte));
    pair.run(3_000);
    assert_eq!(pair.ends[0].take(), "congested=true");
    pair.run(15_000);
    assert_eq!((&*pair.ends[0].take(), pair.ends[1].events.len()), ("congested=false", 40));
    (0..(BACKLOG_BYTES_MAX >> 20) + 8).for_each(|_| pair.send(0, 0, &megabyte));
    pair.run(2);
    assert_eq!(pair.ends[0].take(), "congested=true reset");
    assert_eq!(pair.ends[0].health, []);
}

#[test]
fn wrong_certificates_are_rejected_in_both_directions() {
    let (ca, good) = (TestCa::get(), TestCa::get().tls(&node(1)));
    let roots = ca.identity(&node(1)).roots;
    let foreign = PeerIdentity { roots: roots.clone(), ..TestCa::new("other").identity(&node(1)) };
    let anonymous = |alpn| PeerTls { client: Arc::new(client_tls(&roots, alpn).unwrap()), ..good.clone() };
    for (tls, why) in [
        (foreign.tls().unwrap(), "UnknownIssuer"),
        (ca.tls(&node(2)), "not valid for name"),
        (ca.tls(&NodeId::new("localhost").unwrap()), "not valid for name"),
        (anonymous(&[tls::ALPN]), "no certificates"),
        (anonymous(&[]), "no certificates"),
        (anonymous(&[CLIENT_ALPN]), "protocol"),
    ] {
        let both = !Arc::ptr_eq(&tls.server, &good.server);
        let mut pair = Pair::new();
        pair.ends[1] = End::new(2, tls);
        pair.route(0, both);
        pair.route(1, true);
        pair.run(20);
        pair.assert_rejected(why);
        assert!(!both || pair.ends[0].link().failure.contains(why), "{:?}", pair.ends[0].link());
        assert_eq!(pair.ends.each_mut().map(End::take), [""; 2]);
    }
}

#[test]
fn a_wrong_hello_is_rejected_with_the_reason() {
    let purpose = Purpose::Replication;
    let good =
        Hello { versions: VERSIONS, purpose, node: node(1), core: CoreId(0), process: 2, to_process: 1 };
    for (hello, why) in [
        (Hello { versions: Versions { oldest: 3, newest: 3 }, ..good.clone() }, "peer protocol 3 to 3"),
        (Hello { versions: Versions { oldest: 8, newest: 9 }, ..good.clone() }, "peer protocol 8 to 9"),
        (Hello { core: CoreId(1), ..good.clone() }, "has no core 1"),
        (Hello { purpose: Purpose::ForwardIn, ..good }, "another link"),
    ] {
        let mut pair = Pair::new();
        (0..2).for_each(|index| pair.route(index, index == 1));
        let End { peers, env, .. } = &mut pair.ends[1];
        peers.dial(env);
        // Without a node id, it sends no hello of its own.
        env.routes = Arc::default();
        pair.run(10);
        pair.ends[1].peers.conns.values_mut().for_each(|conn| conn.writer.frame(&hello));
        pair.run(10);
        pair.assert_rejected(why);
    }
}

#[test]
fn a_malformed_frame_resets_the_link_which_then_recovers() {
    for (bytes, why) in
        [(&b"\xff\xff\xff\xff"[..], "exceeds the limit"), (b"\x01\0\0\0x", "middle of a field")]
    {
        let mut pair = Pair::connected();
        let conn = pair.ends[1].link().conn.unwrap();
        pair.ends[1].peers.quic.write(conn, frame_stream(), &mut Bytes::from_static(bytes));
        pair.run(3);
        pair.assert_rejected(why);
        pair.run(100);
        assert_eq!(pair.ends.each_mut().map(End::take), ["reset reset"; 2]);
    }
}
