//! One subscription of a simulated client, over its resumptions. Scope: one per subscription of the plan.
//! Invariants: while it is uninterrupted, or resumes exactly where the broker directed, it is one reader of the model;
//! after any other interruption it is a new reader that is owed no earlier records.

use std::time::Duration;

use bytes::BytesMut;
use felix_runtime::clock::Tick;
use felix_runtime::quic::ConnKey;
use felix_wire::client::{
    EventBatch, Message, ShardMoved, StartPosition, Subscribe, Subscribed, compressed, timed,
};
use felix_wire::error_code::ErrorCode;
use felix_wire::frame::Frame;
use felix_wire::id::{Offset, ShardIndex};

use crate::broker::generation_of;
use crate::catalog::stream_name;
use crate::check::{Kept, Model, Position, ShardKey};
use crate::client::{State, Surroundings};
use crate::filters;
use crate::plan::SubscriberPlan;
use crate::publisher::read_record;
use felix_datapath::fixtures::credentials::{NAMESPACE, TENANT};

const RETRY: Duration = Duration::from_millis(100);

/// One subscription of a simulated client.
#[derive(Debug)]
pub struct Subscriber {
    pub plan: SubscriberPlan,
    /// Its client receives offsets.
    positions: bool,
    pub state: State,
    start: StartPosition,
    reader: Option<usize>,
    /// The generation that it reads. A client without positions does not know it if the shard moved during the request.
    generation: Option<u64>,
    /// The offset at which the broker directed it to resume.
    expected: Option<u64>,
    /// The shard's tail when the subscription began.
    live: u64,
}

impl Subscriber {
    /// A subscription that has not been requested yet.
    pub fn new(plan: SubscriberPlan, positions: bool) -> Subscriber {
        Subscriber {
            positions,
            state: State::Idle { until: plan.begins },
            start: Subscriber::first(&plan),
            plan,
            reader: None,
            generation: None,
            expected: None,
            live: 0,
        }
    }

    fn first(plan: &SubscriberPlan) -> StartPosition {
        if plan.earliest { StartPosition::Earliest } else { StartPosition::Latest }
    }

    fn shard(&self) -> ShardKey {
        (self.plan.stream, self.plan.shard)
    }

    /// Whether it reads its events.
    pub(crate) fn reads(&self, now: Tick) -> bool {
        let (from, to) = self.plan.stalled;
        !(from..to).contains(&now)
    }

    /// Writes the subscribe request, once the stream has authenticated.
    pub(crate) fn request(&mut self, out: &mut BytesMut, around: &Surroundings<'_>) {
        // While routes change, some cores may not know the newest incarnation.
        let epoch = (!around.excuses.durable || !around.moving).then(|| self.current_epoch(around));
        if let State::Requesting { on, .. } = self.state {
            self.state = State::Requesting { on, epoch };
        }
        let message = Subscribe {
            tenant_id: TENANT.into(),
            namespace: NAMESPACE.into(),
            stream: stream_name(self.plan.stream).into(),
            subscription_id: None,
            start: Some(self.start),
            shard: (self.plan.shard > 0).then_some(ShardIndex(self.plan.shard)),
            queue_capacity: None,
        };
        match self.plan.filter {
            Some(filter) => filters::filter(filter).encode_subscribe(&Message::Subscribe(message), out),
            None => _ = Message::Subscribe(message).encode_frame(out),
        }
    }

    /// The incarnation or generation that its shard's offsets currently belong to.
    fn current_epoch(&self, around: &Surroundings<'_>) -> u64 {
        match around.excuses.durable {
            true => around.catalog.streams[self.plan.stream].incarnation,
            false => around.catalog.streams[self.plan.stream].shards[self.plan.shard as usize].generation,
        }
    }

    /// Whether it reads the whole log and has not yet reached the tail from when it began.
    pub(crate) fn is_reading(&self, model: &Model) -> bool {
        if !self.plan.keeps || self.state == State::Over {
            return false;
        }
        let at = self.reader.and_then(|reader| model.reader(reader).next());
        !matches!(self.state, State::Live { .. }) || at.is_none_or(|at| at < self.live)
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
        let State::Requesting { on, epoch } = self.state else {
            return Err("a second answer to a subscribe".to_owned());
        };
        let message = Message::decode(&frame.payload).map_err(|error| error.to_string())?;
        match message {
            Message::Subscribed(reply) => {
                let now = self.current_epoch(around);
                if reply.boot.is_some() && around.excuses.durable {
                    return Err("offsets of a log are told to be good for one process".to_owned());
                }
                let known = match reply.boot {
                    Some(boot) => Some(generation_of(boot, self.plan.stream)),
                    None => (epoch == Some(now)).then_some(now),
                };
                self.begin(&reply, on.0, known, around);
            }
            Message::SubscribeCursorError(error) if matches!(self.start, StartPosition::Offset(_)) => {
                let explained =
                    around.excuses.retention || around.catalog.streams[self.plan.stream].was_deleted();
                if around.excuses.durable && !explained {
                    return Err(format!("{:?}: {error:?} to one that goes on", self.shard()));
                }
                around.model.too_old += 1;
                self.lost(around.now, around.model);
            }
            Message::NotLeader(_) if around.excuses.cluster => self.state = State::Idle { until: around.now },
            Message::Error(error) => {
                let code = error.code.ok_or("a refusal without a code")?;
                if !around.excuses.cluster || code != ErrorCode::ShardUnavailable {
                    self.broken(around.model);
                }
                self.state = match code {
                    ErrorCode::ShardUnavailable => State::Idle { until: around.now + RETRY },
                    ErrorCode::NotFound if self.may_come_back(around) => {
                        State::Idle { until: around.now + RETRY }
                    }
                    ErrorCode::NotFound if around.catalog.streams[self.plan.stream].was_deleted() => {
                        State::Over
                    }
                    ErrorCode::Unauthenticated => State::Over,
                    other => return Err(format!("subscribe was refused with {other}")),
                };
            }
            other => return Err(format!("not an answer to subscribe: {}", other.type_name())),
        }
        Ok(())
    }

    /// Whether its stream was deleted and has been, or may be, recreated.
    fn may_come_back(&self, around: &Surroundings<'_>) -> bool {
        let gone = around.catalog.streams[self.plan.stream].gone && around.now >= around.heal_at;
        around.excuses.durable && around.catalog.streams[self.plan.stream].was_deleted() && !gone
    }

    fn begin(
        &mut self,
        reply: &Subscribed,
        conn: ConnKey,
        known: Option<u64>,
        around: &mut Surroundings<'_>,
    ) {
        let goes_on = match (self.expected, self.generation, known) {
            (Some(_), Some(before), Some(now)) if around.excuses.durable => now == before,
            (Some(expected), Some(before), Some(now)) => now == expected && now <= before + 1,
            _ => false,
        };
        if goes_on {
            around.model.went_on += 1;
        } else {
            self.forget(around.model);
        }
        let shard = self.shard();
        let reader = *self.reader.get_or_insert_with(|| {
            let reader = around.model.new_reader(shard);
            let held = around.model.reader_mut(reader);
            held.owed_since = Some(around.now);
            held.began_in_move = around.moving;
            held.filter = self.plan.filter;
            reader
        });
        around.note("subscribed", [reply.subscription_id.0, u64::from(shard.1), reader as u64]);
        self.live = reply.live_offset.map_or(0, |live| live.0);
        if let Some(start) = reply.start_offset
            && (known.is_some() || !around.excuses.durable)
        {
            around.model.stand(reader, known.unwrap_or(0), start.0);
            if self.plan.keeps {
                let held = around.model.reader_mut(reader);
                let kept = Kept { start: start.0, ..Kept::default() };
                held.kept.get_or_insert(kept);
            }
        }
        self.generation = known;
        self.expected = None;
        self.state = State::Live { id: reply.subscription_id.0, conn };
    }

    /// Handles a frame of its event stream.
    ///
    /// # Errors
    /// The frame is invalid.
    pub fn event(&mut self, frame: &Frame, around: &mut Surroundings<'_>) -> Result<(), String> {
        if let Some(envelope) = timed::open(frame) {
            return self.timed_events(envelope.map_err(|error| error.to_string())?, around);
        } else if frame.flags != 0 {
            return self.events(frame, around);
        }
        let message = Message::decode(&frame.payload).map_err(|error| error.to_string())?;
        around.note("last frame", [self.state.id().unwrap_or(0), message.type_name().len() as u64, 0]);
        match message {
            Message::ShardMoved(moved) => self.moved(&moved, around),
            Message::StreamDeleted(_) if around.catalog.streams[self.plan.stream].was_deleted() => {
                self.broken(around.model);
                self.state = match self.may_come_back(around) {
                    true => State::Idle { until: around.now + RETRY },
                    false => State::Over,
                };
            }
            Message::SubscriptionLagged(_) if around.excuses.retention => {
                around.model.too_old += 1;
                self.lost(around.now, around.model);
            }
            Message::Error(error)
                if around.excuses.awaits_repair(&error)
                    || around.excuses.unreadable && error.code == Some(ErrorCode::Storage) =>
            {
                self.lost(around.now + RETRY, around.model);
            }
            other => return Err(format!("{} on an event stream", other.type_name())),
        }
        Ok(())
    }

    fn events(&mut self, frame: &Frame, around: &mut Surroundings<'_>) -> Result<(), String> {
        let envelope = compressed::open(frame);
        around.model.compressed_events += u64::from(envelope.is_some());
        let batch = envelope
            .map_or_else(|| EventBatch::decode(frame.flags, &frame.payload), |envelope| envelope?.events());
        let batch = batch.map_err(|error| error.to_string())?;
        let shard = self.shard();
        let Some(reader) = self.reader else { return Err("events without a subscription".to_owned()) };
        if batch.is_empty() || batch.base_offset.is_some() != self.positions {
            return Err("an event frame without events, or offsets for the wrong client".to_owned());
        }
        let mut skipped = batch.skipped_before;
        for event in batch.iter() {
            let record = read_record(&event.payload, shard)?;
            let incarnation = match around.excuses.durable {
                true => self.generation,
                false => Some(self.generation.unwrap_or(0)),
            };
            let position = event.offset.zip(incarnation).map(|(offset, incarnation)| Position {
                incarnation,
                offset: offset.0,
                skipped: std::mem::take(&mut skipped),
            });
            around.note("event", [reader as u64, u64::from(record.lane), record.seq]);
            around.model.deliver(around.now, reader, record, position)?;
        }
        Ok(())
    }

    fn timed_events(
        &mut self,
        envelope: timed::Envelope,
        around: &mut Surroundings<'_>,
    ) -> Result<(), String> {
        around.model.compressed_events += u64::from(envelope.is_compressed());
        let (timeline, records) = envelope.events().map_err(|error| error.to_string())?;
        let Some(reader) = self.reader else { return Err("events without a subscription".to_owned()) };
        let (mut next, filtered_incarnation) =
            (timeline.covers.start.0, self.generation.filter(|_| self.plan.filter.is_some()));
        for (entry, run) in records.entries().zip(timeline.records()) {
            let (record, offset) = (read_record(entry.payload(), self.shard())?, run.base.0);
            let position =
                self.generation.map(|incarnation| Position { incarnation, offset, skipped: run.skipped });
            if let Some(incarnation) = filtered_incarnation {
                around.model.pass(reader, incarnation, next..offset - run.skipped)?;
            }
            if let Some(position) = position {
                around.model.deliver_timed(reader, record, position, run.appended_ms)?;
            }
            around.note("event", [reader as u64, u64::from(record.lane), record.seq]);
            around.model.deliver(around.now, reader, record, position)?;
            next = offset + 1;
        }
        filtered_incarnation
            .map_or(Ok(()), |incarnation| around.model.pass(reader, incarnation, next..timeline.covers.end.0))
    }

    /// Handles a notice to resume elsewhere or with a new token.
    fn moved(&mut self, moved: &ShardMoved<'_>, around: &mut Surroundings<'_>) {
        let resume = moved.resume_from.unwrap_or(Offset(0));
        self.expected = Some(moved.generation.0);
        self.start = StartPosition::Offset(resume);
        self.state = State::Idle { until: around.now + Duration::from_millis(1) };
    }

    /// Handles the loss of its stream or connection. It subscribes again later, from the beginning.
    pub fn lost(&mut self, at: Tick, model: &mut Model) {
        self.broken(model);
        self.state = State::Idle { until: at };
    }

    /// Handles a refused `auth`. The refusal is final if no better token will come.
    pub(crate) fn refused(&mut self, at: Option<Tick>, model: &mut Model) {
        self.broken(model);
        self.state = at.map_or(State::Over, |until| State::Idle { until });
    }

    /// Notes that later events do not continue the earlier ones.
    pub(crate) fn broken(&mut self, model: &mut Model) {
        self.forget(model);
        self.start = Subscriber::first(&self.plan);
        self.expected = None;
    }

    fn forget(&mut self, model: &mut Model) {
        if let Some(reader) = self.reader.take() {
            let held = model.reader_mut(reader);
            // Retention may remove records before they are read, so the subscription may not receive everything.
            (held.owed_since, held.kept) = (None, None);
        }
    }
}
