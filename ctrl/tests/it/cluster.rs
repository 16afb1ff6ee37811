//! Brokers, assignments and the feeds they follow.

use std::sync::Arc;
use std::time::Duration;

use crate::harness::{TestApi, assert_fields, call, eventually, stream, stream_with};
use axum::body::Body;
use axum::http::Request;
use felix_control::{Assignment, AssignmentChange, Changes, Snapshot, StreamChange};
use felix_ctrl::clock;
use felix_ctrl::placement::reconcile;
use felix_ctrl::process::plane::Settings;
use felix_ctrl::store::SledStore;
use serde_json::{Value, json};

const CHANGES: &str = "/v1/shard-assignments/changes";

async fn next_seq(api: &TestApi, kind: &str) -> u64 {
    api.get(&format!("/v1/{kind}/snapshot")).await.json()["next_seq"].as_u64().unwrap()
}

fn many(name: &str, shards: u32) -> Value {
    stream_with(name, json!({"shards": shards}))
}

#[tokio::test]
async fn with_one_broker_every_shard_is_assigned_to_it_at_once() {
    let api = TestApi::new().await;
    api.start_loops();
    api.create_stream(many("s", 4)).await;
    api.register("b", 7_000).await;
    api.post("/v1/tenants/t/namespaces/n/caches", json!({"cache": "c", "shards": 2})).await;
    let all = api.assignments(6).await;
    let generation = &all[0]["generation"];
    for item in &all {
        assert_fields(
            item,
            json!({"leader": "b", "generation": generation, "state": "active", "replicas": []}),
        );
        assert!(item["incarnation"].as_u64().unwrap() > 0);
    }
    // Listed by kind, then shard; the kind is always sent.
    let order: Vec<_> =
        all.iter().map(|a| (a["kind"].as_str().unwrap(), a["shard"].as_u64().unwrap())).collect();
    assert_eq!(
        order,
        [("cache", 0), ("cache", 1), ("stream", 0), ("stream", 1), ("stream", 2), ("stream", 3)]
    );
    assert_eq!((all[2]["routing"].as_str(), all[0].get("routing")), (Some("jump_hash"), None));
    let of = |leader: &str| format!("/v1/shard-assignments?leader={leader}&limit=1000");
    assert_eq!(api.get(&of("b")).await.items().len(), 6);
    assert_eq!(api.get(&of("x")).await.json()["items"], json!([]));
    // A broker that registers again keeps its shards at their generation.
    api.register("b", 7_100).await;
    api.create_stream(many("later", 1)).await;
    assert!(api.assignments(7).await.iter().all(|a| a["generation"] == *generation));
}

#[tokio::test]
async fn a_deleted_stream_is_unassigned_in_the_feed_and_its_namesake_gets_greater_numbers() {
    let api = TestApi::new().await;
    api.start_loops();
    api.register("b", 7_000).await;
    api.create_stream(stream("s")).await;
    let first = api.assignments(1).await.remove(0);
    let since = next_seq(&api, "shard-assignments").await;
    api.delete("/v1/tenants/t/namespaces/n/streams/s").await;
    api.create_stream(stream("s")).await;
    let changes: Changes<AssignmentChange> = eventually(async || {
        let page = api.get(&format!("{CHANGES}?since={since}")).await.json();
        (page["items"].as_array().unwrap().len() == 2).then(|| serde_json::from_value(page).unwrap())
    })
    .await;
    let [gone, new] = &changes.items[..] else { unreachable!() };
    assert!(gone.assignment.is_none() && gone.generation == first["generation"]);
    assert_eq!(gone.incarnation, first["incarnation"].as_u64().unwrap());
    let new = new.assignment.as_ref().unwrap();
    assert!(new.incarnation > gone.incarnation && new.generation > gone.generation);
    assert_eq!(changes.next_seq, since + 2);
}

#[tokio::test]
async fn catalog_feeds_give_a_snapshot_and_then_every_change() {
    let api = TestApi::new().await;
    api.create_stream(stream("before")).await;
    let snapshot = api.get("/v1/streams/snapshot").await.json();
    assert_eq!(snapshot["items"][0]["stream"], "before");
    let since = snapshot["next_seq"].as_u64().unwrap();
    api.create_stream(stream("s")).await;
    api.patch("/v1/tenants/t/namespaces/n/streams/s", json!({"durable": false})).await;
    api.delete("/v1/tenants/t/namespaces/n/streams/s").await;
    let page = api.get(&format!("/v1/streams/changes?since={since}")).await.json();
    let ops: Vec<_> = page["items"].as_array().unwrap().iter().map(|c| c["op"].as_str().unwrap()).collect();
    assert_eq!(ops, ["created", "updated", "deleted"]);
    let deleted = &page["items"][2];
    assert_eq!(deleted["key"], json!({"tenant_id": "t", "namespace": "n", "stream": "s"}));
    assert_eq!((&deleted["stream"], &page["items"][1]["stream"]["durable"]), (&Value::Null, &json!(false)));
    assert_eq!(deleted["incarnation"], page["items"][0]["stream"]["incarnation"]);
    let seqs: Vec<_> = page["items"].as_array().unwrap().iter().map(|c| c["seq"].as_u64().unwrap()).collect();
    assert_eq!(seqs, [since, since + 1, since + 2]);

    let tenants = api.get("/v1/tenants/changes?since=0").await.json();
    assert_fields(&tenants["items"][0], json!({"tenant_id": "t", "op": "created"}));
    let namespaces = api.get("/v1/namespaces/changes?since=0").await.json();
    assert_eq!(namespaces["items"][0]["key"], json!({"tenant_id": "t", "namespace": "n"}));
    for bad in ["", "?since=x", "?since=1&wait_ms=x"] {
        let refused = api.get(&format!("/v1/caches/changes{bad}")).await;
        assert_eq!(refused.outcome(), (400, "validation_error".into()), "{bad}");
    }
}

#[tokio::test]
async fn a_feed_reader_that_fell_too_far_behind_can_detect_it() {
    let settings = Settings { change_retention_rows: 3, changes_limit: 2, ..Settings::default() };
    let api = TestApi::with(settings).await;
    let start = next_seq(&api, "streams").await;
    for n in 0..5 {
        api.create_stream(stream(&format!("s{n}"))).await;
    }
    let page: Changes<StreamChange> =
        serde_json::from_value(api.get(&format!("/v1/streams/changes?since={start}")).await.json()).unwrap();
    assert_eq!((page.items.len(), page.items[0].seq, page.next_seq), (2, start + 2, start + 4));
    let page = api.get(&format!("/v1/streams/changes?since={}", start + 4)).await.json();
    assert_eq!(page["next_seq"], start + 5);
    let future = api.get(&format!("/v1/streams/changes?since={}&wait_ms=20000", start + 99)).await.json();
    assert_eq!(
        future,
        json!({"items": [], "next_seq": start + 5}),
        "a reset is reported at once, whatever the wait"
    );
}

#[tokio::test]
async fn a_waiting_poll_is_answered_by_the_change_and_by_draining() {
    let api = Arc::new(TestApi::new().await);
    api.start_loops();
    api.register("b", 7_000).await;
    let since = next_seq(&api, "shard-assignments").await;
    let poll = |since: u64| {
        let api = Arc::clone(&api);
        tokio::spawn(async move { api.get(&format!("{CHANGES}?since={since}&wait_ms=25000")).await })
    };
    let waiting = poll(since);
    api.create_stream(stream("s")).await;
    let woken = tokio::time::timeout(Duration::from_secs(10), waiting).await.unwrap().unwrap();
    assert_eq!(woken.json()["items"][0]["seq"], since);
    let waiting = poll(since + 1);
    api.plane.begin_drain();
    let drained = tokio::time::timeout(Duration::from_secs(10), waiting).await.unwrap().unwrap();
    assert_eq!(drained.json(), json!({"items": [], "next_seq": since + 1}));
    assert_eq!(api.get("/v1/system/ready").await.outcome(), (503, "unavailable".into()));
    let ready = Request::get("/ready").body(Body::empty()).unwrap();
    let ready = call(&api.operations, ready).await;
    assert_eq!((ready.status.as_u16(), &ready.json()["message"]), (503, &json!("draining")));
    assert_eq!(api.get("/v1/system/live").await.status, 200);
}

#[tokio::test]
async fn a_broker_registers_beats_drains_and_leaves() {
    let api = TestApi::new().await;
    let registered = api.register("b", 7_000).await.json();
    assert_fields(&registered, json!({"heartbeat_interval_ms": 5000, "expiry_timeout_ms": 15000}));
    assert_eq!(registered["node"]["status"]["incarnation"], 1);
    let beat = async |incarnation: u64| {
        api.post("/v1/nodes/b/heartbeat", json!({"incarnation": incarnation, "suspects": ["c"]})).await
    };
    let reply = beat(1).await;
    assert_eq!((reply.outcome().0, &reply.json()["lifecycle"]), (200, &json!("live")));
    assert_eq!(beat(0).await.outcome(), (409, "conflict".into()));
    let view = api.get("/v1/nodes/b").await.json();
    assert_fields(&view["placement"], json!({"eligible": true, "routable": true}));
    assert!(view["placement"]["heartbeat_age_ms"].as_u64().unwrap() < 5_000);

    let drained = api.send("POST", "/v1/nodes/b/drain", Some(&api.admin), None).await;
    assert_eq!((drained.outcome().0, &drained.json()["status"]["lifecycle"]), (200, &json!("draining")));
    assert_eq!(beat(1).await.json()["lifecycle"], "draining");
    let view = api.get("/v1/nodes/b").await.json();
    assert_fields(&view["placement"], json!({"eligible": false, "reasons": ["draining"]}));
    assert_eq!(api.register("b", 7_000).await.json()["node"]["status"]["lifecycle"], "live");
    assert_eq!(beat(1).await.outcome(), (409, "conflict".into()), "a heartbeat of the registration before");
    assert_eq!(api.register("c", 7_000).await.outcome(), (409, "conflict".into()), "the address is taken");

    let left = api.send("POST", "/v1/nodes/b/deregister", Some(&api.admin), None).await;
    assert_eq!((left.outcome().0, &left.json()["status"]["lifecycle"]), (200, &json!("left")));
    assert_eq!(beat(2).await.json()["lifecycle"], "left", "a heartbeat does not undo leaving");
    let drain = api.send("POST", "/v1/nodes/b/drain", Some(&api.admin), None).await;
    assert_eq!(drain.outcome(), (409, "conflict".into()));
    assert_eq!(api.delete("/v1/nodes/b").await.status, 204);
    assert_eq!(api.get("/v1/nodes/b").await.outcome(), (404, "not_found".into()));
}

#[tokio::test]
async fn nodes_are_listed_by_filter() {
    let api = TestApi::new().await;
    for (id, port, region, zone) in [("a", 1, "eu", "x"), ("b", 2, "us", "x"), ("c", 3, "us", "y")] {
        let body = json!({"node_id": id, "advertise_addr": format!("127.0.0.1:{port}"), "region": region,
            "labels": {"zone": zone, "disk": "nvme"}});
        assert_eq!(api.register_as(body).await.status, 200);
    }
    api.send("POST", "/v1/nodes/c/drain", Some(&api.admin), None).await;
    let ids = async |query: &str| -> Vec<String> {
        let items = api.get(&format!("/v1/nodes?{query}")).await.items();
        items.iter().map(|item| item["node"]["node_id"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(ids("").await, ["a", "b", "c"]);
    assert_eq!(ids("region=us").await, ["b", "c"]);
    assert_eq!(ids("lifecycle=draining").await, ["c"]);
    assert_eq!(ids("label=disk%3Dnvme&label=zone%3Dx").await, ["a", "b"]);
    assert_eq!(ids("label=zone%3Dx&region=us&limit=1").await, ["b"]);
    assert_eq!(api.get("/v1/nodes?label=zone").await.outcome(), (400, "validation_error".into()));
}

#[tokio::test]
async fn a_silent_broker_goes_down_and_its_shards_without_a_log_go_elsewhere() {
    let api = TestApi::new().await;
    api.register("a", 7_000).await;
    api.create_stream(stream_with("volatile", json!({"shards": 2, "durable": false}))).await;
    api.create_stream(stream("durable")).await;
    let token = api.plane.ledger.write(felix_ctrl::placement::assignment::take_over).await.unwrap();
    let placed = reconcile::run_pass(&api.plane, token).await.unwrap();
    assert_eq!(placed.written, 3);
    let first = api.assignments(3).await[0]["generation"].as_u64().unwrap();

    let window = api.plane.settings.lease.window();
    let soon = clock::since_boot() + window - Duration::from_secs(1);
    assert_eq!(reconcile::sweep(&api.plane, soon).await.unwrap(), 0);
    let later = clock::since_boot() + window;
    assert_eq!(reconcile::sweep(&api.plane, later).await.unwrap(), 1);
    assert_eq!(api.get("/v1/nodes/a").await.json()["node"]["status"]["lifecycle"], "down");
    let beat = api.post("/v1/nodes/a/heartbeat", json!({"incarnation": 1})).await;
    assert_eq!(beat.json()["lifecycle"], "down", "a heartbeat does not revive it");

    let none = reconcile::run_pass(&api.plane, token).await.unwrap();
    assert_eq!(none.written, 0, "nobody else is there");
    api.register("b", 8_000).await;
    assert_eq!(reconcile::run_pass(&api.plane, token).await.unwrap().written, 2);
    for item in api.assignments(3).await {
        let moved = item["stream"] == "volatile";
        assert_eq!(item["leader"], if moved { "b" } else { "a" });
        assert_eq!(item["generation"], first + u64::from(moved));
    }
    // After it returns, it serves its log at its old generation.
    api.register("a", 7_000).await;
    assert_eq!(reconcile::run_pass(&api.plane, token).await.unwrap().written, 0);
    assert_eq!(api.delete("/v1/nodes/a").await.outcome(), (409, "conflict".into()));
}

#[tokio::test]
async fn a_restarted_control_plane_knows_everything_and_waits_before_it_judges() {
    let folder = tempfile::tempdir().unwrap();
    let open = async || {
        let store = Arc::new(SledStore::open(folder.path()).unwrap());
        TestApi::over(store, Settings::default()).await
    };
    let api = open().await;
    api.register("b", 7_000).await;
    api.create_stream(many("s", 2)).await;
    let token = api.plane.ledger.write(felix_ctrl::placement::assignment::take_over).await.unwrap();
    reconcile::run_pass(&api.plane, token).await.unwrap();
    let paths = [
        "/v1/streams/snapshot",
        "/v1/shard-assignments/snapshot",
        "/v1/streams/changes?since=0",
        "/v1/tenants",
    ];
    let mut before = Vec::new();
    for path in paths {
        before.push(api.get(path).await.json());
    }
    let old_token = api.admin.clone();
    drop(api);
    let api = open().await;
    for (path, before) in paths.iter().zip(before) {
        let now = api.send("GET", path, Some(&old_token), None).await;
        assert_eq!(now.json(), before, "{path}");
    }
    assert_eq!(reconcile::sweep(&api.plane, clock::since_boot()).await.unwrap(), 0);
    let beat = api.post("/v1/nodes/b/heartbeat", json!({"incarnation": 1})).await;
    assert_eq!(beat.json()["lifecycle"], "live");
    let fenced = reconcile::run_pass(&api.plane, token).await.unwrap();
    assert_eq!(fenced.written, 0, "nothing is to be placed");
    api.create_stream(stream("later")).await;
    let newer = api.plane.ledger.write(felix_ctrl::placement::assignment::take_over).await.unwrap();
    assert!(reconcile::run_pass(&api.plane, token).await.is_err(), "the placer before is fenced");
    assert_eq!(reconcile::run_pass(&api.plane, newer).await.unwrap().written, 1);
}

#[tokio::test]
async fn a_stream_of_4096_shards_is_placed_announced_and_deleted() {
    let api = TestApi::new().await;
    api.start_loops();
    api.register("b", 7_000).await;
    let since = next_seq(&api, "shard-assignments").await;
    assert_eq!(api.create_stream(many("wide", 4_096)).await.status, 201);
    let snapshot: Snapshot<Assignment> = eventually(async || {
        let bytes = api.get("/v1/shard-assignments/snapshot").await.bytes;
        let snapshot: Snapshot<Assignment> = serde_json::from_slice(&bytes).unwrap();
        (snapshot.items.len() == 4_096).then_some(snapshot)
    })
    .await;
    assert_eq!(snapshot.next_seq, since + 4_096);
    assert_eq!(api.delete("/v1/tenants/t/namespaces/n/streams/wide").await.status, 204);
    assert_eq!(next_seq(&api, "shard-assignments").await, since + 8_192);
    api.assignments(0).await;
}

#[tokio::test]
async fn what_happens_is_counted() {
    let api = TestApi::new().await;
    api.start_loops();
    api.register("b", 7_000).await;
    api.send("GET", "/v1/tenants", None, None).await;
    let text = eventually(async || {
        let request = Request::get("/metrics").body(Body::empty()).unwrap();
        let text = String::from_utf8(call(&api.operations, request).await.bytes).unwrap();
        text.contains("felix_node_count{lifecycle=\"live\"} 1").then_some(text)
    })
    .await;
    for line in [
        "felix_node_registrations_total 1",
        "felix_controlplane_auth_rejected_total{reason=\"missing\"} 1",
        "felix_bootstrap_attempts_total{outcome=\"done\",reason=\"none\"} 1",
        "felix_placement_lease_held 1",
        "felix_ready_state 1",
    ] {
        assert!(text.lines().any(|l| l == line), "{line} is not in\n{text}");
    }
}
