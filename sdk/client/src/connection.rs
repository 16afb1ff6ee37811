//! One authenticated QUIC connection to one broker. Scope: per connection.
//! Owns: the connection, the capabilities that the broker granted on it, and the router for its event streams.
//! Invariants: every stream starts with `auth`, and nothing else is written before the response; every wait has a
//! deadline; a refused token is replaced once, on a new stream.
//! Not here: choosing a broker and reconnecting (`broker`).

mod dial;
mod events;
mod pulse;
mod stream;

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use felix_wire::client::{Auth, Error as WireError, Form, Message};
use felix_wire::compression::Codec;
use felix_wire::error_code::{ErrorCode, ErrorDetail, RetryClass};
use felix_wire::features::Features;
use felix_wire::flags::Flags;
use felix_wire::frame::{DecodeError, Frame};
use felix_wire::id::CoreId;
use felix_wire::quic::{Backlog, CloseAware};
use quinn::{Connection, RecvStream, SendStream, VarInt};
use tokio::sync::Notify;

use crate::address::HostPort;
use crate::error::{Error, Refusal};
use crate::limits::{
    CONNECTION_WINDOW_BYTES, DIAL_STAGGER, EVENT_STREAMS_PER_CONNECTION, LANES_PER_CONNECTION,
    STREAM_WINDOW_BYTES,
};
use crate::request::{Pools, Writers};
use crate::retry::{OnRetry, Retry};
use crate::tls::Transport;
use crate::token::{Tokens, explain_refusal};
use crate::trace::event;

use events::EventRouter;
use pulse::Pulse;
pub(crate) use stream::{AuthedStream, FrameRecv};

/// Binary layouts this client reads: all but publisher, which annotated frames carry, and append time.
const CLIENT_FLAGS: Flags = Flags(0x1fff);

/// Requests and answers this client understands, with the private hints of our own brokers.
fn client_features() -> Features {
    Features::KNOWN
        .without(Features::ACK_ON_COMMIT)
        .without(Features::GROUP_PUBLISHER)
        .union(Features::BACKLOG_SAFE)
        .union(Features::CORE_HINTS)
        .union(Features::POSITIONS)
        .union(Features::ORDERED_ANSWERS)
        .union(Features::NUMBERED_WRITES)
        .union(Features::BINARY_MESSAGES)
        .union(Features::GROUP_STATUS)
        .union(Features::LARGE_READS)
        .union(Features::GROUP_LEASES)
        .union(Features::GROUP_RANGES)
        .union(Features::STREAM_EXTENT)
        .union(Features::LISTINGS)
        .union(Features::COUNTER_DELETE)
        .union(Features::SHARD_GROWTH)
        .union(Features::QUEUES)
        .union(Features::EXCLUSIVE_WRITER)
        .union(Features::RECORD_METADATA)
        .union(Codec::available())
}

/// The client's timeouts.
#[derive(Debug, Clone, Copy)]
pub struct Deadlines {
    /// Timeout for the handshake with one address, and again for authentication.
    pub connect: Duration,
    /// Timeout for the response to one request.
    pub request: Duration,
    /// Timeout for a shard's oldest unacknowledged publish, after which its outcome is unknown.
    pub ack: Duration,
    /// How long `not_found` is retried, because a new stream takes a moment to reach the brokers.
    pub not_found: Duration,
}

impl Default for Deadlines {
    fn default() -> Self {
        Self {
            connect: crate::limits::CONNECT_TIMEOUT,
            request: crate::limits::REQUEST_TIMEOUT,
            ack: crate::limits::ACK_TIMEOUT,
            not_found: crate::limits::NOT_FOUND_PATIENCE,
        }
    }
}

/// What every connection of a client shares.
pub(crate) struct Identity {
    pub(crate) writers: Writers,
    pub(crate) tenant: Arc<str>,
    pub(crate) tokens: Tokens,
    pub(crate) transport: Transport,
    pub(crate) deadlines: Deadlines,
    pub(crate) on_retry: Option<OnRetry>,
    /// A broker reported a change, so one that was unreachable may be back.
    pub(crate) cluster_changed: Notify,
}

impl Identity {
    /// Reports a failed attempt that will be retried.
    pub(crate) fn retrying(&self, operation: &'static str, error: Error, elapsed: Duration) {
        Retry { operation, error, elapsed }.report(self.on_retry.as_ref());
    }
}

/// The capabilities that a broker reported in `auth_ok`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Granted {
    /// Binary layouts the broker reads.
    pub(crate) flags: Flags,
    /// Requests it serves.
    pub features: Features,
    /// Publishes allowed in flight per stream, if the broker responds in order.
    pub(crate) publish_window: Option<u32>,
    /// The broker's core count, if reported.
    pub(crate) cores: Option<u32>,
    /// The core that this connection is on, if reported.
    pub(crate) core: Option<CoreId>,
}

impl Granted {
    /// The capabilities assumed of a broker that responds with a plain `ok`.
    const SILENT: Self = Self {
        flags: Flags::UNANNOUNCED,
        features: Features::NONE,
        publish_window: None,
        cores: None,
        core: None,
    };

    /// The encoding for requests that have both a binary and a JSON form.
    pub(crate) fn form(&self) -> Form {
        if self.features.contains(Features::BINARY_MESSAGES) { Form::Binary } else { Form::Json }
    }

    /// # Errors
    /// [`Error::NotServed`] naming `what` when the bit is missing.
    pub fn require(&self, bit: Features, what: &'static str) -> Result<(), Error> {
        if self.features.contains(bit) { Ok(()) } else { Err(Error::NotServed { what }) }
    }
}

/// What a connection is needed for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Use {
    /// A stream per request.
    Requests,
    /// A stream of publishes that stays open.
    Lane,
    /// An event stream.
    Events,
}

/// One live connection. Dropping the last reference closes it.
pub struct Link {
    connection: Connection,
    backlog: Arc<Backlog>,
    identity: Arc<Identity>,
    granted: Granted,
    pools: Pools,
    router: EventRouter,
    pulse: Arc<Pulse>,
    subscriptions: Arc<AtomicU32>,
    lanes: Arc<AtomicU32>,
    /// Falls when the broker turns out to allow fewer streams.
    lanes_max: AtomicU32,
    /// Each wait for the broker to allow a stream holds a clone, so cancelled waits are not counted.
    opening: Arc<()>,
}

impl Link {
    /// Dials `broker`, targeting `core` if given, and authenticates a first stream.
    ///
    /// # Errors [`Error::Unreachable`] if no handshake completed; otherwise the authentication error.
    pub(crate) async fn connect(
        identity: Arc<Identity>,
        broker: &HostPort,
        server_name: Option<&str>,
        core: Option<u8>,
    ) -> Result<Self, Error> {
        let backlog = Arc::new(Backlog::default());
        let config = identity.transport.client_config(core, &backlog);
        let connection = dial::dial(broker, server_name, config, &identity).await?;
        let router = EventRouter::default();
        tokio::spawn(router.clone().run(connection.clone(), backlog.clone()));
        let mut link = Self {
            connection,
            backlog,
            identity,
            granted: Granted::SILENT,
            pools: Pools::new(&Granted::SILENT),
            router,
            subscriptions: Arc::default(),
            lanes: Arc::default(),
            pulse: Pulse::start(),
            lanes_max: AtomicU32::new(LANES_PER_CONNECTION),
            opening: Arc::default(),
        };
        let mut first = link.open().await?;
        link.granted = first.granted;
        link.pools = Pools::new(&link.granted);
        // Closes the stream on both sides. Its grants apply to the whole connection.
        drop(first.send.finish());
        event!(DEBUG, %broker, core = ?link.granted.core, "connected");
        Ok(link)
    }

    pub fn granted(&self) -> &Granted {
        &self.granted
    }

    pub(crate) fn pools(&self) -> &Pools {
        &self.pools
    }

    pub(crate) fn remote(&self) -> SocketAddr {
        self.connection.remote_address()
    }

    /// Whether the connection is not yet known to be closed or to have expired.
    pub(crate) fn is_live(&self) -> bool {
        self.connection.close_reason().is_none() && !self.pulse.has_stopped()
    }

    /// Completes when the connection ends. Does not keep the link alive.
    pub(crate) fn lost(&self) -> impl Future<Output = Error> + use<> {
        let connection = self.connection.clone();
        async move { Error::lost_by(connection.closed().await) }
    }

    pub(crate) fn router(&self) -> &EventRouter {
        &self.router
    }

    /// Closes the connection and notifies the broker.
    pub(crate) fn close(&self) {
        CloseAware::prepare_close(self.connection.congestion_state());
        self.connection.close(VarInt::from_u32(0), b"");
    }

    pub(crate) fn datagrams_sent(&self) -> u64 {
        self.connection.stats().udp_tx.datagrams
    }

    /// Reserves room for one more stream of this kind; `None` if the connection is at its limit.
    pub(crate) fn seat(&self, what: Use) -> Option<Seat> {
        let (held, most) = match what {
            Use::Requests => {
                let crowded = self.lanes.load(Ordering::Relaxed) > self.lanes_max.load(Ordering::Relaxed);
                return (!crowded).then_some(Seat { connection: self.connection.clone(), of: None });
            }
            Use::Lane => (&self.lanes, self.lanes_max.load(Ordering::Relaxed)),
            Use::Events => (&self.subscriptions, EVENT_STREAMS_PER_CONNECTION),
        };
        let taken = held.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| (n < most).then_some(n + 1));
        let before = taken.ok()?;
        if what == Use::Events {
            apply_window(&self.connection, before + 1);
        }
        Some(Seat { connection: self.connection.clone(), of: Some((what, held.clone())) })
    }

    /// Opens a stream as soon as the broker allows it. A timeout lowers this connection's limit on publish streams.
    async fn open_bi(&self) -> Result<(SendStream, RecvStream), Error> {
        let waited = self.identity.deadlines.request;
        let waiting = self.opening.clone();
        let opened = tokio::time::timeout(waited, self.connection.open_bi()).await;
        if opened.is_err() {
            let opening = u32::try_from(Arc::strong_count(&waiting) - 1).unwrap_or(u32::MAX);
            let open = self.lanes.load(Ordering::Relaxed).saturating_sub(opening);
            self.lanes_max.fetch_min((open - open / 4).saturating_sub(1), Ordering::Relaxed);
        }
        let message =
            format!("the connection is at the broker's stream limit, and no stream ended within {waited:?}");
        opened.map_err(|_| Error::NoStream { message })?.map_err(Error::lost_by)
    }

    /// Opens a stream and authenticates it, with one newer token when the first is refused.
    ///
    /// # Errors
    /// [`Error::Auth`] when the identity is refused, [`Error::Refused`] for any other coded answer, else
    /// transport errors. Nothing but `auth` was written.
    pub(crate) async fn open(&self) -> Result<AuthedStream, Error> {
        let token = self.identity.tokens.current().await?;
        let refused = match self.authenticate(&token).await {
            Err(Error::Auth(refusal)) => refusal,
            outcome => return outcome,
        };
        match self.identity.tokens.after_refusal(&token).await? {
            Some(newer) => self.authenticate(&newer).await,
            None => Err(Error::Auth(refused)),
        }
    }

    async fn authenticate(&self, token: &str) -> Result<AuthedStream, Error> {
        let opened = self.open_bi().await?;
        let waited = self.identity.deadlines.request;
        match tokio::time::timeout(waited, self.exchange_auth(opened, token)).await {
            Ok(outcome) => outcome,
            Err(_) => Err(Error::TimedOut { what: "auth", waited }),
        }
    }

    async fn exchange_auth(
        &self,
        (send, recv): (SendStream, RecvStream),
        token: &str,
    ) -> Result<AuthedStream, Error> {
        let recv = FrameRecv::new(recv, self.backlog.clone());
        let mut stream = AuthedStream { send, recv, granted: Granted::SILENT, _seat: None };
        let (lo, hi) = client_features().words(true);
        let auth = Auth {
            tenant_id: Cow::Borrowed(&self.identity.tenant),
            token: Cow::Borrowed(token),
            client_flags: Some(CLIENT_FLAGS),
            client_features: Some(lo),
            client_features_hi: hi,
        };
        stream.write(&Message::Auth(auth)).await?;
        let Some(frame) = stream.recv.next().await? else {
            return Err(Error::lost("the broker ended the stream without responding to auth"));
        };
        stream.granted = match decode(&frame)? {
            Message::AuthOk(ok) => Granted {
                flags: ok.server_flags,
                features: ok.features(),
                publish_window: ok.publish_window,
                cores: ok.cores,
                core: ok.core,
            },
            Message::Ok => Granted::SILENT,
            Message::Error(error) => {
                let refusal = explain_refusal(refusal_of(&error), token);
                let about_us = refusal.code.is_none() || refusal.is_about_identity();
                return Err(if about_us { Error::Auth(refusal) } else { Error::Refused(refusal) });
            }
            other => return Err(unexpected("auth", &other)),
        };
        self.identity.writers.learn(stream.granted.features);
        if stream.granted.form() == Form::Binary {
            stream.recv.take_binary_messages();
        }
        Ok(stream)
    }

    /// One request on its own stream; `error` and `unsupported` answers become errors.
    ///
    /// # Errors
    /// As [`Link::open`], and [`Error::Refused`], [`Error::NotServed`], [`Error::TimedOut`] for the request.
    pub async fn request(&self, what: &'static str, message: &Message<'_>) -> Result<Frame, Error> {
        let mut stream = self.open().await?;
        let waited = self.identity.deadlines.request;
        let exchange = async {
            stream.write(message).await?;
            drop(stream.send.finish());
            stream.recv.next().await
        };
        let answer = tokio::time::timeout(waited, exchange).await;
        let Some(frame) = answer.map_err(|_| Error::TimedOut { what, waited })?? else {
            return Err(Error::lost(format!("the broker ended the stream without responding to {what}")));
        };
        match decode(&frame)? {
            Message::Error(error) => Err(Error::Refused(refusal_of(&error))),
            Message::Unsupported(_) => Err(Error::NotServed { what }),
            _ => Ok(frame),
        }
    }

    /// Sends something in the background, to find out early if the broker has lost the connection.
    pub(crate) fn probe(self: &Arc<Self>) {
        let link = self.clone();
        tokio::spawn(async move { tokio::time::timeout(DIAL_STAGGER, link.renew()).await });
    }

    /// Presents the current token on a throwaway stream. A newer token extends every stream on this connection.
    ///
    /// # Errors
    /// As [`Link::open`].
    pub(crate) async fn renew(&self) -> Result<(), Error> {
        let mut stream = self.open().await?;
        drop(stream.send.finish());
        Ok(())
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.close();
    }
}

/// A long-lived stream's reservation on its connection, including an event stream's share of the receive window.
pub(crate) struct Seat {
    connection: Connection,
    of: Option<(Use, Arc<AtomicU32>)>,
}

impl Drop for Seat {
    fn drop(&mut self) {
        let Some((what, held)) = &self.of else { return };
        let left = held.fetch_sub(1, Ordering::Relaxed) - 1;
        if *what == Use::Events {
            apply_window(&self.connection, left);
        }
    }
}

/// Sizes the receive window so that another stream has room even if every subscription is paused.
fn apply_window(connection: &Connection, subscriptions: u32) {
    let window =
        u64::from(CONNECTION_WINDOW_BYTES) + u64::from(subscriptions) * u64::from(STREAM_WINDOW_BYTES);
    connection.set_receive_window(VarInt::from_u64(window).unwrap_or(VarInt::MAX));
}

/// Decodes a JSON or binary message. The stream's frame reader decides which forms are allowed.
///
/// # Errors [`Error::Protocol`] for another kind of frame or a malformed payload.
pub fn decode(frame: &Frame) -> Result<Message<'_>, Error> {
    Message::decode_frame(frame).map_err(|e| match e {
        DecodeError::UnknownFlags(flags) => {
            Error::protocol(format!("expected a response, got a binary frame with flags {flags:#06x}"))
        }
        other => Error::protocol(other.to_string()),
    })
}

pub fn unexpected(what: &'static str, message: &Message<'_>) -> Error {
    Error::protocol(format!("{} in response to {what}", message.type_name()))
}

/// Converts a JSON `error`. If it has no code, the request may have been applied.
pub(crate) fn refusal_of(error: &WireError<'_>) -> Refusal {
    let default = error.code.as_ref().map_or(RetryClass::OutcomeUnknown, |code| code.default_retry());
    refusal(error.code.clone(), error.retry.unwrap_or(default), &error.message, error.detail.as_ref())
}

pub(crate) fn refusal(
    code: Option<ErrorCode>,
    retry: RetryClass,
    message: &str,
    detail: Option<&ErrorDetail>,
) -> Refusal {
    Refusal {
        code,
        retry,
        message: message.to_owned(),
        reason: detail.and_then(|d| d.reason.as_deref().map(str::to_owned)),
        retry_after: detail.and_then(|d| d.retry_after_ms).map(Duration::from_millis),
    }
}
