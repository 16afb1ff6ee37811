//! The commands that save their results. Scope: one command per process.
//! Not here: their arguments (`args::runs`), measuring (`campaign`).

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use crate::agent::{Agent, read_token};
use crate::application::read_payloads;
use crate::campaign::site::Seat;
use crate::campaign::{self, Campaign, CampaignError, Site};
use crate::judge::judge;
use crate::machine::raise_priority;
use crate::peers::programs::NATS_SERVER;
use crate::preflight::{Preflight, PreflightPlan};
use crate::report::summary;
use crate::results::cell::parse_cores;
use crate::results::{Cell, RunFolder, RunResult};
use crate::shape::{Shape, System};
use crate::sweep::{self, Knob};

use super::args::runs::{
    AgentArgs, CampaignArgs, CompareRunsArgs, PlaceArgs, PreflightArgs, RunArgs, SharedArgs, SweepArgs,
};

type Result<T> = std::result::Result<T, CampaignError>;

/// B is worse than A.
const WORSE: u8 = 4;
/// Nothing was compared, or the trials are inconclusive.
const UNCLEAR: u8 = 5;

pub(crate) fn one(args: &RunArgs) -> Result<ExitCode> {
    kept(&single(&args.shape, &args.place)?, &args.place.shared, None)
}

pub(crate) fn campaign(args: &CampaignArgs) -> Result<ExitCode> {
    let mut campaign =
        Campaign::read(&args.file, args.site.as_deref(), !args.shared.hosts.broker_hosts.is_empty())?;
    configure(&mut campaign, &args.shared)?;
    campaign.select(&args.cells)?;
    if args.quick {
        campaign.shorten();
    }
    campaign.trials = args.trials.unwrap_or(campaign.trials);
    for Cell { shape, .. } in &mut campaign.cells {
        shape.duration_s = args.duration.unwrap_or(shape.duration_s);
    }
    if let Some(path) = &args.payloads {
        let has_application = campaign.cells.iter().any(|cell| cell.kind.is_application());
        require(has_application, "--payloads needs application cells, such as those of `everyday`")?;
        campaign.use_payloads(read_payloads(path)?);
        campaign.payload_file = Some(path.display().to_string());
    }
    if let Some(broker) = args.baseline.as_ref().map(|dir| dir.join("felix-broker")) {
        require(broker.is_file(), &format!("--baseline: there is no file {}", broker.display()))?;
        let runs = std::process::Command::new(&broker)
            .arg("--version")
            .output()
            .is_ok_and(|output| output.status.success());
        require(runs, &format!("--baseline: cannot run {}", broker.display()))?;
        require(campaign.ready_file().is_none(), "--baseline starts its own brokers; remove ready_file")?;
        campaign.add_baseline(broker);
    }
    let nats = args.nats_server.clone().or_else(|| NATS_SERVER.find().ok());
    if let Some(path) = &nats {
        require(path.is_file(), &format!("--nats-server: there is no file {}", path.display()))?;
    } else if campaign.cells.iter().any(|cell| cell.system == System::Nats) {
        const MISSING: &str = "the NATS pairs need a nats-server binary; pass it with --nats-server";
        campaign.cells.retain(|cell| campaign.name != "all" || !cell.name.starts_with("nats."));
        campaign.cells.retain(|cell| cell.system != System::Nats || !cell.kind.is_application());
        let can_run =
            !campaign.cells.is_empty() && campaign.cells.iter().all(|cell| cell.system != System::Nats);
        require(args.list || can_run, MISSING)?;
        eprintln!("Note: {MISSING}");
    }
    if args.list {
        campaign::check_offline(&campaign, &args.shared.hosts)?;
        campaign.cells.iter().for_each(|cell| println!("{}", cell.name));
        eprintln!("{}", campaign::run::estimate(&campaign));
        return Ok(ExitCode::SUCCESS);
    }
    kept(&campaign, &args.shared, nats)
}

pub(crate) fn compare(args: &CompareRunsArgs) -> Result<ExitCode> {
    let (_, a) = RunFolder::open(&args.a)?;
    let (_, b) = RunFolder::open(&args.b)?;
    let judgement = judge(&a, &b);
    if args.json {
        println!("{}", serde_json::to_string(&judgement).map_err(std::io::Error::from)?);
    } else {
        print!("{judgement}");
    }
    Ok(match (judgement.is_worse(), judgement.is_clear()) {
        (true, _) => ExitCode::from(WORSE),
        (false, true) => ExitCode::SUCCESS,
        (false, false) => ExitCode::from(UNCLEAR),
    })
}

pub(crate) fn sweep(args: &SweepArgs) -> Result<ExitCode> {
    let (mut campaign, shared) = (single(&args.shape, &args.place)?, &args.place.shared);
    campaign.name.insert_str(0, "sweep-");
    let mut site = connect(&campaign, shared, None)?;
    let Seat { cpus, cores, .. } = site.seats(&campaign.cells[0]).remove(0);
    if args.knob == Knob::Cores {
        require(cores > 1, "sweeping cores needs at least two CPUs in --server-cores, or --broker-cores")?;
        let shares = site.is_local && site.loads[0].facts.cpus.iter().any(|cpu| cpus.contains(cpu));
        require(!shares, "the load would share a CPU with the server; change --cpu")?;
    }
    let tries = sweep::tries(args.knob, &campaign.cells[0], &cpus)?;
    campaign.cells = tries.iter().map(|each| each.cell.clone()).collect();
    campaign.check()?;
    let (folder, result) = campaign::run(&campaign, &mut site, &shared.saving)?;
    eprintln!("{}", folder.report().display());
    if let Some(chart) = sweep::plot(&tries, &result.cells) {
        let path = folder.report().with_file_name("sweep.svg");
        std::fs::write(&path, chart).map_err(|error| format!("{}: {error}", path.display()))?;
        eprintln!("{}", path.display());
    }
    let best = match sweep::best(&result.cells) {
        Err(doubt) if result.is_clean() => {
            eprintln!("felix-bench: {doubt}");
            return Ok(ExitCode::from(UNCLEAR));
        }
        best => &tries[best?],
    };
    eprintln!("Recommendation: {}. To try it:", best.advice());
    println!("{}", best.command(&args.shape));
    Ok(status(&result))
}

pub(crate) fn preflight(args: &PreflightArgs) -> Result<ExitCode> {
    let cpus = parse_cores(&args.cpus).ok_or("--cpus must be a CPU list such as 0,2-3".to_owned())?;
    raise_priority();
    let found = Preflight::take(&PreflightPlan {
        server_cores: u16::try_from(cpus.len()).unwrap_or(u16::MAX),
        cpus,
        mtu: args.mtu,
        address: std::net::Ipv4Addr::LOCALHOST.into(),
        disk: args.data_dir.clone(),
        spin: Duration::from_millis(500),
        disk_row: Duration::from_millis(500),
    })?;
    if args.json {
        println!("{}", serde_json::to_string(&found).map_err(std::io::Error::from)?);
    } else {
        print!("{found}");
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn agent(args: &AgentArgs) -> Result<ExitCode> {
    let agent = Agent::bind(args.listen, read_token(&args.token_file)?, args.cpu)?;
    // Print the address, so that a caller who requested a free port learns which it is.
    println!("{}", agent.address()?);
    agent.serve();
    Ok(ExitCode::SUCCESS)
}

/// A campaign with a shape as its only cell.
fn single(shape: &str, place: &PlaceArgs) -> Result<Campaign> {
    let mut shape = Shape::named(shape)?;
    shape.duration_s = place.duration.unwrap_or(shape.duration_s);
    shape.record_bytes = place.size.unwrap_or(shape.record_bytes);
    shape.batch_records = place.batch.unwrap_or(shape.batch_records);
    shape.storage = place.storage.unwrap_or(shape.storage);
    let mut campaign = Campaign {
        text: toml::to_string(&shape).unwrap_or_default(),
        name: shape.name.clone(),
        trials: place.trials,
        client_cpu: place.cpu,
        data_dir: place.data_dir.clone(),
        cells: vec![Cell { server_cores: place.server_cores.clone(), ..Cell::new(shape) }],
        ..Campaign::default()
    };
    configure(&mut campaign, &place.shared)?;
    Ok(campaign)
}

/// Applies the flags that concern every broker.
fn configure(campaign: &mut Campaign, shared: &SharedArgs) -> Result<()> {
    shared.settings.iter().for_each(|(key, value)| campaign.set(key, value));
    if let Some(cores) = shared.broker_cores {
        campaign.set_broker_cores(cores);
    }
    Ok(campaign.check()?)
}

fn connect(campaign: &Campaign, shared: &SharedArgs, nats: Option<PathBuf>) -> Result<Site> {
    if shared.saving.resume {
        RunFolder::unfinished(&shared.saving.out, &campaign.name)?;
    }
    // It gives up the terminal, on which `ssh` may have to prompt.
    if shared.hosts.broker_hosts.is_empty() {
        raise_priority();
    }
    Site::connect(&shared.hosts, campaign, nats)
}

fn kept(campaign: &Campaign, shared: &SharedArgs, nats: Option<PathBuf>) -> Result<ExitCode> {
    let (folder, result) = campaign::run(campaign, &mut connect(campaign, shared, nats)?, &shared.saving)?;
    for cell in &result.cells {
        if let Some(error) = &cell.error {
            eprintln!("felix-bench: cell {} failed, and --resume retries it: {error}", cell.cell.name);
        }
        let Some(spread) = cell.throughput() else { continue };
        let cost = cell.spread(|trial| trial.server_s_per_gb);
        let cost = cost.map_or(String::new(), |cost| format!(", {:.3} server CPU s/GB", cost.median));
        let clean = if cell.is_clean() { "" } else { ", NOT CLEAN" };
        let range =
            if spread.trials > 1 { format!(" (± {:.1} %)", spread.percent()) } else { String::new() };
        println!("{}: {:.1} MB/s{range}{cost}{clean}", cell.cell.name, spread.median);
        // Scripts expect one line for each cell on standard output.
        eprintln!("    {}", summary::details(cell));
    }
    println!("{}", folder.report().display());
    Ok(status(&result))
}

fn status(result: &RunResult) -> ExitCode {
    if result.is_clean() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn require(holds: bool, message: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(message.to_owned().into()) }
}
