//! Tells the groups that the bridge has placed at the destination from those that the destination itself uses.
//! Scope: per pair.
//! Invariants: a position is stored before a group is moved there, so a group that is anywhere else was moved by a consumer;
//! such a group is left alone until it is deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use felix_control::{BackupKafkaGroup, KafkaOffsets};
use felix_sdk_tools::positions::{Captured, jobs, kafka_offsets};
use felix_wire::client::group::progress::ProgressRequest;
use felix_wire::id::Offset;
use serde::{Deserialize, Serialize};

use super::link::End;
use super::side::DESTINATION;
use super::state::{State, Store};
use super::{Outcome, step};

/// The prefixes of the names here. A Kafka group is named by the key of its offsets.
const NATIVE: &str = "native/";
const KAFKA: &str = "kafka/";

/// By name and shard.
type Groups<T> = BTreeMap<String, BTreeMap<u32, T>>;
/// By shard, a group's positions before and after the bridge's latest move.
type Marks = BTreeMap<u32, BTreeSet<u64>>;

/// The bridge's groups in one incarnation of the destination.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placed {
    destination_id: String,
    /// A group without marks may be at any position: a promotion is setting it, or an agent that kept none has placed it.
    groups: BTreeMap<String, Option<Marks>>,
}

/// A group on one shard of the destination.
#[derive(Clone, Copy, Default)]
struct Found {
    position: Option<u64>,
    has_claims: bool,
    has_retries: bool,
}

/// The destination, as far as groups are concerned.
pub struct Target<'a> {
    pub end: &'a End,
    pub store: &'a Store,
    pub state: &'a State,
}

impl Target<'_> {
    /// The key of a source group's offsets at the destination.
    pub fn kafka_key(&self, group: &BackupKafkaGroup) -> String {
        // A group that logged in to the stream's namespace follows the stream.
        let follows = group.namespace == self.state.source.namespace();
        KafkaOffsets::key(if follows { &self.end.stream.namespace } else { &group.namespace }, &group.group)
    }

    /// Reads the bridge's groups. The first call must come before the source's groups are first saved.
    pub async fn placed(&self) -> Outcome<Placed> {
        let mut placed = Placed { destination_id: self.end.id.clone(), groups: BTreeMap::new() };
        if let Some(stored) = self.store.load_placed().await? {
            return Ok(if stored.destination_id == placed.destination_id { stored } else { placed });
        }
        // Agents before 0.2.0 placed every group that they saved.
        let saved = self.store.load_groups(&self.state.source_id).await?;
        placed.groups.extend(self.positions(&saved, &[]).into_keys().map(|name| (name, None)));
        self.store.save_placed(&placed).await?;
        Ok(placed)
    }

    /// Removes the destination's own groups from `wanted`, and returns a warning for each. The caller may then move the
    /// others. `held` has the copied records of each shard.
    pub async fn reserve(
        &self,
        wanted: &mut Captured,
        held: &[Range<u64>],
        is_final: bool,
    ) -> Outcome<Vec<String>> {
        let (mut found, stored) = (Groups::new(), self.placed().await?);
        let positions = self.positions(wanted, held);
        let has = |kind| positions.keys().chain(stored.groups.keys()).any(|name| name.starts_with(kind));
        if has(NATIVE) {
            step(DESTINATION, self.find_native(&mut found)).await?;
        }
        if has(KAFKA) {
            step(DESTINATION, self.find_kafka(&mut found)).await?;
        }
        let mut placed = stored.clone();
        let foreign = placed.update(&found, positions, held, is_final);
        if placed != stored {
            self.store.save_placed(&placed).await?;
        }
        wanted.groups.retain(|group| !foreign.contains(&format!("{NATIVE}{}", group.group)));
        wanted.kafka_groups.retain(|group| !foreign.contains(&format!("{KAFKA}{}", self.kafka_key(group))));
        Ok(foreign.iter().map(|name| warning(name)).collect())
    }

    fn positions(&self, captured: &Captured, held: &[Range<u64>]) -> Groups<u64> {
        let mut groups = Groups::new();
        for group in &captured.groups {
            let position = held.get(group.shard as usize).map_or(0, |held| jobs::start(group, held).get());
            groups.entry(format!("{NATIVE}{}", group.group)).or_default().insert(group.shard, position);
        }
        for group in &captured.kafka_groups {
            let offsets = group.offsets.offsets.iter().map(|(shard, at)| (*shard, at.cast_unsigned()));
            groups.insert(format!("{KAFKA}{}", self.kafka_key(group)), offsets.collect());
        }
        groups
    }

    async fn find_native(&self, found: &mut Groups<Found>) -> Outcome {
        let End { cluster, stream, .. } = self.end;
        let mut listing = cluster.client.groups((&stream.namespace, &stream.stream))?;
        while let Some(listed) = listing.next().await? {
            let group = cluster.client.group((&stream.namespace, &stream.stream), &listed.name)?;
            let shards = found.entry(format!("{NATIVE}{}", listed.name)).or_default();
            for info in listed.shards {
                let position = info.committed.map(Offset::get);
                // A delayed record is owed too, although no consumer has seen it.
                let export = ProgressRequest::Export { from: position.unwrap_or(0) };
                let has_retries =
                    info.owed > 0 && !group.progress(info.shard, export).await?.retries.is_empty();
                shards.insert(info.shard, Found { position, has_claims: info.in_flight > 0, has_retries });
            }
        }
        Ok(())
    }

    async fn find_kafka(&self, found: &mut Groups<Found>) -> Outcome {
        let End { cluster, stream, .. } = self.end;
        let groups =
            kafka_offsets(&cluster.client, &format!("{}/{}", stream.namespace, stream.stream)).await?;
        for group in groups.iter().filter(|group| group.offsets.incarnation == stream.incarnation) {
            let at = |offset: &i64| Found { position: u64::try_from(*offset).ok(), ..Found::default() };
            let shards = group.offsets.offsets.iter().map(|(shard, offset)| (*shard, at(offset)));
            found.insert(
                format!("{KAFKA}{}", KafkaOffsets::key(&group.namespace, &group.group)),
                shards.collect(),
            );
        }
        Ok(())
    }
}

impl Placed {
    /// Marks the `wanted` positions of the bridge's groups, and returns the names of the others.
    fn update(
        &mut self,
        found: &Groups<Found>,
        wanted: Groups<u64>,
        held: &[Range<u64>],
        is_final: bool,
    ) -> BTreeSet<String> {
        self.groups.retain(|name, _| found.contains_key(name));
        let mut foreign = BTreeSet::new();
        for (name, positions) in wanted {
            let (marks, shards) = (self.groups.remove(&name), found.get(&name).into_iter().flatten());
            let is_ours = |(shard, found): (&u32, &Found)| {
                let start = held.get(*shard as usize).map_or(0, |held| held.start);
                marks.as_ref().is_some_and(|marks| is_unused(marks.as_ref(), *shard, found, start))
            };
            if !shards.clone().all(is_ours) {
                foreign.insert(name);
                continue;
            }
            let mut marks = Marks::new();
            let current = shards.filter_map(|(shard, found)| Some((*shard, found.position?)));
            for (shard, position) in current.chain(positions) {
                marks.entry(shard).or_default().insert(position);
            }
            self.groups.insert(name, (!is_final).then_some(marks));
        }
        foreign
    }
}

/// Whether the group is as the bridge has left it. Retention moves a group to `start`, the oldest offset.
fn is_unused(marks: Option<&Marks>, shard: u32, found: &Found, start: u64) -> bool {
    let is_marked = |marks: &Marks, position| {
        position <= start || marks.get(&shard).is_some_and(|marks| marks.contains(&position))
    };
    !found.has_claims
        && marks
            .is_none_or(|marks| !found.has_retries && found.position.is_none_or(|at| is_marked(marks, at)))
}

fn warning(name: &str) -> String {
    let group = match name.strip_prefix(KAFKA).and_then(KafkaOffsets::parse_key) {
        Some((_, group)) => format!("Kafka group `{group}`"),
        None => format!("group `{}`", name.strip_prefix(NATIVE).unwrap_or(name)),
    };
    format!(
        "the destination itself uses the {group}, so the bridge leaves it alone; delete it there to make it follow \
         the source"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Moves the group `g` to `wanted`, unless it is foreign.
    fn moves(placed: &mut Placed, found: Option<Found>, wanted: u64, start: u64) -> bool {
        let found = Groups::from_iter(found.map(|found| ("g".to_owned(), [(0, found)].into())));
        let wanted = Groups::from([("g".to_owned(), [(0, wanted)].into())]);
        placed.update(&found, wanted, std::slice::from_ref(&(start..100)), false).is_empty()
    }

    fn at(position: u64) -> Option<Found> {
        Some(Found { position: Some(position), ..Found::default() })
    }

    #[test]
    fn a_group_is_moved_only_from_where_the_bridge_has_left_it() {
        let mut placed = Placed::default();
        assert!(!moves(&mut placed, at(0), 5, 0), "it was there first");
        assert!(moves(&mut placed, None, 5, 0) && moves(&mut placed, at(5), 8, 0));
        assert!(moves(&mut placed.clone(), at(5), 9, 0), "the agent died before the move");
        assert!(moves(&mut placed.clone(), at(20), 30, 20), "retention has moved it");
        let claimed = at(8).map(|found| Found { has_claims: true, ..found });
        let nacked = at(8).map(|found| Found { has_retries: true, ..found });
        for used in [at(9), claimed, nacked] {
            let mut placed = placed.clone();
            assert!(!moves(&mut placed, used, 9, 0));
            assert!(!moves(&mut placed, at(8), 9, 0), "it stays the destination's");
            assert!(moves(&mut placed, None, 9, 0), "until it is deleted");
        }
    }

    #[test]
    fn the_golden_groups_are_read_whole() {
        let golden = include_str!("../tests/golden/bridge-placed.json");
        let mut placed: Placed = serde_json::from_str(golden).unwrap();
        assert_eq!(serde_json::json!(placed), golden.parse::<serde_json::Value>().unwrap());
        let adopted = placed.groups.remove("native/adopted").unwrap();
        placed.groups.insert("g".to_owned(), adopted);
        assert!(moves(&mut placed, at(41), 42, 0));
    }
}
