//! Follows the auth feed, and trades the cores' usage for their shares of each quota. Sans-io.
//! Scope: per process, on the admin thread. Invariants: a failed call changes nothing, so revocations and shares stay in
//! force through an outage.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use felix_control::{Allowance, AuthSnapshot, PerCore, Usage};
use felix_runtime::Tick;
use felix_wire::id::CoreId;

use super::backoff::Backoff;

/// The least time between two requests, which bounds the work that a burst of changes causes.
const POLL_GAP: Duration = Duration::from_millis(100);
/// A longer backoff would delay revocations after an outage.
const RETRY_MAX: Duration = Duration::from_secs(1);
const USAGE_GAP: Duration = Duration::from_secs(1);

/// The auth feed's latest snapshot and polling schedule, and the cores' quota usage and shares.
pub(crate) struct AuthFeed {
    /// `None` until the control plane has answered.
    snapshot: Option<Arc<AuthSnapshot>>,
    /// `None` while a request is in flight.
    due: Option<Tick>,
    usage_due: Option<Tick>,
    backoff: Backoff,
    usage: Vec<BTreeMap<String, Usage>>,
    /// The cores have shares that may need withdrawing.
    has_shares: bool,
    /// For the cores, if they have not got them yet.
    pub shares: Option<PerCore<Allowance>>,
}

impl AuthFeed {
    pub(crate) fn new(cores: u16) -> AuthFeed {
        AuthFeed {
            snapshot: None,
            due: Some(Tick::ZERO),
            usage_due: Some(Tick::ZERO),
            backoff: Backoff::default(),
            usage: vec![BTreeMap::new(); usize::from(cores)],
            has_shares: false,
            shares: None,
        }
    }

    /// Until then no token may be accepted, because it could be revoked.
    pub(crate) fn is_loaded(&self) -> bool {
        self.snapshot.is_some()
    }

    /// The version to wait past, if a request is due.
    pub(crate) fn next_poll(&mut self, now: Tick) -> Option<u64> {
        self.due.take_if(|due| *due <= now)?;
        Some(self.snapshot.as_ref().map_or(0, |snapshot| snapshot.version))
    }

    /// Takes a response, and returns the snapshot if it is new.
    pub(crate) fn polled(&mut self, snapshot: AuthSnapshot, now: Tick) -> Option<Arc<AuthSnapshot>> {
        self.backoff.succeeded();
        self.due = Some(now + POLL_GAP);
        let is_new = self.snapshot.as_deref() != Some(&snapshot);
        is_new.then(|| Arc::clone(self.snapshot.insert(Arc::new(snapshot))))
    }

    pub(crate) fn poll_failed(&mut self, now: Tick) {
        self.due = Some(now + self.backoff.failed().min(RETRY_MAX));
    }

    pub(crate) fn take_usage(&mut self, core: CoreId, usage: BTreeMap<String, Usage>) {
        self.usage[usize::from(core.0)] = usage;
    }

    /// The usage to report, if that is due.
    pub(crate) fn next_usage(&mut self, now: Tick) -> Option<PerCore<Usage>> {
        self.usage_due().filter(|due| *due <= now)?;
        self.usage_due = None;
        let of = |tenant: &String| {
            self.usage.iter().map(|core| core.get(tenant).copied().unwrap_or_default()).collect()
        };
        Some(PerCore { tenants: self.limited().map(|tenant| (tenant.clone(), of(tenant))).collect() })
    }

    /// Takes the response to a usage report, or `None` after a failure.
    pub(crate) fn usage_reported(&mut self, shares: Option<PerCore<Allowance>>, now: Tick) {
        self.usage_due = Some(now + USAGE_GAP);
        self.has_shares = shares.as_ref().map_or(self.has_shares, |shares| !shares.tenants.is_empty());
        self.shares = shares.or(self.shares.take());
    }

    pub(crate) fn next_due(&self) -> Option<Tick> {
        self.due.into_iter().chain(self.usage_due()).min()
    }

    /// Forgets the requests in flight, which were cancelled.
    pub(crate) fn restart(&mut self) {
        (self.snapshot, self.due, self.usage_due) = (None, Some(Tick::ZERO), Some(Tick::ZERO));
    }

    fn usage_due(&self) -> Option<Tick> {
        self.usage_due.filter(|_| self.has_shares || self.limited().next().is_some())
    }

    fn limited(&self) -> impl Iterator<Item = &String> {
        let tenants = self.snapshot.iter().flat_map(|snapshot| &snapshot.tenants);
        tenants
            .filter(|(_, tenant)| {
                let quota = tenant.quota;
                quota.connections.or(quota.publish_bytes_per_sec).or(quota.stored_bytes).is_some()
            })
            .map(|(name, _)| name)
    }
}
