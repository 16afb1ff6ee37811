//! Serves a cache shard's watches: sends their events and reads the log pages that they need. Sans-io.
//! Scope: methods of a cache shard, and its state for watches. Owns: the pending pulls.
//! Invariants: a watch's first message, sent once, says that it started or why not; events are sent only in reply to a
//! pull, so a client that does not read gets no more; watches read a few pages at a time, so that other reads do not
//! wait behind them all.
//! Not here: choosing the events (`projection::cache::watch`), writing them to streams (`turn::readers`).
//!
//! Watch queues share a quarter of a core's subscriber memory. If large values exceed that, the broker ends the largest
//! watches and sends each a resume offset; a watch in the middle of a frame is reset with code 3. A watch also ends, with a
//! reason, when its shard moves or is deleted, its token expires or its log is unreadable.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use felix_logstore::record::Batch;
use felix_wire::id::Offset;

use super::CacheShard;
use crate::id::Recipient;
use crate::logs::{PageLoss, PageReader};
use crate::projection::cache::event::KeyEvent;
use crate::projection::cache::interest::Interest;
use crate::projection::cache::watch::{Next, Started, WatchFrom, WatchId, WatchLimits, WatchRefused};
use crate::projection::hash::HashState;
use crate::projection::record::BadRecord;
use crate::shard::ShardCx;
use crate::shard::mail::{Ending, ShardOutput};

/// The limits of a watch's queue while the core has enough memory.
pub const QUEUE_LIMITS: WatchLimits = WatchLimits { events_max: 1_024, bytes_max: 256 << 10 };
/// Bytes per log read for a watch, and how many such reads a shard runs at once.
const PAGE_BYTES: usize = 128 << 10;
const READS_MAX: usize = 4;
/// Keys checked per turn for watches that start with the current values.
const COLLECT_SLOTS: u32 = 4_096;

/// A request about a watch, which the sender's token identifies.
#[derive(Debug)]
pub enum WatchRequest {
    /// Gets one reply: `Started`, `Refused` or `Back`.
    Begin { interest: Interest, from: WatchFrom },
    /// Gets one reply: `Events` or `Ended`, when either is available.
    Pull { bytes_max: usize },
    /// The client is gone. Gets no reply.
    End,
}

/// A shard's reply to a watch request.
#[derive(Debug)]
pub enum WatchReply {
    /// The shard is not served here at that generation, or not yet.
    Back(WatchRequest),
    Started(Started),
    Refused(WatchNo),
    /// At least one event.
    Events(Vec<Arc<KeyEvent>>),
    /// The last message of the watch.
    Ended(WatchEnd),
}

/// Why a watch was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchNo {
    Refused(WatchRefused),
    /// The log holds invalid records, so the shard is not served.
    Broken(Arc<str>),
}

/// Why a watch ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEnd {
    /// A new watch can resume from this offset.
    Lagged {
        resume_from: Offset,
    },
    /// A page that the watch needs cannot be read.
    Lost(PageLoss),
    /// The log holds a record that is not a valid cache record.
    Unreadable(BadRecord),
    Shard(Ending),
}

/// The recipient of a watch's events.
#[derive(Debug)]
struct Watcher {
    to: Recipient,
    begun: bool,
    /// The byte limit of its pending pull, if any.
    wanted: Option<usize>,
    /// It is queued for a page read.
    in_line: bool,
    lost: Option<PageLoss>,
}

/// A shard's state for its watches, apart from their events.
#[derive(Debug)]
pub(crate) struct Watchers {
    all: HashMap<WatchId, Watcher, HashState>,
    by_token: HashMap<Recipient, WatchId, HashState>,
    line: VecDeque<WatchId>,
    reads: usize,
    limits: WatchLimits,
    /// No page is read while the queues together hold more than this.
    bytes_max: usize,
    skew_ms: i64,
}

impl Default for Watchers {
    fn default() -> Watchers {
        let (all, by_token) = (HashMap::default(), HashMap::default());
        let (line, limits, bytes_max) = (VecDeque::new(), QUEUE_LIMITS, usize::MAX);
        Watchers { all, by_token, line, reads: 0, skew_ms: 0, limits, bytes_max }
    }
}

impl Watchers {
    /// Pages of the log that are being read.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn reads(&self) -> usize {
        self.reads
    }

    fn remove(&mut self, watch: WatchId) -> Option<Watcher> {
        let watcher = self.all.remove(&watch)?;
        self.by_token.remove(&watcher.to);
        Some(watcher)
    }
}

impl CacheShard {
    /// Handles a watch request from `from`. Call `notify_watches` afterwards.
    pub fn watch(&mut self, from: Recipient, request: WatchRequest, cx: &mut ShardCx<'_>) {
        match request {
            WatchRequest::Begin { interest, from: start } => self.begin_watch(from, interest, start, cx),
            WatchRequest::Pull { bytes_max } => {
                let Some(watch) = self.watchers.by_token.get(&from).copied() else { return };
                if let Some(watcher) = self.watchers.all.get_mut(&watch) {
                    watcher.wanted = Some(bytes_max);
                }
                self.serve_watch(watch, cx);
            }
            WatchRequest::End => {
                if let Some(watch) = self.watchers.by_token.get(&from).copied() {
                    self.forget_watch(watch);
                }
            }
        }
    }

    fn begin_watch(&mut self, to: Recipient, interest: Interest, from: WatchFrom, cx: &mut ShardCx<'_>) {
        match self.cache.watch(interest, from, self.watchers.limits) {
            Ok(watch) => {
                let watcher = Watcher { to, begun: false, wanted: None, in_line: false, lost: None };
                self.watchers.all.insert(watch, watcher);
                self.watchers.by_token.insert(to, watch);
            }
            Err(why) => {
                self.send_to_watch(to, WatchReply::Refused(WatchNo::Refused(why)), cx);
            }
        }
    }

    /// Whether `notify_watches` has something to do.
    pub(crate) fn is_watch_ready(&self) -> bool {
        self.cache.is_watch_ready()
    }

    /// Serves the watches that have become ready.
    pub(crate) fn notify_watches(&mut self, cx: &mut ShardCx<'_>) {
        for watch in self.cache.take_ready() {
            self.serve_watch(watch, cx);
        }
    }

    /// Whether current values are being collected for watches.
    pub(crate) fn is_collecting(&self) -> bool {
        self.cache.is_collecting()
    }

    /// Runs one step of collecting current values. Call `notify_watches` afterwards.
    pub fn collect(&mut self) {
        self.cache.collect(COLLECT_SLOTS);
    }

    /// How many watches there are, and the bytes of their queues.
    pub fn watches(&self) -> (usize, usize) {
        (self.cache.watches(), self.cache.watch_bytes())
    }

    /// Sets the byte limit of each queue, capped by `QUEUE_LIMITS`, and the total above which log reads pause.
    pub(crate) fn set_watch_bytes_max(&mut self, each: usize, all: usize) {
        self.watchers.bytes_max = all;
        let bytes_max = each.min(QUEUE_LIMITS.bytes_max);
        if self.watchers.limits.bytes_max != bytes_max {
            self.watchers.limits.bytes_max = bytes_max;
            self.cache.set_watch_limits(self.watchers.limits);
        }
    }

    /// Resumes log reads for watches. If undrained queues are blocking them, ends the largest watches with a resume
    /// offset. Call `notify_watches` afterwards.
    pub(crate) fn relieve_watches(&mut self, cx: &mut ShardCx<'_>) {
        if self.watchers.line.is_empty() {
            return;
        }
        if self.watchers.reads == 0 && self.cache.watch_bytes() > self.watchers.bytes_max {
            let mut sizes: Vec<(usize, WatchId)> =
                self.cache.watch_sizes().map(|(watch, bytes)| (bytes, watch)).collect();
            sizes.sort_unstable();
            while self.cache.watch_bytes() > self.watchers.bytes_max / 2
                && let Some((_, watch)) = sizes.pop()
            {
                self.cache.lag_watch(watch);
            }
        }
        self.read_for_watches(cx);
    }

    /// Sends a watch its start reply, if that is pending, and the events that it has pulled.
    fn serve_watch(&mut self, watch: WatchId, cx: &mut ShardCx<'_>) {
        let Some(watcher) = self.watchers.all.get_mut(&watch) else { return self.cache.unwatch(watch) };
        let to = watcher.to;
        match self.cache.take_started(watch) {
            Some(Ok(started)) => {
                watcher.begun = true;
                self.send_to_watch(to, WatchReply::Started(started), cx);
            }
            Some(Err(why)) => {
                self.forget_watch(watch);
                return self.send_to_watch(to, WatchReply::Refused(WatchNo::Refused(why)), cx);
            }
            None if !watcher.begun => return,
            None => {}
        }
        self.send_events(watch, to, cx);
        self.want_page(watch, cx);
    }

    /// Sets steady time minus wall time, so that watches can report expiries in wall time.
    pub(crate) fn set_clock_skew(&mut self, skew_ms: i64) {
        self.watchers.skew_ms = skew_ms;
    }

    fn send_events(&mut self, watch: WatchId, to: Recipient, cx: &mut ShardCx<'_>) {
        let Some(watcher) = self.watchers.all.get_mut(&watch) else { return };
        let Some(bytes_max) = watcher.wanted else { return };
        let (mut events, mut bytes) = (Vec::new(), 0);
        let mut end = None;
        while bytes < bytes_max {
            match self.cache.next_event(watch) {
                Next::Event(event) => {
                    bytes += event.cost();
                    event.prepare_frame(self.watchers.skew_ms, self.versions);
                    events.push(event);
                    continue;
                }
                Next::Nothing => end = watcher.lost.map(WatchEnd::Lost),
                Next::Lagged { resume_from } => end = Some(WatchEnd::Lagged { resume_from }),
                Next::Unreadable(bad) => end = Some(WatchEnd::Unreadable(bad)),
            }
            break;
        }
        if !events.is_empty() {
            watcher.wanted = None;
            self.send_to_watch(to, WatchReply::Events(events), cx);
        }
        if let Some(end) = end {
            self.forget_watch(watch);
            self.send_to_watch(to, WatchReply::Ended(end), cx);
        }
    }

    /// Queues a log read for a watch that needs one.
    fn want_page(&mut self, watch: WatchId, cx: &mut ShardCx<'_>) {
        let Some(watcher) = self.watchers.all.get_mut(&watch) else { return };
        if watcher.in_line || watcher.lost.is_some() || !self.cache.needs_page(watch) {
            return;
        }
        watcher.in_line = true;
        self.watchers.line.push_back(watch);
        self.read_for_watches(cx);
    }

    fn read_for_watches(&mut self, cx: &mut ShardCx<'_>) {
        let Some([log, _]) = &self.logs else { return };
        while self.watchers.reads < READS_MAX
            && self.cache.watch_bytes() <= self.watchers.bytes_max
            && let Some(watch) = self.watchers.line.pop_front()
        {
            let Some(watcher) = self.watchers.all.get_mut(&watch) else { continue };
            watcher.in_line = false;
            let Some(from) = self.cache.wants_page(watch) else { continue };
            let until = log.committed_end();
            let reader = PageReader::Watch { watch, until };
            let bytes = PAGE_BYTES.min(self.watchers.limits.bytes_max / 2);
            log.read(reader, from..until, bytes.max(1), cx);
            self.watchers.reads += 1;
        }
    }

    /// Takes a page that a watch requested, read up to `until` or the end of its last batch. Call `notify_watches`
    /// afterwards.
    pub(crate) fn watch_page(
        &mut self,
        watch: WatchId,
        until: Offset,
        read: Result<&[Batch], &PageLoss>,
        cx: &mut ShardCx<'_>,
    ) {
        self.watchers.reads -= 1;
        match read {
            Ok(batches) => {
                let end = batches.last().map_or(until, |batch| batch.head().end());
                self.cache.take_page(watch, batches, end);
            }
            Err(PageLoss::TooOld(start)) => self.cache.no_page(watch, *start),
            Err(loss) => {
                if let Some(watcher) = self.watchers.all.get_mut(&watch) {
                    watcher.lost = Some(*loss);
                }
            }
        }
        self.serve_watch(watch, cx);
        self.read_for_watches(cx);
    }

    /// Ends and notifies all watches, because the shard is closing.
    pub(super) fn end_watches(&mut self, why: Ending, cx: &mut ShardCx<'_>) {
        for (watch, watcher) in std::mem::take(&mut self.watchers.all) {
            self.cache.unwatch(watch);
            let reply = WatchReply::Ended(WatchEnd::Shard(why));
            self.send_to_watch(watcher.to, reply, cx);
        }
        self.watchers = Watchers::default();
    }

    fn forget_watch(&mut self, watch: WatchId) {
        self.watchers.remove(watch);
        self.cache.unwatch(watch);
    }

    fn send_to_watch(&self, to: Recipient, reply: WatchReply, cx: &mut ShardCx<'_>) {
        self.instance.send(to.core, ShardOutput::Watch { token: to.token, reply }, cx.out);
    }
}
