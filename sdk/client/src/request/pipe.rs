//! The requests in flight on one request stream, without any I/O. Scope: per request stream.
//! Owns: the requests in write order, with their reply callbacks.
//! Invariants: a response belongs to the oldest request in flight, since a stream's responses are ordered;
//! every callback runs exactly once, with a response or an error.
//! Not here: I/O (`stream`), choosing a stream (`pool`), interpreting responses (`exchange`).

use std::collections::VecDeque;
use std::time::Duration;

use felix_wire::frame::Frame;
use tokio::time::Instant;

use crate::error::Error;

/// Why there is no reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NoReply {
    pub(crate) error: Error,
    /// Part of the request may have been sent.
    pub(crate) sent: bool,
}

/// Whether a stream stays usable after a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keep {
    Yes,
    /// Send nothing more on it: its token was refused or its broker is going away.
    Retire,
}

/// Delivers the result to the caller. An error means that the stream is unusable.
pub(crate) type ReplyFn = Box<dyn FnOnce(Result<&Frame, NoReply>) -> Result<Keep, Error> + Send>;

struct Owed<R> {
    sent_at: Instant,
    due: Instant,
    what: &'static str,
    reply: ReplyFn,
    /// Released when the response arrives.
    room: R,
}

/// A queue of requests in flight. `R` is the slot that a request holds until its response arrives.
pub(crate) struct Pipe<R> {
    owed: VecDeque<Owed<R>>,
    retired: bool,
}

impl<R> Pipe<R> {
    pub(crate) fn new() -> Self {
        Self { owed: VecDeque::new(), retired: false }
    }

    /// Records a request that was handed to the transport, with its name, send time and deadline.
    pub(crate) fn sent(
        &mut self,
        (what, sent_at, due): (&'static str, Instant, Instant),
        reply: ReplyFn,
        room: R,
    ) {
        self.owed.push_back(Owed { sent_at, due, what, reply, room });
    }

    /// Delivers the next response.
    ///
    /// # Errors The response is unsolicited or invalid, so nothing after it can be trusted.
    pub(crate) fn handle_response(&mut self, frame: &Frame) -> Result<(), Error> {
        let Some(Owed { reply, room, .. }) = self.owed.pop_front() else {
            return Err(Error::protocol("unsolicited response"));
        };
        // Free the slot before waking the caller, which may have its next request ready.
        drop(room);
        if reply(Ok(frame))? == Keep::Retire {
            self.retired = true;
        }
        Ok(())
    }

    /// Nothing more is to be sent.
    pub(crate) fn is_retired(&self) -> bool {
        self.retired
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.owed.is_empty()
    }

    /// The earliest deadline.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.owed.iter().map(|owed| owed.due).min()
    }

    /// A request whose response is overdue at `now`, and how long it was waited for.
    pub(crate) fn overdue(&self, now: Instant) -> Option<(&'static str, Duration)> {
        let late = self.owed.iter().find(|owed| owed.due <= now)?;
        Some((late.what, now - late.sent_at))
    }

    /// Fails every request, because the stream is gone.
    pub(crate) fn lost(&mut self, error: &Error) {
        for owed in self.owed.drain(..) {
            // The stream has already ended, so the callback's verdict on it is irrelevant.
            drop((owed.reply)(Err(NoReply { error: error.clone(), sent: true })));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use bytes::Bytes;

    use super::*;

    type Delivered = (u32, Result<Bytes, NoReply>);

    fn frame(text: &'static str) -> Frame {
        Frame { flags: 0, payload: Bytes::from_static(text.as_bytes()) }
    }

    fn send(pipe: &mut Pipe<()>, (number, due): (u32, Instant), results: &mpsc::Sender<Delivered>) {
        let results = results.clone();
        let reply: ReplyFn = Box::new(move |response| {
            let keep = match &response {
                Ok(frame) if frame.payload == "wrong" => return Err(Error::protocol("wrong")),
                Ok(frame) if frame.payload == "going" => Keep::Retire,
                _ => Keep::Yes,
            };
            results.send((number, response.map(|frame| frame.payload.clone()))).unwrap();
            Ok(keep)
        });
        pipe.sent(("x", due - Duration::from_secs(1), due), reply, ());
    }

    #[test]
    fn responses_go_to_the_oldest_and_a_lost_stream_fails_the_rest_once() {
        let (tx, rx) = mpsc::channel();
        let mut pipe = Pipe::new();
        let due = Instant::now();
        for number in 0..4 {
            send(&mut pipe, (number, due), &tx);
        }
        pipe.handle_response(&frame("a")).unwrap();
        pipe.handle_response(&frame("going")).unwrap();
        assert!(pipe.is_retired() && !pipe.is_empty());
        pipe.lost(&Error::Closed);
        pipe.lost(&Error::Closed);
        let gone = |number| (number, Err(NoReply { error: Error::Closed, sent: true }));
        let results: Vec<Delivered> = rx.try_iter().collect();
        assert_eq!(results, [(0, Ok("a".into())), (1, Ok("going".into())), gone(2), gone(3)]);
        assert!(pipe.handle_response(&frame("b")).is_err(), "nobody waits for it");
    }

    #[test]
    fn a_response_that_cannot_be_is_an_error_and_the_earliest_deadline_counts() {
        let (tx, _rx) = mpsc::channel();
        let mut pipe = Pipe::new();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(pipe.next_timeout(), None);
        send(&mut pipe, (0, at(9)), &tx);
        send(&mut pipe, (1, at(4)), &tx);
        assert_eq!(pipe.next_timeout(), Some(at(4)));
        let waited = Duration::from_secs(1);
        assert_eq!((pipe.overdue(at(3)), pipe.overdue(at(4))), (None, Some(("x", waited))));
        assert!(pipe.handle_response(&frame("wrong")).is_err());
    }
}
