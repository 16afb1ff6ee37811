//! A control plane and a broker that the test starts itself, with a tenant. Scope: one per test.

use felix_control::{Retention, StreamCreate};
use felix_sdk::{Client, ClientBuilder};
use serde_json::{Value, json};

use super::broker::Broker;
use super::control_plane::{ControlPlane, stream_row};
use super::raw::{Raw, client_config, usual_transport};
use super::until;

pub const TENANT: &str = "demo";
pub const NAMESPACE: &str = "default";

/// Logs of small files, so that rolls, spills and recycling come often.
pub const SMALL_FILES: [&str; 6] = [
    "--fsync=on_commit",
    "--segment-bytes=1MiB",
    "--sub-queue-policy=block",
    "--disk-low=64MiB",
    "--log-memory=32MiB",
    "--retention-check-ms=100",
];

pub struct TestCluster {
    pub broker: Broker,
    pub control_plane: ControlPlane,
    /// May publish to and subscribe to every stream of `TENANT`.
    pub token: String,
}

impl TestCluster {
    /// Starts a broker with these flags, and serves the streams of [`TestCluster::serve`].
    pub fn start(flags: &[&str]) -> TestCluster {
        TestCluster::new(flags).serve()
    }

    /// Starts a broker with `SMALL_FILES` and these flags, and without streams. Clients outlive its restarts.
    pub fn durable(flags: &[&str]) -> TestCluster {
        let mut cluster = TestCluster::stopped(&[&SMALL_FILES[..], flags].concat());
        cluster.broker.start();
        cluster
    }

    /// A cluster whose broker has not started yet, and has the same certificate at every start.
    pub fn stopped(flags: &[&str]) -> TestCluster {
        let mut cluster = TestCluster::new(flags);
        cluster.broker.write_certificate();
        cluster
    }

    fn new(flags: &[&str]) -> TestCluster {
        let control_plane = ControlPlane::start();
        let token = control_plane.tenant(TENANT);
        let broker = Broker::new(&control_plane.url, &control_plane.node_token(), flags);
        TestCluster { broker, control_plane, token }
    }

    /// Starts the broker, and creates the in-memory streams `s` of four shards and `good` of one.
    pub fn serve(mut self) -> TestCluster {
        self.broker.start();
        self.stream("s", 4);
        self.stream("good", 1);
        self
    }

    /// Creates an in-memory stream, and waits until it is served.
    pub fn stream(&self, name: &str, shards: u32) {
        self.manage("POST", "", Some(json!(stream_row(name, shards))));
        self.control_plane.until_served(TENANT, name);
    }

    /// Creates a durable stream. It does not wait, because the broker may be down.
    pub fn durable_stream(&self, name: &str, shards: u32) {
        self.stream_of_bytes(name, shards, None);
    }

    /// Creates a durable stream that retains at most `max_size_bytes` per shard.
    pub fn stream_of_bytes(&self, name: &str, shards: u32, max_size_bytes: Option<u64>) {
        let retention = Retention { max_size_bytes, max_age_seconds: None };
        let row = StreamCreate { durable: Some(true), retention, ..stream_row(name, shards) };
        self.manage("POST", "", Some(json!(row)));
    }

    /// Sets a stream's retention in bytes per shard.
    pub fn keep_bytes(&self, name: &str, bytes: u64) {
        self.manage("PATCH", &format!("/{name}"), Some(json!({"retention": {"max_size_bytes": bytes}})));
    }

    pub fn delete(&self, name: &str) {
        self.manage("DELETE", &format!("/{name}"), None);
    }

    fn manage(&self, method: &str, path: &str, body: Option<Value>) {
        let (status, response) = self.control_plane.streams(method, TENANT, path, body);
        assert!(status < 300, "{status} {response}");
    }

    /// A raw client with one connection.
    pub async fn client(&self) -> Raw {
        self.broker.connect().await.expect("a connection")
    }

    /// A raw client with these receive windows.
    pub async fn narrow_client(&self, stream_bytes: u32, connection_bytes: u32) -> Raw {
        let mut transport = usual_transport();
        transport.stream_receive_window(stream_bytes.into()).receive_window(connection_bytes.into());
        Raw::connect_with(self.broker.addr, client_config(&self.broker.certificate(), transport))
            .await
            .unwrap()
    }

    /// A raw client that accepts almost none of the data sent to it.
    pub async fn deaf_client(&self) -> Raw {
        self.narrow_client(2_048, 4_096).await
    }

    /// The SDK's settings for this cluster, without a token.
    pub fn sdk(&self) -> ClientBuilder {
        let builder = Client::builder().broker(self.broker.addr.to_string());
        builder.ca_pem(self.broker.certificate()).tenant(TENANT).namespace(NAMESPACE)
    }

    /// A client of the SDK with a token for the next hour.
    pub async fn sdk_client(&self) -> Client {
        let token = self.control_plane.app_token(TENANT);
        let connect = async || self.sdk().token(&token).connect().await;
        until("a connection", async || connect().await.inspect_err(|error| eprintln!("{error}")).ok()).await
    }
}
