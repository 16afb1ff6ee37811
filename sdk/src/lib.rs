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
//! [`Client::stats`] has counters for your metrics. A [`SharedClient`] acts for many users over a few connections.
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
//! | `lz4`, `zstd` (both default) | The codecs of [`Compression`]; without a stream's codec, its records travel uncompressed |
//! | `serde` | JSON values (`Record::from_json`, `json`), and serde's traits for [`Positions`] and [`ClientStats`] |
//! | `tracing` | Logs of connections and retries, under the target `felix_sdk` |
//! | `otel` | OpenTelemetry spans for sends and handlers, and the trace context in records' headers |
//! | `refresh` | Token renewal with a service key or refresh token |
//! | `admin` | Creating, listing, changing and deleting streams and caches |

#[doc(inline)]
pub use felix_sdk_client::*;

/// The `felix` command.
#[cfg(feature = "cli")]
pub mod cli {
    #[doc(inline)]
    pub use felix_sdk_cli::{run, run_as};
}
