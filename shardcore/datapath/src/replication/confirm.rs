//! Keeps a deposed leader from answering with stale state. Scope: one [`Confirms`] per core.
//! Invariants: a reply about a replicated shard's current state leaves only after a majority has confirmed the leader in a
//! round that started after the request arrived; when the term ends first, reads are retried and writes are in doubt.

use std::collections::VecDeque;

use felix_wire::id::CoreId;

use crate::id::{Requester, ShardId};
use crate::projection::hash::Map;
use crate::shard::Outputs;
use crate::shard::mail::{FromShard, ShardInput, ShardOutput, ToShard, UnknownOutcome};
use crate::shard::request::{Reply, Request, RequestRefused};

/// What waits for a round.
pub(crate) enum Unconfirmed {
    /// A request that is already running, with a copy if it is repeatable.
    Request { from: Requester, again: Option<Request> },
    /// A publish was refused for its sequence number, which a newer leader might accept.
    Refusal(CoreId, FromShard),
    /// A subscription, watch or poll that has not started, or a message that must not overtake one.
    Reader(CoreId, ToShard),
}

/// The replies and readers that wait for a majority to confirm the leader.
#[derive(Default)]
pub(crate) struct Confirms {
    /// In the order of their rounds.
    queues: Map<ShardId, VecDeque<(u64, Unconfirmed)>>,
    /// The queued requests, and their replies once they have one.
    replies: Map<Requester, Option<FromShard>>,
}

impl Confirms {
    pub(crate) fn push(&mut self, shard: ShardId, round: u64, what: Unconfirmed) {
        debug_assert!(
            self.last_round(shard) <= Some(round),
            "a shard's replies wait in the order of their rounds"
        );
        if let Unconfirmed::Request { from, .. } = &what {
            self.replies.insert(*from, None);
        }
        self.queues.entry(shard).or_default().push_back((round, what));
    }

    /// The latest round that anything of a shard waits for.
    pub(crate) fn last_round(&self, shard: ShardId) -> Option<u64> {
        Some(self.queues.get(&shard)?.back()?.0)
    }

    /// Removes what waits for a shard that moves to another core.
    pub(crate) fn take(&mut self, shard: ShardId) -> Confirms {
        let mut taken = Confirms::default();
        taken.queues.extend(self.queues.remove_entry(&shard));
        for (_, what) in taken.queues.values().flatten() {
            if let Unconfirmed::Request { from, .. } = what {
                taken.replies.extend(self.replies.remove_entry(from));
            }
        }
        taken
    }

    /// Adds what another core has taken.
    pub(crate) fn extend(&mut self, taken: Confirms) {
        self.queues.extend(taken.queues);
        self.replies.extend(taken.replies);
    }

    /// Drops a poll that has not started. Returns whether there was one.
    pub(crate) fn cancel(&mut self, shard: ShardId, poll: Requester) -> bool {
        let Some(queue) = self.queues.get_mut(&shard) else { return false };
        let found = queue.iter().position(|(_, what)| match *what {
            Unconfirmed::Reader(core, ToShard { what: ShardInput::Request { token, .. }, .. }) => {
                poll == Requester { core, token }
            }
            _ => false,
        });
        found.and_then(|at| queue.remove(at)).is_some()
    }

    /// Removes the replies from `out` that must wait.
    #[inline]
    pub(crate) fn hold_back(&mut self, out: &mut Outputs) {
        if !self.replies.is_empty() && !out.is_empty() {
            self.filter(out);
        }
    }

    #[inline(never)]
    fn filter(&mut self, out: &mut Outputs) {
        let pass = |(core, output): (CoreId, FromShard)| {
            if let ShardOutput::Replied { token, .. } | ShardOutput::RequestReturned { token, .. } =
                output.what
                && let Some(held) = self.replies.get_mut(&Requester { core, token })
            {
                *held = Some(output);
                return None;
            }
            Some((core, output))
        };
        *out = std::mem::take(out).into_iter().filter_map(pass).collect();
    }

    /// Releases the replies up to `round`, and returns the readers that may start.
    pub(crate) fn confirmed(
        &mut self,
        shard: ShardId,
        round: u64,
        out: &mut Outputs,
    ) -> Vec<(CoreId, ToShard)> {
        let mut readers = Vec::new();
        let Some(queue) = self.queues.get_mut(&shard) else { return readers };
        while let Some((_, what)) = queue.pop_front_if(|(needed, _)| *needed <= round) {
            match what {
                Unconfirmed::Request { from, .. } => {
                    out.extend(self.replies.remove(&from).flatten().map(|reply| (from.core, reply)))
                }
                Unconfirmed::Refusal(to, refusal) => out.push((to, refusal)),
                Unconfirmed::Reader(from, to) => readers.push((from, to)),
            }
        }
        readers
    }

    /// Fails what waits for a shard whose machine has closed, and returns the readers to deny.
    pub(crate) fn closed(&mut self, shard: ShardId, out: &mut Outputs) -> Vec<(CoreId, ToShard)> {
        self.hold_back(out);
        for (_, what) in self.queues.get_mut(&shard).into_iter().flatten() {
            let (output, again) = match what {
                Unconfirmed::Request { from, again } => {
                    (self.replies.get_mut(from).and_then(Option::as_mut), again.take())
                }
                Unconfirmed::Refusal(_, refusal) => (Some(refusal), None),
                Unconfirmed::Reader(..) => continue,
            };
            let Some(FromShard { what, .. }) = output else { continue };
            *what = match (&*what, again) {
                (&ShardOutput::Replied { token, .. }, Some(request)) => {
                    ShardOutput::RequestReturned { token, request }
                }
                (&ShardOutput::Replied { token, .. }, None) => ShardOutput::Replied {
                    token,
                    reply: Reply::Refused(RequestRefused::Unknown(UnknownOutcome::Moved)),
                },
                (&ShardOutput::Refused { token, .. }, _) => {
                    ShardOutput::Unknown { token, why: UnknownOutcome::Moved }
                }
                _ => continue,
            };
        }
        let readers = self.confirmed(shard, u64::MAX, out);
        self.queues.remove(&shard);
        readers
    }
}
