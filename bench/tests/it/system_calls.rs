//! What the SDK asks of the kernel, against a real broker. strace watches the test's thread, which runs the client.

use std::fs::{File, read_to_string};
use std::process::Command;

use felix_harness::{Process, Signal, until, within};
use felix_sdk::{Bytes, Client, Publisher, Start};
use rustix::process::{PTracer, getpid, set_ptracer};
use tempfile::TempDir;

use crate::slow::failover::network::{isolate, run};
use crate::support::dev::{Dev, Read};

const REQUESTS: usize = 500;
const RECORD_BYTES: usize = 64 << 10;

struct Trace {
    strace: Process,
    directory: TempDir,
}

impl Trace {
    async fn start(options: &[&str]) -> Trace {
        // With Yama, a child may trace its parent only if the parent allows it. Without Yama this fails.
        let _ = set_ptracer(PTracer::ProcessID(getpid()));
        let directory = tempfile::tempdir().unwrap();
        let (log, thread) = (directory.path().join("log"), rustix::thread::gettid().as_raw_nonzero());
        let mut strace = Command::new("strace");
        strace.arg(format!("--attach={thread}")).args(options).arg("-o").arg(directory.path().join("calls"));
        let strace = Process(strace.stderr(File::create(&log).unwrap()).spawn().expect("install strace"));
        until("strace is attached", async || read_to_string(&log).unwrap().contains("attached")).await;
        Trace { strace, directory }
    }

    /// One line for each call.
    fn finish(mut self) -> Vec<String> {
        self.strace.signal(Signal::TERM);
        self.strace.wait();
        read_to_string(self.directory.path().join("calls")).unwrap().lines().map(str::to_owned).collect()
    }
}

/// The calls of the median request. Timers add some to the others.
///
/// The requests run in a task, because tokio makes one more `epoll_wait` before it resumes the future of `block_on`.
async fn median_request(requests: impl Future<Output = ()> + Send + 'static) -> Vec<String> {
    let trace = Trace::start(&[]).await;
    within("the requests", tokio::spawn(requests)).await.unwrap();
    let name = |call: &String| call.split('(').next().unwrap().replace("pwait", "wait");
    let calls = Vec::from_iter(trace.finish().iter().map(name));
    let mut requests = Vec::from_iter(calls.split_inclusive(|call| call == "sendmsg"));
    assert!(requests.len() < 2 * REQUESTS, "{} sends for {REQUESTS} requests", requests.len());
    requests.sort_by_key(|calls| calls.len());
    requests[requests.len() / 2].to_vec()
}

#[tokio::test]
async fn a_lone_request_takes_three_system_calls() {
    let dev = Dev::start(1, &[]);
    dev.broker.create_cache("c", 1).unwrap();
    let client = dev.client().await;
    let (cache, publisher) = (client.cache("c").unwrap(), client.publisher("s").open().await.unwrap());
    cache.put("key", "value", None).await.unwrap();
    let gets = async move {
        for _ in 0..REQUESTS {
            assert!(cache.get("key").await.unwrap().is_some());
        }
    };
    assert_eq!(median_request(gets).await, ["epoll_wait", "recvmmsg", "sendmsg"]);
    let publishes = async move {
        for _ in 0..REQUESTS {
            publisher.send("record", None).await.unwrap().await.unwrap();
        }
    };
    assert_eq!(median_request(publishes).await, ["epoll_wait", "recvmmsg", "sendmsg"]);
}

fn record(number: usize) -> Bytes {
    vec![number as u8; RECORD_BYTES].into()
}

async fn publish(publisher: &Publisher, records: usize) {
    let (all, mut receipts) = (Vec::from_iter((0..records.min(256)).map(record)), Vec::new());
    for record in all.iter().cycle().take(records) {
        receipts.push(publisher.send(record.clone(), None).await.unwrap());
    }
    for receipt in receipts {
        receipt.await.unwrap();
    }
}

#[tokio::test]
async fn an_idle_client_takes_little_memory() {
    const CLIENTS: usize = 200;
    let resident_kib = || {
        let status = read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<usize>().unwrap()
    };
    let dev = Dev::start(1, &[]);
    let (mut clients, mut before) = (Vec::<Client>::new(), 0);
    // The first half binds the sockets, which all share.
    for _ in 0..2 {
        before = resident_kib();
        for _ in 0..CLIENTS / 2 {
            clients.push(dev.client().await);
        }
    }
    let each = resident_kib().saturating_sub(before) / (CLIENTS / 2);
    assert!(each <= 120, "{each} KiB for each client");
}

/// The saving above comes from a low initial limit on event streams, and a broker refuses a subscription beyond the limit.
#[tokio::test]
async fn a_connection_allows_more_event_streams_before_they_are_needed() {
    let dev = Dev::start(1, &[]);
    let client = dev.client().await;
    let subscriptions = (0..600).map(|_| client.subscribe("s").from(Start::Latest).open());
    within("the subscriptions", futures::future::try_join_all(subscriptions)).await.unwrap();
}

mod privileged {
    use super::*;

    /// A broker behind an Ethernet's MTU, in a namespace. `None` in the process that started the namespace.
    fn broker() -> Option<Dev> {
        isolate()?;
        run("ip", &["link", "set", "lo", "mtu", "1500"]);
        Some(Dev::start(1, &["--set", "sub_queue_policy=block"]))
    }

    #[tokio::test]
    async fn bulk_takes_at_most_twenty_sends_per_megabyte() {
        let Some(dev) = broker() else { return };
        let publisher = dev.client().await.publisher("s").open().await.unwrap();
        // The MTU is probed and the congestion window opens.
        within("the warm-up", publish(&publisher, 512)).await;
        let (trace, records) = (Trace::start(&["--trace=sendmsg", "--raw=sendmsg"]).await, 1_024);
        within("the publishes", publish(&publisher, records)).await;
        let sends = trace.finish().len() as f64 / ((records * RECORD_BYTES) as f64 / 1e6);
        // Full trains alone take over 15.
        assert!((15.0..=20.0).contains(&sends), "{sends:.1} sends per MB");
    }

    #[tokio::test]
    async fn publishes_survive_a_full_socket_an_unreachable_network_and_refused_segmentation() {
        let Some(dev) = broker() else { return };
        let publisher = dev.client().await.publisher("s").open().await.unwrap();
        let mut subscription = dev.client().await.subscribe("s").from(Start::Latest).open().await.unwrap();
        for fault in ["EAGAIN:when=2+3", "ENETUNREACH:when=2+20", "EIO:when=5"] {
            let inject = format!("--inject=sendmsg:error={fault}");
            let (trace, mut read) = (Trace::start(&["--trace=sendmsg", &inject]).await, Read::default());
            let reading = read.until(&mut subscription, |read| read.count == 32);
            tokio::join!(within(fault, publish(&publisher, 32)), reading);
            assert!(trace.finish().iter().any(|call| call.contains("INJECTED")), "{fault}");
            assert!(read.payloads().eq(&Vec::from_iter((0..32).map(record))), "{fault}");
        }
    }
}
