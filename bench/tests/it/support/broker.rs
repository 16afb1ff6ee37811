//! `felix-broker` as a process, with the directory and the port that all of its starts share.
//! Invariants: a broker that panicked, or exited without the test's doing, fails the test. A failed test keeps the directory.

use std::fmt::Debug;
use std::fs;
use std::net::SocketAddr;
use std::ops::RangeBounds;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};

use felix_bench::binary;
use felix_harness::{Server, until, wait_for};
use tempfile::TempDir;

use super::port::Port;
use super::raw::Raw;

pub const NODE: &str = "b";

/// Logged by a broker that starts while the kernel, or another process, still holds its predecessor's port.
const PORT_IN_USE: &str = "is in use by another process";
/// Logged when an operation has taken 5 s.
const DISK_IS_SLOW: &str = "the disk is not responding";

const FLAGS: [&str; 7] = [
    "--fsync=periodic",
    // Every core preallocates four commit slots when it starts.
    "--commit-slot-bytes=1MiB",
    "--cores=0,1",
    "--pin=false",
    "--spin-us=0",
    "--metrics-bind=127.0.0.1:0",
    "--max-connections-per-ip=100000",
];

pub struct Broker {
    process: Option<Server>,
    pub addr: SocketAddr,
    /// The hard limit on open files from the next start on.
    pub descriptor_limit: Option<u32>,
    flags: Vec<String>,
    _port: Port,
    directory: TempDir,
}

impl Broker {
    /// A broker that has not started yet. Each of `flags` replaces an earlier or usual flag of the same name.
    pub fn new(control_plane_url: &str, node_token: &str, flags: &[&str]) -> Broker {
        let (port, directory) = (Port::udp(0).unwrap(), tempfile::tempdir().unwrap());
        let (addr, root) = (port.address(), directory.path().display());
        let own = format!(
            "--node-id={NODE} --quic-bind={addr} --controlplane-url={control_plane_url} --data-dir={root}/data \
             --node-token-file={root}/node.token --ready-file={root}/broker.json --tls-cert-export={root}/broker.pem"
        );
        let mut broker =
            Broker { process: None, addr, descriptor_limit: None, flags: Vec::new(), _port: port, directory };
        own.split(' ').chain(FLAGS).chain(flags.iter().copied()).for_each(|flag| broker.set(flag));
        fs::write(broker.path("node.token"), node_token).unwrap();
        broker
    }

    fn set(&mut self, flag: &str) {
        self.flags.retain(|earlier| earlier.split('=').next() != flag.split('=').next());
        self.flags.push(flag.to_owned());
    }

    /// Writes a new certificate and key. From its next start on, the broker uses these files instead of generating its own.
    pub fn write_certificate(&mut self) {
        let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        fs::write(self.path("broker.key"), generated.signing_key.serialize_pem()).unwrap();
        fs::write(self.path("broker.pem"), generated.cert.pem()).unwrap();
        self.flags.retain(|flag| !flag.starts_with("--tls-cert-export"));
        self.set(&format!("--tls-cert={}", self.path("broker.pem").display()));
        self.set(&format!("--tls-key={}", self.path("broker.key").display()));
    }

    /// The broker's command under a shell script that ends in `exec "$@"`.
    pub fn command(&self, script: &str) -> Command {
        let mut command = Command::new("/bin/sh");
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        command.args(["-c", script, "sh"]).arg(binary("felix-broker").unwrap()).args(&self.flags);
        command
    }

    /// Starts a process for the caller to end, and waits until it serves or exits. The kernel may hold a killed
    /// process's port for some milliseconds, in which case the start is retried.
    pub fn launch(&self, failpoint: Option<&str>) -> Result<Server, ExitStatus> {
        let limit = self.descriptor_limit.map(|limit| format!("ulimit -n {limit} && ")).unwrap_or_default();
        let mut command = self.command(&format!("{limit}exec \"$@\""));
        command.envs(failpoint.map(|failpoint| ("FELIX_FAILPOINT", failpoint)));
        wait_for("the broker's port", || {
            let logged = self.log().len();
            let started =
                Server::try_start(&mut command, &self.path("broker.json"), &self.path("broker.log"));
            (started.is_ok() || !self.log()[logged..].contains(PORT_IN_USE)).then_some(started)
        })
    }

    /// Starts it and waits until it serves.
    pub fn start(&mut self) {
        assert!(self.process.is_none(), "the broker is running");
        let process = self
            .launch(None)
            .unwrap_or_else(|status| panic!("the broker ended with {status}\n{}", self.log()));
        self.addr = process.field("broker_addr").parse().unwrap();
        self.process = Some(process);
    }

    /// Shuts it down gracefully, which must succeed.
    pub fn stop(&mut self) {
        self.take().stop();
    }

    pub fn kill(&mut self) {
        self.take().kill();
    }

    /// Kills it and starts it again.
    pub fn restart(&mut self) {
        self.kill();
        self.start();
    }

    /// Waits for it to exit.
    pub fn ended(&mut self) -> ExitStatus {
        self.take().wait()
    }

    fn take(&mut self) -> Server {
        self.process.take().expect("a running broker")
    }

    pub fn process(&self) -> &Server {
        self.process.as_ref().expect("a running broker")
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The certificate that clients trust.
    pub fn certificate(&self) -> String {
        fs::read_to_string(self.path("broker.pem")).unwrap()
    }

    pub async fn connect(&self) -> Result<Raw, quinn::ConnectionError> {
        Raw::connect(self.addr, &self.certificate()).await
    }

    /// Memory it uses now, in MiB.
    pub fn memory_mib(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.process().id())).unwrap();
        let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:")).unwrap();
        line.split_whitespace().next().unwrap().parse::<u64>().unwrap() / 1_024
    }

    /// The sum over all cores of a metric, by its name without labels; `None` if it is missing.
    pub fn metric(&self, name: &str) -> Option<u64> {
        self.process().find_metric(name).map(|sum| sum as u64)
    }

    /// Waits until a metric is present and in this range.
    pub async fn until_metric(&self, name: &str, wanted: impl RangeBounds<u64> + Debug) {
        let is_reached = async || self.metric(name).is_some_and(|sum| wanted.contains(&sum));
        until(&format!("{name} in {wanted:?}"), is_reached).await;
    }

    /// The directories of the logs on its disk, sorted.
    pub fn logs(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.path("data/log/shards")).into_iter().flatten();
        let mut logs = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
        logs.sort();
        logs
    }

    /// The output of every start so far.
    pub fn log(&self) -> String {
        fs::read_to_string(self.path("broker.log")).unwrap_or_default()
    }

    /// Asserts that it has logged no error. A broker that started too early may have logged that its port is in use,
    /// and one on a busy machine that its disk is slow. A disk that never responds still fails the test's deadline.
    pub fn assert_no_complaint(&self) {
        let is_harmless = |line: &str| line.contains(PORT_IN_USE) || line.contains(DISK_IS_SLOW);
        assert_eq!(self.log().lines().find(|line| line.contains("ERROR") && !is_harmless(line)), None);
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        let ended = self.process.take().and_then(|mut process| process.ended());
        let log = self.log();
        let has_died = ended.is_some() || log.contains("panicked");
        if has_died || std::thread::panicking() {
            self.directory.disable_cleanup(true);
            eprintln!("the broker's directory is kept: {}", self.directory.path().display());
        }
        assert!(!has_died || std::thread::panicking(), "the broker died, {ended:?}: {log}");
    }
}
