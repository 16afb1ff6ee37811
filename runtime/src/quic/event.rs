//! The events and results of a QUIC machine. Scope: plain values.
//! Invariants: a `ConnKey` names one connection for ever: a reused slot has another epoch.
//! Not here: how events are generated (machine), what reads and writes do (streams).

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use quinn_proto::{ConnectionError, Dir, StreamId, VarInt};

/// Names one connection of one machine. Stale keys are harmless: every call answers "gone" or does nothing.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConnKey {
    pub(super) slot: u32,
    pub(super) epoch: u32,
}

impl ConnKey {
    /// The slot index: dense, reused, and below the peak number of connections. Use it for indexing; compare keys, not
    /// slots.
    pub fn slot(self) -> usize {
        self.slot as usize
    }
}

impl fmt::Debug for ConnKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "conn {}#{}", self.slot, self.epoch)
    }
}

/// What happened on a connection. On an accepted connection the first event is `Connected`; `Closed` is the last
/// event of every connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QuicEvent {
    /// The handshake is done.
    Connected,
    /// The peer opened a stream. `Readable` for it follows at once.
    StreamOpened { stream: StreamId, dir: Dir },
    /// The stream may have data. Not repeated until a read of the stream returns `Blocked`, so keep reading until then;
    /// the end of the stream must be read too.
    Readable { stream: StreamId },
    /// A blocked write can continue.
    Writable { stream: StreamId },
    /// Everything we wrote to this stream, its end included, arrived.
    Finished { stream: StreamId },
    /// The peer sent STOP_SENDING, and the stream was reset with the peer's code. No `Finished` follows.
    Stopped { stream: StreamId, code: VarInt },
    /// The peer allows more streams than before.
    StreamsAvailable { dir: Dir },
    /// The connection has ended, and its key is now stale.
    Closed { reason: CloseReason },
}

/// Why a connection ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CloseReason {
    /// We closed it.
    Local,
    /// The peer's application closed it.
    Peer { code: VarInt, reason: Bytes },
    /// The peer's transport closed it: a protocol error, a refused connection, a failed handshake.
    PeerTransport { code: u64, reason: Bytes },
    /// We closed it because the peer violated the protocol. Code 0x100 + n is TLS alert n.
    Transport { code: u64, reason: String },
    /// Silence for longer than the idle timeout.
    TimedOut,
    /// The peer has lost its state: it restarted.
    Reset,
    /// No QUIC version in common.
    VersionMismatch,
}

impl CloseReason {
    /// TLS alert number of a failed handshake, whichever side raised it.
    pub fn tls_alert(&self) -> Option<u8> {
        match self {
            CloseReason::PeerTransport { code, .. } | CloseReason::Transport { code, .. } => {
                u8::try_from(code.checked_sub(0x100)?).ok()
            }
            _ => None,
        }
    }
}

impl fmt::Display for CloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CloseReason::Local => f.write_str("closed locally"),
            CloseReason::PeerTransport { code, reason } if reason.is_empty() => {
                write!(f, "closed by the other end with QUIC error {code:#x}")
            }
            CloseReason::Peer { reason, .. } | CloseReason::PeerTransport { reason, .. } => {
                write!(f, "closed by the other end: {}", reason.escape_ascii())
            }
            CloseReason::Transport { reason, .. } => f.write_str(reason),
            CloseReason::TimedOut => f.write_str("timed out"),
            CloseReason::Reset => f.write_str("the other end no longer knows the connection"),
            CloseReason::VersionMismatch => f.write_str("no QUIC version in common"),
        }
    }
}

/// An incoming connection that ended during its handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedHandshake {
    pub remote: SocketAddr,
    pub reason: CloseReason,
}

impl From<ConnectionError> for CloseReason {
    fn from(error: ConnectionError) -> CloseReason {
        match error {
            ConnectionError::VersionMismatch => CloseReason::VersionMismatch,
            ConnectionError::TransportError(error) => {
                CloseReason::Transport { code: error.code.into(), reason: error.reason }
            }
            ConnectionError::ConnectionClosed(close) => {
                CloseReason::PeerTransport { code: close.error_code.into(), reason: close.reason }
            }
            ConnectionError::ApplicationClosed(close) => {
                CloseReason::Peer { code: close.error_code, reason: close.reason }
            }
            ConnectionError::Reset => CloseReason::Reset,
            ConnectionError::TimedOut => CloseReason::TimedOut,
            ConnectionError::LocallyClosed | ConnectionError::CidsExhausted => CloseReason::Local,
        }
    }
}

/// The result of reading one chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadOutcome {
    /// The next bytes, in order; never empty. Their flow-control credit is returned to the peer.
    Data(Bytes),
    /// No data yet; `Readable` follows when there is some.
    Blocked,
    /// The peer finished the stream and all of it has been read. Returned once, then `Gone`.
    Finished,
    /// The peer reset the stream, and unread data is lost. Returned once, then `Gone`.
    Reset(VarInt),
    /// No such connection or no such stream to read.
    Gone,
}

/// The result of a write. The accepted bytes are split off the front of the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteOutcome {
    /// Bytes accepted.
    pub written: usize,
    pub state: WriteState,
}

/// Why a write ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteState {
    /// Everything was accepted.
    All,
    /// A window is full: the stream's, the connection's or our send window. `Writable` follows when there is room.
    Blocked,
    /// The peer sent STOP_SENDING.
    Stopped(VarInt),
    /// No such connection, or the stream was finished, reset or never ours to write.
    Gone,
}

/// A path as the transport sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathReport {
    /// Smoothed round-trip time.
    pub rtt: Duration,
    /// Largest datagram known to pass, bytes of UDP payload.
    pub mtu: u16,
    /// Congestion window in bytes.
    pub congestion_window: u64,
    pub sent_packets: u64,
    pub lost_packets: u64,
    /// Datagrams received.
    pub received_datagrams: u64,
}

/// Connection attempts that were not accepted since startup, by reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RefusedCounts {
    /// `refuse_new(true)` was in force.
    pub closing: u64,
    /// `max_connections` were held.
    pub full: u64,
    /// `max_connections_per_ip` were held for that address.
    pub per_ip: u64,
    /// The first packets were bad or the handshake failed.
    pub failed: u64,
    /// Attempts that were sent a Retry to validate their address. A client that comes back is not counted again.
    pub retried: u64,
}
