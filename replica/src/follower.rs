//! A replica's side of one session with a leader.
//! Invariants: it votes only after the ballot is durable, and acknowledges only logs that match the leader's.

use felix_wire::id::{NodeId, Offset};

use crate::copy::{LogCopy, serve_fetch};
use crate::planted::Defect;
use crate::storage::{Storage, Ticket};
use crate::{Ack, Body, Halt, LOGS, LogStatus, Session, Status};

#[derive(Debug)]
pub(crate) struct Follower {
    pub leader: NodeId,
    pub session: Session,
    /// The sync that the vote waits for.
    vote_after: Option<Ticket>,
    /// The leader's ends when it attached this follower.
    attached: Option<[Offset; LOGS]>,
    copies: [LogCopy; LOGS],
    status: Status,
    acked: Ack,
    cleaned_sent: Offset,
}

impl Follower {
    /// Accepts a fence.
    pub(crate) fn new(leader: NodeId, session: Session, storage: &mut Storage) -> Follower {
        storage.state.ballot = session.ballot;
        let (vote_after, copies) = (Some(storage.sync()), Default::default());
        Follower {
            leader,
            session,
            vote_after,
            attached: None,
            copies,
            status: Status::default(),
            acked: Ack::default(),
            cleaned_sent: Offset(0),
        }
    }

    pub(crate) fn receive(&mut self, body: Body, storage: &mut Storage) -> Result<(), Halt> {
        match body {
            Body::Attach(ends) => self.attached = Some(ends),
            Body::Status(status) => {
                storage.time_ms = storage.time_ms.max(status.time_ms);
                self.status = status;
            }
            Body::Cleaned(end) => storage.cleaned_everywhere = storage.cleaned_everywhere.max(end),
            Body::Fetch { log, terms } => serve_fetch(&self.leader, self.session, log, &terms, storage),
            body => {
                if let Some(log) = body.log() {
                    self.copies[log].receive(log, body, storage)?;
                }
            }
        }
        Ok(())
    }

    pub(crate) fn advance(&mut self, storage: &mut Storage) {
        if self
            .vote_after
            .take_if(|sync| storage.is_done(*sync) || Defect::VoteBeforeSync.planted())
            .is_some()
        {
            storage.send(&self.leader, self.session, Body::Vote(storage.vote()));
        }
        let Some(ends) = self.attached else { return };
        let mut ack = Ack { intact: storage.durable.intact, round: self.status.round, ..Ack::default() };
        for (log, copy) in self.copies.iter_mut().enumerate() {
            if let Some(fetch) = copy.poll_fetch(log, storage) {
                storage.send(&self.leader, self.session, fetch);
            }
            if copy.matched {
                follow(log, self.status.logs[log], storage);
                ack.logs[log] = storage.ack(log);
            }
        }
        // The leader held everything that this replica may have acknowledged and lost.
        if (0..LOGS).all(|log| self.copies[log].matched && storage.end(log) >= ends[log])
            || Defect::IntactBeforeCatchUp.planted()
        {
            storage.restore_intact();
        }
        if std::mem::replace(&mut self.acked, ack) != ack {
            storage.send(&self.leader, self.session, Body::Ack(ack));
        }
        if self.cleaned_sent < storage.cleaned {
            self.cleaned_sent = storage.cleaned;
            storage.send(&self.leader, self.session, Body::Cleaned(storage.cleaned));
        }
    }
}

/// Adopts the leader's commit offset and start, as far as the local log allows.
fn follow(log: usize, leader: LogStatus, storage: &mut Storage) {
    let settled = storage.logs[log].settled;
    storage.commit(
        log,
        if Defect::UncommittedApplied.planted() { settled } else { leader.committed.min(settled) },
    );
    storage.sync_to(log, leader.barrier);
    if storage.logs[log].synced >= leader.barrier && leader.start <= storage.state.committed[log] {
        storage.trim(log, leader.start);
    }
}
