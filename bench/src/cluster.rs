//! Real processes on loopback, for the bench and for whole-system tests. Scope: the processes one caller started.
//! Owns: those processes; they are stopped by pid when the owner is dropped.
//! Invariants: a started process is never left running, even if it never became ready or we are killed; its output goes
//! to a file next to its data, and a failure's error includes the end of that file.
//! Not here: the load on the processes (`load`, tests).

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
pub(crate) use process::{Process, end_by_id};

/// Where the binaries are, when they are not next to the running program.
pub(crate) const BIN_DIR_ENV: &str = "FELIX_BIN_DIR";
/// A load reads its token once, and may last for hours.
const TOKEN_TTL: [&str; 2] = ["--token-ttl", "24h"];
/// From start to ready file: certificates, a catalog, a first stream.
const READY_DEADLINE: Duration = Duration::from_secs(60);
/// How long a graceful shutdown may take between SIGTERM and SIGKILL.
const END_DEADLINE: Duration = Duration::from_secs(30);

/// Why a cluster operation failed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error("cannot find `{name}` in {}; install it, or set {BIN_DIR_ENV} to its directory", .looked.iter().map(|p| p.display().to_string()).collect::<Vec<_>>().join(" or "))]
    NoBinary { name: String, looked: Vec<PathBuf> },
    #[error("{what}: {error}")]
    Io { what: String, error: io::Error },
    /// The process exited, or did not write its ready file in time.
    #[error("{what} did not become ready: {why}\n{log}")]
    NotReady { what: String, why: String, log: String },
    #[error("`{command}` failed: {log}")]
    Command { command: String, log: String },
    #[error(transparent)]
    Ready(#[from] TargetError),
}

/// Finds one of our binaries: in `FELIX_BIN_DIR`, next to the running binary, or one directory up (where tests find the
/// binaries built with them).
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

/// A control plane and its brokers under `felix dev`, for benchmarks and tests. Shut down gracefully when dropped.
#[derive(Debug)]
pub struct Cluster {
    launch: DevLaunch,
    process: Process,
    ready_file: PathBuf,
    ready: Ready,
    folder: Option<Scratch>,
}

/// How `felix dev` is started; see [`Cluster::start`].
#[derive(Debug)]
struct DevLaunch {
    program: PathBuf,
    dir: PathBuf,
    args: Vec<String>,
    environment: Vec<(&'static str, OsString)>,
}

impl DevLaunch {
    fn start(&self, port: u16, ready_file: &Path) -> Result<(Process, Ready), ClusterError> {
        let mut command = Command::new(&self.program);
        command
            // `felix dev` exits when we do, however we exit, and its servers exit with it.
            .args(["tied-exec", &std::process::id().to_string()])
            .arg(&self.program)
            .args(["--", "dev"])
            .arg("--data-dir")
            .arg(self.dir.join("data"))
            .args(["--port", &port.to_string(), "--ready-file"])
            .arg(ready_file)
            .args(&self.args)
            .envs(self.environment.iter().cloned())
            // A run's cluster must not become the target of the user's own commands.
            .env("FELIX_CONTEXT_DIR", self.dir.join("context"));
        let mut process = Process::start("felix dev", command, &self.dir.join("felix-dev.log"))?;
        let ready = process.wait_ready(ready_file, READY_DEADLINE)?;
        Ok((process, ready))
    }
}

impl Cluster {
    /// Starts `felix dev` on free ports and waits until it is ready. `dir` holds its data, ready file and log, and is
    /// kept. `cores` is passed to `--cores`, followed by `extra_args` (`--set key=value` for the broker). Tokens last a
    /// day unless `extra_args` include `--token-ttl`. Call it on a thread that outlives the broker: the kernel stops
    /// the broker when that thread exits.
    ///
    /// # Errors
    /// The binary is missing, or did not become ready within a minute. Nothing is left running.
    pub fn start(dir: &Path, cores: &str, extra_args: &[&str]) -> Result<Cluster, ClusterError> {
        Cluster::start_from(None, dir, cores, extra_args)
    }

    /// Like `start`, with the server binaries of another directory.
    ///
    /// # Errors
    /// As `start`.
    pub fn start_from(
        servers: Option<&Path>,
        dir: &Path,
        cores: &str,
        extra_args: &[&str],
    ) -> Result<Cluster, ClusterError> {
        let environment = Vec::from_iter(servers.map(|servers| (BIN_DIR_ENV, servers.into())));
        let ttl = if extra_args.contains(&TOKEN_TTL[0]) { &[][..] } else { &TOKEN_TTL };
        let args = [&["--cores", cores], ttl, extra_args].concat().into_iter().map(str::to_owned).collect();
        let launch = DevLaunch { program: binary("felix")?, dir: dir.to_owned(), args, environment };
        let ready_file = dir.join("ready.json");
        let (process, ready) = launch.start(0, &ready_file)?;
        Ok(Cluster { launch, process, ready_file, ready, folder: None })
    }

    /// Like `start`, in a directory that is removed with the broker.
    pub(crate) fn start_in(
        folder: Scratch,
        cores: &str,
        extra_args: &[&str],
    ) -> Result<Cluster, ClusterError> {
        let mut broker = Cluster::start(folder.path(), cores, extra_args)?;
        broker.folder = Some(folder);
        Ok(broker)
    }

    /// Sets an environment variable from the next [`Cluster::restart`] on.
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

    /// The contents of the ready file when it was last read.
    #[must_use]
    pub fn ready(&self) -> &Ready {
        &self.ready
    }

    /// The file itself, for `--dev`.
    #[must_use]
    pub fn ready_file(&self) -> &Path {
        &self.ready_file
    }

    /// Rereads the ready file, because a restarted broker has a new pid.
    ///
    /// # Errors
    /// The file does not exist right now.
    pub fn reread(&mut self) -> Result<&Ready, ClusterError> {
        self.ready = Ready::read(&self.ready_file)?;
        Ok(&self.ready)
    }

    /// The output of `felix dev` and its children so far.
    #[must_use]
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// The first broker's resident memory in bytes, or 0 if it is not running.
    #[must_use]
    pub fn resident_bytes(&self) -> u64 {
        crate::proc::resident_bytes(self.ready.pids.broker).unwrap_or(0)
    }

    /// A `felix` command that is connected to this cluster.
    #[must_use]
    pub fn command(&self) -> Command {
        let mut felix = Command::new(&self.launch.program);
        felix.arg("--dev").arg(&self.ready_file);
        felix
    }

    /// Runs `felix ARGS` against this cluster, and returns its standard output.
    ///
    /// # Errors
    /// The command fails; the error includes its standard error.
    pub fn felix(&self, args: &[&str]) -> Result<String, ClusterError> {
        run_cli(self.command(), args)
    }

    /// Creates an in-memory stream of `shards` shards through the CLI.
    ///
    /// # Errors
    /// The command fails; the error includes its output.
    pub fn create_stream(&self, name: &str, shards: u32) -> Result<(), ClusterError> {
        self.create("stream", name, shards, &["--memory"])
    }

    /// The same for a durable stream.
    ///
    /// # Errors
    /// As `create_stream`.
    pub fn create_durable_stream(&self, name: &str, shards: u32) -> Result<(), ClusterError> {
        self.create("stream", name, shards, &["--durable"])
    }

    /// Creates a stream with the shards and storage of `shape`.
    pub fn create_stream_for(&self, name: &str, shape: &Shape) -> Result<(), ClusterError> {
        let storage = if shape.storage.is_durable() { "--durable" } else { "--memory" };
        self.create("stream", name, shape.shards, &[storage])
    }

    /// Creates a durable cache of `shards` shards.
    ///
    /// # Errors
    /// As `create_stream`.
    pub fn create_cache(&self, name: &str, shards: u32) -> Result<(), ClusterError> {
        self.create("cache", name, shards, &[])
    }

    fn create(&self, noun: &str, name: &str, shards: u32, extra: &[&str]) -> Result<(), ClusterError> {
        self.felix(&[&[noun, "create", name, "--shards", &shards.to_string()], extra].concat()).map(drop)
    }

    /// Shuts `felix dev` down gracefully and returns its exit status; `None` if it had to be killed.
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
            // A killed `felix dev` could not stop its children.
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
pub(crate) fn catalog_command(noun: &str, ready_file: &Path, args: &[&str]) -> Result<(), ClusterError> {
    run_cli(catalog_cli(ready_file)?, &[&[noun], args].concat()).map(drop)
}

/// `felix` with the flags that select the cluster in `ready_file`.
pub(crate) fn catalog_cli(ready_file: &Path) -> Result<Command, ClusterError> {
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
    Ok(felix)
}

/// Returns the standard output of `felix` with `args` added.
fn run_cli(mut felix: Command, args: &[&str]) -> Result<String, ClusterError> {
    let command = format!("felix {}", args.join(" "));
    let output =
        felix.args(args).output().map_err(|error| ClusterError::Io { what: command.clone(), error })?;
    if !output.status.success() {
        return Err(ClusterError::Command {
            command,
            log: String::from_utf8_lossy(&output.stderr).into_owned(),
        });
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = self.end();
    }
}

/// A sink or echo process. It is stopped when dropped.
#[derive(Debug)]
pub(crate) struct SinkProcess {
    _process: Process,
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
        Ok(SinkProcess { _process: process, ready, _folder: folder })
    }

    #[must_use]
    pub(crate) fn ready(&self) -> &Ready {
        &self.ready
    }
}
