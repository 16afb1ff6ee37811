//! The hidden command through which `felix dev` starts its servers: it arranges to die with its parent, then execs the
//! server. Only a process itself can set its parent-death signal, and the setting survives the exec.
//! Invariants: when `felix dev` is gone, however it ended, the kernel kills the server.

use std::ffi::OsString;
use std::os::unix::process::{CommandExt, parent_id};
use std::path::PathBuf;
use std::process::Command;

use clap::Args;
use felix_sdk_tools::failure::{Failure, Outcome};
use rustix::process::{Signal, set_parent_process_death_signal};

/// Name of the command.
pub const COMMAND: &str = "tied-exec";

#[derive(Clone, Debug, Args)]
pub struct TiedArgs {
    /// Process whose end is ours
    parent: u32,
    program: PathBuf,
    /// Arguments of the program, after `--`
    #[arg(last = true)]
    arguments: Vec<OsString>,
}

impl TiedArgs {
    /// Returns only when the program could not be started.
    ///
    /// # Errors The exec failed, or the parent has already exited.
    pub fn run(self) -> Outcome {
        let shown = self.program.display();
        set_parent_process_death_signal(Some(Signal::KILL))
            .map_err(|error| Failure::other(format!("cannot follow the parent process: {error}")))?;
        if parent_id() != self.parent {
            return Err(Failure::other("the parent process is gone"));
        }
        let error = Command::new(&self.program).args(self.arguments).exec();
        Err(Failure::other(format!("{shown}: {error}")))
    }
}
