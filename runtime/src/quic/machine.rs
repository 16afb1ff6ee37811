//! The QUIC machine of one core. Scope: one per core, on that core.
//! Owns: the endpoint, all its connections, their timers, which of them have events or data to send.
//! Invariants: a touched connection is settled (it exchanges events with the endpoint) before its next event or
//! transmit is returned; a connection with data to send stays marked until it reports that none is left, and only then
//! is its next deadline read; nothing scans all connections.
//! Not here: streams (streams), accepting and closing (admission), sockets (udp).

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use felix_wire::quic::{AckFrequency, Backlog, CongestionControl};
use foldhash::fast::RandomState;
use quinn_proto::{
    Connection, ConnectionHandle, DatagramEvent, EcnCodepoint, Endpoint, Event, ServerConfig, Side,
    StreamEvent, StreamId, TransportConfig,
};

use super::admission::{Admission, Wall};
use super::cid::{self, CidSource, Target};
use super::event::{CloseReason, ConnKey, QuicEvent, RefusedCounts};
use super::homes::Homes;
use super::settings::QuicSettings;
use super::timers::Timers;
use super::transmit::{Port, Transmits, segments_for};
use super::windows::Windows;
use crate::clock::Tick;

type Set<T> = std::collections::HashSet<T, RandomState>;

/// The limit on responses that belong to no connection (refusals, retries, version negotiation, stateless resets) and
/// wait for the next `poll_transmit`. The excess is dropped: they are best effort, and mostly caused by floods.
const RESPONSES_MAX: usize = 256;

/// One connection.
pub(super) struct Conn {
    pub(super) inner: Connection,
    pub(super) key: ConnKey,
    /// The address it counts against in the per-address limit.
    pub(super) ip: IpAddr,
    port: Port,
    /// Whether it is queued for settling.
    touched: bool,
    /// Whether it is queued for sending.
    dirty: bool,
    /// It has accepted bytes since its send window was last considered for growth.
    pub(super) has_written: bool,
    pub(super) phase: Phase,
    /// The transport is done with it. The slot is freed as soon as `Closed` has been returned.
    drained: bool,
    /// Streams announced as readable and not read to their end since.
    pub(super) readable: Set<StreamId>,
    pub(super) backlog: Arc<Backlog>,
    /// Present if we may ask the peer for fewer ACKs.
    pub(super) acks: Option<AckFrequency>,
    /// It aimed at no core, so it counts in `Homes`.
    pub(super) is_home: bool,
}

impl Conn {
    /// Records that `stream` has nothing left to read.
    pub(super) fn read_dry(&mut self, stream: StreamId) {
        self.readable.remove(&stream);
        // A touched connection may hold data that was not announced yet.
        if self.readable.is_empty() && !self.touched {
            self.backlog.drained();
        }
    }
}

/// The lifecycle phase of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Not `Connected` yet.
    Handshake,
    Open,
    /// `Closed` is queued; events before it may still be read.
    Closing,
    /// `Closed` was returned, or the caller never knew of the connection. Only the transport still uses it.
    Gone,
}

/// The QUIC machine of one core: datagrams and time in, events and datagrams out.
///
/// One pass: `handle_datagram` for everything received, `handle_timeouts`, `poll_event` until `None` with the reads and
/// writes that follow from it, `poll_transmit` until it reports nothing; then wait for a datagram or `next_timeout`.
/// Waiting while `has_work` only adds latency.
pub struct Quic {
    pub(super) endpoint: Endpoint,
    pub(super) settings: QuicSettings,
    pub(super) transport: Arc<TransportConfig>,
    /// The template for accepted connections; `None` on a machine that only connects.
    pub(super) server: Option<ServerConfig>,
    pub(super) zero: Instant,
    pub(super) wall: Arc<Wall>,
    pub(super) first_cids: CidSource,
    /// The core that the endpoint's new ids lead to.
    pub(super) cid_target: Target,
    pub(super) homes: Option<Homes>,
    /// By slot, which is also the endpoint's handle.
    pub(super) slots: Vec<Option<Box<Conn>>>,
    pub(super) next_epoch: u32,
    pub(super) admission: Admission,
    pub(super) windows: Windows,
    timers: Timers,
    events: VecDeque<(ConnKey, QuicEvent)>,
    touched: VecDeque<u32>,
    dirty: VecDeque<u32>,
    /// Bytes that the first connection in `dirty` has sent since it became the first.
    burst_bytes: usize,
    responses: VecDeque<(quinn_proto::Transmit, Vec<u8>)>,
    /// The endpoint writes its responses here.
    pub(super) scratch: Vec<u8>,
}

impl Quic {
    pub(super) fn assemble(
        settings: QuicSettings,
        transport: Arc<TransportConfig>,
        endpoint: Endpoint,
        wall: Arc<Wall>,
        (first_cids, cid_target): (CidSource, Target),
        zero: Instant,
    ) -> Quic {
        Quic {
            endpoint,
            homes: settings.homes.clone().map(|counts| Homes::new(counts, settings.core, settings.cores)),
            settings,
            transport,
            server: None,
            zero,
            wall,
            first_cids,
            cid_target,
            slots: Vec::new(),
            next_epoch: 0,
            admission: Admission::default(),
            windows: Windows::default(),
            timers: Timers::default(),
            events: VecDeque::new(),
            touched: VecDeque::new(),
            dirty: VecDeque::new(),
            burst_bytes: 0,
            responses: VecDeque::new(),
            scratch: Vec::new(),
        }
    }

    /// The core that owns a datagram, of `cores` that share the port: byte 6 of a long header, byte 1 of a short one,
    /// modulo `cores`. `None` for a datagram that is too short. Call it before any endpoint sees the datagram.
    pub fn core_of_datagram(data: &[u8], cores: u16) -> Option<u16> {
        cid::core_of_datagram(data, cores)
    }

    /// Whether a datagram has a long header, as only those of a handshake do.
    #[inline]
    pub fn may_start_connection(data: &[u8]) -> bool {
        data.first().is_some_and(|byte| byte & 0x80 != 0)
    }

    /// Chooses the socket of a connection that has just been started.
    pub fn set_port(&mut self, key: ConnKey, port: Port) {
        if let Some(conn) = self.conn_mut(key) {
            conn.port = port;
        }
    }

    /// Takes one received datagram, already split from a GRO train. `ecn` are the two ECN bits. Never fails: invalid
    /// datagrams are dropped or answered as QUIC specifies.
    pub fn handle_datagram(
        &mut self,
        now: Tick,
        remote: SocketAddr,
        local_ip: Option<IpAddr>,
        ecn: Option<u8>,
        data: BytesMut,
    ) {
        let at = self.instant(now);
        let ecn = ecn.and_then(EcnCodepoint::from_bits);
        self.wall.set(now);
        self.scratch.clear();
        match self.endpoint.handle(at, remote, local_ip, ecn, data, &mut self.scratch) {
            None => {}
            Some(DatagramEvent::ConnectionEvent(handle, event)) => {
                if let Some(conn) = self.slots.get_mut(handle.0).and_then(Option::as_mut) {
                    conn.inner.handle_event(event);
                    self.touch(conn_slot(handle));
                }
            }
            Some(DatagramEvent::NewConnection(incoming)) => self.admit(at, incoming),
            Some(DatagramEvent::Response(meta)) => self.queue_response(meta),
        }
    }

    /// The next moment at which `handle_timeouts` has something to do; may be early, never late. Valid after
    /// `poll_transmit` has been drained.
    pub fn next_timeout(&mut self) -> Option<Tick> {
        self.timers.next()
    }

    /// Like `next_timeout`, but never early. It costs more, and spares an idle core a wakeup for each acknowledged packet.
    pub fn next_exact_timeout(&mut self) -> Option<Tick> {
        loop {
            let (at, slot) = self.timers.first()?;
            let due = self.slots[slot as usize].as_mut().and_then(|conn| conn.inner.poll_timeout());
            let due = due.map(|due| self.tick(due));
            if due.is_some_and(|due| due <= at) {
                return Some(at);
            }
            self.timers.disarm(slot);
            if let Some(later) = due {
                self.timers.arm(slot, later);
            }
        }
    }

    /// Fires every timer that is due.
    pub fn handle_timeouts(&mut self, now: Tick) {
        self.review_windows(now);
        let at = self.instant(now);
        let mut was_early = false;
        while let Some(slot) = self.timers.pop_due(now) {
            let Some(conn) = self.slots[slot as usize].as_mut() else { continue };
            match conn.inner.poll_timeout() {
                Some(due) if due <= at => {
                    conn.inner.handle_timeout(at);
                    self.touch(slot);
                }
                Some(later) => {
                    let later = self.tick(later);
                    self.timers.arm(slot, later);
                    was_early = true;
                }
                None => {}
            }
        }
        if was_early {
            // After a fan-out every connection has such an entry, and each would wake the core.
            self.next_exact_timeout();
        }
    }

    /// The next event, in order for each connection.
    pub fn poll_event(&mut self) -> Option<(ConnKey, QuicEvent)> {
        loop {
            if let Some((key, event)) = self.events.pop_front() {
                if matches!(event, QuicEvent::Closed { .. }) {
                    self.forget(key);
                }
                return Some((key, event));
            }
            let slot = self.touched.pop_front()?;
            self.settle(slot);
        }
    }

    /// Appends datagrams to `batch` until it is full or nothing is left to send; returns how many transmits were
    /// added. Connections take turns of `burst_bytes`, or one train if that is more; those left over when the batch is
    /// full are first next time.
    pub fn poll_transmit(&mut self, now: Tick, batch: &mut Transmits) -> usize {
        let before = batch.len();
        while let Some((_, response)) = self.responses.front_mut() {
            let Some(buffer) = batch.buffer() else { return batch.len() - before };
            std::mem::swap(buffer, response);
            if let Some((meta, _)) = self.responses.pop_front() {
                batch.commit(&meta, Port::Shared);
            }
        }
        let at = self.instant(now);
        while let Some(slot) = self.dirty.front().copied() {
            let Some(buffer) = batch.buffer() else { break };
            self.dirty.pop_front();
            let burst_bytes = std::mem::take(&mut self.burst_bytes);
            self.settle_if_touched(slot);
            let Some(conn) = self.slots[slot as usize].as_mut().filter(|conn| conn.dirty) else { continue };
            let train = segments_for(conn.inner.current_mtu());
            conn.acks.iter_mut().for_each(|acks| acks.before_transmit(&conn.inner));
            match conn.inner.poll_transmit(at, train, buffer) {
                Some(meta) => {
                    conn.acks.iter_mut().for_each(|acks| acks.sent(meta.size));
                    batch.commit(&meta, conn.port);
                    if burst_bytes + meta.size < self.settings.burst_bytes {
                        self.burst_bytes = burst_bytes + meta.size;
                        self.dirty.push_front(slot);
                    } else {
                        self.dirty.push_back(slot);
                    }
                }
                None => self.nothing_to_send(slot),
            }
        }
        batch.len() - before
    }

    /// Whether `poll_event` or `poll_transmit` may have something to return.
    pub fn has_work(&self) -> bool {
        !(self.events.is_empty()
            && self.touched.is_empty()
            && self.dirty.is_empty()
            && self.responses.is_empty())
    }

    /// Connections turned away since the start.
    pub fn refused(&self) -> RefusedCounts {
        self.admission.refused
    }

    /// The connection has nothing to send, so its deadline is now final.
    fn nothing_to_send(&mut self, slot: u32) {
        let Some(conn) = self.slots[slot as usize].as_mut() else { return };
        conn.dirty = false;
        let lost_while_sending =
            conn.inner.is_closed() && matches!(conn.phase, Phase::Handshake | Phase::Open);
        match conn.inner.poll_timeout() {
            Some(due) => {
                let due = self.tick(due);
                self.timers.arm(slot, due);
            }
            None => self.timers.disarm(slot),
        }
        if lost_while_sending {
            self.touch(slot);
        }
    }

    /// Something happened to the connection: it may have events and something to send.
    pub(super) fn touch(&mut self, slot: u32) {
        if let Some(conn) = self.slots[slot as usize].as_mut()
            && !std::mem::replace(&mut conn.touched, true)
        {
            self.touched.push_back(slot);
        }
        self.mark_dirty(slot);
    }

    /// The connection may have something to send.
    pub(super) fn mark_dirty(&mut self, slot: u32) {
        if let Some(conn) = self.slots[slot as usize].as_mut()
            && !std::mem::replace(&mut conn.dirty, true)
        {
            self.dirty.push_back(slot);
        }
    }

    fn settle_if_touched(&mut self, slot: u32) {
        if self.slots[slot as usize].as_ref().is_some_and(|conn| conn.touched) {
            self.settle(slot);
        }
    }

    /// Exchanges events between the endpoint and the connection, and converts the connection's events into ours. A
    /// no-op if the connection has been settled since it was last touched.
    fn settle(&mut self, slot: u32) {
        let Some(conn) = self.slots[slot as usize].as_mut() else { return };
        if !std::mem::replace(&mut conn.touched, false) {
            return;
        }
        while let Some(event) = conn.inner.poll_endpoint_events() {
            if event.is_drained() {
                // The endpoint is notified only when the slot is freed, because it must not reuse the handle before
                // then.
                conn.drained = true;
            } else if let Some(reply) = self.endpoint.handle_event(ConnectionHandle(slot as usize), event) {
                conn.inner.handle_event(reply);
            }
        }
        conn.acks.iter_mut().for_each(|acks| acks.check_losses(&conn.inner));
        while let Some(event) = conn.inner.poll() {
            match event {
                Event::Connected => {
                    conn.acks = ack_frequency(conn, &self.settings);
                    self.admission.connected(conn, &mut self.events);
                }
                Event::ConnectionLost { reason } => {
                    self.admission.closed(conn, CloseReason::from(reason), &mut self.events);
                }
                Event::Stream(event) if conn.phase == Phase::Open => {
                    stream_event(conn, event, &mut self.events);
                }
                Event::Stream(_) => {}
                Event::HandshakeDataReady | Event::DatagramReceived | Event::DatagramsUnblocked => {}
            }
        }
        if conn.drained && conn.phase == Phase::Gone {
            self.free(slot);
        }
    }

    /// Called once `Closed` has been returned.
    fn forget(&mut self, key: ConnKey) {
        let Some(conn) = self.slots[key.slot()].as_mut().filter(|conn| conn.key == key) else { return };
        conn.phase = Phase::Gone;
        conn.readable = Set::default();
        if conn.drained {
            self.free(key.slot);
        }
    }

    fn free(&mut self, slot: u32) {
        let Some(conn) = self.slots[slot as usize].take() else { return };
        assert!(conn.drained, "a slot goes when the transport is done with it");
        self.timers.disarm(slot);
        self.admission.freed(conn.ip);
        self.homes.iter().filter(|_| conn.is_home).for_each(Homes::remove);
        let reply = self
            .endpoint
            .handle_event(ConnectionHandle(slot as usize), quinn_proto::EndpointEvent::drained());
        debug_assert!(reply.is_none(), "a drained connection gets no reply");
        // Stale queue entries are harmless: their consumer checks the flags of the slot's current connection.
    }

    /// Puts a new connection into the slot of its handle.
    pub(super) fn insert(
        &mut self,
        handle: ConnectionHandle,
        inner: Connection,
        backlog: Arc<Backlog>,
    ) -> ConnKey {
        let slot = conn_slot(handle);
        if handle.0 >= self.slots.len() {
            self.slots.resize_with(handle.0 + 1, || None);
        }
        assert!(self.slots[handle.0].is_none(), "the endpoint reuses a handle only after we gave it back");
        let key = ConnKey { slot, epoch: self.next_epoch };
        self.next_epoch = self.next_epoch.wrapping_add(1);
        let ip = inner.remote_address().ip();
        self.admission.held(ip);
        self.slots[handle.0] = Some(Box::new(Conn {
            inner,
            key,
            ip,
            port: Port::Shared,
            touched: false,
            dirty: false,
            has_written: false,
            phase: Phase::Handshake,
            drained: false,
            readable: Set::default(),
            backlog,
            acks: None,
            is_home: false,
        }));
        self.touch(slot);
        key
    }

    /// Queues `Closed` with reason `Local`, through `admission`.
    pub(super) fn close_locally(&mut self, key: ConnKey) {
        if let Some(conn) = self.slots[key.slot()].as_mut().filter(|conn| conn.key == key) {
            self.admission.closed(conn, CloseReason::Local, &mut self.events);
        }
    }

    pub(super) fn queue_response(&mut self, meta: quinn_proto::Transmit) {
        if self.responses.len() < RESPONSES_MAX {
            self.responses.push_back((meta, std::mem::take(&mut self.scratch)));
        }
    }

    /// A connection whose `Closed` has not been returned yet.
    pub(super) fn conn(&self, key: ConnKey) -> Option<&Conn> {
        let conn = self.slots.get(key.slot())?.as_deref()?;
        (conn.key == key && conn.phase != Phase::Gone).then_some(conn)
    }

    pub(super) fn conn_mut(&mut self, key: ConnKey) -> Option<&mut Conn> {
        let conn = self.slots.get_mut(key.slot())?.as_deref_mut()?;
        (conn.key == key && conn.phase != Phase::Gone).then_some(conn)
    }

    /// A connection that has not ended.
    pub(super) fn open_conn_mut(&mut self, key: ConnKey) -> Option<&mut Conn> {
        self.conn_mut(key).filter(|conn| conn.phase != Phase::Closing)
    }

    pub(super) fn instant(&self, at: Tick) -> Instant {
        self.zero + Duration::from_nanos(at.as_nanos())
    }

    /// Exact: both count nanoseconds.
    fn tick(&self, at: Instant) -> Tick {
        Tick::ZERO + at.saturating_duration_since(self.zero)
    }
}

fn conn_slot(handle: ConnectionHandle) -> u32 {
    u32::try_from(handle.0).expect("max_connections fits 32 bits")
}

fn ack_frequency(conn: &Conn, settings: &QuicSettings) -> Option<AckFrequency> {
    let is_wanted = settings.ack_frequency
        && settings.congestion_control == CongestionControl::Cubic
        && conn.inner.side() == Side::Server;
    is_wanted.then(|| AckFrequency::new(&conn.inner, &conn.backlog, settings.send_window))?
}

fn stream_event(conn: &mut Conn, event: StreamEvent, events: &mut VecDeque<(ConnKey, QuicEvent)>) {
    let key = conn.key;
    match event {
        StreamEvent::Opened { dir } => {
            while let Some(stream) = conn.inner.streams().accept(dir) {
                events.push_back((key, QuicEvent::StreamOpened { stream, dir }));
                // The frame that opened it is not announced separately.
                conn.readable.insert(stream);
                events.push_back((key, QuicEvent::Readable { stream }));
            }
        }
        StreamEvent::Readable { id } => {
            if conn.readable.insert(id) {
                events.push_back((key, QuicEvent::Readable { stream: id }));
            }
        }
        StreamEvent::Writable { id } => events.push_back((key, QuicEvent::Writable { stream: id })),
        StreamEvent::Finished { id } => events.push_back((key, QuicEvent::Finished { stream: id })),
        StreamEvent::Stopped { id, error_code } => {
            // RFC 9000 3.5: STOP_SENDING is answered by RESET_STREAM. An error means it was reset already.
            let _already_reset = conn.inner.send_stream(id).reset(error_code);
            events.push_back((key, QuicEvent::Stopped { stream: id, code: error_code }));
        }
        StreamEvent::Available { dir } => {
            events.push_back((key, QuicEvent::StreamsAvailable { dir }));
        }
    }
}
