//! What a campaign's load does, and what it is sent to. Scope: plain values.

use serde::{Deserialize, Serialize};

/// What a cell's load is sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum System {
    /// A broker.
    #[default]
    Broker,
    /// A minimal server on the same transport, which stores nothing.
    Sink,
    /// NATS, with the storage and acks that promise the same as the shape's.
    Nats,
}

/// What the load does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Publishes to a stream, and subscribes to it when there are readers.
    #[default]
    Publish,
    /// Writes a cache's keys through the SDK.
    CachePut,
    /// Reads them.
    CacheGet,
    /// Publishes through the SDK while one broker is down for the middle third of the window.
    Failover,
    /// Publishes an application's keyed records to live subscribers.
    Live,
    /// Stores such records, and subscribes to them from the start.
    Replay,
    /// Stores them, and acknowledges them in a consumer group.
    Queue,
    /// The same through a worker, which has `inflight` handlers.
    Worker,
}

impl Kind {
    /// Whether `application` generates its load.
    #[must_use]
    pub fn is_application(self) -> bool {
        matches!(self, Kind::Live | Kind::Replay | Kind::Queue | Kind::Worker)
    }

    /// What the CLI calls the object under load.
    #[must_use]
    pub fn noun(self) -> &'static str {
        match self {
            Kind::CachePut | Kind::CacheGet => "cache",
            _ => "stream",
        }
    }
}
