//! The metrics listener: `/metrics`, `/settings`, `/live`, `/ready`, `/can-stop`. Scope: per process, on the admin thread.
//! Invariants: `/live` checks nothing outside the process; `/ready` is 200 only while the broker can take traffic;
//! there is no authentication, so nothing here changes state, and connections are few and short-lived.
//! Not here: what is counted.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use felix_control::asks_in_sync;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulShutdown;
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::config::{Kind, SETTINGS, Settings};
use super::metrics::{CONTENT_TYPE, Metrics};
use super::status::{NodeStatus, Readiness};
use super::sync_probe::SyncProbe;

/// The most open connections. Further connections wait to be accepted.
const CONNECTIONS_MAX: usize = 64;
/// How long a client may take to send request headers, including the idle time between requests.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection is closed at this age, so that a client that does not read its responses cannot hold a slot forever.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(60);
/// Pause after a failed accept (no file descriptor left), so that the loop does not spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

struct App {
    metrics: Metrics,
    status: Arc<NodeStatus>,
    sync: SyncProbe,
}

/// The tuning settings as a JSON object. The listener is unauthenticated, so this leaves out free text, paths and
/// addresses.
pub(crate) fn public_settings(settings: &Settings) -> String {
    let all = serde_json::json!(settings);
    let public = SETTINGS.iter().filter(|setting| {
        setting.key == "cores"
            || matches!(setting.kind, Kind::Switch | Kind::Number | Kind::Size | Kind::Choice(_))
    });
    public.map(|setting| (setting.key, all[setting.key].clone())).collect::<serde_json::Value>().to_string()
}

/// Serves until `end` is sent or dropped; open requests are answered first.
pub(crate) async fn serve(
    listener: TcpListener,
    metrics: Metrics,
    settings: String,
    status: Arc<NodeStatus>,
    sync: SyncProbe,
    end: oneshot::Receiver<()>,
) {
    let app = Router::new()
        .route("/metrics", get(show_metrics))
        .route("/settings", get(([(header::CONTENT_TYPE, "application/json")], settings)))
        .route("/live", get(async || "live\n"))
        .route("/ready", get(show_ready))
        .route("/can-stop", get(show_can_stop))
        .with_state(Arc::new(App { metrics, status, sync }));
    serve_bounded(listener, app, CONNECTIONS_MAX, end).await;
}

async fn serve_bounded(
    listener: TcpListener,
    app: Router,
    connections_max: usize,
    mut end: oneshot::Receiver<()>,
) {
    let slots = Arc::new(Semaphore::new(connections_max));
    let connections = GracefulShutdown::new();
    loop {
        let accepted = tokio::select! {
            accepted = accept(&listener, &slots) => accepted,
            _ = &mut end => break,
        };
        let Some((stream, slot)) = accepted else { continue };
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .serve_connection(TokioIo::new(stream), TowerToHyperService::new(app.clone()));
        let connection = connections.watch(connection);
        tokio::spawn(async move {
            // A broken connection is the client's problem.
            let _ = tokio::time::timeout(CONNECTION_AGE_MAX, connection).await;
            drop(slot);
        });
    }
    drop(listener);
    connections.shutdown().await;
}

/// Accepts the next connection once a slot is free. Returns `None` after a failure, which may be transient.
async fn accept(listener: &TcpListener, slots: &Arc<Semaphore>) -> Option<(TcpStream, OwnedSemaphorePermit)> {
    let slot = Arc::clone(slots).acquire_owned().await.ok()?;
    match listener.accept().await {
        Ok((stream, _)) => Some((stream, slot)),
        Err(error) => {
            tracing::warn!(%error, "cannot accept a connection on the metrics listener");
            tokio::time::sleep(ACCEPT_PAUSE).await;
            None
        }
    }
}

async fn show_metrics(State(app): State<Arc<App>>) -> Response {
    match app.metrics.text() {
        Ok(text) => ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

async fn show_ready(State(app): State<Arc<App>>, RawQuery(query): RawQuery) -> Response {
    match app.status.readiness() {
        Readiness::Ready if query.as_deref().is_some_and(asks_in_sync) => match app.sync.behind().await {
            Some(0) => "ready\n".into_response(),
            Some(shards) => unavailable(&format!("catching up with {shards} shard(s)")),
            None => unavailable("cannot reach the control plane to check the replicas"),
        },
        Readiness::Ready => "ready\n".into_response(),
        Readiness::Draining => unavailable("draining"),
        Readiness::Starting(missing) => unavailable(&missing),
    }
}

async fn show_can_stop(State(app): State<Arc<App>>) -> Response {
    match app.sync.needed().await {
        Some(0) => "can stop\n".into_response(),
        Some(shards) => unavailable(&format!("{shards} shard(s) would lose their majority")),
        None => unavailable("cannot reach the control plane to check the replicas"),
    }
}

fn unavailable(reason: &str) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tenants::SharedTenants;

    #[tokio::test]
    async fn the_routes_answer_and_readiness_follows_the_status() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let base = format!("http://{}", listener.local_addr().unwrap());
        let status = Arc::new(NodeStatus::new(1));
        let (end, ended) = oneshot::channel();
        let metrics = Metrics::new(Vec::new(), Arc::clone(&status), SharedTenants::new(1, 1));
        let settings =
            public_settings(&Settings { node_token: Some("secret".into()), ..Settings::default() });
        let sync =
            SyncProbe::new(felix_wire::id::NodeId::new("n").unwrap(), tokio::sync::watch::channel(None).1);
        let server = tokio::spawn(serve(listener, metrics, settings, Arc::clone(&status), sync, ended));
        let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).build().unwrap();
        let get = async |path: &str| {
            let response = client.get(format!("{base}{path}")).send().await.unwrap();
            (response.status().as_u16(), response.text().await.unwrap())
        };
        assert_eq!(get("/live").await.0, 200);
        assert_eq!(get("/ready").await.0, 503);
        status.set_synced();
        status.set_registered();
        assert_eq!(get("/ready").await, (503, "cores are starting\n".to_owned()));
        status.core_ready();
        assert_eq!(get("/ready").await.0, 200);
        assert_eq!((get("/ready?in_sync").await.0, get("/can-stop").await.0), (503, 200));
        for (query, status) in [("in-sync", 503), ("t=1&inSync=true", 503), ("t=1", 200)] {
            assert_eq!(get(&format!("/ready?{query}")).await.0, status, "{query}");
        }
        assert!(get("/metrics").await.1.contains("felix_ready_state 1"));
        let settings = get("/settings").await.1;
        assert!(settings.contains(r#""fsync":"on_commit""#) && !settings.contains("secret"), "{settings}");
        status.set_draining();
        assert_eq!(get("/ready").await, (503, "draining\n".to_owned()));
        drop(client);
        end.send(()).unwrap();
        server.await.unwrap();
    }

    #[tokio::test]
    async fn a_connection_over_the_bound_is_served_once_another_has_ended() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let (end, ended) = oneshot::channel();
        let app = Router::new().route("/live", get(async || "live\n"));
        let server = tokio::spawn(serve_bounded(listener, app, 2, ended));
        let is_served = async |stream: &mut TcpStream| {
            stream.write_all(b"GET /live HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
            let mut response = [0; 15];
            let read = stream.read_exact(&mut response);
            let read = tokio::time::timeout(Duration::from_millis(300), read).await;
            read.is_ok_and(|n| n.is_ok() && response == *b"HTTP/1.1 200 OK")
        };
        let mut held = TcpStream::connect(addr).await.unwrap();
        let mut other = TcpStream::connect(addr).await.unwrap();
        assert!(is_served(&mut held).await && is_served(&mut other).await);
        let mut third = TcpStream::connect(addr).await.unwrap();
        assert!(!is_served(&mut third).await, "served beside two others");
        drop(held);
        let mut response = [0; 15];
        let read = tokio::time::timeout(Duration::from_secs(10), third.read_exact(&mut response)).await;
        assert!(read.is_ok_and(|n| n.is_ok()) && response == *b"HTTP/1.1 200 OK");
        drop((other, third));
        end.send(()).unwrap();
        server.await.unwrap();
    }
}
