//! The `compare-*` commands and `restart`. The figures only have to be present and clean.

use serde_json::Value;

use crate::tool::{command, json, measure, printed};

/// The report of a comparison, which may have missed its target (status 4).
#[track_caller]
fn compare(line: &str) -> Value {
    let output = measure(command(line).env("FELIX_NATS_SERVER", "/nowhere/at/all"));
    assert!(matches!(output.status.code(), Some(0 | 4)), "{}", printed(&output));
    json(&output)
}

#[test]
fn delayed_and_ordered_groups_are_compared_with_a_plain_one() {
    let report = compare("compare-queues --rounds=1 --delayed=2000 --records=2000 --worker");
    for figure in ["/late_p99_ms", "/delayed/ratio/median", "/ordered/ratio/median", "/blocked/ratio/median"]
    {
        assert!(report.pointer(figure).and_then(Value::as_f64) > Some(0.0), "{figure} in {report}");
    }
}

mod long {
    use super::*;

    #[test]
    fn a_cache_of_many_keys_is_served_again_after_a_stop_and_after_a_kill() {
        let report = compare("restart --keys 3000 --json");
        assert_eq!((&report["clean"], &report["keys"]), (&true.into(), &3_000.into()), "{report}");
        for seconds in ["after_stop_s", "after_kill_s"] {
            assert!(report[seconds].as_f64().unwrap() > 0.0, "{report}");
        }
        assert!(report["file_bytes"].as_u64().unwrap() > 3_000 * 256, "{report}");
    }

    #[test]
    fn the_kafka_listener_is_compared_with_the_native_protocol() {
        let report = compare("compare-kafka --rounds=1 --seconds=0.3 --warmup=0.1 --keep-mib=4");
        assert_eq!(report["clean"], true, "{report}");
        assert!(report["fetch_256_s_per_gb"]["kafka"]["median"].as_f64().unwrap() > 0.0, "{report}");
    }

    #[test]
    fn a_small_cluster_is_measured_and_a_missing_nats_is_reported() {
        let cases = "latency,failover,rebuild,handover,idle,nats";
        let report =
            compare(&format!("compare-cluster --case {cases} --json --rounds 1 --seconds 0.1 --shards 12"));
        assert_eq!(report["clean"], true, "{report}");
        for name in
            ["latency", "failover-median", "failover-idle", "rebuild-bytes", "handover-p99", "idle-traffic"]
        {
            let row = report["rows"].as_array().unwrap().iter().find(|row| row["name"] == name);
            assert!(row.is_some_and(|row| row["rounds"][0]["measured"].is_number()), "{name}: {report}");
        }
        assert_eq!(report["abandoned"][0]["outcome"], "not_run", "{report}");
    }
}
