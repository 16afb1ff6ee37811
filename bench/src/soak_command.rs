//! The command that soaks a broker: its flags, and running it. Scope: read once at start.
//! Not here: the cycles and the rules (`felix_bench::soak`).

use std::path::PathBuf;
use std::process::ExitCode;

use felix_bench::soak::judge::{CYCLES_MIN, Cycle};
use felix_bench::soak::{self, SoakError, SoakPlan};
use felix_bench::values::seconds;

#[derive(Debug, Clone, clap::Args)]
pub struct SoakArgs {
    /// Number of cycles; the last two are compared with the first three.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(i64::from(CYCLES_MIN)..=100_000))]
    cycles: u32,
    /// Duration of the load in each cycle, excluding a few seconds of rest.
    #[arg(long, default_value_t = 30.0, value_parser = seconds)]
    seconds: f64,
    /// Broker restarts after the last cycle, with paused readers, an idle producer and clock steps; 0 skips them.
    #[arg(long, default_value_t = 20, value_name = "COUNT")]
    restarts: u32,
    /// Directory for up to 1 GiB of temporary files [default: the system's temporary directory].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// CPUs of the broker, such as 0,2-3.
    #[arg(long, value_name = "LIST", default_value = "0,1")]
    cores: String,
    /// Report the timing rules without judging them, for shared machines.
    #[arg(long)]
    no_times: bool,
    /// Print all observations as one line of JSON.
    #[arg(long)]
    json: bool,
}

/// Exits with status 4 if a rule fails.
pub fn run(args: &SoakArgs) -> Result<ExitCode, Box<SoakError>> {
    let plan = SoakPlan {
        cycles: args.cycles,
        restarts: args.restarts,
        judges_times: !args.no_times,
        seconds: args.seconds,
        dir: args.dir.clone().unwrap_or_else(std::env::temp_dir),
        cores: args.cores.clone(),
    };
    let report = soak::run(&plan, &mut |number, cycle| eprintln!("felix-bench: {}", line(number, cycle)))?;
    if args.json {
        let mut line = serde_json::json!(report);
        line["passed"] = report.passed().into();
        println!("{line}");
    } else {
        print!("{report}");
    }
    Ok(if report.passed() { ExitCode::SUCCESS } else { ExitCode::from(4) })
}

fn line(number: u32, cycle: &Cycle) -> String {
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let rest = cycle.rest_ms.map_or("NOT AT REST".to_owned(), |ms| format!("at rest after {ms} ms"));
    let descriptors: u64 = cycle.after.open.by_kind.values().sum::<u64>() + cycle.after.open.data_files;
    format!(
        "cycle {number}: peak {:.1} MiB, {:.1} MiB {rest}, {descriptors} descriptors, {} threads",
        mib(cycle.peak_bytes),
        mib(cycle.after.resident_bytes),
        cycle.after.threads
    )
}
