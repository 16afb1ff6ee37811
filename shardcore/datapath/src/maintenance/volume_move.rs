//! Moves a core's logs to other volumes. Scope: one [`VolumeMoves`] per core.
//! Invariants: every `Start` and `Resolve` order ends with one `Ended` report; a log that was released for a transfer
//! goes back to the admin thread before that; a copy starts only once the move holds the lease of its log.
//! Not here: the steps (`felix_logstore::transfer`), pausing the shard (`turn::core::moves`).

use std::collections::BTreeMap;
use std::time::Duration;

use felix_logstore::id::ShardKey;
use felix_logstore::transfer::{self, StepResult, Transfer, TransferError};
use felix_runtime::clock::Tick;

use super::Output;
use super::job::{Job, JobCx};
use super::leases::{Access, LogLease, Status};
use crate::admin_messages::{FromCore, TransferOrder, TransferReport};
use crate::count::counters::Counter;
use crate::id::{LogRole, ShardId};
use crate::logs::{Grant, LogSource};

const PROGRESS_EVERY: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct VolumeMoves {
    moves: BTreeMap<ShardKey, Move>,
}

/// One log's transfer on its core.
struct Move {
    key: ShardKey,
    transfer: Transfer,
    lease: LogLease,
    state: State,
    reported_ready: bool,
    report_at: Tick,
}

/// Who has the log.
enum State {
    /// Its engine or the admin thread.
    InUse,
    /// The transfer takes it once it is released.
    Finishing,
    Released(LogSource),
}

impl Job for VolumeMoves {
    /// Starts the steps that are due, and reports progress.
    fn poll(&mut self, cx: &mut JobCx<'_>) {
        for (_, ended) in Vec::from_iter(self.moves.extract_if(.., |_, moving| !moving.advance(cx))) {
            assert!(!matches!(ended.state, State::Released(_)), "a move gives its log back before it ends");
            cx.commons.leases.release(ended.lease);
        }
    }

    fn next_timeout(&self) -> Option<Tick> {
        // A log that is being released is followed by an event.
        let timed = self.moves.values().filter(|moving| !matches!(moving.state, State::Finishing));
        timed.filter_map(|moving| moving.transfer.next_timeout()).min()
    }

    /// A transfer follows the growth of its log.
    fn is_polling(&self) -> bool {
        !self.moves.is_empty()
    }

    fn runs_while_closing(&self) -> bool {
        true
    }

    fn lease_count(&self) -> usize {
        self.moves.len()
    }
}

impl VolumeMoves {
    /// After `Finish`, the caller releases the log.
    pub(crate) fn handle_order(&mut self, key: ShardKey, order: TransferOrder, cx: &mut JobCx<'_>) {
        match (order, self.moves.get_mut(&key)) {
            (TransferOrder::Start { shard, from, to }, _) => {
                open_logsd_log(shard, key, cx);
                self.start(key, Transfer::new(from, to, cx.copy_bytes_per_sec()), State::InUse, cx);
            }
            (TransferOrder::Resolve { spare, volume, source }, _) => {
                self.start(key, Transfer::resolve(spare, volume), State::Released(source), cx);
            }
            (TransferOrder::Finish, Some(Move { state: state @ State::InUse, .. })) => {
                *state = State::Finishing
            }
            (TransferOrder::Cancel, Some(moving)) => moving.transfer.cancel(TransferError::Cancelled),
            (TransferOrder::Finish | TransferOrder::Cancel, _) => {}
        }
    }

    pub(crate) fn handle_step(&mut self, key: ShardKey, result: StepResult, now: Tick) {
        if let Some(moving) = self.moves.get_mut(&key) {
            moving.transfer.complete(result, now);
        }
    }

    /// Gives a released log to its transfer, or else to the admin thread.
    pub(crate) fn handle_released(
        &mut self,
        key: ShardKey,
        Grant { mut volume, source }: Grant,
        cx: &mut JobCx<'_>,
    ) {
        if let Some(moving) = self.moves.get_mut(&key) {
            match source {
                LogSource::New if moving.awaits_log() => {
                    moving.transfer.skip();
                    volume = moving.transfer.to();
                }
                LogSource::Moved(_) if moving.awaits_log() => {
                    moving.transfer.released(cx.env.now);
                    moving.state = State::Released(source);
                    return;
                }
                _ => moving.transfer.cancel(TransferError::Cancelled),
            }
        }
        cx.emit(Output::Admin(Box::new(FromCore::LogReleased { key, volume, source })));
    }

    fn start(&mut self, key: ShardKey, transfer: Transfer, state: State, cx: &mut JobCx<'_>) {
        let lease = cx.commons.leases.request(key, Access::Move);
        let moving = Move { key, transfer, lease, state, reported_ready: false, report_at: Tick::ZERO };
        if let Some(replaced) = self.moves.insert(key, moving) {
            debug_assert!(
                !matches!(replaced.state, State::Released(_)),
                "a move that has the log is never replaced"
            );
            cx.commons.leases.release(replaced.lease);
        }
    }
}

impl Move {
    fn awaits_log(&self) -> bool {
        matches!(self.state, State::Finishing) && self.transfer.is_copying()
    }

    /// Returns whether the transfer continues.
    fn advance(&mut self, cx: &mut JobCx<'_>) -> bool {
        self.transfer.set_rate(cx.copy_bytes_per_sec());
        while let Some(output) = self.poll_transfer(cx) {
            match output {
                transfer::Output::Step { volume, step } => cx.logs.transfer(volume, self.key, step),
                transfer::Output::Ended(result) => {
                    self.report(TransferReport::Ended(result), cx);
                    return false;
                }
                transfer::Output::Reopen { volume } => {
                    cx.env.counters.add(Counter::VolumeMoves, u64::from(volume == self.transfer.to()));
                    self.give_back(volume, cx);
                }
                transfer::Output::InDoubt { volume, error } => {
                    self.report(TransferReport::InDoubt(error), cx);
                    self.give_back(volume, cx);
                }
            }
        }
        let (progress, now) = (self.transfer.progress(), cx.env.now);
        if progress.ready != self.reported_ready || now >= self.report_at {
            (self.reported_ready, self.report_at) = (progress.ready, now + PROGRESS_EVERY);
            self.report(TransferReport::Progress(progress), cx);
        }
        true
    }

    fn poll_transfer(&mut self, cx: &JobCx<'_>) -> Option<transfer::Output> {
        match &mut self.state {
            State::Released(LogSource::Moved(log)) => {
                return self.transfer.poll_released(Some(log), cx.env.now);
            }
            State::Released(_) => return self.transfer.poll_released(None, cx.env.now),
            State::InUse | State::Finishing => {}
        }
        let log = cx.logs.log_by_key(self.key);
        match log {
            Some(log) if log.stopped().is_some() => self.transfer.cancel(TransferError::Stopped),
            _ if self.awaits_log() => return None,
            None if cx.logs.granted(self.key).is_none() => self.transfer.cancel(TransferError::Cancelled),
            _ if self.transfer.is_copying() && cx.commons.leases.status(&self.lease) != Status::Held => {
                return None;
            }
            _ => {}
        }
        self.transfer.poll_live(log, cx.env.now)
    }

    fn give_back(&mut self, volume: u16, cx: &mut JobCx<'_>) {
        if let State::Released(source) = std::mem::replace(&mut self.state, State::InUse) {
            cx.emit(Output::Admin(Box::new(FromCore::LogReleased { key: self.key, volume, source })));
        }
    }

    fn report(&self, report: TransferReport, cx: &mut JobCx<'_>) {
        cx.emit(Output::Admin(Box::new(FromCore::Transfer(self.key, report))));
    }
}

/// A log that has files but was not needed yet must be in an engine to be copied.
fn open_logsd_log(shard: ShardId, key: ShardKey, cx: &mut JobCx<'_>) {
    let routes = &cx.env.routes;
    if let Some(route) = routes.route(shard.stream)
        && !matches!(cx.logs.granted(key), None | Some(LogSource::New))
    {
        let keys = routes.cluster.replicas.get(&shard).map(|replica| replica.logs);
        let keys = keys.unwrap_or_else(|| routes.log_keys(route, shard.shard));
        let role = LogRole::of(route.resource)[usize::from(key != keys[0])];
        cx.logs.open_granted(key, role, route.log);
    }
}
