//! Handles names on the command line that may not exist. Scope: per command.
//! Owns: the error for a missing resource, with its name and the command that lists existing ones.
//! Invariants: a name that brokers do not know is retried in case it was just created, but fails at once if the control
//! plane does not know it either.
//! Not here: making requests (`api`, `connect`).

use std::time::Duration;

use felix_sdk_client::{Client, StreamName};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::positions::with_client;
use felix_sdk_tools::settings::{DEFAULT_NAMESPACE, Settings};
use felix_wire::client::ShardKind;

/// A request that takes longer than this may be waiting for a name.
const LOOK_AFTER: Duration = Duration::from_millis(50);

/// The error for a missing tenant, namespace or node. `noun` is the command's name for it.
pub fn absent(noun: &str, name: &str) -> Failure {
    let message = format!("there is no {noun} `{name}`; list them with `felix {noun} ls`");
    Failure::new(Kind::NotFound, message)
}

/// The error for a stream or cache that is missing from the namespace.
pub fn absent_in(namespace: &str, noun: &str, name: &str) -> Failure {
    let flag = if namespace == DEFAULT_NAMESPACE { String::new() } else { format!(" -n {namespace}") };
    let message = format!(
        "there is no {noun} `{name}` in the namespace `{namespace}`; list them with `felix {noun} ls{flag}`"
    );
    Failure::new(Kind::NotFound, message)
}

/// A stream or cache that a request to the brokers names.
#[derive(Clone, Copy, Debug)]
pub struct Named<'a> {
    kind: ShardKind,
    name: &'a str,
    settings: &'a Settings,
}

impl<'a> Named<'a> {
    pub fn stream(name: &'a str, settings: &'a Settings) -> Named<'a> {
        Named { kind: ShardKind::Stream, name, settings }
    }

    pub fn cache(name: &'a str, settings: &'a Settings) -> Named<'a> {
        Named { kind: ShardKind::Cache, name, settings }
    }

    /// Connects, opens a handle of the stream or cache, runs `request` on it, and closes the client.
    ///
    /// # Errors As [`Named::run_request`].
    pub fn run<H, E: Into<Failure>, T>(
        self,
        open: impl FnOnce(&Client) -> Result<H, E>,
        request: impl AsyncFnOnce(&H) -> Outcome<T>,
    ) -> Outcome<T> {
        with_client(self.settings, async |client| {
            let handle = open(client).map_err(Into::into)?;
            self.run_request(client, request(&handle)).await
        })
    }

    /// Runs a request, or its first part, that needs the name to exist.
    ///
    /// # Errors `NotFound` with the name if it does not exist, or the request's error.
    pub async fn run_request<T>(
        self,
        client: &Client,
        request: impl Future<Output = Outcome<T>>,
    ) -> Outcome<T> {
        let outcome = tokio::select! {
            outcome = request => outcome,
            () = self.is_nowhere(client) => return Err(self.absent()),
        };
        self.explain(client, outcome).await
    }

    /// Names the stream or cache if its absence caused the failure.
    ///
    /// # Errors
    /// If `outcome` is an error.
    pub async fn explain<T>(self, client: &Client, outcome: Outcome<T>) -> Outcome<T> {
        match outcome {
            // It may also be a key, a record or a shard.
            Err(failure) if failure.kind == Kind::NotFound && self.is_unknown(client).await => {
                Err(self.absent())
            }
            outcome => outcome,
        }
    }

    /// Returns only when neither the broker nor the control plane knows it.
    async fn is_nowhere(self, client: &Client) {
        tokio::time::sleep(LOOK_AFTER).await;
        if !self.is_unknown(client).await || !self.is_in_no_catalog().await {
            std::future::pending::<()>().await;
        }
    }

    async fn is_unknown(self, client: &Client) -> bool {
        matches!(client.knows(self.name.into(), self.kind).await, Ok(false))
    }

    /// False if the control plane is unreachable or gives no definite response.
    async fn is_in_no_catalog(self) -> bool {
        let (Ok(api), Ok(tenant)) = (Api::of(self.settings), self.settings.tenant()) else { return false };
        let (namespace, name) = self.parts();
        let path = [tenant.to_owned(), namespace, format!("{}s", self.noun()), name];
        let lookup = tokio::task::spawn_blocking(move || {
            let [tenant, namespace, kind, name] = path.each_ref().map(String::as_str);
            api.get::<serde_json::Value>(&["v1", "tenants", tenant, "namespaces", namespace, kind, name])
        });
        matches!(lookup.await, Ok(Err(failure)) if failure.kind == Kind::NotFound)
    }

    fn parts(self) -> (String, String) {
        let name = StreamName::from(self.name);
        let namespace = match name.namespace() {
            "" => self.settings.namespace(),
            named => named,
        };
        (namespace.to_owned(), name.stream().to_owned())
    }

    fn noun(self) -> &'static str {
        match self.kind {
            ShardKind::Stream => "stream",
            ShardKind::Cache => "cache",
        }
    }

    fn absent(self) -> Failure {
        let (namespace, name) = self.parts();
        absent_in(&namespace, self.noun(), &name)
    }
}
