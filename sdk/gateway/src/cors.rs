//! The headers that protect browsers, and those that let listed origins call the gateway.
//! Invariants: no response is rendered as a page or cached; cookies are never involved.

use axum::http::header::ORIGIN;
use axum::http::{HeaderMap, HeaderValue, Uri};

const ALWAYS: [(&str, &str); 3] = [
    ("cache-control", "no-store"),
    ("x-content-type-options", "nosniff"),
    ("content-security-policy", "default-src 'none'; sandbox"),
];
const FOR_LISTED: [(&str, &str); 4] = [
    ("access-control-allow-methods", "GET, POST, PUT, DELETE"),
    (
        "access-control-allow-headers",
        "authorization, content-type, felix-delay, felix-deliver-at, felix-id, felix-tenant, idempotency-key, \
         if-match, if-none-match, last-event-id, traceparent, tracestate",
    ),
    ("access-control-expose-headers", "etag, retry-after"),
    ("access-control-max-age", "600"),
];

/// Parses an origin into the form in which browsers send it.
///
/// # Errors Anything but a scheme, a host and a port.
pub fn origin(text: &str) -> Result<String, String> {
    let origin = text.trim().trim_end_matches('/').to_ascii_lowercase();
    let parsed = origin.parse::<Uri>().ok().filter(|_| !origin.contains(['*', '@', '?', '#']));
    match parsed.as_ref().map(|uri| (uri.scheme_str(), uri.path(), uri.port_u16())) {
        Some((Some("http"), "/", Some(80)) | (Some("https"), "/", Some(443))) => {
            Ok(origin.rsplit_once(':').map_or(&*origin, |(rest, _)| rest).to_owned())
        }
        Some((Some("http" | "https"), "/", _)) => Ok(origin),
        _ => Err("expected an origin without a path or wildcard, such as https://app.example.com".to_owned()),
    }
}

/// The request's origin, if it is listed.
pub fn listed(origins: &[String], request: &HeaderMap) -> Option<HeaderValue> {
    request.get(ORIGIN).filter(|origin| origins.iter().any(|allowed| allowed == *origin)).cloned()
}

pub fn add_headers(response: &mut HeaderMap, origin: Option<HeaderValue>) {
    for (name, value) in ALWAYS.into_iter().chain(origin.iter().flat_map(|_| FOR_LISTED)) {
        response.insert(name, HeaderValue::from_static(value));
    }
    if let Some(origin) = origin {
        response.insert("access-control-allow-origin", origin);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_normalized_or_rejected() {
        assert_eq!(origin(" HTTPS://App.example.com:443/").unwrap(), "https://app.example.com");
        assert_eq!(origin("http://[::1]:3000").unwrap(), "http://[::1]:3000");
        for text in ["", "*", "null", "app.example.com", "https://*.example.com", "https://a/ui", "ftp://a"] {
            assert!(origin(text).is_err(), "{text}");
        }
    }
}
