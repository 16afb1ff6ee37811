//! What a run has to know of the server before it begins: how wide the stream is and which core has which shard.
//! Scope: one short connection before a run. Owns: nothing afterwards.
//! Invariants: a server that does not announce the questions is not asked them; every wait has a deadline.
//! Not here: publishing (`lane`), reading (`reader`).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use felix_runtime::Tick;
use felix_runtime::quic::{
    CLIENT_ALPN, ConnKey, QuicEvent, ReadOutcome, StreamId, VarInt, WriteState, client_tls,
};
use felix_wire::client::{AuthOk, Message, ShardKind, ShardOwners, StreamShards};
use felix_wire::features::Features;
use felix_wire::frame::{Frame, FrameReader};
use felix_wire::id::RequestId;
use felix_wire::limits::FRAME_PAYLOAD_MAX;
use felix_wire::routing::{KeyMapping, shard_for};

use super::{LoadError, auth_frame};
use crate::endpoint::Endpoint;
use crate::target::{Route, Routing, Target};

/// For the whole conversation.
const DEADLINE: Duration = Duration::from_secs(10);
/// A stream that was just made is not served at once: it is asked for again and again for this long.
const UNKNOWN_PATIENCE: Duration = Duration::from_secs(5);
const UNKNOWN_PAUSE: Duration = Duration::from_millis(50);
/// Keys tried per shard of the stream before its key is given up; the hash spreads, so a few suffice.
const KEY_TRIES: u64 = 1_000;

/// What the server said about a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    /// Width of the stream; 1 where it cannot be asked.
    pub width: u32,
    pub mapping: KeyMapping,
    /// By shard, where the server tells.
    pub cores: Vec<Option<u16>>,
    /// The node id of each shard's leader.
    pub leaders: Vec<Option<String>>,
}

impl Layout {
    /// The core of the server that owns a shard.
    #[must_use]
    pub fn core_of(&self, shard: u32) -> Option<u16> {
        self.cores.get(shard as usize).copied().flatten()
    }

    /// A core of the server that has other shards, but not this one.
    #[must_use]
    pub fn core_without(&self, shard: u32) -> Option<u16> {
        let right = self.core_of(shard)?;
        self.cores.iter().flatten().copied().find(|core| *core != right)
    }

    /// The index in `routing.brokers` of the shard's leader.
    fn leader(&self, routing: &Routing, shard: u32) -> Option<usize> {
        let id = self.leaders.get(shard as usize)?.as_ref()?;
        routing.brokers.iter().position(|(known, _)| known == id)
    }

    /// The broker for the `turn`th connection that uses `shard`. `None` if the leader is not among the brokers.
    pub fn broker_for(&self, routing: &Routing, route: Route, shard: u32, turn: u32) -> Option<SocketAddr> {
        let (leader, count) = (self.leader(routing, shard)?, routing.brokers.len());
        let step = match route {
            Route::Leader => 0,
            Route::Forwarded => 1 + turn as usize % (count - 1).max(1),
            // Counting from the leader makes the forwarded share independent of placement.
            Route::Any => turn as usize,
        };
        Some(routing.brokers[(leader + step) % count].1)
    }

    /// A key whose records go to `shard`, below the width. None is needed when there is one shard only.
    #[must_use]
    pub fn key_for(&self, shard: u32) -> Option<Vec<u8>> {
        if self.width <= 1 {
            return None;
        }
        (0..KEY_TRIES * u64::from(self.width))
            .map(|number| format!("k{number}").into_bytes())
            .find(|key| shard_for(Some(key), self.width, self.mapping).get() == shard)
    }
}

/// Asks the server. In a cluster, waits until every broker knows the stream and takes each core from the shard's leader.
///
/// # Errors
/// It cannot be reached, refuses the token, or does not know the stream.
pub fn layout(endpoint: &mut Endpoint, target: &Target) -> Result<Layout, LoadError> {
    let mut layout = layout_at(endpoint, target, target.address)?;
    for (id, address) in &target.routing.brokers {
        let view = layout_at(endpoint, target, *address)?;
        for ((core, leader), seen) in layout.cores.iter_mut().zip(&layout.leaders).zip(view.cores) {
            if leader.as_ref() == Some(id) {
                *core = seen;
            }
        }
    }
    Ok(layout)
}

fn layout_at(endpoint: &mut Endpoint, target: &Target, address: SocketAddr) -> Result<Layout, LoadError> {
    let tls =
        client_tls(&target.roots, &[CLIENT_ALPN]).map_err(|error| LoadError::Connect(error.to_string()))?;
    let begun = endpoint.now();
    let key = endpoint
        .quic
        .connect(begun, Arc::new(tls), address, &target.server_name, None)
        .map_err(|error| LoadError::Connect(error.to_string()))?;
    let deadline = begun + DEADLINE;
    let mut talk =
        Talk { endpoint, key, stream: None, reader: FrameReader::new(FRAME_PAYLOAD_MAX), deadline };
    let outcome = talk.layout(target);
    let now = endpoint.now();
    endpoint.quic.close(now, key, VarInt::from_u32(0), Bytes::new());
    endpoint.transmit();
    outcome
}

/// A core and a node id.
type Owner = (Option<u16>, Option<String>);

/// Questions and answers on one stream.
struct Talk<'e> {
    endpoint: &'e mut Endpoint,
    key: ConnKey,
    stream: Option<StreamId>,
    reader: FrameReader,
    deadline: Tick,
}

impl Talk<'_> {
    fn layout(&mut self, target: &Target) -> Result<Layout, LoadError> {
        let hello = self.authenticate(target)?;
        if !hello.features().contains(Features::STREAM_SHARDS | Features::SHARD_OWNERS) {
            let cores = vec![hello.core.map(|core| core.0)];
            return Ok(Layout { width: 1, mapping: KeyMapping::Modulo, cores, leaders: Vec::new() });
        }
        let patience = self.endpoint.now() + UNKNOWN_PATIENCE;
        let mut request = 0;
        loop {
            request += 2;
            if let Some((width, mapping)) = self.width(target, RequestId(request))?
                && let Some(owners) = self.owners(target, RequestId(request + 1))?
            {
                let (cores, leaders) = owners.into_iter().unzip();
                return Ok(Layout { width, mapping, cores, leaders });
            }
            let now = self.endpoint.now();
            if now >= patience {
                let message = format!(
                    "{} does not exist in `{}/{}`, or is not served yet",
                    target.stream, target.tenant, target.namespace
                );
                return Err(LoadError::Refused { what: "the stream", message });
            }
            let again = now + UNKNOWN_PAUSE;
            self.until("a pause", again, |_, now| Ok((now >= again).then_some(())))?;
        }
    }

    /// Width and mapping; `None` while the server does not know the stream.
    fn width(
        &mut self,
        target: &Target,
        request_id: RequestId,
    ) -> Result<Option<(u32, KeyMapping)>, LoadError> {
        self.send(&Message::StreamShards(StreamShards {
            tenant_id: target.tenant.as_str().into(),
            namespace: target.namespace.as_str().into(),
            stream: target.stream.as_str().into(),
            request_id,
        }))?;
        let frame = self.receive()?;
        match decode(&frame)? {
            Message::StreamShardsView(view) => Ok((view.shards > 0).then_some((view.shards, view.routing))),
            other => Err(unexpected("stream_shards", &other)),
        }
    }

    /// The owner of each shard, or `None` while any shard is unavailable.
    fn owners(&mut self, target: &Target, request_id: RequestId) -> Result<Option<Vec<Owner>>, LoadError> {
        self.send(&Message::ShardOwners(ShardOwners {
            tenant_id: target.tenant.as_str().into(),
            namespace: target.namespace.as_str().into(),
            name: target.stream.as_str().into(),
            kind: ShardKind::Stream,
            request_id,
        }))?;
        let frame = self.receive()?;
        match decode(&frame)? {
            Message::ShardOwnersView(view) if view.owners.iter().any(|owner| owner.unavailable.is_some()) => {
                Ok(None)
            }
            Message::ShardOwnersView(view) => {
                let owners = view.owners.into_iter();
                Ok(Some(owners.map(|it| (it.core.map(|core| core.0), it.node_id.map(Into::into))).collect()))
            }
            other => Err(unexpected("shard_owners", &other)),
        }
    }

    fn authenticate(&mut self, target: &Target) -> Result<AuthOk, LoadError> {
        self.until("connecting", self.deadline, |talk, _| Ok(talk.stream.map(|_| ())))?;
        self.write(auth_frame(target))?;
        let frame = self.receive()?;
        match decode(&frame)? {
            Message::AuthOk(hello) => Ok(hello),
            Message::Ok => Ok(AuthOk::default()),
            other => Err(unexpected("auth", &other)),
        }
    }

    fn send(&mut self, message: &Message<'_>) -> Result<(), LoadError> {
        let mut out = BytesMut::new();
        message.encode_frame(&mut out);
        self.write(out.freeze())
    }

    /// The few bytes of a question always fit the window of a fresh stream.
    fn write(&mut self, mut bytes: Bytes) -> Result<(), LoadError> {
        let Some(stream) = self.stream else {
            return Err(LoadError::Closed("before it was open".to_owned()));
        };
        match self.endpoint.quic.write(self.key, stream, &mut bytes).state {
            WriteState::All => Ok(()),
            state => Err(LoadError::Closed(format!("cannot send a request: {state:?}"))),
        }
    }

    fn receive(&mut self) -> Result<Frame, LoadError> {
        self.until("a response", self.deadline, |talk, _| {
            let Some(stream) = talk.stream else { return Ok(None) };
            loop {
                if let Some(frame) =
                    talk.reader.next().map_err(|error| LoadError::Protocol(error.to_string()))?
                {
                    return Ok(Some(frame));
                }
                match talk.endpoint.quic.read(talk.key, stream, usize::MAX) {
                    ReadOutcome::Data(chunk) => talk.reader.push(chunk),
                    ReadOutcome::Blocked => return Ok(None),
                    end => {
                        return Err(LoadError::Closed(format!(
                            "the stream ended before the response: {end:?}"
                        )));
                    }
                }
            }
        })
    }

    /// Drives the connection until `done` gives something; looks again when something came and at `look`.
    fn until<T>(
        &mut self,
        what: &'static str,
        look: Tick,
        mut done: impl FnMut(&mut Self, Tick) -> Result<Option<T>, LoadError>,
    ) -> Result<T, LoadError> {
        loop {
            let now = self.endpoint.receive()?;
            while let Some((key, event)) = self.endpoint.quic.poll_event() {
                match event {
                    QuicEvent::Connected if key == self.key => self.stream = self.endpoint.quic.open_bi(key),
                    QuicEvent::Closed { reason } if key == self.key => {
                        return Err(LoadError::Closed(format!("{reason:?}")));
                    }
                    _ => {}
                }
            }
            if let Some(value) = done(self, now)? {
                return Ok(value);
            }
            if now >= self.deadline {
                return Err(LoadError::TimedOut { what, waited_s: DEADLINE.as_secs() });
            }
            self.endpoint.transmit();
            self.endpoint.wait(Some(look))?;
        }
    }
}

fn decode(frame: &Frame) -> Result<Message<'_>, LoadError> {
    if frame.flags != 0 {
        return Err(LoadError::Protocol(format!("expected JSON, got flags {:#06x}", frame.flags)));
    }
    Message::decode(&frame.payload).map_err(|error| LoadError::Protocol(error.to_string()))
}

/// The error for an answer that is none.
pub fn unexpected(what: &'static str, message: &Message<'_>) -> LoadError {
    match message {
        Message::Error(error) => LoadError::Refused { what, message: error.message.to_string() },
        other => LoadError::Protocol(format!("{} in response to {what}", other.type_name())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_picks_the_leader_the_others_or_all_brokers() {
        let brokers = (0..3).map(|port| (format!("n{port}"), ([127, 0, 0, 1], port).into())).collect();
        let routing = Routing { brokers, ..Routing::default() };
        let leaders = vec![Some("n1".to_owned()), Some("unlisted".to_owned())];
        let layout = Layout { width: 2, mapping: KeyMapping::Modulo, cores: Vec::new(), leaders };
        let ports = |route| [0, 1, 2].map(|turn| layout.broker_for(&routing, route, 0, turn).unwrap().port());
        assert_eq!(
            [Route::Leader, Route::Forwarded, Route::Any].map(ports),
            [[1, 1, 1], [2, 0, 2], [1, 2, 0]]
        );
        assert_eq!(layout.broker_for(&routing, Route::Leader, 1, 0), None);
    }

    #[test]
    fn a_key_leads_to_the_shard_it_was_asked_for() {
        for mapping in [KeyMapping::Modulo, KeyMapping::JumpHash] {
            let layout = Layout { width: 48, mapping, cores: Vec::new(), leaders: Vec::new() };
            for shard in 0..48 {
                let key = layout.key_for(shard).unwrap();
                assert_eq!(shard_for(Some(&key), 48, mapping).get(), shard);
            }
        }
        assert_eq!(
            Layout { width: 1, mapping: KeyMapping::Modulo, cores: Vec::new(), leaders: Vec::new() }
                .key_for(0),
            None
        );
    }
}
