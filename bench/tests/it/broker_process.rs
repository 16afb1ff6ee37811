//! The broker as a process: how it exits, restarts, refuses to start, and changes its certificate.

use crate::support;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::process::Stdio;
use std::time::Instant;

use crate::support::broker::Broker;
use crate::support::cluster::{TENANT, TestCluster};
use crate::support::control_plane::ControlPlane;
use crate::support::good::Good;
use crate::support::raw::{Event, Raw, application_close, publish};
use crate::support::until;
use felix_harness::{Process, wait_for};
use rcgen::KeyPair;
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_under_load_ends_in_time_and_delivers_what_was_acked() {
    // A reader that is slow for a moment holds publishers up, and misses nothing.
    let mut cluster = TestCluster::start(&["--shutdown-drain-timeout-ms=20000", "--sub-queue-policy=block"]);
    let reader = cluster.client().await;
    let mut events = reader.events(&cluster.token, "s", 0, "latest").await;
    let reading = tokio::spawn(async move {
        let mut seen = 0_u64;
        while let Event::Batch(base, records) = events.next().await {
            assert_eq!(base, seen);
            seen += records.len() as u64;
        }
        (seen, reader.closed().await)
    });
    let mut writers = Vec::new();
    for _ in 0..3 {
        let client = cluster.client().await;
        let mut line = client.authed(TENANT, &cluster.token).await;
        writers.push(tokio::spawn(async move {
            // Sixteen in flight until nothing is answered any more.
            let (mut sent, mut acked) = (0, 0_u64);
            loop {
                while sent < acked + 16 {
                    sent += 1;
                    let frame = publish("s", None, Some(sent), &[&[1; 1_000]]);
                    if line.send.write_all(&frame).await.is_err() {
                        break;
                    }
                }
                match line.frames.next().await {
                    Some(frame) if support::raw::Ack::of(&frame).code.is_none() => acked += 1,
                    Some(_) => {}
                    None => return (acked, client.closed().await),
                }
            }
        }));
    }
    cluster.broker.until_metric("felix_publish_written_total", 3_001..).await;
    cluster.broker.stop();
    let mut acked = 0;
    for writer in writers {
        let (count, closed) = support::within("a writer", writer).await.unwrap();
        assert_eq!(application_close(&closed).map(|c| c.0), Some(0), "{closed:?}");
        acked += count;
    }
    let (seen, closed) = support::within("the reader", reading).await.unwrap();
    assert_eq!(application_close(&closed).map(|c| c.0), Some(0), "{closed:?}");
    assert!(acked > 3_000 && seen >= acked, "{acked} acked, {seen} delivered");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_does_not_wait_for_clients_that_never_read() {
    let flags = [
        "--shutdown-drain-timeout-ms=4000",
        "--sub-queue-policy=block",
        "--replay-ring-max-records=16",
        "--subscriber-queue-capacity=4",
        // Longer than the test waits for the broker to exit.
        "--publish-queue-wait-ms=60000",
    ];
    let mut cluster = TestCluster::start(&flags);
    let deaf = cluster.deaf_client().await;
    let _events = deaf.events(&cluster.token, "s", 0, "latest").await;
    // Publishes pile up behind the subscriber, acked ones and others.
    let client = cluster.client().await;
    let mut line = client.authed(TENANT, &cluster.token).await;
    let frame = publish("s", None, Some(1), &[&[1; 20_000]]);
    let writing = tokio::spawn(async move { while line.send.write_all(&frame).await.is_ok() {} });
    cluster.broker.until_metric("felix_broker_ingress_queue_depth", 21..).await;
    cluster.broker.stop();
    writing.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_broker_comes_back_on_its_port_and_old_connections_learn_of_it() {
    let mut cluster = TestCluster::start(&[]);
    let client = cluster.client().await;
    let mut line = client.authed(TENANT, &cluster.token).await;
    assert_eq!(line.publish("s", 1, &[b"x"]).await.code, None);
    let before = cluster.broker.addr;
    cluster.broker.restart();
    assert_eq!(cluster.broker.addr, before);
    // A packet of the old connection is answered by a stateless reset, sooner than the idle timeout would end it.
    let sent_at = Instant::now();
    line.write(&publish("s", None, Some(2), &[b"y"])).await;
    let closed = client.closed().await;
    assert!(matches!(closed, quinn::ConnectionError::Reset), "{closed:?} after {:?}", sent_at.elapsed());
    let client = cluster.client().await;
    let mut line = client.authed(TENANT, &cluster.token).await;
    client.until_served(&cluster.broker, TENANT, &cluster.token, "s").await;
    assert_eq!(line.publish("s", 3, &[b"z"]).await.code, None);
    let (reply, _) = client.subscribe(&cluster.token, "s", 0, json!({"offset": 0})).await;
    assert_eq!(reply["type"], "subscribed", "offsets begin again: {reply}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_replaced_during_publishes_drops_no_connection() {
    let mut cluster = TestCluster::stopped(&[]).serve();
    let good = Good::start(&cluster, "good").await;
    let (addr, old) = (cluster.broker.addr, cluster.broker.certificate());
    cluster.broker.write_certificate();
    let new = cluster.broker.certificate();
    until("the new certificate", async || Raw::connect(addr, &new).await.ok().map(drop)).await;
    assert!(Raw::connect(addr, &old).await.is_err(), "the old one is not shown any more");
    // A certificate that does not match its key is not loaded.
    std::fs::write(cluster.broker.path("broker.key"), KeyPair::generate().unwrap().serialize_pem()).unwrap();
    until("a complaint", async || cluster.broker.log().contains("the old one stays")).await;
    Raw::connect(addr, &new).await.expect("the last good one stays");
    assert!(good.stop().await > 100);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_port_serves_ipv6_and_ipv4() {
    let cluster = TestCluster::stopped(&["--quic-bind=[::]:0"]).serve();
    let (port, pem) = (cluster.broker.addr.port(), cluster.broker.certificate());
    let v4 = Raw::connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port)), &pem).await.expect("IPv4");
    let v6 = Raw::connect(SocketAddr::from((Ipv6Addr::LOCALHOST, port)), &pem).await.expect("IPv6");
    let mut by_v6 = v6.events(&cluster.token, "s", 0, "latest").await;
    let mut by_v4 = v4.events(&cluster.token, "s", 0, "latest").await;
    for (id, client) in [&v4, &v6, &v4].into_iter().enumerate() {
        let mut line = client.authed(TENANT, &cluster.token).await;
        assert_eq!(line.publish("s", 1, &[&[id as u8; 5_000]]).await.code, None);
        assert_eq!(by_v6.records(id as u64, 1).await, by_v4.records(id as u64, 1).await);
    }
}

/// Runs a broker under `shell` (which ends in `exec "$@"`) with no reachable control plane, until it exits or starts
/// waiting for the control plane. Returns its exit status, or `None` if it waited, and its output, which has no panic.
fn fails(shell: &str, args: &[&str]) -> (Option<i32>, String) {
    let broker = Broker::new("http://127.0.0.1:1", "any", args);
    let log = std::fs::File::create(broker.path("broker.log")).unwrap();
    let mut command = broker.command(shell);
    let mut child = Process(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap());
    wait_for("the broker to exit or wait", || {
        child.ended().is_some() || broker.log().contains("cannot reach the control plane")
    });
    let code = child.ended().and_then(|status| status.code());
    child.kill();
    (code, broker.log())
}

#[test]
fn a_broker_runs_with_little_locked_memory() {
    let (code, said) = fails("ulimit -l 256 && exec \"$@\"", &[]);
    assert_eq!(code, None, "{said}");
    assert!(said.contains("recovered"), "{said}");
}

/// Rings that the broker inherits leave it 40 KiB of a 1 MiB limit: enough for a probe, but not for an executor.
/// Kernels that do not charge rings to the limit leave it everything.
const WITH_MEMLOCK_IN_USE: &str = r#"ulimit -l 1024
[ "$(id -u)" != 0 ] || unprivileged="setpriv --bounding-set=-ipc_lock --inh-caps=-ipc_lock"
exec $unprivileged python3 -c '
import ctypes, os, sys
IO_URING_SETUP = 425
for _ in range(123):
    ring = ctypes.CDLL(None).syscall(IO_URING_SETUP, 4, ctypes.create_string_buffer(120))
    if ring >= 0:
        os.set_inheritable(ring, True)
os.execv(sys.argv[1], sys.argv[1:])' "$@""#;

#[test]
fn a_broker_runs_when_its_user_has_used_up_the_locked_memory() {
    let (code, log) = fails(WITH_MEMLOCK_IN_USE, &[]);
    assert_eq!(code, None, "{log}");
    assert!(log.contains("recovered"), "{log}");
}

#[test]
fn too_few_open_files_are_said_in_one_line_with_their_remedy() {
    let (_, said) = fails("ulimit -S -n 64 && exec \"$@\"", &[]);
    assert!(!said.contains("open files limit"), "the broker raises its soft limit: {said}");
    let (_, said) = fails("ulimit -n 64 && exec \"$@\"", &[]);
    assert!(
        said.lines().any(|l| l.contains("open files limit is 64") && l.contains("LimitNOFILE")),
        "{said}"
    );
    let (code, said) = fails("ulimit -n 16 && exec \"$@\"", &[]);
    assert!(code.is_some_and(|c| c != 0), "{said}");
    assert!(said.contains("open files"), "{said}");
}

const WITHOUT_IO_URING: &str =
    concat!("exec '", env!("CARGO_MANIFEST_DIR"), "/../.ci/without_io_uring.py' \"$@\"");

#[test]
fn a_broker_without_io_uring_recovers_its_logs_and_warns_of_the_slower_path() {
    let (code, log) = fails(WITHOUT_IO_URING, &[]);
    assert_eq!(code, None, "{log}");
    assert!(
        log.lines().any(|line| line.contains("slower helper threads") && line.contains("seccomp")),
        "{log}"
    );
    assert!(log.contains("recovered"), "{log}");
}

#[test]
fn no_io_uring_is_said_in_one_line_with_its_remedy() {
    let (code, said) = fails(WITHOUT_IO_URING, &["--require-io-uring=true"]);
    assert_eq!(code, Some(1), "{said}");
    assert!(said.lines().any(|l| l.contains("io_uring is not available") && l.contains("seccomp")), "{said}");
}

#[test]
fn an_idle_core_sleeps_in_io_uring_and_never_in_ppoll() {
    let trace = tempfile::NamedTempFile::new().unwrap();
    // -D keeps the broker our own child, and -Y prints thread names.
    let strace =
        format!("strace -D -f -Y -e trace=io_uring_enter,/poll,/select -o '{}'", trace.path().display());
    let (code, said) = fails(&format!("exec {strace} \"$@\""), &[]);
    assert_eq!(code, None, "{said}");
    let trace = std::fs::read_to_string(trace).unwrap();
    let calls: Vec<_> = trace.lines().filter(|line| line.contains("<felix-core")).collect();
    assert!(!calls.iter().any(|call| call.contains("poll") || call.contains("select")), "{calls:#?}");
    // The argument before the flags is the number of completions to wait for.
    assert!(calls.iter().any(|call| call.contains(", 1, IORING_ENTER_GETEVENTS")), "{calls:#?}");
}

#[test]
fn a_data_folder_that_cannot_be_written_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("file");
    std::fs::write(&file, "not a folder").unwrap();
    for path in [file.join("data"), Path::new("/proc/felix-data").to_owned()] {
        let flag = format!("--data-dir={}", path.display());
        let (code, said) = fails("exec \"$@\"", &[&flag]);
        assert_eq!(code, Some(1), "{said}");
        let named = said.lines().any(|l| l.contains("data_dir") && l.contains(path.to_str().unwrap()));
        assert!(named, "{said}");
    }
}

#[test]
fn a_taken_port_is_named() {
    let holder = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let bind = holder.local_addr().unwrap().to_string();
    let (code, said) = fails("exec \"$@\"", &[&format!("--quic-bind={bind}")]);
    assert_eq!(code, Some(1), "{said}");
    let port = holder.local_addr().unwrap().port().to_string();
    assert!(said.contains("quic_bind") && said.contains(&port) && said.contains("in use"), "{said}");
    let holder = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let bind = holder.local_addr().unwrap().to_string();
    let (code, said) = fails("exec \"$@\"", &[&format!("--metrics-bind={bind}")]);
    assert_eq!(code, Some(1), "{said}");
    assert!(said.contains("metrics_bind") && said.contains(&bind) && said.contains("in use"), "{said}");
}

#[test]
fn a_control_plane_exits_when_signalled() {
    ControlPlane::start().process.stop();
}
