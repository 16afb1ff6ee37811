//! `compare-requests`: cache, counter and group requests against a sink, an echo and a plain subscription.
//! Invariants: the sink's requests and responses are as long as the broker's. Groups have logs, and caches have them where
//! a row says so; the sink and the echo never write.

use serde::Serialize;
use serde_json::{Value, json};

use crate::engine::{EchoMode, Error, Metrics, Output, Report, Rig, Settings, Timing, alternate};
use crate::requests::{self, FormArg, PAGE_RECORDS, RequestKind, RequestPlan};
use crate::shape::{Shape, Storage};
use crate::target::{Ready, Target};
use crate::values;

const CACHE: &str = "bench-cache";
const STREAM: &str = "bench-pages";
/// Bounds on the broker's CPU per request against the sink, its median latency against the echo, and a group's rate
/// against a subscription.
const COST_RATIO_MAX: f64 = 1.5;
const TIME_RATIO_MAX: f64 = 1.2;
const GROUP_RATIO_MIN: f64 = 0.5;
const CASES: [Case; 4] = [
    Case(RequestKind::CacheGet, Keeping::Log),
    Case(RequestKind::CachePut, Keeping::Memory),
    Case(RequestKind::CachePut, Keeping::Log),
    Case(RequestKind::CounterAdd, Keeping::Log),
];

/// Where the cache keeps its values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Keeping {
    Log,
    Memory,
}

#[derive(Debug, Clone, Copy)]
struct Case(RequestKind, Keeping);

impl Case {
    fn name(self) -> String {
        format!("{} ({})", self.0.name(), if self.1 == Keeping::Log { "in a log" } else { "in memory" })
    }
}

#[derive(Debug, Clone, clap::Args)]
pub struct CompareRequests {
    /// Value and record size.
    #[arg(long, default_value_t = 256, value_parser = values::size_in(1..=1_048_576))]
    size: u32,
    /// Requests in flight in the CPU comparisons.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=256))]
    inflight: u32,
    /// Encoding of requests to the broker; the sink always gets binary.
    #[arg(long, value_enum, default_value_t = FormArg::Binary)]
    form: FormArg,
    #[command(flatten)]
    timing: Timing,
    #[command(flatten)]
    rig: Rig,
}

impl CompareRequests {
    pub fn run(&self) -> Result<Report, Error> {
        let (rig, mtu) = (&self.rig, self.timing.mtu);
        let mut report = Report::new("compare-requests", rig.cpus, Output::Both);
        // Without an `fsync` setting, logs use the broker's default.
        let settings = Settings::new(Storage::Memory, mtu);
        let (logged, memory) = (rig.broker(&settings, &[])?, rig.broker(&settings, &["--memory"])?);
        logged.create_cache(CACHE, 1)?;
        memory.create_cache(CACHE, 1)?;
        logged.create_durable_stream(STREAM, 1)?;
        let pages = Shape { batch_records: PAGE_RECORDS, warmup_s: 0.0, duration_s: 1.0, ..self.shape(8) };
        rig.load(logged.ready(), STREAM, &pages)?;
        let broker = |case: Case| if case.1 == Keeping::Log { logged.ready() } else { memory.ready() };
        let (mut costs, mut times) = (Vec::new(), Vec::new());
        for case in CASES {
            costs.push(self.cost(case, broker(case), &mut report)?);
        }
        for case in CASES.into_iter().filter(|case| case.0 != RequestKind::CounterAdd) {
            times.push(self.time(case, broker(case), &mut report)?);
        }
        let group = self.group(logged.ready(), &mut report)?;
        if !report.clean {
            report.line("NOT CLEAN: some requests were refused or got no response");
        }
        report.add(json!({ "mtu": mtu, "form": self.form, "costs": costs, "times": times, "group": group }));
        Ok(report)
    }

    /// CPU per request. Seconds per million requests are microseconds per request.
    fn cost(&self, case: Case, ready: &Ready, report: &mut Report) -> Result<Value, Error> {
        let (Case(kind, keeping), name) = (case, case.name());
        // A counter's sum is eight bytes in the header, so only a get returns a value.
        let value_bytes = if kind == RequestKind::CacheGet { self.size } else { 0 }.to_string();
        let [sink, broker] = alternate(self.timing.rounds, ["sink", &name], |arm| {
            if arm == 1 {
                return self.request(ready, kind, self.inflight);
            }
            let sink = self.rig.sink(self.timing.mtu, &["--value-bytes", &value_bytes])?;
            let plan = self.plan(sink.ready(), kind, self.inflight)?;
            self.rig.on_client("sink", || requests::run_unprepared(&plan)).map(Metrics::from)
        })?;
        let [sink_us, broker_us] = [&sink, &broker].map(|trials| trials.series(|m| m.s_per_million));
        let [sink_per_s, broker_per_s] = [&sink, &broker].map(|trials| trials.series(|m| m.batches_per_s));
        let ratio = broker_us.over(&sink_us);
        report.clean &= sink.is_clean() && broker.is_clean();
        // Counters have no bound; they are measured for comparison with caches.
        report.passed &= kind == RequestKind::CounterAdd || ratio.median <= COST_RATIO_MAX;
        report.line(format!(
            "{name}: sink {sink_us} us, broker {broker_us} us, ratio {ratio} (at most {COST_RATIO_MAX}); \
             {:.0} and {:.0} requests/s",
            sink_per_s.median, broker_per_s.median,
        ));
        Ok(json!({
            "kind": kind,
            "keeping": keeping,
            "sink_us": sink_us,
            "broker_us": broker_us,
            "sink_per_s": sink_per_s,
            "broker_per_s": broker_per_s,
            "ratio": ratio,
        }))
    }

    /// Latency with one request in flight.
    fn time(&self, case: Case, ready: &Ready, report: &mut Report) -> Result<Value, Error> {
        let (Case(kind, keeping), name) = (case, case.name());
        let [echo, broker] = alternate(self.timing.rounds, ["echo", &name], |arm| match arm {
            0 => self.rig.ping(self.rig.echo(self.timing.mtu, EchoMode::Parked)?.ready(), &self.shape(1)),
            _ => self.request(ready, kind, 1),
        })?;
        let [echo_p50, p50] = [&echo, &broker].map(|trials| trials.series(|m| m.p50_us));
        let (p99, ratio) = (broker.series(|m| m.p99_us), p50.over(&echo_p50));
        report.clean &= echo.is_clean() && broker.is_clean();
        report.passed &= ratio.median <= TIME_RATIO_MAX;
        report.line(format!(
            "{name}, one at a time: echo p50 {echo_p50} us, broker p50 {p50} us, p99 {p99} us, \
             ratio {ratio} (at most {TIME_RATIO_MAX})"
        ));
        Ok(json!({
            "kind": kind,
            "keeping": keeping,
            "echo_p50_us": echo_p50,
            "broker_p50_us": p50,
            "broker_p99_us": p99,
            "ratio": ratio,
        }))
    }

    /// Records per second from the start of one shard.
    fn group(&self, ready: &Ready, report: &mut Report) -> Result<Value, Error> {
        let [subscription, group] =
            alternate(self.timing.rounds, ["subscription", "group"], |arm| match arm {
                0 => Ok(Metrics::of_replay(&self.rig.replay(ready, STREAM, &self.shape(1))?, self.size)),
                _ => self.request(ready, RequestKind::GroupPage, 4 * PAGE_RECORDS),
            })?;
        let [plain, polled] = [&subscription, &group].map(|trials| trials.series(|m| m.records_per_s));
        let (us, ratio) = (group.series(|m| m.s_per_million), polled.over(&plain));
        report.clean &= group.is_clean();
        report.passed &= ratio.median >= GROUP_RATIO_MIN;
        report.line(format!(
            "group: subscription {plain} records/s, poll and ack {polled} records/s ({us} us each), \
             ratio {ratio} (at least {GROUP_RATIO_MIN})"
        ));
        Ok(json!({ "subscription_per_s": plain, "group_per_s": polled, "group_us": us, "ratio": ratio }))
    }

    fn shape(&self, inflight: u32) -> Shape {
        self.timing.shape(format!("{} B, {inflight} in flight", self.size), self.size, inflight)
    }

    fn plan(&self, ready: &Ready, kind: RequestKind, inflight: u32) -> Result<RequestPlan, Error> {
        let target = Target::from_ready(ready, if kind == RequestKind::GroupPage { STREAM } else { CACHE })?;
        Ok(RequestPlan::new(target, kind, self.shape(inflight)))
    }

    fn request(&self, ready: &Ready, kind: RequestKind, inflight: u32) -> Result<Metrics, Error> {
        let plan = RequestPlan { form: self.form.into(), ..self.plan(ready, kind, inflight)? };
        self.rig.on_client("broker", || requests::run(&plan)).map(Metrics::from)
    }
}
