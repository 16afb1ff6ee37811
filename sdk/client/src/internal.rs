//! What the CLI, the gateway and the bridge need beyond the public API. Like the hidden methods of public types, it may
//! change in any release.

use std::sync::Arc;

use crate::debug::debug_fields;
use crate::{Client, ClientBuilder, Counters, Error, Group, RequestError, StreamName};

pub use crate::address::HostPort;
pub use crate::backoff::{Backoff, jitter_seed};
pub use crate::client::env::{
    CONTEXT_DIR_ENV, DEFAULT_CONTEXT, context_path, current_context, current_context_path,
};
pub use crate::connection::{Link, decode, unexpected};
#[cfg(feature = "refresh")]
pub use crate::credential::{CredentialError, UNREACHABLE};
pub use crate::group::ids::effect_id;
pub use crate::group::kept::KeptSettings;
pub use crate::group::order::Order;
pub use crate::group::{Polled, millis, time};
#[cfg(feature = "refresh")]
pub use crate::http::{Http, NoResponse, Response, path};
pub use crate::learned::Learned;
pub use crate::read_buffer::{Reservation, SharedMemory, Stage};
pub use crate::record::check_id;
pub use crate::tls::{CertificateFiles, default_provider};
pub use crate::token::{REFUSED, TIMED_OUT, expiry_refusal, one_token};

/// Validates a name, and gives it the client's namespace if it has none.
pub fn resolve(client: &Client, name: StreamName) -> Result<StreamName, Error> {
    client.shared.resolve(name)
}

/// Fails if the builder's CA or certificate files cannot be used. Blocking.
pub fn check_tls_files(builder: &ClientBuilder) -> Result<(), Error> {
    builder.transport().map(drop)
}

/// The connection that the client uses for lookups.
pub async fn entry_link(client: &Client) -> Result<Arc<Link>, Error> {
    client.shared.entry().await
}

/// Whether a broker has made this identity of a `SharedClient` use a connection of its own.
pub fn has_own_connection(client: &Client) -> bool {
    client.shared.live_links().iter().any(|link| !link.is_shared())
}

/// Whether the client watches the cluster's brokers.
pub fn watches_brokers(client: &Client) -> bool {
    client.shared.monitor.is_running()
}

/// Whether the group follows its shards from one leader to the next.
pub fn follows_leaders(group: &Group) -> bool {
    group.place.leaders.is_followed()
}

/// The number of shards that the group's stream had before it gained any.
pub async fn original_shard_count(group: &Group) -> Result<u32, RequestError> {
    let route = group.place.leaders.route().await?;
    Ok(route.growth.first().map_or(route.shards.shards, |growth| growth.from))
}

/// Fails if the cache of these counters does not exist.
pub async fn require_cache(counters: &Counters) -> Result<(), RequestError> {
    counters.place.shard_count().await.map(drop)
}

debug_fields!(Link {});
debug_fields!(Order {});
debug_fields!(Polled {});
#[cfg(feature = "refresh")]
debug_fields!(NoResponse {});
#[cfg(feature = "refresh")]
debug_fields!(Response { status });
