//! `felix cache`, `felix counter`, `felix commit` and `felix state` against a scripted broker.

use std::io::BufReader;

use crate::cli::Process;
use crate::cli::rig::{Rig, expect_line, rest};
use crate::fake::requests::RequestTrick;
use felix_sdk::ErrorCode;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_come_and_go_as_text_files_and_standard_input_byte_for_byte() {
    let rig = Rig::start(2).await;
    rig.run("cache put c text 'a value'").await.ok();
    assert_eq!(rig.run("cache get c text").await.ok(), "a value");
    let file = rig.place.write("value", b"\x00\xff\n");
    rig.run(&format!("cache put c file --file {file}")).await.ok();
    rig.run("cache put c file --file /nowhere").await.fails(2, "/nowhere");
    assert_eq!(rig.broker.state.lock().caches.values["file"].0, &b"\x00\xff\n"[..]);
    rig.pipe("cache put c input", b"from a pipe\n").await.ok();
    assert_eq!(rig.run("cache get c input").await.ok(), "from a pipe\n");
    rig.pipe("cache put c empty --file -", b"").await.ok();
    for text in [format!("@{file}").as_str(), "@@home", "@alice", "-", "-5"] {
        let key = format!("@{text}");
        rig.pipe(&format!("cache put c {key} {text} --ttl 90s"), b"").await.ok();
        let state = rig.broker.state.lock();
        let stored = &state.caches.values[key.as_str()];
        assert_eq!((&stored.0[..], stored.2), (text.as_bytes(), Some(90_000)));
    }
    assert_eq!(rig.broker.state.lock().caches.values["empty"].0, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cache_commands_have_the_statuses_that_scripts_expect() {
    let rig = Rig::start(1).await;
    rig.run("cache get c k").await.fails(5, "`k` has no value");
    rig.run("cache delete c k").await.fails(5, "`k` has no value");
    rig.run("cache put c k v --if-version 3").await.fails(4, "the key has no value");
    let put = rig.run("cache put c k v --if-absent --output json").await.json();
    assert_eq!((put["key"].as_str(), put["version"].as_u64()), (Some("k"), Some(0)));
    rig.run("cache put c k w --if-absent").await.fails(4, "the version is 0");
    rig.run("counter add c n 9223372036854775808").await.fails(2, "too large");
    let got = rig.run("cache get c k --output json").await.json();
    assert_eq!(got, serde_json::json!({ "key": "k", "value": "v", "version": 0 }));
    rig.run("cache delete c k --if-version 7").await.fails(4, "the version is 0");
    let gone = rig.run("cache delete c k --output json").await.json();
    assert_eq!(gone, serde_json::json!({ "key": "k", "value": "v" }));
    rig.broker.trick(RequestTrick::ApplyAndCut);
    rig.run("cache put c k v --if-absent").await.ok();
    rig.broker.trick(RequestTrick::Refuse(ErrorCode::Forbidden, None));
    let refused = rig.run("cache put c k v --output json").await;
    assert_eq!((refused.status, refused.stdout.as_str()), (4, ""));
    let error: serde_json::Value = serde_json::from_str(&refused.stderr).unwrap();
    assert_eq!(error["error"]["kind"], "refused");
    rig.broker.state.change(|s| s.caches.known = false);
    rig.run("cache get c k").await.fails(5, "there is no cache `");
    rig.broker.state.change(|s| s.caches.known = true);
    rig.run(&format!("cache get c {}", "k".repeat(65_536))).await.fails(2, "longer than 65535");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_prints_current_values_then_changes_and_goes_on_through_a_restart() {
    let mut rig = Rig::start(1).await;
    rig.broker.state.change(|s| s.caches.put("k1", "one"));
    let mut child = Process(rig.felix("cache watch c --prefix k --from current --count 4"));
    let out = BufReader::new(child.0.stdout.take().unwrap());
    let messages = BufReader::new(child.0.stderr.take().unwrap());
    let messages = expect_line(messages, "watching `c`, 1 shard(s)\n").await;
    let messages = expect_line(messages, "shard 0: 1 current value(s) first\n").await;
    let out = expect_line(out, "put\tk1\tone\n").await;
    rig.broker.state.change(|s| s.caches.delete("k1"));
    let out = expect_line(out, "delete\tk1\n").await;
    rig.broker.stop().await;
    let messages = expect_line(messages, "shard 0: the broker is unreachable").await;
    rig.broker
        .state
        .change(|s| (s.caches.put("k2", "two"), s.caches.put("other", ""), s.caches.put("k3", "")));
    rig.broker.restart().await;
    let _messages = expect_line(messages, "shard 0: the broker is back").await;
    assert_eq!(rest(out).await, "put\tk2\ttwo\nput\tk3\t\n");
    assert_eq!(child.status(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_as_json_has_an_object_a_line() {
    let rig = Rig::start(1).await;
    rig.broker.state.change(|s| {
        s.caches.put("mortal", "v");
        s.caches.put("bytes", &b"\xff"[..]);
        s.caches.delete("bytes");
    });
    let text = rig.run("cache watch c --prefix '' --from 0 --count 3 --output json").await.ok();
    let lines: Vec<serde_json::Value> =
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let put = serde_json::json!({ "shard": 0, "offset": 0, "key": "mortal", "value": "v", "deleted": false,
                                  "current": false, "expires_at_ms": 86_400_000 });
    let bytes = serde_json::json!({ "shard": 0, "offset": 1, "key": "bytes", "value_base64": "/w==",
                                    "deleted": false, "current": false });
    let deleted =
        serde_json::json!({ "shard": 0, "offset": 2, "key": "bytes", "deleted": true, "current": false });
    assert_eq!(lines, [put, bytes, deleted]);
    rig.run("cache watch c k --from 9").await.fails(4, "past the end");
    rig.run("cache watch c --prefix '' --shard 1").await.fails(5, "no shard 1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_refusal_of_a_retried_request_is_printed_unless_a_script_expects_json() {
    let rig = Rig::start(1).await;
    for (format, lines) in [("table", 1), ("json", 0)] {
        rig.broker.trick(RequestTrick::Refuse(ErrorCode::Overloaded, None));
        let done = rig.run(&format!("cache put c k v --output {format}")).await;
        assert_eq!((done.status, done.stderr.matches("; retrying").count()), (0, lines), "{done:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_apply_once_and_their_state_is_read() {
    let rig = Rig::start(1).await;
    rig.run("state get s e k").await.fails(5, "`k` has no value");
    rig.broker.trick(RequestTrick::ApplyAndCut);
    let file = rig.place.write("value", b"\xffv");
    let commit = format!("commit s e @event --put-file k={file} --put l=@a=b --output json");
    assert_eq!(rig.run(&commit).await.json(), serde_json::json!({ "shard": 0, "offset": 0 }));
    let piped = rig.pipe("commit s e --delete l --expect-offset 1", b"from a pipe").await;
    assert_eq!(piped.ok(), "0/1\n");
    assert_eq!(rig.log(), ["@event", "from a pipe"]);
    let value = rig.run("state get s e k --output json").await.json();
    let expected = serde_json::json!({ "key": "k", "value_base64": "/3Y=", "version": 0, "as_of": 1 });
    assert_eq!(value, expected);
    rig.run("state get s e l").await.fails(5, "`l` has no value");
    rig.run("commit s e event --expect-offset 1").await.fails(4, "next offset is 2");
    rig.run("commit s e event --put novalue").await.fails(2, "KEY=VALUE");
    rig.run("commit s e --put-file k=-").await.fails(2, "read only once");
    rig.run("commit s e event --put k=1 --delete k").await.fails(2, "named twice");
    let tricks = [RequestTrick::ApplyAndCut, RequestTrick::Refuse(ErrorCode::Forbidden, None)];
    rig.broker.state.change(|s| s.requests.tricks.extend(tricks));
    rig.run("commit s e event").await.fails(6, "outcome unknown");
    rig.broker.trick(RequestTrick::Refuse(ErrorCode::Forbidden, None));
    rig.run("commit s e event").await.fails(4, "refused");
}
