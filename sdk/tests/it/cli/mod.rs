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

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use felix_harness::Server;
pub use felix_harness::{DEADLINE, Process, is_running, private_address, signal, wait_for};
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

impl Done {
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

    /// Asserts that the command failed with this status and a message containing `words`.
    #[track_caller]
    pub fn fails(self, status: i32, words: &str) {
        assert_eq!(self.status, status, "{self:?}");
        assert!(self.stderr.contains(words), "{self:?}");
    }
}

/// `felix` with an environment of its own.
pub fn felix(contexts: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_felix"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("FELIX_") {
            command.env_remove(name);
        }
    }
    command.env("FELIX_CONTEXT_DIR", contexts).args(arguments).stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Runs `felix` to its end.
pub fn run(contexts: &Path, arguments: &[&str]) -> Done {
    felix(contexts, arguments).output().unwrap().into()
}

/// Runs `felix` to its end with this standard input.
pub fn run_with_input(contexts: &Path, arguments: &[&str], input: &[u8]) -> Done {
    let mut child = felix(contexts, arguments).stdin(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let input = input.to_vec();
    // A command that fails early closes its end.
    let writing = std::thread::spawn(move || drop(stdin.write_all(&input)));
    let done = child.wait_with_output().unwrap().into();
    writing.join().unwrap();
    done
}

/// A directory for one development cluster and the contexts of its commands.
pub struct Place(TempDir);

impl Place {
    pub fn new() -> Place {
        Place(tempfile::tempdir().unwrap())
    }

    pub fn contexts(&self) -> PathBuf {
        self.0.path().join("contexts")
    }

    pub fn data(&self) -> PathBuf {
        self.0.path().join("data")
    }

    pub fn ready_file(&self) -> PathBuf {
        self.0.path().join("ready.json")
    }

    /// Holds the milliseconds by which the broker's wall clock is wrong.
    pub fn clock_file(&self) -> PathBuf {
        self.0.path().join("clock")
    }

    /// The command of `felix dev` here, on one CPU and free ports.
    pub fn dev(&self, more: &[&str]) -> Command {
        let (data, ready) = (self.data(), self.ready_file());
        let mut arguments = vec!["dev", "--data-dir", data.to_str().unwrap(), "--cores", "0"];
        arguments.extend([
            "--ready-file",
            ready.to_str().unwrap(),
            "--set",
            "spin_us=0",
            "--set",
            "pin=false",
        ]);
        arguments.extend(more);
        if !more.contains(&"--port") {
            arguments.extend(["--port", "0"]);
        }
        felix(&self.contexts(), &arguments)
    }

    /// Starts a cluster and waits until it serves.
    pub fn start(&self, more: &[&str]) -> Dev<'_> {
        self.start_in(&self.contexts(), more)
    }

    /// Like `start`, but saves the context in a shared directory.
    pub fn start_in(&self, contexts: &Path, more: &[&str]) -> Dev<'_> {
        let mut command = self.dev(more);
        command.env("FELIX_FAILPOINT_CLOCK", self.clock_file());
        command.env("FELIX_CONTEXT_DIR", contexts);
        let process = Server::start(&mut command, &self.ready_file(), &self.0.path().join("dev.log"));
        Dev { place: self, process }
    }

    pub fn run(&self, arguments: &[&str]) -> Done {
        run(&self.contexts(), arguments)
    }

    pub fn run_with_input(&self, arguments: &[&str], input: &[u8]) -> Done {
        run_with_input(&self.contexts(), arguments, input)
    }

    /// Starts a `felix sub` and waits until it has subscribed. It runs until its arguments end it.
    pub fn subscribe(&self, arguments: &[&str]) -> Child {
        use std::io::Read;
        let mut all = vec!["sub"];
        all.extend(arguments);
        let mut child = felix(&self.contexts(), &all).spawn().unwrap();
        let stderr = child.stderr.as_mut().unwrap();
        let mut said = Vec::new();
        while !said.ends_with(b"\n") {
            let mut byte = [0];
            assert_eq!(
                stderr.read(&mut byte).unwrap(),
                1,
                "felix sub ended: {}",
                String::from_utf8_lossy(&said)
            );
            said.push(byte[0]);
        }
        assert!(said.starts_with(b"reading"), "{}", String::from_utf8_lossy(&said));
        child
    }
}

/// A running `felix dev`.
pub struct Dev<'a> {
    place: &'a Place,
    pub process: Server,
}

impl Dev<'_> {
    /// What the ready file says now.
    pub fn file(&self) -> Value {
        let text = std::fs::read(self.place.ready_file()).unwrap();
        serde_json::from_slice(&text).expect("the ready file is complete whenever it is there")
    }

    /// A client that is configured for this cluster.
    pub fn client(&self) -> ClientBuilder {
        let file = self.file();
        let field = |name: &str| file[name].as_str().unwrap();
        Client::builder()
            .broker(field("broker_addr"))
            .ca_file(field("ca_file"))
            .token_file(field("token_file"))
            .tenant(field("tenant"))
            .namespace(field("namespace"))
    }

    pub fn pid(&self, server: &str) -> u64 {
        self.file()["pids"][server].as_u64().unwrap()
    }

    /// Shuts it down gracefully.
    #[track_caller]
    pub fn stop(mut self) {
        self.process.stop();
    }
}
