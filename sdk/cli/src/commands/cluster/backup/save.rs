//! Makes one backup of a cluster.
//! Invariants: a stream or cache that cannot be read keeps its copy from the previous backup, and stops no other; the
//! snapshot is written last.

use std::collections::BTreeMap;

use felix_control::{Backup, Cache, KAFKA_NAMESPACE, Stream};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::positions::{self, with_client};
use indicatif::ProgressBar;

use super::format::{Contents, FORMAT, SavedCache, SavedStream, Snapshot, cache_path, stream_path};
use super::repository::{Repository, is_damage};
use super::retention::delete_stream_backup;
use super::workers::{Tenants, in_parallel};
use super::{BackupArgs, caches};
use crate::commands::Context;
use crate::commands::stream::backup::{Backups, CLUSTER_PREFIX, COPY_BAR, Writer, find, total_bytes};

/// Problems that a snapshot lists itself.
const PROBLEMS_LISTED: usize = 20;
/// Stream backups that one run tries for a stream.
const GENERATIONS_TRIED: u32 = 3;

struct Saver<'a> {
    repository: &'a Repository<'a>,
    tenants: Tenants<'a>,
    previous: Previous,
}

/// The newest backup that can be read.
#[derive(Default)]
struct Previous {
    streams: BTreeMap<String, SavedStream>,
    caches: BTreeMap<String, SavedCache>,
    /// Of the newest backup, even if that is damaged.
    created_at_millis: u64,
    /// A newer one is damaged, so it is unknown which stream backups that one needs.
    is_uncertain: bool,
}

impl Previous {
    fn read(repository: &Repository<'_>) -> Outcome<Previous> {
        let names = repository.list_snapshots()?;
        let created_at_millis = names.last().and_then(|name| name.parse().ok()).unwrap_or(0);
        let mut previous = Previous { created_at_millis, ..Previous::default() };
        for name in names.iter().rev() {
            match repository.snapshot(name).and_then(|snapshot| repository.contents(&snapshot)) {
                Ok(Contents { streams, caches, .. }) => return Ok(Previous { streams, caches, ..previous }),
                Err(failure) if is_damage(&failure) => previous.is_uncertain = true,
                Err(failure) => return Err(failure),
            }
        }
        Ok(previous)
    }

    fn stream(&self, stream: &Stream) -> Option<&SavedStream> {
        self.streams
            .get(&stream_path(stream))
            .filter(|saved| saved.backup.stream.incarnation == stream.incarnation)
    }

    fn cache(&self, cache: &Cache) -> Option<&SavedCache> {
        self.caches.get(&cache_path(cache)).filter(|saved| saved.incarnation == cache.incarnation)
    }
}

pub fn save(context: &Context, repository: &Repository<'_>, args: &BackupArgs) -> Outcome<Snapshot> {
    let (mut definitions, previous) = (repository.definitions()?, Previous::read(repository)?);
    if !args.full && !previous.is_uncertain {
        repository.reuse_chunks()?;
    }
    // Kafka's offsets are saved with their streams.
    definitions.caches.retain(|cache| cache.namespace != KAFKA_NAMESPACE);
    definitions
        .tenants
        .iter_mut()
        .for_each(|tenant| tenant.namespaces.retain(|listed| listed.namespace != KAFKA_NAMESPACE));
    let saver = Saver { repository, tenants: Tenants::new(&context.settings, repository), previous };
    let durable = Vec::from_iter(definitions.streams.iter().filter(|stream| stream.durable));
    let mut problems = Vec::new();
    let mut streams = BTreeMap::new();
    for (stream, outcome) in
        durable.iter().zip(in_parallel(&durable, COPY_BAR, |stream, bar| saver.stream(stream, bar)))
    {
        let path = stream_path(stream);
        let outcome = outcome.map(|copied| {
            copied.map(|Copied { saved, warnings }| {
                problems.extend(warnings.iter().map(|warning| format!("stream {path}: {warning}")));
                saved
            })
        });
        let saved =
            or_previous(&format!("stream {path}"), outcome, saver.previous.stream(stream), &mut problems);
        streams.extend(saved.map(|saved| (path, saved)));
    }
    let copy = |cache: &Cache, bar: &ProgressBar| match cache
        .region
        .as_ref()
        .filter(|region| definitions.barred_regions.contains(*region))
    {
        Some(region) => {
            Err(Failure::other(format!("data of the region `{region}` may not be kept in this store")))
        }
        None => saver.cache(cache, bar),
    };
    let mut caches = BTreeMap::new();
    for (cache, outcome) in definitions.caches.iter().zip(in_parallel(&definitions.caches, COPY_BAR, copy)) {
        let path = cache_path(cache);
        let saved =
            or_previous(&format!("cache {path}"), outcome, saver.previous.cache(cache), &mut problems);
        caches.extend(saved.map(|saved| (path, saved)));
    }
    if !args.skip_memory {
        problems.extend(definitions.streams.iter().filter(|stream| !stream.durable).map(in_memory));
    }
    // The order of the names decides what is deleted, even if the clock was set back.
    let created_at_millis = definitions.at_millis.max(saver.previous.created_at_millis + 1);
    finish(repository, &Contents { definitions, streams, caches, problems }, created_at_millis)
}

fn in_memory(stream: &Stream) -> String {
    let path = stream_path(stream);
    format!("stream {path} is in memory, so its records are not backed up (--skip-memory accepts that)")
}

fn finish(repository: &Repository<'_>, contents: &Contents, created_at_millis: u64) -> Outcome<Snapshot> {
    let Contents { streams, caches, problems, .. } = contents;
    let sizes = streams
        .values()
        .map(|stream| total_bytes(&stream.backup))
        .chain(caches.values().map(|cache| cache.bytes));
    let more = problems.len().checked_sub(PROBLEMS_LISTED + 1).map(|more| format!("and {} more", more + 1));
    let snapshot = Snapshot {
        format: FORMAT,
        cluster: repository.cluster.clone(),
        created_at_millis,
        streams: streams.len(),
        caches: caches.len(),
        bytes: sizes.sum(),
        problems: problems.iter().take(PROBLEMS_LISTED).cloned().chain(more).collect(),
        contents: repository.save(serde_json::json!(contents).to_string().as_bytes())?,
    };
    repository.save_snapshot(&snapshot).map(|()| snapshot)
}

/// `Ok(None)` stands for something that was deleted during the backup.
fn or_previous<T: Clone>(
    what: &str,
    outcome: Outcome<Option<T>>,
    previous: Option<&T>,
    problems: &mut Vec<String>,
) -> Option<T> {
    outcome.unwrap_or_else(|failure| {
        let state = if previous.is_some() { "has only an earlier backup's data" } else { "is not backed up" };
        problems.push(format!("{what} {state}: {failure}"));
        previous.cloned()
    })
}

struct Copied {
    saved: SavedStream,
    warnings: Vec<String>,
}

impl Saver<'_> {
    fn stream(&self, stream: &Stream, bar: &ProgressBar) -> Outcome<Option<Copied>> {
        let Stream { tenant_id, namespace, stream: name, .. } = stream;
        bar.set_prefix(format!("{} ", stream_path(stream)));
        let settings = self.tenants.enter(tenant_id, namespace)?;
        let api = Api::of(&settings)?;
        let copy = || {
            let backups = Backups::new(&api, [tenant_id, namespace, name], Some(self.repository.store))?;
            let captured = self.repository.retry(|| positions::capture(&settings, stream))?;
            let starts = self.repository.retry(|| positions::starts(&settings, stream))?;
            let warnings = captured.warnings.clone();
            Ok(Copied { saved: self.copy(&backups, stream, &captured, starts, bar)?, warnings })
        };
        if stream.is_restoring() {
            return Err(Failure::other("it is still being restored"));
        }
        copy().map(Some).or_else(|failure| {
            let now = find(&api, &["v1", "tenants", tenant_id, "namespaces", namespace, "streams", name]);
            if now.is_ok_and(|now| now.is_none_or(|now| now.incarnation != stream.incarnation)) {
                Ok(None)
            } else {
                Err(failure)
            }
        })
    }

    /// Extends the previous stream backup, or starts another if the stream has moved on too far.
    fn copy(
        &self,
        backups: &Backups<'_>,
        stream: &Stream,
        captured: &positions::Captured,
        starts: Vec<u64>,
        bar: &ProgressBar,
    ) -> Outcome<SavedStream> {
        let previous = self.previous.stream(stream);
        let mut generation = previous.map_or(0, |earlier| {
            earlier.generation + u32::from(is_mostly_obsolete(&earlier.backup, &starts))
        });
        let mut attempts = 1..=GENERATIONS_TRIED;
        loop {
            let name =
                format!("{CLUSTER_PREFIX}{:.8}-{}-{generation}", self.repository.cluster, stream.incarnation);
            match (Writer { backups, name: &name, patience: self.repository.patience }).write(
                stream,
                captured.clone(),
                bar,
            ) {
                Err(failure)
                    if failure.kind == Kind::Conflict && attempts.next() < Some(GENERATIONS_TRIED) =>
                {
                    match self.previous.is_uncertain
                        || previous.is_some_and(|earlier| earlier.generation == generation)
                    {
                        true => generation += 1,
                        // An interrupted run of this command began it, and no snapshot refers to it.
                        false => delete_stream_backup(self.repository, backups, &name)?,
                    }
                }
                written => return written.map(|backup| SavedStream { backup, generation, starts }),
            }
        }
    }

    fn cache(&self, cache: &Cache, bar: &ProgressBar) -> Outcome<Option<SavedCache>> {
        let Cache { tenant_id, namespace, cache: name, .. } = cache;
        bar.set_prefix(format!("{} ", cache_path(cache)));
        let settings = self.tenants.enter(tenant_id, namespace)?;
        let api = Api::of(&settings)?;
        self.repository.retry(|| {
            match api.get::<Cache>(&["v1", "tenants", tenant_id, "namespaces", namespace, "caches", name]) {
                Ok(now) if now.incarnation == cache.incarnation => with_client(&settings, async |client| {
                    caches::save(client, cache, self.repository, bar).await
                })
                .map(Some),
                Err(failure) if failure.kind != Kind::NotFound => Err(failure),
                _ => Ok(None),
            }
        })
    }
}

/// Whether the stream has since dropped most of a backup's bytes. Retention does not apply to a stream backup.
fn is_mostly_obsolete(backup: &Backup, starts: &[u64]) -> bool {
    let obsolete = backup.shards.iter().zip(starts).map(|(shard, start)| {
        let offsets = (*start).clamp(shard.start, shard.end) - shard.start;
        (u128::from(shard.bytes) * u128::from(offsets))
            .checked_div((shard.end - shard.start).into())
            .unwrap_or(0)
    });
    obsolete.sum::<u128>() * 2 > total_bytes(backup).into()
}
