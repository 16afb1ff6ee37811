//! `peers` from the command line, with third-party servers that may be missing. Scope: real processes on
//! loopback; no figure is judged, and no third-party server is needed.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use crate::tool::{assert_fails, bench, command, json, measure, on_disk, printed};

/// `felix-bench peers`, which finds no third-party servers.
fn peers(flags: &str) -> Command {
    let mut peers = command(&format!("peers {flags}"));
    for name in ["FELIX_NATS_SERVER", "FELIX_REDIS_SERVER", "FELIX_REDIS_BENCHMARK"] {
        peers.env(name, "/nowhere/at/all");
    }
    peers
}

#[test]
fn servers_that_are_not_there_are_rows_that_say_so() {
    let output = measure(&mut peers("--rounds 1 --warmup 0.1 --duration 0.4"));
    assert!(output.status.success(), "{}", printed(&output));
    let report = json(&output);
    for row in report["rows"].as_array().unwrap() {
        let name = row["name"].as_str().unwrap();
        assert!(!row["says"].as_str().unwrap().is_empty() && !row["differs"].as_str().unwrap().is_empty());
        if name.starts_with("felix") || name == "sink" {
            assert!(row["figures"]["records_per_s"]["median"].as_f64().unwrap() > 0.0, "{row}");
        } else {
            assert!(row["refused"]["missing"].is_string() && row["figures"].is_null(), "{row}");
        }
    }
}

#[test]
fn a_requested_server_must_be_installed() {
    assert_fails(&measure(&mut peers("--only redis-xadd-always")), "cannot find `redis-server`");
    assert_fails(&measure(&mut peers("--only kafka")), "unknown system kafka");
}

#[test]
fn a_directory_that_is_missing_or_in_memory_is_rejected() {
    for command in ["peers", "gate"] {
        for (dir, reason) in [("/nowhere/at/all", "/nowhere/at/all: "), ("/dev/shm", "in memory")] {
            assert_fails(&bench(&format!("{command} --dir {dir}")), reason);
        }
    }
}

#[test]
fn a_server_that_ends_at_once_is_an_error_with_its_words() {
    let folder = on_disk();
    let server = folder.path().join("redis-server");
    std::fs::write(&server, "#!/bin/sh\necho no room for me\nexit 3\n").unwrap();
    std::fs::set_permissions(&server, std::fs::Permissions::from_mode(0o755)).unwrap();
    let output = measure(peers("--only redis-get --rounds 1").env("FELIX_REDIS_SERVER", &server));
    assert_fails(&output, "no room for me");
}
