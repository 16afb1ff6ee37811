//! Connections over loopback.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use super::*;
use crate::quic::{client_tls, server_tls};

fn loopback() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

/// Echoes one connection until it closes, and returns how often a write blocked.
fn echo(tcp: &mut Tcp) -> usize {
    let deadline = Instant::now() + Duration::from_secs(60);
    let (mut unsent, mut events, mut blocked) = (VecDeque::new(), Vec::new(), 0);
    while Instant::now() < deadline {
        tcp.poll(&mut events);
        for (key, event) in events.drain(..) {
            let mut flow = if event == TcpEvent::Readable { Flow::Open } else { Flow::Blocked };
            while flow == Flow::Open {
                let mut received = BytesMut::new();
                flow = tcp.read(key, &mut received, 10_000);
                unsent.extend(Some(received.freeze()).filter(|bytes| !bytes.is_empty()));
            }
            if flow == Flow::Closed {
                return blocked;
            }
            blocked += usize::from(tcp.write(key, &mut unsent) == Flow::Blocked);
        }
        std::thread::yield_now();
    }
    panic!("the connection did not close");
}

#[test]
fn bytes_survive_blocked_writes_with_and_without_tls() {
    let key = rcgen::KeyPair::generate().unwrap();
    let chain = vec![
        rcgen::CertificateParams::new(["localhost".into()]).unwrap().self_signed(&key).unwrap().der().clone(),
    ];
    for secure in [false, true] {
        let listener = bind(loopback(), 1).unwrap().remove(0);
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let server = server_tls(chain.clone(), key.serialize_der().try_into().unwrap()).unwrap();
        let mut tcp = Tcp::new(listener, secure.then_some(&server)).unwrap();
        let tls = Arc::new(client_tls(&chain, &[]).unwrap());
        let client = std::thread::spawn(move || {
            fn round_trip(mut stream: impl Read + Write) {
                let sent: Vec<u8> = (0..=250).collect::<Vec<u8>>().repeat(100_000);
                stream.write_all(&sent).unwrap();
                let mut received = vec![0; sent.len()];
                stream.read_exact(&mut received).unwrap();
                assert!(received == sent);
            }
            let session = rustls::ClientConnection::new(tls, "localhost".try_into().unwrap()).unwrap();
            if secure { round_trip(rustls::StreamOwned::new(session, stream)) } else { round_trip(stream) }
        });
        assert!(echo(&mut tcp) > 0);
        client.join().unwrap();
    }
}

#[test]
fn cores_share_a_port_but_brokers_do_not() {
    let listeners = bind(loopback(), 3).unwrap();
    let addr = listeners[0].local_addr().unwrap();
    assert!(listeners.iter().all(|listener| listener.local_addr().unwrap() == addr));
    assert_eq!(bind(addr, 3).unwrap_err().kind(), io::ErrorKind::AddrInUse);
}
