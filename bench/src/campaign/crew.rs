//! The driver's side of the remote load generators. Scope: one campaign.
//! Owns: a connection to each agent, its clock offset.
//! Invariants: all agents of a trial start at the same moment, which each receives in its own clock's time; each
//! publishes to and reads its own stream; returned times are converted to the driver's clock; every wait has a
//! deadline.
//! Not here: what an agent does (`agent`), the broker (`server`).

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::file::Distributed;
use super::result::{AgentFacts, Outcome};
use crate::agent::talk::{self, Answer, Ask, Found, HISTOGRAMS, Job, VERSION};
use crate::agent::{AgentError, read_token};
use crate::measure::{HistogramError, Histograms, Latency};
use crate::preflight::Echo;
use crate::target::TargetError;

const CONNECT_DEADLINE: Duration = Duration::from_secs(10);
/// The timeout for requests that run no load.
const ANSWER_DEADLINE: Duration = Duration::from_secs(30);
/// Extra time after a load, for settling and sending histograms.
const AFTER_LOAD: Duration = Duration::from_secs(60);
/// The number of clock requests. The fastest round trip is used.
const CLOCK_ROUNDS: usize = 8;
const SPIN_MS: u64 = 300;
const MTU: u16 = 8_900;

/// Why the agents cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CrewError {
    #[error(transparent)]
    Token(#[from] AgentError),
    #[error("agent {address}: {error}")]
    Io { address: SocketAddr, error: io::Error },
    #[error("agent {address}: {why}")]
    Refused { address: SocketAddr, why: String },
    #[error("agent {address} sent an unexpected response")]
    Answer { address: SocketAddr },
    #[error("agent {address}: {error}")]
    Histogram { address: SocketAddr, error: HistogramError },
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error("remote agents cannot reach a broker at {0}; set ready_file to a broker with a routable address")]
    Unreachable(SocketAddr),
    #[error("a thread of the driver panicked")]
    Thread,
}

/// One agent.
#[derive(Debug)]
struct Hand {
    address: SocketAddr,
    stream: TcpStream,
    /// Its clock minus ours.
    offset_s: f64,
    facts: AgentFacts,
}

/// The connections to all agents of a campaign.
#[derive(Debug)]
pub struct Crew {
    hands: Vec<Hand>,
    lead_s: f64,
}

impl Crew {
    /// Connects to every agent and checks its machine.
    ///
    /// # Errors
    /// An agent is unreachable or rejects the driver.
    pub fn gather(distributed: &Distributed) -> Result<Crew, CrewError> {
        let token = read_token(&distributed.token_file)?;
        let hands: Result<Vec<Hand>, CrewError> =
            distributed.agents.iter().map(|address| Hand::take(*address, &token)).collect();
        Ok(Crew { hands: hands?, lead_s: distributed.lead_s })
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.hands.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.hands.is_empty()
    }

    #[must_use]
    pub fn facts(&self) -> Vec<AgentFacts> {
        self.hands.iter().map(|hand| hand.facts.clone()).collect()
    }

    /// Gives each job to one agent, and starts them all at the same time.
    ///
    /// # Errors
    /// An agent failed. The others finish on their own.
    pub fn run(&mut self, mut jobs: Vec<Job>) -> Result<Vec<(Outcome, Histograms)>, CrewError> {
        // Clocks drift during a long campaign. The request also keeps agents without a job from timing out.
        for hand in &mut self.hands {
            (hand.offset_s, _) = Talk { address: hand.address, stream: &hand.stream }.clock()?;
        }
        let start = unix_now() + self.lead_s;
        for (hand, job) in self.hands.iter().zip(&mut jobs) {
            let local = job.address.ip().is_loopback() || job.address.ip().is_unspecified();
            if local && !hand.address.ip().is_loopback() {
                return Err(CrewError::Unreachable(job.address));
            }
            job.start_unix_s = start + hand.offset_s;
        }
        let lead = Duration::from_secs_f64(self.lead_s);
        std::thread::scope(|scope| {
            let running: Vec<_> = self
                .hands
                .iter_mut()
                .zip(jobs)
                .map(|(hand, job)| scope.spawn(move || hand.run(job, lead)))
                .collect();
            running.into_iter().map(|thread| thread.join().map_err(|_| CrewError::Thread)?).collect()
        })
    }
}

impl Hand {
    fn take(address: SocketAddr, token: &str) -> Result<Hand, CrewError> {
        let failed = |error| CrewError::Io { address, error };
        let stream = TcpStream::connect_timeout(&address, CONNECT_DEADLINE).map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        stream.set_write_timeout(Some(CONNECT_DEADLINE)).map_err(failed)?;
        stream.set_read_timeout(Some(ANSWER_DEADLINE)).map_err(failed)?;
        let mut talk = Talk { address, stream: &stream };
        match talk.request(&Ask::Hello { version: VERSION, token: token.to_owned() })? {
            Answer::Welcome { .. } => {}
            _ => return Err(CrewError::Answer { address }),
        }
        let (offset_s, round_trip_s) = talk.clock()?;
        let echo = Echo::start(stream.local_addr().map_err(failed)?.ip()).map_err(failed)?;
        let question = Ask::Preflight { mtu: MTU, spin_ms: SPIN_MS, echo: echo.address() };
        let Answer::Preflight(found) = talk.request(&question)? else {
            return Err(CrewError::Answer { address });
        };
        let Found { host, noise, path } = *found;
        let facts = AgentFacts {
            address: address.to_string(),
            clock_offset_s: offset_s,
            round_trip_s,
            host,
            noise,
            path,
        };
        Ok(Hand { address, stream, offset_s, facts })
    }

    fn run(&mut self, job: Job, lead: Duration) -> Result<(Outcome, Histograms), CrewError> {
        let address = self.address;
        let patience = lead + job.shape.warmup() + job.shape.duration() + AFTER_LOAD;
        self.stream.set_read_timeout(Some(patience)).map_err(|error| CrewError::Io { address, error })?;
        let mut talk = Talk { address, stream: &self.stream };
        let Answer::Done(mut outcome) = talk.request(&Ask::Run(Box::new(job)))? else {
            return Err(CrewError::Answer { address });
        };
        let mut parts: Vec<Latency> = Vec::new();
        for _ in 0..HISTOGRAMS {
            let bytes =
                talk::receive_bytes(&mut &self.stream).map_err(|error| CrewError::Io { address, error })?;
            parts.push(Latency::decode(&bytes).map_err(|error| CrewError::Histogram { address, error })?);
        }
        outcome.generator = address.to_string();
        outcome.window_unix_s.0 -= self.offset_s;
        outcome.window_unix_s.1 -= self.offset_s;
        let [ack, service, queueing, delivery] =
            <[Latency; HISTOGRAMS]>::try_from(parts).map_err(|_| CrewError::Answer { address })?;
        Ok((*outcome, Histograms { ack, service, queueing, delivery }))
    }
}

struct Talk<'s> {
    address: SocketAddr,
    stream: &'s TcpStream,
}

impl Talk<'_> {
    fn request(&mut self, question: &Ask) -> Result<Answer, CrewError> {
        let address = self.address;
        let failed = |error| CrewError::Io { address, error };
        talk::send(&mut self.stream, question).map_err(failed)?;
        match talk::receive(&mut self.stream).map_err(failed)? {
            Answer::Failed { why } => Err(CrewError::Refused { address, why }),
            answer => Ok(answer),
        }
    }

    /// Its clock minus ours, and the quickest round trip, seconds.
    fn clock(&mut self) -> Result<(f64, f64), CrewError> {
        let mut best: Option<(f64, f64)> = None;
        for _ in 0..CLOCK_ROUNDS {
            let (sent_at, begun) = (unix_now(), Instant::now());
            let Answer::Clock { unix_s } = self.request(&Ask::Clock)? else {
                return Err(CrewError::Answer { address: self.address });
            };
            let took = begun.elapsed().as_secs_f64();
            if best.is_none_or(|(_, quickest)| took < quickest) {
                best = Some((unix_s - (sent_at + took / 2.0), took));
            }
        }
        best.ok_or(CrewError::Answer { address: self.address })
    }
}

fn unix_now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}
