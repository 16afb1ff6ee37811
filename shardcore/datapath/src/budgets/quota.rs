//! A core's share of the tenants' connection and publish quotas. Sans-io. Scope: one per core.
//! Invariants: no publish is refused or dropped; its stream is not read again until the tenant's debt is repaid.
//! Not here: dividing a quota among the cores (the control plane).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use felix_control::{Allowance, Usage};
use felix_runtime::clock::Tick;

use crate::budgets::shares::{Capacity, Holdings};

const REPORT_EVERY: Duration = Duration::from_secs(1);
/// The debt, in seconds of the rate, above which new streams start paused. Below it, readers are not delayed.
const DEBT_MAX_S: f64 = 5.0;

const OVER_QUOTA: &str = "the tenant has reached its connection quota";
const OVER_SHARE: &str = "the broker's remaining connections are kept for other tenants; close some, or raise \
                          max_client_connections (kafka_max_connections for Kafka clients)";

/// The tenants' connections, and the meters of those that have a quota.
#[derive(Debug, Default)]
pub struct Quotas {
    tenants: BTreeMap<String, Meter>,
    /// Authenticated connections, whether or not their tenant has a quota.
    pub connections: Holdings,
    pub kafka_connections: Holdings,
    refilled_at: Tick,
    reported_at: Tick,
    /// Some stream may be paused.
    pub paused: bool,
}

#[derive(Debug, Default)]
struct Meter {
    allowance: Allowance,
    /// Bytes that may be published now, at most a second's worth. A batch may take it below zero.
    balance: f64,
    connections: u64,
    /// Since the last report.
    bytes: u64,
    throttled: bool,
}

impl Quotas {
    pub fn is_empty(&self) -> bool {
        self.tenants.is_empty()
    }

    /// Replaces the shares. Tenants that are not listed have no quota.
    pub fn set(&mut self, allowances: BTreeMap<String, Allowance>) {
        self.tenants.retain(|tenant, _| allowances.contains_key(tenant));
        for (tenant, allowance) in allowances {
            self.tenants.entry(tenant).or_default().allowance = allowance;
        }
    }

    /// Checks a new connection. It counts toward `connections` once it has an identity.
    ///
    /// # Errors
    /// Says which limit the tenant has reached.
    pub(crate) fn admit(&mut self, tenant: &str, capacity: Capacity) -> Result<(), &'static str> {
        let has_share = capacity.tenants <= 1 || self.connections.admits(tenant, capacity);
        self.count_connection(tenant, has_share)
    }

    /// Like `admit`, for a Kafka connection, which counts until `release_kafka`.
    ///
    /// # Errors
    /// Says which limit the tenant has reached.
    pub(crate) fn admit_kafka(&mut self, tenant: &Arc<str>, capacity: Capacity) -> Result<(), &'static str> {
        let has_share = capacity.tenants <= 1 || self.kafka_connections.admits(tenant, capacity);
        self.count_connection(tenant, has_share).inspect(|()| self.kafka_connections.add(tenant, 1))
    }

    pub(crate) fn release_kafka(&mut self, tenant: &str) {
        self.kafka_connections.remove(tenant, 1);
    }

    fn count_connection(&mut self, tenant: &str, has_share: bool) -> Result<(), &'static str> {
        match self.tenants.get_mut(tenant) {
            Some(meter) if meter.allowance.connections.is_some_and(|max| meter.connections >= max) => {
                Err(OVER_QUOTA)
            }
            _ if !has_share => Err(OVER_SHARE),
            meter => {
                meter.into_iter().for_each(|meter| meter.connections += 1);
                Ok(())
            }
        }
    }

    /// How long the tenant must pause to repay its debt.
    pub(crate) fn debt(&self, tenant: &str) -> Duration {
        let seconds = |meter: &Meter| Some(-meter.balance / meter.allowance.bytes_per_sec? as f64);
        self.tenants
            .get(tenant)
            .and_then(seconds)
            .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
            .unwrap_or_default()
    }

    /// Counts a publish, and returns whether its stream must pause.
    #[inline]
    pub(crate) fn charge(&mut self, tenant: &str, bytes: usize) -> bool {
        !self.is_empty() && self.charge_limited(tenant, bytes)
    }

    #[cold]
    fn charge_limited(&mut self, tenant: &str, bytes: usize) -> bool {
        let Some(meter) = self.tenants.get_mut(tenant) else { return false };
        meter.bytes += bytes as u64;
        meter.balance -= meter.allowance.bytes_per_sec.map_or(0.0, |_| bytes as f64);
        let in_debt = meter.balance < 0.0;
        (meter.throttled, self.paused) = (meter.throttled || in_debt, self.paused || in_debt);
        in_debt
    }

    /// Returns whether a new stream must start paused. Otherwise a client could send each batch on a new stream.
    pub(crate) fn pauses_new_stream(&mut self, tenant: &str) -> bool {
        let is_deep = |meter: &Meter| {
            meter.allowance.bytes_per_sec.is_some_and(|rate| -meter.balance > rate as f64 * DEBT_MAX_S)
        };
        let pauses = self.tenants.get(tenant).is_some_and(is_deep);
        self.paused |= pauses;
        pauses
    }

    pub(crate) fn is_in_debt(&self, tenant: &str) -> bool {
        self.tenants.get(tenant).is_some_and(|meter| meter.balance < 0.0)
    }

    /// Credits the time that has passed.
    pub(crate) fn refill(&mut self, now: Tick) {
        let seconds = now.saturating_since(std::mem::replace(&mut self.refilled_at, now)).as_secs_f64();
        for meter in self.tenants.values_mut() {
            let rate = meter.allowance.bytes_per_sec.map(|rate| rate as f64);
            meter.balance = rate.map_or(0.0, |rate| rate.min(meter.balance + rate * seconds));
        }
    }

    /// The usage since the last report, once a second. `state_bytes` is what counts toward a tenant's storage quota.
    pub(crate) fn poll_report(
        &mut self,
        now: Tick,
        state_bytes: impl Fn(&str) -> u64,
    ) -> Option<BTreeMap<String, Usage>> {
        let elapsed = now.saturating_since(self.reported_at);
        if self.is_empty() || elapsed < REPORT_EVERY {
            return None;
        }
        self.reported_at = now;
        let usage = |(tenant, meter): (&String, &mut Meter)| {
            meter.connections = self.connections.of(tenant) + self.kafka_connections.of(tenant);
            let bytes_per_sec = (std::mem::take(&mut meter.bytes) as f64 / elapsed.as_secs_f64()) as u64;
            let throttled = std::mem::replace(&mut meter.throttled, meter.balance < 0.0);
            (
                tenant.clone(),
                Usage {
                    connections: meter.connections,
                    bytes_per_sec,
                    throttled,
                    state_bytes: state_bytes(tenant),
                },
            )
        };
        Some(self.tenants.iter_mut().map(usage).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_greedy_publisher_gets_the_rate_whatever_its_batch_size() {
        for batch in [100, 30_000] {
            let mut quotas = Quotas::default();
            quotas.set(
                [("t".to_owned(), Allowance { bytes_per_sec: Some(10_000), ..Allowance::default() })].into(),
            );
            let mut published = 0;
            for tick in 0..2_000 {
                quotas.refill(Tick::ZERO + Duration::from_millis(50) * tick);
                while !quotas.is_in_debt("t") {
                    quotas.charge("t", batch);
                    published += batch;
                }
                assert!(!quotas.charge("other", batch));
            }
            assert!((990_000..=1_030_000).contains(&published), "{published}");
            quotas.set(BTreeMap::new());
            assert!(!quotas.is_in_debt("t"));
        }
    }
}
