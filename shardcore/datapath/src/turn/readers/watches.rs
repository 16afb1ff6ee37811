//! Cache watches at their connections. Scope: part of [`Readers`].
//! Invariants: the memory that watches hold is bounded per watch and per core.
//! Not here: which events a watch gets (`shard::cache::watch`), who may watch (`session::watch`).

use bytes::Bytes;
use felix_runtime::clock::Tick;
use felix_runtime::quic::{ConnKey, VarInt};
use felix_wire::client::{
    CacheWatchLagged, CacheWatchStarted, CursorErrorReason, Message, SubscribeCursorError,
};
use felix_wire::id::Offset;

use super::{Outlet, RESET_LAGGED, Readers, WATCH_BIT, Wrote, encode};
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::{Resource, SubToken};
use crate::logs::PageLoss;
use crate::projection::cache::delivery::{Delivery, PULL_BYTES};
use crate::projection::cache::versions::Versions;
use crate::projection::cache::watch::{Started, WatchFrom, WatchRefused};
use crate::session::WatchAction;
use crate::session::refusal::Refusal;
use crate::session::replies::ReplyTo;
use crate::shard::cache::watch::{WatchEnd, WatchNo, WatchReply, WatchRequest};
use crate::shard::mail::{Ending, ShardInput};
use crate::turn::context::Context;

/// The minimum bytes that a watch may request at once.
const PULL_BYTES_MIN: usize = 4 << 10;

#[derive(Debug)]
pub(super) struct Watch {
    requested: Offset,
    versions: Versions,
    /// While its shard is not served, it is retried until then.
    deadline: Tick,
    /// Set once the shard has confirmed.
    delivery: Option<Delivery>,
}

impl Readers {
    /// Sends a granted watch to its shard.
    pub(crate) fn watch(&mut self, conn: ConnKey, action: WatchAction, cx: &mut Context) {
        let WatchAction { stream, slot, place, interest, from, identity, reads_moved, reads_codes } = action;
        let (place, reply_to, watched_bytes) =
            (*place.get(), ReplyTo { stream, slot }, interest.bytes().len());
        let Some(session) = cx.clients.get(conn) else { return };
        let tenant = session.tenant_name(identity);
        if let Err(limit) = self.admit(session.reading(identity), &tenant, watched_bytes, &cx.env) {
            cx.session(conn, |s, cx| s.reply_with_refusal(reply_to, &Refusal::limit(limit), cx));
            return;
        }
        let token = SubToken(WATCH_BIT | self.next_token(self.watches.0.vacant_key()).0);
        let requested = if let WatchFrom::Offset(offset) = from { offset } else { Offset(0) };
        let deadline = cx.env.now + cx.env.limits.publish_queue_wait;
        let outlet = Outlet {
            token,
            conn,
            identity,
            tenant,
            place,
            reply_to,
            stream: None,
            unwritten: Bytes::new(),
            wrote_at: cx.env.now,
            written_bytes: 0,
            watched_bytes,
            reads_moved,
            reads_codes,
        };
        let versions = cx.env.routes.cluster.versions(place.shard.stream);
        send(&outlet, WatchRequest::Begin { interest, from: versions.watch_from(from) }, cx);
        self.watches.0.insert((outlet, Watch { requested, versions, deadline, delivery: None }));
    }

    /// Takes a shard's output for a watch.
    pub(crate) fn handle_watch(&mut self, token: SubToken, output: WatchReply, cx: &mut Context) {
        let Some((_, watch)) = self.watches.get(token) else { return };
        let refusal = match output {
            WatchReply::Back(request) => return self.retries.push((token, request)),
            WatchReply::Started(started) => return self.watch_started(token, started, cx),
            WatchReply::Events(events) => {
                if let Some(delivery) = &mut watch.delivery {
                    delivery.take(events);
                }
                return self.wake(token);
            }
            WatchReply::Ended(end) if watch.delivery.is_some() => {
                return self.watch_ended(token, end, &cx.env);
            }
            WatchReply::Ended(WatchEnd::Shard(Ending::Deleted)) => Refusal::unknown_cache(),
            WatchReply::Ended(_) => Refusal::unavailable("moving"),
            WatchReply::Refused(WatchNo::Refused(WatchRefused::InFuture { tail })) => {
                let (reason, requested) = (CursorErrorReason::InFuture, watch.requested);
                let available = watch.versions.of(tail);
                return self.refuse_cursor(token, SubscribeCursorError { reason, requested, available }, cx);
            }
            WatchReply::Refused(WatchNo::Refused(WatchRefused::TooMany)) => {
                Refusal::limit("the shard has too many watches")
            }
            WatchReply::Refused(WatchNo::Refused(WatchRefused::TooMuch)) => {
                Refusal::limit("the shard's watches hold too many current values; retry later")
            }
            WatchReply::Refused(WatchNo::Broken(why)) => Refusal::no_log(&why),
        };
        self.refuse(token, &refusal, cx);
    }

    /// Resends the returned watches, or refuses them after their deadline.
    pub(crate) fn retry_watches(&mut self, cx: &mut Context) {
        for (token, request) in std::mem::take(&mut self.retries) {
            let Some((outlet, watch)) = self.watches.get(token) else { continue };
            match cx.retry_place(outlet.place.shard, Resource::Cache, watch.deadline <= cx.env.now) {
                Ok(place) => {
                    outlet.place = place;
                    send(outlet, request, cx);
                }
                Err(refusal) => self.refuse(token, &refusal, cx),
            }
        }
    }

    /// Bytes of events that wait for their streams.
    pub(crate) fn watch_bytes(&self) -> usize {
        self.watches.iter().filter_map(|(_, watch)| watch.delivery.as_ref()).map(Delivery::held_bytes).sum()
    }

    pub(super) fn write_watch(&mut self, token: SubToken, cx: &mut Context) {
        let bytes_max =
            (cx.env.limits.watch_bytes_max() / self.watch_count().max(1)).clamp(PULL_BYTES_MIN, PULL_BYTES);
        let Some((outlet, Watch { delivery: Some(delivery), .. })) = self.watches.get(token) else { return };
        let wrote = outlet.write(delivery, true, Delivery::chunk, |_, chunk| chunk, cx);
        cx.env.counters.add(Counter::EventFrames, delivery.take_frames());
        match wrote {
            Wrote::Closed => return self.end(token, cx),
            Wrote::Quantum => self.active.push_back(token),
            Wrote::Everything if delivery.is_done() => {
                outlet.finish(cx);
                return self.end(token, cx);
            }
            Wrote::Everything | Wrote::Blocked => {}
        }
        if delivery.wants_pull(bytes_max) {
            send(outlet, WatchRequest::Pull { bytes_max }, cx);
        }
    }

    pub(super) fn remove_watch(&mut self, token: SubToken, cx: &mut Context) -> Option<Outlet> {
        let (outlet, _) = self.watches.remove(token)?;
        send(&outlet, WatchRequest::End, cx);
        Some(outlet)
    }

    pub(super) fn expire_watch(&mut self, token: SubToken, cx: &mut Context) {
        let Some((outlet, Watch { delivery: Some(delivery), versions, .. })) = self.watches.get(token) else {
            return;
        };
        let resume_from = delivery.resume_from(false).map(|at| versions.of(at));
        delivery.end(outlet.moved_frame(resume_from, &cx.env), false);
        send(outlet, WatchRequest::End, cx);
        self.wake(token);
    }

    /// Over the core's budget, ends the watches that hold the most unread events.
    pub(super) fn bound_watches(&mut self, cx: &mut Context) {
        let (mut held, max) = (self.watch_bytes(), cx.env.limits.watch_bytes_max());
        if held <= max {
            return;
        }
        let sizes = self.watches.iter().filter_map(|(outlet, watch)| {
            Some((
                watch.delivery.as_ref().filter(|delivery| delivery.can_give_up())?.held_bytes(),
                outlet.token,
            ))
        });
        let mut sizes: Vec<_> = sizes.collect();
        sizes.sort_unstable();
        while let Some((bytes, token)) = sizes.pop_if(|_| held > max) {
            let Some((outlet, Watch { delivery: Some(delivery), versions, .. })) = self.watches.get(token)
            else {
                continue;
            };
            held -= bytes;
            cx.env.counters.add(Counter::WatchesLagged, 1);
            if delivery.give_up(|at| lagged_frame(versions.of(at))) {
                send(outlet, WatchRequest::End, cx);
                self.wake(token);
            } else if let Some(stream) = outlet.stream {
                cx.clients.quic().reset(outlet.conn, stream, VarInt::from_u32(RESET_LAGGED));
                self.end(token, cx);
            }
        }
    }

    fn watch_started(&mut self, token: SubToken, started: Started, cx: &mut Context) {
        let Some((outlet, watch)) = self.watches.get(token) else { return };
        let incarnation = cx.env.routes.route(outlet.place.shard.stream).map(|route| {
            // An in-memory cache also starts over with each broker process and each owner.
            let restarts =
                if route.is_durable() { 0 } else { cx.env.boot ^ (outlet.place.generation.0 << 32) };
            route.incarnation.0 ^ restarts
        });
        let response = Message::CacheWatchStarted(CacheWatchStarted {
            subscription_id: outlet.id(&cx.env),
            resume_offset: watch.versions.of(started.resume),
            resnapshot: started.resnapshot,
            retained_count: started.counted.then_some(started.values),
        });
        if let Some((hello, (_, watch))) =
            self.start(token, &response, incarnation, cx).zip(self.watches.get(token))
        {
            watch.delivery = Some(Delivery::new(hello, started));
        }
    }

    fn watch_ended(&mut self, token: SubToken, end: WatchEnd, env: &Env) {
        let Some((outlet, Watch { delivery: Some(delivery), versions, .. })) = self.watches.get(token) else {
            return;
        };
        let last = match end {
            WatchEnd::Lagged { resume_from } => {
                env.counters.add(Counter::WatchesLagged, 1);
                lagged_frame(versions.of(resume_from))
            }
            WatchEnd::Lost(loss) => outlet.loss_frame(loss),
            WatchEnd::Unreadable(error) => {
                tracing::error!(%error, "cannot deliver a cache record to a watch");
                outlet.loss_frame(PageLoss::Unreadable)
            }
            WatchEnd::Shard(Ending::Deleted) => {
                encode(&Refusal::unknown_cache().to_message(outlet.reads_codes))
            }
            WatchEnd::Shard(Ending::Moved) => {
                outlet.moved_frame(delivery.resume_from(true).map(|at| versions.of(at)), env)
            }
        };
        delivery.end(last, true);
        self.wake(token);
    }
}

fn send(outlet: &Outlet, request: WatchRequest, cx: &mut Context) {
    cx.send(&outlet.place, ShardInput::Watch { token: outlet.token, request });
}

fn lagged_frame(resume_from: Offset) -> Bytes {
    encode(&Message::CacheWatchLagged(CacheWatchLagged { resume_from }))
}
