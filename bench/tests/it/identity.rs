//! A running broker whose control plane, tenant, node id or token changes.

use std::time::{Duration, Instant};

use felix_control::StreamCreate;
use felix_harness::Signal;
use felix_sdk::Client;

use crate::support::DEADLINE;
use crate::support::cluster::{Broker, NAMESPACE, NODE, TENANT, TestCluster};
use crate::support::control_plane::{ControlPlane, OPERATOR, call, stream_row};

const LIVE: &str = "felix_broker_membership_live";

#[track_caller]
fn until(broker: &Broker, condition: impl Fn(&Broker) -> bool) {
    felix_harness::wait_for("the broker's next state", || condition(broker));
}

/// Replaces the control plane with an empty one at the same address, and gives the broker a token for it.
fn swap_control_plane(cluster: TestCluster) -> TestCluster {
    let TestCluster { control_plane, broker, folder, .. } = cluster;
    let port = control_plane.port.clone();
    control_plane.end();
    let _ = std::fs::remove_file(folder.path().join("plane.json"));
    let control_plane = ControlPlane::start_at(folder.path(), port);
    let token = control_plane.tenant(TENANT, NAMESPACE);
    std::fs::write(folder.path().join("node.token"), control_plane.node_token(NODE)).unwrap();
    TestCluster { control_plane, broker, token, folder }
}

fn as_operator(cluster: &TestCluster, method: &str, path: &str) -> serde_json::Value {
    let url = format!("{}{path}", cluster.control_plane.url);
    let (status, body) = call(method, &url, Some(&cluster.control_plane.operator_token), None);
    assert!(status < 300, "{status} {body}");
    body
}

async fn accepts(cluster: &TestCluster, token: &str) -> bool {
    let builder =
        Client::builder().broker(cluster.broker.addr.to_string()).tenant(TENANT).namespace(NAMESPACE);
    builder.ca_file(cluster.folder.path().join("broker.pem")).token(token.to_owned()).connect().await.is_ok()
}

#[tokio::test]
async fn a_running_broker_follows_a_new_control_plane_only_while_it_has_no_logs() {
    let cluster = swap_control_plane(TestCluster::start(&["--commit-slot-bytes=1MiB", "--disk-low=64MiB"]));
    let orders = StreamCreate { durable: Some(true), ..stream_row("orders", 1) };
    cluster.control_plane.try_stream_of(TENANT, NAMESPACE, &orders);
    until(&cluster.broker, |broker| broker.metric("felix_shards") == Some(1));
    cluster.client_of("orders").await;
    let token = cluster.token.clone();
    let cluster = swap_control_plane(cluster);
    cluster.control_plane.try_stream_of(TENANT, NAMESPACE, &orders);
    until(&cluster.broker, |broker| {
        broker.log().contains("--adopt-cluster") && broker.metric(LIVE) == Some(0)
    });
    cluster.client().await.until_served(&cluster.broker, TENANT, &token, NAMESPACE, "orders").await;
    assert_eq!(as_operator(&cluster, "GET", "/v1/nodes")["items"], serde_json::json!([]));
}

#[tokio::test]
async fn tokens_of_a_tenant_that_was_recreated_between_two_polls_stop_working() {
    let mut cluster = TestCluster::start(&[]);
    cluster.client_of("s").await;
    assert!(accepts(&cluster, &cluster.token).await);
    cluster.broker.signal(Signal::STOP);
    as_operator(&cluster, "DELETE", &format!("/v1/tenants/{TENANT}"));
    let new = cluster.control_plane.tenant(TENANT, NAMESPACE);
    cluster.broker.signal(Signal::CONT);
    let end = Instant::now() + DEADLINE;
    while accepts(&cluster, &cluster.token).await {
        assert!(Instant::now() < end, "the old token still works");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(accepts(&cluster, &new).await);
}

#[test]
fn a_deregistered_broker_stays_out() {
    let cluster = TestCluster::start(&[]);
    as_operator(&cluster, "POST", &format!("/v1/nodes/{NODE}/deregister"));
    until(&cluster.broker, |broker| broker.log().contains("restart the broker to rejoin"));
    assert_eq!(as_operator(&cluster, "GET", "/v1/nodes")["items"][0]["node"]["status"]["lifecycle"], "left");
    assert_eq!(call("GET", &format!("{}/ready", cluster.broker.metrics_url), None, None).0, 503);
}

#[test]
fn a_broker_exits_when_the_operator_replaces_it() {
    let mut cluster = TestCluster::start(&[]);
    let label = std::fs::read(cluster.folder.path().join("data/log/volume.json")).unwrap();
    let label: serde_json::Value = serde_json::from_slice(&label).unwrap();
    let flag = format!("--accept-lost-volume={}", label["id"].as_str().unwrap());
    let empty = tempfile::tempdir().unwrap();
    let _successor =
        Broker::start(&empty, &cluster.control_plane.url, &cluster.control_plane.node_token(NODE), &[&flag]);
    assert_eq!(cluster.broker.ended().code(), Some(1));
    assert!(cluster.broker.log().contains("its own --node-id"), "{}", cluster.broker.log());
}

#[test]
fn an_expired_node_token_is_reported_and_a_new_one_heals_the_broker() {
    let cluster = TestCluster::start(&[]);
    let file = cluster.folder.path().join("node.token");
    let permissions = ["node.manage:cluster:*", "node.view:cluster:*"];
    std::fs::write(&file, cluster.control_plane.token(OPERATOR, NODE, &permissions, 1, "felix-controlplane"))
        .unwrap();
    let message = format!("the node token has expired; write a new one to {}", file.display());
    until(&cluster.broker, |broker| broker.log().contains(&message) && broker.metric(LIVE) == Some(0));
    std::fs::write(&file, cluster.control_plane.node_token(NODE)).unwrap();
    until(&cluster.broker, |broker| broker.metric(LIVE) == Some(1));
}
