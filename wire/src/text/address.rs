//! The `host:port` syntax.

use std::net::{SocketAddr, ToSocketAddrs};

use super::excerpt;

/// Splits `host:port` or `[ipv6]:port` and removes the brackets. The port is optional if there is a default.
///
/// # Errors
/// A missing host, a bad port, or an IPv6 address without brackets (`::1:5` is ambiguous).
pub fn host_port(text: &str, default_port: Option<u16>) -> Result<(&str, u16), String> {
    let text = text.trim();
    let invalid = || format!("`{}` is not host:port, such as localhost:5000 or [::1]:5000", excerpt(text));
    let (host, rest) = match text.strip_prefix('[') {
        Some(bracketed) => bracketed.split_once(']').ok_or_else(invalid)?,
        None => text.split_at(text.find(':').unwrap_or(text.len())),
    };
    let port = match rest.strip_prefix(':') {
        Some(port) => port.parse().ok(),
        None => default_port.filter(|_| rest.is_empty()),
    };
    // The resolver would read a lone port, such as `5000`, as an IPv4 address.
    let is_port = rest.is_empty() && host.parse::<u32>().is_ok();
    if host.is_empty() || host.contains([' ', '/']) || is_port {
        return Err(invalid());
    }
    Ok((host, port.ok_or_else(invalid)?))
}

/// Parses `host:port` and resolves a host name, preferring IPv4. Blocks during the lookup.
///
/// # Errors
/// As [`host_port`], or a name that does not resolve.
pub fn socket_addr(text: &str) -> Result<SocketAddr, String> {
    if let Ok(addr) = text.parse() {
        return Ok(addr);
    }
    let (host, port) = host_port(text, None)?;
    (host, port)
        .to_socket_addrs()
        .map_err(|error| format!("cannot resolve `{}`: {error}", excerpt(host)))?
        .min_by_key(SocketAddr::is_ipv6)
        .ok_or_else(|| format!("`{}` has no address", excerpt(host)))
}
