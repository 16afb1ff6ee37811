//! A client's socket and QUIC machine with a plain poll loop around them. Scope: one per load thread.
//! Owns: the socket, the machine, the batch of outgoing datagrams.
//! Invariants: `wait` returns at once while anything is left to do; nothing is lost when the socket is full.
//! Not here: the protocol on the connections (`load`), the server's loop (`sink`).

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_runtime::quic::{
    CLIENT_ALPN, ConnKey, KEY_BYTES, Quic, QuicSettings, Transmits, VarInt, client_tls,
};
use felix_runtime::udp::{BindError, BufferSizes, DEFAULT_PINNED_BYTES, PortSocket, ReusePortGroup, UdpIo};
use felix_runtime::{Clock, Tick};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::LoadError;
use crate::target::Target;

/// Bytes received before the machine runs.
const RECV_BYTES: usize = 1 << 20;
/// Trains in one send batch.
const TRANSMITS: usize = 64;
/// A wait without a deadline still wakes up this often.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// A client's UDP socket and the QUIC machine that it drives.
pub(crate) struct Endpoint {
    pub quic: Quic,
    udp: UdpIo,
    clock: Clock,
    batch: Transmits,
    /// The last receive emptied the socket.
    drained: bool,
    /// The last send found the socket full.
    blocked: bool,
}

impl Endpoint {
    /// A client endpoint that can reach `remote`, with datagrams of up to `mtu` bytes. Also minimizes the timer slack
    /// of the calling thread, which should be the thread that drives the endpoint.
    ///
    /// # Errors
    /// The socket cannot be created, or the settings are out of range.
    pub(crate) fn open(remote: SocketAddr, mtu: u16) -> io::Result<Endpoint> {
        let local = if remote.is_ipv4() {
            SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0))
        } else {
            SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0))
        };
        // The default timer slack of 50 us would add to every open-loop latency. If the call fails, the default stays.
        let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1));
        let (socket, _) = bind(local).map_err(io::Error::other)?;
        let clock = Clock::start();
        let settings = QuicSettings {
            mtu_upper_bound: mtu,
            max_udp_payload: mtu.max(4_096),
            conn_window_before_auth: 64 << 20,
            idle_timeout: Duration::from_secs(30),
            keep_alive: Some(Duration::from_secs(2)),
            // A client sends no stateless resets and validates no addresses.
            ..QuicSettings::new([0; KEY_BYTES], [0; KEY_BYTES])
        };
        let quic = Quic::new(settings, None, clock.zero()).map_err(io::Error::other)?;
        Ok(Endpoint {
            quic,
            udp: UdpIo::new(socket, DEFAULT_PINNED_BYTES),
            clock,
            batch: Transmits::new(TRANSMITS),
            drained: false,
            blocked: false,
        })
    }

    /// Starts a connection to one of the target's brokers, aimed at `core` if there is one.
    pub(crate) fn connect(
        &mut self,
        target: &Target,
        address: SocketAddr,
        core: Option<u16>,
    ) -> Result<ConnKey, LoadError> {
        let tls = Arc::new(client_tls(&target.roots, &[CLIENT_ALPN]).map_err(LoadError::connect)?);
        self.quic
            .connect(self.clock.now(), tls, address, &target.server_name, core)
            .map_err(LoadError::connect)
    }

    /// Closes every connection and notifies the server.
    pub(crate) fn close(&mut self) {
        self.quic.close_all(self.clock.now(), VarInt::from_u32(0), &Bytes::new());
        self.transmit();
    }

    pub(crate) fn now(&self) -> Tick {
        self.clock.now()
    }

    /// Receives datagrams and fires due timers. Events are ready afterwards.
    ///
    /// # Errors
    /// The socket is unusable.
    pub(crate) fn receive(&mut self) -> io::Result<Tick> {
        let now = self.clock.now();
        let quic = &mut self.quic;
        let outcome = self.udp.recv(RECV_BYTES, |datagram| {
            quic.handle_datagram(now, datagram.remote, datagram.local_ip, datagram.ecn, datagram.data);
        })?;
        self.drained = outcome.drained;
        self.quic.handle_timeouts(now);
        Ok(now)
    }

    /// Sends until nothing is left or the socket is full.
    pub(crate) fn transmit(&mut self) {
        self.blocked = transmit(&mut self.quic, self.clock, &mut self.udp, &mut self.batch);
    }

    /// Waits for a datagram, for room to send when the socket was full, for the machine's next deadline, or for
    /// `until`, whichever comes first.
    ///
    /// # Errors
    /// The socket is unusable.
    pub(crate) fn wait(&mut self, until: Option<Tick>) -> io::Result<()> {
        if !self.drained || (self.quic.has_work() && !self.blocked) {
            return Ok(());
        }
        let now = self.clock.now();
        let latest = now + WAIT_MAX;
        let due = self.quic.next_timeout().into_iter().chain(until).min().map_or(latest, |at| at.min(latest));
        let left = due.saturating_since(now);
        if left.is_zero() {
            return Ok(());
        }
        let timeout = Timespec { tv_sec: 0, tv_nsec: left.subsec_nanos().into() };
        let flags = if self.blocked { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN };
        match poll(&mut [PollFd::new(&self.udp, flags)], Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Binds the socket of a single core, and returns it with its address.
pub(crate) fn bind(address: SocketAddr) -> Result<(PortSocket, SocketAddr), BindError> {
    let group = ReusePortGroup::bind(address, 1, BufferSizes::default())?;
    Ok((group.sockets.into_iter().next().ok_or(BindError::NoCores)?, group.local_addr))
}

/// Sends until nothing is left or the socket is full. Returns true if it is full.
pub(crate) fn transmit(quic: &mut Quic, clock: Clock, udp: &mut UdpIo, batch: &mut Transmits) -> bool {
    loop {
        if batch.is_empty() {
            quic.poll_transmit(clock.now(), batch);
        }
        if batch.is_empty() {
            return false;
        }
        let outcome = udp.send(batch.iter());
        batch.advance(outcome.taken);
        if outcome.blocked {
            return true;
        }
    }
}
