//! Keeps a producer without idempotence in order when one of its batches fails. Sans-io. Scope: one per core.
//! Invariants: after a batch fails with an error that clients retry, its partition is *fenced* on that connection, and no
//! later batch is stored ahead of the retry.
//!
//! A pipelined batch looks the same as a retry, which may be batched differently. So when a fenced partition could take
//! a batch again, the connection is closed, and the client resends everything that is unacknowledged, oldest first.

use std::hash::BuildHasher;
use std::time::Duration;

use felix_kafka::ResponseError;
use felix_runtime::clock::Tick;
use felix_runtime::tcp::TcpKey;
use felix_wire::kafka::BatchError;

use super::Current;
use crate::projection::hash::{HashState, Map};

/// A connection with this many fences counts as fenced on every partition.
const FENCES_MAX: usize = 1_024;
/// After this long a client has followed a redirect, so a leader that returns need not close the connection.
const REDIRECT_WAIT: Duration = Duration::from_secs(5);
/// How long a storage error is repeated. Closing at every retry would hide the error and starve healthy partitions.
const STORAGE_WAIT: Duration = Duration::from_secs(10);
/// The start of a batch, which includes its length and checksum.
const DIGEST_BYTES: usize = 32;
pub(super) const BEHIND_FAILURE: &str =
    "an earlier batch for this partition failed, and must be resent first";

/// Identifies a batch of a Produce request.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchId {
    connection: TcpKey,
    serial: u64,
    /// A hash of the topic's name and the index, because this broker may not know the topic yet.
    partition: u64,
    digest: u64,
}

/// Why a partition is fenced. A later variant replaces an earlier one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    Redirect,
    Stall,
    Storage,
}

#[derive(Clone, Copy)]
struct Fence {
    cause: Cause,
    /// The first request that failed.
    serial: u64,
    /// Set while only one batch has failed. An identical batch is then its retry.
    sole_digest: Option<u64>,
    first_at: Tick,
    last_at: Tick,
}

#[derive(Default)]
struct Fenced {
    partitions: Map<u64, Fence>,
    must_close: bool,
}

/// The fences of a core's connections.
#[derive(Default)]
pub(super) struct Fences {
    connections: Map<TcpKey, Fenced>,
    hasher: HashState,
}

impl Fence {
    fn has_expired(&self, now: Tick) -> bool {
        self.cause == Cause::Redirect && now >= self.last_at + REDIRECT_WAIT
    }
}

impl Fences {
    pub(crate) fn identify(&self, request: &Current, topic: &str, index: i32, batch: &[u8]) -> BatchId {
        BatchId {
            connection: request.connection,
            serial: request.serial,
            partition: self.hasher.hash_one((topic, index)),
            digest: self.hasher.hash_one(&batch[..batch.len().min(DIGEST_BYTES)]),
        }
    }

    /// Fences the partition of a failed batch, if the client will retry. The connection must be open.
    pub(crate) fn raise(&mut self, batch: BatchId, error: ResponseError, now: Tick) {
        let cause = match error {
            ResponseError::NotLeaderOrFollower
            | ResponseError::LeaderNotAvailable
            | ResponseError::UnknownTopicOrPartition => Cause::Redirect,
            ResponseError::RequestTimedOut | ResponseError::NotEnoughReplicas => Cause::Stall,
            ResponseError::KafkaStorageError => Cause::Storage,
            _ => return,
        };
        let partitions = &mut self.connections.entry(batch.connection).or_default().partitions;
        if partitions.len() >= FENCES_MAX {
            return;
        }
        let (serial, sole_digest) = (batch.serial, Some(batch.digest));
        let fence = match partitions.get(&batch.partition).filter(|old| !old.has_expired(now)) {
            None => Fence { cause, serial, sole_digest, first_at: now, last_at: now },
            Some(old) => Fence {
                cause: cause.max(old.cause),
                serial: serial.min(old.serial),
                sole_digest: old.sole_digest.filter(|digest| *digest == batch.digest),
                first_at: old.first_at,
                last_at: now,
            },
        };
        partitions.insert(batch.partition, fence);
    }

    /// Decides whether a batch may enter its publish queue. `overlaps`: earlier requests were in progress when its request started.
    ///
    /// # Errors
    /// It could overtake a failed batch.
    pub(crate) fn admit(&mut self, batch: BatchId, overlaps: bool, now: Tick) -> Result<(), BatchError> {
        let Some(fenced) = self.connections.get_mut(&batch.connection) else { return Ok(()) };
        match fenced.partitions.get(&batch.partition) {
            _ if fenced.partitions.len() >= FENCES_MAX => {}
            None => return Ok(()),
            Some(fence) if fence.has_expired(now) || !overlaps && fence.sole_digest == Some(batch.digest) => {
                fenced.partitions.remove(&batch.partition);
                return Ok(());
            }
            Some(fence) if fence.cause == Cause::Storage && now < fence.first_at + STORAGE_WAIT => {
                return Err(BatchError { code: ResponseError::KafkaStorageError, message: BEHIND_FAILURE });
            }
            Some(_) => {}
        }
        fenced.must_close = true;
        Err(BatchError { code: ResponseError::NotLeaderOrFollower, message: BEHIND_FAILURE })
    }

    /// Whether an earlier batch has failed since this batch was admitted.
    pub(crate) fn blocks(&self, batch: BatchId) -> bool {
        self.connections.get(&batch.connection).is_some_and(|Fenced { partitions, .. }| {
            partitions.len() >= FENCES_MAX
                || partitions.get(&batch.partition).is_some_and(|fence| fence.serial <= batch.serial)
        })
    }

    /// Whether the connection must answer its requests in progress and then close.
    pub(crate) fn must_close(&self, connection: TcpKey) -> bool {
        self.connections.get(&connection).is_some_and(|fenced| fenced.must_close)
    }

    pub(crate) fn forget(&mut self, connection: TcpKey) {
        self.connections.remove(&connection);
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn connections(&self) -> usize {
        self.connections.len()
    }
}
