//! Fetch. Scope: one [`Fetching`] per request. It first probes every partition for its offsets, then reads those with
//! records, starting with a different partition each time. While it has too little, it leaves a long poll at the
//! others. It does not wait for a slow object store.
//! Invariants: only the first record, and the first after a read has stalled, may exceed the byte limits; an offset
//! is out of range only if a confirmed leader says so.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use felix_wire::client::Entry;
use felix_wire::control::Action as Right;
use felix_wire::id::Offset;
use felix_wire::kafka::messages::fetch_response::{FetchableTopicResponse, PartitionData};
use felix_wire::kafka::messages::{FetchRequest, FetchResponse};
use felix_wire::kafka::{BatchWriter, ResponseError};

use super::login::{Client, partition};
use super::request::{Step, Work};
use super::{Action, CallToken, Cx, Outcome, errors, millis};
use crate::count::counters::Counter;
use crate::count::tenants::{TenantCount, TenantSlot};
use crate::route::Place;
use crate::shard::mail::ShardInput;
use crate::shard::request::{Chunk, Fetch, Fetched, Reply, Request, StreamRequest};

const WAIT_MAX: Duration = Duration::from_secs(30);
/// How long reads may take beyond the wait.
const READ_WAIT: Duration = Duration::from_secs(10);
/// How long a read of an object store may hold up the other partitions.
const REMOTE_WAIT: Duration = Duration::from_millis(50);
const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Less room than this is not worth another read.
const READ_BYTES_MIN: usize = 4 << 10;
/// The most that Kafka's framing adds to an entry, including a batch header.
const FRAMING_BYTES: usize = 96;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Probing,
    Polling(CallToken),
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
    /// Its first record may exceed the limits.
    privileged: bool,
    /// Its requests need a confirmed leader, because one has found the offset out of range.
    confirm: bool,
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
    /// It waits for no further records.
    is_finishing: bool,
}

pub(super) fn start(request: FetchRequest, client: &Client, cx: &mut Cx<'_>) -> Step {
    if request.session_id != 0 {
        return Step::respond(
            FetchResponse::default().with_error_code(ResponseError::FetchSessionIdNotFound.code()),
        );
    }
    let size = |bytes: i32| usize::try_from(bytes).unwrap_or(0).min(RESPONSE_BYTES_MAX);
    let (mut response, mut partitions, mut seen) = (FetchResponse::default(), Vec::new(), BTreeSet::new());
    for (t, topic) in request.topics.into_iter().enumerate() {
        let route = client.topic(&topic.topic, Some(Right::StreamSubscribe), cx);
        response.responses.push(FetchableTopicResponse::default().with_topic(topic.topic));
        for wanted in topic.partitions {
            let place =
                partition(&route, wanted.partition).and_then(|place| match seen.insert(place.get().shard) {
                    true => Ok(*place.get()),
                    false => Err(ResponseError::InvalidRequest),
                });
            let partition = Partition {
                topic: t,
                index: wanted.partition,
                place,
                state: if place.is_ok() { State::Probing } else { State::Done },
                next: Offset(wanted.fetch_offset.cast_unsigned()),
                bytes_max: size(wanted.partition_max_bytes).max(1),
                held: Offset(0)..Offset(0),
                local_start: Offset(0),
                records: BatchWriter::default(),
                privileged: false,
                confirm: false,
            };
            partition.ask(partitions.len(), 0, false, cx);
            partitions.push(partition);
        }
    }
    Step::work(Fetching {
        tenant: client.tenant,
        response,
        first: cx.random() as usize % partitions.len().max(1),
        is_finishing: partitions.iter().any(|partition| partition.place.is_err()),
        partitions,
        offers_privilege: true,
        wait: millis(request.max_wait_ms).min(WAIT_MAX),
        bytes_min: size(request.min_bytes),
        bytes_max: size(request.max_bytes).max(1),
        bytes: 0,
        reserved_bytes: 0,
        stalled_bytes: 0,
    })
}

impl Partition {
    fn ask(&self, part: usize, bytes_max: usize, wait: bool, cx: &mut Cx<'_>) -> Option<CallToken> {
        let fetch = Fetch { from: self.next, bytes_max, wait, confirm: self.confirm };
        Some(cx.ask(part, &self.place.ok()?, Request::Stream(Box::new(StreamRequest::Fetch(fetch)))))
    }

    /// Adds up to `room` bytes of fetched records. Returns how many records, and whether all of them fitted.
    fn add(&mut self, fetched: &Fetched, room: usize) -> (u64, bool) {
        let (limit, mut count) = (self.records.len() + room, 0);
        self.records.reserve(room.min(fetched.bytes() + FRAMING_BYTES));
        let mut push = |offset: Offset, appended_ms: u64, entry: Entry<'_>| {
            if offset < self.next || offset >= fetched.next {
                return true;
            }
            let fits = self.records.len() + entry.encoded_len() + FRAMING_BYTES <= limit
                || self.privileged && self.records.is_empty();
            if fits {
                self.records.push(offset, appended_ms, &entry);
                count += 1;
            }
            fits
        };
        let complete = fetched.chunks.iter().all(|chunk| match chunk {
            Chunk::Run(slot) => (slot.base.0..)
                .zip(slot.records.entries())
                .all(|(offset, entry)| push(Offset(offset), slot.appended_ms, entry)),
            Chunk::Stored(batch) => batch
                .record_refs()
                .all(|record| push(record.offset, record.timestamp_ms, batch.entry(&record))),
        });
        (count, complete)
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
            if !cx.shared.buffers.admits(connection) || !cx.shared.calls.budget.admits(connection) {
                // Responding frees memory.
                self.is_finishing |= self.bytes > 0;
                return self.bytes == 0;
            }
            let bytes = room.min(partition.bytes_max.saturating_sub(partition.records.len())).max(1);
            let Some(call) = partition.ask(part, bytes, false, cx) else { continue };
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

    /// Cancels the long polls, and with `reads` the reads too. Each of them then replies.
    fn cancel(&mut self, reads: bool, cx: &mut Cx<'_>) {
        for partition in &mut self.partitions {
            let call = match partition.state {
                State::Polling(call) => call,
                State::Reading(read) | State::Stalled(read) if reads => read.call,
                _ => continue,
            };
            partition.state = State::Idle;
            let cancel = |place| Action::Send(place, ShardInput::Cancel { token: call.request() });
            cx.shared.actions.extend(partition.place.map(cancel));
        }
    }

    fn take_records(&mut self, part: usize, fetched: &Fetched, room: usize, cx: &mut Cx<'_>) {
        let partition = &mut self.partitions[part];
        if !cx.shared.buffers.has_room() && fetched.bytes() > room {
            // A read can return much more than was reserved. It is repeated when there is memory.
            return partition.state = State::Ready;
        }
        let before = partition.records.len();
        let (count, complete) = partition.add(fetched, room);
        let bytes = partition.records.len() - before;
        self.bytes += bytes;
        partition.next = fetched.next;
        let is_full =
            !complete || partition.records.len() + READ_BYTES_MIN > partition.bytes_max && count > 0;
        self.is_finishing |= is_full;
        if is_full || count > 0 && self.bytes >= self.bytes_min {
            partition.state = State::Done;
        } else {
            partition.state = if partition.next < partition.held.end { State::Ready } else { State::Idle };
        }
        cx.core.env.counters.add(Counter::KafkaFetchRecords, count);
        cx.core.env.counters.add(Counter::KafkaFetchBytes, bytes as u64);
        cx.core.tenants.add(self.tenant, TenantCount::DeliveredRecords, count);
        cx.core.tenants.add(self.tenant, TenantCount::DeliveredBytes, bytes as u64);
    }

    fn finish(&mut self) -> Step {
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
                partition.ask(part, 0, false, cx);
            }
            failure => {
                (partition.place, partition.state) = (Err(errors::of_read(&failure)), State::Done);
                self.is_finishing = true;
            }
        }
    }

    fn advance(&mut self, cx: &mut Cx<'_>) -> Option<Step> {
        if cx.is_past(self.wait + READ_WAIT) {
            return Some(self.finish());
        }
        if self.partitions.iter().any(|partition| partition.state == State::Probing) {
            return None;
        }
        self.is_finishing |= self.bytes >= self.bytes_min || cx.is_late(self.wait);
        self.check_stalls(cx);
        let waits_for_memory = self.read(cx);
        // This also sets the timer for the reads that have just begun.
        let stalled = self.check_stalls(cx);
        if self.is_finishing {
            self.cancel(false, cx);
        } else if self.reserved_bytes == 0 {
            for (part, partition) in
                self.partitions.iter_mut().enumerate().filter(|(_, p)| p.state == State::Idle)
            {
                partition.state = partition.ask(part, 0, true, cx).map_or(State::Done, State::Polling);
            }
        }
        let ignored = if self.is_finishing { stalled } else { 0 };
        (cx.current.open_calls == ignored && !waits_for_memory).then(|| self.finish())
    }

    fn abandon(&mut self, cx: &mut Cx<'_>) {
        self.cancel(true, cx);
    }

    fn held_bytes(&self) -> usize {
        self.bytes
    }
}
