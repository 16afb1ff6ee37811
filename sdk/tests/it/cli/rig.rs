//! Runs `felix` against a scripted broker.

use std::io::{BufRead, BufReader, Read, Write, read_to_string};
use std::process::Child;

use felix_sdk::Bytes;

use crate::cli::{Done, Place, within};
use crate::fake::{FakeBroker, TENANT, TOKEN};

/// A broker with a durable stream, and what `felix` needs to reach it.
pub struct Rig {
    pub broker: FakeBroker,
    pub place: Place,
    /// The flags that select the broker.
    target: String,
}

impl Rig {
    pub async fn start(shards: u32) -> Rig {
        let broker = FakeBroker::durable(shards).await;
        let place = Place::new();
        let (address, ca) = (broker.addr, place.write("ca.pem", broker.ca_pem()));
        let target =
            format!("--brokers {address} --tenant {TENANT} --token {TOKEN} --namespace ns --ca-file {ca}");
        Rig { broker, place, target }
    }

    /// `felix` with all pipes.
    pub fn felix(&self, line: &str) -> Child {
        self.place.spawn(&format!("{} {line}", self.target))
    }

    /// Runs `felix` to its end without an input.
    pub async fn run(&self, line: &str) -> Done {
        ended(self.felix(line)).await
    }

    /// Runs `felix` to its end.
    pub async fn pipe(&self, line: &str, input: impl AsRef<[u8]>) -> Done {
        let mut child = self.felix(line);
        // A command that does not read its input may have ended.
        let _ = child.stdin.take().unwrap().write_all(input.as_ref());
        ended(child).await
    }

    pub fn log(&self) -> Vec<String> {
        let state = self.broker.state.lock();
        state.records[0].iter().map(|record| String::from_utf8(record.to_vec()).unwrap()).collect()
    }

    pub fn put(&self, numbers: std::ops::Range<u32>) {
        self.broker.state.change(|s| s.records[0].extend(numbers.map(|n| Bytes::from(n.to_string()))));
    }
}

/// Waits while the broker's tasks go on.
pub async fn ended(child: Child) -> Done {
    within("the end of the command", tokio::task::spawn_blocking(|| Done::from(child))).await.unwrap()
}

/// The next line of a pipe.
pub async fn line<R: Read + Send + 'static>(mut from: BufReader<R>) -> (BufReader<R>, String) {
    let reading = tokio::task::spawn_blocking(move || {
        let mut line = String::new();
        from.read_line(&mut line).unwrap();
        (from, line)
    });
    within("a line", reading).await.unwrap()
}

/// Asserts that the next line of a pipe begins with `start`. A `start` that ends in a newline is the whole line.
pub async fn expect_line<R: Read + Send + 'static>(from: BufReader<R>, start: &str) -> BufReader<R> {
    let (from, text) = line(from).await;
    assert!(text.starts_with(start), "expected {start:?}, found {text:?}");
    from
}

/// Everything that is left in a pipe.
pub async fn rest(from: impl Read + Send + 'static) -> String {
    within("the end of a pipe", tokio::task::spawn_blocking(|| read_to_string(from))).await.unwrap().unwrap()
}

pub fn lines(numbers: std::ops::Range<u32>) -> String {
    numbers.map(|number| format!("{number}\n")).collect()
}
