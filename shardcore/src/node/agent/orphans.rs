//! Finds the logs that the catalog does not list, and decides when to report them, together with any evidence that the
//! catalog is outdated. Sans-io. Scope: per process.
//! Invariants: a log gets a name only if the name hashes to its key; it is released for deletion only when the control
//! plane returns its id and it is still an orphan.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_control::{
    Cache, Consistency, Definition, Delivery, KeyRouting, ORPHANS_MAX, Orphan, OrphanOrders, OrphanReport,
    ResourceKind, Retention, Revision, ShardRef, Stream, StreamKind, UnlistedShard,
};
use felix_datapath::admin::logs::{LogRegistry, variants};
use felix_datapath::admin_messages::{Owner, Routes, log_key};
use felix_datapath::id::{LogRole, Resource};
use felix_logstore::id::ShardKey;
use felix_runtime::Tick;
use felix_wire::id::{Incarnation, ShardIndex};

use super::routes::SHARDS_MAX;
use super::stream_name;
use crate::node::log_names::{LogNames, LogOf};

struct Entry {
    orphan: Orphan,
    keys: Vec<ShardKey>,
}

/// The orphans of this broker.
#[derive(Default)]
pub(crate) struct Orphans {
    interval: Duration,
    /// Every orphaned log; `None` before the first routes.
    keys: Option<BTreeSet<ShardKey>>,
    entries: BTreeMap<String, Entry>,
    due: Option<Tick>,
    in_flight: bool,
    /// The operator has been warned about the current orphans.
    warned: bool,
    /// See [`OrphanReport`].
    newer: Vec<Definition>,
    unlisted: Vec<UnlistedShard>,
    read_to: BTreeMap<String, u64>,
    /// The control plane is waiting for an operator, who needs every broker's report.
    unconfirmed: bool,
}

impl Orphans {
    /// A report is repeated every `interval` while it is not empty.
    pub(crate) fn new(interval: Duration) -> Orphans {
        Orphans { interval, ..Orphans::default() }
    }

    /// Compares the `held` logs with new routes.
    pub(crate) fn update<'a>(
        &mut self,
        logs: &LogRegistry,
        routes: &Routes,
        definitions: impl Iterator<Item = &'a Definition>,
        names: &LogNames,
    ) {
        let mut held: BTreeSet<ShardKey> = logs.keys().collect();
        let mut unlisted = Vec::new();
        for route in routes.iter().filter(|route| route.is_durable()) {
            for (index, owner) in (0..).zip(&route.owners) {
                let [found, _] =
                    routes.log_keys(route, ShardIndex(index)).map(|key| take_variants(&mut held, key));
                if !found.is_empty() && *owner == (Owner::Nobody { reason: "not_assigned" }) {
                    let shard = ShardRef { incarnation: route.incarnation.0, index };
                    unlisted.push(UnlistedShard {
                        shard,
                        replicated: found.iter().any(|key| logs.is_replica(key)),
                    });
                }
            }
        }
        unlisted.sort_by_key(|log| log.shard);
        if self.unlisted != unlisted {
            (self.unlisted, self.due) = (unlisted, Some(Tick::ZERO));
        }
        if self.keys.as_ref() == Some(&held) {
            return;
        }
        self.keys = Some(held.clone());
        self.entries.clear();
        self.due = Some(Tick::ZERO);
        self.warned = false;
        let incarnations: BTreeSet<u64> = held.iter().map(|key| key.incarnation.0).collect();
        for definition in definitions.filter(|entry| incarnations.contains(&entry.incarnation())) {
            self.claim(definition, false, logs, &mut held);
        }
        let rest: Vec<ShardKey> = held.iter().copied().collect();
        let named = names.of_logs(&rest);
        for key in rest {
            if let Some(of) = named.get(&key.name).filter(|_| held.contains(&key)) {
                self.claim(&with_default_settings(of, names, key.incarnation.0), true, logs, &mut held);
            }
        }
        for key in held {
            let incarnation = key.incarnation.0;
            let orphan = Orphan {
                incarnation,
                definition: None,
                default_settings: false,
                shards: Vec::new(),
                replicated: false,
                records: Some(0),
            };
            let entry = self.entries.entry(orphan.id()).or_insert(Entry { orphan, keys: Vec::new() });
            entry.orphan.records = [entry.orphan.records, logs.count_records(&key)].into_iter().sum();
            entry.keys.push(key);
        }
        for Entry { orphan, keys } in self.entries.values_mut() {
            orphan.replicated = keys.iter().any(|key| logs.is_replica(key));
        }
    }

    /// Takes the settings that are newer than the catalog's, and whether any are unconfirmed.
    pub(crate) fn set_newer(&mut self, mut newer: Vec<Definition>, unconfirmed: bool) {
        newer.truncate(ORPHANS_MAX);
        if self.newer.is_empty() && !newer.is_empty() {
            tracing::warn!(
                count = newer.len(),
                "the catalog has older settings than this broker, so they delete nothing; see `felix cluster recovery`"
            );
        }
        if self.newer != newer || self.unconfirmed != unconfirmed {
            (self.newer, self.unconfirmed, self.due) = (newer, unconfirmed, Some(Tick::ZERO));
        }
    }

    /// Takes the feeds that have gone back.
    pub(crate) fn set_lost_sequences(&mut self, read_to: BTreeMap<String, u64>) {
        if self.read_to.is_empty() && !read_to.is_empty() {
            self.due = Some(Tick::ZERO);
        }
        self.read_to = read_to;
    }

    /// Moves the logs of `definition` from `held` into an entry.
    fn claim(
        &mut self,
        definition: &Definition,
        default_settings: bool,
        logs: &LogRegistry,
        held: &mut BTreeSet<ShardKey>,
    ) {
        let (name, incarnation) = (stream_name(definition.path()), definition.incarnation());
        let roles = LogRole::of(match definition.kind() {
            ResourceKind::Stream => Resource::Stream,
            ResourceKind::Cache => Resource::Cache,
        });
        let (mut keys, mut shards, mut counts) = (Vec::new(), Vec::new(), Vec::new());
        for shard in 0..definition.shards().min(SHARDS_MAX) {
            let mut complete = true;
            for role in roles {
                let found =
                    take_variants(held, log_key(*role, &name, Incarnation(incarnation), ShardIndex(shard)));
                complete &= !found.is_empty() || !role.is_vital();
                counts.extend(found.iter().filter(|_| role.is_vital()).map(|key| logs.count_records(key)));
                keys.extend(found);
            }
            shards.extend(complete.then_some(shard));
        }
        if !keys.is_empty() {
            let orphan = Orphan {
                incarnation,
                definition: Some(definition.clone()),
                default_settings,
                shards,
                replicated: false,
                records: counts.into_iter().sum(),
            };
            self.entries.insert(orphan.id(), Entry { orphan, keys });
        }
    }

    /// Whether the log is an orphan.
    pub(crate) fn contains(&self, key: &ShardKey) -> bool {
        self.keys.as_ref().is_some_and(|keys| keys.contains(key))
    }

    /// The report that is due, if any. It is in flight until `handle_reply`.
    pub(crate) fn next(&mut self, now: Tick) -> Option<OrphanReport> {
        self.next_due().filter(|due| *due <= now)?;
        (self.in_flight, self.due) = (true, None);
        let items = self.entries.values().take(ORPHANS_MAX).map(|entry| entry.orphan.clone());
        Some(OrphanReport {
            items: items.collect(),
            newer: self.newer.clone(),
            unlisted: self.unlisted.clone(),
            read_to: self.read_to.clone(),
        })
    }

    /// When `next` returns a report.
    pub(crate) fn next_due(&self) -> Option<Tick> {
        self.due.filter(|_| !self.in_flight)
    }

    /// Takes the response to a report, `None` if it failed. Returns the logs to delete.
    pub(crate) fn handle_reply(&mut self, orders: Option<OrphanOrders>, now: Tick) -> Vec<ShardKey> {
        self.in_flight = false;
        let mut doomed = Vec::new();
        for id in orders.iter().flat_map(|orders| &orders.delete) {
            if let Some(entry) = self.entries.remove(id) {
                tracing::info!("{id} was deleted; removing its logs");
                doomed.extend(entry.keys);
            }
        }
        if orders.is_none() || !self.entries.is_empty() || self.unconfirmed || !self.read_to.is_empty() {
            self.due.get_or_insert(now + self.interval);
        }
        if let Some(first) = self.entries.keys().next()
            && !std::mem::replace(&mut self.warned, true)
        {
            tracing::warn!(
                count = self.entries.len(),
                first,
                "keeping logs of streams or caches that are not in the catalog; list them with \
                 `felix cluster orphans`, serve them again with `felix cluster adopt`"
            );
        }
        doomed
    }
}

fn take_variants(held: &mut BTreeSet<ShardKey>, key: ShardKey) -> Vec<ShardKey> {
    let found = variants(key, |range| held.range(range));
    found.iter().for_each(|key| _ = held.remove(key));
    found
}

/// Older releases recorded only names and shard counts.
fn with_default_settings(of: &LogOf, names: &LogNames, incarnation: u64) -> Definition {
    let (tenant_id, namespace) = (of.name.tenant.to_string(), of.name.namespace.to_string());
    match of.role {
        LogRole::Records | LogRole::Groups => Definition::Stream(Stream {
            tenant_id,
            namespace,
            stream: of.name.stream.to_string(),
            kind: StreamKind::Stream,
            shards: names.shards(&of.name, Resource::Stream),
            replication_factor: 1,
            // The broker's default retention might delete records that the lost setting kept.
            retention: Retention {
                max_age_seconds: Some(Retention::UNLIMITED),
                max_size_bytes: Some(Retention::UNLIMITED),
            },
            consistency: Consistency::Leader,
            delivery: Delivery::AtLeastOnce,
            durable: true,
            region: None,
            routing: Some(KeyRouting::JumpHash),
            tier: None,
            growth: Vec::new(),
            incarnation,
            revision: Revision::default(),
            dedup_window_seconds: None,
            cleanup: Default::default(),
            kafka_configs: Default::default(),
            compression: None,
        }),
        LogRole::Cache | LogRole::Counters => Definition::Cache(Cache {
            tenant_id,
            namespace,
            cache: of.name.stream.to_string(),
            display_name: String::new(),
            shards: names.shards(&of.name, Resource::Cache),
            replication_factor: 1,
            consistency: Consistency::Leader,
            region: None,
            incarnation,
            first_version: 0,
            revision: Revision::default(),
            dedup_window_seconds: None,
        }),
    }
}
