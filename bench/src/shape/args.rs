//! The flags that choose and change a shape. Scope: read once at start.
//! Invariants: a flag that was not given leaves the shape as it is.

use super::{Acks, Shape, ShapeError};
use crate::values;

const CANONICAL: &str = "canonical";

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct ShapeArgs {
    /// Built-in shape (canonical, unacked, small, fanout, connections, clients, subscribers) or path to a shape file.
    #[arg(long, default_value = CANONICAL)]
    shape: String,
    /// Record size.
    #[arg(long, value_name = "SIZE", value_parser = values::size::<u32>)]
    size: Option<u32>,
    /// Records per batch.
    #[arg(long, value_name = "RECORDS")]
    batch: Option<u32>,
    /// Whether publishes are acknowledged.
    #[arg(long, value_enum)]
    acks: Option<Acks>,
    /// Give every record a deduplication id. Needs `--client sdk` and a durable stream.
    #[arg(long)]
    ids: bool,
    /// Use keys only to select shards, as the load generator does, instead of storing them. For `--client sdk`.
    #[arg(long)]
    no_store_keys: bool,
    /// Batches in flight per stream.
    #[arg(long, value_name = "BATCHES")]
    inflight: Option<u32>,
    /// Publishing connections.
    #[arg(long, value_name = "COUNT")]
    connections: Option<u32>,
    /// Publishing streams per connection.
    #[arg(long, value_name = "COUNT")]
    streams: Option<u32>,
    /// Number of shards to write to.
    #[arg(long, value_name = "COUNT")]
    shards: Option<u32>,
    /// Number of subscribers; each verifies every record.
    #[arg(long, value_name = "COUNT")]
    subscribers: Option<u32>,
    /// Send this many batches per second (open loop) instead of as fast as acks arrive.
    #[arg(long, value_name = "BATCHES_PER_S")]
    rate: Option<f64>,
    /// Warm-up time before measuring.
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    warmup: Option<f64>,
    /// Time to measure.
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    duration: Option<f64>,
    /// Largest UDP payload that path MTU discovery tries.
    #[arg(long, value_name = "SIZE", value_parser = values::size::<u16>)]
    mtu: Option<u16>,
}

impl ShapeArgs {
    /// # Errors
    /// The shape is unknown, or its file is invalid.
    pub(crate) fn shape(&self) -> Result<Shape, ShapeError> {
        self.shape_or(None)
    }

    /// Like `shape`, with `default` in place of the canonical shape.
    pub(crate) fn shape_or(&self, default: Option<Shape>) -> Result<Shape, ShapeError> {
        let named =
            default.filter(|_| self.shape == CANONICAL).map_or_else(|| Shape::named(&self.shape), Ok)?;
        let mut shape = Shape {
            record_bytes: self.size.unwrap_or(named.record_bytes),
            batch_records: self.batch.unwrap_or(named.batch_records),
            acks: self.acks.unwrap_or(named.acks),
            inflight: self.inflight.unwrap_or(named.inflight),
            connections: self.connections.unwrap_or(named.connections),
            streams: self.streams.unwrap_or(named.streams),
            shards: self.shards.unwrap_or(named.shards),
            subscribers: self.subscribers.unwrap_or(named.subscribers),
            rate: self.rate.or(named.rate),
            warmup_s: self.warmup.unwrap_or(named.warmup_s),
            duration_s: self.duration.unwrap_or(named.duration_s),
            mtu: self.mtu.unwrap_or(named.mtu),
            ids: self.ids || named.ids,
            no_store_keys: self.no_store_keys || named.no_store_keys,
            ..named.clone()
        };
        if shape != named {
            shape.name.push_str(" (changed)");
        }
        Ok(shape)
    }
}
