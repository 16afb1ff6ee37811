//! Middleware for every handler (request ids, time limit, error bodies, metrics), and reading JSON bodies.

use std::marker::PhantomData;
use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, FromRequest, MatchedPath, Request, State};
use axum::http::header::{HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, HeaderName, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use felix_control::{ADDRESSES_HEADER, CLUSTER_HEADER, ErrorBody};
use felix_process::trace::{self, Span};
use felix_wire::text::excerpt;
use felix_wire::unverified::is_nested_too_deep;
use serde::de::DeserializeOwned;
use serde_json::de::SliceRead;
use serde_path_to_error::{Deserializer, Track};
use tokio::time::Instant;

use super::Plane;
use super::auth;
use super::error::ApiError;
use super::warnings::{self, WARNINGS_MAX, Warnings};
use crate::limits::REQUEST_TIMEOUT;
use crate::process::metrics::StatusLabel;
use crate::process::plane::ControlPlane;

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// After a read that took longer, such as a long poll, the token is checked again.
const LONG_READ: Duration = Duration::from_secs(1);
/// The longest request id accepted from a caller.
const REQUEST_ID_BYTES_MAX: usize = 128;

/// A request extension.
#[derive(Clone)]
pub(crate) struct RequestId(pub String);

/// Runs the handler and finishes its response.
pub(crate) async fn finish(State(plane): Plane, mut request: Request, next: Next) -> Response {
    let id = request_id(request.headers());
    request.extensions_mut().insert(RequestId(id.clone()));
    let span = Span::start(trace::Request {
        method: request.method().as_str(),
        path: request.uri().path(),
        route: Some(request.extensions().get::<MatchedPath>().map_or("", MatchedPath::as_str)),
        parent: request.headers().get(trace::HEADER).and_then(|value| value.to_str().ok()),
    });
    let token = auth::bearer(request.headers()).filter(|_| request.method().is_safe()).map(str::to_owned);
    // The other routes succeed only for a caller with a credential.
    let path = request.uri().path();
    let is_public = !path.starts_with("/v1/") || path.starts_with("/v1/system/") || path.ends_with(".json");
    let wants_addresses = !is_public && request.headers().contains_key(ADDRESSES_HEADER);
    let (inflight, began) = (Inflight::begin(&plane), Instant::now());
    let mut response = match tokio::time::timeout(REQUEST_TIMEOUT, warnings::report(request, next)).await {
        Ok(response) => response,
        Err(_) => ApiError::timed_out().into_response(),
    };
    drop(inflight);
    if let Some(token) = token.filter(|_| response.status().is_success() && began.elapsed() > LONG_READ)
        && let Err(error) = auth::check_again(&plane, &token)
    {
        response = error.into_response();
    }
    let status = response.status();
    span.finish(Some(status.as_u16()));
    if status.is_client_error() || status.is_server_error() {
        let error = match response.extensions_mut().remove::<ApiError>() {
            Some(error) => error,
            None => ApiError::of_status(status),
        };
        if let Some(failure) = &error.store_failure {
            tracing::error!(error = %failure, request_id = id, "a request failed in the store");
            plane.note_store_failure(failure);
        }
        response = error_response(error, &id);
    }
    if let Ok(value) = HeaderValue::from_str(&id) {
        response.headers_mut().insert(REQUEST_ID, value);
    }
    if let Ok(value) = HeaderValue::from_str(plane.ledger.cluster_id()) {
        response.headers_mut().insert(CLUSTER_HEADER, value);
    }
    if wants_addresses
        && status.is_success()
        && let Ok(addresses) = plane.ledger.view(crate::access::join::addresses)
        && let Ok(value) = HeaderValue::from_str(&serde_json::json!(addresses).to_string())
    {
        response.headers_mut().insert(ADDRESSES_HEADER, value);
    }
    plane.metrics.requests.get_or_create(&StatusLabel { status: status.as_u16() }).inc();
    response
}

pub(crate) fn error_response(error: ApiError, id: &str) -> Response {
    let body =
        ErrorBody { code: error.code.to_owned(), message: error.message, request_id: Some(id.to_owned()) };
    let mut response = (error.status, Json(body)).into_response();
    if error.status == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    if error.status == StatusCode::TOO_MANY_REQUESTS {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

/// The caller's id if it is short and plain, else a random one.
pub(crate) fn request_id(headers: &HeaderMap) -> String {
    let given = headers.get(REQUEST_ID).and_then(|value| value.to_str().ok());
    match given {
        Some(id)
            if (1..=REQUEST_ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(|b| b.is_ascii_graphic()) =>
        {
            id.to_owned()
        }
        _ => hex::encode(rand::random::<[u8; 12]>()),
    }
}

/// Counts a request while it runs, and stops counting even if it is cancelled.
struct Inflight<'a>(&'a ControlPlane);

impl<'a> Inflight<'a> {
    fn begin(plane: &'a ControlPlane) -> Inflight<'a> {
        plane.metrics.inflight_requests.inc();
        Inflight(plane)
    }
}

impl Drop for Inflight<'_> {
    fn drop(&mut self) {
        self.0.metrics.inflight_requests.dec();
    }
}

/// A JSON body, whatever its content type says.
pub(crate) struct Document<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Document<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Document<T>, ApiError> {
        RawDocument::from_request(request, state).await?.parse(&[]).map(Document)
    }
}

/// A JSON body that the handler reads after it has checked the caller.
pub(crate) struct Deferred<T>(Request, PhantomData<fn() -> T>);

impl<T: DeserializeOwned> Deferred<T> {
    /// Reads a body that may be larger than usual.
    pub(crate) async fn read(mut self, bytes_max: usize) -> Result<T, ApiError> {
        DefaultBodyLimit::max(bytes_max).apply(&mut self.0);
        self.raw().await?.parse(&[])
    }

    /// Reads a body that may be empty.
    pub(crate) async fn read_or_default(self) -> Result<T, ApiError>
    where
        T: Default,
    {
        let raw = self.raw().await?;
        if raw.bytes.is_empty() { Ok(T::default()) } else { raw.parse(&[]) }
    }

    pub(crate) async fn raw(self) -> Result<RawDocument, ApiError> {
        RawDocument::from_request(self.0, &()).await
    }
}

impl<T, S: Send + Sync> FromRequest<S> for Deferred<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Deferred<T>, ApiError> {
        Ok(Deferred(request, PhantomData))
    }
}

/// The one deserializer type of all bodies, so that the types they share, such as `String`, are compiled once.
type BodyParser<'a, 'de, 'f> = serde_ignored::Deserializer<
    'static,
    'a,
    Deserializer<'static, 'a, &'a mut serde_json::Deserializer<SliceRead<'de>>>,
    OnIgnored<'f>,
>;
type OnIgnored<'f> = &'f mut dyn FnMut(serde_ignored::Path<'_>);

/// A JSON body that is within the limits but not parsed yet.
pub(crate) struct RawDocument {
    bytes: Bytes,
    /// Where unknown fields are reported. Without it, they are refused.
    warnings: Option<Warnings>,
}

impl RawDocument {
    /// Parses the body, which may start with a byte order mark. A field that is neither in `T` nor `known` is unknown.
    pub(crate) fn parse<T: DeserializeOwned>(&self, known: &[&str]) -> Result<T, ApiError> {
        let mut document = None;
        self.parse_with(known, &mut |parser| {
            document = Some(T::deserialize(parser)?);
            Ok(())
        })?;
        Ok(document.expect("the body was parsed"))
    }

    fn parse_with(
        &self,
        known: &[&str],
        read: &mut dyn FnMut(BodyParser<'_, '_, '_>) -> serde_json::Result<()>,
    ) -> Result<(), ApiError> {
        let mut json = Vec::with_capacity(self.bytes.len());
        std::io::copy(&mut felix_wire::text::decoded(&self.bytes[..]), &mut json)
            .map_err(|error| ApiError::invalid(error.to_string()))?;
        let (mut parser, mut track, mut unknown) =
            (serde_json::Deserializer::from_slice(&json), Track::new(), Vec::new());
        let mut note_unknown: OnIgnored<'_> = &mut |path| {
            if unknown.len() < WARNINGS_MAX && !known.contains(&path.to_string().as_str()) {
                // The path has a `?` segment for each `Option`.
                unknown.push(format!("unknown field `{}`", excerpt(&path.to_string().replace("?.", ""))));
            }
        };
        let parsed = read(serde_ignored::Deserializer::new(
            Deserializer::new(&mut parser, &mut track),
            &mut note_unknown,
        ));
        parsed.and_then(|()| parser.end()).map_err(|error| {
            let field = match track.path() {
                path if path.iter().next().is_none() || error.is_eof() => String::new(),
                path => format!(" (field `{}`)", excerpt(&path.to_string())),
            };
            ApiError::invalid(describe(&error) + &field)
        })?;
        for field in unknown {
            let Some(warnings) = &self.warnings else {
                return Err(ApiError::invalid(format!("invalid body: {field}")));
            };
            warnings.add(format!("{field} was ignored"));
        }
        Ok(())
    }
}

impl<S: Send + Sync> FromRequest<S> for RawDocument {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<RawDocument, ApiError> {
        let warnings = request.extensions().get::<Warnings>().filter(|_| is_from_server(&request)).cloned();
        let bytes = Bytes::from_request(request, state).await.map_err(|rejection| {
            match rejection.into_response().status() {
                StatusCode::PAYLOAD_TOO_LARGE => ApiError::too_large(),
                _ => ApiError::invalid("the body could not be read"),
            }
        })?;
        if is_nested_too_deep(&bytes) {
            return Err(ApiError::invalid("invalid body: nested deeper than 32"));
        }
        Ok(RawDocument { bytes, warnings })
    }
}

/// Whether brokers and joining machines call this route. They may be newer than this instance, as after a rollback, and
/// must keep working although they send fields that it does not know.
fn is_from_server(request: &Request) -> bool {
    let path = request.uri().path();
    request.method() == Method::POST
        && ["/v1/nodes", "/v1/join", "/v1/cluster/members"].iter().any(|prefix| path.starts_with(prefix))
}

/// What is wrong with a body, without repeating any of it.
fn describe(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let at = format!(" at line {}, column {}", error.line(), error.column());
    let text = text.split(" at line ").next().unwrap_or_default();
    let said = if text.starts_with("missing field") || text.starts_with("duplicate field") {
        text.to_owned()
    } else {
        match text.rsplit_once(", expected ") {
            Some((_, expected)) => format!("expected {expected}"),
            None => "not the expected JSON document".to_owned(),
        }
    };
    format!("invalid body: {said}{at}")
}

#[cfg(test)]
mod tests {
    use felix_control::StreamCreate;

    use super::*;

    #[test]
    fn a_bad_body_is_described_without_repeating_it() {
        let describe_stream =
            |text: &str| describe(&serde_json::from_str::<StreamCreate>(text).expect_err("it is bad"));
        assert!(describe_stream("{}").contains("missing field `stream`"));
        let wrong = describe_stream(r#"{"stream":"s","kind":"Sekret"}"#);
        assert!(wrong.contains("`Queue`") && !wrong.contains("Sekret"), "{wrong}");
        let wrong = describe_stream(r#"{"stream":"s","shards":"Sekret"}"#);
        assert!(wrong.contains("u32") && !wrong.contains("Sekret"), "{wrong}");
        let wrong = describe_stream(r#"{"stream":Sekret"#);
        assert!(!wrong.contains("Sekret") && wrong.contains("line 1"), "{wrong}");
    }

    #[test]
    fn only_plain_request_ids_are_taken_over() {
        let with = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(REQUEST_ID, HeaderValue::from_str(value).unwrap());
            request_id(&headers)
        };
        assert_eq!(with("abc-1"), "abc-1");
        assert_ne!(with("a b"), "a b");
        assert_ne!(with(&"x".repeat(129)), "x".repeat(129));
        assert_eq!(request_id(&HeaderMap::new()).len(), 24);
    }
}
