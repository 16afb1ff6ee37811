//! The echo's core: the loop a broker's core has, without shards. Scope: one per echo, on its core's thread.
//! Owns: the machine, the streams, their pending responses.
//! Invariants: receive, run, read, send, in this order, with the broker's budgets; a request is answered once; a stream
//! that does not read its responses is not read.
//! Not here: what a request is (`requests`), writing blocks (`commits`).

use std::collections::{HashMap, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;

use bytes::BufMut;
use felix_runtime::Tick;
use felix_runtime::executor::CoreIo;
use felix_runtime::quic::{Dir, Quic, QuicEvent, ReadOutcome, VarInt};

use super::commits::Commits;
use super::requests::Requests;
use crate::sink::outbox::Outbox;
use crate::sink::serve::{READ_BYTES, Serves, StreamKey, run};
use crate::sink::{SinkCounts, SinkError};

/// The limit on a stream's unsent response bytes.
const OUT_BYTES_MAX: usize = 64 << 10;
/// Requests of a stream that may wait for their write before more are read.
const OWED_MAX: u64 = 64;

#[derive(Default)]
struct EchoStream {
    requests: Requests,
    /// Requests that wait for their write.
    owed: u64,
    answered: u64,
    outbox: Outbox,
    /// The client sends nothing more.
    finished: bool,
}

impl EchoStream {
    fn is_full(&self) -> bool {
        self.outbox.waiting_bytes() >= OUT_BYTES_MAX || self.owed >= OWED_MAX
    }

    fn is_over(&self) -> bool {
        self.finished && self.owed == 0 && self.outbox.waiting_bytes() == 0
    }

    fn answer(&mut self, counts: &mut SinkCounts) {
        self.answered += 1;
        counts.answered += 1;
        self.outbox.out.put_u64(self.answered);
    }
}

struct Server {
    quic: Quic,
    streams: HashMap<StreamKey, EchoStream, foldhash::fast::RandomState>,
    ready: VecDeque<StreamKey>,
    commits: Option<Commits>,
    /// The streams of requests that wait for a free write slot, in arrival order.
    unsubmitted: VecDeque<StreamKey>,
    counts: SinkCounts,
}

/// Serves until `ending` is set and the core is woken.
///
/// # Errors
/// The disk failed.
pub fn serve(
    io: &mut CoreIo,
    quic: Quic,
    dir: Option<PathBuf>,
    ending: &AtomicBool,
) -> Result<SinkCounts, SinkError> {
    let commits = dir.map(|dir| Commits::open(io, &dir)).transpose()?;
    let mut server = Server {
        quic,
        streams: HashMap::default(),
        ready: VecDeque::new(),
        commits,
        unsubmitted: VecDeque::new(),
        counts: SinkCounts::default(),
    };
    let counts = run(io, &mut server, ending)?;
    if let Some(commits) = server.commits {
        commits.close();
    }
    Ok(counts)
}

impl Serves for Server {
    fn quic(&mut self) -> &mut Quic {
        &mut self.quic
    }

    fn counts(&self) -> SinkCounts {
        self.counts
    }

    fn after_send(&mut self) {
        if let Some(commits) = &mut self.commits {
            commits.hand_over();
        }
    }

    fn turn(&mut self, now: Tick) -> Result<bool, SinkError> {
        self.quic.handle_timeouts(now);
        while let Some((key, event)) = self.quic.poll_event() {
            match event {
                QuicEvent::Connected => {
                    self.counts.connections += 1;
                    self.quic.set_receive_window(key, crate::sink::serve::CONN_WINDOW);
                }
                QuicEvent::StreamOpened { stream, dir: Dir::Bi } => {
                    self.streams.insert((key, stream), EchoStream::default());
                }
                QuicEvent::StreamOpened { stream, dir: Dir::Uni } => {
                    self.quic.stop_sending(key, stream, VarInt::from_u32(1));
                }
                // A stream that is writable again may also be read again.
                QuicEvent::Readable { stream } | QuicEvent::Writable { stream } => {
                    self.ready.push_back((key, stream));
                }
                QuicEvent::Stopped { stream, .. } => {
                    self.streams.remove(&(key, stream));
                }
                QuicEvent::Closed { .. } => self.streams.retain(|(conn, _), _| *conn != key),
                QuicEvent::Finished { .. } | QuicEvent::StreamsAvailable { .. } => {}
            }
        }
        self.take_committed()?;
        while let Some(stream) = self.ready.pop_front() {
            self.read(stream);
        }
        self.submit_commits()?;
        Ok(false)
    }
}

impl Server {
    /// Responds to the requests whose writes have completed.
    fn take_committed(&mut self) -> Result<(), SinkError> {
        let Some(commits) = &mut self.commits else { return Ok(()) };
        while let Some(stream_key) = commits.poll()? {
            self.counts.committed += 1;
            if let Some(stream) = self.streams.get_mut(&stream_key) {
                stream.owed -= 1;
                stream.answer(&mut self.counts);
                self.ready.push_back(stream_key);
            }
        }
        Ok(())
    }

    /// Submits as many writes as there is room for.
    fn submit_commits(&mut self) -> Result<(), SinkError> {
        let Some(commits) = &mut self.commits else { return Ok(()) };
        while commits.has_room() {
            let Some(stream_key) = self.unsubmitted.pop_front() else { break };
            commits.start_write(stream_key)?;
        }
        Ok(())
    }

    /// Reads one stream as far as its limits allow, and writes its pending responses.
    fn read(&mut self, stream_key: StreamKey) {
        let (key, id) = stream_key;
        let Some(stream) = self.streams.get_mut(&stream_key) else { return };
        loop {
            stream.outbox.flush(&mut self.quic, stream_key);
            if stream.is_full() || stream.finished {
                break;
            }
            match self.quic.read(key, id, READ_BYTES) {
                ReadOutcome::Data(chunk) => match stream.requests.push(&chunk) {
                    Ok(ended) if self.commits.is_some() => {
                        stream.owed += ended;
                        self.unsubmitted.extend((0..ended).map(|_| stream_key));
                    }
                    Ok(ended) => (0..ended).for_each(|_| stream.answer(&mut self.counts)),
                    Err(_) => {
                        self.counts.broken_streams += 1;
                        self.quic.stop_sending(key, id, VarInt::from_u32(1));
                        self.quic.reset(key, id, VarInt::from_u32(1));
                        self.streams.remove(&stream_key);
                        return;
                    }
                },
                ReadOutcome::Blocked => break,
                ReadOutcome::Finished => stream.finished = true,
                ReadOutcome::Reset(_) | ReadOutcome::Gone => {
                    self.streams.remove(&stream_key);
                    return;
                }
            }
        }
        if stream.is_over() {
            self.quic.finish(key, id);
            self.streams.remove(&stream_key);
        }
    }
}
