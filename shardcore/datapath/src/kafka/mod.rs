//! The Kafka listener of a core. Sans-io: bytes, replies of shards and the time go in; bytes and [`Action`]s come out.
//! Scope: one `Listener` per core. Start with `listener`, then `connection` and `request`.
//! Invariants: requests pass the same access checks, quotas, publish queues and hosts as native ones, and are never forwarded to
//! another broker.
//! Not here: the codec (`felix_wire::kafka`), sockets and TLS (`felix_runtime::tcp`).
//!
//! A client opens one connection per broker, so most batches cross cores; advertising each core as a broker would multiply its
//! connections. Each completed generation of a consumer group is stored, so a failover needs no rebalance.

mod calls;
mod configs;
mod connection;
mod errors;
mod fences;
mod fetch;
mod groups;
mod listener;
mod login;
mod logs;
mod metadata;
mod offsets;
mod polls;
mod produce;
mod replicas;
mod request;
mod rules;
mod service_key;
mod topics;
mod traced;

use std::sync::Arc;
use std::time::Duration;

use felix_control::TopicChanged;
use felix_kafka::{Response, ResponseError, StrBytes};
use felix_runtime::clock::Tick;
use felix_runtime::tcp::TcpKey;
use felix_wire::client::Records;
use felix_wire::id::{CoreId, ProducerId, Sequence};

use crate::access::{Access, Granted};
use crate::admin_messages::{FromCore, Keys, TopicError};
use crate::count::tenants::{TenantSlot, Tenants};
use crate::env::Env;
use crate::projection::producer::ProducerIds;
use crate::route::Place;
use crate::session::acks;
use crate::shard::mail::{ShardInput, Split};
use crate::shard::request::Reply;
pub(crate) use calls::CallToken;
use calls::{Budget, Calls};
use fences::Fences;
pub(crate) use groups::GroupMail;
pub(crate) use listener::Listener;
use polls::Polls;

/// How often a request that waits for routes, keys or quota looks again.
const POLL: Duration = Duration::from_millis(20);

/// Work that the listener hands to its core.
pub enum Action {
    /// Completed with `Listener::published`.
    Publish(Publish),
    /// A request is completed with [`Outcome::Reply`] or [`Outcome::Returned`].
    Send(Place, ShardInput),
    /// For the listener of a core, which may be this one.
    Mail(CoreId, Box<GroupMail>),
    Admin(FromCore),
}

/// A converted batch.
pub struct Publish {
    pub call: CallToken,
    pub tenant: TenantSlot,
    pub place: Granted<Place>,
    pub records: Records,
    pub producer: Option<(ProducerId, Sequence)>,
    /// A record may have an id or a delay.
    pub has_directives: bool,
    /// Set if one batch of a log cannot hold the records.
    pub split: Option<Split>,
}

/// What a publish queue should do with a batch that it has not sent yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interest {
    /// Its request still waits, so the publish queue's own deadline does not apply.
    Awaited,
    /// It may be stored until the publish queue's own deadline.
    Optional,
    /// Storing it could reorder its producer's records.
    Withdrawn,
}

/// The result of a call.
#[derive(Debug)]
pub enum Outcome {
    Published(acks::Outcome),
    Reply(Reply),
    /// The shard is not served here at that generation, and the request had no effect.
    Returned,
    Group(Result<Box<Response>, ResponseError>),
    Topic(Result<TopicChanged, TopicError>),
    /// The token for a service key.
    Login(Result<String, TopicError>),
}

/// What the listener shares with the native sessions of its core.
pub struct Services<'a> {
    pub env: &'a Env,
    pub access: &'a mut Access,
    pub keys: &'a Keys,
    pub tenants: &'a mut Tenants,
    pub producer_ids: &'a mut ProducerIds,
    pub scratch: &'a mut String,
    pub spans: Option<&'a mut crate::spans::Spans>,
}

/// What all connections and groups of the core use.
struct Shared {
    calls: Calls,
    /// Requests and responses. Only their clients can free this memory.
    buffers: Budget,
    fences: Fences,
    polls: Polls,
    actions: Vec<Action>,
    /// Bytes that may still be converted in this turn.
    convert_bytes: usize,
    draining: bool,
}

/// What a request or group acts on.
struct Cx<'a> {
    core: Services<'a>,
    shared: &'a mut Shared,
    current: Current,
}

/// The request that is running.
#[derive(Clone, Copy, Debug)]
struct Current {
    connection: TcpKey,
    /// Counts the requests of the connection.
    serial: u64,
    arrived: Tick,
    is_first_run: bool,
    /// Earlier requests were in progress when it started.
    overlaps: bool,
    open_calls: usize,
    /// When it runs again if no call completes.
    wake_at: Tick,
}

impl Current {
    fn new(connection: TcpKey, serial: u64, arrived: Tick) -> Current {
        Current {
            connection,
            serial,
            arrived,
            is_first_run: true,
            overlaps: false,
            open_calls: 0,
            wake_at: Tick::MAX,
        }
    }
}

impl Cx<'_> {
    /// Whether `wait` has passed since the request arrived. If not, the request runs again then.
    fn is_past(&mut self, wait: Duration) -> bool {
        let deadline = self.current.arrived + wait;
        if self.core.env.now < deadline {
            self.current.wake_at = self.current.wake_at.min(deadline);
        }
        self.core.env.now >= deadline
    }

    /// Like `is_past`, for a wait that a shutdown cuts short.
    fn is_late(&mut self, wait: Duration) -> bool {
        self.shared.draining || self.is_past(wait)
    }

    /// Whether the request may go on polling for something, up to `wait` after it arrived.
    fn polls(&mut self, wait: Duration) -> bool {
        self.current.wake_at = self.current.wake_at.min(self.core.env.now + POLL);
        !self.is_late(wait)
    }

    /// A value that no client can guess and that this process returns only once.
    fn random(&mut self) -> u64 {
        self.core.producer_ids.take().0
    }
}

/// A client's duration, of which negative values mean zero.
fn millis(ms: i32) -> Duration {
    Duration::from_millis(ms.try_into().unwrap_or(0))
}

fn text(text: &str) -> StrBytes {
    text.to_owned().into()
}

/// Keeps the first of the items with equal keys, so that repeating a name cannot inflate a response.
fn dedup_by_key<T, K: Ord>(items: &mut Vec<T>, key: impl Fn(&T) -> K) {
    let mut seen = std::collections::BTreeSet::new();
    items.retain(|item| seen.insert(key(item)));
}

type Name = Arc<str>;
