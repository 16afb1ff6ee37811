//! `felix cache watch` with the real servers of `felix dev`.

use std::io::{BufRead, BufReader, Lines};
use std::process::ChildStdout;

use crate::cli::{Dev, Place, Process, wait_for};
use felix_harness::Signal;
use serde_json::Value;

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

    fn end(mut self) {
        self.process.signal(Signal::INT);
        assert_eq!(self.process.status(), 0);
    }
}

fn put(place: &Place, key: &str, value: &str) {
    place.run(&format!("cache put sessions '{key}' {value}")).ok();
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
    dev.run("cache watch nowhere k").fails(5, "there is no cache `");
    dev.run("cache watch sessions k --from 1000").fails(4, "past the end");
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
