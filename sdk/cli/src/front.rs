//! `--output` in front of a command: `felix -o json stream ls` is `felix stream ls -o json`. Scope: per process, once at start.
//! Invariants: a flag after the command wins; a command accepts the same formats in both places.
//! Not here: what the formats are (`output`, `subscribe`, `watch`).

use clap::error::ErrorKind;
use clap::{ArgMatches, Command, CommandFactory, FromArgMatches, ValueEnum};
use felix_process::input::command::lenient;
use felix_sdk_tools::output::Format;

use super::Line;

/// The flag of every command that has formats.
const FLAG: &str = "output";

/// Any format that some command has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum AnyFormat {
    Table,
    Text,
    Json,
    Raw,
}

/// A command line, and the formats that it selects.
#[derive(Debug)]
pub(super) struct Parsed {
    pub(super) line: Line,
    /// The format of the results.
    pub(super) format: Format,
    /// Also true for `-o json` in front of a command that has no result.
    pub(super) fails_in_json: bool,
}

/// Parses a command line.
///
/// # Errors
/// Wrong usage, help and version.
pub(super) fn parse(words: &[std::ffi::OsString]) -> Result<Parsed, clap::Error> {
    let mut matches = lenient(Line::command()).try_get_matches_from(words)?;
    if let Some(format) = matches.get_one::<AnyFormat>(FLAG).and_then(ValueEnum::to_possible_value) {
        let command = with_default(lenient(Line::command()), &matches, format.get_name())?;
        matches = command.try_get_matches_from(words)?;
    }
    let is_json = selects_json(&matches);
    let line = Line::from_arg_matches_mut(&mut matches)?;
    Ok(Parsed {
        format: if is_json == Some(true) { Format::Json } else { Format::Table },
        fails_in_json: is_json.unwrap_or(line.output == Some(AnyFormat::Json)),
        line,
    })
}

/// Whether the flag of the innermost subcommand is `json`. `None` if that subcommand lacks the flag.
/// It reads the text, because the flag's type differs between commands.
fn selects_json(matches: &ArgMatches) -> Option<bool> {
    match matches.subcommand() {
        Some((_, inner)) => selects_json(inner),
        None => Some(matches.try_get_raw(FLAG).ok()??.any(|value| value.eq_ignore_ascii_case("json"))),
    }
}

/// Sets the flag's default in the chosen subcommand. A subcommand without the flag has no result to show.
fn with_default(mut command: Command, chosen: &ArgMatches, value: &str) -> Result<Command, clap::Error> {
    if let Some((name, inner)) = chosen.subcommand() {
        let Some(found) = command.find_subcommand(name).cloned() else { return Ok(command) };
        let changed = with_default(found, inner, value)?;
        return Ok(command.mut_subcommand(name, |_| changed));
    }
    let Some(flag) = command.get_arguments().find(|flag| flag.get_id() == FLAG) else {
        return Ok(command);
    };
    let possible = flag.get_possible_values();
    if !possible.iter().any(|possible| possible.matches(value, false)) {
        let names: Vec<&str> = possible.iter().map(clap::builder::PossibleValue::get_name).collect();
        let message = format!("the output of this command is one of {}, not {value}", names.join(", "));
        return Err(command.error(ErrorKind::InvalidValue, message));
    }
    Ok(command.mut_arg(FLAG, |flag| flag.default_value(value.to_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command as Noun;

    fn parsed(text: &str) -> Result<Parsed, ErrorKind> {
        let words: Vec<std::ffi::OsString> = text.split(' ').map(Into::into).collect();
        parse(&words).map_err(|error| error.kind())
    }

    /// The result format, and whether failures are JSON.
    fn formats(text: &str) -> (Format, bool) {
        let Parsed { format, fails_in_json, .. } = parsed(text).unwrap();
        (format, fails_in_json)
    }

    #[test]
    fn every_argument_has_help() {
        assert_eq!(felix_process::input::command::lint(&Line::command()), [""; 0]);
    }

    #[test]
    fn a_format_is_the_same_in_front_of_a_command_and_behind_it() {
        let json = (Format::Json, true);
        for text in [
            "felix stream ls -o json",
            "felix stream ls -o JSON",
            "felix -o json stream ls",
            "felix --output=json stream ls -n other",
            "felix -o table stream ls -o json",
            "felix -o json group dead ls s g",
            "felix -o json cache watch c k",
            "felix --tenant t -o json pub s",
        ] {
            assert_eq!(formats(text), json, "{text}");
        }
        assert_eq!(formats("felix stream ls"), (Format::Table, false));
        assert_eq!(formats("felix -o json stream ls -o table"), (Format::Table, false));
        assert_eq!(formats("felix -o json stream rm s --yes"), (Format::Table, true), "it has no result");
        assert!(matches!(parsed("felix -o raw sub s").unwrap().line.command, Noun::Sub(_)));
        for text in ["felix -o raw stream ls", "felix -o table sub s", "felix -o text stream info s"] {
            assert_eq!(parsed(text).unwrap_err(), ErrorKind::InvalidValue, "{text}");
        }
    }
}
