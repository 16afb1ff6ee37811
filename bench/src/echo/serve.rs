//! The echo's core: the loop a broker's core has, without shards. Scope: one per echo, on its core's thread.
//! Owns: the machine, the streams, their pending responses.
//! Invariants: receive, run, read, send, in this order, with the broker's budgets; a request is answered once; a stream
//! that does not read its responses is not read.
//! Not here: what a request is (`requests`), writing blocks (`commits`).

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;

use bytes::BufMut;
use felix_runtime::executor::CoreIo;
use felix_runtime::quic::{ConnKey, Quic, QuicEvent, ReadOutcome};

use super::commits::Commits;
use super::requests::Requests;
use crate::sink::outbox::Outbox;
use crate::sink::serve::{CONN_WINDOW, Clients, READ_BYTES, Serves, StreamKey, run};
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

    fn reply(&mut self, counts: &mut SinkCounts) {
        self.answered += 1;
        counts.answered += 1;
        self.outbox.out.put_u64(self.answered);
    }
}

struct Server {
    commits: Option<Commits>,
    /// The streams of requests that wait for a free write slot, in arrival order.
    unsubmitted: VecDeque<StreamKey>,
}

/// Serves until `ending` is set and the core is woken.
///
/// # Errors
/// The disk failed.
pub(crate) fn serve(
    io: &mut CoreIo,
    quic: Quic,
    dir: Option<PathBuf>,
    ending: &AtomicBool,
) -> Result<SinkCounts, SinkError> {
    let commits = dir.map(|dir| Commits::open(io, &dir)).transpose()?;
    let mut server = Server { commits, unsubmitted: VecDeque::new() };
    let counts = run(io, quic, &mut server, ending)?;
    if let Some(commits) = server.commits {
        commits.files.close();
    }
    Ok(counts)
}

impl Serves<EchoStream> for Server {
    fn accept(&self) -> EchoStream {
        EchoStream::default()
    }

    fn handle(&mut self, clients: &mut Clients<EchoStream>, key: ConnKey, event: QuicEvent) {
        match event {
            QuicEvent::Connected => clients.quic.set_receive_window(key, CONN_WINDOW),
            // A stream that is writable again may also be read again.
            QuicEvent::Writable { stream } => clients.ready.push_back((key, stream)),
            _ => {}
        }
    }

    fn after_send(&mut self) {
        if let Some(commits) = &mut self.commits {
            commits.files.hand_over();
        }
    }

    fn turn(&mut self, clients: &mut Clients<EchoStream>) -> Result<(), SinkError> {
        while let Some(commits) = &mut self.commits
            && let Some(stream_key) = commits.poll()?
        {
            clients.counts.committed += 1;
            if let Some(stream) = clients.streams.get_mut(&stream_key) {
                stream.owed -= 1;
                stream.reply(&mut clients.counts);
                clients.ready.push_back(stream_key);
            }
        }
        while let Some(stream_key) = clients.ready.pop_front() {
            self.read(clients, stream_key);
        }
        while let Some(commits) = self.commits.as_mut().filter(|commits| commits.has_room())
            && let Some(stream_key) = self.unsubmitted.pop_front()
        {
            commits.start_write(stream_key)?;
        }
        Ok(())
    }
}

impl Server {
    /// Reads one stream as far as its limits allow, and writes its pending responses.
    fn read(&mut self, clients: &mut Clients<EchoStream>, stream_key: StreamKey) {
        let (key, id) = stream_key;
        let Some(stream) = clients.streams.get_mut(&stream_key) else { return };
        loop {
            stream.outbox.flush(&mut clients.quic, stream_key);
            if stream.is_full() || stream.finished {
                break;
            }
            match clients.quic.read(key, id, READ_BYTES) {
                ReadOutcome::Data(chunk) => match stream.requests.push(&chunk) {
                    Ok(ended) if self.commits.is_some() => {
                        stream.owed += ended;
                        self.unsubmitted.extend((0..ended).map(|_| stream_key));
                    }
                    Ok(ended) => (0..ended).for_each(|_| stream.reply(&mut clients.counts)),
                    Err(_) => return clients.give_up(stream_key),
                },
                ReadOutcome::Blocked => break,
                ReadOutcome::Finished => stream.finished = true,
                end => return clients.end_read(stream_key, &end),
            }
        }
        if stream.is_over() {
            clients.end_read(stream_key, &ReadOutcome::Finished);
        }
    }
}
