//! The route table of the public API. A route's OpenAPI operation is derived from the types of its handler, so the two
//! cannot drift apart.

use std::marker::PhantomData;
use std::sync::Arc;

use axum::extract::{Path, Request, State};
use axum::handler::Handler;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, on};
use axum::{Extension, Json, Router};
use felix_control::ErrorBody;
use felix_wire::text::excerpt;
use futures::future::BoxFuture;
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Value, json};

use super::Plane;
use super::auth::{Anonymous, Caller, NodeCaller, TenantCaller};
use super::error::ApiError;
use super::page::Params;
use super::request::{Deferred, Document};
use crate::limits::PAGE_ITEMS_MAX;
use crate::process::plane::ControlPlane;

type Endpoint = MethodRouter<Arc<ControlPlane>>;
/// A handler without its type. Axum would otherwise compile its stack of services again for every handler.
type Call = Arc<dyn Fn(Request, Arc<ControlPlane>) -> BoxFuture<'static, Response> + Send + Sync>;

/// Routes and their descriptions.
#[derive(Default)]
pub(crate) struct Routes {
    pub router: Router<Arc<ControlPlane>>,
    entries: Vec<Entry>,
}

struct Entry {
    method: String,
    path: String,
    query: String,
    summary: String,
    describe: fn(&mut Operation<'_>),
}

impl Routes {
    /// `route` is a method, a path and the names of its query parameters: `GET /v1/tenants?limit&cursor`.
    pub(crate) fn add<H, T, A>(&mut self, route: &str, summary: &str, handler: H)
    where
        H: Handler<T, Arc<ControlPlane>> + Signature<A>,
        T: 'static,
    {
        let call: Call = Arc::new(move |request, plane| Box::pin(handler.clone().call(request, plane)));
        self.add_erased(route, summary, call, H::describe);
    }

    fn add_erased(&mut self, route: &str, summary: &str, call: Call, describe: fn(&mut Operation<'_>)) {
        let (method, target) = route.split_once(' ').expect("a route starts with its method");
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let filter = method.parse::<Method>().ok().and_then(|method| MethodFilter::try_from(method).ok());
        let handler = move |State(plane): Plane, request: Request| call(request, plane);
        let mut endpoint = on(filter.expect("a known method"), handler);
        if method != "GET" {
            endpoint = refusing_other_parameters(endpoint, query);
        }
        self.router = std::mem::take(&mut self.router).route(path, endpoint);
        let [method, path, query, summary] = [method, path, query, summary].map(str::to_owned);
        self.entries.push(Entry { method, path, query, summary, describe });
    }

    /// The OpenAPI 3.1 document.
    pub(crate) fn document(&self) -> Value {
        let settings = SchemaSettings::draft2020_12()
            .with(|settings| settings.definitions_path = "/components/schemas".into());
        let (mut schemas, mut paths) = (settings.into_generator(), json!({}));
        for Entry { method, path, query, summary, describe } in &self.entries {
            let in_path = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
            let in_query =
                query.split('&').filter(|name| !name.is_empty()).map(|name| parameter(name, "query"));
            let parameters: Vec<Value> =
                in_path.map(|name| parameter(name, "path")).chain(in_query).collect();
            let responses = json!({"default": {"$ref": "#/components/responses/Error"}});
            let json = json!({"summary": summary, "parameters": parameters, "responses": responses});
            let mut operation = Operation { json, schemas: &mut schemas };
            describe(&mut operation);
            paths[path][method.to_lowercase()] = operation.json;
        }
        let error = response("An error", schemas.subschema_for::<ErrorBody>());
        json!({
            "openapi": "3.1.0",
            "info": {"title": "Felix control plane", "version": "v1"},
            "paths": paths,
            "components": {
                "schemas": schemas.take_definitions(true),
                "responses": {"Error": error},
                "securitySchemes": {"bearer": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT"}},
            },
        })
    }
}

/// A write must not go ahead without an option that its caller relies on, such as a misspelt `dry_run`.
fn refusing_other_parameters(endpoint: Endpoint, known: &str) -> Endpoint {
    let check =
        async |State(known): State<Arc<str>>, params: Params, request: Request, next: Next| match params
            .names()
            .find(|name| !known.split('&').any(|each| each == *name))
        {
            Some(name) => {
                ApiError::invalid(format!("unknown query parameter `{}`", excerpt(name))).into_response()
            }
            None => next.run(request).await,
        };
    endpoint.route_layer(from_fn_with_state(Arc::from(known), check))
}

fn parameter(name: &str, place: &str) -> Value {
    let schema = match name {
        "top" => json!({"type": "integer", "minimum": 0}),
        "limit" => json!({"type": "integer", "minimum": 1, "maximum": PAGE_ITEMS_MAX}),
        "since" | "until" | "wait_ms" | "shard" => json!({"type": "integer", "minimum": 0}),
        "dry_run" | "force" | "keys_only" | "strict" => json!({"type": "boolean"}),
        "kind" => json!({"enum": ["stream", "cache"]}),
        _ => json!({"type": "string"}),
    };
    json!({"name": name, "in": place, "required": place == "path", "schema": schema})
}

fn request_body(schema: Schema) -> Value {
    json!({"required": true, "content": {"application/json": {"schema": schema}}})
}

fn response(description: &str, schema: Schema) -> Value {
    json!({"description": description, "content": {"application/json": {"schema": schema}}})
}

/// An operation that is being described.
pub(crate) struct Operation<'a> {
    json: Value,
    schemas: &'a mut SchemaGenerator,
}

impl Operation<'_> {
    fn takes<T: JsonSchema>(&mut self) {
        self.json["requestBody"] = request_body(self.schemas.subschema_for::<T>());
    }

    fn returns<T: JsonSchema>(&mut self, status: &str) {
        self.json["responses"][status] = response("Success", self.schemas.subschema_for::<T>());
    }
}

/// A response that its handler has encoded, and whose JSON form is a `T`.
pub(crate) struct Encoded<T>(Response, PhantomData<fn() -> T>);

impl<T> Encoded<T> {
    pub(crate) fn new(response: impl IntoResponse) -> Encoded<T> {
        Encoded(response.into_response(), PhantomData)
    }
}

impl<T> IntoResponse for Encoded<T> {
    fn into_response(self) -> Response {
        self.0
    }
}

/// What an extractor or a response adds to an operation.
pub(crate) trait Part {
    fn describe(_: &mut Operation<'_>) {}
}

impl<T> Part for State<T> {}
impl<T> Part for Path<T> {}
impl<T> Part for Extension<T> {}
impl Part for Params {}
impl Part for HeaderMap {}
impl Part for Anonymous {}

macro_rules! parts {
    ($($(<$t:ident: $bound:path>)? for $part:ty, $operation:ident => $body:expr;)*) => {$(
        impl$(<$t: $bound>)? Part for $part {
            fn describe($operation: &mut Operation<'_>) {
                $body
            }
        }
    )*};
}

parts! {
    for Caller, operation => operation.json["security"] = json!([{"bearer": []}]);
    for TenantCaller, operation => Caller::describe(operation);
    for NodeCaller, operation => Caller::describe(operation);
    <T: JsonSchema> for Document<T>, operation => operation.takes::<T>();
    <T: JsonSchema> for Deferred<T>, operation => operation.takes::<T>();
    <T: JsonSchema> for Json<T>, operation => operation.returns::<T>("200");
    <T: JsonSchema> for Encoded<T>, operation => operation.returns::<T>("200");
    <T: JsonSchema> for (StatusCode, Json<T>), operation => operation.returns::<T>("2XX");
    for StatusCode, operation => operation.json["responses"]["204"] = json!({"description": "Success"});
    <T: Part> for Result<T, ApiError>, operation => T::describe(operation);
}

/// A handler with the arguments `A`.
pub(crate) trait Signature<A> {
    fn describe(operation: &mut Operation<'_>);
}

macro_rules! signatures {
    ($(($($argument:ident),*))*) => {$(
        impl<H, R, $($argument: Part),*> Signature<($($argument,)*)> for H
        where
            H: FnOnce($($argument),*) -> R,
            R: Future<Output: Part>,
        {
            fn describe(operation: &mut Operation<'_>) {
                $($argument::describe(operation);)*
                <R::Output as Part>::describe(operation);
            }
        }
    )*};
}

signatures! { () (A) (A, B) (A, B, C) (A, B, C, D) (A, B, C, D, E) (A, B, C, D, E, F) }
