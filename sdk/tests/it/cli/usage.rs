//! The command line without a server: usage, settings, exit statuses.

use crate::cli::{Done, Place, private_address};

/// An address where nobody listens: bound, and closed again.
fn closed_url() -> String {
    let listener = std::net::TcpListener::bind(private_address()).unwrap();
    format!("http://{}", listener.local_addr().unwrap())
}

#[test]
fn wrong_usage_is_status_2_and_help_is_0() {
    let place = Place::new();
    place.run("--help").ok();
    place.run("stream create --help").ok();
    place.run("--version").ok();
    for arguments in [
        "pub",
        "stream",
        "frobnicate",
        "stream create s --shards 0",
        "stream create s --delivery at-most-once",
        "stream set s --delivery at-most-once",
        "stream create s --memory --durable",
        "stream create s --memory --compact",
        "sub s --from yesterday",
        "sub s --output table",
        "sub s --show-offsets --output yaml",
        "stream create s --retention-bytes 10XB",
        "stream create s --retention-seconds 500ms",
        "stream create s --tier-retention-age soon",
        "stream backup s --name offload-1",
        "stream backup s --name a/b",
        "stream backup s --yes",
        "pub s --retry-for soon",
        "pub s --rate 0",
        "pub s --key k --key-column 1",
        "pub s --ack maybe",
        "token create --permission stream.eat:stream:a/b/c",
        "cache get c",
        "cache put c k v --ttl 0",
        "cache put c k v --ttl -1s",
        "cache put c k v --ttl 18446744073709551615d",
        "cache put c k v --if-absent --if-version 1",
        "cache watch c",
        "cache watch c k --prefix p",
        "cache watch c k --shard 1",
        "cache watch c k --from now",
        "cache create c --shards 0",
        "group poll s",
        "group poll s g --max 0",
        "group poll s g --max 1001",
        "group poll s g --count 1",
        "group ack s g",
        "group ack s g 0",
        "group nack s g 0/1/0",
        "group seek s g --to middle",
        "group dead redrive s g",
        "group dead redrive s g 0/1 --all",
        "commit s",
        "state get s e",
        "counter add c n 1.5",
        "counter add c n 9223372036854775808",
        "dev --set quic_bind=0.0.0.0:1",
        "dev --data-dir /dev/null",
        "dev --token-ttl soon",
    ] {
        place.run(arguments).fails(2, "");
    }
}

#[test]
fn missing_settings_are_status_2_and_name_the_flag() {
    let place = Place::new();
    place.run("--controlplane-url http://x sub s").fails(2, "--tenant");
    place.run("--controlplane-url http://x --tenant t sub s").fails(2, "--brokers");
    place.run("--tenant t sub s --show-offsets --output json").fails(2, "json always includes");
    place.run("--dev /dev/null stream ls").fails(2, "/dev/null");
    place.run("token create --permission node.view:cluster:*").fails(2, "felix dev");
    place.run("--controlplane-url ftp://x tenant ls").fails(2, "http://");
}

#[test]
fn a_token_file_that_holds_no_token_is_status_2_with_the_reason() {
    let (place, url) = (Place::new(), closed_url());
    let path = place.write("some.token", "");
    let lists = format!("--controlplane-url {url} --tenant t --controlplane-token-file {path} stream ls");
    let reads = format!("--brokers 127.0.0.1:9 --tenant t --token-file {path} sub s");
    for (text, reason) in [
        ("", "the token is empty"),
        (" \n\n", "the token is empty"),
        ("a.b.c\nd.e.f\n", "more than one line"),
        ("a.b.c\r\nd.e.f", "more than one line"),
        ("Bearer a.b.c\n", "invalid characters"),
        ("a.b\u{7}.c", "invalid characters"),
        ("a.b\u{e9}.c", "invalid characters"),
    ] {
        std::fs::write(&path, text).unwrap();
        for arguments in [&lists, &reads] {
            let done = place.run(arguments);
            assert!(done.stderr.contains("some.token: "), "{text:?}: {done:?}");
            done.fails(2, reason);
        }
    }
    std::fs::write(&path, "a.b.c\r\n").unwrap();
    place.run(&lists).fails(3, "no answer");
}

#[test]
fn nobody_listening_is_status_3_also_as_json() {
    let (place, url) = (Place::new(), closed_url());
    place.run(&format!("--controlplane-url {url} tenant ls")).fails(3, "no answer");
    let done = place.run(&format!("--controlplane-url {url} tenant ls --output json"));
    assert_eq!((done.status, done.stdout.as_str()), (3, ""));
    let error: serde_json::Value = serde_json::from_str(&done.stderr).unwrap();
    assert_eq!(error["error"]["kind"], "unreachable");
    assert_eq!(error["error"]["status"], 3);
}

#[test]
fn where_no_cluster_runs_is_status_3_with_how_to_start_one() {
    let (place, url) = (Place::new(), closed_url());
    let port = std::net::UdpSocket::bind(private_address()).unwrap().local_addr().unwrap().to_string();
    let certificate = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let ca = place.write("ca.pem", certificate.cert.pem());
    let broker = format!("--brokers {port} --tenant t --token t --ca-file {ca} sub s");
    for arguments in [
        "stream ls",
        "sub s",
        "--dev /nowhere/f.json stream ls",
        "--context other stream ls",
        &format!("--controlplane-url {url} stream ls --tenant t"),
        &broker,
    ] {
        let done = place.run(arguments);
        assert!(done.stderr.contains("`felix dev"), "{arguments:?}: {done:?}");
        done.fails(3, "no cluster is running here");
    }
}

#[test]
fn a_failure_is_one_line_also_with_backtraces_on() {
    let (place, url) = (Place::new(), closed_url());
    for (arguments, status) in [
        ("--dev /nowhere/f.json stream ls", 3),
        (&format!("--controlplane-url {url} tenant ls"), 3),
        ("dev --data-dir /proc/none --port 0", 1),
    ] {
        let done = Done::of(place.command(arguments).env("RUST_BACKTRACE", "1"));
        assert_eq!(done.status, status, "{done:?}");
        assert!(done.stderr.starts_with("felix: ") && done.stderr.lines().count() == 1, "{done:?}");
    }
}

#[test]
fn a_destructive_command_off_a_terminal_needs_yes() {
    let (place, url) = (Place::new(), closed_url());
    let remove = format!("--controlplane-url {url} --tenant t stream rm s");
    place.run(&remove).fails(2, "--yes");
    place.run(&format!("{remove} --yes")).fails(3, "no answer");
}

#[test]
fn a_token_is_shown_from_standard_input() {
    // {"iss":"felix-auth","aud":"felix-broker","sub":"me","tid":"t","iat":1,"exp":2,"perms":[]}
    let claims = "eyJpc3MiOiJmZWxpeC1hdXRoIiwiYXVkIjoiZmVsaXgtYnJva2VyIiwic3ViIjoibWUiLCJ0aWQiOiJ0IiwiaWF0IjoxLCJl\
                  eHAiOjIsInBlcm1zIjpbXX0";
    let token = format!("e30.{claims}.c2ln\n");
    let place = Place::new();
    let shown = place.pipe("token info --output json", token.as_bytes()).json();
    assert_eq!(shown["sub"], "me");
    let table = place.pipe("token info", token).ok();
    assert!(table.lines().any(|line| line.split_whitespace().eq(["tid", "t"])), "{table}");
    place.pipe("token info -", b"garbage").fails(2, "not a token");
}

#[test]
fn a_server_program_that_is_missing_is_named() {
    let place = Place::new();
    Done::of(place.dev("").env("FELIX_BIN_DIR", &place.contexts)).fails(1, "felix-ctrl");
    assert!(!place.ready_file().exists());
}

#[test]
fn inspect_is_the_brokers_with_its_arguments_streams_and_status() {
    use std::os::unix::fs::PermissionsExt;

    let place = Place::new();
    let inspect = |arguments: &[&str]| {
        Done::of(place.command("inspect").args(arguments).env("FELIX_BIN_DIR", place.path("")))
    };
    inspect(&["log", "/nowhere"]).fails(2, "cannot find felix-broker in");
    let program = place
        .write("felix-broker", "#!/bin/sh\nfor a in \"$@\"; do echo \"$a\"; done\necho said >&2\nexit 1\n");
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    for arguments in [
        &["log", "/a folder", "--json", "--shard", "0f", "--tenant"][..],
        &["log", "--help"],
        &["--help"],
        &["-h"],
    ] {
        let done = inspect(arguments);
        assert_eq!((done.status, done.stderr.as_str()), (1, "said\n"), "{done:?}");
        let passed: Vec<&str> = done.stdout.lines().collect();
        assert_eq!(passed, [&["inspect"], arguments].concat());
    }
}
