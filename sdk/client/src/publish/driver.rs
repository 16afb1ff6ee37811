//! The task that moves one queue's frames over a stream. Scope: per publisher and shard, while it has work.
//! Owns: the queue's own stream and the bytes encoded for it. A queue without its own stream is lent to a `bundler`.
//! Invariants: the queue makes the decisions and this task only does I/O: it writes the queue's frames in order, and
//! passes responses and stream failures back. The inbox can interrupt every wait.
//! Not here: which queue a record goes to (`table`), what a reply means (`queue`).

mod bundler;
mod path;

use std::sync::Arc;

use felix_wire::client::bundle::BundleWindow;
use felix_wire::compression::Codec;
use felix_wire::compression::Compression;
use felix_wire::id::ProducerId;
use felix_wire::routing::key_for;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use crate::backoff::jitter_seed;
use crate::connection::{AuthedStream, Granted};
use crate::error::Error;
use crate::limits::{
    ATTEMPT_MIN, FLUSH_TIMEOUT, GATHER_BYTES, KNOWN_BEFORE_FACTOR, OWNER_PAUSE, ROUTE_REFRESH,
    WRITE_AHEAD_BYTES,
};
use crate::publish::encode::Encoder;
use crate::publish::inbox::{Inbox, Look, Retirement};
use crate::publish::queue::{PublishQueue, QueueRules, Reply};
use crate::publish::response::{Response, read_response};
use crate::publish::table::Core;
use crate::publish::traffic::Traffic;
use crate::publish::{Idempotence, Unkeyed};
use crate::timer::Timer;
use crate::topology::{ShardOwner, StreamShards};
pub(crate) use bundler::Call;
pub(crate) use path::Paths;
use path::{Carrier, Change, QueuePath};

/// Does the I/O for one queue.
pub(crate) struct Driver {
    core: Arc<Core>,
    shard: u32,
    inbox: Arc<Inbox>,
    table_version: u64,
    shards: StreamShards,
    queue: PublishQueue,
    flushes: Vec<oneshot::Sender<()>>,
    retiring: Option<Retirement>,
    closed: bool,
    looked_at: Instant,
    /// A route lookup is in flight.
    looking: bool,
    /// A frame that took time to compress is waiting for the transport.
    has_compressed: bool,
    /// The last producer of the queue.
    producer: Option<ProducerId>,
    /// The shard's leader according to the last redirect.
    leader: Option<ShardOwner>,
    paths: Arc<Paths>,
    /// The publisher's traffic to the shard's core, if it decides the queue's path.
    traffic: Option<Arc<Traffic>>,
    /// When the queue last had too much for a shared stream.
    bulk_at: Option<Instant>,
    /// The queue sends nothing more on its present path.
    is_switching: bool,
}

/// Why the driver stops using a stream.
#[derive(Clone)]
enum Leave {
    /// Everything is settled and no more sends will come.
    Done,
    /// The stream must be finished to confirm its frames.
    Confirm,
    /// The route or the token must be refreshed.
    Relook,
    /// The queue takes another path to the same broker.
    Switch,
    /// The items go to another table.
    Retire,
    /// The stream failed.
    Lost(Error),
}

impl Driver {
    pub(crate) fn new(
        core: Arc<Core>,
        shard: u32,
        inbox: Arc<Inbox>,
        table_version: u64,
        shards: StreamShards,
        paths: Arc<Paths>,
    ) -> Self {
        let options = core.options();
        let rules = QueueRules {
            shard,
            acked: options.acked(),
            batch: options.batch,
            ack_timeout: core.shared().identity.deadlines.ack,
            retry_for: options.retry_for,
            retry_idempotent_for: options.retry_idempotent_for,
            unknown_for: core.shared().identity.deadlines.not_found * KNOWN_BEFORE_FACTOR,
            may_fall_back: options.idempotence == Idempotence::Auto,
        };
        let mut queue = PublishQueue::new(rules);
        if core.leaders.is_followed() && core.durable() == Some(true) {
            // A queue that starts during a failover gets the longer retry time too.
            queue.set_idempotent(options.acked() && options.idempotence != Idempotence::Off);
        }
        Self {
            core,
            shard,
            inbox,
            table_version,
            shards,
            queue,
            flushes: Vec::new(),
            retiring: None,
            closed: false,
            looked_at: Instant::now(),
            looking: false,
            has_compressed: false,
            producer: None,
            leader: None,
            paths,
            traffic: None,
            bulk_at: None,
            is_switching: false,
        }
    }

    /// Runs until the publisher is closed or the queue's items go to another table.
    pub(crate) async fn run(mut self: Box<Self>) {
        let leaders = self.core.leaders.clone();
        while self.wait_for_work().await {
            let mut owner = leaders.owner(self.shard, self.leader.take());
            let opening = Box::pin(self.open_in_time(owner.as_ref()));
            let outcome = match leaders.unless_deposed(owner.as_ref(), opening).await {
                Ok((path, Carrier::Own(stream))) => {
                    owner.clone_from(&path.owner);
                    Box::pin(self.use_stream(stream, &path)).await
                }
                Ok((path, Carrier::Shared(calls, window))) => {
                    owner.clone_from(&path.owner);
                    let Some((driver, leave)) = self.use_bundler(calls, window, &path).await else {
                        return;
                    };
                    self = driver;
                    leave
                }
                Err(error) => Leave::Lost(error),
            };
            let owner = owner.as_ref();
            let lost = matches!(outcome, Leave::Lost(_));
            match outcome {
                Leave::Done | Leave::Confirm | Leave::Switch | Leave::Retire => continue,
                Leave::Relook => {}
                Leave::Lost(error) => self.stream_lost(error),
            }
            // After a failover the successor is already known, and hundreds of queues need not look for it.
            let generation = |owner: Option<&ShardOwner>| owner.map(|owner| owner.generation);
            let succeeded = generation(leaders.owner(self.shard, None).as_ref()) > generation(owner);
            if leaders.is_followed() && succeeded
                || !lost && owner.is_some_and(|owner| leaders.has_left_core(owner))
            {
                self.queue.resume();
            } else if !lost || self.queue.has_waiting() {
                if leaders.is_followed() {
                    self.pause().await;
                }
                self.look_again().await;
            }
        }
        if let Some(retiring) = self.retiring.take() {
            drop(retiring.items.send(self.queue.take_waiting()));
        }
        self.inbox.ended();
    }

    /// `false` when the queue ends.
    async fn wait_for_work(&mut self) -> bool {
        loop {
            self.take_mail();
            if self.must_retire() {
                return false;
            }
            if self.queue.has_waiting() {
                return true;
            }
            // Nothing is in flight between streams, so every flush is complete.
            self.flushes.clear();
            if self.closed {
                return false;
            }
            self.inbox.bell.notified().await;
        }
    }

    /// Whether the queue must send nothing more. After the stream has grown, it first retries the frames that may have
    /// been stored, since sending those to another shard could duplicate them.
    fn must_retire(&self) -> bool {
        self.retiring.as_ref().is_some_and(|retiring| !retiring.has_grown || !self.queue.has_doubt())
    }

    fn take_mail(&mut self) -> Option<Look> {
        let mail = self.inbox.take();
        self.queue.accept(mail.items);
        self.flushes.extend(mail.flushes);
        self.retiring = self.retiring.take().or(mail.retiring);
        self.closed |= mail.closed;
        self.looking &= mail.look.is_none();
        let waited_for = !self.flushes.is_empty() || self.core.is_hurried();
        self.queue.hurry(self.closed || waited_for || self.retiring.is_some());
        mail.look
    }

    /// Like [`Driver::open_stream`], but bounded by the retry deadline of the waiting items.
    async fn open_in_time(&mut self, owner: Option<&ShardOwner>) -> Result<(QueuePath, Carrier), Error> {
        let Some(until) = self.queue.try_until() else { return self.open_stream(owner).await };
        let started = Instant::now();
        let until = until.max(started + ATTEMPT_MIN);
        let late = Error::TimedOut { what: "opening a stream", waited: until - started };
        timeout(until - started, self.open_stream(owner)).await.map_err(|_| late)?
    }

    async fn open_stream(&mut self, owner: Option<&ShardOwner>) -> Result<(QueuePath, Carrier), Error> {
        let (path, permit, shares) = self.choose_path(owner).await?;
        let opened = async {
            let carrier = match shares {
                true => self.find_bundler(&path.link, permit).await?,
                false => Carrier::Own(Box::new(path.link.open_on(permit).await?)),
            };
            self.prepare().await.map(|()| carrier)
        };
        let carrier = opened.await.inspect_err(|error| self.core.shared().note(error, &path.link))?;
        self.is_switching = false;
        Ok((path, carrier))
    }

    /// Decides whether frames are idempotent, and gets a producer if the queue needs one.
    async fn prepare(&mut self) -> Result<(), Error> {
        let options = self.core.options();
        self.queue.set_idempotent(match options.idempotence {
            Idempotence::Off => false,
            Idempotence::Auto => options.acked() && self.core.durable() != Some(false),
            Idempotence::On => true,
        });
        if self.queue.wants_producer() {
            let producer = self.core.producer(self.producer).await?;
            self.producer = Some(producer);
            self.queue.start_producer(producer);
        }
        Ok(())
    }

    fn stream_lost(&mut self, error: Error) {
        let cause = error.to_string();
        self.queue.stream_lost(&cause);
        let now = Instant::now();
        self.queue.cannot_send_or_wait(now, &error, jitter_seed());
        self.core.count_lost(self.queue.take_lost());
        self.report_retry(error);
    }

    fn report_retry(&self, error: Error) {
        if let Some(since) = self.queue.retrying_since() {
            self.core.shared().identity.retrying("publish", error, since.elapsed());
        }
    }

    /// Starts a route lookup, and waits for its result or for the queue to retire.
    async fn look_again(&mut self) {
        self.looked_at = Instant::now();
        if self.retiring.is_some() {
            // The table is no longer this queue's, so only the leader matters.
            drop(timeout(ATTEMPT_MIN, Box::pin(self.core.leaders.refresh(self.looked_at))).await);
            return self.pause().await;
        }
        // Reuse a lookup that is still in flight, so that lookups do not pile up while no broker responds.
        if !std::mem::replace(&mut self.looking, true) {
            self.inbox.clear_look();
            tokio::spawn(self.core.clone().look_again(self.table_version));
        }
        loop {
            let look = self.take_mail();
            if self.retiring.is_some() {
                return;
            }
            let now = Instant::now();
            match look {
                Some(Look::SameShards) => return,
                Some(Look::Failed(error)) => {
                    self.queue.cannot_send_or_wait(now, &error, jitter_seed());
                    self.core.count_lost(self.queue.take_lost());
                    self.report_retry(error);
                    return self.pause().await;
                }
                Some(Look::Gone(error)) => {
                    self.queue.stream_gone(now, &error, jitter_seed());
                    self.core.count_lost(self.queue.take_lost());
                    return self.pause().await;
                }
                None => match self.queue.try_until() {
                    None => self.inbox.bell.notified().await,
                    Some(until) => {
                        let left = until.max(self.looked_at + ATTEMPT_MIN) - now;
                        if timeout(left, self.inbox.bell.notified()).await.is_err() {
                            let waited = self.looked_at.elapsed();
                            let late = Error::TimedOut { what: "looking for the shard", waited };
                            return self.queue.cannot_send_or_wait(Instant::now(), &late, jitter_seed());
                        }
                    }
                },
            }
        }
    }

    /// Waits until the queue may send again or must retire.
    async fn pause(&mut self) {
        let Some(until) = self.queue.paused_until() else { return };
        let leaders = self.core.leaders.clone();
        let mut over = std::pin::pin!(leaders.back_off(until - Instant::now()));
        loop {
            tokio::select! {
                () = self.inbox.bell.notified() => {}
                () = &mut over => return self.queue.resume(),
            }
            self.take_mail();
            if self.must_retire() {
                return;
            }
        }
    }

    async fn use_stream(&mut self, mut stream: Box<AuthedStream>, path: &QueuePath) -> Leave {
        let (granted, link, owner) = (stream.granted, &path.link, path.owner.as_ref());
        self.queue.stream_opened(self.core.options().in_flight_max.min(granted.publish_window as usize));
        self.queue.set_backlog(self.core.backlog(link));
        let mut encoder = self.encoder(&granted);
        self.has_compressed = false;
        let (leaders, traffic) = (self.core.leaders.clone(), self.traffic.clone());
        let abandoned = leaders.abandoned(owner, (!self.queue.is_idempotent()).then_some(&**link));
        let shards = self.retiring.is_none().then_some(self.shards.shards);
        let outdated = path.outdated(&leaders, shards, traffic.as_deref());
        let served = async {
            let leave =
                self.serve(&mut stream, &mut encoder, outdated, || leaders.check_cores(owner, link)).await?;
            self.confirm(&mut stream).await.map(|()| leave)
        };
        let leave = tokio::select! {
            biased;
            served = served => served.unwrap_or_else(Leave::Lost),
            error = abandoned => Leave::Lost(error),
        };
        if let Leave::Lost(_) = leave {
            // Data still buffered for this stream must not arrive after a retry.
            drop(stream.send.reset(quinn::VarInt::from_u32(0)));
        }
        leave
    }

    /// Finishes the stream. Fire-and-forget frames are confirmed once the transport has delivered them and the broker
    /// has finished its side, which it does after handling everything.
    async fn confirm(&mut self, stream: &mut AuthedStream) -> Result<(), Error> {
        drop(stream.send.finish());
        if !self.queue.has_unconfirmed() {
            return Ok(());
        }
        let everything = async {
            match stream.send.stopped().await {
                Ok(None) => stream.recv.drain().await,
                Ok(Some(code)) => Err(Error::lost(format!("the broker stopped the stream ({code})"))),
                Err(e) => Err(Error::lost(e)),
            }
        };
        let waited = FLUSH_TIMEOUT;
        timeout(waited, everything).await.map_err(|_| Error::TimedOut { what: "flush", waited })??;
        self.queue.confirmed();
        Ok(())
    }

    async fn serve(
        &mut self,
        stream: &mut AuthedStream,
        encoder: &mut Encoder,
        outdated: impl Future<Output = Change>,
        check_cores: impl Fn(),
    ) -> Result<Leave, Error> {
        let (mut timer, mut outdated, mut is_current) = (Timer::new(), std::pin::pin!(outdated), true);
        let window = self.core.options().acked().then_some(stream.granted.bundle_window);
        let AuthedStream { send, recv, .. } = stream;
        loop {
            self.take_mail();
            self.fill(encoder, window)?;
            if let Some(leave) = encoder.is_empty().then(|| self.reason_to_leave()).flatten() {
                return Ok(leave);
            }
            timer.arm(self.next_timeout());
            let gathering = self.queue.gathering();
            tokio::select! {
                biased;
                first = recv.next() => recv.handle_responses(first, |frame| {
                    self.handle_response(read_response(frame, self.shard)?, Instant::now())
                })?,
                written = send.write_chunks(encoder.chunks()), if !encoder.is_empty() => {
                    self.queue.bytes_written(encoder.written(written.map_err(Error::lost)?));
                    check_cores();
                    self.let_transport_send().await;
                }
                () = self.inbox.bell.notified() => {}
                Some(()) = async { gathering?.changed().await.ok() } => {}
                change = &mut outdated, if is_current => {
                    is_current = false;
                    self.apply(change);
                }
                () = timer.fired() => self.check_acks(Instant::now())?,
            }
        }
    }

    /// # Errors The oldest ack is overdue, so the stream must be abandoned.
    fn check_acks(&self, now: Instant) -> Result<(), Error> {
        match self.queue.is_overdue(now) {
            true => Err(Error::TimedOut { what: "publish", waited: self.queue.ack_timeout() }),
            false => Ok(()),
        }
    }

    /// The connection's task may share this thread, and the broker would be idle while more frames are compressed.
    async fn let_transport_send(&mut self) {
        if std::mem::take(&mut self.has_compressed) {
            tokio::task::yield_now().await;
        }
    }

    /// Encodes what the queue may send, up to the write-ahead bound or the first large frame that is compressed.
    /// With a `window` for bundles, a queue that no longer carries bulk stops sending, in order to return to them.
    fn fill(&mut self, encoder: &mut Encoder, window: Option<BundleWindow>) -> Result<(), Error> {
        let now = Instant::now();
        self.is_switching |= window.is_some_and(|window| !self.is_bulk(window, now));
        if !self.may_send() {
            return Ok(());
        }
        let mut sent = false;
        while encoder.pending_bytes() < WRITE_AHEAD_BYTES && !self.has_compressed {
            let codec = self.codec();
            let Some(frame) = self.queue.start_frame(now) else { break };
            self.has_compressed = codec.is_some() && frame.size().1 >= GATHER_BYTES;
            let bytes = encoder.frame(frame, codec)?;
            self.queue.frame_encoded(bytes);
            self.traffic.iter().for_each(|traffic| traffic.add(bytes, now));
            sent = true;
        }
        // Fire-and-forget batches are never refused for a stale shard count, so refresh it periodically.
        if sent && !self.core.options().acked() && now.duration_since(self.looked_at) >= ROUTE_REFRESH {
            self.looked_at = now;
            tokio::spawn(self.core.clone().look_again(self.table_version));
        }
        Ok(())
    }

    fn may_send(&self) -> bool {
        !self.must_retire() && !self.is_switching
    }

    /// When something is next due. A queue that sends nothing waits only for acks.
    fn next_timeout(&self) -> Option<Instant> {
        if self.may_send() { self.queue.next_timeout() } else { self.queue.reply_due() }
    }

    fn codec(&self) -> Option<Codec> {
        self.core.options().compression.map_or_else(|| self.core.leaders.compression(), Compression::codec)
    }

    fn apply(&mut self, change: Change) {
        match change {
            Change::Relook => self.queue.request_relook(),
            Change::Switch => self.is_switching = true,
        }
    }

    fn reason_to_leave(&mut self) -> Option<Leave> {
        if self.queue.has_flights() {
            return None;
        }
        if self.must_retire() {
            return Some(Leave::Retire);
        }
        if self.queue.needs_relook() {
            return Some(Leave::Relook);
        }
        if self.is_switching {
            return Some(Leave::Switch);
        }
        if self.queue.has_waiting() {
            return None;
        }
        if self.closed {
            return Some(Leave::Done);
        }
        if self.queue.has_unconfirmed() && !self.flushes.is_empty() {
            return Some(Leave::Confirm);
        }
        self.flushes.clear();
        None
    }

    fn handle_response(&mut self, response: Response, now: Instant) -> Result<(), Error> {
        let Response { request, reply, forwarded, leader } = response;
        let unreachable = leader.as_ref().and_then(|leader| self.core.leaders.unreachable(leader));
        let reply = match unreachable.map_or(reply, Reply::Refused) {
            Reply::Refused(refusal) => Reply::Refused(refusal.naming(self.core.name())),
            reply => reply,
        };
        self.leader = leader.or(self.leader.take());
        let refusal = if let Reply::Refused(refusal) = &reply { Some(refusal.clone()) } else { None };
        let handled = self.queue.handle_reply(request, reply, now, jitter_seed);
        handled.map_err(|broken| Error::protocol(broken.to_string()))?;
        if let Some(refusal) = refusal {
            self.report_retry(Error::Refused(refusal));
        }
        if forwarded && now.duration_since(self.looked_at) >= OWNER_PAUSE {
            // Another broker owns the shard. Switch to it once no frames are in flight.
            self.queue.request_relook();
        }
        Ok(())
    }

    fn encoder(&self, granted: &Granted) -> Encoder {
        let StreamShards { shards, mapping } = self.shards;
        let is_needed = self.shard > 0 && self.core.options().unkeyed != Unkeyed::Shard(0);
        let stand_in = is_needed.then(|| key_for(self.shard, shards, mapping)).flatten();
        self.core.encoder(self.shards, stand_in, granted)
    }
}
