//! A control plane, a broker and what clients need to reach it. Scope: one per test.
//! Invariants: when the cluster is dropped, the broker must still be healthy, unless the test stopped it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};

use felix_bench::binary;
use felix_harness::{Server, Signal};
use tempfile::TempDir;

use super::control_plane::ControlPlane;
use super::raw::Raw;

pub const NODE: &str = "b";
pub const TENANT: &str = "demo";
pub const NAMESPACE: &str = "default";

/// A control plane and a broker, with a tenant and a token for it.
pub struct TestCluster {
    pub control_plane: ControlPlane,
    pub broker: Broker,
    /// May publish to and subscribe to every stream of `TENANT`.
    pub token: String,
    pub folder: TempDir,
}

impl TestCluster {
    /// Starts a broker with `args` in addition to the usual ones, and creates the tenant, a stream `s` of four shards
    /// and a stream `good` of one.
    pub fn start(args: &[&str]) -> TestCluster {
        let folder = tempfile::tempdir().unwrap();
        let control_plane = ControlPlane::start(folder.path());
        let token = control_plane.tenant(TENANT, NAMESPACE);
        let broker = Broker::start(&folder, &control_plane.url, &control_plane.node_token(NODE), args);
        let cluster = TestCluster { control_plane, broker, token, folder };
        cluster.stream("s", 4);
        cluster.stream("good", 1);
        cluster
    }

    /// Creates a stream of the tenant, and waits until it is served.
    pub fn stream(&self, name: &str, shards: u32) {
        let (status, body) = self.control_plane.try_stream(TENANT, NAMESPACE, name, shards);
        assert!(status < 300, "{status} {body}");
        self.control_plane.until_served(TENANT, NAMESPACE, name);
    }

    /// A client with one connection.
    pub async fn client(&self) -> Raw {
        Raw::connect(self.broker.addr, &self.broker.certificate()).await.expect("a connection")
    }

    /// A client that has waited until the stream is served.
    pub async fn client_of(&self, stream: &str) -> Raw {
        let client = self.client().await;
        client.until_served(&self.broker, TENANT, &self.token, NAMESPACE, stream).await;
        client
    }
}

/// The broker's process.
pub struct Broker {
    server: Server,
    pub addr: SocketAddr,
    pub metrics_url: String,
    certificate: PathBuf,
    /// The test ended it, or expects it to end.
    pub may_end: bool,
}

impl Broker {
    /// Starts it and waits until it serves.
    pub fn start(folder: &TempDir, control_plane_url: &str, node_token: &str, args: &[&str]) -> Broker {
        let path = |name: &str| folder.path().join(name);
        let mut command = broker_command(folder, control_plane_url, node_token, args);
        let server = Server::start(&mut command, &path("broker.json"), &path("broker.log"));
        Broker {
            addr: server.field("broker_addr").parse().unwrap(),
            metrics_url: server.field("metrics_url").to_owned(),
            server,
            certificate: path("broker.pem"),
            may_end: false,
        }
    }

    /// The certificate that clients trust.
    pub fn certificate(&self) -> String {
        std::fs::read_to_string(&self.certificate).unwrap()
    }

    /// Memory it uses now, in MiB.
    pub fn memory_mib(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.server.id())).unwrap();
        let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:")).unwrap();
        line.split_whitespace().next().unwrap().parse::<u64>().unwrap() / 1_024
    }

    /// The sum over all cores of a metric, by its name without labels; `None` if it is missing.
    pub fn metric(&self, name: &str) -> Option<u64> {
        self.server.find_metric(name).map(|sum| sum as u64)
    }

    pub fn signal(&mut self, signal: Signal) {
        self.may_end = true;
        self.server.signal(signal);
    }

    /// Waits for it to exit.
    pub fn ended(&mut self) -> ExitStatus {
        self.may_end = true;
        self.server.wait()
    }

    pub fn log(&self) -> String {
        self.server.log()
    }

    /// Asserts that it is running and has not panicked.
    pub fn assert_well(&mut self) {
        let ended = self.server.ended();
        let log = self.log();
        assert!(ended.is_none() && !log.contains("panicked"), "{ended:?}: {log}");
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        let well = self.may_end || self.server.ended().is_none();
        self.server.kill();
        let log = self.log();
        if !std::thread::panicking() {
            assert!(well && !log.contains("panicked"), "the broker died: {log}");
        }
    }
}

/// The command for a test's broker. The caller sets its standard error.
pub fn broker_command(folder: &TempDir, control_plane_url: &str, node_token: &str, args: &[&str]) -> Command {
    let path = |name: &str| folder.path().join(name);
    std::fs::write(path("node.token"), node_token).unwrap();
    let mut command = Command::new(binary("felix-broker").unwrap());
    command.env_clear().stdin(Stdio::null()).stdout(Stdio::null());
    let defaults = [
        "--fsync=periodic",
        "--cores=0,1",
        "--pin=false",
        "--spin-us=0",
        "--quic-bind=127.0.0.1:0",
        "--metrics-bind=127.0.0.1:0",
        "--max-connections-per-ip=100000",
    ];
    let flag_of = |flag: &str| flag.split('=').next().unwrap().to_owned();
    let given: Vec<String> = args.iter().map(|a| flag_of(a)).collect();
    command.args(defaults.iter().filter(|d| !given.contains(&flag_of(d))));
    let has = |flag: &str| given.iter().any(|g| g == flag);
    if !has("--tls-cert") {
        command.arg("--tls-cert-export").arg(path("broker.pem"));
    }
    if !has("--data-dir") {
        command.arg("--data-dir").arg(path("data"));
    }
    command.arg("--node-id").arg(NODE).arg("--controlplane-url").arg(control_plane_url);
    command.arg("--node-token-file").arg(path("node.token")).arg("--ready-file").arg(path("broker.json"));
    command.args(args);
    command
}
