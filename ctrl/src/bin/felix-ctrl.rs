//! `felix-ctrl`: parses arguments and configuration, sets up logging, and runs the service. Exit status: 0 after a
//! graceful shutdown, 1 if it failed to start or stopped by itself, 2 for a usage or configuration error.

use std::process::ExitCode;

use anyhow::Context;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use felix_ctrl::process::config::{self, Config, Flags, LogFormat, StorageBackend};
use felix_ctrl::process::{offline, service};
use felix_process::input::command;
use felix_process::input::manual::Manual;
use felix_process::journal::{self, Priority};
use felix_process::trace::Exporter;
use tracing_subscriber::EnvFilter;

const COMMIT: &str = git_version::git_version!(args = ["--always", "--exclude=*"], fallback = "");

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The Felix control plane: stores the catalog, issues tokens and assigns shards to brokers
#[derive(Parser)]
#[command(name = "felix-ctrl", version)]
struct Arguments {
    #[command(flatten)]
    flags: Flags,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Inspect the configuration
    Config {
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Load a catalog backup into a new --data-dir or an empty database; stop the old control plane first
    Restore {
        /// A file written by `felix cluster backup`, or the `journal` file of a store
        file: std::path::PathBuf,
        /// Create a separate cluster that only reads the original's object stores, so that both can run
        #[arg(long)]
        drill: bool,
    },
    /// Recover from a rolled-back database or a lost Raft majority; stop all instances first
    Recover {
        /// Leave the Raft group and keep this member's catalog; without it, only show the member's last entry
        #[arg(long)]
        alone: bool,
    },
    #[command(flatten)]
    Manual(Manual),
    /// Create a catalog for `felix init`
    #[command(hide = true)]
    Init {
        /// The first tenant
        tenant: String,
        /// The first broker
        node_id: String,
        /// The default fsync mode of brokers that join
        #[arg(long)]
        fsync: Option<String>,
        /// The cluster-wide settings, as a JSON object
        #[arg(long, value_name = "FILE")]
        settings: Option<std::path::PathBuf>,
    },
}

#[derive(Subcommand)]
enum ConfigCommand {
    /// Print the effective settings
    Print {
        /// Show where each value comes from
        #[arg(long)]
        origin: bool,
    },
}

/// Why the process failed to start or stopped by itself.
enum Failure {
    Configuration(anyhow::Error),
    Service(anyhow::Error),
}

fn main() -> ExitCode {
    // The catalog holds signing keys, and sled takes no mode for its files.
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    let matches = command::lenient(Arguments::command()).try_get_matches();
    let matches = matches.unwrap_or_else(|error| command::exit(&error, COMMIT));
    let arguments = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let (error, status) = match run(arguments) {
        Ok(()) => return ExitCode::SUCCESS,
        Err(Failure::Configuration(error)) => (error, 2),
        Err(Failure::Service(error)) => (error, 1),
    };
    // Some parsers return multi-line errors.
    journal::print(Priority::Error, &format!("felix-ctrl: {error:#}").replace('\n', " "));
    ExitCode::from(status)
}

fn run(arguments: Arguments) -> Result<(), Failure> {
    if let Some(Command::Manual(manual)) = arguments.command {
        return manual.run(Arguments::command()).map_err(|error| Failure::Service(error.into()));
    }
    let configuration = |error| Failure::Configuration(error);
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let loaded = config::load(&arguments.flags, environment).map_err(|error| configuration(error.into()))?;
    if let Some(Command::Config { command: ConfigCommand::Print { origin } }) = arguments.command {
        for warning in &loaded.warnings {
            eprintln!("warning: {warning}");
        }
        print!("{}", loaded.print(origin));
        return Ok(());
    }
    let config = &loaded.config;
    if arguments.command.is_some() && config.backend() == StorageBackend::Memory {
        return Err(configuration(anyhow::anyhow!("this command needs --data-dir and a durable store")));
    }
    let _flushed_at_the_end = start_logs(config).map_err(configuration)?;
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
    let _traces = Exporter::start("felix-ctrl").inspect_err(|why| tracing::warn!("{why}"));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::Service(error.into()))?;
    let ended = runtime.block_on(async {
        let report = match arguments.command {
            Some(Command::Restore { file, drill: true }) => {
                offline::drill(config, &file).await.map_err(anyhow::Error::from_boxed)?
            }
            Some(Command::Restore { file, drill: false }) => {
                offline::restore(config, &file).await.map_err(anyhow::Error::from_boxed)?
            }
            Some(Command::Recover { alone }) => {
                offline::recover(config, alone).await.map_err(anyhow::Error::from_boxed)?
            }
            Some(Command::Init { tenant, node_id, fsync, settings }) => {
                offline::init(config, tenant, node_id, fsync, settings.as_deref())
                    .await
                    .map_err(anyhow::Error::from_boxed)?
            }
            _ => return Ok(service::run(config).await?),
        };
        println!("{report}");
        Ok(())
    });
    // Any blocking calls still running belong to abandoned requests.
    runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    ended.map_err(Failure::Service)
}

fn start_logs(config: &Config) -> anyhow::Result<tracing_appender::non_blocking::WorkerGuard> {
    // openraft logs every heartbeat that fails. Its fatal errors end the process with their own message.
    let filter = EnvFilter::try_new(format!("openraft=off,{}", config.log_level))
        .context("log_level is not a valid filter")?;
    let (writer, guard) = tracing_appender::non_blocking(journal::Log);
    let logs = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer);
    match config.log_format {
        LogFormat::Text => logs.with_ansi(false).init(),
        LogFormat::Json => logs.json().init(),
    }
    Ok(guard)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_argument_has_help() {
        assert_eq!(command::lint(&Arguments::command()), [""; 0]);
    }
}
