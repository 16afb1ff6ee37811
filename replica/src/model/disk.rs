//! A replica's files: changes are queued, then written, then synced.

use std::collections::VecDeque;

use felix_runtime::sim::SimRng;
use felix_wire::id::Offset;

use crate::{Batch, DiskOp, History, LOGS, Position, ReplicaId, State};

#[derive(Clone, Default)]
pub(crate) struct Log {
    pub start: Position,
    pub batches: Vec<Batch>,
    pub synced: Offset,
}

impl Log {
    pub(crate) fn last(&self) -> Position {
        self.batches.last().map_or(self.start, Batch::position)
    }

    pub(crate) fn since(&self, from: Offset) -> &[Batch] {
        &self.batches[self.batches.partition_point(|batch| batch.offsets.start < from)..]
    }

    /// Whether it holds the batch, or has trimmed it.
    pub(crate) fn covers(&self, batch: &Batch) -> bool {
        batch.offsets.end <= self.start.end || self.since(batch.offsets.start).first() == Some(batch)
    }

    pub(crate) fn history(&self) -> History {
        let mut history = History::new(self.start);
        self.batches.iter().for_each(|batch| history.push(batch.position()));
        history
    }
}

#[derive(Clone)]
pub(crate) struct Disk {
    /// The logs with and without the queued changes.
    pub current: [Log; LOGS],
    pub written: [Log; LOGS],
    pub state: State,
    queue: VecDeque<DiskOp>,
}

impl Disk {
    pub(crate) fn new(replica: ReplicaId) -> Disk {
        Disk {
            current: Default::default(),
            written: Default::default(),
            state: State::new(replica),
            queue: VecDeque::new(),
        }
    }

    pub(crate) fn submit(&mut self, op: DiskOp) {
        apply(&mut self.current, &op);
        self.queue.push_back(op);
    }

    pub(crate) fn complete(&mut self) -> Option<DiskOp> {
        let op = self.queue.pop_front()?;
        apply(&mut self.written, &op);
        if let DiskOp::Sync(state) = op {
            self.state = state;
        }
        Some(op)
    }

    pub(crate) fn kill(&mut self) {
        self.queue.clear();
        self.current = self.written.clone();
    }

    /// Keeps what was synced and a prefix of the rest.
    pub(crate) fn lose_power(&mut self, rng: &mut SimRng) {
        for log in &mut self.written {
            let unsynced = log.since(log.synced).len() as u64;
            log.batches.truncate(log.batches.len() - rng.below(2 * unsynced + 1).min(unsynced) as usize);
        }
        self.state.intact = false;
    }
}

fn apply(logs: &mut [Log; LOGS], op: &DiskOp) {
    match *op {
        DiskOp::Append { log, ref batch } => logs[log].batches.push(batch.clone()),
        DiskOp::Truncate { log, end } => {
            logs[log].batches.retain(|batch| batch.offsets.end <= end);
            logs[log].synced = logs[log].synced.min(end);
        }
        DiskOp::Reset { log, start } => logs[log] = Log { start, ..Log::default() },
        DiskOp::Trim { log, start } => {
            logs[log].batches.retain(|batch| batch.offsets.start >= start.end);
            logs[log].start = start;
        }
        DiskOp::Sync(_) => logs.iter_mut().for_each(|log| log.synced = log.last().end),
    }
}
