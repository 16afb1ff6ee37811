//! Whether the first publish after a restart gets slower as a stream grows. Scope: one run.
//! Invariants: a time runs from the start of `felix dev`, or from the kill, until `felix pub` has its ack.
//! Not here: caches (`super`).

use std::path::Path;
use std::time::{Duration, Instant};

use serde::Serialize;

use super::{DEADLINE, Restart, start, stop};
use crate::cluster::{Cluster, end_by_id};
use crate::engine::{Error, Report};

const STREAM: &str = "bench-restart";
/// The long log is this many times the short one, and may take [`RATIO_MAX`] times as long.
const GROWTH: u64 = 10;
const RATIO_MAX: f64 = 1.5;
/// Restarts of each kind; the median is reported.
const TRIALS: usize = 3;
/// A log is filled by publishing one file repeatedly. The short log takes this many copies.
const COPIES: u64 = 10;

/// The times for one size of the log.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct FirstPublish {
    pub log_bytes: u64,
    pub after_stop_s: f64,
    pub after_kill_s: f64,
}

/// Measures with about `log_bytes` in the stream, and with ten times that.
pub(crate) fn run(plan: &Restart, log_bytes: u64, report: &mut Report) -> Result<(), Error> {
    let (short, long) =
        (measure(plan, log_bytes / COPIES, COPIES)?, measure(plan, log_bytes / COPIES, COPIES * GROWTH)?);
    let (stop_ratio, kill_ratio) =
        (long.after_stop_s / short.after_stop_s, long.after_kill_s / short.after_kill_s);
    report.passed = stop_ratio <= RATIO_MAX && kill_ratio <= RATIO_MAX;
    for FirstPublish { log_bytes, after_stop_s, after_kill_s } in [short, long] {
        let mb = log_bytes / 1_000_000;
        report.line(format!(
            "{mb} MB: first publish {after_stop_s:.2} s after a stop, {after_kill_s:.2} s after a kill"
        ));
    }
    let verdict = if report.passed { "passes" } else { "FAILS" };
    report.line(format!(
        "ratio {stop_ratio:.2} after a stop, {kill_ratio:.2} after a kill (at most {RATIO_MAX}: {verdict})"
    ));
    report.add(serde_json::json!({ "short": short, "long": long, "stop_ratio": stop_ratio, "kill_ratio": kill_ratio }));
    Ok(())
}

fn measure(plan: &Restart, file_bytes: u64, copies: u64) -> Result<FirstPublish, Error> {
    let (folder, failed) = (plan.rig.scratch()?, Error::in_folder(&plan.rig.dir));
    let (one, many) = (folder.path().join("one"), folder.path().join("many"));
    let line = "x".repeat(plan.size as usize) + "\n";
    std::fs::write(&one, &line).map_err(failed)?;
    std::fs::write(&many, line.repeat((file_bytes as usize).div_ceil(line.len()))).map_err(failed)?;
    let mut broker = start(plan, folder.path())?;
    broker.create_durable_stream(STREAM, 1)?;
    for _ in TRIALS as u64..copies {
        publish(&broker, &many)?;
    }
    let (mut kills, mut stops) = (Vec::new(), Vec::new());
    for _ in 0..TRIALS {
        // Each kill follows fresh writes, which no snapshot may cover yet.
        publish(&broker, &many)?;
        let (began, killed) = (Instant::now(), broker.ready().pids.broker);
        end_by_id(killed, "felix-");
        while !broker.reread().is_ok_and(|ready| ready.pids.broker != killed) && began.elapsed() < DEADLINE {
            std::thread::sleep(Duration::from_millis(2));
        }
        publish(&broker, &one)?;
        kills.push(began.elapsed());
        stop(broker)?;
        let began = Instant::now();
        broker = start(plan, folder.path())?;
        publish(&broker, &one)?;
        stops.push(began.elapsed());
    }
    stop(broker)?;
    let [after_stop_s, after_kill_s] =
        [stops, kills].map(|mut times| times.select_nth_unstable(TRIALS / 2).1.as_secs_f64());
    Ok(FirstPublish { log_bytes: file_bytes * copies, after_stop_s, after_kill_s })
}

fn publish(broker: &Cluster, file: &Path) -> Result<(), Error> {
    broker.felix(&["pub", STREAM, &file.to_string_lossy()])?;
    Ok(())
}
