//! A `felix dev` for one test, and the SDK's clients of it. Invariants: it stops with the test, even if the test fails.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use felix_bench::{Cluster, Ready};
use felix_sdk::{Client, Event, Gap, SubscribeError, Subscription};
use serde_json::Value;
use tempfile::TempDir;

use super::DEADLINE;

/// A running `felix dev`. A failed test keeps its directory.
pub struct Dev {
    pub broker: Cluster,
    directory: TempDir,
}

impl Dev {
    /// Starts it with four cores and creates an in-memory stream `s` of `shards` shards.
    pub fn start(shards: u32, extra_args: &[&str]) -> Dev {
        Dev::with_cores(4, shards, extra_args)
    }

    /// The same with any number of cores.
    pub fn with_cores(cores: u16, shards: u32, extra_args: &[&str]) -> Dev {
        let dev = Dev::launch(cores, extra_args);
        dev.broker.create_stream("s", shards).unwrap_or_else(|error| panic!("{error}"));
        dev
    }

    /// Starts it with unpinned cores that do not spin, since they share CPUs with the test.
    pub fn launch(cores: u16, extra_args: &[&str]) -> Dev {
        Dev::launch_from(None, cores, extra_args)
    }

    /// `servers` is a directory with stand-ins for `felix-broker` and `felix-ctrl`.
    pub fn launch_from(servers: Option<&Path>, cores: u16, extra_args: &[&str]) -> Dev {
        let directory = tempfile::tempdir().unwrap();
        let args = [&["--set=pin=false", "--set=spin_us=0"], extra_args].concat();
        let broker = Cluster::start_from(servers, directory.path(), &format!("0-{}", cores - 1), &args);
        Dev { broker: broker.unwrap_or_else(|error| panic!("{error}")), directory }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// A `felix` command that is connected to this cluster.
    pub fn command(&self, line: &str) -> Command {
        let mut command = self.broker.command();
        command.args(line.split(' ')).stdout(Stdio::piped());
        command
    }

    /// The exit code, standard output and standard error of a command.
    pub fn output(&self, line: &str) -> (Option<i32>, String, String) {
        let output = self.command(line).output().unwrap();
        let [stdout, stderr] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
        (output.status.code(), stdout, stderr)
    }

    /// Standard output and standard error of a command that succeeds.
    #[track_caller]
    pub fn run(&self, line: &str) -> (String, String) {
        let (code, stdout, stderr) = self.output(line);
        assert_eq!(code, Some(0), "{line}: {stderr}");
        (stdout, stderr)
    }

    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --output json")).0).unwrap()
    }

    /// Asserts that a command fails with a message that contains `words`, and returns its exit code.
    #[track_caller]
    pub fn fails(&self, line: &str, words: &str) -> i32 {
        let (code, _, stderr) = self.output(line);
        assert!(code != Some(0) && stderr.contains(words), "{line}: {code:?}, {stderr}");
        code.unwrap()
    }

    /// A client that reads its token from the file which `felix dev` renews.
    pub async fn client(&self) -> Client {
        let ready = self.broker.ready();
        client_of(ready, ready.broker_addr)
            .await
            .unwrap_or_else(|error| panic!("{error}\n{}", self.broker.log()))
    }

    /// Kills the broker and waits until `felix dev` has started another one on the same port.
    pub fn restart_broker(&mut self) {
        let address = self.broker.ready().broker_addr;
        self.broker.kill_broker().unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(self.broker.ready().broker_addr, address);
    }

    /// The broker's metrics, by name with labels.
    pub fn metrics(&self) -> BTreeMap<String, f64> {
        let url = format!("{}/metrics", self.broker.ready().metrics_url.as_ref().unwrap());
        let text = ureq::get(url).call().unwrap().body_mut().read_to_string().unwrap();
        let value =
            |line: &str| Some((line.rsplit_once(' ')?.0.to_owned(), line.rsplit_once(' ')?.1.parse().ok()?));
        text.lines().filter(|line| !line.starts_with('#')).filter_map(value).collect()
    }

    /// The sum of the metrics whose names contain `name`.
    pub fn metric(&self, name: &str) -> u64 {
        self.metrics().iter().filter(|(key, _)| key.contains(name)).map(|(_, value)| *value as u64).sum()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.directory.disable_cleanup(true);
            eprintln!("the logs are in {}", self.directory.path().display());
        }
    }
}

/// A client of a `felix dev` that starts from the broker at `seed`.
pub async fn client_of(ready: &Ready, seed: SocketAddr) -> Result<Client, felix_sdk::Error> {
    builder_of(ready, seed).connect().await
}

pub fn builder_of(ready: &Ready, seed: SocketAddr) -> felix_sdk::ClientBuilder {
    Client::builder()
        .broker(seed.to_string())
        .ca_file(&ready.ca_file)
        .token_file(&ready.token_file)
        .tenant(ready.tenant.clone())
        .namespace(ready.namespace.clone())
}

/// The items that a subscription has delivered.
#[derive(Debug, Default)]
pub struct Read {
    /// By shard, in the order they came.
    pub events: BTreeMap<u32, Vec<Event>>,
    pub gaps: Vec<Gap>,
    pub count: usize,
}

impl Read {
    /// Takes items until `done` holds.
    pub async fn until(&mut self, from: &mut Subscription, done: impl Fn(&Read) -> bool) {
        let reading = async {
            while !done(self) {
                match from.next().await.expect("the subscription goes on") {
                    Ok(event) => {
                        self.count += 1;
                        self.events.entry(event.shard).or_default().push(event);
                    }
                    Err(SubscribeError::Gap(gap)) => self.gaps.push(gap),
                    Err(error) => panic!("{error}"),
                }
            }
        };
        let ended = tokio::time::timeout(DEADLINE, reading).await;
        assert!(ended.is_ok(), "{} records and {} gaps", self.count, self.gaps.len());
    }

    /// Every record, shard by shard.
    pub fn payloads(&self) -> impl Iterator<Item = &[u8]> {
        self.events.values().flatten().map(|event| &event.payload[..])
    }

    /// Asserts that offsets are consecutive in every shard.
    pub fn assert_dense(&self) {
        for (shard, events) in &self.events {
            let offsets: Vec<u64> = events.iter().map(|e| e.offset.expect("an offset").get()).collect();
            assert!(offsets.windows(2).all(|w| w[1] == w[0] + 1), "shard {shard}: {offsets:?}");
        }
    }
}
