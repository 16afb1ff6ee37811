//! `felix cache`, `felix counter` and `felix group` with the real servers of `felix dev`.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};

use super::{keyed, publish_keyed};
use crate::cli::{Dev, Done, Place, Process, wait_for};
use felix_harness::Signal;
use serde_json::{Value, json};

/// The sum of a field over the shards that `felix group describe` shows.
fn described(place: &Place, group: &str, member: &str) -> u64 {
    let shown = place.json(&format!("group describe orders {group}"));
    let shards = shown.as_array().unwrap();
    assert_eq!(shards.len(), 4, "{shown}");
    shards.iter().map(|shard| shard[member].as_u64().unwrap()).sum()
}

#[test]
fn values_have_ttls_and_conditions_and_survive_a_killed_broker() {
    let dev = Dev::start("");
    dev.run("cache create sessions --shards 3").reports("created");
    // The cache is usable at once, without retries.
    dev.run("cache put sessions k one").ok();
    dev.run("cache create sessions --shards 2").fails(4, "different settings");
    dev.run("cache get sessions nothing").fails(5, "`nothing` has no value");
    dev.run("cache get nowhere k").fails(5, "there is no cache `");
    let got = |key: &str| dev.json(&format!("cache get sessions {key}"));
    let first = got("k")["version"].as_u64().unwrap();
    let put_at = |version: u64, value: &str| {
        dev.run(&format!("cache put sessions k {value} --if-version {version} --output json"))
    };
    let second = put_at(first, "two").json()["version"].as_u64().unwrap();
    put_at(first, "three").fails(4, &format!("the version is {second}"));
    dev.run("cache put sessions k v --if-absent").fails(4, "nothing was changed");
    dev.run("cache put sessions new v --if-absent").ok();
    dev.run(&format!("cache put sessions bytes --file {} --ttl 1h", dev.write("value", b"\x00\xff"))).ok();
    dev.run("cache put sessions brief v --ttl 700ms").ok();
    wait_for("the end of a life", || {
        let done = dev.run("cache get sessions brief");
        done.status == 5 && done.stderr.contains("has no value")
    });
    let gone = dev.json("cache delete sessions new");
    assert_eq!(gone, json!({ "key": "new", "value": "v" }));
    dev.restart("broker");
    assert_eq!(got("k"), json!({ "key": "k", "value": "two", "version": second }));
    assert_eq!(got("bytes")["value_base64"], "AP8=");
    dev.run("cache delete sessions new").fails(5, "has no value");
    dev.run("cache get sessions brief").fails(5, "has no value");
    dev.run(&format!("cache delete sessions k --if-version {first}")).fails(4, "version");
    dev.run(&format!("cache delete sessions k --if-version {second}")).ok();
    dev.run("cache rm sessions --yes").ok();
    wait_for("the end of the cache", || dev.run("cache get sessions bytes").status == 5);
    dev.stop();
}

#[test]
fn counters_count_every_add_once_also_over_a_killed_broker() {
    let dev = Dev::start("");
    dev.run("cache create visits --shards 2").ok();
    dev.run("counter get visits home").fails(5, "nothing was ever added");
    assert_eq!(dev.run("counter add visits home").ok(), "1\n");
    assert_eq!(dev.run("counter add visits home 41").ok(), "42\n");
    dev.run("counter add visits other 0").ok();
    let least = i64::MIN.to_string();
    dev.run("counter add visits below -1").ok();
    dev.run(&format!("counter add visits below {least}")).fails(4, "would overflow");
    dev.restart("broker");
    let sum = |key: &str| dev.json(&format!("counter get visits {key}"));
    assert_eq!(sum("home"), json!({ "key": "home", "value": 42 }));
    assert_eq!(sum("other"), json!({ "key": "other", "value": 0 }));
    assert_eq!(sum("below"), json!({ "key": "below", "value": -1 }));
    let added = dev.json("counter add visits home -2");
    assert_eq!(added, json!({ "key": "home", "value": 40 }));
    // Killed during adds: each is applied once, or certainly not at all.
    let adds = || (0..8).map(|_| dev.run("counter add visits busy")).collect::<Vec<Done>>();
    let done: Vec<Done> = std::thread::scope(|scope| {
        let adders: Vec<_> = (0..3).map(|_| scope.spawn(adds)).collect();
        wait_for("adds", || dev.run("counter get visits busy").status == 0);
        dev.restart("broker");
        adders.into_iter().flat_map(|adder| adder.join().unwrap()).collect()
    });
    assert!(done.iter().all(|add| [0, 3].contains(&add.status)), "{done:?}");
    let made = done.iter().filter(|add| add.status == 0).count();
    assert_eq!(sum("busy")["value"], made, "{done:?}");
    dev.stop();
}

#[test]
fn records_of_a_group_are_acked_given_back_and_given_up_and_stay_so_over_a_killed_broker() {
    let dev = Dev::start("");
    dev.pipe("pub orders", b"a\nb\nc\nd\n").ok();
    dev.run("group poll events g").fails(4, "durable");
    dev.run("group poll nowhere g").fails(5, "there is no stream `");
    let made = dev.json("group create orders g");
    assert_eq!(made[0], json!({ "shard": 0, "offset": 0, "moved": true }));
    assert_eq!(made.as_array().unwrap().len(), 4);
    let again = dev.json("group create orders g --at latest");
    assert_eq!(again[0], json!({ "shard": 0, "offset": 0, "moved": false }));
    // Without keys they are all in the first shard.
    let poll = "group poll orders g --shard 0 --wait 10ms";
    assert_eq!(dev.run(poll).ok(), "0/0/1\ta\n0/1/1\tb\n0/2/1\tc\n0/3/1\td\n");
    assert_eq!(dev.run(poll).ok(), "", "all are claimed");
    dev.run("group ack orders g 0/0/1").ok();
    dev.run("group ack orders g 0/9").fails(4, "0/9: refused");
    dev.run("group nack orders g 0/1/1 --delay 0s").ok();
    dev.run("group dead add orders g 0/2 0/3").ok();
    dev.run("group dead discard orders g 0/3").ok();
    dev.run("group dead discard orders g 0/3").fails(5, "0/3: refused");
    dev.restart("broker");
    let listed = dev.json("group dead ls orders g");
    assert_eq!(
        listed,
        json!([{ "shard": 0, "offset": 2, "attempts": 1, "failed_at_ms": listed[0]["failed_at_ms"] }])
    );
    assert_eq!(dev.run("group dead ls orders g --values").ok(), "0/2\tc\n");
    let got = dev.json(poll);
    let (id, claim) = (&got["id"], &got["claim"]);
    assert_eq!(
        got,
        json!({ "shard": 0, "offset": 1, "attempts": 2, "id": id, "claim": claim, "payload": "b" })
    );
    dev.run("group nack orders g 0/1/1").fails(4, "0/1: refused");
    dev.run("group extend orders g 0/1/2 --by 5m").reports("held for 300000 ms");
    dev.run("group ack orders g 0/1/2").ok();
    dev.run("group dead redrive orders g --all").reports("1 queued for redelivery");
    assert_eq!(dev.run(&format!("{poll} --ack --until-empty")).ok(), "c\n");
    let info = dev.json("group describe orders g");
    let finished = json!({ "shard": 0, "committed": 4, "tail": 4, "lag": 0, "in_flight": 0, "owed": 0,
                           "dead_letters": 0, "ready": 0, "oldest_ready_age_ms": 0 });
    assert_eq!(info[0], finished);
    dev.json("group seek orders g --to 3 --shard 0");
    assert_eq!(dev.run(poll).ok(), "0/3/1\td\n");
    dev.run("group delete orders g --yes").ok();
    dev.stop();
}

#[test]
fn a_consumer_with_ack_goes_on_through_a_killed_broker_and_misses_nothing() {
    const RECORDS: u32 = 2_000;
    let dev = Dev::start("");
    let lines = keyed(0..RECORDS);
    publish_keyed(&dev, "orders", &lines);
    // Records claimed by a poll whose response was lost are redelivered by the new broker.
    let consume = "group poll orders g --ack --wait 500ms --until-empty";
    let mut child = dev.spawn(consume);
    let mut out = BufReader::new(child.stdout.take().unwrap());
    let mut printed = Vec::new();
    while printed.len() < RECORDS as usize / 4 {
        let mut line = String::new();
        assert!(out.read_line(&mut line).unwrap() > 0, "it ended: {printed:?}");
        printed.push(line.trim_end().to_owned());
    }
    dev.restart("broker");
    printed.extend(out.lines().map(Result::unwrap));
    let done = Done::from(child);
    assert_eq!(done.status, 0, "{done:?}");
    let mut times: BTreeMap<&str, u32> = BTreeMap::new();
    printed.iter().for_each(|line| *times.entry(line).or_default() += 1);
    assert_eq!(times.len(), lines.len());
    assert!(lines.iter().all(|line| times.contains_key(line.as_str())));
    // Only records printed before their claim was lost are duplicated, which the limit on unacknowledged records
    // bounds.
    assert!(printed.len() - lines.len() <= 256 + 32, "{} lines", printed.len());
    assert_eq!((described(&dev, "g", "lag"), described(&dev, "g", "in_flight")), (0, 0));
    dev.restart("broker");
    assert_eq!(described(&dev, "g", "lag"), 0);
    assert_eq!(dev.run(consume).ok(), "", "what was finished does not come again");
    dev.stop();
}

#[test]
fn members_of_a_group_share_its_shards_and_the_rest_gets_those_of_one_that_is_killed() {
    const RECORDS: u32 = 400;
    let dev = Dev::start("");
    let publish = |numbers| publish_keyed(&dev, "orders", &keyed(numbers));
    let consume = |member: &str, term: &str| {
        let mut child =
            dev.spawn(&format!("group poll orders g --ack --wait 200ms --member {member} --term {term}"));
        let out = child.stdout.take().unwrap();
        let lines = std::thread::spawn(move || {
            BufReader::new(out).lines().map(Result::unwrap).collect::<Vec<String>>()
        });
        (Process(child), lines)
    };
    let described = || {
        let shown = dev.run("group describe orders g --output json");
        let member = |shard: &Value| shard["member"].as_str().unwrap_or("-").to_owned();
        shown.json().as_array().unwrap().iter().map(member).collect::<Vec<String>>()
    };
    let held_by = |members: &[&str]| wait_for("the shards of these members", || described() == members);
    dev.run("group poll orders g --ack --term 5s").fails(2, "--member");
    dev.run("group poll orders g --ack --member m --term 1ms").fails(2, "1000");
    assert_eq!(described(), ["-"; 4]);
    let (mut first, first_lines) = consume("first", "60s");
    held_by(&["first"; 4]);
    let (second, second_lines) = consume("second", "5s");
    held_by(&["first", "first", "second", "second"]);
    publish(0..RECORDS / 2);
    let shown = dev.run("group describe orders g");
    assert!(shown.stderr.contains("first (2), second (2)") && shown.stdout.contains("MEMBER"), "{shown:?}");
    let finished = |records: u64| {
        let shown = dev.json("group describe orders g");
        let committed = |shard: &Value| shard["committed"].as_u64().unwrap_or(0);
        shown.as_array().unwrap().iter().map(committed).sum::<u64>() == records
    };
    wait_for("half of the records", || finished(u64::from(RECORDS) / 2));
    second.signal(Signal::KILL);
    held_by(&["first"; 4]);
    publish(RECORDS / 2..RECORDS);
    wait_for("all records", || finished(u64::from(RECORDS)));
    first.signal(Signal::INT);
    assert_eq!(first.status(), 0);
    assert_eq!(described(), ["-"; 4], "it has left");
    drop(second);
    let mut printed = first_lines.join().unwrap();
    let of_second = second_lines.join().unwrap();
    assert!(!of_second.is_empty() && printed.len() > RECORDS as usize / 2);
    printed.extend(of_second);
    let mut numbers: Vec<u32> =
        printed.iter().map(|line| line.rsplit(',').next().unwrap().parse().unwrap()).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (0..RECORDS).collect::<Vec<_>>(), "each was printed once");
    dev.stop();
}
