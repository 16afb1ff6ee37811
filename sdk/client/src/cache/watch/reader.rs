//! The task that watches one shard of a cache, across brokers. Scope: per watched shard.
//! Owns: the event stream and the search for the broker that serves the shard.
//! Invariants: it reads only as much as the application's queue has room for; however the stream ends, the cursor
//! decides where to resume; only permanent errors end the shard.
//! Not here: offsets (`cursor`), merging (`watch`).

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use felix_wire::client::{CacheEvent, CacheWatch, CacheWatchStarted, Message, SubscribeCursorError};
use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::frame::Frame;
use felix_wire::id::ShardIndex;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::cursor::{Cursor, Missed, Take, Wanted};
use super::{Change, Parcel, WatchError, WatchItem, WatchNotice, Watched};
use crate::backoff::{Backoff, jitter_seed};
use crate::client::Via;
use crate::connection::{Link, StreamPermit, decode, refusal, refusal_of, unexpected};
use crate::error::{CursorReason, Error};
use crate::follow::{self, Gone};
use crate::path::Path;
use crate::read_ahead::ReadAhead;
use crate::read_buffer::{ReadBuffer, Stage};
use crate::request::Place;
use crate::retry::Patience;
use crate::topology::ShardOwner;

/// What the readers of one watch share.
pub(crate) struct Outlet {
    pub(crate) queue: mpsc::Sender<Parcel>,
    pub(crate) buffer: Arc<ReadBuffer>,
    /// The cache's shard count, if the watch covers all shards.
    pub(crate) shards: Option<u32>,
}

type End = follow::End<WatchError>;
type Reply = follow::Reply<CacheWatchStarted, Source>;

/// A registered watch and its event stream.
pub(crate) struct Source {
    recv: ReadAhead,
    incarnation: Option<u64>,
    leader: Option<ShardOwner>,
    /// Keeps the connection open while the stream is read.
    link: Arc<Link>,
    _permit: StreamPermit,
}

/// Reads one shard's changes, and registers again after an interruption.
pub(crate) struct Reader {
    place: Arc<Place>,
    watched: Watched,
    shard: u32,
    cursor: Cursor,
    outlet: Outlet,
    /// A watch cannot be registered twice at one position, so its path changes only when it has lagged.
    path: Path,
    backoff: Backoff,
}

impl Reader {
    pub(crate) fn new(
        place: Arc<Place>,
        watched: Watched,
        shard: u32,
        cursor: Cursor,
        outlet: Outlet,
    ) -> Self {
        let path = outlet.buffer.quiet_path();
        Self { place, watched, shard, cursor, outlet, path, backoff: Backoff::default() }
    }

    /// Registers for the first time.
    ///
    /// # Errors A cursor out of range, or a failure that outlasts the request deadline.
    pub(crate) async fn open(mut self) -> Result<(Self, Source), WatchError> {
        let patience = Patience::opening(self.place.shared().identity.deadlines);
        let source = self.join(None, patience).await?;
        Ok((self, source))
    }

    /// Reads until the shard ends or the application drops the watch.
    pub(crate) async fn run(mut self, mut source: Source) {
        let patience = Patience::resuming(self.place.shared().identity.deadlines);
        loop {
            let (owner, away) = match self.read(&mut source).await {
                End::Gone => return,
                End::Over(error) => return drop(self.report(error).await),
                End::Again(owner) => (owner.map(|owner| *owner), None),
                End::Lost(error) => (None, Some((Instant::now(), error))),
            };
            let incarnation = source.incarnation;
            drop(source);
            let mut since = None;
            if let Some((at, error)) = away {
                self.notify(WatchNotice::Away { shard: self.shard, error }).await;
                since = Some(at);
                self.place.leaders.back_off(self.backoff.next_delay(jitter_seed())).await;
                self.place.look_again(at).await;
            }
            source = match self.join(owner, patience).await {
                Ok(source) => source,
                Err(error) => return drop(self.report(error).await),
            };
            let since_change = if source.incarnation == incarnation { since } else { Some(Instant::now()) };
            if let Err(error) = Box::pin(self.check_shard_count(since_change)).await {
                return drop(self.report(error).await);
            }
            if let Some(since) = since {
                self.notify(WatchNotice::Back { shard: self.shard, away: since.elapsed() }).await;
            }
        }
    }

    /// The cache may have been recreated `since` then, with shards that have no reader.
    async fn check_shard_count(&self, since: Option<Instant>) -> Result<(), WatchError> {
        let Some((shards, since)) = self.outlet.shards.zip(since) else { return Ok(()) };
        if self.place.leaders.refresh(since).await.is_err() {
            self.place.look_again(Instant::now()).await;
        }
        let now = self.place.shard_count().await?;
        if now == shards {
            return Ok(());
        }
        let message =
            format!("the cache was recreated with {now} shards instead of {shards}; watch it again");
        Err(self.failed(Error::Refused(refusal(
            Some(ErrorCode::StaleWidth),
            RetryClass::Retry,
            &message,
            None,
        ))))
    }

    /// Registers the watch, retrying until a broker accepts it.
    async fn join(
        &mut self,
        mut owner: Option<ShardOwner>,
        patience: Patience,
    ) -> Result<Source, WatchError> {
        let started = Instant::now();
        loop {
            let wanted = self.cursor.wanted();
            let error = match self.try_brokers(owner.take(), wanted).await {
                Ok(Reply::Started(response, source)) => {
                    if !self.cursor.enter(source.incarnation) {
                        continue;
                    }
                    let begun = self.cursor.started(&response);
                    if begun.restarted {
                        drop(self.report(WatchError::BeginsAnew { shard: self.shard }).await);
                    }
                    if let Some(values) = begun.values {
                        self.notify(WatchNotice::Current { shard: self.shard, values }).await;
                    }
                    return Ok(*source);
                }
                Ok(Reply::Cursor(error)) => match self.cursor.missed(error.reason) {
                    Missed::Fail => return Err(self.cursor_error(&error)),
                    Missed::Again => continue,
                },
                Ok(Reply::Elsewhere(owner)) => self.place.leaders.redirect_failed(&owner),
                Err(error) => error,
            };
            if !patience.covers(&error, started.elapsed(), &self.place.shared().identity.tokens) {
                return Err(self.failed(error));
            }
            let wait = error.refusal().and_then(|refusal| refusal.retry_after).unwrap_or_default();
            self.place.shared().identity.retrying("cache_watch", error, started.elapsed());
            let failed = Instant::now();
            self.place.leaders.back_off(self.backoff.next_delay(jitter_seed()).max(wait)).await;
            self.place.look_again(failed).await;
        }
    }

    /// One attempt: tries the known owner, then follows `not_leader` redirects.
    async fn try_brokers(&self, owner: Option<ShardOwner>, wanted: Wanted) -> Result<Reply, Error> {
        let leaders = &self.place.leaders;
        let register = |leader: Option<ShardOwner>| async move {
            let what = self.outlet.buffer.connection();
            let (link, permit) = leaders.link_by(leader.as_ref(), what, Via::Leader, self.path).await?;
            let reply = self.register((&link, permit), leader, wanted).await;
            reply.inspect_err(|e| self.place.shared().note(e, &link))
        };
        follow::try_brokers(leaders, self.shard, owner, register).await
    }

    async fn register(
        &self,
        (link, permit): (&Arc<Link>, StreamPermit),
        leader: Option<ShardOwner>,
        wanted: Wanted,
    ) -> Result<Reply, Error> {
        let mut stream = link.open().await?;
        let waited = self.place.shared().identity.deadlines.request;
        let exchange = async {
            stream.write(&Message::CacheWatch(self.request(wanted).await?)).await?;
            // The watch lives as long as its event stream.
            drop(stream.send.finish());
            stream.recv.next().await
        };
        let response = timeout(waited, exchange).await;
        let response = response.map_err(|_| Error::TimedOut { what: "cache_watch", waited })??;
        let Some(frame) = response else { return Err(Error::lost("the broker ended the stream")) };
        match decode(&frame)? {
            Message::CacheWatchStarted(response) => {
                if wanted.current && response.retained_count.is_none() {
                    return Err(Error::protocol("the watch response lacks the count of current values"));
                }
                let recv = link.events(response.subscription_id, &self.outlet.buffer).await?;
                let recv = ReadAhead::new(recv, self.outlet.buffer.read_ahead_bytes(self.path));
                let incarnation = Message::incarnation(&frame.payload);
                Ok(Reply::Started(
                    response,
                    Box::new(Source { recv, incarnation, leader, link: link.clone(), _permit: permit }),
                ))
            }
            other => Reply::declined("cache_watch", self.shard, other),
        }
    }

    async fn request(&self, wanted: Wanted) -> Result<CacheWatch<'_>, Error> {
        let (key, prefix) = match &self.watched {
            Watched::Key(key) => (Some(Cow::Borrowed(key.as_str())), None),
            Watched::Prefix(prefix) => (None, Some(Cow::Borrowed(prefix.as_str()))),
        };
        // A broker that serves a single shard may not support the shard field.
        let shards = self.place.shard_count().await.unwrap_or(1);
        let named = prefix.is_some() && (shards > 1 || self.shard > 0);
        let name = self.place.name();
        Ok(CacheWatch {
            tenant_id: self.place.tenant().into(),
            namespace: name.namespace().into(),
            cache: name.stream().into(),
            key,
            prefix,
            shard: named.then_some(ShardIndex(self.shard)),
            from_offset: wanted.from,
            retained: wanted.current,
            subscription_id: None,
        })
    }

    async fn read(&mut self, source: &mut Source) -> End {
        let leaders = self.place.leaders.clone();
        let mut deposed = std::pin::pin!(leaders.deposed(source.leader.as_ref()));
        loop {
            let next = tokio::select! {
                biased;
                next = source.recv.next() => next,
                _ = &mut deposed => {
                    self.notify(WatchNotice::Moved { shard: self.shard }).await;
                    return End::Again(None);
                }
            };
            let frame = match next {
                Ok(Some(frame)) => frame,
                // The stream ended without a reason, or the connection was lost: look for the shard again.
                Ok(None) => return End::Lost(Error::lost("the broker ended the watch")),
                Err(error) => return End::Lost(error),
            };
            if let Err(end) = source.recv.during(self.event(&frame, &source.link)).await {
                return end;
            }
        }
    }

    /// Delivers a change; any other frame ends the source.
    async fn event(&mut self, frame: &Frame, link: &Link) -> Result<(), End> {
        match decode(frame).map_err(End::Lost)? {
            Message::CacheEvent(event) => {
                self.backoff.reset();
                match self.cursor.event(event.offset) {
                    Take::Deliver { current } => {
                        let change = change(self.shard, &event, current);
                        self.deliver(change, frame.payload.len()).await.map_err(|Gone| End::Gone)
                    }
                    Take::Drop => Ok(()),
                }
            }
            Message::CacheWatchLagged(lagged) => {
                self.cursor.resume_from(lagged.resume_from);
                self.path = Path::Core;
                self.notify(WatchNotice::Lagged { shard: self.shard, from: lagged.resume_from }).await;
                Err(End::Again(None))
            }
            Message::ShardMoved(moved) => {
                if let Some(offset) = moved.resume_from {
                    self.cursor.resume_from(offset);
                }
                if moved.node_id.is_none()
                    && let Some(error) = Box::pin(link.void_token()).await
                {
                    return Err(End::Lost(error));
                }
                self.notify(WatchNotice::Moved { shard: self.shard }).await;
                let owner = follow::new_owner(self.shard, moved);
                Err(End::Again(owner.filter(|owner| owner.dialable().is_some()).map(Box::new)))
            }
            Message::Error(error) => {
                let error = Error::Refused(refusal_of(&error));
                if error.is_worth_another_read() {
                    Err(End::Lost(error))
                } else {
                    Err(End::Over(self.failed(error)))
                }
            }
            other => Err(End::Lost(unexpected("cache_watch", &other))),
        }
    }

    /// Waits for room, then delivers the change.
    async fn deliver(&self, change: Change, bytes: usize) -> Result<(), Gone> {
        let room = self.outlet.buffer.room(Stage::Queued, bytes).await;
        let parcel = Parcel { item: WatchItem::Change(change), _room: Some(room) };
        self.outlet.queue.send(parcel).await.map_err(|_| Gone)
    }

    async fn report(&self, error: WatchError) -> Result<(), Gone> {
        let parcel = Parcel { item: WatchItem::Error(error), _room: None };
        self.outlet.queue.send(parcel).await.map_err(|_| Gone)
    }

    /// If the watch was dropped, the next frame detects it.
    async fn notify(&self, notice: WatchNotice) {
        let parcel = Parcel { item: WatchItem::Notice(notice), _room: None };
        drop(self.outlet.queue.send(parcel).await);
    }

    fn failed(&self, error: Error) -> WatchError {
        if error.is_code(&ErrorCode::NotFound) {
            return WatchError::unknown_cache(&self.place);
        }
        WatchError::Failed { shard: self.shard, error }
    }

    fn cursor_error(&self, error: &SubscribeCursorError) -> WatchError {
        WatchError::Cursor {
            shard: self.shard,
            reason: CursorReason::of(error.reason),
            requested: error.requested.get(),
            available: error.available.get(),
        }
    }
}

fn change(shard: u32, event: &CacheEvent<'_>, current: bool) -> Change {
    let expires = event.expires_at_millis;
    // A time that `SystemTime` cannot represent is treated as no expiry.
    let expires_at = (expires > 0).then(|| UNIX_EPOCH.checked_add(Duration::from_millis(expires))).flatten();
    let (key, value, offset) = (event.key.to_string(), event.value.clone(), event.offset);
    Change { shard, key, value, offset, expires_at, current }
}
