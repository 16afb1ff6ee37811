//! Restores one stream or cache of a cluster backup.

use std::collections::BTreeMap;
use std::fmt;

use felix_control::{Backup, Cache, CacheCreate, Stream, StreamCreate};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::positions::with_client;
use felix_sdk_tools::served::wait_until_known;
use felix_sdk_tools::settings::Settings;
use felix_wire::id::Offset;
use indicatif::ProgressBar;
use serde_json::Value;

use crate::commands::cluster::backup::caches;
use crate::commands::cluster::backup::format::{Contents, SavedStream, cache_path, stream_path};
use crate::commands::cluster::backup::histories::History;
use crate::commands::cluster::backup::repository::Repository;
use crate::commands::cluster::backup::workers::Tenants;
use crate::commands::stream::backup::{Backups, find, readable, total_bytes};
use crate::commands::stream::restore::{Origin, RestoreArgs, RestoreOptions, newer_history};

pub enum Part<'a> {
    Stream(&'a Stream),
    /// A tiered stream that was created after the backup.
    Newer(&'a History),
    Cache(&'a Cache),
}

impl Part<'_> {
    /// The tenant, the namespace and its own name.
    pub fn names(&self) -> [&str; 3] {
        match self {
            Part::Stream(stream) => [&stream.tenant_id, &stream.namespace, &stream.stream],
            Part::Newer(History { key, .. }) => [&key.tenant_id, &key.namespace, &key.stream],
            Part::Cache(cache) => [&cache.tenant_id, &cache.namespace, &cache.cache],
        }
    }
}

impl fmt::Display for Part<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{} {}",
            if matches!(self, Part::Cache(_)) { "cache" } else { "stream" },
            self.names().join("/")
        )
    }
}

pub struct Restorer<'a> {
    pub repository: &'a Repository<'a>,
    pub tenants: Tenants<'a>,
    pub contents: &'a Contents,
    /// Those of this cluster.
    pub stores: Vec<String>,
    pub histories: Vec<History>,
    pub options: RestoreOptions,
}

impl Restorer<'_> {
    pub fn parts(&self) -> Vec<Part<'_>> {
        let definitions = &self.contents.definitions;
        let streams = self.newer().map(Part::Newer).chain(definitions.streams.iter().map(Part::Stream));
        let by_name = BTreeMap::from_iter(streams.map(|part| (part.to_string(), part)));
        by_name.into_values().chain(definitions.caches.iter().map(Part::Cache)).collect()
    }

    /// A warning for each newer stream that is left out, because the backup has an earlier one of its name.
    pub fn left_out(&self) -> impl Iterator<Item = String> {
        let is_taken =
            |history: &&History| self.contents.definitions.streams.iter().any(|old| old.key() == history.key);
        self.newer().filter(is_taken).map(|history @ History { store, name, .. }| {
            format!(
                "{}: it was deleted and created again after the backup, perhaps with its tenant; the earlier one is restored, \
                 and the later one is `{name}` in the store `{store}`, for `felix stream restore --name --as`",
                Part::Newer(history)
            )
        })
    }

    /// The histories of streams that were created after the backup, oldest first.
    fn newer(&self) -> impl Iterator<Item = &History> {
        self.histories
            .iter()
            .filter(|history| history.incarnation >= self.contents.definitions.next_incarnation)
    }

    /// Whether the backup's tenant of this name may have been deleted before the stream was created.
    fn is_of_later_tenant(&self, stream: &Stream) -> bool {
        let tier = stream.tier.as_ref().filter(|tier| tier.id.is_some());
        let mut tenants = self
            .contents
            .definitions
            .tenants
            .iter()
            .filter(|tenant| tenant.tenant.tenant_id == stream.tenant_id);
        tenants.any(|tenant| tier.is_none_or(|tier| tier.tenant_since_millis != tenant.since_millis))
    }

    /// Whether this cluster has a stream or cache of that name.
    pub fn exists(&self, part: &Part<'_>) -> Outcome<bool> {
        let [tenant, namespace, name] = part.names();
        let kind = if matches!(part, Part::Cache(_)) { "caches" } else { "streams" };
        let api = Api::of(&self.tenants.enter(tenant, namespace)?)?;
        self.repository.retry(|| {
            match api.get::<Value>(&["v1", "tenants", tenant, "namespaces", namespace, kind, name]) {
                Err(failure) if failure.kind == Kind::NotFound => Ok(false),
                found => found.map(|_| true),
            }
        })
    }

    /// Returns what the part lacks, and how it differs from the original.
    pub fn restore(&self, part: &Part<'_>, bar: &ProgressBar) -> Outcome<Vec<String>> {
        let [tenant, namespace, _] = part.names();
        let settings = self.tenants.enter(tenant, namespace)?;
        let api = Api::of(&settings)?;
        let (stream, incarnation) = match part {
            Part::Cache(cache) => return self.cache(&settings, &api, cache, bar),
            Part::Stream(stream) => (Some(*stream), stream.incarnation),
            Part::Newer(history) => (None, history.incarnation),
        };
        let saved = stream.and_then(|stream| self.contents.streams.get(&stream_path(stream)));
        let found = self.histories(&api, part, incarnation)?;
        let (sound, damaged): (Vec<&Found<'_>>, Vec<_>) =
            found.iter().partition(|history| history.backup.problem.is_none());
        let histories =
            sound.iter().map(|history| Origin { backups: &history.backups, backup: &history.backup });
        let backups = &Backups::new(&api, part.names(), Some(self.repository.store))?;
        let mut warnings = Vec::from_iter(
            damaged
                .iter()
                .filter_map(|history| readable(history.backup.clone()).err())
                .map(|failure| failure.message),
        );
        if !warnings.is_empty() && !self.options.accept_gaps {
            return Err(Failure::new(
                Kind::Conflict,
                format!("{}; --accept-gaps does without it", warnings.join("; ")),
            ));
        }
        let newest = || {
            histories.clone().max_by_key(|history| {
                history.backup.shards.iter().map(|shard| u128::from(shard.end)).sum::<u128>()
            })
        };
        let (origin, history) = match (saved, newest(), stream) {
            (Some(SavedStream { backup, .. }), ..) => {
                (Origin { backups, backup }, newer_history(backup, histories.clone()))
            }
            (None, Some(Origin { backup, .. }), None) if self.is_of_later_tenant(&backup.stream) => {
                let name = &backup.name;
                return Ok(vec![format!(
                    "it is left out, because it belongs to a later tenant of that name; its history is `{name}`"
                )]);
            }
            (None, Some(history), _) => {
                warnings.push(
                    "it comes from its offloaded history alone, so it has no group positions".to_owned(),
                );
                (history, None)
            }
            (None, None, Some(stream)) => {
                return self.create_empty(&api, stream).map(|warning| [warnings, vec![warning]].concat());
            }
            (None, None, None) => {
                return Ok([
                    warnings,
                    vec!["it is newer than the backup, and has no readable history".to_owned()],
                ]
                .concat());
            }
        };
        warnings.extend(self.records(
            &settings,
            stream.unwrap_or(&origin.backup.stream),
            origin,
            history,
            bar,
        )?);
        saved.iter().try_for_each(|saved| self.repository.retry(|| trim(&settings, saved)))?;
        Ok(warnings)
    }

    fn records(
        &self,
        settings: &Settings,
        stream: &Stream,
        origin: Origin<'_>,
        history: Option<Origin<'_>>,
        bar: &ProgressBar,
    ) -> Outcome<Vec<String>> {
        // The records may come from an earlier backup than the settings.
        let Stream { shards, growth, .. } = origin.backup.stream.clone();
        let backup = &Backup { stream: Stream { shards, growth, ..stream.clone() }, ..origin.backup.clone() };
        let origin = Origin { backup, ..origin };
        let wanted = stream.tier.as_ref().filter(|tier| !tier.stopped).map(|tier| &tier.store);
        let missing = wanted.filter(|store| !self.stores.contains(store));
        let tier = wanted.filter(|_| missing.is_none()).unwrap_or(&origin.backups.store);
        let path =
            ["v1", "tenants", &stream.tenant_id, "namespaces", &stream.namespace, "streams", &stream.stream];
        let report = self.repository.retry(|| {
            let existing = find(origin.backups.api, &path)?;
            if existing
                .as_ref()
                .is_some_and(|current| current.tier.as_ref().is_none_or(|tier| tier.restore.is_none()))
            {
                return Err(Failure::new(
                    Kind::Conflict,
                    "this cluster has its own stream of that name; remove it first",
                ));
            }
            bar.reset();
            bar.set_length(total_bytes(origin.backup));
            RestoreArgs::like(stream, tier, self.options).restore(settings, existing, origin, history, bar)
        })?;
        let missing = missing.map(|store| {
            format!("this cluster has no store `{store}`, so it lacks any records offloaded after the backup")
        });
        Ok(missing.into_iter().chain(report.losses).chain(report.notes).collect())
    }

    fn histories<'b>(&self, api: &'b Api, part: &'b Part<'_>, incarnation: u64) -> Outcome<Vec<Found<'b>>> {
        let mut found = Vec::new();
        for history in self.histories.iter().filter(|candidate| candidate.incarnation == incarnation) {
            let backups = Backups::new(api, part.names(), Some(&history.store))?;
            let listed = self
                .repository
                .retry(|| backups.list())?
                .into_iter()
                .find(|backup| backup.name == history.name);
            found.extend(listed.map(|backup| Found { backups, backup }));
        }
        Ok(found)
    }

    fn create_empty(&self, api: &Api, stream: &Stream) -> Outcome<String> {
        let Stream {
            kind,
            shards,
            replication_factor,
            retention,
            consistency,
            delivery,
            durable,
            routing,
            ..
        } = *stream;
        let tier = stream.tier.as_ref().filter(|tier| !tier.stopped && self.stores.contains(&tier.store));
        let retention = match stream.active_tier().filter(|_| tier.is_none()) {
            Some(dropped) => retention.without_tier(dropped.retention),
            None => retention,
        };
        let body = StreamCreate {
            stream: stream.stream.clone(),
            kind,
            shards,
            replication_factor: Some(replication_factor),
            retention,
            consistency: Some(consistency),
            delivery,
            durable: Some(durable),
            region: stream.region.clone(),
            growth: Vec::new(),
            routing: routing.or(Some(felix_control::KeyRouting::Modulo)),
            tier: tier.map(|tier| felix_control::Tier::limited(&tier.store, tier.retention)),
            dedup_window_seconds: stream.dedup_window_seconds,
            cleanup: stream.cleanup,
            kafka_configs: stream.kafka_configs.clone(),
            compression: stream.compression,
        };
        let path = ["v1", "tenants", &stream.tenant_id, "namespaces", &stream.namespace, "streams"];
        self.repository.retry(|| api.post::<Value>(&path, &body))?;
        Ok(format!(
            "it is empty, because {}",
            if durable { "the backup lacks its records" } else { "it keeps its records in memory" }
        ))
    }

    fn cache(
        &self,
        settings: &Settings,
        api: &Api,
        cache: &Cache,
        bar: &ProgressBar,
    ) -> Outcome<Vec<String>> {
        let Cache { cache: name, display_name, shards, replication_factor, consistency, region, .. } =
            cache.clone();
        let body = CacheCreate {
            cache: name,
            display_name,
            shards,
            replication_factor: Some(replication_factor),
            consistency: Some(consistency),
            region,
            dedup_window_seconds: cache.dedup_window_seconds,
        };
        let path = ["v1", "tenants", &cache.tenant_id, "namespaces", &cache.namespace, "caches"];
        self.repository.retry(|| api.post::<Value>(&path, &body))?;
        let Some(saved) = self.contents.caches.get(&cache_path(cache)) else {
            return Ok(vec!["it is empty, because the backup lacks its values".to_owned()]);
        };
        wait_until_known(settings, &cache.cache);
        let restore = || {
            with_client(settings, async |client| {
                caches::restore(client, &cache.cache, saved, self.repository, bar).await
            })
        };
        let caches::Omissions { damage, kept } = self.repository.retry(restore)?;
        let merged = (kept > 0)
            .then(|| format!("{kept} key(s) already had other values in this cluster, and keep them"));
        let Some(first) = damage.first() else { return Ok(Vec::from_iter(merged)) };
        let loss =
            format!("it lacks the keys in {} of its {} pieces: {first}", damage.len(), saved.pieces.len());
        match self.options.accept_gaps {
            true => Ok(merged.into_iter().chain([loss]).collect()),
            false => Err(Failure::new(Kind::Conflict, format!("{loss}; --accept-gaps does without them"))),
        }
    }
}

/// An offloaded history.
struct Found<'a> {
    backups: Backups<'a>,
    backup: Backup,
}

/// Removes the records that the original had already lost to a trim or to retention. The values that it kept are in the
/// rest of its log, and those that it purged must not come back.
fn trim(settings: &Settings, saved: &SavedStream) -> Outcome {
    let shards = (0..).zip(saved.backup.shards.iter().zip(&saved.starts));
    let cuts = Vec::from_iter(shards.filter(|(_, (held, start))| held.start < **start));
    if cuts.is_empty() {
        return Ok(());
    }
    with_client(settings, async |client| {
        let log = client.log(saved.backup.stream.stream.as_str())?;
        for (shard, (held, start)) in cuts {
            log.remove(shard, Offset(held.end.min(*start)), felix_wire::client::TrimState::Remaining).await?;
        }
        Ok(())
    })
}
