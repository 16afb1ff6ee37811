//! A load generator that a remote driver controls. Scope: one process on a load machine, one CPU.
//! Owns: the listener and the shared secret.
//! Invariants: a driver without the secret gets no service; one driver is served at a time, and a silent driver is
//! disconnected; every load is validated and finite, and stops when its driver leaves. Traffic is not encrypted, so use
//! it only on a private network.
//! Not here: generating (`load`), agents that the driver starts itself (`host`, `ssh`), the driver's side (`remote`).

pub(crate) mod host;
pub(crate) mod protocol;
pub(crate) mod remote;
pub(crate) mod ssh;
mod workers;

use std::io::{self, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, UNIX_EPOCH};

use felix_runtime::probe::Facts;
use felix_runtime::udp::BufferSizes;
use socket2::{SockRef, TcpKeepalive};

use crate::load::{self, LoadPlan};
use crate::machine::pin_thread;
use crate::measure::{Load, Outcome, unix_s};
use crate::peers::pipeline;
use crate::preflight::{Host, probe_path, spin};
use crate::shape::{Kind, System};
use crate::target::{Target, parse_roots};
use crate::threads::in_parallel;
use protocol::{Found, Job, Reply, Request, VERSION};
use remote::Remote;

/// The timeout for the first message and for writing responses.
const HELLO_DEADLINE: Duration = Duration::from_secs(5);
/// The longest gap between a driver's requests. It runs the trials of other cells meanwhile.
const IDLE_DEADLINE: Duration = Duration::from_secs(600);
/// How often to check during a load that the driver is still connected.
const DRIVER_POLL: Duration = Duration::from_millis(100);
/// The interval of TCP keepalive probes, which detect a driver whose machine is down.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// The limits on how far ahead a load may start, and on how long it may last.
const START_AHEAD_MAX: Duration = Duration::from_secs(120);
const LOAD_S_MAX: f64 = 3_600.0;
const SPIN_MAX: Duration = Duration::from_secs(10);
/// A shorter secret could be guessed.
const TOKEN_MIN: usize = 16;

/// Why an agent could not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AgentError {
    #[error("{path}: {error}")]
    Token { path: PathBuf, error: io::Error },
    #[error("{path} has fewer than {TOKEN_MIN} characters")]
    ShortToken { path: PathBuf },
    #[error("{address}: {error}")]
    Listen { address: SocketAddr, error: io::Error },
}

/// A bound agent.
#[derive(Debug)]
pub(crate) struct Agent {
    listener: TcpListener,
    token: String,
    cpu: usize,
}

/// Reads the shared secret from a file.
///
/// # Errors
/// The file is unreadable, or the secret is too short.
pub(crate) fn read_token(path: &Path) -> Result<String, AgentError> {
    let text = felix_wire::text::read_text(path)
        .map_err(|error| AgentError::Token { path: path.to_owned(), error })?;
    let token = text.trim().to_owned();
    if token.len() < TOKEN_MIN {
        return Err(AgentError::ShortToken { path: path.to_owned() });
    }
    Ok(token)
}

impl Agent {
    /// Listens at `address` for drivers that know `token`; loads run on `cpu`.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub(crate) fn bind(address: SocketAddr, token: String, cpu: usize) -> Result<Agent, AgentError> {
        let listener = TcpListener::bind(address).map_err(|error| AgentError::Listen { address, error })?;
        Ok(Agent { listener, token, cpu })
    }

    /// Where it listens.
    ///
    /// # Errors
    /// The socket's address cannot be read.
    pub(crate) fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves drivers one at a time, forever.
    pub(crate) fn serve(&self) {
        loop {
            match self.listener.accept() {
                Ok((stream, from)) => {
                    if let Err(error) = self.talk(stream) {
                        eprintln!("felix-bench agent: {from}: {error}");
                    }
                }
                // Probably transient, such as running out of descriptors.
                Err(error) => {
                    eprintln!("felix-bench agent: {error}");
                    std::thread::sleep(Duration::from_millis(100));
                }
            }
        }
    }

    /// Serves one driver until it leaves.
    ///
    /// # Errors
    /// The driver sent the wrong secret, broke the protocol or timed out.
    pub(crate) fn talk(&self, mut stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        SockRef::from(&stream)
            .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
        stream.set_read_timeout(Some(HELLO_DEADLINE))?;
        stream.set_write_timeout(Some(HELLO_DEADLINE))?;
        if let Err(why) = self.admit(&mut stream) {
            protocol::send(&mut stream, &Reply::Failed { why: why.clone() })?;
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
        }
        protocol::send(&mut stream, &Reply::Welcome { version: VERSION })?;
        stream.set_read_timeout(Some(IDLE_DEADLINE))?;
        loop {
            let request = match protocol::receive(&mut stream) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                received => received?,
            };
            match request {
                Request::Run(job) if job.shape.warmup_s + job.shape.duration_s > LOAD_S_MAX => {
                    send_loads(&mut stream, Err(format!("a load may last at most {LOAD_S_MAX} s")))?;
                }
                Request::Run(mut job) => {
                    job.cpu.get_or_insert(self.cpu);
                    match check(&job).and_then(|()| Remote::local().map_err(|error| error.why)) {
                        Ok(child) => supervise(&mut stream, &child, *job)?,
                        Err(why) => send_loads(&mut stream, Err(why))?,
                    }
                }
                request => handle(&mut stream, request, self.cpu)?,
            }
        }
    }

    fn admit(&self, stream: &mut TcpStream) -> Result<(), String> {
        match protocol::receive(stream) {
            Ok(Request::Hello { version: VERSION, token }) => {
                let (known, said) = (self.token.as_bytes(), token.as_bytes());
                aws_lc_rs::constant_time::verify_slices_are_equal(known, said)
                    .map_err(|_| "wrong secret; give the driver and the agent the same token file".to_owned())
            }
            Ok(Request::Hello { version, .. }) => Err(format!(
                "the driver speaks version {version} and this agent {VERSION}; use the same build"
            )),
            Ok(_) => Err("the first message must be a hello".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Runs `job` in a child process, because that can be stopped in any phase of any load if the driver leaves.
fn supervise(driver: &mut TcpStream, child: &Remote, job: Job) -> io::Result<()> {
    let (done, result) = mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(move || done.send(child.run(vec![job], 0.0).map_err(|error| error.why)).is_ok());
        loop {
            match result.recv_timeout(DRIVER_POLL) {
                Ok(loads) => return send_loads(driver, loads),
                Err(RecvTimeoutError::Timeout) if is_connected(driver) => {}
                Err(_) => {
                    let error = io::Error::other("the driver disconnected, so its load was stopped");
                    // The child exits when its connection closes.
                    child.lost(&error);
                    return Err(error);
                }
            }
        }
    })
}

fn is_connected(stream: &TcpStream) -> bool {
    let peeked = stream.set_nonblocking(true).and_then(|()| stream.peek(&mut [0]));
    stream.set_nonblocking(false).is_ok()
        && peeked.map_or_else(|error| error.kind() == io::ErrorKind::WouldBlock, |bytes| bytes > 0)
}

/// Handles the requests that every agent takes.
fn handle(output: &mut impl Write, request: Request, cpu: usize) -> io::Result<()> {
    let reply = match request {
        Request::Heartbeat => return Ok(()),
        Request::Run(job) => return send_loads(output, run(*job, cpu).map(|load| vec![load])),
        Request::Clock => Reply::Clock { unix_s: unix_s() },
        Request::Preflight { mtu, spin_ms, echo } => {
            let any =
                if echo.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
            match probe_path(any, echo, mtu) {
                Ok(path) => Reply::Preflight(Box::new(Found {
                    host: Host::look(&Facts::read(BufferSizes::default())),
                    noise: spin(cpu, Duration::from_millis(spin_ms).min(SPIN_MAX)),
                    path,
                })),
                Err(error) => Reply::Failed { why: error.to_string() },
            }
        }
        Request::Hello { .. } | Request::RunEach { .. } | Request::Host { .. } => {
            Reply::Failed { why: "unexpected request".to_owned() }
        }
    };
    protocol::send(output, &reply)
}

fn send_loads(output: &mut impl Write, loads: Result<Vec<Load>, String>) -> io::Result<()> {
    match loads {
        Err(why) => protocol::send(output, &Reply::Failed { why }),
        Ok(loads) => loads.into_iter().try_for_each(|Load { outcome, histograms }| {
            protocol::send(output, &Reply::Done(Box::new(outcome)))?;
            histograms
                .named()
                .iter()
                .try_for_each(|(_, latency)| protocol::send_bytes(output, &latency.encode()))
        }),
    }
}

/// Runs each job in a process of its own, whose CPU time is then that job's.
fn run_each(jobs: Vec<Job>) -> Result<Vec<Load>, String> {
    in_parallel(jobs, |job| Remote::local()?.run(vec![job], 0.0).map(|mut loads| loads.remove(0)))
        .map_err(|error| error.why)
}

fn check(job: &Job) -> Result<(), String> {
    job.shape.check().map_err(|error| error.to_string())?;
    let ahead = job.start_unix_s - unix_s();
    if ahead.abs() > START_AHEAD_MAX.as_secs_f64() {
        return Err(format!("the start time is {ahead:.3} s ahead of this machine's clock"));
    }
    parse_roots(&job.roots).map(drop)
}

fn run(job: Job, cpu: usize) -> Result<Load, String> {
    check(&job)?;
    let Job { address, server_name, token, tenant, namespace, stream, server_pid, routing, shape, .. } = job;
    let roots = parse_roots(&job.roots)?;
    let target =
        Target { address, server_name, roots, token, tenant, namespace, stream, server_pid, routing };
    let plan = LoadPlan { name: shape.name.clone(), target, shape };
    let start = UNIX_EPOCH + Duration::from_secs_f64(job.start_unix_s);
    let thread = std::thread::spawn(move || {
        pin_thread(job.cpu.unwrap_or(cpu));
        if let Some(workload) = job.workload {
            return crate::application::run(job.system, job.kind, &plan, workload, start);
        }
        let (report, error) = match (job.system, job.kind) {
            (System::Nats, _) => (pipeline::jetstream::run_at(&plan, start)?, None),
            (_, Kind::Publish) if plan.shape.client.is_generator() => (load::run_at(&plan, start)?, None),
            (_, Kind::Publish) => load::run_sdk_at(&plan, start)?,
            (_, kind) => return workers::run(kind, &plan, start),
        };
        Ok(Load { outcome: Outcome { error, ..Outcome::of("here", &report) }, histograms: report.histograms })
    });
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::shape::Shape;

    const WORDS: &str = "words for a test of agents";

    /// An agent's responses to these requests, sent on one connection.
    fn talk_with(requests: &[Request]) -> Vec<Reply> {
        let agent = Agent::bind(([127, 0, 0, 1], 0).into(), WORDS.to_owned(), 0).unwrap();
        let address = agent.address().unwrap();
        let serving =
            std::thread::spawn(move || agent.listener.accept().map(|(stream, _)| agent.talk(stream)));
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let mut replies = Vec::new();
        for request in requests {
            protocol::send(&mut stream, request).unwrap();
            let Ok(reply) = protocol::receive(&mut stream) else { break };
            replies.push(reply);
        }
        drop(stream);
        let _ = serving.join().unwrap();
        replies
    }

    fn hello() -> Request {
        Request::Hello { version: VERSION, token: WORDS.to_owned() }
    }

    fn job(change: impl FnOnce(&mut Job)) -> Request {
        let mut job = Job::new(([127, 0, 0, 1], 9).into(), Shape::canonical());
        job.start_unix_s = unix_s() + 30.0;
        change(&mut job);
        Request::Run(Box::new(job))
    }

    #[test]
    fn strangers_are_sent_away() {
        let wrong = Request::Hello { version: VERSION, token: "other words for a test".to_owned() };
        let old = Request::Hello { version: VERSION + 1, token: WORDS.to_owned() };
        for first in [wrong, old, Request::Clock, job(|_| {})] {
            let replies = talk_with(&[first, Request::Clock]);
            assert!(matches!(&replies[..], [Reply::Failed { .. }]), "{replies:?}");
        }
    }

    #[test]
    fn loads_that_cannot_be_are_refused_and_the_driver_may_go_on() {
        let replies = talk_with(&[
            hello(),
            job(|job| job.shape.inflight = 0),
            job(|job| job.start_unix_s = 5.0),
            job(|job| job.shape.duration_s = 80_000.0),
            job(|_| {}),
            Request::Host { request: host::Request::Describe },
            Request::Clock,
        ]);
        let reasons: Vec<String> = replies
            .iter()
            .filter_map(|reply| if let Reply::Failed { why } = reply { Some(why.clone()) } else { None })
            .collect();
        for (reason, part) in
            reasons.iter().zip(["inflight", "ahead", "at most", "no certificate", "unexpected"])
        {
            assert!(reason.contains(part), "{reason} does not say {part}");
        }
        assert_eq!(reasons.len(), 5);
        assert!(matches!(replies.last(), Some(Reply::Clock { .. })));
    }

    #[test]
    fn bytes_that_are_no_message_end_the_talk() {
        let agent = Agent::bind(([127, 0, 0, 1], 0).into(), WORDS.to_owned(), 0).unwrap();
        let address = agent.address().unwrap();
        let serving =
            std::thread::spawn(move || agent.listener.accept().map(|(stream, _)| agent.talk(stream)));
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
        let refused = serving.join().unwrap().unwrap().unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::PermissionDenied);
    }
}
