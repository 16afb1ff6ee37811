//! `compare-queues`, `compare-kafka` and `restart` from the command line. The figures only have to be present and clean.

use std::process::Command;

use serde_json::Value;

#[test]
fn delayed_and_ordered_groups_are_compared_with_a_plain_one() {
    let folder = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_felix-bench"));
    command.args(["compare-queues", "--rounds=1", "--delayed=2000", "--records=2000", "--worker", "--dir"]);
    let output = command.arg(folder.path()).output().unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(matches!(output.status.code(), Some(0 | 4)), "{:?}\n{log}", output.status);
    let line: Value = serde_json::from_slice(&output.stdout).unwrap();
    for figure in ["/late_p99_ms", "/delayed/ratio/median", "/ordered/ratio/median", "/blocked/ratio/median"]
    {
        assert!(line.pointer(figure).and_then(Value::as_f64) > Some(0.0), "{figure} in {line}");
    }
}

mod long {
    use super::*;

    #[test]
    fn a_cache_of_many_keys_is_served_again_after_a_stop_and_after_a_kill() {
        let folder = tempfile::tempdir().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_felix-bench"));
        command.args(["restart", "--keys", "3000", "--json", "--dir"]).arg(folder.path());
        let output = command.output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(matches!(output.status.code(), Some(0 | 4)), "{:?}\n{said}", output.status);
        let line: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!((&line["clean"], &line["keys"]), (&true.into(), &3_000.into()), "{line}\n{said}");
        for seconds in ["after_stop_s", "after_kill_s"] {
            assert!(line[seconds].as_f64().unwrap() > 0.0, "{line}");
        }
        assert!(line["file_bytes"].as_u64().unwrap() > 3_000 * 256, "{line}");
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0, "what was made is removed");
    }

    #[test]
    fn the_kafka_listener_is_compared_with_the_native_protocol() {
        let folder = tempfile::tempdir().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_felix-bench"));
        command.args([
            "compare-kafka",
            "--rounds=1",
            "--seconds=0.3",
            "--warmup=0.1",
            "--keep-mib=4",
            "--dir",
        ]);
        let output = command.arg(folder.path()).output().unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        assert!(matches!(output.status.code(), Some(0 | 4)), "{:?}\n{log}", output.status);
        let line: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(line["clean"], true, "{line}\n{log}");
        assert!(line["fetch_256_s_per_gb"]["kafka"]["median"].as_f64().unwrap() > 0.0, "{line}");
    }
}
