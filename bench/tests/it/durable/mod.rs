//! A broker with durable streams that is killed and restarted on the same directory. Scope: one `Stage` per test.
//! Owns: the control plane, the directory, and the port and certificate that every start of the broker has.
//! Invariants: at most one broker runs; it ends with the stage. When the test fails, the directory is kept and named.
//! Not here: what is published (`ledger`), what is asserted.

pub mod ledger;
pub mod places;
pub mod reading;
pub mod writing;

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use felix_control::{Retention, StreamCreate};
pub use felix_harness::{DEADLINE, Server};
use felix_sdk::Client;
use rustix::process::{Pid, Resource, Rlimit, Signal, prlimit};
use tempfile::TempDir;

use crate::support::cluster::{NAMESPACE, NODE, TENANT, broker_command};
use crate::support::control_plane::{ControlPlane, stream_row};
use crate::support::port::Port;

/// The pause of readers and writers between attempts.
const LOOK: Duration = Duration::from_millis(2);
/// Logged by a broker that starts while the kernel, or another process, still holds its predecessor's port.
const PORT_IN_USE: &str = "is in use by another process";
/// Logged when an operation has taken 5 s.
const DISK_IS_SLOW: &str = "the disk is not responding";

/// Logs of small files, so that rolls, spills and recycling come often.
pub const SMALL_FILES: [&str; 7] = [
    "--fsync=on_commit",
    "--segment-bytes=1MiB",
    "--commit-slot-bytes=1MiB",
    "--sub-queue-policy=block",
    "--disk-low=64MiB",
    "--log-memory=32MiB",
    "--retention-check-ms=100",
];

/// A control plane and a data directory, on which a test starts and kills brokers.
pub struct Stage {
    pub control_plane: ControlPlane,
    /// The hard limit on open files for brokers started from now on.
    pub descriptor_limit: Option<u32>,
    folder: TempDir,
    args: Vec<String>,
    port: Port,
}

impl Stage {
    /// A control plane with the tenant; no broker yet. `args` are the broker's at every start.
    pub fn set(args: &[&str]) -> Stage {
        let folder = tempfile::tempdir().unwrap();
        let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        std::fs::write(folder.path().join("leaf.pem"), generated.cert.pem()).unwrap();
        std::fs::write(folder.path().join("leaf.key"), generated.signing_key.serialize_pem()).unwrap();
        let control_plane = ControlPlane::start(folder.path());
        control_plane.tenant(TENANT, NAMESPACE);
        let mut args: Vec<String> = args.iter().map(|&arg| arg.to_owned()).collect();
        for (flag, name) in [("--tls-cert", "leaf.pem"), ("--tls-key", "leaf.key")] {
            args.push(format!("{flag}={}", folder.path().join(name).display()));
        }
        Stage { control_plane, descriptor_limit: None, folder, args, port: Port::udp(0).unwrap() }
    }

    /// Starts the broker and waits until it serves. `failpoint` is its `FELIX_FAILPOINT`. The kernel may hold a killed
    /// process's port for some milliseconds, in which case the start is retried.
    ///
    /// # Errors
    /// The broker exited before it served.
    pub fn start(&mut self, failpoint: Option<&str>) -> Result<Server, ExitStatus> {
        let end = Instant::now() + DEADLINE;
        loop {
            let said = self.log().len();
            let started = self.start_once(failpoint);
            let in_use = || self.log()[said..].contains(PORT_IN_USE);
            if started.is_ok() || Instant::now() > end || !in_use() {
                return started;
            }
        }
    }

    fn start_once(&mut self, failpoint: Option<&str>) -> Result<Server, ExitStatus> {
        let bind = format!("--quic-bind={}", self.port.address());
        let args: Vec<&str> = self.args.iter().map(String::as_str).chain([bind.as_str()]).collect();
        let mut command = broker_command(
            &self.folder,
            &self.control_plane.url,
            &self.control_plane.node_token(NODE),
            &args,
        );
        if let Some(limit) = self.descriptor_limit {
            let broker = std::mem::replace(&mut command, Command::new("/bin/sh"));
            command.env_clear().args(["-c", &format!("ulimit -n {limit} && exec \"$@\""), "sh"]);
            command.arg(broker.get_program()).args(broker.get_args());
        }
        if let Some(failpoint) = failpoint {
            command.env("FELIX_FAILPOINT", failpoint);
        }
        Server::try_start(&mut command, &self.path("broker.json"), &self.path("broker.log"))
    }

    /// Starts the broker without a failpoint.
    pub fn start_well(&mut self) -> Server {
        let started = self.start(None);
        started.unwrap_or_else(|status| panic!("the broker ended with {status}\n{}", self.log()))
    }

    /// Creates a durable stream.
    pub fn stream(&self, name: &str, shards: u32) {
        let row = StreamCreate { durable: Some(true), ..stream_row(name, shards) };
        let (status, body) = self.control_plane.try_stream_of(TENANT, NAMESPACE, &row);
        assert!(status < 300, "{status} {body}");
    }

    /// Creates a durable stream that retains at most `bytes` per shard.
    pub fn stream_of_bytes(&self, name: &str, shards: u32, bytes: u64) {
        let retention = Retention { max_size_bytes: Some(bytes), max_age_seconds: None };
        let row = StreamCreate { durable: Some(true), retention, ..stream_row(name, shards) };
        let (status, body) = self.control_plane.try_stream_of(TENANT, NAMESPACE, &row);
        assert!(status < 300, "{status} {body}");
    }

    /// Deletes a stream.
    pub fn delete(&self, name: &str) {
        let (status, body) = self.control_plane.delete_stream(TENANT, NAMESPACE, name);
        assert!(status < 300, "{status} {body}");
    }

    /// Sets a stream's retention in bytes per shard.
    pub fn keep_bytes(&self, name: &str, bytes: u64) {
        let retention = serde_json::json!({"retention": {"max_size_bytes": bytes}});
        let (status, body) = self.control_plane.patch_stream(TENANT, NAMESPACE, name, &retention);
        assert!(status < 300, "{status} {body}");
    }

    /// A client with a token for the next hour.
    pub async fn client(&self) -> Client {
        let all = format!("stream:{TENANT}/*/*");
        let rights = [format!("stream.publish:{all}"), format!("stream.subscribe:{all}")];
        let token = self.control_plane.token(TENANT, "app", &[&rights[0], &rights[1]], 3_600, "felix-broker");
        let end = Instant::now() + DEADLINE;
        loop {
            let connected = Client::builder()
                .broker(self.port.address().to_string())
                .ca_file(self.path("leaf.pem"))
                .token(token.clone())
                .tenant(TENANT)
                .namespace(NAMESPACE)
                .connect()
                .await;
            match connected {
                Ok(client) => return client,
                Err(error) => assert!(Instant::now() < end, "{error}\n{}", self.log()),
            }
        }
    }

    /// A file or directory of the stage.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Directories of logs on the disk, by name.
    pub fn log_folders(&self) -> Vec<String> {
        let of =
            |entry: std::io::Result<std::fs::DirEntry>| entry.unwrap().file_name().into_string().unwrap();
        let mut names: Vec<String> = std::fs::read_dir(self.path("data/log/shards"))
            .map(|dir| dir.map(of).collect())
            .unwrap_or_default();
        names.sort();
        names
    }

    /// The output of every broker so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.path("broker.log")).unwrap_or_default()
    }

    /// Asserts that no broker has panicked or found damage. A broker that started too early may have logged that its
    /// port is in use, and one on a busy machine that its disk is slow. A disk that never responds still fails the
    /// test, through the test's deadline.
    pub fn assert_no_complaint(&self) {
        let log = self.log();
        let bad = |line: &&str| line.contains("panicked") || line.contains("ERROR");
        let harmless = |line: &&str| line.contains(PORT_IN_USE) || line.contains(DISK_IS_SLOW);
        let bad = log.lines().filter(|line| !harmless(line)).find(bad);
        assert!(bad.is_none(), "{}", bad.unwrap_or_default());
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.folder.disable_cleanup(true);
            eprintln!("the folder is kept: {}", self.folder.path().display());
        }
    }
}

/// Changes a running broker's limits on open files.
pub fn set_descriptor_limit(broker: &Server, soft: u64, hard: u64) {
    let limit = Rlimit { current: Some(soft), maximum: Some(hard) };
    prlimit(Pid::from_raw(broker.id().cast_signed()), Resource::Nofile, limit).unwrap();
}

/// Whether SIGKILL ended it.
pub fn was_killed(status: ExitStatus) -> bool {
    status.signal() == Some(Signal::KILL.as_raw())
}
