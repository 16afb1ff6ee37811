//! Reports failed attempts that the client retries by itself.

use std::sync::Arc;
use std::time::Duration;

use crate::error::Error;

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

pub(crate) type OnRetry = Arc<dyn Fn(&Retry) + Send + Sync>;
