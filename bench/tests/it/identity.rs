//! A running broker whose control plane, tenant, node id or token changes.

use std::time::{Duration, Instant};

use felix_harness::Signal;
use felix_sdk::Client;
use felix_wire::control::StreamCreate;

use crate::support::DEADLINE;
use crate::support::plane::{OPERATOR, Plane, call, stream_row};
use crate::support::world::{Broker, NAMESPACE, NODE, TENANT, World};

const LIVE: &str = "felix_broker_membership_live";

#[track_caller]
fn until(broker: &Broker, condition: impl Fn(&Broker) -> bool) {
    felix_harness::wait_for("the broker's next state", || condition(broker));
}

/// Replaces the control plane with an empty one at the same address, and gives the broker a token for it.
fn swap_plane(world: World) -> World {
    let World { plane, broker, folder, .. } = world;
    let port = plane.port.clone();
    plane.end();
    let _ = std::fs::remove_file(folder.path().join("plane.json"));
    let plane = Plane::start_at(folder.path(), port);
    let token = plane.tenant(TENANT, NAMESPACE);
    std::fs::write(folder.path().join("node.token"), plane.node_token(NODE)).unwrap();
    World { plane, broker, token, folder }
}

fn as_operator(world: &World, method: &str, path: &str) -> serde_json::Value {
    let url = format!("{}{path}", world.plane.url);
    let (status, body) = call(method, &url, Some(&world.plane.operator_token), None);
    assert!(status < 300, "{status} {body}");
    body
}

async fn accepts(world: &World, token: &str) -> bool {
    let builder = Client::builder().broker(world.broker.addr.to_string()).tenant(TENANT).namespace(NAMESPACE);
    builder.ca_file(world.folder.path().join("broker.pem")).token(token.to_owned()).connect().await.is_ok()
}

#[tokio::test]
async fn a_running_broker_follows_a_new_control_plane_only_while_it_has_no_logs() {
    let world = swap_plane(World::start(&["--commit-slot-bytes=1MiB", "--disk-low=64MiB"]));
    let orders = StreamCreate { durable: true, ..stream_row("orders", 1) };
    world.plane.try_stream_of(TENANT, NAMESPACE, &orders);
    until(&world.broker, |broker| broker.metric("felix_shards") == Some(1));
    world.client_of("orders").await;
    let token = world.token.clone();
    let world = swap_plane(world);
    world.plane.try_stream_of(TENANT, NAMESPACE, &orders);
    until(&world.broker, |broker| broker.log().contains("--adopt-cluster") && broker.metric(LIVE) == Some(0));
    world.client().await.until_served(&world.broker, TENANT, &token, NAMESPACE, "orders").await;
    assert_eq!(as_operator(&world, "GET", "/v1/nodes")["items"], serde_json::json!([]));
}

#[tokio::test]
async fn tokens_of_a_tenant_that_was_recreated_between_two_polls_stop_working() {
    let mut world = World::start(&[]);
    world.client_of("s").await;
    assert!(accepts(&world, &world.token).await);
    world.broker.signal(Signal::STOP);
    as_operator(&world, "DELETE", &format!("/v1/tenants/{TENANT}"));
    let new = world.plane.tenant(TENANT, NAMESPACE);
    world.broker.signal(Signal::CONT);
    let end = Instant::now() + DEADLINE;
    while accepts(&world, &world.token).await {
        assert!(Instant::now() < end, "the old token still works");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(accepts(&world, &new).await);
}

#[test]
fn a_deregistered_broker_stays_out() {
    let world = World::start(&[]);
    as_operator(&world, "POST", &format!("/v1/nodes/{NODE}/deregister"));
    until(&world.broker, |broker| broker.log().contains("restart the broker to rejoin"));
    assert_eq!(as_operator(&world, "GET", "/v1/nodes")["items"][0]["node"]["status"]["lifecycle"], "left");
    assert_eq!(call("GET", &format!("{}/ready", world.broker.metrics_url), None, None).0, 503);
}

#[test]
fn a_broker_exits_when_the_operator_replaces_it() {
    let mut world = World::start(&[]);
    let label = std::fs::read(world.folder.path().join("data/log/volume.json")).unwrap();
    let label: serde_json::Value = serde_json::from_slice(&label).unwrap();
    let flag = format!("--accept-lost-volume={}", label["id"].as_str().unwrap());
    let empty = tempfile::tempdir().unwrap();
    let _successor = Broker::start(&empty, &world.plane.url, &world.plane.node_token(NODE), &[&flag]);
    assert_eq!(world.broker.ended().code(), Some(1));
    assert!(world.broker.log().contains("its own --node-id"), "{}", world.broker.log());
}

#[test]
fn an_expired_node_token_is_reported_and_a_new_one_heals_the_broker() {
    let world = World::start(&[]);
    let file = world.folder.path().join("node.token");
    let permissions = ["node.manage:cluster:*", "node.view:cluster:*"];
    std::fs::write(&file, world.plane.token(OPERATOR, NODE, &permissions, 1, "felix-controlplane")).unwrap();
    let message = format!("the node token has expired; write a new one to {}", file.display());
    until(&world.broker, |broker| broker.log().contains(&message) && broker.metric(LIVE) == Some(0));
    std::fs::write(&file, world.plane.node_token(NODE)).unwrap();
    until(&world.broker, |broker| broker.metric(LIVE) == Some(1));
}
