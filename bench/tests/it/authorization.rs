//! The broker's authorization matrix: every message of the protocol with each kind of credential, on a connection of
//! its own and on one that all the credentials share.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use felix_wire::features::Features;
use serde_json::{Value, json};

use crate::support::cluster::{NAMESPACE, TENANT, TestCluster};

use crate::support::raw::{Line, Raw, auth, json_frame};
use crate::support::{until, within};

/// Requests that any valid token may send. `subscriptions_list` returns only the rows that the token may see.
const UNRESTRICTED: [&str; 3] = ["topology", "producer_init", "subscriptions_list"];
/// Requests that need a permission. The other messages are responses, which the broker rejects.
const RESTRICTED: &str = "stream_shards cache_shards shard_owners publish publish_batch \
    publish_idempotent publish_if subscribe cache_put cache_get cache_delete cache_put_if cache_delete_if cache_watch \
    counter_add counter_delete counter_get commit state_get group_poll group_ack group_nack group_extend group_dead_letter \
    group_dead_letters group_discard group_redrive group_seek group_describe group_delete group_join group_heartbeat \
    group_leave group_members group_list key_list offset_for_time stream_read shard_inspect \
    shard_stats stream_trim";

/// What `stream.read` allows on some keys: requests that return no record. This client's events cannot leave records out.
const WITH_SOME_KEYS: [&str; 4] = ["stream_shards", "shard_owners", "offset_for_time", "shard_stats"];
/// What it also allows on a whole stream.
const WITH_ALL_KEYS: [&str; 3] = ["subscribe", "stream_read", "state_get"];

/// Every message type, so that a new request cannot be left out.
fn message_types() -> impl Iterator<Item = &'static str> {
    let table = include_str!("../../../wire/src/client/mod.rs").split_once("\nmessages! {").unwrap().1;
    table.split_once("\n}").unwrap().0.lines().filter_map(|line| line.strip_suffix("\";")?.rsplit('"').next())
}

/// Has the required fields of every request.
fn request(name: &str) -> Value {
    let mut request = json!({"type": name, "tenant_id": TENANT, "namespace": NAMESPACE, "kind": "stream",
        "stream": "good", "name": "good", "cache": "c", "group": "g", "member": "m", "payloads": ["AAAA"],
        "ack": "per_batch", "condition": "absent", "start": "earliest", "shard": 0});
    for field in ["key", "value", "payload", "entity_key", "event"] {
        request[field] = json!("AAAA");
    }
    let numbers = "request_id shards at_micros version producer_id sequence expected_offset max_records offset \
        attempts extend_ms delta instance session before";
    numbers.split(' ').for_each(|field| request[field] = json!(1));
    // `key_list` has another kind of `from`.
    request["from"] = json!((name == "stream_read").then_some(0));
    request
}

/// `auth` for one caller of a shared connection. Each token is another caller.
fn auth_as_caller(tenant: &str, token: &str) -> Value {
    let mut message = auth(tenant, token);
    let features =
        message["client_features_hi"].as_u64().unwrap() | u64::from(Features::SHARED_CONNECTIONS.hi);
    message["client_features_hi"] = json!(features);
    message["identity"] = json!(BuildHasherDefault::<DefaultHasher>::default().hash_one(token));
    message
}

/// The outcome of a request on a connection of its own, which must be the same on the `shared` one.
async fn outcome(
    cluster: &TestCluster,
    shared: &Raw,
    credential: Option<(&str, &str)>,
    name: &str,
) -> String {
    let client = cluster.client().await;
    let alone = outcome_on(&client, credential.map(|(tenant, token)| auth(tenant, token)), name).await;
    client.conn.close(0_u32.into(), b"");
    let sharing =
        outcome_on(shared, credential.map(|(tenant, token)| auth_as_caller(tenant, token)), name).await;
    // A request that is allowed may find what the first one left.
    let verdict =
        |outcome: &str| ["error", "unauthenticated", "forbidden"].iter().position(|code| *code == outcome);
    assert_eq!(verdict(&sharing), verdict(&alone), "{name}: {alone} alone, {sharing} on a shared connection");
    alone
}

/// Sends the request right after `auth`, without waiting. Returns the first error code, or else the response's type.
async fn outcome_on(client: &Raw, auth: Option<Value>, name: &str) -> String {
    let mut line = client.open().await;
    let messages = auth.into_iter().chain([request(name)]);
    line.write(&messages.flat_map(|message| json_frame(&message)).collect::<Vec<_>>()).await;
    let mut response = line.json().await;
    if response["type"] == "auth_ok" {
        response = line.json().await;
    } else {
        line.ends().await;
    }
    response["code"].as_str().or(response["type"].as_str()).unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_connection_is_served_nothing_once_its_key_principal_or_tenant_is_gone() {
    let cluster = TestCluster::start(&[]);
    let tenant = format!("tenants/{TENANT}");
    let (keys, signing) = (format!("{tenant}/service-keys"), format!("{tenant}/signing-keys"));
    let post = |path: &str, body: Value| cluster.control_plane.operate("POST", path, Some(body));
    let delete = |path: &str| drop(cluster.control_plane.operate("DELETE", path, None));
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    for gone in ["service key", "principal", "signing key", "tenant"] {
        let permissions = [format!("tenant.manage:tenant:{TENANT}")];
        let key = post(&keys, json!({"principal": gone, "permissions": permissions}));
        let issued = post(&format!("{tenant}/token/refresh"), json!({"refresh_token": key["key"]}));
        let (client, token) = (cluster.client().await, text(&issued["felix_token"]));
        let mut lines = Vec::new();
        for name in RESTRICTED.split(' ') {
            lines.push((name, client.authed(TENANT, &token).await));
        }
        match gone {
            "service key" => delete(&format!("{keys}/{}", text(&key["id"]))),
            "principal" => cluster.control_plane.revoke(TENANT, gone),
            "signing key" => {
                let ids = post(&signing, json!({}));
                post(&format!("{signing}/{}/activate", text(&ids["staged"][0])), json!({}));
                delete(&format!("{signing}/{}", text(&ids["current"])));
            }
            _ => {
                delete(&tenant);
                cluster.control_plane.tenant(TENANT);
            }
        }
        let (name, mut probe) = lines.swap_remove(0);
        until(&format!("a refusal without its {gone}"), async || !is_served(&mut probe, name).await).await;
        for (name, line) in &mut lines {
            assert!(!is_served(line, name).await, "{name} outlives its {gone}");
        }
        client.closed().await;
    }
}

/// Whether a request on an open stream gets past authentication.
async fn is_served(line: &mut Line, name: &str) -> bool {
    line.send(&request(name)).await;
    let response = within("a response", line.frames.next()).await;
    response.is_some_and(|frame| !String::from_utf8_lossy(&frame.payload).contains("unauthenticated"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_operation_needs_a_valid_token_and_its_permission() {
    let cluster = TestCluster::start(&["--disk-low=1MiB"]);
    let token = |tenant: &str, subject: &str, ttl_s| {
        let actions = [
            "tenant.manage:tenant",
            "stream.publish:stream",
            "stream.subscribe:stream",
            "cache.read:cache",
            "cache.write:cache",
        ];
        let all = actions.map(|action| {
            format!("{action}:{tenant}{}", if action.ends_with("tenant") { "" } else { "/*/*" })
        });
        let all = all.iter().map(String::as_str).chain((tenant == TENANT).then_some("node.view:cluster:*"));
        cluster.control_plane.token(tenant, subject, &Vec::from_iter(all), ttl_s, "felix-broker")
    };
    cluster.control_plane.tenant("other");
    let (good, other) = (token(TENANT, "app", 3_600), token("other", "app", 3_600));
    let (expired, revoked) = (token(TENANT, "brief", 1), token(TENANT, "gone", 3_600));
    let unrelated = format!("stream.publish:stream:{TENANT}/{NAMESPACE}/s");
    // With the same subject and an earlier expiry, it would get the permissions of `good` if callers were not kept apart.
    let narrow = cluster.control_plane.token(TENANT, "app", &[&unrelated], 3_000, "felix-broker");
    let forged = format!("{}.{}", good.rsplit_once('.').unwrap().0, other.rsplit_once('.').unwrap().1);
    cluster.client().await.authed(TENANT, &revoked).await;
    let shared = cluster.client().await;
    for token in [&good, &revoked] {
        assert_eq!(outcome(&cluster, &shared, Some((TENANT, token)), "topology").await, "topology_view");
    }
    cluster.control_plane.revoke(TENANT, "gone");
    for token in [&expired, &revoked] {
        let is_refused = async |client: &Raw| {
            outcome_on(client, Some(auth_as_caller(TENANT, token)), "topology").await == "unauthenticated"
        };
        until("the token stops working", async || {
            is_refused(&shared).await && is_refused(&cluster.client().await).await
        })
        .await;
    }

    let outcome = async |credential: Option<(&str, &str)>, name: &str| {
        outcome(&cluster, &shared, credential, name).await
    };
    let restricted = |name: &str| RESTRICTED.split(' ').any(|restricted| restricted == name);
    assert_eq!(message_types().filter(|name| restricted(name)).count(), RESTRICTED.split(' ').count());
    // `publish_width` only annotates later publishes, and has no response.
    for name in message_types().filter(|name| !["auth", "publish_width"].contains(name)) {
        let allowed = outcome(Some((TENANT, &good)), name).await;
        let is_rejected = ["invalid_request", "unsupported"].contains(&allowed.as_str());
        if !restricted(name) && !UNRESTRICTED.contains(&name) {
            assert!(is_rejected, "{name} is served ({allowed}), but is not in the matrix");
            continue;
        }
        assert!(!["forbidden", "unauthenticated"].contains(&allowed.as_str()), "{name}: {allowed}");
        assert_eq!(outcome(None, name).await, "error", "{name} without a token");
        for (what, token) in
            [("forged", &forged), ("expired", &expired), ("revoked", &revoked), ("foreign", &other)]
        {
            assert_eq!(outcome(Some((TENANT, token)), name).await, "unauthenticated", "{name}, {what}");
        }
        for credential in
            [(TENANT, narrow.as_str()), ("other", &other)].into_iter().filter(|_| restricted(name))
        {
            assert_eq!(outcome(Some(credential), name).await, "forbidden", "{name} as {}", credential.0);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_read_allows_only_reads_and_on_some_keys_only_those_that_can_be_limited() {
    let cluster = TestCluster::start(&[]);
    let client = cluster.client().await;
    for (keys, also) in [("", &WITH_ALL_KEYS[..]), ("/A*", &[])] {
        let permission = format!("stream.read:stream:{TENANT}/{NAMESPACE}/good{keys}");
        let token = cluster.control_plane.token(TENANT, "page", &[&permission], 3_600, "felix-broker");
        for name in RESTRICTED.split(' ') {
            let outcome = outcome_on(&client, Some(auth_as_caller(TENANT, &token)), name).await;
            let allowed = WITH_SOME_KEYS.contains(&name) || also.contains(&name);
            assert_eq!(outcome != "forbidden", allowed, "{permission}, {name}: {outcome}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_reports_claims_and_reads_settings_but_cannot_change_them() {
    let cluster = TestCluster::start(&[]);
    let client = cluster.client().await;
    let target =
        json!({"tenant_id": TENANT, "namespace": NAMESPACE, "stream": "good", "shard": 0, "group": "g"});
    let report = json!({"holder": 1, "visibility_ms": 0, "complete": false, "leave": false, "claims": []});
    for action in ["stream.subscribe", "stream.publish"] {
        let permission = format!("{action}:stream:{TENANT}/{NAMESPACE}/good");
        let token = cluster.control_plane.token(TENANT, action, &[&permission], 3_600, "felix-broker");
        let mut line = client.authed(TENANT, &token).await;
        for (name, body) in [
            ("group_claims", json!({"target": target, "report": report})),
            ("group_details", json!({"target": target})),
            ("group_details", json!({"target": target, "set": {}})),
            ("group_details", json!({"target": target, "set": {}, "inherit": true})),
        ] {
            line.send(&json!({"type": "extension", "name": name, "request_id": 1, "body": body})).await;
            let allowed = action == "stream.subscribe" && body["set"].is_null();
            assert_eq!(line.json().await["code"] != "forbidden", allowed, "{action}: {body}");
        }
    }
}
