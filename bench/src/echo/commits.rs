//! Durably writes one block for each request. Scope: one file, on the echo's core.
//! Owns: the file, and the stream that each write belongs to.
//! Invariants: writes cycle over previously written blocks; each request is reported once, after its write has
//! completed.
//! Not here: creating the file (`echo`), responding (`serve`).

use std::collections::HashMap;
use std::path::Path;

use felix_runtime::executor::CoreIo;
use felix_runtime::file::{
    BLOCK_BYTES, Disk, Done, FileId, Files, FilesSettings, Op, OpenFlags, OpenMode, SharedBuf, Token,
};

use super::COMMIT_FILE_BYTES;
use crate::raw_disk::{RawCore, RawError};
use crate::sink::serve::StreamKey;

/// Name of the file in its directory.
pub(crate) const FILE: &str = "echo-commits";
/// Memory for its one block.
pub(crate) const POOL_BYTES: usize = 1 << 20;
/// The limit on writes in flight.
pub(crate) const WRITES_MAX: usize = 64;

/// The echo's commit file and its writes in flight.
pub(crate) struct Commits {
    pub files: Files,
    file: FileId,
    block: SharedBuf,
    next: u64,
    waiting: HashMap<u64, StreamKey, foldhash::fast::RandomState>,
}

impl Commits {
    /// Opens the file in `dir`.
    ///
    /// # Errors
    /// The file is missing, or the directory does not support direct I/O.
    pub(crate) fn open(io: &mut CoreIo, dir: &Path) -> Result<Commits, RawError> {
        // One more than the writes, for opening.
        let settings = FilesSettings { ops_max: WRITES_MAX + 1, pool_bytes: POOL_BYTES };
        let (core, file) = RawCore::open(io, settings, dir, FILE, OpenFlags::dsync(OpenMode::Write))?;
        let block = core.buffer(&[0x5a; BLOCK_BYTES])?;
        Ok(Commits { files: core.files, file, block, next: 0, waiting: HashMap::default() })
    }

    #[must_use]
    pub(crate) fn has_room(&self) -> bool {
        self.waiting.len() < WRITES_MAX
    }

    /// Writes a block for `who`.
    ///
    /// # Errors
    /// Too many writes are in flight.
    pub(crate) fn start_write(&mut self, who: StreamKey) -> Result<(), RawError> {
        self.next += 1;
        let at = (self.next * BLOCK_BYTES as u64) % COMMIT_FILE_BYTES;
        let write = Op::Write { file: self.file, at, data: self.block.clone() };
        self.files
            .submit(Token(self.next), write)
            .map_err(|_| RawError::Plan("too many writes in flight"))?;
        self.waiting.insert(self.next, who);
        Ok(())
    }

    /// The next stream whose block has been written.
    ///
    /// # Errors
    /// The disk failed.
    pub(crate) fn poll(&mut self) -> Result<Option<StreamKey>, RawError> {
        while let Some(Done { token, result }) = self.files.poll_done() {
            result.map_err(|error| RawError::Disk { what: "a commit", error })?;
            if let Some(who) = self.waiting.remove(&token.0) {
                return Ok(Some(who));
            }
        }
        Ok(None)
    }
}
