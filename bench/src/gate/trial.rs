//! One trial of one arm. Scope: from a target to metrics.
//! Invariants: the load runs on a thread of the load's CPU; its windows are those of the plan, whatever the arm.
//! Not here: starting servers (`servers`), the order of trials (`run`).

use std::fs;
use std::process::Command;
use std::time::Duration;

use super::Gate;
use super::arm::{Arm, Server};
use super::rows::{bulk, small};
use super::servers::Servers;
use crate::cluster::binary;
use crate::engine::{Error, Metrics};
use crate::load::{self, LoadError, LoadPlan};
use crate::measure::MB;
use crate::raw_disk::{RawKind, RawPlan};
use crate::requests::{self, RequestPlan};
use crate::scrape::Page;
use crate::shape::{Acks, Shape};
use crate::target::{Ready, Target};
use crate::threads::concurrently;

/// The stream with one shard.
const STREAM: &str = "gate-1";
const CACHE: &str = "gate-cache";
/// The stream of the background load in `beside`: another shard of the same core.
const BESIDE: &str = "gate-beside";
/// The stream that is replayed. It keeps the bytes that it was filled with, because nothing else is published to it.
const HISTORY: &str = "gate-history";
/// Bulk batches per second of the publisher during a replay.
const LIVE_RATE: f64 = 400.0;
/// The most that a log adds to a batch: a batch header, and a header for each record.
const BATCH_HEADER_BYTES: u64 = 128;
const RECORD_HEADER_BYTES: u64 = 16;
/// How long a background load runs before and after the measured load.
const BESIDE_LEAD: Duration = Duration::from_millis(400);
/// Larger than a CPU's own caches.
const PUB_FILE_BYTES: usize = 32 << 20;
/// About 1 GB for each second of a trial.
const PUB_FILES_PER_S: f64 = 32.0;

/// Runs one trial of `arm`.
pub(crate) fn run(gate: &Gate, servers: &mut Servers<'_>, arm: &Arm) -> Result<Metrics, Error> {
    let rig = &gate.rig;
    match arm {
        Arm::Load { server, shape } => {
            let outcome = loaded(gate, servers, *server, shape);
            if *server == Server::FreshMemory {
                servers.end(*server);
            }
            outcome
        }
        Arm::Sdk(shape) => {
            let target = Target::from_ready(&servers.ready(Server::Memory, STREAM, 1)?, STREAM)?;
            let plan = LoadPlan { name: "gate".to_owned(), target, shape: gate.timed(shape) };
            rig.on_client("SDK", || load::run_sdk(&plan)).map(Metrics::from)
        }
        Arm::Pub(shape) => felix_pub(gate, servers, shape),
        Arm::Requests { server, kind, shape } => {
            let target = Target::from_ready(&servers.ready_cache(*server, CACHE)?, CACHE)?;
            let plan = RequestPlan::new(target, *kind, gate.timed(shape));
            let run = if matches!(server, Server::RequestSink(_)) {
                requests::run_unprepared
            } else {
                requests::run
            };
            rig.on_client(kind.name(), || run(&plan)).map(Metrics::from)
        }
        Arm::Replay => replay(gate, &servers.ready(Server::OnCommit, HISTORY, 1)?, &gate.timed(&bulk(8))),
        Arm::RawReads => {
            let duration = gate.timed(&bulk(8)).duration();
            Ok(servers
                .raw()?
                .run(&RawPlan { kind: RawKind::Read, depth: 4, op_bytes: 1 << 20, duration })?
                .into())
        }
        Arm::Live { during_replay } => live(gate, servers, *during_replay),
        Arm::Echo(mode) => rig.ping(&servers.ready(Server::Echo(*mode), STREAM, 1)?, &gate.timed(&small(1))),
        Arm::Raw(shape) => {
            let (depth, op_bytes) = (shape.inflight as usize, logged_bytes(shape) as usize);
            let plan = RawPlan {
                kind: RawKind::GroupSynced,
                depth,
                op_bytes,
                duration: gate.timed(shape).duration(),
            };
            Ok(servers.raw()?.run(&plan)?.into())
        }
        Arm::Peer { system, shape } => {
            let metrics = Metrics::from(system.run(rig, &gate.timed(shape))?);
            // All of a peer's threads share the server's CPU, so its busiest thread would understate the load on it.
            Ok(Metrics { core_busy_percent: metrics.server_busy_percent, ..metrics })
        }
        Arm::Beside(server) => beside(gate, servers, *server),
    }
}

fn loaded(gate: &Gate, servers: &mut Servers<'_>, server: Server, shape: &Shape) -> Result<Metrics, Error> {
    let stream = format!("gate-{}", shape.shards);
    let ready = servers.ready(server, &stream, shape.shards)?;
    // Only the broker's counters show that it dropped an unacked publish.
    let counters = || {
        ready
            .metrics_addr()
            .ok()
            .filter(|_| shape.acks == Acks::None)
            .and_then(|address| Page::read(address).ok())
    };
    let (before, mut metrics) = (counters(), gate.rig.publish(&ready, &stream, &gate.timed(shape))?);
    metrics.clean &= !before.zip(counters()).is_some_and(|(before, after)| thrown_away(&before, &after));
    Ok(metrics)
}

/// The bytes that a batch of this shape occupies in a log, rounded up to whole blocks.
fn logged_bytes(shape: &Shape) -> u64 {
    let headers = BATCH_HEADER_BYTES + u64::from(shape.batch_records) * RECORD_HEADER_BYTES;
    (shape.batch_bytes() + headers).next_multiple_of(felix_runtime::file::BLOCK_BYTES as u64)
}

fn replay(gate: &Gate, ready: &Ready, shape: &Shape) -> Result<Metrics, Error> {
    Ok(Metrics::of_replay(&gate.rig.replay(ready, HISTORY, shape)?, shape.record_bytes))
}

fn live(gate: &Gate, servers: &mut Servers<'_>, during_replay: bool) -> Result<Metrics, Error> {
    let shape = Shape { rate: Some(LIVE_RATE), ..gate.timed(&bulk(8)) };
    servers.ready(Server::OnCommit, HISTORY, 1)?;
    let ready = servers.ready(Server::OnCommit, STREAM, 1)?;
    if !during_replay {
        return gate.rig.publish(&ready, STREAM, &shape);
    }
    with_background(gate, &ready, &shape, |load| replay(gate, &ready, load))
}

/// Measures `probe` while `background` runs a bulk load whose window encloses the probe's.
fn with_background(
    gate: &Gate,
    ready: &Ready,
    probe: &Shape,
    background: impl FnOnce(&Shape) -> Result<Metrics, Error> + Send,
) -> Result<Metrics, Error> {
    let all = probe.warmup() + probe.duration() + 2 * BESIDE_LEAD;
    let load = Shape { warmup_s: 0.1, duration_s: all.as_secs_f64(), ..bulk(8) };
    let probing = || {
        std::thread::sleep(BESIDE_LEAD);
        gate.rig.publish(ready, STREAM, probe)
    };
    let (background, probed) = concurrently(|| background(&load), probing);
    let (background, probed) = (background?, probed?);
    Ok(Metrics { clean: probed.clean && background.clean, ..probed })
}

/// The broker refused, shed or dropped publishes between two readings.
fn thrown_away(before: &Page, after: &Page) -> bool {
    let names = ["publish_shed_total", "publish_dropped_total", "publish_refused_total"];
    names.into_iter().any(|name| after.total(name) > before.total(name))
}

/// Publishes a cached file over and over in one command, and takes the rate from the command's summary.
fn felix_pub(gate: &Gate, servers: &mut Servers<'_>, shape: &Shape) -> Result<Metrics, Error> {
    #[derive(serde::Deserialize)]
    struct Summary {
        acknowledged: f64,
        bytes: f64,
        seconds: f64,
    }
    servers.ready(Server::Memory, STREAM, 1)?;
    let (file, line) = (servers.folder.path().join("lines"), "x".repeat(shape.record_bytes as usize) + "\n");
    let mut command = Command::new(binary("felix")?);
    command.args(["pub", "--output", "json", STREAM]).arg("--dev").args(servers.ready_file(Server::Memory));
    command.args(vec![&file; (gate.lengths().duration_s * PUB_FILES_PER_S).ceil() as usize]);
    gate.rig.on_client("felix pub", move || {
        if !file.exists() {
            fs::write(&file, line.repeat(PUB_FILE_BYTES / line.len()))?;
        }
        let output = command.output()?;
        let summary: Summary = serde_json::from_slice(&output.stdout)
            .map_err(|_| LoadError::Closed(String::from_utf8_lossy(&output.stderr).into_owned()))?;
        Ok(Metrics {
            records_per_s: summary.acknowledged / summary.seconds,
            mb_per_s: summary.bytes / MB / summary.seconds,
            clean: output.status.success(),
            ..Metrics::default()
        })
    })
}

/// One request in flight, while a bulk load keeps the broker's core half busy.
fn beside(gate: &Gate, servers: &mut Servers<'_>, server: Server) -> Result<Metrics, Error> {
    let rate = Some(half_rate(gate, servers)?);
    servers.ready(server, BESIDE, 1)?;
    let ready = servers.ready(server, STREAM, 1)?;
    with_background(gate, &ready, &gate.timed(&small(1)), |load| {
        gate.rig.publish(&ready, BESIDE, &Shape { rate, ..load.clone() })
    })
}

/// Measured once, by scaling the rate of a closed loop to a core that is 50% busy.
fn half_rate(gate: &Gate, servers: &mut Servers<'_>) -> Result<f64, Error> {
    if let Some(rate) = servers.half_rate {
        return Ok(rate);
    }
    let full = loaded(gate, servers, Server::Memory, &bulk(8))?;
    if full.core_busy_percent <= 0.0 {
        return Err(Error::Unclean(
            "cannot read the broker's CPU time, which sets the half-load rate".to_owned(),
        ));
    }
    Ok(*servers.half_rate.insert(full.batches_per_s * 50.0 / full.core_busy_percent))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_takes_whole_blocks_with_its_headers() {
        // 262,144 B of payload and 1,152 B of headers: one block more than the payload.
        assert_eq!(logged_bytes(&Shape::canonical()), 65 * 4_096);
    }

    #[test]
    fn what_a_broker_throws_away_is_seen_in_its_counters() {
        let page = |shed: u32| {
            Page::parse(&format!(
                "felix_publish_shed_total{{core=\"0\"}} {shed}\nfelix_publish_written_total{{core=\"0\"}} {}\n",
                100 * shed
            ))
        };
        assert!(thrown_away(&page(3), &page(4)));
        assert!(!thrown_away(&page(3), &page(3)));
    }
}
