//! A volume that really fills up: a 64 MiB tmpfs in a private mount namespace if the machine allows it, otherwise the
//! real disk with a quota of the same size. The test prints which it used.

use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::machine::*;
use crate::support::meta;
use felix_logstore::engine::{Engine, EngineConfig, Event, LogId};
use felix_logstore::id::ShardKey;
use felix_logstore::log::{ClaimError, LogConfig};
use felix_logstore::record::BatchKind;
use felix_logstore::retention::Retention;
use felix_wire::id::{Incarnation, Offset};

const VOLUME_BYTES: u64 = 64 << 20;
const LOW_BYTES: u64 = 6 << 20;
const HIGH_BYTES: u64 = 16 << 20;
const RECORD_BYTES: usize = 24_000;
/// Passes the tmpfs directory to the child process that runs this test in the namespace.
const ON_TMPFS: &str = "FELIX_TEST_TMPFS";
const NAME: &str = "nospace::privileged::a_volume_that_becomes_full_refuses_writes_first_and_loses_nothing";

fn key(name: u128) -> ShardKey {
    ShardKey { name, incarnation: Incarnation(1) }
}

fn logs_config() -> LogConfig {
    LogConfig {
        segment_bytes_first: 1 << 20,
        segment_bytes_max: 1 << 20,
        retention: Retention { bytes: Some(4 << 20), age_ms: None },
        ..LogConfig::default()
    }
}

fn record(name: u128, offset: u64) -> Vec<u8> {
    let mut bytes = vec![(offset * 7) as u8; RECORD_BYTES];
    bytes[..8].copy_from_slice(&offset.to_le_bytes());
    bytes[8] = name as u8;
    bytes
}

/// Publishes to `logs` round-robin until a claim is refused for lack of space.
fn fill(core: &mut Core, engine: &mut Engine, logs: &[(u128, LogId)]) {
    for step in 0.. {
        assert!(step < 20_000, "the volume is never full");
        let (name, log) = logs[step % logs.len()];
        match engine.claim(log, BatchKind::Data, NonZeroU32::MIN, RECORD_BYTES) {
            Ok(claim) => {
                let bytes = record(name, claim.base().0);
                engine.append(log, claim, meta(1), std::iter::once((1, bytes.as_slice()))).expect("there");
                core.turn(engine);
            }
            // `Room` is also sent when the claim will now fail with another error.
            Err(ClaimError::NoRoom) => core.wait_for(engine, |event| matches!(event, Event::Room { .. })),
            Err(ClaimError::NoSpace) => return,
            Err(error) => panic!("{error}"),
        }
        core.events.retain(|event| matches!(event, Event::Space { .. }));
    }
}

fn settled(core: &mut Core, engine: &mut Engine, logs: &[(u128, LogId)]) {
    core.until(engine, |engine, _| {
        logs.iter().all(|(_, log)| engine.log(*log).is_some_and(|log| log.is_settled()))
    });
}

/// Checks every record from the start of each log, byte for byte.
fn check(core: &mut Core, engine: &mut Engine, logs: &[(u128, LogId)]) {
    for (name, log) in logs {
        let start = engine.log(*log).expect("there").start().0;
        let records = core.read_all(engine, *log);
        assert!(!records.is_empty());
        for (at, found) in records.iter().enumerate() {
            assert!(*found == record(*name, start + at as u64), "log {name} at {}", start + at as u64);
        }
    }
}

fn free_bytes(core: &mut Core, engine: &mut Engine) -> u64 {
    let before = engine.counts().space_requested;
    core.until(engine, |engine, _| engine.counts().space_requested > before + 1);
    engine.counts().free_bytes
}

/// Waits until writes resume automatically.
fn resumed(core: &mut Core, engine: &mut Engine) {
    core.wait_for(engine, |event| matches!(event, Event::Space { writes: true }));
    core.events.clear();
}

fn small(config: &mut EngineConfig) {
    config.slot_bytes = 1 << 20;
    config.space_low_bytes = LOW_BYTES;
    config.space_high_bytes = HIGH_BYTES;
    config.space_every = Duration::from_millis(20);
}

/// Fills the volume three times. Returns the start and the settled end of each remaining log.
fn become_full(core: &mut Core) -> Vec<(Offset, Offset)> {
    let mut engine = core.engine_with(small, &logs_config());
    let mut logs = Vec::new();
    for name in 1..=3 {
        logs.push((name, core.create_as(&mut engine, key(name), logs_config())));
    }
    // `Core::turn` panics on any failed disk operation, so claims must be refused before the disk is full.
    fill(core, &mut engine, &logs);
    settled(core, &mut engine, &logs);
    let free = free_bytes(core, &mut engine);
    assert!(free > LOW_BYTES / 2 && free < HIGH_BYTES, "{free} bytes are left");
    check(core, &mut engine, &logs);

    // Retention still works, and writes resume after it.
    core.events.clear();
    assert!(engine.retain(logs[0].1, 0, Offset(u64::MAX)));
    assert!(engine.retain(logs[1].1, 0, Offset(u64::MAX)));
    resumed(core, &mut engine);
    fill(core, &mut engine, &logs);
    settled(core, &mut engine, &logs);
    check(core, &mut engine, &logs);

    // So does deletion.
    core.events.clear();
    let (_, gone) = logs.remove(2);
    engine.delete(gone);
    resumed(core, &mut engine);
    fill(core, &mut engine, &logs);
    settled(core, &mut engine, &logs);
    let bounds = logs.iter().map(|(_, log)| {
        let machine = engine.log(*log).expect("there");
        (machine.start(), machine.settled_end())
    });
    bounds.collect()
}

/// The next process recovers everything from the full disk, although the previous one did not shut down gracefully.
fn find_again(core: &mut Core, bounds: Vec<(Offset, Offset)>) {
    let mut engine = core.engine_with(small, &logs_config());
    assert!(engine.find(key(3)).is_none());
    let mut logs = Vec::new();
    for (name, bounds) in (1..).zip(bounds) {
        let log = engine.find(key(name)).expect("there");
        let machine = engine.log(log).expect("there");
        assert_eq!((machine.start(), machine.settled_end()), bounds, "log {name}");
        logs.push((name, log));
    }
    check(core, &mut engine, &logs);
}

fn whole_story(root: &Path, quota_bytes: Option<u64>) {
    let bounds = on_volume(root, quota_bytes, become_full);
    on_volume(root, None, move |core| find_again(core, bounds));
}

/// Reruns this test in a mount namespace with a tmpfs.
fn on_tmpfs(dir: &Path) -> std::process::Output {
    let program = std::env::current_exe().expect("a name");
    let script = r#"mount -t tmpfs -o size=64m felix-test "$1" && shift && exec "$@""#;
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-c", script, "sh"]).arg(dir).arg(program);
    command.args(["--exact", NAME, "--nocapture"]).env(ON_TMPFS, dir);
    command.output().expect("unshare starts")
}

/// A quota stands in for the tmpfs, so this test needs no privileges.
#[test]
fn a_quota_that_is_used_up_refuses_writes_first_and_loses_nothing() {
    let dir = Dir::new();
    whole_story(&dir.0, Some(VOLUME_BYTES));
}

mod privileged {
    use super::*;

    #[test]
    fn a_volume_that_becomes_full_refuses_writes_first_and_loses_nothing() {
        if let Some(dir) = std::env::var_os(ON_TMPFS) {
            whole_story(&PathBuf::from(dir), None);
            println!("no space: ran on a tmpfs of 64 MiB");
            return;
        }
        let dir = Dir::new();
        let output = on_tmpfs(&dir.0);
        let received = String::from_utf8_lossy(&output.stdout);
        print!("{received}{}", String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success() && received.contains("ran on a tmpfs"), "{}", output.status);
    }
}
