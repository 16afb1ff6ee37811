//! The verification keys of each tenant, and when to fetch them. Sans-io. Scope: per process, on the admin thread.
//! Owns: the key sets fetched so far and the fetches in flight.
//! Invariants: at most `FETCHES_MAX` fetches are in flight, and one per tenant; unknown key ids cause one fetch per
//! tenant per `RETRY_AFTER`, however many tokens name them; a failed fetch leaves the keys unchanged; every request is
//! answered, either at once or by the snapshot that follows its fetch.
//! Not here: checking tokens (`access`), HTTP (`api`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use felix_control::{AuthSnapshot, Jwks};
use felix_datapath::admin_messages::{KEYS_STAND_FOR, Keys, TenantKeys};
use felix_runtime::Tick;
use jsonwebtoken::DecodingKey;

/// A key set is fetched again after this long, in case the control plane has no auth feed.
const FRESH_FOR: Duration = Duration::from_secs(3_600);
/// After a fetch succeeds or fails, how long until an unknown key id can trigger another.
const RETRY_AFTER: Duration = KEYS_STAND_FOR;
/// The most fetches in flight.
pub(crate) const FETCHES_MAX: usize = 8;
/// The most tenants that may wait for a fetch. Further requests are answered with the cached keys.
const WAITING_MAX: usize = 1_024;
/// The most keys taken from one set, current and verify-only together. No rotation needs more.
const KEYS_PER_TENANT_MAX: usize = 64;

#[derive(Default)]
struct Entry {
    keys: Option<TenantKeys>,
    in_flight: bool,
    waiting: bool,
    /// The request in flight may return the keys of a deleted tenant.
    outdated: bool,
    /// When the last fetch ended, and whether it failed.
    attempted_at: Option<Tick>,
    /// When the keys were fetched.
    fetched_at: Option<Tick>,
}

impl Entry {
    fn snapshot(&self) -> TenantKeys {
        TenantKeys { fetched_at: self.fetched_at, ..self.keys.clone().unwrap_or_default() }
    }
}

/// How a core's key request is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// Send the cores a snapshot now, because no newer keys will come soon.
    Reply,
    /// A fetch is in flight or queued, and its outcome will answer the request.
    Wait,
}

/// Key sets by tenant.
#[derive(Default)]
pub(crate) struct KeyCache {
    tenants: BTreeMap<Arc<str>, Entry>,
    queue: VecDeque<Arc<str>>,
    in_flight: usize,
    version: u64,
    changed: bool,
    auth: Arc<AuthSnapshot>,
}

impl KeyCache {
    /// Handles a token of `tenant` with the unknown key `kid`. `known` is whether the catalog has the tenant; nothing
    /// is fetched for unknown tenants.
    pub(crate) fn request(&mut self, tenant: &Arc<str>, kid: &str, known: bool, now: Tick) -> Request {
        if !known {
            return Request::Reply;
        }
        let entry = self.tenants.entry(Arc::clone(tenant)).or_default();
        if entry.in_flight || entry.waiting {
            return Request::Wait;
        }
        let has = entry.keys.as_ref().is_some_and(|k| k.keys.iter().any(|(id, _)| **id == *kid));
        let recent = entry.attempted_at.is_some_and(|at| now.saturating_since(at) < RETRY_AFTER);
        if has || recent || self.queue.len() >= WAITING_MAX {
            return Request::Reply;
        }
        entry.waiting = true;
        self.queue.push_back(Arc::clone(tenant));
        Request::Wait
    }

    /// The next tenant whose keys to fetch. The fetch is in flight until `fetched`.
    pub(crate) fn next_fetch(&mut self, now: Tick) -> Option<Arc<str>> {
        if self.in_flight >= FETCHES_MAX {
            return None;
        }
        let tenant = match self.queue.pop_front() {
            Some(tenant) => tenant,
            None => self.stale(now)?,
        };
        let entry = self.tenants.entry(Arc::clone(&tenant)).or_default();
        entry.waiting = false;
        entry.in_flight = true;
        self.in_flight += 1;
        Some(tenant)
    }

    /// When the next key set becomes stale.
    pub(crate) fn next_due(&self) -> Option<Tick> {
        let due = |entry: &Entry| {
            if entry.in_flight || entry.waiting {
                return None;
            }
            let stale = entry.fetched_at? + FRESH_FOR;
            Some(entry.attempted_at.map_or(stale, |at| stale.max(at + RETRY_AFTER)))
        };
        self.tenants.values().filter_map(due).min()
    }

    /// Takes the outcome of a fetch, or `None` if it failed. Cores get a snapshot either way.
    pub(crate) fn fetched(&mut self, tenant: &Arc<str>, jwks: Option<&Jwks>, now: Tick) {
        self.changed = true;
        let Some(entry) = self.tenants.get_mut(tenant) else { return };
        if std::mem::take(&mut entry.in_flight) {
            self.in_flight -= 1;
        }
        if std::mem::take(&mut entry.outdated) {
            entry.waiting = true;
            return self.queue.push_back(Arc::clone(tenant));
        }
        entry.attempted_at = Some(now);
        if let Some(jwks) = jwks {
            entry.fetched_at = Some(now);
            entry.keys = Some(usable(jwks));
        }
    }

    /// Takes new revocations, and the current keys of the tenants that are in use.
    pub(crate) fn set_auth(&mut self, auth: Arc<AuthSnapshot>) {
        for (tenant, entry) in self.tenants.iter_mut().filter(|(_, entry)| entry.keys.is_some()) {
            entry.keys = auth
                .tenants
                .get(&**tenant)
                .map(|tenant_auth| usable(&tenant_auth.jwks))
                .or(entry.keys.take());
        }
        (self.auth, self.changed) = (auth, true);
    }

    /// Forgets tenants that the catalog no longer holds.
    pub(crate) fn retain(&mut self, known: impl Fn(&str) -> bool) {
        let before = self.tenants.len();
        self.tenants.retain(|tenant, entry| entry.in_flight || entry.waiting || known(tenant));
        self.changed |= self.tenants.len() != before;
    }

    /// Drops the keys of tenants that may have been recreated, and fetches them again.
    pub(crate) fn invalidate(&mut self, selected: impl Fn(&str) -> bool) {
        for (tenant, entry) in self.tenants.iter_mut().filter(|(tenant, _)| selected(tenant)) {
            let in_flight = entry.in_flight;
            if !in_flight && !entry.waiting {
                self.queue.push_back(Arc::clone(tenant));
            }
            *entry = Entry { in_flight, outdated: in_flight, waiting: !in_flight, ..Entry::default() };
            self.changed = true;
        }
    }

    /// Whether a new snapshot is due since the last call.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    /// A snapshot of all keys, with a higher version than any before. A requested tenant without keys gets an empty
    /// entry.
    pub(crate) fn snapshot(&mut self) -> Keys {
        self.version += 1;
        let tenants = self
            .tenants
            .iter()
            .filter(|(_, entry)| entry.attempted_at.is_some())
            .map(|(tenant, entry)| (Arc::clone(tenant), entry.snapshot()))
            .collect();
        Keys { version: self.version, tenants, auth: Arc::clone(&self.auth) }
    }

    fn stale(&self, now: Tick) -> Option<Arc<str>> {
        self.tenants
            .iter()
            .find(|(_, entry)| {
                !entry.in_flight
                    && entry.fetched_at.is_some_and(|at| now.saturating_since(at) >= FRESH_FOR)
                    && entry.attempted_at.is_none_or(|at| now.saturating_since(at) >= RETRY_AFTER)
            })
            .map(|(tenant, _)| Arc::clone(tenant))
    }
}

/// The Ed25519 signing keys of a set; anything else in it cannot verify a Felix token.
fn usable(jwks: &Jwks) -> TenantKeys {
    let keys = jwks
        .keys
        .iter()
        .filter(|key| key.kty == "OKP" && key.crv == "Ed25519" && key.alg == "EdDSA" && key.use_ == "sig")
        .filter_map(|key| Some((Arc::from(key.kid.as_str()), DecodingKey::from_ed_components(&key.x).ok()?)))
        .take(KEYS_PER_TENANT_MAX)
        .collect();
    TenantKeys { keys, fetched_at: None }
}
