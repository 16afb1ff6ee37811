//! The placement loop under a busy store and after the loss of a broker.

use std::sync::{Arc, Barrier};
use std::time::Duration;

use felix_ctrl::clock;
use felix_ctrl::placement::reconcile;
use felix_ctrl::process::plane::Settings;
use felix_ctrl::store::ledger::{WRITE_LOCK_WAIT_MAX, WriteError};
use serde_json::json;

use crate::harness::{TestApi, eventually, stream, stream_with};

#[tokio::test]
async fn placement_starts_after_the_store_was_busy() {
    let api = TestApi::new().await;
    api.register("a", 7_000).await;
    api.create_stream(stream("s")).await;
    let release = Arc::new(Barrier::new(2));
    let held = Arc::clone(&release);
    let blocker = api.plane.ledger.write(move |_| Ok::<_, WriteError>(held.wait()));
    api.start_loops();
    assert!(tokio::time::timeout(WRITE_LOCK_WAIT_MAX + Duration::from_millis(200), blocker).await.is_err());
    release.wait();
    assert_eq!(api.assignments(1).await[0]["leader"], "a");
}

#[tokio::test]
async fn an_order_right_after_the_start_waits_for_the_brokers_reports() {
    let api = TestApi::new().await;
    api.start_loops();
    api.register("a", 7_000).await;
    api.create_stream(stream("s")).await;
    api.assignments(1).await;
    let order = async |name| api.post(&format!("/v1/placement/{name}/t/n/s/0"), json!({})).await.json();
    let (promoted, abandoned) = tokio::join!(order("promote"), order("abandon"));
    for refusal in [promoted, abandoned] {
        assert!(refusal.to_string().contains("the shard is serving"), "{refusal}");
    }
}

#[tokio::test]
async fn all_shards_that_never_had_a_log_fail_over_without_waiting_for_the_timer() {
    let settings = Settings { reconcile_interval: Duration::from_secs(3_600), ..Settings::default() };
    let api = TestApi::with(settings).await;
    api.start_loops();
    api.register("a", 7_000).await;
    api.create_stream(stream_with("volatile", json!({"shards": 400, "durable": false}))).await;
    api.create_stream(stream("once-durable")).await;
    api.assignments(401).await;
    let path = "/v1/tenants/t/namespaces/n/streams/once-durable";
    assert_eq!(api.patch(path, json!({"durable": false})).await.status, 200);
    reconcile::sweep(&api.plane, clock::since_boot() + api.plane.settings.lease.window()).await.unwrap();
    api.register("b", 8_000).await;
    let all = eventually(async || {
        let all = api.assignments(401).await;
        all[1..].iter().all(|shard| shard["leader"] == "b").then_some(all)
    })
    .await;
    assert_eq!((&all[0]["stream"], &all[0]["leader"]), (&json!("once-durable"), &json!("a")));
}
