//! `felix-bench compare-cluster` from the command line. Scope: real processes; no figure is judged.

use std::process::Command;

use serde_json::Value;

mod long {
    use super::*;

    #[test]
    fn a_small_cluster_is_measured_and_a_missing_nats_is_reported() {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let output = Command::new(env!("CARGO_BIN_EXE_felix-bench"))
            .args(["compare-cluster", "--case", "latency,failover,rebuild,handover,idle,nats", "--json"])
            .args(["--rounds", "1", "--seconds", "0.1", "--shards", "12", "--dir"])
            .arg(dir.path())
            .env("FELIX_NATS_SERVER", dir.path().join("missing"))
            .output()
            .unwrap();
        // 4 is a missed target.
        assert!(matches!(output.status.code(), Some(0 | 4)), "{output:?}");
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(report["clean"], true, "{report}");
        for name in
            ["latency", "failover-median", "failover-idle", "rebuild-bytes", "handover-p99", "idle-traffic"]
        {
            let row = report["rows"].as_array().unwrap().iter().find(|row| row["name"] == name);
            assert!(row.is_some_and(|row| row["rounds"][0]["measured"].is_number()), "{name}: {report}");
        }
        assert_eq!(report["abandoned"][0]["outcome"], "not_run", "{report}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "temporary files are removed");
    }
}
