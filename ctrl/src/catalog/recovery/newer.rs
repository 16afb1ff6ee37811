//! Compares the catalog with the settings that brokers have stored. Scope: decisions over rows.
//! Invariants: a broker's copy counts only for the same incarnation and a higher revision. Whichever side an operator
//! chooses, a stream keeps its log, its shards and its history.

use std::collections::BTreeMap;

use felix_control::{Cache, Definition, Retention, SettingDifference, SettingsSource, Stream, Tier};
use felix_process::input::{show_seconds, show_size};
use felix_wire::compression::Compression;

use crate::store::ledger::Tx;
use crate::store::{StoreError, row};

/// A stream or cache that a broker knows better than the catalog.
#[derive(Clone, Debug)]
pub(crate) struct Newer {
    catalog: Definition,
    brokers: Definition,
}

/// The newest of the `reported` copies that are ahead of the catalog, one for each stream or cache.
pub(crate) fn find(tx: &mut Tx<'_>, reported: &[Definition]) -> Result<Vec<Newer>, StoreError> {
    let mut found = BTreeMap::<u64, Newer>::new();
    for brokers in reported {
        let (incarnation, number) = (brokers.incarnation(), brokers.revision().number);
        let [tenant, namespace, name] = brokers.path();
        let catalog = match brokers {
            Definition::Stream(_) => tx.get(&row::stream(tenant, namespace, name))?.map(Definition::Stream),
            Definition::Cache(_) => tx.get(&row::cache(tenant, namespace, name))?.map(Definition::Cache),
        };
        if let Some(catalog) = catalog.filter(|catalog| catalog.incarnation() == incarnation)
            && number > super::revision(tx, incarnation)?
            && found.get(&incarnation).is_none_or(|other| number > other.brokers.revision().number)
        {
            found.insert(incarnation, Newer { catalog, brokers: brokers.clone() });
        }
    }
    Ok(found.into_values().collect())
}

impl Newer {
    /// Empty if a change was undone later.
    pub(crate) fn differences(&self) -> Vec<SettingDifference> {
        let subject = self.catalog.id().rsplit_once('@').map(|(name, _)| name.to_owned()).unwrap_or_default();
        let pairs = shown(&self.catalog).into_iter().zip(shown(&self.brokers));
        pairs
            .filter(|(catalog, brokers)| catalog != brokers)
            .map(|((setting, catalog), (_, brokers))| SettingDifference {
                subject: subject.clone(),
                setting: setting.to_owned(),
                catalog,
                brokers,
            })
            .collect()
    }

    /// The settings to keep, with the brokers' revision.
    pub(crate) fn resolve(&self, source: SettingsSource) -> Definition {
        match (&self.catalog, &self.brokers) {
            (Definition::Stream(catalog), Definition::Stream(brokers)) => {
                let chosen = if source == SettingsSource::Brokers { brokers } else { catalog };
                let retention = chosen.tier.as_ref().map(|tier| tier.retention).unwrap_or_default();
                let in_use = [brokers, catalog].into_iter().find_map(|definition| {
                    definition.tier.clone().filter(|tier| tier.id.is_some() || tier.next_id.is_some())
                });
                let tier = in_use.or_else(|| chosen.tier.clone());
                // Shards cannot be taken away again, whichever side is chosen.
                let grown = if brokers.shards < catalog.shards { catalog } else { brokers };
                // Nor can keys be moved, so the partitioners that the brokers have ruled out stay so.
                let mut cleanup = chosen.cleanup;
                if !cleanup.partitioners.is_empty() && !brokers.cleanup.partitioners.is_empty() {
                    cleanup.partitioners = brokers.cleanup.partitioners;
                }
                Definition::Stream(Stream {
                    shards: grown.shards,
                    growth: grown.growth.clone(),
                    retention: chosen.retention,
                    cleanup,
                    kafka_configs: chosen.kafka_configs.clone(),
                    compression: chosen.compression,
                    replication_factor: chosen.replication_factor,
                    consistency: chosen.consistency,
                    delivery: chosen.delivery,
                    durable: catalog.durable || brokers.durable,
                    tier: tier.map(|tier| Tier { retention, read_only: false, ..tier }),
                    revision: brokers.revision,
                    ..catalog.clone()
                })
            }
            (Definition::Cache(catalog), Definition::Cache(brokers)) => {
                let chosen = if source == SettingsSource::Brokers { brokers } else { catalog };
                Definition::Cache(Cache {
                    display_name: chosen.display_name.clone(),
                    replication_factor: chosen.replication_factor,
                    consistency: chosen.consistency,
                    revision: brokers.revision,
                    ..catalog.clone()
                })
            }
            _ => unreachable!("both come from one row"),
        }
    }
}

/// The settings that can change, by the names of their flags.
fn shown(definition: &Definition) -> Vec<(&'static str, String)> {
    let limit = |limit: Option<u64>, show: fn(u64) -> String, absent: &str| match limit {
        None => absent.to_owned(),
        Some(Retention::UNLIMITED..) => "none".to_owned(),
        Some(amount) => show(amount),
    };
    let (factor, consistency) = match definition {
        Definition::Stream(stream) => (stream.replication_factor, stream.consistency),
        Definition::Cache(cache) => (cache.replication_factor, cache.consistency),
    };
    let mut all = vec![
        ("replication-factor", factor.to_string()),
        ("consistency", format!("{consistency:?}").to_lowercase()),
    ];
    match definition {
        Definition::Cache(cache) => all.push(("display-name", cache.display_name.clone())),
        Definition::Stream(Stream {
            retention,
            tier,
            durable,
            delivery,
            shards,
            cleanup,
            compression,
            ..
        }) => {
            let time = |ms: Option<u64>| ms.map_or("default".to_owned(), |ms| format!("{ms}ms"));
            let (whole, absent, local) = match tier.as_ref().filter(|tier| !tier.stopped) {
                Some(tier) => (tier.retention, "none", *retention),
                None => (*retention, "default", Retention::default()),
            };
            all.extend([
                ("shards", shards.to_string()),
                ("durable", durable.to_string()),
                ("delivery", format!("{delivery:?}")),
                ("retention-age", limit(whole.max_age_seconds, show_seconds, absent)),
                ("retention-bytes", limit(whole.max_size_bytes, show_size, absent)),
                ("compact", cleanup.policy.as_kafka().to_owned()),
                ("tombstone-retention", time(cleanup.tombstone_retention_ms)),
                ("compact-min-lag", time(cleanup.min_lag_ms)),
                ("compact-max-lag", time(cleanup.max_lag_ms)),
                ("compression", Compression::of(*compression).to_string()),
                ("tier", tier.as_ref().map_or("none", |tier| &tier.store).to_owned()),
                ("local-retention-age", limit(local.max_age_seconds, show_seconds, "default")),
                ("local-retention-bytes", limit(local.max_size_bytes, show_size, "default")),
            ]);
        }
    }
    all
}
