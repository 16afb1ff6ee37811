//! The command-line flags: one for each setting.

use std::path::PathBuf;

use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};
use felix_process::input::settings::Kind;
use felix_wire::text::socket_addr;

use super::settings::{SETTINGS, Setting};

/// Flags as given. `load` parses their values, as it does environment variables.
#[derive(Clone, Debug, Default)]
pub struct Flags {
    pub(super) config: Option<PathBuf>,
    /// By the setting's key.
    pub(super) values: toml::Table,
}

impl Args for Flags {
    fn augment_args(command: Command) -> Command {
        let config = Arg::new("config").long("config").global(true).help("Configuration file (TOML)");
        command
            .arg(config.value_name("FILE").value_parser(value_parser!(PathBuf)))
            .args(SETTINGS.iter().map(flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Flags::augment_args(command)
    }
}

impl FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Flags, clap::Error> {
        let given = |&Setting { key, kind, .. }: &Setting| {
            let value = match kind {
                Kind::Switch => matches.get_flag(key).then_some(true)?.into(),
                _ => matches.get_raw(key)?.next_back()?.to_str()?.into(),
            };
            Some((key.to_owned(), value))
        };
        Ok(Flags {
            config: matches.get_one("config").cloned(),
            values: SETTINGS.iter().filter_map(given).collect(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Flags::from_arg_matches(matches).map(|flags| *self = flags)
    }
}

/// Every value parser here rejects text that is not UTF-8.
fn flag(&Setting { key, help, kind, value_name, .. }: &Setting) -> Arg {
    let flag = Arg::new(key).long(key.replace('_', "-")).global(true).help(help.trim());
    let flag = match kind {
        Kind::Switch => return flag.action(ArgAction::SetTrue),
        Kind::Address => flag.value_parser(socket_addr),
        Kind::Choice(choices) => flag.value_parser(PossibleValuesParser::new(choices)),
        Kind::Path => {
            flag.value_parser(NonEmptyStringValueParser::new()).value_hint(clap::ValueHint::AnyPath)
        }
        _ => flag,
    };
    flag.value_name(value_name.unwrap_or(kind.value_name(key)))
}
