//! ListOffsets. Scope: one [`Listing`] per request.
//! Invariants: the earliest offset is the lowest that a fetch accepts, because clients reset a position below it. The latest is
//! one past the last record, so a consumer that has read everything shows no lag.

use std::collections::BTreeSet;
use std::time::Duration;

use felix_kafka::ResponseError;
use felix_kafka::messages::list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse};
use felix_kafka::messages::{ListOffsetsRequest, ListOffsetsResponse};
use felix_wire::id::Offset;

use super::login::{Client, partition};
use super::request::{Step, Work};
use super::{Cx, Outcome, configs, errors};
use crate::route::Place;
use crate::shard::request::{Reply, Request, StreamRequest};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The special timestamps.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const NEWEST_TIMESTAMP: i64 = -3;

struct Part {
    topic: usize,
    partition: usize,
    place: Place,
    timestamp: i64,
    uses_append_time: bool,
}

struct Listing {
    response: ListOffsetsResponse,
    parts: Vec<Part>,
}

pub(super) fn start(request: ListOffsetsRequest, client: &Client, cx: &mut Cx<'_>) -> Step {
    let (mut response, mut parts, mut seen) = (ListOffsetsResponse::default(), Vec::new(), BTreeSet::new());
    for (t, topic) in request.topics.into_iter().enumerate() {
        let route = client.topic(&topic.name, None, cx);
        let mut partitions = Vec::new();
        for (p, wanted) in topic.partitions.into_iter().enumerate() {
            let timestamp = wanted.timestamp;
            let error = match partition(&route, wanted.partition_index).map(|place| *place.get()) {
                Err(error) => error,
                Ok(place) if timestamp < NEWEST_TIMESTAMP || !seen.insert(place.shard) => {
                    ResponseError::InvalidRequest
                }
                Ok(place) => {
                    let uses_append_time = configs::uses_append_time(place.shard.stream, cx.core.env);
                    let part = Part { topic: t, partition: p, place, timestamp, uses_append_time };
                    cx.request(parts.len(), &place, Request::Stream(Box::new(part.first_request())));
                    parts.push(part);
                    ResponseError::RequestTimedOut
                }
            };
            let response =
                ListOffsetsPartitionResponse::default().with_partition_index(wanted.partition_index);
            partitions.push(response.with_error_code(error.code()));
        }
        response
            .topics
            .push(ListOffsetsTopicResponse::default().with_name(topic.name).with_partitions(partitions));
    }
    Step::work(Listing { response, parts })
}

impl Part {
    fn first_request(&self) -> StreamRequest {
        match (self.timestamp, self.uses_append_time) {
            (LATEST | EARLIEST, _) | (NEWEST_TIMESTAMP, true) => StreamRequest::Ends,
            (NEWEST_TIMESTAMP, false) => StreamRequest::NewestEventTime,
            (at_ms, false) => StreamRequest::EventTimeOf { at_ms: at_ms.cast_unsigned() },
            (at_ms, true) => StreamRequest::TimeOf { at_ms: at_ms.cast_unsigned() },
        }
    }

    /// The next step of a search by append time. It finds an offset, and reads that record for its time. A search for
    /// the newest time first reads the last record.
    fn next_request(&mut self, reply: &Reply) -> Option<StreamRequest> {
        let read = |from| StreamRequest::Read {
            from,
            end: None,
            records_max: 1,
            bytes_max: 1,
            record_bytes_max: usize::MAX,
        };
        match reply {
            Reply::Ends { start, end } if self.timestamp == NEWEST_TIMESTAMP && start < end => {
                Some(read(Offset(end.0 - 1)))
            }
            Reply::Records { records, .. } if self.timestamp == NEWEST_TIMESTAMP => {
                self.timestamp = records.first()?.timestamp_ms.try_into().ok()?;
                Some(self.first_request())
            }
            Reply::TimeOf(found) => found.map(read),
            // The record was removed meanwhile.
            Reply::Cursor { too_old: true, available, .. } if self.uses_append_time => Some(read(*available)),
            _ => None,
        }
    }
}

impl Work for Listing {
    fn take(&mut self, part: usize, outcome: Outcome, cx: &mut Cx<'_>) {
        if let Outcome::Reply(reply) = &outcome
            && let Some(request) = self.parts[part].next_request(reply)
        {
            cx.request(part, &self.parts[part].place, Request::Stream(Box::new(request)));
            return;
        }
        let Part { topic, partition, timestamp, .. } = self.parts[part];
        let response = &mut self.response.topics[topic].partitions[partition];
        response.error_code = 0;
        match outcome {
            Outcome::Reply(Reply::Ends { start, .. }) if timestamp == EARLIEST => {
                response.offset = start.0.cast_signed()
            }
            Outcome::Reply(Reply::Ends { start, end }) if timestamp == LATEST => {
                response.offset = start.max(end).0.cast_signed()
            }
            Outcome::Reply(Reply::EventTime(Some((offset, at_ms)))) => {
                response.offset = offset.0.cast_signed();
                response.timestamp = at_ms.try_into().unwrap_or(i64::MAX);
            }
            Outcome::Reply(Reply::Records { ref records, .. }) if let Some(record) = records.first() => {
                response.offset = record.offset.0.cast_signed();
                response.timestamp = record.timestamp_ms.try_into().unwrap_or(i64::MAX);
            }
            Outcome::Reply(
                Reply::EventTime(None) | Reply::TimeOf(None) | Reply::Records { .. } | Reply::Ends { .. },
            ) => {}
            failure => response.error_code = errors::of_read(&failure).code(),
        }
    }

    fn advance(&mut self, cx: &mut Cx<'_>) -> Option<Step> {
        (cx.current.open_calls == 0 || cx.is_late(TIMEOUT))
            .then(|| Step::respond(std::mem::take(&mut self.response)))
    }
}
