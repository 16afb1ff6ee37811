//! The route table, from which both the router and the OpenAPI document are built.
//! Invariants: every route is authenticated and has a deadline; every error is a [`Problem`].

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, get, on};
use futures::FutureExt;
use futures::future::BoxFuture;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::call::{Call, JSON, Reply, encode};
use super::limits::REQUEST_TIMEOUT;
use super::openapi::{self, EVENTS, Media, Operation, RAW, json};
use super::problem::Problem;
use super::{Gateway, caches, claims, groups, publish, streams, unclaimed};

pub const PREFIX: &str = "/v1/namespaces/{namespace}/";

/// The query of a route without parameters.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NoQuery {}

pub struct Route {
    /// Its name in the OpenAPI document and in metrics.
    pub id: &'static str,
    pub method: Method,
    /// What follows [`PREFIX`].
    pub path: &'static str,
    pub operation: Operation,
    /// Query parameters that the handler reads itself, with [`Call::parameters`].
    raw_parameters: &'static [&'static str],
    handler: Box<Handler>,
}

type Handler = dyn Fn(Call, &[&str]) -> BoxFuture<'static, Reply> + Send + Sync;

#[rustfmt::skip]
fn table() -> Vec<Route> {
    let settled = [json::<claims::Settled>()];
    let chosen = [json::<unclaimed::Chosen>()];
    vec![
        route("publish", "POST streams/{name}/records", "Publish a raw body or a JSON batch", publish::publish)
            .headers(&["Idempotency-Key", "Felix-Id", "Felix-Delay", "Felix-Deliver-At", "traceparent", "tracestate"])
            .takes(&[json::<publish::Batch>(), RAW]).returns(&[json::<publish::Published>()]),
        route("read", "GET streams/{name}/records", "Read a page of records, or follow the stream", streams::read)
            .raw_parameters(super::filter::PARAMETERS).headers(&["Last-Event-ID"]).returns(&[json::<streams::Page>(), EVENTS]),
        route("group", "GET streams/{name}/groups/{group}", "Count a group's records by state", groups::describe)
            .returns(&[json::<groups::GroupState>()]),
        route("poll", "POST streams/{name}/groups/{group}/poll", "Claim records", groups::poll)
            .returns(&[json::<groups::Jobs>()]),
        route("ack", "POST streams/{name}/groups/{group}/ack", "Finish claimed records", claims::ack)
            .takes(&[json::<claims::Ack>()]).returns(&settled),
        route("nack", "POST streams/{name}/groups/{group}/nack", "Report failed attempts", claims::nack)
            .takes(&[json::<claims::Nack>()]).returns(&settled),
        route("extend", "POST streams/{name}/groups/{group}/extend", "Keep claims for longer", claims::extend)
            .takes(&[json::<claims::Extend>()]).returns(&settled),
        route("release", "POST streams/{name}/groups/{group}/release", "Return records without using an attempt", claims::release)
            .takes(&[json::<claims::Ack>()]).returns(&settled),
        route("dead_letter", "POST streams/{name}/groups/{group}/dead-letter", "Give up on claimed records", claims::reject)
            .takes(&[json::<claims::Reject>()]).returns(&settled),
        route("dead_letters", "GET streams/{name}/groups/{group}/dead-letters", "List dead letters", unclaimed::dead_letters)
            .returns(&[json::<unclaimed::DeadLetters>()]),
        route("redrive", "POST streams/{name}/groups/{group}/redrive", "Deliver dead letters again", unclaimed::redrive)
            .takes(&chosen).returns(&settled),
        route("discard", "POST streams/{name}/groups/{group}/discard", "Remove dead letters from the list", unclaimed::discard)
            .takes(&chosen).returns(&settled),
        route("cancel", "POST streams/{name}/groups/{group}/cancel", "Skip records that are not claimed", unclaimed::cancel)
            .takes(&chosen).returns(&[json::<unclaimed::Cancellations>()]),
        route("watch", "GET caches/{name}/keys", "Follow the keys with a prefix", caches::watch)
            .returns(&[EVENTS]),
        route("get", "GET caches/{name}/keys/{*key}", "Get a value and its ETag, or follow the key", caches::get)
            .headers(&["If-None-Match"]).returns(&[RAW, EVENTS]),
        route("put", "PUT caches/{name}/keys/{*key}", "Set a value", caches::put)
            .headers(&["If-Match", "If-None-Match"]).takes(&[RAW]),
        route("delete", "DELETE caches/{name}/keys/{*key}", "Delete a value", caches::delete)
            .headers(&["If-Match"]),
        route("counter", "GET caches/{name}/counters/{*key}", "Get a counter", caches::sum)
            .returns(&[json::<caches::Sum>()]),
        route("add", "POST caches/{name}/counters/{*key}", "Add to a counter", caches::add)
            .headers(&["Idempotency-Key"]).takes(&[json::<caches::Add>()]).returns(&[json::<caches::Sum>()]),
    ]
}

/// `target` is a method and a path.
fn route<Q: DeserializeOwned + JsonSchema + 'static, F: Future<Output = Reply> + Send + 'static>(
    id: &'static str,
    target: &'static str,
    summary: &'static str,
    handler: fn(Call, Q) -> F,
) -> Route {
    let (method, path) = target.split_once(' ').expect("a route starts with its method");
    let handler = Box::new(move |call: Call, raw: &[&str]| match call.query(raw) {
        Ok(query) => handler(call, query).boxed(),
        Err(problem) => std::future::ready(Err(problem)).boxed(),
    });
    Route {
        id,
        method: method.parse().expect("a known method"),
        path,
        operation: Operation::new::<Q>(summary),
        raw_parameters: &[],
        handler,
    }
}

impl Route {
    fn headers(mut self, headers: &'static [&'static str]) -> Route {
        self.operation.headers = headers;
        self
    }

    fn raw_parameters(self, raw_parameters: &'static [&'static str]) -> Route {
        Route { raw_parameters, ..self }
    }

    fn takes(mut self, media: &[Media]) -> Route {
        self.operation.takes = media.to_vec();
        self
    }

    fn returns(mut self, media: &[Media]) -> Route {
        self.operation.returns = media.to_vec();
        self
    }

    async fn respond(self: Arc<Self>, gateway: Arc<Gateway>, request: Request) -> Response {
        let response = self.run(gateway.clone(), request).await.unwrap_or_else(|problem| {
            if problem.status.is_server_error() || problem.status == StatusCode::TOO_MANY_REQUESTS {
                gateway.monitor.report(&format!("{}: {}", self.id, problem.message));
            }
            problem.into_response()
        });
        gateway.monitor.count(self.id, response.status());
        response
    }

    async fn run(&self, gateway: Arc<Gateway>, request: Request) -> Reply {
        let silent = || format!("the cluster did not respond within {} s", REQUEST_TIMEOUT.as_secs());
        let (head, body) = request.into_parts();
        let begun = timeout(REQUEST_TIMEOUT, Call::begin(gateway, head)).await;
        let mut call = begun.map_err(|_| Problem::unavailable(silent()))??;
        call.read_body(body).await?;
        call.check_felix_headers(self.operation.headers)?;
        let (caller, name) = (call.admission.caller.clone(), call.name.clone());
        let reply =
            timeout(REQUEST_TIMEOUT, (self.handler)(call, self.raw_parameters)).await.unwrap_or_else(|_| {
                match self.method {
                    Method::GET => Err(Problem::unavailable(silent())),
                    _ => Err(Problem::unknown(silent())),
                }
            });
        reply.map_err(|mut problem| {
            if problem.code == "not_found" || problem.status.is_server_error() {
                caller.forget(&name);
                // Some of the SDK's messages already have the name.
                let path = format!("{}/{}", name.namespace(), name.stream());
                problem.message = format!("{path}: {}", problem.message.replace(&format!(" `{path}`"), ""));
            }
            problem
        })
    }
}

pub fn router(gateway: &Arc<Gateway>) -> Router {
    let table = table();
    let document = encode(&openapi::document(&table));
    let mut router =
        Router::new().route("/v1/openapi.json", get(async || ([(CONTENT_TYPE, JSON)], document)));
    for route in table {
        let path = format!("{PREFIX}{}", route.path);
        let filter = MethodFilter::try_from(route.method.clone()).expect("a known method");
        let (route, gateway) = (Arc::new(route), gateway.clone());
        router = router.route(&path, on(filter, |request| route.respond(gateway, request)));
    }
    let not_allowed = async |method: Method| {
        let message = match method {
            Method::OPTIONS => "the page's origin is not in the gateway's --allow-origin".to_owned(),
            _ => format!("this route does not take {method}"),
        };
        Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", message)
    };
    let unknown =
        async || Problem::new(StatusCode::NOT_FOUND, "no_such_route", "see /v1/openapi.json for the routes");
    // This prepares the routes once, instead of for each request.
    router.method_not_allowed_fallback(not_allowed).fallback(unknown).with_state(())
}
