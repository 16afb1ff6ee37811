//! One watch of a cache of a simulated client, over its resumptions. Scope: one per watch of the plan.
//! Invariants: it resumes exactly where the broker directed, or after the last event that it received; if that position
//! is unknown, it starts over and is owed no earlier changes.
//! Not here: checking its events (`history::watch`).

use std::time::Duration;

use bytes::BytesMut;
use felix_runtime::clock::Tick;
use felix_wire::client::{CacheEvent, CacheWatch, CacheWatchStarted, Message};
use felix_wire::error_code::ErrorCode;
use felix_wire::frame::Frame;
use felix_wire::id::{Offset, ShardIndex};

use crate::catalog::cache_name;
use crate::client::{State, Surroundings};
use crate::history::watch::{Change, Values};
use crate::request_plan::WatchPlan;
use crate::requests::cache::put_of;
use felix_datapath::fixtures::credentials::{NAMESPACE, TENANT};

const RETRY: Duration = Duration::from_millis(100);

/// One cache watch of a simulated client.
#[derive(Debug)]
pub struct Watcher {
    pub plan: WatchPlan,
    pub state: State,
    /// The offset to resume from. With `None` it starts as planned.
    from: Option<u64>,
    run: Option<usize>,
    /// The cache's incarnation, if known.
    cache_incarnation: Option<u64>,
}

impl Watcher {
    /// A watch that has not been requested yet.
    pub fn new(plan: WatchPlan) -> Watcher {
        Watcher {
            state: State::Idle { until: plan.begins },
            plan,
            from: None,
            run: None,
            cache_incarnation: None,
        }
    }

    /// Whether it reads its events.
    pub(crate) fn reads(&self, now: Tick) -> bool {
        let (from, to) = self.plan.stalled;
        !(from..to).contains(&now)
    }

    /// The incarnation of its cache, if every core knows it.
    fn cache_incarnation(&self, around: &Surroundings<'_>) -> Option<u64> {
        (!around.moving && !around.catalog.caches[self.plan.cache].gone)
            .then(|| around.catalog.caches[self.plan.cache].incarnation)
    }

    /// Writes the watch request, once the stream has authenticated.
    pub(crate) fn request(&mut self, out: &mut BytesMut, around: &Surroundings<'_>) {
        if let State::Requesting { on, .. } = self.state {
            self.state = State::Requesting { on, epoch: self.cache_incarnation(around) };
        }
        let WatchPlan { cache, shard, key, retained, history, .. } = self.plan;
        let from = self.from.or((history && !retained).then_some(0));
        let message = CacheWatch {
            tenant_id: TENANT.into(),
            namespace: NAMESPACE.into(),
            cache: cache_name(cache).into(),
            key: key.map(|key| format!("k{key}").into()),
            prefix: key.is_none().then(|| "k".into()),
            shard: key.is_none().then_some(ShardIndex(shard)),
            from_offset: from.map(Offset),
            retained: retained && from.is_none(),
            subscription_id: None,
        };
        Message::CacheWatch(message).encode_frame(out);
    }

    /// Handles the response to the request.
    ///
    /// # Errors
    /// It is not a valid response to this request.
    pub(crate) fn handle_reply(
        &mut self,
        frame: &Frame,
        around: &mut Surroundings<'_>,
    ) -> Result<(), String> {
        let State::Requesting { on, epoch: cache_incarnation } = self.state else {
            return Err("a second answer to a watch".to_owned());
        };
        let message = Message::decode(&frame.payload).map_err(|error| error.to_string())?;
        match message {
            Message::CacheWatchStarted(started) => {
                let known = self.cache_incarnation(around).filter(|now| Some(*now) == cache_incarnation);
                self.begin(&started, known, around)?;
                self.state = State::Live { id: started.subscription_id.0, conn: on.0 };
            }
            // A recreated cache may not have reached that offset.
            Message::SubscribeCursorError(_)
                if self.from.is_some() && around.catalog.caches[self.plan.cache].was_deleted() =>
            {
                self.start_over(around.now);
            }
            Message::NotLeader(_) if around.excuses.cluster => self.state = State::Idle { until: around.now },
            Message::Error(error) if around.excuses.awaits_repair(&error) => {
                self.state = State::Idle { until: around.now + RETRY }
            }
            Message::Error(error) => {
                let code = error.code.ok_or("a refusal without a code")?;
                let excuses = around.excuses;
                let deleted = around.catalog.caches[self.plan.cache].was_deleted();
                match code {
                    ErrorCode::ShardUnavailable => self.state = State::Idle { until: around.now + RETRY },
                    ErrorCode::Storage if excuses.unreadable || excuses.refused => {
                        self.state = State::Idle { until: around.now + RETRY };
                    }
                    ErrorCode::NotFound if deleted => self.cache_gone(around),
                    other => return Err(format!("a watch was refused with {other}: {}", error.message)),
                }
            }
            other => return Err(format!("not an answer to a watch: {}", other.type_name())),
        }
        Ok(())
    }

    fn begin(
        &mut self,
        started: &CacheWatchStarted,
        known: Option<u64>,
        around: &mut Surroundings<'_>,
    ) -> Result<(), String> {
        let resume = started.resume_offset.0;
        around.note("watching", [started.subscription_id.0, resume, 0]);
        let requested = self.from.or((self.plan.history && !self.plan.retained).then_some(0));
        let values = match (started.retained_count, started.resnapshot) {
            (Some(count), false) => Values::Counted(count),
            (None, true) => Values::Instead,
            (None, false) => Values::None,
            (Some(_), true) => return Err(format!("values that were asked for, and were not: {started:?}")),
        };
        if matches!(values, Values::Counted(_)) != (requested.is_none() && self.plan.retained) {
            return Err(format!("{started:?} to {:?}", self.plan));
        }
        if values == Values::None && requested.is_some_and(|requested| requested != resume) {
            return Err(format!("{started:?} to one that begins at {requested:?}"));
        }
        let watches = &mut around.histories.watches;
        watches.lagged += u64::from(values == Values::Instead);
        let same = known.is_some() && known == self.cache_incarnation;
        match self.run.filter(|_| same && self.from.is_some() && values == Values::None) {
            Some(run) => watches.goes_on(run),
            None => {
                let of = known.map(|cache_incarnation| (self.plan.cache, cache_incarnation, self.plan.shard));
                self.run = Some(watches.begin(of, self.plan.key, resume, values));
            }
        }
        (self.cache_incarnation, self.from) = (known, None);
        Ok(())
    }

    /// Handles a frame of its event stream.
    ///
    /// # Errors
    /// The frame is invalid.
    pub fn event(&mut self, frame: &Frame, around: &mut Surroundings<'_>) -> Result<(), String> {
        let Some(run) = self.run else { return Err("an event without a watch".to_owned()) };
        let message = Message::decode(&frame.payload).map_err(|error| error.to_string())?;
        let ends_at = match message {
            Message::CacheEvent(event) => return self.change(run, &event, around),
            Message::ShardMoved(moved) => moved.resume_from.ok_or("a move without an offset")?,
            Message::CacheWatchLagged(lagged) => {
                around.histories.watches.lagged += 1;
                lagged.resume_from
            }
            Message::Error(error) => {
                let deleted = around.catalog.caches[self.plan.cache].was_deleted();
                match error.code {
                    Some(ErrorCode::NotFound) if deleted => self.cache_gone(around),
                    Some(ErrorCode::Storage)
                        if around.excuses.unreadable || around.excuses.awaits_repair(&error) =>
                    {
                        self.lost(around.now + RETRY, around);
                    }
                    other => return Err(format!("a watch ended with {other:?}: {}", error.message)),
                }
                return Ok(());
            }
            other => return Err(format!("{} on the stream of a watch", other.type_name())),
        };
        around.note("watch ends", [self.state.id().unwrap_or(0), ends_at.0, 0]);
        if !around.histories.watches.ended_at(run, ends_at.0)? {
            self.run = None;
        }
        self.from = Some(ends_at.0);
        self.state = State::Idle { until: around.now + Duration::from_millis(1) };
        Ok(())
    }

    fn change(
        &mut self,
        run: usize,
        event: &CacheEvent<'_>,
        around: &mut Surroundings<'_>,
    ) -> Result<(), String> {
        let key = event.key.strip_prefix('k').and_then(|number| number.parse().ok());
        let key = key.ok_or_else(|| format!("an event of the key {}", event.key))?;
        let put = event.value.as_ref().map(|value| put_of(key, value)).transpose()?;
        around.note("change", [run as u64, u64::from(key), event.offset.0]);
        around.histories.watches.event(run, event.offset.0, Change { key, put })
    }

    /// Its event stream ended without a last frame.
    ///
    /// # Errors
    /// The broker should have sent a position to resume from.
    pub(crate) fn finished(&mut self, around: &mut Surroundings<'_>) -> Result<(), String> {
        if self.run.is_some_and(|run| around.histories.watches.has_all_values(run)) {
            return Err(format!("{self:?} ended without a last frame"));
        }
        self.lost(around.now + RETRY, around);
        Ok(())
    }

    /// Handles the loss of its stream or connection. At `at`, it resumes after the last event that it received.
    pub fn lost(&mut self, at: Tick, around: &mut Surroundings<'_>) {
        if matches!(self.state, State::Live { .. }) {
            self.from = self.run.and_then(|run| around.histories.watches.lost(run));
        }
        self.state = State::Idle { until: at };
    }

    /// Its client is gone.
    pub fn end(&mut self, around: &mut Surroundings<'_>) {
        self.lost(Tick::MAX, around);
        self.state = State::Over;
    }

    fn cache_gone(&mut self, around: &mut Surroundings<'_>) {
        self.lost(around.now, around);
        self.start_over(around.now + RETRY);
        if around.catalog.caches[self.plan.cache].gone && around.now >= around.heal_at {
            self.state = State::Over;
        }
    }

    /// Starts over as if it had received nothing.
    fn start_over(&mut self, at: Tick) {
        (self.run, self.from, self.cache_incarnation) = (None, None, None);
        self.state = State::Idle { until: at };
    }
}
