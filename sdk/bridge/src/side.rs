//! The connections to one of a bridge's clusters. Scope: per command, shared by its pairs.
//! Invariants: a side takes nothing from the environment or the selected context, so credentials never reach the other
//! cluster; it connects on first use, so a command can work while one cluster is gone.

use std::sync::Arc;
use std::time::Duration;

use felix_control::{Stream, StreamCreate, SystemInfo};
use felix_sdk_client::{Client, CongestionControl, Deadlines};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::claims::claims;
use felix_sdk_tools::connect::{connect, connect_with};
use felix_sdk_tools::failure::NO_CLUSTER;
use felix_sdk_tools::settings::{DEFAULT_NAMESPACE, Settings, variable};
use serde_json::Value;
use tokio::sync::Mutex;

use super::file::Name;
use super::{Failure, Kind, Outcome, TargetArgs, step, stopped};

pub const SOURCE: &str = "source";
pub const DESTINATION: &str = "destination";
/// A write may queue behind everything in flight, on a slow path. A dead path is noticed much sooner.
const WRITE_TIMEOUT: Duration = Duration::from_secs(300);

pub struct Side {
    role: &'static str,
    options: TargetArgs,
    pub namespace: String,
    pub congestion: CongestionControl,
    connected: Mutex<Option<Arc<Cluster>>>,
}

pub struct Cluster {
    pub role: &'static str,
    api: Api,
    pub client: Client,
    /// Carries the records, so that they delay no other request.
    pub bulk: Client,
    /// The tenant, and the subject of the token.
    pub principal: String,
}

impl Side {
    pub fn new(role: &'static str, options: TargetArgs) -> Result<Side, String> {
        if options.dev.is_none() && options.context.is_none() && options.controlplane_url.is_none() {
            return Err(format!("[{role}] names no cluster; set `context`, `dev` or `controlplane_url`"));
        }
        for (both, keys) in [
            (options.dev.is_some() && options.context.is_some(), "`context` and `dev`"),
            (options.token.is_some() && options.token_file.is_some(), "`token` and `token_file`"),
        ] {
            if both {
                return Err(format!("[{role}] has both {keys}; remove one"));
            }
        }
        // The context of a cluster that is gone may be gone too.
        let known = Settings::isolated(options.clone(), &variable)
            .ok()
            .map(|settings| settings.namespace().to_owned());
        let namespace = known.or(options.namespace.clone()).unwrap_or(DEFAULT_NAMESPACE.to_owned());
        Ok(Side {
            role,
            options,
            namespace,
            congestion: CongestionControl::default(),
            connected: Mutex::default(),
        })
    }

    /// Checks that the context or ready file can be read.
    pub fn check(&self) -> Outcome {
        Settings::isolated(self.options.clone(), &variable).map(drop).map_err(|failure| {
            Failure::usage(format!(
                "[{}]: {}",
                self.role,
                failure.message.trim_start_matches(NO_CLUSTER).trim_start_matches(": ")
            ))
        })
    }

    pub async fn open(&self) -> Outcome<Arc<Cluster>> {
        step(self.role, async {
            let mut connected = self.connected.lock().await;
            if let Some(cluster) = &*connected {
                return Ok(cluster.clone());
            }
            let (role, options, congestion) = (self.role, self.options.clone(), self.congestion);
            // Getting a token blocks.
            let cluster = blocking(move || {
                tokio::runtime::Handle::current().block_on(Cluster::connect(role, options, congestion))
            });
            Outcome::Ok(connected.insert(Arc::new(cluster.await.map_err(flags_as_keys)?)).clone())
        })
        .await
    }

    /// If this side was unreachable, the next use reads its settings again: the addresses may have changed.
    pub fn note(&self, failure: &Failure) {
        if failure.kind == Kind::Unreachable
            && failure.message.starts_with(self.role)
            && let Ok(mut connected) = self.connected.try_lock()
        {
            *connected = None;
        }
    }
}

/// A stream that can hold a copy of `model`. It is not compacted, because `verify` needs every record that was copied.
pub fn stream_like(name: &Name, model: &Stream) -> StreamCreate {
    StreamCreate {
        kind: model.kind,
        shards: model.growth.first().map_or(model.shards, |first| first.from),
        retention: model.active_retention(),
        compression: model.compression,
        dedup_window_seconds: model.dedup_window_seconds,
        routing: Some(super::link::routing(model)),
        ..StreamCreate::new(name.stream())
    }
}

impl Cluster {
    async fn connect(
        role: &'static str,
        options: TargetArgs,
        congestion: CongestionControl,
    ) -> Outcome<Cluster> {
        let settings = Settings::isolated(options, &variable)?;
        let api = Api::of(&settings)?;
        let subject = claims(&settings.token()?.read()?).map(|claims| claims.sub).unwrap_or_default();
        let mut bulk = Client::builder().congestion_control(congestion);
        if role == DESTINATION {
            bulk = bulk.deadlines(Deadlines { request: WRITE_TIMEOUT, ..Deadlines::default() });
        }
        let (client, bulk) = tokio::try_join!(connect(&settings), connect_with(bulk, &settings))?;
        Ok(Cluster { role, api, principal: format!("{}/{subject}", client.tenant()), client, bulk })
    }

    /// Sends a request to a route of the tenant.
    pub async fn call<T: Send + 'static>(
        &self,
        route: &[&str],
        request: impl FnOnce(&Api, &[&str]) -> Outcome<T> + Send + 'static,
    ) -> Outcome<T> {
        let path = Vec::from_iter(
            ["v1", "tenants", self.client.tenant()].iter().chain(route).map(|part| (*part).to_owned()),
        );
        let api = self.api.clone();
        step(self.role, blocking(move || request(&api, &Vec::from_iter(path.iter().map(String::as_str)))))
            .await
    }

    /// # Errors
    /// The cluster is too old for a bridge.
    pub async fn info(&self) -> Outcome<SystemInfo> {
        let info: SystemInfo = self.call(&[], |api, _| api.get(&["v1", "system", "info"])).await?;
        match info.origin_id {
            Some(_) => Ok(info),
            None => Err(stopped(format!("the {} cluster is too old for a bridge; upgrade it", self.role))),
        }
    }

    pub async fn find(&self, name: &Name) -> Outcome<Option<Stream>> {
        let route = ["namespaces", name.namespace(), "streams", name.stream(), "layout"];
        match self.call(&route, |api, path| api.get(path)).await {
            Err(failure) if failure.kind == Kind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    pub async fn create(&self, name: &Name, body: StreamCreate) -> Outcome<Stream> {
        let route = ["namespaces", name.namespace(), "streams"];
        let create = move |api: &Api, path: &[&str]| match api.post(path, &body) {
            // A cluster that is not fully upgraded can still hold an uncompressed copy.
            Err(failure) if failure.kind == Kind::Conflict && body.compression.is_some() => {
                api.post(path, &StreamCreate { compression: None, ..body })
            }
            created => created,
        };
        self.call(&route, create)
            .await
            .map(|response| response.document)
            .map_err(|failure| cannot(&format!("create the stream `{name}`"), failure))
    }

    pub async fn grow(&self, name: &Name, shards: u32) -> Outcome {
        let route = ["namespaces", name.namespace(), "streams", name.stream()];
        let grown = self.call(&route, move |api, path| {
            api.patch::<Value>(path, &serde_json::json!({ "shards": shards }))
        });
        match grown.await {
            // A new copy cannot grow until a broker has created its history.
            Err(failure) if failure.message.contains("retry when") => Err(Failure::other(failure.message)),
            grown => grown
                .map(drop)
                .map_err(|failure| cannot(&format!("grow `{name}` to {shards} shards"), failure)),
        }
    }
}

/// Rewrites the flags that a message names, such as `--ca-file`, as the file's keys.
fn flags_as_keys(failure: Failure) -> Failure {
    let key = |word: &str| {
        word.strip_prefix("--")
            .filter(|flag| *flag != "data-dir")
            .map_or(word.to_owned(), |flag| flag.replace('-', "_"))
    };
    Failure::new(failure.kind, Vec::from_iter(failure.message.split(' ').map(key)).join(" "))
}

/// If the control plane refuses a change, an operator must make it or grant the permission.
pub fn cannot(change: &str, failure: Failure) -> Failure {
    match failure.kind {
        Kind::Unreachable | Kind::OutcomeUnknown => failure,
        _ => stopped(format!("cannot {change} at the {failure}")),
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Outcome<T> + Send + 'static) -> Outcome<T> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Failure::other(error.to_string()))?
}
