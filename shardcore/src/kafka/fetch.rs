//! Fetch. Scope: one [`Fetching`] per request.
//! It first probes every partition for its offsets, then reads those with records, starting with another one each time.
//! While it has too little, it leaves a long poll at the others.
//! Invariants: only the first record may exceed the byte limits; an offset is out of range only if a confirmed leader says so.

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
    /// With this share of the response's bytes.
    Reading(usize),
    /// It has none.
    Idle,
    Done,
}

struct Partition {
    topic: usize,
    index: i32,
    place: Result<Place, ResponseError>,
    state: State,
    next: Offset,
    bytes_max: usize,
    held: Range<Offset>,
    records: BatchWriter,
    /// Its requests need a confirmed leader, because one has found the offset out of range.
    confirm: bool,
}

struct Fetching {
    tenant: TenantSlot,
    response: FetchResponse,
    partitions: Vec<Partition>,
    /// Where reading starts.
    first: usize,
    /// The partition that was read first. Its first record may exceed the limits.
    privileged: Option<usize>,
    wait: Duration,
    bytes_min: usize,
    bytes_max: usize,
    /// In the response so far, and promised to reads in flight.
    bytes: usize,
    reserved_bytes: usize,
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
                records: BatchWriter::default(),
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
        privileged: None,
        wait: millis(request.max_wait_ms).min(WAIT_MAX),
        bytes_min: size(request.min_bytes),
        bytes_max: size(request.max_bytes).max(1),
        bytes: 0,
        reserved_bytes: 0,
    })
}

impl Partition {
    fn ask(&self, part: usize, bytes_max: usize, wait: bool, cx: &mut Cx<'_>) -> Option<CallToken> {
        let fetch = Fetch { from: self.next, bytes_max, wait, confirm: self.confirm };
        Some(cx.ask(part, &self.place.ok()?, Request::Stream(Box::new(StreamRequest::Fetch(fetch)))))
    }

    /// Adds up to `room` bytes of fetched records. Returns how many records, and whether all of them fitted.
    fn add(&mut self, fetched: &Fetched, room: usize, privileged: bool) -> (u64, bool) {
        let (limit, mut count) = (self.records.len() + room, 0);
        self.records.reserve(room.min(fetched.bytes() + FRAMING_BYTES));
        let mut push = |offset: Offset, appended_ms: u64, entry: Entry<'_>| {
            if offset < self.next || offset >= fetched.next {
                return true;
            }
            let fits = self.records.len() + entry.encoded_len() + FRAMING_BYTES <= limit
                || privileged && self.records.is_empty();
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
            let connection = cx.current.connection;
            if !cx.shared.buffers.admits(connection) || !cx.shared.calls.budget.admits(connection) {
                // Responding frees memory.
                self.is_finishing |= self.bytes > 0;
                return self.bytes == 0;
            }
            let bytes = room.min(partition.bytes_max.saturating_sub(partition.records.len()));
            partition.ask(part, bytes.max(1), false, cx);
            partition.state = State::Reading(bytes);
            self.reserved_bytes += bytes;
            self.privileged.get_or_insert(part);
        }
        false
    }

    fn take_records(&mut self, part: usize, fetched: &Fetched, room: usize, cx: &mut Cx<'_>) {
        let partition = &mut self.partitions[part];
        if !cx.shared.buffers.has_room() && fetched.bytes() > room {
            // A read can return much more than was reserved. It is repeated when there is memory.
            return partition.state = State::Ready;
        }
        let before = partition.records.len();
        let (count, complete) = partition.add(fetched, room, self.privileged == Some(part));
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
        let room = if let State::Reading(bytes) = partition.state { Some(bytes) } else { None };
        self.reserved_bytes -= room.unwrap_or(0);
        match outcome {
            Outcome::Reply(Reply::Fetched(fetched)) => {
                partition.held = fetched.held.clone();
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
        let waits_for_memory = self.read(cx);
        if self.is_finishing {
            self.abandon(cx);
        } else if self.reserved_bytes == 0 {
            for (part, partition) in
                self.partitions.iter_mut().enumerate().filter(|(_, p)| p.state == State::Idle)
            {
                partition.state = partition.ask(part, 0, true, cx).map_or(State::Done, State::Polling);
            }
        }
        (cx.current.open_calls == 0 && !waits_for_memory).then(|| self.finish())
    }

    /// Cancels the long polls, each of which then replies.
    fn abandon(&mut self, cx: &mut Cx<'_>) {
        for partition in &mut self.partitions {
            if let (State::Polling(call), Ok(place)) = (partition.state, partition.place) {
                partition.state = State::Idle;
                cx.shared.actions.push(Action::Send(place, ShardInput::Cancel { token: call.request() }));
            }
        }
    }

    fn held_bytes(&self) -> usize {
        self.bytes
    }
}
