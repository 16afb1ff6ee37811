//! How the broker process reports bad settings and fatal errors.

use std::path::Path;
use std::process::Command;

const REQUIRED: &str = "--quic-bind=127.0.0.1:0 --metrics-bind=127.0.0.1:0 --node-id=b --node-token=t \
                        --controlplane-url=http://127.0.0.1:0";

/// The exit status, and standard output followed by standard error.
fn run(directory: &Path, arguments: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_felix-broker"));
    command.current_dir(directory).env_clear().env("HOME", "/home/me");
    let output = command.args(arguments.split(' ')).args(REQUIRED.split(' ')).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn a_fatal_error_is_printed_once_at_every_log_level() {
    let directory = tempfile::tempdir().unwrap();
    for level in ["info", "warning", "off", "quinn=debug"] {
        let arguments =
            format!("--tls-cert missing.pem --tls-key key.pem --log-format json --log-level {level}");
        let (status, text) = run(directory.path(), &arguments);
        assert_eq!((status, text.matches("missing.pem").count()), (1, 1), "{level}: {text}");
        let last: serde_json::Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
        assert_eq!(last["level"], "ERROR");
    }
}

#[test]
fn bad_log_levels_and_oversized_files_are_usage_errors() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::File::create(directory.path().join("big")).unwrap().set_len(100 << 20).unwrap();
    for (arguments, expected) in [
        ("--log-level inof --tls-cert a --tls-key b", "log_level: `inof`"),
        ("config print --log-level inof", "log_level: `inof`"),
        ("config print --log-level a[b]=c", "log_level `a[b]=c`"),
        ("--config big", "too large"),
    ] {
        let (status, text) = run(directory.path(), arguments);
        assert!(status == 2 && text.contains(expected), "{arguments}: {text}");
    }
}

#[test]
fn an_existing_directory_named_tilde_stays_in_use() {
    let directory = tempfile::tempdir().unwrap();
    let print = || run(directory.path(), "config print --data-dir ~/felix").1;
    assert!(print().contains("data_dir = \"/home/me/felix\""));
    std::fs::create_dir_all(directory.path().join("~/felix")).unwrap();
    let text = print();
    assert!(text.contains("data_dir = \"~/felix\"") && text.contains("warning: data_dir"), "{text}");
}
