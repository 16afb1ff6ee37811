//! One QUIC connection, which one identity uses or several share. Scope: per connection.
//! Owns: the connection, the router of its event streams, and the counts of its long-lived streams and its identities.
//! Invariants: a long-lived stream has a permit, so other streams always find room; the connection closes when its last
//! identity leaves, and admits none after that.
//! Not here: tokens and requests (`Link`), choosing a connection to share (`sharing`).

use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use felix_wire::client::Message;
use felix_wire::client::topology::watch_leaders;
use felix_wire::quic::{Backlog, CloseAware};
use quinn::{Connection, RecvStream, SendStream, VarInt};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::dial::{Dialled, dial};
use super::events::EventRouter;
use super::pulse::Pulse;
use super::socket::Flow;
use super::{AuthedStream, Identity, Target, Use, decode, lock};
use crate::error::Error;
use crate::limits::{
    CONNECTION_WINDOW_BYTES, DIAL_STAGGER, EVENT_STREAMS_AT_FIRST, EVENT_STREAMS_MAX,
    EVENT_STREAMS_PER_CONNECTION, IDENTITIES_PER_CONNECTION, LANES_PER_CONNECTION, SHARED_LONG_STREAMS,
    SHARED_SPARE_STREAMS, STREAM_WINDOW_BYTES,
};
use crate::tls::Transport;

pub(super) struct Conn {
    pub(super) quic: Connection,
    pub(super) backlog: Arc<Backlog>,
    pub(super) router: EventRouter,
    /// Streams without a permit that any identity of a shared connection may use.
    pub(super) spare: Arc<Semaphore>,
    narrow_window: Option<u32>,
    pulse: Arc<Pulse>,
    identities: AtomicU32,
    last_number: AtomicU64,
    subscriptions: AtomicU32,
    /// Includes those that ended, because the stream of a cancelled subscription may stay open for a while.
    subscriptions_ever: AtomicU32,
    /// Publish streams, and the long polls of a shared connection.
    long_streams: AtomicU32,
    /// Falls when the broker turns out to allow fewer streams.
    long_streams_max: AtomicU32,
    /// Each wait for the broker to allow a stream holds a clone, so cancelled waits are not counted.
    opening: Arc<()>,
    /// Never read here, so that each clone starts with the latest notice unseen.
    notices: Mutex<Option<watch::Receiver<()>>>,
    probed: Mutex<Option<Instant>>,
    _flow: Flow,
}

/// A long-lived stream's reservation on its connection, including an event stream's share of the receive window.
#[derive(Default)]
pub(crate) struct StreamPermit {
    of: Option<(Use, Arc<Conn>)>,
    /// Lets the link count its permits.
    pub(super) counted: Option<Arc<()>>,
}

impl Conn {
    /// Dials a connection for its first identity, which must call [`Conn::leave`] in the end.
    pub(super) async fn dial(
        target: Target<'_>,
        transport: &Transport,
        identity: &Identity,
    ) -> Result<Arc<Conn>, Error> {
        let backlog = Arc::new(Backlog::default());
        let narrowed = target.narrow_window.map(|window| transport.with_stream_window(window)).transpose()?;
        let config = narrowed.as_ref().unwrap_or(transport).client_config(target.core, &backlog);
        let Dialled { connection, flow } = dial(target.broker, target.server_name, config, identity).await?;
        let router = EventRouter::default();
        tokio::spawn(router.clone().run(connection.clone(), backlog.clone()));
        Ok(Arc::new(Conn {
            quic: connection,
            backlog,
            router,
            spare: Arc::new(Semaphore::new(SHARED_SPARE_STREAMS)),
            narrow_window: target.narrow_window,
            pulse: Pulse::current(),
            identities: AtomicU32::new(1),
            last_number: AtomicU64::new(0),
            subscriptions: AtomicU32::new(0),
            subscriptions_ever: AtomicU32::new(0),
            long_streams: AtomicU32::new(0),
            long_streams_max: AtomicU32::new(LANES_PER_CONNECTION),
            opening: Arc::default(),
            notices: Mutex::default(),
            probed: Mutex::default(),
            _flow: flow,
        }))
    }

    /// Whether the connection is not yet known to be closed or to have expired.
    pub(super) fn is_live(&self) -> bool {
        self.quic.close_reason().is_none() && !self.pulse.has_stopped()
    }

    /// Bytes sent, bytes received and packets lost.
    pub(super) fn traffic(&self) -> [u64; 3] {
        let stats = self.quic.stats();
        [stats.udp_tx.bytes, stats.udp_rx.bytes, stats.path.lost_packets]
    }

    /// Leaves room for the streams that each identity is guaranteed.
    pub(super) fn prepare_to_share(&self) {
        self.long_streams_max.fetch_min(SHARED_LONG_STREAMS, Relaxed);
    }

    /// Admits another identity if there is room. It must call [`Conn::leave`] in the end.
    pub(super) fn enter(&self) -> bool {
        let admit = |count| (1..IDENTITIES_PER_CONNECTION).contains(&count).then_some(count + 1);
        self.identities.fetch_update(AcqRel, Acquire, admit).is_ok()
    }

    /// Closes the connection after its last identity, and returns whether it did.
    pub(super) fn leave(&self) -> bool {
        let was_last = self.identities.fetch_sub(1, AcqRel) == 1;
        if was_last {
            CloseAware::prepare_close(self.quic.congestion_state());
            self.quic.close(VarInt::from_u32(0), b"");
        }
        was_last
    }

    /// A number that no other identity of this connection has had.
    pub(super) fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Relaxed) + 1
    }

    pub(super) fn suits(&self, target: Target<'_>) -> bool {
        self.narrow_window == target.narrow_window
    }

    /// Reserves room for one more stream of this kind; `None` if the connection is at its limit.
    pub(super) fn permit(self: &Arc<Self>, what: Use, is_shared: bool) -> Option<StreamPermit> {
        let most = match what {
            Use::Events { .. } => EVENT_STREAMS_PER_CONNECTION,
            Use::Publishes => self.long_streams_max.load(Relaxed),
            // A lone identity's pool of such streams is bounded, but the pools of many together are not.
            Use::Waiting if is_shared => self.long_streams_max.load(Relaxed),
            Use::Requests | Use::Waiting => {
                return (self.long_streams.load(Relaxed) <= self.long_streams_max.load(Relaxed))
                    .then(StreamPermit::default);
            }
        };
        let before = self.held(what).fetch_update(Relaxed, Relaxed, |n| (n < most).then_some(n + 1)).ok()?;
        if what.is_events() {
            self.apply_window(before + 1);
            if self.subscriptions_ever.fetch_add(1, Relaxed) == EVENT_STREAMS_AT_FIRST / 4 {
                self.quic.set_max_concurrent_uni_streams(VarInt::from_u32(EVENT_STREAMS_MAX));
            }
        }
        Some(StreamPermit { of: Some((what, self.clone())), counted: None })
    }

    /// Opens a stream as soon as the broker allows it. A timeout lowers this connection's limit on publish streams.
    pub(super) async fn open_bi(&self, waited: Duration) -> Result<(SendStream, RecvStream), Error> {
        let waiting = self.opening.clone();
        let opened = tokio::time::timeout(waited, self.quic.open_bi()).await;
        if opened.is_err() {
            let opening = u32::try_from(Arc::strong_count(&waiting) - 1).unwrap_or(u32::MAX);
            let open = self.long_streams.load(Relaxed).saturating_sub(opening);
            self.long_streams_max.fetch_min((open - open / 4).saturating_sub(1), Relaxed);
        }
        opened.map_err(|_| at_stream_limit(waited))?.map_err(Error::lost_by)
    }

    /// The broker's `watch_leaders` notices. It sends them on one stream per connection, so all identities get them from
    /// there. If no such stream is running, `stream` becomes it.
    pub(super) fn notices(&self, stream: Option<AuthedStream>) -> Option<watch::Receiver<()>> {
        let mut notices = lock(&self.notices);
        notices.take_if(|receiver| receiver.has_changed().is_err());
        if let Some(stream) = stream.filter(|_| notices.is_none()) {
            let (sender, receiver) = watch::channel(());
            tokio::spawn(relay_notices(stream.detached(), sender));
            *notices = Some(receiver);
        }
        notices.clone()
    }

    /// Whether a probe is due. One identity's probe serves all.
    pub(super) fn take_probe(&self) -> bool {
        let mut probed = lock(&self.probed);
        probed.take_if(|at| at.elapsed() >= DIAL_STAGGER);
        probed.is_none() && probed.replace(Instant::now()).is_none()
    }

    fn held(&self, what: Use) -> &AtomicU32 {
        if what.is_events() { &self.subscriptions } else { &self.long_streams }
    }

    /// Sizes the receive window so that another stream has room even if every subscription is paused. quinn grants more
    /// credit only once an eighth of the window has been read, so the free part must grow with the paused part.
    fn apply_window(&self, subscriptions: u32) {
        let window = u64::from(CONNECTION_WINDOW_BYTES)
            + 2 * u64::from(subscriptions) * u64::from(STREAM_WINDOW_BYTES);
        self.quic.set_receive_window(VarInt::from_u64(window).unwrap_or(VarInt::MAX));
    }
}

impl StreamPermit {
    /// Whether it has reserved a bidirectional stream.
    pub(super) fn is_bidirectional(&self) -> bool {
        self.of.as_ref().is_some_and(|(what, _)| !what.is_events())
    }

    /// Whether it has reserved anything.
    pub(super) fn is_reserved(&self) -> bool {
        self.of.is_some()
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        let Some((what, conn)) = &self.of else { return };
        let left = conn.held(*what).fetch_sub(1, Relaxed) - 1;
        if what.is_events() {
            conn.apply_window(left);
        }
    }
}

pub(super) fn at_stream_limit(waited: Duration) -> Error {
    let message =
        format!("the connection is at the broker's stream limit, and no stream ended within {waited:?}");
    Error::NoStream { message }
}

/// Runs until the stream fails or carries something else. Its readers then start another.
async fn relay_notices(mut stream: AuthedStream, notices: watch::Sender<()>) -> Result<(), Error> {
    stream.write(&watch_leaders()).await?;
    while let Some(frame) = stream.recv.next().await? {
        let Message::Extension(_) = decode(&frame)? else { break };
        while stream.recv.buffered()?.is_some() {}
        notices.send_replace(());
    }
    Ok(())
}
