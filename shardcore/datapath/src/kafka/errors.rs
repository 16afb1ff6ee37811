//! Kafka's error codes for the broker's refusals. Scope: functions.
//! Invariants: a write whose outcome is unknown gets a retriable error that does not claim that nothing was written; a
//! passing failure leaves the broker as a code that clients retry for that API.

use felix_kafka::{Response, ResponseError};
use felix_wire::client::RefusalReason;
use felix_wire::error_code::{ErrorCode, RetryClass};

use super::Outcome;
use crate::route::RouteError;
use crate::session::refusal::Refusal;
use crate::shard::request::{Reply, RequestRefused};

/// The retriable codes that clients handle in the response to each API. The first stands in for any other, because the Java
/// client throws an exception at a code that it does not expect there. Admin clients retry or report whatever they get.
const PRODUCE: &[ResponseError] = &[
    ResponseError::RequestTimedOut,
    ResponseError::NotLeaderOrFollower,
    ResponseError::LeaderNotAvailable,
    ResponseError::UnknownTopicOrPartition,
    ResponseError::KafkaStorageError,
    ResponseError::NotEnoughReplicas,
    ResponseError::CorruptMessage,
];
const FETCH: &[ResponseError] = &[
    ResponseError::NotLeaderOrFollower,
    ResponseError::UnknownTopicOrPartition,
    ResponseError::KafkaStorageError,
    ResponseError::CorruptMessage,
];
/// Before version 6, which introduced the storage error.
const OLD_FETCH: &[ResponseError] = &[
    ResponseError::NotLeaderOrFollower,
    ResponseError::UnknownTopicOrPartition,
    ResponseError::CorruptMessage,
];
const LIST_OFFSETS: &[ResponseError] = &[
    ResponseError::NotLeaderOrFollower,
    ResponseError::UnknownTopicOrPartition,
    ResponseError::KafkaStorageError,
    ResponseError::RequestTimedOut,
    ResponseError::CorruptMessage,
];
const JOIN_GROUP: &[ResponseError] = &[
    ResponseError::CoordinatorNotAvailable,
    ResponseError::NotCoordinator,
    ResponseError::CoordinatorLoadInProgress,
];
/// SyncGroup and Heartbeat.
const MEMBERSHIP: &[ResponseError] = &[ResponseError::CoordinatorNotAvailable, ResponseError::NotCoordinator];
const OFFSET_COMMIT: &[ResponseError] = &[
    ResponseError::CoordinatorNotAvailable,
    ResponseError::NotCoordinator,
    ResponseError::CoordinatorLoadInProgress,
    ResponseError::UnknownTopicOrPartition,
];
const OFFSET_FETCH: &[ResponseError] =
    &[ResponseError::CoordinatorLoadInProgress, ResponseError::NotCoordinator];

/// Replaces the retriable codes of a response that its API's clients would not retry.
pub(super) fn fit_to_api(response: &mut Response, version: i16) {
    macro_rules! fit_all {
        ($topics:expr, $partitions:ident, $handled:expr) => {
            for partition in $topics.iter_mut().flat_map(|topic| &mut topic.$partitions) {
                fit(&mut partition.error_code, $handled);
            }
        };
    }
    match response {
        Response::Produce(all) => fit_all!(all.responses, partition_responses, PRODUCE),
        Response::Fetch(all) if version < 6 => fit_all!(all.responses, partitions, OLD_FETCH),
        Response::Fetch(all) => fit_all!(all.responses, partitions, FETCH),
        Response::ListOffsets(all) => fit_all!(all.topics, partitions, LIST_OFFSETS),
        Response::JoinGroup(one) => fit(&mut one.error_code, JOIN_GROUP),
        Response::SyncGroup(one) => fit(&mut one.error_code, MEMBERSHIP),
        Response::Heartbeat(one) => fit(&mut one.error_code, MEMBERSHIP),
        Response::OffsetCommit(all) => fit_all!(all.topics, partitions, OFFSET_COMMIT),
        Response::OffsetFetch(all) => {
            fit(&mut all.error_code, OFFSET_FETCH);
            all.groups.iter_mut().for_each(|group| fit(&mut group.error_code, OFFSET_FETCH));
            fit_all!(all.topics, partitions, OFFSET_FETCH);
        }
        _ => {}
    }
}

fn fit(code: &mut i16, handled: &[ResponseError]) {
    if ResponseError::try_from_code(*code)
        .is_some_and(|error| error.is_retriable() && !handled.contains(&error))
    {
        *code = handled[0].code();
    }
}

pub(super) fn of_route(error: RouteError<'_>) -> ResponseError {
    match error {
        RouteError::NoSuchShard { .. } => ResponseError::UnknownTopicOrPartition,
        error => of_refusal(&Refusal::from_route(&error)),
    }
}

pub(super) fn of_refusal(refusal: &Refusal) -> ResponseError {
    match refusal.number.as_deref() {
        Some(RefusalReason::SequenceReused) => return ResponseError::InvalidProducerEpoch,
        // Both make the client retry.
        Some(RefusalReason::NotLeader { .. } | RefusalReason::UnknownProducer) => {
            return ResponseError::NotLeaderOrFollower;
        }
        Some(_) => return ResponseError::OutOfOrderSequenceNumber,
        None => {}
    }
    match refusal.code {
        ErrorCode::NotFound => ResponseError::UnknownTopicOrPartition,
        ErrorCode::ShardUnavailable | ErrorCode::NotLeader | ErrorCode::Draining => {
            ResponseError::NotLeaderOrFollower
        }
        ErrorCode::Storage => ResponseError::KafkaStorageError,
        ErrorCode::LimitExceeded => ResponseError::MessageTooLarge,
        _ if refusal.retry == RetryClass::Fatal => ResponseError::UnknownServerError,
        _ => ResponseError::RequestTimedOut,
    }
}

/// The error for a read that did not get the reply it expected.
pub(super) fn of_read(outcome: &Outcome) -> ResponseError {
    match outcome {
        Outcome::Reply(Reply::Cursor { .. }) => ResponseError::OffsetOutOfRange,
        // Clients retry a storage error without telling the application.
        Outcome::Reply(Reply::Refused(RequestRefused::Damaged { .. })) => ResponseError::CorruptMessage,
        Outcome::Reply(Reply::Refused(why)) => of_refusal(&Refusal::of_request(why)),
        _ => ResponseError::NotLeaderOrFollower,
    }
}

/// The code on the wire.
pub(super) fn code<T>(result: &Result<T, ResponseError>) -> i16 {
    result.as_ref().err().map_or(0, ResponseError::code)
}

/// The first error in a response, or 0.
pub(super) fn first(response: &Response) -> i16 {
    macro_rules! first {
        ($items:expr) => {
            $items.iter().map(|item| item.error_code).find(|code| *code != 0).unwrap_or(0)
        };
        ($topics:expr, $partitions:ident) => {
            $topics.iter().map(|topic| first!(topic.$partitions)).find(|code| *code != 0).unwrap_or(0)
        };
    }
    let (top, nested) = match response {
        Response::Produce(all) => (0, first!(all.responses, partition_responses)),
        Response::Fetch(all) => (all.error_code, first!(all.responses, partitions)),
        Response::ListOffsets(all) => (0, first!(all.topics, partitions)),
        Response::Metadata(all) => (first!(all.topics), first!(all.topics, partitions)),
        Response::OffsetCommit(all) => (0, first!(all.topics, partitions)),
        Response::OffsetFetch(all) if !all.groups.is_empty() => (first!(all.groups), 0),
        Response::DeleteRecords(all) => (0, first!(all.topics, partitions)),
        Response::CreatePartitions(all) => (0, first!(all.results)),
        Response::DescribeLogDirs(one) => (one.error_code, 0),
        Response::DescribeAcls(one) => (one.error_code, 0),
        Response::OffsetFetch(all) => (all.error_code, first!(all.topics, partitions)),
        Response::OffsetDelete(all) => (all.error_code, first!(all.topics, partitions)),
        Response::FindCoordinator(all) => (all.error_code, first!(all.coordinators)),
        Response::LeaveGroup(all) => (all.error_code, first!(all.members)),
        Response::DescribeGroups(all) => (0, first!(all.groups)),
        Response::DeleteGroups(all) => (0, first!(all.results)),
        Response::CreateTopics(all) => (0, first!(all.topics)),
        Response::DeleteTopics(all) => (0, first!(all.responses)),
        Response::DescribeConfigs(all) => (0, first!(all.results)),
        Response::IncrementalAlterConfigs(all) => (0, first!(all.responses)),
        Response::AlterConfigs(all) => (0, first!(all.responses)),
        Response::ConsumerGroupHeartbeat(one) => (one.error_code, 0),
        Response::JoinGroup(one) => (one.error_code, 0),
        Response::SyncGroup(one) => (one.error_code, 0),
        Response::Heartbeat(one) => (one.error_code, 0),
        Response::ListGroups(one) => (one.error_code, 0),
        Response::SaslHandshake(one) => (one.error_code, 0),
        Response::SaslAuthenticate(one) => (one.error_code, 0),
        Response::ApiVersions(one) => (one.error_code, 0),
        Response::InitProducerId(one) => (one.error_code, 0),
        Response::DescribeCluster(one) => (one.error_code, 0),
    };
    if top == 0 { nested } else { top }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use felix_kafka::messages::*;

    use super::*;

    /// A response of every API of producers and consumers that fails with `code`, and the retriable codes that the Java
    /// client handles there.
    fn failures(code: i16) -> Vec<(Response, i16, &'static [i16])> {
        macro_rules! nested {
            ($response:ty, $topics:ident, $partitions:ident) => {{
                let mut response = <$response>::default();
                response.$topics.push(Default::default());
                response.$topics[0].$partitions.push(Default::default());
                response.$topics[0].$partitions[0].error_code = code;
                Response::from(response)
            }};
        }
        let group = offset_fetch_response::OffsetFetchResponseGroup::default().with_error_code(code);
        vec![
            (nested!(ProduceResponse, responses, partition_responses), 9, &[2, 3, 5, 6, 7, 19, 20, 56]),
            (nested!(FetchResponse, responses, partitions), 12, &[2, 3, 6, 9, 56, 74, 75, 78, 100, 103]),
            (nested!(FetchResponse, responses, partitions), 4, &[2, 3, 6]),
            (nested!(ListOffsetsResponse, topics, partitions), 7, &[2, 3, 5, 6, 7, 9, 56, 74, 75, 78]),
            (JoinGroupResponse::default().with_error_code(code).into(), 9, &[14, 15, 16]),
            (SyncGroupResponse::default().with_error_code(code).into(), 5, &[15, 16]),
            (HeartbeatResponse::default().with_error_code(code).into(), 4, &[15, 16]),
            (nested!(OffsetCommitResponse, topics, partitions), 9, &[3, 7, 14, 15, 16]),
            (nested!(OffsetFetchResponse, topics, partitions), 1, &[14, 16]),
            (OffsetFetchResponse::default().with_error_code(code).into(), 7, &[14, 16]),
            (OffsetFetchResponse::default().with_groups(vec![group]).into(), 9, &[14, 16]),
        ]
    }

    #[test]
    fn every_passing_failure_gets_a_code_that_clients_retry_for_its_api() {
        let mut unexpected = BTreeSet::new();
        for code in -1..=140 {
            let is_passing = ResponseError::try_from_code(code).is_some_and(|error| error.is_retriable());
            for (index, (mut response, version, handled)) in failures(code).into_iter().enumerate() {
                fit_to_api(&mut response, version);
                let sent = first(&response);
                let is_expected = if is_passing { handled.contains(&sent) } else { sent == code };
                unexpected.extend((!is_expected).then_some((index, code, sent)));
            }
        }
        assert_eq!(unexpected, BTreeSet::new());
    }
}
