//! `felix inspect`: hands over to `felix-broker inspect`, which knows what is on disk. Scope: per command.
//! Invariants: arguments, streams and the exit status are those of the broker's program, `--help` included.
//! Not here: anything about logs.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use clap::Args;
use felix_sdk_tools::failure::{Failure, Kind, Outcome};

use super::dev::find_program;

const PROGRAM: &str = "felix-broker";

#[derive(Clone, Debug, Args)]
#[command(disable_help_flag = true)]
pub struct InspectArgs {
    /// What to inspect, such as `log <DIR>`; add `--help` for details
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

impl InspectArgs {
    pub fn run(self) -> Outcome {
        hand_over("inspect", self.arguments)
    }
}

/// Replaces this process with a subcommand of the broker.
///
/// # Errors
/// The broker cannot be started. The status is 2, because 1 would mean that the subcommand found a problem.
pub fn hand_over(subcommand: &str, arguments: impl IntoIterator<Item = OsString>) -> Outcome {
    let no_report = |message: String| Failure::new(Kind::Usage, message);
    let program = find_program(PROGRAM).map_err(|failure| no_report(failure.message))?;
    let error = Command::new(&program).arg(subcommand).args(arguments).exec();
    Err(no_report(format!("{}: {error}", program.display())))
}
