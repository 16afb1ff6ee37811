//! Makes one log equal to a peer's: a follower's to the leader's, or a new leader's to the best voter's.
//! Invariants: only a conflicting suffix is dropped, never a committed record; it is durably gone before anything follows.

use felix_wire::id::NodeId;

use crate::planted::Defect;
use crate::storage::Storage;
use crate::{Batch, Body, Halt, Output, Position, Read, Session};

/// The receiving side, for one log and session.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogCopy {
    fetching: bool,
    /// It dropped a batch for lack of room, and the source does not know yet.
    dropped: bool,
    /// The local log is a prefix of the source's.
    pub matched: bool,
    /// It has reached the source's end.
    pub caught_up: bool,
}

impl LogCopy {
    /// The next message for the source, if one is due.
    pub(crate) fn poll_fetch(&mut self, log: usize, storage: &Storage) -> Option<Body> {
        if std::mem::take(&mut self.dropped) && storage.full {
            return Some(Body::Lagging { log });
        }
        if self.fetching || self.caught_up || storage.full || !storage.is_done(storage.logs[log].cut) {
            return None;
        }
        self.fetching = true;
        Some(Body::Fetch {
            log,
            terms: storage.logs[log].history.since(storage.state.committed[log]).to_vec(),
        })
    }

    /// Applies a message from the source.
    pub(crate) fn receive(&mut self, log: usize, body: Body, storage: &mut Storage) -> Result<(), Halt> {
        if matches!(body, Body::Lagging { .. })
            || matches!(body, Body::Append { .. }) && (storage.full || !self.caught_up)
        {
            self.dropped |= std::mem::take(&mut self.caught_up);
            return Ok(());
        }
        let (committed, fetching) = (storage.state.committed[log], std::mem::take(&mut self.fetching));
        match body {
            Body::Truncate { .. } if Defect::NoTruncation.planted() => {
                (self.matched, self.caught_up) = (true, true)
            }
            Body::Truncate { .. } if Defect::TruncationToCommit.planted() => storage.truncate(log, committed),
            Body::Truncate { end, .. } if fetching && (committed..storage.end(log)).contains(&end) => {
                storage.truncate(log, end)
            }
            Body::Reset { start, .. } if fetching && start.end > committed => {
                self.matched = false;
                storage.reset(log, start);
            }
            Body::Page { .. } if fetching && storage.full => self.dropped = true,
            Body::Page { batches, last, .. } if fetching => {
                (self.matched, self.caught_up) = (true, last);
                batches.into_iter().try_for_each(|batch| append(log, batch, storage))?;
            }
            Body::Append { batch, .. } => append(log, batch, storage)?,
            _ => return Err(Halt::Diverged),
        }
        Ok(())
    }
}

fn append(log: usize, batch: Batch, storage: &mut Storage) -> Result<(), Halt> {
    let last = storage.logs[log].history.last();
    let terms = last.term..=storage.state.ballot.term;
    if batch.offsets.start != last.end || batch.offsets.is_empty() || !terms.contains(&batch.term) {
        return Err(Halt::Diverged);
    }
    storage.append(log, batch);
    Ok(())
}

/// Answers a fetch, or asks the host for the page that answers it.
pub(crate) fn serve_fetch(
    peer: &NodeId,
    session: Session,
    log: usize,
    terms: &[Position],
    storage: &mut Storage,
) {
    let history = &storage.logs[log].history;
    match history.shared_end(terms) {
        None => storage.send(peer, session, Body::Reset { log, start: history.first() }),
        Some(end) if terms.last().is_some_and(|last| last.end > end) => {
            storage.send(peer, session, Body::Truncate { log, end })
        }
        Some(from) => storage.out.push(Output::Read(Read { log, from, peer: peer.clone(), session })),
    }
}

/// Sends a page, and returns whether it reaches the end of the log.
pub(crate) fn send_page(read: &Read, batches: Vec<Batch>, storage: &mut Storage) -> bool {
    let last = batches.last().map_or(read.from, |batch| batch.offsets.end) == storage.end(read.log);
    storage.send(&read.peer, read.session, Body::Page { log: read.log, batches, last });
    last
}
