//! Requests about what a shard keeps beside its records, and their answers: the same values by call on one core and by
//! mailbox between two. Scope: values.
//! Invariants: a request gets exactly one answer, `ShardOutput::Answered` or `ShardOutput::AskBack`; one that comes back
//! changed nothing.
//! Not here: who asked and how the answer is written (`session`), when it is asked again (`turn::pending`).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_logstore::record::Batch;
use felix_runtime::clock::Tick;
use felix_wire::client::Records;
use felix_wire::client::group::status::ShardStatus;
use felix_wire::id::{LeaseId, Offset, ProducerId, Sequence};

use super::mail::Doubt;
use super::membership::{LeaseRefused, LeaseRequest, LeasesView, MemberView};
use crate::access::ManagedGroups;
use crate::id::Requester;
use crate::projection::cache::Condition;
use crate::projection::group::{ConnectionId, GroupInfo, GroupPage, GroupRefused, Handed, Seek};
use crate::projection::stream::ring::Slot;
use crate::store::NotWritten;

/// What a request takes in memory beside its key and value.
const REQUEST_OVERHEAD_BYTES: usize = 128;

/// A request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    CacheGet {
        key: Bytes,
    },
    /// With a condition other than `Always` the answer says whether it held.
    CachePut {
        key: Bytes,
        value: Bytes,
        ttl_ms: Option<u64>,
        condition: Condition,
    },
    /// Without a condition the answer tells the value that was removed.
    CacheDelete {
        key: Bytes,
        condition: Condition,
    },
    /// One with a number counts once, however often it comes.
    CounterAdd {
        key: Bytes,
        delta: i64,
        number: Option<(ProducerId, Sequence)>,
    },
    CounterGet {
        key: Bytes,
    },
    /// Some keys of a cache, or counters.
    Keys(Box<KeysRequest>),
    Group(Box<GroupRequest>),
    /// For the core that leads shard 0 of the stream.
    Lease(Box<LeaseRequest>),
    Stream(Box<StreamRequest>),
}

/// A request about the records of a durable shard that is no plain publish and no subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamRequest {
    /// An atomic commit.
    Commit {
        /// As the log is to hold it.
        record: Bytes,
        /// The next offset that there has to be.
        expected: Option<Offset>,
        /// One with a number is made once, however often it comes.
        number: Option<(ProducerId, Sequence)>,
    },
    /// A publish when the next offset is `expected`.
    PublishIf { records: Records, expected: Offset },
    /// A key of the state that commits have put.
    State { key: Bytes },
    /// Records from `from` on, in front of `end`.
    Read { from: Offset, end: Option<Offset>, records_max: usize, bytes_max: usize, record_bytes_max: usize },
    /// The first record that was appended then or later; milliseconds since 1970.
    TimeOf { at_ms: u64 },
    /// The first record whose event time, or else append time, is `at_ms` or later.
    EventTimeOf { at_ms: u64 },
    /// The first record with the largest such time.
    NewestEventTime,
    /// Where the records begin and end.
    Ends,
    /// The shard's offsets and size, and a count of the records in `from..end`.
    Stats { from: Offset, end: Offset, records_max: u64 },
    /// Removes the records below `before`.
    Trim { before: Offset },
    /// Records for a Kafka client.
    Fetch(Fetch),
}

/// A Kafka client's read of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetch {
    pub from: Offset,
    /// Approximate. With 0, the reply has only the shard's offsets.
    pub bytes_max: usize,
    /// Waits for a record at or after `from`, or for a cancel.
    pub wait: bool,
    /// The reply must come from the current leader. Otherwise a deposed one may reply, with records that are committed too.
    pub confirm: bool,
}

/// The reply to a [`Fetch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fetched {
    /// From the start of the shard to one past its last committed record.
    pub held: Range<Offset>,
    /// Records below this offset are only in an object store.
    pub local_start: Offset,
    /// They may begin before the requested offset and end after `next`.
    pub chunks: Vec<Chunk>,
    /// Where the next fetch continues.
    pub next: Offset,
}

impl Fetched {
    /// The memory that its chunks share.
    pub fn bytes(&self) -> usize {
        let bytes = |chunk: &Chunk| match chunk {
            Chunk::Run(slot) => slot.records.encoded_len(),
            Chunk::Stored(batch) => batch.bytes().len(),
        };
        self.chunks.iter().map(bytes).sum()
    }
}

/// Consecutive records, which share the memory of the ring or of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Chunk {
    Run(Slot),
    Stored(Batch),
}

/// A shard's offsets and size, and the result of a count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stats {
    pub start: Offset,
    pub tail: Offset,
    pub bytes: u64,
    /// `None` in memory.
    pub disk_bytes: Option<u64>,
    /// `None` unless the stream is tiered.
    pub remote_bytes: Option<u64>,
    pub upload_lag_bytes: Option<u64>,
    /// The records from the requested offset to the tail, counted without reading the log.
    pub remaining: u64,
    pub records: u64,
    /// Where counting continues.
    pub next: Offset,
}

/// A request for a page of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysRequest {
    /// The counters beside the cache.
    pub counters: bool,
    pub prefix: Bytes,
    /// As the page before said.
    pub from: Option<KeysPlace>,
}

/// Which life of a shard, and which place in it.
pub type KeysPlace = (u64, u32);

/// A page of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysPage {
    pub keys: Vec<(Box<[u8]>, ListedKey)>,
    /// Where the next one begins, if there is one.
    pub next: Option<KeysPlace>,
}

/// What is told of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListedKey {
    Version(Offset),
    Sum(i64),
}

/// A record that was read from the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadRecord {
    pub offset: Offset,
    /// The value. Null is empty.
    pub payload: Bytes,
    /// The whole entry, if the record has metadata.
    pub entry: Option<Bytes>,
    /// Milliseconds since 1970.
    pub timestamp_ms: u64,
}

/// A request about a consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRequest {
    pub group: Box<str>,
    /// Of whom polls or settles under one.
    pub lease: Option<LeaseId>,
    pub what: GroupWhat,
}

/// What is asked of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupWhat {
    Poll {
        connection: ConnectionId,
        max_records: u32,
        /// The largest record that the client can receive.
        record_bytes_max: usize,
        /// How long it waits for a first record.
        wait: Duration,
        /// Zero is the group's own.
        visibility: Duration,
        member: Option<Box<[u8]>>,
        reclaim: bool,
    },
    Ack {
        offset: Offset,
        count: u32,
    },
    Nack {
        offset: Offset,
        attempts: u32,
        delay: Duration,
        /// Nobody has looked at it.
        unread: bool,
    },
    /// Returns records that never reached the client.
    Release(Vec<Handed>),
    Extend {
        offset: Offset,
        attempts: u32,
        by: Duration,
    },
    DeadLetter {
        offset: Offset,
    },
    DeadLetters,
    Discard {
        offset: Offset,
    },
    Redrive {
        offset: Offset,
    },
    Seek {
        to: Seek,
        if_new: bool,
    },
    Describe,
    Status,
    Delete,
    /// Groups behind the one that is named, of those that are managed by who asks.
    List(ManagedGroups),
}

/// A record that a poll is answered with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolledRecord {
    pub handed: Handed,
    /// The value. Null is empty.
    pub payload: Bytes,
    /// The whole entry, if the record has metadata.
    pub entry: Option<Bytes>,
    /// Milliseconds since 1970.
    pub timestamp_ms: u64,
}

impl Request {
    /// Whether it is about something of a stream, and not of a cache.
    pub fn is_of_stream(&self) -> bool {
        matches!(self, Request::Group(_) | Request::Lease(_) | Request::Stream(_))
    }

    /// Whether another leader may run it again although its outcome here is unknown. Memberships end with a term.
    pub fn is_repeatable(&self) -> bool {
        match self {
            Request::CacheGet { .. } | Request::CounterGet { .. } | Request::Keys(_) | Request::Lease(_) => {
                true
            }
            Request::CachePut { .. } | Request::CacheDelete { .. } | Request::CounterAdd { .. } => false,
            Request::Stream(request) => {
                !matches!(**request, StreamRequest::Commit { .. } | StreamRequest::PublishIf { .. })
            }
            Request::Group(request) => matches!(
                request.what,
                GroupWhat::DeadLetters | GroupWhat::Describe | GroupWhat::Status | GroupWhat::List(_)
            ),
        }
    }

    /// Bytes it holds.
    pub fn bytes(&self) -> usize {
        let held = match self {
            Request::CachePut { key, value, .. } => key.len() + value.len(),
            Request::CacheGet { key }
            | Request::CacheDelete { key, .. }
            | Request::CounterAdd { key, .. }
            | Request::CounterGet { key } => key.len(),
            Request::Keys(request) => request.prefix.len(),
            Request::Group(request) => {
                let member = match &request.what {
                    GroupWhat::Poll { member, .. } => member.as_ref().map_or(0, |member| member.len()),
                    _ => 0,
                };
                request.group.len() + member
            }
            Request::Lease(request) => request.held_bytes(),
            Request::Stream(request) => request.held_bytes(),
        };
        held + REQUEST_OVERHEAD_BYTES
    }
}

impl StreamRequest {
    /// Bytes it holds.
    pub fn held_bytes(&self) -> usize {
        match self {
            StreamRequest::Commit { record, .. } => record.len(),
            StreamRequest::PublishIf { records, .. } => records.encoded_len(),
            StreamRequest::State { key } => key.len(),
            StreamRequest::Read { .. }
            | StreamRequest::TimeOf { .. }
            | StreamRequest::EventTimeOf { .. }
            | StreamRequest::NewestEventTime
            | StreamRequest::Ends
            | StreamRequest::Fetch(_)
            | StreamRequest::Stats { .. }
            | StreamRequest::Trim { .. } => 0,
        }
    }
}

/// An answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// What a key has, or had before its delete.
    Value {
        value: Option<Bytes>,
        version: Option<Offset>,
    },
    /// It is written as its log promises.
    Written,
    /// Whether a condition held, and the version there is now.
    Condition {
        applied: bool,
        version: Option<Offset>,
    },
    /// The sum of a counter; none when nothing was ever added.
    Sum(Option<i64>),
    Keys(KeysPage),
    /// What a poll gets, maybe nothing.
    Polled(Vec<PolledRecord>),
    /// How long a claim holds from now on.
    Extended(Duration),
    DeadLetters(Vec<Offset>),
    Position {
        offset: Offset,
        moved: bool,
    },
    Group(GroupInfo),
    GroupStatus(Box<ShardStatus>),
    Groups(GroupPage),
    Existed(bool),
    /// What a member of a group holds.
    Leases(Box<LeasesView>),
    Members(Vec<MemberView>),
    /// Written, from this offset on.
    Placed(Offset),
    /// The next offset was another one; nothing was written.
    OffsetMismatch {
        tail: Offset,
    },
    /// A key of the state. `as_of`: the last commit that the answer reflects.
    State {
        value: Option<Bytes>,
        version: Option<Offset>,
        as_of: Option<Offset>,
    },
    /// A page of the log, and where the next one begins.
    Records {
        records: Vec<ReadRecord>,
        next: Offset,
    },
    /// Where a time begins, if anything was appended then or later.
    TimeOf(Option<Offset>),
    /// The offset and time of the record that a search by event time found.
    EventTime(Option<(Offset, u64)>),
    /// The offset asked for is below what is held (`available` is the oldest) or above (`available` is the end).
    Cursor {
        too_old: bool,
        requested: Offset,
        available: Offset,
    },
    /// Where the records begin and end.
    Ends {
        start: Offset,
        end: Offset,
    },
    Stats(Box<Stats>),
    Fetched(Box<Fetched>),
    /// The start after a trim.
    Trimmed(Offset),
    Refused(RequestRefused),
}

impl Reply {
    /// Bytes of the value, when it answers a read: one that is not answered can simply be asked again.
    pub fn read_bytes(&self) -> Option<usize> {
        match self {
            // The value of a delete has no version.
            Reply::Value { value: Some(value), version: Some(_) } => Some(value.len()),
            // Its records are released.
            Reply::Polled(records) => {
                Some(records.iter().map(|r| r.entry.as_ref().unwrap_or(&r.payload).len()).sum())
            }
            Reply::Fetched(fetched) => Some(fetched.bytes()),
            Reply::State { value, .. } => value.as_ref().map(Bytes::len),
            Reply::Records { records, .. } => {
                Some(records.iter().map(|r| r.entry.as_ref().unwrap_or(&r.payload).len()).sum())
            }
            _ => None,
        }
    }
}

/// Why a request was refused. Nothing of it happened, except as `Unknown` says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestRefused {
    /// The request makes no sense, and why.
    Invalid(Arc<str>),
    /// A bound of what is kept.
    Limit(Arc<str>),
    /// The shard is not keeping up.
    Overloaded,
    NotWritten(NotWritten),
    /// Whether it happened is not known.
    Unknown(Doubt),
    /// What the answer needs cannot be read from the log.
    Unreadable,
    /// The response needs an object store that cannot be read now.
    Offline,
    /// What the answer needs is damaged in the log, between these offsets.
    Damaged {
        from: Offset,
        next: Offset,
    },
    /// The log says what cannot be, and nothing of the shard is served.
    Broken(Arc<str>),
    Group(GroupRefused),
    Lease(LeaseRefused),
}

/// A request that waits at the owner.
#[derive(Debug)]
pub struct Parked {
    pub asker: Requester,
    pub ask: Request,
    pub since: Tick,
}
