//! Who may register under a node id, and what happens to logs that the catalog does not list.

use std::time::Duration;

use felix_ctrl::clock;
use felix_ctrl::placement::reconcile;
use serde_json::{Value, json};

use crate::harness::{Reply, TestApi, stream};

const ADOPT: &str = "/v1/cluster/orphans/adopt";
const DISCARD: &str = "/v1/cluster/orphans/discard";

/// Registers node `b`; every process has its own port.
async fn join(api: &TestApi, process: u16, volumes: &[&str], mut identity: Value) -> Reply {
    identity["process"] = json!(process);
    identity["volumes"] = volumes.iter().map(|id| json!({"id": id, "path": "/data"})).collect();
    let body =
        json!({"node_id": "b", "advertise_addr": format!("127.0.0.1:{process}"), "identity": identity});
    api.register_as(body).await
}

/// The lifecycle that a registration results in, or its error code.
async fn outcome(api: &TestApi, process: u16, volumes: &[&str]) -> Value {
    let body = join(api, process, volumes, json!({})).await.json();
    body.get("code").unwrap_or(&body["node"]["status"]["lifecycle"]).clone()
}

async fn expire(api: &TestApi) {
    let later = clock::since_boot() + Duration::from_secs(60);
    assert_eq!(reconcile::sweep(&api.plane, later).await.unwrap(), 1);
}

/// Reports logs of a stream or cache; returns the number of deletion orders.
async fn report(api: &TestApi, node: &str, entry: &Value, shards: &[u32]) -> usize {
    let kind = if entry["cache"].is_string() { "cache" } else { "stream" };
    let item = json!({"incarnation": entry["incarnation"], "definition": {kind: entry}, "shards": shards});
    let orders = api.post(&format!("/v1/nodes/{node}/orphans"), json!({"items": [item]})).await;
    orders.json()["delete"].as_array().unwrap().len()
}

#[tokio::test]
async fn a_node_id_belongs_to_one_process_at_a_time() {
    let api = TestApi::new().await;
    assert_eq!(outcome(&api, 1, &["v"]).await, "live");
    assert_eq!(outcome(&api, 2, &["w"]).await, "node_in_use");
    assert_eq!(outcome(&api, 3, &["v"]).await, "live", "a restart does not wait for the lease");
    assert_eq!(outcome(&api, 1, &["v"]).await, "superseded");
    expire(&api).await;
    assert_eq!(outcome(&api, 2, &["w"]).await, "live", "the old volume held no shard");
}

#[tokio::test]
async fn a_live_process_is_replaced_only_with_proof_that_it_has_ended() {
    let api = TestApi::new().await;
    let claim = async |process, identity| join(&api, process, &["v"], identity).await;
    assert_eq!(claim(1, json!({"locks": ["a"]})).await.status, 200);
    assert_eq!(claim(2, json!({"locks": ["a", "b"]})).await.status, 200, "after a kill");
    assert_eq!(claim(3, json!({"locks": ["c"], "stopped_process": 2})).await.status, 200, "after a move");
    let image = json!({"locks": ["d"], "stopped_process": 2});
    assert_eq!(claim(4, image.clone()).await.outcome().1, "node_in_use");
    assert_eq!(claim(4, json!({"locks": ["d"], "waited_ms": u64::MAX})).await.outcome().1, "superseded");
    let heartbeat = json!({"incarnation": 3, "volume_counter": 9});
    assert_eq!(api.post("/v1/nodes/b/heartbeat", heartbeat).await.status, 200);
    assert_eq!(outcome(&api, 5, &["v"]).await, "node_in_use", "an image of an older release");
    expire(&api).await;
    assert_eq!(claim(6, image).await.status, 200, "a restore");
}

#[tokio::test]
async fn a_drain_and_a_deregistration_last_as_long_as_the_process() {
    let api = TestApi::new().await;
    outcome(&api, 1, &[]).await;
    api.post("/v1/nodes/b/drain", json!({})).await;
    expire(&api).await;
    assert_eq!(outcome(&api, 1, &[]).await, "draining");
    assert_eq!(outcome(&api, 2, &[]).await, "live");
    api.post("/v1/nodes/b/deregister", json!({})).await;
    assert_eq!(outcome(&api, 2, &[]).await, "deregistered");
    assert_eq!(api.delete("/v1/nodes/b").await.status, 204);
    assert_eq!(outcome(&api, 2, &[]).await, "deregistered");
    assert_eq!(outcome(&api, 3, &[]).await, "live");
    assert_eq!(api.post("/v1/nodes/b/heartbeat", json!({"incarnation": 1})).await.status, 409);
}

#[tokio::test]
async fn a_volume_with_shards_is_required_until_its_loss_is_accepted() {
    let api = TestApi::new().await;
    api.start_loops();
    api.register("b", 9).await;
    api.create_stream(stream("s")).await;
    api.assignments(1).await;
    assert_eq!(outcome(&api, 1, &["v", "w"]).await, "volume_missing", "an upgrade onto empty volumes");
    assert_eq!(join(&api, 1, &["v", "w"], json!({"lost_volumes": ["unknown"]})).await.status, 200);
    assert_eq!(outcome(&api, 2, &["v", "x"]).await, "volume_missing");
    // Neither an older broker nor one without storage erases the record.
    assert_eq!(api.register("b", 3).await.status, 200);
    assert_eq!(outcome(&api, 3, &[]).await, "live");
    assert_eq!(outcome(&api, 4, &["v", "x"]).await, "volume_missing");
    assert_eq!(join(&api, 4, &["v", "x"], json!({"lost_volumes": ["w"]})).await.status, 200);
    assert_eq!(outcome(&api, 5, &["v", "x", "added"]).await, "live");
    api.post("/v1/tenants/t/namespaces/n/caches", json!({"cache": "c"})).await;
    api.assignments(2).await;
    assert_eq!(outcome(&api, 6, &[]).await, "volume_missing", "the cache would be served empty");
}

#[tokio::test]
async fn another_brokers_volume_cannot_stand_in_for_a_lost_one() {
    let api = TestApi::new().await;
    let identity = json!({"process": 9, "volumes": [{"id": "w", "path": "/data"}]});
    api.register_as(json!({"node_id": "c", "advertise_addr": "127.0.0.1:9", "identity": identity})).await;
    assert_eq!(outcome(&api, 1, &["v"]).await, "live");
    let swapped = async || join(&api, 1, &["w"], json!({"lost_volumes": ["v"]})).await;
    assert!(swapped().await.message().contains("belongs to node c, not b"));
    api.post("/v1/nodes/c/deregister", json!({})).await;
    assert_eq!(swapped().await.status, 200);
}

#[tokio::test]
async fn logs_without_a_cluster_id_are_recognized_by_their_incarnation() {
    let (home, other) = (TestApi::new().await, TestApi::new().await);
    let entry = home.create_stream(stream("s")).await.json();
    other.create_stream(stream("s")).await;
    let logs = json!({"incarnations": [entry["incarnation"]]});
    assert_eq!(join(&other, 1, &["v"], logs.clone()).await.outcome().1, "cluster_mismatch");
    assert_eq!(other.get("/v1/nodes/b").await.status, 404);
    assert_eq!(join(&home, 1, &["v"], logs.clone()).await.status, 200);
    // A deletion as an older release stored it.
    home.delete("/v1/tenants/t/namespaces/n/streams/s").await;
    let key = felix_ctrl::store::row::tombstone(entry["incarnation"].as_u64().unwrap());
    home.edit_rows(move |tx| tx.delete(key.clone())).await;
    assert_eq!(join(&home, 2, &["v"], logs).await.status, 200);
    assert_eq!(report(&home, "b", &entry, &[0]).await, 1);
}

#[tokio::test]
async fn deleting_a_namespace_or_tenant_leaves_exact_tombstones() {
    for path in ["/v1/tenants/t/namespaces/n", "/v1/tenants/t"] {
        let mut api = TestApi::new().await;
        api.register("b", 1).await;
        let cache = api.post("/v1/tenants/t/namespaces/n/caches", json!({"cache": "c"})).await.json();
        let entries = [cache, api.create_stream(stream("s")).await.json()];
        assert_eq!(report(&api, "b", &entries[1], &[0]).await, 0);
        assert_eq!(api.get("/v1/cluster/orphans").await.json()["items"], json!([]));
        assert_eq!(api.delete(path).await.status, 204);
        api.bootstrap_tenant("u").await;
        api.admin = api.token("u", &["node.manage:node:b"]).await;
        for mut entry in entries {
            assert_eq!(report(&api, "b", &entry, &[0]).await, 1);
            entry["namespace"] = json!("other");
            assert_eq!(report(&api, "b", &entry, &[0]).await, 0);
        }
    }
}

#[tokio::test]
async fn a_report_lasts_until_another_process_registers() {
    let api = TestApi::new().await;
    api.register("b", 1).await;
    let entry = json!({"tenant_id": "lost", "namespace": "n", "cache": "c", "shards": 1, "incarnation": 7});
    report(&api, "b", &entry, &[0]).await;
    for (rejoining, count) in [(true, 1), (false, 0)] {
        let body = json!({"node_id": "b", "advertise_addr": "127.0.0.1:1", "rejoining": rejoining});
        assert_eq!(api.register_as(body).await.status, 200);
        assert_eq!(api.get("/v1/cluster/orphans").await.json()["items"].as_array().unwrap().len(), count);
    }
}

#[tokio::test]
async fn adoption_assigns_each_shard_to_the_broker_that_holds_it() {
    let api = TestApi::new().await;
    api.register("a", 1).await;
    api.register("b", 3).await;
    let entry = json!({"tenant_id": "lost", "namespace": "n", "cache": "c", "shards": 4, "incarnation": 7});
    let id = "cache:lost/n/c@7";
    report(&api, "a", &entry, &[1]).await;
    for (shards, remedy) in [(&[0, 1, 2, 3][..], "felix node deregister"), (&[0, 2], "--accept-loss")] {
        report(&api, "b", &entry, shards).await;
        let refusal = api.post(ADOPT, json!({"id": id})).await.json();
        assert!(refusal["message"].as_str().unwrap().contains(remedy), "{refusal}");
    }
    let broker = api.token("t", &["node.manage:node:b", "node.view:cluster:*"]).await;
    for path in [ADOPT, DISCARD, "/v1/nodes/a/orphans"] {
        assert_eq!(api.send("POST", path, Some(&broker), Some(json!({"id": id}))).await.status, 403);
    }
    let brokers = async {
        let leaders: Vec<Value> = api.assignments(3).await.iter().map(|a| a["leader"].clone()).collect();
        assert_eq!(leaders, ["b", "a", "b"]);
        assert_eq!(api.post(DISCARD, json!({"id": id})).await.status, 404, "it is no longer an orphan");
        for node in ["a", "b"] {
            api.post(&format!("/v1/nodes/{node}/orphans"), json!({"items": []})).await;
        }
    };
    let (adopted, ()) = tokio::join!(api.post(ADOPT, json!({"id": id, "accept_loss": true})), brokers);
    assert_eq!(adopted.status, 200);
    api.start_loops();
    assert!(api.assignments(4).await.iter().all(|assignment| assignment["incarnation"] == 7));
}
