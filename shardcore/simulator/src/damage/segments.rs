//! Finds the sound batches of a log in a disk image, without relying on the broker's reads. Scope: functions.

use std::ops::Range;

use felix_logstore::checksum::Epoch;
use felix_logstore::id::ShardKey;
use felix_logstore::limits::BLOCK;
use felix_logstore::names;
use felix_logstore::record::BatchHead;
use felix_logstore::segment::format::SegmentHead;
use felix_logstore::segment::walk::{Resync, Search};
use felix_runtime::file::DiskPath;
use felix_runtime::sim::DiskImage;
use felix_wire::id::Offset;

/// One file of a log.
pub(crate) struct Segment {
    pub path: DiskPath,
    pub bytes: Vec<u8>,
    pub epoch: Epoch,
    /// The offsets that later segments have not taken over.
    pub offsets: Range<Offset>,
    pub batches: Vec<StoredBatch>,
}

/// A sound batch, and its place in its segment.
pub(crate) struct StoredBatch {
    pub head: BatchHead,
    pub bytes: Range<u64>,
}

/// The segments of a log, newest first. There are none while a move leaves the log on two volumes.
pub(crate) fn read(image: &DiskImage, key: ShardKey) -> Vec<Segment> {
    let open = |path: DiskPath| {
        let seq =
            names::segment_of(path.name()).filter(|_| names::shard_of(path.parent().name()) == Some(key))?;
        let bytes = image.read(&path).ok()?;
        let head = SegmentHead::decode(&bytes).ok().or_else(|| SegmentHead::correct(&bytes))?;
        let segment =
            Segment { path, bytes, epoch: head.epoch, offsets: head.base..head.base, batches: Vec::new() };
        (head.key == key && head.seq == seq).then_some(segment)
    };
    let mut segments: Vec<_> = image.files().into_iter().filter_map(|(path, _)| open(path)).collect();
    if segments.iter().any(|segment| segment.path.volume() != segments[0].path.volume()) {
        return Vec::new();
    }
    segments.sort_by_key(|segment| std::cmp::Reverse(names::segment_of(segment.path.name())));
    let mut end = Offset(u64::MAX);
    for segment in &mut segments {
        segment.offsets.end = end;
        end = end.min(segment.offsets.start);
        segment.find_batches();
    }
    segments
}

impl Segment {
    /// Skips damage, and the places of batches that are still only in the commit file.
    fn find_batches(&mut self) {
        let (Range { start, end }, limit) = (self.offsets.clone(), self.bytes.len() as u64);
        let mut search = Resync { epoch: self.epoch, byte: BLOCK, due: start, end, limit };
        while let Search::Batch(found) = search.step(&self.bytes, 0) {
            let bytes = search.byte..search.byte + found.len as u64;
            (search.byte, search.due) = (bytes.end, found.head.end());
            self.batches.push(StoredBatch { head: found.head, bytes });
        }
    }
}
