//! Where a request goes: to this instance's routes if it is active, and otherwise to the instance that is.
//! Invariants: the routes see a request only after the instance has confirmed that it is active; a request is forwarded at
//! most one hop, and repeated only if it cannot have had an effect; only another instance may speak for a client.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::extract::Request;
use axum::http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, EXPECT, HOST, TRANSFER_ENCODING};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tower::ServiceExt;

use super::tls::Tls;
use crate::api::author::{Origin, Peer};
use crate::api::error::ApiError;
use crate::api::{self, request};
use crate::catalog::cluster_settings::InstanceSettings;
use crate::limits::{BODY_BYTES_MAX, REPLICA_REPORT_BYTES_MAX, REQUEST_TIMEOUT};
use crate::process::metrics::{self, Metrics};
use crate::process::plane::ControlPlane;
use crate::store::{Confirmer, Group};

/// How long a request waits for an active instance: longer than an election or a lease.
const TAKEOVER_WAIT: Duration = Duration::from_secs(8);
const RETRY_GAP: Duration = Duration::from_millis(25);
/// Carries the client's [`Origin`] in a forwarded request.
const ORIGIN_HEADER: &str = "x-felix-origin";
/// Bodies above the usual limit that a standby holds at once.
pub(crate) const LARGE_BODIES_MAX: usize = 8;
/// The deletion of a tenant is one entry, however many shards it has.
const RAFT_BYTES_MAX: usize = 512 << 20;

/// A listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Door {
    Api,
    Peers,
    Bootstrap,
    Operations,
}

/// Who serves requests.
#[derive(Clone, Default)]
pub(crate) enum Serving {
    #[default]
    Nobody,
    Here(Arc<Active>),
    /// The instance with this peer URL.
    There(String),
}

/// The routes of the active instance.
pub(crate) struct Active {
    pub plane: Arc<ControlPlane>,
    /// `None` for a standalone instance.
    pub confirmer: Option<Arc<Confirmer>>,
    public: Router,
    bootstrap: Router,
    operations: Router,
}

impl Active {
    pub(crate) fn new(plane: Arc<ControlPlane>, confirmer: Option<Arc<Confirmer>>) -> Arc<Active> {
        let [public, bootstrap, operations] =
            [api::public, api::bootstrap, api::operations].map(|routes| routes(Arc::clone(&plane)));
        Arc::new(Active { plane, confirmer, public, bootstrap, operations })
    }

    pub(crate) async fn confirm(&self) -> bool {
        match &self.confirmer {
            Some(confirmer) => confirmer.confirm().await,
            None => true,
        }
    }
}

/// What all listeners share.
pub(crate) struct Front {
    pub serving: watch::Sender<Serving>,
    pub draining: watch::Sender<bool>,
    /// A standalone instance gets one when a second instance joins it.
    pub group: OnceLock<Group>,
    pub tls: Tls,
    pub settings: InstanceSettings,
    /// The runtime of the routes. The peer listener has its own, so that a slow request cannot cause an election.
    pub main: Handle,
    pub large_bodies: Semaphore,
}

/// A request that is kept so that it can be repeated.
struct Buffered<'a> {
    bytes: Bytes,
    _permit: Option<SemaphorePermit<'a>>,
}

impl Front {
    pub(crate) async fn handle(&self, door: Door, origin: Origin, request: Request) -> Response {
        let id = request::request_id(request.headers());
        self.route(door, origin, request).await.unwrap_or_else(|error| request::error_response(error, &id))
    }

    async fn route(&self, door: Door, mut origin: Origin, request: Request) -> Result<Response, ApiError> {
        let (mut parts, body) = request.into_parts();
        let (path, serving) = (parts.uri.path(), self.serving.borrow().clone());
        let is_probe = door == Door::Operations || matches!(path, "/v1/system/live" | "/v1/system/ready");
        let joins = parts.method == Method::POST
            && matches!(path, "/v1/join" | "/v1/join/check" | "/v1/join/machine" | "/v1/cluster/members");
        match (&origin.peer, self.group.get()) {
            // Brokers time this probe, so it must not wait for the routes' runtime.
            _ if door == Door::Peers && path == "/v1/system/live" => return Ok(api::status_ok()),
            (Peer::Unknown, _) if door == Door::Peers && !joins => {
                return Err(ApiError::denied(
                    "this port is for brokers and other instances; use the API's port",
                ));
            }
            (Peer::Instance, Some(Group::Raft(raft))) if path.starts_with("/raft/") => {
                let body = to_bytes(body, RAFT_BYTES_MAX).await.map_err(|_| ApiError::too_large())?;
                return raft
                    .serve(path, &body)
                    .await
                    .map(IntoResponse::into_response)
                    .ok_or_else(|| ApiError::not_found("no such member"));
            }
            (Peer::Instance, _) if path == api::settings::INSTANCE_PATH => {
                return Ok(axum::Json(&self.settings).into_response());
            }
            (_, Some(Group::Raft(raft)))
                if is_probe
                    && parts.uri.query().is_some_and(felix_control::asks_in_sync)
                    && !raft.is_voter() =>
            {
                return Err(ApiError::not_ready("this instance does not vote yet"));
            }
            _ if is_probe && !matches!(serving, Serving::Here(_)) => {
                return self.standby_probe(path, &serving);
            }
            _ => {}
        }
        let forwarded = parts.headers.remove(ORIGIN_HEADER).filter(|_| origin.peer == Peer::Instance);
        if let Some(header) = &forwarded {
            origin =
                serde_json::from_slice(header.as_bytes()).map_err(|_| ApiError::invalid("invalid origin"))?;
        }
        let is_local_probe = is_probe && !parts.uri.path().ends_with("/ready");
        parts.extensions.insert(origin);
        match serving {
            Serving::Here(active) if is_local_probe || active.confirm().await => {
                self.run(&active, door, Request::from_parts(parts, body)).await
            }
            _ if forwarded.is_some() => Ok(StatusCode::MISDIRECTED_REQUEST.into_response()),
            _ if is_probe => Err(no_active()),
            _ => self.find_active(door, parts, body).await,
        }
    }

    async fn run(&self, active: &Active, door: Door, request: Request) -> Result<Response, ApiError> {
        let response = match door {
            Door::Api => active.public.clone().oneshot(request).await,
            Door::Bootstrap => active.bootstrap.clone().oneshot(request).await,
            Door::Operations => {
                active.plane.metrics.certificate_unusable.set((*self.tls.unusable.borrow()).into());
                active.operations.clone().oneshot(request).await
            }
            Door::Peers => {
                // Dropping the set cancels the request.
                let mut task = JoinSet::new();
                task.spawn_on(active.public.clone().oneshot(request), &self.main);
                task.join_next().await.and_then(Result::ok).ok_or_else(ApiError::internal)?
            }
        };
        Ok(response.into_response())
    }

    fn standby_probe(&self, path: &str, serving: &Serving) -> Result<Response, ApiError> {
        let ready = matches!(serving, Serving::There(_)) && !*self.draining.borrow();
        match path.strip_prefix("/v1/system").unwrap_or(path) {
            "/ready" if *self.draining.borrow() => Err(ApiError::not_ready("draining")),
            "/ready" if !ready => Err(no_active()),
            "/live" | "/ready" => Ok(api::status_ok()),
            "/metrics" => {
                let idle = Metrics::new();
                idle.ready_state.set(ready.into());
                idle.certificate_unusable.set((*self.tls.unusable.borrow()).into());
                Ok(([(CONTENT_TYPE, metrics::MEDIA_TYPE)], idle.render()).into_response())
            }
            _ => Err(ApiError::of_status(StatusCode::NOT_FOUND)),
        }
    }

    async fn find_active(&self, door: Door, parts: Parts, body: Body) -> Result<Response, ApiError> {
        let body = timeout(REQUEST_TIMEOUT, self.buffer(body))
            .await
            .map_err(|_| ApiError::invalid("the body could not be read"))??;
        let mut deadline = Instant::now() + TAKEOVER_WAIT;
        while Instant::now() < deadline {
            let serving = self.serving.borrow().clone();
            match serving {
                Serving::Here(active) if active.confirm().await => {
                    return self.run(&active, door, Request::from_parts(parts, body.bytes.into())).await;
                }
                Serving::There(_) if door == Door::Bootstrap => {
                    return Err(ApiError::not_ready(
                        "this instance is a standby; use the bootstrap listener of the active one",
                    ));
                }
                Serving::There(url) if url.is_empty() => {
                    return Err(ApiError::not_ready("the active instance has no peer_bind"));
                }
                Serving::There(url) => {
                    let began = Instant::now();
                    if let Some(response) = self.forward(&url, &parts, body.bytes.clone()).await? {
                        return Ok(response);
                    }
                    // A long poll has not been waiting for a takeover all this time.
                    deadline +=
                        Some(began.elapsed()).filter(|took| *took > TAKEOVER_WAIT / 2).unwrap_or_default();
                }
                _ => {}
            }
            tokio::time::sleep(RETRY_GAP).await;
        }
        Err(no_active())
    }

    async fn buffer(&self, body: Body) -> Result<Buffered<'_>, ApiError> {
        let is_large = body.size_hint().lower() > BODY_BYTES_MAX as u64;
        let permit = if is_large { self.large_bodies.acquire().await.ok() } else { None };
        let bytes = to_bytes(body, if is_large { REPLICA_REPORT_BYTES_MAX } else { BODY_BYTES_MAX }).await;
        Ok(Buffered { bytes: bytes.map_err(|_| ApiError::too_large())?, _permit: permit })
    }

    /// Returns `None` if the request may be repeated.
    async fn forward(&self, url: &str, parts: &Parts, body: Bytes) -> Result<Option<Response>, ApiError> {
        let Some(http) = self.tls.http.borrow().clone() else { return Ok(None) };
        let mut headers = parts.headers.clone();
        [CONNECTION, CONTENT_LENGTH, EXPECT, HOST, TRANSFER_ENCODING]
            .iter()
            .for_each(|name| _ = headers.remove(name));
        let origin =
            serde_json::to_vec(&parts.extensions.get::<Origin>()).map_err(|_| ApiError::internal())?;
        let target = format!("{url}{}", parts.uri.path_and_query().map_or("/", |target| target.as_str()));
        let request =
            http.request(parts.method.clone(), target).headers(headers).header(ORIGIN_HEADER, origin);
        let (mut serving, mut draining) = (self.serving.subscribe(), self.draining.subscribe());
        // A write may already have been applied, so it is not refused.
        let is_long_poll =
            parts.method.is_safe() && parts.uri.query().is_some_and(|query| query.contains("wait_ms="));
        let sent = tokio::select! {
            sent = request.body(body).timeout(REQUEST_TIMEOUT).send() => sent.map_err(|error| error.is_connect() || error.is_builder()),
            _ = serving.wait_for(|serving| matches!(serving, Serving::Here(_)) || matches!(serving, Serving::There(new) if new != url)) => Err(false),
            _ = draining.wait_for(|draining| *draining), if is_long_poll => return Err(ApiError::not_ready("draining")),
        };
        match sent {
            Ok(response) if response.status() == StatusCode::MISDIRECTED_REQUEST => Ok(None),
            Ok(response) => Ok(Some(Response::<reqwest::Body>::from(response).map(Body::new))),
            Err(never_sent) if never_sent || parts.method == Method::GET => Ok(None),
            Err(_) => Err(ApiError::not_ready("lost the active instance; the write may have been applied")),
        }
    }
}

fn no_active() -> ApiError {
    ApiError::not_ready("no instance is active; check the other instances and the store")
}
