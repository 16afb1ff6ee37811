//! Scrubs a whole log at once, after damage was found in it or because the control plane is about to delete another replica.
//! Scope: one [`Checks`] per core and volume.
//! Invariants: checks run even if the periodic scrub is off; an order counts as carried out only after a check has read
//! everything that the log had when the order arrived, and has found no damage. Nothing is stored, so an order starts over
//! after a restart or a move.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;

use super::State;
use super::scan::{Scan, sound_view};
use crate::logs::{LogAt, LogView};
use crate::maintenance::Output;
use crate::maintenance::job::JobCx;
use crate::maintenance::pace::time_for;

/// A check reads as fast as copies within the broker may, but at least this much.
const BYTES_PER_SEC_MIN: u64 = 64 << 20;
/// How often an order looks at a log that is being repaired, or has uncommitted records.
const WAIT: Duration = Duration::from_millis(100);
/// The pause after a check that has not satisfied its order.
const RETRY: Duration = Duration::from_millis(500);

/// The logs of one volume that need a check.
#[derive(Default)]
pub(super) struct Checks {
    /// Each with its order, if it has one. Includes the log whose check is running.
    needs: BTreeMap<LogAt, Option<Order>>,
    /// The others, by when they may start.
    queue: BTreeSet<(Tick, LogAt)>,
    running: Option<Running>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Order {
    number: u64,
    /// The end of the log when the order arrived.
    end: Offset,
}

#[derive(Clone, Copy)]
struct Running {
    scan: Scan,
    /// The order that it satisfies if it finds the log sound.
    order: Option<Order>,
    /// When the next step may start, or when the step in flight started.
    due: Tick,
    bytes_per_sec: u64,
}

impl Order {
    /// Whether the control plane still waits for it.
    fn is_current(self, view: &LogView) -> bool {
        view.replica.is_some_and(|replica| replica.verification == self.number)
    }
}

impl Checks {
    pub(crate) fn due(&self) -> Option<Tick> {
        self.running.map(|running| running.due).or(self.queue.first().map(|(due, _)| *due))
    }

    pub(crate) fn suspect(&mut self, at: LogAt, cx: &mut JobCx<'_>) {
        cx.commons.suspect.insert(at);
        self.need(at, cx.env.now);
    }

    pub(crate) fn order(&mut self, at: LogAt, cx: &JobCx<'_>) {
        let Some(replica) = sound_view(at, cx).and_then(|view| view.replica) else { return };
        let order = self.need(at, cx.env.now);
        order.take_if(|old| old.number != replica.verification);
        order.get_or_insert(Order { number: replica.verification, end: replica.end });
    }

    /// Starts, continues or ends the check that is due.
    pub(crate) fn advance(&mut self, cx: &mut JobCx<'_>) -> State {
        assert_eq!(
            self.needs.len(),
            self.queue.len() + usize::from(self.running.is_some()),
            "a log that needs a check is either queued or being checked"
        );
        let Some(Running { mut scan, order, .. }) = self.running.take() else {
            self.begin(cx);
            return State::Idle;
        };
        let Some(view) = sound_view(scan.at, cx) else {
            self.forget(scan.at, cx);
            return State::Idle;
        };
        if !scan.narrow(&view) || order.is_some() && planted::is(Defect::VerifiedUnread) {
            self.end(scan.at, &view, order.filter(|_| scan.is_sound()), cx);
            return State::Idle;
        }
        let bytes_per_sec = match cx.copy_bytes_per_sec() {
            0 => u64::MAX,
            rate => rate.max(BYTES_PER_SEC_MIN),
        };
        self.running = Some(Running { scan, order, due: cx.env.now, bytes_per_sec });
        scan.start_step(&view, bytes_per_sec, cx.logs);
        State::Checking
    }

    /// Delays the next step after one that has read `bytes`, and returns its scan.
    pub(crate) fn end_step(&mut self, bytes: u64) -> Option<&mut Scan> {
        let running = self.running.as_mut()?;
        running.due += time_for(bytes, running.bytes_per_sec);
        Some(&mut running.scan)
    }

    fn need(&mut self, at: LogAt, due: Tick) -> &mut Option<Order> {
        self.needs.entry(at).or_insert_with(|| {
            self.queue.insert((due, at));
            None
        })
    }

    fn begin(&mut self, cx: &mut JobCx<'_>) {
        let Some((_, at)) = self.queue.pop_first() else { return };
        let Some(view) = sound_view(at, cx) else { return self.forget(at, cx) };
        // A replica that has just started does not know yet how much of its log is committed.
        let end = view.replica.map_or(view.committed_end, |replica| replica.end);
        let is_ready =
            |order: &Order| view.committed_end >= order.end.min(end) && !cx.commons.damaged.contains(&at);
        let (wanted, now) = (self.needs[&at], cx.env.now);
        let order = wanted.filter(is_ready);
        if order.is_some() || cx.commons.suspect.contains(&at) {
            let scan = Scan::new(at, view.start, &view, None);
            self.running = Some(Running { scan, order, due: now, bytes_per_sec: BYTES_PER_SEC_MIN });
        } else if wanted.is_some_and(|order| order.is_current(&view)) {
            self.queue.insert((now + WAIT, at));
        } else {
            self.forget(at, cx);
        }
    }

    /// `satisfied` is the order for which the check has found the log sound.
    fn end(&mut self, at: LogAt, view: &LogView, satisfied: Option<Order>, cx: &mut JobCx<'_>) {
        let order = self.needs[&at];
        self.forget(at, cx);
        if order.is_some_and(|order| Some(order) != satisfied && order.is_current(view)) {
            *self.need(at, cx.env.now + RETRY) = order;
        } else if let Some(order) = satisfied {
            cx.emit(Output::Verified { at, order: order.number });
        }
    }

    fn forget(&mut self, at: LogAt, cx: &mut JobCx<'_>) {
        self.needs.remove(&at);
        cx.commons.suspect.remove(&at);
        cx.report_repairing(at);
    }
}
