//! The broker binary: parses the arguments into a configuration and calls `Node::run`. Exit status: 0 after a graceful
//! shutdown, 1 if it could not start or failed, 2 for wrong usage or configuration. For `inspect`: 0 if the log is
//! sound, 1 if it is damaged, 2 for wrong usage or a log that is in use or unreadable.

use std::io::Write;
use std::process::ExitCode;

use felix_process::journal::{self, Priority};
use felix_shardcore::node::{ArgsError, Invocation, Node, Shown, parse};
use rustix::fs::Mode;

const COMMIT: &str = git_version::git_version!(args = ["--always", "--exclude=*"], fallback = "");

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // Directory stores get their files from a library that takes no mode.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    match parse(std::env::args_os(), environment.collect()) {
        Ok(Invocation::Run(config)) => match Node::run(config) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) if error.is_logged() => ExitCode::FAILURE,
            Err(error) => complain(&error, 2),
        },
        Ok(Invocation::PrintConfig { config, with_origin }) => {
            print!("{}", Node::print_config(&config, with_origin));
            for warning in config.warnings.iter().chain(&config.settings.doubts()) {
                eprintln!("warning: {warning}");
            }
            match config.settings.check() {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => complain(&error, 2),
            }
        }
        Ok(Invocation::InspectLog(log)) => show(log.run()),
        Ok(Invocation::RepairLog(log)) => show(log.run()),
        Ok(Invocation::Doctor(doctor)) => show(Ok::<_, String>(doctor.run())),
        Ok(Invocation::Manual(manual, command)) => {
            manual.run(*command).map_or_else(|error| complain(&error, 1), |()| ExitCode::SUCCESS)
        }
        Err(ArgsError::Usage(usage)) => felix_process::input::command::exit(&usage, COMMIT),
        Err(ArgsError::Config(error)) => complain(&error, 2),
    }
}

fn show(report: Result<Shown, impl std::fmt::Display>) -> ExitCode {
    match report {
        Ok(shown) => match std::io::stdout().lock().write_all(shown.text.as_bytes()) {
            Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => complain(&error, 2),
            // A reader that closed the pipe did not want the rest.
            _ => ExitCode::from(shown.status),
        },
        Err(error) => complain(&error, 2),
    }
}

fn complain(error: &dyn std::fmt::Display, status: u8) -> ExitCode {
    journal::print(Priority::Error, &format!("felix-broker: {error}"));
    ExitCode::from(status)
}
