//! Fetch. Scope: one [`Fetching`] per request. It probes each partition for its offsets, unless a long poll of the previous
//! fetch still stands there. It then reads those with records, starting with a different partition each time, and leaves a
//! long poll at the others. It does not wait for a slow object store.
//! Invariants: only the first record or compressed batch, and the first after a read has stalled, may exceed the byte
//! limits; an offset is out of range only if a confirmed leader says so; no response has a record below the shard's start.

use std::collections::HashSet;
use std::ops::Range;
use std::time::Duration;

use felix_control::Action as Right;
use felix_kafka::ResponseError;
use felix_kafka::messages::fetch_response::{FetchableTopicResponse, PartitionData};
use felix_kafka::messages::{FetchRequest, FetchResponse};
use felix_runtime::clock::Tick;
use felix_wire::client::Entry;
use felix_wire::id::Offset;
use felix_wire::kafka::{BatchWriter, Codec, KeptBatch};

use super::calls::Caller;
use super::configs::Compression;
use super::login::{Client, partition};
use super::polls::{Poll, Standing};
use super::request::{Step, Work};
use super::{CallToken, Current, Cx, Outcome, Shared, configs, errors, millis};
use crate::count::counters::Counter;
use crate::count::tenants::{TenantCount, TenantSlot};
use crate::projection::hash::HashState;
use crate::route::Place;
use crate::shard::request::{Chunk, Fetch, Fetched, Reply, Request, StreamRequest};

const WAIT_MAX: Duration = Duration::from_secs(30);
/// How long reads may take beyond the wait.
const READ_WAIT: Duration = Duration::from_secs(10);
/// How long a read of an object store may hold up the other partitions.
const REMOTE_WAIT: Duration = Duration::from_millis(50);
/// The limit of a response is a part (1/n) of the listener's memory within these bounds, so that several fit at once.
const RESPONSE_PART: usize = 8;
const RESPONSE_BYTES: (usize, usize) = (1 << 20, 8 << 20);
/// Less room than this is not worth another read.
const READ_BYTES_MIN: usize = 4 << 10;
/// The most that Kafka's framing adds to an entry, including a batch header.
const FRAMING_BYTES: usize = 96;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Probing,
    Polling {
        call: CallToken,
        sent_at: Tick,
    },
    /// It has records after `next`.
    Ready,
    Reading(Read),
    /// Its read is late. The other partitions may use its bytes, and the response may leave without it.
    Stalled(Read),
    /// It has none.
    Idle,
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Read {
    call: CallToken,
    /// Its share of the response.
    bytes: usize,
    /// When a read of an object store stalls, counted from the request's arrival.
    stalls_after: Option<Duration>,
}

struct Partition {
    topic: usize,
    index: i32,
    place: Result<Place, ResponseError>,
    state: State,
    next: Offset,
    bytes_max: usize,
    held: Range<Offset>,
    local_start: Offset,
    records: BatchWriter,
    /// `None` if the topic serves only uncompressed records.
    consumer: Option<Consumer>,
    /// Its first record or compressed batch may exceed the limits.
    privileged: bool,
    /// Its requests need a confirmed leader, because one has found the offset out of range.
    confirm: bool,
}

/// What decides which compressed batches a client gets.
#[derive(Clone, Copy)]
pub(super) struct Consumer {
    fetch_version: i16,
    /// The only codec that it gets. `None` if it gets all of them.
    only: Option<Codec>,
}

/// What a read has added to the response.
#[derive(Default)]
struct Added {
    records: u64,
    /// How many bytes the compressed batches saved.
    saved_bytes: usize,
    /// Some records did not fit.
    is_cut: bool,
}

struct Fetching {
    tenant: TenantSlot,
    response: FetchResponse,
    partitions: Vec<Partition>,
    /// Where reading starts.
    first: usize,
    /// The next partition to be read becomes privileged.
    offers_privilege: bool,
    wait: Duration,
    bytes_min: usize,
    bytes_max: usize,
    /// In the response so far, and promised to reads in flight.
    bytes: usize,
    reserved_bytes: usize,
    /// Requested by stalled reads.
    stalled_bytes: usize,
    /// The client is willing to wait for records. Otherwise it expects current offsets, so no poll stands for it.
    is_patient: bool,
    /// It waits for no further records.
    is_finishing: bool,
}

pub(super) fn start(request: FetchRequest, consumer: Consumer, client: &Client, cx: &mut Cx<'_>) -> Step {
    if request.session_id != 0 {
        return Step::respond(
            FetchResponse::default().with_error_code(ResponseError::FetchSessionIdNotFound.code()),
        );
    }
    let limit = cx.core.env.limits.kafka.buffer_bytes_max / RESPONSE_PART;
    let size =
        |bytes: i32| usize::try_from(bytes).unwrap_or(0).min(limit.clamp(RESPONSE_BYTES.0, RESPONSE_BYTES.1));
    let count = request.topics.iter().map(|topic| topic.partitions.len()).sum();
    let (mut response, mut partitions) = (FetchResponse::default(), Vec::with_capacity(count));
    let mut seen = HashSet::with_capacity_and_hasher(count, HashState::default());
    let is_patient = request.max_wait_ms > 0 && request.min_bytes > 0;
    let mut standing = cx.shared.polls.take(cx.current.connection);
    for (t, topic) in request.topics.into_iter().enumerate() {
        let route = client.topic(&topic.topic, Some(Right::StreamRead), cx);
        let stream = route.as_ref().ok().map(|route| route.get().uid);
        let consumer = stream.and_then(|stream| consumer.under(configs::compression(stream, cx)));
        let uses_append_time = stream.is_some_and(|stream| configs::uses_append_time(stream, cx.core.env));
        let results = Vec::with_capacity(topic.partitions.len());
        response
            .responses
            .push(FetchableTopicResponse::default().with_topic(topic.topic).with_partitions(results));
        for wanted in topic.partitions {
            let place =
                partition(&route, wanted.partition).and_then(|place| match seen.insert(place.get().shard) {
                    true => Ok(*place.get()),
                    false => Err(ResponseError::InvalidRequest),
                });
            let mut partition = Partition {
                topic: t,
                index: wanted.partition,
                place,
                state: if place.is_ok() { State::Probing } else { State::Done },
                next: Offset(wanted.fetch_offset.cast_unsigned()),
                bytes_max: size(wanted.partition_max_bytes).max(1),
                held: Offset(0)..Offset(0),
                local_start: Offset(0),
                records: BatchWriter::new(uses_append_time),
                consumer,
                privileged: false,
                confirm: false,
            };
            if let Ok(place) = place
                && is_patient
                && let Some(poll) = standing.adopt(partitions.len(), &place, partition.next, cx)
            {
                partition.state = State::Polling { call: poll.call, sent_at: poll.sent_at };
                partition.held = poll.held;
            } else {
                partition.request(partitions.len(), 0, false, cx);
            }
            partitions.push(partition);
        }
    }
    standing.cancel(cx);
    Step::work(Fetching {
        tenant: client.tenant,
        response,
        first: cx.random() as usize % partitions.len().max(1),
        is_finishing: partitions.iter().any(|partition| partition.place.is_err()),
        partitions,
        offers_privilege: true,
        is_patient,
        wait: millis(request.max_wait_ms).min(WAIT_MAX),
        bytes_min: size(request.min_bytes),
        bytes_max: size(request.max_bytes).max(1),
        bytes: 0,
        reserved_bytes: 0,
        stalled_bytes: 0,
    })
}

impl Consumer {
    /// Every client includes gzip.
    pub(crate) fn new(fetch_version: i16, has_every_codec: bool) -> Consumer {
        Consumer { fetch_version, only: (!has_every_codec).then_some(Codec::Gzip) }
    }

    /// Applies a topic's setting. `None` if the topic serves only uncompressed records.
    fn under(self, compression: Compression) -> Option<Consumer> {
        match compression {
            Compression::Default => Some(self),
            Compression::Producer => Some(Consumer { only: None, ..self }),
            Compression::Named(codec) => Some(Consumer { only: Some(codec), ..self }),
            Compression::Off => None,
        }
    }
}

impl Partition {
    fn request(&self, part: usize, bytes_max: usize, wait: bool, cx: &mut Cx<'_>) -> Option<CallToken> {
        let fetch = Fetch { from: self.next, bytes_max, wait, confirm: self.confirm };
        Some(cx.request(part, &self.place.ok()?, Request::Stream(Box::new(StreamRequest::Fetch(fetch)))))
    }

    /// Adds up to `room` bytes of fetched records.
    fn add(&mut self, fetched: &Fetched, room: usize) -> Added {
        let (limit, mut added) = (self.records.len() + room, Added::default());
        let len =
            |chunk| self.whole_batch(chunk, fetched).map_or(chunk.plain_len(), |batch| batch.encoded_len());
        let wanted: usize = fetched.chunks.iter().map(len).sum();
        self.records.reserve(room.min(wanted + FRAMING_BYTES));
        added.is_cut = !fetched.chunks.iter().all(|chunk| {
            let Some(batch) = self.whole_batch(chunk, fetched) else {
                return self.add_records(chunk, fetched.next, limit, &mut added);
            };
            let (offsets, fits) = (chunk.offsets(), self.fits(batch.encoded_len(), limit));
            if fits {
                self.records.push_batch(offsets.start, chunk.appended_ms(), &batch);
                added.records += offsets.end.0 - offsets.start.max(self.next).0;
                added.saved_bytes += chunk.plain_len().saturating_sub(batch.encoded_len());
            }
            fits
        });
        added
    }

    /// The chunk as its producer compressed it, if the client may get that. As with Kafka, a client skips the records of
    /// its first batch that are below the offset it requested.
    fn whole_batch(&self, chunk: &Chunk, fetched: &Fetched) -> Option<KeptBatch> {
        let (Consumer { fetch_version, only }, offsets) = (self.consumer?, chunk.offsets());
        let first = if self.records.is_empty() { fetched.held.start } else { self.next };
        let is_wanted = first <= offsets.start && self.next < offsets.end && offsets.end <= fetched.next;
        chunk.kafka_batch().filter(|batch| {
            is_wanted && batch.suits(fetch_version) && only.is_none_or(|codec| batch.has(codec))
        })
    }

    /// Adds the chunk's records below `end` uncompressed. Returns whether all of them fitted.
    fn add_records(&mut self, chunk: &Chunk, end: Offset, limit: usize, added: &mut Added) -> bool {
        let mut push = |offset: Offset, appended_ms: u64, entry: Entry<'_>| {
            if offset < self.next || offset >= end {
                return true;
            }
            let fits = self.fits(entry.encoded_len() + FRAMING_BYTES, limit);
            if fits {
                self.records.push(offset, appended_ms, &entry);
                added.records += 1;
            }
            fits
        };
        match chunk {
            Chunk::Run(slot) => (slot.base.0..)
                .zip(slot.records.entries())
                .all(|(offset, entry)| push(Offset(offset), slot.appended_ms, entry)),
            Chunk::Stored(batch) => batch
                .record_refs()
                .all(|record| push(record.offset, record.timestamp_ms, batch.entry(&record))),
        }
    }

    fn fits(&self, bytes: usize, limit: usize) -> bool {
        self.records.len() + bytes <= limit || self.privileged && self.records.is_empty()
    }
}

impl Fetching {
    /// Starts the reads that the limits allow. Returns whether one has to wait for memory.
    fn read(&mut self, cx: &mut Cx<'_>) -> bool {
        for part in (self.first..self.partitions.len()).chain(0..self.first) {
            let partition = &mut self.partitions[part];
            if partition.state != State::Ready {
                continue;
            }
            let room = self.bytes_max.saturating_sub(self.bytes + self.reserved_bytes);
            if room < READ_BYTES_MIN.min(self.bytes_max) {
                self.is_finishing |= self.reserved_bytes == 0;
                return false;
            }
            let is_remote = partition.next < partition.local_start;
            let room = if is_remote { room.saturating_sub(self.stalled_bytes) } else { room };
            if room < READ_BYTES_MIN.min(self.bytes_max) {
                continue;
            }
            let connection = cx.current.connection;
            let Shared { buffers, calls, .. } = cx.shared;
            if !buffers.admits(connection, self.tenant) || !calls.budget.admits(connection, self.tenant) {
                // Responding frees memory.
                self.is_finishing |= self.bytes > 0;
                return self.bytes == 0;
            }
            let bytes = room.min(partition.bytes_max.saturating_sub(partition.records.len())).max(1);
            let Some(call) = partition.request(part, bytes, false, cx) else { continue };
            let stalls_after =
                is_remote.then(|| cx.core.env.now.saturating_since(cx.current.arrived) + REMOTE_WAIT);
            partition.state = State::Reading(Read { call, bytes, stalls_after });
            partition.privileged |= std::mem::take(&mut self.offers_privilege);
            self.reserved_bytes += bytes;
        }
        false
    }

    /// Stops waiting for the reads that are late, and returns how many have stalled so far.
    fn check_stalls(&mut self, cx: &mut Cx<'_>) -> usize {
        for partition in &mut self.partitions {
            if let State::Reading(read) = partition.state
                && read.stalls_after.is_some_and(|wait| cx.is_past(wait))
            {
                partition.state = State::Stalled(read);
                self.reserved_bytes -= read.bytes;
                self.stalled_bytes += read.bytes;
                self.offers_privilege |= partition.privileged;
            }
        }
        self.partitions.iter().filter(|partition| matches!(partition.state, State::Stalled(_))).count()
    }

    /// Whether its long polls can stay for the connection's next fetch.
    fn leaves_polls(&self, cx: &Cx<'_>) -> bool {
        self.is_patient && cx.shared.polls.has_room_for(self.partitions.len())
    }

    /// Sends a long poll to each idle partition.
    fn poll(&mut self, cx: &mut Cx<'_>) {
        let sent_at = cx.core.env.now;
        for (part, partition) in self.partitions.iter_mut().enumerate() {
            if partition.state == State::Idle {
                let call = partition.request(part, 0, true, cx);
                partition.state = call.map_or(State::Done, |call| State::Polling { call, sent_at });
            }
        }
    }

    fn leave_polls(&mut self, cx: &mut Cx<'_>) {
        let Current { connection, serial, .. } = cx.current;
        let mut polls = Vec::with_capacity(self.partitions.len());
        for (part, partition) in self.partitions.iter_mut().enumerate() {
            if let (State::Polling { call, sent_at }, Ok(place)) = (partition.state, partition.place) {
                let caller = Caller::Request { connection, serial, part };
                polls.push(Poll {
                    call,
                    caller,
                    place,
                    from: partition.next,
                    held: partition.held.clone(),
                    sent_at,
                });
                partition.state = State::Idle;
            }
        }
        Standing::leave(polls, cx);
    }

    fn take_records(&mut self, part: usize, fetched: &Fetched, room: usize, cx: &mut Cx<'_>) {
        let partition = &mut self.partitions[part];
        if !cx.shared.buffers.has_room() && fetched.bytes() > room {
            // A read can return much more than was reserved. It is repeated when there is memory.
            return partition.state = State::Ready;
        }
        let before = partition.records.len();
        let Added { records: count, saved_bytes, is_cut } = partition.add(fetched, room);
        let bytes = partition.records.len() - before;
        self.bytes += bytes;
        if let (Some(spans), Ok(place)) = (&mut cx.core.spans, partition.place) {
            let end = if is_cut { partition.next.0 + count } else { fetched.next.0 };
            super::traced::fetched(spans, place.shard, fetched, partition.next.0..end, cx.core.env);
        }
        partition.next = fetched.next;
        let is_full = is_cut || partition.records.len() + READ_BYTES_MIN > partition.bytes_max && count > 0;
        self.is_finishing |= is_full;
        if is_full || count > 0 && self.bytes >= self.bytes_min {
            partition.state = State::Done;
        } else {
            partition.state = if partition.next < partition.held.end { State::Ready } else { State::Idle };
        }
        cx.core.env.counters.add(Counter::KafkaFetchRecords, count);
        cx.core.env.counters.add(Counter::KafkaFetchBytes, bytes as u64);
        cx.core.tenants.add(self.tenant, TenantCount::DeliveredRecords, count);
        cx.core.tenants.add(self.tenant, TenantCount::DeliveredBytes, (bytes + saved_bytes) as u64);
    }

    fn finish(&mut self, cx: &mut Cx<'_>) -> Step {
        if self.leaves_polls(cx) {
            self.leave_polls(cx);
        }
        let mut response = std::mem::take(&mut self.response);
        for partition in &mut self.partitions {
            if partition.state == State::Probing {
                partition.place = Err(ResponseError::RequestTimedOut);
            }
            let data = PartitionData::default().with_partition_index(partition.index);
            let (start, end) = (partition.held.start.0.cast_signed(), partition.held.end.0.cast_signed());
            response.responses[partition.topic].partitions.push(match partition.place {
                Err(error) if partition.records.is_empty() => {
                    data.with_error_code(error.code()).with_high_watermark(-1)
                }
                _ => data
                    .with_high_watermark(end)
                    .with_last_stable_offset(end)
                    .with_log_start_offset(start)
                    .with_records(Some(std::mem::take(&mut partition.records).finish())),
            });
        }
        Step::respond(response)
    }
}

impl Work for Fetching {
    fn take(&mut self, part: usize, outcome: Outcome, cx: &mut Cx<'_>) {
        let partition = &mut self.partitions[part];
        let room = match partition.state {
            State::Reading(read) => {
                self.reserved_bytes -= read.bytes;
                Some(read.bytes)
            }
            State::Stalled(read) => {
                self.stalled_bytes -= read.bytes;
                Some(read.bytes.min(self.bytes_max.saturating_sub(self.bytes + self.reserved_bytes)))
            }
            _ => None,
        };
        match outcome {
            Outcome::Reply(Reply::Fetched(fetched)) => {
                (partition.held, partition.local_start) = (fetched.held.clone(), fetched.local_start);
                match room {
                    Some(room) => self.take_records(part, &fetched, room, cx),
                    None if partition.next < partition.held.end => partition.state = State::Ready,
                    None => partition.state = State::Idle,
                }
            }
            // A client resets its position on this error, and a deposed leader may not know the newest offsets.
            Outcome::Reply(Reply::Cursor { .. }) if !partition.confirm => {
                (partition.confirm, partition.state) = (true, State::Probing);
                partition.request(part, 0, false, cx);
            }
            failure => {
                (partition.place, partition.state) = (Err(errors::of_read(&failure)), State::Done);
                self.is_finishing = true;
            }
        }
    }

    fn advance(&mut self, cx: &mut Cx<'_>) -> Option<Step> {
        if cx.is_past(self.wait + READ_WAIT) {
            return Some(self.finish(cx));
        }
        if self.partitions.iter().any(|partition| partition.state == State::Probing) {
            return None;
        }
        self.is_finishing |= self.bytes >= self.bytes_min || cx.is_late(self.wait);
        self.check_stalls(cx);
        let waits_for_memory = self.read(cx);
        // This also sets the timer for the reads that have just begun.
        let stalled = self.check_stalls(cx);
        if self.leaves_polls(cx) || !self.is_finishing && self.reserved_bytes == 0 {
            self.poll(cx);
        }
        let polling =
            self.partitions.iter().filter(|partition| matches!(partition.state, State::Polling { .. }));
        let ignored = if self.is_finishing { stalled + polling.count() } else { 0 };
        (cx.current.open_calls == ignored && !waits_for_memory).then(|| self.finish(cx))
    }

    fn abandon(&mut self, cx: &mut Cx<'_>) {
        for partition in &self.partitions {
            if let State::Polling { call, .. }
            | State::Reading(Read { call, .. })
            | State::Stalled(Read { call, .. }) = partition.state
                && let Ok(place) = &partition.place
            {
                cx.cancel(place, call);
            }
        }
    }

    fn held_bytes(&self) -> usize {
        self.bytes
    }
}
