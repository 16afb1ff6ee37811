//! The tokens of a development cluster: for CLI commands, for brokers' clients, and for the brokers themselves.
//! Scope: per `felix dev`.
//! Owns: each token's permissions, and when the files are rewritten.
//! Invariants: a file holds a valid token as long as the control plane is reachable; renewal starts at two thirds of
//! the lifetime and is retried until it succeeds.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use felix_control::{Audience, DevTokenRequest};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::Outcome;

use super::TENANT;
use super::folder::{Folder, write_private};
use super::node::Node;
use crate::commands::token::mint;

/// After a failed renewal.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The longest wait between checks of the wall clock, which may jump, as after a suspend.
const LOOK_PAUSE: Duration = Duration::from_secs(5);

/// The files, and when they are due.
#[derive(Clone, Debug)]
pub struct Tokens {
    pub broker_file: PathBuf,
    pub controlplane_file: PathBuf,
    /// One per broker.
    pub node_files: Vec<PathBuf>,
    ttl: Duration,
    due: SystemTime,
}

impl Tokens {
    /// Nothing is written yet.
    pub fn new(folder: &Folder, ttl: Duration, nodes: u16) -> Tokens {
        Tokens {
            broker_file: folder.token_file("broker.token"),
            controlplane_file: folder.token_file("controlplane.token"),
            node_files: Node::all(nodes)
                .map(|node| folder.token_file(&(node.name("node") + ".token")))
                .collect(),
            ttl,
            due: SystemTime::now(),
        }
    }

    /// How long to wait before calling [`Tokens::is_due`] again.
    pub fn pause(&self) -> Duration {
        self.due.duration_since(SystemTime::now()).unwrap_or_default().min(LOOK_PAUSE)
    }

    pub fn is_due(&self) -> bool {
        self.due <= SystemTime::now()
    }

    /// Mints and writes all tokens. After a failure they are due again soon. Blocking.
    ///
    /// # Errors The control plane's error, or a failure to write a file.
    pub fn renew(&mut self, bootstrap: &Api) -> Outcome {
        let requested_at = SystemTime::now();
        let written = self.write_all(bootstrap);
        self.due = match written {
            Ok(()) => requested_at + self.ttl / 3 * 2,
            Err(_) => requested_at + RETRY_PAUSE,
        };
        written
    }

    fn write_all(&self, bootstrap: &Api) -> Outcome {
        let permission = |action: &str, rest: &str| format!("{action}:{TENANT}/{rest}");
        let broker = vec![
            permission("stream.publish:stream", "*/*"),
            permission("stream.subscribe:stream", "*/*"),
            permission("stream.manage:stream", "*/*"),
            permission("cache.read:cache", "*/*"),
            permission("cache.write:cache", "*/*"),
            permission("cache.manage:cache", "*/*"),
        ];
        let controlplane = vec![
            format!("tenant.manage:tenant:{TENANT}"),
            format!("rbac.view:tenant:{TENANT}"),
            format!("rbac.policy.manage:tenant:{TENANT}"),
            format!("rbac.assignment.manage:tenant:{TENANT}"),
            "tenant.manage:cluster:*".to_owned(),
            "node.view:cluster:*".to_owned(),
            "node.manage:cluster:*".to_owned(),
        ];
        let write = |file: &PathBuf, principal: &str, permissions, audience| {
            let request = DevTokenRequest {
                principal: principal.to_owned(),
                permissions,
                ttl_seconds: Some(self.ttl.as_secs()),
                audience,
            };
            let response = mint(bootstrap, TENANT, &request)?;
            write_private(file, &response.felix_token)
        };
        write(&self.broker_file, "developer", broker, Audience::Broker)?;
        write(&self.controlplane_file, "developer", controlplane, Audience::ControlPlane)?;
        for (file, id) in self.node_files.iter().zip((0..).map(|index| Node(index).id())) {
            let permissions = vec![format!("node.manage:node:{id}"), "node.view:cluster:*".to_owned()];
            write(file, &id, permissions, Audience::ControlPlane)?;
        }
        Ok(())
    }
}
