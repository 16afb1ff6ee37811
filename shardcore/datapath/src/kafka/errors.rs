//! Kafka's error codes for the broker's refusals. Scope: functions.
//! Invariants: a write whose outcome is unknown gets a retriable error that does not claim that nothing was written.

use felix_wire::client::RefusalReason;
use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::kafka::{Response, ResponseError};

use super::Outcome;
use crate::route::RouteError;
use crate::session::refusal::Refusal;
use crate::shard::request::{Reply, RequestRefused};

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
