//! Chooses which of a broker's connections carries a reader or a handle's requests. Sans-io.
//! Scope: one [`RequestPath`] per handle, one [`ReaderPath`] per subscribed shard.
//! Invariants: light traffic stays on the home connection; a path is given up only after a quiet period, so it does not flap.
//! Not here: dialling (`broker`), moving a running subscription (`subscribe::switch`).

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use tokio::time::Instant;

use crate::limits::{
    BULK_BYTES, BUSY_BYTES, FILTERED_REPLAY_RECORDS, MESSAGE_BYTES, PATH_QUIET, REPLAY_BYTES, REPLAY_RECORDS,
    TRAFFIC_PERIOD,
};

/// The way to a shard's broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Path {
    /// The connection that the client has anyway. Its streams have a small receive window.
    Home,
    /// A connection to the same core, with the full window.
    Wide,
    /// A connection to the shard's core, with the full window.
    Core,
}

/// The bytes of the current period.
#[derive(Debug, Default)]
struct Meter {
    until: Option<Instant>,
    bytes: u64,
}

/// The path of one handle's requests.
#[derive(Debug, Default)]
pub(crate) struct RequestPath {
    meter: Meter,
    core_until: Option<Instant>,
    has_polled: bool,
    /// Brokers tell consumers apart by their connections, so a consumer changes its path only once.
    is_settled: bool,
}

/// What the readers of one subscription know about each other.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    bytes: AtomicU64,
    is_replay: AtomicBool,
}

/// The path of one shard's events.
#[derive(Debug)]
pub(crate) struct ReaderPath {
    quiet: Path,
    meter: Meter,
    /// The subscription's bytes when the period began.
    total_before: u64,
    /// The last frame's bytes for each offset that it covered.
    record_bytes: u64,
    /// A history of this many records is a replay.
    replay_records: u64,
    wide_until: Option<Instant>,
    core_until: Option<Instant>,
}

impl Meter {
    /// Returns whether a new period has begun.
    fn add(&mut self, now: Instant, bytes: u64) -> bool {
        let is_new = !lasts(self.until, now);
        if is_new {
            *self = Meter { until: Some(now + TRAFFIC_PERIOD), bytes: 0 };
        }
        self.bytes += bytes;
        is_new
    }
}

impl RequestPath {
    pub(crate) fn get(&self, now: Instant) -> Path {
        if self.is_settled || lasts(self.core_until, now) { Path::Core } else { Path::Home }
    }

    /// Counts a request and its response.
    pub(crate) fn count(&mut self, now: Instant, bytes: usize, is_poll: bool) {
        self.meter.add(now, bytes as u64 + MESSAGE_BYTES);
        if self.meter.bytes > BUSY_BYTES {
            self.core_until = Some(now + PATH_QUIET);
        }
        self.has_polled |= is_poll;
        self.is_settled |= self.has_polled && lasts(self.core_until, now);
    }

    /// Uses the shards' cores from now on.
    pub(crate) fn leave_home(&mut self) {
        self.is_settled = true;
    }
}

impl ReaderPath {
    /// A reader that takes the path `quiet` while it has little traffic. In a replay, it starts on the shard's core.
    pub(crate) fn new(quiet: Path, is_filtered: bool, traffic: &Traffic, now: Instant) -> Self {
        let core_until = traffic.is_replay.load(Relaxed).then(|| now + PATH_QUIET);
        Self {
            quiet,
            meter: Meter::default(),
            total_before: 0,
            record_bytes: 0,
            replay_records: if is_filtered { FILTERED_REPLAY_RECORDS } else { REPLAY_RECORDS },
            wide_until: None,
            core_until,
        }
    }

    pub(crate) fn get(&self, now: Instant) -> Path {
        match (lasts(self.core_until, now), lasts(self.wide_until, now)) {
            (true, _) => Path::Core,
            (false, true) => Path::Wide,
            (false, false) => self.quiet,
        }
    }

    /// Notes that the reader has subscribed with `backlog` records of history to read.
    pub(crate) fn subscribed(&mut self, now: Instant, backlog: u64, traffic: &Traffic) {
        if backlog >= self.replay_records {
            traffic.is_replay.store(true, Relaxed);
            self.core_until = Some(now + PATH_QUIET);
        }
    }

    /// Whether this many records are worth reading on another connection, although some are then read twice.
    pub(crate) fn is_far(&self, records: u64) -> bool {
        records.saturating_mul(self.record_bytes) >= REPLAY_BYTES
    }

    /// Counts a frame that covers `offsets` offsets, after which `backlog` records of history remain.
    pub(crate) fn count(
        &mut self,
        now: Instant,
        bytes: usize,
        offsets: u64,
        backlog: u64,
        traffic: &Traffic,
    ) {
        let bytes = bytes as u64;
        self.record_bytes = bytes / offsets.max(1);
        let is_replay = backlog >= self.replay_records || self.is_far(backlog);
        if backlog > 0 && !is_replay {
            // A short history is finished where it began.
            return;
        }
        let before = traffic.bytes.fetch_add(bytes, Relaxed);
        if self.meter.add(now, bytes) {
            self.total_before = before;
        }
        let (own_bytes, total) = (self.meter.bytes, before + bytes - self.total_before);
        let is_busy = own_bytes > BUSY_BYTES;
        // Bulk from several shards can use several cores. That of one shard would only crowd its core with subscribers.
        let is_spread_bulk = total > BULK_BYTES && own_bytes < total / 4 * 3;
        if is_busy {
            self.wide_until = Some(now + PATH_QUIET);
        }
        if is_replay || is_spread_bulk {
            self.core_until = Some(now + PATH_QUIET);
        }
    }
}

fn lasts(until: Option<Instant>, now: Instant) -> bool {
    until.is_some_and(|until| now < until)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// The paths of shards that each get a frame of the given size every millisecond, after two seconds.
    fn reader_paths<const N: usize>(frame_bytes: [usize; N], backlog: u64) -> [Path; N] {
        let (start, traffic) = (Instant::now(), Traffic::default());
        let mut readers =
            frame_bytes.map(|bytes| (ReaderPath::new(Path::Home, false, &traffic, start), bytes));
        for now in (0..2_000).map(|ms| start + MS * ms) {
            readers.iter_mut().for_each(|(path, bytes)| path.count(now, *bytes, 1, backlog, &traffic));
        }
        let end = start + MS * 2_000;
        assert!(readers.iter().all(|(path, _)| path.get(end + PATH_QUIET) == Path::Home));
        readers.map(|(path, _)| path.get(end))
    }

    #[test]
    fn a_reader_takes_its_shards_core_only_for_a_replay_or_bulk_from_several_shards() {
        assert_eq!(reader_paths([300; 48], 0), [Path::Home; 48]);
        assert_eq!(reader_paths([300], 10), [Path::Home]);
        assert_eq!(reader_paths([300], REPLAY_RECORDS), [Path::Core]);
        assert_eq!(reader_paths([1 << 20], 10), [Path::Home]);
        assert_eq!(reader_paths([1 << 20], 16), [Path::Core]);
        assert_eq!(reader_paths([2_000, 300], 0), [Path::Wide, Path::Home]);
        assert_eq!(reader_paths([1 << 20], 0), [Path::Wide]);
        assert_eq!(reader_paths([1 << 20; 4], 0), [Path::Core; 4]);
    }

    #[test]
    fn the_other_shards_of_a_replay_start_on_their_cores() {
        let (now, traffic) = (Instant::now(), Traffic::default());
        for (backlog, expected) in [(REPLAY_RECORDS - 1, Path::Home), (REPLAY_RECORDS, Path::Core)] {
            let mut first = ReaderPath::new(Path::Home, false, &traffic, now);
            first.subscribed(now, backlog, &traffic);
            assert_eq!(
                [first.get(now), ReaderPath::new(Path::Home, false, &traffic, now).get(now)],
                [expected; 2]
            );
        }
    }

    #[test]
    fn a_filtered_replay_moves_only_if_it_has_much_to_scan_or_to_receive() {
        let path = |backlog, offsets| {
            let (now, traffic) = (Instant::now(), Traffic::default());
            let mut path = ReaderPath::new(Path::Home, true, &traffic, now);
            path.subscribed(now, backlog, &traffic);
            path.count(now, 8_000, offsets, backlog, &traffic);
            path.get(now)
        };
        assert_eq!(path(FILTERED_REPLAY_RECORDS - 1, 1_000), Path::Home);
        assert_eq!(path(FILTERED_REPLAY_RECORDS, 1_000), Path::Core);
        assert_eq!(path(FILTERED_REPLAY_RECORDS - 1, 10), Path::Core);
    }

    #[test]
    fn busy_requests_take_the_shards_cores_and_only_consumers_keep_them() {
        let start = Instant::now();
        let paths = |pause: Duration, is_poll| {
            let mut path = RequestPath::default();
            (0..2_000).for_each(|number| path.count(start + pause * number, 100, is_poll));
            let end = start + pause * 2_000;
            [path.get(end), path.get(end + PATH_QUIET)]
        };
        assert_eq!(paths(MS * 2, true), [Path::Home, Path::Home]);
        assert_eq!(paths(MS / 10, false), [Path::Core, Path::Home]);
        assert_eq!(paths(MS / 10, true), [Path::Core, Path::Core]);
    }
}
