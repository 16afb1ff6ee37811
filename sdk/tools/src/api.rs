//! Requests to the control plane over HTTP, blocking. Scope: per command.
//! Owns: the bearer token, paging, and mapping responses to exit statuses.
//! Invariants: a write that may have happened is never reported as refused.
//! Not here: the documents (`felix_wire::control`), connections and retries (`felix_sdk_client`).

pub use felix_control::percent_encode as encode;
use felix_control::{ErrorBody, Page};
use felix_sdk_client::internal::{Http, NoResponse, Response, path};
use felix_wire::text::excerpt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::http::Method;

use crate::claims::explain;
use crate::failure::{Failure, Kind, Outcome, silent};
use crate::output::remark;
use crate::settings::{Secret, Settings};

/// Entries per page.
const PAGE_LIMIT: &str = "limit=1000";
const BOOTSTRAP_HEADER: &str = "X-Felix-Bootstrap-Token";

/// How requests authenticate.
#[derive(Clone, Debug)]
enum Credential {
    None,
    Bearer(Secret),
    Bootstrap(Secret),
}

/// One control plane, or its bootstrap listener.
#[derive(Clone, Debug)]
pub struct Api {
    http: Http,
    credential: Credential,
}

/// A successful response: whether it created something, and its document.
#[derive(Debug)]
pub struct Reply<T> {
    pub created: bool,
    pub document: T,
}

impl Api {
    /// The API that the settings name.
    ///
    /// # Errors
    /// `Usage` when they name none, or an invalid one.
    pub fn of(settings: &Settings) -> Outcome<Api> {
        let credential = settings.controlplane_token().cloned().map_or(Credential::None, Credential::Bearer);
        Api::with(settings, credential)
    }

    /// The same API with another bearer token.
    ///
    /// # Errors
    /// As [`Api::of`].
    pub fn of_bearer(settings: &Settings, token: Secret) -> Outcome<Api> {
        Api::with(settings, Credential::Bearer(token))
    }

    /// The API at `url` with a bearer token.
    ///
    /// # Errors
    /// `Usage` when the URL is invalid.
    pub fn bearer(url: &str, token: Secret) -> Outcome<Api> {
        Api::new(url, Credential::Bearer(token))
    }

    /// The bootstrap listener at `url`.
    ///
    /// # Errors
    /// `Usage` when the URL is invalid.
    pub fn bootstrap(url: &str, secret: Secret) -> Outcome<Api> {
        Api::new(url, Credential::Bootstrap(secret))
    }

    /// The bearer token that requests carry.
    pub fn token(&self) -> Option<&Secret> {
        match &self.credential {
            Credential::Bearer(token) => Some(token),
            Credential::None | Credential::Bootstrap(_) => None,
        }
    }

    fn new(url: &str, credential: Credential) -> Outcome<Api> {
        Ok(Api { http: Http::new(url, None).map_err(Failure::usage)?, credential })
    }

    fn with(settings: &Settings, credential: Credential) -> Outcome<Api> {
        let http =
            Http::learning(settings.controlplane_url()?, settings.controlplane_ca_file(), settings.learned());
        Ok(Api { http: http.map_err(Failure::usage)?, credential })
    }

    /// # Errors
    /// `NotFound`, `Refused`, `Unreachable`.
    pub fn get<T: DeserializeOwned>(&self, segments: &[&str]) -> Outcome<T> {
        let body = self.exchange(&Method::GET, &path(segments), None)?.1;
        document(&body)
    }

    /// A read whose arguments are in the query string, already encoded.
    ///
    /// # Errors
    /// As [`Api::get`].
    pub fn query<T: DeserializeOwned>(&self, segments: &[&str], query: &str) -> Outcome<T> {
        document(&self.exchange(&Method::GET, &format!("{}?{query}", path(segments)), None)?.1)
    }

    /// All pages of a listing. `query` is empty or `name=value` pairs, already encoded.
    ///
    /// # Errors
    /// As [`Api::get`].
    pub fn list<T: DeserializeOwned>(&self, segments: &[&str], query: &str) -> Outcome<Vec<T>> {
        let mut items = Vec::new();
        let mut cursor = String::new();
        loop {
            let mut target = format!("{}?{PAGE_LIMIT}", path(segments));
            for part in [query, &cursor] {
                if !part.is_empty() {
                    target.push('&');
                    target.push_str(part);
                }
            }
            let page: Page<T> = document(&self.exchange(&Method::GET, &target, None)?.1)?;
            items.extend(page.items);
            match page.next_cursor.filter(|next| !next.is_empty()) {
                Some(next) => cursor = format!("cursor={}", encode(&next)),
                None => return Ok(items),
            }
        }
    }

    /// # Errors
    /// As [`Api::get`], and `OutcomeUnknown`.
    pub fn post<T: DeserializeOwned>(&self, segments: &[&str], body: &impl Serialize) -> Outcome<Reply<T>> {
        let (status, bytes) = self.exchange(&Method::POST, &path(segments), Some(json(body)?))?;
        Ok(Reply { created: status == 201, document: confirmation(&bytes)? })
    }

    /// A POST without a body.
    ///
    /// # Errors
    /// As [`Api::post`].
    pub fn post_empty<T: DeserializeOwned>(&self, segments: &[&str]) -> Outcome<T> {
        confirmation(&self.exchange(&Method::POST, &path(segments), None)?.1)
    }

    /// A write whose arguments are in the query string, already encoded.
    ///
    /// # Errors
    /// As [`Api::post`].
    pub fn write<T: DeserializeOwned>(&self, method: &Method, segments: &[&str], query: &str) -> Outcome<T> {
        confirmation(&self.exchange(method, &format!("{}?{query}", path(segments)), None)?.1)
    }

    /// # Errors
    /// As [`Api::post`].
    pub fn patch<T: DeserializeOwned>(&self, segments: &[&str], body: &impl Serialize) -> Outcome<T> {
        self.send(&Method::PATCH, segments, body)
    }

    /// A PATCH with a `query` of `name=value` pairs, already encoded.
    ///
    /// # Errors
    /// As [`Api::post`].
    pub fn patch_with<T: DeserializeOwned>(
        &self,
        segments: &[&str],
        query: &str,
        body: &impl Serialize,
    ) -> Outcome<T> {
        let target = format!("{}?{query}", path(segments));
        confirmation(&self.exchange(&Method::PATCH, &target, Some(json(body)?))?.1)
    }

    /// # Errors
    /// As [`Api::post`].
    pub fn send<T: DeserializeOwned>(
        &self,
        method: &Method,
        segments: &[&str],
        body: &impl Serialize,
    ) -> Outcome<T> {
        confirmation(&self.exchange(method, &path(segments), Some(json(body)?))?.1)
    }

    /// A write whose response has no body.
    ///
    /// # Errors
    /// As [`Api::post`].
    pub fn change(&self, method: &Method, segments: &[&str], body: &impl Serialize) -> Outcome {
        no_content(self.exchange(method, &path(segments), Some(json(body)?))?)
    }

    /// # Errors
    /// As [`Api::post`].
    pub fn delete(&self, segments: &[&str]) -> Outcome {
        no_content(self.exchange(&Method::DELETE, &path(segments), None)?)
    }

    /// [`Api::delete`] with a query string, already encoded.
    ///
    /// # Errors
    /// As [`Api::post`].
    pub fn delete_with(&self, segments: &[&str], query: &str) -> Outcome {
        no_content(self.exchange(&Method::DELETE, &format!("{}?{query}", path(segments)), None)?)
    }

    /// A PUT with a query string, already encoded.
    ///
    /// # Errors
    /// As [`Api::post`].
    pub fn put_with<T: DeserializeOwned>(
        &self,
        segments: &[&str],
        query: &str,
        body: &impl Serialize,
    ) -> Outcome<T> {
        confirmation(
            &self.exchange(&Method::PUT, &format!("{}?{query}", path(segments)), Some(json(body)?))?.1,
        )
    }

    /// [`Api::change`] with a query string, already encoded.
    ///
    /// # Errors
    /// As [`Api::post`].
    pub fn change_with(
        &self,
        method: &Method,
        segments: &[&str],
        query: &str,
        body: &impl Serialize,
    ) -> Outcome {
        no_content(self.exchange(method, &format!("{}?{query}", path(segments)), Some(json(body)?))?)
    }

    fn exchange(&self, method: &Method, target: &str, body: Option<Vec<u8>>) -> Outcome<(u16, Vec<u8>)> {
        let send = |header: Option<(&str, &str)>| {
            self.http
                .send(method, target, header, body.as_deref())
                .map_err(|failure| no_response(method, &failure))
        };
        let bearer = |token: &str| send(Some(("Authorization", &format!("Bearer {token}"))));
        let mut token = String::new();
        let response = match &self.credential {
            Credential::None => send(None)?,
            Credential::Bootstrap(secret) => send(Some((BOOTSTRAP_HEADER, &secret.read()?)))?,
            Credential::Bearer(secret) => {
                token = secret.read()?;
                match bearer(&token)? {
                    Response { status: 401, .. } if matches!(secret, Secret::Credential(..)) => {
                        bearer(&secret.replace(Some(&token))?)?
                    }
                    response => response,
                }
            }
        };
        if response.is_success() {
            return Ok((response.status, response.body));
        }
        if response.found_no_active() {
            return Err(Failure::new(Kind::Unreachable, response.message()));
        }
        let refusal = refused(method, response.status, response.error(), &response.body);
        Err(match (response.status, &self.credential) {
            (300..=399, _) => {
                let (url, location) = (self.http.url(), excerpt(&response.location.unwrap_or_default()));
                let why = format!(
                    "{url} redirected the request to `{location}`; set --controlplane-url to the control plane itself"
                );
                Failure::new(Kind::Refused, why)
            }
            (401, Credential::Bearer(_)) => explain(refusal, &token),
            (401, Credential::None) => Failure::new(
                refusal.kind,
                "the control plane requires a token; pass --controlplane-token-file (--token-file is for brokers)",
            ),
            _ => refusal,
        })
    }
}

fn no_content(response: (u16, Vec<u8>)) -> Outcome {
    match response {
        (204, _) => Ok(()),
        (status, body) => Err(Failure::new(Kind::OutcomeUnknown, unexpected(status, &body))),
    }
}

/// No response: nothing was sent, or a write may have been applied.
fn no_response(method: &Method, failure: &NoResponse) -> Failure {
    match &failure.error {
        error @ (ureq::Error::BadUri(_) | ureq::Error::Http(_)) => {
            Failure::usage(format!("{}: {error}", failure.url))
        }
        _ if failure.tls_error().is_some() => Failure::new(Kind::Unreachable, failure.to_string()),
        _ if failure.was_never_sent() => {
            Failure::new(Kind::Unreachable, silent(&failure.url, &failure.to_string()))
        }
        _ => Failure::new(
            if method == Method::GET { Kind::Unreachable } else { Kind::OutcomeUnknown },
            failure.to_string(),
        ),
    }
}

pub fn refused(method: &Method, status: u16, error: Option<ErrorBody>, bytes: &[u8]) -> Failure {
    let code = error.as_ref().map(|error| error.code.as_str()).unwrap_or_default();
    let kind = match (status, code) {
        (404, _) => Kind::NotFound,
        (409, _) => Kind::Conflict,
        // The write may have happened.
        (503, "unavailable") | (500, _) if *method != Method::GET => Kind::OutcomeUnknown,
        // Without a code the error is a gateway's, which may have forwarded the request.
        (500.., "") | (502 | 504, _) if *method != Method::GET => Kind::OutcomeUnknown,
        (502..=504, "" | "unavailable" | "store_unavailable") => Kind::Unreachable,
        _ => Kind::Refused,
    };
    let message = match &error {
        Some(error) => error.message.clone(),
        None => unexpected(status, bytes),
    };
    let message = match kind {
        Kind::OutcomeUnknown if error.is_none() => format!("{message}; the change may have been applied"),
        _ => message,
    };
    Failure::new(kind, message)
}

fn unexpected(status: u16, body: &[u8]) -> String {
    format!(
        "unexpected HTTP {status} response from --controlplane-url: `{}`",
        excerpt(String::from_utf8_lossy(body).trim())
    )
}

/// Parses the response to a write and prints its warnings.
/// If it is not the expected document, nothing shows whether the write was applied.
fn confirmation<T: DeserializeOwned>(bytes: &[u8]) -> Outcome<T> {
    print_warnings(bytes);
    document(bytes).map_err(|failure| Failure::new(Kind::OutcomeUnknown, failure.message))
}

fn print_warnings(bytes: &[u8]) {
    let response: Value = serde_json::from_slice(bytes).unwrap_or_default();
    for warning in response["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        remark(&format!("warning: {warning}"));
    }
}

fn json(body: &impl Serialize) -> Outcome<Vec<u8>> {
    serde_json::to_vec(body).map_err(|error| Failure::other(error.to_string()))
}

fn document<T: DeserializeOwned>(bytes: &[u8]) -> Outcome<T> {
    serde_json::from_slice(bytes).map_err(|error| {
        Failure::new(
            Kind::Refused,
            format!("cannot parse the response ({}); check --controlplane-url", excerpt(&error.to_string())),
        )
    })
}

#[cfg(test)]
mod tests;
