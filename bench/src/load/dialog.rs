//! Blocking requests and responses on one stream of a new connection. Scope: one connection.
//! Invariants: every wait has a deadline. Dropping a dialog sends nothing to the server.

use std::time::Duration;

use bytes::Bytes;
use felix_runtime::Tick;
use felix_runtime::quic::{ConnKey, Dir, QuicEvent, StreamId, VarInt};
use felix_wire::client::{AuthOk, Message, Subscribed};
use felix_wire::frame::Frame;

use super::channel::{Channel, auth_ok};
use super::endpoint::Endpoint;
use super::{LoadError, encode};

pub(crate) struct Dialog<'e> {
    pub endpoint: &'e mut Endpoint,
    pub channel: Channel,
    /// The stream that the server has opened for a subscription.
    pub event_stream: Option<StreamId>,
    /// The limit of each wait.
    pub patience: Duration,
}

impl<'e> Dialog<'e> {
    /// Waits for the handshake of the new connection `key`, and opens the stream.
    pub(crate) fn open(
        endpoint: &'e mut Endpoint,
        key: ConnKey,
        patience: Duration,
    ) -> Result<Dialog<'e>, LoadError> {
        let (deadline, mut connected) = (endpoint.now() + patience, false);
        while endpoint.now() < deadline {
            endpoint.transmit();
            endpoint.wait(Some(deadline))?;
            receive(endpoint, key, |event| connected |= matches!(event, QuicEvent::Connected))?;
            if connected && let Some(channel) = Channel::open(&mut endpoint.quic, key, &Bytes::new()) {
                return Ok(Dialog { endpoint, channel, event_stream: None, patience });
            }
        }
        Err(LoadError::TimedOut { what: "connecting", waited_s: patience.as_secs() })
    }

    pub(crate) fn authenticate(&mut self, auth: Bytes) -> Result<AuthOk, LoadError> {
        auth_ok(&self.exchange(auth)?)
    }

    pub(crate) fn subscribe(&mut self, request: Bytes) -> Result<Subscribed, LoadError> {
        match Message::decode_frame(&self.exchange(request)?)? {
            Message::Subscribed(subscribed) => Ok(subscribed),
            other => Err(LoadError::unexpected("subscribe", &other)),
        }
    }

    /// Sends the request `what`. Its response is an error unless `expected` accepts it.
    pub(crate) fn call<T>(
        &mut self,
        what: &'static str,
        request: &Message<'_>,
        expected: impl FnOnce(&Message<'_>) -> Option<T>,
    ) -> Result<T, LoadError> {
        let frame = self.exchange(encode(request))?;
        let message = Message::decode_frame(&frame)?;
        expected(&message).ok_or_else(|| LoadError::unexpected(what, &message))
    }

    /// Writes as much as QUIC accepts, and leaves the rest in `bytes`. Returns true if nothing is left.
    pub(crate) fn write(&mut self, bytes: &mut Bytes) -> Result<bool, LoadError> {
        Ok(bytes.is_empty() || self.channel.write(&mut self.endpoint.quic, std::slice::from_mut(bytes))?)
    }

    /// The next response, if it has arrived.
    pub(crate) fn next_frame(&mut self) -> Result<Option<Frame>, LoadError> {
        self.channel.next_frame(&mut self.endpoint.quic)
    }

    /// Sends, waits for a datagram or until `wake`, receives, and returns the time. Fails if the caller has been waiting
    /// for `what` too long, counting from `since`.
    pub(crate) fn turn(
        &mut self,
        what: &'static str,
        since: Tick,
        wake: Option<Tick>,
    ) -> Result<Tick, LoadError> {
        let deadline = since + self.patience;
        self.endpoint.transmit();
        if self.endpoint.now() >= deadline {
            return Err(LoadError::TimedOut { what, waited_s: self.patience.as_secs() });
        }
        self.endpoint.wait(Some(wake.map_or(deadline, |wake| wake.min(deadline))))?;
        receive(self.endpoint, self.channel.key, |event| match event {
            QuicEvent::Readable { stream } if stream.dir() == Dir::Uni => self.event_stream = Some(stream),
            _ => {}
        })
    }

    /// Keeps the connection alive for `time`.
    pub(crate) fn pause(&mut self, time: Duration) -> Result<(), LoadError> {
        let end = self.endpoint.now() + time;
        while self.turn("a pause", end, Some(end))? < end {}
        Ok(())
    }

    pub(crate) fn close(self) {
        let now = self.endpoint.now();
        self.endpoint.quic.close(now, self.channel.key, VarInt::from_u32(0), Bytes::new());
        self.endpoint.transmit();
    }

    /// Sends an encoded request, and waits for its response.
    pub(crate) fn exchange(&mut self, mut request: Bytes) -> Result<Frame, LoadError> {
        let begun = self.endpoint.now();
        loop {
            self.write(&mut request)?;
            self.turn("a response", begun, None)?;
            if let Some(frame) = self.next_frame()? {
                return Ok(frame);
            }
        }
    }
}

/// Receives, and passes the events of connection `key` to `handle`. Fails if the connection has ended.
fn receive(
    endpoint: &mut Endpoint,
    key: ConnKey,
    mut handle: impl FnMut(QuicEvent),
) -> Result<Tick, LoadError> {
    let now = endpoint.receive()?;
    while let Some((from, event)) = endpoint.quic.poll_event() {
        match event {
            _ if from != key => {}
            QuicEvent::Closed { reason } => return Err(LoadError::Closed(format!("{reason:?}"))),
            event => handle(event),
        }
    }
    Ok(now)
}
