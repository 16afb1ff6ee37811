//! One side of a row: a server, or a stand-in for one, with a load. Scope: plain values.
//! Owns: the arms, and the metrics that rows compare.
//! Invariants: two rows that name the same arm share its trials.
//! Not here: running one (`trial`).

use std::fmt;

use crate::engine::{EchoMode, Metrics};
use crate::peers::system::System;
use crate::requests::RequestKind;
use crate::shape::{Acks, Keys, Landing, Shape};

/// A server of the run. Our own servers are started once and idle while others are measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Server {
    /// Our sink, parked.
    Sink,
    /// Our sink, which responds to each request with a value of this many bytes.
    RequestSink(u32),
    Echo(EchoMode),
    /// The sink on tokio and quinn.
    QuinnSink,
    /// Our sink, which forwards every publish to every subscription.
    Relay,
    /// A broker in memory, parked.
    Memory,
    /// The same, restarted for each trial so that earlier ones do not affect its memory.
    FreshMemory,
    /// A broker without logs, whose caches are in memory too.
    NoLogs,
    /// A broker in memory that spins before it parks.
    MemorySpinning,
    /// A broker in memory on the server's CPU and the load's.
    TwoCores,
    /// A broker with `fsync=periodic`.
    Periodic,
    /// A broker that syncs before it acknowledges, with one shard per stream.
    OnCommit,
    /// The same, with retention so short that 48 logs reuse their blocks.
    OnCommitShards,
}

impl Server {
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            Server::Sink | Server::RequestSink(_) => "sink",
            Server::Echo(_) => "echo",
            Server::QuinnSink => "quinn sink",
            Server::Relay => "relay",
            Server::Memory => "broker",
            Server::FreshMemory => "broker, started anew",
            Server::NoLogs => "broker, without logs",
            Server::MemorySpinning => "broker, spinning",
            Server::TwoCores => "broker on two cores",
            Server::Periodic => "broker, periodic",
            Server::OnCommit => "broker, on commit",
            Server::OnCommitShards => "broker, on commit, short logs",
        }
    }
}

/// One side of a row: a load and what it runs against.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Arm {
    Load {
        server: Server,
        shape: Shape,
    },
    /// The same load from the SDK, to the broker in memory.
    Sdk(Shape),
    /// `felix pub` with a file of lines as long as the shape's records, to the broker in memory.
    Pub(Shape),
    /// Cache or counter requests, with values as long as the shape's records.
    Requests {
        server: Server,
        kind: RequestKind,
        shape: Shape,
    },
    /// Replays a durable shard of bulk batches over and over.
    Replay,
    /// Sequential reads of the raw disk.
    RawReads,
    /// Durable bulk batches at a low fixed rate, alone or while another shard of the core is replayed.
    Live {
        during_replay: bool,
    },
    /// An echo, with one request in flight.
    Echo(EchoMode),
    /// The raw disk: one write per batch in flight, each the size of a batch in the log, then one sync for all of them.
    Raw(Shape),
    /// A third-party server, started for each trial.
    Peer {
        system: System,
        shape: Shape,
    },
    /// One small record in flight, while a bulk load keeps the broker's core half busy. Every server gets the same two
    /// loads.
    Beside(Server),
}

impl fmt::Display for Arm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Arm::Load { server, shape } => write!(f, "{}: {}", server.name(), words(shape)),
            Arm::Sdk(shape) => write!(f, "SDK: {}", words(shape)),
            Arm::Pub(shape) => write!(f, "felix pub: lines of {} B", shape.record_bytes),
            Arm::Requests { server, kind, shape } => {
                write!(f, "{}: {}, {}", server.name(), kind.name(), words(shape))
            }
            Arm::Replay => f.write_str("replay"),
            Arm::RawReads => f.write_str("raw disk, sequential reads"),
            Arm::Live { during_replay: false } => f.write_str("live publisher"),
            Arm::Live { during_replay: true } => f.write_str("live publisher, during a replay"),
            Arm::Echo(mode) => write!(f, "echo, {}", mode.name()),
            Arm::Raw(shape) => write!(f, "raw disk, {} writes of {} and a sync", shape.inflight, shape.name),
            Arm::Peer { system, shape } => write!(f, "{system}: {}", words(shape)),
            Arm::Beside(server) => write!(f, "{}: one in flight beside a load", server.name()),
        }
    }
}

/// Describes what distinguishes a shape from the others.
fn words(shape: &Shape) -> String {
    let mut out = format!("{}, {} in flight", shape.name, shape.inflight);
    let mut add = |condition: bool, text: String| {
        if condition {
            out.push_str(", ");
            out.push_str(&text);
        }
    };
    add(shape.acks == Acks::None, "unacked".to_owned());
    add(shape.connections > 1, format!("{} connections", shape.connections));
    add(shape.streams > 1, format!("{} streams", shape.streams));
    add(shape.shards > 1, format!("{} shards", shape.shards));
    add(shape.keys == Keys::Hot, "90 % to one".to_owned());
    add(shape.subscribers > 0, format!("{} readers x {}", shape.subscribers, shape.subscriptions));
    add(shape.idle > 0, format!("{} idle connections", shape.idle));
    add(shape.landing == Landing::Wrong, "on the wrong core".to_owned());
    add(shape.mtu != Shape::canonical().mtu, format!("MTU {}", shape.mtu));
    add(shape.rate.is_some(), format!("{} batches/s", shape.rate.unwrap_or_default()));
    out
}

/// The metric of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Metric {
    CostPerByte,
    CostPerRecord,
    CostPerDeliveredByte,
    RecordsPerSecond,
    BytesPerSecond,
    /// The same in rows that measure the client, so a saturated client does not make them inconclusive.
    ClientBytesPerSecond,
    P50,
    P99,
    P999,
    /// p99.9 over the median.
    Tail,
    IdleConnectionBytes,
}

impl Metric {
    /// This metric from one trial, if the trial has it.
    #[must_use]
    pub(crate) fn of(self, metrics: &Metrics) -> Option<f64> {
        let value = match self {
            Metric::CostPerByte => metrics.s_per_gb?,
            Metric::CostPerRecord => metrics.s_per_million?,
            Metric::CostPerDeliveredByte => metrics.s_per_delivered_gb?,
            Metric::RecordsPerSecond => metrics.records_per_s,
            Metric::BytesPerSecond | Metric::ClientBytesPerSecond => metrics.mb_per_s,
            Metric::P50 => metrics.p50_us,
            Metric::P99 => metrics.p99_us,
            Metric::P999 => metrics.p999_us,
            Metric::Tail => metrics.p999_us / metrics.p50_us,
            Metric::IdleConnectionBytes => metrics.idle_connection_bytes?,
        };
        (value.is_finite() && value > 0.0).then_some(value)
    }

    /// Whether higher is better, so that a saturated load generator caps the metric.
    #[must_use]
    pub(crate) fn is_rate(self) -> bool {
        matches!(self, Metric::RecordsPerSecond | Metric::BytesPerSecond)
    }

    /// Whether the metric gets worse when the machine is paused.
    #[must_use]
    pub(crate) fn is_of_time(self) -> bool {
        self.is_rate()
            || matches!(
                self,
                Metric::ClientBytesPerSecond | Metric::P50 | Metric::P99 | Metric::P999 | Metric::Tail
            )
    }

    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            Metric::CostPerByte => "CPU per byte",
            Metric::CostPerRecord => "CPU per message",
            Metric::CostPerDeliveredByte => "CPU per delivered byte",
            Metric::RecordsPerSecond => "messages/s",
            Metric::BytesPerSecond | Metric::ClientBytesPerSecond => "payload MB/s",
            Metric::P50 => "ack p50",
            Metric::P99 => "ack p99",
            Metric::P999 => "ack p99.9",
            Metric::Tail => "ack p99.9 over p50",
            Metric::IdleConnectionBytes => "bytes per idle connection",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_arm_says_what_makes_it_different() {
        let shape = Shape { name: "4 KiB x 64".to_owned(), ..Shape::canonical() };
        let plain = Arm::Load { server: Server::Memory, shape: shape.clone() };
        assert_eq!(plain.to_string(), "broker: 4 KiB x 64, 8 in flight");
        let many = Shape { connections: 16, landing: Landing::Wrong, shards: 2, rate: Some(9.0), ..shape };
        let many = Arm::Load { server: Server::Sink, shape: many };
        assert_eq!(
            many.to_string(),
            "sink: 4 KiB x 64, 8 in flight, 16 connections, 2 shards, on the wrong core, 9 batches/s"
        );
    }

    #[test]
    fn a_figure_that_is_nothing_is_none() {
        let metrics = Metrics { p50_us: 12.0, s_per_gb: Some(0.5), ..Metrics::default() };
        assert_eq!((Metric::P50.of(&metrics), Metric::CostPerByte.of(&metrics)), (Some(12.0), Some(0.5)));
        assert_eq!((Metric::P99.of(&metrics), Metric::CostPerRecord.of(&metrics)), (None, None));
    }
}
