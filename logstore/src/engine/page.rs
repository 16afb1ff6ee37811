//! Reading a page of a segment. Scope: functions; each owns what it needs.
//! Owns: the window of the segment that is in memory.
//! Invariants: a page holds consecutive batches, starting with the batch that contains the requested offset; damage
//! before that offset is skipped by finding the next intact batch; damage at it is reread once, then reported with its
//! range; an index is never trusted.
//! Not here: locating an offset (`log`), tracking readers (`reads`).

use bytes::Bytes;
use felix_runtime::file::{DiskError, DiskPath, FileId, OpenFlags, OpenMode};
use felix_wire::id::Offset;

use super::seek::seek;
use crate::id::SegmentSeq;
use crate::limits::{BATCH_BYTES_MAX, BLOCK};
use crate::log::{CutError, CutPoint, FilePlan};
use crate::record::{Batch, BatchFault};
use crate::script::DiskQueue;
use crate::segment::format::SegmentEnd;
use crate::segment::walk::{Resync, Search, Step, Walk};

/// Bytes per read while searching for an offset.
const WINDOW_BYTES: usize = 256 << 10;

/// The result of reading a segment.
pub(super) struct Page {
    pub segment: SegmentSeq,
    pub batches: Vec<Batch>,
    pub error: Option<PageError>,
    pub read_bytes: u64,
    /// The base offset and position of each batch encountered, for the index.
    pub seen: Vec<(Offset, u64)>,
    /// Where the next batch, or the padding before it, begins.
    pub next: Option<(Offset, u64)>,
    /// The hint was wrong, so the index must be discarded.
    pub bad_hint: bool,
    /// A handle that was opened for this read.
    pub opened: Option<FileId>,
    /// The entries of the index file mapped for this read; `Some(None)` if that file was unusable.
    pub mapped: Option<Option<Bytes>>,
}

/// Why a page has no batches.
pub(super) enum PageError {
    /// Offsets `from..next` cannot be read. The first fault is at `byte`.
    Damaged {
        from: Offset,
        next: Offset,
        byte: u64,
        fault: BatchFault,
    },
    Disk(DiskError),
}

impl From<DiskError> for PageError {
    fn from(error: DiskError) -> PageError {
        PageError::Disk(error)
    }
}

/// Reads batches, starting with the one that holds the requested offset, until `bytes_max` (but at least one batch),
/// the plan's limit or the next damage.
pub(super) async fn read_page(
    disk_queue: &DiskQueue,
    plan: FilePlan,
    path: DiskPath,
    bytes_max: usize,
) -> Page {
    let mut page = Page {
        segment: plan.segment,
        batches: Vec::new(),
        error: None,
        read_bytes: 0,
        seen: Vec::new(),
        next: None,
        bad_hint: false,
        opened: None,
        mapped: None,
    };
    if let Err(error) = fill_page(disk_queue, plan, path, bytes_max, &mut page).await {
        page.error = Some(error);
    }
    page
}

async fn fill_page(
    disk_queue: &DiskQueue,
    mut plan: FilePlan,
    path: DiskPath,
    bytes_max: usize,
    page: &mut Page,
) -> Result<(), PageError> {
    let file = match plan.file {
        Some(file) => file,
        None => {
            let (file, _) = disk_queue.open(path, OpenFlags::plain(OpenMode::Read)).await?;
            page.opened = Some(file);
            file
        }
    };
    let found = seek(disk_queue, &plan, file).await?;
    plan.hint = found.last().copied().unwrap_or(plan.hint);
    page.seen.extend(found);
    let mut reader = Reader {
        disk_queue,
        plan,
        file,
        begun: false,
        left: bytes_max,
        window: Bytes::new(),
        window_at: 0,
        read_bytes: 0,
    };
    let result = reader.read(page).await;
    page.read_bytes = reader.read_bytes;
    result
}

/// The result of one step of a walk.
enum Next {
    /// A batch and its position.
    Batch(Batch, u64),
    /// The next batch does not fit in the page.
    Full,
    /// The position and fault of the bytes found instead of a batch.
    Stop(u64, BatchFault),
}

/// The state of one read of a segment.
struct Reader<'a> {
    disk_queue: &'a DiskQueue,
    plan: FilePlan,
    file: FileId,
    /// The page has a batch.
    begun: bool,
    /// Bytes that the page may still take.
    left: usize,
    window: Bytes,
    window_at: u64,
    read_bytes: u64,
}

impl Reader<'_> {
    async fn read(&mut self, page: &mut Page) -> Result<(), PageError> {
        let FilePlan { hint, base, base_byte, wanted, .. } = self.plan;
        let mut walk = self.walk(hint);
        // Everything before this position has been read, or skipped as damaged.
        let mut read_to = walk.byte;
        let mut is_hint = hint.1 != base_byte;
        let mut looked_again = false;
        while walk.due < self.plan.limit {
            let before = walk;
            let (byte, fault) = match self.next(&mut walk).await? {
                Next::Batch(batch, byte) => {
                    (is_hint, looked_again) = (false, false);
                    read_to = walk.byte;
                    page.seen.push((batch.head().base, byte));
                    if batch.head().end() <= wanted {
                        continue;
                    }
                    if self.begun && batch.bytes().len() > self.left {
                        return Ok(());
                    }
                    self.begun = true;
                    self.left = self.left.saturating_sub(batch.bytes().len());
                    page.batches.push(batch);
                    page.next = Some((walk.due, walk.byte));
                    continue;
                }
                Next::Full => return Ok(()),
                Next::Stop(byte, fault) => (byte, fault),
            };
            if !page.batches.is_empty() {
                // The batches before the damage are valid. The next read reports the damage.
                return Ok(());
            }
            if !std::mem::replace(&mut looked_again, true) {
                // The data may be intact on disk and corrupted in transit, so read it again.
                (walk, self.window) = (before, Bytes::new());
                continue;
            }
            if std::mem::take(&mut is_hint) {
                // Either the index or the data is wrong. Walking from the start of the segment shows which.
                page.bad_hint = true;
                page.seen.clear();
                walk = self.walk((base, base_byte));
                read_to = base_byte;
                continue;
            }
            let from = walk.due;
            let whole = self.find_whole(read_to, from).await?;
            page.seen.extend(whole);
            match whole {
                Some(whole) if whole.0 <= wanted => walk = self.walk(whole),
                whole => {
                    let next = whole.map_or(self.plan.end, |(next, _)| next);
                    return Err(PageError::Damaged { from, next, byte, fault });
                }
            }
        }
        Ok(())
    }

    fn walk(&self, (due, byte): (Offset, u64)) -> Walk {
        Walk { epoch: self.plan.epoch, byte, due, limit: self.plan.limit_byte }
    }

    /// Reads the next batch, or the fault found in its place.
    async fn next(&mut self, walk: &mut Walk) -> Result<Next, DiskError> {
        loop {
            match walk.step(&self.window, self.window_at) {
                Step::Batch { batch, byte } => return Ok(Next::Batch(batch, byte)),
                Step::End { byte, fault } => return Ok(Next::Stop(byte, fault)),
                Step::Need(need) if self.begun && need > self.left => return Ok(Next::Full),
                Step::Need(_) if self.begun && walk.byte + BLOCK > self.plan.page_end => {
                    return Ok(Next::Full);
                }
                Step::Need(need) => {
                    let ahead =
                        if walk.due < self.plan.wanted { WINDOW_BYTES.min(self.left) } else { self.left };
                    let to_page_end = self.plan.page_end.checked_sub(walk.byte - walk.byte % BLOCK);
                    let to_page_end = to_page_end.filter(|bytes| *bytes <= BATCH_BYTES_MAX.into());
                    let ahead = to_page_end.map_or(ahead, |bytes| bytes as usize);
                    if !self.fill(walk.byte, need, ahead).await? {
                        return Ok(Next::Stop(walk.byte, BatchFault::NotABatch));
                    }
                }
            }
        }
    }

    /// The base offset and position of the first intact batch at or after `byte`, given that earlier batches end at
    /// `due`.
    async fn find_whole(&mut self, byte: u64, due: Offset) -> Result<Option<(Offset, u64)>, DiskError> {
        let FilePlan { epoch, end, limit_byte: limit, .. } = self.plan;
        let mut search = Resync { epoch, byte, due, end, limit };
        loop {
            match search.step(&self.window, self.window_at) {
                Search::Batch(found) => return Ok(Some((found.head.base, search.byte))),
                Search::Need(need) if self.fill(search.byte, need, WINDOW_BYTES).await? => {}
                Search::Need(_) | Search::Nothing => return Ok(None),
            }
        }
    }

    /// Reads a window of `ahead` bytes that includes `need` bytes from `at`, if the file has them. Returns false if
    /// this yields no new data.
    async fn fill(&mut self, at: u64, need: usize, ahead: usize) -> Result<bool, DiskError> {
        let from = at - at % BLOCK;
        let want = ((at - from) as usize + need).max(ahead);
        // Do not read past the last block that is known to be written.
        let there = (self.plan.limit_byte.next_multiple_of(BLOCK) - from) as usize;
        let want = want.next_multiple_of(BLOCK as usize).min(there);
        let before = (self.window_at, self.window.len());
        // Two windows are never in memory at once.
        self.window = Bytes::new();
        self.window = self.disk_queue.read_shared(self.file, from, want).await?;
        self.read_bytes += self.window.len() as u64;
        self.window_at = from;
        Ok(from != before.0 || self.window.len() > before.1)
    }
}

/// Finds the batch boundary at offset `at`. `plan` locates the preceding offset, and `newest_ms` is the newest record
/// time in that segment.
pub(super) async fn find_cut(
    disk_queue: &DiskQueue,
    plan: FilePlan,
    path: DiskPath,
    at: Offset,
    newest_ms: u64,
) -> Result<CutPoint, CutError> {
    let page = read_page(disk_queue, plan, path, WINDOW_BYTES).await;
    if let Some(file) = page.opened {
        disk_queue.close(file).await;
    }
    if let Some(PageError::Damaged { next, .. }) = page.error
        && next == at
    {
        // The damaged batch stays until it is repaired. It ends no later than where the next one begins.
        let next_batch = page.seen.iter().find(|(base, _)| *base == at);
        let byte = next_batch.map_or(plan.limit_byte, |(_, byte)| *byte);
        let end = SegmentEnd { segment: plan.segment, offset: at, byte, newest_ms, checksum: 0 };
        return Ok(CutPoint { at, end, start_term: None });
    }
    let batch = page.batches.first().ok_or(CutError::Unreadable)?;
    let head = batch.head();
    if head.end() > at {
        return Err(CutError::InsideBatch { at, base: head.base });
    }
    let seen = page.seen.iter().find(|(base, _)| *base == head.base);
    let (_, byte) = *seen.filter(|_| head.end() == at).ok_or(CutError::Unreadable)?;
    let end = SegmentEnd {
        segment: plan.segment,
        offset: at,
        byte: byte + batch.bytes().len() as u64,
        newest_ms,
        checksum: batch.checksum(),
    };
    Ok(CutPoint { at, end, start_term: None })
}
