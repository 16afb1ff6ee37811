//! One Kafka connection: its frames, its requests in progress and its unsent responses. Scope: one per connection.
//! Invariants: responses keep request order; only consecutive Produce requests overlap; a connection that holds too much is
//! not read, which leaves the backpressure to TCP.
//! Not here: what a request does (`request`).

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use felix_kafka::messages::{ApiKey, SaslAuthenticateRequest};
use felix_kafka::{Decoded, Header, LargeProduce, Piece, Request, RequestError, ResponseError};
use felix_runtime::clock::Tick;
use felix_runtime::tcp::{Flow, Streams, TcpKey};

use super::calls::Budget;
use super::login::Login;
use super::produce::Joined;
use super::request::{self, Step};
use super::{Current, Cx, Outcome, POLL, errors};
use crate::admin_messages::Keys;
use crate::count::counters::Counter;
use crate::count::kafka::request_cell;
use crate::env::Env;

const LENGTH_BYTES: usize = 4;
/// The largest request that is buffered whole. A larger Produce request is handled batch by batch.
const FRAME_BYTES_MAX: usize = 8 << 20;
/// Kafka's default for `socket.request.max.bytes`.
pub(super) const PRODUCE_BYTES_MAX: usize = 100 << 20;
const FRAME_BYTES_BEFORE_LOGIN_MAX: usize = 64 << 10;
/// Input that needs no budget, so that heartbeats pass when memory is short.
const FREE_INPUT_BYTES: usize = 16 << 10;
const _: () = assert!(FREE_INPUT_BYTES >= felix_kafka::FIELDS_BYTES_MAX);
/// Input that is read while memory is plentiful, so that pipelined requests share a turn and a disk write.
const READ_AHEAD_BYTES: usize = 128 << 10;
/// A partial request of this size or more is still arriving in whole segments, which no client holds back.
const SMALL_WRITE_BYTES: usize = 16 << 10;
/// Unsent responses above which no request starts.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// Produce requests in progress, which can share a group commit.
const PRODUCES_MAX: usize = 16;
/// What an array element of a request costs while the request is in progress.
const ELEMENT_BYTES: usize = 256;
/// Kafka's default for `connections.max.idle.ms`.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// When memory is short, a connection that has held a large request or response for this long without progress is closed.
const STALL_MAX: Duration = Duration::from_secs(5);
/// How long the last responses of a closing connection may take.
const LINGER: Duration = Duration::from_secs(1);

/// Why a connection ends.
#[derive(Clone, Debug)]
pub(super) enum Close {
    Normal,
    Refused(&'static str),
    Invalid(RequestError),
}

/// How a request arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Framing {
    Whole,
    /// A SASL message without a request around it.
    Bare,
    /// A batch of a large Produce request, and that request's end.
    Piece,
    End,
}

struct Pending {
    header: Header,
    framing: Framing,
    current: Current,
    bytes: usize,
    step: Step,
}

/// The state of one Kafka connection.
pub(super) struct Connection {
    key: TcpKey,
    login: Login,
    input: BytesMut,
    /// The large request that is arriving, and the results of the batches that are done.
    large: Option<Box<LargeProduce>>,
    joined: Joined,
    /// The length of the large frame at the start of `input` that the budget has admitted, or 0.
    admitted_bytes: usize,
    /// What `input` may hold beyond that.
    free_bytes: usize,
    pending: VecDeque<Pending>,
    requests: u64,
    output: VecDeque<Bytes>,
    /// TLS holds bytes that the socket has not taken.
    is_blocked: bool,
    /// The socket may have bytes to read.
    pub is_readable: bool,
    is_queued: bool,
    at_eof: bool,
    /// It starts no more requests, and ends when its responses are sent or at that time.
    closing: Option<(Close, Tick)>,
    accounted_bytes: usize,
    opened_at: Tick,
    progress_at: Tick,
    pub wake_at: Tick,
}

impl Connection {
    pub(crate) fn new(key: TcpKey, ip: IpAddr, now: Tick) -> Connection {
        Connection {
            key,
            login: Login::new(ip),
            input: BytesMut::new(),
            large: None,
            joined: Joined::default(),
            admitted_bytes: 0,
            free_bytes: FREE_INPUT_BYTES,
            pending: VecDeque::new(),
            requests: 0,
            output: VecDeque::new(),
            is_blocked: false,
            is_readable: true,
            is_queued: false,
            at_eof: false,
            closing: None,
            accounted_bytes: 0,
            opened_at: now,
            progress_at: now,
            wake_at: Tick::MAX,
        }
    }

    pub(crate) fn ip(&self) -> IpAddr {
        self.login.ip
    }

    /// Returns true if the connection should be read and is not queued yet.
    pub(crate) fn queue_for_read(&mut self) -> bool {
        self.is_readable && self.wanted_bytes() > 0 && !std::mem::replace(&mut self.is_queued, true)
    }

    /// Reads up to about `max` bytes, and returns how many.
    pub(crate) fn read(
        &mut self,
        streams: &mut impl Streams,
        max: usize,
        budget: &mut Budget,
        env: &Env,
    ) -> usize {
        self.is_queued = false;
        let before = self.input.len();
        let reads_ahead = budget.is_plentiful() && self.login.expires_at(env).is_some();
        let ahead_bytes = if reads_ahead { READ_AHEAD_BYTES } else { 0 };
        while self.is_readable && self.wanted_bytes() > 0 && self.input.len() - before < max {
            let wanted = self.wanted_bytes().max(ahead_bytes.saturating_sub(self.input.len()));
            let flow = streams.read(self.key, &mut self.input, wanted);
            (self.is_readable, self.at_eof) = (flow == Flow::Open, flow == Flow::Closed);
            self.close_if(
                flow == Flow::TlsFailed,
                "TLS failed; the client must use SASL_SSL with TLS 1.3 and trust the CA",
            );
        }
        // A client with Nagle's algorithm would wait 40 ms for a delayed ack in the middle of each small request.
        let length = self.input.first_chunk().map(|length| u32::from_be_bytes(*length) as usize);
        let is_partial = length.is_none_or(|length| self.input.len() - 4 < length);
        if is_partial && (before + 1..SMALL_WRITE_BYTES).contains(&self.input.len()) && !self.is_readable {
            streams.acknowledge(self.key);
        }
        if env.limits.bind_subject && self.login.certificates.is_empty() {
            self.login.certificates = streams.peer_certificates(self.key);
        }
        self.account(budget);
        self.input.len() - before
    }

    pub(crate) fn write(&mut self, streams: &mut impl Streams, now: Tick) -> Flow {
        let responses = self.output.len();
        let flow = streams.write(self.key, &mut self.output);
        self.is_blocked = flow == Flow::Blocked;
        if self.output.len() < responses {
            self.progress_at = now;
        }
        if flow == Flow::Closed {
            self.closing = Some((Close::Normal, now));
        }
        flow
    }

    pub(crate) fn has_output(&self) -> bool {
        !self.output.is_empty() && !self.is_blocked
    }

    /// Whether sending everything lets it continue.
    pub(crate) fn waits_for_flush(&self) -> bool {
        self.closing.is_some() || !self.input.is_empty() || self.large.is_some()
    }

    /// Whether a Produce request has batches left to convert.
    pub(crate) fn is_converting(&self) -> bool {
        self.pending.back().is_some_and(|last| matches!(&last.step, Step::Work(work) if work.is_converting()))
    }

    /// Whether a request still waits for its calls.
    pub(crate) fn is_running(&self, serial: u64) -> bool {
        self.pending.iter().any(|pending| pending.current.serial == serial && !pending.step.is_done())
    }

    /// Passes the outcome of a call to its request, unless that has timed out.
    pub(crate) fn take(&mut self, serial: u64, part: usize, outcome: Outcome, cx: &mut Cx<'_>) {
        if let Outcome::Login(outcome) = outcome {
            if let Some(key) = &mut self.login.key {
                key.take(serial, outcome);
            }
        } else if let Some(Pending { current, step: Step::Work(work), .. }) =
            self.pending.iter_mut().find(|pending| pending.current.serial == serial)
        {
            cx.current = Current { open_calls: current.open_calls - 1, ..*current };
            work.take(part, outcome, cx);
            *current = cx.current;
            self.account(&mut cx.shared.buffers);
        }
    }

    /// Runs the requests in progress and starts the next ones.
    ///
    /// # Errors
    /// The connection has ended. Call `close` next.
    pub(crate) fn advance(&mut self, cx: &mut Cx<'_>) -> Result<(), Close> {
        let now = cx.core.env.now;
        self.wake_at = Tick::MAX;
        for index in 0..self.pending.len() {
            self.run(index, cx);
        }
        loop {
            while let Some(done) = self.pending.pop_front_if(|pending| pending.step.is_done()) {
                self.respond(done, cx)?;
            }
            if self.closing.is_some() || cx.shared.draining || self.is_fenced(cx) || !self.start_next(cx)? {
                break;
            }
        }
        if self.input.is_empty() {
            // Frees the buffer, which the last frame may share.
            self.input = BytesMut::new();
        }
        self.account(&mut cx.shared.buffers);
        cx.current = Current::new(self.key, self.requests, now);
        self.wake_at = self.wake_at.min(self.login.renew(cx));
        let (why, deadline) = self.deadline(cx);
        // A producer with `acks=0` may close right after sending, so its requests still run.
        let produces = self.pending.iter().all(|pending| pending.header.api == ApiKey::Produce);
        let has_frame = self.frame_len().is_some_and(|len| len <= self.input.len());
        let is_done = if has_frame {
            !produces && !self.is_produce_next()
        } else {
            !produces || self.pending.is_empty()
        };
        let abandoned = self.at_eof && is_done;
        if abandoned || cx.shared.draining && self.pending.is_empty() {
            self.closing.get_or_insert((Close::Normal, now + LINGER));
        }
        match &self.closing {
            Some((why, until)) if now >= *until || self.output.is_empty() && !self.is_blocked => {
                return Err(why.clone());
            }
            Some((_, until)) => self.wake_at = *until,
            None if now >= deadline => return Err(why),
            None => {}
        }
        let requests = self.pending.iter().filter(|pending| !pending.step.is_done());
        self.wake_at = requests.map(|pending| pending.current.wake_at).fold(self.wake_at, Tick::min);
        self.wake_at = if self.closing.is_some() { self.wake_at } else { self.wake_at.min(deadline) };
        Ok(())
    }

    /// Releases what the connection holds.
    pub(crate) fn close(&mut self, why: Close, cx: &mut Cx<'_>) {
        for pending in self.pending.drain(..) {
            if let Step::Work(mut work) = pending.step {
                work.abandon(cx);
            }
        }
        self.login.end(cx);
        cx.shared.polls.take(self.key).cancel(cx);
        cx.shared.buffers.held -= self.accounted_bytes;
        cx.shared.buffers.forget(self.key);
        cx.shared.fences.forget(self.key);
        cx.shared.calls.budget.forget(self.key);
        let why = match why {
            Close::Normal => return,
            Close::Refused(why) => why.to_owned(),
            Close::Invalid(error) => error.to_string(),
        };
        cx.core.env.counters.add(Counter::KafkaClosed, 1);
        // Anyone can cause these, so only a sample is logged.
        let closed = cx.core.env.counters.get(Counter::KafkaClosed);
        if closed <= 100 || closed.is_multiple_of(100) {
            tracing::warn!(client = %self.ip(), closed, "closed a Kafka connection: {why}");
        }
    }

    /// Returns whether the connection is now closing.
    pub(crate) fn close_if_revoked(&mut self, keys: &Keys) -> bool {
        self.close_if(self.login.is_revoked(keys), "its token was revoked")
    }

    /// Returns whether the connection is now closing.
    pub(crate) fn evict_if_stalled(&mut self, now: Tick) -> bool {
        let waits_for_client =
            self.is_blocked || self.pending.iter().all(|pending| pending.header.api == ApiKey::Fetch);
        let stalled = waits_for_client
            && (self.admitted_bytes > 0 || self.accounted_bytes > 4 * FREE_INPUT_BYTES + self.input_bytes())
            && now >= self.progress_at + STALL_MAX;
        self.close_if(stalled, "it held memory that other clients need, without making progress")
    }

    /// Charges what it holds now to the budget.
    pub(crate) fn account(&mut self, budget: &mut Budget) {
        let pending: usize =
            self.pending.iter().map(|pending| pending.bytes + pending.step.held_bytes()).sum();
        let joined = self.joined.batches() * ELEMENT_BYTES + self.joined.listed_bytes();
        let bytes = self.input_bytes() + pending + joined + self.output_bytes();
        budget.held = budget.held + bytes - std::mem::replace(&mut self.accounted_bytes, bytes);
    }

    fn close_if(&mut self, closes: bool, why: &'static str) -> bool {
        if closes {
            self.closing = Some((Close::Refused(why), Tick::ZERO));
        }
        closes
    }

    /// Whether it starts no more requests, because of a fence. A large request is finished first.
    fn is_fenced(&self, cx: &Cx<'_>) -> bool {
        self.large.is_none() && cx.shared.fences.must_close(self.key)
    }

    fn deadline(&self, cx: &Cx<'_>) -> (Close, Tick) {
        if self.pending.is_empty() && self.is_fenced(cx) {
            // Closing with unread input resets the connection, so the client first gets time to read its responses.
            let why = "a batch failed, so its producer must resend the later batches in order";
            return (Close::Refused(why), self.progress_at + LINGER);
        }
        let env = cx.core.env;
        let idle_at =
            if self.pending.is_empty() || self.is_blocked { self.progress_at + IDLE_MAX } else { Tick::MAX };
        match self.login.expires_at(env) {
            None => {
                (Close::Refused("it did not log in in time"), self.opened_at + env.limits.kafka.auth_timeout)
            }
            Some(at) if at < idle_at => (Close::Refused("its token expired"), at),
            Some(_) => (Close::Normal, idle_at),
        }
    }

    fn wanted_bytes(&self) -> usize {
        if self.closing.is_some() {
            0
        } else {
            (self.admitted_bytes + self.free_bytes).saturating_sub(self.input.len())
        }
    }

    /// The part of the input that the budget pays for: an admitted frame, or what was read ahead.
    fn input_bytes(&self) -> usize {
        // A read may overshoot by a TLS record.
        self.admitted_bytes.max(self.input.len().saturating_sub(self.free_bytes + FREE_INPUT_BYTES))
    }

    fn output_bytes(&self) -> usize {
        self.output.iter().map(Bytes::len).sum()
    }

    /// The length of the first frame of the input, including its length field, or else of a large request's next piece.
    fn frame_len(&self) -> Option<usize> {
        if let Some(large) = &self.large {
            return large.piece_len();
        }
        self.input.first_chunk().map(|len| LENGTH_BYTES + u32::from_be_bytes(*len) as usize)
    }

    fn is_produce_next(&self) -> bool {
        self.large.is_some()
            || !self.login.expects_bare_message
                && self.input.get(LENGTH_BYTES..LENGTH_BYTES + 2) == Some(&[0, 0])
    }

    /// Checks the next frame's size, and returns how much input its request or next piece needs.
    fn next_len(&mut self, is_logged_in: bool) -> Result<Option<usize>, Close> {
        if let Some(len) = self.frame_len().filter(|_| self.large.is_none()).map(|len| len - LENGTH_BYTES)
            && len > if is_logged_in { FRAME_BYTES_MAX } else { FRAME_BYTES_BEFORE_LOGIN_MAX }
        {
            match is_logged_in && len <= PRODUCE_BYTES_MAX {
                true if self.is_produce_next() => self.large = Some(Box::new(LargeProduce::new(len))),
                true if self.input.len() < LENGTH_BYTES + 2 => return Ok(None),
                _ if self.input[0] == 0x16 => {
                    return Err(Close::Refused("it uses TLS, but kafka_tls is off"));
                }
                _ => {
                    return Err(Close::Refused(
                        "its request is larger than 8 MiB; 100 MiB for Produce; 64 KiB before login",
                    ));
                }
            }
            self.input.advance(LENGTH_BYTES);
        }
        if let Some(large) = &mut self.large {
            large.advance(&mut self.input).map_err(Close::Invalid)?;
        }
        Ok(self.frame_len())
    }

    /// Starts the next request if it has arrived and may run. Returns whether it did.
    fn start_next(&mut self, cx: &mut Cx<'_>) -> Result<bool, Close> {
        let (env, is_produce) = (cx.core.env, self.is_produce_next());
        let overlaps = |last: &Pending| is_produce && last.header.api == ApiKey::Produce;
        if !self.pending.back().is_none_or(overlaps) {
            return Ok(false);
        }
        let expires_at = self.login.expires_at(env);
        let Some(len) = self.next_len(expires_at.is_some())? else { return Ok(false) };
        // The producers of a stalled shard must leave memory for other clients.
        let has_spare = cx.shared.buffers.is_half_free() && cx.shared.calls.budget.is_half_free();
        let pending_max = if has_spare || self.admitted_bytes > 0 { PRODUCES_MAX } else { 1 };
        let is_full = self.pending.len() >= pending_max || self.is_converting();
        if is_full || expires_at.is_some_and(|at| at <= env.now) {
            return Ok(false);
        }
        // A throttled tenant must not hold memory while it waits.
        if is_produce && self.admitted_bytes == 0 && self.login.is_throttled(cx) {
            (self.wake_at, self.progress_at) = (env.now + POLL, env.now);
            return Ok(false);
        }
        // Unauthenticated clients get no share of the budget, so they cannot exhaust it.
        self.free_bytes = if expires_at.is_some() { FREE_INPUT_BYTES } else { len.max(FREE_INPUT_BYTES) };
        let may_start = if expires_at.is_some() { self.has_memory(len, cx) } else { self.output.is_empty() };
        if !may_start || self.input.len() < len {
            return Ok(false);
        }
        (self.admitted_bytes, self.progress_at, self.requests) = (0, env.now, self.requests + 1);
        let current = Current::new(self.key, self.requests, env.now);
        let pending = self.take_request(len, Current { overlaps: !self.pending.is_empty(), ..current })?;
        self.pending.push_back(pending);
        self.run(self.pending.len() - 1, cx);
        Ok(true)
    }

    /// Takes the first `len` bytes of the input, which are a frame or a piece.
    fn take_request(&mut self, len: usize, current: Current) -> Result<Pending, Close> {
        let pending = |header, framing, step| Pending { header, framing, current, bytes: len, step };
        let header = |api, correlation_id| Header { api, version: 0, correlation_id, client_id: None };
        let start = |request| Step::Start(Box::new(request));
        if let Some(large) = &mut self.large {
            let header = large.header.clone();
            return Ok(match large.take(&mut self.input).expect("the piece has arrived") {
                Piece::Batch(request) => pending(header, Framing::Piece, start(Request::Produce(request))),
                Piece::Oversized { topic, index } => {
                    pending(header, Framing::Piece, Joined::oversized(topic, index))
                }
                Piece::End(request) => {
                    self.large = None;
                    pending(header, Framing::End, start(Request::Produce(request)))
                }
            });
        }
        let mut frame = self.input.split_to(len).freeze();
        frame.advance(LENGTH_BYTES);
        if std::mem::take(&mut self.login.expects_bare_message) {
            let request =
                Request::SaslAuthenticate(SaslAuthenticateRequest::default().with_auth_bytes(frame));
            return Ok(pending(header(ApiKey::SaslAuthenticate, 0), Framing::Bare, start(request)));
        }
        match felix_kafka::decode(frame) {
            Ok(Decoded { header, request, elements }) => Ok(Pending {
                bytes: len + elements * ELEMENT_BYTES,
                ..pending(header, Framing::Whole, start(request))
            }),
            // The client retries with a version from the table.
            Err(RequestError::Unsupported { api_key, correlation_id, .. })
                if api_key == ApiKey::ApiVersions as i16 =>
            {
                let step = Step::respond(felix_kafka::api_versions(Some(ResponseError::UnsupportedVersion)));
                Ok(pending(header(ApiKey::ApiVersions, correlation_id), Framing::Whole, step))
            }
            Err(error) => Err(Close::Invalid(error)),
        }
    }

    /// Whether the memory limits allow the frame of `len` bytes. Reserves the memory of a large one.
    fn has_memory(&mut self, len: usize, cx: &mut Cx<'_>) -> bool {
        let buffers = &mut cx.shared.buffers;
        self.account(buffers);
        let output_bytes = self.output_bytes();
        if output_bytes > OUTPUT_BYTES_MAX || output_bytes > 0 && !buffers.has_room() {
            return false;
        }
        if len > FREE_INPUT_BYTES && self.admitted_bytes == 0 {
            if !buffers.admits(self.key, self.login.tenant()) {
                return false;
            }
            (self.admitted_bytes, self.progress_at) = (len, cx.core.env.now);
            if self.input.len() < len {
                // Pages become resident only as bytes arrive. A read may overshoot by a TLS record.
                self.input.reserve(len + 3 * FREE_INPUT_BYTES - self.input.len());
            }
        }
        true
    }

    fn run(&mut self, index: usize, cx: &mut Cx<'_>) {
        let Pending { header, current, step, .. } = &mut self.pending[index];
        cx.current = Current { wake_at: Tick::MAX, ..*current };
        *step = match std::mem::replace(step, Step::Close("")) {
            Step::Start(request) => request::start(*request, header, &mut self.login, cx),
            other => other,
        };
        if let Step::Work(work) = step
            && let Some(done) = work.advance(cx)
        {
            work.abandon(cx);
            *step = done;
        }
        *current = Current { is_first_run: false, ..cx.current };
    }

    fn respond(&mut self, mut done: Pending, cx: &mut Cx<'_>) -> Result<(), Close> {
        self.progress_at = cx.core.env.now;
        let response = match &mut done.step {
            Step::Respond(response) | Step::Last(response, _) | Step::Unsent(response) => response,
            Step::Close(why) => return Err(Close::Refused(why)),
            Step::Start(_) | Step::Work(_) => unreachable!("the request is done"),
        };
        match done.framing {
            Framing::Piece => {
                self.joined.add(response);
                return Ok(());
            }
            Framing::End => self.joined.finish(response),
            Framing::Whole | Framing::Bare => {}
        }
        errors::fit_to_api(response, done.header.version);
        let error = errors::first(response);
        let frame = match done.framing {
            Framing::Bare => Ok(Bytes::from_static(&[0; LENGTH_BYTES])),
            _ => response.encode(&done.header),
        };
        cx.core.env.counters.add_kafka(request_cell(done.header.api, error));
        match done.step {
            Step::Unsent(_) if error == 0 => return Ok(()),
            Step::Unsent(_) => return Err(Close::Refused("a produce with acks=0 failed")),
            // Such a client learns of a failure only from the close.
            Step::Last(_, why) if done.framing == Framing::Bare => return Err(Close::Refused(why)),
            Step::Last(_, why) => self.closing = Some((Close::Refused(why), cx.core.env.now + LINGER)),
            _ => {}
        }
        let frame = frame.map_err(|error| {
            tracing::debug!(error, "cannot encode a Kafka response");
            Close::Refused("the response does not fit the version of its request")
        })?;
        self.output.push_back(frame);
        Ok(())
    }
}
