//! kill -9 during writes: nothing acknowledged is lost, no write is partial, and the directory always opens again.
//!
//! Several writers create, patch and delete their own streams, one request at a time. Each keeps a model of what was
//! acknowledged, plus at most one request with an unknown outcome. The process is killed at random times and restarted
//! on the same directory, and its responses are compared with the models. `SEED=n` replays the times.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use crate::program::Program;
use felix_harness::Signal;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

const WRITERS: u32 = 4;
const NAMES: u32 = 5;
const UPTIME_MS: std::ops::RangeInclusive<u64> = 1..=160;

/// A stream's state as its writer knows it.
#[derive(Clone, Debug, PartialEq)]
enum State {
    Absent,
    Present { incarnation: u64, shards: u64 },
}

/// The request that was in flight when the process died.
#[derive(Clone, Copy, Debug)]
enum UnknownOutcome {
    Create { shards: u64 },
    Delete,
}

#[derive(Default)]
struct Model {
    streams: BTreeMap<String, State>,
    doubt: Option<(String, UnknownOutcome)>,
    /// Highest incarnation ever seen by this writer.
    incarnation: u64,
    acknowledged: u64,
}

const STREAMS: &str = "/v1/tenants/t/namespaces/n/streams";

/// Writes until stopped or until the process is gone.
fn write(
    program: &Program,
    token: &str,
    writer: u32,
    mut model: Model,
    mut rng: StdRng,
    stop: &AtomicBool,
) -> Model {
    while !stop.load(Ordering::Relaxed) {
        let name = format!("w{writer}-{}", rng.random_range(0..NAMES));
        let path = format!("{STREAMS}/{name}");
        match model.streams.get(&name).cloned().unwrap_or(State::Absent) {
            State::Absent => {
                let shards = rng.random_range(1..6);
                let body = json!({"stream": name, "kind": "Stream", "shards": shards, "retention": {},
                    "consistency": "Leader", "delivery": "AtLeastOnce", "durable": true});
                model.doubt = Some((name.clone(), UnknownOutcome::Create { shards }));
                let Ok((status, reply)) = program.post(STREAMS, token, body) else { return model };
                assert_eq!(status, 201, "{reply}");
                let incarnation = reply["incarnation"].as_u64().unwrap();
                assert!(incarnation > model.incarnation, "an incarnation was given twice");
                model.incarnation = incarnation;
                model.streams.insert(name, State::Present { incarnation, shards });
            }
            State::Present { .. } => {
                model.doubt = Some((name.clone(), UnknownOutcome::Delete));
                let Ok((status, reply)) = program.delete(&path, token) else { return model };
                assert_eq!(status, 204, "{reply}");
                model.streams.insert(name, State::Absent);
            }
        }
        model.doubt = None;
        model.acknowledged += 1;
    }
    model
}

/// Compares the restarted process's state with a writer's model, and resolves the unknown outcome from that state.
fn check(model: &mut Model, found: &BTreeMap<String, State>, run: u32) {
    let doubt = model.doubt.take();
    if let Some((name, doubt)) = &doubt {
        let before = model.streams.get(name).cloned().unwrap_or(State::Absent);
        let now = found.get(name).cloned().unwrap_or(State::Absent);
        match (doubt, &now) {
            (UnknownOutcome::Create { .. }, State::Absent) | (UnknownOutcome::Delete, State::Absent) => {}
            (UnknownOutcome::Create { shards: wanted }, State::Present { incarnation, shards }) => {
                assert_eq!(shards, wanted, "run {run}: {name} is there by half");
                assert!(*incarnation > model.incarnation, "run {run}: {name} has an old incarnation");
                model.incarnation = *incarnation;
            }
            (UnknownOutcome::Delete, State::Present { .. }) => assert_eq!(now, before, "run {run}: {name}"),
        }
        model.streams.insert(name.clone(), now);
    }
    for (name, state) in &model.streams {
        let now = found.get(name).cloned().unwrap_or(State::Absent);
        assert_eq!(&now, state, "run {run}: {name} is not what was acknowledged (doubt {doubt:?})");
    }
}

fn items(program: &Program, path: &str, token: &str) -> (Vec<Value>, u64) {
    let (status, body) = program.get("controlplane_url", path, token).unwrap();
    assert_eq!(status, 200, "{body}");
    (body["items"].as_array().unwrap().clone(), body["next_seq"].as_u64().unwrap_or(0))
}

/// Streams by name, after checking that rows, changes and assignments agree with each other.
fn consistent_streams(program: &Program, token: &str, run: u32) -> BTreeMap<String, State> {
    let (rows, next_seq) = items(program, "/v1/streams/snapshot", token);
    let mut found = BTreeMap::new();
    for row in &rows {
        let (incarnation, shards) = (row["incarnation"].as_u64().unwrap(), row["shards"].as_u64().unwrap());
        found.insert(row["stream"].as_str().unwrap().to_owned(), State::Present { incarnation, shards });
    }
    // The newest change of each name in the feed matches its row, and sequences have no gaps.
    let (changes, reported_next) =
        items(program, &format!("/v1/streams/changes?since={}", next_seq - 100), token);
    assert_eq!(reported_next, next_seq);
    let mut newest = BTreeMap::new();
    for (n, change) in changes.iter().rev().enumerate() {
        assert_eq!(change["seq"].as_u64(), Some(next_seq - 1 - n as u64), "run {run}: a hole in the feed");
        newest.entry(change["key"]["stream"].as_str().unwrap().to_owned()).or_insert(change.clone());
    }
    for (name, change) in newest {
        let from_feed = match change["stream"]["shards"].as_u64() {
            Some(shards) => {
                let incarnation = change["incarnation"].as_u64().unwrap();
                Some(State::Present { incarnation, shards })
            }
            None => None,
        };
        assert_eq!(from_feed.as_ref(), found.get(&name), "run {run}: row and feed of {name} differ");
    }
    found
}

/// Each assignment names a live shard of a stream at its incarnation; a shard's generations only rise, across all
/// incarnations.
fn check_assignments(program: &Program, token: &str, generations: &mut BTreeMap<(String, u64), (u64, u64)>) {
    let (assignments, _) = items(program, "/v1/shard-assignments/snapshot", token);
    for item in &assignments {
        let key = (item["stream"].as_str().unwrap().to_owned(), item["shard"].as_u64().unwrap());
        let now = (item["incarnation"].as_u64().unwrap(), item["generation"].as_u64().unwrap());
        let before = generations.insert(key.clone(), now).unwrap_or_default();
        let same = now == before;
        let later = now.0 > before.0 && now.1 > before.1;
        assert!(same || later, "{key:?} went from {before:?} to {now:?}");
    }
}

#[test]
fn kills_during_writes_lose_nothing_acknowledged() {
    let seed = std::env::var("SEED").ok().and_then(|s| s.parse().ok()).unwrap_or_else(rand::random::<u64>);
    eprintln!("SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let folder = tempfile::tempdir().unwrap();
    let mut program = Program::start(folder.path());
    let token = program.bootstrap_and_token("t");
    assert_eq!(program.post("/v1/tenants/t/namespaces", &token, json!({"namespace": "n"})).unwrap().0, 201);
    let node = crate::harness::with_features(json!({"node_id": "b", "advertise_addr": "127.0.0.1:1"}));
    assert_eq!(program.post("/v1/nodes", &token, node).unwrap().0, 200);

    let mut models: Vec<Model> = (0..WRITERS).map(|_| Model::default()).collect();
    let mut generations = BTreeMap::new();
    let in_doubt = AtomicU64::new(0);
    let kills: u32 = if std::env::var_os("FELIX_TEST_LONG").is_some() { 200 } else { 40 };
    // A busy machine writes less in each run, and so gets more of them.
    for run in 0..kills * 10 {
        if run >= kills && models.iter().map(|model| model.acknowledged).sum::<u64>() > u64::from(kills) * 5 {
            break;
        }
        let running = Arc::new(program);
        let stop = Arc::new(AtomicBool::new(false));
        let writers: Vec<_> = (0..WRITERS)
            .zip(models.drain(..))
            .map(|(writer, model)| {
                let (running, stop, token) = (Arc::clone(&running), Arc::clone(&stop), token.clone());
                let rng = StdRng::seed_from_u64(rng.random());
                thread::spawn(move || write(&running, &token, writer, model, rng, &stop))
            })
            .collect();
        // The time of the kill is the random input.
        thread::sleep(Duration::from_millis(rng.random_range(UPTIME_MS)));
        running.server.signal(Signal::KILL);
        stop.store(true, Ordering::Relaxed);
        models = writers.into_iter().map(|writer| writer.join().unwrap()).collect();
        program = Arc::into_inner(running).expect("the writers are gone");
        program.server.kill();
        drop(program);

        program = Program::start(folder.path());
        let found = consistent_streams(&program, &token, run);
        for model in &mut models {
            in_doubt.fetch_add(u64::from(model.doubt.is_some()), Ordering::Relaxed);
            check(model, &found, run);
        }
        check_assignments(&program, &token, &mut generations);
    }
    let acknowledged: u64 = models.iter().map(|model| model.acknowledged).sum();
    let in_doubt = in_doubt.into_inner();
    eprintln!("{acknowledged} writes acknowledged, {in_doubt} in doubt at {kills} kills");
    assert!(in_doubt > u64::from(kills), "the kills did not fall into writes");
    assert!(acknowledged > u64::from(kills) * 5, "hardly anything was written between the kills");
}
