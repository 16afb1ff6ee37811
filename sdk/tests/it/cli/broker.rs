//! `felix pub` and `felix sub` against a scripted broker that goes away, comes back, loses acks and lies.

use std::io::{BufReader, Write};

use crate::cli::rig::{Rig, ended, expect_line, line, lines, rest};
use crate::cli::{Process, within};
use crate::fake::{AckTiming, Trick};
use felix_harness::Signal;
use felix_sdk::{Bytes, ErrorCode};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pub_goes_on_through_a_restart_and_stores_every_line_once_in_order() {
    let mut rig = Rig::start(1).await;
    let cuts = [Trick::StoreAndCut, Trick::Cut, Trick::StoreAndCut];
    rig.broker.state.change(|s| s.tricks.extend(cuts));
    let mut child = rig.felix("pub s --batch 1 --output json");
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(lines(0..50).as_bytes()).unwrap();
    rig.broker.state.when("the first lines", |s| s.record_count() == 50).await;
    // These records are stored but not acknowledged.
    rig.broker.state.change(|s| s.ack_timing = AckTiming::Held);
    stdin.write_all(lines(50..60).as_bytes()).unwrap();
    rig.broker.state.when("lines in flight", |s| s.record_count() == 60).await;
    rig.broker.stop().await;
    stdin.write_all(lines(60..80).as_bytes()).unwrap();
    drop(stdin);
    rig.broker.state.change(|s| s.ack_timing = AckTiming::Prompt);
    rig.broker.restart().await;
    let summary = ended(child).await.json();
    assert_eq!((summary["sent"].as_u64(), summary["acknowledged"].as_u64()), (Some(80), Some(80)));
    assert_eq!((summary["unknown"].as_u64(), summary["failed"].as_u64()), (Some(0), Some(0)));
    assert_eq!(summary["idempotent"], true);
    assert_eq!(rig.log().join("\n") + "\n", lines(0..80));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pub_does_not_linger_for_more_than_it_can_have_in_flight() {
    let rig = Rig::start(3).await;
    // No shard ever fills such a frame, because unacknowledged records are limited over all shards.
    let mut child = rig.felix("pub s --batch 65536 --linger 1h --key-column 1");
    let mut stdin = child.stdin.take().unwrap();
    let writing = tokio::task::spawn_blocking(move || {
        stdin.write_all(lines(0..20_000).as_bytes()).unwrap();
        stdin
    });
    // Its input is still open, so end of input is not what makes it send.
    let stdin = within("the input to be read", writing).await.unwrap();
    rig.broker.state.when("most of them", |s| s.record_count() > 10_000).await;
    drop(stdin);
    assert!(ended(child).await.ok().is_empty());
    assert_eq!(rig.broker.state.lock().record_count(), 20_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pub_says_how_many_records_are_unknown_and_how_many_were_not_written() {
    let rig = Rig::start(1).await;
    rig.broker.state.change(|s| s.tricks.push_back(Trick::StoreAndCut));
    let done = rig.pipe("pub s --batch 1 --no-idempotent", "a\n").await;
    done.fails(6, "0 of 1 records (1 may or may not have been written)");
    assert!(rig.broker.state.lock().publishes.iter().all(|publish| publish.number.is_none()));
    rig.broker.state.change(|s| s.tricks.push_back(Trick::Refuse(ErrorCode::Forbidden)));
    rig.pipe("pub s --batch 1", "b\n").await.fails(4, "0 of 1 records (1 not written)");
    assert_eq!(rig.log(), ["a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pub_gives_up_a_broker_that_stays_away_when_its_time_is_over() {
    let mut rig = Rig::start(1).await;
    rig.broker.state.change(|s| s.ack_timing = AckTiming::Held);
    let mut child = rig.felix("pub s --retry-for 500ms");
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(b"a\n").unwrap();
    rig.broker.state.when("taken", |s| s.record_count() == 1).await;
    rig.broker.stop().await;
    drop(stdin);
    ended(child).await.fails(6, "0 of 1 records (1 may or may not have been written)");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sub_reports_an_outage_and_neither_repeats_nor_loses_records() {
    let mut rig = Rig::start(1).await;
    rig.put(0..30);
    let mut child = rig.felix("sub s --from earliest --count 60");
    let all = tokio::spawn(rest(child.stdout.take().unwrap()));
    let messages = BufReader::new(child.stderr.take().unwrap());
    let mut child = Process(child);
    let messages = expect_line(messages, "reading `s`").await;
    rig.broker.stop().await;
    let messages = expect_line(messages, "the broker is unreachable").await;
    rig.put(30..45);
    rig.broker.restart().await;
    let (messages, back) = line(messages).await;
    assert!(back.starts_with("the broker is back after"), "{back}");
    assert!(back.trim_end().ends_with("resuming every shard"), "{back}");
    rig.put(45..60);
    assert_eq!(all.await.unwrap(), lines(0..60));
    assert_eq!(child.status(), 0);
    assert_eq!(rest(messages).await, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sub_ends_with_the_last_record_that_was_there_and_shows_offsets() {
    let rig = Rig::start(2).await;
    let until_end = "sub s --until-end --show-offsets";
    rig.run("sub s --until-end --from latest").await.fails(2, "would read nothing");
    assert_eq!(rig.run(until_end).await.ok(), "", "nothing was there");
    rig.put(0..40);
    rig.broker.state.change(|s| s.records[1].push(Bytes::from_static(b"other")));
    let read = rig.run(until_end).await.ok();
    let mut of_shard: Vec<Vec<&str>> = vec![Vec::new(); 2];
    for line in read.lines() {
        of_shard[usize::from(line.starts_with("1/"))].push(line);
    }
    let expected: Vec<String> = (0..40).map(|number| format!("0/{number}\t{number}")).collect();
    assert_eq!(of_shard[0], expected);
    assert_eq!(of_shard[1], ["1/0\tother"]);
    let from = rig.run("sub s --from 38 --shard 0 --until-end").await;
    assert_eq!(from.ok(), "38\n39\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sub_from_a_place_that_is_gone_or_not_there_yet_says_what_is_there() {
    let rig = Rig::start(1).await;
    rig.put(0..10);
    rig.broker.state.change(|s| s.held_from = 4);
    rig.run("sub s --from 3").await.fails(4, "the oldest offset is 4");
    rig.run("sub s --from 11").await.fails(4, "the next offset is 10");
}

#[tokio::test]
async fn the_first_refusal_of_a_retried_publish_is_printed_once() {
    let rig = Rig::start(1).await;
    rig.broker.state.change(|s| s.refuse_next.extend(vec![felix_sdk::ErrorCode::Overloaded; 3]));
    let done = rig.pipe("pub s --batch 1", "a\n").await;
    assert_eq!((done.status, done.stderr.matches("felix: publish: refused: ").count()), (0, 1), "{done:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_signal_is_a_failure_only_for_a_reader_that_has_an_end() {
    let rig = Rig::start(1).await;
    for (command, status) in [("sub s", 0), ("sub s --count 1", 1), ("cache watch c k --count 1", 1)] {
        let mut child = Process(rig.felix(command));
        let (_messages, _started) = line(BufReader::new(child.0.stderr.take().unwrap())).await;
        child.signal(Signal::TERM);
        assert_eq!(child.status(), status, "{command}");
    }
}
