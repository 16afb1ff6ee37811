//! The objects that were read last, checked and decoded. Scope: per process, on the tier thread.
//! Invariants: concurrent readers of an object share one download; failures are not kept; read-ahead never evicts what
//! a reader still needs.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use felix_logstore::record::Batch;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::bucket::DOWNLOADS_MAX;
use super::error::Result;
use super::manifest::Extent;
use super::uploads::OBJECT_BYTES;

/// The least that an entry counts, which bounds their number.
const ENTRY_BYTES_MIN: u64 = OBJECT_BYTES as u64 / 64;
/// A reader that pauses for longer is assumed to have left.
const NEEDED_FOR: Duration = Duration::from_secs(10);

/// The contents of an object. One of the two is empty.
#[derive(Debug, Default)]
pub(crate) struct Object {
    pub batches: Vec<Batch>,
    pub entries: Vec<Extent>,
}

#[derive(Default)]
struct Entry {
    object: OnceCell<Result<Rc<Object>>>,
    used: Cell<u64>,
    bytes: Cell<u64>,
    /// `None` once a reader has reached its end.
    needed_until: Cell<Option<Instant>>,
}

impl Entry {
    fn is_needed(&self, now: Instant) -> bool {
        self.needed_until.get().is_some_and(|until| now < until)
    }
}

/// A bounded cache of decoded objects, shared by all readers.
pub(crate) struct Cache {
    bytes_max: u64,
    /// What a download is expected to take.
    object_bytes: u64,
    /// By the name of the object, which is random.
    entries: RefCell<HashMap<String, Rc<Entry>>>,
    uses: Cell<u64>,
}

impl Cache {
    pub(crate) fn new(bytes_max: u64) -> Cache {
        Cache {
            bytes_max,
            object_bytes: OBJECT_BYTES as u64,
            entries: RefCell::default(),
            uses: Cell::new(0),
        }
    }

    pub(crate) fn for_objects_of(self, bytes: usize) -> Cache {
        Cache { object_bytes: bytes as u64, ..self }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.entries.borrow().values().map(|entry| entry.bytes.get()).sum()
    }

    /// Whether the object is cached or being downloaded.
    pub(crate) fn contains(&self, name: &str) -> bool {
        self.entries.borrow().contains_key(name)
    }

    /// Whether another object would fit into half of the cache, together with those that readers still need.
    pub(crate) fn has_room_ahead(&self) -> bool {
        let (entries, now) = (self.entries.borrow(), Instant::now());
        let needed = entries.values().filter(|entry| entry.is_needed(now));
        let bytes = needed
            .map(|entry| if entry.object.initialized() { entry.bytes.get() } else { self.object_bytes });
        bytes.sum::<u64>() + self.object_bytes <= self.bytes_max / 2
    }

    /// A reader has passed the object, which may now be evicted before the others.
    pub(crate) fn passed(&self, name: &str) {
        self.entries.borrow().get(name).inspect(|entry| entry.needed_until.set(None));
    }

    pub(crate) async fn get(
        &self,
        name: &str,
        load: impl Future<Output = Result<Object>>,
    ) -> Result<Rc<Object>> {
        let entry = Rc::clone(self.entries.borrow_mut().entry(name.to_owned()).or_default());
        self.uses.update(|uses| uses + 1);
        entry.used.set(self.uses.get());
        entry.needed_until.set(Some(Instant::now() + NEEDED_FOR));
        let download = async || {
            self.evict();
            load.await.map(Rc::new)
        };
        let result = entry.object.get_or_init(download).await.clone();
        match &result {
            Ok(object) if entry.bytes.get() == 0 => {
                let batches = object.batches.iter().map(|batch| batch.bytes().len() + size_of::<Batch>());
                let bytes = batches.sum::<usize>() + 2 * size_of_val(&*object.entries);
                entry.bytes.set(ENTRY_BYTES_MIN.max(bytes as u64));
                self.evict();
            }
            Ok(_) => {}
            Err(_) => _ = self.entries.borrow_mut().remove(name),
        }
        result
    }

    /// Leaves room for the downloads in flight, up to half of the cache.
    fn evict(&self) {
        let (mut bytes, now) = (self.bytes(), Instant::now());
        let mut entries = self.entries.borrow_mut();
        // A download whose readers have all given up leaves an empty entry.
        entries.retain(|_, entry| entry.bytes.get() > 0 || Rc::strong_count(entry) > 1);
        let downloads = entries.values().filter(|entry| entry.bytes.get() == 0).take(DOWNLOADS_MAX).count();
        let reserved = (downloads as u64 * self.object_bytes).min(self.bytes_max / 2);
        while bytes + reserved > self.bytes_max
            && let Some((name, oldest)) = entries
                .iter()
                .filter(|(_, entry)| entry.bytes.get() > 0)
                .min_by_key(|(_, entry)| (entry.is_needed(now), entry.used.get()))
        {
            bytes -= oldest.bytes.get();
            let name = name.clone();
            entries.remove(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::task::unconstrained;

    use super::*;

    #[tokio::test]
    async fn downloads_in_flight_take_up_to_half_of_the_cache() {
        let size = 4 * OBJECT_BYTES as u64;
        let cache = Cache::new(size);
        for name in 0..size / ENTRY_BYTES_MIN {
            cache.get(&name.to_string(), async { Ok(Object::default()) }).await.unwrap();
        }
        assert!(cache.bytes() > size / 4 * 3);
        let mut downloads = Vec::new();
        for (name, cached) in [("a", size / 4 * 3), ("b", size / 2), ("c", size / 2)] {
            // Tokio could otherwise yield before the download starts.
            let mut download = Box::pin(unconstrained(cache.get(name, std::future::pending())));
            assert!((&mut download).now_or_never().is_none());
            downloads.push(download);
            assert_eq!(cache.bytes(), cached);
        }
    }
}
