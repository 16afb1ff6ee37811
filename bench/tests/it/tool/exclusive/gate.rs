//! `gate` from the command line. Scope: real processes on loopback; the figures of such short windows are
//! not checked.

use std::os::unix::process::CommandExt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use felix_bench::Cluster;
use serde_json::Value;

use crate::tool::{assert_fails, bench, command, json, measure, on_disk, printed};

#[test]
fn a_row_that_is_not_in_the_table_is_refused_with_those_that_are() {
    let output = bench("gate --row bulky");
    assert_fails(&output, "unknown row bulky");
    assert_fails(&output, "commit-bulk");
}

#[test]
fn a_broker_of_the_bench_gives_tokens_that_outlast_its_longest_load() {
    let folder = on_disk();
    let broker = Cluster::start(folder.path(), "0", &[]).unwrap();
    let token = std::fs::read_to_string(&broker.ready().token_file).unwrap();
    let claims = token.split('.').nth(1).unwrap();
    let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(claims).unwrap()).unwrap();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
    let left = claims["exp"].as_u64().unwrap().saturating_sub(now);
    assert!(left > 12 * 3_600, "{left} s");
}

#[test]
fn a_short_run_against_an_echo_is_clean_and_leaves_no_files() {
    let gate = "gate --quick --seconds 0.1 --max-rounds 5 --output json --row=latency-spinning";
    let report = json(&measure(command(gate).process_group(0)));
    assert_eq!((&report["clean"], report["rows"].as_array().unwrap().len()), (&true.into(), 1), "{report}");
}

mod long {
    use super::*;

    #[test]
    fn rows_of_the_table_are_measured_and_judged() {
        let rows = "bulk idle-memory wrong-core readers-10 latency-beside commit-latency sdk-small pub-bulk mtu-1452 put \
            get-latency replay replay-live";
        let mut gate = command("gate --quick --seconds 0.2 --max-rounds 5 --output json");
        let output = measure(gate.process_group(0).args(rows.split(' ').flat_map(|row| ["--row", row])));
        let report = json(&output);
        let of = |name: &str| {
            let rows = report["rows"].as_array().unwrap();
            rows.iter().find(|row| row["name"] == name).unwrap_or_else(|| panic!("no {name}")).clone()
        };
        for name in rows.split(' ') {
            let row = of(name);
            assert_ne!(row["outcome"], "failed", "{row}\n{}", printed(&output));
            assert!(row["median"].as_f64().unwrap() > 0.0, "{row}");
            // A busy machine may have windows without any ack.
            let rounds = row["rounds"].as_array().unwrap().len();
            assert!((1..=5).contains(&rounds), "{row}");
            assert_eq!(row["interval"].is_array(), rounds == 5, "{row}");
            for trial in row["of"]["trials"].as_array().unwrap() {
                assert_eq!(trial["clean"], true, "{row}");
            }
        }
        let memory = report["memory"].as_array().unwrap();
        assert_eq!(memory.len(), 5, "one entry for each kind of broker: {memory:?}");
        for broker in memory {
            let bytes = |field: &str| broker[field].as_u64().unwrap();
            assert!((1 << 20..bytes("budget_bytes")).contains(&bytes("peak_bytes")), "{broker}");
        }
        // This does not check that the figures are good or conclusive, only that the status reflects them.
        let unbounded = of("idle-memory");
        assert_eq!(unbounded["must"], "-", "{unbounded}");
        assert!(unbounded["outcome"] == "stated" || unbounded["outcome"] == "not_judged", "{unbounded}");
        let bad = |row: &Value| row["outcome"] == "falls_short" || row["outcome"] == "failed";
        let fell_short = report["rows"].as_array().unwrap().iter().any(bad);
        assert_eq!(output.status.code(), Some(i32::from(fell_short)));
        assert_eq!(report["passed"], !fell_short);
    }
}

mod slow {
    use super::*;

    #[test]
    fn the_sdk_delivers_every_record_of_closed_open_and_unacked_loads() {
        let load = |more: &str| {
            let shape = "--size 100 --batch 3 --connections 2 --streams 2 --shards 3 --subscribers 2";
            bench(&format!("load --client sdk --json --warmup 0.1s --duration 0.4s {shape} {more}"))
        };
        for more in ["--inflight 1", "--rate 200", "--rate 200 --acks none"] {
            let output = load(more);
            assert!(output.status.success(), "{more}: {}", printed(&output));
            let report = json(&output);
            let sent = report["sent_batches"].as_u64().unwrap();
            assert!(sent >= 4 && report["read"]["delivered_records"] == sent * 3 * 2, "{more}: {report}");
        }
        assert!(printed(&load("--to sink")).contains("--client sdk"));
    }
}
