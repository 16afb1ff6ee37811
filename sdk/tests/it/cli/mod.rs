//! Runs `felix`, and a separate `felix dev` for each test. Invariants: every process started here is stopped, even if
//! the test fails; nothing touches the home directory.

mod backup;
mod broker;
mod cache;
mod dev;
mod group;
mod input;
mod rig;
mod usage;

use std::io::{Read, Write};
use std::ops::Deref;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;

pub use felix_harness::{DEADLINE, Process, is_running, private_address, signal, wait_for, within};
use felix_harness::{Server, Signal};
use felix_sdk::{Client, ClientBuilder};
use serde_json::Value;
use tempfile::TempDir;

/// The result of a command.
#[derive(Debug)]
pub struct Done {
    pub status: i32,
    pub stdout: String,
    pub stderr: String,
}

impl From<Output> for Done {
    fn from(output: Output) -> Done {
        Done {
            status: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

impl From<Child> for Done {
    fn from(child: Child) -> Done {
        child.wait_with_output().unwrap().into()
    }
}

impl Done {
    /// Runs a command to its end.
    pub fn of(command: &mut Command) -> Done {
        command.output().unwrap().into()
    }

    /// Standard output of a command that must succeed.
    #[track_caller]
    pub fn ok(self) -> String {
        assert_eq!(self.status, 0, "{self:?}");
        self.stdout
    }

    #[track_caller]
    pub fn json(self) -> Value {
        let text = self.ok();
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
    }

    /// Asserts that the command succeeded with a message containing `words`.
    #[track_caller]
    pub fn reports(self, words: &str) {
        assert!(self.status == 0 && self.stderr.contains(words), "{self:?}");
    }

    /// Asserts that the command failed with this status and a message containing `words`.
    #[track_caller]
    pub fn fails(self, status: i32, words: &str) {
        assert_eq!(self.status, status, "{self:?}");
        assert!(self.stderr.contains(words), "{self:?}");
    }
}

/// Splits a command line at spaces, except between single quotes.
fn words(line: &str) -> Vec<&str> {
    let mut words = Vec::new();
    for (part, is_quoted) in line.split('\'').zip([false, true].into_iter().cycle()) {
        if is_quoted {
            words.push(part);
        } else {
            words.extend(part.split(' ').filter(|word| !word.is_empty()));
        }
    }
    words
}

/// A directory for one development cluster and the contexts of its commands.
#[derive(Clone)]
pub struct Place {
    directory: Arc<TempDir>,
    pub contexts: PathBuf,
}

impl Place {
    pub fn new() -> Place {
        let directory = Arc::new(tempfile::tempdir().unwrap());
        Place { contexts: directory.path().join("contexts"), directory }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Writes a file, and returns its path.
    pub fn write(&self, name: &str, bytes: impl AsRef<[u8]>) -> String {
        std::fs::write(self.path(name), bytes).unwrap();
        self.path(name).display().to_string()
    }

    pub fn data(&self) -> PathBuf {
        self.path("data")
    }

    pub fn ready_file(&self) -> PathBuf {
        self.path("ready.json")
    }

    /// `felix` with an environment of its own.
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_felix"));
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("FELIX_") {
                command.env_remove(name);
            }
        }
        command.env("FELIX_CONTEXT_DIR", &self.contexts).args(words(line));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Starts `felix` with three pipes.
    pub fn spawn(&self, line: &str) -> Child {
        self.command(line).stdin(Stdio::piped()).spawn().unwrap()
    }

    /// Runs `felix` to its end.
    pub fn run(&self, line: &str) -> Done {
        Done::of(&mut self.command(line))
    }

    /// The result of a command that must succeed.
    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        self.run(&format!("{line} --output json")).json()
    }

    /// Runs `felix` to its end with this standard input.
    pub fn pipe(&self, line: &str, input: impl AsRef<[u8]>) -> Done {
        let mut child = self.spawn(line);
        let (mut stdin, input) = (child.stdin.take().unwrap(), input.as_ref());
        std::thread::scope(|scope| {
            // A command that fails early closes its end.
            scope.spawn(move || drop(stdin.write_all(input)));
            Done::from(child)
        })
    }

    /// Every record of a stream, one per line.
    #[track_caller]
    pub fn read(&self, stream: &str) -> String {
        self.run(&format!("sub {stream} --from earliest --until-end")).ok()
    }

    /// Starts a `felix sub` and waits until it has subscribed. It runs until its arguments end it.
    pub fn subscribe(&self, arguments: &str) -> Child {
        let mut child = self.spawn(&format!("sub {arguments}"));
        let (stderr, mut message) = (child.stderr.as_mut().unwrap(), String::new());
        while !message.ends_with('\n') {
            assert_eq!(stderr.take(1).read_to_string(&mut message).unwrap(), 1, "felix sub ended: {message}");
        }
        assert!(message.starts_with("reading"), "{message}");
        child
    }

    /// The command of `felix dev` here, on one CPU and free ports. The file `clock` holds the milliseconds by which the
    /// broker's wall clock is wrong.
    pub fn dev(&self, flags: &str) -> Command {
        let port = if flags.contains("--port") { "" } else { "--port 0" };
        let mut command =
            self.command(&format!("dev --cores 0 --set spin_us=0 --set pin=false {port} {flags}"));
        command.arg("--data-dir").arg(self.data()).arg("--ready-file").arg(self.ready_file());
        command.env("FELIX_FAILPOINT_CLOCK", self.path("clock"));
        command
    }

    /// Starts a cluster and waits until it serves.
    pub fn start(&self, flags: &str) -> Dev {
        let process = Server::start(&mut self.dev(flags), &self.ready_file(), &self.path("dev.log"));
        Dev { process, place: self.clone() }
    }
}

/// A running `felix dev`.
pub struct Dev {
    pub process: Server,
    place: Place,
}

impl Dev {
    /// Starts a cluster in a new place.
    pub fn start(flags: &str) -> Dev {
        Place::new().start(flags)
    }

    /// What the ready file says now.
    pub fn file(&self) -> Value {
        let text = std::fs::read(self.ready_file()).unwrap();
        serde_json::from_slice(&text).expect("the ready file is complete whenever it is there")
    }

    /// A client that is configured for this cluster.
    pub fn client(&self) -> ClientBuilder {
        let field = |name| self.process.field(name);
        Client::builder()
            .broker(field("broker_addr"))
            .ca_file(field("ca_file"))
            .token_file(field("token_file"))
            .tenant(field("tenant"))
            .namespace(field("namespace"))
    }

    pub async fn connect(&self) -> Client {
        self.client().connect().await.unwrap()
    }

    pub fn pid(&self, server: &str) -> u64 {
        self.file()["pids"][server].as_u64().unwrap()
    }

    /// Kills a server and waits until `felix dev` has replaced it.
    pub fn restart(&self, server: &str) {
        let killed = self.pid(server);
        signal(killed, Signal::KILL);
        wait_for("a new process in the ready file", || self.pid(server) != killed);
    }

    /// Shuts it down gracefully.
    #[track_caller]
    pub fn stop(mut self) {
        self.process.stop();
    }
}

impl Deref for Dev {
    type Target = Place;

    fn deref(&self) -> &Place {
        &self.place
    }
}
