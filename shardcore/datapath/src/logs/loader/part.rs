//! Restores a snapshot of keys, for caches, counters and commit state. Sans-io. Scope: values and functions.
//! Invariants: one part is read at a time, and applied before the next is requested.
//! Not here: the format of the parts (`projection::snapshot`), saving them.

use felix_logstore::engine::Snapshot;
use felix_wire::id::Offset;

use crate::logs::{LogAt, Logs, PageFor};
use crate::projection::snapshot::{Keyed, Restoring};

/// A part of a snapshot, or `None` if that could not be read. `page.from` counts the parts.
#[derive(Clone, Copy)]
pub(crate) struct Part<'a> {
    pub at: LogAt,
    pub page: PageFor,
    pub snapshot: Option<&'a Snapshot>,
}

/// The result of [`Part::restore`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Restored {
    /// The next part has been requested.
    Partly,
    /// Replay from `from`. The projection is consistent once replay has reached `reach`.
    Whole { from: Offset, reach: Offset },
    /// Start again with an empty projection, and replay the whole log.
    Unusable,
}

impl Part<'_> {
    /// Applies the part to the projection of a log that begins at `start`.
    pub(crate) fn restore(self, projection: &mut dyn Keyed, start: Offset, logs: &mut Logs) -> Restored {
        let usable = self.snapshot.filter(|snapshot| snapshot.end > start);
        let Some((snapshot, stored)) = usable.zip(logs.log(self.at)) else { return Restored::Unusable };
        let restoring = Restoring { start, reflected: snapshot.end..snapshot.reach, holes: stored.holes() };
        if let Err(fault) = projection.restore_part(&snapshot.body, &restoring) {
            tracing::info!(%fault, key = %stored.key(), "a snapshot does not fit its log; replaying the log");
            return Restored::Unusable;
        }
        if let Some(next) = snapshot.next {
            logs.load_part(self.at, PageFor { from: Offset(self.page.from.0 + 1), ..self.page }, next);
            return Restored::Partly;
        }
        projection.saved().end = snapshot.end;
        Restored::Whole { from: snapshot.end, reach: snapshot.reach }
    }
}
