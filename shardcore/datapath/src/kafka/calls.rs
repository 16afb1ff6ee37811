//! Calls in flight from the listener to shards, coordinators and the admin thread, and the memory budgets.
//! Scope: one per core. Invariants: every call completes exactly once, even after its connection has closed.

use std::collections::BTreeSet;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::tcp::TcpKey;
use slab::Slab;

use super::fences::BatchId;
use super::{Action, Cx, Name, Outcome};
use crate::budgets::turns::Turns;
use crate::count::tenants::TenantSlot;
use crate::id::{RequestToken, ShardId};
use crate::route::Place;
use crate::shard::mail::ShardInput;
use crate::shard::request::{Request, StreamRequest};

/// Distinguishes the listener's request tokens from those of native sessions.
const KAFKA_BIT: u64 = 1 << 63;
/// How long a request is resent to a shard that is still opening.
const RESEND_FOR: Duration = Duration::from_secs(2);

/// Identifies a call at its core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallToken(pub u64);

impl CallToken {
    /// The call that a shard's reply completes, if the listener sent the request.
    #[inline]
    pub fn of(token: RequestToken) -> Option<CallToken> {
        (token.0 & KAFKA_BIT != 0).then_some(CallToken(token.0 & !KAFKA_BIT))
    }

    pub(super) fn request(self) -> RequestToken {
        RequestToken(self.0 | KAFKA_BIT)
    }
}

/// Who waits for a call.
#[derive(PartialEq, Eq)]
pub(super) enum Caller {
    /// `part` distinguishes the calls of one request.
    Request {
        connection: TcpKey,
        serial: u64,
        part: usize,
    },
    Group {
        shard: ShardId,
        key: Name,
    },
}

pub(super) struct Call {
    pub caller: Caller,
    /// Set for a batch that only the fences keep in order.
    pub batch: Option<BatchId>,
    bytes: usize,
    /// Where, and until when, a returned request is resent.
    resend: Option<(Place, Tick)>,
}

/// The listener's calls in flight, and the memory that they hold.
pub(super) struct Calls {
    open: Slab<Call>,
    returned: Vec<(CallToken, Request)>,
    /// Records in flight to and from shards. This memory is freed whatever the clients do.
    pub budget: Budget,
}

/// Memory that connections wait for, with their tenants taking turns. The last user to be admitted may exceed it.
pub(super) struct Budget {
    pub held: usize,
    max: usize,
    waiting: BTreeSet<TcpKey>,
    turns: Turns<TenantSlot, TcpKey>,
}

impl Budget {
    pub(crate) fn new(max: usize) -> Budget {
        Budget { held: 0, max, waiting: BTreeSet::new(), turns: Turns::default() }
    }

    pub(crate) fn has_room(&self) -> bool {
        self.held < self.max
    }

    /// Whether memory may be spent on speed. The margin keeps such uses from starving the requests that free memory.
    pub(crate) fn is_plentiful(&self) -> bool {
        self.held < self.max / 4
    }

    pub(crate) fn is_half_free(&self) -> bool {
        self.held < self.max / 2
    }

    /// Whether there is room. If not, the connection runs again when there is.
    pub(crate) fn admits(&mut self, connection: TcpKey, tenant: TenantSlot) -> bool {
        if !self.has_room() && self.waiting.insert(connection) {
            self.turns.push(tenant, connection);
        }
        self.has_room()
    }

    /// The next waiting connection, if there is room.
    pub(crate) fn poll_admitted(&mut self) -> Option<TcpKey> {
        let next = self.has_admitted().then(|| self.turns.pop_if(|_, _| true))?;
        next.inspect(|connection| _ = self.waiting.remove(connection))
    }

    pub(crate) fn has_admitted(&self) -> bool {
        self.has_room() && !self.turns.is_empty()
    }

    pub(crate) fn forget(&mut self, connection: TcpKey) {
        if self.waiting.remove(&connection) {
            self.turns.retain(|other| *other != connection);
        }
    }
}

impl Calls {
    pub(crate) fn new(bytes_max: usize) -> Calls {
        Calls { open: Slab::new(), returned: Vec::new(), budget: Budget::new(bytes_max) }
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    pub(crate) fn get(&self, token: CallToken) -> Option<&Call> {
        self.open.get(token.0 as usize)
    }

    pub(crate) fn complete(&mut self, token: CallToken) -> Option<Caller> {
        let call = self.open.try_remove(token.0 as usize)?;
        self.budget.held -= call.bytes;
        Some(call.caller)
    }

    /// Keeps a returned request for `resend`. Returns false if its call should fail instead.
    pub(crate) fn keep_returned(&mut self, token: CallToken, request: Request, now: Tick) -> bool {
        let resend = self.open.get(token.0 as usize).and_then(|call| call.resend);
        let kept = resend.is_some_and(|(_, until)| now < until);
        self.returned.extend(kept.then_some((token, request)));
        kept
    }

    fn begin(&mut self, call: Call) -> CallToken {
        self.budget.held += call.bytes;
        CallToken(self.open.insert(call) as u64)
    }
}

impl Cx<'_> {
    /// Begins a call of the current request, which holds `bytes` until it completes.
    pub(super) fn call(&mut self, part: usize, bytes: usize) -> CallToken {
        self.call_with_batch(part, bytes, None)
    }

    /// Like `call`; see [`Call::batch`].
    pub(super) fn call_with_batch(&mut self, part: usize, bytes: usize, batch: Option<BatchId>) -> CallToken {
        let caller = self.caller(part);
        self.shared.calls.begin(Call { caller, batch, bytes, resend: None })
    }

    /// Sends a request to a shard for the current request.
    pub(super) fn request(&mut self, part: usize, place: &Place, request: Request) -> CallToken {
        let caller = self.caller(part);
        self.send_as(caller, place, request)
    }

    pub(super) fn send_as(&mut self, caller: Caller, place: &Place, request: Request) -> CallToken {
        // A fetch is never held here, where its cancel would miss it. Its client retries anyway.
        let (bytes, resend) = match &request {
            Request::Stream(request) if let StreamRequest::Fetch(fetch) = **request => {
                (fetch.bytes_max, None)
            }
            _ => (0, Some((*place, self.core.env.now + RESEND_FOR))),
        };
        let call = self.shared.calls.begin(Call { caller, batch: None, bytes, resend });
        self.shared
            .actions
            .push(Action::Send(*place, ShardInput::Request { token: call.request(), request }));
        call
    }

    /// Makes an open call of an earlier request one of the current request.
    pub(super) fn adopt(&mut self, call: CallToken, part: usize) {
        self.shared.calls.open[call.0 as usize].caller = self.caller(part);
    }

    /// Makes a shard reply to an open fetch at once.
    pub(super) fn cancel(&mut self, place: &Place, call: CallToken) {
        self.shared.actions.push(Action::Send(*place, ShardInput::Cancel { token: call.request() }));
    }

    /// Resends the returned requests. Those whose shard has left this broker go to `fail`.
    pub(super) fn resend(&mut self, mut fail: impl FnMut(CallToken, Outcome)) {
        for (call, request) in std::mem::take(&mut self.shared.calls.returned) {
            match self.shared.calls.open[call.0 as usize].resend.filter(|(place, _)| self.is_current(place)) {
                Some((place, _)) => {
                    self.shared
                        .actions
                        .push(Action::Send(place, ShardInput::Request { token: call.request(), request }));
                }
                None => fail(call, Outcome::Returned),
            }
        }
    }

    /// Whether the routes still put the shard there.
    pub(super) fn is_current(&self, place: &Place) -> bool {
        let owner = crate::admin_messages::Owner::Here { core: place.core, generation: place.generation };
        self.core.env.routes.owner(place.shard) == Some(&owner)
    }

    fn caller(&mut self, part: usize) -> Caller {
        self.current.open_calls += 1;
        Caller::Request { connection: self.current.connection, serial: self.current.serial, part }
    }
}
