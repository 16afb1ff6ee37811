//! Tenants, namespaces, streams and caches over HTTP: the behavior that a CLI relies on.

use crate::harness::{TestApi, assert_fields, call, stream, stream_with};
use axum::body::Body;
use axum::http::Request;
use serde_json::{Value, json};

const STREAMS: &str = "/v1/tenants/t/namespaces/n/streams";
const CACHES: &str = "/v1/tenants/t/namespaces/n/caches";

#[tokio::test]
async fn compression_is_one_of_three_and_none_is_not_stored() {
    let (api, path) = (TestApi::new().await, format!("{STREAMS}/s"));
    let with = |compression: &str| json!({"compression": compression});
    let create = async |compression: &str| api.create_stream(stream_with("s", with(compression))).await;
    assert!(create("gzip").await.message().contains("`none`, `lz4`, `zstd`"));
    let created = create("none").await;
    assert_eq!((created.status.as_u16(), created.json().get("compression")), (201, None));
    assert_eq!(api.patch(&path, with("lz4")).await.json()["compression"], "lz4");
    assert_eq!(api.patch(&path, json!({"delivery": "AtMostOnce"})).await.json()["compression"], "lz4");
    assert_eq!(api.patch(&path, with("none")).await.json().get("compression"), None);
}

#[tokio::test]
async fn a_repeated_create_is_200_and_a_differing_one_409() {
    let api = TestApi::new().await;
    let first = api.create_stream(stream("s")).await;
    assert_eq!(first.outcome(), (201, String::new()));
    let second = api.create_stream(stream("s")).await;
    assert_eq!(second.outcome(), (200, String::new()));
    assert_eq!(first.json(), second.json());
    let differing = stream_with("s", json!({"shards": 2}));
    assert_eq!(api.create_stream(differing).await.outcome(), (409, "conflict".into()));

    let cache = json!({"cache": "c", "display_name": "C"});
    let first = api.post(CACHES, cache.clone()).await;
    assert_eq!(first.outcome().0, 201);
    let defaults = first.json();
    assert_eq!((&defaults["shards"], &defaults["replication_factor"]), (&json!(1), &json!(1)));
    assert_eq!(defaults["consistency"], "Quorum");
    assert_eq!(api.post(CACHES, cache).await.outcome().0, 200);
    let differing = json!({"cache": "c", "display_name": "D"});
    assert_eq!(api.post(CACHES, differing).await.outcome(), (409, "conflict".into()));
}

#[tokio::test]
async fn a_tenant_or_namespace_that_exists_is_409() {
    let api = TestApi::new().await;
    let tenant = json!({"tenant_id": "u", "display_name": "U"});
    let creation = api.post("/v1/tenants", tenant.clone()).await;
    assert_eq!((creation.outcome().0, creation.json()), (201, tenant.clone()));
    assert_eq!(api.post("/v1/tenants", tenant).await.outcome(), (409, "conflict".into()));
    let namespace = json!({"namespace": "m"});
    assert_eq!(api.post("/v1/tenants/t/namespaces", namespace.clone()).await.outcome().0, 201);
    assert_eq!(api.post("/v1/tenants/t/namespaces", namespace).await.outcome(), (409, "conflict".into()));
}

#[tokio::test]
async fn what_is_missing_is_404_and_what_is_wrong_400() {
    let api = TestApi::new().await;
    let missing = [
        ("GET", format!("{STREAMS}/none")),
        ("DELETE", format!("{STREAMS}/none")),
        ("GET", format!("{CACHES}/none")),
        ("DELETE", format!("{CACHES}/none")),
        ("GET", "/v1/nodes/none".into()),
        ("POST", "/v1/nodes/none/drain".into()),
        ("GET", "/v1/tenants/t/namespaces/none/streams".into()),
        ("DELETE", "/v1/tenants/t/namespaces/none".into()),
        ("DELETE", "/v1/tenants/none".into()),
        ("GET", "/v1/nothing/like/this".into()),
    ];
    for (method, path) in missing {
        let reply = api.send(method, &path, Some(&api.admin), None).await;
        assert_eq!(reply.outcome(), (404, "not_found".into()), "{method} {path}");
    }
    let patched = api.patch(&format!("{STREAMS}/none"), json!({"durable": false})).await;
    assert_eq!(patched.outcome(), (404, "not_found".into()));
    let mut bad: Vec<Value> = ["a/b", "", "..", &"x".repeat(250)].map(stream).into();
    let bad_settings = [
        json!({"shards": 0}),
        json!({"shards": -1}),
        json!({"kind": "Topic"}),
        json!({"retention": {"max_age_seconds": 0}}),
        json!({"retention": null}),
        json!({"region": ""}),
        json!({"durable": "yes"}),
    ];
    bad.extend(bad_settings.map(|settings| stream_with("s", settings)));
    bad.extend([json!({"shards": 1}), json!([])]);
    for body in bad {
        let refused = api.create_stream(body.clone()).await;
        assert_eq!(refused.outcome(), (400, "validation_error".into()), "{body}");
    }
    assert_eq!(api.get(STREAMS).await.json()["items"], json!([]));
}

#[tokio::test]
async fn defaults_are_returned() {
    let api = TestApi::new().await;
    let body = stream_with("s", json!({"retention": {"max_age_seconds": 60}}));
    let creation = api.create_stream(body).await;
    assert_eq!(creation.outcome().0, 201);
    let creation = creation.json();
    assert_eq!((&creation["replication_factor"], &creation["routing"]), (&json!(1), &json!("jump_hash")));
    assert_eq!(creation["retention"], json!({"max_age_seconds": 60, "max_size_bytes": null}));
    assert!(creation.get("region").is_none(), "unset members are left out");
    let modulo = stream_with("m", json!({"routing": "modulo"}));
    assert!(api.create_stream(modulo).await.json().get("routing").is_none());
}

#[tokio::test]
async fn a_patch_returns_the_whole_resource() {
    let api = TestApi::new().await;
    api.create_stream(stream("s")).await;
    let body = json!({"retention": {"max_size_bytes": 5}, "consistency": "Quorum", "durable": false});
    let patched = api.patch(&format!("{STREAMS}/s"), body).await;
    assert_eq!(patched.status, 200);
    let patched = patched.json();
    assert_eq!(patched, api.get(&format!("{STREAMS}/s")).await.json());
    assert_eq!((&patched["consistency"], &patched["durable"]), (&json!("Quorum"), &json!(false)));
    assert_eq!((&patched["delivery"], &patched["shards"]), (&json!("AtLeastOnce"), &json!(1)));
    let refused = api.patch(&format!("{STREAMS}/s"), json!({"retention": {"max_age_seconds": 0}})).await;
    assert_eq!(refused.outcome(), (400, "validation_error".into()));
    api.post(CACHES, json!({"cache": "c"})).await;
    let patched = api.patch(&format!("{CACHES}/c"), json!({"display_name": "new"})).await;
    assert_eq!((patched.outcome().0, &patched.json()["display_name"]), (200, &json!("new")));
}

#[tokio::test]
async fn a_delete_takes_a_json_body_and_returns_an_empty_one() {
    let api = TestApi::new().await;
    api.create_stream(stream("s")).await;
    let path = format!("{STREAMS}/s");
    let deleted = api.send("DELETE", &path, Some(&api.admin), Some(json!({"why": "test"}))).await;
    assert_eq!((deleted.status.as_u16(), deleted.bytes.len()), (204, 0));
    assert_eq!(api.delete(&path).await.outcome(), (404, "not_found".into()));
}

#[tokio::test]
async fn a_reused_name_is_recreated_with_a_greater_incarnation() {
    let api = TestApi::new().await;
    let first = api.create_stream(stream("s")).await.json()["incarnation"].as_u64().unwrap();
    api.delete(&format!("{STREAMS}/s")).await;
    let again = api.create_stream(stream("s")).await;
    assert_eq!(again.outcome().0, 201);
    assert!(again.json()["incarnation"].as_u64().unwrap() > first);
}

#[tokio::test]
async fn pages_are_full_until_the_last_and_hold_every_entry_once() {
    let api = TestApi::new().await;
    let mut names: Vec<String> = (0..25).map(|n| format!("s{n}")).collect();
    for name in &names {
        api.create_stream(stream(name)).await;
    }
    names.sort();
    let mut seen = Vec::new();
    let mut sizes = Vec::new();
    let mut cursor = String::new();
    loop {
        let page = api.get(&format!("{STREAMS}?limit=10&cursor={cursor}")).await.json();
        let items = page["items"].as_array().unwrap();
        seen.extend(items.iter().map(|item| item["stream"].as_str().unwrap().to_owned()));
        sizes.push(items.len());
        // An insert and a deletion before the cursor do not affect the remaining pages.
        api.create_stream(stream("a0")).await;
        api.delete(&format!("{STREAMS}/a0")).await;
        match page.get("next_cursor") {
            Some(next) => cursor = next.as_str().unwrap().to_owned(),
            None => break,
        }
    }
    assert_eq!(seen, names);
    assert_eq!(sizes, [10, 10, 5]);
    let exact = api.get(&format!("{STREAMS}?limit=25")).await.json();
    assert!(exact.get("next_cursor").is_none(), "a full last page is the last");
    let all = api.get(&format!("{STREAMS}?limit=1000")).await.json();
    assert_eq!(all["items"].as_array().unwrap().len(), 25);
    for bad in ["limit=0", "limit=10001", "limit=x", "limit=-1", "cursor=%25%25"] {
        let refused = api.get(&format!("{STREAMS}?{bad}")).await;
        assert_eq!(refused.outcome(), (400, "validation_error".into()), "{bad}");
    }
}

#[tokio::test]
async fn every_listing_takes_the_limit_a_command_line_sends() {
    let api = TestApi::new().await;
    for path in
        ["/v1/tenants", "/v1/tenants/t/namespaces", STREAMS, CACHES, "/v1/nodes", "/v1/shard-assignments"]
    {
        let page = api.get(&format!("{path}?limit=1000")).await;
        assert_eq!(page.status, 200, "{path}");
        let page = page.json();
        assert!(page["items"].is_array() && page.get("next_cursor").is_none(), "{path}");
    }
}

#[tokio::test]
async fn a_listing_shows_what_the_caller_could_manage_and_fills_its_pages() {
    let api = TestApi::new().await;
    for n in 0..6 {
        api.create_stream(stream(&format!("s{n}"))).await;
    }
    let token = api.token("t", &["stream.manage:stream:t/n/s1", "stream.manage:stream:t/n/s4"]).await;
    let page = api.send("GET", &format!("{STREAMS}?limit=1"), Some(&token), None).await.json();
    assert_eq!(page["items"][0]["stream"], "s1");
    let cursor = page["next_cursor"].as_str().unwrap();
    let page =
        api.send("GET", &format!("{STREAMS}?limit=1&cursor={cursor}"), Some(&token), None).await.json();
    assert_eq!(page["items"][0]["stream"], "s4");
    assert!(page.get("next_cursor").is_none());
}

#[tokio::test]
async fn a_batch_is_created_whole_or_not_at_all() {
    let api = TestApi::new().await;
    let path = "/v1/tenants/t/namespaces/n/resources";
    let both = json!({"streams": [stream("a"), stream("b")], "caches": [{"cache": "a"}]});
    let creation = api.post(path, both.clone()).await;
    assert_eq!(creation.outcome().0, 201);
    let body = creation.json();
    assert_fields(&body["streams"][1], json!({"status": "created", "stream": "b"}));
    assert_eq!(body["caches"][0]["status"], "created");
    let again = api.post(path, both).await;
    assert_eq!((again.outcome().0, &again.json()["streams"][0]["status"]), (200, &json!("unchanged")));

    let differing = stream_with("a", json!({"shards": 7}));
    let refused = api.post(path, json!({"streams": [stream("new"), differing]})).await;
    assert_eq!(refused.outcome(), (409, "conflict".into()));
    assert_eq!(api.get(&format!("{STREAMS}/new")).await.status, 404, "nothing of it was written");
    let many: Vec<Value> = (0..257).map(|n| stream(&format!("m{n}"))).collect();
    for bad in [json!({}), json!({"streams": many}), json!({"streams": [stream("x"), stream("x")]})] {
        assert_eq!(api.post(path, bad).await.outcome(), (400, "validation_error".into()));
    }
    let token = api.token("t", &["stream.manage:stream:t/n/x"]).await;
    let partly = json!({"streams": [stream("x"), stream("y")]});
    let refused = api.send("POST", path, Some(&token), Some(partly)).await;
    assert_eq!(refused.outcome(), (403, "forbidden".into()));
}

#[tokio::test]
async fn a_deleted_tenant_takes_its_tokens_along() {
    let api = TestApi::new().await;
    api.bootstrap_tenant("u").await;
    let token = api.token("u", &["ns.manage:namespace:u/*"]).await;
    let list = || api.send("GET", "/v1/tenants/u/namespaces", Some(&token), None);
    assert_eq!(list().await.status, 200);
    assert_eq!(api.delete("/v1/tenants/u").await.status, 204);
    assert_eq!(list().await.outcome(), (401, "unauthorized".into()));
    assert_eq!(api.bootstrap_tenant("u").await.outcome().0, 200, "the id can be bootstrapped anew");
    assert_eq!(list().await.outcome().0, 401, "and an old token stays refused");
}

#[tokio::test]
async fn bodies_and_methods_outside_the_rules_get_the_same_form_of_refusal() {
    let api = TestApi::new().await;
    let bearer = format!("Bearer {}", api.admin);
    let post = |bytes: Vec<u8>| {
        Request::post(STREAMS).header("authorization", &bearer).body(Body::from(bytes)).unwrap()
    };
    let large = call(&api.public, post(vec![b' '; (1 << 20) + 1])).await;
    assert_eq!(large.outcome(), (413, "validation_error".into()));
    for garbage in [&b"\xff\xfe"[..], b"{", b"nonsense", b""] {
        assert_eq!(call(&api.public, post(garbage.to_vec())).await.outcome().0, 400);
    }
    let deep = format!("{}{}", "[".repeat(10_000), "]".repeat(10_000));
    let mut nested = stream("s").to_string();
    nested.truncate(nested.len() - 1);
    nested.push_str(&format!(",\"x\":{deep}}}"));
    assert_eq!(call(&api.public, post(nested.into_bytes())).await.outcome().0, 400);
    let method = api.send("PUT", STREAMS, Some(&api.admin), None).await;
    assert_eq!(method.outcome(), (405, "validation_error".into()));
    let bad_path = api.get("/v1/tenants/t/namespaces/n/streams/%ff").await;
    assert_eq!(bad_path.outcome().0, 401, "a path that is no text names no tenant of the token");
}

#[tokio::test]
async fn a_request_id_is_taken_over_and_comes_back() {
    let api = TestApi::new().await;
    let request = Request::get("/v1/tenants").header("x-request-id", "my-id-7").body(Body::empty()).unwrap();
    let reply = call(&api.public, request).await;
    assert_eq!(reply.headers["x-request-id"], "my-id-7");
    assert_eq!(reply.json()["request_id"], "my-id-7");
}

#[tokio::test]
async fn an_unknown_field_is_refused_by_name_and_changes_nothing() {
    let api = TestApi::new().await;
    let before = api.create_stream(stream("s")).await.json();
    let path = format!("{STREAMS}/s");
    let shard = json!({"tenant_id": "t", "namespace": "n", "stream": "s", "shard": 0, "destination": "a", "dryrun": true});
    for (method, path, body, field) in [
        ("POST", STREAMS, json!({"stream": "new", "replicas": 3}), "replicas"),
        ("POST", CACHES, json!({"cache": "new", "replicas": 3}), "replicas"),
        ("PATCH", &path, json!({"durable": false, "retention": {"max_age": 60}}), "retention.max_age"),
        ("PATCH", "/v1/nodes/a", json!({"zoen": "a"}), "zoen"),
        ("POST", "/v1/shard-moves", shard, "dryrun"),
    ] {
        let refused = api.send(method, path, Some(&api.admin), Some(body)).await;
        assert_eq!(refused.outcome(), (400, "validation_error".into()), "{method} {path}");
        assert_eq!(refused.json()["message"], format!("invalid body: unknown field `{field}`"));
    }
    let refused = api.send("DELETE", &format!("{path}?dry_run=true"), Some(&api.admin), None).await;
    assert_eq!(refused.json()["message"], "unknown query parameter `dry_run`");
    assert_eq!(api.get(STREAMS).await.json()["items"], json!([before]));
    let many: Value = (0..100).map(|n| (format!("{n}\r\n\"é{}", "x".repeat(500)), 1)).collect();
    assert!(api.patch(&path, many).await.bytes.len() < 1_024);
}

#[tokio::test]
async fn a_registration_warns_about_exactly_its_unknown_fields() {
    let api = TestApi::new().await;
    let node = json!({"node_id": "b", "advertise_addr": "127.0.0.1:7", "zone": null, "zoen": "a",
        "capacity": {"shards": 1}, "identity": {"pid": 1}, "default_retention": {}});
    let response = api.register_as(node).await.json();
    let warnings = response["warnings"].as_array().unwrap();
    assert_eq!(warnings.len(), 3, "{warnings:?}");
    for field in ["zoen", "capacity.shards", "identity.pid"] {
        assert!(warnings.contains(&json!(format!("unknown field `{field}` was ignored"))), "{warnings:?}");
    }
    // A newer broker's reports keep working too.
    let mut many: Value = (0..100).map(|n| (format!("{n}\r\n\"é{}", "x".repeat(500)), 1)).collect();
    many["incarnation"] = response["node"]["status"]["incarnation"].clone();
    let bounded = api.post("/v1/nodes/b/heartbeat", many).await;
    assert_eq!((bounded.status.as_u16(), bounded.headers.get_all("warning").iter().count()), (200, 16));
    assert!(bounded.bytes.len() < 4_096);
}

#[tokio::test]
async fn effective_retention_follows_the_broker_that_serves_the_stream() {
    let api = TestApi::new().await;
    api.start_loops();
    let register = async |id: &str, port: u16, defaults: Value| {
        let body = json!({"node_id": id, "advertise_addr": format!("127.0.0.1:{port}"),
            "default_retention": defaults});
        assert!(api.register_as(body).await.status.is_success());
    };
    let effective = async || api.get(STREAMS).await.json()["items"][0].get("effective_retention").cloned();
    register("a", 1, Value::Null).await;
    api.create_stream(stream("s")).await;
    api.assignments(1).await;
    assert_eq!(effective().await, None, "an older broker reports no defaults");
    register("a", 1, json!({"max_age_seconds": 60, "max_size_bytes": 0})).await;
    register("b", 2, json!({"max_age_seconds": 5, "max_size_bytes": 5})).await;
    assert_eq!(effective().await, Some(json!({"max_age_seconds": 60, "max_size_bytes": null})));
}
