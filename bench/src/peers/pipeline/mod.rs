//! A pipelining load for Redis and NATS. It writes prebuilt batches, as the broker's load generator does.
//! Scope: one run, on the calling thread, with a connection for each publishing stream of the shape.
//! Invariants: a connection has at most `inflight` batches in flight. An error reply counts as a refusal, and any other
//! unexpected reply fails the run. Every wait has a deadline.

pub(crate) mod jetstream;
mod replies;
mod socket;

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use felix_runtime::{Clock, Tick};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustls_pki_types::CertificateDer;

use self::replies::{Replies, Reply};
use self::socket::Socket;
use super::programs::Listener;
use crate::load::window::{Sent, Window};
use crate::load::{DRAIN_DEADLINE, LoadError, noise};
use crate::measure::{LoadReport, ReadReport};
use crate::shape::Shape;

/// For connecting and for filling a key.
const DEADLINE: Duration = Duration::from_secs(15);
/// Bytes written and read at once.
const IO_BYTES: usize = 64 << 10;
/// A stream's approximate retention in bytes, the same as the broker's for an in-memory shard, and its minimum in
/// entries.
const KEPT_BYTES: u64 = 64 << 20;
const KEPT_ENTRIES: u64 = 1_024;
/// A wait wakes up this often.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// The command that the load repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Command {
    /// Appends an entry with one field to a stream, trimming the oldest entries.
    Xadd,
    /// Overwrites a value.
    Set,
    /// Reads a value that was set before the run.
    Get,
    /// A core NATS message. The publisher subscribes to the last one of each batch, which serves as the ack.
    NatsPublish,
    /// A NATS message that JetStream acknowledges.
    JetStream,
}

impl Command {
    /// The command for a value of `bytes`, in the protocol's form.
    fn encode(self, key: &str, value: &[u8]) -> Vec<u8> {
        let entries = (KEPT_BYTES / value.len().max(1) as u64).max(KEPT_ENTRIES).to_string();
        match self {
            Command::Xadd => {
                let words: [&[u8]; 8] =
                    [b"XADD", key.as_bytes(), b"MAXLEN", b"~", entries.as_bytes(), b"*", b"f", value];
                command(&words)
            }
            Command::Set => command(&[b"SET", key.as_bytes(), value]),
            Command::Get => command(&[b"GET", key.as_bytes()]),
            Command::NatsPublish | Command::JetStream => {
                [format!("PUB {key} {}\r\n", value.len()).as_bytes(), value, b"\r\n"].concat()
            }
        }
    }

    /// Whether the command succeeded or was refused. Any other reply is an error.
    fn check(self, reply: &Reply, record_bytes: u32) -> Result<bool, LoadError> {
        match (self, reply) {
            (_, Reply::Error(_)) => Ok(false),
            (Command::Xadd, Reply::Value(Some(_))) => Ok(true),
            (Command::Set, Reply::Status(status)) if status == "OK" => Ok(true),
            (Command::Get | Command::NatsPublish, Reply::Value(Some(bytes)))
                if *bytes == u64::from(record_bytes) =>
            {
                Ok(true)
            }
            (_, other) => Err(LoadError::Protocol(format!("{other:?} in response to {self:?}"))),
        }
    }
}

/// An array of strings.
fn command(words: &[&[u8]]) -> Vec<u8> {
    let mut out = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        out.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
    out
}

/// Sends `what` to `server` according to `shape`: a batch has one command per record.
///
/// # Errors
/// The server cannot be reached, went away or answered wrongly. Refused commands are not errors: the report counts
/// them.
pub(crate) fn run(
    name: &str,
    server: &Listener,
    shape: &Shape,
    what: Command,
) -> Result<LoadReport, LoadError> {
    shape.check()?;
    let lanes: Result<Vec<Lane>, LoadError> =
        (0..shape.lanes()).map(|number| Lane::open(server, shape, what, number)).collect();
    Run::drive(name, shape, what, lanes?, server.pid)
}

/// A batch awaiting its replies.
#[derive(Debug)]
struct Batch {
    begun: Tick,
    replies_left: u32,
    refused: bool,
}

/// One connection.
struct Lane {
    socket: Socket,
    /// Consecutive batches: as many as fit in one write, and at least one.
    batches: Vec<u8>,
    batch_bytes: usize,
    /// The position of the next write in `batches`, and the unwritten bytes of started batches.
    at: usize,
    unwritten: usize,
    waiting: VecDeque<Batch>,
    replies: Replies,
    fast: Option<jetstream::Fast>,
    /// It only receives the records of the other lane.
    subscribes: bool,
}

impl Lane {
    fn open(server: &Listener, shape: &Shape, what: Command, number: u32) -> Result<Lane, LoadError> {
        let mut socket = connect(server.address, &server.roots()?, what == Command::NatsPublish)?;
        let (key, value) = (format!("bench:{number}"), noise(shape.record_bytes as usize));
        let mut batch = what.encode(&key, &value).repeat(shape.batch_records as usize - 1);
        let last = if what == Command::NatsPublish { format!("mark:{number}") } else { key };
        batch.extend(what.encode(&last, &value));
        match what {
            Command::Get => request(&mut socket, &Command::Set.encode(&last, &value), "OK")?,
            Command::NatsPublish => {
                let subscribe = format!("CONNECT {{\"verbose\":false}}\r\nSUB {last} 1\r\nPING\r\n");
                request(&mut socket, subscribe.as_bytes(), "PONG")?;
            }
            Command::Xadd | Command::Set | Command::JetStream => {}
        }
        Lane::new(socket, &batch)
    }

    fn new(socket: Socket, batch: &[u8]) -> Result<Lane, LoadError> {
        socket.tcp.set_nonblocking(true)?;
        Ok(Lane {
            socket,
            batch_bytes: batch.len(),
            batches: batch.repeat(IO_BYTES.div_ceil(batch.len())),
            at: 0,
            unwritten: 0,
            waiting: VecDeque::new(),
            replies: Replies::default(),
            fast: None,
            subscribes: false,
        })
    }

    /// Queues a batch for writing. No records mean the end of the run.
    fn queue(&mut self, records: u32) {
        let Some(fast) = &mut self.fast else {
            self.unwritten += if records == 0 { 0 } else { self.batch_bytes };
            return;
        };
        self.at = self.batches.len() - self.unwritten;
        if self.at >= self.unwritten {
            self.batches.drain(..std::mem::take(&mut self.at));
        }
        fast.encode(records, &mut self.batches);
        self.unwritten = self.batches.len() - self.at;
    }

    /// Writes until every started batch is written or the socket is full.
    fn write(&mut self) -> Result<(), LoadError> {
        while self.unwritten > 0 {
            let end = (self.at + self.unwritten).min(self.batches.len());
            match self.socket.write(&self.batches[self.at..end]) {
                Ok(0) => return Err(LoadError::Closed("a write made no progress".to_owned())),
                Ok(count) => {
                    self.unwritten -= count;
                    self.at = (self.at + count) % self.batches.len();
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(LoadError::Closed(error.to_string())),
            }
        }
        match self.socket.flush() {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(LoadError::Closed(error.to_string())),
            _ => Ok(()),
        }
    }
}

/// NATS sends a line of greeting before TLS starts.
fn connect(address: SocketAddr, roots: &[CertificateDer<'static>], greets: bool) -> io::Result<Socket> {
    let mut tcp = TcpStream::connect_timeout(&address, DEADLINE)?;
    tcp.set_nodelay(true)?;
    tcp.set_read_timeout(Some(DEADLINE))?;
    let mut byte = [0];
    while greets && byte != *b"\n" {
        tcp.read_exact(&mut byte)?;
    }
    Socket::new(tcp, roots)
}

/// Succeeds once a Redis server is up and has read its files.
pub(super) fn ping_redis(server: &Listener) -> Result<(), LoadError> {
    request(&mut connect(server.address, &server.roots()?, false)?, b"PING\r\n", "PONG")
}

/// Sends a request on a blocking socket, and expects `status` as the reply.
fn request(socket: &mut Socket, request: &[u8], status: &str) -> Result<(), LoadError> {
    match exchange(socket, request)?.0 {
        Reply::Status(found) if found == status => Ok(()),
        other => Err(LoadError::Refused { what: "the setup", message: format!("{other:?}") }),
    }
}

/// Returns the reply and the start of its value.
fn exchange(socket: &mut Socket, request: &[u8]) -> Result<(Reply, String), LoadError> {
    socket.write_all(request)?;
    socket.flush()?;
    let (mut replies, mut byte) = (Replies::default(), [0]);
    loop {
        socket.read_exact(&mut byte)?;
        if let Some(reply) = replies.next(&mut &byte[..]).map_err(LoadError::protocol)? {
            return Ok((reply, String::from_utf8_lossy(&replies.value).into_owned()));
        }
    }
}

struct Run<'s> {
    shape: &'s Shape,
    what: Command,
    lanes: Vec<Lane>,
    clock: Clock,
    window: Window,
    sent: Sent,
    buffer: Vec<u8>,
    /// When the records were sent that the subscriber has yet to receive.
    undelivered: VecDeque<Tick>,
}

impl Run<'_> {
    fn drive(
        name: &str,
        shape: &Shape,
        what: Command,
        lanes: Vec<Lane>,
        pid: Option<u32>,
    ) -> Result<LoadReport, LoadError> {
        let (clock, sent, buffer) = (Clock::start(), Sent::default(), vec![0; IO_BYTES]);
        let window = Window::new(clock.now(), shape, pid);
        let mut run = Run { shape, what, lanes, clock, window, sent, buffer, undelivered: VecDeque::new() };
        run.finish()?;
        run.sent.unanswered = run.lanes.iter().map(|lane| lane.waiting.len() as u64).sum();
        let read = run.has_subscriber().then(|| ReadReport {
            expected_records: run.sent.batches,
            delivered_records: run.sent.batches - run.undelivered.len() as u64,
            delivery_latency: run.window.latencies.delivery.summary(),
            ..ReadReport::default()
        });
        Ok(LoadReport { read, ..run.window.report(name, shape, run.sent)? })
    }

    fn has_subscriber(&self) -> bool {
        self.lanes.last().is_some_and(|lane| lane.subscribes)
    }

    fn finish(&mut self) -> Result<(), LoadError> {
        let mut give_up = None;
        loop {
            let now = self.clock.now();
            let over = self.window.advance(now);
            if !over {
                self.begin(now);
            } else if give_up.is_none() {
                self.lanes.iter_mut().for_each(|lane| lane.queue(0));
            }
            for lane in &mut self.lanes {
                lane.write()?;
            }
            if over {
                let until = *give_up.get_or_insert(now + DRAIN_DEADLINE);
                let answered = self.lanes.iter().all(|lane| lane.waiting.is_empty());
                if now >= until || (answered && self.undelivered.is_empty()) {
                    return Ok(());
                }
            }
            for index in self.wait(now)? {
                self.read(index)?;
            }
        }
    }

    /// Starts as many batches as allowed.
    fn begin(&mut self, now: Tick) {
        let delivers = self.has_subscriber();
        for lane in self.lanes.iter_mut().filter(|lane| !lane.subscribes) {
            while lane.waiting.len() < self.shape.inflight as usize {
                let replies_left =
                    if self.what == Command::NatsPublish { 1 } else { self.shape.batch_records };
                lane.waiting.push_back(Batch { begun: now, replies_left, refused: false });
                lane.queue(self.shape.batch_records);
                self.undelivered.extend(delivers.then_some(now));
                self.sent.batches += 1;
            }
        }
    }

    /// Waits until some lanes are readable or the window needs checking, and returns the readable lanes.
    fn wait(&self, now: Tick) -> Result<Vec<usize>, LoadError> {
        let due = self.window.next_change().map_or(WAIT_MAX, |at| at.saturating_since(now)).min(WAIT_MAX);
        let timeout = Timespec { tv_sec: 0, tv_nsec: due.subsec_nanos().into() };
        let mut fds: Vec<PollFd<'_>> = self
            .lanes
            .iter()
            .map(|lane| {
                let blocked = lane.unwritten > 0 || lane.socket.needs_flush();
                PollFd::new(
                    &lane.socket.tcp,
                    if blocked { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN },
                )
            })
            .collect();
        match poll(&mut fds, Some(&timeout)) {
            Ok(_) => {}
            Err(rustix::io::Errno::INTR) => return Ok(Vec::new()),
            Err(error) => return Err(io::Error::from(error).into()),
        }
        let something = PollFlags::IN | PollFlags::ERR | PollFlags::HUP;
        let ready = fds.iter().enumerate().filter(|(_, fd)| fd.revents().intersects(something));
        Ok(ready.map(|(index, _)| index).collect())
    }

    fn read(&mut self, index: usize) -> Result<(), LoadError> {
        let lane = &mut self.lanes[index];
        let read = match lane.socket.read(&mut self.buffer) {
            Ok(0) => return Err(LoadError::Closed("the server closed a connection".to_owned())),
            Ok(read) => read,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                return Ok(());
            }
            Err(error) => return Err(LoadError::Closed(error.to_string())),
        };
        let now = self.clock.now();
        let mut bytes = &self.buffer[..read];
        loop {
            let reply = lane.replies.next(&mut bytes).map_err(LoadError::protocol)?;
            let Some(reply) = reply else { return Ok(()) };
            let unsolicited = || LoadError::Protocol(format!("unsolicited reply {reply:?}"));
            if lane.subscribes {
                let sent = self.undelivered.pop_front().ok_or_else(unsolicited)?;
                if self.window.is_open() {
                    self.window.latencies.delivery.record(now.saturating_since(sent));
                }
                continue;
            }
            let (records, succeeded) = match (self.what, &reply) {
                (Command::JetStream, Reply::Value(_)) => {
                    (jetstream::acknowledged(&lane.replies.value, lane.fast.as_mut())?, true)
                }
                _ => (1, self.what.check(&reply, self.shape.record_bytes)?),
            };
            for _ in 0..records {
                let batch = lane.waiting.front_mut().ok_or_else(unsolicited)?;
                batch.refused |= !succeeded;
                batch.replies_left -= 1;
                if batch.replies_left > 0 {
                    continue;
                }
                if batch.refused {
                    self.sent.refused += 1;
                } else {
                    self.window.count(self.shape.batch_bytes(), now.saturating_since(batch.begun));
                }
                lane.waiting.pop_front();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufRead;
    use std::net::TcpListener;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    fn shape() -> Shape {
        Shape {
            record_bytes: 100,
            batch_records: 3,
            inflight: 4,
            warmup_s: 0.05,
            duration_s: 0.15,
            ..Shape::canonical()
        }
    }

    /// A server that replies to commands by cycling through `replies`, and counts its replies.
    fn server(replies: &'static [&'static str]) -> (SocketAddr, Arc<AtomicU64>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let answered = Arc::new(AtomicU64::new(0));
        let count = Arc::clone(&answered);
        std::thread::spawn(move || {
            for socket in listener.incoming() {
                let count = Arc::clone(&count);
                std::thread::spawn(move || serve(socket.unwrap(), replies, &count));
            }
        });
        (address, answered)
    }

    /// In these tests all commands have the same length once their key has been filled.
    fn serve(mut socket: TcpStream, replies: &[&str], count: &AtomicU64) {
        let length = Command::Xadd.encode("bench:0", &noise(shape().record_bytes as usize)).len();
        let (mut buffer, mut have) = (vec![0; 64 << 10], 0);
        while let Ok(read @ 1..) = socket.read(&mut buffer) {
            have += read;
            let mut out = String::new();
            while have >= length {
                have -= length;
                let number = count.fetch_add(1, Ordering::SeqCst) as usize;
                out.push_str(replies[number % replies.len()]);
            }
            if socket.write_all(out.as_bytes()).is_err() {
                return;
            }
        }
    }

    fn loaded(replies: &'static [&'static str]) -> (Result<LoadReport, LoadError>, u64) {
        let (address, answered) = server(replies);
        let outcome = run("redis", &Listener { address, pid: None, ca_file: None }, &shape(), Command::Xadd);
        (outcome, answered.load(Ordering::SeqCst))
    }

    #[test]
    fn every_batch_is_answered_by_as_many_replies_as_it_has_records() {
        let (report, answered) = loaded(&["$3\r\n1-0\r\n"]);
        let report = report.unwrap();
        assert!(report.is_clean() && report.batches > 0, "{report}");
        assert_eq!(answered, 3 * report.sent_batches);
        assert_eq!(report.payload_bytes, 300 * report.batches);
        assert_eq!(report.ack_latency.count, report.batches);
    }

    #[test]
    fn a_nats_batch_over_tls_is_acknowledged_by_its_last_message() {
        let (folder, (pem, config)) = (tempfile::tempdir().unwrap(), crate::sink::certificate().unwrap());
        let (listener, ca_file) = (TcpListener::bind("127.0.0.1:0").unwrap(), folder.path().join("ca.pem"));
        std::fs::write(&ca_file, pem).unwrap();
        let server = Listener { address: listener.local_addr().unwrap(), pid: None, ca_file: Some(ca_file) };
        let mock = std::thread::spawn(move || {
            let (mut tcp, _) = listener.accept().unwrap();
            tcp.write_all(b"INFO {}\r\n").unwrap();
            let mut tls = rustls::StreamOwned::new(rustls::ServerConnection::new(config).unwrap(), tcp);
            let (mut line, mut messages) = (Vec::new(), 0);
            while tls.read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
                if line.starts_with(b"PUB ") {
                    messages += 1;
                    tls.read_exact(&mut [0; 40_002]).unwrap();
                }
                match &std::mem::take(&mut line)[..] {
                    b"PING\r\n" => tls.write_all(b"PONG\r\nPING\r\n").unwrap(),
                    b"PUB mark:0 40000\r\n" => write!(tls, "MSG mark:0 1 40000\r\n{:40000}\r\n", "").unwrap(),
                    _ => {}
                }
            }
            messages
        });
        // A batch is larger than the TLS library's buffer.
        let report =
            run("nats", &server, &Shape { record_bytes: 40_000, ..shape() }, Command::NatsPublish).unwrap();
        assert!(report.is_clean() && report.sent_batches > 0, "{report}");
        assert_eq!(mock.join().unwrap(), 3 * report.sent_batches);
    }

    #[test]
    fn a_batch_with_one_refused_command_is_refused() {
        let (report, answered) = loaded(&["$3\r\n1-0\r\n", "$3\r\n1-0\r\n", "-OOM no\r\n"]);
        let report = report.unwrap();
        assert!(!report.is_clean());
        assert_eq!((report.refused_batches, report.batches), (report.sent_batches, 0));
        assert_eq!(answered, 3 * report.sent_batches);
    }

    #[test]
    fn an_unsolicited_reply_fails_the_run() {
        let (outcome, _) = loaded(&["$3\r\n1-0\r\n+OK\r\n"]);
        assert!(matches!(outcome.unwrap_err(), LoadError::Protocol(_)));
    }

    #[test]
    fn a_command_is_an_array_of_strings() {
        assert_eq!(Command::Set.encode("k", b"v\r\n"), b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$3\r\nv\r\n\r\n");
        let text = String::from_utf8(Command::Xadd.encode("k", &[b'x'; 256])).unwrap();
        assert!(text.starts_with(
            "*8\r\n$4\r\nXADD\r\n$1\r\nk\r\n$6\r\nMAXLEN\r\n$1\r\n~\r\n$6\r\n262144\r\n$1\r\n*\r\n"
        ));
    }

    #[test]
    fn replies_that_do_not_fit_their_command_fail_the_run() {
        let check = Command::check;
        assert!(check(Command::Xadd, &Reply::Value(Some(15)), 1).unwrap());
        assert!(check(Command::Set, &Reply::Status("OK".to_owned()), 1).unwrap());
        assert!(!check(Command::Set, &Reply::Error("OOM".to_owned()), 1).unwrap());
        assert!(check(Command::Get, &Reply::Value(Some(9)), 9).unwrap());
        assert!(check(Command::Get, &Reply::Value(Some(8)), 9).is_err());
        assert!(check(Command::Get, &Reply::Value(None), 9).is_err());
        assert!(check(Command::Set, &Reply::Status("QUEUED".to_owned()), 9).is_err());
    }

    #[test]
    fn a_server_that_is_not_there_is_an_error() {
        let address = crate::peers::programs::free_port().unwrap();
        let outcome = run("redis", &Listener { address, pid: None, ca_file: None }, &shape(), Command::Set);
        assert!(matches!(outcome.unwrap_err(), LoadError::Io(_)));
    }
}
