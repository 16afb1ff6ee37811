//! Errors, with one enum per kind of operation. Each states whether anything was written.
//! Owns: the error types of the crate.
//! Invariants: `is_outcome_unknown` is `true` for every variant that may have been applied; all others guarantee that
//! nothing was.
//! Not here: the codes and classes themselves (felix-wire `error_code`).

use std::time::Duration;

use felix_wire::client::CursorErrorReason;
use felix_wire::error_code::{ErrorCode, RetryClass, TOKEN_REVOKED};

use crate::name::StreamName;
use crate::subscribe::Gap;

/// An error response from a broker.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}{}", reason.as_deref().map(|r| format!(" ({r})")).unwrap_or_default())]
pub struct Refusal {
    /// The error code; `None` if the broker sent only a message.
    pub code: Option<ErrorCode>,
    /// Whether and how the request may be retried.
    pub retry: RetryClass,
    /// A human-readable description. Match on the code instead of this text.
    pub message: String,
    /// `detail.reason`, for example `publish_queue_full` or `not_ready`.
    pub reason: Option<String>,
    /// How long to wait before retrying, if the broker specified it.
    pub retry_after: Option<Duration>,
}

impl Refusal {
    /// Whether the stream, cache or record does not exist.
    pub fn is_not_found(&self) -> bool {
        self.is(&ErrorCode::NotFound)
    }

    /// Whether the broker rejected the token because it was revoked.
    pub fn is_token_revoked(&self) -> bool {
        self.reason.as_deref() == Some(TOKEN_REVOKED)
    }

    #[doc(hidden)]
    pub fn is(&self, code: &ErrorCode) -> bool {
        self.code.as_ref() == Some(code)
    }

    /// Adds the name to a broker's error for a missing stream or cache. `not_found` for a record or a group stays as it is.
    pub(crate) fn naming(mut self, name: &StreamName) -> Self {
        if self.is_not_found() {
            match &*self.message {
                "unknown stream" | "unknown cache" => self.message += &format!(" `{}`", name.path()),
                "the stream was deleted" => {
                    self.message = format!("the stream `{}` was deleted", name.path())
                }
                _ => {}
            }
        }
        self
    }

    /// Whether the token was rejected or lacks permission.
    pub(crate) fn is_about_identity(&self) -> bool {
        [ErrorCode::Unauthenticated, ErrorCode::Forbidden].iter().any(|code| self.is(code))
    }

    /// Nothing was applied and another attempt may succeed.
    pub(crate) fn is_retryable(&self) -> bool {
        matches!(self.retry, RetryClass::Retry | RetryClass::RetryAfter | RetryClass::Redirect)
    }
}

/// An error from connecting, authenticating, or a request other than a publish or subscription.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The client's configuration is invalid.
    #[error("configuration: {message}")]
    Config {
        /// What is wrong with it.
        message: String,
    },
    /// A token could not be obtained.
    #[error("token: {message}")]
    Token {
        /// The error from the token provider or file.
        message: String,
    },
    /// No broker could be reached.
    #[error("cannot reach {broker}: {message}")]
    Unreachable {
        /// The address as it was configured or learned.
        broker: String,
        /// The error from the last attempt.
        message: String,
    },
    /// The broker rejected the token.
    #[error("authentication refused: {0}")]
    Auth(#[source] Refusal),
    /// The broker refused the request.
    #[error("refused: {0}")]
    Refused(#[source] Refusal),
    /// The connection or stream ended before the response. A write may have been applied.
    #[error("connection lost: {message}")]
    Lost {
        /// The transport error.
        message: String,
    },
    /// The request timed out. A write may have been applied.
    #[error("{what} timed out after {waited:?}")]
    TimedOut {
        /// The request type.
        what: &'static str,
        /// How long the client waited.
        waited: Duration,
    },
    /// Every connection that this client may open is at the broker's QUIC stream limit. Nothing was sent.
    #[error("no stream to the broker is free: {message}")]
    NoStream {
        /// The limit that was reached.
        message: String,
    },
    /// The broker violated the protocol.
    #[error("protocol violation: {message}")]
    Protocol {
        /// A description of the violation.
        message: String,
    },
    /// The broker does not support this request because it has no storage, or it is older than version 0.1.3.
    #[error("the broker does not support {what}")]
    NotServed {
        /// The request.
        what: &'static str,
    },
    /// The client was closed.
    #[error("the client is closed")]
    Closed,
}

impl Error {
    pub(crate) fn config(message: impl Into<String>) -> Self {
        Self::Config { message: message.into() }
    }

    pub(crate) fn lost(message: impl ToString) -> Self {
        Self::Lost { message: message.to_string() }
    }

    /// Wraps the root cause of a transport error, since the outermost error only says "connection lost".
    pub(crate) fn lost_by(error: impl std::error::Error + 'static) -> Self {
        let mut reason: &dyn std::error::Error = &error;
        while let Some(behind) = reason.source() {
            reason = behind;
        }
        Self::lost(reason)
    }

    pub(crate) fn protocol(message: impl Into<String>) -> Self {
        Self::Protocol { message: message.into() }
    }

    /// The broker's error response, if there was one.
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Auth(refusal) | Self::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }

    /// The broker's error code, if there was one.
    pub fn code(&self) -> Option<&ErrorCode> {
        self.refusal().and_then(|refusal| refusal.code.as_ref())
    }

    /// Whether and how the request may be retried.
    pub fn retry_class(&self) -> RetryClass {
        match self {
            Self::Config { .. } | Self::Token { .. } | Self::NotServed { .. } | Self::Closed => {
                RetryClass::Fatal
            }
            Self::Unreachable { .. } | Self::NoStream { .. } => RetryClass::Retry,
            Self::Auth(refusal) | Self::Refused(refusal) => refusal.retry,
            Self::Lost { .. } | Self::TimedOut { .. } | Self::Protocol { .. } => RetryClass::OutcomeUnknown,
        }
    }

    /// Whether the stream or cache does not exist.
    pub fn is_not_found(&self) -> bool {
        self.is_code(&ErrorCode::NotFound)
    }

    /// Whether a write may have been applied despite the error.
    pub fn is_outcome_unknown(&self) -> bool {
        self.retry_class() == RetryClass::OutcomeUnknown
    }

    /// For requests that write nothing: another attempt may succeed.
    #[doc(hidden)]
    pub fn is_worth_another_read(&self) -> bool {
        match self {
            Self::Config { .. } | Self::Token { .. } | Self::NotServed { .. } | Self::Closed => false,
            Self::Unreachable { .. } | Self::NoStream { .. } => true,
            Self::Lost { .. } | Self::TimedOut { .. } | Self::Protocol { .. } => true,
            Self::Auth(refusal) | Self::Refused(refusal) => {
                refusal.is_retryable() || refusal.retry == RetryClass::OutcomeUnknown
            }
        }
    }

    /// Whether a broker refused the connection and named the limit that it has reached.
    #[doc(hidden)]
    pub fn is_connection_limit(&self) -> bool {
        // The variant has no field for this, and quinn adds the colon only before a reason.
        matches!(self, Self::Unreachable { message, .. } if message.contains("refused to accept a new connection: "))
    }

    #[doc(hidden)]
    pub fn is_code(&self, code: &ErrorCode) -> bool {
        self.code() == Some(code)
    }
}

/// An error from publishing a record or a batch. A batch is accepted or rejected as a whole.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// Nothing was sent: the batch does not fit in one frame.
    #[error("{bytes} bytes do not fit in one frame of {limit}")]
    TooLarge {
        /// Bytes of the whole batch with its framing.
        bytes: usize,
        /// The largest frame.
        limit: usize,
    },
    /// Nothing was sent: a batch must have 1 to `limit` records.
    #[error("a batch must have 1 to {limit} records, not {records}")]
    RecordCount {
        /// The number of records in the batch.
        records: usize,
        /// The maximum number of records per batch.
        limit: usize,
    },
    /// Nothing was sent: a routing key must be at most 65,535 bytes.
    #[error("a key of {bytes} bytes is longer than 65,535")]
    KeyTooLong {
        /// The length of the key.
        bytes: usize,
    },
    /// Nothing was written: the broker refused the publish, including any retries.
    #[error("refused: {0}")]
    Refused(#[source] Refusal),
    /// Nothing was written: no broker was available within the retry time.
    #[error("not sent: {0}")]
    Unavailable(#[source] Error),
    /// The records may have been written: the ack was lost, or the broker reported an unknown outcome.
    #[error("outcome unknown: {cause}")]
    OutcomeUnknown {
        /// Why the outcome is unknown.
        cause: String,
        /// The broker's error response, if there was one.
        #[source]
        refusal: Option<Refusal>,
    },
    /// The connection was lost with fire-and-forget records in flight. Some may not have arrived.
    #[error("{frames} unacknowledged frames may not have arrived")]
    MayBeLost {
        /// Frames written and not known to have arrived.
        frames: u64,
    },
    /// The broker rejected the idempotent producer on this shard. Later sends from this publisher to the shard fail
    /// the same way; open a new publisher to get a new producer.
    #[error("{}: the broker rejected this producer: {reason}", if *.outcome_unknown { "outcome unknown" } else { "not written" })]
    ProducerEnded {
        /// The broker's reason.
        #[source]
        reason: ProducerEnd,
        /// Whether an earlier, unacknowledged attempt may have been written. If false, nothing was written.
        outcome_unknown: bool,
    },
    /// Nothing was sent: the publisher is closed.
    #[error("the publisher is closed")]
    Closed,
}

/// Why a broker rejected an idempotent producer on one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProducerEnd {
    /// The shard expects a batch that it already acknowledged: it has lost records or was restored to an older state.
    #[error("the shard expects batch {expected}, which it had already acknowledged; it may have lost data")]
    SequenceGap {
        /// The sequence number that the shard expects.
        expected: u64,
    },
    /// The batch is too old to check for duplicates. It was stored once, at an unknown offset.
    #[error("batch too old to check for duplicates")]
    SequenceExpired,
    /// The shard has forgotten the producer, because newer producers displaced it or retention removed all its
    /// records.
    #[error("the shard does not know the producer")]
    UnknownProducer,
    /// The shard has different records under this sequence number.
    #[error("the shard has different records under this sequence number")]
    SequenceReused,
}

impl PublishError {
    pub(crate) fn unknown(cause: impl Into<String>) -> Self {
        Self::OutcomeUnknown { cause: cause.into(), refusal: None }
    }

    /// The broker's error response, if there was one.
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused(refusal) | Self::OutcomeUnknown { refusal: Some(refusal), .. } => Some(refusal),
            Self::Unavailable(error) => error.refusal(),
            _ => None,
        }
    }

    /// The broker's error code, if there was one.
    pub fn code(&self) -> Option<&ErrorCode> {
        self.refusal().and_then(|refusal| refusal.code.as_ref())
    }

    /// Whether and how the request may be retried.
    pub fn retry_class(&self) -> RetryClass {
        match self {
            Self::TooLarge { .. } | Self::RecordCount { .. } | Self::KeyTooLong { .. } | Self::Closed => {
                RetryClass::Fatal
            }
            Self::Refused(refusal) => refusal.retry,
            Self::Unavailable(error) if error.is_worth_another_read() => RetryClass::Retry,
            Self::Unavailable(_) => RetryClass::Fatal,
            Self::ProducerEnded { outcome_unknown: false, .. } => RetryClass::Fatal,
            Self::OutcomeUnknown { .. } | Self::MayBeLost { .. } | Self::ProducerEnded { .. } => {
                RetryClass::OutcomeUnknown
            }
        }
    }

    /// Whether the stream does not exist.
    pub fn is_not_found(&self) -> bool {
        self.refusal().is_some_and(Refusal::is_not_found)
    }

    /// Whether the records may have been written despite the error.
    pub fn is_outcome_unknown(&self) -> bool {
        self.retry_class() == RetryClass::OutcomeUnknown
    }
}

/// Why a publish could not be queued immediately.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TryPublishError {
    /// The publisher's buffer is full. Nothing was sent; await a receipt, then retry.
    #[error("the publisher's window is full")]
    Full,
    /// The publish was rejected. Nothing was sent.
    #[error(transparent)]
    Publish(#[from] PublishError),
}

impl TryPublishError {
    /// Whether the stream does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Publish(error) if error.is_not_found())
    }
}

/// The direction in which an offset is out of range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CursorReason {
    /// The record has been removed.
    #[error("no longer available; the oldest offset is")]
    TooOld,
    /// The offset is past the tail.
    #[error("past the end; the next offset is")]
    InFuture,
}

impl CursorReason {
    pub(crate) fn of(reason: CursorErrorReason) -> Self {
        match reason {
            CursorErrorReason::TooOld => Self::TooOld,
            CursorErrorReason::InFuture => Self::InFuture,
        }
    }
}

/// An error from a subscription or one of its shards.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SubscribeError {
    /// The requested offset is out of range. The subscription ends.
    #[error("shard {shard}: offset {requested} is {reason} {available}")]
    Cursor {
        /// The shard.
        shard: u32,
        /// Which way it is out of range.
        reason: CursorReason,
        /// The requested offset.
        requested: u64,
        /// The oldest available offset, or the tail.
        available: u64,
    },
    /// The subscription missed some records. It continues.
    #[error("shard {}: records are missing", .0.shard)]
    Gap(Gap),
    /// The stream was deleted. The subscription ends.
    #[error("shard {shard}: the stream was deleted")]
    StreamDeleted {
        /// The shard.
        shard: u32,
    },
    /// The stream is not known to the broker. The `tracing` feature logs its name.
    #[error("unknown stream")]
    UnknownStream,
    /// The stream has no such shard.
    #[error("there is no shard {shard}; the stream has {shards} shards")]
    UnknownShard {
        /// The requested shard.
        shard: u32,
        /// The stream's shard count.
        shards: u32,
    },
    /// The broker refused or ended the subscription, or was unreachable. The subscription ends.
    #[error("shard {shard}: {error}")]
    Failed {
        /// The shard.
        shard: u32,
        /// The underlying error.
        #[source]
        error: Error,
    },
    /// The subscription could not be opened.
    #[error(transparent)]
    Open(#[from] Error),
}

impl SubscribeError {
    /// The released variant has no field for the name, so it is logged.
    pub(crate) fn unknown_stream(name: &StreamName) -> Self {
        crate::trace::event!(WARN, stream = name.path(), "cannot subscribe to an unknown stream");
        Self::UnknownStream
    }

    /// Whether this error ends delivery from its shard, and with it the whole subscription.
    pub fn ends_shard(&self) -> bool {
        !matches!(self, Self::Gap(_))
    }

    /// The broker's error code, if there was one.
    pub fn code(&self) -> Option<&ErrorCode> {
        match self {
            Self::Failed { error, .. } | Self::Open(error) => error.code(),
            _ => None,
        }
    }

    /// Whether and how the request may be retried.
    pub fn retry_class(&self) -> RetryClass {
        match self {
            Self::Failed { error, .. } | Self::Open(error) if error.is_worth_another_read() => {
                RetryClass::Retry
            }
            Self::UnknownStream => RetryClass::RetryAfter,
            _ => RetryClass::Fatal,
        }
    }

    /// Whether the stream was deleted or does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::UnknownStream | Self::StreamDeleted { .. })
            || self.code() == Some(&ErrorCode::NotFound)
    }

    /// Always `false`: reading writes nothing.
    pub fn is_outcome_unknown(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_connection_is_said_once_with_its_reason() {
        let lost = quinn::WriteError::ConnectionLost(quinn::ConnectionError::TimedOut);
        assert_eq!(Error::lost_by(lost).to_string(), "connection lost: timed out");
        let lost = quinn::ReadError::ConnectionLost(quinn::ConnectionError::Reset);
        assert_eq!(Error::lost_by(lost).to_string(), "connection lost: reset by peer");
    }
}
