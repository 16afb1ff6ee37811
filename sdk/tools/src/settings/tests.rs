use super::*;
use crate::dev_file::Pids;

fn dev_file(tenant: &str) -> DevFile {
    DevFile {
        broker_addr: "127.0.0.1:5000".to_owned(),
        kafka_addr: None,
        gateway_url: None,
        controlplane_url: "http://127.0.0.1:5000".to_owned(),
        metrics_url: "http://127.0.0.1:5001".to_owned(),
        ca_file: "/d/ca.pem".into(),
        token_file: "/d/broker.token".into(),
        controlplane_token_file: "/d/ctrl.token".into(),
        tenant: tenant.to_owned(),
        namespace: "default".to_owned(),
        stream: "events".to_owned(),
        bootstrap_url: "http://127.0.0.1:5002".to_owned(),
        bootstrap_token_file: "/d/bootstrap.token".into(),
        data_dir: "/d".into(),
        pids: Pids { ctrl: 1, broker: 2, gateway: None },
        nodes: Vec::new(),
    }
}

#[test]
fn a_broker_without_a_port_gets_the_default() {
    let brokers = Some(["localhost", " [::1]", "b:7", ""].map(str::to_owned).to_vec());
    let settings = Settings::from_flags(TargetArgs { brokers, ..TargetArgs::default() });
    assert_eq!(settings.brokers().unwrap(), ["localhost:5000", "[::1]:5000", "b:7"]);
}

#[test]
fn a_flag_beats_the_dev_file_which_beats_the_environment_which_beats_the_context() {
    let folder = tempfile::tempdir().unwrap();
    let named = folder.path().join("named.json");
    dev_file("from-file").write(&named).unwrap();
    dev_file("from-context").write(&folder.path().join("dev.json")).unwrap();
    let contexts = folder.path().display().to_string();
    let variable = |name: &str| match name {
        "FELIX_CONTEXT_DIR" => Some(contexts.clone()),
        "FELIX_AUTH_TENANT" => Some("from-environment".to_owned()),
        "FELIX_AUTH_TOKEN" => Some("text".to_owned()),
        _ => None,
    };
    let tenant =
        |flags: TargetArgs| Settings::resolve(flags, &variable).unwrap().tenant().map(str::to_owned).unwrap();
    let by_flag = TargetArgs {
        tenant: Some("from-flag".to_owned()),
        dev: Some(named.clone()),
        ..TargetArgs::default()
    };
    assert_eq!(tenant(by_flag), "from-flag");
    assert_eq!(tenant(TargetArgs { dev: Some(named), ..TargetArgs::default() }), "from-file");
    assert_eq!(tenant(TargetArgs::default()), "from-environment");
    let settings = Settings::resolve(TargetArgs::default(), &variable).unwrap();
    assert_eq!(settings.brokers().unwrap(), ["127.0.0.1:5000"]);
    assert_eq!(settings.token().unwrap(), &Secret::Text("text".to_owned()));
    assert_eq!(settings.controlplane_token(), None, "the context's token belongs to another principal");
    let contexts_alone = |name: &str| variable(name).filter(|_| name == "FELIX_CONTEXT_DIR");
    let settings = Settings::resolve(TargetArgs::default(), &contexts_alone).unwrap();
    assert_eq!(settings.controlplane_token(), Some(&Secret::File("/d/ctrl.token".into())));
}

#[test]
fn what_is_missing_is_a_usage_error_that_names_the_flag() {
    let settings = Settings::resolve(TargetArgs::default(), &|_| None).unwrap();
    let failure = settings.brokers().unwrap_err();
    assert_eq!(failure.kind, Kind::Unreachable, "nothing is known at all");
    assert!(failure.message.contains("--brokers"));
    let url = Some("http://127.0.0.1:1".to_owned());
    let flags = TargetArgs { controlplane_url: url, ..TargetArgs::default() };
    let failure = Settings::resolve(flags, &|_| None).unwrap().brokers().unwrap_err();
    assert_eq!(failure.kind, Kind::Usage);
    assert!(failure.message.contains("--brokers"));
    assert_eq!(settings.namespace(), "default");
    assert!(!matches!(settings.bootstrap(), Ok(Some(_))));
}

#[test]
fn a_file_that_was_named_must_be_there_and_be_one() {
    let flags = TargetArgs { dev: Some("/nowhere/f.json".into()), ..TargetArgs::default() };
    assert_eq!(Settings::resolve(flags, &|_| None).unwrap_err().kind, Kind::Unreachable);
    let flags = TargetArgs { context: Some("other".to_owned()), ..TargetArgs::default() };
    let variable = |name: &str| (name == "FELIX_CONTEXT_DIR").then(|| "/nowhere".to_owned());
    assert_eq!(Settings::resolve(flags, &variable).unwrap_err().kind, Kind::Unreachable);
    let flags = TargetArgs { dev: Some("/dev/null".into()), ..TargetArgs::default() };
    assert_eq!(Settings::resolve(flags, &|_| None).unwrap_err().kind, Kind::Usage);
}

#[test]
fn a_cluster_that_has_ended_is_not_looked_for() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("ready.json");
    let file = DevFile { data_dir: folder.path().to_owned(), ..dev_file("t") };
    file.write(&path).unwrap();
    let lock = std::fs::File::create(folder.path().join("lock")).unwrap();
    let brokers = || {
        let flags = TargetArgs { dev: Some(path.clone()), ..TargetArgs::default() };
        Settings::resolve(flags, &|_| None).unwrap().brokers()
    };
    lock.lock().unwrap();
    assert_eq!(brokers().unwrap(), ["127.0.0.1:5000"]);
    lock.unlock().unwrap();
    let failure = brokers().unwrap_err();
    assert_eq!(failure.kind, Kind::Unreachable);
    assert!(failure.message.starts_with(NO_CLUSTER), "{failure}");
    // There is no fallback to another cluster.
    let flags = TargetArgs { dev: Some(path.clone()), ..TargetArgs::default() };
    let variable = |name: &str| (name == "FELIX_BROKERS").then(|| "127.0.0.1:6000".to_owned());
    assert!(Settings::resolve(flags.clone(), &variable).unwrap().brokers().is_err());
    let flags = TargetArgs { brokers: Some(vec!["127.0.0.1:6000".to_owned()]), ..flags };
    assert!(Settings::resolve(flags, &variable).unwrap().brokers().is_ok());
}
