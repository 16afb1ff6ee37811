//! Kafka's record batches, which logs may store as their producers sent them. Scope: values.
//! Invariants: no input panics.
//! Not here: requests and responses (`felix-kafka`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

mod batch;
mod compress;
mod decompress;
mod lz4;
mod reader;
mod writer;

use kafka_protocol::ResponseError;

pub use batch::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, BatchError, Codec, Producer, take_unsigned};
pub use reader::{BatchReader, stored_records};
pub use writer::{BatchWriter, KeptBatch};
