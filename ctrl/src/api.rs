//! The HTTP surface: one file per resource under `/v1`, and the bootstrap and operations listeners. Scope: per process.
//! Owns: the order of checks. Invariants: the credential is checked before any lookup, and permission before existence;
//! every error response carries an `ErrorBody` and a request id.
//! Not here: decisions (`catalog`, `registry`, `assignment`), sockets (`service`).

mod assignments;
mod auth;
pub(crate) mod author;
mod backup;
mod bootstrap;
mod caches;
mod cluster;
mod console;
mod credentials;
mod definitions;
pub(crate) mod error;
mod feeds;
mod fleet;
mod growth;
mod histories;
mod join;
mod kafka;
mod load;
mod machines;
mod members;
mod mint;
mod namespaces;
mod nodes;
mod openapi;
mod orphans;
mod page;
mod partitioners;
mod placement;
mod quotas;
mod rbac;
mod recovery;
pub(crate) mod request;
mod resources;
mod retention;
mod served;
pub(crate) mod settings;
mod snapshots;
mod stream_backups;
mod streams;
mod system;
mod tenants;
mod tiers;
mod tokens;
mod trust;
mod volumes;
mod warnings;

use std::sync::{Arc, LazyLock};

use axum::extract::{DefaultBodyLimit, State};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use axum::{Json, Router};
use serde::de::DeserializeOwned;

use self::error::ApiError;
use self::openapi::Routes;
use crate::limits::BODY_BYTES_MAX;
use crate::process::plane::ControlPlane;
use crate::store::Key;

/// The first argument of most handlers.
type Plane = State<Arc<ControlPlane>>;
/// The result of a handler that responds with a document.
type JsonResult<T> = Result<Json<T>, ApiError>;

/// The public listener: everything under `/v1`, and the web console.
pub fn public(plane: Arc<ControlPlane>) -> Router {
    let router = routes().router.merge(console::router(plane.settings.gateway_url.as_ref()));
    finished(router.route("/internal/bootstrap/{*path}", any(bootstrap::not_here)), plane)
}

fn routes() -> Routes {
    let mut routes = Routes::default();
    catalog_routes(&mut routes);
    let others = [
        assignments::routes,
        cluster::routes,
        credentials::routes,
        definitions::routes,
        feeds::routes,
        join::routes,
        kafka::routes,
        partitioners::routes,
        load::routes,
        machines::routes,
        members::routes,
        nodes::routes,
        orphans::routes,
        placement::routes,
        quotas::routes,
        rbac::routes,
        recovery::routes,
        settings::routes,
        snapshots::routes,
        stream_backups::routes,
        tiers::routes,
        tokens::routes,
        trust::routes,
        volumes::routes,
    ];
    others.iter().for_each(|add| add(&mut routes));
    routes.add("GET /v1/cluster/backup", "Export the catalog", backup::export);
    routes.add("GET /v1/fleet/features", "List the features that brokers support", fleet::list);
    routes.add(
        "POST /v1/fleet/features/{feature}/finalize?dry_run",
        "Enable a feature permanently",
        fleet::finalize,
    );
    routes.add("GET /v1/system/info", "Describe this deployment", system::info);
    routes.add("GET /v1/system/health", "Check that the store works", system::health);
    routes.add("GET /v1/system/live", "Check that the process runs", system::live);
    routes.add("GET /v1/system/ready", "Check that requests are served", system::ready);
    routes.add("GET /v1/openapi.json", "Get this document", document);
    routes
}

async fn document() -> Json<serde_json::Value> {
    static DOCUMENT: LazyLock<serde_json::Value> = LazyLock::new(|| routes().document());
    Json(DOCUMENT.clone())
}

fn catalog_routes(routes: &mut Routes) {
    routes.add("GET /v1/tenants?limit&cursor", "List tenants", tenants::list);
    routes.add("POST /v1/tenants", "Create a tenant", tenants::create);
    routes.add("DELETE /v1/tenants/{tenant_id}", "Delete a tenant and everything in it", tenants::delete);
    let all = "/v1/tenants/{tenant_id}/namespaces";
    routes.add(&format!("GET {all}?limit&cursor"), "List namespaces", namespaces::list);
    routes.add(&format!("POST {all}"), "Create a namespace", namespaces::create);
    let namespace = format!("{all}/{{namespace}}");
    routes.add(&format!("DELETE {namespace}"), "Delete a namespace and everything in it", namespaces::delete);
    let [resources, streams, caches] =
        ["resources", "streams", "caches"].map(|name| format!("{namespace}/{name}"));
    let (stream, cache) = (format!("{streams}/{{stream}}"), format!("{caches}/{{cache}}"));
    routes.add(&format!("POST {resources}"), "Create several streams and caches", resources::create);
    routes.add(&format!("GET {streams}?limit&cursor"), "List streams", streams::list);
    routes.add(&format!("POST {streams}?wait_ms"), "Create a stream", streams::create);
    routes.add(&format!("GET {stream}?wait_ms"), "Get a stream", streams::get);
    routes.add(&format!("GET {stream}/layout"), "Get a stream that you may read", streams::layout);
    routes.add(
        &format!("GET {stream}/settings"),
        "Get the settings of a stream that you may read",
        streams::settings,
    );
    routes.add(&format!("PATCH {stream}?wait_ms"), "Change a stream", streams::patch);
    routes.add(&format!("DELETE {stream}"), "Delete a stream", streams::delete);
    routes.add(&format!("GET {caches}?limit&cursor"), "List caches", caches::list);
    routes.add(&format!("POST {caches}?wait_ms"), "Create a cache", caches::create);
    routes.add(&format!("GET {cache}?wait_ms"), "Get a cache", caches::get);
    routes.add(&format!("PATCH {cache}?wait_ms"), "Change a cache", caches::patch);
    routes.add(&format!("DELETE {cache}"), "Delete a cache", caches::delete);
}

/// The bootstrap listener. Returns `not_enabled` for every request when bootstrap is off.
pub fn bootstrap(plane: Arc<ControlPlane>) -> Router {
    let tenant = "/internal/bootstrap/tenants/{tenant_id}";
    let router = Router::new()
        .route(&format!("{tenant}/initialize"), post(bootstrap::initialize))
        .route(&format!("{tenant}/dev-token"), post(bootstrap::dev_token));
    finished(router, plane)
}

/// The operations listener: metrics and probes, no credentials.
pub fn operations(plane: Arc<ControlPlane>) -> Router {
    let router = Router::new()
        .route("/metrics", get(system::metrics))
        .route("/live", get(system::live))
        .route("/ready", get(system::ready));
    finished(router, plane)
}

/// The response to a probe that passes.
pub(crate) fn status_ok() -> Response {
    system::ok().into_response()
}

fn finished(router: Router<Arc<ControlPlane>>, plane: Arc<ControlPlane>) -> Router {
    router
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(from_fn_with_state(Arc::clone(&plane), request::finish))
        .with_state(plane)
}

/// Reads a row that a request names. `what` names it in the error if it does not exist.
fn find<T: DeserializeOwned>(plane: &ControlPlane, key: Key, what: &str) -> Result<T, ApiError> {
    plane.ledger.get(key)?.ok_or_else(|| ApiError::not_found(format!("{what} does not exist")))
}
