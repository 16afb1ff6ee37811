//! A control plane in this process, driven through its routers.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, Request, StatusCode};
use felix_control::{BASELINE_FEATURES, FORMATS_0_2_FEATURE, PUBLISHER_PRINCIPAL_FEATURE};
use felix_ctrl::api;
use felix_ctrl::placement::reconcile;
use felix_ctrl::process::plane::{BootstrapSettings, ControlPlane, Settings};
use felix_ctrl::store::ledger::{Tx, WriteError};
use felix_ctrl::store::{MemoryStore, Store};
use serde_json::{Value, json};
use tower::ServiceExt;

pub const BOOTSTRAP_TOKEN: &str = "a-bootstrap-token-for-tests";

/// Everything a caller may need.
pub const ADMIN: [&str; 4] =
    ["tenant.manage:tenant:t", "tenant.manage:cluster:*", "node.view:cluster:*", "node.manage:cluster:*"];

pub struct Reply {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub bytes: Vec<u8>,
}

impl Reply {
    pub fn json(&self) -> Value {
        let text = || String::from_utf8_lossy(&self.bytes).into_owned();
        serde_json::from_slice(&self.bytes).unwrap_or_else(|e| panic!("{e}: {}", text()))
    }

    /// The items of a listing.
    pub fn items(&self) -> Vec<Value> {
        self.json()["items"].as_array().unwrap().clone()
    }

    /// The message of an error.
    pub fn message(&self) -> String {
        self.json()["message"].as_str().unwrap().to_owned()
    }

    /// The status and, for an error, its code. Checks that an error body has every field.
    pub fn outcome(&self) -> (u16, String) {
        if self.status.is_success() {
            return (self.status.as_u16(), String::new());
        }
        let body = self.json();
        assert!(!body["message"].as_str().unwrap().is_empty());
        assert_eq!(body["request_id"].as_str().unwrap(), self.headers["x-request-id"]);
        (self.status.as_u16(), body["code"].as_str().unwrap().to_owned())
    }
}

pub struct TestApi {
    pub plane: Arc<ControlPlane>,
    pub public: Router,
    pub bootstrap: Router,
    pub operations: Router,
    /// Control-plane token of tenant `t` with all of [`ADMIN`].
    pub admin: String,
}

impl TestApi {
    /// A bootstrapped tenant `t` with namespace `n`, no broker, no loop.
    pub async fn new() -> TestApi {
        TestApi::with(Settings::default()).await
    }

    pub async fn with(settings: Settings) -> TestApi {
        TestApi::over(Arc::new(MemoryStore::default()), settings).await
    }

    pub async fn over(store: Arc<dyn Store>, settings: Settings) -> TestApi {
        let bootstrap = BootstrapSettings {
            token: BOOTSTRAP_TOKEN.into(),
            token_previous: Some("the-token-before-that-one".into()),
            dev_tokens: true,
        };
        let plane = ControlPlane::open(store, Settings { bootstrap: Some(bootstrap), ..settings }).unwrap();
        let mut api = TestApi {
            public: api::public(Arc::clone(&plane)),
            bootstrap: api::bootstrap(Arc::clone(&plane)),
            operations: api::operations(Arc::clone(&plane)),
            plane,
            admin: String::new(),
        };
        api.bootstrap_tenant("t").await;
        api.admin = api.token("t", &ADMIN).await;
        let created = api.post("/v1/tenants/t/namespaces", json!({"namespace": "n"})).await;
        assert!(matches!(created.status.as_u16(), 201 | 409));
        api
    }

    /// Starts both loops; they end when the control plane drains.
    pub fn start_loops(&self) {
        tokio::spawn(reconcile::place_shards(Arc::clone(&self.plane)));
        tokio::spawn(reconcile::sweep_leases(Arc::clone(&self.plane)));
    }

    pub async fn bootstrap_tenant(&self, tenant: &str) -> Reply {
        let path = format!("/internal/bootstrap/tenants/{tenant}/initialize");
        self.bootstrap_call(&path, BOOTSTRAP_TOKEN, json!({"display_name": "T"})).await
    }

    pub async fn bootstrap_call(&self, path: &str, token: &str, body: Value) -> Reply {
        let request =
            Request::post(path).header("x-felix-bootstrap-token", token).body(Body::from(body.to_string()));
        call(&self.bootstrap, request.unwrap()).await
    }

    /// A control-plane token of the tenant.
    pub async fn token(&self, tenant: &str, permissions: &[&str]) -> String {
        let body = json!({"audience": "felix-controlplane", "permissions": permissions});
        self.dev_token(tenant, body).await
    }

    pub async fn dev_token(&self, tenant: &str, mut body: Value) -> String {
        let path = format!("/internal/bootstrap/tenants/{tenant}/dev-token");
        body["principal"] = json!("tester");
        let reply = self.bootstrap_call(&path, BOOTSTRAP_TOKEN, body).await;
        assert_eq!(reply.status, 200, "{}", String::from_utf8_lossy(&reply.bytes));
        reply.json()["felix_token"].as_str().unwrap().to_owned()
    }

    pub async fn send(&self, method: &str, path: &str, token: Option<&str>, body: Option<Value>) -> Reply {
        let mut request = Request::builder().method(method).uri(path);
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let body = body.map_or_else(Body::empty, |body| Body::from(body.to_string()));
        call(&self.public, request.body(body).unwrap()).await
    }

    pub async fn get(&self, path: &str) -> Reply {
        self.send("GET", path, Some(&self.admin), None).await
    }

    pub async fn post(&self, path: &str, body: Value) -> Reply {
        self.send("POST", path, Some(&self.admin), Some(body)).await
    }

    pub async fn patch(&self, path: &str, body: Value) -> Reply {
        self.send("PATCH", path, Some(&self.admin), Some(body)).await
    }

    pub async fn delete(&self, path: &str) -> Reply {
        self.send("DELETE", path, Some(&self.admin), None).await
    }

    pub async fn create_stream(&self, body: Value) -> Reply {
        self.post("/v1/tenants/t/namespaces/n/streams", body).await
    }

    pub async fn register(&self, node_id: &str, port: u16) -> Reply {
        let body = json!({"node_id": node_id, "advertise_addr": format!("127.0.0.1:{port}"),
            "client_addr": format!("127.0.0.1:{}", port + 1)});
        self.register_as(body).await
    }

    /// Registers a broker of this release.
    pub async fn register_as(&self, body: Value) -> Reply {
        self.post("/v1/nodes", with_features(body)).await
    }

    /// Changes rows behind the API's back.
    pub async fn edit_rows(&self, edit: impl Fn(&mut Tx<'_>) + Send + 'static) {
        let written = self.plane.ledger.write(move |tx| {
            edit(tx);
            Ok::<_, WriteError>(())
        });
        written.await.unwrap();
    }

    /// The findings of the cluster's health.
    pub async fn findings(&self) -> Vec<Value> {
        self.get("/v1/cluster/health").await.json()["findings"].as_array().unwrap().clone()
    }

    /// Every assignment, once there are `count` of them.
    pub async fn assignments(&self, count: usize) -> Vec<Value> {
        eventually(async || {
            let items = self.get("/v1/shard-assignments").await.items();
            (items.len() == count).then_some(items)
        })
        .await
    }
}

pub async fn call(router: &Router, request: Request<Body>) -> Reply {
    let response = router.clone().oneshot(request).await.unwrap();
    let (parts, body) = response.into_parts();
    let bytes = to_bytes(body, 64 << 20).await.unwrap().to_vec();
    Reply { status: parts.status, headers: parts.headers, bytes }
}

/// Polls until there is a result, for at most ten seconds.
pub async fn eventually<T>(probe: impl AsyncFnMut() -> Option<T>) -> T {
    felix_harness::until("the control plane to catch up", probe).await
}

/// Adds the fleet features of this release to a registration.
pub fn with_features(mut body: Value) -> Value {
    let features = BASELINE_FEATURES.into_iter().chain([FORMATS_0_2_FEATURE, PUBLISHER_PRINCIPAL_FEATURE]);
    body["features"] = features.collect();
    body
}

/// A stream as felixctl would create it.
pub fn stream(name: &str) -> Value {
    json!({"stream": name, "kind": "Stream", "shards": 1, "retention": {}, "consistency": "Leader",
        "replication_factor": 1, "delivery": "AtLeastOnce", "durable": true})
}

/// `base` with the members of `extra` added or replaced.
pub fn merged(mut base: Value, extra: &Value) -> Value {
    base.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    base
}

/// A [`stream`] with other settings.
pub fn stream_with(name: &str, settings: Value) -> Value {
    merged(stream(name), &settings)
}

/// Asserts that `document` has the members of `expected`.
#[track_caller]
pub fn assert_fields(document: &Value, expected: Value) {
    for (field, value) in expected.as_object().unwrap() {
        assert_eq!(&document[field], value, "`{field}` of {document}");
    }
}
