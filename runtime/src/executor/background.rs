//! A volume's executor for bulk reads and writes, such as those of the scrub and of copies between volumes.
//! Scope: one unpinned thread per volume, shared by all cores.
//! Owns: a glommio task queue for each [`BulkJob`], and the executor's [`Watchdog`].
//! Invariants: every accepted transfer ends with one call of its callback; a drive that hangs blocks no other executor.
//! Not here: which bytes to transfer, and how fast (the state machines of the cores).

use std::fs::File;
use std::future::poll_fn;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Once, mpsc};
use std::task::Poll;

use bytes::Bytes;
use futures::StreamExt;
use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use glommio::io::{DmaFile, DmaStreamReaderBuilder, OpenOptions};
use glommio::{GlommioError, Latency, Shares};

use super::watchdog::{Watch, Watchdog};
use super::{START_DEADLINE, dma_probe, executor_builder};
use crate::file::{BLOCK_BYTES, BulkJob};

/// An operator waits for a copy, whereas the scrub has days.
const COPY_SHARES: usize = 800;
const SCRUB_SHARES: usize = 200;
/// The executor gets a quarter of a CPU that a core keeps busy.
const NICENESS: i32 = 5;
/// The size of one request to the drive.
const REQUEST_BYTES: usize = 128 << 10;
/// Requests in flight for one transfer.
const REQUESTS_MAX: usize = 8;

/// A handle to a volume's executor. The executor ends when the last handle is dropped.
#[derive(Debug, Clone)]
pub struct Background {
    // Each core bounds its own operations in flight.
    transfers: UnboundedSender<(Transfer, Watch)>,
    watchdog: Watchdog,
}

/// One bulk read or write of a file that is open for direct I/O.
pub(crate) struct Transfer {
    pub job: BulkJob,
    pub file: Arc<File>,
    pub at: u64,
    pub direction: Direction,
}

pub(crate) enum Direction {
    Read { len: usize, done: Box<dyn FnOnce(io::Result<Bytes>) + Send> },
    Write { bytes: Bytes, done: Box<dyn FnOnce(io::Result<()>) + Send> },
}

impl Background {
    /// Starts an executor, given how many the process has already. Returns `None` if the host denies its rings.
    #[must_use]
    pub fn start(executors: u16) -> Option<Background> {
        crate::probe::executor_fits(executors).then_some(())?;
        let (transfers, waiting) = unbounded();
        let (started, starting) = mpsc::channel();
        let run = move || async move {
            // On Linux, this changes only the calling thread. A failure leaves the priority as it is.
            let _ = rustix::process::nice(NICENESS);
            let _ = started.send(poll_fn(|context| Poll::Ready(context.waker().clone())).await);
            serve(waiting).await;
        };
        drop(executor_builder("felix-volume").spawn(run).ok()?);
        let watchdog = Watchdog::start(starting.recv_timeout(START_DEADLINE).ok()?).ok()?;
        Some(Background { transfers, watchdog })
    }

    pub(crate) fn submit(&self, transfer: Transfer) {
        let sent = self.transfers.unbounded_send((transfer, self.watchdog.watch()));
        assert!(sent.is_ok(), "an executor runs as long as it has a handle");
    }
}

async fn serve(mut waiting: UnboundedReceiver<(Transfer, Watch)>) {
    let queue = |shares, name| {
        glommio::executor().create_task_queue(Shares::Static(shares), Latency::NotImportant, name)
    };
    let (copies, scrubs) = (queue(COPY_SHARES, "copy"), queue(SCRUB_SHARES, "scrub"));
    while let Some((transfer, watch)) = waiting.next().await {
        let queue = if transfer.job == BulkJob::Copy { copies } else { scrubs };
        let task = async move {
            transfer.run().await;
            drop(watch);
        };
        drop(glommio::spawn_local_into(task, queue).expect("the queue is never removed").detach());
    }
}

impl Transfer {
    /// After any failure, plain calls repeat the transfer. They report the exact errno, which glommio's errors lose.
    async fn run(self) {
        let Transfer { file, at, direction, .. } = self;
        let dma_file = reopen(&file, matches!(direction, Direction::Write { .. })).await;
        match direction {
            Direction::Read { len, done } => {
                let read = async { read_stream(dma_file?, at, len).await.ok() };
                done(read.await.map_or_else(|| read_plain(&file, at, len), Ok));
            }
            Direction::Write { bytes, done } => {
                let written = async { write_requests(dma_file?, at, &bytes).await };
                done(written.await.map_or_else(|| write_plain(&file, at, &bytes), Ok));
            }
        }
    }

    /// Runs the transfer with blocking calls, where there is no executor.
    pub(crate) fn run_blocking(self) {
        match self.direction {
            Direction::Read { len, done } => done(read_plain(&self.file, self.at, len)),
            Direction::Write { bytes, done } => done(write_plain(&self.file, self.at, &bytes)),
        }
    }
}

/// Opens the file by its descriptor, because its name may be gone, and glommio panics if a name disappears during an open.
async fn reopen(file: &File, writes: bool) -> Option<DmaFile> {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    if let Err(reason) = dma_probe::check(path.as_ref()) {
        static LOGGED: Once = Once::new();
        LOGGED.call_once(|| tracing::info!(%reason, "the scrub and copies between volumes use plain calls"));
        return None;
    }
    OpenOptions::new().read(true).write(writes).dma_open(path).await.ok()
}

async fn read_stream(file: DmaFile, at: u64, len: usize) -> Result<Bytes, GlommioError<()>> {
    if len <= REQUEST_BYTES {
        let read = file.read_at_aligned(at, len).await.map(|read| Bytes::copy_from_slice(&read));
        return file.close().await.and(read);
    }
    let builder =
        DmaStreamReaderBuilder::new(file).with_buffer_size(REQUEST_BYTES).with_read_ahead(REQUESTS_MAX);
    let mut stream = builder.with_start_pos(at).with_end_pos(at + len as u64).build();
    let mut bytes = Vec::with_capacity(len);
    let result = loop {
        match stream.get_buffer_aligned((len - bytes.len()) as u64).await {
            Ok(buffer) if buffer.is_empty() => break Ok(bytes.into()),
            Ok(buffer) => bytes.extend_from_slice(&buffer),
            Err(error) => break Err(error),
        }
    };
    stream.close().await.and(result)
}

/// `DmaStreamWriter` always starts at the beginning of its file, so it cannot continue a copy.
async fn write_requests(file: DmaFile, at: u64, bytes: &[u8]) -> Option<()> {
    let requests = bytes.chunks(REQUEST_BYTES).zip((at..).step_by(REQUEST_BYTES)).map(|(chunk, at)| {
        let mut buffer = file.alloc_dma_buffer(chunk.len());
        buffer.as_bytes_mut().copy_from_slice(chunk);
        file.write_at(buffer, at)
    });
    let results = futures::stream::iter(requests).buffer_unordered(REQUESTS_MAX);
    let written = results.fold(0, async |sum, result| sum + result.unwrap_or(0)).await;
    file.close().await.ok().filter(|()| written == bytes.len())
}

/// A zeroed buffer, and the position in it at which `len` bytes are aligned for direct I/O.
fn aligned(len: usize) -> (Vec<u8>, usize) {
    let buffer = vec![0; len + BLOCK_BYTES];
    let start = buffer.as_ptr().align_offset(BLOCK_BYTES);
    (buffer, start)
}

fn read_plain(file: &File, at: u64, len: usize) -> io::Result<Bytes> {
    let ((mut buffer, start), mut filled) = (aligned(len), 0);
    while filled < len && filled.is_multiple_of(BLOCK_BYTES) {
        match file.read_at(&mut buffer[start + filled..start + len], at + filled as u64) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Bytes::from(buffer).slice(start..start + filled))
}

fn write_plain(file: &File, at: u64, bytes: &[u8]) -> io::Result<()> {
    let (mut buffer, start) = aligned(bytes.len());
    let blocks = &mut buffer[start..start + bytes.len()];
    blocks.copy_from_slice(bytes);
    file.write_all_at(blocks, at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_and_plain_calls_transfer_the_same_bytes() {
        let file = tempfile::tempfile().unwrap();
        let bytes: Bytes = (0..300 * BLOCK_BYTES).map(|at| (at % 251) as u8).collect();
        let ranges = [(0, 1), (3, 32), (3, 33), (32, 64), (7, 200), (290, 40), (299, 2), (400, 40)];
        let ranges = ranges.map(|(at, len)| (at * BLOCK_BYTES, len * BLOCK_BYTES));
        let expected = |at: usize, len: usize| bytes.slice(at.min(bytes.len())..(at + len).min(bytes.len()));
        write_plain(&file, 0, &bytes[..BLOCK_BYTES]).unwrap();
        if crate::probe::executor_fits(0) {
            executor_builder("test").make().unwrap().run(async {
                let Some(writer) = reopen(&file, true).await else { return };
                write_requests(writer, BLOCK_BYTES as u64, &bytes[BLOCK_BYTES..]).await.unwrap();
                for (at, len) in ranges {
                    let read = read_stream(reopen(&file, false).await.unwrap(), at as u64, len).await;
                    assert!(read.unwrap() == expected(at, len), "{len} bytes at {at}");
                }
            });
        }
        write_plain(&file, 0, &bytes).unwrap();
        for (at, len) in ranges {
            assert!(read_plain(&file, at as u64, len).unwrap() == expected(at, len), "{len} bytes at {at}");
        }
    }
}
