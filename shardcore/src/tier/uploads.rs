//! How many uploads one store gets at once, their size and their memory. Scope: one per store, on the tier thread.
//! Invariants: the limit rises above the usual only when it has been reached and the store is not slowing down; on a slow
//! link, objects shrink until an upload takes a few seconds; waiting uploads start in order, except that an urgent one passes
//! all but the first.
//! Not here: the requests (`bucket`).

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// The limit at the start. Only failures and a very slow link lower it.
const CONCURRENCY_USUAL: usize = 4;
pub(crate) const CONCURRENCY_MAX: usize = 64;
/// An upload that takes longer reduces the bytes in flight. Several such uploads must fit in one step of a backup.
pub(crate) const SLOW_AFTER: Duration = Duration::from_secs(8);
/// A link counts as slow for this long after its objects had to shrink, unless they regain their full size.
const SLOW_LINK_FOR: Duration = Duration::from_secs(600);
/// The size of the first objects, and the least that a slow link reduces it to. Smaller objects cost more requests.
const OBJECT_BYTES_FIRST: usize = 1 << 20;
const OBJECT_BYTES_MIN: usize = 256 << 10;
/// The default of `offload_object_bytes`.
pub(crate) const OBJECT_BYTES: usize = if cfg!(test) { 4 << 10 } else { 4 << 20 };

/// The settings for uploads to each store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UploadSettings {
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
    pub(crate) fn buffer_bytes(self) -> usize {
        self.object_bytes + self.object_bytes.min(2 << 20) / 4
    }
}

/// Chooses the concurrency and the size of objects from how long uploads take. Sans-io.
#[derive(Debug)]
struct Window {
    limit: usize,
    object_bytes: usize,
    object_bytes_max: usize,
    /// The time of an upload while the store is not congested.
    baseline: Option<Duration>,
    slowed_at: Option<Instant>,
    shrunk_at: Option<Instant>,
}

impl Window {
    fn new(object_bytes_max: usize) -> Window {
        let object_bytes = object_bytes_max.min(OBJECT_BYTES_FIRST);
        Window {
            limit: CONCURRENCY_USUAL,
            object_bytes,
            object_bytes_max,
            baseline: None,
            slowed_at: None,
            shrunk_at: None,
        }
    }

    /// One step for each upload, so the limit doubles in a round of them.
    fn completed(&mut self, bytes: usize, took: Duration, saturated: bool, now: Instant) {
        let is_slow_link = self.object_bytes < self.object_bytes_max
            && self.shrunk_at.is_some_and(|at| now < at + SLOW_LINK_FOR);
        // On a slow link, an upload may have been quick only because it did not share the link with the others.
        let sharers = if is_slow_link { self.limit as u32 } else { 1 };
        let has_room = 2 * sharers * took < SLOW_AFTER;
        if self.limit < CONCURRENCY_USUAL {
            self.limit += usize::from(has_room);
        } else if bytes >= self.object_bytes && has_room && self.object_bytes < self.object_bytes_max {
            self.resize(2 * self.object_bytes);
        } else if bytes >= self.object_bytes {
            // At the usual limit, a slow upload means a slow store rather than congestion.
            let known = self.baseline.filter(|_| self.limit > CONCURRENCY_USUAL);
            let baseline = *self.baseline.insert(known.map_or(took, |known| known.min(took)));
            if took > 4 * baseline {
                self.limit = CONCURRENCY_USUAL.max(self.limit - 1);
            } else if took < SLOW_AFTER.min(2 * baseline) && saturated && !is_slow_link {
                self.limit = CONCURRENCY_MAX.min(self.limit + 1);
            }
        }
    }

    fn failed(&mut self) {
        self.limit = self.limit.div_ceil(2);
    }

    /// Halves the bytes in flight, once for all the uploads that are slow at the same time.
    fn slowed(&mut self, now: Instant) {
        if self.slowed_at.is_some_and(|at| now < at + SLOW_AFTER) {
            return;
        }
        self.slowed_at = Some(now);
        if self.limit > CONCURRENCY_USUAL {
            self.limit = CONCURRENCY_USUAL.max(self.limit / 2);
        } else if self.object_bytes > OBJECT_BYTES_MIN {
            self.resize(self.object_bytes / 2);
            self.shrunk_at = Some(now);
        } else {
            self.failed();
        }
    }

    fn resize(&mut self, object_bytes: usize) {
        (self.object_bytes, self.baseline) =
            (object_bytes.max(OBJECT_BYTES_MIN).min(self.object_bytes_max), None);
    }
}

/// The right to fill and upload one object.
pub(crate) struct Slot {
    _request: OwnedSemaphorePermit,
    buffer: Option<OwnedSemaphorePermit>,
    /// They give the size of this object.
    pub settings: UploadSettings,
    /// [`Uploads::saturations`] before this slot was taken.
    saturations: u64,
}

impl Slot {
    /// The object's bytes have been dropped.
    pub(crate) fn free_buffer(&mut self) {
        self.buffer = None;
    }
}

/// The uploads to one store.
pub(crate) struct Uploads {
    pub settings: UploadSettings,
    window: RefCell<Window>,
    /// Uploads that are not urgent wait here, so that at most one of them waits for `requests`.
    queue: Mutex<()>,
    requests: Arc<Semaphore>,
    /// The permits of `requests`. It exceeds the limit until enough of them have been returned.
    permits: Cell<usize>,
    buffers: Arc<Semaphore>,
    /// How often the last free slot was taken. Uploads end in bursts, so few of them end while all slots are in use.
    saturations: Cell<u64>,
}

impl Uploads {
    pub(crate) fn new(settings: UploadSettings) -> Uploads {
        let buffers = (settings.memory_bytes / settings.buffer_bytes()).clamp(1, CONCURRENCY_MAX);
        Uploads {
            settings,
            window: RefCell::new(Window::new(settings.object_bytes)),
            queue: Mutex::new(()),
            requests: Arc::new(Semaphore::new(CONCURRENCY_USUAL)),
            permits: Cell::new(CONCURRENCY_USUAL),
            buffers: Arc::new(Semaphore::new(buffers)),
            saturations: Cell::new(0),
        }
    }

    pub(crate) fn limit(&self) -> usize {
        self.window.borrow().limit
    }

    /// How long an uncongested upload takes, as far as is known.
    pub(crate) fn latency(&self) -> Duration {
        self.window.borrow().baseline.unwrap_or_default()
    }

    /// Waits for a free slot.
    pub(crate) async fn slot(&self) -> Slot {
        self.take_slot(Some(self.queue.lock().await)).await
    }

    /// Waits for a free slot, ahead of a backlog.
    pub(crate) async fn urgent_slot(&self) -> Slot {
        self.take_slot(None).await
    }

    async fn take_slot(&self, head_of_queue: Option<MutexGuard<'_, ()>>) -> Slot {
        loop {
            let request = Arc::clone(&self.requests).acquire_owned().await.expect("it is never closed");
            if self.permits.get() <= self.limit() {
                drop(head_of_queue);
                let saturations = self.saturations.get();
                self.saturations.set(saturations + u64::from(self.requests.available_permits() == 0));
                let buffer = Arc::clone(&self.buffers).acquire_owned().await.ok();
                let settings =
                    UploadSettings { object_bytes: self.window.borrow().object_bytes, ..self.settings };
                return Slot { _request: request, buffer, settings, saturations };
            }
            self.permits.update(|permits| permits - 1);
            request.forget();
        }
    }

    pub(crate) fn completed(&self, slot: &Slot, bytes: usize, took: Duration) {
        self.window.borrow_mut().completed(
            bytes,
            took,
            self.saturations.get() > slot.saturations,
            Instant::now(),
        );
        let missing = self.limit().saturating_sub(self.permits.get());
        self.permits.update(|permits| permits + missing);
        self.requests.add_permits(missing);
    }

    /// An upload has failed, or the store has throttled a request.
    pub(crate) fn failed(&self) {
        self.window.borrow_mut().failed();
    }

    /// An upload has been in flight for another [`SLOW_AFTER`].
    pub(crate) fn slowed(&self) {
        self.window.borrow_mut().slowed(Instant::now());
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
            window.completed(
                OBJECT_BYTES,
                TOOK * window.limit.max(capacity) as u32 / capacity as u32,
                true,
                Instant::now(),
            );
        }
        window.limit
    }

    #[test]
    fn concurrency_follows_what_the_store_can_serve() {
        let mut window = Window::new(OBJECT_BYTES);
        assert_eq!(settle(&mut window, 8), 16);
        assert_eq!(settle(&mut window, 1_000), CONCURRENCY_MAX);
        assert_eq!(settle(&mut window, 4), 16);
        window.failed();
        assert_eq!(window.limit, 8);
    }

    #[test]
    fn concurrency_stays_low_without_a_backlog() {
        let mut window = Window::new(OBJECT_BYTES);
        (0..100).for_each(|_| window.completed(OBJECT_BYTES, TOOK, false, Instant::now()));
        assert_eq!(window.limit, CONCURRENCY_USUAL);
    }

    /// Runs rounds of uploads that share a link. Returns the time of the last one.
    fn share(window: &mut Window, now: &mut Instant, bytes_per_sec: usize) -> Duration {
        let mut took = Duration::ZERO;
        for _ in 0..20 {
            let (count, bytes) = (window.limit, window.object_bytes);
            took = Duration::from_secs_f64((count * bytes) as f64 / bytes_per_sec as f64);
            for period in (1..).map(|n| SLOW_AFTER * n).take_while(|period| *period < took) {
                (0..count).for_each(|_| window.slowed(*now + period));
            }
            *now += took;
            (0..count).for_each(|_| window.completed(bytes, took, true, *now));
        }
        took
    }

    #[test]
    fn a_slow_link_gets_smaller_objects_and_then_fewer_until_it_recovers() {
        let (mut window, mut now) = (Window::new(4 << 20), Instant::now());
        assert!(share(&mut window, &mut now, 250_000) <= 2 * SLOW_AFTER);
        assert!(window.object_bytes < 1 << 20 && window.limit >= CONCURRENCY_USUAL, "{window:?}");
        assert!(share(&mut window, &mut now, 40_000) <= SLOW_AFTER);
        assert_eq!((window.limit, window.object_bytes), (1, OBJECT_BYTES_MIN));
        share(&mut window, &mut now, 100_000_000);
        assert!(window.object_bytes == 4 << 20 && window.limit >= CONCURRENCY_USUAL, "{window:?}");
    }

    #[test]
    fn uploads_that_have_a_slow_link_to_themselves_do_not_widen_the_window() {
        let (mut window, mut now) = (Window::new(4 << 20), Instant::now());
        let round = share(&mut window, &mut now, 250_000);
        let settled = (window.limit, window.object_bytes);
        for sharers in 1..=CONCURRENCY_USUAL as u32 {
            window.completed(settled.1, round * sharers / CONCURRENCY_USUAL as u32, true, now);
            assert_eq!((window.limit, window.object_bytes), settled);
        }
        // The store may only have a long latency, so the window is tried again later.
        window.completed(settled.1, round / 2, true, now + SLOW_LINK_FOR);
        assert_eq!(window.object_bytes, 2 * settled.1);
    }

    #[test]
    fn small_uploads_restore_the_concurrency_after_an_outage() {
        let mut window = Window::new(OBJECT_BYTES);
        (0..5).for_each(|_| window.failed());
        assert_eq!(window.limit, 1);
        (0..10).for_each(|_| window.completed(100, TOOK, true, Instant::now()));
        assert_eq!(window.limit, CONCURRENCY_USUAL);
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
