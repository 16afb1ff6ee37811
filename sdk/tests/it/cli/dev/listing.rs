//! Commands that list the contents of streams and caches, with the real servers of `felix dev`.

use crate::cli::{Dev, Done, Place};
use serde_json::json;

/// Runs a command with only these permissions, and without a context.
fn run_as(dev: &Dev, permissions: &[&str], line: &str) -> Done {
    let token = dev.run(&format!("token create --permission {}", permissions.join(" --permission "))).ok();
    let [broker, tenant, ca] = ["broker_addr", "tenant", "ca_file"].map(|name| dev.process.field(name));
    let token = dev.write("some.token", token);
    let target = format!("--brokers {broker} --tenant {tenant} --ca-file {ca} --token-file {token}");
    Place::new().run(&format!("{target} {line}"))
}

#[test]
fn the_groups_of_a_stream_are_listed_to_whoever_manages_them() {
    let dev = Dev::start("");
    let ls = "group ls orders --output json";
    assert_eq!(dev.run(ls).json(), json!([]));
    dev.pipe("pub orders", b"a\nb\nc\nd\n").ok();
    dev.run("group create orders all").ok();
    dev.run("group poll orders one --shard 0 --max 3 --wait 10ms").ok();
    dev.run("group ack orders one 0/0").ok();
    dev.run("group nack orders one 0/1 --delay 1h").ok();
    dev.run("group dead add orders one 0/2").ok();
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
    assert_eq!(without_ages(dev.run(ls).json()), json!([all, one]));
    let table = dev.run("group ls orders").ok();
    let rows: Vec<Vec<&str>> = table.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(rows[0].join(" "), "GROUP SHARDS LAG IN FLIGHT OWED DEAD READY OLDEST READY DELAYED BLOCKED");
    let rows = Vec::from_iter(rows[1..].iter().map(|row| [&row[..7], &row[8..]].concat().join(" ")));
    assert_eq!(rows, ["all 0-3 4 0 0 0 4 0 0", "one 0 3 0 1 1 1 1 0"]);
    dev.run("group ls nowhere").fails(5, "there is no stream `nowhere`");
    for flag in ["--name", "--leader", "--namespace"] {
        dev.run(&format!("shard ls {flag} nowhere")).fails(5, "`nowhere`");
    }
    dev.run("subscription ls orders --shard 4").fails(2, "there is no shard 4");
    dev.run("pub orders --ack none --inflight 1").fails(2, "no effect");
    dev.run("group ls events").fails(4, "durable");
    let of_one = ["group.manage:group:demo/default/orders/one", "stream.manage:stream:demo/default/*"];
    assert_eq!(without_ages(run_as(&dev, &of_one, ls).json()), json!([one]));
    let reads = ["stream.subscribe:stream:demo/default/orders"];
    let lacks = "permission denied: the token lacks group.manage on stream:demo/default/orders";
    run_as(&dev, &reads, ls).fails(4, lacks);
    run_as(&dev, &reads, "group describe orders g").fails(4, "group.manage on group:demo/default/orders/g");
    // A permission on a group is enough to use it.
    let poll = |group| format!("group poll orders {group} --max 1 --wait 10ms");
    let consumes = ["group.consume:group:demo/default/orders/one"];
    run_as(&dev, &consumes, &poll("one")).ok();
    run_as(&dev, &consumes, &poll("all")).fails(4, "group.consume on group:demo/default/orders/all");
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
    let dev = Dev::start("");
    dev.run("cache create sessions --shards 3").ok();
    let keys = ["user-1", "user-2", "user-3", "other"];
    keys.iter().for_each(|key| drop(dev.run(&format!("cache put sessions {key} v")).ok()));
    dev.run("counter add sessions visits -3").ok();
    dev.run("counter add sessions views").ok();
    let listed = |line| sorted(&dev.run(line).ok());
    assert_eq!(listed("cache keys sessions"), ["other", "user-1", "user-2", "user-3"]);
    assert_eq!(listed("cache scan sessions --prefix user-"), ["user-1", "user-2", "user-3"]);
    assert_eq!(listed("cache keys sessions --limit 2").len(), 2);
    assert_eq!(listed("counter ls sessions"), ["views\t1", "visits\t-3"]);
    let json = dev.json("counter ls sessions --prefix visi");
    assert_eq!(json, json!({ "key": "visits", "value": -3 }));
    let json = dev.json("cache keys sessions --prefix other");
    let got = dev.json("cache get sessions other");
    assert_eq!(json, json!({ "key": "other", "version": got["version"] }));
    dev.run("cache keys nowhere").fails(5, "there is no cache `nowhere`");
    dev.run("counter ls nowhere").fails(5, "there is no cache `nowhere`");
    let writes = ["cache.write:cache:demo/default/sessions"];
    run_as(&dev, &writes, "cache keys sessions")
        .fails(4, "the token lacks cache.read on cache:demo/default/sessions");
    dev.stop();
}

#[test]
fn a_group_that_has_only_released_records_is_not_called_unused() {
    let dev = Dev::start("");
    let is_unused = || dev.run("group describe orders one").stderr.contains("nobody has used");
    dev.pipe("pub orders", b"a\n").ok();
    assert!(is_unused());
    dev.run("group poll orders one --shard 0 --max 1").ok();
    dev.run("group nack orders one 0/0").ok();
    assert!(!is_unused());
}
