//! Reads whatever is intact in a segment. Scope: one [`Reader`] per repair.
//! Invariants: a batch counts only if its checksum matches the segment's epoch and its offsets follow the batch before it,
//! so nothing from an earlier use of a recycled file is taken.
//! Not here: which segments belong to the log (`plan`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::io;

use bytes::Bytes;
use felix_runtime::file::DiskPath;
use felix_wire::id::Offset;

use crate::checksum::Epoch;
use crate::commit::PieceHead;
use crate::field::Fields;
use crate::inspect::InspectError;
use crate::inspect::files::{Overlay, Tree};
use crate::limits::{BATCH_ALIGN, BATCH_BYTES_MAX, BLOCK};
use crate::record::{Batch, BatchHead, EPOCH_AT, decode};
use crate::segment::format::SegmentHead;
use crate::segment::walk::{Resync, Search};

const WINDOW_BYTES: usize = 1 << 20;
const EIO: i32 = 5;

/// A segment to read, with the pieces of it that commit slots hold.
pub(super) struct Source {
    pub path: DiskPath,
    pub head: SegmentHead,
    pub pieces: Vec<(PieceHead, usize, u64)>,
}

pub(super) struct Reader<'a> {
    pub tree: &'a Tree,
    pub slots: Vec<DiskPath>,
}

impl Reader<'_> {
    pub(crate) fn exists(&self, path: &DiskPath) -> bool {
        self.tree.full(path).exists()
    }

    fn open(&self, path: &DiskPath, pieces: &[(PieceHead, usize, u64)]) -> Result<Overlay<'_>, InspectError> {
        let (file, len) = self.exists(path).then(|| self.tree.file(path)).transpose()?.unzip();
        Ok(Overlay::new(self.tree, (file, len.unwrap_or(0)), pieces.to_vec(), &self.slots))
    }

    /// The first `bytes` of a file.
    pub(crate) fn prefix(&self, path: &DiskPath, bytes: u64) -> Result<Vec<u8>, InspectError> {
        read(&mut self.open(path, &[])?, 0, bytes as usize).map_err(self.tree.io(path))
    }

    /// The first intact batch that starts below byte `limit`, in a segment whose epoch is unknown.
    pub(crate) fn first_batch(
        &self,
        path: &DiskPath,
        limit: u64,
    ) -> Result<Option<(Epoch, BatchHead)>, InspectError> {
        let limit = limit.min(BATCH_BYTES_MAX.into());
        let bytes = self.prefix(path, limit + u64::from(BATCH_BYTES_MAX))?;
        Ok((BLOCK as usize..limit as usize).step_by(BATCH_ALIGN).find_map(|at| {
            let epoch = Epoch(Fields::new(bytes.get(at + EPOCH_AT..)?).u64()?);
            Some((epoch, decode(bytes.get(at..)?, epoch).ok()?.head))
        }))
    }

    /// Calls `visit` with each intact batch below offset `end`, and the position where it ends.
    pub(crate) fn scan(
        &self,
        source: &Source,
        end: Offset,
        mut visit: impl FnMut(&Batch, u64) -> io::Result<()>,
    ) -> Result<(), InspectError> {
        let (epoch, failed) = (source.head.epoch, self.tree.io(&source.path));
        let mut overlay = self.open(&source.path, &source.pieces)?;
        let mut search = Resync { epoch, byte: BLOCK, due: source.head.base, end, limit: overlay.len() };
        let (mut window, mut window_at) = (Bytes::new(), 0);
        while search.due < end {
            match search.step(&window, window_at) {
                Search::Batch(found) => {
                    let batch = Batch::from_bytes(&window.slice((search.byte - window_at) as usize..), epoch);
                    (search.byte, search.due) = (search.byte + found.len as u64, found.head.end());
                    batch
                        .map_err(io::Error::other)
                        .and_then(|batch| visit(&batch, search.byte))
                        .map_err(&failed)?;
                }
                Search::Need(need) => {
                    window_at = search.byte - search.byte % BLOCK;
                    window = read(&mut overlay, window_at, need + WINDOW_BYTES).map_err(&failed)?.into();
                }
                Search::Nothing => break,
            }
        }
        Ok(())
    }
}

/// Reads from the start of a block. Blocks that the drive cannot read are returned as zeros.
fn read(overlay: &mut Overlay<'_>, at: u64, bytes: usize) -> io::Result<Vec<u8>> {
    match overlay.read(at, bytes) {
        Err(error) if error.raw_os_error() == Some(EIO) => {
            let block = BLOCK as usize;
            let blocks = (at..at + bytes as u64).step_by(block);
            Ok(blocks.flat_map(|at| overlay.read(at, block).unwrap_or_else(|_| vec![0; block])).collect())
        }
        result => result,
    }
}
