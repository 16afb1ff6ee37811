//! Keeps repeated failures of a call to the control plane out of the log. Scope: one per kind of call.

use std::mem::{Discriminant, discriminant};

use super::ApiError;

/// Logs when a series of failures begins, changes its cause or ends.
pub(crate) struct Trouble {
    what: &'static str,
    cause: Option<Discriminant<ApiError>>,
}

impl Trouble {
    pub(crate) fn new(what: &'static str) -> Trouble {
        Trouble { what, cause: None }
    }

    /// Logs the outcome of a call, and returns its response.
    pub(crate) fn check<T>(&mut self, outcome: Result<T, ApiError>) -> Option<T> {
        outcome.inspect(|_| self.over()).inspect_err(|error| self.note(error)).ok()
    }

    pub(crate) fn note(&mut self, error: &ApiError) {
        if self.cause.replace(discriminant(error)) == Some(discriminant(error)) {
            tracing::debug!(%error, "{} failed again", self.what);
        } else {
            tracing::warn!(%error, "{} failed", self.what);
        }
    }

    pub(crate) fn over(&mut self) {
        if self.cause.take().is_some() {
            tracing::info!("{} works again", self.what);
        }
    }
}
