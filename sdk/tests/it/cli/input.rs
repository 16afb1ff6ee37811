//! The `felix` binary given values and files as people type and save them.

use std::io::Write;

use felix_wire::shard_for;
use serde_json::json;

use crate::cli::rig::{Rig, ended};
use crate::cli::{Dev, Done, Place, wait_for};

const SHARDS: u32 = 16;

/// Publishes `input` and checks that exactly `expected` was stored, all of it on the shard of `key`.
async fn publish(flags: &str, input: &[u8], key: &str, expected: &[&str]) -> Done {
    let rig = Rig::start(SHARDS).await;
    let done = rig.pipe(&format!("pub s {flags}"), input).await;
    let state = rig.broker.state.lock();
    let shard = shard_for(Some(key.as_bytes()), SHARDS, state.mapping).get();
    assert_eq!(state.records[shard as usize], expected, "{flags}: {done:?}");
    assert_eq!(state.record_count(), expected.len(), "{flags}: {done:?}");
    done
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_key_stays_on_one_shard_however_the_file_was_saved() {
    let cases: &[(&str, &str, &str, &[&str])] = &[
        ("--key-column 2", "1\ta\r\n2\ta", "a", &["1\ta", "2\ta"]),
        ("--key-column 1", "\u{feff}a\t1\ra\t2\r", "a", &["a\t1", "a\t2"]),
        ("--key-column 2", "1\ta\n\n \r\n2\ta\n", "a", &["1\ta", "2\ta"]),
        ("--key-column 2 --skip-header", "\nn\tkey\n1\ta\n", "a", &["1\ta"]),
        ("--key-column 1", "a,Ann\n\"a\",Bob\n", "a", &["a,Ann", "\"a\",Bob"]),
        ("--key-column 1", "a\t{\"x\":1,\"y\":2}\n", "a", &["a\t{\"x\":1,\"y\":2}"]),
        ("--key-column 1", "\"Doe, J\"\n", "Doe, J", &["\"Doe, J\""]),
        ("--key-column 3 --key-separator ,", "c1,\"Doe, J\",a\n", "a", &["c1,\"Doe, J\",a"]),
        ("--key a", "\u{feff}[INFO] x\r\n\n y\rz", "a", &["[INFO] x", "", " y", "z"]),
        ("--key a --framing line", "\u{feff}x\r\n\n{\0", "a", &["\u{feff}x\r", "", "{\0"]),
        ("--key-column 1 --framing line", "\"a\t\"\r\n\"a\n", "\"a", &["\"a\t\"\r", "\"a"]),
        ("--framing CSV --key-column 1", "\u{feff}\"a\",1\na,2\n", "a", &["\"a\",1", "a,2"]),
        ("--framing csv --key-column 2", "\"Doe, J\",a\nz, a \n", "a", &["\"Doe, J\",a", "z, a "]),
        ("--framing csv --key a --skip-header", "h\n\"x\ny\"", "a", &["\"x\ny\""]),
        ("--framing tsv --key-column 2", "1,5\ta\n", "a", &["1,5\ta"]),
        ("--framing csv --key-column 2", "\u{feff}sep=;\r\n1,5;a\r\n", "a", &["1,5;a"]),
        (
            "--key-column user_id",
            "\u{feff}\r\nkg, net;User ID\r\n1,5;a\r\n;\r\n2;a;",
            "a",
            &["1,5;a", "2;a;"],
        ),
        ("--key-column id", "n,id\r\"x\r\ny\",\"5\"\"\"\rz,5\"\r", "5\"", &["\"x\r\ny\",\"5\"\"\"", "z,5\""]),
        ("--key-column id", "", "a", &[]),
        (
            "--key-field id",
            "\u{feff}{\"id\": 7}\r\n\n{\"id\":\"\\u0037\"}",
            "7",
            &["{\"id\": 7}", r#"{"id":"\u0037"}"#],
        ),
        (
            "--key-field u.id",
            "{\"u\":{\"id\":\"a\"}}\n{\"u.id\":\"a\"}",
            "a",
            &[r#"{"u":{"id":"a"}}"#, r#"{"u.id":"a"}"#],
        ),
    ];
    for (flags, input, key, expected) in cases {
        let done = publish(flags, input.as_bytes(), key, expected).await;
        assert!(done.status == 0 && !done.stderr.contains("warning"), "{input:?}: {done:?}");
    }
    for (flags, line) in [("--key é", "x"), ("--key-column 2", "1;é"), ("--key-field k", "{\"k\":\"é\"}")]
    {
        let utf_16 = Vec::from_iter(format!("\u{feff}{line}\r\n").encode_utf16().flat_map(u16::to_le_bytes));
        publish(flags, &utf_16, "é", &[line]).await.ok();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ambiguous_input_stops_at_the_bad_line_and_names_the_cause() {
    let huge = [&b"id,n\na,\""[..], &vec![b'x'; 17 << 20]].concat();
    let cases: &[(&str, &[u8], &str, &[&str])] = &[
        ("--key-column 2", b"1\ta\n\n2\n3\ta\n", "line 3: found 1 column(s)", &["1\ta"]),
        (
            "--key-column id",
            b"id,n\r\na,1\r\n\r\na,\"2\r\na,3\r\n",
            "line 4: column 2 has an unclosed",
            &["a,1"],
        ),
        ("--key-column id", b"id,n\na,\"1\na,\"2\"\n", "line 2: column 2 has an unclosed", &[]),
        ("--key-column id", b"n,id\nDoe, J,a\n", "line 2: found 3 columns", &[]),
        ("--key-column id", b"Report\nid,n\n", "no column `id`, only `Report`", &[]),
        ("--key-column id", b"id,id\n", "columns 1 and 2 are both", &[]),
        ("--key-column 1", b"a,1\n,2\n", "line 2: the key is empty", &["a,1"]),
        ("--key-field id", b"{\"id\":\"\"}", "line 1: the key is empty", &[]),
        ("--key-column 1 --framing line", b"\t1", "line 1: the key is empty", &[]),
        ("--key-column 1 --framing tsv", b"a,1\n", "the whole row would be the key", &[]),
        ("--key-column 1", b"alice 10\n", "the whole row would be the key", &[]),
        ("--key=", b"one\n", "a value is required", &[]),
        ("--key-column id", b"id,n\n# end\n", "line 2: found 1 columns", &[]),
        ("--key-column id", b"id,n\n\xe9,1\n", "line 2: this is not UTF-8", &[]),
        ("--key-column 1", b"a,1\n\xef\xbb\xbfa,2\n", "line 2: a byte order mark", &["a,1"]),
        ("--key a", b"one\ncaf\xe9\n", "line 2: this is not UTF-8", &["one"]),
        ("", b"a\0\n\0", "--framing line for raw bytes", &[]),
        ("", b"\x1f\x8b\x08\0", "zcat", &[]),
        ("", b"{\n  \"id\": 1\n}\n", "line 1: the JSON value does not end", &[]),
        ("--key-column id", b"PK\x03\x04", "export it as CSV", &[]),
        ("--key-column id", &huge, "line 2: the row is longer", &[]),
        ("--framing csv --key-column 1", b"a;1,5\n", "could be `,` or `;`", &[]),
        (
            "--key-field id",
            b"{\"id\":\"a\"}\n{\"ID\":1}",
            "line 2: no field `id` among `ID`",
            &[r#"{"id":"a"}"#],
        ),
        ("--key-field id", b"{\"id\":null}", "a key must be", &[]),
        ("--key-field id", b"[{\"id\":1}]", "turns an array into lines", &[]),
        ("--framing jsonl", b"{\n}\n", "line 1: invalid JSON", &[]),
        ("--framing jsonl", b"[\n{}]", "jq -c '.[]'", &[]),
        ("--framing jsonl", b"{\"n\":NaN}", "near `:NaN}`", &[]),
        ("--framing csv --key-field id", b"", "needs --framing jsonl", &[]),
    ];
    for (flags, input, cause, published) in cases {
        publish(flags, input, "a", published).await.fails(2, cause);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_file_has_its_own_header_and_piped_rows_are_published_as_they_arrive() {
    let rig = Rig::start(1).await;
    // Several reads long.
    let rows: Vec<String> = (0..300).map(|n| format!("{n},\"{}\"", "x\n".repeat(500))).collect();
    let file = rig.place.write("a.csv", format!("id,text\r\n{}", rows.join("\r\n")));
    let mut child = rig.felix(&format!("pub s {file} - --key-column id"));
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(b"text;id\nlast;1\n").unwrap();
    rig.broker.state.when("every row", |s| s.record_count() == 301).await;
    drop(stdin);
    ended(child).await.ok();
    assert_eq!(rig.log(), [rows, vec!["last;1".to_owned()]].concat());
}

#[test]
fn retention_can_be_lifted_and_listings_show_what_is_enforced() {
    let dev = Dev::start(
        "--set retention_seconds=1s --set retention_check_ms=100 --set shutdown_drain_timeout_ms=5s",
    );
    // The last column has the size.
    let row = || {
        let listed = dev.run("stream list").ok();
        Vec::from_iter(listed.lines().find(|line| line.starts_with("s ")).unwrap().split_whitespace())[..7]
            .join(" ")
    };
    dev.run(
        "stream create s --durable --replication-factor 3 --retention-bytes 10GB --delivery at_least_once",
    )
    .ok();
    assert_eq!(row(), "s 1 1/3 Quorum AtLeastOnce true 1s(default),10GB");
    for (age, size, seconds, bytes) in [
        ("1h30m", "10Gi", Some(5_400), Some(10_u64 << 30)),
        ("1.5h", "1.5GiB", Some(5_400), Some(3 << 29)),
        ("2w", "10 GiB", Some(1_209_600), Some(10 << 30)),
        ("0", "unlimited", None, None),
        ("default", "default", Some(1), None),
        ("none", "-1", None, None),
    ] {
        let set =
            dev.run(&format!("stream set s --retention-age {age} --retention-bytes '{size}' --yes -o JSON"));
        assert_eq!(
            set.json()["effective_retention"],
            json!({"max_age_seconds": seconds, "max_size_bytes": bytes})
        );
    }
    assert!(row().ends_with(" unlimited"));
    assert!(dev.run("stream info s").ok().contains("unlimited"));
    // Once the broker serves the new stream, it has also seen the changes above.
    dev.run("stream create expiring --durable").ok();
    let read = |stream: &str| dev.run(&format!("sub {stream} --from earliest --until-end"));
    dev.pipe("pub s", b"kept\n").ok();
    dev.pipe("pub expiring", b"gone\n").ok();
    wait_for("the default to apply", || {
        Some(read("expiring")).filter(|done| done.status == 0 && done.stdout.is_empty())
    });
    assert_eq!(read("s").ok(), "kept\n");
}

#[test]
fn listings_escape_control_characters() {
    let dev = Dev::start("");
    let name = "a\x1b[31m\nb";
    dev.run("cache create c").ok();
    dev.run(&format!("cache put c {name} v")).ok();
    dev.run(&format!("counter add c {name} 1")).ok();
    dev.run(&format!("namespace create n --display-name {name}")).ok();
    let token = dev.run(&format!("token create --principal {name} --permission node.view:cluster:*")).ok();
    let info = dev.pipe("token info", format!("\u{feff}{token}"));
    let missing = dev.run(&format!("stream info {name}")).stderr;
    for text in
        [dev.run("cache keys c").ok(), dev.run("counter ls c").ok(), dev.run("namespace ls").ok(), info.ok()]
    {
        assert!(text.contains(r"a\u{1b}[31m\nb"), "{text:?}");
    }
    assert!(!missing.contains('\x1b'), "{missing:?}");
    assert_eq!(dev.run("cache keys c -o json").json()["key"], name);
}

#[test]
fn saved_files_may_have_a_byte_order_mark_but_not_be_huge() {
    let dev = Dev::start("");
    let original = |name: &str| dev.file()[name].as_str().unwrap().into();
    let copy = dev.data().join("copy");
    for (flag, path, command) in [
        ("--dev", dev.ready_file(), "pub orders"),
        ("--controlplane-token-file", original("controlplane_token_file"), "stream ls"),
        ("--token-file", original("token_file"), "pub orders"),
        ("--ca-file", original("ca_file"), "pub orders"),
    ] {
        let line = format!("{flag} {} {command}", copy.display());
        let text = format!("\u{feff}{}", std::fs::read_to_string(path).unwrap().replace('\n', " \r\n"));
        for bytes in [text.encode_utf16().flat_map(u16::to_le_bytes).collect(), text.into_bytes()] {
            std::fs::write(&copy, bytes).unwrap();
            dev.run(&line).ok();
        }
        std::fs::File::create(&copy).unwrap().set_len(1 << 30).unwrap();
        dev.run(&line).fails(2, "too large");
    }
}

#[test]
fn listing_contexts_names_a_file_that_cannot_be_read() {
    let place = Place::new();
    place.run("context add prod --tenant main --brokers 127.0.0.1:1").ok();
    assert_eq!(place.run("context ls").stderr, "");
    std::fs::write(place.contexts.join("prod.json"), r#"{"tenant": "main",}"#).unwrap();
    let done = place.run("context ls");
    assert!(done.stderr.contains("prod.json: not a context: trailing comma"), "{done:?}");
    assert!(done.ok().contains("prod"));
}
