//! The control plane over HTTP: one function for each route a broker uses. Scope: per process, on the admin thread.
//! Owns: the credential, and the addresses that the last registration discovered.
//! Invariants: every call ends by its deadline; a response is read only up to `RESPONSE_BYTES_MAX`; after a 401 the
//! token is reread and the call retried once; only a registration accepts a response from another cluster.
//! Not here: when to call, and what a reply means (`catalog`, `membership`, `keys`), which instance (`endpoints`).

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, UNIX_EPOCH};

use felix_control::{
    Allowance, AuthSnapshot, BrokerReport, CLUSTER_HEADER, Cache, Enrollment, ErrorBody, Heartbeat,
    HeartbeatAnswer, Instance, IssuedToken, JoinRequest, Jwks, KafkaGroupsRequest, KeyLogin, LoadAck,
    LoadReport, NodePage, OrphanOrders, OrphanReport, PerCore, RegisterAnswer, Registration, Rejection,
    ReportAck, RoutesReport, Snapshot, StoreTaskResult, SyncStatus, TierOrders, TierReport, TopicChanged,
    TopicRequest, Usage, percent_encode,
};
use felix_process::trace::{self, Span};
use felix_wire::routing::PartitionerClaim;
use reqwest::{Client, Response, StatusCode};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::sync::watch;

use super::catalog::{FeedReply, Fetch, Kind, LONG_POLL, Reply};
use super::credential::Credential;
use super::endpoints::{Endpoints, Route};
use super::feed::FeedItem;
use crate::node::identity;

/// The deadline of a call that is not a long poll.
const CALL: Duration = Duration::from_secs(5);
/// A snapshot may be large.
const SNAPSHOT: Duration = Duration::from_secs(30);
/// Extra time for the server's response after a long poll ends.
const POLL_SLACK: Duration = Duration::from_secs(10);
/// The largest accepted response, in bytes. A catalog of 100,000 streams is about 40 MB.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Nodes requested per page, and the most pages read.
const NODES_PER_PAGE: usize = 1_000;
const NODE_PAGES_MAX: usize = 100;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    #[error("control plane client: {0}")]
    Setup(String),
    #[error("cannot read the node token: {0}")]
    Credential(#[from] std::io::Error),
    #[error("cannot reach the control plane: {0}")]
    Unreachable(String),
    #[error("the control plane returned {status}: {message}")]
    Refused { status: u16, message: String },
    #[error("invalid response from the control plane: {0}")]
    Response(String),
    #[error("the node {what} has expired; {remedy}")]
    TokenExpired { what: &'static str, remedy: String },
    #[error("the control plane belongs to cluster {0}, which this broker has not joined")]
    OtherCluster(String),
    #[error("{1}")]
    Rejected(Rejection, String),
}

impl ApiError {
    /// A short word for metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            ApiError::Setup(_) | ApiError::Credential(_) => "credential",
            ApiError::Unreachable(_) => "unreachable",
            ApiError::Refused { status: 401 | 403, .. } | ApiError::TokenExpired { .. } => "unauthorized",
            ApiError::Refused { .. } | ApiError::OtherCluster(_) | ApiError::Rejected(..) => "refused",
            ApiError::Response(_) => "answer",
        }
    }
}

/// An accepted registration.
pub(crate) struct Admission {
    pub reply: Box<RegisterAnswer>,
    pub cluster: String,
}

/// What the control plane's responses say about the broker's certificates.
#[derive(Default)]
pub(crate) struct Renewal {
    rejected: bool,
    /// The broker has registered with an address that they do not name.
    moved: bool,
    /// 0 until the auth feed has been read.
    ca_version: u64,
    instances: Vec<Instance>,
}

impl Renewal {
    pub(crate) fn is_due(&self, held: &Enrollment) -> bool {
        self.rejected
            || self.moved
            || self.ca_version > 0
                && (self.ca_version != held.authorities.version || self.instances != held.instances)
    }
}

/// One request. A body makes it a POST.
struct Call {
    path: String,
    body: Option<Vec<u8>>,
    deadline: Duration,
    long_poll: bool,
}

impl Call {
    fn get(path: String, deadline: Duration) -> Call {
        Call { path, body: None, deadline, long_poll: false }
    }

    /// `path` must already have a query string.
    fn poll(path: &str, wait: Duration) -> Call {
        let path =
            if wait.is_zero() { path.to_owned() } else { format!("{path}&wait_ms={}", wait.as_millis()) };
        Call { long_poll: !wait.is_zero(), ..Call::get(path, wait + POLL_SLACK) }
    }

    fn post(path: String, body: &impl Serialize) -> Call {
        Call {
            body: Some(serde_json::to_vec(body).expect("documents have string keys")),
            ..Call::get(path, CALL)
        }
    }
}

/// The control plane.
#[derive(Clone)]
pub(crate) struct ControlPlane {
    endpoints: Endpoints,
    credential: Arc<Credential>,
    pub renewal: watch::Sender<Renewal>,
    discovered: watch::Sender<Vec<IpAddr>>,
    /// The cluster that the broker has joined.
    pub cluster: Option<String>,
}

impl ControlPlane {
    /// A client for comma-separated `urls`. `ca_pem` replaces the system's authorities.
    ///
    /// # Errors
    /// A certificate authority that does not parse, or no usable TLS setup.
    pub(crate) fn new(
        urls: &str,
        ca_pem: Option<&[u8]>,
        credential: Credential,
    ) -> Result<ControlPlane, ApiError> {
        let route = Route::new(urls.split(',').map(|url| url.trim().to_owned()).collect(), ca_pem, None)?;
        Ok(ControlPlane::over(Endpoints::new(route), credential))
    }

    pub(crate) fn over(endpoints: Endpoints, credential: Credential) -> ControlPlane {
        ControlPlane {
            endpoints,
            credential: Arc::new(credential),
            renewal: watch::Sender::default(),
            discovered: watch::Sender::default(),
            cluster: None,
        }
    }

    /// The instance in use.
    pub(crate) fn url(&self) -> String {
        self.endpoints.url()
    }

    /// Uses a new client certificate.
    pub(crate) fn renewed(&self, route: Route, expires_at: u64) {
        self.endpoints.replace(route);
        self.renewal.send_modify(|renewal| (renewal.rejected, renewal.moved) = (false, false));
        if let Credential::Certificate(end) = &*self.credential {
            end.store(expires_at, Relaxed);
        }
    }

    /// `POST /v1/join`.
    ///
    /// # Errors
    /// As `register`.
    pub(crate) async fn join(&self, request: &JoinRequest) -> Result<Enrollment, ApiError> {
        read(self.send(&Call::post("/v1/join".to_owned(), request)).await?).await
    }

    /// Waits for the auth feed to pass `since`, and confirms that version.
    ///
    /// # Errors
    /// As `register`.
    pub(crate) async fn auth(&self, node_id: &str, since: u64) -> Result<AuthSnapshot, ApiError> {
        let call = Call::poll(&format!("/v1/auth/snapshot?node_id={node_id}&since={since}"), LONG_POLL);
        let snapshot: AuthSnapshot = self.call(call).await?;
        let (ca_version, instances) = (snapshot.ca_version, snapshot.instances.clone());
        self.renewal.send_modify(|renewal| {
            *renewal = Renewal { rejected: false, moved: renewal.moved, ca_version, instances }
        });
        Ok(snapshot)
    }

    /// `POST /v1/nodes/{id}/usage`.
    ///
    /// # Errors
    /// As `register`.
    pub(crate) async fn usage(
        &self,
        node_id: &str,
        usage: &PerCore<Usage>,
    ) -> Result<PerCore<Allowance>, ApiError> {
        self.call(Call::post(format!("/v1/nodes/{node_id}/usage"), usage)).await
    }

    /// The credential's expiry in seconds since 1970, if it states one.
    pub(crate) fn credential_expires_at(&self) -> Option<u64> {
        self.credential.expires_at()
    }

    /// `POST /v1/nodes`.
    ///
    /// # Errors
    /// As for every call here: the control plane is unreachable, refuses the call, or sends an invalid response.
    pub(crate) async fn register(&self, body: &Registration) -> Result<Admission, ApiError> {
        let (configured, mut body) = (&body.node.spec, body.clone());
        let is_enrolled = matches!(*self.credential, Credential::Certificate(_));
        identity::resolve(&mut body.node.spec, &self.endpoints.urls(), is_enrolled)
            .await
            .map_err(ApiError::Unreachable)?;
        let response = self.send(&Call::post("/v1/nodes".to_owned(), &body)).await?;
        let cluster = cluster_of(&response).map(str::to_owned);
        let reply = self.read(response).await;
        if let Some(cluster) = &cluster {
            // Checked here too, because another cluster usually rejects the token before it reads the body.
            let owner = body.identity.as_ref().and_then(|identity| identity.other_owner(cluster));
            if owner.is_some() || matches!(reply, Err(ApiError::Rejected(Rejection::ClusterMismatch, _))) {
                return Err(self.mismatch(owner, cluster));
            }
        }
        let (reply, discovered) = (reply?, identity::discovered(configured, &body.node.spec));
        let cluster = cluster.ok_or_else(|| {
            ApiError::Response(format!("it lacks the header {CLUSTER_HEADER}; upgrade the control plane, or let its proxy pass the header"))
        })?;
        let before = self.discovered.send_replace(discovered.clone());
        if !before.is_empty() && before != discovered {
            tracing::info!(client_addr = body.node.spec.client_addr, "registered with a new address");
            self.renewal.send_modify(|renewal| renewal.moved = true);
        }
        Ok(Admission { reply, cluster })
    }

    /// Whether the machine has lost an address that the broker discovered and advertises.
    pub(crate) fn has_lost_address(&self) -> bool {
        self.discovered.borrow().iter().copied().any(identity::is_lost)
    }

    fn mismatch(&self, owner: Option<&str>, cluster: &str) -> ApiError {
        let owner = owner.map_or_else(|| "another cluster".to_owned(), |id| format!("cluster {id}"));
        let message = format!(
            "the logs of this broker belong to {owner}, but the control plane at {} runs cluster {cluster}. \
             Nothing was deleted. Check --controlplane-url and the control plane's data directory, or restore its \
             backup. If the catalog is lost, bootstrap the tenants again and issue new tokens, start with \
             `--adopt-cluster {cluster}`, then run `felix cluster adopt`",
            self.url()
        );
        ApiError::Rejected(Rejection::ClusterMismatch, message)
    }

    /// `POST /v1/nodes/{id}/orphans`.
    ///
    /// # Errors
    /// As `register`.
    pub(crate) async fn report_orphans(
        &self,
        node_id: &str,
        report: &OrphanReport,
    ) -> Result<OrphanOrders, ApiError> {
        self.call(Call::post(format!("/v1/nodes/{node_id}/orphans"), report)).await
    }

    /// `POST /v1/nodes/{id}/replicas`.
    ///
    /// # Errors
    /// As `register`.
    pub(crate) async fn report(&self, node_id: &str, report: &BrokerReport) -> Result<ReportAck, ApiError> {
        let path = format!("/v1/nodes/{node_id}/replicas");
        self.call(Call::post(path, report)).await
    }

    /// `GET /v1/nodes/{id}/sync`.
    ///
    /// # Errors
    /// As `register`.
    pub(crate) async fn sync_status(&self, node_id: &str) -> Result<SyncStatus, ApiError> {
        self.call(Call::get(format!("/v1/nodes/{node_id}/sync"), CALL)).await
    }

    /// `POST /v1/nodes/{id}/load`.
    ///
    /// # Errors
    /// As `report`.
    pub(crate) async fn report_load(&self, node_id: &str, report: &LoadReport) -> Result<LoadAck, ApiError> {
        self.call(Call::post(format!("/v1/nodes/{node_id}/load"), report)).await
    }

    /// `POST /v1/nodes/{id}/routes`.
    ///
    /// # Errors
    /// As `report`.
    pub(crate) async fn report_routes(
        &self,
        node_id: &str,
        report: &RoutesReport,
    ) -> Result<RoutesReport, ApiError> {
        self.call(Call::post(format!("/v1/nodes/{node_id}/routes"), report)).await
    }

    /// `POST /v1/nodes/{id}/tiers`, which waits for tasks.
    ///
    /// # Errors
    /// As `register`.
    pub(crate) async fn report_tiers(
        &self,
        node_id: &str,
        report: &TierReport,
    ) -> Result<TierOrders, ApiError> {
        let call = Call::post(format!("/v1/nodes/{node_id}/tiers"), report);
        self.call(Call { long_poll: true, deadline: POLL_SLACK, ..call }).await
    }

    /// `POST /v1/nodes/{id}/tiers/results`.
    ///
    /// # Errors
    /// As `register`.
    pub(crate) async fn report_task(
        &self,
        node_id: &str,
        result: &StoreTaskResult,
    ) -> Result<IgnoredAny, ApiError> {
        self.call(Call::post(format!("/v1/nodes/{node_id}/tiers/results"), result)).await
    }

    /// `POST /v1/nodes/{id}/heartbeat`.
    ///
    /// # Errors
    /// As `register`; 404 and 409 mean that this registration is over.
    pub(crate) async fn heartbeat(
        &self,
        node_id: &str,
        heartbeat: &Heartbeat,
    ) -> Result<HeartbeatAnswer, ApiError> {
        // A node id needs no escaping in a path.
        let path = format!("/v1/nodes/{node_id}/heartbeat");
        self.call(Call::post(path, heartbeat)).await
    }

    /// `POST /v1/nodes/{id}/kafka/groups`.
    pub(crate) async fn create_kafka_groups(&self, node_id: &str, tenant: &str) -> Result<Cache, ApiError> {
        let body = KafkaGroupsRequest { tenant_id: tenant.to_owned() };
        self.call(Call::post(format!("/v1/nodes/{node_id}/kafka/groups"), &body)).await
    }

    /// `POST /v1/nodes/{id}/partitioners`.
    pub(crate) async fn claim_partitioners(
        &self,
        node_id: &str,
        claim: &PartitionerClaim,
    ) -> Result<IgnoredAny, ApiError> {
        self.call(Call::post(format!("/v1/nodes/{node_id}/partitioners"), claim)).await
    }

    /// `POST /v1/nodes/{id}/kafka/topics`.
    pub(crate) async fn change_topic(
        &self,
        node_id: &str,
        request: &TopicRequest,
    ) -> Result<TopicChanged, ApiError> {
        self.call(Call::post(format!("/v1/nodes/{node_id}/kafka/topics"), request)).await
    }

    /// Trades a Kafka client's service key for a broker token.
    ///
    /// # Errors
    /// As `register`.
    pub(crate) async fn trade_key(&self, node_id: &str, login: &KeyLogin) -> Result<IssuedToken, ApiError> {
        self.call(Call::post(format!("/v1/nodes/{node_id}/kafka/logins"), login)).await
    }

    /// The key set of a tenant.
    ///
    /// # Errors
    /// As `register`.
    pub(crate) async fn jwks(&self, tenant: &str) -> Result<Jwks, ApiError> {
        self.call(Call::get(format!("/v1/tenants/{}/.well-known/jwks.json", percent_encode(tenant)), CALL))
            .await
    }

    /// Performs a fetch for the catalog.
    pub(crate) async fn fetch(&self, fetch: Fetch) -> Result<Reply, ApiError> {
        Ok(match fetch.kind() {
            Kind::Tenants => Reply::Tenants(self.feed("tenants", fetch).await?),
            Kind::Namespaces => Reply::Namespaces(self.feed("namespaces", fetch).await?),
            Kind::Caches => Reply::Caches(self.feed("caches", fetch).await?),
            Kind::Streams => Reply::Streams(self.feed("streams", fetch).await?),
            Kind::Assignments => Reply::Assignments(self.feed("shard-assignments", fetch).await?),
            Kind::Nodes => Reply::Nodes(self.nodes(fetch).await?),
        })
    }

    async fn feed<T>(&self, name: &str, fetch: Fetch) -> Result<FeedReply<T>, ApiError>
    where
        T: FeedItem + DeserializeOwned,
        T::Change: DeserializeOwned,
    {
        let Fetch::Changes { since, wait, .. } = fetch else {
            let path = format!("/v1/{name}/snapshot");
            let snapshot: Snapshot<T> = self.call(Call::get(path, SNAPSHOT)).await?;
            return Ok(FeedReply::Snapshot(snapshot));
        };
        let changes = self.call(Call::poll(&format!("/v1/{name}/changes?since={since}"), wait)).await?;
        Ok(FeedReply::Changes { since, changes })
    }

    async fn nodes(&self, fetch: Fetch) -> Result<NodePage, ApiError> {
        let mut nodes = NodePage::default();
        let mut cursor: Option<String> = None;
        for _ in 0..NODE_PAGES_MAX {
            let path = format!("/v1/nodes?limit={NODES_PER_PAGE}");
            let call = match (&cursor, fetch) {
                (Some(cursor), _) => Call::get(format!("{path}&cursor={}", percent_encode(cursor)), SNAPSHOT),
                (None, Fetch::Nodes { since }) => Call::poll(&format!("{path}&since={since}"), LONG_POLL),
                (None, _) => Call::get(path, SNAPSHOT),
            };
            let page: NodePage = self.call(call).await?;
            nodes.items.extend(page.items);
            nodes.region_bridges = page.region_bridges;
            nodes.fleet_features = page.fleet_features;
            nodes.version = nodes.version.or(page.version);
            cursor = page.next_cursor.filter(|cursor| !cursor.is_empty());
            if cursor.is_none() {
                break;
            }
        }
        Ok(nodes)
    }

    async fn call<T: DeserializeOwned>(&self, call: Call) -> Result<T, ApiError> {
        let response = self.send(&call).await?;
        self.read(self.check_cluster(response)?).await
    }

    fn check_cluster(&self, response: Response) -> Result<Response, ApiError> {
        match cluster_of(&response) {
            Some(id) if Some(id) != self.cluster.as_deref() => Err(ApiError::OtherCluster(id.to_owned())),
            _ => Ok(response),
        }
    }

    /// Reads the response to an authenticated request.
    async fn read<T: DeserializeOwned>(&self, response: Response) -> Result<T, ApiError> {
        let is_past = |end| UNIX_EPOCH.elapsed().is_ok_and(|now| now.as_secs() >= end);
        if response.status() == StatusCode::UNAUTHORIZED && self.credential.expires_at().is_some_and(is_past)
        {
            let what =
                if matches!(*self.credential, Credential::Certificate(_)) { "certificate" } else { "token" };
            return Err(ApiError::TokenExpired { what, remedy: self.credential.remedy() });
        }
        read(response).await
    }

    /// Sends with the token, and once more after a 401 if the token has changed.
    async fn send(&self, call: &Call) -> Result<Response, ApiError> {
        let send = async |token: &str| {
            let method = if call.body.is_some() { "POST" } else { "GET" };
            let path = call.path.split('?').next().unwrap_or_default();
            let span = Span::start(trace::Request { method, path, route: None, parent: None });
            let build = |http: &Client, base: &str| {
                let url = format!("{base}{}", call.path);
                let mut request = match &call.body {
                    Some(body) => {
                        http.post(url).header("content-type", "application/json").body(body.clone())
                    }
                    None => http.get(url),
                };
                if let Some(context) = span.context() {
                    request = request.header(trace::HEADER, context);
                }
                if token.is_empty() { request } else { request.bearer_auth(token) }.timeout(call.deadline)
            };
            let response = self.endpoints.send(call.long_poll, build).await;
            span.finish(response.as_ref().ok().map(|response| response.status().as_u16()));
            response
        };
        let token = self.credential.bearer()?;
        let mut response = send(&token).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            self.renewal.send_modify(|renewal| renewal.rejected = true);
            let renewed = self.credential.bearer()?;
            if renewed != token {
                response = send(&renewed).await?;
            }
        }
        Ok(response)
    }
}

fn cluster_of(response: &Response) -> Option<&str> {
    response.headers().get(CLUSTER_HEADER)?.to_str().ok()
}

/// Reads a response of bounded size.
async fn read<T: DeserializeOwned>(mut response: Response) -> Result<T, ApiError> {
    let status = response.status();
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(unreachable)? {
        if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
            return Err(ApiError::Response(format!("larger than {RESPONSE_BYTES_MAX} bytes")));
        }
        body.extend_from_slice(&chunk);
    }
    if !status.is_success() {
        let error = serde_json::from_slice::<ErrorBody>(&body);
        let (code, message) = error.map(|error| (error.code, error.message)).unwrap_or_default();
        return Err(match Rejection::from_code(&code) {
            Some(rejection) => ApiError::Rejected(rejection, message),
            None => ApiError::Refused { status: status.as_u16(), message },
        });
    }
    serde_json::from_slice(&body).map_err(|error| ApiError::Response(error.to_string()))
}

pub(super) fn unreachable(error: reqwest::Error) -> ApiError {
    ApiError::Unreachable(describe(&error))
}

/// The innermost reason: the outer ones only repeat the address.
pub(super) fn describe(error: &reqwest::Error) -> String {
    let mut reason: &dyn std::error::Error = error;
    while let Some(source) = reason.source() {
        reason = source;
    }
    reason.to_string()
}
