//! Chooses the volumes of new shards. Pure. Scope: one pass over the routes.
//! Invariants: a volume without room gets nothing while another has some; each stream's shards, and then all shards
//! together, are divided among the volumes in proportion to their room.

use std::collections::BTreeMap;

use felix_wire::id::Incarnation;

const LOGS: u64 = felix_replica::LOGS as u64;

/// The volumes of one broker.
pub(super) struct Spread {
    volumes: Vec<Volume>,
}

#[derive(Default)]
struct Volume {
    room_bytes: u64,
    avoided: bool,
    logs: u64,
    logs_by_stream: BTreeMap<Incarnation, u64>,
}

impl Spread {
    /// A volume that has not been measured counts as the roomiest.
    pub(crate) fn new(room_bytes: &[Option<u64>]) -> Spread {
        let most = room_bytes.iter().flatten().copied().max().unwrap_or(0).max(1);
        let volume = |room: &Option<u64>| Volume { room_bytes: room.unwrap_or(most), ..Volume::default() };
        Spread { volumes: room_bytes.iter().map(volume).collect() }
    }

    /// Uses a volume only if all are avoided.
    pub(crate) fn avoid(&mut self, volume: u16) {
        self.volumes.get_mut(usize::from(volume)).into_iter().for_each(|volume| volume.avoided = true);
    }

    /// Counts a log that has a volume.
    pub(crate) fn add_log(&mut self, stream: Incarnation, volume: u16) {
        if let Some(volume) = self.volumes.get_mut(usize::from(volume)) {
            volume.logs += 1;
            *volume.logs_by_stream.entry(stream).or_default() += 1;
        }
    }

    /// The volume for a new shard of this stream or cache, which is then counted.
    pub(crate) fn choose(&mut self, stream: Incarnation) -> u16 {
        let most = self.volumes.iter().map(|volume| volume.room_bytes).max().unwrap_or(0).max(1);
        let rank = |volume: &Volume| {
            let cost = |logs: u64| {
                u128::from(logs.div_ceil(LOGS) + 1) * u128::from(most) / u128::from(volume.room_bytes.max(1))
            };
            // The first cost is rounded down, so that similar volumes tie and single shards take turns.
            let logs = volume.logs_by_stream.get(&stream).copied().unwrap_or(0);
            (
                volume.avoided,
                volume.room_bytes == 0,
                cost(logs),
                cost(volume.logs),
                u64::MAX - volume.room_bytes,
            )
        };
        let chosen =
            self.volumes.iter().zip(0..).min_by_key(|(volume, _)| rank(volume)).map_or(0, |(_, at)| at);
        (0..LOGS).for_each(|_| self.add_log(stream, chosen));
        chosen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The shards that each volume gets from each stream.
    fn deal(room_gib: &[u64], streams: u64, shards: u32) -> Vec<Vec<u32>> {
        let mut spread = Spread::new(&room_gib.iter().map(|gib| Some(gib << 30)).collect::<Vec<_>>());
        let stream = |stream| {
            let mut counts = vec![0; room_gib.len()];
            (0..shards).for_each(|_| counts[usize::from(spread.choose(Incarnation(stream)))] += 1);
            counts
        };
        (0..streams).map(stream).collect()
    }

    #[test]
    fn each_stream_uses_every_volume_of_a_similar_size() {
        assert_eq!(deal(&[1_000, 900, 950, 800], 6, 4), vec![vec![1; 4]; 6]);
    }

    #[test]
    fn streams_of_one_shard_take_turns() {
        let streams = deal(&[1_000, 999, 998], 30, 1);
        assert_eq!([0, 1, 2].map(|volume| streams.iter().map(|logs| logs[volume]).sum::<u32>()), [10; 3]);
    }

    #[test]
    fn shards_follow_the_free_space() {
        assert_eq!(deal(&[3_000, 1_000], 1, 16), [[12, 4]]);
        assert_eq!(deal(&[1, 1_000], 2, 16), [[0, 16]; 2]);
    }

    #[test]
    fn a_full_volume_is_used_only_if_all_are_full() {
        assert_eq!(deal(&[0, 1, 0], 1, 64), [[0, 64, 0]]);
        assert_eq!(deal(&[0, 0], 1, 4), [[2, 2]]);
    }

    #[test]
    fn an_added_volume_gets_the_new_single_shards() {
        let mut spread = Spread::new(&[Some(1_000), None]);
        (0..8).for_each(|stream| spread.add_log(Incarnation(stream / 2), 0));
        assert_eq!([10, 11, 12].map(|stream| spread.choose(Incarnation(stream))), [1; 3]);
    }
}
