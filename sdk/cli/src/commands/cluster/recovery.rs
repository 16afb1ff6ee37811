//! `felix cluster recovery`: reviews and confirms a catalog that was restored or rolled back.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand, ValueEnum};
use felix_control::{RecoveryCause, RecoveryConfirmation, RecoveryView, SettingsSource};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::output::{Format, OutputArgs, confirm, print_line, remark};

const PATH: [&str; 3] = ["v1", "cluster", "recovery"];
/// Running brokers find a restored control plane and report within this time.
const REPORT_WAIT: Duration = Duration::from_secs(10);
const REPORT_POLL: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct RecoveryArgs {
    #[command(subcommand)]
    step: Option<Step>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Copy, Debug, Subcommand)]
enum Step {
    /// Resume retention, uploads, backups and deletions. The cluster that the backup came from must be gone
    Confirm {
        /// Whose settings apply where the brokers have newer ones; required if any differ
        #[arg(long, value_enum)]
        settings: Option<SourceArg>,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum SourceArg {
    /// Those in force before the catalog was restored
    Brokers,
    /// Those of the backup, which may delete records and replicas
    Catalog,
}

impl RecoveryArgs {
    pub fn run(self, format: Format, api: &Api) -> Outcome {
        let view = read(api)?;
        let Some(Step::Confirm { settings, yes, .. }) = self.step.filter(|_| view.recovery.is_some()) else {
            return show(format, &view);
        };
        if view.recovery.as_ref().is_some_and(|recovery| recovery.cause != RecoveryCause::Drill) {
            if format == Format::Table {
                review(&view)?;
            }
            if settings.is_none() && !view.differences.is_empty() {
                return Err(Failure::usage(
                    "brokers have newer settings than the catalog; pass `--settings brokers` to keep them, or \
                     `--settings catalog` to replace them",
                ));
            }
            confirm(
                "resume retention and deletions, and take over the object stores from the cluster that the backup came from",
                yes,
            )?;
        }
        let settings = settings.map(|source| match source {
            SourceArg::Brokers => SettingsSource::Brokers,
            SourceArg::Catalog => SettingsSource::Catalog,
        });
        let path = [&PATH[..], &["confirm"]].concat();
        show(format, &api.post(&path, &RecoveryConfirmation { settings })?.document)
    }
}

/// Waits briefly for brokers that have not reported yet.
fn read(api: &Api) -> Outcome<RecoveryView> {
    let began = Instant::now();
    loop {
        let view: RecoveryView = api.get(&PATH)?;
        if view.silent_brokers.is_empty() || began.elapsed() >= REPORT_WAIT {
            return Ok(view);
        }
        std::thread::sleep(REPORT_POLL);
    }
}

fn show(format: Format, view: &RecoveryView) -> Outcome {
    match view.recovery.as_ref().map(|recovery| recovery.cause) {
        _ if format == Format::Json => format.one(view),
        None => print_line("the catalog is confirmed"),
        Some(RecoveryCause::Drill) => {
            print_line("this cluster is a recovery drill; it only reads the original's histories and backups")
        }
        Some(RecoveryCause::Restored | RecoveryCause::RolledBack) => {
            review(view)?;
            let choice = if view.differences.is_empty() { "" } else { " --settings brokers" };
            print_line(&format!(
                "the catalog is not confirmed, so it deletes nothing; run `felix cluster recovery confirm{choice}`"
            ))
        }
    }
}

fn review(view: &RecoveryView) -> Outcome {
    if !view.differences.is_empty() {
        Format::Table.rows(&view.differences, &["SUBJECT", "SETTING", "CATALOG", "BROKERS"], |row| {
            [&row.subject, &row.setting, &row.catalog, &row.brokers].map(String::clone).into()
        })?;
    }
    if !view.silent_brokers.is_empty() {
        remark(&format!("warning: no settings were reported by {}", view.silent_brokers.join(", ")));
    }
    for history in &view.pending_deletions {
        remark(&format!("confirming deletes the history of the deleted stream {history}"));
    }
    Ok(())
}
