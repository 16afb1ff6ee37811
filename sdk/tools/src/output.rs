//! Results on standard output: tables for people, JSON for programs. Scope: per command.
//! Invariants: only results go to standard output; remarks go to standard error.
//! Not here: records (`subscribe`).

use std::io::{self, IsTerminal, Write};
use std::sync::LazyLock;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use comfy_table::{Table, presets};
use felix_process::journal::{self, Priority};
use felix_wire::text::escape;
pub use felix_wire::text::{scaled, show_bytes};
use serde::Serialize;
use serde_json::Value;

use crate::failure::{Failure, Outcome, output_failed};

/// How often an idle command checks whether its output still has a reader.
const OUTPUT_CHECK: Duration = Duration::from_millis(250);

/// How results are shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Aligned columns.
    #[default]
    Table,
    /// One JSON document; failures are one JSON object on standard error.
    Json,
}

/// The flag of commands that show results.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct OutputArgs {
    /// Output format
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    pub output: Format,
}

impl Format {
    /// Prints a listing: one table row per item, or the whole items as JSON.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn rows<T: Serialize>(
        self,
        items: &[T],
        headers: &[&str],
        row: impl Fn(&T) -> Vec<String>,
    ) -> Outcome {
        match self {
            Format::Json => print_json(&items),
            Format::Table => print_rows(headers, &mut items.iter().map(row)),
        }
    }

    /// Prints `value` alone, so that it can be redirected into a file, and `hint` on standard error. As JSON, prints `item`.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn secret<T: Serialize>(self, item: &T, value: &str, hint: &str) -> Outcome {
        match self {
            Format::Json => print_json(item),
            Format::Table => print_line(&escape(value)).map(|()| remark(hint)),
        }
    }

    /// Prints one item's fields, with dotted names for nested ones.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn one<T: Serialize>(self, item: &T) -> Outcome {
        match self {
            Format::Json => print_json(item),
            Format::Table => {
                let value = serde_json::to_value(item).map_err(|error| Failure::other(error.to_string()))?;
                print_fields(&value)
            }
        }
    }
}

/// Writes a message to standard error, with control characters other than newlines escaped.
pub fn remark(text: &str) {
    let priority = match text.split_once(": ") {
        Some(("felix", _)) => Priority::Error,
        Some(("warning", _)) => Priority::Warning,
        _ => Priority::Info,
    };
    remark_as(priority, text);
}

/// [`remark`], for a message whose first word does not give its priority in the journal.
pub fn remark_as(priority: Priority, text: &str) {
    let lines: Vec<_> = text.split('\n').map(escape).collect();
    journal::print(priority, &lines.join("\n"));
}

/// In a cluster, a hole up to this size is taken for the offsets that new leaders use, one each.
const LEADER_OFFSETS_MAX: u64 = 1_000;

/// Warns that the `skipped` offsets before `offset` hold no records, unless failovers explain that.
pub fn warn_of_skipped(shard: u32, offset: u64, skipped: u64, clustered: bool) {
    if skipped > if clustered { LEADER_OFFSETS_MAX } else { 0 } {
        let unless =
            if skipped > LEADER_OFFSETS_MAX { "" } else { ", unless the stream was restored from a cluster" };
        remark(&format!(
            "warning: shard {shard}: the {skipped} offset(s) before {offset} hold no records; compaction, a power loss \
             or a log repair may have removed some{unless}"
        ));
    }
}

/// Prompts before a destructive action, unless `yes` is set.
///
/// # Errors `Usage` if there is no terminal to prompt on, `Other` if the user declines.
pub fn confirm(what: &str, yes: bool) -> Outcome {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(format!("{what}: pass --yes to confirm")));
    }
    eprint!("{}? [y/N] ", escape(what));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map_err(|error| Failure::other(error.to_string()))?;
    if ["y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str()) {
        Ok(())
    } else {
        Err(Failure::other("nothing was done"))
    }
}

/// Waits until standard output is a pipe without a reader.
pub async fn output_closed() {
    loop {
        tokio::time::sleep(OUTPUT_CHECK).await;
        if is_output_closed() {
            return;
        }
    }
}

/// Whether standard output is a pipe without a reader.
#[cfg(unix)]
pub fn is_output_closed() -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let out = io::stdout();
    let mut fds = [PollFd::new(&out, PollFlags::empty())];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut fds, Some(&now)).is_ok() && fds[0].revents().contains(PollFlags::ERR)
}

/// On Windows, only the next write finds out.
#[cfg(not(unix))]
pub fn is_output_closed() -> bool {
    false
}

/// Writes a value as the last field of a line. Control characters other than tabs are escaped, and so are bytes that are
/// not UTF-8. Backslashes stay, so that a line of JSON is unchanged.
///
/// # Errors
/// The writer's error.
pub fn write_escaped(out: &mut impl Write, value: &[u8]) -> io::Result<()> {
    write_escaped_except(out, value, &['\t'])
}

/// Writes a value for standard output: unchanged for a program, and for a terminal escaped apart from its lines and tabs.
///
/// # Errors
/// The writer's error.
pub fn write_plain(out: &mut impl Write, value: &[u8]) -> io::Result<()> {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());
    if *IS_TERMINAL { write_escaped_except(out, value, &['\t', '\n']) } else { out.write_all(value) }
}

fn write_escaped_except(out: &mut impl Write, value: &[u8], kept: &[char]) -> io::Result<()> {
    // Most values are printable ASCII. This check has no early exit, so that it is vectorized.
    if value.iter().fold(true, |is_plain, byte| is_plain & matches!(byte, b' '..=b'~')) {
        return out.write_all(value);
    }
    for chunk in value.utf8_chunks() {
        for piece in chunk.valid().split_inclusive(kept) {
            let (text, end) = piece.split_at(piece.trim_end_matches(kept).len());
            write!(out, "{}{end}", escape(text))?;
        }
        write!(out, "{}", chunk.invalid().escape_ascii())?;
    }
    Ok(())
}

/// A value on standard output, as [`write_plain`] writes it, with a newline after it on a terminal.
///
/// # Errors
/// When it cannot be written.
pub fn write_value(value: &[u8]) -> Outcome {
    let mut out = io::stdout().lock();
    let newline: &[u8] = if out.is_terminal() { b"\n" } else { b"" };
    write_plain(&mut out, value)
        .and_then(|()| out.write_all(newline))
        .and_then(|()| out.flush())
        .map_err(|error| output_failed(&error))
}

/// One line on standard output.
///
/// # Errors
/// When it cannot be written.
pub fn print_line(text: &str) -> Outcome {
    let mut out = io::stdout().lock();
    writeln!(out, "{text}").and_then(|()| out.flush()).map_err(|error| output_failed(&error))
}

/// A key's value in a JSON document: `value` if it is UTF-8, else `value_base64`; neither if it is absent.
#[derive(Debug, Default, Serialize)]
pub struct Shown<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
}

impl<'a> Shown<'a> {
    pub fn of(bytes: Option<&'a Bytes>) -> Shown<'a> {
        let (value, value_base64) = bytes.map(|bytes| text_or_base64(bytes)).unwrap_or_default();
        Shown { value, value_base64 }
    }
}

pub fn text_or_base64(bytes: &[u8]) -> (Option<&str>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text), None),
        Err(_) => (None, Some(STANDARD.encode(bytes))),
    }
}

fn plain_table() -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table
}

fn trimmed(table: &Table) -> String {
    let lines: Vec<String> =
        table.lines().map(|line| line.trim_end().trim_start_matches(' ').to_owned()).collect();
    lines.join("\n")
}

fn print_rows(headers: &[&str], rows: &mut dyn Iterator<Item = Vec<String>>) -> Outcome {
    let mut table = plain_table();
    table.set_header(headers.to_vec());
    for row in rows {
        table.add_row(row.iter().map(|cell| escape(cell)));
    }
    print_line(&trimmed(&table))
}

fn print_fields(document: &Value) -> Outcome {
    let mut table = plain_table();
    for (name, value) in flattened(document) {
        table.add_row([escape(&name), escape(&value)]);
    }
    print_line(&trimmed(&table))
}

fn print_json(value: &impl Serialize) -> Outcome {
    let text = serde_json::to_string_pretty(value).map_err(|error| Failure::other(error.to_string()))?;
    print_line(&text)
}

/// The fields in order, with `a.b` for nested ones.
fn flattened(value: &Value) -> Vec<(String, String)> {
    let Value::Object(members) = value else { return vec![("value".to_owned(), cell(value))] };
    let mut rows = Vec::new();
    for (name, value) in members {
        match value {
            Value::Object(_) => {
                rows.extend(
                    flattened(value).into_iter().map(|(inner, cell)| (format!("{name}.{inner}"), cell)),
                );
            }
            _ => rows.push((name.clone(), cell(value))),
        }
    }
    rows
}

/// A value in a table.
pub fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(cell).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// A value in a table, or a dash if it is absent.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// How long something has waited, rounded down to seconds, minutes, hours or days.
pub fn show_age(ms: u64) -> String {
    if ms < 120_000 { format!("{}s", ms / 1_000) } else { show_roughly(ms / 1_000) }
}

/// A duration, rounded down to minutes, hours or days.
pub fn show_roughly(seconds: u64) -> String {
    match seconds {
        ..7_200 => format!("{}m", seconds / 60),
        7_200..172_800 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inner_members_get_dotted_names_and_nothing_becomes_a_dash() {
        let value = serde_json::json!({ "a": { "b": null, "c": [1, "x"] }, "d": true });
        let rows = flattened(&value);
        let text: Vec<String> = rows.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(text, ["a.b=-", "a.c=1,x", "d=true"]);
    }

    #[test]
    fn an_escaped_value_is_one_line_without_control_sequences() {
        let mut out = Vec::new();
        write_escaped(&mut out, b"a\r\n0/1\t\t\x1b[2J\xc2\x9b\x9b \xc3\xa9\\").unwrap();
        assert_eq!(str::from_utf8(&out), Ok("a\\r\\n0/1\t\t\\u{1b}[2J\\u{9b}\\x9b \u{e9}\\"));
    }

    #[test]
    fn a_destructive_command_needs_yes_without_a_terminal() {
        assert!(confirm("delete x", true).is_ok());
        if !io::stdin().is_terminal() {
            assert_eq!(confirm("delete x", false).unwrap_err().kind.status(), 2);
        }
    }
}
