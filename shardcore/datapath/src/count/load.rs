//! What a core measures about its shards and about publishes. Scope: values.
//! Not here: measuring (`host::load`, `turn`), reporting (`node::load`).

use std::time::Duration;

use std::collections::BTreeMap;

use felix_control::storage::VolumeSample;
use felix_control::{CoreLoad, ShardSample, Traffic};
use felix_logstore::engine::{Histogram, ScrubMark};
use felix_logstore::id::ShardKey;
use felix_wire::client::Records;

use crate::id::ShardId;

/// One in this many publishes or turns is timed.
const SAMPLE_EVERY: u32 = 64;

/// A part of a publish's time in the broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// One turn's reading and decrypting of datagrams.
    Receive,
    /// One turn's parsing, appending and replying.
    Process,
    /// One turn's encrypting and sending.
    Send,
    /// From parsing until it is sent to its shard.
    Queue,
    /// From the append until the local log has stored it.
    Write,
    /// From the append until it is committed, which includes replication.
    Commit,
    /// From parsing until the ack.
    Total,
}

impl Stage {
    /// In the order of their histograms.
    pub const NAMES: [&str; 7] = ["receive", "process", "send", "queue", "write", "commit", "total"];
}

/// Histograms of microseconds.
#[derive(Clone, Debug, Default)]
pub struct Timings {
    pub stages: [Histogram; Stage::NAMES.len()],
    pub sync: Histogram,
    skip: [u32; Stage::NAMES.len()],
}

impl Timings {
    /// Whether this occurrence of a stage is to be timed.
    #[inline]
    pub fn is_due(&mut self, stage: Stage) -> bool {
        let skip = &mut self.skip[stage as usize];
        let due = *skip == 0;
        *skip = if due { SAMPLE_EVERY - 1 } else { *skip - 1 };
        due
    }

    /// Records a duration.
    pub fn add(&mut self, stage: Stage, took: Duration) {
        self.stages[stage as usize].add(u64::try_from(took.as_micros()).unwrap_or(u64::MAX), 1);
    }
}

/// One append.
#[inline]
pub(crate) fn append_work(records: &Records) -> Traffic {
    Traffic { records: records.count().into(), ..request_work(records.payload_bytes(), 0) }
}

/// One request.
#[inline]
pub(crate) fn request_work(bytes_in: usize, bytes_out: usize) -> Traffic {
    Traffic { requests: 1, records: 0, bytes_in: bytes_in as u64, bytes_out: bytes_out as u64 }
}

/// Adds the values of `other` to `total`.
pub fn merge(total: &mut Histogram, other: &Histogram) {
    total.buckets.iter_mut().zip(other.buckets).for_each(|(total, count)| *total += count);
    (total.count, total.sum) = (total.count + other.count, total.sum.saturating_add(other.sum));
}

/// A core's measurement of the time since its previous one.
#[derive(Debug)]
pub struct CoreSample {
    pub load: CoreLoad,
    pub shards: Vec<ShardWork>,
    /// The core is idle, and `shards` is a copy from its previous measurement.
    pub is_repeat: bool,
    /// Without their paths and sizes, which the admin thread adds.
    pub volumes: Vec<VolumeSample>,
    /// Those that have changed since the last measurement.
    pub scrub_marks: BTreeMap<ShardKey, ScrubMark>,
    /// Since the start.
    pub timings: Timings,
}

/// A shard's part of a [`CoreSample`].
#[derive(Clone, Debug)]
pub struct ShardWork {
    pub id: ShardId,
    /// What it did as the leader.
    pub served: Traffic,
    pub sample: ShardSample,
}
