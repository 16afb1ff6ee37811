//! One connection with one stream of requests. Scope: one run, on the calling thread.
//! Owns: the endpoint, the connection, the requests in flight.
//! Invariants: requests in flight never exceed the shape's limit; the window begins once setup is complete; no request
//! starts after the window, and those in flight have a deadline.
//! Not here: building requests and interpreting responses (`keyed`, `groups`).

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use felix_runtime::Tick;
use felix_wire::client::{Form, Message};
use felix_wire::features::Features;
use felix_wire::flags::Flags;
use felix_wire::frame::Frame;
use felix_wire::id::RequestId;

use super::{RequestKind, RequestPlan};
use crate::load::dialog::Dialog;
use crate::load::endpoint::Endpoint;
use crate::load::window::{Sent, Window};
use crate::load::{LoadError, auth_frame_with};
use crate::measure::LoadReport;

/// The run fails after this long without a response.
const DEADLINE: Duration = Duration::from_secs(10);
/// Bytes written before the socket is polled again.
const PUMP_BYTES: usize = 256 << 10;

/// The effect of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Done {
    /// It completes `times` measured operations, each with `bytes` of payload.
    Counted { times: u32, bytes: u64 },
    /// It answers a supporting request, which is not counted.
    Aside,
}

/// A workload: builds requests and interprets their responses.
pub(crate) trait Work {
    /// Writes the next request. Returns false if there is none until another response arrives.
    fn write_request(&mut self, id: RequestId, form: Form, out: &mut BytesMut) -> bool;

    /// Interprets a workload-specific response, and returns its request id and effect. `None` if it does not answer the
    /// request.
    fn handle_reply(&mut self, message: &Message<'_>) -> Option<(RequestId, Done)>;

    /// Whether setup is complete.
    fn is_prepared(&self) -> bool;
}

/// Runs the plan with the workload `work`.
pub(crate) fn run(plan: &RequestPlan, work: impl Work) -> Result<LoadReport, LoadError> {
    let RequestPlan { target, shape, .. } = plan;
    let mut endpoint = Endpoint::open(target.address, shape.mtu)?;
    let key = endpoint.connect(target, target.address, None)?;
    let mut dialog = Dialog::open(&mut endpoint, key, DEADLINE)?;
    authenticate(&mut dialog, plan)?;
    let mut talk = Talk {
        plan,
        work,
        dialog,
        out: BytesMut::new(),
        front: Bytes::new(),
        unanswered: VecDeque::new(),
        last: 0,
        refused: 0,
        window: None,
        stopping: false,
    };
    talk.finish()?;
    talk.dialog.close();
    let sent = Sent { batches: talk.last, refused: talk.refused, unanswered: talk.unanswered.len() as u64 };
    talk.window.ok_or(LoadError::NO_WINDOW)?.report(&plan.name, shape, sent)
}

/// The state of one request run.
struct Talk<'p, W> {
    plan: &'p RequestPlan,
    work: W,
    dialog: Dialog<'p>,
    out: BytesMut,
    front: Bytes,
    /// The ids of the requests in flight, and when each was written.
    unanswered: VecDeque<(RequestId, Tick)>,
    last: u64,
    refused: u64,
    /// Starts when setup is complete.
    window: Option<Window>,
    stopping: bool,
}

impl<W: Work> Talk<'_, W> {
    /// Runs until the window is over and every request has its response.
    fn finish(&mut self) -> Result<(), LoadError> {
        let mut heard = self.dialog.endpoint.now();
        self.advance(heard);
        while !(self.stopping && self.unanswered.is_empty()) {
            let more = self.pump()?;
            let wake =
                if more { Some(Tick::ZERO) } else { self.window.as_ref().and_then(Window::next_change) };
            let now = self.dialog.turn("a response", heard, wake)?;
            while let Some(frame) = self.dialog.next_frame()? {
                self.take(&frame, now)?;
                heard = now;
            }
            self.advance(now);
        }
        Ok(())
    }

    fn advance(&mut self, now: Tick) {
        if self.window.is_none() && self.work.is_prepared() {
            self.window = Some(Window::new(now, &self.plan.shape, self.plan.target.server_pid));
        }
        self.stopping |= self.window.as_mut().is_some_and(|window| window.advance(now));
    }

    /// Builds and writes as many requests as allowed. Returns true if more can be written at once.
    fn pump(&mut self) -> Result<bool, LoadError> {
        let mut written = 0;
        while written < PUMP_BYTES {
            let now = self.dialog.endpoint.now();
            while !self.stopping
                && self.out.len() < PUMP_BYTES
                && self.unanswered.len() < self.plan.shape.inflight as usize
            {
                let id = RequestId(self.last + 1);
                if !self.work.write_request(id, self.plan.form, &mut self.out) {
                    break;
                }
                self.last += 1;
                self.unanswered.push_back((id, now));
            }
            if self.front.is_empty() {
                self.front = self.out.split().freeze();
            }
            written += self.front.len();
            if self.front.is_empty() || !self.dialog.write(&mut self.front)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn take(&mut self, frame: &Frame, now: Tick) -> Result<(), LoadError> {
        let message = Message::decode_frame(frame)?;
        let Some((expected_id, at)) = self.unanswered.pop_front() else {
            return Err(LoadError::Protocol("an unsolicited response".to_owned()));
        };
        let kind = self.plan.kind.name();
        if let Message::Error(error) = &message {
            // Setup has failed, so later requests would be refused too.
            if self.window.is_none() {
                return Err(LoadError::Refused { what: kind, message: error.message.to_string() });
            }
            self.refused += 1;
            return Ok(());
        }
        match self.work.handle_reply(&message) {
            Some((named, done)) if named == expected_id => {
                if let (Done::Counted { times, bytes }, Some(window)) = (done, &mut self.window) {
                    let took = now.saturating_since(at);
                    (0..times).for_each(|_| window.count(bytes, took));
                }
                Ok(())
            }
            Some((named, _)) => {
                Err(LoadError::Protocol(format!("got response {} to request {}", named.0, expected_id.0)))
            }
            None => Err(LoadError::Protocol(format!("{} in response to a {kind}", message.type_name()))),
        }
    }
}

/// Authenticates, and checks that the server supports the plan.
pub(crate) fn authenticate(dialog: &mut Dialog<'_>, plan: &RequestPlan) -> Result<(), LoadError> {
    let needed = match plan.form {
        Form::Binary => Features::ORDERED_ANSWERS | Features::BINARY_MESSAGES,
        Form::Json => Features::ORDERED_ANSWERS,
    };
    let groups = Features::CONSUMER_GROUP | Features::GROUP_ADMIN | Features::GROUP_RANGES;
    let offered = needed | groups | Features::ERROR_CODES | Features::COUNTERS;
    let hello = dialog.authenticate(auth_frame_with(&plan.target, Flags::UNANNOUNCED, offered))?;
    if !hello.features().contains(needed) {
        let message = "the server does not support ordered responses or this encoding".to_owned();
        return Err(LoadError::Refused { what: "the request encoding", message });
    }
    if plan.kind == RequestKind::GroupPage && !hello.features().contains(Features::GROUP_RANGES) {
        let message = "the server does not support range acks".to_owned();
        return Err(LoadError::Refused { what: "acks", message });
    }
    if plan.form == Form::Binary {
        dialog.channel.frames.take_binary_messages();
    }
    Ok(())
}
