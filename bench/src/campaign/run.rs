//! Runs a campaign, from its checks to its saved result. Scope: one campaign per call.
//! Owns: the order of trials, progress output, the result.
//! Invariants: every cell has its first trial before any has its second; each round reverses the order, so no cell
//! always follows the same cell; the result and the report are saved after every trial; a run is resumed only with the
//! same cells, hosts and binaries.
//! Not here: one trial (`trial`).

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use aws_lc_rs::digest;

use super::{Campaign, CampaignError, Site, trial};
use crate::machine::commit_of;
use crate::measure::{round_order, unix_s};
use crate::report::{self, counted};
use crate::results::{
    Cell, CellResult, HostFacts, Ledger, Program, RESULT_VERSION, RunFolder, RunResult, Trial,
};

/// Seconds that a trial takes in addition to its windows, until that has been measured.
const TRIAL_OVERHEAD_S: f64 = 3.0;

/// The flags that choose the directory of a run.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Saving {
    /// Parent directory for the results.
    #[arg(long, value_name = "DIR", default_value = "felix-bench-runs")]
    pub out: PathBuf,
    /// Continue the latest unfinished run of the same command.
    #[arg(long)]
    pub resume: bool,
}

/// The size of a campaign and the time that it will take.
#[must_use]
pub(crate) fn estimate(campaign: &Campaign) -> String {
    let trials = campaign.trials as usize * campaign.cells.len();
    let time = minutes(campaign.load_seconds() + TRIAL_OVERHEAD_S * trials as f64);
    format!(
        "{}: {}, {}, about {time}",
        campaign.name,
        counted(campaign.cells.len(), "cell"),
        counted(trials, "trial")
    )
}

fn minutes(seconds: f64) -> String {
    counted((seconds / 60.0).ceil() as usize, "minute")
}

/// Runs the trials that have no result yet, and reports each on standard error. A cell whose trial fails is left
/// unfinished, and the others go on.
///
/// # Errors
/// A check failed, a host was lost, or the results cannot be written.
pub(crate) fn run(
    campaign: &Campaign,
    site: &mut Site,
    saving: &Saving,
) -> Result<(RunFolder, RunResult), CampaignError> {
    eprintln!("{}", estimate(campaign));
    let (folder, mut result) = open(campaign, site, saving)?;
    let _lock = folder.lock()?;
    let report = folder.report();
    eprintln!(
        "Updating {} after each trial. To continue after an interruption, add --resume.",
        report.display()
    );
    let mut left = order(campaign.trials, result.cells.len());
    left.retain(|(number, index)| *number as usize > result.cells[*index].trials.len());
    let (begun, mut tried, mut loaded_s) = (Instant::now(), 0.0, 0.0);
    folder.save(&result, &report::page(&folder, &result)?)?;
    while !left.is_empty() {
        let (number, index) = left.remove(0);
        let (cell, saved) = (&campaign.cells[index], &mut result.cells[index]);
        let outcome = match trial::run(site, campaign, cell, number) {
            Ok(measured) => {
                folder.write_trial(&cell.name, number, &measured.histograms, &measured.intervals)?;
                (saved.broker_settings, saved.error) = (measured.broker_settings, None);
                let line = line(&measured.trial);
                saved.trials.push(measured.trial);
                line
            }
            Err(CampaignError::Remote(error)) if error.lost => {
                return Err(
                    format!("{error}; once the host is back, repeat the command with --resume").into()
                );
            }
            Err(error) => {
                left.retain(|(_, other)| *other != index);
                format!("FAILED: {}", saved.error.insert(error.to_string()))
            }
        };
        result.ended_unix_s = unix_s();
        folder.save(&result, &report::page(&folder, &result)?)?;
        (tried, loaded_s) = (tried + 1.0, loaded_s + cell.load_seconds());
        let overhead_s = ((begun.elapsed().as_secs_f64() - loaded_s) / tried).max(0.0);
        let left_s = left.iter().map(|(_, index)| campaign.cells[*index].load_seconds() + overhead_s).sum();
        let (done, all) = (result.trials_done(), result.trials_planned());
        eprintln!("[{done}/{all}, {} left] {} trial {number}: {outcome}", minutes(left_s), cell.name);
    }
    Ok((folder, result))
}

/// Checks the machines, and creates the run's directory or finds the one to resume.
fn open(
    campaign: &Campaign,
    site: &mut Site,
    saving: &Saving,
) -> Result<(RunFolder, RunResult), CampaignError> {
    let agents = site.check(campaign)?;
    let facts = |hosts: &[super::site::Host]| Vec::from_iter(hosts.iter().map(|host| host.facts.clone()));
    let preflight = site.brokers[0].facts.preflight.clone().ok_or("there is no preflight".to_owned())?;
    let result = RunResult {
        version: RESULT_VERSION,
        name: campaign.name.clone(),
        started_unix_s: unix_s(),
        ended_unix_s: unix_s(),
        preflight,
        programs: site
            .binaries
            .iter()
            .filter_map(|binary| Some(Program { name: binary.name.to_owned(), ..program(&binary.path)? }))
            .collect(),
        trials: campaign.trials,
        client_cpu: campaign.client_cpu,
        agents,
        broker_hosts: facts(&site.brokers),
        load_hosts: facts(&site.loads),
        storage_dirs: site.storage.clone(),
        overrides: campaign.overrides.clone(),
        payload_file: campaign.payload_file.clone(),
        cells: campaign.cells.iter().cloned().map(CellResult::new).collect(),
        reference: campaign.reference.clone(),
    };
    result.warnings().iter().for_each(|warning| eprintln!("{warning}"));
    if !saving.resume {
        return Ok((RunFolder::create(&saving.out, &result, &campaign.text)?, result));
    }
    let mut refusal = String::new();
    for (folder, earlier) in RunFolder::unfinished(&saving.out, &campaign.name)? {
        let Some(what) = difference(&earlier, &result) else { return Ok((folder, earlier)) };
        refusal += &format!("{} has different {what}; ", folder.path().display());
    }
    Err(format!("cannot resume: {refusal}repeat the original command, or start over without --resume").into())
}

/// What keeps the trials of two runs from being combined.
fn difference(a: &RunResult, b: &RunResult) -> Option<&'static str> {
    let cells = |run: &RunResult| {
        Vec::from_iter(run.cells.iter().map(|saved| Cell { sets_cores: false, ..saved.cell.clone() }))
    };
    let hosts =
        |hosts: &[HostFacts]| Vec::from_iter(hosts.iter().map(|host| (host.name.clone(), host.cpus.clone())));
    let digests = |run: &RunResult| Vec::from_iter(run.programs.iter().map(|program| program.sha256.clone()));
    [
        (a.trials == b.trials && cells(a) == cells(b), "cells or settings"),
        (
            hosts(&a.broker_hosts) == hosts(&b.broker_hosts) && hosts(&a.load_hosts) == hosts(&b.load_hosts),
            "hosts",
        ),
        (a.storage_dirs == b.storage_dirs, "storage directories"),
        (a.payload_file == b.payload_file, "payloads"),
        (digests(a) == digests(b), "binaries"),
    ]
    .into_iter()
    .find_map(|(same, what)| (!same).then_some(what))
}

/// Trial and cell, in the order they run.
fn order(trials: u32, cells: usize) -> Vec<(u32, usize)> {
    (1..=trials).flat_map(|trial| round_order(trial, (0..cells).map(|cell| (trial, cell)))).collect()
}

fn line(trial: &Trial) -> String {
    let cost = trial.server_s_per_gb.map_or(String::new(), |cost| format!(", {cost:.3} s/GB"));
    let busy = trial.usage.core_percent.map_or(String::new(), |busy| format!(", core {busy:.0} % busy"));
    let delivered = trial.deliveries_per_s.zip(trial.server_us_per_delivery);
    let delivered = delivered
        .map_or(String::new(), |(rate, cost)| format!(", {rate:.0} deliveries/s at {cost:.2} CPU us"));
    let ack = if trial.ack.count > 0 {
        format!(", ack p50 {:.0} us p99 {:.0} us", trial.ack.p50_us, trial.ack.p99_us)
    } else {
        String::new()
    };
    let paced = trial.generators.iter().find_map(|load| load.pauses).map_or(String::new(), |pauses| {
        let (p50, p99) = (trial.delivery.p50_us, trial.delivery.p99_us);
        format!(", delivery p50 {p50:.0} us p99 {p99:.0} us, paused for {:.0} ms", pauses.total_ms)
    });
    let error = trial.generators.iter().find_map(|outcome| Some(format!(": {}", outcome.error.as_ref()?)));
    let unclean = format!(", NOT CLEAN ({}){}", faults(trial.ledger), error.unwrap_or_default());
    let clean = if trial.ledger.is_clean() { "" } else { &unclean };
    format!(
        "{:.1} MB/s, {:.0} messages/s{cost}{delivered}{busy}{ack}{paced}{clean}",
        trial.mb_per_s, trial.messages_per_s
    )
}

fn faults(ledger: Ledger) -> String {
    let Ledger { sent, refused, unanswered, expected, delivered, repeated, .. } = ledger;
    let (least, most) = ledger.accepted_bounds();
    let miscount = match ledger.accepted {
        Some(accepted) if accepted > most => format!(
            "the brokers counted {accepted} records, {} more than this load explains, so stop any other publishers; ",
            accepted - most
        ),
        Some(accepted) if accepted < least => {
            format!("the brokers counted {accepted} records, {} too few; ", least - accepted)
        }
        _ => String::new(),
    };
    let published = format!("{miscount}{refused} refused and {unanswered} unanswered of {sent}");
    match expected {
        0 => published,
        _ => format!("{published}; subscribers got {delivered} of {expected}, {repeated} repeated"),
    }
}

fn program(path: &Path) -> Option<Program> {
    let bytes = std::fs::read(path).ok()?;
    let version = Command::new(path).arg("--version").output().ok();
    let version = version.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    let hex = |byte: &u8| format!("{byte:02x}");
    Some(Program {
        name: path.file_name()?.to_string_lossy().into_owned(),
        version: version.unwrap_or_default(),
        bytes: bytes.len() as u64,
        sha256: digest::digest(&digest::SHA256, &bytes).as_ref().iter().map(hex).collect(),
        commit: path.parent().and_then(commit_of),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unclean_trial_reports_what_subscribers_missed() {
        let ledger = Ledger { sent: 9, expected: 9, delivered: 7, missing: 2, ..Ledger::default() };
        assert_eq!(faults(ledger), "0 refused and 0 unanswered of 9; subscribers got 7 of 9, 0 repeated");
    }

    #[test]
    fn an_unclean_trial_reports_a_broker_count_that_differs() {
        let with =
            |count| faults(Ledger { sent: 9, unanswered: 1, accepted: Some(count), ..Ledger::default() });
        assert!(with(12).starts_with("the brokers counted 12 records, 3 more than"));
        assert!(with(6).starts_with("the brokers counted 6 records, 2 too few"));
        assert_eq!(with(8), "0 refused and 1 unanswered of 9");
    }

    #[test]
    fn trials_of_all_cells_alternate_and_turn_around() {
        assert_eq!(order(3, 2), [(1, 0), (1, 1), (2, 1), (2, 0), (3, 0), (3, 1)]);
        assert!(order(0, 2).is_empty());
    }

    #[test]
    fn a_program_is_known_by_its_digest() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("tool");
        std::fs::write(&path, "abc").unwrap();
        let found = program(&path).unwrap();
        assert_eq!((found.name.as_str(), found.bytes), ("tool", 3));
        assert!(found.sha256.starts_with("ba7816bf8f01cfea"), "{}", found.sha256);
        assert_eq!(program(&folder.path().join("none")), None);
    }
}
