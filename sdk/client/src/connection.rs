//! One identity's link to one broker, over a connection that it may share. Scope: per identity and connection.
//! Owns: the capabilities that the broker granted, and the identity's request streams.
//! Invariants: every stream starts with `auth`, and nothing else is written before the response; every wait has a
//! deadline; a refused token is replaced once, on a new stream; a broker older than 0.1.3 is refused here, so no other
//! module has to allow for one.
//! Not here: choosing a broker and reconnecting (`broker`).

mod conn;
mod dial;
mod events;
mod pulse;
mod sharing;
mod socket;
mod stream;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::BytesMut;
use felix_wire::client::bundle::BundleWindow;
use felix_wire::client::{Auth, AuthOk, Error as WireError, Message};
use felix_wire::compression::Codec;
use felix_wire::error_code::{ErrorCode, ErrorDetail, RetryClass};
use felix_wire::features::Features;
use felix_wire::flags::Flags;
use felix_wire::frame::{DecodeError, Frame};
use felix_wire::id::{CoreId, SubscriptionId};
use quinn::{RecvStream, SendStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};

use crate::address::HostPort;
use crate::error::{Error, Refusal};
use crate::limits::{ATTEMPT_MIN, DIAL_STAGGER, SHARED_OWN_STREAMS};
use crate::read_buffer::ReadBuffer;
use crate::request::{Pools, Writers};
use crate::retry::{OnRetry, Retry};
use crate::stats::Stats;
use crate::tls::Transport;
use crate::token::{Tokens, explain_refusal};
use crate::trace::event;

use conn::Conn;
pub(crate) use conn::StreamPermit;
pub(crate) use sharing::{Hub, Sharing};
pub(crate) use stream::{AuthedStream, FrameRecv};

/// Binary layouts this client reads: all but publisher, which annotated frames carry, and append time.
const CLIENT_FLAGS: Flags = Flags(0x1fff);

/// Requests and responses this client understands.
const CLIENT_FEATURES: Features = Features::KNOWN
    .without(Features::ACK_ON_COMMIT)
    .without(Features::GROUP_PUBLISHER)
    .union(Features::SDK)
    .union(Codec::available());

/// The private bits that every broker since 0.1.3 announces.
const REQUIRED_FEATURES: Features = Features::SDK.without(Features::BACKLOG_SAFE);

const BROKER_TOO_OLD: Error =
    Error::NotServed { what: "this client; upgrade the broker to version 0.1.3 or later" };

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
    pub(crate) stats: Stats,
    pub(crate) tenant: Arc<str>,
    pub(crate) tokens: Tokens,
    pub(crate) transport: Transport,
    /// Set for an identity of a `SharedClient`.
    pub(crate) sharing: Option<Arc<Sharing>>,
    pub(crate) deadlines: Deadlines,
    pub(crate) on_retry: Option<OnRetry>,
    /// A broker reported a change, so one that was unreachable may be back.
    pub(crate) cluster_changed: Notify,
}

impl Identity {
    /// Reports a failed attempt that will be retried.
    pub(crate) fn retrying(&self, operation: &'static str, error: Error, elapsed: Duration) {
        self.stats.retries.add(1);
        Retry { operation, error, elapsed }.report(self.on_retry.as_ref());
    }
}

/// The capabilities that a broker reported in `auth_ok`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Granted {
    /// Brokers differ in their codecs, in whether they have logs, and in whether they share connections.
    pub(crate) features: Features,
    /// Publishes allowed in flight per stream.
    pub(crate) publish_window: u32,
    pub(crate) bundle_window: BundleWindow,
    /// The broker's core count, if reported.
    pub(crate) cores: Option<u32>,
    /// The core that this connection is on, if reported.
    pub(crate) core: Option<CoreId>,
}

impl Granted {
    /// Before the response to `auth`.
    const NOTHING: Self = Self {
        features: Features::NONE,
        publish_window: 0,
        bundle_window: BundleWindow { batches: 0, bytes: 0 },
        cores: None,
        core: None,
    };

    /// `None` for a broker that is older than 0.1.3.
    fn of(ok: &AuthOk) -> Option<Self> {
        Some(Self {
            features: Some(ok.features()).filter(|features| features.contains(REQUIRED_FEATURES))?,
            publish_window: ok.publish_window?,
            bundle_window: ok.bundle_window?,
            cores: ok.cores,
            core: ok.core,
        })
    }
}

/// What a connection is needed for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Use {
    /// A stream per request.
    Requests,
    /// A request that may wait at the broker.
    Waiting,
    /// A stream of publishes that stays open.
    Publishes,
    /// An event stream, which may need a smaller receive window than ordinary connections have.
    Events { narrow_window: Option<u32> },
}

impl Use {
    fn is_events(self) -> bool {
        matches!(self, Use::Events { .. })
    }

    pub(crate) fn narrow_window(self) -> Option<u32> {
        if let Use::Events { narrow_window } = self { narrow_window } else { None }
    }
}

/// Where a connection goes.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) broker: &'a HostPort,
    /// The name that the certificate must be for, by default the broker's host.
    pub(crate) server_name: Option<&'a str>,
    pub(crate) core: Option<u8>,
    /// Set for a connection whose streams get less than the full receive window.
    pub(crate) narrow_window: Option<u32>,
}

/// One identity's use of a live connection. Dropping the last reference ends its streams.
pub struct Link {
    conn: Arc<Conn>,
    identity: Arc<Identity>,
    /// Tells the broker which of a connection's identities a stream is for. Only a `SharedClient` sends it.
    number: Option<u64>,
    granted: Granted,
    pools: Pools,
    member: Option<Member>,
    permits: Arc<()>,
    closed: AtomicBool,
    /// The part of [`Conn::traffic`] that is in the identity's statistics, or was before its time.
    counted: Mutex<[u64; 3]>,
}

/// What a link has only if its connection is shared.
struct Member {
    /// The streams without a permit that it can open whatever the others do.
    streams: Arc<Semaphore>,
    /// Has no permits. Closing it ends the link's streams, since the connection stays open.
    open: Arc<Semaphore>,
}

impl Link {
    /// Dials a connection that is not shared, authenticates a first stream and reserves room for `what`.
    ///
    /// # Errors [`Error::Unreachable`] if no handshake completed; otherwise the authentication error.
    pub(crate) async fn connect(
        identity: &Arc<Identity>,
        target: Target<'_>,
        what: Use,
    ) -> Result<(Link, StreamPermit), Error> {
        Link::new(Conn::dial(target, &identity.transport, identity).await?, identity.clone())
            .start(what)
            .await
    }

    /// `conn` must have admitted the identity.
    fn new(conn: Arc<Conn>, identity: Arc<Identity>) -> Link {
        Link {
            number: identity.sharing.is_some().then(|| conn.next_number()),
            counted: Mutex::new(conn.traffic()),
            conn,
            identity,
            granted: Granted::NOTHING,
            pools: Pools::new(false),
            member: None,
            permits: Arc::default(),
            closed: AtomicBool::new(false),
        }
    }

    /// Authenticates the first identity of a connection.
    async fn start(mut self, what: Use) -> Result<(Link, StreamPermit), Error> {
        self.introduce().await?;
        event!(DEBUG, broker = %self.remote(), core = ?self.granted.core, "connected");
        let permit = self.permit(what);
        Ok((
            self,
            permit.ok_or_else(|| Error::NoStream { message: "a new connection has no room".to_owned() })?,
        ))
    }

    /// Authenticates a first stream, whose grants apply to the whole link.
    async fn introduce(&mut self) -> Result<(), Error> {
        let mut first = self.open().await?;
        drop(first.send.finish());
        self.granted = first.granted;
        self.identity.stats.connections_opened.add(1);
        if self.number.is_some() && self.granted.features.contains(Features::SHARED_CONNECTIONS) {
            self.share();
        }
        self.pools = Pools::new(self.is_shared());
        Ok(())
    }

    fn share(&mut self) {
        self.conn.prepare_to_share();
        self.member.get_or_insert_with(|| Member {
            streams: Arc::new(Semaphore::new(SHARED_OWN_STREAMS)),
            open: Arc::new(Semaphore::new(0)),
        });
    }

    /// Whether other identities may use the connection too.
    pub(crate) fn is_shared(&self) -> bool {
        self.member.is_some()
    }

    pub(crate) fn granted(&self) -> &Granted {
        &self.granted
    }

    pub(crate) fn pools(&self) -> &Pools {
        &self.pools
    }

    pub(crate) fn remote(&self) -> SocketAddr {
        self.conn.quic.remote_address()
    }

    /// Whether the link is not yet known to be closed or to have expired.
    pub(crate) fn is_live(&self) -> bool {
        !self.closed.load(Ordering::Acquire) && self.conn.is_live()
    }

    /// Completes when the connection ends. Does not keep the link alive.
    pub(crate) fn lost(&self) -> impl Future<Output = Error> + use<> {
        let connection = self.conn.quic.clone();
        async move { Error::lost_by(connection.closed().await) }
    }

    /// The event stream of subscription `id`, whose frames count towards `buffer`.
    ///
    /// # Errors [`Error::Lost`] when the connection ends first, [`Error::TimedOut`] when the stream does not come.
    pub(crate) async fn events(
        &self,
        id: SubscriptionId,
        buffer: &Arc<ReadBuffer>,
    ) -> Result<FrameRecv, Error> {
        let mut stream = self.bind(self.conn.router.claim(id).await?);
        stream.buffer = Some(buffer.clone());
        Ok(stream)
    }

    /// Changes whenever the broker reports new leaders, and once at the start.
    ///
    /// # Errors As [`Link::open`].
    pub(crate) async fn notices(&self) -> Result<watch::Receiver<()>, Error> {
        let notices = match self.conn.notices(None) {
            None => self.conn.notices(Some(self.open().await?)),
            running => running,
        };
        notices.ok_or_else(|| Error::lost("the broker sends no notices"))
    }

    /// Ends the link's streams. Returns true if that closed the connection, which notifies the broker.
    pub(crate) fn close(&self) -> bool {
        self.member.iter().for_each(|member| member.open.close());
        !self.closed.swap(true, Ordering::AcqRel) && self.conn.leave()
    }

    /// Adds the connection's traffic since the last call to the identity's statistics.
    pub(crate) fn count_traffic(&self) {
        let (mut counted, stats) = (lock(&self.counted), &self.identity.stats);
        let counters = [&stats.bytes_sent, &stats.bytes_received, &stats.packets_lost];
        for ((counter, counted), total) in counters.into_iter().zip(&mut *counted).zip(self.conn.traffic()) {
            counter.add(total.saturating_sub(std::mem::replace(counted, total)));
        }
    }

    pub(crate) fn round_trip(&self) -> Duration {
        self.conn.quic.rtt()
    }

    pub(crate) fn datagrams_sent(&self) -> u64 {
        self.conn.quic.stats().udp_tx.datagrams
    }

    /// Reserves room for one more stream of this kind; `None` if the connection is at its limit.
    pub(crate) fn permit(&self, what: Use) -> Option<StreamPermit> {
        let mut permit = self.conn.permit(what, self.is_shared())?;
        permit.counted = permit.is_reserved().then(|| self.permits.clone());
        Some(permit)
    }

    /// The long-lived streams that this link has reserved.
    pub(crate) fn permit_count(&self) -> usize {
        Arc::strong_count(&self.permits) - 1
    }

    /// Opens a stream and authenticates it, with one newer token when the first is refused.
    ///
    /// # Errors
    /// [`Error::Auth`] when the identity is refused, [`Error::Refused`] for any other coded response,
    /// [`Error::NotServed`] if the broker is too old, else transport errors. Nothing but `auth` was written.
    pub(crate) fn open(&self) -> impl Future<Output = Result<AuthedStream, Error>> {
        self.open_on(StreamPermit::default())
    }

    /// As [`Link::open`], for a stream that holds `permit`.
    pub(crate) async fn open_on(&self, permit: StreamPermit) -> Result<AuthedStream, Error> {
        let opened = self.open_with_any_token(permit).await;
        self.identity.tokens.note(opened.as_ref().err());
        opened
    }

    async fn open_with_any_token(&self, permit: StreamPermit) -> Result<AuthedStream, Error> {
        let token = self.identity.tokens.current().await?;
        let _share = if permit.is_bidirectional() { None } else { self.stream_share().await? };
        let stream = match self.authenticate(&token).await {
            Err(Error::Auth(refusal)) => {
                self.authenticate(&self.identity.tokens.replacement(&token, refusal).await?).await?
            }
            outcome => outcome?,
        };
        Ok(AuthedStream { _permit: Some(permit), _share, ..stream })
    }

    /// On a shared connection, waits until this identity may have another stream without a permit.
    async fn stream_share(&self) -> Result<Option<OwnedSemaphorePermit>, Error> {
        let Some(member) = &self.member else { return Ok(None) };
        let waited = self.identity.deadlines.request;
        tokio::select! {
            biased;
            _ = member.open.acquire() => Err(Error::Closed),
            spare = self.conn.spare.clone().acquire_owned() => Ok(spare.ok()),
            guaranteed = member.streams.clone().acquire_owned() => Ok(guaranteed.ok()),
            () = tokio::time::sleep(waited) => Err(conn::at_stream_limit(waited)),
        }
    }

    /// Makes a stream end when the link is closed.
    fn bind(&self, mut stream: FrameRecv) -> FrameRecv {
        stream.open = self.member.as_ref().map(|member| member.open.clone());
        stream
    }

    async fn authenticate(&self, token: &str) -> Result<AuthedStream, Error> {
        let waited = self.identity.deadlines.request;
        let opened = self.conn.open_bi(waited).await?;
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
        let recv = self.bind(FrameRecv::new(recv, self.conn.backlog.clone()));
        let mut stream = AuthedStream { send, recv, granted: Granted::NOTHING, _permit: None, _share: None };
        let sharing = if self.number.is_some() { Features::SHARED_CONNECTIONS } else { Features::NONE };
        let auth = Auth::new(&*self.identity.tenant, token, CLIENT_FLAGS, CLIENT_FEATURES | sharing);
        let mut out = BytesMut::new();
        auth.encode_frame_for(self.number, &mut out);
        stream.send.write_chunk(out.freeze()).await.map_err(Error::lost_by)?;
        let Some(frame) = stream.recv.next().await? else {
            return Err(Error::lost("the broker ended the stream without responding to auth"));
        };
        stream.granted = match decode(&frame)? {
            Message::AuthOk(ok) => Granted::of(&ok).ok_or(BROKER_TOO_OLD)?,
            Message::Ok => return Err(BROKER_TOO_OLD),
            Message::Error(error) => {
                let refusal = explain_refusal(refusal_of(&error), token);
                let about_us = refusal.code.is_none() || refusal.is_about_identity();
                return Err(if about_us { Error::Auth(refusal) } else { Error::Refused(refusal) });
            }
            other => return Err(unexpected("auth", &other)),
        };
        Ok(stream)
    }

    /// One request on its own stream; `error` and `unsupported` responses become errors.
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
        let response = tokio::time::timeout(waited, exchange).await;
        let Some(frame) = response.map_err(|_| Error::TimedOut { what, waited })?? else {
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
        if !self.is_shared() || self.conn.take_probe() {
            let link = self.clone();
            tokio::spawn(async move { tokio::time::timeout(DIAL_STAGGER, link.renew()).await });
        }
    }

    /// Brokers end the readers of an expired or revoked token with a `shard_moved` that names no broker. Returns the error
    /// if that was the cause. The shard may really have moved, so this does not wait long.
    pub(crate) async fn void_token(&self) -> Option<Error> {
        if let Some(expired) = self.identity.tokens.expired() {
            return Some(expired);
        }
        let token = self.identity.tokens.held()?;
        let probe = async {
            let _share = self.stream_share().await?;
            self.authenticate(&token).await
        };
        let error = tokio::time::timeout(ATTEMPT_MIN, probe).await.ok()?.err()?;
        matches!(error, Error::Auth(_)).then_some(error)
    }

    /// Presents the current token on a throwaway stream. A newer token extends every stream of this link.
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
        self.count_traffic();
        self.close();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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
