//! An agent on standard input and output, which also runs servers for the driver that started it. Scope: one process.
//! Invariants: it writes only to directories that it created. When its input ends or stays silent, it kills its process
//! group, servers included, and those directories are removed.
//! Not here: which servers to start (`campaign::server`).

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, File};
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use felix_runtime::probe::Facts;
use felix_runtime::udp::BufferSizes;
use rustix::process::{Signal, kill_current_process_group, setpgid};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::protocol::{self, Reply};
use crate::cluster::{Process, binary};
use crate::machine::Machine;
use crate::preflight::{self, Drain, Echo, Preflight, PreflightPlan};
use crate::results::HostFacts;
use crate::scrape;
use crate::scratch::Scratch;
use crate::watch::Sample;

/// A driver that sends nothing for this long, not even a heartbeat, is gone.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const READY_DEADLINE: Duration = Duration::from_secs(120);
const DISK_ROW: Duration = Duration::from_millis(200);

/// Commands run in the first directory of the last `Reset`, and files are relative to it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Returns `HostFacts`.
    Describe,
    Preflight(PreflightPlan),
    /// Returns the `Qualification` of a directory's disk.
    Disk {
        dir: PathBuf,
        cpu: usize,
    },
    FreeBytes(PathBuf),
    /// Answers probes until the next `Reset`.
    Listen {
        udp: Vec<SocketAddr>,
        tcp: Vec<SocketAddr>,
    },
    /// Sends to a TCP listener for some time, and returns the MB/s.
    Bandwidth {
        to: SocketAddr,
        time: Duration,
    },
    /// Kills the servers and removes their files, and fails if one had ended by itself. Then creates a directory in each
    /// of these, and returns their paths.
    Reset(Vec<PathBuf>),
    /// Returns a command's output.
    Exec(Vec<String>),
    Read(String),
    Write {
        file: String,
        text: String,
    },
    /// Starts a server, and waits until it has written `NAME.json` or accepts connections at `listens`.
    Start {
        name: String,
        command: Vec<String>,
        listens: Option<SocketAddr>,
        measured: bool,
    },
    Kill(String),
    /// Returns a `Sample` of the measured servers.
    Sample,
    /// Returns the settings of each broker.
    Settings,
}

struct Server {
    process: Process,
    /// The metrics listener of a broker.
    metrics: Option<SocketAddr>,
    measured: bool,
}

#[derive(Default)]
struct Host {
    servers: BTreeMap<String, Server>,
    dirs: Vec<Scratch>,
    echoes: Vec<Echo>,
    drains: Vec<Drain>,
}

/// Serves the driver until the process is killed.
pub(crate) fn serve() -> io::Result<()> {
    setpgid(None, None)?;
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let ((send, requests), (alive, heartbeats)) = (mpsc::channel(), mpsc::channel());
    std::thread::spawn(move || {
        while let Ok(request) = protocol::receive(&mut io::stdin()) {
            let _ = (alive.send(()), send.send(request));
        }
    });
    std::thread::spawn(move || {
        while heartbeats.recv_timeout(SILENCE_MAX).is_ok() {}
        kill_current_process_group(Signal::KILL)
    });
    let (mut host, cpu) = (Host::default(), allowed_cpus().pop().unwrap_or(0));
    requests.iter().try_for_each(|request| match request {
        protocol::Request::Host { request } => match host.handle(request) {
            Ok(value) => protocol::send(&mut output, &Reply::Host { value }),
            Err(error) => protocol::send(&mut output, &Reply::Failed { why: error.to_string() }),
        },
        protocol::Request::RunEach { jobs } => super::send_loads(&mut output, super::run_each(jobs)),
        other => super::handle(&mut output, other, cpu),
    })
}

fn allowed_cpus() -> Vec<usize> {
    Facts::read(BufferSizes::default()).cpus_allowed
}

impl Host {
    fn handle(&mut self, request: Request) -> Result<Value, Box<dyn Error>> {
        let measured = || self.servers.values().filter(|server| server.measured);
        let metrics = Vec::from_iter(measured().filter_map(|server| server.metrics));
        Ok(match request {
            Request::Describe => json!(HostFacts {
                machine: Machine::look(),
                cpus: allowed_cpus(),
                memory_bytes: rustix::system::sysinfo().totalram,
                program: std::env::current_exe()?,
                ..HostFacts::default()
            }),
            Request::Preflight(plan) => json!(Preflight::take(&plan)?),
            Request::Disk { dir, cpu } => json!(preflight::requalify(&dir, Some(cpu), DISK_ROW)?),
            Request::FreeBytes(dir) => json!(rustix::fs::statvfs(dir).map(|fs| fs.f_bavail * fs.f_frsize)?),
            Request::Listen { udp, tcp } => {
                self.echoes = udp.into_iter().map(Echo::bind).collect::<Result<_, _>>()?;
                self.drains = tcp.into_iter().map(Drain::bind).collect::<Result<_, _>>()?;
                Value::Null
            }
            Request::Bandwidth { to, time } => json!(preflight::bandwidth(to, time)?),
            Request::Reset(parents) => json!(self.reset(&parents)?),
            Request::Exec(words) => {
                let output = self.command(&words)?.stdin(Stdio::null()).output()?;
                if !output.status.success() {
                    let stderr = String::from_utf8_lossy(&output.stderr);
                    return Err(format!("{} failed: {}", words[0], stderr.trim()).into());
                }
                json!(String::from_utf8_lossy(&output.stdout))
            }
            Request::Read(file) => json!(fs::read_to_string(self.path(&file)?)?),
            Request::Write { file, text } => json!(fs::write(self.path(&file)?, text)?),
            Request::Start { name, command, listens, measured } => {
                let file = self.path(&format!("{name}.json"))?;
                // A killed server leaves its ready file behind.
                let _ = fs::remove_file(&file);
                let mut process =
                    Process::start(&name, self.command(&command)?, &file.with_extension("log"))?;
                let ready = process.wait_for("still starting", READY_DEADLINE, || match listens {
                    Some(address) => TcpStream::connect(address).ok().map(|_| Value::Null),
                    None => serde_json::from_slice(&fs::read(&file).ok()?).ok(),
                })?;
                let metrics = ready["metrics_url"].as_str().map(scrape::parse_url).transpose()?;
                self.servers.insert(name, Server { process, metrics, measured });
                ready
            }
            Request::Kill(name) => json!(self.servers.remove(&name).ok_or("no such server")?.process.kill()?),
            Request::Sample => {
                json!(Sample::take(&metrics, &Vec::from_iter(measured().map(|server| server.process.id()))))
            }
            Request::Settings => {
                json!(metrics.into_iter().map(scrape::settings).collect::<Result<Vec<_>, _>>()?)
            }
        })
    }

    fn reset(&mut self, parents: &[PathBuf]) -> Result<Vec<PathBuf>, Box<dyn Error>> {
        let killed: Vec<_> = self.servers.values_mut().map(|server| server.process.kill()).collect();
        *self = Host::default();
        killed.into_iter().collect::<Result<(), _>>()?;
        for parent in parents {
            self.dirs.push(Scratch::new(parent, "felix-campaign-").map_err(|error| {
                let (parent, why) = (parent.display(), error.kind());
                format!("cannot write to {parent} ({why}); choose an existing, writable --storage-dir")
            })?);
        }
        Ok(self.dirs.iter().map(|dir| dir.path().to_owned()).collect())
    }

    fn path(&self, file: &str) -> Result<PathBuf, &'static str> {
        Ok(self.dirs.first().ok_or("there is no directory yet")?.path().join(file))
    }

    /// The user's `FELIX_*` variables and contexts may name a real cluster, so a command sees none of them.
    fn command(&self, words: &[String]) -> Result<Command, Box<dyn Error>> {
        let (name, arguments) = words.split_first().ok_or("the command is empty")?;
        let program = binary(name).map_or_else(|_| Ok(name.into()), std::path::absolute)?;
        let mut command = Command::new(std::path::absolute(binary("felix")?)?);
        command.args(["tied-exec", &std::process::id().to_string()]).arg(program).arg("--").args(arguments);
        let kept = std::env::vars_os().filter(|(name, _)| !name.to_string_lossy().starts_with("FELIX_"));
        command
            .env_clear()
            .envs(kept)
            .env("FELIX_CONTEXT_DIR", self.path("context")?)
            .current_dir(self.path("")?);
        Ok(command)
    }
}
