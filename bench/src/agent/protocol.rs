//! The protocol between driver and agent. Scope: one connection.
//! Owns: the messages and their framing: four bytes of length, big-endian, then JSON or raw bytes.
//! Invariants: an oversized length is rejected before memory is allocated for it; the owner of the connection sets the
//! read and write timeouts.
//! Not here: handling messages (`agent`, `remote`).

use std::io::{self, Read, Write};
use std::net::SocketAddr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::host;
use crate::application::Workload;
use crate::measure::Outcome;
use crate::preflight::{CpuNoise, Host, SizeProbe};
use crate::shape::{Kind, Shape, System};
use crate::target::Routing;

/// The protocol version, which both sides must share.
pub(crate) const VERSION: u32 = 2;
/// A histogram is far smaller, a request smaller still.
const FRAME_MAX: u32 = 16 << 20;

/// A request from the driver.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "snake_case")]
pub(crate) enum Request {
    /// The first message.
    Hello {
        version: u32,
        token: String,
    },
    /// Requests the agent's time.
    Clock,
    /// Runs the preflight checks, sending path probes to `echo`.
    Preflight {
        mtu: u16,
        spin_ms: u64,
        echo: SocketAddr,
    },
    /// One load.
    Run(Box<Job>),
    /// Several loads at once. Only an agent that the driver started takes this and the following requests.
    RunEach {
        jobs: Vec<Job>,
    },
    Host {
        request: host::Request,
    },
    /// It has no reply.
    Heartbeat,
}

/// One load of one agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Job {
    pub address: SocketAddr,
    pub server_name: String,
    /// Certificates to trust, PEM.
    pub roots: String,
    pub token: String,
    pub tenant: String,
    pub namespace: String,
    pub stream: String,
    pub kind: Kind,
    pub routing: Routing,
    pub shape: Shape,
    /// When publishing begins, seconds since 1970 by the agent's clock.
    pub start_unix_s: f64,
    #[serde(default)]
    pub system: System,
    /// Overrides the agent's own CPU.
    pub cpu: Option<usize>,
    /// The server, if it runs on the agent's machine.
    pub server_pid: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<Workload>,
}

impl Job {
    /// A job for a cluster from `felix init`, still without credentials and a start.
    #[must_use]
    pub fn new(address: SocketAddr, shape: Shape) -> Job {
        Job {
            address,
            server_name: "localhost".to_owned(),
            roots: String::new(),
            token: String::new(),
            tenant: "main".to_owned(),
            namespace: "default".to_owned(),
            stream: "bench".to_owned(),
            kind: Kind::Publish,
            routing: Routing::default(),
            shape,
            start_unix_s: 0.0,
            system: System::Broker,
            cpu: None,
            server_pid: None,
            workload: None,
        }
    }
}

/// A reply from the agent.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "answer", rename_all = "snake_case")]
pub(crate) enum Reply {
    Welcome {
        version: u32,
    },
    Clock {
        unix_s: f64,
    },
    Preflight(Box<Found>),
    /// The load ended; its histograms follow, in the order of `Histograms::named`.
    Done(Box<Outcome>),
    Host {
        value: serde_json::Value,
    },
    /// The request failed.
    Failed {
        why: String,
    },
}

/// The preflight results of an agent's machine.
#[derive(Debug, Serialize, Deserialize)]
pub struct Found {
    pub host: Host,
    pub noise: CpuNoise,
    pub path: Vec<SizeProbe>,
}

/// Writes one frame.
///
/// # Errors
/// The connection is closed, or the write times out.
pub(crate) fn send_bytes(stream: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    let length = u32::try_from(bytes.len()).ok().filter(|length| *length <= FRAME_MAX);
    let length =
        length.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the frame is too long"))?;
    stream.write_all(&[&length.to_be_bytes(), bytes].concat())
}

/// Reads one frame.
///
/// # Errors
/// The connection is closed, the read times out, or the frame is too long.
pub(crate) fn receive_bytes(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length);
    if length > FRAME_MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("a frame of {length} bytes is too long"),
        ));
    }
    let mut bytes = Vec::new();
    // Memory grows with the bytes received, not with the announced length.
    stream.take(u64::from(length)).read_to_end(&mut bytes)?;
    if bytes.len() < length as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes)
}

/// Writes one message.
///
/// # Errors
/// As `send_bytes`.
pub(crate) fn send(stream: &mut impl Write, message: &impl Serialize) -> io::Result<()> {
    send_bytes(stream, &serde_json::to_vec(message)?)
}

/// Reads one message.
///
/// # Errors
/// As `receive_bytes`, or the frame is not a valid message of this type.
pub(crate) fn receive<T: DeserializeOwned>(stream: &mut impl Read) -> io::Result<T> {
    Ok(serde_json::from_slice(&receive_bytes(stream)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_comes_back_and_a_cut_one_does_not() {
        let mut wire = Vec::new();
        send(&mut wire, &Request::Preflight { mtu: 1_452, spin_ms: 3, echo: ([127, 0, 0, 1], 9).into() })
            .unwrap();
        let back: Request = receive(&mut &wire[..]).unwrap();
        assert!(matches!(back, Request::Preflight { mtu: 1_452, spin_ms: 3, .. }));
        for end in 0..wire.len() {
            assert!(receive::<Request>(&mut &wire[..end]).is_err(), "{end} bytes");
        }
    }

    #[test]
    fn a_length_beyond_the_bound_is_refused_before_anything_is_read() {
        let wire = [&(FRAME_MAX + 1).to_be_bytes()[..], b"x"].concat();
        assert_eq!(receive_bytes(&mut &wire[..]).unwrap_err().kind(), io::ErrorKind::InvalidData);
        let mut taken = Vec::new();
        assert!(send_bytes(&mut taken, &vec![0; FRAME_MAX as usize + 1]).is_err() && taken.is_empty());
    }
}
