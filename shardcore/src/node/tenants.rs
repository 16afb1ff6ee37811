//! Sums the tenants' metrics over all cores. Scope: per process, on the admin thread.
//! Owns: the newest report of each core, and which tenants have a label of their own.
//! Invariants: at most `labels_max` tenants get their own label, first come first served and for good, so every series
//! only grows; nothing is counted twice, even if a tenant has its own row on one core and shares a row on another.
//! Not here: counting (`count::tenants`), the text (`metrics`).

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use felix_datapath::count::tenants::{SHARED_LABEL, TENANT_COUNTS, TenantReport};

/// What is exported for one label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TenantTotal {
    pub tenant: Arc<str>,
    pub counts: [u64; TENANT_COUNTS],
}

/// The totals, shared by the admin loop and the metrics listener. Both run on one thread, so the lock is uncontended.
#[derive(Clone, Debug)]
pub(crate) struct SharedTenants(Arc<Mutex<TenantTotals>>);

impl SharedTenants {
    /// Empty totals for a node with `cores` cores.
    pub(crate) fn new(cores: u16, labels_max: u32) -> SharedTenants {
        SharedTenants(Arc::new(Mutex::new(TenantTotals::new(cores, labels_max))))
    }

    /// Replaces a core's report.
    pub(crate) fn take(&self, report: TenantReport) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take(report);
    }

    /// The sums over all cores, with the shared label first, and how often that label was used because no other was
    /// left.
    pub(crate) fn totals(&self) -> (Vec<TenantTotal>, u64) {
        let totals = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        (totals.totals(), totals.overflowed())
    }
}

/// The latest tenant report of each core, and the assignment of labels.
#[derive(Debug)]
pub(crate) struct TenantTotals {
    labels_max: usize,
    /// By core.
    reports: Vec<Option<TenantReport>>,
    /// Maps a label to its index in `labels`. The shared label is not included.
    by_tenant: HashMap<Arc<str>, usize>,
    labels: Vec<Arc<str>>,
    /// The number of core rows for which no label was left.
    folded: u64,
    /// For each core, how many rows have been considered for a label.
    seen: Vec<usize>,
}

impl TenantTotals {
    /// Empty totals for a node with `cores` cores.
    pub(crate) fn new(cores: u16, labels_max: u32) -> TenantTotals {
        let cores = usize::from(cores);
        TenantTotals {
            labels_max: labels_max as usize,
            reports: std::iter::repeat_with(|| None).take(cores).collect(),
            by_tenant: HashMap::new(),
            labels: Vec::new(),
            folded: 0,
            seen: vec![0; cores],
        }
    }

    /// Replaces a core's report.
    pub(crate) fn take(&mut self, report: TenantReport) {
        let core = usize::from(report.core.0);
        let (Some(held), Some(seen)) = (self.reports.get_mut(core), self.seen.get_mut(core)) else { return };
        for row in report.rows.iter().skip(*seen) {
            if *row.tenant == *SHARED_LABEL || self.by_tenant.contains_key(&row.tenant) {
                continue;
            }
            if self.labels.len() < self.labels_max {
                self.by_tenant.insert(Arc::clone(&row.tenant), self.labels.len());
                self.labels.push(Arc::clone(&row.tenant));
            } else {
                self.folded += 1;
            }
        }
        *seen = report.rows.len();
        *held = Some(report);
    }

    /// The sums over all cores, the shared label first.
    pub(crate) fn totals(&self) -> Vec<TenantTotal> {
        let labels = std::iter::once(Arc::from(SHARED_LABEL)).chain(self.labels.iter().map(Arc::clone));
        let mut totals: Vec<TenantTotal> =
            labels.map(|tenant| TenantTotal { tenant, counts: [0; TENANT_COUNTS] }).collect();
        for row in self.reports.iter().flatten().flat_map(|report| &report.rows) {
            let at = self.by_tenant.get(&row.tenant).map_or(0, |index| index + 1);
            for (sum, count) in totals[at].counts.iter_mut().zip(row.counts) {
                *sum += count;
            }
        }
        totals
    }

    /// How often a tenant was counted under the shared label because it had none of its own: identities on cores, plus
    /// core rows.
    pub(crate) fn overflowed(&self) -> u64 {
        self.folded + self.reports.iter().flatten().map(|report| report.overflowed).sum::<u64>()
    }
}

#[cfg(test)]
mod tests {
    use felix_wire::id::CoreId;

    use super::*;
    use felix_datapath::count::tenants::TenantRow;

    fn report(core: u16, rows: &[(&str, u64)]) -> TenantReport {
        let row = |(tenant, count): &(&str, u64)| {
            let mut counts = [0; TENANT_COUNTS];
            counts[0] = *count;
            TenantRow { tenant: Arc::from(*tenant), counts }
        };
        TenantReport { core: CoreId(core), rows: rows.iter().map(row).collect(), overflowed: 2 }
    }

    fn exported(totals: &TenantTotals) -> Vec<(String, u64)> {
        totals.totals().into_iter().map(|t| (t.tenant.to_string(), t.counts[0])).collect()
    }

    #[test]
    fn cores_are_added_up_and_a_newer_report_replaces_the_older_one() {
        let mut totals = TenantTotals::new(2, 10);
        totals.take(report(0, &[("_overflow", 1), ("a", 5)]));
        totals.take(report(1, &[("_overflow", 2), ("b", 7), ("a", 1)]));
        totals.take(report(0, &[("_overflow", 1), ("a", 9)]));
        assert_eq!(exported(&totals), [("_overflow".into(), 3), ("a".into(), 10), ("b".into(), 7)]);
        assert_eq!(totals.overflowed(), 4);
    }

    #[test]
    fn labels_stay_within_the_bound_whatever_the_cores_name_and_no_series_shrinks() {
        let mut totals = TenantTotals::new(2, 2);
        totals.take(report(0, &[("_overflow", 0), ("a", 5), ("b", 6)]));
        totals.take(report(1, &[("_overflow", 0), ("c", 7), ("b", 1)]));
        assert_eq!(exported(&totals), [("_overflow".into(), 7), ("a".into(), 5), ("b".into(), 7)]);
        totals.take(report(1, &[("_overflow", 1), ("c", 8), ("b", 1)]));
        assert_eq!(exported(&totals), [("_overflow".into(), 9), ("a".into(), 5), ("b".into(), 7)]);
        assert_eq!(totals.overflowed(), 1 + 4);
    }

    #[test]
    fn a_report_of_a_core_that_does_not_exist_is_nothing() {
        let mut totals = TenantTotals::new(1, 2);
        totals.take(report(1, &[("_overflow", 9)]));
        assert_eq!(exported(&totals), [("_overflow".into(), 0)]);
    }
}
