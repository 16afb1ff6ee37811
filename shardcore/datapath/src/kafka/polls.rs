//! Long polls that outlive their fetch, so that the connection's next fetch sends nothing to its idle partitions.
//! Scope: one [`Polls`] per core. Owns: the polls of connections that are between two fetches.
//! Invariants: an open poll means that its shard has reported no record at its offset; every poll that is dropped here is
//! complete or cancelled.
//! Not here: the polls of a fetch in progress (`fetch`).

use std::ops::Range;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::tcp::TcpKey;
use felix_wire::id::Offset;

use super::calls::Caller;
use super::{CallToken, Cx};
use crate::id::ShardId;
use crate::projection::hash::Map;
use crate::route::Place;

/// The most polls that a core keeps between fetches. Each costs about 300 bytes here and at its shard.
const POLLS_MAX: usize = 32_768;
/// How long later fetches may take over a poll. A trim does not end a poll, so they may report an old start for this long.
const REUSED_FOR: Duration = Duration::from_secs(10);

/// A long poll, and what its shard last reported.
pub(super) struct Poll {
    pub call: CallToken,
    /// Distinguishes the call from a later one with the same token.
    pub caller: Caller,
    pub place: Place,
    pub from: Offset,
    pub held: Range<Offset>,
    pub sent_at: Tick,
}

/// The polls that one fetch has left.
#[derive(Default)]
pub(super) struct Standing {
    polls: Map<ShardId, Poll>,
    left_at: Tick,
}

/// The standing polls of each connection.
#[derive(Default)]
pub(super) struct Polls {
    connections: Map<TcpKey, Standing>,
    count: usize,
}

impl Polls {
    pub(crate) fn has_room_for(&self, count: usize) -> bool {
        self.count + count <= POLLS_MAX
    }

    /// Removes the polls of a connection. Adopt or cancel them.
    pub(crate) fn take(&mut self, connection: TcpKey) -> Standing {
        let standing = self.connections.remove(&connection).unwrap_or_default();
        self.count -= standing.polls.len();
        standing
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn count(&self) -> usize {
        self.count
    }
}

impl Standing {
    /// Keeps `polls` for the next fetch of the current connection. The caller has checked that there is room.
    pub(crate) fn leave(polls: Vec<Poll>, cx: &mut Cx<'_>) {
        if !polls.is_empty() {
            let polls: Map<_, _> = polls.into_iter().map(|poll| (poll.place.shard, poll)).collect();
            cx.shared.polls.count += polls.len();
            cx.shared
                .polls
                .connections
                .insert(cx.current.connection, Standing { polls, left_at: cx.core.env.now });
        }
    }

    /// Makes the poll at `place` a call of the current request, if it still waits for a record at `from`.
    pub(crate) fn adopt(
        &mut self,
        part: usize,
        place: &Place,
        from: Offset,
        cx: &mut Cx<'_>,
    ) -> Option<Poll> {
        let poll = self.polls.remove(&place.shard).filter(|poll| poll.is_open(cx))?;
        if poll.place != *place || poll.from != from || cx.core.env.now >= poll.sent_at + REUSED_FOR {
            cx.cancel(&poll.place, poll.call);
            return None;
        }
        cx.adopt(poll.call, part);
        Some(poll)
    }

    pub(crate) fn cancel(self, cx: &mut Cx<'_>) {
        for poll in self.polls.into_values() {
            if poll.is_open(cx) {
                cx.cancel(&poll.place, poll.call);
            }
        }
    }
}

impl Poll {
    fn is_open(&self, cx: &Cx<'_>) -> bool {
        cx.shared.calls.get(self.call).is_some_and(|call| call.caller == self.caller)
    }
}

/// Cancels the polls of the connections that have stopped fetching.
pub(super) fn expire(cx: &mut Cx<'_>) {
    let all = cx.shared.polls.connections.iter();
    let expired = all.filter(|(_, standing)| cx.core.env.now >= standing.left_at + REUSED_FOR);
    for connection in Vec::from_iter(expired.map(|(connection, _)| *connection)) {
        cx.shared.polls.take(connection).cancel(cx);
    }
}
