//! Spreads a replicated stream's leaders over each broker's cores. Pure.
//! Invariants: a shard moves only from a core with at least two more of the stream's leaders than its destination, so
//! spreading ends. Not here: unreplicated shards, whose cores their broker chooses.

use std::collections::BTreeMap;

use felix_control::{Assignment, AssignmentKey};
use felix_wire::routing::core_seed;

/// A replicated shard, as far as its core is concerned.
#[derive(Clone, Debug)]
pub(crate) struct ShardCores<'a> {
    pub key: &'a AssignmentKey,
    /// Its brokers, starting with the leader.
    pub members: Vec<&'a str>,
    /// Replaces the default core.
    pub core: Option<u16>,
    pub movable: bool,
}

/// A stream's leaders and replicas on one core.
#[derive(Clone, Copy, Default)]
struct Held {
    leaders: u32,
    replicas: u32,
}

/// What each core of each broker holds.
struct Table<'a>(BTreeMap<&'a str, Vec<Held>>);

impl<'a> ShardCores<'a> {
    /// An assigned shard. An operator's pin keeps it where it is.
    pub(crate) fn of(row: &'a Assignment, movable: bool) -> ShardCores<'a> {
        let members = row.members().map(String::as_str).collect();
        ShardCores { key: &row.key, members, core: row.core(), movable: movable && row.pinned_core.is_none() }
    }

    /// Every broker takes this modulo its cores.
    pub(crate) fn position(&self) -> u64 {
        let AssignmentKey { tenant_id, namespace, stream, shard, .. } = self.key;
        self.core.map_or_else(
            || core_seed(tenant_id, namespace, stream).wrapping_add(u64::from(*shard)),
            u64::from,
        )
    }
}

/// Sets the cores of those `shards` of one stream that should move, and returns their indexes. `cores` gives a broker's count.
pub(crate) fn spread<'a>(shards: &mut [ShardCores<'a>], cores: impl Fn(&str) -> u16) -> Vec<usize> {
    let mut table = Table(BTreeMap::new());
    for shard in shards.iter() {
        for member in &shard.members {
            table.0.entry(member).or_insert_with(|| vec![Held::default(); usize::from(cores(member).max(1))]);
        }
        table.count(shard, 1);
    }
    let mut moved = Vec::new();
    loop {
        let before = moved.len();
        for (index, shard) in shards.iter_mut().enumerate().filter(|(_, shard)| shard.movable) {
            if let Some(core) = table.better_core(shard) {
                table.count(shard, -1);
                shard.core = Some(core);
                table.count(shard, 1);
                moved.push(index);
            }
        }
        if moved.len() == before {
            moved.sort_unstable();
            moved.dedup();
            return moved;
        }
    }
}

impl Table<'_> {
    fn at(&self, member: &str, position: u64) -> Held {
        let cores = &self.0[member];
        cores[(position % cores.len() as u64) as usize]
    }

    fn count(&mut self, shard: &ShardCores<'_>, change: i32) {
        let position = shard.position();
        for (member, rank) in shard.members.iter().zip(0..) {
            let Some(cores) = self.0.get_mut(*member) else { continue };
            let at = (position % cores.len() as u64) as usize;
            cores[at].replicas = cores[at].replicas.saturating_add_signed(change);
            cores[at].leaders = cores[at].leaders.saturating_add_signed(if rank == 0 { change } else { 0 });
        }
    }

    /// Among the leader's emptiest cores, it takes the one that crowds the replicas least, since they may lead next.
    fn better_core(&self, shard: &ShardCores<'_>) -> Option<u16> {
        let (leader, position) = (shard.members[0], shard.position());
        let fewest = self.0[leader].iter().map(|core| core.leaders).min()?;
        if self.at(leader, position).leaders < fewest + 2 {
            return None;
        }
        let widest = shard.members.iter().map(|member| self.0[member].len() as u64).max()?;
        let following = (0..widest).map(|step| (position % widest + step) % widest);
        let replicas =
            |core: &u64| shard.members.iter().map(|member| self.at(member, *core).replicas).sum::<u32>();
        following
            .filter(|core| self.at(leader, *core).leaders == fewest)
            .min_by_key(replicas)
            .map(|core| core as u16)
    }
}

#[cfg(test)]
mod tests {
    use felix_control::ResourceKind;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn leaders_end_up_even_on_brokers_of_any_size(
            cores in prop::collection::vec(1..=64_u16, 3..6),
            leaders in prop::collection::vec(0..60_usize, 1..200),
        ) {
            let names = ["0", "1", "2", "3", "4"];
            let key = |shard| AssignmentKey {
                tenant_id: "t".into(), namespace: "n".into(), kind: ResourceKind::Stream, stream: "s".into(), shard,
            };
            let keys = Vec::from_iter((0..leaders.len() as u32).map(key));
            let mut shards = Vec::from_iter(keys.iter().zip(&leaders).map(|(key, first)| ShardCores {
                key,
                members: (0..3).map(|n| names[(first + n) % cores.len()]).collect(),
                core: None,
                movable: true,
            }));
            let count = |name: &str| cores[name.parse::<usize>().unwrap()];
            spread(&mut shards, count);
            for name in &names[..cores.len()] {
                let mut led = vec![0; usize::from(count(name))];
                for shard in shards.iter().filter(|shard| shard.members[0] == *name) {
                    led[(shard.position() % u64::from(count(name))) as usize] += 1;
                }
                prop_assert!(led.iter().max().unwrap() - led.iter().min().unwrap() <= 1, "{led:?}");
            }
            prop_assert!(spread(&mut shards, count).is_empty());
        }
    }
}
