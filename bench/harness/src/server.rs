//! A process that writes a ready file and a log. Scope: one per start of a server.

use std::fs::{self, File};
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use serde_json::Value;

use crate::{Process, call, wait_for};

/// The lines of the log that a failed test shows.
const TAIL_LINES: usize = 40;

/// A server that has become ready.
pub struct Server {
    process: Process,
    log: PathBuf,
    /// Its ready file.
    pub ready: Value,
}

impl Server {
    /// Runs `command` and waits until it has written `ready_file`. Its standard error is appended to `log`.
    ///
    /// # Errors
    /// It exited first.
    pub fn try_start(command: &mut Command, ready_file: &Path, log: &Path) -> Result<Server, ExitStatus> {
        // A killed server leaves its file behind.
        let _ = fs::remove_file(ready_file);
        let errors = File::options().create(true).append(true).open(log).unwrap();
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(errors).spawn().unwrap();
        let mut server = Server { process: Process(child), log: log.to_owned(), ready: Value::Null };
        let ready = wait_for("the ready file", || {
            server.ended().map(Err).or_else(|| fs::read(ready_file).ok().map(Ok))
        })?;
        server.ready = serde_json::from_slice(&ready).expect("a ready file is complete or absent");
        Ok(server)
    }

    /// Like [`Server::try_start`], for a server that must start.
    pub fn start(command: &mut Command, ready_file: &Path, log: &Path) -> Server {
        Server::try_start(command, ready_file, log).unwrap_or_else(|status| {
            panic!("the server ended with {status}\n{}", fs::read_to_string(log).unwrap_or_default())
        })
    }

    /// A text field of its ready file.
    pub fn field(&self, name: &str) -> &str {
        self.ready[name].as_str().unwrap_or_else(|| panic!("no {name} in {}", self.ready))
    }

    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// The sum of a metric over all of its labels, if the server has it.
    pub fn find_metric(&self, name: &str) -> Option<f64> {
        let (status, text) = call("GET", &format!("{}/metrics", self.field("metrics_url")), None, None);
        assert_eq!(status, 200);
        let is_named = |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with([' ', '{']));
        let lines = text.as_str()?.lines().filter(is_named);
        lines.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).reduce(|sum: f64, value| sum + value)
    }

    /// Like [`Server::find_metric`], but a metric without samples is 0.
    pub fn metric(&self, name: &str) -> f64 {
        self.find_metric(name).unwrap_or(0.0)
    }
}

impl Deref for Server {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl DerefMut for Server {
    fn deref_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!(
                "{} ends with:\n{}",
                self.log.display(),
                lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
            );
        }
    }
}
