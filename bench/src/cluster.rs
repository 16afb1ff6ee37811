//! Real processes on loopback, for the bench and for whole-system tests. Scope: the processes one caller started.
//! Owns: those processes; they are ended by their ids when the owner is dropped.
//! Invariants: a process that was started is never left running by us, also when it did not become ready or we are
//! killed; what it says goes to a file beside its data, and the end of that file is part of the error when it fails.
//! Not here: what the processes are asked to do (`load`, tests).

mod process;

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;

use crate::scratch::Scratch;
use crate::shape::Shape;
use crate::target::{Ready, TargetError};
pub(crate) use process::signal;
pub use process::{Process, end_by_id};

/// Where the binaries are, when they are not beside the running program.
pub const BIN_DIR_ENV: &str = "FELIX_BIN_DIR";
/// A load reads its token once, and may last for hours.
const TOKEN_TTL: [&str; 2] = ["--token-ttl", "24h"];
/// From start to ready file: certificates, a catalog, a first stream.
const READY_DEADLINE: Duration = Duration::from_secs(60);
/// From SIGTERM to the end of an orderly stop; then SIGKILL.
const END_DEADLINE: Duration = Duration::from_secs(30);

/// Why there is no cluster.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error("cannot find `{name}` in {}; install it, or set {BIN_DIR_ENV} to its directory", .looked.iter().map(|p| p.display().to_string()).collect::<Vec<_>>().join(" or "))]
    NoBinary { name: String, looked: Vec<PathBuf> },
    #[error("{what}: {error}")]
    Io { what: String, error: io::Error },
    /// It ended, or did not write its ready file in time.
    #[error("{what} did not become ready: {why}\n{log}")]
    NotReady { what: String, why: String, log: String },
    #[error("`{command}` failed: {log}")]
    Command { command: String, log: String },
    #[error(transparent)]
    Ready(#[from] TargetError),
}

/// The path of one of our programs: in the folder of `FELIX_BIN_DIR`, beside the running program, or one folder up (where
/// tests find what was built with them).
///
/// # Errors
/// It is in none of them.
pub fn binary(name: &str) -> Result<PathBuf, ClusterError> {
    let mut looked: Vec<PathBuf> = std::env::var_os(BIN_DIR_ENV).map(PathBuf::from).into_iter().collect();
    if let Some(folder) = std::env::current_exe().ok().as_deref().and_then(Path::parent) {
        looked.push(folder.to_owned());
        looked.extend(folder.parent().map(Path::to_owned));
    }
    match looked.iter().map(|folder| folder.join(name)).find(|path| path.is_file()) {
        Some(path) => Ok(path),
        None => Err(ClusterError::NoBinary { name: name.to_owned(), looked }),
    }
}

/// A control plane and a broker under `felix dev`. Ended in order when dropped.
#[derive(Debug)]
pub struct DevBroker {
    launch: DevLaunch,
    process: Process,
    ready_file: PathBuf,
    ready: Ready,
    folder: Option<Scratch>,
}

/// How `felix dev` is started; see [`DevBroker::start`].
#[derive(Debug)]
struct DevLaunch {
    dir: PathBuf,
    args: Vec<String>,
    environment: Vec<(&'static str, OsString)>,
}

impl DevLaunch {
    fn start(&self, port: u16, ready_file: &Path) -> Result<(Process, Ready), ClusterError> {
        let program = binary("felix")?;
        let mut command = Command::new(&program);
        command
            // It ends with us, however we end; its servers end with it.
            .args(["tied-exec", &std::process::id().to_string()])
            .arg(&program)
            .args(["--", "dev"])
            .arg("--data-dir")
            .arg(self.dir.join("data"))
            .args(["--port", &port.to_string(), "--ready-file"])
            .arg(ready_file)
            .args(&self.args)
            .envs(self.environment.iter().cloned())
            // What is started for a run must not become what a person's commands talk to.
            .env("FELIX_CONTEXT_DIR", self.dir.join("context"));
        let mut process = Process::start("felix dev", command, &self.dir.join("felix-dev.log"))?;
        let ready = process.wait_ready(ready_file, READY_DEADLINE)?;
        Ok((process, ready))
    }
}

impl DevBroker {
    /// Starts `felix dev` on free ports and waits until it is ready. `dir` takes its data, its ready file and its log and
    /// is kept; `cores` is as its `--cores` takes them, `extra_args` follow (`--set key=value` for the broker). Its tokens hold
    /// for a day unless `extra_args` say `--token-ttl`. Call it on a thread that lives as long as the broker is wanted: the kernel ends the broker with that thread.
    ///
    /// # Errors
    /// There is no such program, or it did not become ready within a minute; nothing is left running then.
    pub fn start(dir: &Path, cores: &str, extra_args: &[&str]) -> Result<DevBroker, ClusterError> {
        let ttl = if extra_args.contains(&TOKEN_TTL[0]) { &[][..] } else { &TOKEN_TTL };
        let args = [&["--cores", cores], ttl, extra_args].concat().into_iter().map(str::to_owned).collect();
        let launch = DevLaunch { dir: dir.to_owned(), args, environment: Vec::new() };
        let ready_file = dir.join("ready.json");
        let (process, ready) = launch.start(0, &ready_file)?;
        Ok(DevBroker { launch, process, ready_file, ready, folder: None })
    }

    /// Like `start`, in a directory that is removed with the broker.
    pub(crate) fn start_in(
        folder: Scratch,
        cores: &str,
        extra_args: &[&str],
    ) -> Result<DevBroker, ClusterError> {
        let mut broker = DevBroker::start(folder.path(), cores, extra_args)?;
        broker.folder = Some(folder);
        Ok(broker)
    }

    /// Sets an environment variable from the next [`DevBroker::restart`] on.
    pub fn set_env(&mut self, name: &'static str, value: impl Into<OsString>) {
        self.launch.environment.push((name, value.into()));
    }

    /// Shuts both servers down gracefully and starts them again with the same data and broker port. Returns the exit status.
    ///
    /// # Errors
    /// As `start`.
    pub fn restart(&mut self) -> Result<Option<i32>, ClusterError> {
        let status = self.end();
        // A graceful shutdown has already removed it.
        let _ = std::fs::remove_file(&self.ready_file);
        (self.process, self.ready) = self.launch.start(self.ready.broker_addr.port(), &self.ready_file)?;
        Ok(status)
    }

    /// Kills the broker and waits until `felix dev` has started a new one.
    ///
    /// # Errors
    /// No broker became ready within a minute.
    pub fn kill_broker(&mut self) -> Result<(), ClusterError> {
        let killed = self.ready.pids.broker;
        end_by_id(killed, "felix-broker");
        let replaced = || Ready::read(&self.ready_file).ok().filter(|ready| ready.pids.broker != killed);
        self.ready = self.process.wait_for("no new broker", READY_DEADLINE, replaced)?;
        Ok(())
    }

    /// Suspends the broker process for `time`.
    pub fn freeze_broker(&self, time: Duration) {
        process::signal(self.ready.pids.broker, Signal::STOP);
        std::thread::sleep(time);
        process::signal(self.ready.pids.broker, Signal::CONT);
    }

    /// The process id of `felix dev` itself.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// What the ready file said when it was last read.
    #[must_use]
    pub fn ready(&self) -> &Ready {
        &self.ready
    }

    /// The file itself, for `--dev`.
    #[must_use]
    pub fn ready_file(&self) -> &Path {
        &self.ready_file
    }

    /// Reads the ready file again: a broker that died is started anew with another id.
    ///
    /// # Errors
    /// The file is not there at this moment.
    pub fn reread(&mut self) -> Result<&Ready, ClusterError> {
        self.ready = Ready::read(&self.ready_file)?;
        Ok(&self.ready)
    }

    /// What `felix dev` and its children have said so far.
    #[must_use]
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// Makes a stream of `shards` shards in memory, by the command line as a person would.
    ///
    /// # Errors
    /// The command refuses; its words are in the error.
    pub fn create_stream(&self, name: &str, shards: u32) -> Result<(), ClusterError> {
        self.create(name, shards, &[])
    }

    /// The same for a durable stream.
    ///
    /// # Errors
    /// As `create_stream`.
    pub fn create_durable_stream(&self, name: &str, shards: u32) -> Result<(), ClusterError> {
        self.create(name, shards, &["--durable"])
    }

    /// Creates a stream with the shards and storage of `shape`.
    pub fn create_stream_for(&self, name: &str, shape: &Shape) -> Result<(), ClusterError> {
        self.create(name, shape.shards, if shape.storage.is_durable() { &["--durable"] } else { &[] })
    }

    /// Makes a cache of `shards` shards. It has logs.
    ///
    /// # Errors
    /// As `create_stream`.
    pub fn create_cache(&self, name: &str, shards: u32) -> Result<(), ClusterError> {
        let shards = shards.to_string();
        noun_command("cache", &self.ready_file, &["create", name, "--shards", &shards])
    }

    fn create(&self, name: &str, shards: u32, extra: &[&str]) -> Result<(), ClusterError> {
        let shards = shards.to_string();
        catalog_command("stream", &self.ready_file, &[&["create", name, "--shards", &shards], extra].concat())
    }

    /// Ends it in order and says with which status `felix dev` left; `None` when it had to be killed.
    #[must_use]
    pub fn stop(mut self) -> Option<i32> {
        self.end()
    }

    fn end(&mut self) -> Option<i32> {
        // A restart may have changed the ids.
        if let Ok(ready) = Ready::read(&self.ready_file) {
            self.ready = ready;
        }
        let status = self.process.end(END_DEADLINE);
        if status.is_none() {
            // It could not end its children.
            for pid in std::iter::once(self.ready.pids.broker).chain(self.ready.pids.ctrl) {
                end_by_id(pid, "felix-");
            }
        }
        status
    }
}

/// Runs `felix NOUN ARGS` against the cluster in `ready_file`. The file may be handwritten, without the fields
/// that `--dev` requires, so its settings are passed as flags.
///
/// # Errors
/// The file names no control plane, or the command fails; the error includes its output.
pub fn catalog_command(noun: &str, ready_file: &Path, args: &[&str]) -> Result<(), ClusterError> {
    let ready = Ready::read(ready_file)?;
    let (url, token_file) = ready.controlplane_url.zip(ready.controlplane_token_file).ok_or_else(|| {
        let reason = "managing streams needs controlplane_url and controlplane_token_file".to_owned();
        TargetError::Content { path: ready_file.to_owned(), reason }
    })?;
    let mut felix = Command::new(binary("felix")?);
    felix.args(["--brokers", &ready.broker_addr.to_string(), "--controlplane-url", &url]);
    felix.args(["--tenant", &ready.tenant, "--namespace", &ready.namespace]);
    felix.arg("--ca-file").arg(ready.ca_file);
    felix.arg("--token-file").arg(ready.token_file);
    felix.arg("--controlplane-token-file").arg(token_file);
    run_cli(&mut felix, noun, args)
}

/// Runs `felix NOUN ARGS` against the `felix dev` that wrote `ready_file`.
///
/// # Errors
/// The command fails; the error includes its output.
pub fn noun_command(noun: &str, ready_file: &Path, args: &[&str]) -> Result<(), ClusterError> {
    run_cli(Command::new(binary("felix")?).arg("--dev").arg(ready_file), noun, args)
}

fn run_cli(felix: &mut Command, noun: &str, args: &[&str]) -> Result<(), ClusterError> {
    let output = felix
        .arg(noun)
        .args(args)
        .output()
        .map_err(|error| ClusterError::Io { what: format!("felix {noun}"), error })?;
    if output.status.success() {
        return Ok(());
    }
    Err(ClusterError::Command {
        command: format!("felix {noun} {}", args.join(" ")),
        log: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}

impl Drop for DevBroker {
    fn drop(&mut self) {
        let _ = self.end();
    }
}

/// A process of ours that serves and keeps nothing: a sink, an echo. Ended when dropped.
#[derive(Debug)]
pub struct SinkProcess {
    process: Process,
    ready: Ready,
    _folder: Scratch,
}

impl SinkProcess {
    /// Runs the `server` command of `program`, a `felix-bench`, and waits until it serves.
    pub(crate) fn start(
        program: &Path,
        server: &str,
        folder: Scratch,
        args: &[&str],
    ) -> Result<SinkProcess, ClusterError> {
        let dir = folder.path();
        let ready_file = dir.join(format!("{server}.json"));
        let mut command = Command::new(program);
        command.arg(server).arg("--ready-file").arg(&ready_file).args(args);
        let name = format!("felix-bench {server}");
        let mut process = Process::start(&name, command, &dir.join(format!("felix-{server}.log")))?;
        let ready = process.wait_ready(&ready_file, READY_DEADLINE)?;
        Ok(SinkProcess { process, ready, _folder: folder })
    }

    #[must_use]
    pub fn ready(&self) -> &Ready {
        &self.ready
    }
}

impl Drop for SinkProcess {
    fn drop(&mut self) {
        let _ = self.process.end(END_DEADLINE);
    }
}
