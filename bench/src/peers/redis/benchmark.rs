//! Uses `redis-benchmark`, which Redis users know, as the load. Scope: one run.
//! Invariants: its request count is chosen to last about as long as the window; the server's CPU time covers exactly
//! those requests; an unsuccessful exit is an error.
//! Not here: our own load (`pipeline`).

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use crate::engine::Error;
use crate::machine::Machine;
use crate::measure::{CpuSample, LatencySummary, LoadReport};
use crate::peers::programs::{Listener, REDIS_BENCHMARK, TASKSET};
use crate::shape::Shape;

/// Requests in the calibration run, which estimates the server's speed.
const FIRST_REQUESTS: u64 = 20_000;
/// The limit on requests per run, however fast the server is.
const REQUESTS_MAX: u64 = 1_000_000_000;

/// Parses the line after the CSV header into requests per second and the latency of a whole pipeline.
///
/// # Errors
/// A message, if the header or the line is missing or malformed.
pub(crate) fn parse(csv: &str) -> Result<(f64, LatencySummary), String> {
    let mut lines = csv.lines().filter(|line| line.starts_with('"'));
    let (Some(names), Some(values)) = (lines.next(), lines.next()) else {
        return Err("its output has no results".to_owned());
    };
    let fields = |line: &str| -> Vec<String> {
        // The first column is the command as it was given, which may hold commas within its quotes.
        line.trim_matches('"').split("\",\"").map(str::to_owned).collect()
    };
    let (names, values) = (fields(names), fields(values));
    let figure = |name: &str| -> Result<f64, String> {
        let at = names.iter().position(|found| found == name).ok_or(format!("no column {name}"))?;
        let text = values.get(at).ok_or(format!("no value for {name}"))?;
        let value: f64 = text.parse().map_err(|_| format!("{name} is {text}"))?;
        if value.is_finite() && value >= 0.0 { Ok(value) } else { Err(format!("{name} is {text}")) }
    };
    let micros = |name| figure(&format!("{name}_latency_ms")).map(|millis| millis * 1e3);
    let (p50_us, p99_us, max_us) = (micros("p50")?, micros("p99")?, micros("max")?);
    Ok((figure("rps")?, LatencySummary { p50_us, p99_us, max_us, ..LatencySummary::default() }))
}

/// Sends SETs from one client per publishing stream of the shape, with a pipeline as deep as the shape's records in
/// flight.
///
/// # Errors
/// `redis-benchmark` is missing, exits with an error, or prints unrecognized output.
pub(crate) fn run(name: &str, server: &Listener, shape: &Shape, cpu: usize) -> Result<LoadReport, Error> {
    let program = REDIS_BENCHMARK.find()?;
    let (estimate, _) =
        run_benchmark(&program, server, shape, (whole_pipelines(FIRST_REQUESTS, shape), cpu))?;
    let pipelines = (estimate * shape.duration_s) as u64;
    let requests = whole_pipelines(pipelines.clamp(FIRST_REQUESTS, REQUESTS_MAX), shape);
    let sample = || {
        CpuSample::of(server.pid.unwrap_or_default())
            .map_err(|error| Error::Program { name: name.to_owned(), why: error.to_string() })
    };
    let (before, begun) = (sample()?, Instant::now());
    let (per_s, latency) = run_benchmark(&program, server, shape, (requests, cpu))?;
    let length = begun.elapsed();
    let server = sample()?.since(&before, length);
    let latency = LatencySummary { count: requests, ..latency };
    let shape = Shape { batch_records: 1, inflight: depth(shape), ..shape.clone() };
    Ok(LoadReport {
        target: name.to_owned(),
        machine: Machine::look(),
        // Use its own timing, because ours would include its startup and exit.
        seconds: requests as f64 / per_s.max(f64::MIN_POSITIVE),
        batches: requests,
        payload_bytes: requests * u64::from(shape.record_bytes),
        ack_latency: latency,
        service_latency: latency,
        server: Some(server),
        sent_batches: requests,
        shape,
        // It reports neither the time of its window nor other latencies. It has exited, so its CPU time is unknown.
        ..LoadReport::default()
    })
}

/// If it has finished more requests than it was asked for, `redis-benchmark` can abort with "All clients disconnected".
fn whole_pipelines(requests: u64, shape: &Shape) -> u64 {
    requests.next_multiple_of(depth(shape).max(1).into())
}

/// Commands of one pipeline.
fn depth(shape: &Shape) -> u32 {
    shape.inflight.saturating_mul(shape.batch_records)
}

fn run_benchmark(
    program: &Path,
    server: &Listener,
    shape: &Shape,
    (requests, cpu): (u64, usize),
) -> Result<(f64, LatencySummary), Error> {
    let failed = |why: String| Error::Program { name: REDIS_BENCHMARK.name.to_owned(), why };
    let args = [
        ("-h", server.address.ip().to_string()),
        ("-p", server.address.port().to_string()),
        ("-t", "set".to_owned()),
        ("-d", shape.record_bytes.to_string()),
        ("-c", shape.lanes().to_string()),
        ("-P", depth(shape).to_string()),
        ("-n", requests.to_string()),
    ];
    let output = Command::new(TASKSET.find()?)
        .args(["-c", &cpu.to_string()])
        .arg(program)
        .args(args.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]))
        .args(
            server.ca_file.iter().flat_map(|file| [OsStr::new("--tls"), "--cacert".as_ref(), file.as_ref()]),
        )
        .arg("--csv")
        .stdin(Stdio::null())
        .output()
        .map_err(|error| failed(error.to_string()))?;
    let (text, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if !output.status.success() || errors.contains("Error") {
        return Err(failed(format!("{}: {}", output.status, errors.trim())));
    }
    parse(&text).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CSV: &str = "\
\"test\",\"rps\",\"avg_latency_ms\",\"min_latency_ms\",\"p50_latency_ms\",\"p95_latency_ms\",\"p99_latency_ms\",\"max_latency_ms\"
\"XADD s MAXLEN ~ 1000 * f a,b\",\"130928.11\",\"0.482\",\"0.056\",\"0.063\",\"0.191\",\"18.703\",\"24.223\"
";

    #[test]
    fn figures_are_found_by_the_names_of_their_columns() {
        let line @ (per_s, LatencySummary { p50_us, p99_us, max_us, .. }) = parse(CSV).unwrap();
        assert_eq!((per_s, p50_us, p99_us, max_us), (130_928.11, 63.0, 18_703.0, 24_223.0));
        assert_eq!(parse(&format!("WARNING: something\n{CSV}")).unwrap(), line);
    }

    #[test]
    fn what_is_not_such_a_table_is_an_error() {
        assert_eq!(parse("").unwrap_err(), "its output has no results");
        assert!(parse(&CSV.replace("\"rps\"", "\"ops\"")).unwrap_err().contains("rps"));
        for bad in ["nan", "inf", "-1", "many"] {
            assert!(parse(&CSV.replace("130928.11", bad)).is_err(), "{bad}");
        }
        assert!(parse(&CSV.replace(",\"24.223\"", "")).unwrap_err().contains("max_latency_ms"));
    }
}
