//! Admits, starts and closes connections. Scope: one core's machine.
//! Owns: the counts behind the limits, the reasons for refusals, the wall clock that validation tokens carry.
//! Invariants: `held` counts slots, and `handshaking` and `open` count the slots in each phase; an accepted connection
//! produces no event before `Connected`; every connection that the caller knows of gets exactly one `Closed`.
//! Not here: TLS (tls, alpn), what a session does with a connection.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

#[cfg(not(feature = "ring"))]
use aws_lc_rs::{hkdf, hmac};
use bytes::Bytes;
use felix_wire::quic::{Backlog, CloseAware};
use foldhash::fast::RandomState;
use quinn_proto::crypto::rustls::{NoInitialCipherSuite, QuicClientConfig};
use quinn_proto::{
    ClientConfig, ConnectionId, Endpoint, EndpointConfig, EndpointEvent, Incoming, NoneTokenStore,
    ServerConfig, Side, TimeSource, VarInt,
};
#[cfg(feature = "ring")]
use ring::{hkdf, hmac};
use rustls::pki_types::CertificateDer;
use thiserror::Error;

use super::alpn::OptionalAlpn;
use super::cid::{self, CidSource};
use super::event::{CloseReason, ConnKey, FailedHandshake, PathReport, QuicEvent, RefusedCounts};
use super::machine::{Conn, Phase, Quic};
use super::settings::{QuicSettings, SettingsError};
use crate::clock::Tick;

/// Why a machine could not be created or given new TLS settings.
#[derive(Debug, Error)]
pub enum QuicError {
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The TLS provider lacks AES-128-GCM, with which every QUIC connection starts.
    #[error("the TLS configuration lacks TLS13_AES_128_GCM_SHA256")]
    NoInitialSuite,
    /// The operating system gave no random bytes.
    #[error("no random bytes from the operating system")]
    NoRandomness,
}

impl From<NoInitialCipherSuite> for QuicError {
    fn from(_: NoInitialCipherSuite) -> QuicError {
        QuicError::NoInitialSuite
    }
}

/// Why a connection could not be started. Nothing was sent.
#[derive(Debug, Error)]
pub enum ConnectError {
    /// `max_connections` are held.
    #[error("too many connections")]
    Full,
    /// The core index does not fit in one byte.
    #[error("core {0} cannot be named in a connection id")]
    NoSuchCore(u16),
    #[error("the TLS configuration lacks TLS13_AES_128_GCM_SHA256")]
    NoInitialSuite,
    /// The address or the server name is not usable.
    #[error(transparent)]
    Refused(#[from] quinn_proto::ConnectError),
}

/// Unix time for validation tokens, advanced by the ticks the machine is given.
#[derive(Debug)]
pub(super) struct Wall {
    unix_micros_at_zero: u64,
    /// Atomic only because the transport wants a shared object; one core reads and writes it.
    micros: AtomicU64,
}

impl Wall {
    pub(super) fn set(&self, now: Tick) {
        self.micros.store(now.as_micros(), Ordering::Relaxed);
    }
}

impl TimeSource for Wall {
    fn now(&self) -> SystemTime {
        let micros = self.unix_micros_at_zero.saturating_add(self.micros.load(Ordering::Relaxed));
        UNIX_EPOCH + Duration::from_micros(micros)
    }
}

/// The connection counts of one machine.
#[derive(Default)]
pub(super) struct Admission {
    refusing: bool,
    /// The TLS settings of `Quic::server`.
    crypto: Option<Arc<OptionalAlpn>>,
    held: usize,
    handshaking: usize,
    open: usize,
    per_ip: HashMap<IpAddr, usize, RandomState>,
    pub(super) refused: RefusedCounts,
    /// Identifies the last attempt, to count it once: a hello with a post-quantum key share takes two packets.
    last_attempt: Option<(ConnectionId, bool)>,
    last_failure: Option<FailedHandshake>,
}

impl Admission {
    pub(super) fn held(&mut self, ip: IpAddr) {
        self.held += 1;
        self.handshaking += 1;
        *self.per_ip.entry(ip).or_default() += 1;
    }

    pub(super) fn freed(&mut self, ip: IpAddr) {
        self.held -= 1;
        if let Some(count) = self.per_ip.get_mut(&ip) {
            *count -= 1;
            if *count == 0 {
                self.per_ip.remove(&ip);
            }
        }
    }

    pub(super) fn connected(&mut self, conn: &mut Conn, events: &mut VecDeque<(ConnKey, QuicEvent)>) {
        if conn.phase == Phase::Handshake {
            conn.phase = Phase::Open;
            self.handshaking -= 1;
            self.open += 1;
            events.push_back((conn.key, QuicEvent::Connected));
        }
    }

    /// Records that the connection ended for `reason`. Emits `Closed` once, and only if the caller knows of the
    /// connection.
    pub(super) fn closed(
        &mut self,
        conn: &mut Conn,
        reason: CloseReason,
        events: &mut VecDeque<(ConnKey, QuicEvent)>,
    ) {
        match conn.phase {
            Phase::Handshake => self.handshaking -= 1,
            Phase::Open => self.open -= 1,
            Phase::Closing | Phase::Gone => return,
        }
        if conn.phase == Phase::Handshake && conn.inner.side() == Side::Server {
            self.refused.failed += 1;
            self.last_failure = Some(FailedHandshake { remote: conn.inner.remote_address(), reason });
            conn.phase = Phase::Gone;
            return;
        }
        conn.phase = Phase::Closing;
        events.push_back((conn.key, QuicEvent::Closed { reason }));
    }
}

impl Quic {
    /// A machine that accepts connections with `tls` (`None`: it only connects). `zero` is what `Tick::ZERO` means;
    /// only differences to it matter.
    pub fn new(
        settings: QuicSettings,
        tls: Option<Arc<rustls::ServerConfig>>,
        zero: Instant,
    ) -> Result<Quic, QuicError> {
        settings.check()?;
        let transport = Arc::new(settings.transport());
        Quic::with_transport(settings, transport, tls, zero)
    }

    /// As `new`, for settings already checked and transport settings derived from them.
    pub(super) fn with_transport(
        settings: QuicSettings,
        transport: Arc<quinn_proto::TransportConfig>,
        tls: Option<Arc<rustls::ServerConfig>>,
        zero: Instant,
    ) -> Result<Quic, QuicError> {
        let secret = match settings.seed {
            Some(seed) => seed,
            None => {
                let mut bytes = [0; 32];
                aws_lc_rs::rand::fill(&mut bytes).map_err(|_| QuicError::NoRandomness)?;
                bytes
            }
        };
        let ids = CidSource::new(&secret, 0, settings.core, settings.cores);
        let cids = (CidSource::new(&secret, 1, settings.core, settings.cores), ids.target.clone());
        let reset_key = hmac::Key::new(hmac::HMAC_SHA256, &settings.reset_key);
        let mut config = EndpointConfig::new(Arc::new(reset_key));
        config.cid_generator(move || Box::new(ids.clone()));
        config.rng_seed(settings.seed);
        if config.max_udp_payload_size(settings.max_udp_payload).is_err() {
            unreachable!("checked to be within what QUIC allows");
        }
        let wall =
            Arc::new(Wall { unix_micros_at_zero: settings.unix_micros_at_zero, micros: AtomicU64::new(0) });
        let endpoint = Endpoint::new(Arc::new(config), None, true, None);
        let mut quic = Quic::assemble(settings, transport, endpoint, wall, cids, zero);
        if let Some(tls) = tls {
            quic.set_server_tls(&tls)?;
        }
        Ok(quic)
    }

    /// Uses `tls` for new connections. A client that offers ALPN must match its `alpn_protocols`; a client that offers
    /// none is accepted without ALPN. Existing connections, including those still handshaking, are unaffected.
    pub fn set_server_tls(&mut self, tls: &Arc<rustls::ServerConfig>) -> Result<(), QuicError> {
        let crypto = Arc::new(OptionalAlpn::new(tls)?);
        let token_key = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(&self.settings.token_key);
        self.admission.crypto = Some(Arc::clone(&crypto));
        let mut server = ServerConfig::new(crypto, Arc::new(token_key));
        server.transport_config(Arc::clone(&self.transport));
        server.time_source(self.wall.clone());
        self.endpoint.set_server_config(Some(Arc::new(server.clone())));
        self.server = Some(server);
        Ok(())
    }

    /// Sets whether new connections are refused. Existing connections, including those still handshaking, are
    /// unaffected.
    pub fn refuse_new(&mut self, refuse: bool) {
        self.admission.refusing = refuse;
    }

    pub fn max_connections(&self) -> usize {
        self.settings.max_connections
    }

    /// Changes the limit for new connections.
    pub fn set_max_connections(&mut self, max: usize) {
        self.settings.max_connections = max;
    }

    /// Connections that are `Connected` and not `Closed`.
    pub fn connection_count(&self) -> usize {
        self.admission.open
    }

    /// The latest incoming handshake that failed since the last call. Such connections produce no events.
    pub fn take_failed_handshake(&mut self) -> Option<FailedHandshake> {
        self.admission.last_failure.take()
    }

    /// Decides immediately whether to accept an incoming connection.
    pub(super) fn admit(&mut self, at: Instant, incoming: Incoming) {
        let is_home = !cid::is_aimed(incoming.orig_dst_cid());
        let may_move = is_home && incoming.may_retry() && !self.admission.refusing;
        let homes = self.homes.as_mut().filter(|_| may_move);
        if let Some(core) = homes.and_then(|homes| homes.redirect(incoming.orig_dst_cid())) {
            return self.retry(incoming, core);
        }
        // An attempt that returns after a Retry has the same id, and can be refused for another reason.
        let attempt = Some((*incoming.orig_dst_cid(), incoming.remote_address_validated()));
        let is_new = std::mem::replace(&mut self.admission.last_attempt, attempt) != attempt;
        let counts = &self.admission;
        let remote = incoming.remote_address();
        let ip = remote.ip();
        let of_ip = counts.per_ip.get(&ip).copied().unwrap_or(0);
        let over_ip = self.settings.max_connections_per_ip.is_some_and(|max| of_ip >= max);
        let refused = &mut self.admission.refused;
        let refusal = if self.admission.refusing {
            Some((&mut refused.closing, None))
        } else if self.admission.held >= self.settings.max_connections {
            Some((&mut refused.full, Some(self.settings.full_reason)))
        } else if over_ip {
            Some((&mut refused.per_ip, Some(self.settings.per_ip_reason)))
        } else {
            None
        };
        if let Some((count, reason)) = refusal {
            *count += u64::from(is_new);
            return self.refuse_incoming(at, incoming, reason);
        }
        // A first packet's address may be forged, so the upper half of each limit is reserved for proven addresses.
        let crowded = self.admission.handshaking >= self.settings.retry_above_handshakes
            || self.admission.held >= self.settings.max_connections / 2
            || self.settings.max_connections_per_ip.is_some_and(|max| of_ip >= max / 2);
        if crowded && !incoming.remote_address_validated() && incoming.may_retry() {
            self.admission.refused.retried += u64::from(is_new);
            return self.retry(incoming, self.settings.core);
        }
        let backlog = Arc::new(Backlog::default());
        let config = self.server.clone().map(|mut config| {
            config.crypto = backlog.server(config.crypto);
            Arc::new(config)
        });
        match self.endpoint.accept(incoming, at, &mut self.scratch, config) {
            Ok((handle, inner)) => {
                let key = self.insert(handle, inner, backlog);
                if let (Some(homes), Some(conn)) = (&self.homes, &mut self.slots[key.slot()])
                    && is_home
                {
                    conn.is_home = true;
                    homes.add();
                }
            }
            Err(error) => {
                self.admission.refused.failed += 1;
                self.admission.last_failure = Some(FailedHandshake { remote, reason: error.cause.into() });
                if let Some(meta) = error.response {
                    self.queue_response(meta);
                }
            }
        }
    }

    /// Makes the client start again, with proof of its address and with a connection id that leads to `core`.
    fn retry(&mut self, incoming: Incoming, core: u16) {
        match self.cid_target.with(core, || self.endpoint.retry(incoming, &mut self.scratch)) {
            Ok(meta) => self.queue_response(meta),
            Err(error) => self.endpoint.ignore(error.into_incoming()),
        }
    }

    /// Responds with `CONNECTION_REFUSED`, and keeps no state.
    fn refuse_incoming(&mut self, at: Instant, incoming: Incoming, reason: Option<&'static str>) {
        let (Some(reason), Some(crypto), Some(mut config)) =
            (reason, &self.admission.crypto, self.server.clone())
        else {
            let meta = self.endpoint.refuse(incoming, &mut self.scratch);
            return self.queue_response(meta);
        };
        config.crypto = Arc::new(crypto.refusing(reason));
        match self.endpoint.accept(incoming, at, &mut self.scratch, Some(Arc::new(config))) {
            Err(error) => error.response.into_iter().for_each(|meta| self.queue_response(meta)),
            // The packet is not the start of the hello. That one gets the refusal.
            Ok((handle, _)) => drop(self.endpoint.handle_event(handle, EndpointEvent::drained())),
        }
    }

    /// Starts a connection to `remote`, whose certificate must be valid for `server_name` (a DNS name or an IP
    /// address). `core` selects a core of a server that shares its port between cores; `None` lets the server choose.
    ///
    /// `Connected` or `Closed` follows.
    pub fn connect(
        &mut self,
        now: Tick,
        tls: Arc<rustls::ClientConfig>,
        remote: SocketAddr,
        server_name: &str,
        core: Option<u16>,
    ) -> Result<ConnKey, ConnectError> {
        if self.admission.held >= self.settings.max_connections {
            return Err(ConnectError::Full);
        }
        let core = match core.map(|core| (core, u8::try_from(core))) {
            None => None,
            Some((_, Ok(byte))) => Some(byte),
            Some((core, Err(_))) => return Err(ConnectError::NoSuchCore(core)),
        };
        let first: ConnectionId = self.first_cids.first_destination(core);
        let crypto = QuicClientConfig::try_from(tls).map_err(|_| ConnectError::NoInitialSuite)?;
        let backlog = Arc::new(Backlog::default());
        let mut config = ClientConfig::new(backlog.client(Arc::new(crypto)));
        config.transport_config(Arc::clone(&self.transport));
        config.token_store(Arc::new(NoneTokenStore));
        config.initial_dst_cid_provider(Arc::new(move || first));
        let at = self.instant(now);
        let (handle, inner) = self.endpoint.connect(at, config, remote, server_name)?;
        Ok(self.insert(handle, inner, backlog))
    }

    /// Closes a connection and sends the peer `code` and `reason`, truncated to fit one packet. `Closed` with reason
    /// `Local` follows. Unacknowledged data may be lost.
    pub fn close(&mut self, now: Tick, key: ConnKey, code: VarInt, reason: Bytes) {
        let at = self.instant(now);
        if let Some(conn) = self.open_conn_mut(key) {
            CloseAware::prepare_close(conn.inner.congestion_state().clone_box());
            conn.inner.close(at, code, reason);
            self.touch(key.slot);
            self.close_locally(key);
        }
    }

    /// Closes every connection as `close` does, including those still handshaking. Meant for shutdown, because it scans
    /// all connections.
    pub fn close_all(&mut self, now: Tick, code: VarInt, reason: &Bytes) {
        let keys: Vec<ConnKey> = self.slots.iter().flatten().map(|conn| conn.key).collect();
        for key in keys {
            self.close(now, key, code, reason.clone());
        }
    }

    /// Connections that still hold a slot: open, handshaking, or closed and draining for a few round trips.
    pub fn held_count(&self) -> usize {
        self.admission.held
    }

    /// The peer's current address, which changes if a client migrates.
    pub fn remote_address(&self, key: ConnKey) -> Option<SocketAddr> {
        Some(self.conn(key)?.inner.remote_address())
    }

    /// The certificates that the peer presented, leaf first; `None` if it presented none.
    pub fn peer_certificates(&self, key: ConnKey) -> Option<Vec<CertificateDer<'static>>> {
        let identity = self.conn(key)?.inner.crypto_session().peer_identity()?;
        identity.downcast().ok().map(|certificates| *certificates)
    }

    /// The path statistics of a connection.
    pub fn stats(&self, key: ConnKey) -> Option<PathReport> {
        let stats = self.conn(key)?.inner.stats();
        Some(PathReport {
            rtt: stats.path.rtt,
            mtu: stats.path.current_mtu,
            congestion_window: stats.path.cwnd,
            sent_packets: stats.path.sent_packets,
            lost_packets: stats.path.lost_packets,
            received_datagrams: stats.udp_rx.datagrams,
        })
    }
}
