//! Translates a source offset to the destination's offsets. Scope: functions.
//! Invariants: the result is never past the copied records, nor past the copy of any record from that offset on.

use std::cell::Cell;

use super::Outcome;
use super::checkpoint::{Checkpoint, origin};
use super::link::End;
use super::state::State;

/// After this many guesses, a search bisects.
const GUESSES_MAX: u32 = 4;

#[derive(Clone, Copy)]
pub struct Located {
    pub offset: u64,
    pub precision: Precision,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Precision {
    /// The offset has the record's copy.
    Exact,
    /// The record has no copy. Those of later records begin at the offset.
    Next,
    /// Foreign records were in the way, so the offset may be too low.
    Earlier,
}

pub async fn locate(destination: &End, state: &State, shard: u32, wanted: u64) -> Outcome<Located> {
    let (end, precision) = (state.checkpoint(shard), Cell::new(Precision::Next));
    let probe = async |at| {
        let Some(found) = destination.first(shard, at).await? else { return Ok(None) };
        let origin = origin(&found.record, &state.source_id);
        match origin {
            Some(offset) if offset == wanted => precision.set(Precision::Exact),
            Some(_) => {}
            None => precision.set(Precision::Earlier),
        }
        Ok(Some(Probe { offset: found.stored.offset.0, origin }))
    };
    let offset = match wanted < end.source {
        true => search(wanted, destination.stats(shard, 0).await?.start.0, end, probe).await?,
        false => end.destination,
    };
    Ok(Located { offset, precision: precision.get() })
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
            let first = async |at| Ok(log.iter().copied().find(|entry| entry.offset >= at));
            for wanted in 0..end.source {
                let found = search(wanted, 0, end, first).await.unwrap();
                assert!(found <= end.destination);
                for copy in log.iter().filter(|entry| entry.origin >= Some(wanted) || !has_foreign) {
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
