//! How the broker process reports bad settings and fatal errors.

use std::path::Path;
use std::process::Command;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair};

const REQUIRED: &str = "--quic-bind=127.0.0.1:0 --metrics-bind=127.0.0.1:0 --node-id=b --node-token=t \
                        --controlplane-url=http://127.0.0.1:0";

/// The exit status, and standard output followed by standard error.
fn run(directory: &Path, arguments: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_felix-broker"));
    command.current_dir(directory).env_clear().env("HOME", "/home/me").env("FELIX_DATA_DIR", "data");
    let output = command.args(arguments.split(' ')).args(REQUIRED.split(' ')).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn a_fatal_error_is_printed_once_at_every_log_level() {
    let directory = tempfile::tempdir().unwrap();
    for level in ["info", "warning", "off", "quinn=debug"] {
        let arguments =
            format!("--tls-cert missing.pem --tls-key key.pem --log-format json --log-level {level}");
        let (status, text) = run(directory.path(), &arguments);
        assert_eq!((status, text.matches("missing.pem").count()), (1, 1), "{level}: {text}");
        let last: serde_json::Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
        assert_eq!(last["level"], "ERROR");
    }
}

#[test]
fn bad_log_levels_and_oversized_files_are_usage_errors() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::File::create(directory.path().join("big")).unwrap().set_len(100 << 20).unwrap();
    for (arguments, expected) in [
        ("--log-level inof --tls-cert a --tls-key b", "log_level: `inof`"),
        ("config print --log-level inof", "log_level: `inof`"),
        ("config print --log-level a[b]=c", "log_level `a[b]=c`"),
        ("--config big", "too large"),
    ] {
        let (status, text) = run(directory.path(), arguments);
        assert!(status == 2 && text.contains(expected), "{arguments}: {text}");
    }
}

#[test]
fn an_existing_directory_named_tilde_stays_in_use() {
    let directory = tempfile::tempdir().unwrap();
    let print = || run(directory.path(), "config print --data-dir ~/felix").1;
    assert!(print().contains("data_dir = \"/home/me/felix\""));
    std::fs::create_dir_all(directory.path().join("~/felix")).unwrap();
    let text = print();
    assert!(text.contains("data_dir = \"~/felix\"") && text.contains("warning: data_dir"), "{text}");
}

/// Writes two CAs, and `NAME.pem` and `NAME.key` for one good and several bad certificates from the first.
fn write_peer_certificates(directory: &Path) {
    let write = |name: &str, text: String| std::fs::write(directory.join(name), text).unwrap();
    let [ca, _] = ["ca.pem", "other-ca.pem"].map(|name| {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        write(name, ca.pem());
        ca
    });
    for name in ["good", "misnamed", "expired", "server", "client"] {
        let mut params =
            CertificateParams::new([if name == "misnamed" { "c" } else { "b" }.to_owned()]).unwrap();
        match name {
            "expired" => params.not_after = rcgen::date_time_ymd(2001, 1, 1),
            "server" => params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth),
            "client" => params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth),
            _ => {}
        }
        let key = KeyPair::generate().unwrap();
        write(&format!("{name}.pem"), params.signed_by(&key, &ca).unwrap().pem());
        write(&format!("{name}.key"), key.serialize_pem());
    }
}

#[test]
fn bad_peer_settings_stop_the_start_and_name_the_cause() {
    let directory = tempfile::tempdir().unwrap();
    write_peer_certificates(directory.path());
    let taken = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let bind = taken.local_addr().unwrap();
    for (cert, key, ca, expected) in [
        ("good.pem", "good.key", "ca.pem", "peer_bind: UDP port"),
        ("good.pem", "good.key", "missing.pem", "peer_ca missing.pem"),
        ("good.pem", "good.key", "other-ca.pem", "not issued by peer_ca other-ca.pem"),
        ("good.key", "good.pem", "ca.pem", "peer_cert good.key: no usable certificate"),
        ("good.pem", "server.key", "ca.pem", "peer_key server.key is not the key"),
        ("misnamed.pem", "misnamed.key", "ca.pem", "not valid for name"),
        ("expired.pem", "expired.key", "ca.pem", "certificate expired"),
        ("server.pem", "server.key", "ca.pem", "for client authentication"),
        ("client.pem", "client.key", "ca.pem", "for server authentication"),
    ] {
        let arguments = format!("--peer-bind {bind} --peer-cert {cert} --peer-key {key} --peer-ca {ca}");
        let (status, text) = run(directory.path(), &arguments);
        assert!(status == 1 && text.contains(expected), "{arguments}: {text}");
    }
    let (status, text) = run(directory.path(), "--peer-ca ca.pem");
    assert!(status == 2 && text.contains("must be set together"), "{text}");
}
