//! `felix-ctrl` as a process, and the few calls the tests make to it. Scope: one per cluster.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use felix_bench::binary;
use felix_control::StreamCreate;
pub use felix_harness::call;
use felix_harness::{BOOTSTRAP_TOKEN, Server, Signal, UNTIL_SERVED};
use serde_json::{Value, json};

use super::port::Port;

/// The tenant that owns the operator's token.
pub const OPERATOR: &str = "operator";

/// A running `felix-ctrl`.
pub struct ControlPlane {
    process: Server,
    pub port: Arc<Port>,
    pub url: String,
    bootstrap: String,
    pub operator_token: String,
}

impl ControlPlane {
    /// Starts a control plane with an in-memory store, and creates the operator's tenant.
    pub fn start(folder: &Path) -> ControlPlane {
        ControlPlane::start_at(folder, Arc::new(Port::tcp(0).unwrap()))
    }

    /// The same, with the API at `port`.
    pub fn start_at(folder: &Path, port: Arc<Port>) -> ControlPlane {
        let ready = folder.join("plane.json");
        let mut command = Command::new(binary("felix-ctrl").unwrap());
        command.env_clear().env("FELIX_BOOTSTRAP_TOKEN", BOOTSTRAP_TOKEN);
        command.args([
            "--dev",
            "--storage-backend",
            "memory",
            "--bootstrap-enabled",
            "--bootstrap-dev-tokens",
        ]);
        command.args(["--bind", &port.address().to_string()]);
        for bind in ["--metrics-bind", "--bootstrap-bind"] {
            command.args([bind, "127.0.0.1:0"]);
        }
        command.arg("--ready-file").arg(&ready);
        let process = Server::start(&mut command, &ready, &folder.join("plane.log"));
        let text = |name: &str| process.field(name).to_owned();
        let mut control_plane = ControlPlane {
            port,
            url: text("controlplane_url"),
            bootstrap: text("bootstrap_url"),
            operator_token: String::new(),
            process,
        };
        control_plane.initialize(OPERATOR);
        control_plane.operator_token = control_plane.token(
            OPERATOR,
            "root",
            &[
                "tenant.manage:tenant:operator",
                "tenant.manage:cluster:*",
                "node.view:cluster:*",
                "node.manage:cluster:*",
            ],
            3_600,
            "felix-controlplane",
        );
        control_plane
    }

    fn initialize(&self, tenant: &str) {
        let path = format!("{}/internal/bootstrap/tenants/{tenant}/initialize", self.bootstrap);
        let (status, body) = call("POST", &path, None, Some(&json!({})));
        assert_eq!(status, 200, "{body}");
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
        let path = format!("{}/internal/bootstrap/tenants/{tenant}/dev-token", self.bootstrap);
        let body = json!({"principal": subject, "permissions": permissions, "ttl_seconds": ttl_s, "audience": audience});
        let (status, body) = call("POST", &path, None, Some(&body));
        assert_eq!(status, 200, "{body}");
        body["felix_token"].as_str().unwrap().to_owned()
    }

    /// A tenant with a namespace, and a token that may do everything with its streams.
    pub fn tenant(&self, tenant: &str, namespace: &str) -> String {
        self.initialize(tenant);
        let manage = format!("tenant.manage:tenant:{tenant}");
        let admin = self.token(tenant, "admin", &[&manage], 3_600, "felix-controlplane");
        let path = format!("{}/v1/tenants/{tenant}/namespaces", self.url);
        let (status, body) = call("POST", &path, Some(&admin), Some(&json!({"namespace": namespace})));
        assert!(status < 300, "{status} {body}");
        let all = format!("stream:{tenant}/*/*");
        let rights = [format!("stream.publish:{all}"), format!("stream.subscribe:{all}")];
        self.token(tenant, "app", &[&rights[0], &rights[1]], 3_600, "felix-broker")
    }

    /// Creates an in-memory stream. Returns the status and body.
    pub fn try_stream(&self, tenant: &str, namespace: &str, stream: &str, shards: u32) -> (u16, Value) {
        self.try_stream_of(tenant, namespace, &stream_row(stream, shards))
    }

    /// Creates a stream. Returns the status and body.
    pub fn try_stream_of(&self, tenant: &str, namespace: &str, row: &StreamCreate) -> (u16, Value) {
        let path = format!("{}/v1/tenants/{tenant}/namespaces/{namespace}/streams", self.url);
        let admin = self.admin(tenant);
        call("POST", &path, Some(&admin), Some(&serde_json::to_value(row).unwrap()))
    }

    /// Waits until every core of every live broker routes a stream.
    pub fn until_served(&self, tenant: &str, namespace: &str, stream: &str) {
        let path =
            format!("{}/v1/tenants/{tenant}/namespaces/{namespace}/streams/{stream}{UNTIL_SERVED}", self.url);
        let (status, body) = call("GET", &path, Some(&self.admin(tenant)), None);
        assert_eq!(body["served"], true, "{status} {body}");
    }

    /// Deletes a stream. Returns the status and body.
    pub fn delete_stream(&self, tenant: &str, namespace: &str, stream: &str) -> (u16, Value) {
        let path = format!("{}/v1/tenants/{tenant}/namespaces/{namespace}/streams/{stream}", self.url);
        call("DELETE", &path, Some(&self.admin(tenant)), None)
    }

    /// Changes a stream. Returns the status and body.
    pub fn patch_stream(&self, tenant: &str, namespace: &str, stream: &str, patch: &Value) -> (u16, Value) {
        let path = format!("{}/v1/tenants/{tenant}/namespaces/{namespace}/streams/{stream}", self.url);
        call("PATCH", &path, Some(&self.admin(tenant)), Some(patch))
    }

    fn admin(&self, tenant: &str) -> String {
        let manage = format!("tenant.manage:tenant:{tenant}");
        self.token(tenant, "admin", &[&manage], 3_600, "felix-controlplane")
    }

    /// Shuts it down gracefully and returns its exit status.
    pub fn end(mut self) -> Option<i32> {
        self.process.signal(Signal::TERM);
        self.process.wait().code()
    }

    /// A credential for a broker.
    pub fn node_token(&self, node: &str) -> String {
        let manage = format!("node.manage:node:{node}");
        self.token(OPERATOR, node, &[&manage, "node.view:cluster:*"], 3_600, "felix-controlplane")
    }
}

/// The request body that creates an in-memory stream.
pub fn stream_row(stream: &str, shards: u32) -> StreamCreate {
    StreamCreate { shards, replication_factor: Some(1), durable: Some(false), ..StreamCreate::new(stream) }
}
