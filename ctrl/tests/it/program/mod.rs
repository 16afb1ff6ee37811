//! Runs the real `felix-ctrl` as a process, and always stops it.

use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::Duration;

pub use felix_harness::wait_for;
use felix_harness::{BOOTSTRAP_TOKEN, Server, Signal, call, try_call};
use serde_json::{Value, json};

pub const BINARY: &str = env!("CARGO_BIN_EXE_felix-ctrl");

/// Status and body of a reply.
pub type Reply = (u16, Value);

pub struct Program {
    pub server: Server,
}

impl Program {
    /// Starts it on `folder`/data and waits for the ready file.
    pub fn start(folder: &Path) -> Program {
        Program::start_with(folder, &[])
    }

    pub fn start_with(folder: &Path, environment: &[(&str, &str)]) -> Program {
        let ready_file = folder.join("ready.json");
        let mut command = Command::new(BINARY);
        command
            .args(["--dev", "--bind", "127.0.0.1:0", "--metrics-bind", "127.0.0.1:0"])
            .args(["--bootstrap-enabled", "--bootstrap-dev-tokens", "--bootstrap-bind", "127.0.0.1:0"])
            .arg("--data-dir")
            .arg(folder.join("data"))
            .arg("--ready-file")
            .arg(&ready_file)
            .env("FELIX_BOOTSTRAP_TOKEN", BOOTSTRAP_TOKEN)
            .envs(environment.iter().copied());
        Program { server: Server::start(&mut command, &ready_file, &folder.join("log")) }
    }

    pub fn address(&self, base: &str) -> &str {
        self.server.field(base).strip_prefix("http://").unwrap()
    }

    fn url(&self, base: &str, path: &str) -> String {
        format!("{}{path}", self.server.field(base))
    }

    pub fn get(&self, base: &str, path: &str, token: &str) -> Result<Reply, ureq::Error> {
        try_call("GET", &self.url(base, path), Some(token), None)
    }

    pub fn raw(&self, base: &str, path: &str) -> String {
        let (_, body) = call("GET", &self.url(base, path), None, None);
        body.as_str().map_or_else(|| body.to_string(), str::to_owned)
    }

    pub fn post(&self, path: &str, token: &str, body: Value) -> Result<Reply, ureq::Error> {
        try_call("POST", &self.url("controlplane_url", path), Some(token), Some(&body))
    }

    pub fn delete(&self, path: &str, token: &str) -> Result<Reply, ureq::Error> {
        try_call("DELETE", &self.url("controlplane_url", path), Some(token), None)
    }

    /// A bootstrapped tenant and a long token for everything.
    pub fn bootstrap_and_token(&self, tenant: &str) -> String {
        let base = self.url("bootstrap_url", &format!("/internal/bootstrap/tenants/{tenant}"));
        let post = |path: &str, body: Value| call("POST", &format!("{base}/{path}"), None, Some(&body));
        assert_eq!(post("initialize", json!({})).0, 200);
        let permissions = [
            format!("tenant.manage:tenant:{tenant}"),
            "tenant.manage:cluster:*".into(),
            "node.view:cluster:*".into(),
            "node.manage:cluster:*".into(),
        ];
        let body = json!({"principal": "p", "permissions": permissions, "audience": "felix-controlplane",
            "ttl_seconds": 3600});
        post("dev-token", body).1["felix_token"].as_str().unwrap().to_owned()
    }

    /// Sends SIGTERM and waits up to `within`.
    pub fn terminate(&mut self, within: Duration) -> ExitStatus {
        self.server.signal(Signal::TERM);
        self.server.wait_for(within).unwrap_or_else(|| panic!("it did not end in {within:?}"))
    }
}
