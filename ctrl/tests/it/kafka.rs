//! What the control plane does for Kafka listeners: broker ids, the groups cache and topic changes.

use felix_ctrl::process::plane::Settings;
use felix_ctrl::store::row;
use serde_json::{Value, json};

use crate::harness::{Reply, TestApi, merged, stream_with};

const GROUPS: &str = "/v1/tenants/t/namespaces/__kafka/caches/groups";
const TOPIC: &str = "/v1/tenants/t/namespaces/n/streams/s";

impl TestApi {
    async fn with_kafka_admin() -> TestApi {
        TestApi::with(Settings { kafka_admin: true, ..Settings::default() }).await
    }

    async fn register_kafka(&self, node: &str, port: u16) -> Reply {
        let body = json!({"node_id": node, "advertise_addr": format!("127.0.0.1:{port}"),
            "kafka_addr": "localhost:9092"});
        self.register_as(body).await
    }

    async fn client_token(&self, tenant: &str, permission: &str) -> String {
        self.dev_token(tenant, json!({"audience": "felix-broker", "permissions": [permission]})).await
    }

    /// Creates the topic `n.s`, unless `fields` says otherwise.
    async fn change_topic(&self, fields: Value) -> Reply {
        let token = self.client_token("t", "stream.manage:stream:t/*/*").await;
        let body = json!({"tenant_id": "t", "namespace": "n", "stream": "s", "token": token,
            "change": {"create": {"shards": 2, "retention": {"max_size_bytes": 1000}}}});
        let node = self.token("t", &["node.manage:node:b"]).await;
        self.send("POST", "/v1/nodes/b/kafka/topics", Some(&node), Some(merged(body, &fields))).await
    }

    async fn limit_streams(&self, streams: u32) {
        let quota = Some(json!({"streams": streams}));
        assert_eq!(self.send("PUT", "/v1/tenants/t/quota", Some(&self.admin), quota).await.status, 200);
    }
}

#[tokio::test]
async fn two_kafka_brokers_cannot_share_a_broker_id() {
    let api = TestApi::new().await;
    assert_eq!(api.register_kafka("broker-698098", 7_000).await.status, 200);
    assert_eq!(api.register_kafka("broker-698098", 7_000).await.status, 200);
    let second = api.register_kafka("broker-870216", 7_001).await;
    assert!(second.status == 409 && second.message().contains("broker-698098"));
}

#[tokio::test]
async fn the_groups_cache_is_created_once_outside_the_quota_and_goes_with_its_tenant() {
    let api = TestApi::new().await;
    api.register_kafka("b", 7_000).await;
    api.start_loops();
    api.limit_streams(0).await;
    let create = async |tenant| api.post("/v1/nodes/b/kafka/groups", json!({"tenant_id": tenant})).await;
    let cache = create("t").await.json();
    assert_eq!((&cache["shards"], &cache["consistency"]), (&json!(8), &json!("Quorum")));
    assert_eq!(create("t").await.json(), cache);
    assert_eq!(create("missing").await.status, 404);
    api.assignments(8).await;
    assert_eq!(api.get("/v1/cluster/health").await.json()["under_replicated_shards"], 0);

    let owner = api.token("t", &["tenant.manage:tenant:t"]).await;
    assert_eq!(api.send("DELETE", GROUPS, Some(&owner), None).await.status, 403);
    assert_eq!(api.delete("/v1/tenants/t/namespaces/__kafka").await.status, 404);
    assert_eq!(api.post("/v1/tenants/t/namespaces/__kafka/caches", json!({"cache": "c"})).await.status, 404);
    assert_eq!(api.delete("/v1/tenants/t").await.status, 204);
    for prefix in [row::caches(), row::assignments()] {
        assert!(api.plane.ledger.list::<Value>(&prefix).unwrap().is_empty());
    }
}

#[tokio::test]
async fn a_topic_is_created_altered_and_deleted_in_the_clients_name() {
    let api = TestApi::with_kafka_admin().await;
    assert_eq!(api.change_topic(json!({"validate_only": true})).await.status, 200);
    assert_eq!(api.get(TOPIC).await.status, 404);
    assert_eq!(api.change_topic(json!({})).await.json()["replication_factor"], 1);
    assert_eq!(api.change_topic(json!({})).await.status, 409);
    let audit = api.get("/v1/audit").await.items();
    let entry = audit.iter().find(|entry| entry["object"] == "+stream t/n/s").unwrap();
    assert_eq!((&entry["actor"], &entry["tenant_id"]), (&json!("t/tester"), &json!("t")));

    let alter =
        json!({"alter": {"retention": {"max_age_seconds": 60}, "sets_age": true, "sets_size": false}});
    assert_eq!(api.change_topic(json!({"change": alter})).await.status, 200);
    let topic = api.get(TOPIC).await.json();
    assert_eq!(topic["retention"], json!({"max_age_seconds": 60, "max_size_bytes": 1000}));
    assert_eq!((&topic["durable"], &topic["consistency"]), (&json!(true), &json!("Quorum")));
    assert_eq!(api.change_topic(json!({"change": "delete"})).await.status, 200);
    assert_eq!(api.get(TOPIC).await.status, 404);
}

#[tokio::test]
async fn each_refusal_of_a_topic_change_has_its_own_status() {
    assert_eq!(TestApi::new().await.change_topic(json!({})).await.outcome(), (412, "not_enabled".into()));
    let api = TestApi::with_kafka_admin().await;
    api.create_stream(stream_with("memory", json!({"durable": false}))).await;
    api.limit_streams(1).await;
    api.bootstrap_tenant("u").await;
    for (fields, status) in [
        (json!({"token": "garbage"}), 403),
        (json!({"token": api.admin}), 403),
        (json!({"token": api.client_token("t", "stream.publish:stream:t/n/s").await}), 403),
        (json!({"token": api.client_token("t", "stream.manage:stream:t/n/other").await}), 403),
        (json!({"token": api.client_token("u", "stream.manage:stream:u/*/*").await}), 403),
        (json!({"namespace": "missing"}), 404),
        (json!({"stream": "memory", "change": "delete"}), 404),
        (json!({"stream": "memory"}), 409),
        (json!({"stream": "b/d"}), 400),
        (json!({}), 412),
        (json!({"validate_only": true}), 412),
    ] {
        assert_eq!(api.change_topic(fields.clone()).await.outcome().0, status, "{fields}");
    }
}
