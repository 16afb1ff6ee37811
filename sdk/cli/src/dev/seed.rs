//! Seeds a development cluster with a tenant, a namespace, an in-memory stream and a durable one. Scope: per start.
//! Invariants: existing resources are left unchanged. All functions block.

use felix_control::{BootstrapAnswer, BootstrapRequest, Namespace, NamespaceCreate, Stream, StreamCreate};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Kind, Outcome};
use felix_sdk_tools::output::remark;

use super::{NAMESPACE, TENANT};

/// The replication factor of durable streams, given enough brokers.
pub const REPLICAS: u16 = 3;

/// A stream to create.
#[derive(Clone, Copy, Debug)]
pub struct Seed<'a> {
    pub name: &'a str,
    pub shards: u32,
    /// On disk.
    pub durable: bool,
}

/// Creates the tenant and its signing key, on the first start.
///
/// # Errors The control plane's error.
pub fn tenant(bootstrap: &Api) -> Outcome {
    let path = ["internal", "bootstrap", "tenants", TENANT, "initialize"];
    let body = BootstrapRequest {
        display_name: "Demonstration".to_owned(),
        initial_admin_principals: vec!["developer".to_owned()],
        ..BootstrapRequest::default()
    };
    match bootstrap.post::<BootstrapAnswer>(&path, &body) {
        // A tenant is bootstrapped once.
        Err(failure) if failure.kind != Kind::Conflict => Err(failure),
        _ => Ok(()),
    }
}

/// Creates the namespace and the first streams if they are missing.
///
/// # Errors The control plane's error.
pub fn catalog(api: &Api, first_streams: &[Seed<'_>]) -> Outcome {
    let namespaces = ["v1", "tenants", TENANT, "namespaces"];
    let held = api.list::<Namespace>(&namespaces, "")?;
    if held.iter().all(|item| item.namespace != NAMESPACE) {
        let body = NamespaceCreate { namespace: NAMESPACE.to_owned(), display_name: String::new() };
        api.post::<Namespace>(&namespaces, &body)?;
    }
    first_streams.iter().try_for_each(|seed| stream(api, *seed))
}

/// The path of all streams.
const STREAMS: [&str; 6] = ["v1", "tenants", TENANT, "namespaces", NAMESPACE, "streams"];

/// Creates a stream if it is missing.
///
/// # Errors The control plane's error.
pub fn stream(api: &Api, seed: Seed<'_>) -> Outcome {
    match api.get::<Stream>(&[&STREAMS[..], &[seed.name]].concat()) {
        Ok(held) => {
            if held.durable != seed.durable {
                let place = if held.durable { "on disk" } else { "in memory" };
                remark(&format!("the stream `{}` already exists {place}; leaving it unchanged", seed.name));
            }
            return Ok(());
        }
        Err(failure) if failure.kind != Kind::NotFound => return Err(failure),
        Err(_) => {}
    }
    let body =
        StreamCreate { shards: seed.shards, durable: Some(seed.durable), ..StreamCreate::new(seed.name) };
    api.post::<Stream>(&STREAMS, &body).map(drop)
}

/// Deletes a stream and its records. Returns whether it existed.
///
/// # Errors The control plane's error.
pub fn delete(api: &Api, name: &str) -> Outcome<bool> {
    match api.delete(&[&STREAMS[..], &[name]].concat()) {
        Ok(()) => Ok(true),
        Err(failure) if failure.kind == Kind::NotFound => Ok(false),
        Err(failure) => Err(failure),
    }
}
