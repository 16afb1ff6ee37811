//! Requests to a shard other than publishes and subscriptions, and their replies. The same values are passed by call
//! within a core and by mailbox between cores. Scope: values.
//! Invariants: a request gets exactly one reply, `ShardOutput::Replied` or `ShardOutput::RequestReturned`; a returned request
//! changed nothing.
//! Not here: the client and the encoding of replies (`session`), retries (`turn::pending`).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_logstore::record::Batch;
use felix_runtime::clock::Tick;
use felix_wire::client::group::claims::ClaimsResponse;
use felix_wire::client::group::details::{Details, GroupOptions};
use felix_wire::client::group::jobs::JobsRequest;
use felix_wire::client::group::progress::Progress;
use felix_wire::client::group::status::ShardStatus;
use felix_wire::client::{Earlier, Records, TrimState, WriteTag};
use felix_wire::id::{HolderId, LeaseId, Offset, ProducerId, Sequence};
use felix_wire::kafka::KeptBatch;

use super::mail::UnknownOutcome;
use super::membership::{LeaseRefused, LeaseRequest, LeasesView, MemberView};
use crate::access::ManagedGroups;
use crate::id::Requester;
use crate::logs::NotWritten;
use crate::projection::cache::Condition;
use crate::projection::dedup::Fingerprint;
use crate::projection::group::{
    ConnectionId, Fence, GroupInfo, GroupPage, GroupRefused, Handed, Nack, Report, Seek,
};
use crate::projection::lineage::InquiryReply;
use crate::projection::stream::ring::Slot;

/// Memory per request in addition to its key and value.
const REQUEST_OVERHEAD_BYTES: usize = 128;

/// A request to a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    CacheGet {
        key: Bytes,
    },
    /// With a condition other than `Always`, the reply says whether it held.
    CachePut {
        key: Bytes,
        value: Bytes,
        ttl_ms: Option<u64>,
        condition: Condition,
    },
    /// Without a condition, the reply includes the removed value.
    CacheDelete {
        key: Bytes,
        condition: Condition,
    },
    /// An add with a sequence number counts once, however often it is sent.
    CounterAdd {
        key: Bytes,
        delta: i64,
        number: Option<(ProducerId, Sequence)>,
    },
    CounterDelete {
        key: Bytes,
    },
    CounterGet {
        key: Bytes,
    },
    Once(Box<Once>),
    /// Lists a page of a cache's keys or counters.
    Keys(Box<KeysRequest>),
    Group(Box<GroupRequest>),
    /// For the core that leads shard 0 of the stream.
    Lease(Box<LeaseRequest>),
    Stream(Box<StreamRequest>),
}

/// A put, delete or add that is applied once, however often it is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Once {
    pub by: OnceBy,
    pub write: Request,
}

/// How repeats of a write are recognized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnceBy {
    /// For a put or delete.
    Tag(WriteTag),
    /// For an add.
    Id(Fingerprint),
}

/// A request about a durable shard's records, other than a plain publish or a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamRequest {
    /// An atomic commit.
    Commit {
        /// The commit, encoded for the log.
        record: Bytes,
        /// The offset that the commit must get.
        expected: Option<Offset>,
        /// A commit with a sequence number is applied once, however often it is sent.
        number: Option<(ProducerId, Sequence)>,
        /// As in `Place`.
        routed_by: u32,
        /// The routing hash of the entity, if that chose the shard.
        entity_hash: Option<u64>,
    },
    /// Publishes only if the next offset is `expected`.
    PublishIf { records: Records, expected: Offset, routed_by: u32, writer: Option<ExclusiveWriter> },
    /// Reads a key of the commit state.
    State { key: Bytes },
    /// Reads the records in `from..end`.
    Read { from: Offset, end: Option<Offset>, records_max: usize, bytes_max: usize, record_bytes_max: usize },
    /// The first record appended at or after `at_ms`, in milliseconds since 1970.
    TimeOf { at_ms: u64 },
    /// The first record whose event time, or else append time, is `at_ms` or later.
    EventTimeOf { at_ms: u64 },
    /// The first record with the largest such time.
    NewestEventTime,
    /// Where the records begin and end.
    Ends,
    /// The leader's view of a stream's or cache's shard. The host replies, because it knows the replicas.
    Inspect,
    /// The shard's offsets and size, and a count of the records in `from..end`.
    Stats { from: Offset, end: Offset, records_max: u64 },
    /// Removes the records below `before`.
    Trim { before: Offset, state: TrimState },
    /// Records for a Kafka client.
    Fetch(Fetch),
    /// For an added shard: which of these ids belong to writes below an offset.
    FindIds { ids: Vec<Fingerprint>, below: u64 },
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
            Chunk::Run(Slot { records, .. }) => {
                records.encoded_len() + records.compressed().map_or(0, |compressed| compressed.bytes.len())
            }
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

impl Chunk {
    /// The offsets that it spans.
    pub fn offsets(&self) -> Range<Offset> {
        match self {
            Chunk::Run(slot) => slot.base..slot.end(),
            Chunk::Stored(batch) => batch.head().base..batch.head().end(),
        }
    }

    /// When its first record was appended.
    pub(crate) fn appended_ms(&self) -> u64 {
        match self {
            Chunk::Run(slot) => slot.appended_ms,
            Chunk::Stored(batch) => batch.head().timestamp_ms,
        }
    }

    /// About the size of its records when they are uncompressed.
    pub(crate) fn plain_len(&self) -> usize {
        match self {
            Chunk::Run(slot) => slot.records.encoded_len(),
            Chunk::Stored(batch) => batch.uncompressed_len(),
        }
    }

    /// Its records as a Kafka producer compressed them.
    pub(crate) fn kafka_batch(&self) -> Option<KeptBatch> {
        KeptBatch::new(match self {
            Chunk::Run(slot) => slot.records.compressed()?.clone(),
            Chunk::Stored(batch) => batch.compressed()?,
        })
    }
}

/// A shard's offsets and size, and the result of a count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stats {
    pub start: Offset,
    pub tail: Offset,
    pub bytes: u64,
    /// `None` in memory, and if no batch can be read.
    pub uncompressed_bytes: Option<u64>,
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
    /// Whether to list the counters instead of the cache's keys.
    pub counters: bool,
    pub prefix: Bytes,
    /// The cursor from the previous page.
    pub from: Option<KeysPlace>,
}

/// A listing cursor: the shard's incarnation and a key slot.
pub type KeysPlace = (u64, u32);

/// A page of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysPage {
    pub keys: Vec<(Box<[u8]>, ListedKey)>,
    /// The cursor for the next page, if there is one.
    pub next: Option<KeysPlace>,
}

/// The version or sum listed with a key.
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
    /// The lease under which the client polls or settles, if any.
    pub lease: Option<LeaseId>,
    /// The claim that a settlement is about, or the token for a poll's claims.
    pub fence: Fence,
    pub what: GroupWhat,
}

/// The operation that a group request performs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupWhat {
    Poll {
        connection: ConnectionId,
        max_records: u32,
        /// The largest record that the client can receive.
        record_bytes_max: usize,
        /// How long it waits for a first record.
        wait: Duration,
        /// Zero selects the group's default.
        visibility: Duration,
        member: Option<Box<[u8]>>,
        reclaim: bool,
        holder: Option<HolderId>,
    },
    /// Extends and settles a worker's claims.
    Report(Box<Report>),
    Details {
        connection: ConnectionId,
    },
    /// For an added shard: which of these records still hold their keys, and which no longer do.
    Unsettled(Range<u64>),
    Settled(Vec<u64>),
    Export {
        from: u64,
    },
    Import(Box<Progress>),
    Jobs(JobsRequest),
    Configure {
        options: GroupOptions,
        if_unset: bool,
    },
    Ack {
        offset: Offset,
        count: u32,
    },
    Nack(Nack),
    /// Returns records that never reached the client on this connection.
    Release(Vec<Handed>, ConnectionId),
    Extend {
        offset: Offset,
        attempts: u32,
        by: Duration,
    },
    DeadLetter {
        offset: Offset,
        reason: Box<str>,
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
    /// Lists the groups after the named one, among those that the client may manage.
    List(ManagedGroups),
}

/// A record in a poll's response.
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
    /// Wraps a write in [`Request::Once`], if `by` is set.
    #[must_use]
    #[inline]
    pub fn once(self, by: Option<OnceBy>) -> Request {
        match by {
            Some(by) => Request::Once(Box::new(Once { by, write: self })),
            None => self,
        }
    }

    /// The request without its [`Request::Once`].
    #[inline]
    pub fn inner(&self) -> &Request {
        if let Request::Once(once) = self { &once.write } else { self }
    }

    /// Whether it is addressed to a stream rather than a cache.
    pub(crate) fn is_of_stream(&self) -> bool {
        matches!(self, Request::Group(_) | Request::Lease(_) | Request::Stream(_))
    }

    /// Whether another leader may run it again although its outcome here is unknown. Memberships end with a term.
    pub(crate) fn is_repeatable(&self) -> bool {
        match self {
            Request::CacheGet { .. } | Request::CounterGet { .. } | Request::Keys(_) | Request::Lease(_) => {
                true
            }
            Request::CachePut { .. }
            | Request::CacheDelete { .. }
            | Request::CounterAdd { .. }
            | Request::CounterDelete { .. }
            | Request::Once(_) => false,
            Request::Stream(request) => {
                !matches!(**request, StreamRequest::Commit { .. } | StreamRequest::PublishIf { .. })
            }
            Request::Group(request) => matches!(
                request.what,
                GroupWhat::DeadLetters
                    | GroupWhat::Describe
                    | GroupWhat::Status
                    | GroupWhat::Details { .. }
                    | GroupWhat::Unsettled(_)
                    | GroupWhat::Settled(_)
                    | GroupWhat::Export { .. }
                    | GroupWhat::Jobs(JobsRequest::DeadLetters { .. })
                    | GroupWhat::List(_)
            ),
        }
    }

    /// Bytes of memory that the request holds, including overhead.
    pub fn bytes(&self) -> usize {
        let held = match self {
            Request::Once(once) => return once.write.bytes(),
            Request::CachePut { key, value, .. } => key.len() + value.len(),
            Request::CacheGet { key }
            | Request::CacheDelete { key, .. }
            | Request::CounterAdd { key, .. }
            | Request::CounterDelete { key }
            | Request::CounterGet { key } => key.len(),
            Request::Keys(request) => request.prefix.len(),
            Request::Group(request) => {
                let member = match &request.what {
                    GroupWhat::Poll { member, .. } => member.as_ref().map_or(0, |member| member.len()),
                    GroupWhat::Report(from) => {
                        size_of_val(&from.report.claims[..])
                            + from
                                .report
                                .reasons
                                .values()
                                .map(|reason| size_of_val(reason) + reason.len())
                                .sum::<usize>()
                    }
                    GroupWhat::Nack(Nack { reason, .. }) | GroupWhat::DeadLetter { reason, .. } => {
                        reason.len()
                    }
                    GroupWhat::Import(progress) => progress.bytes(),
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

/// The sender of pipelined conditional publishes. An offset alone cannot order them: after one fails, a change of leader or
/// another writer may move the end of the log to just where the next one expects it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExclusiveWriter {
    pub id: std::num::NonZeroU64,
    /// The records have deduplication ids, which the shard remembers but does not check.
    pub has_ids: bool,
}

impl StreamRequest {
    /// Bytes of memory that the request holds.
    pub(crate) fn held_bytes(&self) -> usize {
        match self {
            StreamRequest::Commit { record, .. } => record.len(),
            StreamRequest::PublishIf { records, .. } => records.encoded_len(),
            StreamRequest::State { key } => key.len(),
            StreamRequest::FindIds { ids, .. } => size_of_val(&ids[..]),
            StreamRequest::Read { .. }
            | StreamRequest::TimeOf { .. }
            | StreamRequest::EventTimeOf { .. }
            | StreamRequest::NewestEventTime
            | StreamRequest::Ends
            | StreamRequest::Inspect
            | StreamRequest::Fetch(_)
            | StreamRequest::Stats { .. }
            | StreamRequest::Trim { .. } => 0,
        }
    }
}

/// A shard's reply to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A key's value, or the value that a delete removed.
    Value {
        value: Option<Bytes>,
        version: Option<Offset>,
    },
    /// The write is as durable as its log's policy promises.
    Written,
    /// Whether a condition held, and the current version.
    Condition {
        applied: bool,
        version: Option<Offset>,
    },
    /// A counter's sum; `None` if nothing was ever added.
    Sum(Option<i64>),
    /// The sum that an earlier add with the same id returned.
    AddedBefore(i64),
    Keys(KeysPage),
    /// A poll's records, possibly none.
    Polled(Vec<PolledRecord>),
    /// How long the claim now lasts.
    Extended(Duration),
    DeadLetters(Vec<Offset>),
    Position {
        offset: Offset,
        moved: bool,
    },
    Group(GroupInfo),
    GroupStatus(Box<ShardStatus>),
    GroupDetails(Box<Details>),
    /// The details after a change of settings or records.
    Configured(Box<Details>),
    Claims(ClaimsResponse),
    Groups(GroupPage),
    Existed(bool),
    /// A group member's leases.
    Leases(Box<LeasesView>),
    Members(Vec<MemberView>),
    /// Written at this offset.
    Placed(Offset),
    /// The offset of an earlier write with the same id.
    PlacedBefore(Offset),
    /// The same, on an older shard.
    PlacedEarlier(Earlier),
    /// For an added shard.
    Inquiry(Box<InquiryReply>),
    /// The next offset was not the expected one; nothing was written.
    OffsetMismatch {
        tail: Offset,
    },
    /// A key of the commit state. `as_of` is the last commit that the reply reflects.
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
    /// The first offset appended at or after the requested time, if any.
    TimeOf(Option<Offset>),
    /// The offset and time of the record that a search by event time found.
    EventTime(Option<(Offset, u64)>),
    /// The requested offset is out of range. `available` is the oldest offset if `too_old`, and otherwise the end.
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
    Inspected(Box<felix_wire::client::inspect::ShardView<'static>>),
    Stats(Box<Stats>),
    Fetched(Box<Fetched>),
    /// The start after a trim.
    Trimmed(Offset),
    Refused(RequestRefused),
}

impl Reply {
    /// The size of the data, if this replies to a read. Such a reply can be dropped, because the read can simply be
    /// repeated.
    pub(crate) fn read_bytes(&self) -> Option<usize> {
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

/// Why a request was refused. It had no effect, except possibly for `Unknown`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestRefused {
    /// The request is invalid, for this reason.
    Invalid(Arc<str>),
    /// A storage limit would be exceeded.
    Limit(Arc<str>),
    /// The shard is not keeping up.
    Overloaded,
    NotWritten(NotWritten),
    /// The outcome is unknown.
    Unknown(UnknownOutcome),
    /// The reply needs data that cannot be read from the log.
    Unreadable,
    /// The response needs an object store that cannot be read now.
    Offline,
    /// The reply needs damaged records, which no other replica has supplied yet.
    Repairing,
    /// The reply needs data from the damaged offsets `from..next`.
    Damaged {
        from: Offset,
        next: Offset,
    },
    /// The log holds invalid records, so the shard is not served.
    Broken(Arc<str>),
    Group(GroupRefused),
    Lease(LeaseRefused),
}

/// A request that waits at the owner.
#[derive(Debug)]
pub(crate) struct Parked {
    pub requester: Requester,
    pub request: Request,
    pub since: Tick,
}
