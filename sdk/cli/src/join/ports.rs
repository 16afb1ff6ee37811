//! Checks that a new machine's ports are free, and that it and the cluster reach each other's peer ports.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::time::Duration;

use felix_control::{MachineCheck, MachineRequest, VERSION_PROBE_BYTES, version_probe};
use felix_sdk_tools::failure::{Failure, Kind, Outcome};

use crate::machine::Machine;

const DATAGRAM_WAIT: Duration = Duration::from_secs(1);
const CONNECT_WAIT: Duration = Duration::from_secs(3);
const PROBES: u32 = 3;

/// The machine's ports, held during the control plane's check. It is not yet known which servers will run.
pub struct Listeners {
    instance: Outcome<Vec<TcpListener>>,
    broker: Outcome<UdpSocket>,
}

impl Listeners {
    pub fn open(machine: &Machine<'_>) -> Listeners {
        let (args, host) = (machine.args, &machine.host);
        let tcp = |flag: &str, addr: SocketAddr| {
            TcpListener::bind(addr).map_err(|error| taken(flag, "TCP", addr, &error))
        };
        let udp = |addr: SocketAddr| {
            UdpSocket::bind(addr).map_err(|error| taken("--broker-port", "UDP", addr, &error))
        };
        let instance = [host.bind(args.port), host.bind(args.port + 1), machine.metrics_bind(args.port)];
        let broker = || {
            udp(host.bind(args.broker_port))?;
            tcp("--broker-port", machine.metrics_bind(args.broker_port))?;
            args.kafka.then(|| tcp("--kafka-port", host.bind(args.kafka_port))).transpose()?;
            udp(host.bind(args.broker_port + 1))
        };
        Listeners {
            instance: instance.into_iter().map(|addr| tcp("--port", addr)).collect(),
            broker: broker(),
        }
    }

    pub fn verify(self, check: &MachineCheck, request: &MachineRequest) -> Outcome {
        let blocked = |message: String| Err(Failure::new(Kind::Unreachable, message));
        if check.runs_instance {
            let peers = &self.instance?[1];
            let has_arrived = peers.set_nonblocking(true).is_ok() && peers.accept().is_ok();
            let elsewhere = (!has_arrived).then(|| "another machine has that address".to_owned());
            if let Some(why) = check.instance_unreachable.clone().or(elsewhere) {
                let address = request.instance.peer_url.trim_start_matches("https://");
                return blocked(format!(
                    "the control plane cannot reach this machine at {address} ({why}); admit that TCP port in the firewall, \
                     or correct --host"
                ));
            }
        }
        if !check.runs_broker {
            return Ok(());
        }
        if !receives(&self.broker?, |datagram| datagram == String::from(request.attempt).as_bytes()) {
            let address = request.broker_peer_addr;
            return blocked(format!(
                "the cluster cannot reach this machine at {address}; admit that UDP port in the firewall"
            ));
        }
        // One is enough: a machine that replaces another may find that one still listed.
        let mut peers = check.broker_peers.iter();
        match peers.clone().next().filter(|_| !peers.any(|(_, address)| responds(address))) {
            Some((name, address)) if is_loopback(address) && !request.broker_peer_addr.ip().is_loopback() => {
                blocked(format!(
                    "{name} advertises {address}; set node_advertise_addr in its broker.toml, and restart it"
                ))
            }
            Some((name, address)) => {
                blocked(format!("cannot reach {name} at {address}; admit that UDP port in its firewall"))
            }
            None => Ok(()),
        }
    }
}

fn is_loopback(address: &str) -> bool {
    address.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback())
}

/// Checks that `--host` leads to this machine, where the first broker will look for the control plane.
pub fn check_own_host(machine: &Machine<'_>) -> Outcome {
    let (bind, address) =
        (machine.host.bind(machine.args.port + 1), machine.host.address(machine.args.port + 1));
    let listener = TcpListener::bind(bind).map_err(|error| taken("--port", "TCP", bind, &error))?;
    match leads_to(&address, &listener) {
        true => Ok(()),
        false => {
            Err(Failure::usage(format!("this machine cannot reach itself at {address}; correct --host")))
        }
    }
}

/// Whether a connection to `address` arrives at `listener`.
pub fn leads_to(address: &str, listener: &TcpListener) -> bool {
    let mut targets = address.to_socket_addrs().into_iter().flatten();
    let arrives =
        |target| TcpStream::connect_timeout(&target, CONNECT_WAIT).is_ok() && listener.accept().is_ok();
    listener.set_nonblocking(true).is_ok() && targets.any(arrives)
}

/// This machine's address on the route to the first of these URLs that has one.
pub fn source_towards(urls: &[String]) -> Outcome<IpAddr> {
    let mut problem = String::new();
    for url in urls {
        match connect(url.trim_start_matches("https://")).and_then(|socket| socket.local_addr()) {
            Ok(source) => return Ok(source.ip()),
            Err(error) => problem = format!("{url}: {error}"),
        }
    }
    Err(Failure::new(Kind::Unreachable, format!("cannot reach the control plane's peer port at {problem}")))
}

/// Sends nothing.
fn connect(address: &str) -> io::Result<UdpSocket> {
    let mut targets = Vec::from_iter(address.to_socket_addrs()?);
    // Servers that were set up with a name may listen only on IPv4.
    targets.sort_by_key(SocketAddr::is_ipv6);
    let connect = |target: SocketAddr| {
        let socket = UdpSocket::bind(if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        socket.connect(target).map(|()| socket)
    };
    targets.into_iter().map(connect).reduce(Result::or).ok_or(io::ErrorKind::NotFound)?
}

/// Whether a QUIC server listens at `address`.
fn responds(address: &str) -> bool {
    let probe = version_probe(rand::random());
    connect(address)
        .is_ok_and(|socket| (0..PROBES).any(|_| socket.send(&probe).is_ok() && receives(&socket, |_| true)))
}

fn receives(socket: &UdpSocket, is_expected: impl Fn(&[u8]) -> bool) -> bool {
    let mut buffer = [0; VERSION_PROBE_BYTES];
    // The brokers of a cluster may still be calling an earlier machine at this address.
    let datagrams =
        std::iter::from_fn(|| socket.recv(&mut buffer).ok().map(|size| is_expected(&buffer[..size])));
    socket.set_read_timeout(Some(DATAGRAM_WAIT)).is_ok() && datagrams.take(1_000).any(|expected| expected)
}

fn taken(flag: &str, protocol: &str, address: SocketAddr, error: &io::Error) -> Failure {
    Failure::other(format!(
        "cannot use {protocol} port {address}: {error}; free it, or choose another with {flag}"
    ))
}
