//! The client library of Felix. Applications depend on `felix-sdk`, which re-exports it and has the guide.

#![warn(missing_debug_implementations)]

#[cfg(not(any(feature = "aws-lc-rs", feature = "ring")))]
compile_error!("felix-sdk needs a crypto provider; enable its `aws-lc-rs` or `ring` feature");

mod address;
#[cfg(feature = "admin")]
pub mod admin;
mod backoff;
mod broker;
mod cache;
mod client;
mod connection;
mod counter;
#[cfg(feature = "refresh")]
mod credential;
mod debug;
mod error;
mod follow;
mod group;
#[cfg(feature = "refresh")]
mod http;
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "serde")]
mod json;
mod leaders;
mod learned;
pub mod limits;
mod log;
mod name;
mod path;
mod publish;
mod read_ahead;
mod read_buffer;
mod record;
mod request;
mod retry;
#[cfg_attr(not(feature = "otel"), path = "spans/disabled.rs")]
mod spans;
mod state;
mod stats;
mod subscribe;
mod timer;
mod tls;
mod token;
mod topology;
mod trace;

pub use bytes::Bytes;
pub use cache::keys::{CacheKey, CounterSum, KeyListing};
pub use cache::watch::{Change, Watch, WatchBuilder, WatchError, WatchItem, WatchNotice, WatchStart};
pub use cache::{Cache, Condition, Conditional, Entry};
pub use client::{Client, ClientBuilder, ConnectionEvent, ConnectionState, SharedClient};
pub use connection::Deadlines;
pub use counter::{Added, Counters};
#[cfg(feature = "refresh")]
pub use credential::Credential;
pub use error::{CursorReason, Error, ProducerEnd, PublishError, Refusal, SubscribeError, TryPublishError};
pub use felix_wire::client::group::details::BlockingKey;
pub use felix_wire::client::group::jobs::CancelOutcome;
pub use felix_wire::compression::Compression;
pub use felix_wire::error_code::{ErrorCode, RetryClass};
pub use felix_wire::id::ClaimToken;
pub use felix_wire::id::{CoreId, LeaseId, Offset};
pub use felix_wire::quic::CongestionControl;
pub use felix_wire::routing::{KeyMapping, shard_for};
pub use group::deliveries::{Deliveries, DeliveriesBuilder, DeliveryRecords, PollError};
pub use group::jobs::DeadLetter;
pub use group::lease::{GroupMember, MemberLease};
pub use group::listing::{GroupListing, GroupSummary};
pub use group::position::{GroupInfo, GroupPosition, SeekTo};
pub use group::settings::{GroupBacklog, GroupSettings};
pub use group::status::GroupStatus;
pub use group::worker::job::{Job, WorkerEvent};
pub use group::worker::{Settle, WorkerBuilder, WorkerReport};
pub use group::{Claim, Delivery, Group, Poll};
#[cfg(feature = "serde")]
pub use json::JsonError;
pub use log::{Log, LogRecord, Page, PageLimits, RecordPage, ShardStats, Target};
pub use name::StreamName;
/// The version of the OpenTelemetry API that the client uses.
#[cfg(feature = "otel")]
pub use opentelemetry;
pub use publish::{
    AckMode, BatchLimits, Idempotence, Published, Publisher, PublisherBuilder, Receipt, Stored, Unkeyed,
};
pub use record::Record;
pub use request::{ConditionError, ReadError, RequestError};
pub use retry::Retry;
pub use state::{CommitBuilder, Committed, CommittedOnce, State, StateEntry};
pub use stats::ClientStats;
pub use subscribe::{
    Event, Filter, Gap, Item, Notice, Position, Positions, ShardProgress, Shards, Start, SubscribeBuilder,
    Subscription, SubscriptionRecords,
};
pub use token::TokenResult;
pub use topology::{BrokerInfo, ShardOwner, StreamShards};
