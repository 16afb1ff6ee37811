//! Tests of the benchmark tool.

mod exclusive;
mod soak;

use std::os::unix::process::CommandExt;
use std::process::{Command, Output};

use serde_json::Value;

/// `felix-bench` with the words of `line`.
fn command(line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_felix-bench"));
    command.args(line.split_whitespace());
    command
}

/// Runs `felix-bench`. It leads a process group, so it gets no scheduling weight of its own.
fn bench(line: &str) -> Output {
    command(line).process_group(0).output().unwrap()
}

/// The status and both outputs.
fn printed(output: &Output) -> String {
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    format!("{}\n{out}{err}", output.status)
}

#[track_caller]
fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {}", printed(output)))
}

/// Asserts that a command failed with status 1 and a message that contains `words`.
#[track_caller]
fn assert_fails(output: &Output, words: &str) {
    let has_words = String::from_utf8_lossy(&output.stderr).contains(words);
    assert!(output.status.code() == Some(1) && has_words, "{}", printed(output));
}

/// A directory that is not in memory.
fn on_disk() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// Runs a measurement in a new directory, which it must leave empty.
#[track_caller]
fn measure(command: &mut Command) -> Output {
    let directory = on_disk();
    let output = command.arg("--dir").arg(directory.path()).output().unwrap();
    assert_eq!(
        std::fs::read_dir(directory.path()).unwrap().count(),
        0,
        "files are left: {}",
        printed(&output)
    );
    output
}
