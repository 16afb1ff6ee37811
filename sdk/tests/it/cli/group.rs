//! `felix group` with the real servers of `felix dev`, and with a scripted broker where a response must be lost or false.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, ChildStderr};

use felix_harness::Signal;
use serde_json::json;

use crate::cli::rig::{Rig, lines};
use crate::cli::{Dev, Place, Process, wait_for};

/// The position and the claimed records of the group `g` on shard 0 of `orders`.
fn counts(place: &Place) -> [u64; 2] {
    let info = place.json("group describe orders g");
    ["committed", "in_flight"].map(|count| info[0][count].as_u64().unwrap_or(0))
}

/// Starts `felix group poll --ack`, and waits until it consumes.
fn consume(place: &Place, flags: &str) -> (Child, BufReader<ChildStderr>) {
    let mut child = place.spawn(&format!("group poll orders g --ack --wait 50ms {flags}"));
    let (mut messages, mut first) = (BufReader::new(child.stderr.take().unwrap()), String::new());
    messages.read_line(&mut first).unwrap();
    assert!(first.starts_with("consuming `orders` as `g`"), "{first}");
    (child, messages)
}

fn publish(place: &Place, count: u32) {
    place.pipe("pub orders", lines(0..count)).ok();
}

#[test]
fn groups_are_moved_polled_and_deleted() {
    let dev = Dev::start("");
    publish(&dev, 50);

    let created = dev.run("group create orders g --at latest --output json").json();
    assert_eq!(created[0], json!({ "shard": 0, "offset": 50, "moved": true }));
    dev.run("group seek orders g --to 3").fails(2, "name one with --shard");
    dev.run("group seek orders g --to earliest --shard 4").fails(2, "no shard 4");
    let moved = dev.run("group seek orders g --to 3 --shard 0").ok();
    assert_eq!(Vec::from_iter(moved.lines().nth(1).unwrap().split_whitespace()), ["0", "3", "true"]);
    assert_eq!(dev.run("group poll orders g --max 2 --shard 0 --wait 1ms").ok(), "0/3/1\t3\n0/4/1\t4\n");
    dev.run("group extend orders g 0/3 --by 5m").fails(2, "attempts");
    dev.run("group ack orders g 0/3 0/4/1").ok();
    assert_eq!(dev.run("group poll orders g --ack --wait 100ms --count 10").ok(), lines(5..15));
    assert_eq!(counts(&dev), [15, 0], "what was claimed and not printed is released");
    dev.run("group delete orders g").fails(2, "--yes");
    dev.run("group delete orders g --yes").reports("deleted");
    assert_eq!(dev.run("group ls orders --output json").json(), json!([]));
    dev.run("group poll orders ''").fails(2, "1 to 255 bytes");
}

#[test]
fn a_consumer_that_is_stopped_leaves_nothing_claimed() {
    let dev = Dev::start("");
    let (child, _messages) = consume(&dev, "");
    let mut child = Process(child);
    publish(&dev, 4);
    child.0.stdout.as_mut().unwrap().read_exact(&mut [0; 6]).unwrap();
    wait_for("three acks", || counts(&dev)[0] == 3);
    child.signal(Signal::INT);
    assert_eq!(child.status(), 0);
    assert_eq!(counts(&dev), [3, 0], "the record in the pipe is released");
}

#[test]
fn a_consumer_whose_reader_is_gone_releases_what_nobody_read() {
    let dev = Dev::start("");
    let (mut child, _messages) = consume(&dev, "");
    drop(child.stdout.take());
    publish(&dev, 3);
    assert_eq!(Process(child).status(), 0);
    assert_eq!(dev.run("group poll orders g --shard 0 --wait 1ms").ok(), "0/0/1\t0\n0/1/1\t1\n0/2/1\t2\n");
}

#[test]
fn a_consumer_whose_claims_were_lost_says_that_records_come_again() {
    let dev = Dev::start("");
    publish(&dev, 1);
    let (child, mut messages) = consume(&dev, "--count 1");
    let mut child = Process(child);
    let mut out = child.0.stdout.take().unwrap();
    // A record is acked only once all of it has left the pipe.
    out.read_exact(&mut [0]).unwrap();
    dev.run("group nack orders g 0/0 --delay 1h").ok();
    let (mut rest, mut said) = (String::new(), String::new());
    out.read_to_string(&mut rest).unwrap();
    messages.read_to_string(&mut said).unwrap();
    assert_eq!((&*rest, child.status()), ("\n", 0));
    assert!(said.contains("1 record(s) were printed but not acknowledged"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_are_listed_with_their_records_or_why_there_is_none() {
    let rig = Rig::start(1).await;
    let (ls, json) = ("group dead ls s g --values", "group dead ls s g --values --output json");
    assert_eq!((rig.run(ls).await.ok(), rig.run(json).await.json()), (String::new(), json!([])));
    // The consecutive offsets span more than one page.
    rig.put(0..16);
    let text = String::from_iter((0..16).map(|offset| format!("0/{offset}\t{offset}\n")));
    assert_eq!(rig.run(ls).await.ok(), text);
    rig.broker.state.change(|s| s.held_from = 11);
    let some = rig.run(ls).await;
    assert!(some.stderr.contains("0/10: compaction or retention has removed the record"), "{some:?}");
    assert_eq!(some.ok(), text.split_at(text.find("0/11").unwrap()).1);
    let listed = rig.run(json).await.json();
    assert_eq!(listed.as_array().unwrap().len(), 16);
    let removed = "compaction or retention has removed the record";
    assert_eq!(listed[10], json!({ "shard": 0, "offset": 10, "missing": removed }));
    assert_eq!(listed[11], json!({ "shard": 0, "offset": 11, "payload": "11" }));
}
