//! Decides which reads and writes a core may start on its own thread. Scope: one per core and volume.
//! Owns: this core's part of the count of requests that the process has in the drive's queue.
//! Invariants: an operation starts on the core only if the drive has just completed one, and the requests of all cores
//! fill at most half of its queue. Kernel workers start every other operation.
//! Not here: submitting (`ring`).
//!
//! When a drive's queue is full, the kernel puts the submitting thread to sleep, even for direct I/O through io_uring. A
//! worker may sleep there, but it costs two context switches. The other half of the queue is for requests that cannot be
//! counted: the file system's own, and those of other processes. They pile up only while the drive is not responding.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::BLOCK_BYTES;
use crate::clock::Tick;

/// How long a completion counts as evidence that the drive responds.
const RESPONSIVE_FOR: Duration = Duration::from_millis(10);
/// Requests that an operation may need besides those for its bytes: one at an extent boundary, and a cache flush.
const EXTRA_REQUESTS: usize = 2;

/// The requests in flight on each drive, by its directory in sysfs. Cores share the count because they share the queue.
static DRIVES: Mutex<BTreeMap<PathBuf, Arc<AtomicUsize>>> = Mutex::new(BTreeMap::new());

/// The request queue of a volume's drive. The default is an unknown queue, which leaves everything to workers.
#[derive(Debug, Default)]
pub(super) struct DriveQueue {
    /// Half of the queue's depth.
    requests_max: usize,
    /// The kernel splits an operation into requests of at least this size.
    request_bytes: usize,
    in_flight: Arc<AtomicUsize>,
    responsive_until: Option<Tick>,
}

/// The requests that one operation adds to the queue, until [`DriveQueue::leave`].
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Requests {
    count: usize,
    /// The core may start the operation without the risk of sleeping.
    pub fit: bool,
}

impl DriveQueue {
    /// The queue of the drive that holds `file`. Blocks.
    pub(crate) fn of(file: &File) -> DriveQueue {
        let device = file.metadata().map_or(0, |metadata| metadata.dev());
        let path = format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device));
        DriveQueue::read(Path::new(&path)).unwrap_or_default()
    }

    /// Returns `None` for RAID, LVM and other stacked devices, which have further limits that sysfs does not show.
    fn read(device: &Path) -> Option<DriveQueue> {
        let mut drive = fs::canonicalize(device).ok()?;
        if drive.join("partition").exists() {
            drive.pop();
        }
        if !drive.join("mq").exists() || drive.join("dm").exists() {
            return None;
        }
        let limit = |name: &str| -> Option<usize> {
            fs::read_to_string(drive.join("queue").join(name)).ok()?.trim().parse().ok()
        };
        let requests_max = limit("nr_requests")? / 2;
        // Each page of a buffer may be a segment of its own.
        let segments_bytes = limit("max_segments")?.saturating_mul(BLOCK_BYTES);
        let request_bytes = limit("max_sectors_kb")?.saturating_mul(1_024).min(segments_bytes);
        let mut drives = DRIVES.lock().unwrap_or_else(PoisonError::into_inner);
        let in_flight = drives.entry(drive).or_default().clone();
        Some(DriveQueue { requests_max, request_bytes, in_flight, responsive_until: None })
    }

    /// Counts an operation that transfers `bytes`, whoever starts it.
    pub(crate) fn enter(&self, bytes: usize, now: Tick) -> Requests {
        // Any count above the limit has the same effect, and this one cannot overflow.
        let count = bytes.div_ceil(self.request_bytes.max(1)).min(self.requests_max) + EXTRA_REQUESTS;
        let total = self.in_flight.fetch_add(count, Ordering::Relaxed) + count;
        let is_responsive = self.responsive_until.is_some_and(|until| now < until);
        Requests { count, fit: is_responsive && total <= self.requests_max }
    }

    /// Stops counting an operation that has completed.
    pub(crate) fn leave(&self, requests: Requests) {
        self.in_flight.fetch_sub(requests.count, Ordering::Relaxed);
    }

    /// Records that the drive itself, rather than the page cache, completed an operation.
    pub(crate) fn responded(&mut self, now: Tick) {
        self.responsive_until = Some(now + RESPONSIVE_FOR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Tick = Tick::ZERO;

    /// The sysfs directory of a drive with 31 requests of 256 KiB, and a partition `p1`.
    fn shallow_drive() -> tempfile::TempDir {
        let drive = tempfile::tempdir().unwrap();
        for dir in ["mq", "queue", "p1"] {
            fs::create_dir(drive.path().join(dir)).unwrap();
        }
        for (name, text) in [
            ("queue/nr_requests", "31\n"),
            ("queue/max_sectors_kb", "256\n"),
            ("queue/max_segments", "128\n"),
            ("p1/partition", "1\n"),
        ] {
            fs::write(drive.path().join(name), text).unwrap();
        }
        drive
    }

    fn responsive(device: &Path) -> DriveQueue {
        let mut queue = DriveQueue::read(device).unwrap_or_default();
        queue.responded(NOW);
        queue
    }

    #[test]
    fn cores_and_workers_share_half_of_the_queue_and_large_operations_count_as_split() {
        let drive = shallow_drive();
        let (one, other) = (responsive(drive.path()), responsive(&drive.path().join("p1")));
        // Each takes 6 of 15 requests.
        let large = [(); 3].map(|()| one.enter(1 << 20, NOW));
        assert_eq!(large.map(|requests| requests.fit), [true, true, false]);
        let fits = |bytes: usize| {
            let requests = other.enter(bytes, NOW);
            other.leave(requests);
            requests.fit
        };
        assert!(!fits(BLOCK_BYTES), "the operation that a worker started is in the queue too");
        one.leave(large[0]);
        assert!(fits(256 << 10) && !fits(260 << 10));
        large[1..].iter().for_each(|requests| one.leave(*requests));
        assert!(fits(3 << 20) && !fits(usize::MAX));
    }

    #[test]
    fn workers_start_everything_on_a_silent_or_unknown_drive() {
        let drive = shallow_drive();
        let fits = |queue: &DriveQueue, now: Tick| queue.enter(BLOCK_BYTES, now).fit;
        assert!(!fits(&DriveQueue::read(drive.path()).unwrap(), NOW), "it has not responded yet");
        let queue = responsive(drive.path());
        assert!(fits(&queue, NOW) && !fits(&queue, NOW + RESPONSIVE_FOR));
        fs::remove_dir(drive.path().join("mq")).unwrap();
        assert!(!fits(&responsive(drive.path()), NOW), "a stacked device");
        assert!(!fits(&responsive(&drive.path().join("missing")), NOW));
    }
}
