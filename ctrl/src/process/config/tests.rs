use std::io::Write;

use clap::{Args, FromArgMatches};

use super::*;

fn env(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

fn file(text: &str) -> tempfile::NamedTempFile {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file
}

fn parse(line: &str) -> Flags {
    let command = felix_process::input::command::lenient(Flags::augment_args(clap::Command::new("ctrl")));
    Flags::from_arg_matches(
        &command.try_get_matches_from(["ctrl"].into_iter().chain(line.split(' '))).unwrap(),
    )
    .unwrap()
}

fn memory() -> Flags {
    parse("--storage-backend memory")
}

fn refusal(flags: &Flags, environment: &[(&str, &str)]) -> String {
    load(flags, env(environment)).unwrap_err().to_string()
}

#[test]
fn a_flag_beats_the_environment_beats_the_file_beats_the_default() {
    let file = file("region_id = \"file\"\nheartbeat_interval_ms = 1000\nchanges_limit = 5\n");
    let environment = [
        ("FELIX_CONTROLPLANE_CONFIG", file.path().to_str().unwrap()),
        ("FELIX_REGION_ID", "environment"),
        ("FELIX_NODE_HEARTBEAT_INTERVAL_MS", "2000"),
    ];
    let flags = parse("--storage-backend memory --region-id flag");
    let loaded = load(&flags, env(&environment)).unwrap();
    let config = &loaded.config;
    assert_eq!((config.region_id.as_str(), config.heartbeat_interval_ms), ("flag", 2_000));
    assert_eq!((config.changes_limit, config.expiry_timeout_ms), (5, 15_000));
    let printed = loaded.print(true);
    for line in [
        "region_id = \"flag\"  # flag --region-id".to_owned(),
        "heartbeat_interval_ms = 2000  # environment FELIX_NODE_HEARTBEAT_INTERVAL_MS".to_owned(),
        format!("changes_limit = 5  # file {}", file.path().display()),
        "expiry_timeout_ms = 15000  # default".to_owned(),
        "# data_dir is unset".to_owned(),
    ] {
        assert!(printed.lines().any(|printed| printed == line), "{line} is not in\n{printed}");
    }
    assert!(loaded.print(false).lines().any(|line| line == "changes_limit = 5"));
}

#[test]
fn an_unknown_key_in_the_file_names_the_nearest() {
    let file = file("hartbeat_interval_ms = 1000\n");
    let flags = Flags { config: Some(file.path().to_owned()), ..memory() };
    let text = refusal(&flags, &[]);
    assert!(text.contains("`hartbeat_interval_ms`") && text.contains("`heartbeat_interval_ms`?"), "{text}");
    let far = super::nearest("zzzzzzzzzzzzzzzz", keys());
    assert_eq!(far, None);
}

#[test]
fn a_file_that_is_not_there_or_no_toml_is_refused() {
    let flags = Flags { config: Some("/nonexistent/felix.toml".into()), ..memory() };
    assert!(refusal(&flags, &[]).contains("/nonexistent/felix.toml"));
    let file = file("= 5");
    let flags = Flags { config: Some(file.path().to_owned()), ..memory() };
    assert!(matches!(load(&flags, []), Err(ConfigError::File { .. })));
}

#[test]
fn unknown_variables_warn_and_do_not_stop() {
    let environment = [
        ("FELIX_CONTROLPLANE_BINDS", "x"),
        ("FELIX_CONTROLPLANE_URL", "http://x"),
        ("FELIX_CONTROLPLANE_TOKEN_FILE", "t"),
        ("FELIX_QUIC_BIND", "y"),
        ("OTHER", "z"),
    ];
    let loaded = load(&memory(), env(&environment)).unwrap();
    assert_eq!(
        loaded.warnings,
        ["FELIX_CONTROLPLANE_BINDS is not a setting; did you mean FELIX_CONTROLPLANE_BIND?"]
    );
}

#[test]
fn secrets_are_never_printed_and_may_look_like_numbers() {
    let environment = [("FELIX_BOOTSTRAP_ENABLED", "true"), ("FELIX_BOOTSTRAP_TOKEN", "1234567890123456")];
    let loaded = load(&memory(), env(&environment)).unwrap();
    assert_eq!(loaded.config.bootstrap_token.as_deref(), Some("1234567890123456"));
    assert!(!loaded.print(true).contains("1234567890123456"));
    let settings = format!("{:?}", loaded.config.settings());
    assert!(!settings.contains("1234567890123456"), "{settings}");
}

#[test]
fn settings_that_do_not_go_together_are_refused() {
    let table: [(&[(&str, &str)], &str); 12] = [
        (
            &[("FELIX_CONTROLPLANE_DEV", "true"), ("FELIX_CONTROLPLANE_BIND", "0.0.0.0:1")],
            "dev allows loopback",
        ),
        (&[("FELIX_BOOTSTRAP_ENABLED", "true")], "bootstrap_token"),
        (&[("FELIX_BOOTSTRAP_ENABLED", "true"), ("FELIX_BOOTSTRAP_TOKEN", "short")], "16 characters"),
        (&[("FELIX_BOOTSTRAP_DEV_TOKENS", "true"), ("FELIX_BOOTSTRAP_BIND_ADDR", "10.0.0.1:1")], "loopback"),
        (&[("FELIX_CONTROLPLANE_DATA_DIR", "/d")], "memory"),
        (&[("FELIX_NODE_HEARTBEAT_INTERVAL_MS", "8000")], "twice"),
        (&[("FELIX_NODE_REGRANT_MARGIN_MS", "3749")], "quarter"),
        (&[("FELIX_NODE_HEARTBEAT_INTERVAL_MS", "0")], "above 0"),
        (&[("FELIX_SHARD_RECONCILE_INTERVAL_MS", "0")], "above 0"),
        (&[("FELIX_NODE_EXPIRY_TIMEOUT_MS", "-1")], "expiry_timeout_ms"),
        (&[("FELIX_CONTROLPLANE_BIND", "nowhere")], "bind"),
        (&[("FELIX_LOG_FORMAT", "xml")], "log_format"),
    ];
    for (environment, expected) in table {
        let text = refusal(&memory(), environment);
        assert!(text.contains(expected), "{environment:?}: {text}");
    }
    let nothing = refusal(&Flags::default(), &[]);
    assert!(nothing.contains("data_dir"), "memory is taken only when asked for: {nothing}");
}

#[test]
fn plain_http_leaves_the_machine_only_when_asked_for() {
    let [tls, plaintext] =
        ["FELIX_CONTROLPLANE_TLS_AUTO", "FELIX_CONTROLPLANE_PLAINTEXT"].map(|name| (name, "true"));
    let bind = ("FELIX_CONTROLPLANE_BIND", "10.0.0.1:1");
    let table: [(&[(&str, &str)], &str); 5] = [
        (&[], "127.0.0.1:8443"),
        (&[tls], "0.0.0.0:8443"),
        (&[plaintext], "0.0.0.0:8443"),
        (&[bind, tls], bind.1),
        (&[bind, plaintext], bind.1),
    ];
    for (environment, expected) in table {
        let config = load(&memory(), env(environment)).unwrap().config;
        assert_eq!(config.bind.to_string(), expected, "{environment:?}");
        assert!(config.metrics_bind.ip().is_loopback());
    }
    assert!(refusal(&memory(), &[bind]).starts_with("bind is not a loopback address"));
    let bootstrap = parse(&format!(
        "--storage-backend memory --bootstrap-enabled --bootstrap-token 1234567890123456 --bootstrap-bind {}",
        bind.1
    ));
    assert!(refusal(&bootstrap, &[tls]).starts_with("bootstrap_bind is not a loopback address"));
    load(&bootstrap, env(&[tls, plaintext])).unwrap();
}

#[test]
fn a_sign_in_lasts_a_day() {
    assert_eq!(load(&memory(), []).unwrap().config.settings().refresh_ttl.as_secs(), 86_400);
}

#[test]
fn a_data_folder_means_sled_and_development_does_not_wait() {
    let flags = parse("--data-dir d --dev --bind 127.0.0.1:0 --metrics-bind [::1]:0");
    let config = load(&flags, []).unwrap().config;
    assert_eq!(config.store_folder(), Some("d".into()));
    assert_eq!(config.predrain().as_millis(), 0);
    assert!(config.settings().durable_storage);
    assert_eq!(config.settings().lease.margin.as_millis(), 3_750);
    let config = load(&memory(), []).unwrap().config;
    assert_eq!((config.store_folder(), config.predrain().as_millis()), (None, 5_000));
}

#[test]
fn no_two_settings_share_a_variable() {
    let variables = std::collections::BTreeSet::from_iter(SETTINGS.iter().map(|setting| setting.variable));
    assert_eq!(variables.len(), SETTINGS.len());
}

#[test]
fn settings_accept_everyday_spellings() {
    let flags = parse("--token-ttl-seconds 1h --log-format JSON --log-level warning --bind localhost:1");
    let file =
        file("\u{feff}data_dir = '~/felix'\r\nmetrics_bind = 'localhost:2'\r\nexpiry_timeout_ms = '1m'");
    for yes in ["1", "yes", "TRUE"] {
        let environment = [
            ("FELIX_CONTROLPLANE_DEV", yes),
            ("HOME", "/home/me"),
            (CONFIG_ENV, file.path().to_str().unwrap()),
        ];
        let expected = Config {
            token_ttl_seconds: 3_600,
            log_format: LogFormat::Json,
            log_level: "warn".into(),
            bind: ([127, 0, 0, 1], 1).into(),
            metrics_bind: ([127, 0, 0, 1], 2).into(),
            data_dir: Some("/home/me/felix".into()),
            expiry_timeout_ms: 60_000,
            dev: true,
            ..Config::default()
        };
        assert_eq!(load(&flags, env(&environment)).unwrap().config, expected);
    }
}

#[test]
fn bad_log_levels_and_huge_files_get_a_short_error() {
    for level in ["inof", "a[b]=c"] {
        assert!(refusal(&memory(), &[("FELIX_LOG_LEVEL", level)]).contains("log_level"), "{level}");
    }
    let file = file(&"x".repeat(10_000));
    let flags = Flags { config: Some(file.path().to_owned()), ..memory() };
    assert!(refusal(&flags, &[]).len() < 300);
    file.as_file().set_len(100 << 20).unwrap();
    assert!(refusal(&flags, &[]).contains("too large"));
}
