//! The driver's connection to one agent: a child process, an `ssh` session or a TCP listener. Scope: one campaign.
//! Invariants: every wait has a deadline. An agent that the driver started ends when this is dropped, and also when the
//! driver dies or stops sending heartbeats.
//! Not here: what an agent does (the parent, `host`), installing it (`ssh`).

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use felix_wire::text::escape;
use serde::de::DeserializeOwned;
use socket2::Socket;

use super::host;
use super::protocol::{self, Found, Job, Reply, Request, VERSION};
use crate::measure::{Histograms, Latency, Load, unix_s};

const CONNECT_DEADLINE: Duration = Duration::from_secs(10);
/// For a response, in addition to the time of a load. Testing many CPUs or deleting a large log takes a while.
const RESPONSE_DEADLINE: Duration = Duration::from_secs(180);
const HEARTBEAT: Duration = Duration::from_secs(5);
/// The number of clock requests. The fastest round trip is used.
const CLOCK_ROUNDS: usize = 8;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
#[error("{host}: {}", .why.lines().map(escape).collect::<Vec<_>>().join("\n"))]
pub struct RemoteError {
    pub host: String,
    pub why: String,
    /// The connection is unusable.
    pub lost: bool,
}

/// An agent's clock compared with ours.
#[derive(Debug, Clone, Copy)]
pub struct Offset {
    pub ahead_s: f64,
    pub round_trip_s: f64,
}

/// A connection to an agent. Threads take turns using it.
#[derive(Debug)]
pub struct Remote {
    pub name: String,
    /// Locked from a request to its response.
    reader: Mutex<Socket>,
    writer: Arc<Mutex<Socket>>,
    started: Option<Started>,
}

#[derive(Debug)]
struct Started {
    child: Child,
    stderr: File,
}

impl Remote {
    /// Starts an agent on this machine.
    pub fn local() -> Result<Remote, RemoteError> {
        let mut command = Command::new(std::env::current_exe().unwrap_or_default());
        command.arg("host");
        Ok(Remote::spawn("here", command)?.with_heartbeat())
    }

    /// Connects to a `felix-bench agent`.
    pub fn connect(address: SocketAddr, token: &str) -> Result<Remote, RemoteError> {
        let remote = Remote::open(&address.to_string(), || {
            let stream = TcpStream::connect_timeout(&address, CONNECT_DEADLINE)?;
            stream.set_nodelay(true)?;
            Ok(stream.into())
        })?;
        remote.exchange(&Request::Hello { version: VERSION, token: token.to_owned() })?;
        Ok(remote)
    }

    /// Connects to the standard input and output of `command`.
    pub(super) fn spawn(name: &str, mut command: Command) -> Result<Remote, RemoteError> {
        let mut started = None;
        let mut remote = Remote::open(name, || {
            let ((ours, theirs), stderr) = (UnixStream::pair()?, tempfile::tempfile()?);
            command.stdin(OwnedFd::from(theirs.try_clone()?)).stdout(OwnedFd::from(theirs));
            let child = command.stderr(stderr.try_clone()?).spawn().map_err(|error| {
                io::Error::other(format!("cannot run {}: {error}", command.get_program().display()))
            })?;
            started = Some(Started { child, stderr });
            Ok(ours.into())
        })?;
        remote.started = started;
        Ok(remote)
    }

    fn open(name: &str, connect: impl FnOnce() -> io::Result<Socket>) -> Result<Remote, RemoteError> {
        let opened = connect().and_then(|socket| {
            socket.set_read_timeout(Some(RESPONSE_DEADLINE))?;
            socket.set_write_timeout(Some(RESPONSE_DEADLINE))?;
            let writer = Arc::new(Mutex::new(socket.try_clone()?));
            Ok(Remote { name: name.to_owned(), reader: Mutex::new(socket), writer, started: None })
        });
        opened.map_err(|error| RemoteError { host: name.to_owned(), why: error.to_string(), lost: true })
    }

    pub(super) fn with_heartbeat(self) -> Remote {
        let writer = Arc::downgrade(&self.writer);
        let beat = move || protocol::send(&mut *lock(&*writer.upgrade()?), &Request::Heartbeat).ok();
        std::thread::spawn(move || std::iter::from_fn(beat).for_each(|()| std::thread::sleep(HEARTBEAT)));
        self
    }

    pub(crate) fn socket(&self) -> MutexGuard<'_, Socket> {
        lock(&self.reader)
    }

    pub fn call<T: DeserializeOwned>(&self, request: host::Request) -> Result<T, RemoteError> {
        let Reply::Host { value } = self.exchange(&Request::Host { request })? else {
            return Err(self.unexpected());
        };
        serde_json::from_value(value).map_err(|error| self.failure(error))
    }

    /// Checks the agent's machine, and its path to a UDP echo.
    pub fn probe(&self, echo: SocketAddr, mtu: u16) -> Result<Found, RemoteError> {
        match self.exchange(&Request::Preflight { mtu, spin_ms: 300, echo })? {
            Reply::Preflight(found) => Ok(*found),
            _ => Err(self.unexpected()),
        }
    }

    pub fn clock(&self) -> Result<Offset, RemoteError> {
        let mut best = Offset { ahead_s: 0.0, round_trip_s: f64::INFINITY };
        for _ in 0..CLOCK_ROUNDS {
            let (sent_at, begun) = (unix_s(), Instant::now());
            let Reply::Clock { unix_s } = self.exchange(&Request::Clock)? else {
                return Err(self.unexpected());
            };
            let round_trip_s = begun.elapsed().as_secs_f64();
            if round_trip_s < best.round_trip_s {
                best = Offset { ahead_s: unix_s - sent_at - round_trip_s / 2.0, round_trip_s };
            }
        }
        Ok(best)
    }

    /// Runs the jobs concurrently. Their times and those of the results are by our clock.
    pub fn run(&self, mut jobs: Vec<Job>, ahead_s: f64) -> Result<Vec<Load>, RemoteError> {
        let Some(shape) = jobs.first().map(|job| &job.shape) else { return Ok(Vec::new()) };
        let (mut socket, count) = (self.socket(), jobs.len());
        let deadline = shape.warmup() + shape.duration() + RESPONSE_DEADLINE;
        socket.set_read_timeout(Some(deadline)).map_err(|error| self.lost(&error))?;
        jobs.iter_mut().for_each(|job| job.start_unix_s += ahead_s);
        self.send(&if count == 1 {
            Request::Run(Box::new(jobs.remove(0)))
        } else {
            Request::RunEach { jobs }
        })?;
        let load = |_| {
            let Reply::Done(mut outcome) = self.receive(&mut socket)? else { return Err(self.unexpected()) };
            outcome.generator.clone_from(&self.name);
            outcome.window_unix_s.0 -= ahead_s;
            outcome.window_unix_s.1 -= ahead_s;
            let mut next = || {
                let bytes = protocol::receive_bytes(&mut *socket);
                let latency = bytes.and_then(|bytes| Latency::decode(&bytes).map_err(io::Error::other));
                latency.map_err(|error| self.lost(&error))
            };
            let histograms =
                Histograms { ack: next()?, service: next()?, queueing: next()?, delivery: next()? };
            Ok(Load { outcome: *outcome, histograms })
        };
        (0..count).map(load).collect()
    }

    fn exchange(&self, request: &Request) -> Result<Reply, RemoteError> {
        let mut socket = self.socket();
        self.send(request)?;
        self.receive(&mut socket)
    }

    fn send(&self, request: &Request) -> Result<(), RemoteError> {
        let sent = protocol::send(&mut *lock(&self.writer), request);
        sent.map_err(|error| self.lost(&error))
    }

    fn receive(&self, socket: &mut Socket) -> Result<Reply, RemoteError> {
        match protocol::receive(socket).map_err(|error| self.lost(&error))? {
            Reply::Failed { why } => Err(self.failure(why)),
            reply => Ok(reply),
        }
    }

    pub fn failure(&self, why: impl Display) -> RemoteError {
        RemoteError { host: self.name.clone(), why: why.to_string(), lost: false }
    }

    fn unexpected(&self) -> RemoteError {
        self.lost(&io::Error::other("unexpected response"))
    }

    /// Closes the connection, so that a late response cannot be taken for another's.
    pub(super) fn lost(&self, error: &io::Error) -> RemoteError {
        let _ = lock(&self.writer).shutdown(Shutdown::Both);
        let mut output = String::new();
        if let Some(mut file) = self.started.as_ref().map(|started| &started.stderr) {
            let _ = file.rewind().and_then(|()| file.read_to_string(&mut output));
        }
        let why = match output.trim().lines().next_back() {
            _ if error.kind() == io::ErrorKind::WouldBlock => "no response in time".to_owned(),
            Some(line) => line.trim_end_matches('.').to_owned(),
            None => error.kind().to_string(),
        };
        RemoteError { lost: true, ..self.failure(format!("the connection failed: {why}")) }
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        let Some(mut started) = self.started.take() else { return };
        // The other end closes once it has cleaned up.
        let mut socket = self.socket();
        let _ = socket.shutdown(Shutdown::Write).and_then(|()| io::copy(&mut *socket, &mut io::sink()));
        let _ = started.child.kill().and_then(|()| started.child.wait());
    }
}

fn lock(socket: &Mutex<Socket>) -> MutexGuard<'_, Socket> {
    socket.lock().unwrap_or_else(PoisonError::into_inner)
}
