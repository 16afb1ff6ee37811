//! What brokers report about their object stores. Scope: one per active instance; nothing is stored.
//! Invariants: there is at most one report for each registered broker; a broker that stops reporting has no stores,
//! metrics or problems, rather than old ones.
//! Not here: the catalog's rules (`catalog`), backup steps (`relay`).

pub(crate) mod relay;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_control::{
    Node, RegionBridges, StoreCheck, StoreFailure, StoreInfo, StoreView, Stream, StreamKey, StreamView,
    TierReport,
};

use crate::placement::supervisor::Supervisor;

/// Brokers report every two seconds.
const REPORT_TTL: Duration = Duration::from_secs(6);
/// How long after its registration, or the start of this instance, a broker's first report may take.
const FIRST_REPORT_WAIT_MS: u64 = 5_000;

/// A broker has lost a store once it has failed there for this long, while another broker has succeeded. That is longer than
/// brokers differ in noticing the start or the end of an outage.
const LOST_AFTER_SECONDS: u64 = 10;

/// The latest tier report of each broker.
#[derive(Debug)]
pub(crate) struct Tiers {
    started_at_millis: u64,
    brokers: BTreeMap<String, Reported>,
}

/// A broker's latest report.
#[derive(Debug)]
pub(crate) struct Reported {
    pub at: Duration,
    pub report: TierReport,
    /// The streams that cannot use the default store, and why.
    pub refused: Vec<(StreamKey, String)>,
}

/// A running broker's definition of a store.
#[derive(Debug)]
pub(crate) struct Holder {
    pub node_id: String,
    pub store: StoreInfo,
    /// The definition is the cluster's.
    pub inherited: bool,
}

/// Why brokers cannot use one of the cluster's stores.
#[derive(Debug, Default)]
pub(crate) struct StoreProblem {
    pub brokers: Vec<String>,
    /// That of the last broker.
    pub message: String,
}

impl Tiers {
    pub(crate) fn new(started_at_millis: u64) -> Tiers {
        Tiers { started_at_millis, brokers: BTreeMap::new() }
    }

    pub(crate) fn insert(&mut self, node_id: &str, reported: Reported) {
        self.brokers.insert(node_id.to_owned(), reported);
    }

    pub(crate) fn forget(&mut self, node_id: &str) {
        self.brokers.remove(node_id);
    }

    /// The current reports, in the order of node ids.
    pub(crate) fn current(&self, now: Duration) -> impl Iterator<Item = (&String, &Reported)> {
        self.brokers.iter().filter(move |(_, reported)| now < reported.at + REPORT_TTL)
    }

    /// Whether the broker's first report may still be in flight. A broker without stores sends none.
    pub(crate) fn awaits(&self, node: &Node, now_millis: u64) -> bool {
        let since = self.started_at_millis.max(node.status.registered_at_millis);
        node.is_serving()
            && !self.brokers.contains_key(&node.node_id)
            && now_millis.abs_diff(since) < FIRST_REPORT_WAIT_MS
    }

    /// The brokers whose latest report, however old, has the store.
    pub(crate) fn holders(&self, store: &str) -> BTreeSet<&String> {
        let has = |reported: &Reported| reported.report.stores.iter().any(|info| info.name == store);
        self.brokers.iter().filter(|(_, reported)| has(reported)).map(|(node_id, _)| node_id).collect()
    }

    /// Every store of every running broker.
    pub(crate) fn running_holders(&self, now: Duration) -> Vec<Holder> {
        let mut holders = Vec::new();
        for (node_id, Reported { report, .. }) in self.current(now) {
            holders.extend(report.stores.iter().map(|store| Holder {
                node_id: node_id.clone(),
                store: store.clone(),
                inherited: report.checks.get(&store.name).is_some_and(|check| check.inherited),
            }));
        }
        holders
    }

    /// Updates [`Supervisor::storeless`]. If no running broker can use a store, moving its streams' leaders gains nothing.
    pub(crate) fn find_storeless(&self, supervisor: &mut Supervisor, now: Duration, now_millis: u64) {
        let mut storeless = std::mem::take(&mut supervisor.storeless);
        for (store, brokers) in &mut storeless {
            let can_use = |node: &Node| {
                self.brokers.get(&node.node_id).is_some_and(|Reported { report, .. }| {
                    report.stores.iter().any(|info| info.name == *store)
                        && report.checks.get(store).is_none_or(|check| check.problem.is_none())
                })
            };
            let before = std::mem::take(brokers);
            let is_steady = |check: &StoreCheck| check.steady_seconds >= LOST_AFTER_SECONDS;
            let works_elsewhere = self.current(now).any(|(node_id, Reported { report, .. })| {
                report.checks.get(store).is_some_and(|check| check.problem.is_none() && is_steady(check))
                    && supervisor.is_up(node_id, now)
            });
            let may_be_outage = |node: &Node| {
                !before.contains(&node.node_id)
                    && self
                        .check(&node.node_id, store)
                        .is_some_and(|check| check.passed && !(works_elsewhere && is_steady(check)))
            };
            if supervisor.nodes().any(|node| can_use(node) && supervisor.is_up(&node.node_id, now)) {
                let lacking = supervisor
                    .nodes()
                    .filter(|node| !can_use(node) && !may_be_outage(node) && !self.awaits(node, now_millis));
                brokers.extend(lacking.map(|node| node.node_id.clone()));
            }
        }
        supervisor.storeless = storeless;
    }

    /// A broker's latest check of a store, however old.
    pub(crate) fn check(&self, node_id: &str, store: &str) -> Option<&StoreCheck> {
        self.brokers.get(node_id)?.report.checks.get(store)
    }

    /// Whether a broker has applied this revision of the cluster's stores, and has a result for each.
    pub(crate) fn has_checked(&self, node_id: &str, revision: u64) -> bool {
        self.brokers.get(node_id).is_some_and(|Reported { report, .. }| {
            report.stores_revision >= revision
                && report
                    .checks
                    .values()
                    .all(|check| !check.inherited || check.passed || check.problem.is_some())
        })
    }

    /// The cluster's stores that running brokers cannot use, by name.
    pub(crate) fn cluster_store_problems(&self, now: Duration) -> BTreeMap<String, StoreProblem> {
        let mut problems = BTreeMap::<String, StoreProblem>::new();
        for (node_id, Reported { report, .. }) in self.current(now) {
            for (name, check) in report.checks.iter().filter(|(_, check)| check.inherited) {
                let Some(message) = &check.problem else { continue };
                let problem = problems.entry(name.clone()).or_default();
                problem.brokers.push(node_id.clone());
                problem.message.clone_from(message);
            }
        }
        problems
    }

    /// For every store of a running broker, how many of those brokers cannot use it.
    pub(crate) fn failing_brokers(&self, now: Duration) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for (name, check) in self.current(now).flat_map(|(_, reported)| &reported.report.checks) {
            *counts.entry(name.clone()).or_default() += usize::from(check.problem.is_some());
        }
        counts
    }

    /// The stores by name. A store appears once for each definition if brokers disagree.
    pub(crate) fn stores(&self, now: Duration) -> Vec<StoreView> {
        let mut found = BTreeMap::<_, Vec<String>>::new();
        for (node_id, reported) in self.current(now) {
            for StoreInfo { name, region, location } in reported.report.stores.iter().cloned() {
                found.entry((name, region, location)).or_default().push(node_id.clone());
            }
        }
        let view = |((name, region, location), brokers)| StoreView {
            name,
            region,
            location: Some(location),
            brokers,
        };
        found.into_iter().map(view).collect()
    }

    /// Adds the progress of a stream's restore, and its problem as a tenant may see it.
    pub(crate) fn describe(&self, view: &mut StreamView, now: Duration) {
        let incarnation = view.stream.incarnation;
        let reports = || self.current(now).map(|(_, reported)| &reported.report);
        let copied = || {
            let restores = reports()
                .flat_map(|report| &report.restores)
                .filter(|restore| restore.incarnation == incarnation);
            restores.map(|progress| progress.copied_bytes).max().unwrap_or(0)
        };
        view.restored_bytes = view.stream.is_restoring().then(copied);
        view.moved_bytes = view.stream.tier.as_ref().is_some_and(|tier| tier.moving.is_some()).then(copied);
        let problems = reports()
            .flat_map(|report| &report.problems)
            .filter(|problem| problem.incarnation == incarnation);
        let worst = problems.map(|problem| &problem.error).min_by_key(|error| error.is_retryable());
        view.tier_problem = worst
            .map(|error| StoreFailure { kind: error.kind, message: self.without_locations(&error.message) });
    }

    /// A broker's message for a caller who may not know where the stores are. The store's own error goes too, since it may
    /// name a host or a path.
    pub(crate) fn without_locations(&self, message: &str) -> String {
        let mut stores: Vec<&StoreInfo> =
            self.brokers.values().flat_map(|reported| &reported.report.stores).collect();
        // One location may begin with another.
        stores.sort_by_key(|store| Reverse(store.location.len()));
        stores.iter().fold(message.to_owned(), |message, StoreInfo { name, location, .. }| {
            match message.split_once(&format!("store `{name}` at {location}: ")) {
                Some((context, _)) => {
                    format!("{context}store `{name}` is unavailable; ask an operator, who can see the cause")
                }
                None => message
                    .replace(&format!(" {location}/"), " ")
                    .trim_start_matches(&format!("{location}/"))
                    .to_owned(),
            }
        })
    }
}

/// Whether a default store would tier the stream. The catalog shows that tier only once a broker has prepared it.
pub(crate) fn takes_default_tier(stream: &Stream) -> bool {
    stream.tier.is_none() && stream.durable && !stream.cleanup.policy.compacts()
}

/// Explains why a stream's records may not be in a store, if its region rules that out.
pub(crate) fn region_refusal(
    stream: &Stream,
    store: &str,
    stores: &[StoreView],
    bridges: &RegionBridges,
) -> Option<String> {
    let home = stream.region.as_deref()?;
    let regions = || stores.iter().filter(|info| info.name == store).map(|info| info.region.as_str());
    // A restore only reads its source, so a bridge from there is enough.
    let is_source = stream.is_restoring() && stream.stores().next() != Some(store);
    let foreign = regions().find(|region| {
        !(bridges.allows(Some(home), region) || is_source && bridges.allows(Some(region), home))
    })?;
    Some(match regions().find(|region| *region != foreign) {
        Some(other) => format!(
            "brokers count the store `{store}` as in region `{foreign}` and in `{other}`; set its `region` in offload_stores"
        ),
        None => format!(
            "the store `{store}` is in region `{foreign}`, but `{}` must stay in `{home}`; use another store, or bridge the regions",
            stream.stream
        ),
    })
}

/// Explains why the stream cannot have its tier.
pub(crate) fn admit(stream: &Stream, stores: &[StoreView], bridges: &RegionBridges) -> Result<(), String> {
    stream.stores().find_map(|store| region_refusal(stream, store, stores, bridges)).map_or(Ok(()), Err)
}
