//! Fleet features: the baseline that the control plane enables by itself, and the two that an operator enables.

use std::sync::Arc;
use std::time::Duration;

use felix_control::BASELINE_FEATURES;
use felix_ctrl::clock;
use felix_ctrl::placement::reconcile;
use felix_ctrl::process::plane::Settings;
use felix_ctrl::store::ledger::{Ledger, WriteError};
use felix_ctrl::store::{MemoryStore, row};
use serde_json::{Value, json};

use crate::harness::{Reply, TestApi, stream};

/// The features of a broker of 0.1.2.
const OUTDATED: &[&str] = BASELINE_FEATURES.split_at(12).0;

/// A catalog of an earlier release that has enabled no feature, with the live brokers `a` and `b`.
async fn old_catalog(features: &'static [&'static str]) -> Arc<MemoryStore> {
    let store = Arc::new(MemoryStore::default());
    let ledger = Arc::new(Ledger::open(store.clone(), 10, 1).unwrap());
    let written = ledger.write(move |tx| {
        [row::automatic_0_2_features(), row::auto_balance()].into_iter().for_each(|key| tx.delete(key));
        for (port, id) in (7_000..).zip(["a", "b"]) {
            let status = json!({"lifecycle": "live", "last_heartbeat_at_millis": 1, "registered_at_millis": 1,
                "incarnation": 1, "features": features});
            let spec = json!({"advertise_addr": format!("127.0.0.1:{port}")});
            tx.put(row::node(id), &json!({"node_id": id, "spec": spec, "status": status}));
        }
        Ok::<_, WriteError>(())
    });
    written.await.unwrap();
    store
}

/// Whether a response to a broker lists the whole baseline.
fn has_baseline(reply: &Reply) -> bool {
    let enabled = reply.json()["fleet_features"].take();
    BASELINE_FEATURES.iter().all(|feature| enabled.as_array().unwrap().contains(&json!(feature)))
}

impl TestApi {
    async fn register_release(&self, node_id: &str, features: &[&str]) -> Reply {
        let body = json!({"node_id": node_id, "advertise_addr": "127.0.0.1:9000", "features": features});
        self.post("/v1/nodes", body).await
    }

    async fn feature_state(&self, feature: &str) -> Value {
        let all = self.get("/v1/fleet/features").await.json();
        all["features"].as_array().unwrap().iter().find(|row| row["feature"] == feature).unwrap()["state"]
            .clone()
    }

    async fn finalize(&self, feature: &str) -> Reply {
        self.post(&format!("/v1/fleet/features/{feature}/finalize"), json!({})).await
    }

    async fn upgrade_events(&self) -> usize {
        let events = self.get("/v1/cluster/events").await.items();
        events.iter().filter(|event| event["kind"] == "features_enabled").count()
    }

    async fn outdated_brokers(&self) -> Vec<Value> {
        let pending =
            self.findings().await.into_iter().filter(|finding| finding["code"] == "features_pending");
        pending.map(|finding| finding["subject"].clone()).collect()
    }

    async fn balances(&self) -> bool {
        self.get("/v1/placement/auto-balance").await.json()["enabled"].as_bool().unwrap()
    }
}

#[tokio::test]
async fn a_new_cluster_needs_no_step() {
    let api = TestApi::new().await;
    let refused = api.register_release("old", OUTDATED).await;
    assert!(refused.status == 409 && refused.message().contains("cache_versions"));
    assert!(has_baseline(&api.register("a", 7_000).await));
    assert_eq!(api.feature_state("formats_0_2").await, "enabled");
    assert_eq!(api.feature_state("publisher_principal").await, "optional");
    assert_eq!(api.register_release("release", &BASELINE_FEATURES).await.status, 409);
    assert_eq!((api.upgrade_events().await, api.balances().await), (0, true));
}

#[tokio::test]
async fn brokers_of_0_1_3_get_the_baseline_at_once_and_the_other_features_on_request() {
    let api = TestApi::over(old_catalog(&BASELINE_FEATURES).await, Settings::default()).await;
    assert!(has_baseline(&api.post("/v1/nodes/a/heartbeat", json!({"incarnation": 1})).await));
    api.register("a", 7_000).await;
    assert_eq!(api.feature_state("formats_0_2").await, "blocked");
    assert_eq!(api.finalize("formats_0_2").await.status, 409);
    api.register("b", 7_001).await;
    let dry_run = api.post("/v1/fleet/features/formats_0_2/finalize?dry_run=true", json!({})).await.json();
    assert_eq!((&dry_run["would_enable"], &dry_run["enabled"]), (&json!(true), &json!(false)));
    assert_eq!(api.feature_state("formats_0_2").await, "ready");
    for feature in ["formats_0_2", "publisher_principal"] {
        assert_eq!(api.finalize(feature).await.json()["enabled"], true);
        assert_eq!(api.feature_state(feature).await, "enabled");
    }
    assert_eq!(api.upgrade_events().await, 1);
}

#[tokio::test(start_paused = true)]
async fn the_baseline_waits_until_every_outdated_registration_is_replaced_or_has_ended() {
    for end in ["replaced", "deregistered", "expired"] {
        let api = TestApi::over(old_catalog(OUTDATED).await, Settings::default()).await;
        tokio::spawn(reconcile::place_shards(Arc::clone(&api.plane)));
        assert!(!has_baseline(&api.register("a", 7_000).await));
        api.create_stream(stream("s")).await;
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(api.get("/v1/shard-assignments/snapshot").await.json()["items"], json!([]));
        assert_eq!(api.outdated_brokers().await, ["b"]);

        let version = api.get("/v1/nodes?since=0").await.json()["version"].take();
        match end {
            "replaced" => assert!(has_baseline(&api.register("b", 7_001).await)),
            "deregistered" => _ = api.post("/v1/nodes/b/deregister", json!({})).await,
            _ => _ = reconcile::sweep(&api.plane, clock::since_boot() + Duration::from_secs(60)).await,
        }
        assert!(has_baseline(&api.get(&format!("/v1/nodes?since={version}")).await), "{end}");
        assert_eq!((api.upgrade_events().await, api.outdated_brokers().await.len()), (1, 0));
        api.register("a", 7_000).await;
        api.assignments(1).await;
        api.plane.begin_drain();
    }
}

#[tokio::test]
async fn an_upgrade_keeps_the_default_of_automatic_balancing_and_an_operators_choice() {
    for (is_default, choice, balances) in
        [(false, None, false), (true, None, true), (true, Some(false), false)]
    {
        let store = old_catalog(&BASELINE_FEATURES).await;
        let ledger = Arc::new(Ledger::open(store.clone(), 10, 1).unwrap());
        let written = ledger.write(move |tx| {
            if is_default {
                tx.put(b"cluster\0automatic-storage-features".to_vec(), &true);
            }
            choice.iter().for_each(|choice| tx.put(row::auto_balance(), choice));
            Ok::<_, WriteError>(())
        });
        written.await.unwrap();
        assert_eq!(TestApi::over(store, Settings::default()).await.balances().await, balances);
    }
}
