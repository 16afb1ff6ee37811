//! Replicated shards through the REST API: voters, promotion, health, warnings and restores.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Request;
use felix_ctrl::catalog::backup;
use felix_ctrl::process::plane::Settings;
use felix_ctrl::store::SledStore;
use serde_json::{Value, json};

use crate::harness::{TestApi, call, eventually, stream_with};

/// The names are hex, so they double as process and replica ids.
const ALL: [&str; 3] = ["a", "b", "c"];
const STREAM: &str = "/v1/tenants/t/namespaces/n/streams/q";
const FINALIZE: &str = "/v1/fleet/features/replication/finalize";

fn quorum_stream(name: &str) -> Value {
    stream_with(name, json!({"shards": 6, "replication_factor": 3, "consistency": "Quorum"}))
}

impl TestApi {
    async fn with_peers(self) -> TestApi {
        for (port, node) in (7_000..).zip(ALL) {
            let body = json!({"node_id": node, "advertise_addr": format!("127.0.0.1:{port}"),
                "process": {"id": node, "cores": 2, "peer_listener": true, "storage": true}});
            let reply = self.register_as(body).await;
            assert_eq!((reply.status.as_u16(), reply.headers.get("warning")), (200, None));
        }
        self.start_loops();
        self
    }

    /// Reports as the `running` brokers would, until health has exactly these codes. Returns the health document.
    async fn settle(&self, running: &[&str], codes: &[&str]) -> Value {
        let dead = ALL.iter().filter(|node| !running.contains(node));
        let suspects: Vec<_> = dead.map(|node| json!({"node_id": node, "process": node})).collect();
        let followers = ALL.map(|node| json!({"node_id": node, "in_sync": true, "lag": 7}));
        eventually(async || {
            for node in running {
                let status = |row: Value| {
                    json!({"shard": {"incarnation": row["incarnation"], "index": row["shard"]},
                        "replica": node, "term": row["quorum"]["term"], "intact": true, "end": 0,
                        "phase": if row["leader"] == *node { "serving" } else { "following" },
                        "followers": followers})
                };
                let replicas: Vec<_> = self.assignments(6).await.into_iter().map(status).collect();
                let body = json!({"process": node, "seq": 1, "stopping": false, "suspects": suspects,
                    "replicas": replicas});
                let token = self.token("t", &[&format!("node.manage:node:{node}")]).await;
                let path = format!("/v1/nodes/{node}/replicas");
                assert_eq!(self.send("POST", &path, Some(&token), Some(body)).await.status, 200);
            }
            let mut health = self.get("/v1/cluster/health").await.json();
            let findings = health["findings"].as_array_mut().unwrap();
            findings.retain(|finding| finding["code"] != "single_control_plane");
            findings.iter().map(|finding| &finding["code"]).eq(codes).then_some(health)
        })
        .await
    }
}

#[tokio::test]
async fn a_dead_broker_loses_its_leaderships_and_health_shows_it() {
    // So short a feed makes the supervisor reload from snapshots too.
    let settings = Settings { change_retention_rows: 4, ..Settings::default() };
    let api = TestApi::with(settings).await.with_peers().await;
    let created = api.create_stream(quorum_stream("q")).await.json();
    assert_eq!((&created["copies"], created.get("warnings")), (&json!(3), None));
    assert_eq!(api.settle(&ALL, &[]).await["max_lag"], 7);
    let rows = api.assignments(6).await;
    let dead = rows[0]["leader"].as_str().unwrap();
    let survivors: Vec<_> = ALL.into_iter().filter(|node| *node != dead).collect();

    let health = api.settle(&survivors, &["node_down", "under_replicated"]).await;
    assert_eq!(
        health["findings"][1]["action"],
        format!("start {dead}, or check its peer settings, network and log")
    );
    let node = api.get(&format!("/v1/nodes/{dead}")).await.json();
    assert_eq!(node["load"], json!({"leaders": 0, "replicas": 6}));
    assert_eq!(api.get("/v1/cluster/events").await.json()["items"][0]["subject"], dead);

    api.settle(&survivors[..1], &["no_majority", "node_down", "node_down"]).await;
    let metrics = call(&api.operations, Request::get("/metrics").body(Body::empty()).unwrap()).await;
    assert!(String::from_utf8_lossy(&metrics.bytes).contains("felix_shards_unavailable 6\n"));
    api.delete(STREAM).await;
    assert_eq!(api.get("/v1/nodes/a").await.json()["load"]["replicas"], 0);
}

#[tokio::test]
async fn health_names_members_that_were_deregistered_or_lost_their_peer_settings() {
    let api = TestApi::new().await.with_peers().await;
    api.create_stream(quorum_stream("q")).await;
    api.settle(&ALL, &[]).await;
    api.post("/v1/nodes/a/deregister", json!({})).await;
    api.settle(&ALL[1..], &["node_deregistered", "under_replicated"]).await;
    let process = json!({"id": "aa", "cores": 2, "peer_listener": false, "storage": true});
    let body = json!({"node_id": "a", "advertise_addr": "127.0.0.1:7000", "process": process});
    assert_eq!(api.register_as(body).await.status, 200);
    api.settle(&ALL[1..], &["node_cannot_replicate", "under_replicated"]).await;
}

#[tokio::test]
async fn durable_streams_need_a_broker_with_a_disk() {
    let api = TestApi::new().await;
    let register = async |node: &str, port: u16, storage: bool| {
        let process = json!({"id": node, "cores": 2, "peer_listener": false, "storage": storage});
        let body =
            json!({"node_id": node, "advertise_addr": format!("127.0.0.1:{port}"), "process": process});
        assert_eq!(api.register_as(body).await.status, 200);
    };
    register("a", 7_000, false).await;
    let body = stream_with("d", json!({"durable": true, "shards": 6}));
    let refused = api.create_stream(body.clone()).await;
    assert!(refused.status == 409 && refused.json().to_string().contains("memory_only"));
    register("b", 7_001, true).await;
    api.start_loops();
    api.create_stream(body).await;
    assert!(api.assignments(6).await.iter().all(|row| row["leader"] == "b"));
    api.post("/v1/nodes/b/deregister", json!({})).await;
    let cache = api.post("/v1/tenants/t/namespaces/n/caches", json!({"cache": "c"})).await;
    assert!(cache.json()["warnings"].to_string().contains("`c` is kept in memory"));
}

#[tokio::test]
async fn only_the_registered_process_can_report() {
    let api = TestApi::new().await.with_peers().await;
    let token = api.token("t", &["node.manage:node:a"]).await;
    for (node, process, status) in [("a", "a", 200), ("b", "b", 403), ("a", "f", 409), ("a", "xyz", 400)] {
        let body = json!({"process": process, "seq": 1, "stopping": false, "suspects": [], "replicas": []});
        let path = format!("/v1/nodes/{node}/replicas");
        assert_eq!(api.send("POST", &path, Some(&token), Some(body)).await.status, status);
    }
    for (method, path) in [
        ("GET", "/v1/cluster/health"),
        ("GET", "/v1/cluster/events"),
        ("GET", "/v1/fleet/features"),
        ("POST", FINALIZE),
    ] {
        assert_eq!(api.send(method, path, Some(&token), None).await.status, 403);
    }
}

#[tokio::test]
async fn a_registration_ends_a_wait_for_the_node_list() {
    let api = TestApi::new().await;
    let version = api.get("/v1/nodes?since=0").await.json()["version"].take();
    let path = format!("/v1/nodes?since={version}&wait_ms=25000");
    let (list, _) = tokio::join!(api.get(&path), api.register("a", 7_000));
    assert_eq!(list.json()["items"][0]["node"]["node_id"], "a");
    assert_ne!(list.json()["version"], version);
}

#[tokio::test]
async fn fewer_replicas_than_requested_give_a_warning_and_a_replicated_stream_stays_durable() {
    let api = TestApi::new().await.with_peers().await;
    for (field, value, copies, why) in [
        ("durable", json!(false), 1, "in-memory"),
        ("consistency", json!("Leader"), 3, "can lose"),
        ("replication_factor", json!(5), 3, "too few brokers"),
    ] {
        let mut body = quorum_stream(field);
        body[field] = value;
        let created = api.create_stream(body).await.json();
        assert_eq!(created["copies"], copies);
        assert!(created["warnings"][0].as_str().unwrap().contains(why), "{created}");
    }
    api.create_stream(quorum_stream("q")).await;
    api.assignments(24).await;
    for (patch, status) in [
        (json!({"durable": false}), 409),
        (json!({"replication_factor": 0}), 400),
        (json!({"consistency": "Leader", "replication_factor": 2}), 200),
        (json!({"retention": {"max_age_seconds": 9}}), 200),
    ] {
        assert_eq!(api.patch(STREAM, patch).await.status, status);
    }
}

#[tokio::test]
async fn a_region_without_brokers_gives_a_warning_that_lists_the_regions() {
    let api = TestApi::new().await.with_peers().await;
    let region = api.get("/v1/nodes").await.json()["items"][0]["node"]["spec"]["region"].take();
    let region = region.as_str().unwrap();
    for factor in [1, 3] {
        let warning_in = async |region: &str| {
            let mut body = quorum_stream(&format!("{region}-{factor}"));
            (body["region"], body["replication_factor"]) = (json!(region), json!(factor));
            api.create_stream(body).await.json()["warnings"][0].to_string()
        };
        let warning = warning_in("mistyped").await;
        assert!(warning.contains(&format!("region `mistyped`; the brokers are in `{region}`")), "{warning}");
        assert_eq!(warning_in(region).await, "null");
    }
}

#[tokio::test]
async fn restored_and_adopted_shards_stay_unavailable() {
    let api = TestApi::new().await.with_peers().await;
    let definition = api.create_stream(quorum_stream("q")).await.json();
    api.settle(&ALL, &[]).await;
    let directory = tempfile::tempdir().unwrap();
    let [file, data] = ["backup", "data"].map(|name| directory.path().join(name));
    std::fs::write(&file, api.get("/v1/cluster/backup").await.bytes).unwrap();
    backup::restore(&file, &data).unwrap();
    let restored = TestApi::over(Arc::new(SledStore::open(&data).unwrap()), Settings::default()).await;
    restored.with_peers().await.settle(&ALL, &["voters_unverified", "catalog_unconfirmed"]).await;

    let adopter = TestApi::new().await.with_peers().await;
    let orphan = json!({"incarnation": definition["incarnation"], "definition": {"stream": definition},
        "shards": [0], "replicated": true});
    adopter.post("/v1/nodes/a/orphans", json!({"items": [orphan]})).await;
    let request = json!({"id": format!("stream:t/n/q@{}", orphan["incarnation"])});
    tokio::join!(adopter.post("/v1/cluster/orphans/adopt", request), async {
        adopter.settle(&ALL, &["voters_unverified"]).await;
        adopter.post("/v1/nodes/a/orphans", json!({"items": []})).await
    });
}
