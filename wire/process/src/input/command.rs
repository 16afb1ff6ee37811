//! Command-line conventions shared by the binaries.

use std::io::Write;

use clap::Command;
use clap::error::ErrorKind;

/// Subcommand names that mean the same.
const SYNONYMS: &[&[&str]] = &[
    &["ls", "list"],
    &["rm", "del", "delete", "remove"],
    &["info", "describe"],
    &["pub", "publish"],
    &["sub", "subscribe"],
];

/// Makes choices case-insensitive and adds the usual aliases, such as `list` for `ls`, at every level.
pub fn lenient(command: Command) -> Command {
    let mut command = command
        .mut_args(|arg| if arg.get_action().takes_values() { arg.ignore_case(true) } else { arg })
        .mut_subcommands(lenient);
    for names in SYNONYMS {
        let (taken, free): (Vec<&str>, Vec<&str>) =
            names.iter().partition(|name| command.find_subcommand(name).is_some());
        // Where two of the names are different commands, a third name would be ambiguous.
        if let [name] = taken[..] {
            command =
                command.mut_subcommands(|sub| if sub.get_name() == name { sub.aliases(&free) } else { sub });
        }
    }
    command
}

/// Like [`clap::Error::exit`], but `--version` also prints the commit. Only the binaries look that up, so that a new commit
/// does not rebuild the libraries. It is empty if the source was not in a Git checkout.
pub fn exit(error: &clap::Error, commit: &str) -> ! {
    if error.kind() != ErrorKind::DisplayVersion || commit.is_empty() {
        error.exit();
    }
    _ = writeln!(std::io::stdout(), "{} (commit {commit})", error.to_string().trim_end());
    std::process::exit(0)
}

/// Lists commands and arguments without help text, and `two-word` choices without a `two_word` alias.
/// Each binary has a test that expects an empty list.
pub fn lint(command: &Command) -> Vec<String> {
    let mut problems = Vec::new();
    if command.get_about().is_none() {
        problems.push("has no description".to_owned());
    }
    for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
        if arg.get_help().is_none_or(|help| help.to_string().trim().is_empty()) {
            problems.push(format!("{} has no description", arg.get_id()));
        }
        for value in arg.get_possible_values() {
            let alias = value.get_name().replace('-', "_");
            if !value.matches(&alias, true) {
                problems.push(format!("{} needs #[value(alias = \"{alias}\")]", arg.get_id()));
            }
        }
    }
    problems.extend(command.get_subcommands().filter(|sub| !sub.is_hide_set()).flat_map(lint));
    problems.iter().map(|problem| format!("{} {problem}", command.get_name())).collect()
}
