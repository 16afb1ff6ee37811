//! Runs the steps of a recovery in order. Scope: functions.
//! Invariants: the recovery slot, which records the state of every log, is durable before any older slot or file that
//! contradicts it is removed; files that hold nothing needed are removed first if space is short, so a start needs no
//! free space; the volume's lock is held from the first operation on.
//! Not here: the steps themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use felix_runtime::file::{DiskError, DiskPath, Entry, EntryKind, FileId, LockKind, OpenFlags, OpenMode};
use felix_wire::id::CoreId;
use futures::StreamExt;

use super::evidence::{Evidence, Known};
use super::shard::{self, Found, Setting};
use super::slots::{SlotRead, read_slot};
use super::{Recovered, RecoveryConfig, RecoveryError, Refusal, Refused};
use super::{merge, reclaim};
use crate::checksum::Epoch;
use crate::commit::slot::ROUNDS_AT;
use crate::commit::{Mark, MarkKind, Round, SlotHead};
use crate::engine::remove_log;
use crate::id::{Place, RoundNumber, Run, SegmentSeq, ShardKey};
use crate::limits::BLOCK;
use crate::log::LogState;
use crate::names;
use crate::script::DiskQueue;

/// Logs recovered at once.
const LOGS_AT_ONCE: usize = 32;
/// The most marks in one round of the recovery slot.
const MARKS_PER_ROUND: usize = 4_096;

pub(super) async fn recover(
    disk_queue: &DiskQueue,
    config: RecoveryConfig,
) -> Result<Recovered, RecoveryError> {
    let lock = take_lock(disk_queue, &config).await?;
    let (files, slots): (Vec<FileId>, Vec<SlotRead>) =
        read_slots(disk_queue, &config).await?.into_iter().unzip();
    let files = Rc::new(files);
    let mut evidence = Evidence::gather(&slots);
    let sync_failed = slots.iter().any(|slot| slot.sync_failed);
    let setting = Setting {
        disk_queue: disk_queue.clone(),
        volume: config.volume,
        wait: config.lock_wait,
        boot: config.boot,
        lost_unsynced: sync_failed || evidence.boot.is_some_and(|boot| boot != config.boot),
        slots: files.clone(),
    };
    let (keys, mut refused) = find_logs(disk_queue, &config, &evidence).await?;
    for key in &keys {
        evidence.logs.entry(*key).or_default();
    }
    let mut found = recover_logs(&setting, &evidence, &keys, &mut refused).await;
    refused.sort_by_key(|refused| refused.key);
    let named = slots.iter().filter_map(|slot| names::run_of_slot(slot.path.name())).map(|run| run.0).max();
    let mut run = Run(evidence.run.max(named.unwrap_or(0)) + 1);
    let marks = all_marks(&found, &refused, &evidence, &keys);
    let mut old: Vec<(FileId, DiskPath)> =
        files.iter().copied().zip(slots.iter().map(|slot| slot.path.clone())).collect();
    match write_slot(disk_queue, &config, run, &marks).await {
        Err(RecoveryError::Disk { error: DiskError::NoSpace, .. }) => {
            if refused.is_empty() {
                old = remove_unused(disk_queue, &config, old, &unused(&slots)).await?;
            }
            remove_pool(disk_queue, &config).await?;
            remove_deleted(disk_queue, &config, &evidence, &keys).await?;
            write_slot(disk_queue, &config, run, &marks).await?;
        }
        written => written?,
    }
    remove_deleted(disk_queue, &config, &evidence, &keys).await?;
    if sync_failed {
        clear_sync_failure(disk_queue, &config, &refused).await;
    }
    remove_slots(disk_queue, &config, old, &reclaim::slots_to_keep(&slots, &refused)).await?;
    remove_pool(disk_queue, &config).await?;
    remove_leftovers(disk_queue, &mut found).await;
    let mut merged = false;
    for log in found.iter_mut().filter(|log| !log.moving) {
        merged |= merge::prepare(disk_queue, &config, log).await.is_ok();
    }
    if merged {
        run.0 += 1;
        write_slot(disk_queue, &config, run, &all_marks(&found, &refused, &evidence, &keys)).await?;
        remove_leftovers(disk_queue, &mut found).await;
    }
    let torn =
        found.iter().filter(|found| found.torn).map(|found| (found.state.key, found.state.end)).collect();
    let corrected = found.iter().flat_map(|found| found.corrected.clone()).collect();
    let mut moving = Vec::new();
    for log in found.iter_mut().filter(|log| log.moving) {
        // Its next mark must override the one in the recovery slot.
        log.state.lineage.0 += 1;
        moving.push(log.state.key);
    }
    let moved_away = evidence.moved_away(&keys).filter(|_| !refused.is_empty()).collect();
    let mut logs: Vec<LogState> = found.into_iter().map(|found| found.state).collect();
    reclaim::trim_segments(disk_queue, config.volume, &mut logs).await;
    Ok(Recovered { run, boot: config.boot, lock, logs, refused, torn, corrected, moving, moved_away })
}

/// Moves the volume's record of a failed sync to the refused logs, whose state does not reflect it yet.
async fn clear_sync_failure(disk_queue: &DiskQueue, config: &RecoveryConfig, refused: &[Refused]) {
    for log in refused {
        if disk_queue.touch(names::sync_failed(config.volume, log.key)).await.is_err() {
            return;
        }
    }
    let _ = disk_queue.unlink(names::slot_sync_failed(config.volume)).await;
}

/// Returns the logs that can be served, sorted by key, and adds the others to `refused`.
async fn recover_logs(
    setting: &Setting,
    evidence: &Evidence,
    keys: &[ShardKey],
    refused: &mut Vec<Refused>,
) -> Vec<Found> {
    let mut found = Vec::new();
    let work = keys.iter().filter_map(|key| evidence.logs.get_key_value(key));
    let work = work.filter(|(_, known)| !known.deleted);
    let mut running = futures::stream::iter(work)
        .map(|(key, known)| shard::recover(setting, *key, known))
        .buffer_unordered(LOGS_AT_ONCE);
    while let Some(result) = running.next().await {
        match result {
            Ok(log) => found.push(log),
            Err(refusal) => refused.push(refusal),
        }
    }
    found.sort_by_key(|found| found.state.key);
    found
}

fn at(path: &DiskPath) -> impl Fn(DiskError) -> RecoveryError + use<> {
    let path = path.clone();
    move |error| match error {
        DiskError::Locked => RecoveryError::Locked { path: path.clone() },
        error => RecoveryError::Disk { path: path.clone(), error },
    }
}

/// Locks the volume and creates its directories.
async fn take_lock(disk_queue: &DiskQueue, config: &RecoveryConfig) -> Result<FileId, RecoveryError> {
    let path = names::top(config.volume, names::LOCK);
    let flags = OpenFlags::plain(OpenMode::Create);
    let (lock, _) = disk_queue.open(path.clone(), flags).await.map_err(at(&path))?;
    disk_queue.lock(lock, LockKind::Exclusive, config.lock_wait).await.map_err(at(&path))?;
    for name in [names::SLOTS, names::POOL, names::SHARDS] {
        let dir = names::top(config.volume, name);
        disk_queue.make_dir_again(dir.clone()).await.map_err(at(&dir))?;
    }
    let root = DiskPath::root(config.volume);
    disk_queue.sync_dir(root.clone()).await.map_err(at(&root))?;
    Ok(lock)
}

async fn read_slots(
    disk_queue: &DiskQueue,
    config: &RecoveryConfig,
) -> Result<Vec<(FileId, SlotRead)>, RecoveryError> {
    let dir = names::top(config.volume, names::SLOTS);
    let mut slots = Vec::new();
    let entries = disk_queue.list(dir.clone()).await.map_err(at(&dir))?;
    let failed_earlier = entries.iter().any(|entry| entry.name == names::SYNC_FAILED);
    for entry in entries {
        let ours = entry.kind == EntryKind::File && names::run_of_slot(&entry.name).is_some();
        if let (true, Ok(path)) = (ours, dir.join(&entry.name)) {
            let (file, mut slot) = read_slot(disk_queue, path, config.lock_wait).await?;
            slot.sync_failed |= failed_earlier;
            slots.push((file, slot));
        }
    }
    Ok(slots)
}

/// Returns the logs that have a directory, and refusals for those whose directory is missing.
async fn find_logs(
    disk_queue: &DiskQueue,
    config: &RecoveryConfig,
    evidence: &Evidence,
) -> Result<(Vec<ShardKey>, Vec<Refused>), RecoveryError> {
    let dir = names::top(config.volume, names::SHARDS);
    let entries = disk_queue.list(dir.clone()).await.map_err(at(&dir))?;
    let directories = entries.iter().filter(|entry| entry.kind == EntryKind::Directory);
    let (unfinished, complete): (Vec<&Entry>, Vec<&Entry>) =
        directories.partition(|entry| names::is_new_shard(&entry.name));
    for path in unfinished.iter().filter_map(|entry| dir.join(&entry.name).ok()) {
        remove_log(disk_queue, path.clone(), Vec::new()).await.map_err(at(&path))?;
    }
    let keys: Vec<ShardKey> = complete.iter().filter_map(|entry| names::shard_of(&entry.name)).collect();
    let unmarked = |key: &&ShardKey| evidence.logs.get(*key).is_none_or(|known| known.mark.is_none());
    for key in keys.iter().filter(unmarked) {
        make_again(disk_queue, config, *key).await?;
    }
    // Directories that we record must survive a power loss, and the process that created them may not have synced them.
    disk_queue.sync_dir(dir.clone()).await.map_err(at(&dir))?;
    let refused = evidence.without_directory(&keys).map(|key| Refused {
        key,
        path: names::shard(config.volume, key),
        byte: 0,
        why: Refusal::DirectoryMissing,
    });
    let refused = refused.collect();
    Ok((keys, refused))
}

/// Recreates the directory of an unmarked log, if it is empty. The sync that should have stored it may have failed, and
/// no later sync would store it. A directory exists under the name at all times.
async fn make_again(
    disk_queue: &DiskQueue,
    config: &RecoveryConfig,
    key: ShardKey,
) -> Result<(), RecoveryError> {
    let dir = names::shard(config.volume, key);
    if !disk_queue.list(dir.clone()).await.map_err(at(&dir))?.is_empty() {
        return Ok(());
    }
    let new = names::new_shard(config.volume, key);
    disk_queue.make_dir(new.clone()).await.map_err(at(&new))?;
    disk_queue.rename(new, dir.clone()).await.map_err(at(&dir))
}

/// The marks of the recovery slot: the state of each log, and the deletion of logs that may still be referenced.
fn all_marks(found: &[Found], refused: &[Refused], evidence: &Evidence, keys: &[ShardKey]) -> Vec<Mark> {
    let states = found.iter().map(mark_of);
    let known = |key: &ShardKey| evidence.logs.get(key).and_then(|known| known.mark);
    let kept = refused.iter().filter_map(|refused| known(&refused.key));
    let deleted = |(key, known): (&ShardKey, &Known)| {
        let mark = known
            .mark
            .filter(|_| known.deleted && (keys.contains(key) || !known.pieces.is_empty() || known.listed));
        mark.map(|mark| Mark { kind: MarkKind::Deleted, replica: None, ..mark })
    };
    states.chain(kept).chain(evidence.logs.iter().filter_map(deleted)).collect()
}

fn mark_of(Found { state, moving, .. }: &Found) -> Mark {
    let last = state.segments.last();
    Mark {
        kind: if *moving { MarkKind::Moving } else { MarkKind::State },
        next: state.next,
        key: state.key,
        lineage: state.lineage,
        lineage_base: state.end,
        start: state.start,
        end: state.end,
        ceiling: state.ceiling,
        place: last.map_or(Place { segment: SegmentSeq(0), byte: 0 }, |last| Place {
            segment: last.end.segment,
            byte: last.end.byte,
        }),
        newest_ms: last.map_or(0, |last| last.end.newest_ms),
        checksum: last.map_or(0, |last| last.end.checksum),
        policy: state.policy,
        replica: state.replica,
    }
}

/// Writes the recovery slot, rounds first and header last, so that it counts only when complete. A failed write removes
/// the file.
async fn write_slot(
    disk_queue: &DiskQueue,
    config: &RecoveryConfig,
    run: Run,
    marks: &[Mark],
) -> Result<(), RecoveryError> {
    let path = names::recovered(config.volume, run);
    let disk = at(&path);
    let (file, _) =
        disk_queue.open(path.clone(), OpenFlags::plain(OpenMode::CreateNew)).await.map_err(&disk)?;
    let written = write_rounds(disk_queue, config, (run, file), marks).await;
    disk_queue.close(file).await;
    if written.is_err() {
        let _ = disk_queue.unlink(path.clone()).await;
    }
    written.map_err(&disk)?;
    let dir = path.parent();
    disk_queue.sync_dir(dir.clone()).await.map_err(at(&dir))
}

/// The rounds of a recovery slot, at least one.
pub(crate) fn rounds_of(marks: &[Mark]) -> impl Iterator<Item = Round> {
    let chunks = marks.chunks(MARKS_PER_ROUND).chain(marks.is_empty().then_some(marks));
    chunks.zip(1..).map(|(chunk, number)| Round {
        number: RoundNumber(number),
        live_from: RoundNumber(1),
        clean: false,
        prior: Vec::new(),
        marks: chunk.to_vec(),
        pieces: Vec::new(),
    })
}

async fn write_rounds(
    disk_queue: &DiskQueue,
    config: &RecoveryConfig,
    (run, file): (Run, FileId),
    marks: &[Mark],
) -> Result<(), DiskError> {
    let epoch = Epoch(config.entropy ^ run.0.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let mut byte = ROUNDS_AT;
    for round in rounds_of(marks) {
        disk_queue.write_bytes(file, byte, &round.encode_meta(epoch)).await?;
        byte += round.total_len() as u64;
    }
    disk_queue.sync(file).await?;
    let head = SlotHead::of_recovery(epoch, run, config.boot, byte.next_multiple_of(BLOCK), marks);
    disk_queue.write_bytes(file, 0, &head.encode()).await?;
    disk_queue.sync(file).await
}

/// Which slots hold nothing needed: they were never written, or all their rounds precede the first round that is needed
/// in their run and core.
fn unused(slots: &[SlotRead]) -> Vec<bool> {
    let mut live: BTreeMap<(Run, CoreId), RoundNumber> = BTreeMap::new();
    for slot in slots {
        let Some(head) = slot.head else { continue };
        let from = live.entry((head.run, head.core)).or_insert(RoundNumber(0));
        *from = slot.rounds.iter().map(|round| round.round.live_from).max().unwrap_or(*from).max(*from);
    }
    let needed = |slot: &SlotRead| {
        let from = slot.head.and_then(|head| live.get(&(head.run, head.core)));
        slot.damaged || slot.rounds.iter().any(|round| from.is_none_or(|from| round.round.number >= *from))
    };
    slots.iter().map(|slot| !needed(slot)).collect()
}

/// Removes the unused slots of `old`, and returns the others.
async fn remove_unused(
    disk_queue: &DiskQueue,
    config: &RecoveryConfig,
    old: Vec<(FileId, DiskPath)>,
    unused: &[bool],
) -> Result<Vec<(FileId, DiskPath)>, RecoveryError> {
    let mut kept = Vec::new();
    for ((file, path), unused) in old.into_iter().zip(unused) {
        if !unused {
            kept.push((file, path));
            continue;
        }
        disk_queue.close(file).await;
        disk_queue.unlink(path.clone()).await.map_err(at(&path))?;
    }
    let dir = names::top(config.volume, names::SLOTS);
    disk_queue.sync_dir(dir.clone()).await.map_err(at(&dir))?;
    Ok(kept)
}

/// Removes the files of deleted logs.
async fn remove_deleted(
    disk_queue: &DiskQueue,
    config: &RecoveryConfig,
    evidence: &Evidence,
    keys: &[ShardKey],
) -> Result<(), RecoveryError> {
    for key in keys.iter().filter(|key| evidence.logs.get(*key).is_some_and(|known| known.deleted)) {
        let dir = names::shard(config.volume, *key);
        match remove_log(disk_queue, dir.clone(), Vec::new()).await {
            Err(DiskError::Missing) => {}
            removed => removed.map_err(at(&dir))?,
        }
    }
    Ok(())
}

/// Removes the slots before this recovery's, except those in `keep`.
async fn remove_slots(
    disk_queue: &DiskQueue,
    config: &RecoveryConfig,
    old: Vec<(FileId, DiskPath)>,
    keep: &BTreeSet<DiskPath>,
) -> Result<(), RecoveryError> {
    for (file, path) in old {
        disk_queue.close(file).await;
        if !keep.contains(&path) {
            disk_queue.unlink(path.clone()).await.map_err(at(&path))?;
        }
    }
    let dir = names::top(config.volume, names::SLOTS);
    disk_queue.sync_dir(dir.clone()).await.map_err(at(&dir))
}

/// Removes the spare segment files.
async fn remove_pool(disk_queue: &DiskQueue, config: &RecoveryConfig) -> Result<(), RecoveryError> {
    let pool = names::top(config.volume, names::POOL);
    for entry in disk_queue.list(pool.clone()).await.map_err(at(&pool))? {
        if let Ok(path) = pool.join(&entry.name) {
            disk_queue.unlink(path.clone()).await.map_err(at(&path))?;
        }
    }
    disk_queue.sync_dir(pool.clone()).await.map_err(at(&pool))
}

/// Removes segments that no longer belong to their log. The next start finds any that cannot be removed.
async fn remove_leftovers(disk_queue: &DiskQueue, found: &mut [Found]) {
    for leftovers in found.iter_mut().map(|found| std::mem::take(&mut found.leftovers)) {
        for path in &leftovers {
            let _ = disk_queue.unlink(path.clone()).await;
        }
        if let Some(first) = leftovers.first() {
            let _ = disk_queue.sync_dir(first.parent()).await;
        }
    }
}
