//! A UDP relay that delays and drops datagrams, for measuring over a distant network where netem is not available.
//! Scope: one per process, with a socket and a thread for each client address.
//! Invariants: datagrams keep their order; a full queue drops them, as a router would.

use std::collections::HashMap;
use std::convert::Infallible;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

/// Datagrams in flight, both directions together.
const QUEUE_MAX: usize = 32_768;
/// Further client addresses are ignored.
const CLIENTS_MAX: usize = 1_024;
const SOCKET_BUFFER_BYTES: usize = 8 << 20;
const DATAGRAM_BYTES_MAX: usize = 65_536;

/// The network to imitate.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Link {
    /// Address that clients use instead of the broker's.
    #[arg(long, value_name = "IP:PORT")]
    listen: SocketAddr,
    /// Address of the broker.
    #[arg(long, value_name = "IP:PORT")]
    to: SocketAddr,
    /// Round-trip time to add, such as 20ms.
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = round_trip)]
    rtt: Duration,
    /// Percentage of datagrams to drop in each direction.
    #[arg(long, value_name = "PERCENT", default_value = "0", value_parser = percentage)]
    loss: f64,
}

fn round_trip(text: &str) -> Result<Duration, String> {
    let time = felix_process::input::duration(text).map_err(|error| error.to_string())?;
    if time <= Duration::from_secs(60) { Ok(time) } else { Err("expected at most 60s".to_owned()) }
}

fn percentage(text: &str) -> Result<f64, &'static str> {
    let number = text.trim_end_matches('%').parse().ok();
    number.filter(|number| (0.0..=100.0).contains(number)).ok_or("expected a percentage from 0 to 100")
}

struct Delayed {
    due: Instant,
    socket: Arc<UdpSocket>,
    to: SocketAddr,
    data: Vec<u8>,
}

impl Link {
    /// Relays until receiving fails.
    ///
    /// # Errors
    /// A socket cannot be created or read.
    pub(crate) fn run(self) -> io::Result<Infallible> {
        let explain =
            |error: io::Error| io::Error::other(format!("cannot listen on {}: {error}", self.listen));
        let front = UdpSocket::bind(self.listen).map_err(explain)?;
        let addr = front.local_addr()?;
        if addr.port() == self.to.port()
            && (addr.ip() == self.to.ip() || addr.ip().is_unspecified() && self.to.ip().is_loopback())
        {
            return Err(io::Error::other("--listen and --to name the same socket"));
        }
        eprintln!(
            "relaying {addr} to {}, adding {:?} per round trip and {}% loss",
            self.to, self.rtt, self.loss
        );
        self.relay(front)
    }

    fn relay(self, front: UdpSocket) -> io::Result<Infallible> {
        let server = self.to;
        let (queue, delayed) = sync_channel::<Delayed>(QUEUE_MAX);
        thread::spawn(move || {
            for Delayed { due, socket, to, data } in delayed {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                // A failed send is one more lost datagram.
                let _ = socket.send_to(&data, to);
            }
        });
        let front = widen(front)?;
        let any: IpAddr =
            if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let mut clients = HashMap::new();
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            let (len, client) = front.recv_from(&mut buffer)?;
            if !clients.contains_key(&client) && clients.len() < CLIENTS_MAX {
                let back = widen(UdpSocket::bind((any, 0))?)?;
                clients.insert(client, back.clone());
                let (front, queue) = (front.clone(), queue.clone());
                thread::spawn(move || {
                    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
                    while let Ok((len, from)) = back.recv_from(&mut buffer) {
                        if from == server {
                            self.pass(&queue, &front, client, &buffer[..len]);
                        }
                    }
                });
            }
            if let Some(back) = clients.get(&client) {
                self.pass(&queue, back, server, &buffer[..len]);
            }
        }
    }

    fn pass(self, queue: &SyncSender<Delayed>, socket: &Arc<UdpSocket>, to: SocketAddr, data: &[u8]) {
        let random = 100.0 * RandomState::new().hash_one(()) as f64 / u64::MAX as f64;
        if random >= self.loss {
            let due = Instant::now() + self.rtt / 2;
            let _ = queue.try_send(Delayed { due, socket: socket.clone(), to, data: data.to_vec() });
        }
    }
}

/// Enlarges the receive buffer, so that bursts add no loss of their own.
fn widen(socket: UdpSocket) -> io::Result<Arc<UdpSocket>> {
    socket2::SockRef::from(&socket).set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
    Ok(Arc::new(socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_return_to_their_client_after_the_round_trip_and_some_are_lost() {
        let bind = || UdpSocket::bind("127.0.0.1:0").unwrap();
        let (front, server, client) = (bind(), bind(), bind());
        let (listen, to, rtt) =
            (front.local_addr().unwrap(), server.local_addr().unwrap(), Duration::from_millis(20));
        thread::spawn(move || Link { listen, to, rtt, loss: 30.0 }.relay(front));
        thread::spawn(move || {
            let mut byte = [0];
            while let Ok((_, from)) = server.recv_from(&mut byte) {
                server.send_to(&byte, from).unwrap();
            }
        });
        let sent = Instant::now();
        (0..100).for_each(|number| _ = client.send_to(&[number], listen).unwrap());
        client.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let receive = || {
            let mut byte = [0];
            client.recv(&mut byte).unwrap();
            byte[0]
        };
        // About 49 of the 100 return, in order.
        let first: Vec<u8> = (0..20).map(|_| receive()).collect();
        assert!(sent.elapsed() >= rtt && first.is_sorted() && first[19] > 19, "{first:?}");
    }
}
