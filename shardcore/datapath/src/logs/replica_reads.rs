//! The read budget of replication. Scope: part of [`Logs`].
//! Invariants: catch-up and clients never wait for each other's reads; ids are never reused, so a read can be abandoned.

use std::collections::VecDeque;
use std::ops::Range;

use felix_logstore::engine::ReadId;
use felix_wire::id::Offset;

use super::{LogAt, Logs};

/// Reads of one core in flight for its replicas. Each holds a page of the core's buffer pool.
pub(super) const REPLICA_READS_MAX: usize = 8;
/// Lower ids belong to the reads of shard machines.
const FIRST_ID: u64 = 1 << 63;
/// Giving up halts the replica, which one failed read does not justify.
const ATTEMPTS_MAX: u8 = 3;

#[derive(Default)]
pub(super) struct ReplicaReads {
    issued: u64,
    in_flight: usize,
    waiting: VecDeque<Request>,
}

struct Request {
    id: ReadId,
    at: LogAt,
    offsets: Range<Offset>,
    bytes_max: usize,
}

impl Logs {
    /// Reads settled batches. An event with the returned id follows.
    pub(super) fn read_for_replica(&mut self, at: LogAt, offsets: Range<Offset>, bytes_max: usize) -> ReadId {
        let id = ReadId(FIRST_ID + self.replica_reads.issued);
        self.replica_reads.issued += 1;
        self.replica_reads.waiting.push_back(Request { id, at, offsets, bytes_max });
        self.start_replica_read();
        id
    }

    pub(super) fn read_ended(&mut self, id: ReadId) {
        if id.0 >= FIRST_ID {
            self.replica_reads.in_flight -= 1;
            self.start_replica_read();
        }
    }

    fn start_replica_read(&mut self) {
        if self.replica_reads.in_flight < REPLICA_READS_MAX
            && let Some(Request { id, at, offsets, bytes_max }) = self.replica_reads.waiting.pop_front()
        {
            self.replica_reads.in_flight += 1;
            self.engine_for_work(at).read(id, at.log, offsets.start, offsets.end, bytes_max);
        }
    }
}

/// A reader's read in flight, and how many in a row have failed.
#[derive(Default)]
pub(super) struct Attempt {
    pub id: Option<ReadId>,
    failures: u8,
}

impl Attempt {
    /// Returns whether `id` was this read.
    pub(crate) fn succeeded(&mut self, id: ReadId) -> bool {
        let is_current = self.id == Some(id);
        if is_current {
            *self = Attempt::default();
        }
        is_current
    }

    /// Returns whether `id` was this read, and the reader should give up.
    pub(crate) fn failed(&mut self, id: ReadId) -> bool {
        let is_current = self.id.take_if(|current| *current == id).is_some();
        self.failures += u8::from(is_current);
        is_current && self.failures >= ATTEMPTS_MAX
    }
}
