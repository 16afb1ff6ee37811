//! The SDK's examples against a real broker: what they print is what was published. They are built with the SDK's
//! tests, and found next to this test binary.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc;

use crate::support::DEADLINE;
use crate::support::dev::Dev;
use crate::support::queue::Queue;

/// The records that the publish example sends.
const RECORDS: usize = 10;

fn example(name: &str, dev: &Dev, stream: &str) -> Command {
    let here = std::env::current_exe().unwrap();
    let folder = here.parent().and_then(|deps| deps.parent()).unwrap();
    let program: PathBuf = folder.join("examples").join(name);
    assert!(program.is_file(), "{} is built by `cargo build -p felix-sdk --examples`", program.display());
    let mut command = Command::new(program);
    command.arg(stream).env("FELIX_DEV_FILE", dev.broker.ready_file()).stdin(Stdio::null());
    command
}

#[test]
fn what_the_publish_example_sends_the_subscribe_example_prints() {
    let dev = Dev::start(4, &[]);
    let published = example("publish", &dev, "s").output().unwrap();
    let said = String::from_utf8(published.stdout).unwrap();
    assert!(published.status.success(), "{said}{}", String::from_utf8_lossy(&published.stderr));
    let mut stored: BTreeMap<String, u32> = BTreeMap::new();
    for line in said.lines() {
        let shard = line.strip_prefix("shard ").and_then(|rest| rest.split(' ').next()).expect("a shard");
        assert!(line.contains(" offset Some("), "{line}");
        *stored.entry(shard.to_owned()).or_default() += 1;
    }
    assert_eq!(stored.values().sum::<u32>() as usize, RECORDS, "{said}");

    let mut reading =
        felix_harness::Process(example("subscribe", &dev, "s").stdout(Stdio::piped()).spawn().unwrap());
    let (lines, read) = mpsc::channel();
    let out = BufReader::new(reading.0.stdout.take().unwrap());
    std::thread::spawn(move || out.lines().map_while(Result::ok).try_for_each(|line| lines.send(line)));
    let mut printed: Vec<String> = (0..RECORDS).map(|_| read.recv_timeout(DEADLINE).unwrap()).collect();
    // Publishing again shows that the example keeps reading, and did not get the last record by accident.
    assert!(example("publish", &dev, "s").output().unwrap().status.success());
    printed.extend((0..RECORDS).map(|_| read.recv_timeout(DEADLINE).unwrap()));
    let mut by_shard: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for line in &printed {
        let (place, record) = line.split_once(' ').expect("a place and a record");
        let (shard, offset) = place.split_once('/').expect("a shard and an offset");
        let of_shard = by_shard.entry(shard).or_default();
        assert_eq!(offset, of_shard.len().to_string(), "{printed:?}");
        of_shard.push(record);
    }
    let counts: BTreeMap<String, u32> =
        by_shard.iter().map(|(shard, records)| ((*shard).to_owned(), records.len() as u32 / 2)).collect();
    assert_eq!(counts, stored);
    for number in 0..RECORDS {
        let record = format!("record {number}");
        assert_eq!(by_shard.values().flatten().filter(|r| **r == record).count(), 2, "{printed:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_outbox_example_books_each_payment_once_and_in_order() {
    let queue = Queue::start(2, &[]).await;
    queue.run("cache create balances");
    queue.run("stream create notices --durable");
    let output = example("outbox", &queue.dev, "q").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let mut lines = Vec::from_iter(str::from_utf8(&output.stdout).unwrap().lines());
    lines.sort_by_key(|line| line.split(' ').next());
    assert_eq!(lines, ["checking +70 = 70", "savings +500 = 500", "savings -200 = 300"]);
    assert_eq!(queue.run("sub notices --from earliest --until-end").0.lines().count(), 3 * 3);
}
