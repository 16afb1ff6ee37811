//! The command line of `felix-broker`: one flag per setting, generated from the settings table. Scope: per process,
//! once at start.
//! Owns: reading arguments, the environment and the configuration file.
//! Invariants: nothing is bound, written or logged here.
//! Not here: what the settings mean (`config`).

use std::ffi::OsString;

use clap::{Arg, ArgAction, ArgMatches, Command, FromArgMatches, Subcommand};
use felix_process::input::manual::Manual;

use super::config::{self, CONFIG_ENV, Config, ConfigError, FileText, Kind, SETTINGS, Sources};
use super::doctor::Doctor;
use super::inspect::InspectLog;
use super::repair::RepairLog;

/// The command that the arguments select.
#[derive(Debug)]
pub enum Invocation {
    /// Serve.
    Run(Config),
    /// Print the configuration, optionally with each value's origin, and exit.
    PrintConfig { config: Config, with_origin: bool },
    /// Inspect a log directory, and exit.
    InspectLog(InspectLog),
    /// Repair a log directory, and exit.
    RepairLog(RepairLog),
    /// Check the host, and exit.
    Doctor(Doctor),
    /// Generate completions or man pages for this command line, and exit.
    Manual(Manual, Box<Command>),
}

/// Why the arguments yield no command to run.
#[derive(Debug, thiserror::Error)]
pub enum ArgsError {
    /// Wrong usage, `--help` or `--version`. `exit()` prints it and exits with the right status.
    #[error("{0}")]
    Usage(#[from] clap::Error),
    #[error(transparent)]
    Config(#[from] ConfigError),
}

/// Reads the arguments of the process (the first is the program), the given environment and, if one is named, the file.
///
/// # Errors
/// Wrong usage, an unreadable file, or a value that does not parse. Values are not yet checked against each other.
pub fn parse(
    arguments: impl IntoIterator<Item = impl Into<OsString> + Clone>,
    environment: Vec<(String, String)>,
) -> Result<Invocation, ArgsError> {
    let matches = command().try_get_matches_from(arguments)?;
    match matches.subcommand() {
        Some(("config", config)) => {
            let print = required_subcommand(config);
            Ok(Invocation::PrintConfig {
                config: super::enrollment::with_cluster_defaults(load(print, environment)?),
                with_origin: print.get_flag("origin"),
            })
        }
        Some(("inspect", inspect)) => {
            Ok(Invocation::InspectLog(InspectLog::of(required_subcommand(inspect))))
        }
        Some(("repair", repair)) => Ok(Invocation::RepairLog(RepairLog::of(required_subcommand(repair)))),
        Some(("doctor", doctor)) => {
            let file = named_file(doctor, &environment).or_else(Doctor::default_file);
            Ok(Invocation::Doctor(Doctor::of(doctor, load_file(file.clone(), doctor, environment)?, file)))
        }
        Some((name, _)) if Manual::has_subcommand(name) => {
            Ok(Invocation::Manual(Manual::from_arg_matches(&matches)?, Box::new(command())))
        }
        _ => Ok(Invocation::Run(load(&matches, environment)?)),
    }
}

fn required_subcommand(matches: &ArgMatches) -> &ArgMatches {
    matches.subcommand().expect("clap rejects a missing subcommand").1
}

fn command() -> Command {
    let print = with_settings(Command::new("print").about("Show the configuration in use")).arg(
        Arg::new("origin")
            .long("origin")
            .action(ArgAction::SetTrue)
            .help("Also show where each value came from"),
    );
    with_settings(Manual::augment_subcommands(Command::new("felix-broker")))
        .version(env!("CARGO_PKG_VERSION"))
        .about("Serves Felix streams on pinned cores")
        .subcommand(
            Command::new("config")
                .about("The broker's configuration")
                .subcommand_required(true)
                .subcommand(print),
        )
        .subcommand(with_settings(Doctor::command()))
        .subcommand(InspectLog::command())
        .subcommand(RepairLog::command())
        .args_conflicts_with_subcommands(true)
}

fn with_settings(command: Command) -> Command {
    let file = Arg::new("config").long("config").value_name("FILE").help("Configuration file (TOML)");
    command.arg(file).args(SETTINGS.iter().map(|setting| {
        let arg = Arg::new(setting.key)
            .long(setting.key.replace('_', "-"))
            .value_name(setting.kind.value_name(setting.key))
            .help(format!("{} [env: {}]", setting.help.trim(), setting.env));
        match setting.kind {
            Kind::Switch => arg.num_args(0..=1).default_missing_value("true"),
            _ => arg.allow_negative_numbers(true),
        }
    }))
}

fn load(matches: &ArgMatches, environment: Vec<(String, String)>) -> Result<Config, ConfigError> {
    load_file(named_file(matches, &environment), matches, environment)
}

fn named_file(matches: &ArgMatches, environment: &[(String, String)]) -> Option<String> {
    let named = environment.iter().find(|(name, value)| name == CONFIG_ENV && !value.is_empty());
    matches.get_one::<String>("config").cloned().or_else(|| named.map(|(_, value)| value.clone()))
}

fn load_file(
    path: Option<String>,
    matches: &ArgMatches,
    environment: Vec<(String, String)>,
) -> Result<Config, ConfigError> {
    let text = match &path {
        Some(path) => Some(
            felix_wire::text::read_text(path)
                .map_err(|error| ConfigError::File { path: path.clone(), reason: error.to_string() })?,
        ),
        None => None,
    };
    let flags = SETTINGS
        .iter()
        .filter_map(|s| matches.get_one::<String>(s.key).map(|value| (s.key, value.clone())))
        .collect();
    let file = path.as_deref().zip(text.as_deref()).map(|(path, text)| FileText { path, text });
    config::load(Sources { file, environment, flags })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(arguments: &[&str]) -> Config {
        match parse(["felix-broker"].iter().chain(arguments).copied(), Vec::new()) {
            Ok(Invocation::Run(config)) => config,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn every_setting_is_a_flag() {
        command().debug_assert();
        let config = run(&["--cores", "0", "--shed", "--pin=false", "--quic-bind", "127.0.0.1:0"]);
        assert_eq!(config.settings.cores.to_string(), "0");
        assert!(config.settings.shed && !config.settings.pin);
    }

    #[test]
    fn every_argument_has_help() {
        assert_eq!(felix_process::input::command::lint(&command()), [""; 0]);
    }

    #[test]
    fn flags_accept_everyday_spellings() {
        for (flag, typed, canonical) in [
            ("--segment-bytes", "256MB", "256000000"),
            ("--segment-bytes", "100MB", "100003840"),
            ("--memory", "8Gi", "8589934592"),
            ("--retention-seconds", "7d", "604800"),
            ("--retention-bytes", "unlimited", "0"),
            ("--fsync-interval-ms", "1.5s", "1500"),
            ("--spin-us", "1ms", "1000"),
            ("--fsync", "on-commit", "on_commit"),
            ("--sub-queue-policy", "DropOld", "drop_old"),
            ("--log-format", "JSON", "json"),
            ("--log-level", "warning", "warn"),
            ("--pin", "no", "false"),
            ("--cores", "[0, 1]", "0-1"),
            ("--quic-bind", "localhost:5000", "127.0.0.1:5000"),
        ] {
            assert_eq!(
                run(&[flag, typed]).settings,
                run(&[&format!("{flag}={canonical}")]).settings,
                "{flag}"
            );
        }
    }

    #[test]
    fn a_named_file_is_read_and_a_missing_one_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("broker.toml");
        std::fs::write(&path, "spin_us = 12\n").unwrap();
        let path = path.to_str().unwrap();
        assert_eq!(run(&["--config", path]).settings.spin_us, 12);
        let environment = vec![(CONFIG_ENV.to_owned(), path.to_owned())];
        let Ok(Invocation::Run(config)) = parse(["felix-broker"], environment) else { panic!("no run") };
        assert_eq!(config.settings.spin_us, 12);
        let missing = parse(["felix-broker", "--config", "/nowhere/broker.toml"], Vec::new());
        assert!(matches!(missing, Err(ArgsError::Config(ConfigError::File { .. }))));
    }

    #[test]
    fn config_print_takes_the_same_flags() {
        let parsed = parse(["felix-broker", "config", "print", "--origin", "--spin-us", "4"], Vec::new());
        let Ok(Invocation::PrintConfig { config, with_origin: true }) = parsed else { panic!("{parsed:?}") };
        assert_eq!(config.settings.spin_us, 4);
    }

    #[test]
    fn a_log_to_inspect_needs_a_directory_and_batches_a_limit_in_range() {
        let parse_args =
            |more: &[&str]| parse(["felix-broker", "inspect", "log"].iter().chain(more).copied(), Vec::new());
        let all = ["d", "--shard", "0f", "--segments", "--batches", "--from", "7", "--limit", "9", "--json"];
        assert!(matches!(parse_args(&all), Ok(Invocation::InspectLog(_))));
        for wrong in [&[][..], &["d", "--limit", "9"], &["d", "--batches", "--limit", "0"], &["d", "e"]] {
            assert!(matches!(parse_args(wrong), Err(ArgsError::Usage(_))), "{wrong:?}");
        }
    }

    #[test]
    fn an_unknown_flag_is_wrong_usage() {
        assert!(matches!(parse(["felix-broker", "--spin"], Vec::new()), Err(ArgsError::Usage(_))));
    }
}
