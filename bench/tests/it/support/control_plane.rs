//! `felix-ctrl` as a process, and the few calls the tests make to it. Scope: one per cluster.

use std::process::Command;
use std::sync::Arc;

use felix_bench::binary;
use felix_control::StreamCreate;

use felix_harness::{BOOTSTRAP_TOKEN, Server, UNTIL_SERVED, call};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::broker::NODE;
use super::cluster::NAMESPACE;
use super::port::Port;

/// The tenant that owns the operator's token.
pub const OPERATOR: &str = "operator";

/// A running `felix-ctrl`.
pub struct ControlPlane {
    pub process: Server,
    pub port: Arc<Port>,
    pub url: String,
    pub operator_token: String,
    _directory: TempDir,
}

impl ControlPlane {
    /// Starts a control plane with an in-memory store, and creates the operator's tenant.
    pub fn start() -> ControlPlane {
        ControlPlane::start_at(Arc::new(Port::tcp(0).unwrap()))
    }

    /// The same, with the API at `port`.
    pub fn start_at(port: Arc<Port>) -> ControlPlane {
        let directory = tempfile::tempdir().unwrap();
        let ready = directory.path().join("ready.json");
        let mut command = Command::new(binary("felix-ctrl").unwrap());
        command.env_clear().env("FELIX_BOOTSTRAP_TOKEN", BOOTSTRAP_TOKEN);
        command.args(["--dev", "--storage-backend=memory", "--bootstrap-enabled", "--bootstrap-dev-tokens"]);
        command.args(["--metrics-bind=127.0.0.1:0", "--bootstrap-bind=127.0.0.1:0"]);
        command.arg(format!("--bind={}", port.address())).arg("--ready-file").arg(&ready);
        let process = Server::start(&mut command, &ready, &directory.path().join("ctrl.log"));
        let url = process.field("controlplane_url").to_owned();
        let mut plane =
            ControlPlane { process, port, url, operator_token: String::new(), _directory: directory };
        plane.bootstrap(OPERATOR, "initialize", &json!({}));
        let permissions = [
            "tenant.manage:tenant:operator",
            "tenant.manage:cluster:*",
            "node.view:cluster:*",
            "node.manage:cluster:*",
        ];
        plane.operator_token = plane.token(OPERATOR, "root", &permissions, 3_600, "felix-controlplane");
        plane
    }

    fn bootstrap(&self, tenant: &str, action: &str, body: &Value) -> Value {
        let url =
            format!("{}/internal/bootstrap/tenants/{tenant}/{action}", self.process.field("bootstrap_url"));
        let (status, response) = call("POST", &url, None, Some(body));
        assert_eq!(status, 200, "{response}");
        response
    }

    /// A token of `tenant`, valid for `ttl_s` seconds.
    pub fn token(
        &self,
        tenant: &str,
        subject: &str,
        permissions: &[&str],
        ttl_s: u64,
        audience: &str,
    ) -> String {
        let body = json!({"principal": subject, "permissions": permissions, "ttl_seconds": ttl_s, "audience": audience});
        self.bootstrap(tenant, "dev-token", &body)["felix_token"].as_str().unwrap().to_owned()
    }

    /// A token that may publish to and subscribe to every stream of a tenant.
    pub fn app_token(&self, tenant: &str) -> String {
        let [publish, subscribe] =
            ["publish", "subscribe"].map(|action| format!("stream.{action}:stream:{tenant}/*/*"));
        self.token(tenant, "app", &[&publish, &subscribe], 3_600, "felix-broker")
    }

    /// A credential for the broker, which outlasts the long tests.
    pub fn node_token(&self) -> String {
        let manage = format!("node.manage:node:{NODE}");
        self.token(OPERATOR, NODE, &[&manage, "node.view:cluster:*"], 86_400, "felix-controlplane")
    }

    /// Creates a tenant with a namespace, and returns its `app_token`.
    pub fn tenant(&self, tenant: &str) -> String {
        self.bootstrap(tenant, "initialize", &json!({}));
        let (status, body) = self.namespaces("POST", tenant, "", Some(json!({"namespace": NAMESPACE})));
        assert!(status < 300, "{status} {body}");
        self.app_token(tenant)
    }

    /// Calls a path below a tenant's streams. Returns the status and body.
    pub fn streams(&self, method: &str, tenant: &str, path: &str, body: Option<Value>) -> (u16, Value) {
        self.namespaces(method, tenant, &format!("/{NAMESPACE}/streams{path}"), body)
    }

    /// Creates a stream. Returns the status.
    pub fn try_create(&self, tenant: &str, row: &StreamCreate) -> u16 {
        self.streams("POST", tenant, "", Some(json!(row))).0
    }

    /// Waits until every core of every live broker routes a stream.
    pub fn until_served(&self, tenant: &str, stream: &str) {
        let (status, body) = self.streams("GET", tenant, &format!("/{stream}{UNTIL_SERVED}"), None);
        assert_eq!(body["served"], true, "{status} {body}");
    }

    /// Makes a call below `/v1/` as the operator, which must succeed.
    pub fn operate(&self, method: &str, path: &str, body: Option<Value>) -> Value {
        let (status, response) =
            call(method, &format!("{}/v1/{path}", self.url), Some(&self.operator_token), body.as_ref());
        assert!(status < 300, "{method} {path}: {status} {response}");
        response
    }

    /// Revokes every token of a principal.
    pub fn revoke(&self, tenant: &str, principal: &str) {
        let path = format!("tenants/{tenant}/refresh-tokens/revoke");
        self.operate("POST", &path, Some(json!({"principal_id": principal})));
    }

    fn namespaces(&self, method: &str, tenant: &str, path: &str, body: Option<Value>) -> (u16, Value) {
        let manage = format!("tenant.manage:tenant:{tenant}");
        let admin = self.token(tenant, "admin", &[&manage], 3_600, "felix-controlplane");
        let url = format!("{}/v1/tenants/{tenant}/namespaces{path}", self.url);
        call(method, &url, Some(&admin), body.as_ref())
    }
}

/// The request body that creates an in-memory stream.
pub fn stream_row(stream: &str, shards: u32) -> StreamCreate {
    StreamCreate { shards, replication_factor: Some(1), durable: Some(false), ..StreamCreate::new(stream) }
}
