//! `--output` in front of a command: `felix -o json stream ls` is `felix stream ls -o json`. Scope: per process, once at start.
//! Invariants: a flag after the command wins; a command accepts the same formats in both places.
//! Not here: what the formats are (`output`, `subscribe`, `watch`).

use clap::error::ErrorKind;
use clap::{ArgMatches, Command, CommandFactory, FromArgMatches, ValueEnum};
use felix_process::input::command::lenient;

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

/// Parses a command line. `output` remains set only for a command that lacks the flag.
///
/// # Errors
/// Wrong usage, help and version.
pub fn parse(words: &[std::ffi::OsString]) -> Result<Line, clap::Error> {
    let mut matches = lenient(Line::command()).try_get_matches_from(words)?;
    let Some(format) = matches.get_one::<AnyFormat>(FLAG).copied() else {
        return Line::from_arg_matches_mut(&mut matches);
    };
    let value = format.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
    let (command, has_flag) = with_default(lenient(Line::command()), &matches, &value)?;
    let line = Line::from_arg_matches_mut(&mut command.try_get_matches_from(words)?)?;
    Ok(Line { output: line.output.filter(|_| !has_flag), ..line })
}

/// Sets the flag's default in the chosen subcommand, and returns whether that has the flag. A subcommand without it has
/// no result to show.
fn with_default(
    mut command: Command,
    chosen: &ArgMatches,
    value: &str,
) -> Result<(Command, bool), clap::Error> {
    if let Some((name, inner)) = chosen.subcommand() {
        let Some(found) = command.find_subcommand(name).cloned() else { return Ok((command, false)) };
        let (changed, has_flag) = with_default(found, inner, value)?;
        return Ok((command.mut_subcommand(name, |_| changed), has_flag));
    }
    let Some(flag) = command.get_arguments().find(|flag| flag.get_id() == FLAG) else {
        return Ok((command, false));
    };
    let possible = flag.get_possible_values();
    if !possible.iter().any(|possible| possible.matches(value, false)) {
        let names: Vec<&str> = possible.iter().map(clap::builder::PossibleValue::get_name).collect();
        let message = format!("the output of this command is one of {}, not {value}", names.join(", "));
        return Err(command.error(ErrorKind::InvalidValue, message));
    }
    Ok((command.mut_arg(FLAG, |flag| flag.default_value(value.to_owned())), true))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command as Noun;
    use felix_sdk_tools::output::Format;

    fn line(text: &str) -> Result<Line, ErrorKind> {
        let words: Vec<std::ffi::OsString> = text.split(' ').map(Into::into).collect();
        parse(&words).map_err(|error| error.kind())
    }

    /// The result format, and whether failures are JSON.
    fn formats(text: &str) -> (Format, bool) {
        let line = line(text).unwrap();
        (line.command.format(), line.fails_in_json())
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
        assert!(matches!(line("felix -o raw sub s").unwrap().command, Noun::Sub(_)));
        for text in ["felix -o raw stream ls", "felix -o table sub s", "felix -o text stream info s"] {
            assert_eq!(line(text).unwrap_err(), ErrorKind::InvalidValue, "{text}");
        }
    }
}
