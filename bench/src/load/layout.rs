//! Queries the server before a run for the stream's shard count and each shard's core.
//! Scope: one short connection before a run. Owns: nothing afterwards.
//! Invariants: a request is sent only if the server announces support for it; every wait has a deadline.
//! Not here: publishing (`lane`), reading (`reader`).

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_wire::client::{Message, ShardKind, ShardOwners, StreamShards};
use felix_wire::features::Features;
use felix_wire::id::RequestId;
use felix_wire::routing::{KeyMapping, shard_for};

use super::dialog::Dialog;
use super::endpoint::Endpoint;
use super::{LoadError, auth_frame};
use crate::shape::Keys;
use crate::target::{Route, Routing, Target};

/// For each response.
const DEADLINE: Duration = Duration::from_secs(10);
/// How long to retry while the stream is unknown, since a new stream is not served at once.
const UNKNOWN_PATIENCE: Duration = Duration::from_secs(5);
const UNKNOWN_PAUSE: Duration = Duration::from_millis(50);
/// Keys tried per shard when searching for a key that routes to a given shard. The hash is uniform, so a few suffice.
const KEY_TRIES: u64 = 1_000;

/// A stream's shards and their placement, as the server reported them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Layout {
    /// The stream's shard count; 1 if the server cannot report it.
    pub width: u32,
    pub mapping: KeyMapping,
    /// The core of each shard, if the server reports it.
    pub cores: Vec<Option<u16>>,
    /// The node id of each shard's leader.
    pub leaders: Vec<Option<String>>,
}

impl Layout {
    /// A layout whose placement is unknown.
    pub(crate) fn new(width: u32, mapping: KeyMapping) -> Layout {
        Layout { width, mapping, cores: Vec::new(), leaders: Vec::new() }
    }

    /// Fails if `stream` has fewer than `wanted` shards.
    pub(crate) fn require(&self, stream: &str, wanted: u32) -> Result<(), LoadError> {
        if self.width < wanted {
            return Err(LoadError::TooFewShards { stream: stream.to_owned(), width: self.width, wanted });
        }
        Ok(())
    }

    /// The core of the server that owns a shard.
    #[must_use]
    pub(crate) fn core_of(&self, shard: u32) -> Option<u16> {
        self.cores.get(shard as usize).copied().flatten()
    }

    /// A core of the server that has other shards, but not this one.
    #[must_use]
    pub(crate) fn core_without(&self, shard: u32) -> Option<u16> {
        let right = self.core_of(shard)?;
        self.cores.iter().flatten().copied().find(|core| *core != right)
    }

    /// The index in `routing.brokers` of the shard's leader.
    fn leader(&self, routing: &Routing, shard: u32) -> Option<usize> {
        let id = self.leaders.get(shard as usize)?.as_ref()?;
        routing.brokers.iter().position(|(known, _)| known == id)
    }

    /// The broker for the `nth` connection that uses `shard`. `None` if the leader is not among the brokers.
    pub(crate) fn broker_for(
        &self,
        routing: &Routing,
        route: Route,
        shard: u32,
        nth: u32,
    ) -> Option<SocketAddr> {
        let (leader, count) = (self.leader(routing, shard)?, routing.brokers.len());
        let step = match route {
            Route::Leader => 0,
            Route::Forwarded => 1 + nth as usize % (count - 1).max(1),
            // Counting from the leader makes the forwarded share independent of placement.
            Route::Any => nth as usize,
        };
        Some(routing.brokers[(leader + step) % count].1)
    }

    /// A key that routes to each shard. `None` for a single shard, which needs no key, and for a shape without keys.
    #[must_use]
    pub(crate) fn keys(&self, keys: Keys) -> Vec<Option<Bytes>> {
        let mut found = vec![None; self.width as usize];
        let mut missing = if self.width <= 1 || keys == Keys::Plain { 0 } else { self.width };
        for number in 0..KEY_TRIES * u64::from(self.width) {
            if missing == 0 {
                break;
            }
            let key = Bytes::from(format!("k{number}"));
            let shard = shard_for(Some(&key), self.width, self.mapping).get();
            if let slot @ None = &mut found[shard as usize] {
                *slot = Some(key);
                missing -= 1;
            }
        }
        found
    }
}

/// Queries the server. In a cluster, waits until every broker knows the stream and takes each core from the shard's
/// leader.
///
/// # Errors
/// The server is unreachable, rejects the token, or does not know the stream.
pub(crate) fn query(endpoint: &mut Endpoint, target: &Target) -> Result<Layout, LoadError> {
    let mut layout = layout_at(endpoint, target, target.address)?;
    for (id, address) in &target.routing.brokers {
        let view = layout_at(endpoint, target, *address)?;
        for ((core, leader), seen) in layout.cores.iter_mut().zip(&layout.leaders).zip(view.cores) {
            if leader.as_ref() == Some(id) {
                *core = seen;
            }
        }
    }
    Ok(layout)
}

fn layout_at(endpoint: &mut Endpoint, target: &Target, address: SocketAddr) -> Result<Layout, LoadError> {
    let key = endpoint.connect(target, address, None)?;
    let mut dialog = Dialog::open(endpoint, key, DEADLINE)?;
    let outcome = await_layout(&mut dialog, target);
    dialog.close();
    outcome
}

fn await_layout(dialog: &mut Dialog<'_>, target: &Target) -> Result<Layout, LoadError> {
    let hello = dialog.authenticate(auth_frame(target))?;
    if !hello.features().contains(Features::STREAM_SHARDS | Features::SHARD_OWNERS) {
        let cores = vec![hello.core.map(|core| core.0)];
        return Ok(Layout { width: 1, mapping: KeyMapping::Modulo, cores, leaders: Vec::new() });
    }
    let started = Instant::now();
    for request in (2..).step_by(2).take_while(|_| started.elapsed() < UNKNOWN_PATIENCE) {
        if let Some(layout) = request_layout(dialog, target, request)? {
            return Ok(layout);
        }
        dialog.pause(UNKNOWN_PAUSE)?;
    }
    let Target { stream, tenant, namespace, .. } = target;
    let message = format!("{stream} does not exist in `{tenant}/{namespace}`, or is not served yet");
    Err(LoadError::Refused { what: "the stream", message })
}

/// Sends requests `request` and `request + 1`. `None` while the stream is unknown or any shard is unavailable.
fn request_layout(
    dialog: &mut Dialog<'_>,
    target: &Target,
    request: u64,
) -> Result<Option<Layout>, LoadError> {
    let shards = Message::StreamShards(StreamShards {
        tenant_id: target.tenant.as_str().into(),
        namespace: target.namespace.as_str().into(),
        stream: target.stream.as_str().into(),
        request_id: RequestId(request),
    });
    let (width, mapping) = dialog.call("stream_shards", &shards, |message| match message {
        Message::StreamShardsView(view) => Some((view.shards, view.routing)),
        _ => None,
    })?;
    if width == 0 {
        return Ok(None);
    }
    let owners = Message::ShardOwners(ShardOwners {
        tenant_id: target.tenant.as_str().into(),
        namespace: target.namespace.as_str().into(),
        name: target.stream.as_str().into(),
        kind: ShardKind::Stream,
        request_id: RequestId(request + 1),
    });
    dialog.call("shard_owners", &owners, |message| {
        let Message::ShardOwnersView(view) = message else { return None };
        let cores = view.owners.iter().map(|owner| owner.core.map(|core| core.0)).collect();
        let leaders = view.owners.iter().map(|owner| owner.node_id.as_deref().map(str::to_owned)).collect();
        let served = view.owners.iter().all(|owner| owner.unavailable.is_none());
        Some(served.then_some(Layout { width, mapping, cores, leaders }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_picks_the_leader_the_others_or_all_brokers() {
        let brokers = (0..3).map(|port| (format!("n{port}"), ([127, 0, 0, 1], port).into())).collect();
        let routing = Routing { brokers, ..Routing::default() };
        let leaders = vec![Some("n1".to_owned()), Some("unlisted".to_owned())];
        let layout = Layout { width: 2, mapping: KeyMapping::Modulo, cores: Vec::new(), leaders };
        let ports = |route| [0, 1, 2].map(|nth| layout.broker_for(&routing, route, 0, nth).unwrap().port());
        assert_eq!(
            [Route::Leader, Route::Forwarded, Route::Any].map(ports),
            [[1, 1, 1], [2, 0, 2], [1, 2, 0]]
        );
        assert_eq!(layout.broker_for(&routing, Route::Leader, 1, 0), None);
    }

    #[test]
    fn a_key_routes_to_the_requested_shard() {
        for mapping in [KeyMapping::Modulo, KeyMapping::JumpHash] {
            let keys = Layout::new(48, mapping).keys(Keys::Spread);
            for shard in 0..48 {
                let key = keys[shard as usize].clone().unwrap();
                assert_eq!(shard_for(Some(&key), 48, mapping).get(), shard);
            }
        }
        assert_eq!(Layout::new(1, KeyMapping::Modulo).keys(Keys::Spread), [None]);
        assert_eq!(Layout::new(2, KeyMapping::Modulo).keys(Keys::Plain), [None, None]);
    }
}
