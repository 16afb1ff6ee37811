//! A running broker whose control plane, tenant, node id or token changes.

use felix_harness::{Signal, call, until, wait_for};

use crate::support::broker::{Broker, NODE};
use crate::support::cluster::{TENANT, TestCluster};
use crate::support::control_plane::{ControlPlane, OPERATOR};

const LIVE: &str = "felix_broker_membership_live";

/// Replaces the control plane with an empty one at the same address, and gives the broker a token for it.
fn swap_control_plane(cluster: &mut TestCluster) {
    cluster.control_plane.process.stop();
    cluster.control_plane = ControlPlane::start_at(cluster.control_plane.port.clone());
    cluster.token = cluster.control_plane.tenant(TENANT);
    std::fs::write(cluster.broker.path("node.token"), cluster.control_plane.node_token()).unwrap();
}

/// Waits until the broker has logged `message` and is out of the cluster.
fn until_out(broker: &Broker, message: &str) {
    wait_for(message, || broker.log().contains(message) && broker.metric(LIVE) == Some(0));
}

#[tokio::test]
async fn a_running_broker_follows_a_new_control_plane_only_while_it_has_no_logs() {
    let mut cluster = TestCluster::start(&["--disk-low=64MiB"]);
    swap_control_plane(&mut cluster);
    cluster.durable_stream("orders", 1);
    wait_for("the new catalog", || cluster.broker.metric("felix_shards") == Some(1));
    let token = cluster.token.clone();
    cluster.client().await.until_served(&cluster.broker, TENANT, &token, "orders").await;
    swap_control_plane(&mut cluster);
    cluster.durable_stream("orders", 1);
    until_out(&cluster.broker, "--adopt-cluster");
    cluster.client().await.until_served(&cluster.broker, TENANT, &token, "orders").await;
    assert_eq!(cluster.control_plane.operate("GET", "nodes", None)["items"], serde_json::json!([]));
}

#[tokio::test]
async fn tokens_of_a_tenant_that_was_recreated_between_two_polls_stop_working() {
    let cluster = TestCluster::start(&[]);
    let accepts = async |token: &str| cluster.sdk().token(token).connect().await.is_ok();
    assert!(accepts(&cluster.token).await);
    cluster.broker.process().signal(Signal::STOP);
    cluster.control_plane.operate("DELETE", &format!("tenants/{TENANT}"), None);
    let new = cluster.control_plane.tenant(TENANT);
    cluster.broker.process().signal(Signal::CONT);
    until("the old token stops working", async || !accepts(&cluster.token).await).await;
    assert!(accepts(&new).await);
}

#[test]
fn a_deregistered_broker_stays_out() {
    let cluster = TestCluster::start(&[]);
    cluster.control_plane.operate("POST", &format!("nodes/{NODE}/deregister"), None);
    wait_for("the broker to leave", || cluster.broker.log().contains("restart the broker to rejoin"));
    let nodes = cluster.control_plane.operate("GET", "nodes", None);
    assert_eq!(nodes["items"][0]["node"]["status"]["lifecycle"], "left");
    let ready = format!("{}/ready", cluster.broker.process().field("metrics_url"));
    assert_eq!(call("GET", &ready, None, None).0, 503);
}

#[test]
fn a_broker_exits_when_the_operator_replaces_it() {
    let mut cluster = TestCluster::start(&[]);
    let label = std::fs::read(cluster.broker.path("data/log/volume.json")).unwrap();
    let label: serde_json::Value = serde_json::from_slice(&label).unwrap();
    let flag = format!("--accept-lost-volume={}", label["id"].as_str().unwrap());
    let mut successor =
        Broker::new(&cluster.control_plane.url, &cluster.control_plane.node_token(), &[&flag]);
    successor.start();
    assert_eq!(cluster.broker.ended().code(), Some(1));
    assert!(cluster.broker.log().contains("its own --node-id"), "{}", cluster.broker.log());
}

#[test]
fn an_expired_node_token_is_reported_and_a_new_one_heals_the_broker() {
    let cluster = TestCluster::start(&[]);
    let file = cluster.broker.path("node.token");
    let permissions = ["node.manage:cluster:*", "node.view:cluster:*"];
    std::fs::write(&file, cluster.control_plane.token(OPERATOR, NODE, &permissions, 1, "felix-controlplane"))
        .unwrap();
    let message = format!("the node token has expired; write a new one to {}", file.display());
    until_out(&cluster.broker, &message);
    std::fs::write(&file, cluster.control_plane.node_token()).unwrap();
    wait_for("the broker to rejoin", || cluster.broker.metric(LIVE) == Some(1));
}
