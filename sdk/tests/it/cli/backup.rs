//! Tiers, backups and restores on the command line, against a scripted control plane.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::mpsc;

use serde_json::{Value, json};

use crate::cli::{Done, Place, private_address};

/// Runs `felix stream` and returns its requests, without the namespace's path, and their bodies.
fn scripted(line: &str, responses: Vec<(u16, Value)>) -> (Done, Vec<(String, Value)>) {
    let listener = TcpListener::bind(private_address()).unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (seen, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for (status, response) in responses {
            let (stream, _) = listener.accept().unwrap();
            let mut reader = BufReader::new(&stream);
            let head: Vec<String> =
                reader.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
            assert!(!head.iter().any(|line| line.starts_with("transfer-encoding")), "{head:?}");
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
            reader.read_exact(&mut body).unwrap();
            let request = head[0].replace("/v1/tenants/t/namespaces/default/", "").replace(" HTTP/1.1", "");
            seen.send((request, serde_json::from_slice(&body).unwrap_or_default())).unwrap();
            let body = response.to_string();
            write!(
                &stream,
                "HTTP/1.1 {status} x\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            )
            .unwrap();
        }
    });
    let done = Place::new().run(&format!("--controlplane-url {url} --tenant t stream {line}"));
    (done, requests.try_iter().collect())
}

fn stream(tier: &Value) -> Value {
    json!({"tenant_id": "t", "namespace": "default", "stream": "s", "kind": "Stream", "shards": 1, "durable": true,
        "retention": {"max_size_bytes": 7}, "consistency": "Leader", "delivery": "AtLeastOnce", "incarnation": 1, "tier": tier})
}

fn backup(name: &str) -> Value {
    json!({"format": 1, "name": name, "created_at_millis": 1, "stream": stream(&Value::Null),
        "shards": [{"start": 0, "end": 9, "bytes": 90}]})
}

fn error(status: u16, code: &str) -> (u16, Value) {
    (status, json!({"code": code, "message": format!("it is {code}")}))
}

#[test]
fn tier_flags_change_only_what_they_name() {
    let held = stream(&json!({"store": "far", "id": "c-1", "retention": {"max_age_seconds": 5}}));
    let (done, requests) =
        scripted("set s --retention-bytes 1KiB --yes", vec![(200, held.clone()), (200, held)]);
    done.ok();
    let retention = json!({"max_age_seconds": 5, "max_size_bytes": 1_024});
    assert_eq!(requests[1].1, json!({"tier": {"store": "far", "retention": retention}}));
    scripted("set s --tier-retention-age 1d", vec![(200, stream(&Value::Null))]).0.fails(2, "--tier");
    scripted("create s --memory --tier far", Vec::new()).0.fails(2, "--durable");
}

#[test]
fn a_backup_keeps_its_end_through_an_outage_and_finishes_with_what_the_store_holds() {
    let held = |end: u64| (200, json!({"held": {"start": 0, "end": end, "bytes": end * 10}, "until": 9}));
    let source = (200, stream(&json!({"store": "far"})));
    let outage = error(503, "store_unavailable");
    let system = json!({"region_id": "local", "api_version": "v1", "features": felix_control::SystemFeatures::default()});
    let responses = vec![
        (200, system),
        source.clone(),
        source.clone(),
        held(4),
        outage.clone(),
        held(9),
        (200, backup("latest")),
    ];
    let (done, requests) = scripted("backup s --no-groups -o json", responses);
    assert_eq!(done.json()["bytes"], 90);
    let step = "POST streams/s/backups/latest/shards/0?store=far";
    let lines: Vec<&str> = requests[3..].iter().map(|(line, _)| line.as_str()).collect();
    let later = format!("{step}&until=9");
    assert_eq!(lines, [step, &later, &later, "PUT streams/s/backups/latest?store=far"]);
    assert_eq!(requests[6].1["shards"], backup("latest")["shards"]);
    for (failure, status) in [(outage, 3), (error(409, "conflict"), 4)] {
        let (done, requests) =
            scripted("backup s --no-groups --store x --retry-for 0", vec![source.clone(), failure]);
        done.fails(status, "shard 0: it is");
        assert_eq!(requests.len(), 2);
    }
}

#[test]
fn a_restore_waits_for_the_copy_resumes_and_never_overwrites() {
    let source =
        json!({"store": "far", "namespace": "default", "stream": "s", "backup": "only", "ends": [9]});
    let restoring = stream(&json!({"store": "far", "restore": source}));
    let restored = (200, stream(&json!({"store": "far", "restore": source, "id": "c-1"})));
    let problem = |kind: &str| {
        let mut view = restoring.clone();
        view["tier_problem"] = json!({"kind": kind, "message": format!("it is {kind}")});
        (200, view)
    };
    let (absent, listed) = (error(404, "not_found"), (200, json!({"items": [backup("only")]})));
    let line = "restore s --store far --replication-factor 1 --consistency leader";
    let responses = vec![
        absent.clone(),
        listed.clone(),
        (201, restoring.clone()),
        problem("unavailable"),
        problem("damaged"),
    ];
    let (done, requests) = scripted(line, responses);
    assert!(done.stderr.contains("it is unavailable; retrying"), "{done:?}");
    done.fails(4, "it is damaged");
    let created = &requests[2].1;
    assert_eq!((&created["tier"]["restore"], &created["routing"]), (&source, &json!("modulo")));
    assert_eq!(created["retention"]["max_size_bytes"], 7);

    let mut responses = vec![(200, restoring), listed, restored.clone()];
    let (done, requests) = scripted("restore s", responses.clone());
    done.fails(2, "--keep-retention or --lift-retention");
    assert!(requests.iter().all(|(line, _)| line.starts_with("GET")));
    responses.push(restored.clone());
    let (done, requests) = scripted("restore s --keep-retention", responses);
    assert!(done.ok().starts_with("restored `s` from `only` in the store `far`"));
    assert_eq!(requests[3].1["tier"]["retention"]["max_size_bytes"], 7);
    let mut grown = backup("only");
    grown["shards"][0]["end"] = json!(20);
    scripted("restore s", vec![restored.clone(), (200, json!({"items": [grown]}))]).0.fails(4, "older state");
    scripted("restore s --name other", vec![restored]).0.fails(4, "--as");
    scripted("restore s", vec![(200, stream(&Value::Null))]).0.fails(4, "already exists");
    let several = (200, json!({"items": [backup("a"), backup("b")]}));
    scripted(line, vec![absent, several]).0.fails(2, "--name: a, b");
}
