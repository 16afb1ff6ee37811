//! Bounds the memory of one subscription or watch. Scope: per subscription or watch, shared by its shards' readers.
//! Owns: the division of `buffer_bytes` among QUIC windows, frames that are arriving, and frames that wait for the
//! application.
//! Invariants: a frame gets room before the rest of it is read, and again before it is decompressed; a frame that is
//! larger than a stage has that stage to itself; room is taken in the order of the stages, so readers cannot deadlock.
//! Not here: finding a connection with the window (`broker`).

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::client::Shared;
use crate::connection::Use;
use crate::limits::{
    ARRIVING_BYTES_MAX, DEFAULT_WINDOWS_BYTES, HOME_WINDOW_BYTES, NARROW_WINDOWS, SUBSCRIPTION_BUFFER_BYTES,
};
use crate::path::{Path, Traffic};

/// Whether a frame is still being received, or is queued for the application.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// It is being read from its QUIC stream.
    Arriving,
    /// It is complete and decompressed.
    Queued,
}

/// Memory that is returned when this is dropped.
pub type Reservation = Box<dyn Send + Sync>;

/// A budget that a process shares among its subscriptions and watches, as the gateway does.
pub trait SharedMemory: Send + Sync {
    /// The `buffer_bytes` for a reader of this many shards.
    fn buffer_bytes(&self, shards: u32) -> u32;

    /// Waits for room for a frame that does not fit the reader's own buffer. Each stage needs a budget of its own.
    fn reserve(&self, stage: Stage, bytes: usize) -> Pin<Box<dyn Future<Output = Reservation> + Send + '_>>;
}

/// The memory options of a builder.
#[derive(Clone, Default)]
pub(crate) struct BufferOptions {
    pub(crate) bytes: Option<u32>,
    pub(crate) shared: Option<Arc<dyn SharedMemory>>,
}

pub(crate) struct ReadBuffer {
    /// What the windows of all shards may add up to.
    windows_bytes: u32,
    /// The client's full window.
    window_max: u32,
    shards: AtomicU32,
    /// The application has chosen the size.
    is_explicit: bool,
    pub(crate) traffic: Traffic,
    arriving: Budget,
    queued: Budget,
    shared: Option<Arc<dyn SharedMemory>>,
}

struct Budget {
    free: Arc<Semaphore>,
    bytes: u32,
}

/// A frame's place in one stage.
pub(crate) struct Room {
    _own: Option<OwnedSemaphorePermit>,
    _shared: Option<Reservation>,
}

impl BufferOptions {
    pub(crate) fn open(self, client: &Shared, shards: u32) -> Arc<ReadBuffer> {
        Arc::new(ReadBuffer::new(self, shards, client.identity.transport.stream_window))
    }
}

impl ReadBuffer {
    fn new(BufferOptions { bytes, shared }: BufferOptions, shards: u32, window_max: u32) -> Self {
        let bytes = shared.as_ref().map(|shared| shared.buffer_bytes(shards)).or(bytes);
        let windows_bytes = bytes.map_or(DEFAULT_WINDOWS_BYTES, |bytes| bytes / 3);
        let [arriving, queued] = bytes.map_or([ARRIVING_BYTES_MAX, SUBSCRIPTION_BUFFER_BYTES], |bytes| {
            // One read can empty a window, which the broker then fills again. So each window counts twice.
            let windows = window(windows_bytes, shards, window_max).saturating_mul(shards).min(windows_bytes);
            let rest = bytes - 2 * windows;
            let arriving = (rest / 2).min(ARRIVING_BYTES_MAX);
            [arriving, rest - arriving]
        });
        let (arriving, queued) = (Budget::new(arriving), Budget::new(queued));
        let (is_explicit, traffic) = (bytes.is_some(), Traffic::default());
        Self {
            windows_bytes,
            window_max,
            shards: shards.into(),
            is_explicit,
            traffic,
            arriving,
            queued,
            shared,
        }
    }

    /// Notes that the stream has gained shards. Event streams that are open keep their windows.
    pub(crate) fn set_shards(&self, shards: u32) {
        self.shards.store(shards, Ordering::Relaxed);
    }

    /// The kind of connection that a shard's event stream needs.
    pub(crate) fn connection(&self) -> Use {
        let window = window(self.windows_bytes, self.shards.load(Ordering::Relaxed), self.window_max);
        Use::Events { narrow_window: (window < self.window_max).then_some(window) }
    }

    /// The path of a reader with little traffic. An explicit buffer always gets the window that it has room for.
    pub(crate) fn quiet_path(&self) -> Path {
        if self.is_explicit { Path::Wide } else { Path::Home }
    }

    /// The part of a shard's window that QUIC does not provide on `path`.
    pub(crate) fn read_ahead_bytes(&self, path: Path) -> usize {
        let window = self.connection().narrow_window().unwrap_or(self.window_max);
        if path == Path::Home { window.saturating_sub(HOME_WINDOW_BYTES) as usize } else { 0 }
    }

    /// The size of the largest frame that could start to arrive without waiting.
    pub(crate) fn free_for_arrivals(&self) -> usize {
        self.arriving.free.available_permits()
    }

    /// Waits for room, in the order of the calls. Cancel-safe.
    pub(crate) async fn room(&self, stage: Stage, bytes: usize) -> Room {
        let budget = if stage == Stage::Arriving { &self.arriving } else { &self.queued };
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX).clamp(1, budget.bytes);
        let _own = budget.free.clone().acquire_many_owned(permits).await.ok();
        let _shared = match self.shared.as_ref().filter(|_| bytes > budget.bytes as usize) {
            Some(shared) => Some(shared.reserve(stage, bytes).await),
            None => None,
        };
        Room { _own, _shared }
    }
}

impl Budget {
    fn new(bytes: u32) -> Self {
        let bytes = bytes.max(1);
        Self { free: Arc::new(Semaphore::new(bytes as usize)), bytes }
    }
}

/// The largest window that each shard can have, or else the smallest that there is.
fn window(windows_bytes: u32, shards: u32, window_max: u32) -> u32 {
    let ([.., smallest], share) = (NARROW_WINDOWS, windows_bytes / shards.max(1));
    let fitting = [window_max].into_iter().chain(NARROW_WINDOWS).find(|window| *window <= share);
    fitting.unwrap_or(smallest).min(window_max)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::STREAM_WINDOW_BYTES;

    /// A shard's window, and the most that the buffer holds.
    fn sizes(bytes: Option<u32>, shards: u32) -> (u32, u64) {
        let buffer = ReadBuffer::new(BufferOptions { bytes, shared: None }, shards, STREAM_WINDOW_BYTES);
        let Use::Events { narrow_window } = buffer.connection() else { panic!("an event stream") };
        let window = narrow_window.unwrap_or(STREAM_WINDOW_BYTES);
        let stages = u64::from(buffer.arriving.bytes) + u64::from(buffer.queued.bytes);
        (window, 2 * u64::from(window) * u64::from(shards) + stages)
    }

    #[test]
    fn the_parts_add_up_to_the_documented_bound() {
        for shards in (1..100).chain([128, 129, 1_024, 2_048]) {
            assert!(sizes(None, shards).1 <= 76 << 20, "{shards} shards");
            for bytes in [1, 1_000, 1 << 20, 12 << 20, 100 << 20, u32::MAX] {
                let bound = u64::from(bytes).max(u64::from(shards) * (48 << 10));
                assert!(sizes(Some(bytes), shards).1 <= bound, "{bytes} bytes, {shards} shards");
            }
        }
    }

    #[test]
    fn few_shards_keep_the_full_window_by_default() {
        let windows = [1, 8, 9, 32, 128, 4_096].map(|shards| sizes(None, shards).0 >> 10);
        assert_eq!(windows, [4_096, 4_096, 1_024, 1_024, 256, 16]);
        assert_eq!(sizes(Some(12 << 20), 1), (STREAM_WINDOW_BYTES, 12 << 20));
    }
}
