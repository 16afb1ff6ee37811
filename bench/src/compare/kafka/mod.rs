//! `compare-kafka`: the Kafka listener against the native protocol, on the same broker core and over TLS.
//! Invariants: both write batches of the same shape to durable streams of their own, and read back what they wrote.

mod client;

use std::collections::VecDeque;
use std::io;
use std::time::Instant;

use serde_json::json;

use crate::cluster::Cluster;
use crate::engine::{Bound, Error, Metrics, Output, Report, Rig, Settings, Timing, Trials, alternate, ratio};
use crate::machine;
use crate::measure::cpu::CpuSample;
use crate::measure::latency::Latency;
use crate::measure::{GB, MB};
use crate::proc;
use crate::shape::{Shape, Storage};
use crate::target::Target;
use crate::threads::concurrently;
use crate::values;
use client::Client;

/// Record sizes, and the bounds on CPU per byte for batches of 64.
const SIZES: [(u32, f64); 2] = [(4_096, 1.5), (256, 2.0)];
const ACK_RATIO_MAX: f64 = 1.3;
const IDLE_RATIO_MIN: f64 = 0.98;
const CONNECTION_BYTES_MAX: f64 = 65_536.0;
/// The most batches that an idempotent Kafka producer has in flight.
const IN_FLIGHT: u32 = 5;
const IDLE_CONNECTIONS: usize = 400;

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct CompareKafka {
    /// Retention per stream in MiB, and thus the history that is read back.
    #[arg(long, default_value_t = 256, value_parser = values::mebibytes)]
    keep_mib: u64,
    #[command(flatten)]
    timing: Timing,
    #[command(flatten)]
    rig: Rig,
}

impl CompareKafka {
    pub(crate) fn run(&self) -> Result<Report, Error> {
        let mut report = Report::new("compare-kafka", self.rig.cpus, Output::Both);
        let settings =
            Settings::new(Storage::FsyncPeriodic, self.timing.mtu).keeping(Some(self.keep_mib << 20));
        let broker =
            self.rig.broker(&settings.clone().set("kafka_max_connections_per_ip", 1_000), &["--kafka"])?;
        self.idle_connections(&broker, &mut report)?;
        self.idle_listener([&self.rig.broker(&settings, &[])?, &broker], &mut report)?;
        for (size, cost_max) in SIZES {
            let shape = Shape { batch_records: 64, ..self.shape(size, IN_FLIGHT) };
            let streams = [format!("native-{size}"), format!("kafka-{size}")];
            for stream in &streams {
                broker.create_durable_stream(stream, 1)?;
                self.rig.recycle(broker.ready(), stream, &shape, self.keep_mib << 20)?;
            }
            let written = self.write(&broker, &streams, &shape)?;
            let read = alternate(self.timing.rounds, ["native replay", "Kafka fetch"], |arm| match arm {
                0 => Ok(Metrics::of_replay(&self.rig.replay(broker.ready(), &streams[0], &shape)?, size)),
                _ => self.drive(&broker, &streams[1], &shape, fetch),
            })?;
            for (name, trials) in [("produce", written), ("fetch", read)] {
                let cost = |metrics: &Metrics| metrics.s_per_gb.unwrap_or(0.0);
                compare(
                    &format!("{name}_{size}_s_per_gb"),
                    &trials,
                    cost,
                    Bound::AtMost(cost_max),
                    &mut report,
                );
            }
        }
        let trials =
            self.write(&broker, &["native-256", "kafka-256"].map(str::to_owned), &self.shape(256, 1))?;
        compare("ack_p50_us", &trials, |metrics| metrics.p50_us, Bound::AtMost(ACK_RATIO_MAX), &mut report);
        Ok(report)
    }

    fn shape(&self, record_bytes: u32, inflight: u32) -> Shape {
        Shape {
            storage: Storage::FsyncPeriodic,
            ..self.timing.shape(format!("{record_bytes} B"), record_bytes, inflight)
        }
    }

    fn write(&self, broker: &Cluster, streams: &[String; 2], shape: &Shape) -> Result<[Trials; 2], Error> {
        alternate(self.timing.rounds, ["native publish", "Kafka produce"], |arm| match arm {
            0 => self.rig.publish(broker.ready(), &streams[0], shape),
            _ => self.drive(broker, &streams[1], shape, produce),
        })
    }

    /// Small records in memory make the most turns per second, and the listener is polled in each.
    fn idle_listener(&self, brokers: [&Cluster; 2], report: &mut Report) -> Result<(), Error> {
        let shape = self.timing.shape("256 B".to_owned(), 256, 64);
        let trials = alternate(self.timing.rounds, ["listener off", "listener idle"], |arm| {
            self.rig.publish(brokers[arm].ready(), "events", &shape)
        })?;
        compare(
            "idle_listener_records_per_s",
            &trials,
            |metrics| metrics.records_per_s,
            Bound::AtLeast(IDLE_RATIO_MIN),
            report,
        );
        Ok(())
    }

    fn idle_connections(&self, broker: &Cluster, report: &mut Report) -> Result<(), Error> {
        let open = |count| (0..count).map(|_| connect(broker, "orders")).collect::<Result<Vec<_>, _>>();
        // The first ones load code and keys.
        let _first = open(10)?;
        let before = proc::resident_bytes(broker.ready().pids.broker)?;
        let _idle = open(IDLE_CONNECTIONS).map_err(|error| {
            io::Error::other(format!(
                "cannot open {IDLE_CONNECTIONS} Kafka connections: {error}; check that `ulimit -Hn` is at least 4096"
            ))
        })?;
        let bytes = proc::resident_bytes(broker.ready().pids.broker)?.saturating_sub(before)
            / IDLE_CONNECTIONS as u64;
        let bound = Bound::AtMost(CONNECTION_BYTES_MAX);
        report.passed &= bound.holds(bytes as f64);
        report.line(format!("idle_connection_bytes: {bytes} ({bound})"));
        report.add(json!({ "idle_connection_bytes": bytes }));
        Ok(())
    }

    /// Runs `load` on the client's CPU, once to warm up and once to measure.
    fn drive(&self, broker: &Cluster, stream: &str, shape: &Shape, load: Load) -> Result<Metrics, Error> {
        let (mut client, pid) = (connect(broker, stream)?, broker.ready().pids.broker);
        let measure = || {
            machine::pin_thread(self.rig.cpus.client);
            load(&mut client, shape, Instant::now() + shape.warmup(), &mut Latency::default())?;
            let (before, began, mut latency) = (CpuSample::of(pid)?, Instant::now(), Latency::default());
            let records = load(&mut client, shape, began + shape.duration(), &mut latency)? as f64;
            let (elapsed, bytes, latency) =
                (began.elapsed(), records * f64::from(shape.record_bytes), latency.summary());
            let used = CpuSample::of(pid)?.since(&before, elapsed);
            Ok(Metrics {
                records_per_s: records / elapsed.as_secs_f64(),
                mb_per_s: bytes / MB / elapsed.as_secs_f64(),
                s_per_gb: Some(ratio(used.seconds, bytes / GB)),
                core_busy_percent: used.core_busy_percent,
                p50_us: latency.p50_us,
                p99_us: latency.p99_us,
                clean: records > 0.0,
                ..Metrics::default()
            })
        };
        concurrently(measure, || ()).0
    }
}

/// Works until the deadline, and returns the number of records.
type Load = fn(&mut Client, &Shape, Instant, &mut Latency) -> io::Result<u64>;

fn produce(client: &mut Client, shape: &Shape, until: Instant, latency: &mut Latency) -> io::Result<u64> {
    let frame = client.produce_frame(shape.batch_records, shape.record_bytes)?;
    let (mut in_flight, mut records) = (VecDeque::new(), 0);
    loop {
        while in_flight.len() < shape.inflight as usize && (records == 0 || Instant::now() < until) {
            in_flight.push_back(Instant::now());
            client.send(&frame)?;
        }
        let Some(sent) = in_flight.pop_front() else { return Ok(records) };
        client.receive_ack()?;
        latency.record(sent.elapsed());
        records += u64::from(shape.batch_records);
    }
}

fn fetch(client: &mut Client, _: &Shape, until: Instant, _: &mut Latency) -> io::Result<u64> {
    let (mut offset, mut records) = (client.earliest()?, 0);
    loop {
        let count = client.fetch(offset)?;
        offset = if count == 0 { client.earliest()? } else { offset + i64::from(count) };
        records += u64::from(count);
        if Instant::now() >= until {
            return Ok(records);
        }
    }
}

fn connect(broker: &Cluster, stream: &str) -> Result<Client, Error> {
    let addr =
        broker.ready().kafka_addr.as_deref().ok_or(Error::Usage("the broker has no Kafka listener"))?;
    let addr = felix_wire::text::socket_addr(addr).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(Client::connect(addr, &Target::from_ready(broker.ready(), stream)?)?)
}

/// Reports a metric of the second arm over that of the first.
fn compare(name: &str, trials: &[Trials; 2], metric: fn(&Metrics) -> f64, bound: Bound, report: &mut Report) {
    let [baseline, kafka] = trials.each_ref().map(|trials| trials.series(metric));
    let ratio = kafka.over(&baseline);
    report.clean &= trials.iter().all(Trials::is_clean);
    report.passed &= bound.holds(ratio.median);
    report.line(format!("{name}: {kafka} against {baseline}, ratio {ratio} ({bound})"));
    report.add(json!({ name: { "baseline": baseline, "kafka": kafka, "ratio": ratio } }));
}
