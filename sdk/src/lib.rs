//! The Felix client: streams, work queues, caches and counters over QUIC.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use felix_sdk::{Client, Start};
//!
//! let client = Client::builder()
//!     .broker("localhost:5000")
//!     .ca_file("ca.pem")
//!     .tenant("t1")
//!     .namespace("default")
//!     .token_file("token")
//!     .connect()
//!     .await?;
//! let mut events = client.subscribe("orders").from(Start::Earliest).open().await?;
//! let publisher = client.publisher("orders").open().await?;
//! let receipt = publisher.send("hello", Some("customer-1".into())).await?;
//! println!("stored at {:?}", receipt.await?.offset);
//! while let Some(event) = events.next().await {
//!     println!("{:?}", event?.payload);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! [`Client::from_env`] connects with the CLI's environment variables, or to a running `felix dev`.
//!
//! Publishes to durable streams are idempotent by default ([`Idempotence`]): the publisher retries them in order
//! across a lost connection or a broker restart, and the shard stores each once. Subscriptions resume automatically;
//! [`Subscription::next_item`] also reports disconnections.
//!
//! A [`Record`] adds a stored key, headers, an event time or a null value to a payload.
//!
//! The client also offers caches ([`Client::cache`]), counters ([`Client::counters`]), consumer groups
//! ([`Client::group`], [`Group::worker`]), atomic commits ([`Client::state`]) and paged reads ([`Client::log`]).
//! These requests may run concurrently and are retried only when they cannot be applied twice. A [`RequestError`]
//! states whether a failed request may have been applied.
//!
//! Everything runs on the caller's tokio runtime.
//!
//! # Running in a service
//!
//! [`ClientBuilder::retry_connect`] waits for a broker at startup, [`Client::connection_state`] serves a readiness
//! probe, and [`Client::drain`] finishes writes at shutdown. Every operation's error has `is_not_found()`.
//!
//! # Cancellation
//!
//! A cancelled [`Publisher::send`] has queued nothing. Once it returns, dropping the [`Receipt`] does not stop the
//! record. Any other cancelled write may or may not be applied.
//!
//! # Features
//!
//! | Feature | Adds |
//! |---|---|
//! | `aws-lc-rs` (default), `ring` | The crypto provider; enable only the one that your other rustls users enable |
//! | `serde` | `Serialize` and `Deserialize` for [`Positions`] |
//! | `tracing` | Logs of connections and retries, under the target `felix_sdk` |
//! | `refresh` | Token renewal with a service key or refresh token |
//! | `admin` | Creating and listing streams and caches |

#![warn(missing_debug_implementations)]

#[cfg(not(any(feature = "aws-lc-rs", feature = "ring")))]
compile_error!("felix-sdk needs a crypto provider; enable its `aws-lc-rs` or `ring` feature");

mod address;
#[cfg(feature = "admin")]
pub mod admin;
mod backoff;
mod broker;
mod cache;
#[cfg(feature = "cli")]
pub mod cli;
mod client;
mod connection;
mod counter;
#[cfg(feature = "refresh")]
mod credential;
mod debug;
mod error;
mod group;
#[cfg(feature = "refresh")]
mod http;
mod leaders;
mod learned;
pub mod limits;
mod log;
mod name;
mod publish;
mod record;
mod request;
mod retry;
mod state;
mod subscribe;
mod tls;
mod token;
mod topology;
mod trace;

pub use bytes::Bytes;
pub use cache::keys::{CacheKey, CounterSum, KeyListing};
pub use cache::watch::{Change, Watch, WatchBuilder, WatchError, WatchItem, WatchNotice, WatchStart};
pub use cache::{Cache, Condition, Conditional, Entry};
pub use client::{Client, ClientBuilder, ConnectionEvent, ConnectionState};
pub use connection::Deadlines;
pub use counter::{Added, Counters};
#[cfg(feature = "refresh")]
pub use credential::Credential;
pub use error::{CursorReason, Error, ProducerEnd, PublishError, Refusal, SubscribeError, TryPublishError};
pub use felix_wire::client::group::details::BlockingKey;
pub use felix_wire::error_code::{ErrorCode, RetryClass};
pub use felix_wire::id::{CoreId, LeaseId, Offset};
pub use felix_wire::quic::CongestionControl;
pub use felix_wire::routing::{KeyMapping, shard_for};
pub use group::deliveries::{Deliveries, DeliveriesBuilder, DeliveryRecords, PollError};
pub use group::lease::{GroupMember, MemberLease};
pub use group::listing::{GroupListing, GroupSummary};
pub use group::settings::{GroupBacklog, GroupSettings};
pub use group::status::GroupStatus;
pub use group::worker::job::{Job, WorkerEvent};
pub use group::worker::{Settle, WorkerBuilder, WorkerReport};
pub use group::{Claim, Delivery, Group, GroupInfo, GroupPosition, Poll, SeekTo};
pub use log::{Log, LogRecord, Page, PageLimits, RecordPage, ShardStats, Target};
pub use name::StreamName;
pub use publish::{
    AckMode, BatchLimits, Idempotence, Published, Publisher, PublisherBuilder, Receipt, Stored, Unkeyed,
};
pub use record::Record;
pub use request::{ConditionError, ReadError, RequestError};
pub use retry::Retry;
pub use state::{CommitBuilder, Committed, CommittedOnce, State, StateEntry};
pub use subscribe::{
    Event, Gap, Item, Notice, Position, Positions, ShardProgress, Shards, Start, SubscribeBuilder,
    Subscription, SubscriptionRecords,
};
pub use token::TokenResult;
pub use topology::{BrokerInfo, ShardOwner, StreamShards};
