//! Reports failed attempts that the client retries by itself, and decides how long a reader retries.

use std::sync::Arc;
use std::time::Duration;

use felix_wire::error_code::ErrorCode;

use crate::connection::Deadlines;
use crate::error::Error;
use crate::limits::KNOWN_BEFORE_FACTOR;
use crate::token::Tokens;
use crate::trace::event;

/// A failed attempt that will be retried. See [`crate::ClientBuilder::on_retry`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Retry {
    /// The request, such as `publish` or `cache_put`.
    pub operation: &'static str,
    /// Why the attempt failed.
    pub error: Error,
    /// Time since the operation began.
    pub elapsed: Duration,
}

impl Retry {
    pub(crate) fn report(&self, on_retry: Option<&OnRetry>) {
        event!(DEBUG, operation = self.operation, error = %self.error, elapsed = ?self.elapsed, "retrying");
        if let Some(on_retry) = on_retry {
            on_retry(self);
        }
    }
}

pub(crate) type OnRetry = Arc<dyn Fn(&Retry) + Send + Sync>;

/// How long a subscription or watch retries each kind of failure.
#[derive(Clone, Copy)]
pub(crate) struct Patience {
    /// For any transient failure; `None` retries forever.
    any: Option<Duration>,
    /// Whether to wait for a token that the broker accepts.
    awaits_token: bool,
    not_found: Duration,
}

impl Patience {
    /// For the first registration, which the application waits for.
    pub(crate) fn opening(deadlines: Deadlines) -> Self {
        Self { any: Some(deadlines.request), awaits_token: false, not_found: deadlines.not_found }
    }

    /// For a reader that is open, and so knows that its stream or cache existed.
    pub(crate) fn resuming(deadlines: Deadlines) -> Self {
        Self { any: None, awaits_token: true, not_found: deadlines.not_found * KNOWN_BEFORE_FACTOR }
    }

    pub(crate) fn covers(&self, error: &Error, elapsed: Duration, tokens: &Tokens) -> bool {
        match error {
            Error::Auth(_) | Error::Token { .. } => {
                self.awaits_token && elapsed < tokens.patience(error.refusal())
            }
            error if error.is_code(&ErrorCode::NotFound) => elapsed < self.not_found,
            // Opening fails at once. A reader that is open waits, since a failover can fill a broker for a while.
            error if error.is_code(&ErrorCode::LimitExceeded) => self.any.is_none(),
            error if error.is_worth_another_read() => self.any.is_none_or(|any| elapsed < any),
            _ => false,
        }
    }
}
