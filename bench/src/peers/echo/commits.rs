//! Durably writes one block for each request. Scope: one file, on the echo's core.
//! Owns: the file, and the stream that each write belongs to.
//! Invariants: writes cycle over previously written blocks; each request is reported once, after its write has
//! completed.
//! Not here: creating the file (`echo`), responding (`serve`).

use std::collections::HashMap;
use std::path::Path;

use felix_runtime::executor::CoreIo;
use felix_runtime::file::{
    BLOCK_BYTES, Disk, DiskPath, Done, FileId, Files, FilesSettings, Op, OpenFlags, OpenMode, Outcome,
    SharedBuf, Token,
};

use super::COMMIT_FILE_BYTES;
use crate::sink::SinkError;
use crate::sink::serve::StreamKey;

/// Name of the file in its directory.
pub const FILE: &str = "echo-commits";
/// Memory for its one block.
pub const POOL_BYTES: usize = 1 << 20;
/// The limit on writes in flight.
pub const WRITES_MAX: usize = 64;

/// The echo's commit file and its writes in flight.
pub struct Commits {
    files: Files,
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
    pub fn open(io: &mut CoreIo, dir: &Path) -> Result<Commits, SinkError> {
        // One more than the writes, for opening.
        let settings = FilesSettings { ops_max: WRITES_MAX + 1, pool_bytes: POOL_BYTES };
        let files = Files::new(io, settings);
        let mut files = files.map_err(|_| SinkError::Other("cannot create an io_uring"))?;
        let volume = files.open_volume(dir).map_err(|error| SinkError::Write {
            path: dir.to_owned(),
            error: std::io::Error::other(error.to_string()),
        })?;
        let path = DiskPath::new(volume, FILE).map_err(|_| SinkError::Other("not a file name"))?;
        let mut block =
            files.pool().take(BLOCK_BYTES).map_err(|_| SinkError::Other("no memory for a block"))?;
        block.push_zeros(BLOCK_BYTES).fill(0x5a);
        let block = block.freeze();
        submit(&mut files, 0, Op::Open { path, flags: OpenFlags::dsync(OpenMode::Write) })?;
        let done = loop {
            if let Some(done) = files.poll_done() {
                break done;
            }
            files.hand_over();
            io.wait(None);
        };
        match done.result.map_err(|error| SinkError::Disk { what: "opening", error })? {
            Outcome::Opened { file, .. } => {
                Ok(Commits { files, file, block, next: 0, waiting: HashMap::default() })
            }
            _ => Err(SinkError::Other("opening the file returned no handle")),
        }
    }

    #[must_use]
    pub fn has_room(&self) -> bool {
        self.waiting.len() < WRITES_MAX
    }

    /// Writes a block for `who`.
    ///
    /// # Errors
    /// Too many writes are in flight.
    pub fn start_write(&mut self, who: StreamKey) -> Result<(), SinkError> {
        self.next += 1;
        let at = (self.next * BLOCK_BYTES as u64) % COMMIT_FILE_BYTES;
        submit(&mut self.files, self.next, Op::Write { file: self.file, at, data: self.block.clone() })?;
        self.waiting.insert(self.next, who);
        Ok(())
    }

    /// The next stream whose block has been written.
    ///
    /// # Errors
    /// The disk failed.
    pub fn poll(&mut self) -> Result<Option<StreamKey>, SinkError> {
        while let Some(Done { token, result }) = self.files.poll_done() {
            result.map_err(|error| SinkError::Disk { what: "a commit", error })?;
            if let Some(who) = self.waiting.remove(&token.0) {
                return Ok(Some(who));
            }
        }
        Ok(None)
    }

    /// Submits the queued writes. Call it before the core waits.
    pub fn hand_over(&mut self) {
        self.files.hand_over();
    }

    /// Waits for the writes in flight.
    pub fn close(self) {
        self.files.close();
    }
}

fn submit(files: &mut Files, token: u64, op: Op) -> Result<(), SinkError> {
    files.submit(Token(token), op).map_err(|_| SinkError::Other("too many disk operations in flight"))
}
