//! A small broker that loses, delays and falsifies responses: one process, in memory, scripted through its state.
//! Owns: a QUIC endpoint on the loopback, its certificate, the records published to it, and what it saw.
//! Invariants: the state records only what really happened; dropping the broker closes the endpoint.
//! Not here: the rules of a real broker. Test those against `felix dev`.

pub mod caches;
pub mod commits;
mod producers;
pub mod requests;
mod session;

use std::collections::{HashSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use felix_harness::Observation;
use felix_sdk::{Bytes, Client, ClientBuilder, Deadlines, ErrorCode, KeyMapping};
use felix_wire::client::RefusalReason;
use felix_wire::client::bundle::BundleWindow;
use felix_wire::features::Features;
use quinn::crypto::rustls::QuicServerConfig;
use quinn::{Endpoint, ServerConfig, TransportConfig, VarInt};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use tokio::sync::watch;

pub use caches::Caches;
pub use producers::Producers;
pub use requests::{RequestTrick, Requests};

const LOOPBACK_NAMES: &[&str] = &["localhost", "127.0.0.1", "::1"];
pub const TENANT: &str = "t1";
pub const TOKEN: &str = "good-token";
/// How long a test waits for something that must happen.
pub const DEADLINE: Duration = Duration::from_secs(20);
/// For a timeout that a test waits out, but that healthy requests must meet on a busy machine.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Each shard's share is 16 batches and 16 KiB.
const BUNDLE_WINDOW: BundleWindow = BundleWindow { batches: 256, bytes: 256 << 10 };

/// Awaits something that must happen within [`DEADLINE`].
pub async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.expect("a result in time")
}

/// When publishes are acknowledged.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum AckTiming {
    /// At once, in order.
    #[default]
    Prompt,
    /// None until this is changed; publishes are taken and stored.
    Held,
    /// In reverse order, once this many have arrived.
    ReversedInGroups(usize),
}

/// How live event streams are ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ending {
    Moved,
    MovedTo { node_id: String, addr: String },
    Lagged,
    Deleted,
    Fin,
    Error(ErrorCode),
}

/// A publish frame as it came.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeenPublish {
    pub shard: u32,
    pub records: usize,
    pub acked: bool,
    pub declared_width: Option<u32>,
    /// Producer and sequence.
    pub number: Option<(u64, u64)>,
}

/// A fault to inject for one publish.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trick {
    /// Stored; the connection ends without the response.
    StoreAndCut,
    /// Not stored; the connection ends.
    Cut,
    /// Stored and never answered.
    Swallow,
    /// Stored and answered twice.
    AckTwice,
    /// Stored; the ack names a request that was never sent.
    AckUnknown,
    /// Stored; the response names this offset.
    AckAt(u64),
    /// Refused with this code and nothing written.
    Refuse(ErrorCode),
    /// Its number is refused with nothing written.
    RefuseNumber(RefusalReason<'static>),
}

#[derive(Default)]
pub struct State {
    pub tokens: HashSet<String>,
    pub auths: Vec<String>,
    pub features: Features,
    pub window: u32,
    /// Leaves no room for bundles, so that every shard gets a stream of its own, as it does under heavy load.
    pub own_streams: bool,
    /// The connection and stream of each bundle, and of each other publish frame.
    pub bundles: Vec<(usize, quinn::StreamId)>,
    pub plain_frames: Vec<(usize, quinn::StreamId)>,
    /// Publishes to these shards are stored, but not answered until the shard is removed from here.
    pub stalled: HashSet<u32>,
    /// The announced core count. Each connection reports the core that its first connection id requested.
    pub cores: Option<u32>,
    /// Every connection reports core 0, whatever it requested.
    pub ignore_aim: bool,
    /// First byte of the first connection id of every connection.
    pub aims: Vec<u8>,
    pub draining: bool,
    pub stream_known: bool,
    /// Lookups that did not find the stream.
    pub failed_lookups: usize,
    pub shards: u32,
    pub mapping: KeyMapping,
    /// Node id and address of every shard's owner, when it is another broker.
    pub owner: Option<(String, String)>,
    pub generation: u64,
    /// Subscribes are answered `not_leader`, pointing here.
    pub leader: Option<(String, String)>,
    pub records: Vec<Vec<Bytes>>,
    /// Oldest offset held, per shard.
    pub held_from: u64,
    /// Set for a stream in memory.
    pub boot: Option<u64>,
    pub ack_timing: AckTiming,
    pub refuse_next: VecDeque<ErrorCode>,
    /// For the publishes that come next, in order.
    pub tricks: VecDeque<Trick>,
    /// The reported durability of the stream.
    pub durable: bool,
    /// Sequence numbers are tracked; otherwise they are refused.
    pub keeps_producers: bool,
    pub producers: Producers,
    /// Requests for a producer, and what they are refused with.
    pub producer_inits: u64,
    pub refuse_producer: Option<ErrorCode>,
    pub publishes: Vec<SeenPublish>,
    pub unanswered: usize,
    pub unanswered_most: usize,
    pub subscribes: Vec<(u32, Option<u64>)>,
    /// For the subscribe requests that come next.
    pub refuse_subscribes: VecDeque<ErrorCode>,
    pub hello_after_response: bool,
    pub event_frame_records: usize,
    pub ending: Option<(u64, Ending)>,
    /// Offsets from here to the end of the log hold no record, which readers learn from an empty batch.
    pub empty_from: Option<u64>,
    pub event_bytes_written: usize,
    pub event_streams: usize,
    pub open_connections: usize,
    pub last_close: Option<quinn::ConnectionError>,
    pub next_id: u64,
    pub caches: Caches,
    pub requests: Requests,
    pub commits: commits::Commits,
}

impl State {
    fn new(shards: u32) -> Self {
        Self {
            tokens: HashSet::from([TOKEN.to_owned()]),
            features: Features::KNOWN | Features::SDK | Features::METADATA_ENABLED | Features::QUEUES_ENABLED,
            window: 32,
            stream_known: true,
            shards,
            mapping: KeyMapping::JumpHash,
            generation: 1,
            records: vec![Vec::new(); shards as usize],
            keeps_producers: true,
            event_frame_records: 16,
            next_id: 1,
            caches: Caches::new(shards),
            ..Self::default()
        }
    }

    pub fn bundle_window(&self) -> BundleWindow {
        if self.own_streams { BundleWindow { bytes: 0, ..BUNDLE_WINDOW } } else { BUNDLE_WINDOW }
    }

    pub fn record_count(&self) -> usize {
        self.records.iter().map(Vec::len).sum()
    }
}

/// State that notifies waiters when it changes.
#[derive(Clone)]
pub struct Shared {
    state: Arc<Mutex<State>>,
    changed: watch::Sender<u64>,
}

impl Shared {
    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let value = change(&mut self.lock());
        self.changed.send_modify(|version| *version += 1);
        value
    }

    pub fn changed(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Waits until the condition is true or returns a value, however long that takes.
    async fn until<T, O: Into<Observation<T>>>(&self, condition: impl Fn(&State) -> O) -> T {
        let mut changes = self.changed();
        loop {
            changes.borrow_and_update();
            if let Observation::Done(value) = condition(&self.lock()).into() {
                return value;
            }
            changes.changed().await.expect("`self` holds a sender");
        }
    }

    /// Waits until the condition is true or returns a value, up to the test's deadline.
    pub async fn when<T, O: Into<Observation<T>>>(&self, what: &str, condition: impl Fn(&State) -> O) -> T {
        let found = tokio::time::timeout(DEADLINE, self.until(condition)).await;
        found.unwrap_or_else(|_| panic!("never happened: {what}"))
    }
}

pub struct FakeBroker {
    pub addr: SocketAddr,
    pub state: Shared,
    ca_pem: String,
    config: ServerConfig,
    endpoint: Option<Endpoint>,
}

impl FakeBroker {
    pub async fn start(shards: u32) -> Self {
        Self::start_at(Ipv4Addr::LOCALHOST.into(), shards).await
    }

    /// A broker whose state `setup` has changed.
    pub async fn start_with<T>(shards: u32, setup: impl FnOnce(&mut State) -> T) -> Self {
        let broker = Self::start(shards).await;
        broker.state.change(setup);
        broker
    }

    /// A broker that serves a stream on disk and the producers that publish to it.
    pub async fn durable(shards: u32) -> Self {
        Self::start_with(shards, |s| s.durable = true).await
    }

    /// A broker and a client of it.
    pub async fn connected(shards: u32) -> (Self, Client) {
        let broker = Self::start(shards).await;
        let client = broker.connect().await;
        (broker, client)
    }

    pub async fn start_at(ip: IpAddr, shards: u32) -> Self {
        let (ca_pem, config) = certificates(LOOPBACK_NAMES);
        Self::with_certificates(ip, shards, ca_pem, config)
    }

    /// A broker whose certificate is valid only for `name`.
    pub fn start_named(name: &str) -> Self {
        let (ca_pem, config) = certificates(&[name]);
        Self::with_certificates(Ipv4Addr::LOCALHOST.into(), 1, ca_pem, config)
    }

    /// A broker that limits the client's streams per connection.
    pub async fn start_with_streams(shards: u32, streams: u32) -> Self {
        let (ca_pem, mut config) = certificates(LOOPBACK_NAMES);
        let mut transport = TransportConfig::default();
        transport.max_concurrent_bidi_streams(VarInt::from_u32(streams));
        config.transport_config(Arc::new(transport));
        Self::with_certificates(Ipv4Addr::LOCALHOST.into(), shards, ca_pem, config)
    }

    /// Another broker under the same certificate authority.
    pub fn sibling(&self, shards: u32) -> Self {
        Self::with_certificates(Ipv4Addr::LOCALHOST.into(), shards, self.ca_pem.clone(), self.config.clone())
    }

    fn with_certificates(ip: IpAddr, shards: u32, ca_pem: String, config: ServerConfig) -> Self {
        let state = Shared { state: Arc::new(Mutex::new(State::new(shards))), changed: watch::channel(0).0 };
        let mut broker = Self { addr: (ip, 0).into(), state, ca_pem, config, endpoint: None };
        broker.listen();
        broker
    }

    fn listen(&mut self) {
        let endpoint = Endpoint::server(self.config.clone(), self.addr).expect("a loopback port");
        self.addr = endpoint.local_addr().expect("bound");
        self.endpoint = Some(endpoint.clone());
        tokio::spawn(session::accept(endpoint, self.state.clone()));
    }

    /// Scripts the response to the next request that has no trick yet.
    pub fn trick(&self, trick: RequestTrick) {
        self.state.change(|s| s.requests.tricks.push_back(trick));
    }

    /// Ends every connection and gives the port up.
    pub async fn stop(&mut self) {
        if let Some(endpoint) = self.endpoint.take() {
            endpoint.close(VarInt::from_u32(0), b"");
            endpoint.wait_idle().await;
        }
    }

    /// Listens again where it did before, with the state it had.
    pub async fn restart(&mut self) {
        self.stop().await;
        let deadline = tokio::time::Instant::now() + DEADLINE;
        loop {
            // The old endpoint's task gives its socket up a moment after it is idle.
            match std::net::UdpSocket::bind(self.addr) {
                Ok(probe) => {
                    drop(probe);
                    break self.listen();
                }
                Err(e) => assert!(tokio::time::Instant::now() < deadline, "the port is not free: {e}"),
            }
            tokio::task::yield_now().await;
        }
    }

    /// The authority its certificate is from.
    pub fn ca_pem(&self) -> &str {
        &self.ca_pem
    }

    /// A client configured for this broker, with little patience for unknown streams.
    pub fn client(&self) -> ClientBuilder {
        self.client_without_namespace().namespace("ns")
    }

    pub fn client_without_namespace(&self) -> ClientBuilder {
        Client::builder()
            .broker(self.addr.to_string())
            .ca_pem(self.ca_pem.clone())
            .tenant(TENANT)
            .token(TOKEN)
            .deadlines(Deadlines { not_found: Duration::from_millis(200), ..Deadlines::default() })
    }

    pub async fn connect(&self) -> Client {
        self.client().connect().await.expect("the broker accepts")
    }

    pub async fn connect_with(&self, deadlines: Deadlines) -> Client {
        self.client().deadlines(deadlines).connect().await.expect("the broker accepts")
    }
}

impl Drop for FakeBroker {
    fn drop(&mut self) {
        if let Some(endpoint) = self.endpoint.take() {
            endpoint.close(VarInt::from_u32(0), b"");
        }
    }
}

pub fn certificates(names: &[&str]) -> (String, ServerConfig) {
    let ca_key = KeyPair::generate().expect("a key");
    let mut ca = CertificateParams::new(Vec::<String>::new()).expect("no names");
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_pem = ca.self_signed(&ca_key).expect("self-signed").pem();
    let issuer = Issuer::new(ca, ca_key);
    let key = KeyPair::generate().expect("a key");
    let names = names.iter().map(ToString::to_string).collect::<Vec<_>>();
    let leaf = CertificateParams::new(names).expect("names").signed_by(&key, &issuer).expect("signed");
    let chain = vec![CertificateDer::from(leaf.der().to_vec())];
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("TLS 1.3")
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .expect("a certificate");
    tls.alpn_protocols = vec![b"felix/1".to_vec()];
    let crypto = QuicServerConfig::try_from(tls).expect("TLS 1.3");
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    let mut transport = TransportConfig::default();
    transport.max_concurrent_bidi_streams(VarInt::from_u32(1_024));
    config.transport_config(Arc::new(transport));
    (ca_pem, config)
}
