//! How tenants share a core's group members.

use felix_control::StreamCreate;
use serde_json::json;

use crate::support::cluster::{NAMESPACE, TENANT, TestCluster};
use crate::support::control_plane::stream_row;
use crate::support::raw::Line;
use crate::support::until;

/// The groups with members that a core allows.
const GROUPS_MAX: usize = 1_024;

async fn join(line: &mut Line, tenant: &str, group: usize) -> bool {
    let request = json!({
        "type": "group_join", "tenant_id": tenant, "namespace": NAMESPACE, "stream": "jobs", "group": format!("g{group}"),
        "member": "m", "instance": 1, "term_ms": 300_000, "request_id": 1,
    });
    line.call(&request).await["type"] == "group_leases"
}

#[tokio::test]
async fn a_tenant_leaves_room_for_the_members_of_another_and_alone_gets_all() {
    let cluster = TestCluster::start(&["--cores=0", "--disk-low=64MiB"]);
    let jobs = StreamCreate { durable: Some(true), ..stream_row("jobs", 1) };
    let token = cluster.control_plane.tenant("small");
    let client = cluster.client().await;
    for (tenant, token) in [(TENANT, &cluster.token), ("small", &token)] {
        cluster.control_plane.try_create(tenant, &jobs);
        client.until_served(&cluster.broker, tenant, token, "jobs").await;
    }
    let (mut greedy, mut small) =
        (client.authed(TENANT, &cluster.token).await, client.authed("small", &token).await);
    let is_reported = async || {
        let health = cluster.control_plane.operate("GET", "cluster/health", None).to_string();
        health.contains("gets no more memory for group members")
    };

    let mut groups = 0;
    while join(&mut greedy, TENANT, groups).await {
        groups += 1;
    }
    assert!((GROUPS_MAX * 3 / 4..GROUPS_MAX * 15 / 16).contains(&groups), "{groups}");
    until("a finding", async || is_reported().await).await;
    assert!(join(&mut small, "small", 0).await);

    cluster.control_plane.streams("DELETE", "small", "/jobs", None);
    until("no finding", async || !is_reported().await).await;
    while join(&mut greedy, TENANT, groups).await {
        groups += 1;
    }
    assert!(groups >= GROUPS_MAX - 1, "{groups}");
    until("a finding", async || is_reported().await).await;
}
