//! The durability, replicas and consistency that a request leaves out, and what health says about older defaults.

use felix_control::BASELINE_FEATURES;
use felix_ctrl::store::row;
use serde_json::{Value, json};

use crate::harness::{TestApi, assert_fields};

const NAMESPACE: &str = "/v1/tenants/t/namespaces/n";
const KINDS: [&str; 2] = ["stream", "cache"];

impl TestApi {
    async fn add_brokers(&self, names: &[&str]) {
        for name in names {
            let port = 7_000 + u16::from(name.as_bytes()[0]);
            let body = json!({"node_id": name, "advertise_addr": format!("127.0.0.1:{port}"),
                "process": {"id": name, "cores": 2, "peer_listener": true, "storage": true}});
            assert_eq!(self.register_as(body).await.status, 200);
        }
    }

    async fn create(&self, kind: &str, name: &str, mut body: Value) -> Value {
        body[kind] = name.into();
        let reply = self.post(&format!("{NAMESPACE}/{kind}s"), body).await;
        assert!(reply.status.is_success(), "{}", reply.json());
        reply.json()
    }

    /// Creates a resource as a release before 0.2.0 stored it, without a record of what was named.
    async fn create_old(&self, kind: &str, name: &str, body: Value) {
        let incarnation = self.create(kind, name, body).await["incarnation"].as_u64().unwrap();
        self.edit_rows(move |tx| tx.delete(row::weak_settings(incarnation))).await;
    }

    async fn change(&self, kind: &str, name: &str, body: Value) -> String {
        replicas(&self.patch(&format!("{NAMESPACE}/{kind}s/{name}"), body).await.json())
    }

    /// The findings about weak settings.
    async fn risks(&self) -> Vec<Value> {
        let is_risk =
            |own: &Value| ["in_memory", "single_copy", "leader_acks"].iter().any(|code| own["code"] == *code);
        self.findings().await.into_iter().filter(is_risk).collect()
    }
}

fn replicas(resource: &Value) -> String {
    format!("{} {}", resource["replication_factor"], resource["consistency"].as_str().unwrap())
}

#[tokio::test]
async fn replicas_use_quorum_unless_leader_was_named() {
    let api = TestApi::new().await;
    api.add_brokers(&["a"]).await;
    let three = json!({"replication_factor": 3});
    for kind in KINDS {
        assert_eq!(replicas(&api.create(kind, "early", json!({})).await), "1 Quorum");
        assert_eq!(replicas(&api.create(kind, "waiting", three.clone()).await), "3 Quorum");
        api.create(kind, "named", json!({"consistency": "Leader"})).await;
        api.create_old(kind, "old", json!({"consistency": "Leader"})).await;
    }
    api.add_brokers(&["b", "c"]).await;
    for kind in KINDS {
        assert_eq!(replicas(&api.create(kind, "late", json!({})).await), "3 Quorum");
        assert_eq!(replicas(&api.create(kind, "early", json!({})).await), "1 Quorum");
        assert_eq!(api.change(kind, "old", json!({})).await, "1 Leader");
        for (name, expected) in [("early", "3 Quorum"), ("old", "3 Quorum"), ("named", "3 Leader")] {
            assert_eq!(api.change(kind, name, three.clone()).await, expected, "{kind} {name}");
        }
    }
}

#[tokio::test]
async fn a_stream_is_in_memory_only_by_name_or_from_an_older_release() {
    let api = TestApi::new().await;
    api.add_brokers(&["a", "b", "c"]).await;
    assert_eq!(api.create("stream", "plain", json!({})).await["durable"], true);

    let named = api.create("stream", "named", json!({"durable": false})).await;
    assert_eq!((&named["durable"], &named["replication_factor"]), (&json!(false), &json!(1)));
    assert_eq!(api.create_stream(json!({"stream": "named"})).await.status, 409);
    let key = row::weak_settings(named["incarnation"].as_u64().unwrap());
    let stored = || api.plane.ledger.get::<Value>(key.clone()).unwrap();
    assert_eq!(stored(), Some(json!({"memory": true, "single_copy": false, "leader": false})));
    api.delete(&format!("{NAMESPACE}/streams/named")).await;
    assert_eq!(stored(), None);

    api.create_old("stream", "old", json!({"durable": false, "consistency": "Leader"})).await;
    let repeated = api.create("stream", "old", json!({})).await;
    assert!(repeated["warnings"][0].as_str().unwrap().contains("exists in memory"), "{repeated}");
    assert_eq!(api.change("stream", "old", json!({"durable": true})).await, "3 Quorum");
}

#[tokio::test]
async fn health_names_each_weak_setting_until_it_is_fixed_or_named() {
    let api = TestApi::new().await;
    api.add_brokers(&["a", "b", "c"]).await;
    let (single, three) = (json!({"replication_factor": 1}), json!({"replication_factor": 3}));
    let (leader, quorum) = (json!({"consistency": "Leader"}), json!({"consistency": "Quorum"}));
    for (kind, code, weak, flag, safe) in [
        ("stream", "in_memory", &json!({"durable": false}), "--durable", &json!({"durable": true})),
        ("stream", "single_copy", &single, "--replication-factor 3", &three),
        ("cache", "single_copy", &single, "--replication-factor 3", &three),
        ("stream", "leader_acks", &leader, "--consistency quorum", &quorum),
        ("cache", "leader_acks", &leader, "--consistency quorum", &quorum),
    ] {
        let [named, fixed, kept] = ["named", "fixed", "kept"].map(|name| format!("{code}-{name}"));
        api.create(kind, &named, weak.clone()).await;
        for name in [&fixed, &kept] {
            api.create_old(kind, name, weak.clone()).await;
        }
        let risks = api.risks().await;
        assert_eq!(risks.len(), 2, "{risks:?}");
        for (risk, name) in risks.iter().zip([&fixed, &kept]) {
            assert_fields(risk, json!({"code": code, "subject": format!("{kind}:t/n/{name}")}));
            let command = format!("`felix {kind} set {name} --tenant t --namespace n {flag}`");
            assert!(risk["action"].as_str().unwrap().contains(&command), "{risk}");
        }
        api.change(kind, &fixed, safe.clone()).await;
        api.change(kind, &kept, weak.clone()).await;
        assert_eq!(api.risks().await, [] as [Value; 0]);
    }
}

#[tokio::test]
async fn a_cluster_restore_names_no_setting() {
    let api = TestApi::new().await;
    api.edit_rows(|tx| tx.put(row::cluster_restore(), &json!({"cluster": "c", "snapshot": "s", "done": {}})))
        .await;
    api.create("stream", "restored", json!({"durable": false})).await;
    assert_eq!(api.risks().await[0]["code"], "in_memory");
}

#[tokio::test]
async fn a_compacted_stream_keeps_the_first_claim_of_a_partitioner_and_an_older_one_is_reported() {
    let api = TestApi::new().await;
    let register = async |features: &[&str]| {
        let body = json!({"node_id": "a", "advertise_addr": "127.0.0.1:7000", "kafka_addr": "localhost:9092",
            "features": features});
        assert_eq!(api.post("/v1/nodes", body).await.status, 200);
    };
    let set = async |name: &str, partitioners: Value| {
        let body = json!({"cleanup": {"policy": "compact", "partitioners": partitioners}});
        api.patch(&format!("{NAMESPACE}/streams/{name}"), body).await.json()["cleanup"]["partitioners"]
            .clone()
    };
    let unchecked = async || {
        let findings = api.findings().await.into_iter().filter(|own| own["code"] == "keys_unchecked");
        Value::from_iter(findings.map(|own| own["subject"].clone()))
    };
    let compacted = json!({"shards": 4, "cleanup": {"policy": "compact"}});
    register(&BASELINE_FEATURES).await;
    api.create("stream", "old", compacted.clone()).await;
    register(&[&BASELINE_FEATURES[..], &["formats_0_2"]].concat()).await;
    assert_eq!(api.post("/v1/fleet/features/formats_0_2/finalize", json!({})).await.status, 200);
    let new = api.create("stream", "new", compacted.clone()).await;
    for (claimed, left) in [
        (json!(["murmur2", "crc32"]), json!(["murmur2", "crc32"])),
        (json!(["felix"]), json!(["murmur2", "crc32"])),
        (json!(["crc32", "fnv1a"]), json!(["crc32"])),
    ] {
        let claim = json!({"tenant_id": "t", "namespace": "n", "stream": "new", "incarnation": new["incarnation"],
            "partitioners": claimed});
        assert_eq!(api.post("/v1/nodes/a/partitioners", claim).await.json()["partitioners"], left);
    }
    // Neither an outdated change nor a repeated creation undoes that.
    assert_eq!(set("new", new["cleanup"]["partitioners"].clone()).await, json!(["crc32"]));
    assert_eq!(api.create("stream", "new", compacted).await["cleanup"]["partitioners"], json!(["crc32"]));

    assert_eq!((set("old", json!([])).await, unchecked().await), (Value::Null, json!(["stream:t/n/old"])));
    assert_eq!((set("old", json!(["murmur2"])).await, unchecked().await), (json!(["murmur2"]), json!([])));
}
