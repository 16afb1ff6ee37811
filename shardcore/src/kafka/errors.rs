//! Kafka's error codes for the broker's refusals. Scope: functions.
//! Invariants: a write whose outcome is unknown gets a retriable error that does not claim that nothing was written.

use felix_wire::client::RefusalReason;
use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::kafka::ResponseError;

use super::Outcome;
use crate::route::RouteError;
use crate::session::refusal::Refusal;
use crate::shard::request::Reply;

pub(super) fn of_route(error: RouteError<'_>) -> ResponseError {
    match error {
        RouteError::NoSuchShard { .. } => ResponseError::UnknownTopicOrPartition,
        error => of_refusal(&Refusal::from_route(&error)),
    }
}

pub(super) fn of_refusal(refusal: &Refusal) -> ResponseError {
    match refusal.number.as_deref() {
        Some(RefusalReason::SequenceReused) => return ResponseError::InvalidProducerEpoch,
        Some(RefusalReason::NotLeader { .. }) => return ResponseError::NotLeaderOrFollower,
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
        Outcome::Reply(Reply::Refused(why)) => of_refusal(&Refusal::of_ask(why)),
        _ => ResponseError::NotLeaderOrFollower,
    }
}

/// The code on the wire.
pub(super) fn code<T>(result: &Result<T, ResponseError>) -> i16 {
    result.as_ref().err().map_or(0, ResponseError::code)
}
