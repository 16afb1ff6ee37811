//! What the control plane counts. Scope: one per process; handles are fields, so nothing is looked up by name.
//! Invariants: every label has a bounded number of values.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicI64;

use felix_control::{ClusterHealth, ClusterLoad, GroupLoad};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::catalog::backup_runs::BackupRuns;

/// The content type of [`Metrics::render`].
pub(crate) const MEDIA_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct NodeLabels {
    pub lifecycle: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ReasonLabel {
    pub reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct OutcomeLabels {
    pub outcome: &'static str,
    pub reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct StatusLabel {
    pub status: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct GroupLabels {
    tenant: String,
    namespace: String,
    stream: String,
    group: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StoreLabel {
    store: String,
}

/// The groups with metrics of their own. They are those that lag most.
pub(crate) const GROUP_SERIES_MAX: usize = 1_000;

/// Every metric of the process.
pub struct Metrics {
    registry: Registry,
    pub requests: Family<StatusLabel, Counter>,
    pub inflight_requests: Gauge,
    pub auth_rejected: Family<ReasonLabel, Counter>,
    pub bootstrap_attempts: Family<OutcomeLabels, Counter>,
    pub node_count: Family<NodeLabels, Gauge>,
    pub node_registrations: Counter,
    pub node_transitions: Counter,
    pub node_expiry: Counter,
    pub shards_unplaceable: Gauge,
    pub shards_under_replicated: Gauge,
    pub shards_replicated: Gauge,
    pub shards_unavailable: Gauge,
    pub replica_lag_max: Gauge,
    pub shard_terms: Family<ReasonLabel, Counter>,
    pub shard_moves: Family<ReasonLabel, Counter>,
    pub placement_lease_held: Gauge,
    pub placement_writes_fenced: Counter,
    pub ready_state: Gauge,
    pub certificate_unusable: Gauge,
    /// One for each of [`GROUP_GAUGES`].
    groups: [Family<GroupLabels, Gauge>; GROUP_GAUGES.len()],
    groups_unlisted: Gauge,
    brokers_unreachable: Gauge,
    backup_age: Family<StoreLabel, Gauge>,
    backup_overdue: Family<StoreLabel, Gauge>,
    store_unusable: Family<StoreLabel, Gauge>,
}

impl Metrics {
    pub fn new() -> Metrics {
        let m = Metrics {
            requests: Family::default(),
            inflight_requests: Gauge::<i64, AtomicI64>::default(),
            auth_rejected: Family::default(),
            bootstrap_attempts: Family::default(),
            node_count: Family::default(),
            node_registrations: Counter::default(),
            node_transitions: Counter::default(),
            node_expiry: Counter::default(),
            shards_unplaceable: Gauge::default(),
            shards_under_replicated: Gauge::default(),
            shards_replicated: Gauge::default(),
            shards_unavailable: Gauge::default(),
            replica_lag_max: Gauge::default(),
            shard_terms: Family::default(),
            shard_moves: Family::default(),
            placement_lease_held: Gauge::default(),
            placement_writes_fenced: Counter::default(),
            ready_state: Gauge::default(),
            certificate_unusable: Gauge::default(),
            groups: Default::default(),
            groups_unlisted: Gauge::default(),
            brokers_unreachable: Gauge::default(),
            backup_age: Family::default(),
            backup_overdue: Family::default(),
            store_unusable: Family::default(),
            registry: Registry::default(),
        };
        let mut registry = Registry::with_prefix("felix");
        m.register_activity(&mut registry);
        m.register_process(&mut registry);
        m.register_load(&mut registry);
        m.register_stores(&mut registry);
        Metrics { registry, ..m }
    }

    fn register_activity(&self, registry: &mut Registry) {
        registry.register("controlplane_requests", "Requests by status", self.requests.clone());
        registry.register("inflight_requests", "Requests in flight", self.inflight_requests.clone());
        let help = "Requests without a valid token, by reason";
        registry.register("controlplane_auth_rejected", help, self.auth_rejected.clone());
        registry.register(
            "bootstrap_attempts",
            "Bootstrap requests by outcome",
            self.bootstrap_attempts.clone(),
        );
        registry.register("node_count", "Brokers by lifecycle", self.node_count.clone());
        registry.register("node_registrations", "Broker registrations", self.node_registrations.clone());
        registry.register("node_transitions", "Broker lifecycle changes", self.node_transitions.clone());
        registry.register(
            "node_expiry",
            "Brokers marked down after missed heartbeats",
            self.node_expiry.clone(),
        );
        let help = "Shards with no eligible leader";
        registry.register("shards_unplaceable", help, self.shards_unplaceable.clone());
        let help = "Shards with fewer in-sync replicas than requested";
        registry.register("shards_under_replicated", help, self.shards_under_replicated.clone());
        registry.register(
            "shards_replicated",
            "Shards with several replicas",
            self.shards_replicated.clone(),
        );
        registry.register(
            "shards_unavailable",
            "Shards with no serving leader",
            self.shards_unavailable.clone(),
        );
        registry.register(
            "replica_lag_max",
            "Largest follower lag, in offsets",
            self.replica_lag_max.clone(),
        );
        registry.register("shard_terms", "Leaders appointed, by reason", self.shard_terms.clone());
        registry.register(
            "shard_moves",
            "Moves and repairs started or ended, by reason",
            self.shard_moves.clone(),
        );
        let help = "Whether this instance places shards";
        registry.register("placement_lease_held", help, self.placement_lease_held.clone());
        let help = "Placement writes refused because another instance took over";
        registry.register("placement_writes_fenced", help, self.placement_writes_fenced.clone());
    }

    /// The gauges that a standby sets too.
    fn register_process(&self, registry: &mut Registry) {
        registry.register("ready_state", "1 when ready", self.ready_state.clone());
        let help = "1 while a certificate's files cannot be used, and the previous certificate is served";
        registry.register("certificate_unusable", help, self.certificate_unusable.clone());
    }

    fn register_load(&self, registry: &mut Registry) {
        for (gauge, family) in GROUP_GAUGES.iter().zip(&self.groups) {
            registry.register(gauge.name, gauge.help, family.clone());
        }
        let help = "Consumer groups without a felix_group_lag series, because they are unreachable or beyond the limit";
        registry.register("groups_unlisted", help, self.groups_unlisted.clone());
        let help = "Registered brokers that are not reporting their load";
        registry.register("brokers_unreachable", help, self.brokers_unreachable.clone());
    }

    fn register_stores(&self, registry: &mut Registry) {
        let help = "Time since the last complete cluster backup, or since its schedule began; without either, since 1970";
        registry.register("backup_age_seconds", help, self.backup_age.clone());
        let help = "1 after two intervals of a schedule without a complete cluster backup";
        registry.register("backup_overdue", help, self.backup_overdue.clone());
        let help = "Running brokers that cannot use a store";
        registry.register("store_unusable_brokers", help, self.store_unusable.clone());
    }

    /// Sets the gauges that describe stores and their backups. Both maps are by the name of the store.
    pub(crate) fn set_stores(
        &self,
        backups: BTreeMap<String, BackupRuns>,
        failing: BTreeMap<String, usize>,
        now: u64,
    ) {
        [&self.backup_age, &self.backup_overdue, &self.store_unusable].into_iter().for_each(Family::clear);
        for (store, runs) in backups {
            let label = StoreLabel { store };
            self.backup_age.get_or_create(&label).set(runs.age(now).cast_signed());
            self.backup_overdue.get_or_create(&label).set(runs.overdue(now).is_some().into());
        }
        for (store, brokers) in failing {
            self.store_unusable.get_or_create(&StoreLabel { store }).set(brokers as i64);
        }
    }

    /// Sets the gauges that describe brokers and groups.
    pub(crate) fn set_load(&self, load: ClusterLoad) {
        let signed = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        self.brokers_unreachable
            .set(load.brokers.iter().flatten().filter(|broker| !broker.reachable).count() as i64);
        self.groups.iter().for_each(Family::clear);
        let listed: Vec<_> =
            load.groups.into_iter().filter(|group| group.lag.is_some()).take(GROUP_SERIES_MAX).collect();
        self.groups_unlisted.set((load.group_count - listed.len()) as i64);
        for group in listed {
            let values = GROUP_GAUGES.map(|gauge| (gauge.value)(&group));
            let labels = GroupLabels {
                tenant: group.tenant_id,
                namespace: group.namespace,
                stream: group.stream,
                group: group.group,
            };
            for (family, value) in self.groups.iter().zip(values) {
                if let Some(value) = value {
                    family.get_or_create(&labels).set(signed(value));
                }
            }
        }
    }

    /// Sets the gauges that describe shards.
    pub(crate) fn set_health(&self, health: &ClusterHealth) {
        let count = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
        self.shards_replicated.set(count(health.replicated_shards));
        self.shards_unavailable.set(count(health.unavailable_shards));
        self.shards_under_replicated.set(count(health.under_replicated_shards));
        self.replica_lag_max.set(i64::try_from(health.max_lag).unwrap_or(i64::MAX));
    }

    /// The text of `/metrics`.
    pub(crate) fn render(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.registry).expect("writing to a string does not fail");
        text
    }
}

impl Default for Metrics {
    fn default() -> Metrics {
        Metrics::new()
    }
}

/// A metric of each consumer group. A group has no series while the metric is unknown.
struct GroupGauge {
    name: &'static str,
    help: &'static str,
    value: fn(&GroupLoad) -> Option<u64>,
}

const GROUP_GAUGES: [GroupGauge; 6] = [
    GroupGauge {
        name: "group_lag",
        help: "Records that a consumer group has not finished; absent while a shard is unreachable",
        value: |group| group.lag,
    },
    GroupGauge {
        name: "group_dead_letters",
        help: "Dead letters of a consumer group",
        value: |group| group.dead_letters,
    },
    GroupGauge {
        name: "group_ready",
        help: "Records that a consumer group could claim now",
        value: |group| group.ready,
    },
    GroupGauge {
        name: "group_oldest_ready_age_seconds",
        help: "How long the oldest ready record of a consumer group has been ready",
        value: |group| group.oldest_ready_age_ms.map(|ms| ms / 1_000),
    },
    GroupGauge {
        name: "group_delayed",
        help: "Records of a consumer group that are not due yet, including retries",
        value: |group| group.delayed,
    },
    GroupGauge {
        name: "group_blocked",
        help: "Records of an ordered group that wait for an earlier record with their key",
        value: |group| group.blocked,
    },
];
