//! Recovers one log: orders its segments, replays its pieces and finds its end. Scope: functions of one recovery.
//! Invariants: pieces are in their segments, synced, before the end is judged; sealed segments are not scanned unless a round
//! is missing; the end is never below what is known to have been durable, and everything below it is durable.
//! Not here: combining the slots (`evidence`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use felix_runtime::file::{DiskError, DiskPath, Entry, FileId, LockKind, OpenFlags, OpenMode, VolumeId};
use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;
use futures::StreamExt;

use super::doubt;
use super::evidence::Known;
use super::headers::{self, Window};
use super::layout::{Link, Scanned, SegmentLayout};
use super::look::{read, read_agreed, read_checked};
use super::replay::{Move, overlay_pieces, write_pieces};
use super::{Refusal, Refused};
use crate::commit::{MarkKind, PieceHead, ReplicaState};
use crate::holes::Holes;
use crate::id::{Fsync, Lineage, SegmentSeq, ShardKey};
use crate::limits::{BLOCK, EVIDENCE_SEARCH_BYTES};
use crate::log::{LogState, SealedState};
use crate::names;
use crate::script::DiskQueue;
use crate::segment::format::{SegmentEnd, SegmentHead};
use crate::segment::walk::{Evidence, Resync, Search, Step, Walk, search};
use crate::sidecar::Sidecars;

/// Segment headers of one log that are read concurrently.
const HEADS_AT_ONCE: usize = 8;

/// What every log's recovery needs.
#[derive(Clone)]
pub(super) struct Setting {
    pub disk_queue: DiskQueue,
    pub volume: VolumeId,
    pub wait: Duration,
    /// The volume's boot id.
    pub boot: [u8; 16],
    /// The volume's boot id has changed since the last run, or a slot could not be synced.
    pub lost_unsynced: bool,
    /// Open slots, by their number in the evidence.
    pub slots: std::rc::Rc<Vec<FileId>>,
}

/// A log that can be served.
#[derive(Debug)]
pub(super) struct Found {
    pub state: LogState,
    /// Segments that are not part of it any more.
    pub leftovers: Vec<DiskPath>,
    /// A torn tail was truncated.
    pub torn: bool,
    /// Segments whose header was damaged.
    pub corrected: Vec<DiskPath>,
    /// It has not been used since it began to move between volumes, so another volume may have a copy.
    pub moving: bool,
}

struct Shard<'a> {
    setting: &'a Setting,
    layout: SegmentLayout<'a>,
    /// File lengths. A sealed segment may be shorter than its header says.
    lengths: BTreeMap<SegmentSeq, u64>,
    /// The log has a [`names::SYNC_FAILED`] file.
    sync_failed: bool,
}

/// Recovers one log.
pub(super) async fn recover(setting: &Setting, key: ShardKey, known: &Known) -> Result<Found, Refused> {
    let mut shard = Shard {
        setting,
        layout: SegmentLayout::new(setting.volume, key, known),
        lengths: BTreeMap::new(),
        sync_failed: false,
    };
    let entries = shard.read_heads().await?;
    shard.sync_failed = entries.iter().any(|entry| entry.name == names::SYNC_FAILED);
    headers::rebuild(&mut shard.layout, async |window| read_window(setting, key, window).await.ok()).await;
    let mut lost = Vec::new();
    let chain = shard.layout.chain(&mut lost);
    if let Some(lost) = lost.into_iter().next() {
        return Err(lost);
    }
    if let Some(link) = chain.iter().find(|link| link.head.compacted.is_some()) {
        // The last run may have ended right after a rename, and the originals are about to be removed.
        let dir = names::shard(setting.volume, key);
        setting.disk_queue.sync_dir(dir).await.map_err(shard.disk(link.head.seq))?;
    }
    shard.replay(&chain).await?;
    if known.needs_sealed_scan() {
        shard.scan_sealed(&chain).await?;
    }
    let (chain, torn) = shard.judge(chain).await?;
    let mut found = shard.found(&chain, torn);
    for link in chain.iter().filter(|link| shard.layout.corrected.contains(&link.head.seq)) {
        // If this fails, the next recovery corrects the header again.
        let _ = shard.write_head(&link.head).await;
        found.corrected.push(shard.layout.path(link.head.seq));
    }
    found.state.holes = super::holes::collect(setting, &chain).await;
    super::sidecars::collect(setting, &entries, &mut found).await;
    Ok(found)
}

async fn read_window(setting: &Setting, key: ShardKey, window: Window) -> Result<Vec<u8>, DiskError> {
    let (disk_queue, Window { seq, pieces, at, bytes }) = (&setting.disk_queue, window);
    let path = names::segment(setting.volume, key, seq);
    let (file, _) = disk_queue.open(path, OpenFlags::plain(OpenMode::Read)).await?;
    let stored = read_agreed(disk_queue, file, at, bytes).await;
    disk_queue.close(file).await;
    overlay_pieces(disk_queue, stored?, at..at + bytes as u64, &setting.moves(pieces)).await
}

impl Setting {
    fn moves(&self, pieces: Vec<(PieceHead, usize, u64)>) -> Vec<Move> {
        let of = |(piece, slot, slot_byte)| {
            Some(Move { slot: self.slots.get::<usize>(slot).copied()?, slot_byte, piece })
        };
        pieces.into_iter().filter_map(of).collect()
    }
}

impl Shard<'_> {
    fn disk(&self, seq: SegmentSeq) -> impl Fn(DiskError) -> Refused + use<> {
        let (key, path) = (self.layout.key, self.layout.path(seq));
        move |error| Refused { key, path: path.clone(), byte: 0, why: Refusal::Disk(error) }
    }

    /// Reads the header of every segment. Returns the listing of the directory.
    async fn read_heads(&mut self) -> Result<Vec<Entry>, Refused> {
        let disk_queue = &self.setting.disk_queue;
        let dir = names::shard(self.setting.volume, self.layout.key);
        let entries = disk_queue.list(dir.clone()).await.map_err(|error| Refused {
            key: self.layout.key,
            path: dir,
            byte: 0,
            why: Refusal::Disk(error),
        })?;
        let seqs: Vec<SegmentSeq> =
            entries.iter().filter_map(|entry| names::segment_of(&entry.name)).collect();
        let mut blocks = futures::stream::iter(seqs)
            .map(|seq| {
                let (path, disk) = (self.layout.path(seq), self.disk(seq));
                async move {
                    let (file, len) =
                        disk_queue.open(path, OpenFlags::plain(OpenMode::Read)).await.map_err(&disk)?;
                    let sound = |block: &[u8]| {
                        SegmentHead::decode(block).is_ok() || SegmentHead::correct(block).is_some()
                    };
                    let block = read_checked(disk_queue, file, (0, BLOCK as usize), sound).await;
                    disk_queue.close(file).await;
                    Ok((seq, len, block.map_err(&disk)?))
                }
            })
            .buffered(HEADS_AT_ONCE);
        let mut heads = Vec::new();
        while let Some(read) = blocks.next().await {
            heads.push(read?);
        }
        drop(blocks);
        for (seq, len, block) in heads {
            self.lengths.insert(seq, len);
            self.layout.add(seq, &block);
        }
        Ok(entries)
    }

    async fn write_head(&self, head: &SegmentHead) -> Result<(), DiskError> {
        let disk_queue = &self.setting.disk_queue;
        let (file, _) =
            disk_queue.open(self.layout.path(head.seq), OpenFlags::plain(OpenMode::Write)).await?;
        let written = disk_queue.write_bytes(file, 0, &head.encode()).await;
        let synced = disk_queue.sync(file).await;
        disk_queue.close(file).await;
        written.and(synced)
    }

    /// Replays pieces into their segments, and syncs the segments that recovery relies on.
    async fn replay(&self, chain: &[Link]) -> Result<(), Refused> {
        let disk_queue = &self.setting.disk_queue;
        for (index, link) in chain.iter().enumerate() {
            let moves = self.setting.moves(self.layout.pieces_of(link));
            let last = index + 1 == chain.len();
            if moves.is_empty() && !last {
                continue;
            }
            let seq = link.head.seq;
            let disk = self.disk(seq);
            let (file, _) = disk_queue
                .open(self.layout.path(seq), OpenFlags::plain(OpenMode::Write))
                .await
                .map_err(&disk)?;
            let done = async {
                disk_queue.lock(file, LockKind::Exclusive, self.setting.wait).await?;
                write_pieces(disk_queue, file, &moves).await?;
                let synced = disk_queue.sync(file).await;
                if synced.is_err() {
                    let _ = disk_queue.touch(names::sync_failed(self.setting.volume, self.layout.key)).await;
                }
                synced
            };
            let done = done.await;
            disk_queue.close(file).await;
            done.map_err(&disk)?;
        }
        Ok(())
    }

    /// Verifies the sealed segments after the loss of a round that may have held data of this log.
    async fn scan_sealed(&self, chain: &[Link]) -> Result<(), Refused> {
        let first = self.layout.known.first_segment.unwrap_or(0);
        for link in chain.iter().filter(|link| link.head.seq.0 >= first) {
            let Some(end) = link.end else { continue };
            let walk = Walk { epoch: link.head.epoch, byte: BLOCK, due: link.head.base, limit: end.byte };
            let scanned = self.scan(link.head.seq, walk, 0).await?;
            if scanned.end.offset < end.offset {
                let (found, durable) = (scanned.end.offset, end.offset);
                return Err(self.layout.refuse(
                    link.head.seq,
                    scanned.stopped_at,
                    Refusal::Damaged { found, durable },
                ));
            }
        }
        Ok(())
    }

    /// Finds the end of the last segment, and refuses if it is below what was durable.
    async fn judge(&self, mut chain: Vec<Link>) -> Result<(Vec<Link>, bool), Refused> {
        let Some(last) = chain.last().copied() else { return Ok((chain, false)) };
        if last.end.is_some() {
            return Ok((chain, false));
        }
        let head = last.head;
        let mark = self.layout.mark_in(&head);
        let (from, newest_ms) = match mark {
            Some(mark) => (Some((mark.place.byte, mark.end, mark.checksum)), mark.newest_ms),
            None => (None, 0),
        };
        let (byte, due, checksum) = from.unwrap_or((BLOCK, head.base, 0));
        let mut walk = Walk { epoch: head.epoch, byte, due, limit: u64::MAX };
        let mut scanned = self.scan(head.seq, walk, newest_ms).await?;
        while let Some(durable) = self.layout.resumes_by(&head, &scanned)
            && let Some(next) = scanned.next_whole.filter(|next| next.due <= durable)
        {
            walk = next;
            scanned = self.scan(head.seq, walk, scanned.end.newest_ms).await?;
            scanned.durable = scanned.durable.max(durable);
        }
        if scanned.end.byte == byte {
            scanned.end.checksum = checksum;
        }
        self.layout.judge(&head, &scanned)?;
        let start = Walk { limit: scanned.end.byte, ..walk };
        self.make_sure(&head, start, &scanned).await.map_err(self.disk(head.seq))?;
        if let Some(last) = chain.last_mut() {
            last.end = Some(scanned.end);
        }
        Ok((chain, scanned.torn))
    }

    /// Rewrites and syncs the part of the last segment that is not known to be durable, because recovery now relies on
    /// the end that it found. `start` is where the scan began.
    async fn make_sure(&self, head: &SegmentHead, start: Walk, scanned: &Scanned) -> Result<(), DiskError> {
        let disk_queue = &self.setting.disk_queue;
        let durable = self.layout.durable(head, scanned);
        let marked = self.layout.mark_in(head).is_some();
        let (head_sure, tail_sure) = (marked || durable > head.base, scanned.end.offset <= durable);
        if head_sure && tail_sure {
            return Ok(());
        }
        let path = self.layout.path(head.seq);
        let (file, _) = disk_queue.open(path, OpenFlags::plain(OpenMode::Write)).await?;
        let done = async {
            disk_queue.lock(file, LockKind::Exclusive, self.setting.wait).await?;
            if !head_sure {
                doubt::write_again(disk_queue, file, 0, BLOCK).await?;
            }
            if !tail_sure {
                let (due, byte) = scanned.place_before(durable).unwrap_or((start.due, start.byte));
                let walk = Walk { byte, due, ..start };
                let from = doubt::first_above(disk_queue, file, walk, durable).await?;
                doubt::write_again(disk_queue, file, from, scanned.end.byte).await?;
            }
            disk_queue.sync(file).await
        };
        let done = done.await;
        disk_queue.close(file).await;
        done
    }

    /// Scans a segment as far as it is readable, then searches past that for proof that more was durable.
    async fn scan(&self, seq: SegmentSeq, mut walk: Walk, newest_ms: u64) -> Result<Scanned, Refused> {
        let disk_queue = &self.setting.disk_queue;
        let disk = self.disk(seq);
        let (file, len) =
            disk_queue.open(self.layout.path(seq), OpenFlags::plain(OpenMode::Read)).await.map_err(&disk)?;
        walk.limit = walk.limit.min(len);
        let end = SegmentEnd { segment: seq, offset: walk.due, byte: walk.byte, newest_ms, checksum: 0 };
        let mut scanned = Scanned::begin(end);
        let result = scan_file(disk_queue, file, len, &mut walk, &mut scanned).await;
        disk_queue.close(file).await;
        result.map_err(&disk)?;
        Ok(scanned)
    }

    fn found(&self, chain: &[Link], torn: bool) -> Found {
        let mark = self.layout.known.mark.as_ref();
        let newest = self.layout.newest();
        let lineage = mark.map_or(0, |mark| mark.lineage.0).max(newest.map_or(0, |head| head.lineage.0));
        let segments: Vec<SealedState> = chain
            .iter()
            .enumerate()
            .filter_map(|(at, link)| {
                let (head, end) = (link.head, link.end?);
                // Replaying pieces may have extended the file since its length was read.
                let size_bytes = self
                    .lengths
                    .get(&head.seq)
                    .map_or(head.size_bytes, |len| end.byte.div_ceil(BLOCK).saturating_mul(BLOCK).max(*len));
                Some(SealedState {
                    epoch: head.epoch,
                    base: head.base,
                    end,
                    size_bytes,
                    compacted: head.compacted,
                    event_ms_max: head.event_ms_max(chain.get(at + 1).map(|next| &next.head)),
                })
            })
            .collect();
        let end =
            segments.last().map(|last| last.end.offset).or(mark.map(|mark| mark.end)).unwrap_or_default();
        let policy = self.layout.mark_in_force().map(|mark| mark.policy).or(newest.map(|head| head.policy));
        let policy = policy.unwrap_or_default();
        let replica = self.replica_state();
        // Only a leader skips offsets of a replicated log.
        let next = if replica.is_some() { end } else { self.next_offset(end, policy) };
        let first = segments.first().map_or(end, |first| first.base);
        let last = self.layout.all.iter().map(|seq| seq.0).chain(mark.map(|mark| mark.place.segment.0)).max();
        let kept: Vec<SegmentSeq> = chain.iter().map(|link| link.head.seq).collect();
        let leftovers = self
            .layout
            .all
            .iter()
            .filter(|seq| !kept.contains(seq))
            .map(|seq| self.layout.path(*seq))
            .collect();
        let state = LogState {
            key: self.layout.key,
            lineage: Lineage(lineage + 1),
            start: self.layout.known.start.max(first).min(end),
            end,
            next,
            ceiling: if policy == Fsync::OnCommit { Offset(0) } else { next },
            policy,
            segments,
            holes: Holes::default(),
            sidecars: Sidecars::new(),
            next_seq: SegmentSeq(last.unwrap_or(0) + 1),
            replica,
        };
        let moving = self.layout.mark_in_force().is_some_and(|mark| mark.kind == MarkKind::Moving);
        Found { state, leftovers, torn, corrected: Vec::new(), moving }
    }

    /// Whether writes that were not synced may be gone. A graceful shutdown leaves none.
    fn lost_unsynced(&self) -> bool {
        let known = self.layout.known;
        (self.setting.lost_unsynced || self.sync_failed || known.is_from_before(self.setting.boot))
            && !known.clean
    }

    /// The state of a replicated log, which is no longer intact if settled writes may be gone.
    fn replica_state(&self) -> Option<ReplicaState> {
        let known = self.layout.known;
        let mark = known.mark?;
        // A lineage begins with everything durable, and appends nothing before it has a durable segment header.
        let active = self.layout.newest().filter(|head| head.lineage >= mark.lineage);
        let unsynced = active.is_some_and(|head| head.policy != Fsync::OnCommit);
        let lost = (unsynced && self.lost_unsynced()) || (known.state_in_doubt && !known.clean);
        mark.replica.map(|state| {
            if lost && !planted::is(Defect::PowerLossIgnored) { state.not_intact() } else { state }
        })
    }

    /// The next offset to use. This is the ceiling if offsets below it may have been seen and then lost.
    fn next_offset(&self, end: Offset, policy: Fsync) -> Offset {
        let mark = self.layout.mark_in_force();
        let owed = mark.map(|mark| mark.next);
        let newest = self.layout.newest();
        let raised = newest.is_none_or(|head| mark.is_some_and(|mark| mark.lineage > head.lineage));
        let of_head = newest.filter(|_| !raised).map(|head| head.ceiling);
        let lost = policy != Fsync::OnCommit && self.lost_unsynced();
        let ceiling = of_head.max(mark.map(|mark| mark.ceiling)).filter(|_| lost);
        end.max(owed.unwrap_or_default()).max(ceiling.unwrap_or_default())
    }
}

const WINDOW_BYTES: usize = 512 << 10;

/// Scans a segment file. When the walk stops, it rereads once from the end of the last intact batch.
async fn scan_file(
    disk_queue: &DiskQueue,
    file: FileId,
    len: u64,
    walk: &mut Walk,
    scanned: &mut Scanned,
) -> Result<(), DiskError> {
    let mut window = Bytes::new();
    let mut window_at = walk.byte - walk.byte % BLOCK;
    let (mut sound, mut looks_again) = (*walk, false);
    loop {
        let ended = match walk.step(&window, window_at) {
            Step::Batch { batch, .. } => {
                scanned.passed(&batch, walk.byte);
                (sound, looks_again) = (*walk, false);
                continue;
            }
            Step::Need(need) => {
                let from = walk.byte - walk.byte % BLOCK;
                let want =
                    ((walk.byte - from) as usize + need.max(WINDOW_BYTES)).next_multiple_of(BLOCK as usize);
                let read = read(disk_queue, file, from, want).await?;
                if from != window_at || read.len() > window.len() {
                    (window, window_at) = (Bytes::from(read), from);
                    continue;
                }
                None
            }
            Step::End { byte, fault } => Some((byte, fault)),
        };
        if !looks_again && walk.byte < walk.limit {
            (*walk, looks_again) = (sound, true);
            (window, window_at) = (Bytes::new(), walk.byte - walk.byte % BLOCK);
            continue;
        }
        match ended {
            Some((byte, fault)) => scanned.ended(byte, fault),
            None => scanned.stopped_at = walk.byte,
        }
        break;
    }
    if scanned.stopped_at < len {
        look_behind(disk_queue, file, walk, scanned).await?;
    }
    Ok(())
}

/// Searches for intact batches after the end.
async fn look_behind(
    disk_queue: &DiskQueue,
    file: FileId,
    walk: &Walk,
    scanned: &mut Scanned,
) -> Result<(), DiskError> {
    let SegmentEnd { byte, offset, .. } = scanned.end;
    let at = byte - byte % BLOCK;
    let want = walk.limit.saturating_sub(at).min(EVIDENCE_SEARCH_BYTES).next_multiple_of(BLOCK);
    let window = read(disk_queue, file, at, want as usize).await?;
    let mut evidence = Evidence::default();
    search(&window, walk.epoch, &mut evidence);
    scanned.durable = scanned.durable.max(Offset(evidence.durable_end));
    let (due, limit) = (Offset(offset.0.saturating_add(1)), at + window.len() as u64);
    let mut resync = Resync { epoch: walk.epoch, byte, due, end: Offset(u64::MAX), limit };
    if evidence.end > offset.0
        && let Search::Batch(found) = resync.step(&window, at)
    {
        scanned.next_whole = Some(Walk { byte: resync.byte, due: found.head.base, ..*walk });
    }
    Ok(())
}
