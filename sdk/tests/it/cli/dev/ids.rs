//! Deduplication ids and delays on the command line, with the real servers of `felix dev`.

use serde_json::json;

use crate::cli::{Dev, wait_for};

#[test]
fn repeats_are_reported_until_the_window_ends() {
    let dev = Dev::start("");
    let json = |command: &str, input: &str| dev.pipe(&format!("{command} --output json"), input).json();
    assert_eq!(json("cache create sums --dedup-window 1h", "")["dedup_window_seconds"], 3_600);
    for duplicate in [false, true] {
        assert_eq!(
            json("counter add sums k 3 --id a", ""),
            json!({ "key": "k", "value": 3, "duplicate": duplicate })
        );
        let commit = json("commit orders entity event --id a --expect-offset 0", "");
        assert_eq!((&commit["offset"], &commit["duplicate"]), (&json!(0), &json!(duplicate)));
        let published = json("pub orders --id-field n", "{\"n\":1}\n{\"n\":2}\n{\"n\":1}\n");
        assert_eq!(published["duplicates"], if duplicate { 3 } else { 1 });
    }
    assert_eq!(json("pub orders --id 2", "x")["duplicates"], 1);
    assert_eq!(dev.read("orders").lines().count(), 3);
    for (flags, table) in [
        ("--id-column order_id", "name;Order ID\n\"a;b\";2\nc;3\n"),
        ("--id-column 2 --key-column name", "name,id\nd,\"4\"\nd, 4\n"),
        ("--id-column 1 --framing tsv", "3\tx\n5\tx\n"),
    ] {
        let published = json(&format!("pub orders {flags}"), table);
        assert_eq!((&published["sent"], &published["duplicates"]), (&json!(2), &json!(1)), "{flags}");
    }
    json("stream set orders --dedup-window 1s", "");
    json("cache set sums --dedup-window 1s", "");
    wait_for("the stream's window", || json("pub orders --id 2", "x")["duplicates"] == 0);
    wait_for("the cache's window", || json("counter add sums k 3 --id a", "")["value"] == 6);
    dev.stop();
}

#[test]
fn invalid_ids_and_delays_are_refused_with_the_limit() {
    let dev = Dev::start("");
    dev.pipe("stream create jobs --durable --retention-age 1h", "").ok();
    let publish = |flags: &str| dev.pipe(&format!("pub jobs {flags}"), "{\"n\":\"\"}\n");
    for flags in ["--delay 1h", "--deliver-at 2001-01-01", &format!("--id {}", "x".repeat(128))] {
        publish(flags).ok();
    }
    publish("--delay 61m").fails(4, "retention age of 3600 s");
    publish("--deliver-at 2200-01-01").fails(4, "retention age of 3600 s");
    publish("--deliver-at 10m").fails(2, "use --delay");
    publish("--header felix-deliver-at=1800000000").fails(4, "not seconds");
    publish("--header felix-deliver-at=1800000000000000").fails(4, "not microseconds");
    publish("--header felix-delay=1800000000000").fails(4, "not a time since 1970");
    // A bridge's copy.
    publish("--header felix-deliver-at=1800000000 --header felix-origin=a/1/0").ok();
    publish("--delay 1500").fails(2, "add a unit, as in 1500ms");
    publish("--header felix-delay=soon").fails(4, "decimal");
    publish(&format!("--id {}", "x".repeat(129))).fails(2, "1 to 128 bytes");
    publish("--id-field n").fails(2, "record 1: a deduplication id must have 1 to 128 bytes");
    publish("--id-field m").fails(2, "check --id-field");
    for (flags, table, reason) in [
        ("--id-column id", "id,n\n,1\n", "line 2: a deduplication id must have 1 to 128 bytes"),
        ("--id-column id", "n,id\n1\n", "line 2: found 1 column(s), but the id is column 2"),
        ("--id-column id", "n,id\nDoe, J,1\n", "line 2: found 3 columns"),
        ("--id-column id", "a,b\n", "check --id-column"),
        ("--id-field id", "id,n\n", "or --id-column"),
        ("--id-field id --framing csv", "", "use --id-column"),
        ("--id-column 1 --framing jsonl", "", "use --id-field"),
    ] {
        dev.pipe(&format!("pub jobs {flags}"), table).fails(2, reason);
    }
    dev.pipe("pub jobs --id a", "one\ntwo\n").fails(2, "--id is for one record");
    dev.pipe("pub jobs --header felix-id=a", "one\ntwo\n").fails(2, "felix-id is for one record");
    for flag in ["--id a", "--delay 1h", "--deliver-at 2200-01-01"] {
        dev.pipe(&format!("pub events {flag}"), "x").fails(4, "durable");
        dev.pipe(&format!("pub events {flag} --ack none"), "x").fails(2, "durable");
    }
    dev.stop();
}
