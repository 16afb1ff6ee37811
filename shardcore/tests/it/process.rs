//! Tests the broker process's startup, listeners and shutdown against a small in-test control plane.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

use axum::extract::State;
use axum::middleware::map_response;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Json, Router};
use felix_control::{AuthSnapshot, BASELINE_FEATURES, CLUSTER_HEADER};
use felix_harness::{Server, Signal, call, wait_for};
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};
use tokio::sync::watch;

/// The fleet features that a control plane has enabled.
type Enabled = watch::Receiver<Vec<&'static str>>;

/// A control plane that accepts any node.
async fn control_plane() -> SocketAddr {
    control_plane_with(watch::channel(BASELINE_FEATURES.into()).1).await
}

async fn control_plane_with(enabled: Enabled) -> SocketAddr {
    async fn nodes(State(enabled): State<Enabled>) -> Json<Value> {
        Json(json!({"items": [], "fleet_features": *enabled.borrow()}))
    }
    async fn register(Json(body): Json<Value>) -> Json<Value> {
        let spec = json!({"advertise_addr": body["advertise_addr"]});
        let status = json!({"lifecycle": "live", "last_heartbeat_at_millis": 0, "registered_at_millis": 0,
            "incarnation": 1});
        Json(json!({"node": {"node_id": body["node_id"], "spec": spec, "status": status},
            "heartbeat_interval_ms": 200, "expiry_timeout_ms": 15_000}))
    }
    async fn heartbeat() -> Json<Value> {
        Json(
            json!({"node_id": "b", "lifecycle": "live", "heartbeat_interval_ms": 200, "expiry_timeout_ms": 15_000}),
        )
    }
    let nothing = || async { Json(json!({"items": [], "next_seq": 1})) };
    let app = Router::new()
        .route("/v1/auth/snapshot", get(|| async { Json(AuthSnapshot::default()) }))
        .route("/v1/{kind}/snapshot", get(nothing))
        .route("/v1/{kind}/changes", get(nothing))
        .route("/v1/nodes", get(nodes).post(register))
        .route("/v1/nodes/{id}/heartbeat", post(heartbeat))
        .route("/v1/nodes/{id}/orphans", post(|| async { Json(json!({"delete": []})) }))
        .layer(map_response(|response: Response| async { ([(CLUSTER_HEADER, "c1")], response) }))
        .with_state(enabled);
    let listener = tokio::net::TcpListener::bind(felix_harness::private_address()).await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
    addr
}

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_felix-broker"));
    command.env_clear().args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    command
}

/// It blocks, so the control plane needs a thread of its own.
fn start(folder: &tempfile::TempDir, plane: SocketAddr, more: &[&str]) -> Result<Server, ExitStatus> {
    let token = folder.path().join("token");
    std::fs::write(&token, "token").unwrap();
    let url = format!("http://{plane}");
    let ready = folder.path().join("ready.json");
    let data = folder.path().join("data");
    let mut arguments = vec![
        "--cores=0",
        "--pin=false",
        "--spin-us=0",
        "--metrics-bind=127.0.0.1:0",
        "--node-id=b",
        "--controlplane-url",
        &url,
        "--node-token-file",
        text(&token),
        "--ready-file",
        text(&ready),
        "--data-dir",
        text(&data),
    ];
    if !more.iter().any(|flag| flag.starts_with("--quic-bind")) {
        arguments.push("--quic-bind=127.0.0.1:0");
    }
    arguments.extend(more);
    Server::try_start(&mut command(&arguments), &ready, &folder.path().join("log"))
}

fn fetch(broker: &Server, path: &str) -> (u16, String) {
    let (status, body) = call("GET", &format!("{}{path}", broker.field("metrics_url")), None, None);
    (status, body.as_str().unwrap().to_owned())
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_becomes_ready_is_measured_and_ends_in_order() {
    let folder = tempfile::tempdir().unwrap();
    let mut broker = start(&folder, control_plane().await, &[]).unwrap();
    assert_eq!(
        (broker.ready["node_id"].as_str(), broker.ready["pid"].as_u64()),
        (Some("b"), Some(broker.id().into()))
    );
    assert!(broker.field("broker_addr").parse::<SocketAddr>().unwrap().port() != 0);
    assert_eq!(fetch(&broker, "/live").0, 200);
    assert_eq!(fetch(&broker, "/ready").0, 200);
    let metrics = fetch(&broker, "/metrics").1;
    assert!(
        metrics.contains("felix_broker_membership_live 1\n") && metrics.ends_with("# EOF\n"),
        "{metrics}"
    );
    broker.stop();
    assert!(!folder.path().join("ready.json").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_starts_no_commit_file_until_the_required_features_are_enabled() {
    let (folder, (enable, enabled)) = (tempfile::tempdir().unwrap(), watch::channel(Vec::new()));
    let plane = control_plane_with(enabled).await;
    let log = || std::fs::read_to_string(folder.path().join("log")).unwrap_or_default();
    let slots = || std::fs::read_dir(folder.path().join("data/log/slots")).unwrap().count();
    std::thread::scope(|scope| {
        let starting = scope.spawn(|| start(&folder, plane, &[]).unwrap());
        wait_for("the reason", || log().contains("upgrade the control plane first"));
        let (slots_before, was_ready) = (slots(), starting.is_finished());
        enable.send_replace(BASELINE_FEATURES.into());
        let mut broker = starting.join().unwrap();
        assert_eq!((slots_before, was_ready), (1, false), "only recovery has written a slot");
        wait_for("the core's slots", || slots() > 1);
        broker.stop();
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn readiness_goes_off_before_the_end_and_a_second_signal_does_not_wait() {
    let folder = tempfile::tempdir().unwrap();
    let mut broker = start(&folder, control_plane().await, &["--shutdown-predrain-ms=60000"]).unwrap();
    broker.signal(Signal::INT);
    wait_for("the drain", || fetch(&broker, "/ready").0 == 503);
    assert_eq!(fetch(&broker, "/ready").1, "draining\n");
    broker.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_broker_on_the_port_is_refused_by_name() {
    let plane = control_plane().await;
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let first = start(&folders[0], plane, &[]).unwrap();
    let bind = format!("--quic-bind={}", first.field("broker_addr"));
    assert_eq!(start(&folders[1], plane, &[&bind]).err().and_then(|status| status.code()), Some(1));
    let errors = std::fs::read_to_string(folders[1].path().join("log")).unwrap();
    assert!(errors.contains("quic_bind") && errors.contains("in use"), "{errors}");
    assert!(!folders[1].path().join("ready.json").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_certificate_is_taken_while_running() {
    let folder = tempfile::tempdir().unwrap();
    let (cert, key) = (folder.path().join("cert.pem"), folder.path().join("key.pem"));
    let renew = || {
        let pair = KeyPair::generate().unwrap();
        let generated =
            CertificateParams::new(vec!["localhost".to_owned()]).unwrap().self_signed(&pair).unwrap();
        std::fs::write(&cert, generated.pem()).unwrap();
        std::fs::write(&key, pair.serialize_pem()).unwrap();
    };
    renew();
    let flags = ["--tls-cert", text(&cert), "--tls-key", text(&key)];
    let mut broker = start(&folder, control_plane().await, &flags).unwrap();
    renew();
    let taken = || {
        let metrics = fetch(&broker, "/metrics").1;
        assert!(metrics.contains("\nfelix_broker_certificate_expires_in_seconds "), "{metrics}");
        metrics.contains("felix_broker_certificate_reloads_total 1\n").then_some(())
    };
    wait_for("the new certificate", taken);
    broker.stop();
}

#[test]
fn a_wrong_configuration_ends_with_status_two_and_names_every_problem() {
    let output = command(&["--keepalive-ms=9000"]).env("RUST_BACKTRACE", "1").output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(errors.starts_with("felix-broker: ") && !errors.contains("backtrace"), "{errors}");
    for named in ["keepalive_ms", "node_id", "controlplane_url", "node_token_file", "tls_cert"] {
        assert!(errors.contains(named), "{named} in {errors}");
    }
}

#[test]
fn the_configuration_is_printed_with_where_each_value_came_from() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("broker.toml");
    std::fs::write(&file, "keepalive_ms = 1000\n").unwrap();
    let mut command = command(&["config", "print", "--origin", "--config", text(&file), "--spin-us", "7"]);
    let output = command.stdout(Stdio::piped()).env("FELIX_PIN", "false").output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    let line = |key: &str| printed.lines().find(|line| line.starts_with(key)).unwrap_or_default().to_owned();
    assert!(line("spin_us").ends_with("# flag --spin-us"), "{printed}");
    assert!(line("pin").ends_with("# environment FELIX_PIN"), "{printed}");
    assert!(line("keepalive_ms").ends_with(&format!("# file {}", file.display())), "{printed}");
    assert!(line("shed").ends_with("# default"), "{printed}");
}
