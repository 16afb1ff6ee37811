//! TTLs and retention while the wall clock of a real broker steps.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::cli::{Dev, Place, wait_for};

/// Shorter than the lifetime of the development token.
const STEP_MS: i64 = 600_000;

fn set_clock(place: &Place, error_ms: i64) {
    std::fs::rename(place.write("clock.new", error_ms.to_string()), place.path("clock")).unwrap();
}

#[test]
fn a_ttl_runs_from_its_put_across_clock_steps_and_restarts() {
    let dev = Dev::start("");
    dev.run("cache create c --shards 1").ok();
    let lock = |key, owner| dev.run(&format!("cache put c {key} {owner} --ttl 5m --if-absent")).status == 0;
    let exists = |key| dev.run(&format!("cache get c {key}")).status == 0;
    assert!(lock("before", "A"));
    for (key, error_ms) in [("behind", -STEP_MS), ("ahead", STEP_MS)] {
        set_clock(&dev, error_ms);
        assert!(lock(key, "A") && !lock(key, "B") && !lock("before", "B"), "{key}");
    }
    dev.run("cache put c brief v --ttl 200ms").ok();
    wait_for("the value to expire", || !exists("brief"));
    for error_ms in [-STEP_MS, STEP_MS] {
        set_clock(&dev, error_ms);
        dev.restart("broker");
        assert!(exists("before") && exists("behind") && exists("ahead") && !exists("brief"), "{error_ms}");
    }
    // Watches report the expiry by the broker's wall clock.
    let change = dev.json("cache watch c before --from current --count 1");
    let now_ms = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap();
    let left_ms = change["expires_at_ms"].as_i64().unwrap() - (now_ms + STEP_MS);
    assert!((0..=300_000).contains(&left_ms), "{left_ms}");
}

#[test]
fn retention_counts_elapsed_time_across_clock_steps_and_restarts() {
    let dev = Dev::start("--set retention_check_ms=100");
    for (stream, age) in [("brief", "1s"), ("kept", "5m")] {
        dev.run(&format!("stream create {stream} --durable --shards 1 --retention-age {age}")).ok();
    }
    let publish = |stream| dev.pipe(&format!("pub {stream}"), b"record\n").ok();
    publish("kept");
    set_clock(&dev, STEP_MS);
    dev.restart("broker");
    publish("kept");
    publish("brief");
    set_clock(&dev, 0);
    publish("brief");
    wait_for("retention to pass the future record", || dev.read("brief").is_empty());
    assert_eq!(dev.read("kept").lines().count(), 2);
}
