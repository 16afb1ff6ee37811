//! Errors from cache, counter, group and log requests. Every variant states whether anything was applied.

use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::id::Offset;

use crate::error::{CursorReason, Error, Refusal};

/// An error from a cache, counter, group or log request.
///
/// ```no_run
/// # async fn example(counters: felix_sdk_client::Counters) -> Result<(), Box<dyn std::error::Error>> {
/// match counters.add("visits", 1).await {
///     Ok(sum) => println!("{sum}"),
///     Err(error) if error.is_outcome_unknown() => eprintln!("it may have been added: {error}"),
///     Err(error) => eprintln!("it was not added: {error}"),
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// Nothing was sent: an argument is invalid.
    #[error("{message}")]
    Invalid {
        /// What is wrong with it.
        message: String,
    },
    /// Nothing was sent: the request does not fit in one frame.
    #[error("a request of {bytes} bytes does not fit in one frame of {limit}")]
    TooLarge {
        /// Bytes of the encoded request.
        bytes: usize,
        /// The largest frame.
        limit: usize,
    },
    /// Nothing was applied: the broker refused the request, including any retries.
    #[error("refused: {0}")]
    Refused(#[source] Refusal),
    /// Nothing was applied: no broker was reachable, or a read got no response.
    #[error("{0}")]
    Unavailable(#[source] Error),
    /// The request may have been applied: the response was lost, or the broker reported an unknown outcome.
    #[error("outcome unknown: {cause}")]
    OutcomeUnknown {
        /// Why the outcome is unknown.
        cause: String,
        /// The broker's error response, if there was one.
        #[source]
        refusal: Option<Refusal>,
    },
}

impl RequestError {
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::Invalid { message: message.into() }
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
            Self::Invalid { .. } | Self::TooLarge { .. } => RetryClass::Fatal,
            Self::Refused(refusal) => refusal.retry,
            Self::Unavailable(error) if error.is_worth_another_read() => RetryClass::Retry,
            Self::Unavailable(_) => RetryClass::Fatal,
            Self::OutcomeUnknown { .. } => RetryClass::OutcomeUnknown,
        }
    }

    /// Whether the request may have been applied despite the error.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::OutcomeUnknown { .. })
    }

    /// Whether the cache, stream or record does not exist.
    pub fn is_not_found(&self) -> bool {
        self.code() == Some(&ErrorCode::NotFound)
    }
}

impl From<Error> for RequestError {
    fn from(error: Error) -> Self {
        match error {
            Error::Refused(refusal) => Self::Refused(refusal),
            other => Self::Unavailable(other),
        }
    }
}

/// An error from a conditional publish or a commit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConditionError {
    /// Nothing was written: the shard's next offset is not the expected one.
    #[error("the shard's next offset is {tail}")]
    OffsetMismatch {
        /// The shard's next offset.
        tail: Offset,
    },
    /// The request failed for another reason.
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl ConditionError {
    /// Whether the stream does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Request(error) if error.is_not_found())
    }

    /// Whether the write may have been applied despite the error.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Request(error) if error.is_outcome_unknown())
    }
}

/// An error from reading a page of a log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The offset is out of range.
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
    /// The request failed for another reason.
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl ReadError {
    /// Whether the stream does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Request(error) if error.is_not_found())
    }
}
