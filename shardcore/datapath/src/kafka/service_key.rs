//! A service key as a password. The control plane trades it for tokens, which are checked like any other.
//! Scope: one per connection that uses a key.
//! Invariants: a connection never outlives its latest token, so deleting the key or losing the control plane ends it.

use std::sync::Arc;
use std::time::Duration;

use felix_control::KeyLogin;
use felix_runtime::clock::Tick;

use super::{Action, Cx};
use crate::access::{Principal, TokenClock, Verdict};
use crate::admin_messages::{FromCore, TopicError};

/// The least time between two renewals.
const RENEWAL_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct ServiceKey {
    login: KeyLogin,
    /// The serial number of the call in flight.
    awaited: Option<u64>,
    /// The outcome of the latest trade.
    pub traded: Option<Result<String, TopicError>>,
    renew_at: Option<Tick>,
}

impl ServiceKey {
    /// Starts to trade the password, if it is shaped like a key. A token has two dots.
    pub(crate) fn trade(tenant: &str, password: &str, cx: &mut Cx<'_>) -> Option<ServiceKey> {
        (password.len() <= 256 && password.matches('.').count() == 1).then(|| {
            let login = KeyLogin { tenant_id: tenant.to_owned(), key: password.to_owned() };
            let mut key = ServiceKey { login, awaited: None, traded: None, renew_at: None };
            key.request(cx);
            key
        })
    }

    pub(crate) fn take(&mut self, serial: u64, outcome: Result<String, TopicError>) {
        if self.awaited.take_if(|awaited| *awaited == serial).is_some() {
            self.traded = Some(outcome);
        }
    }

    /// Replaces `principal` whenever half of its remaining time has passed. Returns when to call this again.
    pub(crate) fn renew(&mut self, principal: &mut Arc<Principal>, cx: &mut Cx<'_>) -> Tick {
        let env = cx.core.env;
        let clock = TokenClock { now_s: env.unix_ms / 1_000, leeway_s: env.limits.token_leeway.as_secs() };
        if let Some(Ok(token)) = self.traded.take() {
            match cx.core.access.verify(&principal.tenant, &token, clock, cx.core.keys, false) {
                Verdict::Accepted(renewed) if renewed.subject == principal.subject => *principal = renewed,
                Verdict::NeedKeys { kid } => {
                    cx.shared.actions.push(Action::Admin(FromCore::NeedKeys {
                        tenant: Arc::clone(&principal.tenant),
                        kid,
                    }));
                }
                _ => {}
            }
        }
        if self.renew_at.take_if(|at| *at <= env.now).is_some() {
            self.request(cx);
        }
        let half = Duration::from_secs(principal.expires_s.saturating_sub(clock.now_s)) / 2;
        if self.awaited.is_some() {
            Tick::MAX
        } else {
            *self.renew_at.get_or_insert(env.now + half.max(RENEWAL_PAUSE))
        }
    }

    fn request(&mut self, cx: &mut Cx<'_>) {
        self.awaited = Some(cx.current.serial);
        let (core, token, login) = (cx.core.env.core, cx.call(0, 0).0, Box::new(self.login.clone()));
        cx.shared.actions.push(Action::Admin(FromCore::Login { core, token, login }));
    }
}
