//! HTTP calls to servers on loopback. Scope: functions.

use std::net::{Ipv4Addr, SocketAddr};

use serde_json::Value;

use crate::DEADLINE;

/// The value for `FELIX_BOOTSTRAP_TOKEN`. Every call presents it.
pub const BOOTSTRAP_TOKEN: &str = "a-bootstrap-token-for-tests";
/// The query with which creating a stream returns once every core of every live broker routes it.
pub const UNTIL_SERVED: &str = "?wait_ms=25000";

/// Returns the status and the body, which is a string unless it is JSON.
///
/// # Errors
/// There was no complete response.
pub fn try_call(
    method: &str,
    url: &str,
    bearer: Option<&str>,
    body: Option<&Value>,
) -> Result<(u16, Value), ureq::Error> {
    let config =
        ureq::Agent::config_builder().http_status_as_error(false).timeout_global(Some(DEADLINE)).proxy(None);
    let mut request = ureq::http::Request::builder()
        .method(method)
        .uri(url)
        .header("content-type", "application/json")
        .header("x-felix-bootstrap-token", BOOTSTRAP_TOKEN);
    if let Some(bearer) = bearer {
        request = request.header("authorization", format!("Bearer {bearer}"));
    }
    let request = request.body(body.map(Value::to_string).unwrap_or_default())?;
    let mut response = config.build().new_agent().run(request)?;
    let text = response.body_mut().read_to_string()?;
    Ok((response.status().as_u16(), serde_json::from_str(&text).unwrap_or(Value::String(text))))
}

/// Like [`try_call`], for a server that must respond.
pub fn call(method: &str, url: &str, bearer: Option<&str>, body: Option<&Value>) -> (u16, Value) {
    try_call(method, url, bearer, body).unwrap_or_else(|error| panic!("{method} {url}: {error}"))
}

/// Any port of a loopback address that only this process uses. On 127.0.0.1, another test may still be calling a port
/// that was reused.
pub fn private_address() -> SocketAddr {
    (Ipv4Addr::from(0x7f40_0000 | std::process::id()), 0).into()
}
