//! How much of its volume one log may use. Scope: one per log.
//! Owns: the log's headroom, and its claim on the reserve below the low mark.
//! Invariants: the pool is emptied before a segment is refused; only the smallest segment that holds the waiting batch
//! comes out of the reserve.
//! Not here: the free space itself (`space`), creating segments (`upkeep`).

use std::time::Duration;

use felix_runtime::clock::Tick;

use super::io::Io;
use super::pool::Pool;
use super::space::{Reserve, Space};

/// How long a copy waits before it takes the space that is kept for others. The control plane has had the leader refuse
/// new writes by then, and the leader has not yet resigned for lack of a majority.
const COPY_WAIT: Duration = Duration::from_secs(3);

/// What keeps one log from using the rest of its volume. Compaction and elections are exempt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SpaceLimit {
    /// Claims fail with `NoSpace` if a new segment would not leave this much free above the low mark.
    pub headroom: u64,
    /// Copies wait for the headroom too. Otherwise the leader may need them for a majority, so they take half of it at
    /// once, and the rest after a wait.
    pub lags: bool,
    /// Claims fail with `NoSpace`, whatever is free.
    pub refuses: bool,
}

/// The result of reserving space for a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SegmentSpace {
    /// This many bytes were reserved.
    Taken(u64),
    /// Wait for the next space check.
    Wait,
    /// There is not enough space.
    Nothing,
}

/// The space that a log wants for its next segment.
#[derive(Debug, Clone, Copy)]
pub(super) struct SegmentRequest {
    pub wanted_bytes: u64,
    /// The smallest segment that holds the waiting batch.
    pub least_bytes: u64,
    pub reserve: Option<Reserve>,
}

#[derive(Debug, Default)]
pub(super) struct LogSpace {
    pub limit: SpaceLimit,
    /// The next segment may use the reserve, because its records will free older segments.
    pub frees: bool,
    /// A copy of another replica's batch waits for room, and may use this part of the reserve.
    pub copy_waits: Option<Reserve>,
    /// The size of the segment that did not fit in the headroom.
    held_back: Option<u64>,
    /// Since when copies have lacked space, while the leader may need them.
    short_since: Option<Tick>,
}

impl LogSpace {
    /// Whether the log has reached its headroom.
    pub(crate) fn is_held_back(&self, space: &Space) -> bool {
        let headroom = self.limit.headroom;
        self.held_back.is_some_and(|size| headroom > 0 && !space.leaves(headroom, size))
    }

    pub(crate) fn is_copy_blocked(&self, space: &Space) -> bool {
        self.copy_waits.is_some() && (self.held_back.is_some() || space.is_full())
    }

    /// The part of the reserve that the next segment may use.
    pub(crate) fn take_reserve(&mut self) -> Option<Reserve> {
        std::mem::take(&mut self.frees).then_some(Reserve::Compaction).or(self.copy_waits)
    }

    /// [`reserve_on_volume`] within the log's headroom.
    pub(crate) fn reserve_segment(
        &mut self,
        request: SegmentRequest,
        space: &mut Space,
        pool: &mut Pool,
        io: &mut Io,
    ) -> SegmentSpace {
        let SegmentRequest { wanted_bytes, least_bytes, mut reserve } = request;
        let SpaceLimit { headroom, lags, .. } = self.limit;
        let is_overdue = !lags && self.short_since.is_some_and(|since| io.now >= since + COPY_WAIT);
        if is_overdue && reserve == Some(Reserve::Copy) {
            reserve = Some(Reserve::OverdueCopy);
        }
        let size = [wanted_bytes, least_bytes]
            .into_iter()
            .find(|size| headroom == 0 || space.leaves(headroom, *size));
        if size.is_none() && pool.empty(io) {
            space.wait_for_check();
            return SegmentSpace::Wait;
        }
        let exempt = reserve.is_some_and(|reserve| {
            reserve != Reserve::Copy || !lags && space.leaves(headroom / 2, least_bytes)
        });
        let result = size.or(exempt.then_some(least_bytes)).map_or(SegmentSpace::Nothing, |wanted_bytes| {
            reserve_on_volume(SegmentRequest { wanted_bytes, least_bytes, reserve }, space, pool, io)
        });
        self.held_back = size.is_none().then_some(least_bytes);
        let is_short = size.is_none() || space.is_full();
        let waits = result == SegmentSpace::Nothing && reserve == Some(Reserve::Copy);
        self.short_since = self.short_since.or(waits.then_some(io.now)).filter(|_| is_short && !lags);
        result
    }
}

/// Reserves space for the wanted segment, or else for the smallest. If neither leaves the volume above its low mark, the
/// pool is emptied. If the pool is already empty, claims are refused until the volume is back at its high mark, but the
/// smallest segment may still come out of the reserve.
fn reserve_on_volume(
    request: SegmentRequest,
    space: &mut Space,
    pool: &mut Pool,
    io: &mut Io,
) -> SegmentSpace {
    let SegmentRequest { wanted_bytes, least_bytes, reserve } = request;
    if !space.is_checked() {
        space.wait_for_check();
        return SegmentSpace::Wait;
    }
    if let Some(size) = [wanted_bytes, least_bytes].into_iter().find(|size| space.take_above_low(*size)) {
        return SegmentSpace::Taken(size);
    }
    if pool.empty(io) {
        space.wait_for_check();
        return SegmentSpace::Wait;
    }
    space.set_full(true, io);
    if reserve.is_some_and(|reserve| space.take_from_reserve(least_bytes, reserve)) {
        return SegmentSpace::Taken(least_bytes);
    }
    SegmentSpace::Nothing
}
