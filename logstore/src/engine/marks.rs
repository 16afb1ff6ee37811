//! What the next rounds must record about logs, besides their data. Scope: one per commit file.
//! Owns: the queued notes, which logs have advanced since their last mark, and the tombstones.
//! Invariants: notes are written in order; a log has one request for a higher ceiling in flight; a log that left is
//! marked for as long as an older slot may name it.
//! Not here: the layout of a mark (`crate::commit`), writing rounds (`commit`), acting on a durable note (`changes`).

use std::collections::{BTreeSet, VecDeque};

use felix_runtime::clock::Tick;
use felix_runtime::file::DiskError;
use felix_wire::id::Offset;

use super::io::Io;
use super::logs::LogTable;
use super::{Event, LogId};
use crate::commit::mark::MARK_BYTES;
use crate::commit::{Mark, MarkKind, Prior, ReplicaState};
use crate::id::ShardKey;
use crate::limits::MARKS_SHARE;
use crate::log::{CutPoint, Log};

/// A mark to write in the next round, and the action to take once it is durable.
pub(super) struct Note {
    pub mark: Mark,
    pub then: NoteThen,
}

pub(super) enum NoteThen {
    Nothing,
    Ceiling { log: LogId, ceiling: Offset },
    Start { log: LogId, start: Offset },
    Cut { log: LogId, point: CutPoint },
    Replica { log: LogId, state: ReplicaState, start: Option<Offset> },
    Deleted { log: LogId },
    Released { log: LogId },
    Moving { key: ShardKey },
}

/// A deleted or released log, whose last mark every new slot repeats.
#[derive(Debug)]
struct Tombstone {
    mark: Mark,
    /// Slots of other cores or of recovery may name the log, so keep the tombstone until the process exits.
    keep: bool,
    /// Its files have been durably removed.
    removed: bool,
}

impl Tombstone {
    /// Whether it says that this log has gone elsewhere. A log that returns replaces such a tombstone.
    fn is_departure_of(&self, key: ShardKey) -> bool {
        self.mark.key == key && self.mark.kind != MarkKind::Deleted
    }
}

#[derive(Default)]
pub(super) struct Marks {
    notes: VecDeque<Note>,
    /// Logs whose durable end is not yet recorded in a round.
    unmarked: BTreeSet<LogId>,
    last_settle: Tick,
    /// Logs in the previous round, whose durable ends the next round confirms.
    prior: Vec<LogId>,
    /// Logs with a note that raises their ceiling.
    ceilings: BTreeSet<LogId>,
    /// Logs that the recovery slot or another core's slots may name, so that their end must be remembered.
    known_elsewhere: BTreeSet<LogId>,
    /// Marks of deleted and released logs, kept while an older slot may still name them.
    tombstones: Vec<Tombstone>,
}

impl Marks {
    pub(crate) fn new(now: Tick) -> Marks {
        Marks { last_settle: now, ..Marks::default() }
    }

    /// Queues a mark for the next round.
    pub(crate) fn note(&mut self, mark: Mark, then: NoteThen) {
        self.notes.push_back(Note { mark, then });
    }

    /// Queues a mark of a log's current state.
    pub(crate) fn note_state(&mut self, log: &Log) {
        self.note(log.mark(MarkKind::State), NoteThen::Nothing);
    }

    /// Queues the first mark of a log that recovery or another engine had.
    pub(crate) fn note_adopted(&mut self, id: LogId, log: &Log) {
        self.known_elsewhere.insert(id);
        self.note_state(log);
    }

    /// Queues a higher ceiling, if the log needs one.
    pub(crate) fn request_ceiling(&mut self, id: LogId, log: &Log) {
        if let Some(ceiling) = log.ceiling_wanted()
            && self.ceilings.insert(id)
        {
            self.note(Mark { ceiling, ..log.mark(MarkKind::State) }, NoteThen::Ceiling { log: id, ceiling });
        }
    }

    pub(crate) fn ceiling_raised(&mut self, log: LogId) {
        let was_requested = self.ceilings.remove(&log);
        assert!(was_requested, "a ceiling is raised once per request");
    }

    /// Changes the state of a replica at once, and outranks a save that is in flight.
    pub(crate) fn demote(
        &mut self,
        log: LogId,
        change: fn(ReplicaState) -> ReplicaState,
        logs: &mut LogTable,
    ) {
        let is_closing = logs.is_closing();
        let Some(machine) = logs.log_mut(log) else { return };
        let Some(state) = machine.replica() else { return };
        machine.update_replica(ReplicaState { revision: state.revision + 2, ..change(state) });
        // During a shutdown, the last round carries the state.
        if !is_closing {
            self.note_state(machine);
        }
    }

    pub(crate) fn has_notes(&self) -> bool {
        !self.notes.is_empty()
    }

    pub(crate) fn notes(&self) -> &VecDeque<Note> {
        &self.notes
    }

    pub(crate) fn take_notes(&mut self, count: usize) -> Vec<Note> {
        self.notes.drain(..count).collect()
    }

    /// Notes that the last mark of a log is out of date.
    pub(crate) fn changed(&mut self, log: LogId) {
        self.unmarked.insert(log);
    }

    /// The same, and postpones the round that an idle engine writes.
    pub(crate) fn settled(&mut self, log: LogId, now: Tick) {
        self.unmarked.insert(log);
        self.last_settle = now;
    }

    pub(crate) fn last_settle(&self) -> Tick {
        self.last_settle
    }

    /// Since when nothing has settled, if any mark is out of date.
    pub(crate) fn idle_since(&self) -> Option<Tick> {
        (!self.unmarked.is_empty()).then_some(self.last_settle)
    }

    /// Records that a round has pieces of `written` and the marks of `marked`.
    pub(crate) fn round_started(&mut self, written: Vec<LogId>, marked: &[LogId]) {
        self.prior = written;
        for log in marked {
            self.unmarked.remove(log);
        }
    }

    /// Queues a note again after its round failed. The first copy may be on disk, but repeating it is harmless.
    pub(crate) fn note_failed(&mut self, then: NoteThen, error: DiskError, logs: &LogTable, io: &mut Io) {
        let log = match &then {
            NoteThen::Nothing => return,
            &NoteThen::Moving { key } => {
                return io.emit(Event::Transferred { key, result: Err(error.into()) });
            }
            NoteThen::Ceiling { log, .. }
            | NoteThen::Start { log, .. }
            | NoteThen::Cut { log, .. }
            | NoteThen::Replica { log, .. }
            | NoteThen::Deleted { log }
            | NoteThen::Released { log } => *log,
        };
        let Some(entry) = logs.get(&log) else { return };
        let mark = match &then {
            NoteThen::Ceiling { ceiling, .. } => {
                Mark { ceiling: *ceiling, ..entry.log.mark(MarkKind::State) }
            }
            NoteThen::Start { start, .. } => Mark { start: *start, ..entry.log.mark(MarkKind::Start) },
            NoteThen::Cut { point, .. } => entry.log.mark_of_cut(point),
            NoteThen::Replica { state, start, .. } => return self.note_replica(log, *state, *start, logs),
            NoteThen::Deleted { .. } => entry.log.mark(MarkKind::Deleted),
            NoteThen::Released { .. } | NoteThen::Moving { .. } | NoteThen::Nothing => {
                entry.log.mark(MarkKind::Released)
            }
        };
        self.note(mark, then);
    }

    pub(crate) fn note_replica(
        &mut self,
        log: LogId,
        state: ReplicaState,
        start: Option<Offset>,
        logs: &LogTable,
    ) {
        let Some(machine) = logs.log(log) else { return };
        let mark = machine.mark(if start.is_some() { MarkKind::Start } else { MarkKind::State });
        let mark = Mark { replica: Some(state), start: start.unwrap_or(mark.start), ..mark };
        self.note(mark, NoteThen::Replica { log, state, start });
    }

    /// The marks for the next round: of every log in a slot's first round, or of the logs that advanced when idle.
    pub(crate) fn due_marks(
        &self,
        is_first: bool,
        idle: bool,
        slot_bytes: u64,
        logs: &LogTable,
    ) -> Vec<(Option<LogId>, Mark)> {
        if is_first {
            let created = logs.iter().filter(|(_, entry)| entry.is_created());
            let states = created.map(|(id, entry)| (Some(*id), entry.log.mark(MarkKind::State)));
            let gone = self.tombstones.iter().map(|tombstone| (None, tombstone.mark));
            return states.chain(gone).collect();
        }
        if !idle {
            return Vec::new();
        }
        let most = (slot_bytes / MARKS_SHARE) as usize / MARK_BYTES;
        let moved =
            self.unmarked.iter().filter_map(|id| Some((Some(*id), logs.log(*id)?.mark(MarkKind::State))));
        moved.take(most).collect()
    }

    /// The durable ends of the logs in the previous round.
    pub(crate) fn prior_list(&self, logs: &LogTable) -> Vec<Prior> {
        let prior = self.prior.iter().filter_map(|log| logs.log(*log));
        prior.map(|log| Prior { key: log.key(), lineage: log.lineage(), end: log.durable_end() }).collect()
    }

    /// Repeats a mark in every slot, because no other engine may ever mark that log.
    pub(crate) fn remember_departure(&mut self, mark: Mark) {
        self.forget_departure(mark.key);
        self.tombstones.push(Tombstone { mark, keep: true, removed: false });
    }

    pub(crate) fn log_removed(&mut self, key: ShardKey, result: Result<(), DiskError>) {
        if result.is_ok() {
            for tombstone in self.tombstones.iter_mut().filter(|tombstone| tombstone.mark.key == key) {
                tombstone.removed = true;
            }
        }
    }

    /// Drops the tombstones that recovery can no longer need. Called when a slot opens, before it marks every log.
    pub(crate) fn drop_tombstones(&mut self) {
        self.tombstones.retain(|tombstone| tombstone.keep || !tombstone.removed);
    }

    pub(crate) fn remember_deletion(&mut self, log: LogId, mark: Mark) {
        self.tombstones.push(Tombstone { mark, keep: self.known_elsewhere.contains(&log), removed: false });
    }

    /// Drops the tombstone of a log that returns to this engine.
    pub(crate) fn forget_departure(&mut self, key: ShardKey) {
        self.tombstones.retain(|tombstone| !tombstone.is_departure_of(key));
    }

    /// The number of tombstones that stay if the log with this key arrives.
    pub(crate) fn tombstones_besides(&self, key: ShardKey) -> usize {
        self.tombstones.iter().filter(|tombstone| !tombstone.is_departure_of(key)).count()
    }

    pub(crate) fn forget_log(&mut self, log: LogId) {
        self.unmarked.remove(&log);
        self.ceilings.remove(&log);
        self.known_elsewhere.remove(&log);
        self.prior.retain(|prior| *prior != log);
    }
}
