//! A client that sends hand-built frames over QUIC. Scope: one connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use felix_wire::client::{AckMode, AckOutcome, EventBatch, PublishAck, PublishHead, encode_publish};
use felix_wire::features::Features;
use felix_wire::flags::Flags;
use felix_wire::frame::{Frame, FrameHeader, FrameReader};
use felix_wire::id::RequestId;
use quinn::{Connection, Endpoint, RecvStream, SendStream, VarInt};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde_json::{Value, json};

use super::broker::Broker;
use super::cluster::{NAMESPACE, TENANT};
use super::{until, within};

/// A QUIC connection to a broker, for sending raw frames.
#[derive(Clone)]
pub struct Raw {
    pub conn: Connection,
    _endpoint: Endpoint,
}

/// The settings of a client connection, for tests that change some.
pub fn client_config(certificate: &str, transport: quinn::TransportConfig) -> quinn::ClientConfig {
    let mut roots = rustls::RootCertStore::empty();
    for der in CertificateDer::pem_slice_iter(certificate.as_bytes()) {
        roots.add(der.unwrap()).unwrap();
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport));
    config
}

/// Transport settings like those of the published client.
pub fn usual_transport() -> quinn::TransportConfig {
    let mut transport = quinn::TransportConfig::default();
    transport.keep_alive_interval(Some(Duration::from_secs(2)));
    transport.max_idle_timeout(Some(Duration::from_secs(6).try_into().unwrap()));
    transport.receive_window(VarInt::from_u32(256 << 20)).stream_receive_window(VarInt::from_u32(64 << 20));
    transport.max_concurrent_uni_streams(1_024_u32.into());
    transport
}

impl Raw {
    /// Connects with the usual settings.
    pub async fn connect(addr: SocketAddr, certificate: &str) -> Result<Raw, quinn::ConnectionError> {
        Raw::connect_with(addr, client_config(certificate, usual_transport())).await
    }

    /// Connects with the caller's settings.
    pub async fn connect_with(
        addr: SocketAddr,
        config: quinn::ClientConfig,
    ) -> Result<Raw, quinn::ConnectionError> {
        let any = if addr.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let endpoint = Endpoint::client(any.parse().unwrap()).unwrap();
        let connecting = endpoint.connect_with(config, addr, "localhost").unwrap();
        let conn = within("a handshake", connecting).await?;
        Ok(Raw { conn, _endpoint: endpoint })
    }

    /// A bidirectional stream with nothing on it.
    pub async fn open(&self) -> Line {
        let (send, recv) = within("a stream", self.conn.open_bi()).await.unwrap();
        Line { send, frames: Frames::new(recv) }
    }

    /// A stream on which `auth` was accepted.
    pub async fn authed(&self, tenant: &str, token: &str) -> Line {
        let mut line = self.open().await;
        let reply = line.call(&auth(tenant, token)).await;
        assert_eq!(reply["type"], "auth_ok", "{reply}");
        line
    }

    /// Waits until every shard of the stream is served, through every core.
    pub async fn until_served(&self, broker: &Broker, tenant: &str, token: &str, stream: &str) {
        let mut line = self.authed(tenant, token).await;
        let request = json!({"type": "shard_owners", "tenant_id": tenant, "namespace": NAMESPACE, "name": stream,
            "kind": "stream", "request_id": 1});
        let is_served = async || {
            let view = line.call(&request).await;
            let is_here = |owner: &Value| owner.get("unavailable").is_none();
            view["owners"].as_array().is_some_and(|owners| !owners.is_empty() && owners.iter().all(is_here))
        };
        until("served", is_served).await;
        // Only this connection's core is known to have the routes. The thread that sends them to each core in turn also
        // serves the metrics, so it has reached every core by the time it responds.
        broker.metric("felix_shards");
    }

    /// Subscribes to one shard. Returns the broker's response, and the event stream if there is one.
    pub async fn subscribe(
        &self,
        token: &str,
        stream: &str,
        shard: u32,
        start: Value,
    ) -> (Value, Option<Events>) {
        let mut line = self.authed(TENANT, token).await;
        let request = json!({"type": "subscribe", "tenant_id": TENANT, "namespace": NAMESPACE, "stream": stream,
            "start": start, "shard": shard});
        let reply = line.call(&request).await;
        line.finish();
        if reply["type"] != "subscribed" {
            return (reply, None);
        }
        let recv = within("an event stream", self.conn.accept_uni()).await.unwrap();
        let mut events = Events { frames: Frames::new(recv) };
        let hello = events.frames.json().await;
        assert_eq!(
            (&hello["type"], &hello["subscription_id"]),
            (&json!("event_stream_hello"), &reply["subscription_id"])
        );
        (reply, Some(events))
    }

    /// The events of a shard from `start` on, which is "earliest" or "latest".
    pub async fn events(&self, token: &str, stream: &str, shard: u32, start: &str) -> Events {
        let (reply, events) = self.subscribe(token, stream, shard, json!(start)).await;
        events.unwrap_or_else(|| panic!("{reply}"))
    }

    /// Why the connection ended, once it has.
    pub async fn closed(&self) -> quinn::ConnectionError {
        within("a close", self.conn.closed()).await
    }
}

/// Reason of a close by the broker: code and text.
pub fn application_close(error: &quinn::ConnectionError) -> Option<(u64, String)> {
    match error {
        quinn::ConnectionError::ApplicationClosed(close) => {
            Some((close.error_code.into_inner(), String::from_utf8_lossy(&close.reason).into_owned()))
        }
        _ => None,
    }
}

/// The `auth` message. It announces the capabilities of the published client, plus positions.
pub fn auth(tenant: &str, token: &str) -> Value {
    let (lo, hi) = (4_218_945_535_u32, 15 | Features::POSITIONS.hi);
    json!({"type": "auth", "tenant_id": tenant, "token": token, "client_flags": 8191,
        "client_features": lo, "client_features_hi": hi, "private_version": 1})
}

/// A frame of any header and payload.
pub fn frame(flags: u16, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap();
    let mut bytes = FrameHeader { flags, length }.encode().to_vec();
    bytes.extend_from_slice(payload);
    bytes
}

pub fn json_frame(message: &Value) -> Vec<u8> {
    frame(0, message.to_string().as_bytes())
}

/// A binary publish to a stream of `TENANT`.
pub fn publish(stream: &str, key: Option<&[u8]>, ack: Option<u64>, records: &[&[u8]]) -> BytesMut {
    publish_in(TENANT, stream, key, ack, records)
}

/// The same in any tenant.
pub fn publish_in(
    tenant: &str,
    stream: &str,
    key: Option<&[u8]>,
    ack: Option<u64>,
    records: &[&[u8]],
) -> BytesMut {
    let acked = ack.map(|id| (RequestId(id), AckMode::PerBatch));
    let head = PublishHead { tenant, namespace: NAMESPACE, stream, key, acked, producer: None };
    let mut out = BytesMut::new();
    encode_publish(&head, records.iter().copied(), &mut out).unwrap();
    out
}

/// The frames of a receiving half.
pub struct Frames {
    pub recv: RecvStream,
    reader: FrameReader,
}

impl Frames {
    pub fn new(recv: RecvStream) -> Frames {
        Frames { recv, reader: FrameReader::new(16 << 20) }
    }

    /// The next frame; `None` if the stream has ended for any reason.
    pub async fn next(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = self.reader.next().expect("the broker sends frames") {
                return Some(frame);
            }
            let chunk = self.recv.read_chunk(1 << 20, true).await.ok()??;
            self.reader.push(chunk.bytes);
        }
    }

    /// The next frame, which must come in time and be JSON.
    pub async fn json(&mut self) -> Value {
        let frame = within("a reply", self.next()).await.expect("a reply, not the end of the stream");
        assert_eq!(frame.flags, 0, "{frame:?}");
        serde_json::from_slice(&frame.payload).unwrap()
    }
}

/// Both halves of a stream.
pub struct Line {
    pub send: SendStream,
    pub frames: Frames,
}

impl Line {
    /// Writes one JSON message.
    pub async fn send(&mut self, message: &Value) {
        self.write(&json_frame(message)).await;
    }

    /// Writes bytes; a stream that the broker has stopped discards them silently.
    pub async fn write(&mut self, bytes: &[u8]) {
        let _ = within("a write", self.send.write_all(bytes)).await;
    }

    pub fn finish(&mut self) {
        let _ = self.send.finish();
    }

    /// The next response as JSON.
    pub async fn json(&mut self) -> Value {
        self.frames.json().await
    }

    /// Sends a JSON request and returns the response.
    pub async fn call(&mut self, request: &Value) -> Value {
        self.send(request).await;
        self.json().await
    }

    /// The next binary publish ack.
    pub async fn ack(&mut self) -> Ack {
        let frame = within("an ack", self.frames.next()).await.expect("an ack, not the end of the stream");
        Ack::of(&frame)
    }

    /// Sends an acked publish and waits for the ack.
    pub async fn publish(&mut self, stream: &str, id: u64, records: &[&[u8]]) -> Ack {
        self.write(&publish(stream, None, Some(id), records)).await;
        self.ack().await
    }

    /// Expects an error, then the end of the stream.
    pub async fn ends_after_error(&mut self) {
        let reply = self.json().await;
        assert_eq!(reply["type"], "error", "{reply}");
        self.ends().await;
    }

    /// Expects no more responses, because the broker has finished its half.
    pub async fn ends(&mut self) {
        let next = within("the end of the stream", self.frames.next()).await;
        assert!(next.is_none(), "{next:?}");
    }
}

/// A binary ack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ack {
    pub request_id: u64,
    /// The error code's number; `None` for success.
    pub code: Option<u16>,
    pub message: String,
}

impl Ack {
    pub fn of(frame: &Frame) -> Ack {
        assert!(Flags(frame.flags).contains(Flags::PUBLISH_ACK), "{frame:?}");
        let ack = PublishAck::decode(frame.flags, &frame.payload).unwrap();
        let request_id = ack.request_id.0;
        match ack.outcome {
            AckOutcome::Ok { .. } => Ack { request_id, code: None, message: String::new() },
            AckOutcome::Error { message, code } => Ack {
                request_id,
                code: Some(code.map_or(0, |c| c.code.number())),
                message: message.into_owned(),
            },
        }
    }
}

/// A subscription's event stream.
pub struct Events {
    pub frames: Frames,
}

/// An item on an event stream.
#[derive(Debug)]
pub enum Event {
    /// Offset of the first record, and the records.
    Batch(u64, Vec<Bytes>),
    Message(Value),
    End,
}

impl Events {
    pub async fn next(&mut self) -> Event {
        let Some(frame) = self.frames.next().await else { return Event::End };
        if frame.flags == 0 {
            return Event::Message(serde_json::from_slice(&frame.payload).unwrap());
        }
        let batch = EventBatch::decode(frame.flags, &frame.payload).unwrap();
        Event::Batch(batch.base_offset.expect("positions").0, batch.iter().map(|e| e.payload).collect())
    }

    /// The first offset and the records of the next item, which must be a batch and come in time.
    pub async fn batch(&mut self) -> (u64, Vec<Bytes>) {
        match within("a batch", self.next()).await {
            Event::Batch(base, records) => (base, records),
            other => panic!("expected a batch: {other:?}"),
        }
    }

    /// Reads `count` records, in offset order without a gap from `from` on.
    pub async fn records(&mut self, from: u64, count: usize) -> Vec<Bytes> {
        let mut all = Vec::new();
        while all.len() < count {
            let (base, records) = self.batch().await;
            assert_eq!(base, from + all.len() as u64, "no gap and no repetition");
            all.extend(records);
        }
        all
    }
}
