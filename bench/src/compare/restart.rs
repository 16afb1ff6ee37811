//! Measures how soon a large durable cache is served again after a restart, and the cost per key. Scope: one run.
//! Owns: a broker and its files, which are removed at the end.
//! Invariants: "ready" counts from the start of the program (or the kill) to the response to a get; values read
//! afterwards have the right length.
//! Not here: one load (`requests`), recovery itself (the broker).

mod stream;

use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::cluster::{Cluster, end_by_id};
use crate::engine::{Error, Output, Report, Rig, Settings};
use crate::load::LoadError;
use crate::measure::LoadReport;
use crate::requests::{RequestKind, RequestPlan, usual_shape};
use crate::shape::{Shape, Storage};
use crate::target::Target;
use crate::values;
use crate::volume::bytes_below;

const CACHE: &str = "bench-keys";
/// The limits on seconds from the start to the first response: after a graceful stop, and after a kill.
pub(crate) const AFTER_STOP_S_MAX: f64 = 10.0;
pub(crate) const AFTER_KILL_S_MAX: f64 = 30.0;
/// A broker that serves nothing by then never will.
const DEADLINE: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Restart {
    /// Instead of a cache, time the first publish to a stream of this size, such as 200MB, and of ten times this size.
    #[arg(long, value_name = "SIZE", conflicts_with = "keys", value_parser = felix_process::input::size)]
    stream_bytes: Option<u64>,
    /// Number of keys.
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    keys: u32,
    /// Value size.
    #[arg(long, default_value_t = 256, value_parser = values::size_in(1..=1_048_576))]
    size: u32,
    /// Largest UDP payload that path MTU discovery tries.
    #[arg(long, default_value_t = 3_872, value_parser = values::size::<u16>)]
    mtu: u16,
    #[command(flatten)]
    rig: Rig,
    /// Print one line of JSON as well.
    #[arg(long)]
    json: bool,
}

impl Restart {
    pub(crate) fn run(&self) -> Result<Report, Error> {
        let kind = if self.stream_bytes.is_some() { "restart_stream" } else { "restart" };
        let mut report =
            Report::new(kind, self.rig.cpus, if self.json { Output::Both } else { Output::Text });
        match self.stream_bytes {
            Some(bytes) => stream::run(self, bytes, &mut report)?,
            None => cache(self, &mut report)?,
        }
        Ok(report)
    }
}

fn cache(plan: &Restart, report: &mut Report) -> Result<(), Error> {
    let (folder, keys) = (plan.rig.scratch()?, plan.keys);
    let broker = start(plan, folder.path())?;
    broker.create_cache(CACHE, 1)?;
    broker.felix(&["cache", "put", CACHE, "first", "v"])?;
    let resident_empty = broker.resident_bytes();
    let began = Instant::now();
    let loaded = gets(plan, &broker, crate::requests::run)?;
    let load_s = (began.elapsed().as_secs_f64() - loaded.seconds).max(0.0);
    eprintln!("{} keys in {load_s:.1} s", plan.keys);
    stop(broker)?;
    let file_bytes = bytes_below(folder.path());
    let began = Instant::now();
    let mut broker = start(plan, folder.path())?;
    let after_stop_s = seconds_until_readable(&broker, plan.keys, began)?;
    let resident_after_stop = broker.resident_bytes();
    eprintln!("ready {after_stop_s:.2} s after a graceful restart");
    let stopped = gets(plan, &broker, crate::requests::run_unprepared)?;
    let began = Instant::now();
    end_by_id(broker.ready().pids.broker, "felix-");
    let after_kill_s = seconds_until_readable(&broker, plan.keys, began)?;
    broker.reread()?;
    let resident_after_kill = broker.resident_bytes();
    eprintln!("ready {after_kill_s:.2} s after a kill");
    let killed = gets(plan, &broker, crate::requests::run_unprepared)?;
    stop(broker)?;
    let gets_per_s = (stopped.batches_per_s(), killed.batches_per_s());
    // This includes the values that the broker has read since it started.
    let bytes_per_key = resident_after_stop.saturating_sub(resident_empty) as f64 / f64::from(keys);
    let met = [after_stop_s <= AFTER_STOP_S_MAX, after_kill_s <= AFTER_KILL_S_MAX];
    (report.clean, report.passed) =
        ([loaded, stopped, killed].iter().all(LoadReport::is_clean), met == [true; 2]);
    let [stop_word, kill_word] = met.map(|met| if met { "kept" } else { "NOT REACHED" });
    let [files, empty, after_stop, after_kill] =
        [file_bytes, resident_empty, resident_after_stop, resident_after_kill]
            .map(|bytes| bytes as f64 / f64::from(1 << 20));
    report.line(format!(
        "{keys} keys with values of {} B, written in {load_s:.1} s; {files:.0} MiB of files\n\
         ready after a stop in {after_stop_s:.2} s (at most {AFTER_STOP_S_MAX} s: {stop_word}), \
         after kill -9 in {after_kill_s:.2} s (at most {AFTER_KILL_S_MAX} s: {kill_word})\n\
         {bytes_per_key:.0} B of memory per key ({empty:.0} MiB without keys, {after_stop:.0} MiB after the stop, \
         {after_kill:.0} MiB after the kill)\n\
         gets per second afterwards, over {keys} and {keys} keys: {:.0} and {:.0}{}",
        plan.size,
        gets_per_s.0,
        gets_per_s.1,
        if report.clean { "" } else { " (NOT CLEAN)" }
    ));
    report.add(json!({
        "keys": keys,
        "value_bytes": plan.size,
        "load_s": load_s,
        "resident_empty": resident_empty,
        "resident_after_stop": resident_after_stop,
        "resident_after_kill": resident_after_kill,
        "bytes_per_key": bytes_per_key,
        "file_bytes": file_bytes,
        "after_stop_s": after_stop_s,
        "after_kill_s": after_kill_s,
        "gets_per_s": gets_per_s,
    }));
    Ok(())
}

/// Without an `fsync` setting, logs use the broker's default.
fn start(plan: &Restart, folder: &Path) -> Result<Cluster, Error> {
    Ok(Cluster::start(
        folder,
        &plan.rig.cpus.server.to_string(),
        &Settings::new(Storage::Memory, plan.mtu).args(),
    )?)
}

fn stop(broker: Cluster) -> Result<(), Error> {
    match broker.stop() {
        Some(0) => Ok(()),
        status => {
            Err(Error::Program { name: "felix dev".to_owned(), why: format!("it exited with {status:?}") })
        }
    }
}

type Load = fn(&RequestPlan) -> Result<LoadReport, LoadError>;

/// Reads values for some seconds.
fn gets(plan: &Restart, broker: &Cluster, load: Load) -> Result<LoadReport, Error> {
    let name = format!("gets of {} keys", plan.keys);
    let shape = Shape { record_bytes: plan.size, mtu: plan.mtu, name, ..usual_shape() };
    let target = Target::from_ready(broker.ready(), CACHE)?;
    let requests =
        RequestPlan { keys: plan.keys as usize, ..RequestPlan::new(target, RequestKind::CacheGet, shape) };
    plan.rig.on_client("gets", || load(&requests))
}

/// Waits until the last key can be read as a user would read it. Returns the seconds since `began`.
fn seconds_until_readable(broker: &Cluster, keys: u32, began: Instant) -> Result<f64, Error> {
    let mut key = String::new();
    crate::requests::keyed::set_key(&mut key, keys.saturating_sub(1) as usize);
    loop {
        let response = broker.felix(&["cache", "get", CACHE, &key]);
        match response {
            Ok(_) => return Ok(began.elapsed().as_secs_f64()),
            Err(error) if began.elapsed() > DEADLINE => return Err(error.into()),
            Err(_) => std::thread::sleep(Duration::from_millis(20)),
        }
    }
}
