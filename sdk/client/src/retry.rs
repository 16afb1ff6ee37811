//! Reports failed attempts that the client retries by itself.

use std::sync::Arc;
use std::time::Duration;

use crate::error::Error;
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
