//! Commands that list the contents of streams and caches, with the real servers of `felix dev`.

use crate::cli;

use crate::cli::{Dev, Done, Place};
use serde_json::json;

/// Runs a command with only these permissions.
fn run_as(place: &Place, dev: &Dev<'_>, permissions: &[&str], arguments: &[&str]) -> Done {
    let mut mint = vec!["token", "create"];
    permissions.iter().for_each(|permission| mint.extend(["--permission", permission]));
    let token = place.data().join("some.token");
    std::fs::write(&token, place.run(&mint).ok()).unwrap();
    let file = dev.file();
    let said = |name: &str| file[name].as_str().unwrap();
    let connection = [
        ["--brokers", said("broker_addr")],
        ["--tenant", said("tenant")],
        ["--ca-file", said("ca_file")],
        ["--token-file", token.to_str().unwrap()],
    ];
    cli::run(&place.data().join("no contexts"), &[connection.as_flattened(), arguments].concat())
}

#[test]
fn the_groups_of_a_stream_are_listed_to_whoever_manages_them() {
    let place = Place::new();
    let dev = place.start(&[]);
    let ls = ["group", "ls", "orders", "--output", "json"];
    assert_eq!(place.run(&ls).json(), json!([]));
    place.run_with_input(&["pub", "orders"], b"a\nb\nc\nd\n").ok();
    place.run(&["group", "create", "orders", "all"]).ok();
    place.run(&["group", "poll", "orders", "one", "--shard", "0", "--max", "3", "--wait", "10ms"]).ok();
    place.run(&["group", "ack", "orders", "one", "0/0"]).ok();
    place.run(&["group", "nack", "orders", "one", "0/1", "--delay", "1h"]).ok();
    place.run(&["group", "dead", "add", "orders", "one", "0/2"]).ok();
    let all = json!({ "group": "all", "kind": "native", "shards": [0, 1, 2, 3],
        "lag": 4, "in_flight": 0, "owed": 0, "dead_letters": 0, "ready": 4, "delayed": 0, "blocked": 0 });
    let one = json!({ "group": "one", "kind": "native", "shards": [0],
        "lag": 3, "in_flight": 0, "owed": 1, "dead_letters": 1, "ready": 1, "delayed": 1, "blocked": 0 });
    let without_ages = |mut groups: serde_json::Value| {
        for group in groups.as_array_mut().unwrap() {
            group.as_object_mut().unwrap().remove("oldest_ready_age_ms").unwrap();
        }
        groups
    };
    assert_eq!(without_ages(place.run(&ls).json()), json!([all, one]));
    let table = place.run(&["group", "ls", "orders"]).ok();
    let rows: Vec<Vec<&str>> = table.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(
        rows[0],
        [
            "GROUP", "SHARDS", "LAG", "IN", "FLIGHT", "OWED", "DEAD", "READY", "OLDEST", "READY", "DELAYED",
            "BLOCKED"
        ]
    );
    let rows = Vec::from_iter(rows[1..].iter().map(|row| [&row[..7], &row[8..]].concat().join(" ")));
    assert_eq!(rows, ["all 0-3 4 0 0 0 4 0 0", "one 0 3 0 1 1 1 1 0"]);
    place.run(&["group", "ls", "nowhere"]).fails(5, "there is no stream `nowhere`");
    for flag in ["--name", "--leader", "--namespace"] {
        place.run(&["shard", "ls", flag, "nowhere"]).fails(5, "`nowhere`");
    }
    place.run(&["subscription", "ls", "orders", "--shard", "4"]).fails(2, "there is no shard 4");
    place.run(&["pub", "orders", "--ack", "none", "--inflight", "1"]).fails(2, "no effect");
    place.run(&["group", "ls", "events"]).fails(4, "durable");
    let of_one = ["group.manage:group:demo/default/orders/one", "stream.manage:stream:demo/default/*"];
    assert_eq!(without_ages(run_as(&place, &dev, &of_one, &ls).json()), json!([one]));
    let reads = ["stream.subscribe:stream:demo/default/orders"];
    let lacks = "permission denied: the token lacks group.manage on stream:demo/default/orders";
    run_as(&place, &dev, &reads, &ls).fails(4, lacks);
    run_as(&place, &dev, &reads, &["group", "describe", "orders", "g"])
        .fails(4, "group.manage on group:demo/default/orders/g");
    // A permission on a group is enough to use it.
    let poll = |group| ["group", "poll", "orders", group, "--max", "1", "--wait", "10ms"];
    let consumes = ["group.consume:group:demo/default/orders/one"];
    run_as(&place, &dev, &consumes, &poll("one")).ok();
    run_as(&place, &dev, &consumes, &poll("all")).fails(4, "group.consume on group:demo/default/orders/all");
    dev.stop();
}

/// The lines of a command, sorted: keys come in no order.
fn sorted(text: &str) -> Vec<String> {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

#[test]
fn the_keys_of_a_cache_and_its_counters_are_listed() {
    let place = Place::new();
    let dev = place.start(&[]);
    place.run(&["cache", "create", "sessions", "--shards", "3"]).ok();
    let keys = ["user-1", "user-2", "user-3", "other"];
    keys.iter().for_each(|key| drop(place.run(&["cache", "put", "sessions", key, "v"]).ok()));
    place.run(&["counter", "add", "sessions", "visits", "-3"]).ok();
    place.run(&["counter", "add", "sessions", "views"]).ok();
    let listed = |arguments: &[&str]| sorted(&place.run(arguments).ok());
    assert_eq!(listed(&["cache", "keys", "sessions"]), ["other", "user-1", "user-2", "user-3"]);
    assert_eq!(listed(&["cache", "scan", "sessions", "--prefix", "user-"]), ["user-1", "user-2", "user-3"]);
    assert_eq!(listed(&["cache", "keys", "sessions", "--limit", "2"]).len(), 2);
    assert_eq!(listed(&["counter", "ls", "sessions"]), ["views\t1", "visits\t-3"]);
    let json = place.run(&["counter", "ls", "sessions", "--prefix", "visi", "--output", "json"]).json();
    assert_eq!(json, json!({ "key": "visits", "value": -3 }));
    let json = place.run(&["cache", "keys", "sessions", "--prefix", "other", "--output", "json"]).json();
    let got = place.run(&["cache", "get", "sessions", "other", "--output", "json"]).json();
    assert_eq!(json, json!({ "key": "other", "version": got["version"] }));
    place.run(&["cache", "keys", "nowhere"]).fails(5, "there is no cache `nowhere`");
    place.run(&["counter", "ls", "nowhere"]).fails(5, "there is no cache `nowhere`");
    let writes = ["cache.write:cache:demo/default/sessions"];
    run_as(&place, &dev, &writes, &["cache", "keys", "sessions"])
        .fails(4, "the token lacks cache.read on cache:demo/default/sessions");
    dev.stop();
}

#[test]
fn a_group_that_has_only_released_records_is_not_called_unused() {
    let place = Place::new();
    let _dev = place.start(&[]);
    let is_unused = || place.run(&["group", "describe", "orders", "one"]).stderr.contains("nobody has used");
    place.run_with_input(&["pub", "orders"], b"a\n").ok();
    assert!(is_unused());
    place.run(&["group", "poll", "orders", "one", "--shard", "0", "--max", "1"]).ok();
    place.run(&["group", "nack", "orders", "one", "0/0"]).ok();
    assert!(!is_unused());
}
