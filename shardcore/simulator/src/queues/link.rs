//! The connection of a producer, a worker or a table. After a refusal or a timeout, it tries the next broker. Scope: one per client.
//! Invariants: each of its two streams has at most one request in flight; a request may never get a response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use felix_runtime::clock::Tick;
use felix_runtime::quic::{
    ConnKey, KEY_BYTES, Quic, QuicEvent, QuicSettings, ReadOutcome, StreamId, Transmits, VarInt,
};
use felix_runtime::sim::{Delivery, SimNet, SimRng};
use felix_wire::client::{AckOutcome, Auth, Message, PublishAck, RefusalReason};
use felix_wire::error_code::ErrorCode;
use felix_wire::features::Features;
use felix_wire::flags::Flags;
use felix_wire::frame::{Frame, FrameReader};

use crate::broker::{Machine, UNIX_S};
use crate::plan::Plan;
use felix_datapath::fixtures::credentials::{Credentials, TENANT};

const REDIAL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(1);
/// A poll may have to wait for the end of a grace period.
const POLL_TIMEOUT: Duration = Duration::from_secs(4);

/// Polls have their own stream, so that they do not delay heartbeats.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Channel {
    Requests,
    Polls,
}

/// A successful response.
pub(crate) struct Response {
    pub frame: Frame,
    /// When its request was sent.
    pub sent_at: Tick,
}

struct Stream {
    id: StreamId,
    reader: FrameReader,
    unwritten: Bytes,
    authenticated: bool,
    /// When the request in flight was sent.
    sent_at: Option<Tick>,
}

pub(crate) struct Link {
    pub addr: SocketAddr,
    quic: Quic,
    batch: Transmits,
    /// The first is the current one.
    brokers: Vec<SocketAddr>,
    auth: Bytes,
    /// The plan adds shards to a stream.
    has_growth: bool,
    conn: Option<ConnKey>,
    dial_at: Tick,
    /// By channel, once it is connected.
    streams: Vec<Stream>,
}

impl Link {
    pub(crate) fn new(index: u16, plan: &Plan, machine: Machine, rng: &mut SimRng) -> Link {
        let settings = QuicSettings {
            idle_timeout: Duration::from_secs(5),
            seed: Some(rng.seed_bytes()),
            ..QuicSettings::new([1; KEY_BYTES], [2; KEY_BYTES])
        };
        let permissions = ["stream.publish", "stream.subscribe", "stream.manage"];
        let token = Credentials::get().token_for("queue", UNIX_S + 1_000, &permissions);
        let auth = Auth::new(
            TENANT,
            token,
            Flags::KNOWN,
            Features::KNOWN | Features::BINARY_MESSAGES | Features::QUEUES,
        );
        Link {
            addr: SocketAddr::from(([10, machine.index, 1, 2], 40_000 + index)),
            quic: Quic::new(plan.quic(settings), None, machine.zero).expect("settings of a client"),
            batch: Transmits::new(16),
            brokers: machine.cluster(plan).map(Machine::addr).collect(),
            auth: encode(&Message::Auth(auth)),
            has_growth: plan.growth.is_some(),
            conn: None,
            dial_at: Tick::ZERO,
            streams: Vec::new(),
        }
    }

    pub(crate) fn receive(&mut self, now: Tick, Delivery { from, to, bytes, .. }: Delivery) {
        self.quic.handle_datagram(now, from, Some(to.ip()), None, bytes);
    }

    /// Connects and authenticates, if necessary.
    pub(crate) fn maintain(&mut self, now: Tick) {
        self.quic.handle_timeouts(now);
        while let Some((conn, event)) = self.quic.poll_event() {
            match event {
                _ if self.conn != Some(conn) => {}
                QuicEvent::Connected => {
                    for id in [(); 2].map(|()| self.quic.open_bi(conn)).into_iter().flatten() {
                        let (mut reader, unwritten) = (FrameReader::new(1 << 20), self.auth.clone());
                        reader.take_binary_messages();
                        self.streams.push(Stream {
                            id,
                            reader,
                            unwritten,
                            authenticated: false,
                            sent_at: Some(now),
                        });
                    }
                }
                QuicEvent::Closed { .. } => self.try_next_broker(now),
                _ => {}
            }
        }
        if self.conn.is_none() && self.dial_at <= now {
            let tls = Arc::clone(&Credentials::get().client);
            self.conn = self.quic.connect(now, tls, self.brokers[0], "localhost", None).ok();
            self.dial_at = now;
        } else if self.streams.is_empty() && now.saturating_since(self.dial_at) > TIMEOUT {
            self.try_next_broker(now);
        }
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.conn.is_some()
    }

    /// Whether the channel can take a request.
    pub(crate) fn is_idle(&self, channel: Channel) -> bool {
        self.streams.get(channel as usize).is_some_and(|stream| stream.sent_at.is_none())
    }

    /// Sends a request on an idle channel.
    pub(crate) fn send(&mut self, channel: Channel, request: Bytes, now: Tick) {
        let stream = &mut self.streams[channel as usize];
        (stream.unwritten, stream.sent_at) = (request, Some(now));
    }

    /// The response to the channel's last request, if it has just arrived.
    ///
    /// # Errors
    /// It is malformed, or is a refusal that no fault explains.
    pub(crate) fn response(&mut self, channel: Channel, now: Tick) -> Result<Option<Response>, String> {
        let Some((conn, stream)) = self.conn.zip(self.streams.get_mut(channel as usize)) else {
            return Ok(None);
        };
        let Some(sent_at) = stream.sent_at else { return Ok(None) };
        while let ReadOutcome::Data(bytes) = self.quic.read(conn, stream.id, 64 << 10) {
            stream.reader.push(bytes);
        }
        match stream.reader.next().map_err(|error| error.to_string())? {
            Some(frame) if !is_refusal(&frame, stream.authenticated, self.has_growth)? => {
                stream.sent_at = None;
                return Ok(
                    std::mem::replace(&mut stream.authenticated, true).then_some(Response { frame, sent_at })
                );
            }
            None if now < sent_at + if channel == Channel::Polls { POLL_TIMEOUT } else { TIMEOUT } => {}
            _ => self.try_next_broker(now),
        }
        Ok(None)
    }

    /// Abandons the requests in flight, and stays disconnected until `dial_at`.
    pub(crate) fn disconnect(&mut self, now: Tick, dial_at: Tick) {
        if let Some(conn) = self.conn.take() {
            self.quic.close(now, conn, VarInt::from_u32(0), Bytes::new());
        }
        self.streams.clear();
        self.dial_at = dial_at;
    }

    pub(crate) fn transmit(&mut self, now: Tick, net: &mut SimNet) {
        for stream in &mut self.streams {
            if let Some(conn) = self.conn.filter(|_| !stream.unwritten.is_empty()) {
                _ = self.quic.write(conn, stream.id, &mut stream.unwritten);
            }
        }
        self.quic.poll_transmit(now, &mut self.batch);
        for transmit in self.batch.iter() {
            transmit.datagrams().for_each(|datagram| net.send(now, self.addr, transmit.remote, datagram));
        }
        self.batch.clear();
    }

    fn try_next_broker(&mut self, now: Tick) {
        self.brokers.rotate_left(1);
        self.disconnect(now, now + REDIAL);
    }
}

pub(crate) fn encode(message: &Message<'_>) -> Bytes {
    let mut out = BytesMut::new();
    message.encode_frame(&mut out);
    out.freeze()
}

fn is_refusal(frame: &Frame, authenticated: bool, has_growth: bool) -> Result<bool, String> {
    let code = if Flags(frame.flags).contains(Flags::PUBLISH_ACK) {
        match PublishAck::decode(frame.flags, &frame.payload).map_err(|error| error.to_string())?.outcome {
            AckOutcome::Error { code, .. } => code.map(|coded| coded.code),
            AckOutcome::Ok { .. } => return Ok(false),
        }
    } else {
        match Message::decode_frame(frame).map_err(|error| error.to_string())? {
            Message::Error(error) => error.code,
            Message::PublishRefused(refused) => match refused.reason {
                RefusalReason::NotLeader { .. } => return Ok(true),
                _ => None,
            },
            other => return Ok(matches!(other, Message::NotLeader(_))),
        }
    };
    match code {
        Some(ErrorCode::Internal) if !authenticated => Ok(true),
        // A forward carries the shard count that its sender knew, even if the publish has no key.
        Some(ErrorCode::StaleWidth) if has_growth => Ok(true),
        Some(
            ErrorCode::Overloaded
            | ErrorCode::ShardUnavailable
            | ErrorCode::Unacknowledged
            | ErrorCode::Storage
            | ErrorCode::LeadershipLost
            | ErrorCode::NotLeader
            | ErrorCode::QuorumTimeout,
        ) => Ok(true),
        _ => Err(format!("no fault explains the refusal {:?}", frame.payload)),
    }
}
