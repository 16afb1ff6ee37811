//! The listener for `/metrics` and `/live` of a command that runs as a service. Scope: per process.
//! Invariants: connections are few and short-lived.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;

use crate::failure::{Failure, Outcome};
use crate::output::remark;

const CONNECTIONS_MAX: usize = 64;
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(5);
/// The pause after a failed accept, so that a lack of file descriptors does not cause a busy loop.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Serves the registry and `routes` in the background.
///
/// # Errors
/// `Usage` if the address cannot be bound.
pub async fn serve(address: SocketAddr, registry: Registry, routes: Router) -> Outcome {
    let cannot = |error| Failure::usage(format!("cannot listen at {address}: {error}"));
    let listener = Arc::new(TcpListener::bind(address).await.map_err(cannot)?);
    remark(&format!("metrics and probes at http://{}", listener.local_addr().map_err(cannot)?));
    let registry = Arc::new(registry);
    let metrics = async move || {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("a string grows");
        ([(CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")], text)
    };
    let routes = routes.route("/metrics", get(metrics)).route("/live", get("live\n"));
    (0..CONNECTIONS_MAX).for_each(|_| drop(tokio::spawn(accept(listener.clone(), routes.clone()))));
    Ok(())
}

/// Serves one request at a time.
async fn accept(listener: Arc<TcpListener>, routes: Router) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let service = TowerToHyperService::new(routes.clone());
        let connection =
            http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
        // A broken connection is the client's problem.
        drop(tokio::time::timeout(CONNECTION_AGE_MAX, connection).await);
    }
}
