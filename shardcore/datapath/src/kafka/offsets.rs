//! ListOffsets. Scope: one [`Listing`] per request.
//! Invariants: the earliest offset is the lowest that a fetch accepts, because clients reset a position below it. The latest is
//! one past the last record, so a consumer that has read everything shows no lag.

use std::collections::BTreeSet;
use std::time::Duration;

use felix_wire::kafka::ResponseError;
use felix_wire::kafka::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use felix_wire::kafka::messages::{ListOffsetsRequest, ListOffsetsResponse};

use super::login::{Client, partition};
use super::request::{Step, Work};
use super::{Cx, Outcome, errors};
use crate::shard::request::{Reply, Request, StreamRequest};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The special timestamps.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const NEWEST_TIMESTAMP: i64 = -3;

struct Part {
    topic: usize,
    partition: usize,
    timestamp: i64,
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
                    let request = match timestamp {
                        LATEST | EARLIEST => StreamRequest::Ends,
                        NEWEST_TIMESTAMP => StreamRequest::NewestEventTime,
                        at_ms => StreamRequest::EventTimeOf { at_ms: at_ms.cast_unsigned() },
                    };
                    cx.ask(parts.len(), &place, Request::Stream(Box::new(request)));
                    parts.push(Part { topic: t, partition: p, timestamp });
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

impl Work for Listing {
    fn take(&mut self, part: usize, outcome: Outcome, _: &mut Cx<'_>) {
        let Part { topic, partition, timestamp } = self.parts[part];
        let response = &mut self.response.topics[topic].partitions[partition];
        response.error_code = 0;
        match outcome {
            Outcome::Reply(Reply::Ends { start, .. }) if timestamp == EARLIEST => {
                response.offset = start.0.cast_signed()
            }
            Outcome::Reply(Reply::Ends { start, end }) => response.offset = start.max(end).0.cast_signed(),
            Outcome::Reply(Reply::EventTime(Some((offset, at_ms)))) => {
                response.offset = offset.0.cast_signed();
                response.timestamp = at_ms.try_into().unwrap_or(i64::MAX);
            }
            Outcome::Reply(Reply::EventTime(None)) => {}
            failure => response.error_code = errors::of_read(&failure).code(),
        }
    }

    fn advance(&mut self, cx: &mut Cx<'_>) -> Option<Step> {
        (cx.current.open_calls == 0 || cx.is_late(TIMEOUT))
            .then(|| Step::respond(std::mem::take(&mut self.response)))
    }
}
