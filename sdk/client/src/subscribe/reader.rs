//! The task that reads one shard, across brokers. Scope: per subscribed shard.
//! Owns: the event stream and the search for the broker that serves the shard.
//! Invariants: it reads only as much as the application's queue has room for; however the stream ends, the cursor
//! decides where to resume; only permanent errors end the shard.
//! Not here: offsets (`cursor`), one attempt to subscribe (`source`), changing connections (`switch`), merging
//! (`subscribe`).

use std::sync::Arc;

use felix_wire::client::{Message, SubscribeCursorError, timed};
use felix_wire::error_code::ErrorCode;
use felix_wire::frame::Frame;
use felix_wire::id::Offset;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::backoff::{Backoff, jitter_seed};
use crate::client::Shared;
use crate::connection::{Link, decode, refusal_of, unexpected};
use crate::error::{CursorReason, Error, SubscribeError};
use crate::follow::{self, Gone};
use crate::leaders::Leaders;
use crate::path::ReaderPath;
use crate::read_buffer::{ReadBuffer, Stage};
use crate::retry::Patience;
use crate::subscribe::batch::Batch;
use crate::subscribe::cursor::{Cursor, Joined, Missed, Take};
use crate::subscribe::growth::Order;
use crate::subscribe::source::{Opener, Reply, Source};
use crate::subscribe::switch::Switch;
use crate::subscribe::{Content, Filter, Gap, Notice, Parcel, Position};
use crate::topology::ShardOwner;

/// What the readers of one subscription share.
#[derive(Clone)]
pub(crate) struct Outlet {
    pub(crate) queue: mpsc::Sender<Parcel>,
    pub(crate) buffer: Arc<ReadBuffer>,
    pub(crate) order: Arc<Order>,
    /// The stream's shard count when the reader started, if the subscription is to the whole stream.
    pub(crate) shards: Option<u32>,
    pub(crate) filter: Option<Arc<Filter>>,
}

type End = follow::End<SubscribeError>;

/// Reads one shard's events, and subscribes again after an interruption.
pub(crate) struct Reader {
    shared: Arc<Shared>,
    leaders: Arc<Leaders>,
    shard: u32,
    cursor: Cursor,
    outlet: Outlet,
    path: ReaderPath,
    backoff: Backoff,
    /// Since when the broker accepts the subscription but cannot read its records.
    unreadable_since: Option<Instant>,
}

impl Reader {
    pub(crate) fn new(leaders: Arc<Leaders>, shard: u32, cursor: Cursor, outlet: Outlet) -> Self {
        let (shared, backoff) = (leaders.shared.clone(), Backoff::default());
        let path = ReaderPath::new(
            outlet.buffer.quiet_path(),
            outlet.filter.is_some(),
            &outlet.buffer.traffic,
            Instant::now(),
        );
        Self { shared, leaders, shard, cursor, outlet, path, backoff, unreadable_since: None }
    }

    pub(crate) fn shard(&self) -> u32 {
        self.shard
    }

    pub(crate) fn removed(&self) -> Option<Gap> {
        self.cursor.removed()
    }

    pub(crate) fn position(&self) -> Option<Position> {
        self.cursor.position()
    }

    /// Registers for the first time.
    ///
    /// # Errors A cursor out of range, or a failure that outlasts the request deadline.
    pub(crate) async fn open(mut self) -> Result<(Self, Source), SubscribeError> {
        let patience = Patience::opening(self.shared.identity.deadlines);
        let source = self.join(None, patience).await?;
        Ok((self, source))
    }

    /// Reads until the shard ends or the application drops the subscription.
    pub(crate) async fn run(mut self, source: Option<Source>) {
        if let Err(error) = self.follow(source).await {
            drop(self.report(error).await);
        }
    }

    async fn follow(&mut self, source: Option<Source>) -> Result<(), SubscribeError> {
        let patience = Patience::resuming(self.shared.identity.deadlines);
        let mut source = match source {
            Some(source) => source,
            None => Box::pin(self.join(None, patience)).await?,
        };
        self.outlet.order.opened(self.shard).await;
        loop {
            let (owner, away) = match self.read(&mut source).await {
                End::Gone => return Ok(()),
                End::Over(error) => return Err(error),
                End::Again(owner) => (owner.map(|owner| *owner), None),
                End::Lost(error) => (None, Some((Instant::now(), error))),
            };
            drop(source);
            let ended = Instant::now();
            self.cursor.lost();
            let mut since = None;
            if let Some((at, error)) = away {
                let wait = error.refusal().and_then(|refusal| refusal.retry_after).unwrap_or_default();
                since = self.interrupted(at, error).await;
                self.leaders.back_off(self.backoff.next_delay(jitter_seed()).max(wait)).await;
            }
            let owner = owner.filter(|owner| owner.dialable().is_some());
            if owner.is_none() {
                self.find_owner(ended).await;
            }
            let boot = self.cursor.boot();
            source = self.join(owner, patience).await?;
            if self.cursor.boot() != boot {
                Box::pin(self.check_shard_count()).await?;
            }
            if let Some(since) = since {
                self.resumed(since, source.live).await;
            }
        }
    }

    /// An in-memory stream that has started over may have been recreated with shards that have no reader.
    async fn check_shard_count(&self) -> Result<(), SubscribeError> {
        let Some(shards) = self.outlet.shards else { return Ok(()) };
        self.find_owner(Instant::now()).await;
        match self.leaders.route().await? {
            route if route.shards.shards == shards || route.has_grown_from(shards) => Ok(()),
            _ => Err(SubscribeError::StreamDeleted { shard: self.shard }),
        }
    }

    /// Reports an interruption. Returns its start if subscribing again ends it; after a storage error, only a record does.
    async fn interrupted(&mut self, at: Instant, error: Error) -> Option<Instant> {
        let is_new = self.unreadable_since.is_none();
        if error.is_code(&ErrorCode::Storage) {
            let since = *self.unreadable_since.get_or_insert(at);
            self.shared.identity.retrying("subscribe", error.clone(), since.elapsed());
        }
        if is_new {
            self.notify(Notice::Away { shard: self.shard, error }).await;
        }
        self.unreadable_since.is_none().then_some(at)
    }

    async fn resumed(&self, since: Instant, live: Option<Offset>) {
        let next = self.cursor.position().map(|position| position.next);
        self.notify(Notice::Back { shard: self.shard, next, live, away: since.elapsed() }).await;
    }

    /// Subscribes, retrying until a broker accepts.
    async fn join(
        &mut self,
        mut owner: Option<ShardOwner>,
        patience: Patience,
    ) -> Result<Source, SubscribeError> {
        let started = Instant::now();
        loop {
            let requested_start = self.cursor.request();
            let path = self.path.get(Instant::now());
            let error = match self.opener().try_brokers(owner.take(), requested_start, path).await {
                Ok(Reply::Started(_, source)) if !self.cursor.enter(source.incarnation) => {
                    return Err(SubscribeError::StreamDeleted { shard: self.shard });
                }
                Ok(Reply::Started(response, source)) => match self.cursor.subscribed(&response) {
                    Joined::Read { gap } => {
                        let backlog = self.backlog(source.live);
                        self.path.subscribed(Instant::now(), backlog, &self.outlet.buffer.traffic);
                        self.report_gap(gap).await;
                        return Ok(*source);
                    }
                    Joined::Again { gap } => {
                        self.report_gap(Some(gap)).await;
                        continue;
                    }
                },
                Ok(Reply::Cursor(error)) => match self.cursor.missed(&error) {
                    Missed::Fail => return Err(self.cursor_error(&error)),
                    Missed::Again => {
                        let gap = self.cursor.missed_gap(requested_start);
                        self.report_gap(Some(gap)).await;
                        continue;
                    }
                },
                // The redirects led nowhere. A later attempt will find the leader.
                Ok(Reply::Elsewhere(owner)) => self.leaders.redirect_failed(&owner),
                Err(error) => error,
            };
            if !patience.covers(&error, started.elapsed(), &self.shared.identity.tokens) {
                return Err(self.failed(error));
            }
            let wait = error.refusal().and_then(|refusal| refusal.retry_after).unwrap_or_default();
            self.shared.identity.retrying("subscribe", error, started.elapsed());
            let failed = Instant::now();
            self.leaders.back_off(self.backoff.next_delay(jitter_seed()).max(wait)).await;
            self.find_owner(failed).await;
        }
    }

    fn opener(&self) -> Opener {
        let Outlet { buffer, filter, .. } = &self.outlet;
        Opener {
            leaders: self.leaders.clone(),
            shard: self.shard,
            buffer: buffer.clone(),
            filter: filter.clone(),
        }
    }

    /// The records before `live` that the broker still has to read from a log.
    fn backlog(&self, live: Option<Offset>) -> u64 {
        let logged = self.cursor.position().filter(|position| position.boot.is_none());
        logged.zip(live).map_or(0, |(position, live)| live.get().saturating_sub(position.next.get()))
    }

    /// If the lookup fails, the next attempt goes to the last known owner.
    async fn find_owner(&self, since: Instant) {
        drop(self.leaders.refresh(since).await);
    }

    /// Reads `source`, and replaces it when the traffic or a move of the shard calls for another connection.
    async fn read(&mut self, source: &mut Source) -> End {
        let (leaders, leader, live) = (self.leaders.clone(), source.leader.clone(), source.live);
        let mut deposed = std::pin::pin!(leaders.deposed(leader.as_ref()));
        let mut switch = Switch::new(self.opener(), source);
        let mut now = Instant::now();
        loop {
            self.outlet
                .order
                .reach(self.shard, self.cursor.position().map_or(0, |position| position.next.get()));
            switch.advance(source, &self.cursor, &self.path, now);
            let next = tokio::select! {
                biased;
                () = switch.wait(&self.cursor) => None,
                next = source.recv.next() => Some(next),
                _ = &mut deposed => {
                    self.notify(Notice::Moved { shard: self.shard }).await;
                    return End::Again(None);
                }
            };
            now = Instant::now();
            let frame = match next {
                None => continue,
                Some(Ok(Some(frame))) => frame,
                // The stream ended without a reason, or the connection was lost: look for the shard again.
                Some(Ok(None)) => return End::Lost(Error::lost("the broker ended the subscription")),
                Some(Err(error)) => return End::Lost(error),
            };
            let offsets = match source.recv.during(self.take(&frame, source.live, &source.link)).await {
                Ok(offsets) => offsets,
                Err(end) => return end,
            };
            self.path.count(
                now,
                frame.payload.len(),
                offsets,
                self.backlog(live),
                &self.outlet.buffer.traffic,
            );
        }
    }

    /// Delivers the new events of a frame, and returns how many offsets it covers.
    async fn take(&mut self, frame: &Frame, live: Option<Offset>, link: &Link) -> Result<u64, End> {
        // Undecodable bytes will not improve on a retry, but the retry may reach a different broker.
        let Some(envelope) = timed::open(frame).transpose().map_err(unreadable)? else {
            return Err(self.end_by(frame, link).await);
        };
        let room = self.outlet.buffer.room(Stage::Queued, envelope.run_len().max(frame.payload.len())).await;
        let (timeline, records) = envelope.events().map_err(unreadable)?;
        if let Some(since) = self.unreadable_since.take() {
            self.resumed(since, live).await;
        }
        let (before, count) = (self.cursor.position(), records.count());
        let offsets = timeline.covers.end.get().saturating_sub(timeline.covers.start.get());
        let Take::Deliver { duplicates, gap } = self.cursor.timed(&timeline) else {
            return Err(End::Again(None));
        };
        self.backoff.reset();
        self.report_gap(gap).await;
        // An empty batch may still advance the position, past unused offsets or records that the filter leaves out.
        let after = self.cursor.position();
        if duplicates < count || after != before {
            self.shared.identity.stats.records_received.add(count.saturating_sub(duplicates).into());
            self.hand_on(Content::Batch(Batch { records, timeline, duplicates, after, room }))
                .await
                .map_err(|Gone| End::Gone)?;
        }
        Ok(offsets)
    }

    /// Any frame but a timed one ends the source.
    async fn end_by(&mut self, frame: &Frame, link: &Link) -> End {
        let message = match decode(frame) {
            Ok(message) => message,
            Err(error) => return End::Lost(error),
        };
        match message {
            Message::ShardMoved(moved) => {
                self.cursor.resume_from(moved.resume_from);
                if moved.node_id.is_none()
                    && let Some(error) = Box::pin(link.void_token()).await
                {
                    return End::Lost(error);
                }
                self.notify(Notice::Moved { shard: self.shard }).await;
                End::Again(follow::new_owner(self.shard, moved).map(Box::new))
            }
            Message::SubscriptionLagged(lagged) => {
                self.cursor.resume_from(Some(lagged.resume_from));
                self.notify(Notice::Lagged { shard: self.shard, from: lagged.resume_from }).await;
                End::Again(None)
            }
            Message::StreamDeleted(_) => End::Over(SubscribeError::StreamDeleted { shard: self.shard }),
            Message::Error(error) => {
                let error = Error::Refused(refusal_of(&error));
                if error.is_worth_another_read() { End::Lost(error) } else { End::Over(self.failed(error)) }
            }
            other => End::Lost(unexpected("subscribe", &other)),
        }
    }

    async fn report_gap(&self, gap: Option<Gap>) {
        if let Some(gap) = gap {
            drop(self.report(SubscribeError::Gap(gap)).await);
        }
    }

    async fn report(&self, error: SubscribeError) -> Result<(), Gone> {
        self.hand_on(Content::Error(error)).await
    }

    /// If the subscription was dropped, the next frame detects it.
    async fn notify(&self, notice: Notice) {
        drop(self.hand_on(Content::Notice(notice)).await);
    }

    async fn hand_on(&self, content: Content) -> Result<(), Gone> {
        self.outlet.queue.send(Parcel { shard: self.shard, content }).await.map_err(|_| Gone)
    }

    fn failed(&self, error: Error) -> SubscribeError {
        if error.is_code(&ErrorCode::NotFound) {
            return SubscribeError::unknown_stream(&self.leaders.name);
        }
        SubscribeError::Failed { shard: self.shard, error }
    }

    fn cursor_error(&self, error: &SubscribeCursorError) -> SubscribeError {
        SubscribeError::Cursor {
            shard: self.shard,
            reason: CursorReason::of(error.reason),
            requested: error.requested.get(),
            available: error.available.get(),
        }
    }
}

fn unreadable(what: impl ToString) -> End {
    End::Lost(Error::protocol(what.to_string()))
}
