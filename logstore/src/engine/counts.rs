//! Counters and gauges of an engine. Scope: plain numbers, one set per engine.
//! Invariants: totals only rise.
//! Not here: exporting them as metrics.

use std::time::Duration;

use felix_runtime::clock::Tick;

/// The counters of an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// Rounds of the commit file that were written successfully, and their bytes.
    pub rounds: u64,
    pub round_bytes: u64,
    /// Pieces in those rounds.
    pub round_pieces: u64,
    /// Total time from submitting a round to its completion.
    pub round_time: Duration,
    /// Count, bytes and total time of pieces written directly to segments.
    pub direct: u64,
    pub direct_bytes: u64,
    pub direct_time: Duration,
    /// How often the engine chose between writing a log directly, in a round or later.
    pub routed: u64,
    /// Bytes copied from slots to segments.
    pub spilled_bytes: u64,
    /// Flushes of logs that settle before they are durable.
    pub flushes: u64,
    /// Segments retired by retention.
    pub retired: u64,
    /// Bytes of their files.
    pub retired_bytes: u64,
    /// Bytes read from segments for pages.
    pub read_bytes: u64,
    /// Operations that failed.
    pub troubles: u64,
    /// Operations that did not complete within 5 s. They may have completed later.
    pub overdue: u64,
    /// Successful checks of the volume's free space.
    pub space_requested: u64,
    /// Free bytes on the volume at the last check.
    pub free_bytes: u64,
}

impl Counts {
    pub(super) fn round(&mut self, bytes: usize, pieces: usize, started: Tick, now: Tick) {
        self.rounds += 1;
        self.round_bytes += bytes as u64;
        self.round_pieces += pieces as u64;
        self.round_time += now.saturating_since(started);
    }

    pub(super) fn direct(&mut self, bytes: usize, started: Tick, now: Tick) {
        self.direct += 1;
        self.direct_bytes += bytes as u64;
        self.direct_time += now.saturating_since(started);
    }
}

/// The current state of an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Gauges {
    pub logs: usize,
    /// Bytes held in memory until they reach their segments.
    pub memory_bytes: usize,
    pub slots: usize,
    /// Slots that are ready to be opened.
    pub slots_ready: usize,
    /// Slots set aside permanently.
    pub slots_aside: usize,
    /// The total size of all slots, and the bytes taken by rounds that are still needed.
    pub commit_bytes: u64,
    pub commit_used_bytes: u64,
    /// Bytes used of the open slot.
    pub slot_used_bytes: u64,
    /// Files kept for reuse as segments, and their bytes.
    pub pooled: usize,
    pub pool_bytes: u64,
    /// Memory of the cached indexes of segments.
    pub index_bytes: u64,
    /// Reads in flight.
    pub reads: usize,
    /// Operations that have been in flight for at least 5 s.
    pub overdue: usize,
}
