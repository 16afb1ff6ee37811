//! A catalog that brokers show to be outdated, with the test acting as a broker.

use felix_control::TIER_REVISION;
use serde_json::{Value, json};

use crate::harness::{TestApi, stream_with};

const STREAMS: &str = "/v1/tenants/t/namespaces/n/streams";
const CONFIRM: &str = "/v1/cluster/recovery/confirm";

async fn tier_orders(api: &TestApi) -> Value {
    let stores = json!([{"name": "default", "region": "local", "location": "/d"}]);
    // A broker's first report is not held back.
    let node = json!({"node_id": "a", "advertise_addr": "127.0.0.1:7000"});
    api.register_as(node).await;
    api.post("/v1/nodes/a/tiers", json!({"stores": stores, "revision": TIER_REVISION})).await.json()["delete"]
        .take()
}

/// An API with the tiered stream `s`, which keeps its history for a minute.
async fn tiered() -> TestApi {
    let api = TestApi::new().await;
    tier_orders(&api).await;
    let body = stream_with("s", json!({"tier": {"store": "default", "retention": {"max_age_seconds": 60}}}));
    assert_eq!(api.create_stream(body).await.status, 201);
    api
}

async fn served(api: &TestApi) -> Value {
    api.get("/v1/streams/snapshot").await.json()
}

async fn report(api: &TestApi, mut evidence: Value) -> u16 {
    evidence["items"] = json!([]);
    api.post("/v1/nodes/a/orphans", evidence).await.status.as_u16()
}

async fn cause(api: &TestApi) -> Value {
    api.get("/v1/cluster/recovery").await.json()["recovery"]["cause"].take()
}

#[tokio::test]
async fn a_history_is_deleted_only_once_a_rolled_back_catalog_is_confirmed() {
    let api = tiered().await;
    let seq = served(&api).await["next_seq"].as_u64().unwrap();
    assert_eq!(report(&api, json!({"read_to": {"streams": seq}})).await, 200);
    assert_eq!(report(&api, json!({"read_to": {"streams": u64::MAX}})).await, 400);
    assert_eq!(cause(&api).await, Value::Null);

    report(&api, json!({"read_to": {"streams": seq + 1}})).await;
    assert_eq!(cause(&api).await, "rolled_back");
    let held = served(&api).await;
    assert!(held["next_seq"].as_u64().unwrap() > seq + 1);
    assert_eq!(held["items"][0]["tier"]["read_only"], true);
    assert_eq!(held["items"][0]["tier"]["retention"]["max_age_seconds"], Value::Null);
    assert_eq!(api.delete(&format!("{STREAMS}/s/backups/latest")).await.status, 409);
    let abandoned = api.post(&format!("{STREAMS}/s/history/abandon"), json!({})).await.json();
    assert!(abandoned["message"].as_str().unwrap().contains("read-only history"), "{abandoned}");
    api.delete(&format!("{STREAMS}/s")).await;
    assert_eq!(tier_orders(&api).await, json!([]));

    assert_eq!(api.post(CONFIRM, json!({})).await.status, 200);
    report(&api, json!({"read_to": {"streams": seq + 1}})).await;
    assert_eq!(cause(&api).await, Value::Null, "a late report reopened the recovery");
    assert_eq!(tier_orders(&api).await[0]["key"]["stream"], "s");
}

#[tokio::test]
async fn the_catalogs_settings_can_win_but_never_take_a_history_away() {
    let api = tiered().await;
    let mut newer = served(&api).await["items"][0].take();
    let id = format!("c-{}", newer["incarnation"]);
    newer["tier"] = json!({"store": "default", "id": id});
    newer["revision"]["number"] = 9.into();
    let mut other = newer.clone();
    other["incarnation"] = 1.into();
    report(&api, json!({"newer": [{"stream": other}]})).await;
    assert_eq!(cause(&api).await, Value::Null);

    report(&api, json!({"newer": [{"stream": newer}]})).await;
    assert_eq!(api.post(CONFIRM, json!({})).await.status, 409);
    assert_eq!(api.post(CONFIRM, json!({"settings": "catalog"})).await.status, 200);
    let confirmed = served(&api).await["items"][0].take();
    let retention = json!({"max_age_seconds": 60, "max_size_bytes": null});
    assert_eq!(confirmed["tier"], json!({"store": "default", "id": id, "retention": retention}));
    assert!(confirmed["revision"]["number"].as_u64() > Some(9));
}
