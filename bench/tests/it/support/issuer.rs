//! A control plane whose keys the test holds, so that it can sign tokens that a real one would not. Scope: one per
//! test. Knows one tenant with one stream `s` of one shard, led by the one broker.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use axum::extract::Path;
use axum::response::IntoResponse;
use axum::routing::{get, post};
use axum::{Json, Router};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use felix_control::{
    BASELINE_FEATURES, CLUSTER_HEADER, Claims, Jwk, Jwks, RegisterNode, TOKEN_ISSUER, Tenant,
};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::{Value, json};

use super::broker::{Broker, NODE};
use super::cluster::{NAMESPACE, TENANT};
use super::raw::Raw;

/// A key pair that signs tokens.
pub struct Signer {
    pub kid: String,
    document: Vec<u8>,
    pub public: Vec<u8>,
}

impl Signer {
    pub fn new(kid: &str) -> Signer {
        let pair = Ed25519KeyPair::generate().unwrap();
        let document = pair.to_pkcs8().unwrap().as_ref().to_vec();
        Signer { kid: kid.to_owned(), document, public: pair.public_key().as_ref().to_vec() }
    }

    /// Any claims, signed.
    pub fn sign(&self, claims: &Claims) -> String {
        let header = Header { kid: Some(self.kid.clone()), ..Header::new(Algorithm::EdDSA) };
        jsonwebtoken::encode(&header, claims, &EncodingKey::from_ed_der(&self.document)).unwrap()
    }
}

/// Seconds since 1970.
pub fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

/// Good claims for the next hour that allow everything on the tenant's streams.
pub fn claims(subject: &str) -> Claims {
    let all = format!("stream:{TENANT}/*/*");
    Claims {
        iss: TOKEN_ISSUER.to_owned(),
        aud: "felix-broker".to_owned(),
        sub: subject.to_owned(),
        tid: TENANT.to_owned(),
        iat: now_s(),
        exp: now_s() + 3_600,
        nbf: None,
        perms: vec![format!("stream.publish:{all}"), format!("stream.subscribe:{all}")],
        jti: None,
        act: None,
        may_act: None,
        src: Vec::new(),
    }
}

/// A fake control plane, and a broker that trusts it.
pub struct Issuer {
    pub signer: Signer,
    pub broker: Broker,
    /// How often the tenant's keys were requested.
    pub key_fetches: Arc<AtomicU64>,
}

impl Issuer {
    /// Starts the issuer and a broker, and waits until the stream is served.
    pub async fn start() -> Issuer {
        let signer = Signer::new("k1");
        let key_fetches = Arc::new(AtomicU64::new(0));
        let jwks =
            Jwks { keys: vec![Jwk::ed25519(signer.kid.clone(), URL_SAFE_NO_PAD.encode(&signer.public))] };
        let url = serve(jwks, Arc::clone(&key_fetches)).await;
        let mut broker = Broker::new(&url, "any", &[]);
        tokio::task::block_in_place(|| broker.start());
        let issuer = Issuer { signer, broker, key_fetches };
        let token = issuer.signer.sign(&claims("waits"));
        issuer.client().await.until_served(&issuer.broker, TENANT, &token, "s").await;
        issuer
    }

    pub async fn client(&self) -> Raw {
        self.broker.connect().await.expect("a connection")
    }
}

async fn serve(jwks: Jwks, key_fetches: Arc<AtomicU64>) -> String {
    let keys = move || {
        key_fetches.fetch_add(1, Ordering::Relaxed);
        let jwks = jwks.clone();
        async move { Json(jwks) }
    };
    let app = Router::new()
        .route("/v1/{kind}/snapshot", get(snapshot))
        .route("/v1/{kind}/changes", get(async || Json(json!({"items": [], "next_seq": 1}))))
        .route("/v1/nodes", get(async || Json(json!({"items": []}))).post(register))
        .route("/v1/nodes/{id}/heartbeat", post(heartbeat))
        .route("/v1/tenants/{tenant}/.well-known/jwks.json", get(keys));
    let listener = tokio::net::TcpListener::bind(felix_harness::private_address()).await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
    url
}

async fn snapshot(Path(kind): Path<String>) -> Json<Value> {
    let tenant = Tenant { tenant_id: TENANT.to_owned(), display_name: String::new() };
    let stream = json!({"tenant_id": TENANT, "namespace": NAMESPACE, "stream": "s", "kind": "Stream", "shards": 1,
        "replication_factor": 1, "retention": {}, "consistency": "Leader", "delivery": "AtLeastOnce", "durable": false,
        "incarnation": 1});
    let assignment = json!({"tenant_id": TENANT, "namespace": NAMESPACE, "kind": "stream", "stream": "s", "shard": 0,
        "leader": NODE, "replicas": [], "generation": 1, "state": "active", "incarnation": 1});
    Json(match kind.as_str() {
        "auth" => json!(felix_control::AuthSnapshot::default()),
        "tenants" => json!({"items": [tenant], "next_seq": 1}),
        "streams" => json!({"items": [stream], "next_seq": 1}),
        "shard-assignments" => json!({"items": [assignment], "next_seq": 1}),
        _ => json!({"items": [], "next_seq": 1}),
    })
}

async fn register(Json(body): Json<RegisterNode>) -> impl IntoResponse {
    let status = json!({"lifecycle": "live", "last_heartbeat_at_millis": 0, "registered_at_millis": 0, "incarnation": 1});
    let reply = json!({"node": {"node_id": body.node_id, "spec": body.spec, "status": status},
        "heartbeat_interval_ms": 500, "expiry_timeout_ms": 15_000, "fleet_features": BASELINE_FEATURES});
    ([(CLUSTER_HEADER, "issuer")], Json(reply))
}

async fn heartbeat(Path(id): Path<String>) -> Json<Value> {
    Json(
        json!({"node_id": id, "lifecycle": "live", "heartbeat_interval_ms": 500, "expiry_timeout_ms": 15_000}),
    )
}
