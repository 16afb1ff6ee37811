//! The task of one request stream: writes requests, reads responses. Scope: per request stream.
//! Owns: the stream, and the bytes it has not taken yet.
//! Invariants: every queued request gets a result, even if the task ends; a stream with an overdue response is
//! abandoned, since it would block all later responses; a stream that stays idle is closed.
//! Not here: matching responses to requests (`pipe`), opening streams (`pool`).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use felix_wire::id::RequestId;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::Instant;

use crate::connection::AuthedStream;
use crate::error::Error;
use crate::limits::{REQUEST_STREAM_IDLE, WRITE_AHEAD_BYTES};
use crate::request::pipe::{NoReply, Pipe, ReplyFn};
use crate::timer::Timer;

/// One request, encoded.
pub(crate) struct Request {
    pub(crate) what: &'static str,
    pub(crate) frame: Bytes,
    /// The end of the frame, passed to the transport without a copy.
    pub(crate) tail: Bytes,
    pub(crate) due: Instant,
    pub(crate) reply: ReplyFn,
    pub(crate) room: Room,
}

impl Request {
    fn unsent(self, error: &Error) {
        drop((self.reply)(Err(NoReply { error: error.clone(), sent: false })));
    }
}

/// A handle to the task of one stream.
pub(crate) struct RequestStream {
    queue: mpsc::Sender<Request>,
    held: Arc<AtomicUsize>,
    last_id: AtomicU64,
    window: usize,
}

/// A request's slot on a stream, held until the response arrives.
pub(crate) struct Room {
    held: Arc<AtomicUsize>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Room {
    fn drop(&mut self) {
        self.held.fetch_sub(1, Ordering::AcqRel);
    }
}

impl RequestStream {
    /// Starts the task of a stream that allows `window` requests in flight.
    pub(crate) fn start(stream: AuthedStream, window: usize) -> Self {
        let (queue, requests) = mpsc::channel(window);
        tokio::spawn(run(stream, requests));
        Self { queue, held: Arc::default(), last_id: AtomicU64::new(0), window }
    }

    /// Whether the stream is still believed to accept requests.
    pub(crate) fn is_open(&self) -> bool {
        !self.queue.is_closed()
    }

    /// Whether no request is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.held.load(Ordering::Acquire) == 0
    }

    pub(crate) fn has_room(&self) -> bool {
        self.held.load(Ordering::Acquire) < self.window
    }

    /// Takes a slot, or returns the permit if none is free.
    pub(crate) fn room(&self, permit: OwnedSemaphorePermit) -> Result<Room, OwnedSemaphorePermit> {
        let taken = self.held.fetch_update(Ordering::AcqRel, Ordering::Acquire, |held| {
            (held < self.window).then_some(held + 1)
        });
        match taken {
            Ok(_) => Ok(Room { held: self.held.clone(), _permit: permit }),
            Err(_) => Err(permit),
        }
    }

    /// A request id that is unique on this stream.
    pub(crate) fn next_id(&self) -> RequestId {
        RequestId(self.last_id.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Queues a request, or fails it as unsent if the stream has ended.
    pub(crate) fn send(&self, request: Request) {
        use mpsc::error::TrySendError::{Closed, Full};
        // Every request holds a slot, so the queue is never full.
        if let Err(Closed(request) | Full(request)) = self.queue.try_send(request) {
            request.unsent(&Error::lost("the stream has ended"));
        }
    }
}

async fn run(mut stream: AuthedStream, mut requests: mpsc::Receiver<Request>) {
    let mut pipe = Pipe::new();
    let outcome = serve(&mut stream, &mut requests, &mut pipe).await;
    match &outcome {
        Ok(()) => drop(stream.send.finish()),
        // Data still buffered in the transport must not arrive after a retry.
        Err(_) => drop(stream.send.reset(quinn::VarInt::from_u32(0))),
    }
    let error = outcome.err().unwrap_or_else(|| Error::lost("the stream has ended"));
    pipe.lost(&error);
    requests.close();
    while let Some(request) = requests.recv().await {
        request.unsent(&error);
    }
}

/// Runs until the stream is idle or retired, or every sender is gone.
async fn serve(
    stream: &mut AuthedStream,
    requests: &mut mpsc::Receiver<Request>,
    pipe: &mut Pipe<Room>,
) -> Result<(), Error> {
    let mut out: VecDeque<Bytes> = VecDeque::new();
    let mut out_bytes = 0;
    let mut closing = false;
    let mut busy = Instant::now();
    let mut timer = Timer::new();
    loop {
        if (closing || pipe.is_retired()) && pipe.is_empty() {
            return Ok(());
        }
        timer.arm(pipe.next_timeout().or(Some(busy + REQUEST_STREAM_IDLE)));
        let takes = !closing && !pipe.is_retired() && out_bytes < WRITE_AHEAD_BYTES;
        let AuthedStream { send, recv, .. } = &mut *stream;
        tokio::select! {
            biased;
            first = recv.next() => {
                recv.handle_responses(first, |frame| pipe.handle_response(frame))?;
                busy = Instant::now();
            }
            written = send.write_chunks(out.make_contiguous()), if !out.is_empty() => {
                let written = written.map_err(Error::lost_by)?;
                out.drain(..written.chunks);
                out_bytes -= written.bytes;
            }
            request = requests.recv(), if takes => match request {
                Some(Request { what, frame, tail, due, reply, room }) => {
                    busy = Instant::now();
                    for part in [frame, tail] {
                        out_bytes += part.len();
                        // An empty chunk is never written, so it would block the queue forever.
                        out.extend((!part.is_empty()).then_some(part));
                    }
                    pipe.sent((what, busy, due), reply, room);
                }
                None => closing = true,
            },
            () = timer.fired() => {
                let now = Instant::now();
                if let Some((what, waited)) = pipe.overdue(now) {
                    return Err(Error::TimedOut { what, waited });
                }
                if pipe.is_empty() && now >= busy + REQUEST_STREAM_IDLE {
                    return Ok(());
                }
            }
        }
    }
}
