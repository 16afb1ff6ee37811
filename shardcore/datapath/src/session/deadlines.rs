//! The deadlines of a connection. Scope: part of [`Session`].
//! Invariants: a connection without a valid identity does not stay open.

use std::time::Duration;

use felix_runtime::clock::Tick;

use super::{CLOSE_AUTH, Cx, Session};
use crate::admin_messages::CoreLimits;
use crate::count::counters::Counter;

/// A connection with no valid identity left is closed after this.
const NO_IDENTITY_GRACE: Duration = Duration::from_secs(2);
/// The limit on that grace period if the client does not read its outstanding responses.
const NO_IDENTITY_MAX: Duration = Duration::from_secs(12);

impl Session {
    /// When to call `handle_timeout` next.
    pub fn next_timeout(&self, limits: &CoreLimits, now_s: u64, now: Tick) -> Option<Tick> {
        let auth = (!self.is_authenticated()).then(|| self.opened + limits.auth_timeout);
        let expiry = self.identities.iter().filter(|i| !i.expired).map(|i| {
            let end_s = i.principal.expires_s.saturating_add(limits.token_leeway.as_secs());
            now + Duration::from_secs(if i.revoked || i.narrowed { 0 } else { end_s.saturating_sub(now_s) })
        });
        let closing = self.no_identity_since.filter(|_| !self.closing).map(|t| t + NO_IDENTITY_GRACE);
        auth.into_iter()
            .chain(expiry)
            .chain(self.next_check)
            .chain(self.keys_due)
            .chain(closing)
            .chain(self.turned_away_until)
            .min()
    }

    /// Enforces deadlines. Returns the identities whose subscriptions and watches must end.
    pub(crate) fn handle_timeout(&mut self, cx: &mut Cx<'_>) -> Vec<usize> {
        if self.turned_away_until.take_if(|at| *at <= cx.now).is_some() && !self.is_authenticated() {
            self.close(CLOSE_AUTH, "the tenant has too many connections", cx);
        }
        if !self.is_authenticated() && cx.now >= self.opened + cx.limits.auth_timeout && !self.closing {
            cx.counters.add(Counter::AuthTimeouts, 1);
            self.close(CLOSE_AUTH, "authentication timeout", cx);
        }
        if self.next_check.is_some_and(|at| at <= cx.now) {
            self.check_trickle(cx);
        }
        if self.keys_due.is_some_and(|at| at <= cx.now) {
            self.refuse_waiting(cx);
        }
        let ended = self.expire_identities(cx);
        if let Some(since) = self.no_identity_since {
            let settled = cx.now >= since + NO_IDENTITY_GRACE && self.is_settled();
            if settled || cx.now >= since + NO_IDENTITY_MAX {
                let are_revoked = self.identities.iter().all(|identity| identity.revoked);
                self.close(
                    CLOSE_AUTH,
                    if are_revoked { "credentials revoked" } else { "credentials expired" },
                    cx,
                );
            }
        }
        ended
    }
}
