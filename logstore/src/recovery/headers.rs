//! Rebuilds the lost segment headers of a replica from its batches. Scope: functions of one recovery or inspection.
//! Invariants: nothing is written; batches that a recycled file kept from its earlier use, or that a cut removed, never
//! become part of the log. A header that would need a guess stays lost, and the log is refused.
//! Not here: headers with one damaged byte (`layout`), unreplicated logs, whose headers also hold their ceilings
//! (`crate::repair`).
//!
//! Every batch names its epoch and its offsets, and the next header or a mark records where the segment ended. The link to
//! the previous segment comes from a scan of that segment. Batches that are damaged too are left to the other replicas.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use bytes::Bytes;
use felix_wire::id::Offset;

use super::layout::{Scanned, SegmentLayout, end_of};
use crate::checksum::Epoch;
use crate::commit::PieceHead;
use crate::field::Fields;
use crate::id::{Lineage, SegmentSeq};
use crate::limits::{BATCH_ALIGN, BLOCK, SEGMENT_BYTES_MAX};
use crate::names;
use crate::record::{BATCH_MAGIC, Batch, BatchHead, EPOCH_AT};
use crate::segment::compacted::{Cleaned, Compacted};
use crate::segment::format::{EventTimes, SegmentEnd, SegmentFault, SegmentHead};
use crate::segment::size_class;
use crate::segment::walk::{Resync, Search};

const WINDOW_BYTES: usize = 1 << 20;
/// Each epoch that is tried costs a scan of the segment.
const EPOCHS_MAX: usize = 3;
/// The position of the base offset in a batch's header.
const BATCH_BASE_AT: usize = 24;

/// Whole blocks of a segment, as they will be once `pieces` have been replayed.
pub(crate) struct Window {
    pub seq: SegmentSeq,
    pub pieces: Vec<(PieceHead, usize, u64)>,
    pub at: u64,
    pub bytes: usize,
}

/// The intact batches of one epoch in a file.
struct Contents {
    epoch: Epoch,
    /// The first batch, and whether it is at the start of the segment.
    first: Option<(BatchHead, bool)>,
    end: SegmentEnd,
    /// The end of the batch that holds the offset before the one that the scan looked for.
    reached: Option<SegmentEnd>,
    lineage: Lineage,
    removed: u64,
    file_bytes: u64,
}

struct Rebuilder<'a, R> {
    layout: &'a SegmentLayout<'a>,
    read: R,
}

/// Adds the headers that the log lacks to `layout`, as far as they can be rebuilt. `read` returns fewer bytes only at the
/// end of a segment, and `None` after an error.
pub(crate) async fn rebuild(layout: &mut SegmentLayout<'_>, read: impl AsyncFn(Window) -> Option<Vec<u8>>) {
    while layout.known.mark.is_some_and(|mark| mark.replica.is_some())
        && let Some((seq, end)) = newest_lost(layout)
        && let Some(head) = (Rebuilder { layout, read: &read }).head(seq, end).await
    {
        layout.damaged.retain(|(damaged, _)| *damaged != seq);
        layout.foreign.remove(&seq);
        layout.heads.insert(seq, head);
        layout.corrected.push(seq);
    }
}

/// The newest segment that the log lacks, with its end if the next header records it.
fn newest_lost(layout: &SegmentLayout<'_>) -> Option<(SegmentSeq, Option<SegmentEnd>)> {
    let mut lost = Vec::new();
    let chain = layout.chain(&mut lost);
    let lost = lost.iter().filter_map(|refused| names::segment_of(refused.path.name())).max()?;
    let mark = layout.mark_in_force();
    let pieces = layout.known.pieces.iter().map(|(piece, _, _)| piece);
    let current = pieces.filter(|piece| mark.is_none_or(|mark| piece.lineage >= mark.lineage));
    let named = current.map(|piece| piece.place.segment).chain(mark.map(|mark| mark.place.segment));
    let seq = named.filter(|seq| layout.newest().is_none_or(|head| head.seq < *seq)).fold(lost, Ord::max);
    let is_newer_format = |(damaged, fault): &(SegmentSeq, SegmentFault)| {
        *damaged == seq && matches!(fault, SegmentFault::Version(1..=255))
    };
    let end = chain.iter().filter_map(|link| link.head.before).find(|before| before.segment == seq);
    (layout.all.contains(&seq) && !layout.damaged.iter().any(is_newer_format)).then_some((seq, end))
}

impl Contents {
    /// Whether it has the very batch that `recorded` ends with. Checksums depend on the epoch.
    fn matches(&self, recorded: SegmentEnd) -> bool {
        self.reached.is_some_and(|end| (end.offset, end.checksum) == (recorded.offset, recorded.checksum))
    }
}

impl<R: AsyncFn(Window) -> Option<Vec<u8>>> Rebuilder<'_, R> {
    async fn head(&self, seq: SegmentSeq, sealed: Option<SegmentEnd>) -> Option<SegmentHead> {
        let known = self.layout.known;
        let mark = self.layout.mark_in_force().filter(|mark| mark.place.segment == seq);
        let recorded = sealed.or(mark.map(end_of));
        let empty = recorded.filter(|end| end.byte <= BLOCK);
        let contents = match (recorded, self.pieces(seq).next()) {
            (Some(end), _) if empty.is_none() => self.find_contents(seq, end).await?,
            // Nothing is known to be in the file, so what it holds may be from an earlier use.
            (_, Some(piece)) => self.scan(seq, piece.epoch, Offset(0)).await?,
            (Some(end), None) if sealed.is_some() || known.clean || self.stayed_empty(end).await? => {
                self.scan(seq, Epoch(0), Offset(0)).await?
            }
            _ => return None,
        };
        let (base, before) = match (empty, contents.first) {
            (Some(end), _) => (end.offset, self.link(seq, end.offset, None).await?),
            (None, Some((first, true))) => {
                (first.base, self.link(seq, first.base, Some(first.lineage)).await?)
            }
            (None, first) => self.link_across_damage(seq, &first?.0).await?,
        };
        // A repair or compaction has replaced the segment since its end was recorded.
        let replaced = recorded.filter(|end| contents.reached.is_some() && !contents.matches(*end));
        let marked =
            mark.filter(|mark| contents.first.is_none() || (mark.lineage_base..mark.end).contains(&base));
        Some(SegmentHead {
            key: self.layout.key,
            seq,
            epoch: contents.epoch,
            base,
            lineage: marked.map_or(contents.lineage, |mark| mark.lineage),
            lineage_base: base,
            size_bytes: size_class(contents.end.byte, 0, SEGMENT_BYTES_MAX),
            ceiling: Offset(0),
            policy: known.mark?.policy,
            before,
            compacted: replaced.map(|recorded| Compacted {
                end: SegmentEnd { newest_ms: recorded.newest_ms.max(contents.end.newest_ms), ..contents.end },
                removed: contents.removed,
                cleaned: Cleaned::default(),
            }),
            event_times: EventTimes::default(),
        })
    }

    /// Whether nothing was appended to the last segment between the mark that shows it empty and a crash.
    async fn stayed_empty(&self, end: SegmentEnd) -> Option<bool> {
        let known = self.layout.known;
        let window = Window { seq: end.segment, pieces: Vec::new(), at: BLOCK, bytes: BLOCK as usize };
        let block = (self.read)(window).await?;
        let base = block.get(BATCH_BASE_AT..).and_then(|bytes| Fields::new(bytes).u64());
        let continues = block.starts_with(&BATCH_MAGIC) && base == Some(end.offset.0);
        Some(!continues && !known.suspect && known.durable_of(known.mark?.lineage) <= end.offset)
    }

    /// The link of a segment that begins at `base`. The outer `None` means that it is unknown.
    async fn link(
        &self,
        seq: SegmentSeq,
        base: Offset,
        lineage: Option<Lineage>,
    ) -> Option<Option<SegmentEnd>> {
        if base <= self.layout.known.start {
            return Some(None);
        }
        let previous = self.previous(seq, base).await?;
        if let Some(end) = previous.reached {
            return (end.offset == base).then_some(Some(end));
        }
        // Its last batches are damaged, unless a segment is missing in between and this one was cut.
        let head = self.layout.heads.get(&previous.end.segment).filter(|head| head.compacted.is_none())?;
        let end = SegmentEnd { offset: base, byte: previous.file_bytes, checksum: 0, ..previous.end };
        // A segment without a time counts as having no records.
        (head.seq.0 + 1 == seq.0 || Some(head.lineage) == lineage)
            .then_some(Some(SegmentEnd { newest_ms: end.newest_ms.max(1), ..end }))
    }

    /// The base and the link of a segment whose batches before `first` are damaged.
    async fn link_across_damage(
        &self,
        seq: SegmentSeq,
        first: &BatchHead,
    ) -> Option<(Offset, Option<SegmentEnd>)> {
        let start = self.layout.known.start;
        if first.base <= start || self.layout.all.iter().all(|other| *other >= seq) {
            return Some((start.min(Offset(first.base.0.checked_sub(1)?)), None));
        }
        let Contents { end, lineage, .. } = self.previous(seq, first.base).await?;
        // Within one lineage nothing was cut, so all of the previous segment counts. Copies of batches can have lineage 0.
        let is_whole = lineage == first.lineage && lineage > Lineage(0) && end.offset < first.base;
        (is_whole && self.layout.heads.contains_key(&end.segment)).then_some((end.offset, Some(end)))
    }

    /// The newest earlier segment that begins below `base`. Those in between are empty, or left over from a cut or from
    /// compaction.
    async fn previous(&self, seq: SegmentSeq, base: Offset) -> Option<Contents> {
        let is_earlier = |other: &SegmentSeq| *other < seq && !self.layout.foreign.contains_key(other);
        let mut earlier: Vec<SegmentSeq> = self.layout.all.iter().copied().filter(is_earlier).collect();
        earlier.sort();
        for segment in earlier.into_iter().rev() {
            match self.layout.heads.get(&segment) {
                Some(head) if head.base < base => return self.scan(segment, head.epoch, base).await,
                Some(_) => {}
                None => {
                    let end = SegmentEnd { segment, offset: base, byte: 0, newest_ms: 0, checksum: 0 };
                    let found = self.find_contents(segment, end).await;
                    if found
                        .as_ref()
                        .and_then(|found| found.first)
                        .is_some_and(|(first, _)| first.base < base)
                    {
                        return found;
                    }
                }
            }
        }
        None
    }

    /// The contents of a segment that has durable batches up to `recorded`. Its first batch is therefore in a slot or in
    /// the file, unless a round is lost.
    async fn find_contents(&self, seq: SegmentSeq, recorded: SegmentEnd) -> Option<Contents> {
        if let Some(piece) = self.pieces(seq).find(|piece| piece.place.byte == BLOCK) {
            return self.scan(seq, piece.epoch, recorded.offset).await;
        }
        let window = (self.read)(Window { seq, pieces: Vec::new(), at: BLOCK, bytes: WINDOW_BYTES }).await?;
        let epoch_at = |at: usize| {
            let bytes = window.get(at..).filter(|bytes| bytes.starts_with(&BATCH_MAGIC))?;
            Fields::new(bytes.get(EPOCH_AT..)?).u64().map(Epoch)
        };
        let mut epochs: Vec<Epoch> = (0..window.len()).step_by(BATCH_ALIGN).filter_map(epoch_at).collect();
        epochs.dedup();
        let trusted = epoch_at(0).filter(|_| !self.layout.known.suspect);
        for epoch in epochs.into_iter().take(EPOCHS_MAX) {
            let contents = self.scan(seq, epoch, recorded.offset).await?;
            if contents.matches(recorded) || Some(epoch) == trusted && contents.first.is_some() {
                return Some(contents);
            }
        }
        None
    }

    fn pieces(&self, seq: SegmentSeq) -> impl Iterator<Item = &PieceHead> {
        let pieces = self.layout.known.pieces.iter().map(|(piece, _, _)| piece);
        pieces.filter(move |piece| piece.place.segment == seq)
    }

    /// Reads every intact batch of `epoch`, and notes the one that reaches the offset `wanted`.
    async fn scan(&self, seq: SegmentSeq, epoch: Epoch, wanted: Offset) -> Option<Contents> {
        let pieces = self.layout.pieces_in(seq, epoch, u64::MAX);
        let end = SegmentEnd { segment: seq, offset: Offset(0), byte: BLOCK, newest_ms: 0, checksum: 0 };
        let mut scanned = Scanned::begin(end);
        let mut contents = Contents {
            epoch,
            first: None,
            end,
            reached: None,
            lineage: Lineage(0),
            removed: 0,
            file_bytes: 0,
        };
        let mut search =
            Resync { epoch, byte: BLOCK, due: Offset(0), end: Offset(u64::MAX), limit: u64::MAX };
        let (mut window, mut window_at) = (Bytes::new(), 0);
        loop {
            match search.step(&window, window_at) {
                Search::Batch(found) => {
                    let (head, skip) = (found.head, (search.byte - window_at) as usize);
                    contents.first.get_or_insert((head, search.byte == BLOCK));
                    (search.byte, search.due) = (search.byte + found.len as u64, head.end());
                    scanned.passed(&Batch::from_bytes(&window.slice(skip..), epoch).ok()?, search.byte);
                    contents.lineage = contents.lineage.max(head.lineage);
                    contents.removed +=
                        head.kept.map_or(0, |kept| u64::from(head.count.saturating_sub(kept)));
                    if head.base < wanted && wanted <= head.end() {
                        contents.reached = Some(scanned.end);
                    }
                }
                Search::Need(need) => {
                    window_at = search.byte - search.byte % BLOCK;
                    let bytes = need.next_multiple_of(BLOCK as usize) + WINDOW_BYTES;
                    window = (self.read)(Window { seq, pieces: pieces.clone(), at: window_at, bytes })
                        .await?
                        .into();
                    if window.len() < bytes {
                        search.limit = window_at + window.len() as u64;
                    }
                }
                Search::Nothing => {
                    return Some(Contents { end: scanned.end, file_bytes: search.limit, ..contents });
                }
            }
        }
    }
}
