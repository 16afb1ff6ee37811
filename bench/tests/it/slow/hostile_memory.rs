//! Clients that try to exhaust the broker's memory. Each holds on to as much as it can while the broker's memory is
//! sampled.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use crate::support::cluster::{NAMESPACE, TENANT, TestCluster};
use crate::support::good::Good;
use crate::support::raw::{Line, Raw, auth, client_config, frame, json_frame, publish, usual_transport};
use crate::support::{until, within};
use felix_harness::Observation;
use quinn::congestion::{Controller, ControllerFactory};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, EndpointConfig, Runtime, TokioRuntime, UdpPoller};
use serde_json::json;
use tokio::task::JoinSet;

/// An allowance for memory that a busy machine and the allocator hold temporarily, in MiB.
pub(super) const SLACK_MIB: u64 = 48;

/// A socket that, once triggered, drops its first large datagram and everything after the burst, and receives nothing
/// more.
#[derive(Debug)]
struct Leaky {
    inner: Arc<dyn AsyncUdpSocket>,
    leaking: AtomicBool,
    sent: AtomicUsize,
}

/// The minimum size of a datagram with stream data. Shorter ones are acknowledgements.
const LARGE_BYTES: usize = 900;
const STRANGERS: u64 = 1_000;
/// Enough datagrams for the window before authentication, but no more, since later ones would fill the gap.
const BURST: usize = 230;

impl AsyncUdpSocket for Leaky {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        if self.leaking.load(Ordering::Relaxed) && transmit.contents.len() >= LARGE_BYTES {
            let number = self.sent.fetch_add(1, Ordering::Relaxed);
            if number == 0 || number >= BURST {
                return Ok(());
            }
        }
        self.inner.try_send(transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context,
        bufs: &mut [io::IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        match self.inner.poll_recv(cx, bufs, meta) {
            Poll::Ready(Ok(_)) if self.leaking.load(Ordering::Relaxed) => {
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            other => other,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }
}

/// No congestion control: everything at once.
#[derive(Clone)]
struct Unbridled;

impl Controller for Unbridled {
    fn on_congestion_event(&mut self, _: Instant, _: Instant, _: bool, _: u64) {}

    fn on_mtu_update(&mut self, _: u16) {}

    fn window(&self) -> u64 {
        1 << 30
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        1 << 30
    }

    fn into_any(self: Box<Self>) -> Box<dyn std::any::Any> {
        self
    }
}

impl ControllerFactory for Unbridled {
    fn build(self: Arc<Self>, _: Instant, _: u16) -> Box<dyn Controller> {
        Box::new(Unbridled)
    }
}

/// Connects through a leaky socket that does not leak yet.
async fn leaky(addr: SocketAddr, certificate: &str) -> (quinn::Connection, quinn::Endpoint, Arc<Leaky>) {
    let inner = TokioRuntime.wrap_udp_socket(std::net::UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
    let socket = Arc::new(Leaky { inner, leaking: AtomicBool::new(false), sent: AtomicUsize::new(0) });
    let shared: Arc<dyn AsyncUdpSocket> = Arc::clone(&socket) as _;
    let endpoint = quinn::Endpoint::new_with_abstract_socket(
        EndpointConfig::default(),
        None,
        shared,
        Arc::new(TokioRuntime),
    )
    .unwrap();
    let mut transport = usual_transport();
    transport.congestion_controller_factory(Arc::new(Unbridled)).mtu_discovery_config(None);
    transport.max_idle_timeout(Some(Duration::from_secs(60).try_into().unwrap()));
    let connecting = endpoint.connect_with(client_config(certificate, transport), addr, "localhost").unwrap();
    let conn = within("a handshake", connecting).await.expect("a connection");
    (conn, endpoint, socket)
}

/// Buffers for the disks of two cores, which `memory` does not count: twice 32 MiB of `log_memory` and 32 MiB, for each.
const LOG_BUFFERS_MIB: u64 = 2 * 2 * (32 + 32);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_strangers_that_leave_a_hole_at_offset_zero_stay_inside_their_windows() {
    let cluster =
        TestCluster::start(&["--memory=1GiB", "--auth-timeout-ms=60000", "--max-idle-timeout-ms=60000"]);
    let good = Good::start(&cluster, "good").await;
    let before = cluster.broker.memory_mib();
    let certificate = cluster.broker.certificate();
    let mut strangers = Vec::new();
    for _ in 0..STRANGERS {
        strangers.push(leaky(cluster.broker.addr, &certificate).await);
    }
    let connected = cluster.broker.memory_mib();
    let mut held = Vec::new();
    for (conn, endpoint, socket) in strangers {
        let (mut send, recv) = within("a stream", conn.open_bi()).await.unwrap();
        socket.leaking.store(true, Ordering::Relaxed);
        let sent = Arc::clone(&socket);
        let writing = tokio::spawn(async move { send.write_all(&[0x46; 300 << 10]).await.map(|()| send) });
        until("the burst", async || Observation::towards(BURST - 15, sent.sent.load(Ordering::Relaxed)))
            .await;
        held.push((conn, endpoint, recv, writing));
    }
    let during = cluster.broker.memory_mib();
    eprintln!("memory {before} -> {connected} -> {during} MiB");
    assert!(connected < before + STRANGERS * 120 / 1_024, "memory of strangers {before} -> {connected} MiB");
    assert!(during > connected + 100, "the attack does not work: {connected} -> {during} MiB");
    assert!(
        during < connected + STRANGERS * 256 / 1_024 + 64 + SLACK_MIB,
        "memory {connected} -> {during} MiB"
    );
    good.stop().await;
    cluster.client().await.authed(TENANT, &cluster.token).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strangers_with_half_a_frame_on_every_stream_hold_one_frame_each() {
    const CONNECTIONS: u64 = 200;
    let cluster = TestCluster::start(&["--auth-timeout-ms=60000"]);
    let before = cluster.broker.memory_mib();
    let mut held = JoinSet::new();
    let almost = frame(0, &vec![b' '; 64 << 10]);
    for _ in 0..CONNECTIONS {
        let client = cluster.client().await;
        for _ in 0..16 {
            let line = client.open().await;
            let bytes = almost[..almost.len() - 1].to_vec();
            held.spawn(write_and_hold(client.clone(), line, bytes));
        }
    }
    // Each connection may hold its own state, its window, a partial frame and the last chunk read.
    assert_peak_below(&cluster, before + CONNECTIONS * (100 + 256 + 64 + 64) / 1_024 + SLACK_MIB).await;
}

/// Writes, and keeps the connection and both halves of the stream for ever.
async fn write_and_hold(client: Raw, mut line: Line, bytes: Vec<u8>) {
    let _ = line.send.write_all(&bytes).await;
    std::future::pending::<()>().await;
    drop((line, client));
}

pub(super) async fn assert_peak_below(cluster: &TestCluster, limit_mib: u64) {
    let peak = peak_memory(cluster).await;
    eprintln!("memory peaked at {peak} of {limit_mib} MiB");
    assert!(peak < limit_mib);
}

/// The broker's peak memory, once it has not grown for a second.
async fn peak_memory(cluster: &TestCluster) -> u64 {
    let mut peak = cluster.broker.memory_mib();
    let mut since = Instant::now();
    until("a steady state", async || {
        let now = cluster.broker.memory_mib();
        if now > peak + 1 {
            (peak, since) = (now, Instant::now());
        }
        since.elapsed() > Duration::from_secs(1)
    })
    .await;
    peak
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_that_nobody_reads_do_not_pile_up() {
    unread_replies(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_that_nobody_wants_are_not_kept() {
    unread_replies(true).await;
}

/// One connection requests a hundred megabytes of responses, and either never reads them or stops its streams.
async fn unread_replies(stopped: bool) {
    let cluster = TestCluster::start(&[]);
    cluster.stream("wide", 4_096);
    let good = Good::start(&cluster, "good").await;
    // The broker is still allocating memory for the new shards when the first of them is served.
    let before = peak_memory(&cluster).await;
    let client = cluster.deaf_client().await;
    let hello = json_frame(&auth(TENANT, &cluster.token));
    let request = json!({"type": "shard_owners", "tenant_id": TENANT, "namespace": NAMESPACE, "name": "wide",
        "kind": "stream", "request_id": 1});
    let request = json_frame(&request);
    // The first stream authenticates the connection; the others send auth and many requests, and read nothing.
    client.authed(TENANT, &cluster.token).await;
    let mut held = JoinSet::new();
    for _ in 0..600 {
        let mut line = client.open().await;
        let mut bytes = hello.clone();
        for _ in 0..20 {
            bytes.extend_from_slice(&request);
        }
        if stopped {
            line.frames.recv.stop(0_u32.into()).unwrap();
        }
        held.spawn(write_and_hold(client.clone(), line, bytes));
    }
    assert_peak_below(&cluster, before + SLACK_MIB).await;
    good.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_that_never_read_share_what_they_hold() {
    let cluster = TestCluster::start(&[]);
    let reader = cluster.client().await;
    let mut events = reader.events(&cluster.token, "s", 0, "latest").await;
    let before = cluster.broker.memory_mib();
    let mut held = Vec::new();
    for _ in 0..40 {
        let client = cluster.deaf_client().await;
        held.push((client.events(&cluster.token, "s", 0, "latest").await, client));
    }
    let mut line = reader.authed(TENANT, &cluster.token).await;
    let record = vec![5; 64 << 10];
    for id in 0..1_000 {
        assert_eq!(line.publish("s", id + 1, &[&record]).await.code, None);
        events.records(id, 1).await;
    }
    // The ring, the newest frames that the queues share, and each connection's data in flight.
    assert_peak_below(&cluster, before + 64 + 32 + 40 + SLACK_MIB).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_that_cannot_exist_are_not_remembered() {
    let cluster = TestCluster::start(&[]);
    let before = cluster.broker.memory_mib();
    let client = cluster.client().await;
    client.authed(TENANT, &cluster.token).await;
    let mut held = Vec::new();
    for _ in 0..300 {
        let mut line = client.authed(TENANT, &cluster.token).await;
        let width = json!({"type": "publish_width", "tenant_id": TENANT, "namespace": NAMESPACE,
            "stream": "n".repeat(1 << 20), "shards": 4});
        line.send(&width).await;
        let publish = json!({"type": "publish", "tenant_id": TENANT, "namespace": NAMESPACE, "stream": "missing",
            "payload": "", "request_id": 1, "ack": "per_message"});
        assert_eq!(line.call(&publish).await["code"], "not_found");
        held.push(line);
    }
    assert_peak_below(&cluster, before + SLACK_MIB).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_opened_and_abandoned_without_end_leave_nothing() {
    let cluster = TestCluster::start(&[]);
    let good = Good::start(&cluster, "good").await;
    let client = cluster.client().await;
    client.authed(TENANT, &cluster.token).await;
    let before = cluster.broker.memory_mib();
    for i in 0..20_000_u32 {
        let (mut send, mut recv) = within("a stream", client.conn.open_bi()).await.unwrap();
        let _ = send.write_all(b"FLX1").await;
        match i % 3 {
            0 => drop(send.reset(1_u32.into())),
            1 => drop(recv.stop(1_u32.into())),
            _ => drop(send.finish()),
        }
        if i % 3 == 1 {
            let _ = send.reset(1_u32.into());
        }
    }
    assert_peak_below(&cluster, before + SLACK_MIB).await;
    good.stop().await;
    client.authed(TENANT, &cluster.token).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_frames_of_many_connections_stay_inside_the_budget() {
    let cluster = TestCluster::start(&["--memory=512MiB"]);
    let good = Good::start(&cluster, "good").await;
    let mut almost = publish("s", None, Some(1), &[&vec![7; 15 << 20]]).to_vec();
    almost.pop();
    let mut held = JoinSet::new();
    for _ in 0..60 {
        let client = cluster.client().await;
        let line = client.authed(TENANT, &cluster.token).await;
        held.spawn(write_and_hold(client, line, almost.clone()));
    }
    assert_peak_below(&cluster, 512 + LOG_BUFFERS_MIB).await;
    // A large frame that does arrive is still accepted.
    let client = cluster.client().await;
    let mut line = client.authed(TENANT, &cluster.token).await;
    let ack = line.publish("s", 1, &[&vec![7; 10 << 20]]).await;
    assert_eq!(ack.code, None, "{ack:?}");
    good.stop().await;
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn queues_of_subscribers_on_many_streams_stay_inside_the_budget() {
        const STREAMS: usize = 60;
        let cluster = TestCluster::start(&["--memory=512MiB"]);
        let names: Vec<String> = (0..STREAMS).map(|i| format!("deaf-{i}")).collect();
        for name in &names {
            cluster.stream(name, 1);
        }
        let mut held = Vec::new();
        for name in &names {
            let client = cluster.deaf_client().await;
            held.push((client.events(&cluster.token, name, 0, "latest").await, client));
        }
        let publisher = cluster.client().await;
        let mut events = publisher.events(&cluster.token, "s", 0, "latest").await;
        let before = cluster.broker.memory_mib();
        let mut line = publisher.authed(TENANT, &cluster.token).await;
        let record = vec![5; 128 << 10];
        let mut peak = before;
        for round in 0..160 {
            for name in &names {
                assert_eq!(line.publish(name, 1, &[&record]).await.code, None);
            }
            // A client that reads is served throughout.
            assert_eq!(line.publish("s", 1, &[&record]).await.code, None);
            events.records(round, 1).await;
            peak = peak.max(cluster.broker.memory_mib());
        }
        eprintln!("memory {before} -> {peak} MiB");
        assert!(peak < 512 + LOG_BUFFERS_MIB, "memory {before} -> {peak} MiB");
    }
}
