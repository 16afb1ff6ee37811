//! Reads and recreates the state of one group's records on one shard. Scope: functions.
//! Invariants: every record before a saved position is acknowledged or a saved dead letter. So whatever is left out for lack
//! of room only causes repeats.

use std::ops::Range;

use felix_control::BackupGroup;
use felix_sdk_client::{Group, GroupInfo};
use felix_wire::client::group::progress::{ENTRIES_MAX, Progress, ProgressRequest};
use felix_wire::id::Offset;

use crate::failure::Outcome;

/// How much more may be saved for a stream.
#[derive(Clone, Copy)]
pub struct Room {
    pub dead_letters: usize,
    /// Settled ranges and retries.
    pub entries: usize,
    /// The dead letters that did not fit.
    pub left_out: u64,
}

impl Room {
    /// Keeps a backup's descriptor within the control plane's limit.
    pub const FULL: Room = Room { dead_letters: 200_000, entries: 20_000, left_out: 0 };
}

/// Returns the group's state without its name and settings.
pub async fn read(group: &Group, info: &GroupInfo, room: &mut Room) -> Outcome<BackupGroup> {
    let (mut saved, mut next) = (BackupGroup { shard: info.shard, ..BackupGroup::default() }, Some(0));
    while let Some(from) = next {
        let page = group.progress(info.shard, ProgressRequest::Export { from }).await?;
        // Later pages matter only while they can move the position or add something.
        let page_end = page.next.filter(|end| *end > from);
        add_page(&mut saved, page, room);
        let lacks_dead_letters = (saved.dead_letters.len() as u64) < info.dead_letters;
        next = page_end.filter(|end| saved.position == *end || room.entries > 0 || lacks_dead_letters);
    }
    Ok(saved)
}

fn add_page(saved: &mut BackupGroup, page: Progress, room: &mut Room) {
    let Progress { acked: mut settled, dead, mut retries, .. } = page;
    for Range { start, end } in dead {
        let count = end.saturating_sub(start).min(room.dead_letters as u64);
        room.dead_letters -= count as usize;
        room.left_out += end.saturating_sub(start + count);
        saved.dead_letters.extend(start..start + count);
        settled.push(start..start + count);
    }
    settled.sort_by_key(|range| range.start);
    for range in settled.into_iter().filter(|range| !range.is_empty()) {
        let end = saved.settled.last_mut().map_or(&mut saved.position, |last| &mut last.end);
        if *end == range.start {
            *end = range.end;
        } else if room.entries > 0 {
            room.entries -= 1;
            saved.settled.push(range);
        }
    }
    retries.truncate(room.entries);
    room.entries -= retries.len();
    saved.retries.append(&mut retries);
}

/// Where a group must be before [`write()`], on a shard that has the records in `held`.
pub fn start(saved: &BackupGroup, held: &Range<u64>) -> Offset {
    let first_dead = saved.dead_letters.iter().find(|offset| held.contains(offset));
    Offset(first_dead.map_or(saved.position, |first| saved.position.min(*first)).clamp(held.start, held.end))
}

/// Takes a group from [`start`] to its saved state. Repeating it is safe.
pub async fn write(group: &Group, saved: &BackupGroup, held: &Range<u64>) -> Outcome {
    let import = async |progress| group.progress(saved.shard, ProgressRequest::Import(progress)).await;
    let position = saved.position.clamp(held.start, held.end);
    let dead_letters =
        Vec::from_iter(saved.dead_letters.iter().copied().filter(|offset| held.contains(offset)));
    let runs = dead_letters.chunk_by(|offset, next| offset + 1 == *next);
    let dead = Vec::from_iter(runs.map(|run| run[0]..run[0] + run.len() as u64));
    for chunk in dead.chunks(ENTRIES_MAX) {
        import(Progress { dead: chunk.to_vec(), ..Progress::default() }).await?;
    }
    let later = saved.settled.iter().map(|range| range.start..range.end.min(held.end));
    let acked = std::iter::once(start(saved, held).get()..position).chain(later);
    for chunk in Vec::from_iter(acked.filter(|range| !range.is_empty())).chunks(ENTRIES_MAX) {
        import(Progress { acked: chunk.to_vec(), ..Progress::default() }).await?;
    }
    let retries = Vec::from_iter(saved.retries.iter().copied().filter(|retry| held.contains(&retry.offset)));
    for chunk in retries.chunks(ENTRIES_MAX) {
        import(Progress { retries: chunk.to_vec(), ..Progress::default() }).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_does_not_fit_is_repeated_and_never_skipped() {
        let page =
            Progress { acked: vec![0..2, 4..6, 7..8, 9..12], dead: vec![2..4, 8..9], ..Progress::default() };
        for (dead_letters, entries, repeated) in
            [(3, 1, vec![6]), (1, 9, vec![3, 6, 8]), (0, 1, vec![2, 3, 6, 7, 8, 9, 10, 11])]
        {
            let (mut saved, mut room) = (BackupGroup::default(), Room { dead_letters, entries, left_out: 0 });
            add_page(&mut saved, page.clone(), &mut room);
            let owed = (saved.position..12)
                .filter(|offset| !saved.settled.iter().any(|range| range.contains(offset)));
            assert_eq!(Vec::from_iter(owed), repeated);
            assert_eq!((saved.dead_letters.len(), room.left_out), (dead_letters, 3 - dead_letters as u64));
        }
    }
}
