use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::net::UnixDatagram;
use std::rc::Rc;

use super::poller::Interest;
use super::*;
use crate::file::ring::CompletionSource;
use crate::udp::{BufferSizes, DEFAULT_PINNED_BYTES, ReusePortGroup};

pub(super) fn loopback_socket() -> PortSocket {
    let group = ReusePortGroup::bind(([127, 0, 0, 1], 0).into(), 1, BufferSizes::default());
    group.expect("a free port").sockets.remove(0)
}

pub(super) fn core(spin: Duration) -> (CoreSpec, PortSocket) {
    let spec = CoreSpec {
        index: 0,
        cpu: None,
        spin,
        name: "test-core".to_owned(),
        pinned_bytes: DEFAULT_PINNED_BYTES,
        clock: Clock::start(),
        waker: CoreWaker::new(),
    };
    (spec, loopback_socket())
}

/// Fake disks that are always busy, and have a completion whenever the socket has received a byte.
struct Busy(std::net::UdpSocket);

impl Busy {
    fn new() -> Busy {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a port");
        socket.set_nonblocking(true).expect("a socket can");
        Busy(socket)
    }
}

impl CompletionSource for Busy {
    fn has_completions(&self) -> bool {
        self.0.peek(&mut [0]).is_ok()
    }

    fn fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    fn is_busy(&self) -> bool {
        true
    }
}

#[test]
fn room_after_a_blocked_send_ends_the_wait() {
    let (spec, socket) = core(Duration::ZERO);
    let join = spawn_core(spec, socket, |mut io| async move {
        io.udp.pretend_blocked();
        io.wait(None)
    });
    assert_eq!(join.expect("the core starts").join().expect("the core ends"), Wake::Writable);
}

#[test]
fn a_completion_of_a_disk_ends_the_wait_before_and_while_the_core_sleeps() {
    let (spec, socket) = core(Duration::from_secs(60));
    let join = spawn_core(spec, socket, |mut io| async move {
        let disks = Rc::new(Busy::new());
        let to = disks.0.local_addr().expect("bound");
        io.hear(disks.clone());
        let client = std::net::UdpSocket::bind("127.0.0.1:0").expect("a client port");
        client.send_to(b"x", to).expect("sent");
        let first = io.wait(None);
        let second = io.wait(None);
        disks.0.recv(&mut [0]).expect("one byte");
        let later = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(20));
            client.send_to(b"x", to).expect("sent");
        });
        let third = io.wait(None);
        later.join().expect("it sent");
        disks.0.recv(&mut [0]).expect("one byte");
        let until = io.now() + Duration::from_millis(5);
        [first, second, third, io.wait(Some(until))]
    });
    let wakes = join.expect("the core starts").join().expect("the core ends");
    assert_eq!(wakes, [Wake::Completion, Wake::Completion, Wake::Completion, Wake::Deadline]);
}

#[test]
fn a_wait_beside_disk_operations_hears_every_ring() {
    let (spec, socket) = core(Duration::ZERO);
    let bell = spec.waker.clone();
    let (heard, mut hearing) = crate::mailbox::channel_from_core::<()>(1);
    let join = spawn_core(spec, socket, move |mut io| async move {
        io.hear(Rc::new(Busy::new()));
        let mut slowest = Duration::ZERO;
        for _ in 0..5_000 {
            let before = io.now();
            while io.wait(None) != Wake::Rung {}
            slowest = slowest.max(io.now().saturating_since(before));
            heard.try_send(()).expect("the other side waits for it");
        }
        slowest
    });
    let join = join.expect("the core starts");
    for _ in 0..5_000 {
        bell.wake();
        assert_eq!(futures::executor::block_on(hearing.recv()), Some(()));
    }
    let slowest = join.join().expect("the core ends");
    assert!(slowest < Duration::from_secs(2), "a ring was heard after {slowest:?}");
}

#[test]
fn the_poller_reports_exactly_the_ready_descriptors_with_and_without_a_ring() {
    for has_ring in [true, false] {
        let mut poller = poller::Poller::new();
        if !has_ring {
            poller.abandon_ring(&io::Error::other("test"));
        }
        // More than fit in the ring's submission or completion queue.
        let pairs: Vec<_> = (0..200).map(|_| UnixDatagram::pair().unwrap()).collect();
        let keys: Vec<_> =
            pairs.iter().map(|(ours, _)| poller.add(ours.as_raw_fd(), Interest::Read)).collect();
        assert_eq!(poller.poll(Some(Duration::from_millis(1))), []);
        for (_, theirs) in &pairs {
            theirs.send(b"x").unwrap();
        }
        // Both polls have fired, but neither may be reported.
        pairs[199].0.recv(&mut [0]).unwrap();
        poller.remove(keys[0]);
        for _ in 0..2 {
            let mut ready = poller.poll(None).to_vec();
            ready.sort_unstable();
            assert_eq!(ready, keys[1..199]);
        }
    }
}

#[test]
fn a_watched_descriptor_ends_the_wait_and_is_closed_once_unwatched() {
    for spin in [Duration::ZERO, Duration::from_secs(60)] {
        let (spec, socket) = core(spin);
        let (ours, theirs) = UnixDatagram::pair().unwrap();
        let join = spawn_core(spec, socket, |mut io| async move {
            let ours = Rc::new(ours);
            let key = io.watch(ours.clone(), Interest::Read);
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    std::thread::sleep(Duration::from_millis(20));
                    theirs.send(b"x").unwrap();
                });
                assert_eq!(io.wait(None), Wake::Watched);
            });
            assert_eq!(io.ready().collect::<Vec<_>>(), [key]);
            ours.recv(&mut [0]).unwrap();
            drop(ours);
            assert_eq!(io.wait(Some(io.now() + Duration::from_millis(1))), Wake::Deadline);
            io.unwatch(key);
            assert!(theirs.send(b"x").is_err(), "the ring keeps the socket open");
        });
        join.unwrap().join().unwrap();
    }
}
