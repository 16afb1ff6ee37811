//! Real sockets on a core's ring, and without it.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use bytes::BytesMut;

use super::super::tests::{core, loopback_socket};
use super::super::{CoreJoin, spawn_core};
use super::*;
use crate::tcp::{Flow, Streams, TcpEvent, bind};
use crate::udp::{DEFAULT_PINNED_BYTES, Transmit};

const PATIENCE: Duration = Duration::from_secs(60);
const SPINS: [Duration; 2] = [Duration::ZERO, Duration::from_micros(50)];

fn start<T: Send + 'static>(
    spin: Duration,
    task: impl FnOnce(CoreIo) -> T + Send + 'static,
) -> (CoreJoin<T>, SocketAddr) {
    let (spec, socket) = core(spin);
    let addr = socket.local_addr();
    (spawn_core(spec, socket, |io| async move { task(io) }).unwrap(), addr)
}

/// Fails on a lost wakeup.
fn wait(io: &mut CoreIo) {
    let until = io.now() + PATIENCE;
    io.wait(Some(until));
    assert!(io.now() < until);
}

/// The teardown of a ring interrupts the thread that created it, and a read with a timeout is not restarted.
fn retrying(mut read: impl FnMut() -> io::Result<usize>) -> usize {
    loop {
        match read() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result.unwrap(),
        }
    }
}

fn abandon(io: &mut CoreIo) {
    io.wait.poller.abandon_ring(&io::Error::other("test"));
    io.exchange();
}

fn to(remote: SocketAddr, contents: &[u8]) -> Transmit<'_> {
    Transmit { remote, local_ip: None, ecn: None, segment_size: None, contents }
}

/// Echoes datagrams until an empty one arrives. One that says `abandon` does that to the ring.
fn echo_udp(mut io: CoreIo) -> crate::udp::UdpCounts {
    io.use_ring();
    loop {
        wait(&mut io);
        let mut datagrams = Vec::new();
        io.udp.recv(usize::MAX, |datagram| datagrams.push(datagram)).unwrap();
        if datagrams.iter().any(|datagram| datagram.data.is_empty()) {
            return io.udp.counts();
        }
        io.udp.send(datagrams.iter().map(|datagram| to(datagram.remote, &datagram.data)));
        if datagrams.iter().any(|datagram| datagram.data == b"abandon"[..]) {
            abandon(&mut io);
        }
    }
}

/// Sends each burst and expects it back in order.
fn round_trips(addr: SocketAddr, bursts: &[Vec<Vec<u8>>]) {
    let (client, mut buffer) = (UdpSocket::bind("127.0.0.1:0").unwrap(), vec![0; 65_536]);
    client.set_read_timeout(Some(PATIENCE)).unwrap();
    for burst in bursts {
        burst.iter().for_each(|datagram| _ = client.send_to(datagram, addr).unwrap());
        for datagram in burst {
            let len = retrying(|| client.recv(&mut buffer));
            assert!(buffer[..len] == datagram[..]);
        }
    }
    client.send_to(b"", addr).unwrap();
}

#[test]
fn light_traffic_makes_no_socket_calls_and_the_port_is_free_afterwards() {
    for spin in SPINS {
        let (join, addr) = start(spin, echo_udp);
        round_trips(addr, &Vec::from_iter((0..100).map(|number| vec![vec![number; 300]])));
        let counts = join.join().unwrap();
        assert_eq!((counts.recv_datagrams, counts.recv_calls, counts.send_calls), (101, 0, 0));
        UdpSocket::bind(addr).unwrap();
    }
}

#[test]
fn datagrams_keep_their_order_between_the_ring_and_system_calls() {
    let burst = |count: u8, len| Vec::from_iter((0..count).map(|number| vec![number; len]));
    let mixed = vec![vec![1; 10], vec![2; 30_000], vec![3; 10]];
    let cycle = [vec![burst(60, 20), mixed, burst(2, 60_000)], vec![burst(1, 20); 70]].concat();
    let bursts = [cycle.clone(), cycle.clone(), vec![vec![b"abandon".to_vec()]], cycle].concat();
    for spin in SPINS {
        let (join, addr) = start(spin, echo_udp);
        round_trips(addr, &bursts);
        assert!(join.join().unwrap().recv_calls > 0);
    }
}

/// Takes `requests` datagrams from `client` and sends it `responses`, in the broker's batches of 64. The client runs on the
/// core's thread, so the counts do not depend on the scheduler.
fn serve_turn(io: &mut CoreIo, client: &mut UdpIo, requests: usize, responses: usize) {
    client.send(vec![to(io.udp.local_addr(), &[1; 50]); requests]);
    let (mut received, until) = (0, io.now() + PATIENCE);
    while received < requests {
        wait(io);
        received += io.udp.recv(usize::MAX, |_| {}).unwrap().datagrams;
    }
    for batch in vec![to(client.local_addr(), &[2; 340]); responses].chunks(64) {
        assert_eq!(io.udp.send(batch.iter().copied()).datagrams, batch.len());
    }
    let mut delivered = 0;
    // A lone response leaves with the next wait.
    while responses > 1 && delivered < responses {
        assert!(io.now() < until);
        delivered += client.recv(usize::MAX, |_| {}).unwrap().datagrams;
    }
}

/// The core's system calls for 70 turns, each with the requests that `requests` gives for its number.
fn system_calls(has_ring: bool, requests: fn(usize) -> usize, responses: usize) -> u64 {
    let (join, _) = start(Duration::ZERO, move |mut io| {
        let mut client = UdpIo::new(loopback_socket(), DEFAULT_PINNED_BYTES);
        if !has_ring {
            abandon(&mut io);
        }
        io.use_ring();
        let calls = |io: &CoreIo| {
            let udp = io.udp.counts();
            io.wait.poller.system_calls() + udp.send_calls + udp.recv_calls + udp.recv_empty_calls
        };
        serve_turn(&mut io, &mut client, 1, 1);
        let before = calls(&io);
        (0..70).for_each(|turn| serve_turn(&mut io, &mut client, requests(turn), responses));
        calls(&io) - before
    });
    join.join().unwrap()
}

#[test]
fn a_delivery_to_one_of_100_subscribers_takes_at_most_a_twentieth_of_a_system_call() {
    for has_ring in [true, false] {
        // Each turn has a publish, and every seventh an ACK from each subscriber.
        let calls = system_calls(has_ring, |turn| if turn % 7 == 0 { 101 } else { 1 }, 101);
        assert!(calls <= 7_000 / 20, "{calls} calls for 7,000 deliveries; ring: {has_ring}");
    }
}

#[test]
fn a_lone_request_takes_one_system_call_on_the_ring_and_three_without_it() {
    // A signal, or a datagram that the kernel delivers late, can add a call.
    for (has_ring, each) in [(true, 1), (false, 3)] {
        let calls = system_calls(has_ring, |_| 1, 1);
        assert!(calls <= 70 * each + 10, "{calls} calls for 70 requests; ring: {has_ring}");
    }
}

#[test]
fn a_closed_port_ends_the_wait_and_costs_no_other_datagram() {
    let (join, _) = start(Duration::ZERO, |mut io| {
        let peer = || {
            let socket = loopback_socket();
            socket.queue_errors().unwrap();
            UdpIo::new(socket, DEFAULT_PINNED_BYTES)
        };
        io.set_peer_udp(Some([peer(), peer()]));
        io.use_ring();
        let [closed, open] = ["127.0.0.1:0"; 2].map(|addr| UdpSocket::bind(addr).unwrap());
        let remotes = [&closed, &open].map(|socket| socket.local_addr().unwrap());
        // A connected socket keeps its port, which looks closed to all other senders.
        closed.connect(remotes[1]).unwrap();
        for count in [1, 2] {
            let (port, mut reported) = (crate::quic::Port::Own, Vec::new());
            io.peer_udp(port).unwrap().send(remotes[..count].iter().map(|remote| to(*remote, b"x")));
            while reported.is_empty() {
                wait(&mut io);
                let udp = io.peer_udp(port).unwrap();
                udp.recv(usize::MAX, |_| {}).unwrap();
                udp.take_unreachable(|remote| reported.push(remote));
            }
            assert_eq!(reported, remotes[..1]);
        }
        open.set_read_timeout(Some(PATIENCE)).unwrap();
        retrying(|| open.recv(&mut [0]))
    });
    assert_eq!(join.join().unwrap(), 1);
}

/// Echoes connections until `count` have closed. Abandons the ring when it reads a `!`.
fn echo_tcp(io: &mut CoreIo, mut count: usize) {
    let (mut unsent, mut events) = (VecDeque::new(), Vec::new());
    while count > 0 {
        wait(io);
        io.tcp().unwrap().poll(&mut events);
        for (key, event) in events.drain(..) {
            let mut flow = if event == TcpEvent::Readable { Flow::Open } else { Flow::Blocked };
            while flow == Flow::Open {
                let mut received = BytesMut::new();
                flow = io.tcp().unwrap().read(key, &mut received, 5_000);
                if received == b"!"[..] {
                    abandon(io);
                } else if !received.is_empty() {
                    unsent.push_back(received.freeze());
                }
            }
            if flow == Flow::Closed {
                io.tcp().unwrap().close(key);
                count -= 1;
                break;
            }
            io.tcp().unwrap().write(key, &mut unsent);
        }
    }
}

#[test]
fn tcp_bytes_survive_full_sockets_on_the_ring_and_new_connections_survive_its_loss() {
    for spin in SPINS {
        let listener = bind(([127, 0, 0, 1], 0).into(), 1).unwrap().remove(0);
        let addr = listener.local_addr().unwrap();
        let (join, _) = start(spin, |mut io| {
            io.set_tcp(Some(Tcp::new(listener, None).unwrap()));
            io.use_ring();
            echo_tcp(&mut io, 3);
        });
        let connect =
            || TcpStream::connect(addr).inspect(|stream| stream.set_read_timeout(Some(PATIENCE)).unwrap());
        for last_words in [&b""[..], b"!", b""] {
            let mut stream = connect().unwrap();
            // The client reads nothing until it has written all, so the large echo fills the socket.
            for repeats in [1, 40, 60_000, 1] {
                let sent = Vec::from_iter(40..=250).repeat(repeats);
                sent.chunks(3_000).for_each(|part| stream.write_all(part).unwrap());
                let mut received = vec![0; sent.len()];
                stream.read_exact(&mut received).unwrap();
                assert!(received == sent);
            }
            stream.write_all(last_words).unwrap();
            if last_words.is_empty() {
                stream.shutdown(std::net::Shutdown::Write).unwrap();
            }
            assert_eq!(retrying(|| stream.read(&mut [0])), 0);
        }
        join.join().unwrap();
        assert!(connect().is_err());
    }
}
