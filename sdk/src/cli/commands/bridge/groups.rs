//! Carries the positions of native and Kafka groups to the destination. Scope: per pair.
//! Invariants: a translated position is never past the copied records, nor past a copy of a record that the group has not
//! finished. Dead letters and settings are only saved, until a promotion applies them.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::{Duration, Instant};

use felix_wire::client::ShardKind;
use felix_wire::control::{BackupGroup, KAFKA_GROUPS_CACHE, KAFKA_NAMESPACE, KafkaOffsets};
use felix_wire::id::Offset;
use serde_json::Value;

use super::checkpoint::{Checkpoint, origin};
use super::link::{End, Link};
use super::monitor::Live;
use super::side::{DESTINATION, SOURCE};
use super::state::{State, Store};
use super::{Outcome, each, step};
use crate::cli::commands::stream::positions::{self, Captured};
use crate::group::SeekTo;

/// The least pause between two rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// After this many guesses, a search bisects.
const GUESSES_MAX: u32 = 4;

/// What was last carried over, so that only changes are sent.
#[derive(Default)]
struct Carried {
    saved: Option<Captured>,
    /// `None` after a failure.
    captured: Option<Captured>,
    translated: Captured,
    offsets: Translations,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    shard: u32,
    offset: u64,
}

/// Destination offsets by source position.
type Translations = BTreeMap<Position, u64>;

/// Keeps the destination's groups in step. A failure is a warning, and does not stop the records.
pub async fn follow(link: &Link, store: &Store, live: &Live) -> Infallible {
    let mut carried = Carried::default();
    loop {
        let began = Instant::now();
        let warnings = carried.update(link, store, live).await;
        let warnings =
            warnings.unwrap_or_else(|failure| vec![format!("group positions are not copied: {failure}")]);
        let known = std::mem::replace(&mut live.lock().state.warnings, warnings.clone());
        warnings
            .iter()
            .filter(|own| !known.contains(own))
            .for_each(|own| live.log(&format!("warning: {own}")));
        tokio::time::sleep(began.elapsed().max(INTERVAL)).await;
    }
}

/// Reads the source's groups. `before` is the previous result.
pub async fn capture(source: &End, before: &Captured) -> Outcome<Captured> {
    let End { cluster, stream, .. } = source;
    let mut now = positions::capture_with(&cluster.client, stream, "the copy")
        .await
        .map_err(|failure| failure.while_doing(SOURCE))?;
    let open = |own: &BackupGroup| cluster.client.group((&stream.namespace, &stream.stream), &own.group);
    let mut earlier =
        BTreeMap::from_iter(before.groups.iter().map(|own| ((own.group.clone(), own.shard), own)));
    for own in &mut now.groups {
        let position = earlier.remove(&(own.group.clone(), own.shard)).map_or(0, |earlier| earlier.position);
        if position < own.position {
            let status = step(SOURCE, open(own)?.status(own.shard)).await?;
            // A trim has moved it past records that the destination may still have.
            if status.lost_records > 0 && own.position <= status.start.0 {
                own.position = position;
            }
        }
    }
    // A deleted group starts again at the oldest record. One that is only hidden from this token causes an error.
    for own in earlier.into_values() {
        let position = step(SOURCE, open(own)?.describe(own.shard)).await?.committed.map_or(0, Offset::get);
        now.groups.push(BackupGroup { position, dead_letters: Vec::new(), settings: None, ..own.clone() });
    }
    for mut own in before.kafka_groups.iter().cloned() {
        if !now.kafka_groups.iter().any(|other| other.namespace == own.namespace && other.group == own.group)
        {
            own.offsets.offsets.retain(|_, _| !now.warnings.is_empty());
            now.kafka_groups.push(own);
        }
    }
    Ok(now)
}

/// Sets every group for good, and returns their number.
pub async fn hand_over(destination: &End, state: &State, captured: Captured) -> Outcome<usize> {
    let translated = translate(destination, state, captured, &mut Translations::new()).await?;
    apply(destination, state, &translated, &Captured::default()).await?;
    Ok(BTreeSet::from_iter(translated.groups.iter().map(|own| &own.group)).len()
        + translated.kafka_groups.len())
}

impl Carried {
    /// Returns warnings.
    async fn update(&mut self, link: &Link, store: &Store, live: &Live) -> Outcome<Vec<String>> {
        let mut before = match self.captured.take() {
            Some(applied) => applied,
            None => store.load_groups(&link.source.id).await?,
        };
        let mut captured = capture(&link.source, &before).await?;
        if self.saved.as_ref() != Some(&captured) {
            // Groups are read by the stream's name, which may have been reused.
            let now = link.source.cluster.find(&link.pair.source).await?;
            if now.is_none_or(|now| now.incarnation != link.source.stream.incarnation) {
                return Ok(Vec::new());
            }
            store.save_groups(&link.source.id, &captured).await?;
            self.saved = Some(captured.clone());
        }
        before.clone_from(&captured);
        captured
            .groups
            .iter_mut()
            .for_each(|group| (group.dead_letters, group.settings) = (Vec::new(), None));
        let state = live.state();
        let translated = translate(&link.destination, &state, captured, &mut self.offsets).await?;
        if translated != self.translated
            && store.load().await?.is_some_and(|stored| stored.agent == state.agent)
        {
            apply(&link.destination, &state, &translated, &std::mem::take(&mut self.translated)).await?;
            self.translated = translated;
        }
        // Deleted groups are forgotten once the destination has reset them.
        before.groups.retain(|own| own.position > 0);
        before.kafka_groups.retain(|own| !own.offsets.offsets.is_empty());
        Ok(self.captured.insert(before).warnings.clone())
    }
}

/// Replaces the source's offsets with the destination's. `known` keeps the results for the next call.
async fn translate(
    destination: &End,
    state: &State,
    mut captured: Captured,
    known: &mut Translations,
) -> Outcome<Captured> {
    let shards = destination.stream.open_shards();
    captured.groups.retain(|group| group.shard < shards);
    for BackupGroup { shard, dead_letters, .. } in &mut captured.groups {
        dead_letters.retain(|offset| *offset < state.checkpoint(*shard).source);
    }
    for group in &mut captured.kafka_groups {
        group.offsets.offsets.retain(|shard, offset| *shard < shards && *offset >= 0);
        group.offsets.incarnation = destination.stream.incarnation;
    }
    let mut wanted = BTreeSet::new();
    map_offsets(&mut captured, |position| {
        wanted.extend((position.offset < state.checkpoint(position.shard).source).then_some(position));
        position.offset
    });
    let found = each(&wanted, async |position @ &Position { shard, offset }| {
        if let Some(known) = known.get(position) {
            return Ok(*known);
        }
        let origin_at = async |at| {
            let found = destination.first(shard, at).await?;
            Ok(found.map(|found| Probe {
                offset: found.stored.offset.0,
                origin: origin(&found.record, &state.source_id),
            }))
        };
        search(offset, destination.stats(shard, 0).await?.start.0, state.checkpoint(shard), origin_at).await
    })
    .await?;
    *known = wanted.into_iter().zip(found).collect();
    map_offsets(&mut captured, |own| {
        known.get(&own).copied().unwrap_or(state.checkpoint(own.shard).destination)
    });
    Ok(captured)
}

fn map_offsets(captured: &mut Captured, mut map: impl FnMut(Position) -> u64) {
    for BackupGroup { shard, position, dead_letters, .. } in &mut captured.groups {
        for offset in dead_letters.iter_mut().chain([position]) {
            *offset = map(Position { shard: *shard, offset: *offset });
        }
    }
    for (shard, offset) in captured.kafka_groups.iter_mut().flat_map(|group| &mut group.offsets.offsets) {
        *offset = map(Position { shard: *shard, offset: offset.cast_unsigned() }).cast_signed();
    }
}

/// A destination record. It has no origin if it is not a copy from the current source.
#[derive(Clone, Copy)]
struct Probe {
    offset: u64,
    origin: Option<u64>,
}

/// Finds the first copy at or after the source offset `wanted`, or an earlier offset if foreign records are in the way.
/// Offsets differ only by the few that changes of leader use, so a guess is usually right.
async fn search(
    wanted: u64,
    start: u64,
    end: Checkpoint,
    first: impl AsyncFn(u64) -> Outcome<Option<Probe>>,
) -> Outcome<u64> {
    let (mut low, mut high, mut near) = (start, end.destination, end);
    let mut guesses = 0;
    while low < high {
        guesses += 1;
        let guess = near.destination.saturating_add(wanted).saturating_sub(near.source).clamp(low, high - 1);
        let at = if guesses <= GUESSES_MAX { guess } else { low.midpoint(high) };
        let Some(Probe { offset, origin: Some(origin) }) =
            first(at).await?.filter(|probe| probe.offset < high)
        else {
            high = at;
            continue;
        };
        match origin.cmp(&wanted) {
            std::cmp::Ordering::Equal => return Ok(offset),
            std::cmp::Ordering::Less => low = offset + 1,
            std::cmp::Ordering::Greater => high = at,
        }
        near = Checkpoint { source: origin, destination: offset };
    }
    Ok(low)
}

/// Writes the groups that differ from `before`.
async fn apply(destination: &End, state: &State, now: &Captured, before: &Captured) -> Outcome {
    let End { cluster, stream, .. } = destination;
    let changed = now.groups.iter().enumerate().filter(|(index, own)| before.groups.get(*index) != Some(own));
    each(changed, async |(_, saved): (usize, &BackupGroup)| {
        let (group, shard) =
            (cluster.client.group((&stream.namespace, &stream.stream), &saved.group)?, saved.shard);
        let start = destination.stats(shard, 0).await?.start.0;
        let first = saved.dead_letters.first().map_or(saved.position, |first| saved.position.min(*first));
        step(DESTINATION, group.seek(shard, SeekTo::Offset(Offset(first.max(start))))).await?;
        if !saved.dead_letters.is_empty() {
            positions::restore_group(&group, saved, start..state.checkpoint(shard).destination.max(start))
                .await?;
        }
        step(DESTINATION, group.inherit(shard, saved.settings.unwrap_or_default())).await
    })
    .await?;
    if now.kafka_groups == before.kafka_groups {
        return Ok(());
    }
    let name = (KAFKA_NAMESPACE, KAFKA_GROUPS_CACHE);
    if !step(DESTINATION, cluster.client.knows(name.into(), ShardKind::Cache)).await? {
        cluster.call(&["kafka", "groups"], |api, path| api.post_empty::<Value>(path)).await?;
    }
    let cache = cluster.client.cache(name)?;
    for saved in now.kafka_groups.iter().filter(|own| !before.kafka_groups.contains(own)) {
        // A group that logged in to the stream's namespace follows the stream.
        let login =
            if saved.namespace == state.source.namespace() { &stream.namespace } else { &saved.namespace };
        let key = KafkaOffsets::key(login, &saved.group);
        let replace = positions::change_kafka(&cache, &key, stream, |own| {
            own.clone_from(&saved.offsets);
            own.offsets.len().max(1)
        });
        step(DESTINATION, replace).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    #[tokio::test]
    async fn a_translated_position_skips_no_copy_and_repeats_only_around_foreign_records() {
        for seed in 0..300 {
            let (mut random, mut end, mut log) =
                (StdRng::seed_from_u64(seed), Checkpoint::default(), Vec::new());
            let has_foreign = seed % 3 == 0;
            for _ in 0..40 {
                for offset in [&mut end.source, &mut end.destination] {
                    *offset += if random.random_bool(0.2) { random.random_range(2..9) } else { 1 };
                }
                let origin = (!has_foreign || random.random_bool(0.8)).then_some(end.source - 1);
                log.push(Probe { offset: end.destination - 1, origin });
            }
            let first = async |at| Ok(log.iter().copied().find(|own| own.offset >= at));
            for wanted in 0..end.source {
                let found = search(wanted, 0, end, first).await.unwrap();
                assert!(found <= end.destination);
                for copy in log.iter().filter(|own| own.origin >= Some(wanted) || !has_foreign) {
                    assert_eq!(
                        copy.offset >= found,
                        copy.origin >= Some(wanted),
                        "seed {seed}, offset {wanted}"
                    );
                }
            }
        }
    }
}
