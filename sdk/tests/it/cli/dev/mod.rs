//! `felix dev` with the real servers: startup, serving, failures and shutdown. The server binaries are next to `felix`.

#[cfg(feature = "admin")]
mod admin;
mod clock;
mod commits;
mod groups;
mod identity;
mod ids;
mod listing;
mod readers;
mod shards;
mod watch;

use felix_harness::Signal;

use crate::cli;

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;

use crate::cli::{Dev, Done, Place, Process, is_running, wait_for};

const BY_KEY: &str = "--key-column 1 --key-separator ,";

/// Lines whose first column is one of 101 keys.
fn keyed(numbers: std::ops::Range<u32>) -> Vec<String> {
    numbers.map(|line| format!("key-{},{line}", line * 7 % 101)).collect()
}

fn publish_keyed(place: &Place, stream: &str, lines: &[String]) {
    place.pipe(&format!("pub {stream} {BY_KEY}"), lines.join("\n") + "\n").ok();
}

/// Asserts that exactly the sent lines were read, once each, and in send order for each key.
#[track_caller]
fn in_order_per_key(sent: &[String], read: &str) {
    fn by_key<'a>(lines: impl Iterator<Item = &'a str>) -> BTreeMap<&'a str, Vec<&'a str>> {
        let mut keys: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for line in lines {
            keys.entry(line.split(',').next().unwrap_or_default()).or_default().push(line);
        }
        keys
    }
    assert_eq!(read.lines().count(), sent.len());
    let (sent, read) = (by_key(sent.iter().map(String::as_str)), by_key(read.lines()));
    for (key, lines) in &sent {
        assert_eq!(read.get(key), Some(lines), "{key}");
    }
}

#[test]
fn the_ready_file_says_everything_is_private_and_is_gone_after_an_ordered_end() {
    let place = Place::new();
    let dev = place.start("");
    let file = dev.file();
    for member in ["broker_addr", "controlplane_url", "metrics_url", "tenant", "namespace"] {
        assert!(file[member].is_string(), "{member} in {file}");
    }
    for member in ["token_file", "controlplane_token_file", "bootstrap_token_file", "ca_file"] {
        let path = file[member].as_str().unwrap();
        let mode = std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, 0o600, "{path}");
    }
    let mode = std::fs::metadata(place.ready_file()).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode, 0o600);
    let (ctrl, broker) = (dev.pid("ctrl"), dev.pid("broker"));
    assert!(is_running(ctrl) && is_running(broker));
    let context = place.contexts.join("dev.json");
    let saved = std::fs::read(&context).unwrap();
    // README.md names this file, so it is written whatever other ready file was requested.
    let in_folder = place.data().join("run/dev.json");
    assert_eq!(std::fs::read(&in_folder).unwrap(), saved);
    // A concurrent demo does not take over this cluster's context.
    let mut beside = Place::new();
    beside.contexts = place.contexts.clone();
    Done::of(&mut beside.dev("--demo")).ok();
    assert_eq!(std::fs::read(&context).unwrap(), saved);
    dev.stop();
    assert!(!place.ready_file().exists() && !context.exists() && !in_folder.exists());
    assert!(!is_running(ctrl) && !is_running(broker));
}

#[test]
fn with_two_clusters_commands_find_the_last_one_and_then_the_one_that_still_runs() {
    let (first, mut second) = (Place::new(), Place::new());
    let contexts = &first.contexts;
    second.contexts = contexts.clone();
    let publish = |line: &str| drop(first.pipe("pub orders", line).ok());
    let in_first = || first.read(&format!("orders --dev {}", first.ready_file().display()));
    let dev_1 = first.start("");
    let dev_2 = second.start("");
    publish("to the second\n");
    // A restarted server of the first cluster does not take over the second's context.
    dev_1.restart("broker");
    publish("to the second\n");
    assert_eq!(in_first(), "");
    dev_2.stop();
    // Other clients read it as a plain file, without looking for other clusters.
    let context = std::fs::read(contexts.join("dev.json")).unwrap();
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&context).unwrap(), dev_1.file());
    publish("to the first\n");
    assert_eq!(in_first(), "to the first\n");
    // A killed cluster leaves its context behind.
    drop(second.start(""));
    publish("again\n");
    assert_eq!(in_first(), "to the first\nagain\n");
    dev_1.stop();
    let running = contexts.join("running");
    assert_eq!(std::fs::read_dir(&running).unwrap().count(), 1, "what the killed one left");
    first.start("").stop();
    assert_eq!(std::fs::read_dir(&running).unwrap().count(), 0);
    first.run("stream ls").fails(3, "no cluster is running here");
    // The broker left the names of streams beside their logs.
    let log = first.data().join("broker/log");
    let shown = first.run(&format!("inspect log {}", log.display())).ok();
    assert!(shown.contains("  demo/default/orders/0\n"), "{shown}");
}

#[test]
fn a_stream_is_served_when_its_creation_returns() {
    let dev = Dev::start("");
    for number in 0..10 {
        let name = format!("made-{number}");
        let shards = (1 + number * 7).to_string();
        dev.run(&format!("stream create {name} --shards {shards} --memory")).ok();
        // A single query, without retries.
        let shown = dev.json(&format!("shard ls --name {name} --cores"));
        let shown = shown.as_array().unwrap();
        assert_eq!(shown.len().to_string(), shards);
        assert!(shown.iter().all(|shard| shard["core"].is_u64()), "{shown:?}");
    }
    // If the broker does not respond, the stream is still created, and the command reports what it could not confirm.
    let broker = dev.pid("broker");
    cli::signal(broker, Signal::STOP);
    let done = dev.run("stream create later --memory");
    let quick = dev.run("stream create later --memory --no-wait");
    cli::signal(broker, Signal::CONT);
    done.reports("it may not be served yet: after 5 s no broker responded");
    assert!(quick.stderr.contains("already exists") && !quick.stderr.contains("served"), "{quick:?}");
    dev.stop();
}

#[test]
fn records_go_through_in_every_framing_and_rendering() {
    let dev = Dev::start("");
    dev.pipe("pub events", b"one\n\nthree").ok();
    let sub = |flags: &str| dev.run(&format!("sub events --from earliest {flags}"));
    assert_eq!(sub("--count 3").ok(), "one\n\nthree\n");
    let json = sub("--count 1 --output json").json();
    let appended = json["appended_at_ms"].as_u64().unwrap();
    assert_eq!(
        json,
        serde_json::json!({ "shard": 0, "offset": 0, "payload": "one", "appended_at_ms": appended })
    );
    let raw = sub("--count 3 --output raw").ok();
    assert_eq!(raw, "\0\0\0\x03one\0\0\0\0\0\0\0\x05three");
    for ack in ["none", "message", "batch"] {
        let summary =
            dev.pipe(&format!("pub events --framing length --ack {ack} --output json"), &raw).json();
        assert_eq!((summary["sent"].as_u64(), summary["acknowledged"].as_u64()), (Some(3), Some(3)));
    }
    dev.run(&format!("pub events --framing whole {}", dev.write("whole", "a\nb\n"))).ok();
    let all = sub("--count 13").ok();
    assert_eq!(all, format!("{}a\nb\n\n", "one\n\nthree\n".repeat(4)));
    let later = dev.run("sub events --from 11 --count 2 --shard 0").ok();
    assert_eq!(later, "three\na\nb\n\n");
    dev.stop();
}

#[test]
fn a_server_that_is_killed_is_back_on_the_same_ports_and_the_file_says_so() {
    let dev = Dev::start("");
    let before = dev.file();
    let members = ["broker_addr", "controlplane_url", "metrics_url", "bootstrap_url"];
    // Any other socket could take an ephemeral port while its server is down.
    let ephemeral = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap();
    let first: u16 = ephemeral.split_whitespace().next().unwrap().parse().unwrap();
    for address in members.map(|member| before[member].as_str().unwrap().trim_end_matches('/')) {
        assert!(address.rsplit(':').next().unwrap().parse::<u16>().unwrap() < first, "{address}");
    }
    for server in ["broker", "ctrl"] {
        dev.restart(server);
        let after = dev.file();
        for member in members {
            assert_eq!(after[member], before[member], "{member} after {server}");
        }
        dev.pipe("pub events", b"again\n").ok();
        dev.run("stream ls").ok();
    }
    dev.stop();
}

#[test]
fn the_catalog_the_authority_and_durable_records_survive_a_stop_and_a_killed_broker() {
    let (place, lines) = (Place::new(), keyed(0..6_000));
    let authority = |dev: &Dev| std::fs::read(dev.process.field("ca_file")).unwrap();
    let dev = place.start("");
    let before = authority(&dev);
    dev.run("stream create parcels --shards 3 --memory").ok();
    publish_keyed(&dev, "orders", &lines[..2_000]);
    dev.stop();
    let dev = place.start("");
    assert_eq!(authority(&dev), before);
    assert_eq!(dev.json("stream info parcels")["shards"], 3);
    dev.pipe("pub parcels", "still here\n").ok();
    in_order_per_key(&lines[..2_000], &dev.read("orders"));
    // Killed when everything is acknowledged.
    publish_keyed(&dev, "orders", &lines[2_000..4_000]);
    dev.restart("broker");
    in_order_per_key(&lines[..4_000], &dev.read("orders"));
    // Killed while a publisher is in the middle.
    let mut publisher = dev.spawn(&format!("pub orders {BY_KEY}"));
    let mut write =
        |lines: &[String]| writeln!(publisher.stdin.as_mut().unwrap(), "{}", lines.join("\n")).unwrap();
    write(&lines[4_000..5_000]);
    wait_for("records of that publisher", || dev.read("orders").lines().count() > 4_000);
    cli::signal(dev.pid("broker"), Signal::KILL);
    write(&lines[5_000..]);
    Done::from(publisher).ok();
    in_order_per_key(&lines, &dev.read("orders"));
    dev.stop();
}

#[test]
fn no_server_outlives_a_felix_dev_that_is_killed() {
    let place = Place::new();
    let mut dev = place.start("");
    let (ctrl, broker) = (dev.pid("ctrl"), dev.pid("broker"));
    dev.process.kill();
    wait_for("the end of both servers", || !is_running(ctrl) && !is_running(broker));
    // And the directory is no longer locked.
    place.start("").stop();
}

#[test]
fn a_second_signal_ends_at_once_what_does_not_drain() {
    let mut dev = Dev::start("");
    let broker = dev.pid("broker");
    cli::signal(broker, Signal::STOP);
    dev.process.signal(Signal::INT);
    wait_for("the beginning of the end", || !dev.ready_file().exists());
    dev.process.signal(Signal::INT);
    assert_eq!(dev.process.status(), 1);
    wait_for("the end of the broker", || !is_running(broker));
}

#[test]
fn a_folder_in_use_and_a_taken_port_are_said_clearly() {
    let place = Place::new();
    let dev = place.start("");
    Done::of(&mut place.dev("")).fails(1, "another `felix dev`");
    dev.stop();
    let taken = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let done = Done::of(&mut place.dev(&format!("--port {port}")));
    done.fails(1, &format!("UDP port {port}"));
}

#[test]
fn a_setting_that_the_broker_refuses_is_wrong_usage_in_one_line() {
    let place = Place::new();
    for (setting, words) in [
        ("max_frame_bytes=64GiB", "max_frame_bytes"),
        ("spin_us=soon", "spin-us"),
        ("no_such=1", "unknown setting `no_such`"),
    ] {
        let done = Done::of(&mut place.dev(&format!("--set {setting}")));
        assert_eq!(done.stderr.lines().count(), 1, "{done:?}");
        done.fails(2, words);
        assert!(!place.ready_file().exists() && !place.data().exists());
    }
}

#[test]
fn a_broker_that_fails_to_start_is_reported_with_its_log_tail() {
    let place = Place::new();
    // A file occupies the path of the broker's directory.
    std::fs::create_dir(place.data()).unwrap();
    std::fs::write(place.data().join("broker"), "").unwrap();
    Done::of(&mut place.dev("")).fails(1, "felix-broker ended (status");
    assert!(!place.ready_file().exists());
}

#[test]
fn token_files_are_rewritten_in_time_and_a_subscription_lives_through_it() {
    let dev = Dev::start("--token-ttl 3s");
    let token = || std::fs::read_to_string(dev.file()["token_file"].as_str().unwrap()).unwrap();
    let reader = dev.subscribe("events --count 5");
    for line in 0..5 {
        let held = token();
        dev.pipe("pub events", format!("{line}\n")).ok();
        wait_for("a new token", || token() != held);
    }
    assert_eq!(Done::from(reader).ok(), "0\n1\n2\n3\n4\n");
    dev.stop();
}

#[test]
fn the_demonstration_checks_every_byte_and_leaves_nothing_running() {
    let place = Place::new();
    let done = Done::of(&mut place.dev("--demo"));
    // It killed its broker, which came back.
    assert!(done.stderr.contains("felix-broker exited (signal 9); restarting it"), "{done:?}");
    let report = done.ok();
    assert!(report.contains("every byte arrived once"), "{report}");
    assert!(report.contains("nothing acknowledged is missing"), "{report}");
    let records = |words: &str| -> u64 {
        let line =
            report.lines().find(|line| line.contains(words)).unwrap_or_else(|| panic!("{words}: {report}"));
        line.split_whitespace().rev().nth(1).unwrap().parse().unwrap()
    };
    let all = records("acknowledged in total");
    let (acknowledged, unknown) = (records("kill -9"), records("outcome unknown"));
    assert!(all / 2 <= acknowledged && acknowledged < all && acknowledged + unknown <= all, "{report}");
    assert_eq!(records("read back"), all, "{report}");
    assert!(!place.ready_file().exists());
    // Run again in the same directory, which has the first run's streams.
    let report = Done::of(&mut place.dev(&format!("--demo --demo-file {}", place.write("small", "x")))).ok();
    assert!(report.contains("1 records") && report.contains("nothing acknowledged is missing"), "{report}");
}

#[test]
fn nouns_and_verbs_have_the_statuses_that_scripts_expect() {
    let dev = Dev::start("");
    let create = "stream create parcels --shards 2 --memory";
    dev.run(create).reports("created");
    dev.run(create).reports("already exists");
    dev.run("stream create parcels --shards 3 --memory").fails(4, "different settings");
    dev.run("stream create 'or ders'").fails(4, "");
    dev.run("stream info nothing").fails(5, "there is no stream `nothing`");
    dev.run("namespace info nothing").fails(5, "nothing");
    dev.run("pub nothing").fails(5, "there is no stream `");
    dev.run("sub nothing").fails(5, "there is no stream `");
    dev.run("sub parcels --shard 9").fails(5, "no shard 9");
    dev.run("sub parcels --from 12").fails(4, "offset 12");
    dev.run("stream set parcels --retention-age 1h").fails(2, "--durable");
    let set = dev.json("stream set orders --retention-age 1h --yes");
    assert_eq!(set["retention"]["max_age_seconds"], 3_600);
    dev.run("stream set parcels").fails(2, "nothing to set");
    let names = |noun: &str, member: &str| -> Vec<String> {
        let items = dev.json(&format!("{noun} ls"));
        items.as_array().unwrap().iter().map(|item| item[member].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(names("stream", "stream"), ["events", "orders", "parcels"]);
    assert_eq!(names("tenant", "tenant_id"), ["demo"]);
    assert_eq!(names("shard", "leader"), ["dev-0"; 7]);
    assert_eq!(dev.json("shard info parcels 1")["shard"], 1);
    let cores = dev.json("shard ls --cores --name parcels");
    assert!(cores.as_array().unwrap().iter().all(|shard| shard["core"] == 0), "{cores}");
    dev.run("shard info parcels 7").fails(5, "not assigned");
    let node = dev.json("node info dev-0");
    assert_eq!(node["node"]["status"]["lifecycle"], "live");
    let table = dev.run("stream ls").ok();
    let heads: Vec<&str> = table.split_whitespace().take(2).collect();
    assert_eq!(heads, ["STREAM", "SHARDS"], "{table}");
    dev.run("namespace create other").ok();
    dev.run("-n other stream create s").ok();
    dev.run("namespace rm other --yes").ok();
    dev.run("-n other stream ls").fails(5, "");
    dev.run("stream rm parcels --yes").ok();
    dev.run("stream rm parcels --yes").fails(5, "");
    dev.stop();
}

#[test]
fn a_minted_token_may_what_it_says_and_nothing_else() {
    let dev = Dev::start("");
    let token = dev.run("token create --permission stream.publish:stream:demo/default/* --ttl 1h").ok();
    let token = token.trim();
    dev.pipe(&format!("--token {token} pub events"), b"x\n").ok();
    dev.run(&format!("--token {token} sub events")).fails(4, "");
    dev.run("--token garbage pub events").fails(4, "");
    dev.run("--controlplane-token garbage stream ls").fails(4, "token");
    dev.run(&format!("--controlplane-token {token} stream ls")).fails(4, "");
    dev.stop();
}

#[test]
fn a_reader_that_goes_away_and_an_interrupt_end_sub_quietly() {
    let dev = Dev::start("");
    let mut reader = Process(dev.subscribe("events"));
    drop(reader.0.stdout.take());
    // It exits although no record arrives to cause a failed write.
    assert_eq!(reader.status(), 0);
    let reader = dev.subscribe("events");
    cli::signal(u64::from(reader.id()), Signal::INT);
    let done = Done::from(reader);
    assert_eq!((done.status, done.stdout.as_str(), done.stderr.as_str()), (0, "", ""));
    dev.stop();
}

#[test]
fn an_interrupted_pub_settles_what_it_has_sent() {
    let dev = Dev::start("");
    let reader = dev.subscribe("events --count 1");
    let mut publisher = Process(dev.spawn("pub events"));
    let mut input = publisher.0.stdin.take().unwrap();
    input.write_all(b"typed\n").unwrap();
    assert_eq!(Done::from(reader).ok(), "typed\n");
    publisher.signal(Signal::INT);
    assert_eq!(publisher.status(), 1);
    drop(input);
    dev.stop();
}
