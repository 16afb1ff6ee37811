//! One authenticated request. Scope: per request, until its response or event stream has been written.
//! Invariants: the caller is known before any of the body is read; bodies count towards the tenant's share of memory.

use std::collections::HashMap;
use std::error::Error as _;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{FromRequestParts, MatchedPath, Path, Query};
use axum::http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderName};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use felix_control::{NameKind, check_name};
use felix_process::input::show_size;
use felix_sdk_client::StreamName;
use felix_wire::text::excerpt;
use futures::StreamExt;
use hyper::body::Body as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Gateway;
use super::callers::{Caller, Credential};
use super::limits::{BODY_BYTES_MAX, BODY_TIMEOUT, DOCUMENT_BYTES_MAX};
use super::listener::Peer;
use super::pool::{Pool, Share};
use super::problem::Problem;

pub const JSON: &str = "application/json";
pub const BINARY: &str = "application/octet-stream";
pub const EVENT_STREAM: &str = "text/event-stream";
/// `EventSource` cannot set headers.
const TOKEN_PARAMETER: &str = "access_token=";
/// The most that is allocated for a body before it arrives.
const RESERVED_BYTES: usize = 512 << 10;

pub type Reply = Result<Response, Problem>;

pub struct Call {
    pub admission: Arc<Admission>,
    /// The stream or cache.
    pub name: StreamName,
    /// The group or key, if the route has one.
    pub item: String,
    pub body: Bytes,
    pub headers: HeaderMap,
    /// Only the query, without the token.
    query: Uri,
}

/// What a request holds while it is in flight.
pub struct Admission {
    pub gateway: Arc<Gateway>,
    pub caller: Arc<Caller>,
    _share: Share,
    _reading: Option<Reading>,
    _busy: Arc<()>,
}

/// What an event stream or a poll holds in addition.
struct Reading {
    _request: Share,
    _caller: Arc<Share>,
}

/// Bytes that count towards a pool for as long as anything refers to them.
struct Charged {
    bytes: Bytes,
    _share: Share,
    _admission: Option<Arc<Admission>>,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Call {
    /// Authenticates a request and checks its names.
    pub async fn begin(gateway: Arc<Gateway>, mut request: Parts) -> Result<Call, Problem> {
        let pairs = request.uri.query().unwrap_or_default().split('&');
        let (tokens, others): (Vec<&str>, Vec<&str>) =
            pairs.partition(|pair| pair.starts_with(TOKEN_PARAMETER));
        let in_query = tokens.first().map(|pair| &pair[TOKEN_PARAMETER.len()..]);
        let Peer { address, busy } = request.extensions.remove().expect("the listener names the peer");
        let caller = gateway.callers.find(credential(&request, in_query)?, address).await?;
        let query = format!("/?{}", others.join("&")).parse().map_err(Problem::invalid)?;
        let _reading = match may_idle(&request) {
            true => Some(Reading {
                _request: gateway.reading_requests.take(&caller.tenant, 1)?,
                _caller: gateway.callers.admit_reader(&caller)?,
            }),
            false => None,
        };
        let _share = gateway.requests.take(&caller.tenant, 1)?;
        gateway.body_memory.take(&caller.tenant, 0)?;

        let path = Path::<HashMap<String, String>>::from_request_parts(&mut request, &()).await;
        let mut path = path.map_err(|rejection| Problem::invalid(rejection.body_text()))?.0;
        let mut part = |name| path.remove(name).unwrap_or_default();
        let (namespace, name, item) = (part("namespace"), part("name"), part("group") + &part("key"));
        check_name(NameKind::Namespace, &namespace).map_err(Problem::invalid)?;
        check_name(NameKind::Stream, &name).map_err(Problem::invalid)?;
        let admission = Arc::new(Admission { gateway, caller, _share, _reading, _busy: busy });
        Ok(Call {
            admission,
            name: (namespace, name).into(),
            item,
            body: Bytes::new(),
            headers: request.headers,
            query,
        })
    }

    pub async fn read_body(&mut self, body: Body) -> Result<(), Problem> {
        if self.header("content-encoding")?.is_some_and(|encoding| encoding != "identity") {
            let message =
                "the gateway does not decompress; remove Content-Encoding to store the body as it is";
            return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "invalid_request", message));
        }
        let expected = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        if expected > BODY_BYTES_MAX {
            return Err(too_large(BODY_BYTES_MAX));
        }
        let mut share = self.admission.gateway.body_memory.charge(&self.admission.caller.tenant, 0);
        let (mut chunks, mut bytes) =
            (body.into_data_stream(), Vec::with_capacity(expected.min(RESERVED_BYTES)));
        let read = async {
            while let Some(chunk) = chunks.next().await {
                let chunk =
                    chunk.map_err(|error| Problem::invalid(format!("cannot read the body: {error}")))?;
                if bytes.len() + chunk.len() > BODY_BYTES_MAX {
                    return Err(too_large(BODY_BYTES_MAX));
                }
                share.grow(chunk.len())?;
                bytes.extend_from_slice(&chunk);
            }
            Ok(())
        };
        let slow = |_| {
            let message = format!("the body did not arrive within {} s", BODY_TIMEOUT.as_secs());
            Problem::new(StatusCode::REQUEST_TIMEOUT, "too_slow", message)
        };
        tokio::time::timeout(BODY_TIMEOUT, read).await.map_err(slow)??;
        self.body = Bytes::from_owner(Charged { bytes: bytes.into(), _share: share, _admission: None });
        Ok(())
    }

    /// The query's names and values, still percent-encoded.
    pub fn parameters(&self) -> impl Iterator<Item = (&str, &str)> {
        let pairs = self.query.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
        pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
    }

    /// Parses the query without the parameters in `raw`.
    pub fn query<Q: DeserializeOwned>(&self, raw: &[&str]) -> Result<Q, Problem> {
        let pairs = self.parameters().filter(|(name, _)| !raw.contains(name));
        let pairs = Vec::from_iter(pairs.map(|(name, value)| format!("{name}={value}")));
        let query: Uri = format!("/?{}", pairs.join("&")).parse().map_err(Problem::invalid)?;
        // The parser would replace invalid bytes, and so change a key.
        let pairs = Query::<Vec<(String, String)>>::try_from_uri(&query).unwrap_or_default();
        let replaced: usize = pairs.iter().map(|(_, value)| value.matches('\u{fffd}').count()).sum();
        if replaced > 0 && replaced > query.to_string().to_uppercase().matches("%EF%BF%BD").count() {
            return Err(Problem::invalid("the query is not valid UTF-8"));
        }
        Query::try_from_uri(&query)
            .map(|query| query.0)
            .map_err(|error| unparsed("query", error.source().unwrap_or(&error).to_string()))
    }

    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        if self.body.len() > DOCUMENT_BYTES_MAX {
            Err(too_large(DOCUMENT_BYTES_MAX))
        } else {
            self.json_of_any_size()
        }
    }

    /// For a type that bounds its own lists.
    pub fn json_of_any_size<'a, T: Deserialize<'a>>(&'a self) -> Result<T, Problem> {
        serde_json::from_slice(&self.body).map_err(|error| {
            // Tracking the path is slow, so only a body that has failed is parsed that way.
            let tracked = serde_path_to_error::deserialize::<_, T>(
                &mut serde_json::Deserializer::from_slice(&self.body),
            );
            unparsed("body", tracked.err().map_or_else(|| error.to_string(), |error| error.to_string()))
        })
    }

    pub fn header(&self, name: &'static str) -> Result<Option<&str>, Problem> {
        header(&self.headers, name)
    }

    /// Rejects a `Felix-*` header that is not one of `known`, because the route would silently ignore it.
    pub fn check_felix_headers(&self, known: &[&str]) -> Result<(), Problem> {
        let known = || known.iter().copied().chain(["Felix-Tenant"]);
        let is_unknown = |name: &&str| {
            name.starts_with("felix-") && !known().any(|listed| listed.eq_ignore_ascii_case(name))
        };
        let Some(name) = self.headers.keys().map(HeaderName::as_str).find(is_unknown) else { return Ok(()) };
        let known = Vec::from_iter(known()).join(", ");
        Err(Problem::invalid(format!(
            "this route does not take the header {}; it takes {known}",
            excerpt(name)
        )))
    }

    pub fn is_json(&self) -> bool {
        has_type(&self.headers, CONTENT_TYPE, JSON)
    }

    pub fn wants_events(&self) -> bool {
        has_type(&self.headers, ACCEPT, EVENT_STREAM)
    }

    /// Whether `Accept` has this parameter. Unlike one in the query, it does not make an older gateway fail the request.
    pub fn accepts(&self, parameter: &str) -> bool {
        has_type(&self.headers, ACCEPT, parameter)
    }

    /// A deduplication id. It has no spaces, so the ids of a batch, which do, never equal it.
    pub fn idempotency_key(&self) -> Result<Option<&str>, Problem> {
        match self.header("idempotency-key")? {
            Some(key) if !(1..=120).contains(&key.len()) || key.contains(' ') => {
                Err(Problem::invalid("Idempotency-Key must have 1 to 120 characters and no spaces"))
            }
            key => Ok(key),
        }
    }

    /// The response to a read, which is refused if there is no memory for it.
    pub fn reply_to_read(&self, media_type: &'static str, bytes: Bytes) -> Reply {
        let share = self.admission.gateway.body_memory.take(&self.admission.caller.tenant, bytes.len())?;
        let charged = Charged { bytes, _share: share, _admission: Some(self.admission.clone()) };
        Ok(([(CONTENT_TYPE, media_type)], Bytes::from_owner(charged)).into_response())
    }

    /// A JSON response that is never refused.
    pub fn reply(&self, document: &impl Serialize) -> Reply {
        Ok(([(CONTENT_TYPE, JSON)], self.admission.charge(encode(document))).into_response())
    }
}

impl Admission {
    /// Keeps the request in flight, and counts the bytes, until they have been written.
    pub fn charge(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        self.charge_to(&self.gateway.body_memory, bytes)
    }

    pub fn charge_to(self: &Arc<Self>, pool: &Arc<Pool>, bytes: Bytes) -> Bytes {
        let share = pool.charge(&self.caller.tenant, bytes.len());
        Bytes::from_owner(Charged { bytes, _share: share, _admission: Some(self.clone()) })
    }
}

pub fn encode(document: &impl Serialize) -> Bytes {
    serde_json::to_vec(document).expect("a document has string keys").into()
}

fn header<'a>(headers: &'a HeaderMap, name: &'static str) -> Result<Option<&'a str>, Problem> {
    let invalid = |_| Problem::invalid(format!("the header {name} must be ASCII"));
    headers.get(name).map(|value| value.to_str().map_err(invalid)).transpose()
}

/// Whether a header names a media type.
fn has_type(headers: &HeaderMap, name: HeaderName, wanted: &str) -> bool {
    let types = headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    types.split([',', ';']).any(|listed| listed.trim().eq_ignore_ascii_case(wanted))
}

/// Whether the request is an event stream or a poll, which can stay in flight without doing anything.
fn may_idle(request: &Parts) -> bool {
    #[derive(Deserialize)]
    struct Follow {
        follow: bool,
    }
    let route = request.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
    match request.method {
        Method::GET => {
            route.ends_with("/keys")
                || has_type(&request.headers, ACCEPT, EVENT_STREAM)
                || Query::<Follow>::try_from_uri(&request.uri).is_ok_and(|query| query.follow)
        }
        _ => route.ends_with("/poll"),
    }
}

fn credential<'a>(request: &'a Parts, in_query: Option<&'a str>) -> Result<Credential<'a>, Problem> {
    let tenant = header(&request.headers, "felix-tenant")?;
    let value = request.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.split_once(' '));
    match (value, in_query.map(|secret| Credential { secret, tenant })) {
        (Some((scheme, secret)), _) if scheme.eq_ignore_ascii_case("bearer") => {
            Ok(Credential { secret: secret.trim(), tenant })
        }
        // URLs end up in logs.
        (_, Some(token)) if request.method == Method::GET && !token.is_key() => Ok(token),
        (_, Some(_)) => Err(Problem::unauthenticated("access_token takes only a token, and only in a GET")),
        _ => Err(Problem::unauthenticated("send `Authorization: Bearer` with a token or a service key")),
    }
}

fn too_large(limit: usize) -> Problem {
    Problem::too_large(format!("the body may have at most {}", show_size(limit as u64)))
}

/// The cause may quote a long value.
fn unparsed(what: &str, cause: String) -> Problem {
    let cause = if cause.len() > 512 { excerpt(&cause) } else { cause };
    Problem::invalid(format!("invalid {what}: {cause}"))
}
