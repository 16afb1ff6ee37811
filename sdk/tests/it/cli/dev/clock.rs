//! TTLs and retention while the wall clock of a real broker steps.

use std::time::{SystemTime, UNIX_EPOCH};

use felix_harness::Signal;

use crate::cli::{self, Dev, Place, wait_for};

/// Shorter than the lifetime of the development token.
const STEP_MS: i64 = 600_000;

fn set_clock(place: &Place, error_ms: i64) {
    let draft = place.clock_file().with_extension("new");
    std::fs::write(&draft, error_ms.to_string()).unwrap();
    std::fs::rename(draft, place.clock_file()).unwrap();
}

fn crash(dev: &Dev<'_>) {
    let killed = dev.pid("broker");
    cli::signal(killed, Signal::KILL);
    wait_for("a new broker", || (dev.pid("broker") != killed).then_some(()));
}

fn succeeds(place: &Place, arguments: &[&str]) -> bool {
    cli::felix(&place.contexts(), arguments).output().unwrap().status.success()
}

#[test]
fn a_ttl_runs_from_its_put_across_clock_steps_and_restarts() {
    let place = Place::new();
    let dev = place.start(&[]);
    place.run(&["cache", "create", "c", "--shards", "1"]).ok();
    let lock =
        |key, owner| succeeds(&place, &["cache", "put", "c", key, owner, "--ttl", "5m", "--if-absent"]);
    let exists = |key| succeeds(&place, &["cache", "get", "c", key]);
    assert!(lock("before", "A"));
    for (key, error_ms) in [("behind", -STEP_MS), ("ahead", STEP_MS)] {
        set_clock(&place, error_ms);
        assert!(lock(key, "A") && !lock(key, "B") && !lock("before", "B"), "{key}");
    }
    place.run(&["cache", "put", "c", "brief", "v", "--ttl", "200ms"]).ok();
    wait_for("the value to expire", || (!exists("brief")).then_some(()));
    for error_ms in [-STEP_MS, STEP_MS] {
        set_clock(&place, error_ms);
        crash(&dev);
        assert!(exists("before") && exists("behind") && exists("ahead") && !exists("brief"), "{error_ms}");
    }
    // Watches report the expiry by the broker's wall clock.
    let change = place
        .run(&["cache", "watch", "c", "before", "--from", "current", "--count", "1", "--output", "json"])
        .json();
    let now_ms = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap();
    let left_ms = change["expires_at_ms"].as_i64().unwrap() - (now_ms + STEP_MS);
    assert!((0..=300_000).contains(&left_ms), "{left_ms}");
}

#[test]
fn retention_counts_elapsed_time_across_clock_steps_and_restarts() {
    let place = Place::new();
    let dev = place.start(&["--set", "retention_check_ms=100"]);
    for (stream, age) in [("brief", "1s"), ("kept", "5m")] {
        place.run(&["stream", "create", stream, "--durable", "--shards", "1", "--retention-age", age]).ok();
    }
    let publish = |stream| place.run_with_input(&["pub", stream], b"record\n").ok();
    let read = |stream| place.run(&["sub", stream, "--from", "earliest", "--until-end"]).ok();
    publish("kept");
    set_clock(&place, STEP_MS);
    crash(&dev);
    publish("kept");
    publish("brief");
    set_clock(&place, 0);
    publish("brief");
    wait_for("retention to pass the future record", || read("brief").is_empty().then_some(()));
    assert_eq!(read("kept").lines().count(), 2);
}
