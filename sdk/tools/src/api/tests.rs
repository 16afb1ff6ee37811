//! Tests against a listener with scripted responses.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::thread::JoinHandle;

use serde_json::{Value, json};

use super::*;

/// A loopback address that only this process uses. On 127.0.0.1, another test may still be calling a port that was reused.
fn own_address() -> SocketAddr {
    (Ipv4Addr::from(0x7f40_0000 | std::process::id()), 0).into()
}

/// A server that answers one request per entry, each on its own connection, and returns the request lines that it saw.
fn server(responses: Vec<(u16, Value)>) -> (Api, JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind(own_address()).unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let thread = std::thread::spawn(move || {
        let mut seen = Vec::new();
        for (status, body) in responses {
            let (stream, _) = listener.accept().unwrap();
            let mut reader = BufReader::new(&stream);
            let head: Vec<String> =
                reader.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
            reader.read_exact(&mut vec![0; length.map_or(0, |length| length.parse().unwrap())]).unwrap();
            seen.push(head[0].clone());
            let body = body.to_string();
            let head = format!(
                "HTTP/1.1 {status} x\r\nLocation: /login\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
                body.len()
            );
            (&stream).write_all(format!("{head}{body}").as_bytes()).unwrap();
        }
        seen
    });
    (Api::bearer(&url, Secret::Text("t".to_owned())).unwrap(), thread)
}

fn error(code: &str) -> Value {
    json!({ "code": code, "message": format!("it is {code}"), "request_id": null })
}

#[test]
fn every_page_is_read_and_names_are_encoded() {
    let pages = vec![
        (200, json!({ "items": [1, 2], "next_cursor": "a/b=" })),
        (200, json!({ "items": [3], "next_cursor": "" })),
    ];
    let (api, server) = server(pages);
    let items: Vec<u32> = api.list(&["v1", "x y"], "leader=n").unwrap();
    assert_eq!(items, [1, 2, 3]);
    let seen = server.join().unwrap();
    assert_eq!(seen[0], "GET /v1/x%20y?limit=1000&leader=n HTTP/1.1");
    assert_eq!(seen[1], "GET /v1/x%20y?limit=1000&leader=n&cursor=a%2Fb%3D HTTP/1.1");
}

#[test]
fn only_requests_without_an_effect_move_to_the_next_instance() {
    let no_active =
        json!({ "code": "unavailable", "message": "no instance is active; check the other instances" });
    let ready = || (200, json!({}));
    let pair = |first: Vec<(u16, Value)>, second| {
        let urls = [server(first), server(second)].map(|(api, _)| api.http.url().to_owned());
        Api::bearer(&urls.join(","), Secret::Text("t".to_owned())).unwrap()
    };
    let write = |api: Api| api.post_empty::<u32>(&["v1", "x"]).map_err(|failure| failure.kind);
    let good = || vec![ready(), (200, json!(7))];
    // The first instance reports it when probed, or only when it has the request.
    assert_eq!(write(pair(vec![(503, no_active.clone())], good())), Ok(7));
    assert_eq!(write(pair(vec![ready(), (503, no_active.clone())], good())), Ok(7));
    let lost = || vec![ready(), (503, error("unavailable"))];
    assert_eq!(write(pair(lost(), good())), Err(Kind::OutcomeUnknown));
    assert_eq!(pair(lost(), good()).get::<u32>(&["v1", "x"]), Ok(7));
    assert_eq!(write(server(vec![(503, no_active)]).0), Err(Kind::Unreachable));
}

#[test]
fn a_busy_control_plane_is_retried() {
    let (api, server) = server(vec![(503, error("busy")), (201, json!("made"))]);
    let response: Reply<String> = api.post(&["v1"], &json!({})).unwrap();
    assert!(response.created);
    assert_eq!(response.document, "made");
    assert_eq!(server.join().unwrap().len(), 2);
}

#[test]
fn refusals_have_the_status_of_their_kind_and_the_servers_message() {
    let cases = [
        (404, "not_found", Kind::NotFound),
        (401, "unauthorized", Kind::Refused),
        (403, "forbidden", Kind::Refused),
        (409, "conflict", Kind::Conflict),
        (503, "unavailable", Kind::OutcomeUnknown),
        (500, "internal", Kind::OutcomeUnknown),
    ];
    for (status, code, kind) in cases {
        let (api, server) = server(vec![(status, error(code))]);
        let failure = api.delete(&["v1"]).unwrap_err();
        assert_eq!((failure.kind, failure.message), (kind, format!("it is {code}")));
        server.join().unwrap();
    }
}

#[test]
fn nobody_listening_is_unreachable_and_a_response_that_never_comes_to_a_write_is_unknown() {
    let listener = TcpListener::bind(own_address()).unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let api = Api::bearer(&url, Secret::Text("t".to_owned())).unwrap();
    let thread = std::thread::spawn(move || drop(listener.accept().unwrap()));
    assert_eq!(api.delete(&["v1"]).unwrap_err().kind, Kind::OutcomeUnknown);
    thread.join().unwrap();
    assert_eq!(api.delete(&["v1"]).unwrap_err().kind, Kind::Unreachable);
}

#[test]
fn another_scheme_is_refused_with_a_reason() {
    let failure = Api::bearer("ftp://x", Secret::Text("t".to_owned())).unwrap_err();
    assert_eq!(failure.kind, Kind::Usage);
    assert!(failure.message.contains("http://"));
}

#[test]
fn a_gateway_response_never_passes_for_the_control_planes() {
    for (status, write, read, words) in [
        (302, Kind::Refused, Kind::Refused, "redirected the request to `/login`"),
        (307, Kind::Refused, Kind::Refused, "redirected the request to `/login`"),
        (200, Kind::OutcomeUnknown, Kind::Refused, "HTTP 200"),
        (502, Kind::OutcomeUnknown, Kind::Unreachable, "may have been applied"),
        (504, Kind::OutcomeUnknown, Kind::Unreachable, "may have been applied"),
    ] {
        let (api, server) = server(vec![(status, json!("<html>")); 3]);
        let failure = api.delete(&["v1"]).unwrap_err();
        assert!(failure.kind == write && failure.message.contains(words), "{failure:?}");
        assert_eq!(api.post_empty::<u32>(&["v1"]).unwrap_err().kind, write, "{status}");
        assert_eq!(api.get::<u32>(&["v1"]).unwrap_err().kind, read, "{status}");
        assert!(server.join().unwrap().iter().all(|request| request.contains(" /v1 ")));
    }
}

#[test]
fn a_host_that_does_not_resolve_is_unreachable() {
    // A label this long is rejected without a DNS query.
    let api = Api::bearer(&format!("{}.invalid:1", "x".repeat(70)), Secret::Text("t".to_owned())).unwrap();
    assert_eq!(api.delete(&["v1"]).unwrap_err().kind, Kind::Unreachable);
}
