//! Standard error with priorities, so that `journalctl -p warning` finds warnings and errors.
//! Invariants: unless standard error is systemd's journal, every byte is written unchanged.

use std::io::{self, Write};
use std::sync::LazyLock;

/// A syslog priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    Error = 3,
    Warning = 4,
    Info = 6,
    Debug = 7,
}

/// Child processes inherit `JOURNAL_STREAM` even if their output is redirected, so it must name this very stream.
static IS_JOURNAL: LazyLock<bool> =
    LazyLock::new(|| std::env::var("JOURNAL_STREAM").is_ok_and(|named| Some(named) == stream_id()));

#[cfg(unix)]
fn stream_id() -> Option<String> {
    use std::os::fd::AsFd;
    use std::os::unix::fs::MetadataExt;
    let metadata = std::fs::File::from(io::stderr().as_fd().try_clone_to_owned().ok()?).metadata().ok()?;
    Some(format!("{}:{}", metadata.dev(), metadata.ino()))
}

#[cfg(not(unix))]
fn stream_id() -> Option<String> {
    None
}

/// Writes a message and a newline. Errors are ignored, because a closed terminal must not fail the process.
pub fn print(priority: Priority, message: &str) {
    _ = write(priority, format!("{message}\n").as_bytes());
}

fn write(priority: Priority, lines: &[u8]) -> io::Result<()> {
    if !*IS_JOURNAL {
        return io::stderr().write_all(lines);
    }
    let prefix = format!("<{}>", priority as u8);
    let parts = lines.split_inclusive(|byte| *byte == b'\n').flat_map(|line| [prefix.as_bytes(), line]);
    io::stderr().write_all(&Vec::from_iter(parts).concat())
}

/// The writer of a server's log. Each write must be one whole event, as text or JSON.
#[derive(Clone, Copy, Debug, Default)]
pub struct Log;

impl Write for Log {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        // In both formats, the level comes before any text that the event supplies.
        let level = event.split(|byte| !byte.is_ascii_alphabetic()).find_map(|word| match word {
            b"ERROR" => Some(Priority::Error),
            b"WARN" => Some(Priority::Warning),
            b"INFO" => Some(Priority::Info),
            b"DEBUG" | b"TRACE" => Some(Priority::Debug),
            _ => None,
        });
        write(level.unwrap_or(Priority::Info), event).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
