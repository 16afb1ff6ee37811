//! Runs the command of `felix group poll --exec` for one job. Scope: per run of the command.
//! Invariants: nothing of the record becomes part of the command line; the command gets the whole value, even if this
//! process dies; a signal from the terminal does not reach the command.
//! Not here: settling the job (`exec`).

use std::ffi::OsStr;
use std::io::{self, PipeReader, Read, Seek, Write};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use bytes::Bytes;
use felix_sdk_client::{Job, Record};
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::record::Fields;
use tokio::process::{Child, Command};
use tokio::sync::watch;

use super::GroupArgs;

/// How much of the end of standard error goes into a reason. With the status, it fits the broker's 512 bytes.
const TAIL_BYTES: usize = 400;
/// A process that the command has left behind may keep standard error open.
const TAIL_WAIT: Duration = Duration::from_secs(1);
/// The statuses of a shell that could not execute or find a program.
const NOT_STARTED: [i32; 2] = [126, 127];
const KEY_VARIABLE: &str = "FELIX_JOB_KEY";

/// How a run ended.
pub enum Ended {
    Succeeded,
    Failed(String),
    /// The fault is not the job's, so every other job would fail too.
    NotStarted(String),
    Cancelled,
}

/// A command line for the system's shell.
pub struct Shell {
    line: String,
    group: GroupArgs,
}

impl Shell {
    /// # Errors `Usage` for a line that would acknowledge or fail every job without running anything.
    pub async fn new(line: &str, group: GroupArgs) -> Outcome<Shell> {
        if line.trim().is_empty() {
            return Err(Failure::usage("--exec: the command is empty"));
        }
        if cfg!(unix) {
            let parsed = Command::new("/bin/sh").args(["-n", "-c", line]).stdin(Stdio::null()).output().await;
            let parsed = parsed.map_err(|error| Failure::other(format!("--exec needs /bin/sh: {error}")))?;
            if !parsed.status.success() {
                let message = String::from_utf8_lossy(&parsed.stderr);
                return Err(Failure::usage(format!("--exec: {}", message.trim())));
            }
        }
        Ok(Shell { line: line.to_owned(), group })
    }

    /// Runs the command to its end, or kills it and its children when `cancelled` completes.
    pub async fn run(&self, job: &Job, cancelled: impl Future<Output = ()>) -> Ended {
        let (mut child, mut tail) = match self.spawn(job) {
            Ok(spawned) => spawned,
            Err(error) if error.kind() == io::ErrorKind::ArgumentListTooLong => {
                return Ended::Failed("the key and headers are too large for the environment".to_owned());
            }
            Err(error) => return Ended::NotStarted(error.to_string()),
        };
        let status = tokio::select! {
            biased;
            status = child.wait() => status,
            () = cancelled => {
                kill(&mut child).await;
                return Ended::Cancelled;
            }
        };
        let _ = tokio::time::timeout(TAIL_WAIT, async { while tail.changed().await.is_ok() {} }).await;
        match status {
            Ok(status) if status.success() => Ended::Succeeded,
            Ok(status) if status.code().is_some_and(|code| NOT_STARTED.contains(&code)) => {
                Ended::NotStarted(reason(status, &tail.borrow()))
            }
            Ok(status) => Ended::Failed(reason(status, &tail.borrow())),
            Err(error) => Ended::Failed(format!("cannot wait for the command: {error}")),
        }
    }

    /// Returns the process, and the end of its standard error so far.
    fn spawn(&self, job: &Job) -> io::Result<(Child, watch::Receiver<Vec<u8>>)> {
        // With a pipe, a command that outlives this process would take a part of the value for all of it.
        let mut input = tempfile::tempfile()?;
        input.write_all(&job.delivery.payload)?;
        input.rewind()?;
        let (errors, error_writer) = io::pipe()?;
        let (tail_sender, tail) = watch::channel(Vec::new());
        std::thread::Builder::new().spawn(move || forward(errors, &tail_sender))?;
        let (mut command, claim) = (shell_command(&self.line), job.delivery.claim);
        command.stdin(input).stderr(error_writer).kill_on_drop(true).envs([
            ("FELIX_JOB_ID", job.id()),
            ("FELIX_JOB_STREAM", self.group.stream.clone()),
            ("FELIX_JOB_GROUP", self.group.group.clone()),
            ("FELIX_JOB_SHARD", claim.shard.to_string()),
            ("FELIX_JOB_OFFSET", claim.offset.to_string()),
            ("FELIX_JOB_ATTEMPT", claim.attempts.to_string()),
            ("FELIX_JOB_METADATA", metadata(&job.record)),
        ]);
        match job.record.key.as_deref().and_then(variable) {
            Some(key) => command.env(KEY_VARIABLE, key),
            None => command.env_remove(KEY_VARIABLE),
        };
        Ok((command.spawn()?, tail))
    }
}

#[cfg(unix)]
fn shell_command(line: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", line]).process_group(0);
    command
}

#[cfg(windows)]
fn shell_command(line: &str) -> Command {
    const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;
    let mut command = Command::new("cmd");
    command.arg("/C").raw_arg(line).creation_flags(CREATE_NEW_PROCESS_GROUP);
    command
}

async fn kill(child: &mut Child) {
    #[cfg(unix)]
    if let Some(leader) = child.id().and_then(|id| rustix::process::Pid::from_raw(id.cast_signed())) {
        // It fails only if they have all exited.
        let _ = rustix::process::kill_process_group(leader, rustix::process::Signal::KILL);
    }
    let _ = child.kill().await;
}

/// `None` for bytes that are not text, or that an environment variable cannot hold.
fn variable(bytes: &[u8]) -> Option<&OsStr> {
    str::from_utf8(bytes).ok().filter(|text| !text.contains('\0')).map(OsStr::new)
}

/// The fields of `--output json`, without the payload.
fn metadata(record: &Record) -> String {
    let mut record = record.clone();
    record.value = record.value.as_ref().map(|_| Bytes::new());
    let mut fields = serde_json::json!(Fields(&record));
    if let Some(fields) = fields.as_object_mut() {
        fields.remove("payload");
    }
    fields.to_string()
}

/// Copies the command's standard error to ours, and keeps its end.
fn forward(mut errors: PipeReader, tail: &watch::Sender<Vec<u8>>) {
    let mut buffer = [0; 4_096];
    while let Ok(count @ 1..) = errors.read(&mut buffer) {
        tail.send_modify(|tail| {
            tail.extend_from_slice(&buffer[..count]);
            tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
        });
        // The job does not depend on whether anyone reads it.
        let _ = io::stderr().write_all(&buffer[..count]);
    }
}

fn reason(status: ExitStatus, tail: &[u8]) -> String {
    let status = status.code().map_or_else(|| status.to_string(), |code| format!("exit status {code}"));
    match String::from_utf8_lossy(tail).trim() {
        "" => status,
        tail => format!("{status}: {tail}"),
    }
}
