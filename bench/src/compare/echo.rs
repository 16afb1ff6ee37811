//! `compare-echo`: the broker's latency against an echo's, with one request in flight.
//! Invariants: both servers spin, or both park, or both park and sync one block before they respond.

use serde_json::{Value, json};

use crate::engine::{EchoMode, Error, Output, Report, Rig, Settings, Timing, Trials, alternate};
use crate::shape::{Shape, Storage};
use crate::values;

const STREAM: &str = "echo";

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum ModeArg {
    /// In memory; both servers busy-poll before sleeping.
    Spinning,
    /// In memory; neither server busy-polls.
    Parked,
    /// Both servers sync one block before responding.
    #[value(alias = "on_commit")]
    OnCommit,
    All,
}

#[derive(Debug, Clone, clap::Args)]
pub struct CompareEcho {
    /// Which comparison to run.
    #[arg(long, value_enum, default_value_t = ModeArg::All)]
    mode: ModeArg,
    /// Request and record size.
    #[arg(long, default_value_t = 256, value_parser = values::size_in(0..=1_048_576))]
    size: u32,
    #[command(flatten)]
    timing: Timing,
    #[command(flatten)]
    rig: Rig,
}

impl CompareEcho {
    pub fn run(&self) -> Result<Report, Error> {
        let modes: &[EchoMode] = match self.mode {
            ModeArg::All => &[EchoMode::Spinning, EchoMode::Parked, EchoMode::OnCommit],
            ModeArg::Spinning => &[EchoMode::Spinning],
            ModeArg::Parked => &[EchoMode::Parked],
            ModeArg::OnCommit => &[EchoMode::OnCommit],
        };
        if modes.contains(&EchoMode::OnCommit) {
            self.rig.disk()?;
        }
        let shape = self.timing.shape(format!("{} B, one in flight", self.size), self.size, 1);
        let mut report = Report::new("compare-echo", self.rig.cpus, Output::Both);
        report.line("us          echo p50  echo p99 broker p50 broker p99   p50 x   p99 x");
        let cases: Result<Vec<Value>, Error> =
            modes.iter().map(|mode| self.case(*mode, &shape, &mut report)).collect();
        report.add(json!({ "shape": shape, "cases": cases? }));
        Ok(report)
    }

    fn case(&self, mode: EchoMode, shape: &Shape, report: &mut Report) -> Result<Value, Error> {
        let (rig, name) = (&self.rig, mode.name());
        let (storage, promise) = match mode {
            EchoMode::Spinning | EchoMode::Parked => (
                Storage::Memory,
                "echo: the request was read; broker: the record is in the stream's memory, readers see it",
            ),
            EchoMode::OnCommit => (
                Storage::FsyncOnCommit,
                "echo: a block was written with O_DSYNC to a file of written blocks; broker: the record is in the log, synced",
            ),
        };
        let (shape, parked) = (Shape { storage, ..shape.clone() }, Settings::new(storage, shape.mtu));
        let settings = if mode == EchoMode::Spinning { parked.spinning() } else { parked };
        let names = [&*format!("echo, {name}"), &format!("broker, {name}")];
        let [echo, broker] = alternate(self.timing.rounds, names, |arm| match arm {
            0 => rig.ping(rig.echo(shape.mtu, mode)?.ready(), &shape),
            _ => rig.publish(rig.broker_for(&settings, STREAM, &shape)?.ready(), STREAM, &shape),
        })?;
        let [echo_p50, broker_p50] = [&echo, &broker].map(|trials| trials.series(|m| m.p50_us));
        let [echo_p99, broker_p99] = [&echo, &broker].map(|trials| trials.series(|m| m.p99_us));
        let (p50, p99) = (broker_p50.over(&echo_p50), broker_p99.over(&echo_p99));
        let [p50_range, p99_range] =
            [&p50, &p99].map(|ratio| format!("{:.2}-{:.2}", ratio.min(), ratio.max()));
        let clean = is_clean(&echo) && is_clean(&broker);
        report.clean &= clean;
        report.line(format!(
            "{name:<10} {:>9.1} {:>9.1} {:>10.1} {:>10.1} {:>7.2} {:>7.2}  (rounds {p50_range}, {p99_range}){}\n  {promise}",
            echo_p50.median,
            echo_p99.median,
            broker_p50.median,
            broker_p99.median,
            p50.median,
            p99.median,
            if clean { "" } else { "  NOT CLEAN" },
        ));
        Ok(json!({
            "mode": mode,
            "promise": promise,
            "echo": times(&echo),
            "broker": times(&broker),
            "p50_ratio": p50,
            "p99_ratio": p99,
            "p50_more_us": broker_p50.median - echo_p50.median,
        }))
    }
}

fn is_clean(trials: &Trials) -> bool {
    trials.is_clean() && trials.series(|m| m.batches_per_s).min() > 0.0
}

fn times(trials: &Trials) -> Value {
    json!({
        "p50_us": trials.series(|m| m.p50_us),
        "p99_us": trials.series(|m| m.p99_us),
        "p999_us": trials.series(|m| m.p999_us),
        "core_waited_percent": trials.series(|m| m.core_waited_percent),
        "clean": is_clean(trials),
    })
}
