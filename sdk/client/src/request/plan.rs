//! Decides whether to retry a request, without any I/O. Scope: per request.
//! Owns: the attempts and time used so far, and whether an earlier attempt may have been applied.
//! Invariants: a write with an unknown outcome is resent only if it is idempotent; once an attempt may have been
//! applied, every failure of that write is an unknown outcome; waits are bounded.
//! Not here: sending (`exchange`), and which requests are idempotent (each request's module).

use std::time::Duration;

use felix_wire::client::WriteTag;
use felix_wire::client::topology::SHARDS_ADDED;
use felix_wire::error_code::{ErrorCode, RetryClass};
use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::connection::Deadlines;
use crate::error::{Error, Refusal};
use crate::limits::{ATTEMPT_MIN, REDIRECT_HOPS_MAX, RETRY_IDEMPOTENT, RETRY_REFUSED};
use crate::request::error::RequestError;
use crate::request::pipe::NoReply;
use crate::topology::ShardOwner;

/// The effect of repeating a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// Nothing: it writes nothing.
    Read,
    /// None beyond the first: it has a sequence number or is naturally idempotent.
    Same,
    /// As `Same`, by a tag. It gets the longer retry time only once an attempt may have been applied.
    Tagged(WriteTag),
    /// It could be applied twice, so it is resent only if nothing was applied.
    Twice,
}

/// What to do after a failed attempt.
#[derive(Debug, PartialEq)]
pub(crate) enum Next {
    /// Send to this broker at once.
    Call(ShardOwner),
    /// Retry after a delay.
    Again {
        after: Duration,
        /// Look up the shard's owner first, since it may have changed.
        look: bool,
    },
    Fail(RequestError),
}

/// The retry state of one request.
#[derive(Debug)]
pub(crate) struct Plan {
    repeat: Repeat,
    started: Instant,
    /// How long transient failures are retried.
    patience: Duration,
    not_found: Duration,
    connect: Duration,
    backoff: Backoff,
    /// The node ids of this round of redirects.
    seen: Vec<String>,
    maybe_applied: bool,
    identity_refused: bool,
}

impl Plan {
    pub(crate) fn new(repeat: Repeat, now: Instant, deadlines: &Deadlines) -> Self {
        let patience = match repeat {
            Repeat::Read => deadlines.request,
            Repeat::Same => RETRY_IDEMPOTENT,
            Repeat::Twice | Repeat::Tagged(_) => RETRY_REFUSED,
        };
        Self {
            repeat,
            started: now,
            patience,
            not_found: deadlines.not_found,
            connect: deadlines.connect,
            backoff: Backoff::default(),
            seen: Vec::new(),
            maybe_applied: false,
            identity_refused: false,
        }
    }

    /// Whether an earlier attempt may have been applied.
    pub(crate) fn maybe_applied(&self) -> bool {
        self.maybe_applied
    }

    /// Whether `refusal` shows that the shard count is outdated, and that no attempt was applied. Only the old shard knows
    /// that of an earlier attempt, and reports it with a reason.
    pub(crate) fn may_reroute(&self, refusal: &Refusal) -> bool {
        refusal.is(&ErrorCode::StaleWidth)
            && (!self.maybe_applied || refusal.reason.as_deref() == Some(SHARDS_ADDED))
    }

    /// How the next attempt may be repeated.
    pub(crate) fn repeat(&self) -> Repeat {
        self.repeat
    }

    /// How long the next connection attempt or route lookup may take. Even a short retry time allows one handshake.
    pub(crate) fn connect_wait(&self, now: Instant) -> Duration {
        self.patience.max(self.connect).saturating_sub(now - self.started).max(ATTEMPT_MIN)
    }

    /// Handles a redirect to the leader.
    pub(crate) fn elsewhere(&mut self, owner: ShardOwner, now: Instant, random: u64) -> Next {
        let node = owner.node_id.clone().unwrap_or_default();
        let follow =
            owner.dialable().is_some() && self.seen.len() < REDIRECT_HOPS_MAX && !self.seen.contains(&node);
        if follow {
            self.seen.push(node);
            return Next::Call(owner);
        }
        let refusal = Refusal {
            code: Some(ErrorCode::NotLeader),
            retry: RetryClass::Redirect,
            message: "the shard's leader could not be found".to_owned(),
            reason: None,
            retry_after: None,
        };
        self.refused(refusal, now, random)
    }

    /// The broker refused.
    pub(crate) fn refused(&mut self, refusal: Refusal, now: Instant, random: u64) -> Next {
        let patience = match &refusal.code {
            // A stream's token cannot be replaced, but another stream may have a newer one.
            Some(ErrorCode::Unauthenticated) if !self.identity_refused => {
                self.identity_refused = true;
                return Next::Again { after: Duration::ZERO, look: false };
            }
            // The claim has ended, whichever broker gets the request.
            Some(ErrorCode::StaleClaim) => Duration::ZERO,
            Some(ErrorCode::NotFound) => self.not_found,
            _ if refusal.retry == RetryClass::OutcomeUnknown => {
                self.doubt();
                if self.repeat == Repeat::Twice { Duration::ZERO } else { self.patience }
            }
            _ if refusal.is_retryable() => self.patience,
            _ => Duration::ZERO,
        };
        let wait = refusal.retry_after.unwrap_or_default();
        // A broker that is overloaded or does not know the name yet is still the right one to try.
        let look = !matches!(refusal.code, Some(ErrorCode::Overloaded | ErrorCode::NotFound));
        match self.again(patience, (wait, look), (now, random)) {
            Some(next) => next,
            None if self.maybe_applied => Next::Fail(RequestError::OutcomeUnknown {
                cause: refusal.to_string(),
                refusal: Some(refusal),
            }),
            None => Next::Fail(RequestError::Refused(refusal)),
        }
    }

    /// There was no reply.
    pub(crate) fn handle_no_reply(&mut self, none: NoReply, now: Instant, random: u64) -> Next {
        let NoReply { error, sent } = none;
        if !sent && let Some(refusal) = error.refusal() {
            return match error {
                Error::Auth(_) => self.failed(error),
                _ => self.refused(refusal.clone(), now, random),
            };
        }
        if sent {
            self.doubt();
        }
        let passes = match error {
            Error::Config { .. } | Error::Token { .. } | Error::NotServed { .. } | Error::Closed => false,
            _ => !sent || self.repeat != Repeat::Twice,
        };
        let patience = if passes { self.patience } else { Duration::ZERO };
        self.again(patience, (Duration::ZERO, true), (now, random)).unwrap_or_else(|| self.failed(error))
    }

    /// Notes that an attempt may have been applied.
    fn doubt(&mut self) {
        self.maybe_applied = self.repeat != Repeat::Read;
        if let Repeat::Tagged(tag) = &mut self.repeat {
            (tag.is_retry, self.patience) = (true, RETRY_IDEMPOTENT);
        }
    }

    fn failed(&self, error: Error) -> Next {
        Next::Fail(match self.maybe_applied {
            true => {
                RequestError::OutcomeUnknown { cause: error.to_string(), refusal: error.refusal().cloned() }
            }
            false => RequestError::Unavailable(error),
        })
    }

    fn again(
        &mut self,
        patience: Duration,
        (wait, look): (Duration, bool),
        (now, random): (Instant, u64),
    ) -> Option<Next> {
        let left = patience.checked_sub(now - self.started).filter(|left| !left.is_zero())?;
        let after = self.backoff.next_delay(random).max(wait);
        if after > left {
            return None;
        }
        self.seen.clear();
        Some(Next::Again { after, look })
    }
}

#[cfg(test)]
mod tests;
