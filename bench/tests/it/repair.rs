//! Restoring logs from a backup with `felix-broker repair log`, using only the commands an operator would.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::process::Command;

use felix_bench::{Cluster, binary};

fn start(dir: &Path) -> Cluster {
    Cluster::start(dir, "0", &["--set", "pin=false"]).unwrap_or_else(|error| panic!("{error}"))
}

/// Runs a command in `dir`. Returns its output, or its errors if it fails.
fn run(dir: &Path, program: &str, args: &str) -> Result<String, String> {
    let output =
        Command::new(binary(program).unwrap()).current_dir(dir).args(args.split(' ')).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

fn felix(dir: &Path, args: &str) -> Result<String, String> {
    run(dir, "felix", &format!("{args} --dev ready.json"))
}

fn lines(numbers: Range<u32>) -> String {
    numbers.map(|number| format!("{number}\n")).collect()
}

/// Publishes records, and checks that a group gets exactly those.
fn publish_and_consume(dir: &Path, numbers: Range<u32>) {
    fs::write(dir.join("input"), lines(numbers.clone())).unwrap();
    felix(dir, "pub s input").unwrap();
    assert_eq!(felix(dir, "group poll s g --ack --until-empty --wait 100ms").unwrap(), lines(numbers));
}

/// Backs up the logs at 1,000 records, writes 100 more, and restores the logs whose `inspect` row ends with one of `names`.
fn restore_backup(dir: &Path, names: &[&str]) {
    let broker = start(dir);
    broker.create_durable_stream("s", 1).unwrap();
    broker.create_cache("c", 1).unwrap();
    publish_and_consume(dir, 0..1_000);
    felix(dir, "cache put c key old").unwrap();
    assert_eq!(broker.stop(), Some(0));
    crate::support::copy(&dir.join("data/broker/log/shards"), &dir.join("backup"));
    let broker = start(dir);
    publish_and_consume(dir, 1_000..1_100);
    felix(dir, "cache put c key new").unwrap();
    assert_eq!(broker.stop(), Some(0));
    let rows = run(dir, "felix-broker", "inspect log data/broker/log").unwrap();
    for name in names {
        let hash = &rows.lines().find(|row| row.ends_with(name)).unwrap()[..32];
        let mut logs = fs::read_dir(dir.join("backup")).unwrap().map(Result::unwrap);
        let log = logs.find(|log| log.file_name().to_string_lossy().starts_with(hash)).unwrap();
        let target = dir.join("data/broker/log/shards").join(log.file_name());
        fs::remove_dir_all(&target).unwrap();
        fs::rename(log.path(), target).unwrap();
    }
}

fn repair(dir: &Path, flags: &str) -> Result<String, String> {
    run(dir, "felix-broker", format!("repair log data/broker/log {flags}").trim_end())
}

fn assert_refused(dir: &Path, commands: &[&str]) {
    let broker = start(dir);
    for command in commands {
        let error = felix(dir, command).unwrap_err();
        assert!(error.contains("felix-broker repair log"), "{command}: {error}");
    }
    assert!(repair(dir, "").unwrap_err().contains("a broker is using this directory"));
    assert_eq!(broker.stop(), Some(0));
}

#[test]
fn a_restored_stream_and_cache_are_served_after_a_repair_and_the_group_misses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    restore_backup(dir, &["/s/0", "/c/0 (cache)"]);
    assert_refused(dir, &["pub s input", "cache get c key"]);
    let plan = repair(dir, "--dry-run").unwrap();
    assert!(plan.contains("lost: offsets 1000 to 1099") && plan.contains("nothing was changed"), "{plan}");
    let report: serde_json::Value = serde_json::from_str(&repair(dir, "--json").unwrap()).unwrap();
    assert_eq!(report["logs"].as_array().unwrap().len(), 2, "{report}");

    let _broker = start(dir);
    assert_eq!(felix(dir, "cache get c key").unwrap().trim_end(), "old");
    publish_and_consume(dir, 2_000..2_005);
    let shards: serde_json::Value =
        serde_json::from_str(&felix(dir, "group describe s g --output json").unwrap()).unwrap();
    assert_eq!(shards[0]["rewound_to"], 1_000, "{shards}");
    assert_eq!(
        felix(dir, "sub s --from earliest --until-end").unwrap(),
        lines(0..1_000) + &lines(2_000..2_005)
    );
    for reader in ["sub s --from earliest --until-end", "group poll s late --ack --until-empty --wait 100ms"]
    {
        let mut command = Command::new(binary("felix").unwrap());
        let output =
            command.current_dir(dir).args(reader.split(' ')).arg("--dev=ready.json").output().unwrap();
        let warnings = String::from_utf8_lossy(&output.stderr);
        assert!(warnings.contains("hold no records"), "{reader}: {warnings}");
    }
}

#[test]
fn a_restored_group_log_redelivers_what_was_acked_after_the_backup() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    restore_backup(dir, &["/s/0 (groups)"]);
    assert_refused(dir, &["group describe s g"]);
    repair(dir, "").unwrap();
    let _broker = start(dir);
    assert_eq!(felix(dir, "group poll s g --ack --until-empty --wait 100ms").unwrap(), lines(1_000..1_100));
}
