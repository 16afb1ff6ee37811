//! Per-tenant quotas: counts are checked in the creating transaction, and rates are divided among the brokers' cores.
//! Invariants: a write that does not raise a count always passes, even above the quota; the shares of a rate add up to it.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_control::{Allowance, Cache, CleanupPolicy, KAFKA_NAMESPACE, PerCore, Quota, Stream, Usage};

use crate::catalog::CatalogError;
use crate::store::ledger::Tx;
use crate::store::{StoreError, row};

/// A broker's usage counts for this long after its report.
const REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// What a tenant's streams and caches add up to.
#[derive(Default)]
pub(crate) struct Counts {
    pub streams: u64,
    pub shards: u64,
    pub stored_bytes: u64,
    /// Durable streams without a size limit.
    unlimited: u64,
}

impl Counts {
    /// Counts the committed rows.
    pub(crate) fn read(tx: &Tx<'_>, tenant: &str) -> Result<Counts, StoreError> {
        Ok(Counts::of(&tx.list(&row::streams_of(tenant))?, &tx.list(&row::caches_of(tenant))?))
    }

    /// What a storage quota leaves for caches and groups. They get a tenth even if streams have reserved all of it.
    pub(crate) fn left_for_state(&self, quota: u64) -> u64 {
        quota.saturating_sub(self.stored_bytes).max(quota / 10)
    }

    fn of(streams: &[Stream], caches: &[Cache]) -> Counts {
        let mut counts = Counts::default();
        for cache in caches.iter().filter(|cache| cache.namespace != KAFKA_NAMESPACE) {
            (counts.streams, counts.shards) = (counts.streams + 1, counts.shards + u64::from(cache.shards));
        }
        for stream in streams {
            (counts.streams, counts.shards) = (counts.streams + 1, counts.shards + u64::from(stream.shards));
            let logs = u64::from(stream.shards) * u64::from(stream.replication_factor);
            match stream
                .retention
                .max_size_bytes
                .filter(|bytes| *bytes > 0 && stream.cleanup.policy != CleanupPolicy::Compact)
            {
                _ if !stream.durable => {}
                Some(bytes) => {
                    counts.stored_bytes = counts.stored_bytes.saturating_add(bytes.saturating_mul(logs))
                }
                None => counts.unlimited += 1,
            }
        }
        counts
    }
}

/// Refuses a transaction whose writes take the tenant over a quota.
pub(crate) fn check(tx: &mut Tx<'_>, tenant: &str) -> Result<(), CatalogError> {
    let Some(quota) = tx.get::<Quota>(&row::quota(tenant))? else { return Ok(()) };
    let streams = tx.list_with_writes(&row::streams_of(tenant))?;
    let after = Counts::of(&streams, &tx.list_with_writes(&row::caches_of(tenant))?);
    let before = Counts::read(tx, tenant)?;
    if quota.stored_bytes.is_some() && after.unlimited > before.unlimited {
        let why = "the tenant has a storage quota, so a durable stream needs retention.max_size_bytes (--retention-bytes)";
        return Err(CatalogError::Quota(why.to_owned()));
    }
    for (name, limit, before, after) in [
        ("streams and caches", quota.streams, before.streams, after.streams),
        ("shards", quota.shards, before.shards, after.shards),
        ("stored bytes", quota.stored_bytes, before.stored_bytes, after.stored_bytes),
    ] {
        if let Some(limit) = limit.filter(|limit| after > before.max(*limit)) {
            return Err(CatalogError::Quota(format!(
                "the tenant would have {after} {name}, but its quota is {limit}"
            )));
        }
    }
    Ok(())
}

/// The latest usage of each broker.
#[derive(Default)]
pub(crate) struct Meters(BTreeMap<String, Report>);

struct Report {
    at: Duration,
    usage: PerCore<Usage>,
}

impl Meters {
    pub(crate) fn report(&mut self, node_id: &str, usage: PerCore<Usage>, now: Duration) {
        self.0.retain(|_, report| now < report.at + REPORT_LIFETIME);
        self.0.insert(node_id.to_owned(), Report { at: now, usage });
    }

    /// A tenant's usage on all cores.
    pub(crate) fn total(&self, tenant: &str, now: Duration) -> Usage {
        let current = self.0.values().filter(|report| now < report.at + REPORT_LIFETIME);
        current.flat_map(|report| report.usage.tenants.get(tenant)).flatten().fold(
            Usage::default(),
            |sum, core| Usage {
                connections: sum.connections.saturating_add(core.connections),
                bytes_per_sec: sum.bytes_per_sec.saturating_add(core.bytes_per_sec),
                throttled: sum.throttled || core.throttled,
                state_bytes: sum.state_bytes.saturating_add(core.state_bytes),
            },
        )
    }

    /// The share of each core of one broker. `quota.stored_bytes` is the limit for caches and groups.
    pub(crate) fn allowances(
        &self,
        node_id: &str,
        tenant: &str,
        quota: Quota,
        now: Duration,
    ) -> Vec<Allowance> {
        let of = |(node, report)| {
            let (node, report): (&String, &Report) = (node, report);
            report.usage.tenants.get(tenant).into_iter().flatten().map(move |core| (node == node_id, *core))
        };
        let (ours, cores): (Vec<bool>, Vec<Usage>) = self.0.iter().flat_map(of).unzip();
        let rates = quota.publish_bytes_per_sec.map(|rate| divide(rate, &cores));
        let Usage { connections, state_bytes, .. } = self.total(tenant, now);
        let allowance = |at: usize| Allowance {
            connections: quota
                .connections
                .map(|limit| limit.saturating_sub(connections.saturating_sub(cores[at].connections))),
            bytes_per_sec: rates.as_ref().map(|rates| rates[at]),
            state_bytes: quota
                .stored_bytes
                .map(|limit| limit.saturating_sub(state_bytes.saturating_sub(cores[at].state_bytes))),
        };
        (0..cores.len()).filter(|at| ours[*at]).map(allowance).collect()
    }
}

/// Max-min fair shares. A core that was not throttled asks for a little more than it used, so that it can grow.
fn divide(rate: u64, cores: &[Usage]) -> Vec<u64> {
    let count = cores.len().max(1) as u64;
    let demand = |core: &Usage| match core.throttled {
        true => u64::MAX,
        false => core.bytes_per_sec.saturating_add(core.bytes_per_sec / 4).saturating_add(rate / 16 / count),
    };
    let mut order: Vec<usize> = (0..cores.len()).collect();
    order.sort_by_key(|at| demand(&cores[*at]));
    let (mut shares, mut left) = (vec![0; cores.len()], rate);
    for (served, at) in (0..).zip(order) {
        shares[at] = demand(&cores[at]).min(left / (count - served));
        left -= shares[at];
    }
    shares.iter().map(|share| share + left / count).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_cores_share_what_the_others_leave() {
        let used = |bytes_per_sec| Usage { bytes_per_sec, ..Usage::default() };
        let busy = Usage { throttled: true, ..used(1) };
        assert_eq!(divide(6_400, &[busy, used(0), used(400), busy]), [2_850, 100, 600, 2_850]);
        assert_eq!(divide(6_400, &[used(0), used(0)]), [3_200, 3_200]);
        assert_eq!(divide(u64::MAX, &[used(u64::MAX)]), [u64::MAX]);
    }
}
