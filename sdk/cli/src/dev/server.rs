//! Starts, awaits and stops one server as a child process. Scope: per server.
//! Owns: the process and its log file.
//! Invariants: the server dies with `felix dev`, however that ends; terminal signals do not reach it, so `felix dev`
//! controls the shutdown order; a requested stop completes within its budget.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use felix_sdk_tools::failure::{Failure, Outcome};
use rustix::process::{Pid, Signal, kill_process};
use serde::de::DeserializeOwned;
use tokio::process::{Child, Command};
use tokio::time::Instant;

use super::folder::file_failure;
use crate::tied;

/// How long a server may take to write its ready file. A broker first replays its caches, and any log without a
/// snapshot.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// The interval between checks for the ready file.
const LOOK_PAUSE: Duration = Duration::from_millis(10);
/// End of the log that is shown when a server does not start.
const LOG_TAIL_BYTES: u64 = 4_096;
const LOG_TAIL_LINES: usize = 6;
/// The variable that names the directory of the server binaries, if they are not next to this one.
const BIN_DIR_ENV: &str = "FELIX_BIN_DIR";
/// The `FELIX_` variables that servers inherit. The others are meant for commands, and would reconfigure a development
/// server.
const PASSED_ON: [&str; 3] = ["FELIX_LOG_LEVEL", "FELIX_LOG_FORMAT", "FELIX_FAILPOINT_CLOCK"];

/// Placeholders for required flags, when the broker only validates its settings.
const STAND_INS: [&str; 4] = [
    "--quic-bind=127.0.0.1:0",
    "--node-id=dev",
    "--controlplane-url=http://127.0.0.1:1",
    "--node-token=none",
];

/// How a server is started.
#[derive(Clone, Debug)]
pub struct Launch {
    /// The name in messages.
    pub name: &'static str,
    pub program: PathBuf,
    pub arguments: Vec<OsString>,
    pub environment: Vec<(&'static str, String)>,
    pub ready_file: PathBuf,
    pub log_file: PathBuf,
}

/// A started server whose exit has not been seen yet.
pub struct Server {
    name: &'static str,
    child: Child,
    pid: u32,
    started: Instant,
    ready_file: PathBuf,
    log_file: PathBuf,
}

/// Finds a server binary next to this one, or in `FELIX_BIN_DIR`.
///
/// # Errors `Other`, naming the path that was tried.
pub fn find_program(name: &str) -> Outcome<PathBuf> {
    let folder = match std::env::var_os(BIN_DIR_ENV).filter(|folder| !folder.is_empty()) {
        Some(folder) => PathBuf::from(folder),
        None => {
            let current_exe = std::env::current_exe().map_err(|error| Failure::other(error.to_string()))?;
            current_exe.parent().map(Path::to_owned).unwrap_or_default()
        }
    };
    let program = folder.join(name);
    if program.is_file() {
        Ok(program)
    } else {
        Err(Failure::other(format!(
            "cannot find {name} in {}; install it, or set {BIN_DIR_ENV}",
            folder.display()
        )))
    }
}

/// Removes the variables meant for CLI commands from a server's environment.
pub fn forget_settings(command: &mut std::process::Command) {
    for (name, _) in std::env::vars_os() {
        let ours = name.to_string_lossy().starts_with("FELIX_");
        if ours && !PASSED_ON.iter().any(|passed| name == *passed) {
            command.env_remove(name);
        }
    }
}

/// Has the broker validate settings without starting, so that an invalid one is reported in one line before anything
/// runs. A missing binary is reported later, at startup.
///
/// # Errors `Usage` with the broker's message.
pub fn check_broker_settings(settings: &BTreeMap<String, String>) -> Outcome {
    let Ok(program) = find_program("felix-broker") else { return Ok(()) };
    let mut command = std::process::Command::new(program);
    command.args(["config", "print"]).args(STAND_INS);
    command.args(settings.iter().map(|(key, value)| format!("--{}={value}", key.replace('_', "-"))));
    forget_settings(&mut command);
    // A variable, so that `settings` can override it.
    command.env("FELIX_DATA_DIR", "/nonexistent");
    let Ok(output) = command.output() else { return Ok(()) };
    if output.status.success() {
        return Ok(());
    }
    Err(Failure::usage(format!("--set: {}", refusal_in(&String::from_utf8_lossy(&output.stderr)))))
}

/// The broker's error as one line: its only line, or the lines below a heading.
fn refusal_in(said: &str) -> String {
    let mut lines = said.lines().filter(|line| !line.trim().is_empty() && !line.starts_with("warning: "));
    let first = lines.next().unwrap_or("the broker refuses them");
    if first.ends_with(':') {
        return lines.map(str::trim).collect::<Vec<_>>().join("; ");
    }
    let setting = |line: &str, before| Some(line.split_once(before)?.1.split('\'').next()?.replace('-', "_"));
    if let Some(unknown) = setting(first, "unexpected argument '--") {
        let similar = lines.find_map(|line| setting(line, "similar argument exists: '--"));
        let hint = similar.map(|key| format!("; did you mean `{key}`?")).unwrap_or_default();
        return format!("unknown setting `{unknown}`{hint}");
    }
    let fronts = ["felix-broker: ", "error: "];
    fronts.iter().fold(first, |said, front| said.strip_prefix(front).unwrap_or(said)).to_owned()
}

impl Launch {
    /// Starts the server. Call this on a thread that lives as long as the process, because the server dies with that
    /// thread.
    ///
    /// # Errors `Other` if the process or its log file cannot be created.
    pub fn start(&self) -> Outcome<Server> {
        // Remove an earlier process's ready file.
        match std::fs::remove_file(&self.ready_file) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(file_failure(&self.ready_file)(error));
            }
            _ => {}
        }
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(&self.log_file)
            .map_err(file_failure(&self.log_file))?;
        let current_exe = std::env::current_exe().map_err(|error| Failure::other(error.to_string()))?;
        let mut command = Command::new(current_exe);
        command
            .arg(tied::COMMAND)
            .arg(std::process::id().to_string())
            .arg(&self.program)
            // The remaining arguments are the server's, even if one of our flags has the same name.
            .arg("--")
            .args(&self.arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .process_group(0)
            .kill_on_drop(true);
        forget_settings(command.as_std_mut());
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        let child = command.spawn().map_err(file_failure(&self.program))?;
        let pid = child.id().ok_or_else(|| Failure::other("the process has no id"))?;
        Ok(Server {
            name: self.name,
            child,
            pid,
            started: Instant::now(),
            ready_file: self.ready_file.clone(),
            log_file: self.log_file.clone(),
        })
    }
}

impl Server {
    pub fn pid(&self) -> u32 {
        self.pid
    }

    pub fn age(&self) -> Duration {
        self.started.elapsed()
    }

    /// Whether it was killed or shut down on request, rather than having crashed.
    pub fn was_stopped(&mut self) -> bool {
        let status = self.child.try_wait().ok().flatten();
        status.is_some_and(|status| status.success() || status.signal() == Some(Signal::KILL.as_raw()))
    }

    /// Waits for the ready file and returns its contents.
    ///
    /// # Errors `Other` with the end of the server's log, if it exited or timed out.
    pub async fn ready<T: DeserializeOwned>(&mut self) -> Outcome<T> {
        let deadline = self.started + READY_TIMEOUT;
        loop {
            if let Ok(text) = std::fs::read(&self.ready_file) {
                return serde_json::from_slice(&text).map_err(file_failure(&self.ready_file));
            }
            tokio::select! {
                status = self.ended() => return Err(self.explain(&format!("ended ({status})"))),
                () = tokio::time::sleep(LOOK_PAUSE) => {}
            }
            if Instant::now() >= deadline {
                return Err(self.explain(&format!("was not ready within {} s", READY_TIMEOUT.as_secs())));
            }
        }
    }

    /// Waits for the server to exit, and describes how. Cancel-safe.
    pub async fn ended(&mut self) -> String {
        match self.child.wait().await {
            Ok(status) => describe(status),
            Err(error) => error.to_string(),
        }
    }

    /// Sends SIGKILL and waits for the exit.
    pub async fn kill(&mut self) {
        // Killing fails only for a process that is gone.
        let _ = self.child.kill().await;
    }

    /// Sends SIGTERM and waits, killing the server after `budget`. Returns true if it shut down gracefully.
    pub async fn stop(mut self, budget: Duration) -> bool {
        // An error means that it ended already.
        if let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) {
            let _ = kill_process(pid, Signal::TERM);
        }
        match tokio::time::timeout(budget, self.child.wait()).await {
            Ok(status) => status.is_ok_and(|status| status.success()),
            Err(_) => {
                self.kill().await;
                false
            }
        }
    }

    fn explain(&self, what: &str) -> Failure {
        let tail = tail(&self.log_file);
        Failure::other(format!("{} {what}; the end of {}:\n{tail}", self.name, self.log_file.display()))
    }
}

fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("status {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => "for no known reason".to_owned(),
    }
}

/// The last lines of a log.
fn tail(path: &Path) -> String {
    let read = || {
        let mut file = std::fs::File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok::<_, std::io::Error>(String::from_utf8_lossy(&bytes).into_owned())
    };
    let text = read().unwrap_or_default();
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    let shown = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
    shown.iter().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_log_is_a_few_whole_lines() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let text: String = (0..2_000).map(|line| format!("line {line}\n")).collect();
        std::fs::write(&path, text).unwrap();
        let shown = tail(&path);
        assert_eq!(shown.lines().count(), LOG_TAIL_LINES);
        assert!(shown.ends_with("line 1999"));
        assert_eq!(tail(&folder.path().join("missing")), "");
    }

    #[test]
    fn a_rejected_setting_is_reported_in_one_line() {
        assert_eq!(
            refusal_in("warning: w\nfelix-broker: cannot be used:\n  a is 1\n  b is 2\n"),
            "a is 1; b is 2"
        );
        assert_eq!(refusal_in("error: unexpected argument '--x' found\n\nUsage: u\n"), "unknown setting `x`");
        assert_eq!(
            refusal_in(
                "error: unexpected argument '--a-bb' found\n\n  tip: a similar argument exists: '--a-b'\n"
            ),
            "unknown setting `a_bb`; did you mean `a_b`?"
        );
        assert_eq!(refusal_in("felix-broker: --spin-us: no number\n"), "--spin-us: no number");
    }

    #[test]
    fn a_program_that_is_not_there_is_named_with_its_folder() {
        let message = find_program("felix-nothing").unwrap_err().message;
        assert!(message.contains("felix-nothing") && message.contains(BIN_DIR_ENV), "{message}");
    }
}
