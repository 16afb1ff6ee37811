//! Tests the whole agent over HTTP against a small in-process control plane.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::map_response;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Json, Router};
use felix_control::{
    AssignmentChange, AssignmentOp, AuthSnapshot, CLUSTER_HEADER, Jwk, NodeView, RegisterNode,
};
use felix_datapath::admin::logs::LogRegistry;
use felix_datapath::admin_messages::{Keys, Owner, Routes, ToCore};
use felix_runtime::Clock;
use felix_runtime::mailbox::{CoreReceiver, channel_to_core};
use felix_runtime::waker::CoreWaker;
use felix_wire::id::NodeId;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::*;
use crate::node::agent::gate::required_features;
use crate::node::agent::{Agent, AgentSettings, ControlPlane, Credential};
use crate::node::links::Links;
use crate::node::status::{NodeStatus, Readiness};

const DEADLINE: Duration = Duration::from_secs(20);

#[derive(Default)]
struct MockControlPlane {
    streams: Vec<Stream>,
    assignments: Vec<Assignment>,
    changes: Vec<AssignmentChange>,
    registrations: u64,
    heartbeats: u64,
    key_fetches: u64,
    auth_fetches: u64,
    /// The auth feed answers 404, as a misconfigured proxy might.
    lacks_auth_feed: bool,
    /// Every route answers 503.
    down: bool,
    /// The token that is accepted.
    token: String,
    /// The enabled fleet features.
    features: Vec<&'static str>,
    nodes: Vec<NodeView>,
}

type Shared = Arc<Mutex<MockControlPlane>>;
type Reply = Result<Json<Value>, StatusCode>;

impl MockControlPlane {
    fn check(&self, headers: &HeaderMap) -> Result<(), StatusCode> {
        let bearer = headers.get("authorization").and_then(|h| h.to_str().ok()).unwrap_or_default();
        match (self.down, bearer == format!("Bearer {}", self.token)) {
            (true, _) => Err(StatusCode::SERVICE_UNAVAILABLE),
            (_, false) => Err(StatusCode::UNAUTHORIZED),
            _ => Ok(()),
        }
    }

    fn assign(&mut self, assignment: Assignment) {
        self.changes.push(written(1 + self.changes.len() as u64, AssignmentOp::Assigned, assignment.clone()));
        self.assignments.push(assignment);
    }
}

async fn snapshot_of(State(plane): State<Shared>, Path(kind): Path<String>, headers: HeaderMap) -> Reply {
    let mut plane = plane.lock().unwrap();
    plane.check(&headers)?;
    plane.auth_fetches += u64::from(kind == "auth");
    Ok(Json(match kind.as_str() {
        "auth" if plane.lacks_auth_feed => return Err(StatusCode::NOT_FOUND),
        "auth" => json!(AuthSnapshot::default()),
        "tenants" => json!({"items": [tenant("t")], "next_seq": 1}),
        "streams" => json!({"items": plane.streams, "next_seq": 1}),
        "shard-assignments" => json!({"items": plane.assignments, "next_seq": 1 + plane.changes.len()}),
        _ => json!({"items": [], "next_seq": 1}),
    }))
}

async fn changes_of(
    State(plane): State<Shared>,
    Path(kind): Path<String>,
    Query(query): Query<BTreeMap<String, u64>>,
    headers: HeaderMap,
) -> Reply {
    let plane = plane.lock().unwrap();
    plane.check(&headers)?;
    if kind != "shard-assignments" {
        return Ok(Json(json!({"items": [], "next_seq": 1})));
    }
    let items: Vec<_> = plane.changes.iter().filter(|c| c.seq >= query["since"]).collect();
    Ok(Json(json!({"items": items, "next_seq": 1 + plane.changes.len()})))
}

async fn nodes(State(plane): State<Shared>, headers: HeaderMap) -> Reply {
    let plane = plane.lock().unwrap();
    plane.check(&headers)?;
    Ok(Json(json!({"items": plane.nodes, "fleet_features": plane.features})))
}

async fn register(State(plane): State<Shared>, headers: HeaderMap, Json(body): Json<RegisterNode>) -> Reply {
    let mut plane = plane.lock().unwrap();
    plane.check(&headers)?;
    plane.registrations += 1;
    let status = json!({"lifecycle": "live", "last_heartbeat_at_millis": 0, "registered_at_millis": 0,
        "incarnation": plane.registrations});
    Ok(Json(json!({"node": {"node_id": body.node_id, "spec": body.spec, "status": status},
        "heartbeat_interval_ms": 50, "expiry_timeout_ms": 15_000})))
}

async fn heartbeat(
    State(plane): State<Shared>,
    Path(id): Path<String>,
    headers: HeaderMap,
    Json(body): Json<Value>,
) -> Reply {
    let mut plane = plane.lock().unwrap();
    plane.check(&headers)?;
    if body["incarnation"] != plane.registrations {
        return Err(StatusCode::CONFLICT);
    }
    plane.heartbeats += 1;
    Ok(Json(
        json!({"node_id": id, "lifecycle": "live", "heartbeat_interval_ms": 50, "expiry_timeout_ms": 15_000}),
    ))
}

async fn jwks(State(plane): State<Shared>, Path(_tenant): Path<String>) -> Reply {
    let mut plane = plane.lock().unwrap();
    if plane.down {
        return Err(StatusCode::SERVICE_UNAVAILABLE);
    }
    plane.key_fetches += 1;
    let x = "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo".to_owned();
    Ok(Json(json!({"keys": [Jwk::ed25519("k1".to_owned(), x)]})))
}

/// One core's view, an agent, and the control plane it talks to.
struct TestAgent {
    plane: Shared,
    agent: Agent,
    links: Links,
    logs: LogRegistry,
    core: CoreReceiver<ToCore>,
    status: Arc<NodeStatus>,
    routes: Option<Arc<Routes>>,
    keys: Option<Arc<Keys>>,
    server: tokio::task::JoinHandle<()>,
}

impl Drop for TestAgent {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl TestAgent {
    async fn start(credential: Credential, plane: MockControlPlane) -> TestAgent {
        let plane: Shared = Arc::new(Mutex::new(plane));
        let app = Router::new()
            .route("/v1/{kind}/snapshot", get(snapshot_of))
            .route("/v1/{kind}/changes", get(changes_of))
            .route("/v1/nodes", get(nodes).post(register))
            .route("/v1/nodes/{id}/heartbeat", post(heartbeat))
            .route("/v1/tenants/{tenant}/.well-known/jwks.json", get(jwks))
            .layer(map_response(|response: Response| async { ([(CLUSTER_HEADER, "c1")], response) }))
            .with_state(Arc::clone(&plane));
        let listener = TcpListener::bind(felix_harness::private_address()).await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let server = tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
        let status = Arc::new(NodeStatus::new(1));
        let settings = AgentSettings {
            default_store: false,
            default_retention: Default::default(),
            node: NodeId::new("me").unwrap(),
            cores: 1,
            process: 7,
            peer_listener: false,
            shards_per_core: 0,
            stream_metrics_max: 0,
            record_publishers: false,
            sync_interval: Duration::from_millis(20),
            registration: serde_json::from_value(json!({"node_id": "me", "advertise_addr": "127.0.0.1:1"}))
                .unwrap(),
        };
        let api = ControlPlane::new(&url, None, credential).unwrap();
        let agent = Agent::new(settings, api, Clock::start(), Arc::clone(&status));
        let (channel, core) = channel_to_core(16, &CoreWaker::new());
        let logs = LogRegistry::for_volumes(Vec::new());
        TestAgent {
            plane,
            agent,
            links: Links::new(vec![channel]),
            logs,
            core,
            status,
            routes: None,
            keys: None,
            server,
        }
    }

    /// Runs the agent as the admin loop does until `wanted` holds.
    async fn until(&mut self, what: &str, wanted: impl Fn(&TestAgent) -> bool) {
        let run = async {
            loop {
                self.agent.start_calls(&self.logs);
                self.agent.notify_cores(&mut self.links, &mut self.logs);
                self.links.flush();
                while let Some(message) = self.core.try_recv() {
                    match message {
                        ToCore::Routes(routes) => self.routes = Some(routes),
                        ToCore::Keys(keys) => self.keys = Some(keys),
                        _ => {}
                    }
                }
                if wanted(self) {
                    return;
                }
                tokio::select! {
                    done = self.agent.done() => self.agent.take(done).unwrap(),
                    () = tokio::time::sleep(Duration::from_millis(10)) => {}
                }
            }
        };
        tokio::time::timeout(DEADLINE, run).await.unwrap_or_else(|_| panic!("never: {what}"));
    }

    fn serves(&self, stream: &str) -> bool {
        let route = self.routes.as_ref().and_then(|r| r.stream(("t", "n", stream), &mut String::new()));
        route.is_some_and(|route| matches!(route.owners[0], Owner::Here { .. }))
    }
}

fn plane(token: &str) -> MockControlPlane {
    let mut plane = MockControlPlane {
        token: token.to_owned(),
        streams: vec![stream("s", 1, 1)],
        features: required_features().collect(),
        ..MockControlPlane::default()
    };
    plane.assign(assignment("s", 0, "me", 1, 1));
    plane
}

fn fixed(token: &str) -> Credential {
    Credential::Fixed(token.to_owned())
}

#[tokio::test]
async fn a_node_registers_beats_and_serves_what_is_assigned_to_it() {
    let mut node = TestAgent::start(fixed("a"), plane("a")).await;
    node.until("serving and beating", |w| w.serves("s") && w.plane.lock().unwrap().heartbeats >= 2).await;
    assert!(node.status.member_live.load(Relaxed));
    let later = assignment("s", 0, "other", 2, 1);
    node.plane.lock().unwrap().assign(later);
    node.until("handed over", |w| !w.serves("s")).await;
}

#[tokio::test]
async fn an_outage_leaves_everything_served_and_heartbeats_come_back_by_a_new_registration() {
    let mut node = TestAgent::start(fixed("a"), plane("a")).await;
    node.until("serving", |w| w.serves("s") && w.status.heartbeats.load(Relaxed) > 0).await;
    let version = node.routes.as_ref().unwrap().version;
    node.plane.lock().unwrap().down = true;
    node.until("failures", |w| w.status.fetch_failures[3].load(Relaxed) >= 3).await;
    assert!(node.serves("s"));
    assert_eq!(node.routes.as_ref().unwrap().version, version);
    {
        let mut plane = node.plane.lock().unwrap();
        plane.down = false;
        plane.registrations += 1;
        plane.heartbeats = 0;
    }
    node.until("beating again", |w| w.plane.lock().unwrap().heartbeats > 0).await;
    assert!(node.plane.lock().unwrap().registrations >= 3);
    assert!(node.serves("s"));
}

#[tokio::test]
async fn an_unknown_key_is_fetched_once_and_unknown_tenants_cause_no_fetch() {
    let mut node = TestAgent::start(fixed("a"), plane("a")).await;
    node.until("synced", |w| w.serves("s")).await;
    let tenant: Arc<str> = "t".into();
    for _ in 0..100 {
        node.agent.request_keys(&tenant, &"k1".into());
    }
    node.until("keys", |w| {
        w.keys.as_ref().is_some_and(|k| k.tenants.get("t").is_some_and(|t| t.keys.len() == 1))
    })
    .await;
    assert_eq!(node.plane.lock().unwrap().key_fetches, 1);
    let version = node.keys.as_ref().unwrap().version;
    node.agent.request_keys(&"stranger".into(), &"k1".into());
    node.until("an answer", |w| w.keys.as_ref().is_some_and(|k| k.version > version)).await;
    assert_eq!(node.plane.lock().unwrap().key_fetches, 1);
}

#[tokio::test]
async fn a_request_from_before_the_first_reading_is_answered_after_it() {
    let mut node = TestAgent::start(fixed("a"), plane("a")).await;
    node.agent.request_keys(&"t".into(), &"k1".into());
    node.until("keys", |w| {
        w.keys.as_ref().is_some_and(|k| k.tenants.get("t").is_some_and(|t| t.keys.len() == 1))
    })
    .await;
    assert!(node.serves("s"));
}

#[tokio::test]
async fn a_renewed_token_file_is_taken_without_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("token");
    std::fs::write(&path, "old").unwrap();
    let mut node = TestAgent::start(Credential::File(path.clone()), plane("new")).await;
    node.until("refusals", |w| w.status.heartbeat_failures[2].load(Relaxed) > 0).await;
    assert!(!node.serves("s"));
    std::fs::write(&path, "new").unwrap();
    node.until("serving", |w| w.serves("s")).await;
}

#[tokio::test]
async fn no_token_is_accepted_while_the_auth_feed_is_not_found() {
    let mut node =
        TestAgent::start(fixed("a"), MockControlPlane { lacks_auth_feed: true, ..plane("a") }).await;
    node.agent.request_keys(&"t".into(), &"k1".into());
    let has_key = |node: &TestAgent| {
        node.keys.iter().filter_map(|keys| keys.tenants.get("t")).any(|tenant| !tenant.keys.is_empty())
    };
    node.until("retries", |node| node.plane.lock().unwrap().auth_fetches >= 3).await;
    assert!(!has_key(&node) && node.routes.is_none(), "the revocations are unknown");

    node.plane.lock().unwrap().lacks_auth_feed = false;
    node.until("keys and routes", |node| has_key(node) && node.serves("s")).await;
}

fn peer(id: &str, lifecycle: &str, features: &[&str]) -> NodeView {
    let status = json!({"lifecycle": lifecycle, "last_heartbeat_at_millis": 0, "registered_at_millis": 0,
        "incarnation": 1, "features": features});
    let node = json!({"node_id": id, "spec": {"advertise_addr": "127.0.0.1:2"}, "status": status});
    let placement = json!({"eligible": true, "routable": true, "heartbeat_age_ms": 0});
    serde_json::from_value(json!({"node": node, "placement": placement})).unwrap()
}

#[tokio::test]
async fn a_node_gets_no_routes_and_says_why_until_the_required_features_are_enabled() {
    let required: Vec<_> = required_features().collect();
    let all_but_one = &required[1..];
    let nodes = vec![
        peer("a", "live", all_but_one),
        peer("b", "draining", &[]),
        peer("c", "down", &[]),
        peer("d", "live", &required),
    ];
    let plane = MockControlPlane { features: all_but_one.into(), nodes, ..plane("a") };
    let mut node = TestAgent::start(fixed("a"), plane).await;
    let says = |node: &TestAgent, remedy| {
        node.agent.auth.is_loaded()
            && matches!(node.status.readiness(), Readiness::Starting(why) if why.ends_with(remedy))
    };
    node.until("the brokers are named", |node| says(node, "stop or upgrade a, b")).await;
    node.plane.lock().unwrap().nodes.drain(..2);
    node.until("the control plane is named", |node| says(node, "upgrade the control plane first")).await;
    assert!(node.routes.is_none() && !node.agent.is_gate_open());

    node.plane.lock().unwrap().features = required_features().collect();
    node.until("serving", |node| node.serves("s")).await;
    assert!(!says(&node, "upgrade the control plane first"));
}
