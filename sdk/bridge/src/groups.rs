//! Carries the positions of native and Kafka groups to the destination. Scope: per pair.
//! Invariants: a translated position is never past the copied records, nor past a copy of a record that the group has not
//! finished. Everything but the position is only saved, until a promotion applies it.
//! Not here: which groups the destination itself uses (`placed`).

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::Range;
use std::time::{Duration, Instant};

use felix_control::{BackupGroup, KAFKA_GROUPS_CACHE, KAFKA_NAMESPACE};
use felix_sdk_client::SeekTo;
use felix_sdk_tools::positions::jobs::{self, Room};
use felix_sdk_tools::positions::{self, Captured};
use felix_wire::client::ShardKind;
use felix_wire::id::Offset;
use serde_json::Value;

use super::link::{End, Link};
use super::locate::{Located, Precision, locate};
use super::monitor::Live;
use super::placed::Target;
use super::side::{DESTINATION, SOURCE};
use super::state::{State, Store};
use super::{Outcome, each, step};

/// The least pause between two rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// Every round may rewrite the saved groups, so they are kept small.
const ROUND_ROOM: Room = Room { entries: 2_000, ..Room::FULL };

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
type Translations = BTreeMap<Position, Located>;

/// Keeps the destination's groups in step. A failure is a warning, and does not stop the records.
pub async fn follow(link: &Link, store: &Store, live: &Live) -> Infallible {
    let mut carried = Carried::default();
    loop {
        let began = Instant::now();
        let warnings = carried.update(link, store, live).await;
        let warnings =
            warnings.unwrap_or_else(|failure| vec![format!("group positions are not copied: {failure}")]);
        let known = std::mem::replace(&mut live.lock().state.warnings, warnings.clone());
        warnings.iter().filter(|warning| !known.contains(warning)).for_each(|warning| live.warn(warning));
        tokio::time::sleep(began.elapsed().max(INTERVAL)).await;
    }
}

/// Reads the source's groups. `before` is the previous result.
pub async fn capture(source: &End, before: &Captured, room: Room) -> Outcome<Captured> {
    let End { cluster, stream, .. } = source;
    let mut now = positions::capture_with(&cluster.client, stream, "the copy", room)
        .await
        .map_err(|failure| failure.while_doing(SOURCE))?;
    let open = |group: &BackupGroup| cluster.client.group((&stream.namespace, &stream.stream), &group.group);
    let mut earlier =
        BTreeMap::from_iter(before.groups.iter().map(|group| ((group.group.clone(), group.shard), group)));
    for group in &mut now.groups {
        let position =
            earlier.remove(&(group.group.clone(), group.shard)).map_or(0, |earlier| earlier.position);
        if position < group.position {
            let status = step(SOURCE, open(group)?.status(group.shard)).await?;
            // A trim has moved it past records that the destination may still have.
            if status.lost_records > 0 && group.position <= status.start.0 {
                group.position = position;
            }
        }
    }
    // A deleted group starts again at the oldest record. One that is only hidden from this token causes an error.
    for group in earlier.into_values() {
        let position =
            step(SOURCE, open(group)?.describe(group.shard)).await?.committed.map_or(0, Offset::get);
        now.groups.push(BackupGroup { position, ..position_only(group) });
    }
    for mut group in before.kafka_groups.iter().cloned() {
        if !now
            .kafka_groups
            .iter()
            .any(|other| other.namespace == group.namespace && other.group == group.group)
        {
            group.offsets.offsets.retain(|_, _| !now.warnings.is_empty());
            now.kafka_groups.push(group);
        }
    }
    Ok(now)
}

/// Sets the groups for good. Returns their number, and a warning for each group that was left alone.
pub async fn hand_over(target: &Target<'_>, captured: Captured) -> Outcome<(usize, Vec<String>)> {
    let mut translated = translate(target.end, target.state, captured, &mut Translations::new()).await?;
    let warnings = apply(target, &mut translated, &Captured::default(), true).await?;
    let native = BTreeSet::from_iter(translated.groups.iter().map(|group| &group.group)).len();
    Ok((native + translated.kafka_groups.len(), warnings))
}

impl Carried {
    /// Returns warnings.
    async fn update(&mut self, link: &Link, store: &Store, live: &Live) -> Outcome<Vec<String>> {
        let mut before = match self.captured.take() {
            Some(applied) => applied,
            None => store.load_groups(&link.source.id).await?,
        };
        let mut captured = capture(&link.source, &before, ROUND_ROOM).await?;
        let state = live.state();
        let target = Target { end: &link.destination, store, state: &state };
        if self.saved.is_none() {
            target.placed().await?;
        }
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
        captured.groups.iter_mut().for_each(|group| *group = position_only(group));
        let mut translated = translate(&link.destination, &state, captured, &mut self.offsets).await?;
        let mut warnings = before.warnings.clone();
        // A group that was left alone keeps the two different, so it is checked in every round.
        if translated != self.translated
            && store.load().await?.is_some_and(|stored| stored.agent == state.agent)
        {
            warnings
                .extend(apply(&target, &mut translated, &std::mem::take(&mut self.translated), false).await?);
            self.translated = translated;
        }
        // Deleted groups are forgotten once the destination has reset them.
        before.groups.retain(|group| group.position > 0);
        before.kafka_groups.retain(|group| !group.offsets.offsets.is_empty());
        self.captured = Some(before);
        Ok(warnings)
    }
}

fn position_only(saved: &BackupGroup) -> BackupGroup {
    BackupGroup {
        group: saved.group.clone(),
        shard: saved.shard,
        position: saved.position,
        ..BackupGroup::default()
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
    for group in &mut captured.kafka_groups {
        group.offsets.offsets.retain(|shard, offset| *shard < shards && *offset >= 0);
        group.offsets.incarnation = destination.stream.incarnation;
    }
    let mut wanted = BTreeSet::new();
    map_offsets(&mut captured, |position| {
        wanted.insert(position);
        Located { offset: position.offset, precision: Precision::Exact }
    });
    let found = each(&wanted, async |position: &Position| match known.get(position) {
        Some(known) => Ok(*known),
        None => locate(destination, state, position.shard, position.offset).await,
    })
    .await?;
    *known = wanted.into_iter().zip(found).collect();
    map_offsets(&mut captured, |position| known[&position]);
    // The others change as more records are copied.
    known.retain(|position, _| position.offset < state.checkpoint(position.shard).source);
    Ok(captured)
}

fn map_offsets(captured: &mut Captured, mut map: impl FnMut(Position) -> Located) {
    for group in &mut captured.groups {
        let shard = group.shard;
        map_group(group, |offset| map(Position { shard, offset }));
    }
    for (shard, offset) in captured.kafka_groups.iter_mut().flat_map(|group| &mut group.offsets.offsets) {
        *offset = map(Position { shard: *shard, offset: offset.cast_unsigned() }).offset.cast_signed();
    }
}

fn map_group(group: &mut BackupGroup, mut map: impl FnMut(u64) -> Located) {
    let BackupGroup { position, dead_letters, settled, retries, .. } = group;
    let mut translate = |offset: &mut u64| {
        let located = map(*offset);
        *offset = located.offset;
        located.precision
    };
    translate(position);
    settled.retain_mut(|range| {
        translate(&mut range.end);
        translate(&mut range.start) != Precision::Earlier
    });
    retries.retain_mut(|retry| translate(&mut retry.offset) == Precision::Exact);
    dead_letters.retain_mut(|offset| {
        let precision = translate(offset);
        // Its copy may be anywhere from here on, so the group repeats all of that.
        if precision == Precision::Earlier {
            *position = (*position).min(*offset);
            settled.retain(|range| range.end <= *offset);
        }
        precision == Precision::Exact
    });
}

/// Writes the groups that differ from `before`. Those that the destination itself uses are removed from `now` instead, with
/// a warning for each.
async fn apply(
    target: &Target<'_>,
    now: &mut Captured,
    before: &Captured,
    is_final: bool,
) -> Outcome<Vec<String>> {
    if now.groups.is_empty() && now.kafka_groups.is_empty() {
        return Ok(Vec::new());
    }
    let held = each(0..target.end.stream.open_shards(), async |shard| {
        let start = target.end.stats(shard, 0).await?.start.0;
        Ok(start..target.state.checkpoint(shard).destination.max(start))
    })
    .await?;
    let warnings = target.reserve(now, &held, is_final).await?;
    write(target, &held, now, before).await.map(|()| warnings)
}

async fn write(target: &Target<'_>, held: &[Range<u64>], now: &Captured, before: &Captured) -> Outcome {
    let End { cluster, stream, .. } = target.end;
    let changed =
        now.groups.iter().enumerate().filter(|(index, group)| before.groups.get(*index) != Some(group));
    each(changed, async |(_, saved): (usize, &BackupGroup)| {
        let (group, shard) =
            (cluster.client.group((&stream.namespace, &stream.stream), &saved.group)?, saved.shard);
        let held = &held[shard as usize];
        step(DESTINATION, group.seek(shard, SeekTo::Offset(jobs::start(saved, held)))).await?;
        jobs::write(&group, saved, held).await?;
        if saved.settings.is_some() {
            step(DESTINATION, group.request_details(shard, saved.settings, false)).await?;
        }
        Ok(())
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
    for saved in now.kafka_groups.iter().filter(|group| !before.kafka_groups.contains(group)) {
        let key = target.kafka_key(saved);
        let replace = positions::change_kafka(&cache, &key, stream, |offsets| {
            offsets.clone_from(&saved.offsets);
            offsets.offsets.len().max(1)
        });
        step(DESTINATION, replace).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inexact_translation_settles_no_other_record() {
        let translated = |inexact: u64, precision| {
            let mut group = BackupGroup {
                position: 5,
                dead_letters: vec![3],
                settled: vec![6..7, 8..9],
                ..BackupGroup::default()
            };
            map_group(&mut group, |offset| Located {
                offset: offset + 10,
                precision: if offset == inexact { precision } else { Precision::Exact },
            });
            (group.position, group.dead_letters, Vec::from_iter(group.settled.into_iter().flatten()))
        };
        assert_eq!(translated(3, Precision::Next), (15, vec![], vec![16, 18]));
        assert_eq!(translated(3, Precision::Earlier), (13, vec![], vec![]));
        assert_eq!(translated(6, Precision::Earlier), (15, vec![13], vec![18]));
    }
}
