//! The authorization matrix: every route of the OpenAPI document with each kind of credential.

use crate::harness::{ADMIN, TestApi, stream};
use crate::revocation::key_token;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use felix_control::Claims;
use felix_ctrl::access::tokens::SigningKeys;
use felix_ctrl::clock;
use felix_ctrl::store::row;
use serde_json::{Value, json};

struct Route {
    method: &'static str,
    path: &'static str,
    body: Option<Value>,
    /// Any one of these suffices.
    rights: &'static [&'static str],
    /// Valid permissions that are not enough.
    others: &'static [&'static str],
}

fn route(
    method: &'static str,
    path: &'static str,
    body: Option<Value>,
    rights: &'static [&'static str],
    others: &'static [&'static str],
) -> Route {
    Route { method, path, body, rights, others }
}

impl std::fmt::Display for Route {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.method, self.path)
    }
}

const CLUSTER_TENANTS: &[&str] = &["tenant.manage:cluster:*"];
const NO_CLUSTER: &[&str] = &["tenant.manage:tenant:t", "node.manage:cluster:*", "node.view:cluster:*"];
const VIEW: &[&str] = &["node.view:cluster:*"];
const NO_VIEW: &[&str] = &["node.manage:cluster:*", "tenant.manage:cluster:*", "tenant.manage:tenant:t"];
const LOAD: &[&str] = &["node.view:cluster:*", "stream.manage:stream:t/n/s", "cache.manage:cache:t/n/c"];
const NO_LOAD: &[&str] = &["node.manage:cluster:*", "stream.publish:stream:t/n/s"];
const MANAGE: &[&str] = &["node.manage:cluster:*"];
const NO_MANAGE: &[&str] = &["node.manage:node:b", "node.view:cluster:*"];
const NODE: &[&str] = &["node.manage:node:b", "node.manage:cluster:*"];
const NO_NODE: &[&str] = &["node.manage:node:c", "node.view:cluster:*", "tenant.manage:tenant:t"];
const NS: &[&str] = &["ns.manage:namespace:t/m", "ns.manage:namespace:t/*", "tenant.manage:tenant:t"];
const NO_NS: &[&str] = &["stream.manage:stream:t/m/*", "tenant.manage:cluster:*", "ns.manage:namespace:t/k"];
const STREAM: &[&str] = &[
    "stream.manage:stream:t/n/s",
    "stream.manage:stream:t/n/*",
    "stream.manage:stream:t/*/*",
    "ns.manage:namespace:t/n",
];
const READER: &[&str] = &["stream.subscribe:stream:t/n/s", "stream.manage:stream:t/n/s"];
const NO_STREAM: &[&str] = &[
    "stream.publish:stream:t/n/s",
    "cache.manage:cache:t/n/*",
    "stream.manage:stream:t/n/other",
    "tenant.manage:cluster:*",
];
const CACHE: &[&str] = &["cache.manage:cache:t/n/c", "cache.manage:cache:t/*/*", "ns.manage:namespace:t/n"];
const NO_CACHE: &[&str] =
    &["cache.write:cache:t/n/c", "stream.manage:stream:t/n/*", "cache.manage:cache:t/n/other"];
const ANY_STREAM: &[&str] = &["stream.manage:stream:t/other/x", "tenant.manage:tenant:t"];
const ANY_CACHE: &[&str] = &["cache.manage:cache:t/other/x", "tenant.manage:tenant:t"];
const ANY_NS: &[&str] = &["ns.manage:namespace:t/x", "tenant.manage:tenant:t"];
const ROOT: &[&str] = &["tenant.manage:cluster:* node.manage:cluster:*"];
const NO_ROOT: &[&str] = &["tenant.manage:cluster:*", "node.manage:cluster:*", "tenant.manage:tenant:t"];
const TENANT: &[&str] = &["tenant.manage:tenant:t", "tenant.manage:cluster:*"];
const NO_TENANT: &[&str] =
    &["ns.manage:namespace:t/*", "node.manage:cluster:*", "rbac.policy.manage:tenant:t"];

/// Routes that need no credential.
const OPEN: &[&str] = &[
    "GET /v1/tenants/t/.well-known/jwks.json",
    "GET /v1/system/info",
    "GET /v1/system/health",
    "GET /v1/system/live",
    "GET /v1/system/ready",
    "GET /v1/openapi.json",
];
const ANY_TOKEN: &str = "GET /v1/cluster/ca";

/// Routes whose token must be of tenant `t`.
fn tenant_routes() -> Vec<Route> {
    let s = "/v1/tenants/t/namespaces/n/streams/s";
    let c = "/v1/tenants/t/namespaces/n/caches/c";
    let no_streams: &[&str] = &["stream.publish:stream:t/n/s", "cache.manage:cache:t/n/c"];
    let no_caches: &[&str] = &["cache.read:cache:t/n/c", "stream.manage:stream:t/n/s"];
    let no_namespaces: &[&str] = &["stream.manage:stream:t/n/s", "tenant.manage:cluster:*"];
    let (policies, groupings) = ("/v1/tenants/t/rbac/policies", "/v1/tenants/t/rbac/groupings");
    let policy = Some(json!({"subject": "role:r", "object": "stream:t/n/s", "action": "stream.publish"}));
    let grouping = Some(json!({"user": "p", "role": "role:r"}));
    let delegation = Some(json!({"grant_type": "x", "subject_token": "x"}));
    let batch = Some(json!({"streams": [stream("s")]}));
    let no_rbac: &[&str] = &["tenant.manage:tenant:t", "token.delegate:tenant:t"];
    let no_policy: &[&str] = &["rbac.view:tenant:t", "rbac.policy.manage:namespace:t/other"];
    vec![
        route("GET", policies, None, &["rbac.view:tenant:t"], no_rbac),
        route("POST", policies, policy.clone(), &["rbac.policy.manage:tenant:t"], no_policy),
        route("DELETE", policies, policy, &["rbac.policy.manage:tenant:t"], no_policy),
        route("GET", groupings, None, &["rbac.view:tenant:t"], no_rbac),
        route("POST", groupings, grouping.clone(), &["rbac.assignment.manage:tenant:t"], no_rbac),
        route("DELETE", groupings, grouping, &["rbac.assignment.manage:tenant:t"], no_rbac),
        route("POST", "/v1/tenants/t/token/delegate", delegation, &[], TENANT),
        route("GET", "/v1/tenants/t/namespaces", None, ANY_NS, no_namespaces),
        route("POST", "/v1/tenants/t/namespaces", Some(json!({"namespace": "m"})), NS, NO_NS),
        route("DELETE", "/v1/tenants/t/namespaces/m", None, NS, NO_NS),
        route("GET", "/v1/tenants/t/namespaces/n/streams", None, ANY_STREAM, no_streams),
        route("POST", "/v1/tenants/t/namespaces/n/streams", Some(stream("s")), STREAM, NO_STREAM),
        route("GET", s, None, STREAM, NO_STREAM),
        route("GET", "/v1/tenants/t/namespaces/n/streams/s/layout", None, READER, NO_STREAM),
        route("GET", "/v1/tenants/t/namespaces/n/streams/s/settings", None, READER, NO_STREAM),
        route("PATCH", s, Some(json!({})), STREAM, NO_STREAM),
        route("DELETE", s, None, STREAM, NO_STREAM),
        route("GET", "/v1/tenants/t/namespaces/n/caches", None, ANY_CACHE, no_caches),
        route("POST", "/v1/tenants/t/namespaces/n/caches", Some(json!({"cache": "c"})), CACHE, NO_CACHE),
        route("GET", c, None, CACHE, NO_CACHE),
        route("PATCH", c, Some(json!({})), CACHE, NO_CACHE),
        route("DELETE", c, None, CACHE, NO_CACHE),
        route("POST", "/v1/tenants/t/namespaces/n/resources", batch, STREAM, NO_STREAM),
    ]
    .into_iter()
    .chain(backup_routes())
    .collect()
}

fn backup_routes() -> Vec<Route> {
    let backup = "/v1/tenants/t/namespaces/n/streams/s/backups/b";
    let of_stream = |method, path, body| route(method, path, body, STREAM, NO_STREAM);
    vec![
        of_stream("GET", "/v1/tenants/t/namespaces/n/streams/s/backups", None),
        of_stream("POST", "/v1/tenants/t/namespaces/n/streams/s/backups/b/shards/0", None),
        of_stream("PUT", backup, Some(json!({"shards": []}))),
        of_stream("DELETE", backup, None),
        of_stream("GET", "/v1/tenants/t/namespaces/n/streams/s/backups/b/shards/0?until=1", None),
        of_stream("POST", "/v1/tenants/t/namespaces/n/streams/s/backups/b/shards/0/repair?until=1", None),
        of_stream("POST", "/v1/tenants/t/namespaces/n/streams/s/history/abandon", None),
        of_stream("POST", "/v1/tenants/t/namespaces/n/streams/s/history/move?store=x", None),
        route("POST", "/v1/tenants/t/kafka/groups", None, &["cache.manage:cache:t/*/*"], NO_CACHE),
    ]
}

/// Routes that take a token of any tenant.
fn cluster_routes() -> Vec<Route> {
    let tenant = json!({"tenant_id": "z", "display_name": ""});
    let node = crate::harness::with_features(json!({"node_id": "b", "advertise_addr": "127.0.0.1:7"}));
    let shard_move =
        json!({"tenant_id": "t", "namespace": "n", "stream": "s", "shard": 0, "destination": "b"});
    let report =
        json!({"process": "0000000000000001", "seq": 1, "stopping": false, "suspects": [], "replicas": []});
    let mut routes = vec![
        route("GET", "/v1/tenants", None, CLUSTER_TENANTS, NO_CLUSTER),
        route("POST", "/v1/tenants", Some(tenant), CLUSTER_TENANTS, NO_CLUSTER),
        route("DELETE", "/v1/tenants/z", None, CLUSTER_TENANTS, NO_CLUSTER),
        route("GET", "/v1/nodes", None, VIEW, NO_VIEW),
        route("GET", "/v1/nodes/b", None, VIEW, NO_VIEW),
        route("GET", "/v1/shard-assignments", None, VIEW, NO_VIEW),
        route("GET", "/v1/shard-assignments/snapshot", None, VIEW, NO_VIEW),
        route("GET", "/v1/shard-assignments/changes?since=0", None, VIEW, NO_VIEW),
        route("POST", "/v1/nodes", Some(node), NODE, NO_NODE),
        route("POST", "/v1/nodes/b/heartbeat", Some(json!({"incarnation": 1})), NODE, NO_NODE),
        route("POST", "/v1/nodes/b/drain", None, NODE, NO_NODE),
        route("PATCH", "/v1/nodes/b", Some(json!({})), NODE, NO_NODE),
        route("POST", "/v1/nodes/b/deregister", None, NODE, NO_NODE),
        route("DELETE", "/v1/nodes/b", None, MANAGE, NO_MANAGE),
        route("GET", "/v1/nodes/b/drain", None, VIEW, NO_VIEW),
        route("GET", "/v1/shard-moves", None, VIEW, NO_VIEW),
        route("GET", "/v1/placement/plan", None, VIEW, NO_VIEW),
        route("POST", "/v1/shard-moves", Some(shard_move), MANAGE, NO_MANAGE),
        route("DELETE", "/v1/shard-moves/t/n/s/0", None, MANAGE, NO_MANAGE),
        route("POST", "/v1/placement/pause", None, MANAGE, NO_MANAGE),
        route("POST", "/v1/placement/resume", None, MANAGE, NO_MANAGE),
        route("POST", "/v1/placement/promote/t/n/s/0", None, MANAGE, NO_MANAGE),
        route("POST", "/v1/placement/discard/t/n/s/0", None, MANAGE, NO_MANAGE),
        route("POST", "/v1/placement/abandon/t/n/s/0", None, MANAGE, NO_MANAGE),
        route("POST", "/v1/nodes/b/replicas", Some(report), NODE, NO_NODE),
        route("POST", "/v1/nodes/b/orphans", Some(json!({"items": []})), NODE, NO_NODE),
        route("POST", "/v1/nodes/b/usage", Some(json!({"tenants": {}})), NODE, NO_NODE),
        route("POST", "/v1/nodes/zz/evict", None, MANAGE, NO_MANAGE),
        route("POST", "/v1/cluster/orphans/adopt", Some(json!({"id": "x"})), CLUSTER_TENANTS, NO_CLUSTER),
        route("POST", "/v1/cluster/orphans/discard", Some(json!({"id": "x"})), CLUSTER_TENANTS, NO_CLUSTER),
        route("POST", "/v1/fleet/features/x/finalize", None, MANAGE, NO_MANAGE),
        route("POST", "/v1/cluster/invites", Some(json!({"node_id": "b"})), MANAGE, NO_MANAGE),
        route("POST", "/v1/cluster/invites", Some(json!({})), ROOT, NO_ROOT),
        route("POST", "/v1/cluster/ca/rotate", None, ROOT, NO_ROOT),
        route("DELETE", "/v1/cluster/members/x", None, ROOT, NO_ROOT),
        route("GET", "/v1/cluster/backup", None, ROOT, NO_ROOT),
        route("GET", "/v1/cluster/recovery", None, VIEW, NO_VIEW),
        route("POST", "/v1/cluster/recovery/confirm", Some(json!({})), ROOT, NO_ROOT),
        route("GET", "/v1/audit", None, TENANT, NO_TENANT),
    ];
    routes.extend(credential_routes().into_iter().chain(load_routes()).chain(kafka_routes()));
    for path in [
        "/v1/auth/snapshot",
        "/v1/cluster/events",
        "/v1/cluster/health",
        "/v1/volumes",
        "/v1/volume-moves",
        "/v1/cluster/members",
        "/v1/cluster/settings",
        "/v1/cluster/orphans",
        "/v1/fleet/features",
        "/v1/tenants/snapshot",
        "/v1/namespaces/snapshot",
        "/v1/streams/snapshot",
        "/v1/caches/snapshot",
        "/v1/tenants/changes?since=0",
        "/v1/namespaces/changes?since=0",
        "/v1/streams/changes?since=0",
        "/v1/caches/changes?since=0",
    ] {
        routes.push(route("GET", path, None, VIEW, NO_VIEW));
    }
    routes
}

/// Routes for the administrators of tenant `t` and for the cluster's operators.
fn load_routes() -> Vec<Route> {
    let report = json!({"process": "1", "seq": 0, "cores": [], "shards": [], "removed": []});
    let routes = json!({"process": "0000000000000001", "next_seq": 1});
    let pin = json!({"tenant_id": "t", "namespace": "n", "stream": "s", "shard": 0, "core": 0});
    vec![
        route("GET", "/v1/nodes/b/sync", None, VIEW, NO_VIEW),
        route("POST", "/v1/nodes/b/load", Some(report), NODE, NO_NODE),
        route("POST", "/v1/nodes/b/routes", Some(routes), NODE, NO_NODE),
        route("GET", "/v1/cluster/load", None, LOAD, NO_LOAD),
        route("GET", "/v1/cluster/load/history", None, VIEW, NO_VIEW),
        route("POST", "/v1/nodes/b/tiers", Some(json!({})), NODE, NO_NODE),
        route("POST", "/v1/nodes/b/tiers/results", Some(json!({"id": 1, "outcome": "done"})), NODE, NO_NODE),
        route("GET", "/v1/stores", None, &["node.view:cluster:*", "stream.manage:stream:t/n/s"], NO_LOAD),
        route("GET", "/v1/placement/cores", None, VIEW, NO_VIEW),
        route("POST", "/v1/placement/balance", Some(json!({"dry_run": true})), MANAGE, NO_MANAGE),
        route("GET", "/v1/placement/limits", None, VIEW, NO_VIEW),
        route("PUT", "/v1/placement/limits", Some(json!({"copies": 4})), MANAGE, NO_MANAGE),
        route("GET", "/v1/placement/auto-balance", None, VIEW, NO_VIEW),
        route("PUT", "/v1/placement/auto-balance", Some(json!({"enabled": false})), MANAGE, NO_MANAGE),
        route("POST", "/v1/shard-pins", Some(pin), MANAGE, NO_MANAGE),
        route("POST", "/v1/volume-moves", Some(json!({"action": "cancel"})), MANAGE, NO_MANAGE),
    ]
}

fn kafka_routes() -> Vec<Route> {
    let topic = json!({"tenant_id": "t", "namespace": "n", "stream": "s", "token": "x", "change": "delete"});
    let login = json!({"tenant_id": "t", "key": "a.b"});
    let claim =
        json!({"tenant_id": "t", "namespace": "n", "stream": "s", "incarnation": 1, "partitioners": []});
    vec![
        route("POST", "/v1/nodes/b/kafka/groups", Some(json!({"tenant_id": "t"})), NODE, NO_NODE),
        route("POST", "/v1/nodes/b/kafka/topics", Some(topic), NODE, NO_NODE),
        route("POST", "/v1/nodes/b/partitioners", Some(claim), NODE, NO_NODE),
        route("POST", "/v1/nodes/b/kafka/logins", Some(login), NODE, NO_NODE),
    ]
}

fn credential_routes() -> Vec<Route> {
    let grant = Some(json!({"principal": "p", "permissions": ["stream.manage:stream:t/n/s"]}));
    let issuer = Some(json!({"issuer": "https://idp.example", "audiences": ["felix"]}));
    let certificate = Some(json!({"principal": "p", "csr": "", "ttl_seconds": 60}));
    let revocation = Some(json!({"principal_id": "p"}));
    vec![
        route("POST", "/v1/tenants/t/tokens", grant.clone(), TENANT, NO_TENANT),
        route("GET", "/v1/tenants/t/service-keys", None, TENANT, NO_TENANT),
        route("POST", "/v1/tenants/t/service-keys", grant, TENANT, NO_TENANT),
        route("DELETE", "/v1/tenants/t/service-keys/x", None, TENANT, NO_TENANT),
        route("POST", "/v1/tenants/t/refresh-tokens/revoke", revocation, TENANT, NO_TENANT),
        route("POST", "/v1/tenants/t/client-certificates", certificate, TENANT, NO_TENANT),
        route("GET", "/v1/tenants/t/idp-issuers", None, TENANT, NO_TENANT),
        route("POST", "/v1/tenants/t/idp-issuers", issuer, TENANT, NO_TENANT),
        route("DELETE", "/v1/tenants/t/idp-issuers/x", None, CLUSTER_TENANTS, NO_CLUSTER),
        route("GET", "/v1/tenants/t/signing-keys", None, TENANT, NO_TENANT),
        route("POST", "/v1/tenants/t/signing-keys", None, TENANT, NO_TENANT),
        route("POST", "/v1/tenants/t/signing-keys/x/activate", None, TENANT, NO_TENANT),
        route("DELETE", "/v1/tenants/t/signing-keys/x", None, TENANT, NO_TENANT),
        route("GET", "/v1/tenants/t/quota", None, TENANT, NO_TENANT),
        route("PUT", "/v1/tenants/t/quota", Some(json!({})), CLUSTER_TENANTS, NO_CLUSTER),
    ]
    .into_iter()
    .chain(cluster_backup_routes())
    .collect()
}

fn cluster_backup_routes() -> Vec<Route> {
    let tenant = json!({"tenant": {"tenant_id": "x"}, "namespaces": [], "policies": [], "groupings": [], "issuers": [],
        "service_keys": [], "revocations": {}});
    let (object, run) =
        ("/v1/stores/s/clusters/c/chunks/x", json!({"run": "0000000000000001", "step": "renew"}));
    let root = |method, path, body| route(method, path, body, ROOT, NO_ROOT);
    vec![
        root("GET", "/v1/cluster/definitions", None),
        root("POST", "/v1/cluster/definitions", Some(tenant)),
        root("PATCH", "/v1/cluster/settings", Some(json!({"settings": {}}))),
        root("GET", "/v1/cluster/restore", None),
        root("PUT", "/v1/cluster/restore", Some(json!({"cluster": "c", "snapshot": "1", "done": {}}))),
        root("POST", "/v1/stores/s/backup-runs", Some(run)),
        root("GET", "/v1/stores/s/histories", None),
        root("GET", "/v1/stores/s/clusters", None),
        root("GET", "/v1/stores/s/clusters/c/chunks", None),
        root("GET", object, None),
        root("PUT", object, Some(json!({"base64": ""}))),
        root("DELETE", object, None),
    ]
}

/// Routes with a credential of their own kind, here an unknown one.
fn exchange_routes() -> Vec<Route> {
    let key = rcgen::KeyPair::generate().unwrap();
    let csr = rcgen::CertificateParams::default().serialize_request(&key).unwrap().pem().unwrap();
    let member = json!({"secret": "x", "id": "0000000000000001", "instance": {"url": "x", "peer_url": "x"}});
    let machine = json!({"secret": "x", "attempt": "0000000000000001", "instance": member["instance"],
        "broker_peer_addr": "127.0.0.1:1"});
    vec![
        route("POST", "/v1/join/check", Some(machine.clone()), &[], &[]),
        route("POST", "/v1/join/machine", Some(machine), &[], &[]),
        route("POST", "/v1/tenants/t/token/exchange", None, &[], &[]),
        route("POST", "/v1/tenants/t/token/refresh", Some(json!({"refresh_token": "a.b"})), &[], &[]),
        route("POST", "/v1/join", Some(json!({"node_id": "b", "secret": "x", "csr": csr})), &[], &[]),
        route("POST", "/v1/cluster/members", Some(member), &[], &[]),
    ]
}

#[tokio::test]
async fn the_matrix_covers_every_route_of_the_published_document() {
    let document = TestApi::new().await.get("/v1/openapi.json").await.json();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/openapi.json");
    let published: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    assert!(document == published, "replace docs/openapi.json with the response of GET /v1/openapi.json");
    let routes = [tenant_routes(), cluster_routes(), exchange_routes()].into_iter().flatten();
    let mut covered: Vec<String> = routes.map(|route| route.to_string()).collect();
    covered.extend(OPEN.iter().chain([&ANY_TOKEN]).map(ToString::to_string));
    for (path, operations) in document["paths"].as_object().unwrap() {
        for method in operations.as_object().unwrap().keys() {
            let template = format!("{} {path}", method.to_uppercase());
            let matches = |route: &String| {
                let parts: Vec<&str> = route.split('?').next().unwrap().split('/').collect();
                parts.len() == template.split('/').count()
                    && template
                        .split('/')
                        .zip(parts)
                        .all(|(wanted, part)| wanted == part || wanted.starts_with('{'))
            };
            assert!(covered.iter().any(matches), "{template} is not in the matrix");
        }
    }
}

#[tokio::test]
async fn a_token_does_not_replace_a_join_token_or_a_refresh_token() {
    let api = TestApi::new().await;
    for route in exchange_routes() {
        for token in [None, Some("garbage"), Some(api.admin.as_str())] {
            let (status, _) = call_route(&api, &route, token).await;
            assert!(matches!(status, 401 | 403), "{} with {token:?}: {status}", route.path);
        }
    }
}

async fn call_route(api: &TestApi, route: &Route, token: Option<&str>) -> (u16, String) {
    api.send(route.method, route.path, token, route.body.clone()).await.outcome()
}

#[tokio::test]
async fn each_right_of_the_table_opens_its_routes_and_no_other_does() {
    let api = TestApi::new().await;
    for route in tenant_routes().iter().chain(&cluster_routes()) {
        for permissions in route.others.chunks(1).chain([&[][..]]) {
            let token = api.token("t", permissions).await;
            let outcome = call_route(&api, route, Some(&token)).await;
            assert_eq!(outcome, (403, "forbidden".into()), "{route} with {permissions:?}");
        }
        for &right in route.rights {
            let token = api.token("t", &Vec::from_iter(right.split(' '))).await;
            let (status, _) = call_route(&api, route, Some(&token)).await;
            assert!(!matches!(status, 401 | 403 | 400 | 405 | 500), "{route} with {right}: {status}");
        }
    }
}

/// Credentials that are never valid, each with the reason.
async fn bad_tokens(api: &TestApi) -> Vec<(&'static str, String)> {
    let good = api.admin.clone();
    let parts: Vec<&str> = good.split('.').collect();
    let unsigned = URL_SAFE_NO_PAD.encode(json!({"alg": "none", "typ": "JWT"}).to_string());
    let body = json!({"audience": "felix-broker", "permissions": ADMIN});
    let keys: SigningKeys = api.plane.ledger.get(row::signing_keys("t")).unwrap().unwrap();
    let claims: Claims = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(parts[1]).unwrap()).unwrap();
    let expired = keys.sign(&Claims { exp: clock::wall().as_secs() - 120, ..claims.clone() }).unwrap();
    let revoked = keys.sign(&Claims { sub: "gone".into(), ..claims }).unwrap();
    assert_eq!(api.send("GET", "/v1/nodes", Some(&revoked), None).await.status, 200);
    let revocation = api.post("/v1/tenants/t/refresh-tokens/revoke", json!({"principal_id": "gone"})).await;
    assert_eq!(revocation.status, 200);
    let (key, of_key) = key_token(api).await;
    assert_eq!(api.delete(&format!("/v1/tenants/t/service-keys/{key}")).await.status, 204);
    api.bootstrap_tenant("old").await;
    let of_tenant = api.token("old", &ADMIN[1..]).await;
    assert_eq!(api.delete("/v1/tenants/old").await.status, 204);
    api.bootstrap_tenant("old").await;
    vec![
        ("deleted key", of_key),
        ("recreated tenant", of_tenant),
        ("expired", expired),
        ("revoked", revoked),
        ("garbage", "garbage".into()),
        ("empty signature", format!("{}.{}.", parts[0], parts[1])),
        ("alg none", format!("{unsigned}.{}.", parts[1])),
        ("changed payload", format!("{}.{}x.{}", parts[0], parts[1], parts[2])),
        ("broker audience", api.dev_token("t", body).await),
    ]
}

#[tokio::test]
async fn without_a_valid_token_every_route_replies_alike() {
    let api = TestApi::new().await;
    let bad = bad_tokens(&api).await;
    let (method, path) = ANY_TOKEN.split_once(' ').unwrap();
    for route in tenant_routes().iter().chain(&cluster_routes()).chain([&route(method, path, None, &[], &[])])
    {
        let missing = api.send(route.method, route.path, None, route.body.clone()).await;
        assert_eq!(missing.outcome(), (401, "unauthorized".into()), "{route}");
        assert_eq!(missing.headers["www-authenticate"], "Bearer");
        for (what, token) in &bad {
            let refused = api.send(route.method, route.path, Some(token), route.body.clone()).await;
            assert_eq!(refused.outcome(), (401, "unauthorized".into()), "{route} with {what}");
            assert_eq!(refused.json()["message"], missing.json()["message"], "{route} with {what}");
        }
    }
}

#[tokio::test]
async fn a_token_of_another_tenant_opens_cluster_routes_only() {
    let api = TestApi::new().await;
    api.bootstrap_tenant("u").await;
    let all =
        ["tenant.manage:tenant:u", "tenant.manage:cluster:*", "node.view:cluster:*", "node.manage:cluster:*"];
    let other = api.token("u", &all).await;
    for route in tenant_routes() {
        assert_eq!(call_route(&api, &route, Some(&other)).await, (401, "unauthorized".into()), "{route}");
    }
    let permissions = ["tenant.manage:tenant:u", "rbac.policy.manage:tenant:u", "token.delegate:tenant:u"];
    let tenant_token = api.token("u", &permissions).await;
    // The load view, like the audit log, shows a tenant only its own part.
    let load = api.send("GET", "/v1/cluster/load", Some(&tenant_token), None).await.json();
    assert!(load["brokers"].is_null() && load["streams"] == json!([]), "{load}");
    for route in cluster_routes() {
        if !["/v1/audit", "/v1/cluster/load", "/v1/stores"].contains(&route.path) {
            assert_eq!(call_route(&api, &route, Some(&tenant_token)).await.0, 403, "{route}");
        }
        let (status, _) = call_route(&api, &route, Some(&other)).await;
        assert!(!matches!(status, 401 | 403), "{route}: {status}");
    }
}

#[tokio::test]
async fn an_unknown_tenant_gets_the_same_reply_as_a_bad_token() {
    let api = TestApi::new().await;
    let absent = api.get("/v1/tenants/nobody/namespaces").await;
    let present = api.send("GET", "/v1/tenants/t/namespaces", Some("garbage"), None).await;
    assert_eq!(absent.outcome(), (401, "unauthorized".into()));
    assert_eq!(absent.json()["message"], present.json()["message"]);
}

#[tokio::test]
async fn the_right_is_checked_before_existence() {
    let api = TestApi::new().await;
    let token = api.token("t", &["stream.manage:stream:t/n/s"]).await;
    for path in ["/v1/tenants/t/namespaces/n/streams/secret", "/v1/tenants/t/namespaces/gone/streams/x"] {
        let refused = api.send("GET", path, Some(&token), None).await;
        assert_eq!(refused.outcome(), (403, "forbidden".into()), "{path}");
        // The error names the missing permission's object as the request did.
        let object =
            path.trim_start_matches("/v1/tenants/").replace("/namespaces", "").replace("/streams", "");
        let lacks = format!("the token does not grant stream.manage on stream:{object}");
        assert_eq!(refused.json()["message"].as_str(), Some(lacks.as_str()));
    }
    let unknown = api.token("t", &["node.manage:node:b"]).await;
    let drained = api.send("POST", "/v1/nodes/zzz/drain", Some(&unknown), None).await;
    assert_eq!(drained.outcome(), (403, "forbidden".into()));
}

#[tokio::test]
async fn open_routes_need_no_token() {
    let api = TestApi::new().await;
    for path in OPEN.iter().map(|route| route.trim_start_matches("GET ")) {
        assert_eq!(api.send("GET", path, None, None).await.status, 200, "{path}");
    }
    let none = api.send("GET", "/v1/tenants/nobody/.well-known/jwks.json", None, None).await;
    assert_eq!(none.outcome(), (404, "not_found".into()));
}

#[tokio::test]
async fn routes_that_are_not_built_are_not_found() {
    let api = TestApi::new().await;
    for (method, path) in [("POST", "/v1/nodes/b/replica-status"), ("GET", "/v1/regions")] {
        let reply = api.send(method, path, Some(&api.admin), None).await;
        assert_eq!(reply.outcome(), (404, "not_found".into()), "{method} {path}");
    }
}
