//! `felix cache watch` with the real servers of `felix dev`.

use std::io::{BufRead, BufReader, Lines};
use std::process::ChildStdout;

use crate::cli::{Dev, Place, Process, wait_for};
use felix_harness::Signal;
use serde_json::{Value, json};

/// A `felix cache watch` that has begun, and what it prints.
struct Watching {
    process: Process,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Watching {
    fn begin(place: &Place, arguments: &str) -> Watching {
        let mut child = place.spawn(&format!("cache watch sessions {arguments} --output json"));
        let mut said = BufReader::new(child.stderr.take().unwrap()).lines();
        let first = said.next().unwrap().unwrap();
        assert!(first.starts_with("watching"), "{first}");
        // Drain its standard error, or it would block.
        std::thread::spawn(move || said.for_each(drop));
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Watching { process: Process(child), lines }
    }

    fn next(&mut self) -> Value {
        let line = self.lines.next().expect("it goes on").unwrap();
        serde_json::from_str(&line).unwrap()
    }

    /// Key and value of the next changes.
    fn take(&mut self, count: usize) -> Vec<(String, Option<String>)> {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let change = |shown: Value| (text(&shown["key"]).unwrap(), text(&shown["value"]));
        (0..count).map(|_| change(self.next())).collect()
    }

    fn end(mut self) {
        self.process.signal(Signal::INT);
        assert_eq!(self.process.status(), 0);
    }
}

fn put(place: &Place, key: &str, value: &str) {
    place.run(&format!("cache put sessions '{key}' {value}")).ok();
}

fn some(key: &str, value: &str) -> (String, Option<String>) {
    (key.to_owned(), Some(value.to_owned()))
}

#[test]
fn changes_are_printed_live_from_an_offset_and_after_the_current_values() {
    let dev = Dev::start("");
    dev.run("cache create sessions --shards 3");
    dev.run("cache watch nowhere k").fails(5, "there is no cache `");
    put(&dev, "k1", "old");
    let mut one = Watching::begin(&dev, "k1");
    let mut all = Watching::begin(&dev, "--prefix k");
    put(&dev, "k1", "one");
    put(&dev, "k2", "two");
    put(&dev, "other", "x");
    dev.run("cache delete sessions k1").ok();
    dev.run("cache put sessions k1 brief --ttl 1h").ok();
    assert_eq!(one.take(2), [some("k1", "one"), ("k1".to_owned(), None)]);
    let brief = one.next();
    assert!(brief["expires_at_ms"].as_u64().is_some() && brief["current"] == json!(false), "{brief}");
    // Each key's changes are in order, but shards interleave freely.
    let mut seen = all.take(4);
    seen.sort_by_key(|(key, _)| key.clone());
    assert_eq!(seen[..2], [some("k1", "one"), ("k1".to_owned(), None)]);
    assert_eq!(seen[3], some("k2", "two"));
    let mut current = Watching::begin(&dev, "--prefix '' --from current");
    let mut values: Vec<Value> = (0..3).map(|_| current.next()).collect();
    assert!(values.iter().all(|value| value["current"] == json!(true)), "{values:?}");
    values.sort_by_key(|value| value["key"].as_str().unwrap().to_owned());
    let text: Vec<&str> = values.iter().map(|value| value["value"].as_str().unwrap()).collect();
    assert_eq!(text, ["brief", "two", "x"]);
    put(&dev, "new", "y");
    assert_eq!(current.take(1), [some("new", "y")]);
    let at = brief["offset"].as_u64().unwrap();
    let mut from = Watching::begin(&dev, &format!("k1 --from {}", at - 1));
    assert_eq!(from.take(2), [("k1".to_owned(), None), some("k1", "brief")]);
    let future = (at + 1_000).to_string();
    dev.run(&format!("cache watch sessions k1 --from {future}")).fails(4, "past the end");
    for watching in [one, all, current, from] {
        watching.end();
    }
    dev.stop();
}

/// Reads one line per change, with its offset.
fn places(watching: &mut Watching, until: &[&str]) -> Vec<(u64, u64, String)> {
    let (mut found, mut left): (Vec<_>, Vec<&str>) = (Vec::new(), until.to_vec());
    while !left.is_empty() {
        let shown = watching.next();
        let key = shown["key"].as_str().unwrap().to_owned();
        left.retain(|end| *end != key);
        found.push((shown["shard"].as_u64().unwrap(), shown["offset"].as_u64().unwrap(), key));
    }
    found.sort_unstable();
    found
}

#[test]
fn a_watch_goes_on_through_killed_brokers_and_misses_nothing() {
    const WRITES: usize = 60;
    let dev = Dev::start("");
    dev.run("cache create sessions --shards 2").ok();
    let mut all = Watching::begin(&dev, "--prefix ''");
    let written: Vec<String> = std::thread::scope(|scope| {
        let writing = scope.spawn(|| {
            let write = |number| {
                let key = format!("k{number}");
                let done = dev.run(&format!("cache put sessions {key} v"));
                assert!([0, 3, 6].contains(&done.status), "{done:?}");
                // A put with an unknown outcome may or may not be stored.
                (done.status == 0).then_some(key)
            };
            (0..WRITES).filter_map(write).collect()
        });
        for part in 1..=2 {
            let keys = || dev.run("cache keys sessions").stdout.lines().count();
            wait_for("some writes", || keys() > part * WRITES / 3 || writing.is_finished());
            dev.restart("broker");
        }
        writing.join().unwrap()
    });
    // One key of each shard at least.
    let ends = ["end 1", "end 2", "end 3", "end 4", "end 5", "end 6", "end 7", "end 8"];
    ends.iter().for_each(|key| put(&dev, key, "v"));
    let seen = places(&mut all, &ends);
    let mut from = Watching::begin(&dev, "--prefix '' --from 0");
    assert_eq!(seen, places(&mut from, &ends), "what the log holds, each once");
    let missing = written.iter().filter(|key| !seen.iter().any(|(_, _, seen)| seen == *key));
    assert_eq!(missing.count(), 0, "{seen:?}");
    all.end();
    from.end();
    dev.stop();
}
