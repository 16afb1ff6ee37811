//! Gives a copy the settings that `settings` decides, and enforces its size limit until its promotion. Scope: per pair.
//! Invariants: settings are saved before the copy is changed, so the bridge never takes its own change for an operator's; a
//! trim removes only records that the source has removed; no size limit is applied to a copy of unknown size.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use felix_control::{DEFAULT_STORE, StoreView, Stream, StreamCreate, StreamPatch};
use felix_process::input::show_size;
use felix_sdk_client::ShardStats;
use felix_sdk_tools::shard_size::{total_bytes, wait_for_history};
use felix_wire::id::Offset;
use serde_json::Value;
use ureq::http::Method;

use super::checkpoint::ORIGIN_HEADER;
use super::file::Pair;
use super::link::{End, Link};
use super::locate::locate;
use super::monitor::Live;
use super::settings::{Limits, NEW_COPY_BYTES, Saved, Settings, UNLIMITED};
use super::side::{Cluster, DESTINATION, cannot};
use super::state::{State, Store};
use super::{Bridge, Failure, Kind, Outcome, STEP_TIMEOUT, each, losses, step, stopped};

/// The least pause between two rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// Longer than the default interval at which brokers poll the catalog.
const CATALOG_DELAY: Duration = Duration::from_secs(3);
/// How long a promotion waits for the destination's leaders to read their store.
const HISTORY_WAIT: Duration = Duration::from_secs(3);
/// At least what an origin header adds to a record besides its name and the source's id: the offset, lengths and flags.
const ORIGIN_FRAMING_BYTES: usize = 32;

/// What a copy needs to match its source.
pub struct Plan {
    saved: Saved,
    is_stored: bool,
    patch: StreamPatch,
}

/// Creates a pair's destination in a cluster whose servers are in `regions`.
pub async fn create(bridge: &Bridge, pair: &Pair, source: &End, regions: &[String]) -> Outcome<Stream> {
    let (cluster, name) = (bridge.destination.open().await?, &pair.destination);
    let body = super::side::stream_like(name, &source.stream);
    if !bridge.copies_settings {
        return cluster.create(name, body).await;
    }
    let settings = Settings::of_source(&source.settings().await?, original(source, pair).await?.as_ref());
    let limits = settings.limits.for_new_copy();
    let stores = stores(&cluster).await?;
    let default = stores.iter().map(|store| store.name.clone()).find(|name| name == DEFAULT_STORE);
    let tier = same_store(&stores, &settings, regions).or(default).map(|store| limits.in_store(store));
    let compacts = settings.cleanup.policy.compacts();
    let retention = if tier.is_some() && !compacts { settings.retention } else { limits.explicit() };
    let created = cluster.create(name, StreamCreate { retention, tier, ..body }).await?;
    if compacts && created.tier.is_some() {
        // With a history in the default store, it could never be compacted.
        let route = ["namespaces", name.namespace(), "streams", name.stream(), "history", "abandon"];
        cluster.call(&route, |api, path| api.write::<Value>(&Method::POST, path, "stop=true")).await?;
    }
    Ok(created)
}

impl Plan {
    /// Changes nothing.
    pub async fn read(link: &Link, store: &Store) -> Outcome<Plan> {
        let Link { pair, source, destination } = link;
        let (source_view, copy_view) = tokio::try_join!(source.settings(), destination.settings())?;
        if copy_view.default_retention.is_none() {
            return Err(stopped("the destination does not report its settings; upgrade it"));
        }
        let before = store.load_settings(&destination.id).await?;
        let original = match &before {
            Some(before) => before.original.clone(),
            None => original(source, pair).await?,
        };
        let wanted = Settings::of_source(&source_view, original.as_ref());
        let mut saved =
            Saved::next(before.as_ref(), destination.id.clone(), wanted, Settings::of(&copy_view));
        saved.original = original;
        let tier_store = match copy_view.stream.tier.is_none() && saved.source.store.is_some() {
            true => same_store(&stores(&destination.cluster).await?, &saved.source, &destination.regions),
            false => saved.copy.store.clone(),
        };
        Ok(Plan { patch: saved.standby_patch(tier_store), is_stored: before.as_ref() == Some(&saved), saved })
    }

    pub fn changes_copy(&self) -> bool {
        self.patch != StreamPatch::default()
    }

    /// Does nothing once the pair is promoted.
    async fn write(&self, destination: &End, store: &Store) -> Outcome {
        if self.is_stored && !self.changes_copy()
            || store.load().await?.is_none_or(|state| state.promotion.is_some())
        {
            return Ok(());
        }
        if !self.is_stored {
            // A destination that is not fully upgraded refuses it, and is asked again when either stream next changes.
            match patch(destination, self.saved.compression_patch()).await {
                Err(failure) if failure.kind != Kind::Conflict => return Err(failure),
                _ => {}
            }
            store.save_settings(&self.saved).await?;
        }
        patch(destination, self.patch.clone()).await
    }
}

/// Carries the source's current settings over, and returns what the copy must keep.
pub async fn update(link: &Link, store: &Store) -> Outcome<Limits> {
    let plan = Plan::read(link, store).await?;
    plan.write(&link.destination, store).await.map(|()| plan.saved.limits())
}

/// Like [`update`], before any records are sent. If it lifts a size limit, it gives the brokers time to learn of that.
pub async fn prepare(link: &Link, store: &Store) -> Outcome {
    let plan = Plan::read(link, store).await?;
    plan.write(&link.destination, store).await?;
    if plan.saved.copy.limits.bytes < NEW_COPY_BYTES {
        tokio::time::sleep(CATALOG_DELAY).await;
    }
    Ok(())
}

/// Like [`update`], but a refusal is a failure only if the copy is about to remove records that the source keeps.
pub async fn require_limits(link: &Link, store: &Store) -> Outcome {
    let refusal = match update(link, store).await {
        Err(failure) if failure.kind == Kind::Conflict => failure,
        updated => return updated.map(drop),
    };
    let (source, copy) = tokio::try_join!(link.source.limits(), link.destination.limits())?;
    let may_exceed = |stats: &ShardStats| total_bytes(stats).unwrap_or(NEW_COPY_BYTES) > copy.bytes;
    let is_overfull = all_stats(&link.destination).await?.iter().any(may_exceed);
    if is_overfull || copy.age_seconds < source.age_seconds { Err(refusal) } else { Ok(()) }
}

/// Keeps the settings in step, and counts lost records. A failure is a warning, and does not stop the records.
pub async fn follow(bridge: &Bridge, link: &Link, store: &Store, live: &Live) -> Infallible {
    loop {
        let (began, state) = (Instant::now(), live.state());
        let mut warning = None;
        if bridge.copies_settings {
            let round = async { trim(link, &state, update(link, store).await?.bytes).await };
            warning = round.await.err().map(|failure| format!("settings are not copied: {failure}"));
        }
        if let Some(warning) = warning.as_ref().filter(|_| warning != state.settings_warning) {
            live.warn(warning);
        }
        live.lock().state.settings_warning = warning;
        if let Ok(records) = losses::count_removed(link, &state).await {
            live.lock().state.lost_records = records;
            if records > 0 && state.lost_records == 0 {
                live.warn(&losses::describe(records));
            }
        }
        tokio::time::sleep((4 * began.elapsed()).clamp(INTERVAL, STEP_TIMEOUT)).await;
    }
}

/// Applies the saved settings to a promoted copy, once. Returns how it still differs from its source.
pub async fn hand_over(destination: &End, store: &Store, state: &State) -> Outcome<Vec<String>> {
    let Some(before) = store.load_settings(&destination.id).await?.filter(|saved| !saved.applied) else {
        return Ok(Vec::new());
    };
    let view = destination.settings().await?;
    let mut saved =
        Saved::next(Some(&before), destination.id.clone(), before.source.clone(), Settings::of(&view));
    let mut limits = saved.limits();
    let header_bytes = (ORIGIN_HEADER.len() + state.source_id.len() + ORIGIN_FRAMING_BYTES) as u64;
    let shards = if limits.bytes == UNLIMITED { Vec::new() } else { sizes(destination).await? };
    // A shard that is nearly full keeps all its records, and at least the room that the source had left.
    let needed = shards
        .iter()
        .filter(|size| size.bytes > limits.bytes / 2)
        .map(|size| (limits.bytes + size.records * header_bytes).max(size.bytes).next_multiple_of(1_000_000));
    let needed = needed.max();
    // The source can exceed its limit by a segment too, so the headers need only explain half of the excess.
    let unexplained =
        shards.iter().filter(|size| size.bytes > limits.bytes + 2 * size.records * header_bytes);
    let cause = match unexplained.map(|size| size.bytes).max() {
        Some(bytes) => format!(
            "a shard of the copy holds {}, as its records are less compressed than the source's or were removed later",
            show_size(bytes.next_multiple_of(1_000))
        ),
        None => "origin headers make the copied records larger".to_owned(),
    };
    limits.bytes = needed.unwrap_or(limits.bytes);
    patch(destination, saved.final_patch(limits, view.default_retention)).await?;
    saved.applied = true;
    store.save_settings(&saved).await?;
    Ok(differences(&saved, limits, &cause, &destination.stream))
}

/// `cause` says why the size limit is raised, if it is.
fn differences(saved: &Saved, applied: Limits, cause: &str, stream: &Stream) -> Vec<String> {
    let (Saved { source, copy, .. }, mut notes) = (saved, Vec::new());
    if applied != saved.limits() {
        notes.push(format!(
            "the size limit is raised to {}, because {cause}; when you no longer need the copied records, \
             run `felix stream set {} --namespace {} --retention-bytes {}`",
            show_size(applied.bytes),
            stream.stream,
            stream.namespace,
            show_size(saved.limits().bytes),
        ));
    }
    if saved.limits() != source.limits {
        notes.push(
            "the destination keeps its own retention, which is more generous than the source's".to_owned(),
        );
    }
    if let Some(store) = source.store.as_ref().filter(|_| copy.store.is_none()) {
        notes.push(format!(
            "the source is tiered to `{store}`, but the destination keeps its whole history on disk"
        ));
    }
    if source.cleanup.policy.compacts() && copy.store.is_some() {
        notes.push("the source is compacted, but the destination is not, because it has a tier".to_owned());
    }
    notes
}

/// Shortens each shard to about `limit` bytes, as far as the source has removed those records.
async fn trim(link: &Link, state: &State, limit: u64) -> Outcome {
    let Link { source, destination, .. } = link;
    let shards = if limit == UNLIMITED { 0 } else { link.shared_shards() };
    let trimmed = each(0..shards, async |shard| {
        let held = destination.stats(shard, 0).await?;
        let Some(bytes) = total_bytes(&held).filter(|bytes| *bytes > limit) else { return Ok(()) };
        let offsets = u128::from(held.tail.0.saturating_sub(held.start.0));
        // Rounding up keeps the last record, which says where to continue.
        let fitting = (offsets * u128::from(limit)).div_ceil(bytes.into()) as u64;
        let source_start = source.stats(shard, 0).await?.start.0;
        let before = locate(destination, state, shard, source_start).await?.offset.min(held.tail.0 - fitting);
        if before > held.start.0 {
            step(DESTINATION, destination.log.trim(shard, Offset(before))).await?;
        }
        Ok(())
    });
    trimmed.await.map(drop).map_err(|failure| failure.while_doing("cannot trim the copy to its size limit"))
}

async fn all_stats(end: &End) -> Outcome<Vec<ShardStats>> {
    let deadline = tokio::time::Instant::now() + HISTORY_WAIT;
    let of_shard =
        async |shard| Ok(wait_for_history(&end.log, shard, end.stats(shard, 0).await?, deadline).await);
    each(0..end.stream.open_shards(), of_shard).await
}

/// A shard's whole log, including its tier.
pub struct Size {
    bytes: u64,
    records: u64,
}

/// The size of each shard.
///
/// # Errors
/// `Conflict` if a size is unknown. A promotion only warns of that, because a failover must not depend on the store.
pub async fn sizes(copy: &End) -> Outcome<Vec<Size>> {
    let size = |stats: &ShardStats| Some(Size { bytes: total_bytes(stats)?, records: stats.records });
    all_stats(copy).await?.iter().map(size).collect::<Option<_>>().ok_or_else(|| {
        let message = "the size of the copy is unknown, because a leader cannot read its store; see `felix cluster health`";
        Failure::new(Kind::Conflict, message)
    })
}

async fn patch(End { cluster, stream, .. }: &End, patch: StreamPatch) -> Outcome {
    if patch == StreamPatch::default() {
        return Ok(());
    }
    let route = ["namespaces", &stream.namespace, "streams", &stream.stream];
    let patched = cluster.call(&route, move |api, path| api.patch::<Value>(path, &patch)).await;
    patched.map(drop).map_err(|failure| cannot(&format!("change `{}`", stream.stream), failure))
}

/// The settings of the stream that `source` was copied from, if the token may read them.
async fn original(source: &End, pair: &Pair) -> Outcome<Option<Settings>> {
    let store = Store::at(source.cluster.clone(), pair.source.clone())?;
    let saved =
        async { if store.exists().await? { store.load_settings(&source.id).await } else { Ok(None) } };
    Ok(unless_refused(saved.await)?.map(|saved| saved.source))
}

async fn stores(cluster: &Cluster) -> Outcome<Vec<StoreView>> {
    unless_refused(cluster.call(&[], |api, _| api.list(&["v1", "stores"], "")).await)
}

/// The store with the name of the source's, unless that would take the records to yet another region.
fn same_store(stores: &[StoreView], source: &Settings, regions: &[String]) -> Option<String> {
    source
        .store
        .clone()
        .filter(|name| stores.iter().any(|store| store.name == *name && regions.contains(&store.region)))
}

fn unless_refused<T: Default>(outcome: Outcome<T>) -> Outcome<T> {
    outcome.or_else(|failure| if failure.kind == Kind::Refused { Ok(T::default()) } else { Err(failure) })
}
