//! Backup, restore and replacement of the store, with the real binary.

use std::path::Path;
use std::process::{Command, Output};

use serde_json::{Value, json};

use crate::harness::{TestApi, stream, with_features};
use crate::program::{BINARY, Program, wait_for};

const STREAMS: &str = "/v1/tenants/t/namespaces/n/streams";
const ASSIGNMENTS: &str = "/v1/shard-assignments/snapshot";

fn get(program: &Program, token: &str, path: &str) -> Value {
    let (status, body) = program.get("controlplane_url", path, token).unwrap();
    assert_eq!(status, 200, "{path}: {body}");
    body
}

/// A control plane with one placed stream, and its admin token.
fn seeded(directory: &Path) -> (Program, String) {
    let program = Program::start(directory);
    let token = program.bootstrap_and_token("t");
    program.post("/v1/tenants/t/namespaces", &token, json!({"namespace": "n"})).unwrap();
    program
        .post("/v1/nodes", &token, with_features(json!({"node_id": "b", "advertise_addr": "127.0.0.1:7000"})))
        .unwrap();
    program.post(STREAMS, &token, stream("s")).unwrap();
    wait_for("placement", || get(&program, &token, ASSIGNMENTS)["items"][0].is_object());
    (program, token)
}

fn restore(backup: &str, directory: &Path) -> Output {
    std::fs::write(directory.join("backup"), backup).unwrap();
    Command::new(BINARY)
        .current_dir(directory)
        .args(["restore", "backup", "--data-dir", "data"])
        .output()
        .unwrap()
}

#[test]
fn a_restored_catalog_keeps_its_streams_and_keys_and_no_counter_goes_back() {
    let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (program, token) = seeded(old.path());
    let streams = get(&program, &token, STREAMS);
    let backup = get(&program, &token, "/v1/cluster/backup");
    let later = program.post(STREAMS, &token, stream("later")).unwrap().1;
    let before = get(&program, &token, ASSIGNMENTS);

    let text = backup.to_string();
    for bad in ["", "{}", &text[..text.len() / 2], &text.replacen("\"version\":", "\"version\":1", 1)] {
        assert_eq!(restore(bad, new.path()).status.code(), Some(1));
        assert!(!new.path().join("data").exists());
    }
    let saved_on_windows = format!("\u{feff}{backup:#}\n").replace('\n', "\r\n");
    let restored = restore(&saved_on_windows, new.path());
    assert!(restored.status.success(), "{restored:?}");
    let again = restore(&text, new.path());
    assert!(String::from_utf8_lossy(&again.stderr).contains("already holds a catalog"), "{again:?}");

    let program = Program::start(new.path());
    assert_eq!(get(&program, &token, STREAMS), streams);
    let after = get(&program, &token, ASSIGNMENTS);
    for counter in ["/next_seq", "/items/0/generation"] {
        assert!(after.pointer(counter).unwrap().as_u64() > before.pointer(counter).unwrap().as_u64());
    }
    let recreated = program.post(STREAMS, &token, stream("later")).unwrap().1;
    assert!(recreated["incarnation"].as_u64() > later["incarnation"].as_u64());
}

#[test]
fn generations_rise_across_a_replaced_store() {
    let generation = || {
        let directory = tempfile::tempdir().unwrap();
        let (program, token) = seeded(directory.path());
        get(&program, &token, ASSIGNMENTS)["items"][0]["generation"].as_u64().unwrap()
    };
    let (first, second) = (generation(), generation());
    assert!(second > first);
}

#[tokio::test]
async fn a_backup_needs_both_cluster_permissions() {
    let api = TestApi::new().await;
    assert_eq!(api.send("GET", "/v1/cluster/backup", None, None).await.status, 401);
    for permission in ["tenant.manage:cluster:*", "node.manage:cluster:*", "tenant.manage:tenant:t"] {
        let token = api.token("t", &[permission]).await;
        assert_eq!(api.send("GET", "/v1/cluster/backup", Some(&token), None).await.status, 403);
    }
}
