//! How many uploads one store gets at once, and their memory. Scope: one per store, on the tier thread.
//! Invariants: the limit rises only when it has been reached and the store is not slowing down; waiting uploads start in order.
//! Not here: the requests (`bucket`).

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const CONCURRENCY_MIN: usize = 4;
pub const CONCURRENCY_MAX: usize = 64;
/// The default of `offload_object_bytes`.
pub const OBJECT_BYTES: usize = if cfg!(test) { 4 << 10 } else { 4 << 20 };

/// The settings for uploads to each store.
#[derive(Clone, Copy, Debug)]
pub struct UploadSettings {
    /// An object is complete at this size. It is read whole, so it is also the unit of the cache.
    pub object_bytes: usize,
    pub memory_bytes: usize,
}

impl Default for UploadSettings {
    fn default() -> UploadSettings {
        UploadSettings { object_bytes: OBJECT_BYTES, memory_bytes: CONCURRENCY_MAX * OBJECT_BYTES }
    }
}

impl UploadSettings {
    /// The buffer of one object. The last page of batches passes `object_bytes`.
    pub fn buffer_bytes(self) -> usize {
        self.object_bytes + self.object_bytes.min(2 << 20) / 4
    }
}

/// Chooses the concurrency from how long full objects take. Sans-io.
#[derive(Debug)]
struct Window {
    limit: usize,
    /// The time of an upload while the store is not congested.
    baseline: Option<Duration>,
}

impl Window {
    /// One step for each upload, so the limit doubles in a round of them.
    fn completed(&mut self, took: Duration, saturated: bool) {
        // At the minimum, a slow upload means a slow store rather than congestion.
        let known = self.baseline.filter(|_| self.limit > CONCURRENCY_MIN);
        let baseline = *self.baseline.insert(known.map_or(took, |known| known.min(took)));
        if took > 4 * baseline {
            self.limit = CONCURRENCY_MIN.max(self.limit - 1);
        } else if took < 2 * baseline && saturated {
            self.limit = CONCURRENCY_MAX.min(self.limit + 1);
        }
    }

    fn failed(&mut self) {
        self.limit = CONCURRENCY_MIN.max(self.limit / 2);
    }
}

/// The right to fill and upload one object.
pub struct Slot {
    _request: OwnedSemaphorePermit,
    buffer: Option<OwnedSemaphorePermit>,
    /// [`Uploads::saturations`] before this slot was taken.
    saturations: u64,
}

impl Slot {
    /// The object's bytes have been dropped.
    pub fn free_buffer(&mut self) {
        self.buffer = None;
    }
}

/// The uploads to one store.
pub struct Uploads {
    pub settings: UploadSettings,
    window: RefCell<Window>,
    requests: Arc<Semaphore>,
    /// The permits of `requests`. It exceeds the limit until enough of them have been returned.
    permits: Cell<usize>,
    buffers: Arc<Semaphore>,
    /// How often the last free slot was taken. Uploads end in bursts, so few of them end while all slots are in use.
    saturations: Cell<u64>,
}

impl Uploads {
    pub fn new(settings: UploadSettings) -> Uploads {
        let buffers = (settings.memory_bytes / settings.buffer_bytes()).clamp(1, CONCURRENCY_MAX);
        Uploads {
            settings,
            window: RefCell::new(Window { limit: CONCURRENCY_MIN, baseline: None }),
            requests: Arc::new(Semaphore::new(CONCURRENCY_MIN)),
            permits: Cell::new(CONCURRENCY_MIN),
            buffers: Arc::new(Semaphore::new(buffers)),
            saturations: Cell::new(0),
        }
    }

    pub fn limit(&self) -> usize {
        self.window.borrow().limit
    }

    /// How long an uncongested upload takes, as far as is known.
    pub fn latency(&self) -> Duration {
        self.window.borrow().baseline.unwrap_or_default()
    }

    /// Waits for a free slot.
    pub async fn slot(&self) -> Slot {
        loop {
            let request = Arc::clone(&self.requests).acquire_owned().await.expect("it is never closed");
            if self.permits.get() <= self.limit() {
                let saturations = self.saturations.get();
                self.saturations.set(saturations + u64::from(self.requests.available_permits() == 0));
                let buffer = Arc::clone(&self.buffers).acquire_owned().await.ok();
                return Slot { _request: request, buffer, saturations };
            }
            self.permits.update(|permits| permits - 1);
            request.forget();
        }
    }

    pub fn completed(&self, slot: &Slot, bytes: usize, took: Duration) {
        if bytes >= self.settings.object_bytes {
            self.window.borrow_mut().completed(took, self.saturations.get() > slot.saturations);
        }
        let missing = self.limit().saturating_sub(self.permits.get());
        self.permits.update(|permits| permits + missing);
        self.requests.add_permits(missing);
    }

    pub fn failed(&self) {
        self.window.borrow_mut().failed();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const TOOK: Duration = Duration::from_millis(500);

    /// The limit after a busy while with a store that serves `capacity` uploads at full speed.
    fn settle(window: &mut Window, capacity: usize) -> usize {
        for _ in 0..500 {
            window.completed(TOOK * window.limit.max(capacity) as u32 / capacity as u32, true);
        }
        window.limit
    }

    #[test]
    fn concurrency_follows_what_the_store_can_serve() {
        let mut window = Window { limit: CONCURRENCY_MIN, baseline: None };
        assert_eq!(settle(&mut window, 8), 16);
        assert_eq!(settle(&mut window, 1_000), CONCURRENCY_MAX);
        assert_eq!(settle(&mut window, 4), 16);
        window.failed();
        assert_eq!(window.limit, 8);
    }

    #[test]
    fn concurrency_stays_low_without_a_backlog() {
        let mut window = Window { limit: CONCURRENCY_MIN, baseline: None };
        (0..100).for_each(|_| window.completed(TOOK, false));
        assert_eq!(window.limit, CONCURRENCY_MIN);
    }

    #[test]
    fn the_limit_doubles_when_a_round_of_uploads_ends_at_once() {
        let uploads = Uploads::new(UploadSettings::default());
        for limit in [8, 16, 32] {
            let slots: Vec<Slot> = std::iter::from_fn(|| uploads.slot().now_or_never()).collect();
            slots.into_iter().for_each(|slot| uploads.completed(&slot, OBJECT_BYTES, TOOK));
            assert_eq!(uploads.limit(), limit);
        }
        uploads.completed(&uploads.slot().now_or_never().unwrap(), OBJECT_BYTES, TOOK);
        assert_eq!(uploads.limit(), 32);
    }

    #[test]
    fn memory_bounds_the_objects_that_are_held() {
        let buffer = UploadSettings::default().buffer_bytes();
        let uploads =
            Uploads::new(UploadSettings { memory_bytes: 2 * buffer + 1, ..UploadSettings::default() });
        let mut slots: Vec<Slot> = std::iter::from_fn(|| uploads.slot().now_or_never()).collect();
        assert_eq!(slots.len(), 2);
        slots[0].free_buffer();
        assert!(uploads.slot().now_or_never().is_some());
    }
}
