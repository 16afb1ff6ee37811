//! Tiers, stores and stream backups, with the test acting as the brokers.

use std::sync::Arc;
use std::time::Duration;

use felix_ctrl::process::plane::Settings;
use felix_ctrl::store::MemoryStore;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::harness::{Reply, TestApi, merged, stream, stream_with};

const STREAMS: &str = "/v1/tenants/t/namespaces/n/streams";
const S: &str = "/v1/tenants/t/namespaces/n/streams/s";

fn tiered(name: &str, tier: &Value) -> Value {
    stream_with(name, json!({"tier": tier}))
}

impl TestApi {
    async fn with_stores() -> TestApi {
        let api = TestApi::new().await;
        api.add_broker("a", 7000).await;
        api
    }

    async fn add_broker(&self, node_id: &str, port: u16) {
        let body = json!({"node_id": node_id, "advertise_addr": format!("127.0.0.1:{port}")});
        assert_eq!(self.register_as(body).await.status, 200);
        self.poll(node_id, json!({})).await;
    }

    /// Reports the stores `default` and `far`, and returns the orders.
    async fn poll(&self, node_id: &str, extra: Value) -> Value {
        let stores = json!([{"name": "default", "region": "eu", "location": "/d"},
            {"name": "far", "region": "us", "location": "s3://f"}]);
        let report = merged(json!({"stores": stores, "revision": 1}), &extra);
        let reply = self.post(&format!("/v1/nodes/{node_id}/tiers"), report).await;
        assert_eq!(reply.status, 200, "{}", reply.json());
        reply.json()
    }

    /// Sends a request, and completes its task as broker `a`.
    async fn relay(&self, method: &str, path: &str, body: Option<Value>, outcome: Value) -> (Reply, Value) {
        let path = format!("{S}/backups{path}");
        tokio::join!(self.send(method, &path, Some(&self.admin), body), async {
            let task = self.poll("a", json!({})).await["tasks"][0].clone();
            let forged =
                json!({"id": task["id"], "outcome": {"failed": {"kind": "damaged", "message": "x"}}});
            self.post("/v1/nodes/other/tiers/results", forged).await;
            let result =
                self.post("/v1/nodes/a/tiers/results", json!({"id": task["id"], "outcome": outcome})).await;
            assert_eq!(result.json(), json!({}));
            task
        })
    }

    fn directory(&self, stream: &Value, store: &str) -> Value {
        json!({"key": {"tenant_id": "t", "namespace": "n", "stream": stream["stream"]}, "store": store,
            "incarnation": stream["incarnation"], "id": format!("{}-{}", self.plane.ledger.cluster_id(), stream["incarnation"])})
    }

    async fn tier_findings(&self) -> Vec<String> {
        let findings = self.findings().await;
        let codes = findings.iter().map(|finding| finding["code"].as_str().unwrap());
        codes.filter(|code| *code != "unassigned").map(str::to_owned).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_tier_needs_a_durable_stream_and_a_known_store_in_its_region() {
    let api = TestApi::with_stores().await;
    let unknown = api.create_stream(tiered("s", &json!({"store": "x"}))).await;
    assert_eq!(unknown.outcome(), (412, "unknown_store".into()));
    assert!(unknown.message().ends_with("default, far"));
    let far = tiered("s", &json!({"store": "far"}));
    let batch = json!({"streams": [merged(far.clone(), &json!({"region": "eu"}))]});
    assert_eq!(
        api.post("/v1/tenants/t/namespaces/n/resources", batch).await.outcome(),
        (412, "store_not_allowed".into())
    );
    assert_eq!(api.create_stream(merged(far.clone(), &json!({"durable": false}))).await.status, 400);
    assert_eq!(api.get(S).await.status, 404);
    assert_eq!(api.create_stream(far).await.status, 201);
    assert_eq!(api.patch(S, json!({"durable": false})).await.status, 400);
    assert_eq!(api.patch(S, json!({"tier": {"store": "x"}})).await.status, 412);
}

#[tokio::test(start_paused = true)]
async fn a_prepared_directory_fixes_the_store_and_creation_stays_idempotent() {
    let api = TestApi::with_stores().await;
    let body = tiered("s", &json!({"store": "far", "id": "chosen-1"}));
    let created = api.create_stream(body.clone()).await.json();
    let plain = api.create_stream(stream("plain")).await.json();
    assert!(created["tier"]["id"].is_null());
    let (far, default) = (api.directory(&created, "far"), api.directory(&plain, "default"));
    let escaping = json!({"prepared": [merged(far.clone(), &json!({"id": "../x"}))]});
    assert_eq!(api.post("/v1/nodes/a/tiers", escaping).await.status, 400);
    let stale = merged(far.clone(), &json!({"incarnation": 1, "id": "c-1"}));
    let report = json!({"prepared": [stale, api.directory(&created, "default"), far, default]});
    for wait in [0, 2] {
        let began = Instant::now();
        api.poll("a", report.clone()).await;
        assert_eq!(began.elapsed().as_secs(), wait);
    }
    let again = api.create_stream(body).await;
    assert_eq!((again.status.as_u16(), &again.json()["tier"]["id"]), (200, &far["id"]));
    assert_eq!(api.create_stream(stream("plain")).await.json()["tier"]["id"], default["id"]);
    assert_eq!(api.create_stream(stream("s")).await.status, 409);
    assert_eq!(api.patch(S, json!({"tier": {"store": "default"}})).await.status, 409);
    let tier = &api
        .patch(S, json!({"tier": {"store": "far", "retention": {"max_age_seconds": 9}}}))
        .await
        .json()["tier"];
    assert_eq!((&tier["id"], &tier["retention"]["max_age_seconds"]), (&far["id"], &json!(9)));
}

impl TestApi {
    /// Sends a request as the CLI and the SDK did before 0.2.0.
    pub(crate) async fn send_as_older_cli(&self, method: &str, path: &str, body: Value) -> Reply {
        let request =
            axum::http::Request::builder().method(method).uri(path).header("user-agent", "ureq/3.1.4");
        let request = request.header("authorization", format!("Bearer {}", self.admin));
        crate::harness::call(&self.public, request.body(body.to_string().into()).unwrap()).await
    }

    /// The local age limit of a stream, and that of its whole log.
    async fn ages(&self, name: &str) -> Value {
        let stream = self.get(&format!("{STREAMS}/{name}")).await.json();
        json!([stream["retention"]["max_age_seconds"], stream["tier"]["retention"]["max_age_seconds"]])
    }
}

#[tokio::test(start_paused = true)]
async fn retention_limits_the_whole_log_unless_the_stream_or_the_client_is_older() {
    let api = TestApi::new().await;
    api.register("a", 7000).await;
    api.poll("a", json!({})).await;
    let age = |seconds: u64| json!({"retention": {"max_age_seconds": seconds}});
    let limited = |name| merged(stream(name), &age(10));
    let new = api.create_stream(limited("s")).await.json();
    let old = api.send_as_older_cli("POST", STREAMS, limited("old")).await.json();
    api.create_stream(merged(limited("named"), &json!({"tier": {"store": "far"}}))).await;
    api.poll("a", json!({"prepared": [api.directory(&new, "default"), api.directory(&old, "default")]}))
        .await;
    let ages = [api.ages("s").await, api.ages("named").await, api.ages("old").await];
    assert_eq!(ages, [json!([10, 10]), json!([10, 10]), json!([10, null])]);
    for name in ["s", "old"] {
        assert_eq!(api.create_stream(limited(name)).await.status, 200);
        api.patch(&format!("{STREAMS}/{name}"), age(20)).await;
    }
    assert_eq!([api.ages("s").await, api.ages("old").await], [json!([20, 20]), json!([20, null])]);
    api.send_as_older_cli("PATCH", S, age(5)).await;
    api.patch(S, age(30)).await;
    assert_eq!(api.ages("s").await, json!([5, 30]));
    assert_eq!(api.post(&format!("{S}/history/abandon?stop=true"), json!({})).await.status, 200);
    assert_eq!(api.ages("s").await[0], 30);

    let actions = async || {
        let health = api.get("/v1/cluster/health").await.json();
        let own =
            health["findings"].as_array().unwrap().iter().filter(|own| own["code"] == "retention_local_only");
        Vec::from_iter(own.map(|own| own["action"].as_str().unwrap().to_owned()))
    };
    let found = actions().await;
    let command = "`felix stream set old --tenant t --namespace n --retention-age 20s`";
    assert!(matches!(&found[..], [action] if action.contains(command)), "{found:?}");
    let unlimited = merged(json!({"store": "default"}), &age((1 << 53) - 1));
    api.patch(&format!("{STREAMS}/old"), json!({"tier": unlimited})).await;
    assert!(actions().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn one_broker_gets_a_deletion_until_it_is_done_even_after_a_restart() {
    let store = Arc::new(MemoryStore::default());
    let api = TestApi::over(store.clone(), Settings::default()).await;
    api.add_broker("a", 7000).await;
    api.add_broker("b", 7010).await;
    let directory =
        api.directory(&api.create_stream(tiered("s", &json!({"store": "far"}))).await.json(), "far");
    assert_eq!(api.delete("/v1/tenants/t/namespaces/n").await.status, 204);
    let api = TestApi::over(store, Settings::default()).await;
    let (created, orders) = tokio::join!(api.create_stream(tiered("s", &json!({"store": "far"}))), async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        api.poll("a", json!({})).await
    });
    assert_eq!(created.status, 201, "it waits for the first report");
    assert_eq!(orders["delete"], json!([directory]));
    assert_eq!(api.poll("b", json!({})).await["delete"], json!([]));
    assert_eq!(api.poll("a", json!({"deleted": [directory]})).await["delete"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn a_restore_needs_permission_on_its_source_and_shows_its_progress() {
    let api = TestApi::with_stores().await;
    let source = json!({"store": "far", "namespace": "n", "stream": "old", "backup": "b", "ends": [7]});
    let body = |extra| tiered("s", &json!({"store": "default", "restore": merged(source.clone(), &extra)}));
    let narrow = api.token("t", &["stream.manage:stream:t/n/s"]).await;
    for (route, body) in [("streams", body(json!({}))), ("resources", json!({"streams": [body(json!({}))]}))]
    {
        let path = format!("/v1/tenants/t/namespaces/n/{route}");
        assert_eq!(api.send("POST", &path, Some(&narrow), Some(body)).await.status, 403);
    }
    for bad in [json!({"ends": []}), json!({"backup": "../b"})] {
        assert_eq!(api.create_stream(body(bad)).await.status, 400);
    }
    assert_eq!(api.create_stream(merged(body(json!({})), &json!({"region": "eu"}))).await.status, 412);
    let directory = api.directory(&api.create_stream(body(json!({}))).await.json(), "default");
    assert_eq!(api.patch(S, json!({"tier": body(json!({"stream": "other"}))["tier"]})).await.status, 400);
    let deleted = api.delete("/v1/tenants/t/namespaces/n/streams/old/backups/b?store=far").await;
    assert!(deleted.status == 409 && deleted.message().contains("`n/s` is being restored"));
    let error = json!({"kind": "damaged", "message": "an object is missing"});
    let report = json!({"restores": [merged(directory.clone(), &json!({"copied_bytes": 5}))],
        "problems": [merged(directory.clone(), &json!({"error": error}))], "totals": {"remote_bytes": 3, "lag_seconds": 400}});
    api.poll("a", report).await;
    let view = api.get(S).await.json();
    assert_eq!((&view["restored_bytes"], &view["tier_problem"]), (&json!(5), &error));
    assert_eq!(api.tier_findings().await, ["tier_damaged", "upload_lagging"]);
    assert_eq!(api.get("/v1/cluster/health").await.json()["tier"]["remote_bytes"], 3);
    api.poll("a", json!({"prepared": [directory]})).await;
    let view = api.get(S).await.json();
    assert_eq!((&view["restored_bytes"], &view["tier"]["restore"]), (&Value::Null, &source));
}

#[tokio::test(start_paused = true)]
async fn health_compares_the_brokers_stores_and_tenants_see_no_locations() {
    let api = TestApi::with_stores().await;
    api.add_broker("b", 7010).await;
    api.create_stream(tiered("s", &json!({"store": "far"}))).await;
    assert_eq!(api.get("/v1/stores").await.json()["items"][1]["brokers"], json!(["a", "b"]));
    let narrow = api.token("t", &["stream.manage:stream:t/n/s"]).await;
    let stores = api.send("GET", "/v1/stores", Some(&narrow), None).await.json();
    assert_eq!(stores["items"][1], json!({"name": "far", "region": "us", "brokers": []}));
    api.poll("b", json!({"stores": []})).await;
    assert_eq!(api.tier_findings().await, ["store_missing"]);
    api.poll("b", json!({"stores": [{"name": "far", "region": "us", "location": "s3://g"}]})).await;
    assert_eq!(api.tier_findings().await, ["store_mismatch"]);
    api.poll("b", json!({"stores": [{"name": "far", "region": "eu", "location": "s3://f"}]})).await;
    let refused =
        api.create_stream(merged(tiered("eu", &json!({"store": "far"})), &json!({"region": "eu"}))).await;
    assert!(refused.message().contains("set its `region`"));
}

#[tokio::test(start_paused = true)]
async fn backup_steps_are_relayed_to_a_broker_for_the_callers_tenant_only() {
    let api = TestApi::with_stores().await;
    api.start_loops();
    let (listed, task) = api.relay("GET", "?store=far", None, json!({"listed": []})).await;
    assert_eq!((&listed.json()["items"], &task["store"]), (&json!([]), &json!("far")));
    assert_eq!(task["key"], json!({"tenant_id": "t", "namespace": "n", "stream": "s"}));
    api.bootstrap_tenant("u").await;
    let foreign = api.token("u", &["tenant.manage:tenant:u"]).await;
    assert_eq!(api.send("GET", &format!("{S}/backups"), Some(&foreign), None).await.status, 401);
    for path in
        [format!("{S}/backups/offload-1"), format!("{S}/backups/a%2Fb"), format!("{S}%2F../backups/b")]
    {
        assert!(matches!(api.delete(&path).await.status.as_u16(), 400 | 403), "{path}");
    }

    api.create_stream(stream("s")).await;
    api.assignments(1).await;
    let progress = json!({"held": {"start": 0, "end": 4, "bytes": 9}, "until": 4, "version": 2});
    let (copied, task) = api.relay("POST", "/b/shards/0?until=4", None, json!({"copied": progress})).await;
    assert_eq!((copied.json(), &task["action"]["copy"]["until"]), (progress.clone(), &json!(4)));
    let (done, task) =
        api.relay("PUT", "/b", Some(json!({"shards": [progress["held"]]})), json!("done")).await;
    assert_eq!(done.json(), task["action"]["finish"]["backup"]);
    assert_eq!(done.json()["stream"]["stream"], "s");
    for (kind, status) in [("not_found", 404), ("damaged", 409), ("unavailable", 503)] {
        let (failed, _) =
            api.relay("DELETE", "/b", None, json!({"failed": {"kind": kind, "message": "why"}})).await;
        assert_eq!((failed.status.as_u16(), failed.message()), (status, "why".into()));
    }
    assert_eq!(api.delete(&format!("{S}/backups/b")).await.outcome(), (503, "store_unavailable".into()));
    assert_eq!(api.poll("a", json!({})).await["tasks"], json!([]), "a task ends with its request");

    api.create_stream(stream_with("eu", json!({"region": "eu"}))).await;
    let path = "/v1/tenants/t/namespaces/n/streams/eu/backups/b/shards/0?store=far";
    assert_eq!(api.post(path, json!({})).await.outcome(), (412, "store_not_allowed".into()));
}

#[tokio::test(start_paused = true)]
async fn an_adopted_stream_keeps_its_tier() {
    let lost = TestApi::with_stores().await;
    let stale = lost.create_stream(stream("s")).await.json();
    lost.poll("a", json!({"prepared": [lost.directory(&stale, "default")]})).await;
    let current = lost.get(S).await.json();
    let api = TestApi::with_stores().await;
    api.add_broker("b", 7010).await;
    for (node_id, stream, shards) in [("a", &stale, json!([])), ("b", &current, json!([0]))] {
        let orphan =
            json!({"incarnation": stream["incarnation"], "definition": {"stream": stream}, "shards": shards});
        api.post(&format!("/v1/nodes/{node_id}/orphans"), json!({"items": [orphan]})).await;
    }
    let id = format!("stream:t/n/s@{}", current["incarnation"]);
    assert_eq!(api.post("/v1/cluster/orphans/adopt", json!({"id": id})).await.status, 200);
    assert_eq!(api.get(S).await.json()["tier"], current["tier"]);
}

#[tokio::test(start_paused = true)]
async fn a_restore_under_another_name_needs_permission_to_read_its_source() {
    let api = TestApi::with_stores().await;
    let body = |name, namespace| {
        let source =
            json!({"store": "far", "namespace": namespace, "stream": "s", "backup": "b", "ends": [7]});
        tiered(name, &json!({"store": "far", "restore": source}))
    };
    let manage = "stream.manage:stream:t/*/*";
    let manager = api.token("t", &[manage, "stream.subscribe:stream:t/n/copy"]).await;
    let reader = api.token("t", &[manage, "stream.subscribe:stream:t/n/s"]).await;
    for (token, route, body, status) in [
        (&manager, "streams", body("copy", "n"), 403),
        (&manager, "resources", json!({"streams": [body("copy", "n")]}), 403),
        (&reader, "streams", body("s", "other"), 403),
        (&manager, "streams", body("s", "n"), 201),
        (&reader, "streams", body("copy", "n"), 201),
    ] {
        let path = format!("/v1/tenants/t/namespaces/n/{route}");
        assert_eq!(api.send("POST", &path, Some(token), Some(body.clone())).await.status, status, "{body}");
    }
}

#[tokio::test(start_paused = true)]
async fn problems_and_failed_backup_steps_hide_locations_from_tenants() {
    let api = TestApi::with_stores().await;
    let directory =
        api.directory(&api.create_stream(tiered("s", &json!({"store": "far"}))).await.json(), "far");
    let (tenant, path) = (api.token("t", &["tenant.manage:tenant:t"]).await, format!("{S}/backups"));
    for (reported, shown) in [
        ("shard 0: store `far` at s3://f: no route to s3.internal", "shard 0: store `far` is unavailable"),
        ("shard 0: s3://f/streams/x is missing", "shard 0: streams/x is missing"),
        ("s3://f/backups/x is corrupt", "backups/x is corrupt"),
    ] {
        let error = json!({"kind": "unavailable", "message": reported});
        api.poll("a", json!({"problems": [merged(directory.clone(), &json!({"error": error}))]})).await;
        assert!(api.get("/v1/cluster/health").await.json().to_string().contains(reported));
        let view = api.send("GET", S, Some(&tenant), None).await.json();
        let (listed, ()) = tokio::join!(api.send("GET", &path, Some(&tenant), None), async {
            let id = api.poll("a", json!({})).await["tasks"][0]["id"].clone();
            api.post("/v1/nodes/a/tiers/results", json!({"id": id, "outcome": {"failed": error}})).await;
        });
        for text in [view["tier_problem"]["message"].as_str().unwrap(), &listed.message()] {
            assert!(text.starts_with(shown) && !text.contains("s3"), "{text}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_history_is_replaced_once_and_never_deleted() {
    let api = TestApi::with_stores().await;
    let body = tiered("s", &json!({"store": "far", "read_only": true, "next_id": "c-1"}));
    let created = api.create_stream(body).await.json();
    assert!(created["tier"]["read_only"].is_null() && created["tier"]["next_id"].is_null());
    api.poll("a", json!({"prepared": [api.directory(&created, "far")]})).await;
    let abandon = async |store| api.post(&format!("{S}/history/abandon?store={store}"), json!({})).await;
    assert_eq!(abandon("unknown").await.status, 412);
    let id = abandon("default").await.json()["tier"]["next_id"].clone();
    assert_eq!(abandon("default").await.json()["tier"]["next_id"], id);

    let stale = api.directory(&created, "default");
    let new = merged(stale.clone(), &json!({"id": id}));
    api.poll("a", json!({"prepared": [stale, new]})).await;
    let tier = &api.get(S).await.json()["tier"];
    assert_eq!((&tier["id"], &tier["next_id"]), (&id, &Value::Null));
    assert_eq!(api.delete(S).await.status, 204);
    assert_eq!(api.poll("a", json!({})).await["delete"], json!([new]));
}

#[tokio::test(start_paused = true)]
async fn a_history_changes_its_store_only_for_the_copy_of_the_current_move() {
    let api = TestApi::with_stores().await;
    let created = api.create_stream(tiered("s", &json!({"store": "far"}))).await.json();
    let to = async |store| api.post(&format!("{S}/history/move?store={store}"), json!({})).await;
    let copy = |moving: &Value| merged(api.directory(&created, "default"), &moving["tier"]["moving"]);
    assert!(to("default").await.message().contains("has no history yet"));
    api.poll("a", json!({"prepared": [api.directory(&created, "far")]})).await;
    assert_eq!(to("unknown").await.status, 412);

    let cancelled = to("default").await.json();
    assert_eq!(to("default").await.json()["tier"], cancelled["tier"]);
    assert!(to("far").await.json()["tier"]["moving"].is_null());
    let current = to("default").await.json();
    assert!(current["tier"]["move_number"].as_u64() > cancelled["tier"]["move_number"].as_u64());
    api.poll("a", json!({"prepared": [copy(&cancelled)]})).await;
    assert_eq!(api.get(S).await.json()["tier"], current["tier"]);
    api.poll("a", json!({"prepared": [copy(&current)]})).await;
    let tier = &api.get(S).await.json()["tier"];
    assert_eq!(json!({"store": tier["store"], "id": tier["id"]}), current["tier"]["moving"]);

    let stopped = api.post(&format!("{S}/history/abandon?stop=true"), json!({})).await.json();
    api.poll("a", json!({"prepared": [merged(copy(&current), &json!({"id": stopped["tier"]["next_id"]}))]}))
        .await;
    assert!(api.get(S).await.json()["tier"]["id"].is_null());
    assert_eq!(api.delete(S).await.status, 204);
    assert_eq!(api.poll("a", json!({})).await["delete"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn a_broker_has_lost_a_store_only_if_it_keeps_failing_while_another_succeeds() {
    let api = TestApi::with_stores().await;
    api.add_broker("b", 7001).await;
    assert_eq!(api.create_stream(tiered("s", &json!({"store": "far"}))).await.status, 201);
    let lacking = async |a: (bool, u64), b: (bool, u64)| {
        let report = |(works, seconds): (bool, u64)| {
            let problem = (!works).then_some("it is not responding");
            json!({"checks": {"far": {"passed": true, "problem": problem, "steady_seconds": seconds}}})
        };
        for node_id in ["a", "b"] {
            api.post(&format!("/v1/nodes/{node_id}/heartbeat"), json!({"incarnation": 1})).await;
        }
        tokio::join!(api.poll("a", report(a)), api.poll("b", report(b)));
        api.plane.supervise(|supervisor, _| Vec::from_iter(supervisor.storeless["far"].clone())).unwrap()
    };
    let none: [&str; 0] = [];
    // The brokers notice the start and the end of an outage at different times.
    assert_eq!(lacking((false, 4), (true, 600)).await, none);
    assert_eq!(lacking((false, 60), (false, 55)).await, none);
    assert_eq!(lacking((false, 65), (true, 3)).await, none);

    assert_eq!(lacking((false, 10), (true, 12)).await, ["a"]);
    assert_eq!(lacking((false, 12), (true, 0)).await, ["a"], "one late check does not bring leaders back");
    assert!(api.tier_findings().await.contains(&"store_unusable".to_owned()));
    assert_eq!(lacking((true, 0), (true, 3)).await, none);
}
