//! Blocking requests and responses on one stream of a new connection. Scope: one connection.
//! Invariants: every wait has a deadline. Dropping a dialog sends nothing to the server.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use felix_runtime::Tick;
use felix_runtime::quic::{ConnKey, QuicEvent, ReadOutcome, StreamId, VarInt, WriteState};
use felix_wire::client::{AuthOk, Message};
use felix_wire::frame::FrameReader;
use felix_wire::limits::FRAME_PAYLOAD_MAX;

use super::ask::unexpected;
use super::{LoadError, auth_frame};
use crate::endpoint::Endpoint;
use crate::target::Target;

pub struct Dialog<'e> {
    endpoint: &'e mut Endpoint,
    key: ConnKey,
    connected: bool,
    stream: Option<StreamId>,
    reader: FrameReader,
    /// The limit of each wait.
    patience: Duration,
}

impl<'e> Dialog<'e> {
    /// Sends the first datagram of the handshake.
    pub fn start(
        endpoint: &'e mut Endpoint,
        target: &Target,
        address: SocketAddr,
        patience: Duration,
    ) -> Result<Dialog<'e>, LoadError> {
        let key = endpoint.connect(target, address, None)?;
        endpoint.transmit();
        let reader = FrameReader::new(FRAME_PAYLOAD_MAX);
        Ok(Dialog { endpoint, key, connected: false, stream: None, reader, patience })
    }

    /// Waits for the handshake and opens the stream, unless that has already happened.
    pub fn stream(&mut self) -> Result<StreamId, LoadError> {
        self.until("connecting", None, |dialog| {
            if dialog.connected && dialog.stream.is_none() {
                dialog.stream = dialog.endpoint.quic.open_bi(dialog.key);
            }
            Ok(dialog.stream)
        })
    }

    pub fn authenticate(&mut self, target: &Target) -> Result<AuthOk, LoadError> {
        self.write(auth_frame(target))?;
        self.receive("auth", |message| match message {
            Message::AuthOk(hello) => Some(hello.clone()),
            Message::Ok => Some(AuthOk::default()),
            _ => None,
        })
    }

    pub fn send(&mut self, message: &Message<'_>) -> Result<(), LoadError> {
        let mut out = BytesMut::new();
        message.encode_frame(&mut out);
        self.write(out.freeze())
    }

    /// A request is small enough to fit the window of a new stream.
    pub fn write(&mut self, mut bytes: Bytes) -> Result<(), LoadError> {
        let stream = self.stream()?;
        let state = self.endpoint.quic.write(self.key, stream, &mut bytes).state;
        self.endpoint.transmit();
        match state {
            WriteState::All => Ok(()),
            state => Err(LoadError::Closed(format!("cannot send a request: {state:?}"))),
        }
    }

    /// Reads the response to `what`. It is an error unless `expected` accepts it.
    pub fn receive<T>(
        &mut self,
        what: &'static str,
        expected: impl FnOnce(&Message<'_>) -> Option<T>,
    ) -> Result<T, LoadError> {
        let stream = self.stream()?;
        let frame = self.until("a response", None, |dialog| {
            loop {
                if let Some(frame) = dialog.reader.next().map_err(LoadError::protocol)? {
                    return Ok(Some(frame));
                }
                match dialog.endpoint.quic.read(dialog.key, stream, usize::MAX) {
                    ReadOutcome::Data(chunk) => dialog.reader.push(chunk),
                    ReadOutcome::Blocked => return Ok(None),
                    end => return Err(LoadError::Closed(format!("{what} got no response: {end:?}"))),
                }
            }
        })?;
        let message = Message::decode_frame(&frame).map_err(LoadError::protocol)?;
        expected(&message).ok_or_else(|| unexpected(what, &message))
    }

    /// Keeps the connection alive for `time`.
    pub fn pause(&mut self, time: Duration) -> Result<(), LoadError> {
        let end = self.endpoint.now() + time;
        self.until("a pause", Some(end), |dialog| Ok((dialog.endpoint.now() >= end).then_some(())))
    }

    pub fn close(self) {
        let now = self.endpoint.now();
        self.endpoint.quic.close(now, self.key, VarInt::from_u32(0), Bytes::new());
        self.endpoint.transmit();
    }

    /// Drives the connection until `done` returns a value. It is called after every datagram, and at `wake`.
    fn until<T>(
        &mut self,
        what: &'static str,
        wake: Option<Tick>,
        mut done: impl FnMut(&mut Self) -> Result<Option<T>, LoadError>,
    ) -> Result<T, LoadError> {
        let deadline = self.endpoint.now() + self.patience;
        loop {
            let now = self.endpoint.receive()?;
            while let Some((key, event)) = self.endpoint.quic.poll_event() {
                match event {
                    QuicEvent::Connected if key == self.key => self.connected = true,
                    QuicEvent::Closed { reason } if key == self.key => {
                        return Err(LoadError::Closed(format!("{reason:?}")));
                    }
                    _ => {}
                }
            }
            let value = done(self)?;
            self.endpoint.transmit();
            if let Some(value) = value {
                return Ok(value);
            }
            if now >= deadline {
                return Err(LoadError::TimedOut { what, waited_s: self.patience.as_secs() });
            }
            self.endpoint.wait(wake.or(Some(deadline)))?;
        }
    }
}
