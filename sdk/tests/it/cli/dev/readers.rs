//! Subscribers, watches and publishers that pause or idle, against the real servers of `felix dev`.

use std::time::Duration;

use felix_harness::{Signal, until};
use felix_sdk::{
    Deadlines, GroupSettings, Item, Offset, PageLimits, Poll, Record, Refusal, Settle, Start, SubscribeError,
    Target, WatchError, WatchItem,
};

use crate::cli::{Dev, signal, wait_for, within};

async fn soon<T>(next: impl Future<Output = Option<T>>) -> T {
    within("an item", next).await.expect("an item")
}

#[tokio::test]
async fn a_paused_subscriber_and_watch_get_every_record_of_mixed_sizes() {
    let dev = Dev::start("--memory");
    dev.run("stream create s --shards 1 --memory").ok();
    dev.run("cache create c").ok();
    let (writer, subscriber, watcher) = (dev.connect().await, dev.connect().await, dev.connect().await);
    let mut events = subscriber.subscribe("s").open().await.unwrap();
    let mut changes = watcher.cache("c").unwrap().watch("k").open().await.unwrap();
    let (publisher, cache) = (writer.publisher("s").open().await.unwrap(), writer.cache("c").unwrap());
    // The readers queue 1,024 frames, and the rest stay in their QUIC streams.
    let records: Vec<_> = (0..3_500).map(|n| vec![n as u8; if n % 3 == 0 { 900 } else { 20 }]).collect();
    for record in &records {
        publisher.send(record.clone(), None).await.unwrap().await.unwrap();
        cache.put("k", record.clone(), None).await.unwrap();
    }
    for record in &records {
        let item = soon(events.next_item()).await;
        assert!(matches!(&item, Item::Event(event) if event.payload == *record), "{item:?}");
        let item = soon(changes.next_item()).await;
        assert!(
            matches!(&item, WatchItem::Change(change) if change.value.as_deref() == Some(record)),
            "{item:?}"
        );
    }
}

// The runtime has one thread, so blocking calls suspend the client.
#[tokio::test]
async fn readers_that_were_disconnected_notice_a_recreated_stream_or_cache() {
    let dev = Dev::start("");
    let create = |keys: &[&str]| {
        dev.run("stream create s --durable --shards 1").ok();
        dev.run("cache create c").ok();
        dev.pipe("pub s", keys.join("\n")).ok();
        for key in keys {
            dev.run(&format!("cache put c {key} value")).ok();
        }
    };
    create(&["old"]);
    let client = dev.connect().await;
    let mut events = client.subscribe("s").from(Start::Earliest).open().await.unwrap();
    assert_eq!(soon(events.next()).await.unwrap().payload, "old");
    let mut changes = client.cache("c").unwrap().watch_prefix("").open().await.unwrap();

    let killed = dev.pid("broker");
    signal(killed, Signal::KILL);
    dev.run("stream rm s --yes").ok();
    dev.run("cache rm c --yes").ok();
    wait_for("a new broker", || dev.pid("broker") != killed);
    create(&["a", "b"]);

    let deleted = SubscribeError::StreamDeleted { shard: 0 };
    assert_eq!(soon(events.next()).await, Err(deleted.clone()));
    let resumed = client.subscribe("s").from(Start::Positions(events.positions()));
    assert_eq!(resumed.incarnation(events.incarnation()).open().await.unwrap_err(), deleted);

    assert_eq!(soon(changes.next()).await, Err(WatchError::BeginsAnew { shard: 0 }));
    let mut keys = [soon(changes.next()).await.unwrap().key, soon(changes.next()).await.unwrap().key];
    keys.sort();
    assert_eq!(keys, ["a", "b"]);
}

// The commands block the runtime's only thread, so the workers see the new stream only when it is complete.
#[tokio::test]
async fn a_worker_keeps_its_settings_or_fails_when_its_stream_is_recreated() {
    let dev = Dev::start("");
    let create = |shards| {
        dev.run(&format!("stream create s --durable --shards {shards}")).ok();
        dev.pipe("pub s", b"job").ok();
    };
    create("1");
    let token =
        dev.run("token create --principal w --permission group.consume:group:demo/default/s/plain").ok();
    let client = dev.connect().await;
    let consumer = dev.client().token(token.trim()).connect().await.unwrap();
    let settings = GroupSettings::default().ordered(true).max_attempts(20);
    let mut workers = Vec::new();
    for (name, reader) in [("managed", &client), ("plain", &consumer)] {
        client.group("s", name).unwrap().configure(settings).await.unwrap();
        let (handled, mut jobs) = tokio::sync::mpsc::unbounded_channel();
        let handler = move |_| std::future::ready(handled.send(()).map_or(Settle::DeadLetter, Settle::from));
        let worker = reader.group("s", name).unwrap().worker().wait(Duration::from_millis(100));
        let task = tokio::spawn(worker.run(handler, std::future::pending()));
        soon(jobs.recv()).await;
        workers.push((task, jobs));
    }
    dev.run("stream rm s --yes").ok();
    create("2");

    soon(workers[0].1.recv()).await;
    let group = client.group("s", "managed").unwrap();
    assert_eq!(group.settings().await.unwrap(), settings);
    assert!(group.details(1).await.unwrap().settings.ordered);

    // This worker may not manage its group.
    let (task, mut jobs) = workers.remove(1);
    let error = soon(async { task.await.ok() }).await.unwrap_err();
    assert!(error.is_stream_recreated() && error.to_string().contains("settings"), "{error}");
    assert_eq!(jobs.recv().await, None);
}

#[tokio::test]
async fn an_idle_publisher_outlives_the_retention_of_its_records() {
    let dev = Dev::start("--set retention_check_ms=100");
    dev.run("stream create s --durable --shards 1 --retention-age 1s").ok();
    let client = dev.connect().await;
    let publisher = client.publisher("s").open().await.unwrap();
    publisher.send("a", None).await.unwrap().await.unwrap();
    until("retention", async || client.subscribe("s").from(Start::Offset(Offset(0))).open().await.is_err())
        .await;
    let stored = publisher.send("b", None).await.unwrap().await.unwrap();
    assert_eq!(stored.offset, Some(Offset(1)));
}

#[tokio::test]
async fn every_reader_gets_the_metadata_of_mixed_and_large_records() {
    let dev = Dev::start("");
    dev.run("stream create s --durable --shards 1").ok();
    let client = dev.connect().await;
    let (publisher, log) = (client.publisher("s").open().await.unwrap(), client.log("s").unwrap());
    let mut events = client.subscribe("s").open().await.unwrap();
    let sent = [
        Record::new("plain"),
        Record::new("a").key("k").header("h", "1").header("h", "2").event_time(std::time::UNIX_EPOCH),
        Record::null().key("k"),
        // Too large for a JSON page.
        Record::new("b").header("large", vec![1; 13 << 20]),
    ];
    publisher.send_record(&sent[0]).await.unwrap().await.unwrap();
    publisher.send_records(&sent[1..3]).await.unwrap().await.unwrap();
    assert!(publisher.send_records(&sent[..2]).await.is_err(), "their keys differ");
    log.publish_records_if(Target::Shard(0), &sent[1..2], Offset(3)).await.unwrap();
    publisher.send_record(&sent[3]).await.unwrap().await.unwrap();
    let sent = [0, 1, 2, 1, 3].map(|index| sent[index].clone());

    let (mut read, mut polled, group) = (Vec::new(), Vec::new(), client.group("s", "g").unwrap());
    while read.len() < sent.len() {
        let page = log.read_records(0, Offset(read.len() as u64), PageLimits::default()).await.unwrap();
        assert!(!page.records.is_empty(), "acknowledged record {} is not readable", read.len());
        read.extend(page.records.into_iter().map(|(_, record)| record));
    }
    soon(async {
        while polled.len() < sent.len() {
            let page = group.poll_records(0, Poll::default()).await.unwrap();
            polled.extend(page.into_iter().map(|(_, record)| record));
        }
        Some(())
    })
    .await;
    assert!(read == sent && polled == sent, "{} read, {} polled", read.len(), polled.len());
    let (handled, mut seen) = tokio::sync::mpsc::unbounded_channel();
    let handler = move |_, record| {
        handled.send(record).unwrap();
        std::future::ready(Settle::Ack)
    };
    let check = async {
        for expected in &sent {
            let (event, record) = soon(events.next_record()).await.unwrap();
            assert!(record == *expected && event.payload == record.value.unwrap_or_default());
            assert!(soon(seen.recv()).await == *expected);
        }
    };
    client.group("s", "w").unwrap().worker().concurrency(1).run_records(handler, check).await.unwrap();
}

#[tokio::test]
async fn a_stream_of_records_resumes_from_saved_text() {
    let dev = Dev::start("--memory");
    dev.run("stream create s --shards 1 --memory").ok();
    let client = dev.connect().await;
    let mut records = client.subscribe("s").open().await.unwrap().records();
    let sent = ["created", "paid"].map(|value| Record::new(value).key("order-7").header("step", value));
    let publisher = client.publisher("s").open().await.unwrap();
    publisher.send_records(&sent).await.unwrap().await.unwrap();
    for expected in sent {
        assert_eq!(soon(futures::StreamExt::next(&mut records)).await.unwrap().1, expected);
        let saved = Start::Positions(records.subscription().positions().to_string().parse().unwrap());
        records = client.subscribe("s").from(saved).open().await.unwrap().records();
    }
}

#[tokio::test]
async fn every_call_reports_a_missing_stream_or_cache_as_not_found() {
    let dev = Dev::start("");
    let deadlines = Deadlines { not_found: Duration::ZERO, ..Deadlines::default() };
    let client = dev.client().deadlines(deadlines).connect().await.unwrap();
    let (log, cache, group) =
        (client.log("x").unwrap(), client.cache("x").unwrap(), client.group("x", "g").unwrap());
    assert!(client.subscribe("x").open().await.unwrap_err().is_not_found());
    assert!(cache.watch("k").open().await.unwrap_err().is_not_found());
    assert!(client.counters("x").unwrap().add("k", 1).await.unwrap_err().is_not_found());
    assert!(log.read(0, Offset(0), PageLimits::default()).await.unwrap_err().is_not_found());
    assert!(client.state("x").unwrap().commit("k", "v").send().await.unwrap_err().is_not_found());
    assert!(group.poll(0, Poll::default()).await.unwrap_err().is_not_found());

    let (open, get) = (client.publisher("x").open().await.unwrap_err(), cache.get("k").await.unwrap_err());
    assert!(open.is_not_found() && get.is_not_found());
    for error in [&open as &dyn std::error::Error, &get] {
        let root = std::iter::successors(Some(error), |error| error.source()).last().unwrap();
        assert!(root.downcast_ref().is_some_and(Refusal::is_not_found), "{root:?}");
    }
    client.close().await;
    assert!(!client.publisher("x").open().await.unwrap_err().is_not_found());
}
