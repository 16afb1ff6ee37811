//! The task that sends the batches of many queues as bundles on one stream. Scope: per publisher, route and connection.
//! Owns: the stream, and the drivers of the queues that have joined it. It returns a driver to the queue's own task for
//! anything but sending and receiving.
//! Invariants: the stream stays within the broker's window, so the broker reads it whatever a shard does; a queue leaves
//! only when its flights have ended, or when they can no longer overtake a retry; a sealed stream takes no new batches.
//! Not here: choosing a queue's path (`path`), the window and when a bundle is due (`window`).

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;

use felix_wire::client::bundle::{self, BundleWindow};
use felix_wire::error_code::ErrorCode;
use felix_wire::frame::Frame;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::{Change, Driver, Leave};
use crate::connection::{AuthedStream, Link, StreamPermit};
use crate::error::Error;
use crate::limits::{ATTEMPT_MIN, GATHER_TIME, WRITE_AHEAD_BYTES};
use crate::publish::burst::Burst;
use crate::publish::encode::Encoder;
use crate::publish::queue::{Load, Reply};
use crate::publish::response::{Response, read_response};
use crate::publish::table::Core;
use crate::publish::window::{Window, share};
use crate::timer::Timer;
use crate::topology::{ShardOwner, StreamShards};

/// A request about the queue of one shard. The bundler ends once no queue can send it any.
pub(crate) enum Call {
    Join(Box<Member>),
    /// The queue's inbox has new items.
    Items(u32),
    /// The queue's inbox has something that should not wait for the next bundle.
    Mail(u32),
    /// The queue should leave once its flights have ended.
    Change(u32, Change),
    /// The queue's broker has been deposed, and may never respond.
    Abandon(u32, Box<Error>),
}

/// The state of a bundler's stream.
#[derive(Clone)]
pub(super) enum State {
    Opening,
    Open(BundleWindow),
    Failed(Error),
    /// Queues must use another stream.
    Sealed,
}

/// A queue that has joined.
pub(crate) struct Member {
    driver: Box<Driver>,
    /// Set if the queue follows its shard from core to core.
    owner: Option<ShardOwner>,
    back: oneshot::Sender<(Box<Driver>, Leave)>,
    is_ready: bool,
    /// The earliest of its entries in `Bundler::timers`.
    timer: Option<Instant>,
    /// Why its flights are given up.
    failure: Option<Error>,
}

struct Bundler {
    core: Arc<Core>,
    link: Arc<Link>,
    state: watch::Sender<State>,
    is_sealed: bool,
    /// Indexed by shard.
    members: Vec<Option<Box<Member>>>,
    /// The shards that may have something to send, and when the first of them must.
    ready: VecDeque<u32>,
    due: Option<Instant>,
    /// The ready queues send as soon as there is room, even during a burst.
    is_urgent: bool,
    burst: Burst,
    timers: BinaryHeap<Reverse<(Instant, u32)>>,
    window: Window,
    share: Load,
    /// While the window is full, when to check next whether stalled shards hold it.
    clog_check: Instant,
    /// After a queue has failed, the others have until then to get their responses.
    reset_at: Option<Instant>,
    encoder: Encoder,
}

impl Member {
    /// Also returns where the driver comes back, with the reason.
    pub(super) fn new(
        driver: Box<Driver>,
        owner: Option<ShardOwner>,
    ) -> (Box<Self>, oneshot::Receiver<(Box<Driver>, Leave)>) {
        let (back, returned) = oneshot::channel();
        (Box::new(Self { driver, owner, back, is_ready: false, timer: None, failure: None }), returned)
    }

    pub(super) fn leave(self, why: Leave) {
        drop(self.back.send((self.driver, why)));
    }
}

/// Opens a stream on `link`, and serves the queues that join until they have all left or the stream fails.
pub(super) async fn run(
    core: Arc<Core>,
    link: Arc<Link>,
    permit: StreamPermit,
    shards: StreamShards,
    state: watch::Sender<State>,
    mut calls: mpsc::UnboundedReceiver<Call>,
) {
    let mut stream = match Box::pin(link.open_on(permit)).await {
        Ok(opened) => opened,
        Err(error) => return drop(state.send_replace(State::Failed(error))),
    };
    let window = stream.granted.bundle_window;
    state.send_replace(State::Open(window));
    let now = Instant::now();
    let mut bundler = Bundler {
        encoder: core.encoder(shards, None, &stream.granted),
        core,
        link,
        state,
        is_sealed: false,
        members: (0..shards.shards).map(|_| None).collect(),
        ready: VecDeque::new(),
        due: None,
        is_urgent: false,
        burst: Burst::default(),
        timers: BinaryHeap::new(),
        window: Window::new(window, shards.shards, now),
        share: share(window),
        clog_check: now,
        reset_at: None,
    };
    let outcome = bundler.serve(&mut stream, &mut calls).await;
    bundler.state.send_replace(outcome.clone().map_or_else(State::Failed, |()| State::Sealed));
    if !bundler.window.is_empty() {
        // Data still buffered for this stream must not arrive after a retry.
        drop(stream.send.reset(quinn::VarInt::from_u32(0)));
    }
    let Err(error) = outcome else { return };
    for mut member in bundler.members.into_iter().flatten() {
        let error = member.failure.take().unwrap_or_else(|| error.clone());
        member.leave(Leave::Lost(error));
    }
    while let Some(call) = calls.recv().await {
        if let Call::Join(member) = call {
            member.leave(Leave::Lost(error.clone()));
        }
    }
}

impl Bundler {
    async fn serve(
        &mut self,
        stream: &mut AuthedStream,
        calls: &mut mpsc::UnboundedReceiver<Call>,
    ) -> Result<(), Error> {
        let mut timer = Timer::new();
        let AuthedStream { send, recv, .. } = stream;
        let mut taken = Vec::new();
        loop {
            let now = Instant::now();
            taken.drain(..).for_each(|call| self.handle(call, now));
            self.expire(now)?;
            let due = self.fill(now)?;
            let of_queues = self.timers.peek().map(|Reverse((at, _))| *at);
            timer.arm([due, self.reset_at, of_queues].into_iter().flatten().min());
            tokio::select! {
                biased;
                written = send.write_chunks(self.encoder.chunks()), if !self.encoder.is_empty() => {
                    self.encoder.written(written.map_err(Error::lost)?);
                }
                count = calls.recv_many(&mut taken, usize::MAX) => if count == 0 {
                    return Ok(());
                },
                first = recv.next() => {
                    let now = Instant::now();
                    recv.handle_responses(first, |frame| self.read(frame, now))?;
                }
                () = tokio::task::yield_now(), if self.burst.is_holding() => self.burst.turn_ended(),
                () = timer.fired() => {}
            }
        }
    }

    fn handle(&mut self, call: Call, now: Instant) {
        match call {
            Call::Join(member) if self.is_sealed => member.leave(Leave::Switch),
            Call::Join(member) => {
                let shard = member.driver.shard;
                self.members[shard as usize] = Some(member);
                self.schedule(shard, now);
            }
            Call::Items(shard) => self.schedule(shard, self.window.due(shard)),
            Call::Mail(shard) => self.update(shard, now, |_| {}),
            Call::Change(shard, change) => self.update(shard, now, |driver| driver.apply(change)),
            Call::Abandon(shard, error) => {
                // A deposed broker refuses idempotent batches, but may forward others to its successor.
                let is_safe = |member: &mut Box<Member>| member.driver.queue.is_idempotent();
                match self.members[shard as usize].take_if(is_safe) {
                    Some(member) => {
                        self.seal(now);
                        member.leave(Leave::Lost(*error));
                    }
                    None => self.fail(shard, *error, now),
                }
            }
        }
    }

    /// Changes a queue and takes its mail. It then leaves, or sends at once.
    fn update(&mut self, shard: u32, now: Instant, change: impl FnOnce(&mut Driver)) {
        let Some(member) = &mut self.members[shard as usize] else { return };
        change(&mut member.driver);
        member.driver.take_mail();
        if member.driver.may_send() {
            self.is_urgent = true;
            self.schedule(shard, now);
        }
        self.review(shard);
    }

    fn schedule(&mut self, shard: u32, due: Instant) {
        let Some(member) = &mut self.members[shard as usize] else { return };
        if !std::mem::replace(&mut member.is_ready, true) {
            self.ready.push_back(shard);
        }
        self.due = Some(self.due.map_or(due, |earlier| earlier.min(due)));
    }

    /// Returns a queue to its task if it has a reason to leave, and otherwise sets its timer.
    fn review(&mut self, shard: u32) {
        let slot = &mut self.members[shard as usize];
        let Some(member) = slot else { return };
        if let Some(why) = member.driver.reason_to_leave() {
            return slot.take().into_iter().for_each(|member| member.leave(why.clone()));
        }
        // A queue that waits for its turn has no use for the time at which it could send.
        let due =
            if member.is_ready { member.driver.queue.reply_due() } else { member.driver.next_timeout() };
        if let Some(due) =
            due.filter(|due| member.failure.is_none() && member.timer.is_none_or(|set| *due < set))
        {
            member.timer = Some(due);
            self.timers.push(Reverse((due, shard)));
        }
    }

    /// Handles the timers that are due.
    ///
    /// # Errors It is time to reset the stream, because a queue has failed.
    fn expire(&mut self, now: Instant) -> Result<(), Error> {
        while let Some(&Reverse((at, shard))) = self.timers.peek().filter(|Reverse((at, _))| *at <= now) {
            self.timers.pop();
            let Some(member) =
                self.members[shard as usize].as_mut().filter(|member| member.timer == Some(at))
            else {
                continue;
            };
            member.timer = None;
            match member.driver.check_acks(now) {
                Ok(()) => self.update(shard, now, |_| {}),
                Err(error) => self.fail(shard, error, now),
            }
        }
        let have_all_failed = || self.members.iter().flatten().all(|member| member.failure.is_some());
        match self.reset_at {
            Some(at) if now >= at || have_all_failed() => {
                Err(Error::lost("another shard's publishes timed out"))
            }
            _ => Ok(()),
        }
    }

    /// Gives up a queue's flights. Only a reset keeps them from overtaking its next batches, so the others leave first.
    fn fail(&mut self, shard: u32, error: Error, now: Instant) {
        let Some(member) = &mut self.members[shard as usize] else { return };
        member.failure.get_or_insert(error);
        self.reset_at.get_or_insert(now + ATTEMPT_MIN);
        self.seal(now);
    }

    /// Sends each queue to a new stream as soon as its flights have ended.
    fn seal(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.is_sealed, true) {
            self.state.send_replace(State::Sealed);
            for shard in 0..self.members.len() as u32 {
                self.update(shard, now, |driver| driver.is_switching = true);
            }
        }
    }

    /// Encodes the ready queues' batches if they are due, and returns when to call it again.
    fn fill(&mut self, now: Instant) -> Result<Option<Instant>, Error> {
        if self.due.is_none_or(|due| now < due) {
            return Ok(self.due);
        }
        let accepted = self.core.accepted();
        if !self.is_urgent && self.burst.holds(accepted, !self.window.is_empty(), now) {
            return Ok(None);
        }
        self.burst.release(accepted);
        let mut last = None;
        while self.encoder.pending_bytes() < WRITE_AHEAD_BYTES
            && self.window.has_room(self.share.bytes)
            && let Some(shard) = self.ready.pop_front()
        {
            self.send(shard, now)?;
            self.review(shard);
            last = Some(shard);
        }
        self.encoder.end_bundle();
        if let Some(member) = last.and_then(|shard| self.members[shard as usize].as_ref()) {
            self.core.leaders.check_cores(member.owner.as_ref(), &self.link);
        }
        self.is_urgent = !self.ready.is_empty();
        self.due.take_if(|_| self.ready.is_empty());
        if self.ready.is_empty() || self.is_sealed || self.window.has_room(self.share.bytes) {
            return Ok(None);
        }
        if now >= self.clog_check {
            self.clog_check = now + GATHER_TIME;
            if self.window.is_clogged(now) {
                self.seal(now);
            }
        }
        Ok(Some(self.clog_check))
    }

    /// Encodes what one queue may send. A queue that has outgrown its share leaves for a stream of its own instead.
    fn send(&mut self, shard: u32, now: Instant) -> Result<(), Error> {
        let Some(member) = &mut self.members[shard as usize] else { return Ok(()) };
        member.is_ready = false;
        let driver = &mut member.driver;
        driver.take_mail();
        if driver.queue.load().exceeds(self.share) {
            (driver.is_switching, driver.bulk_at) = (true, Some(now));
        }
        if !driver.may_send() {
            return Ok(());
        }
        let codec = driver.codec();
        // The queue's bytes fit, since it is within its share.
        while self.window.has_room(0) {
            let Some(frame) = driver.queue.start_frame(now) else { return Ok(()) };
            let (records, bytes) = frame.size();
            let id = self.window.send(shard, frame.request, records, bytes, now);
            self.encoder.bundle(frame, (shard, id), codec, self.share.bytes)?;
            // From here on it cannot be taken back.
            driver.queue.frame_encoded(bytes);
            driver.queue.bytes_written(bytes);
            driver.traffic.iter().for_each(|traffic| traffic.add(bytes, now));
        }
        self.schedule(shard, now);
        Ok(())
    }

    fn read(&mut self, frame: &Frame, now: Instant) -> Result<(), Error> {
        let Some(acks) = bundle::acks(frame) else {
            return self.handle_response(read_response(frame, 0)?, now);
        };
        for (request, offset) in acks.map_err(|e| Error::protocol(e.to_string()))? {
            self.handle_response(Response::new(request, Reply::Stored { offset }), now)?;
        }
        Ok(())
    }

    fn handle_response(&mut self, response: Response, now: Instant) -> Result<(), Error> {
        // A new stream presents the current token, and finds out whether the broker still takes clients.
        let about_stream = [ErrorCode::Unauthenticated, ErrorCode::Revoked, ErrorCode::Draining];
        if matches!(&response.reply, Reply::Refused(refusal) if about_stream.iter().any(|code| refusal.is(code)))
        {
            self.seal(now);
        }
        let next = self
            .window
            .handle_response(response, now)
            .map_err(|broken| Error::protocol(broken.to_string()))?;
        let Some((shard, first)) = next else { return Ok(()) };
        let mut next = Some(first);
        while let Some(response) = next {
            let member = self.members[shard as usize].as_mut();
            if let Some(Err(error)) = member.map(|member| member.driver.handle_response(response, now)) {
                self.fail(shard, error, now);
            }
            next = self.window.take_early(shard, now);
        }
        if self.members[shard as usize].as_ref().is_some_and(|member| member.driver.queue.has_waiting()) {
            self.schedule(shard, self.window.due(shard));
        }
        self.review(shard);
        Ok(())
    }
}
