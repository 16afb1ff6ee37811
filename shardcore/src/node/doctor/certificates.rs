//! The doctor's certificate checks: those of startup, and also names, chains, approaching expiry and key permissions.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use felix_control::Enrollment;
use felix_runtime::probe::Fix;
use felix_runtime::quic::crypto_provider;
use felix_wire::id::NodeId;
use felix_wire::text::host_port;
use rustls::RootCertStore;
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::parse_x509_certificate;

use super::{Row, Status};
use crate::node::config::Settings;
use crate::node::tls::{self, CertificateFiles, TlsError};
use crate::node::{enrollment, peers};

const DAY_S: i64 = 86_400;
/// A certificate gets a warning in the last third of its validity, but no earlier than this.
const WARNING_S: i64 = 30 * DAY_S;
const RENEW: &str =
    "start the broker and the control plane; if both are running, see why renewal fails in the broker's log";

type Chain = Vec<CertificateDer<'static>>;

pub(crate) fn check(configured: &Settings, ca_file: Option<&Path>) -> Vec<Row> {
    let (mut rows, mut settings, mut joined) = (Vec::new(), configured.clone(), None);
    if let Some(directory) = enrollment::directory(configured) {
        let row = |status, message| Row::new("identity", status, message);
        match enrollment::stored(configured, &directory) {
            Ok((node, None)) => rows.push(row(Status::Ok, format!("will join as {node} at the first start"))),
            Ok((node, Some(saved))) if saved.expires_at <= UnixTime::now().as_secs() => {
                rows.push(
                    row(Status::Warning, format!("the certificates of {node} have expired")).remedy(RENEW),
                );
            }
            Ok((node, Some(saved))) => {
                rows.push(row(Status::Ok, format!("joined as {node}")));
                (settings, joined) = (enrollment::settings(configured, &directory, &node), Some(saved));
            }
            Err(why) => rows.push(row(Status::Error, why).remedy(
                "check that the data directory is this broker's and that its user can read it; `felix node invite` creates a join token",
            )),
        }
    }
    // The control plane renews the certificates that the operator has not configured.
    let renew = |path: &Option<String>| if path.is_some() { "replace the certificate" } else { RENEW };
    let issuer = joined.as_ref().filter(|_| configured.tls_cert.is_none());
    rows.extend(client(&settings, ca_file, issuer, renew(&configured.tls_cert)));
    rows.extend(peer(&settings, renew(&configured.peer_cert)));
    for path in [&settings.tls_client_ca, &settings.peer_ca, &settings.controlplane_ca].into_iter().flatten()
    {
        // During a rotation, the file also holds a CA that is about to expire.
        let newest =
            read(Path::new(path)).map(|all| all.iter().filter_map(validity).max_by_key(|(_, end)| *end));
        rows.push(match newest {
            Ok(newest) => {
                expiry("ca", path, newest, "add a new CA to the file, and reissue the certificates")
            }
            Err(error) => unusable("ca", &error),
        });
    }
    let keys: BTreeSet<&String> = [&settings.tls_key, &settings.peer_key].into_iter().flatten().collect();
    rows.extend(keys.into_iter().filter_map(|key| exposed(Path::new(key))));
    if rows.is_empty() {
        rows.push(Row::new("tls_cert", Status::Skipped, "no certificate is configured"));
    }
    rows
}

fn read(path: &Path) -> Result<Chain, TlsError> {
    tls::parse_chain(path, &tls::read_bounded(path)?)
}

fn unusable(check: &'static str, error: &TlsError) -> Row {
    Row::new(check, Status::Error, error.to_string()).remedy(match error {
        TlsError::Read { .. } => "correct the path, or let the broker's user read the file",
        TlsError::Pair(_) => {
            "use the key that the certificate was issued for, and put that certificate first in its file"
        }
        _ => "replace the file",
    })
}

/// Checks the certificate that clients see.
fn client(settings: &Settings, ca_file: Option<&Path>, issuer: Option<&Enrollment>, renew: &str) -> Vec<Row> {
    let (Some(cert), Some(key)) = (&settings.tls_cert, &settings.tls_key) else { return Vec::new() };
    let chain = match CertificateFiles::load(Path::new(cert), Path::new(key), None)
        .and_then(|_| read(Path::new(cert)))
    {
        Ok(chain) => chain,
        Err(error) => return vec![unusable("tls_cert", &error)],
    };
    let roots = match (ca_file, issuer) {
        (Some(path), _) => Some(read(path)),
        (None, Some(saved)) => {
            Some(Ok(CertificateDer::pem_slice_iter(saved.authorities.brokers.as_bytes()).flatten().collect()))
        }
        (None, None) => None,
    };
    let mut rows = vec![expiry("tls_cert", cert, first_to_expire(&chain), renew)];
    if let Ok(leaf) = ParsedCertificate::try_from(&chain[0]) {
        rows.push(name(settings, &leaf, issuer.is_some()));
        rows.push(match roots {
            Some(Ok(roots)) => trust(&leaf, &chain[1..], roots),
            Some(Err(error)) => unusable("tls_chain", &error),
            None => Row::new("tls_chain", Status::Skipped, "pass --ca-file to verify the chain"),
        });
    }
    rows
}

fn name(settings: &Settings, leaf: &ParsedCertificate<'_>, renewed: bool) -> Row {
    let row = |status, message: String| Row::new("tls_name", status, message);
    let advertised = settings.client_advertise_addr.as_deref().and_then(|addr| host_port(addr, None).ok());
    let bound = Some(settings.quic_bind.ip()).filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_string());
    let Some(host) = advertised.map(|(host, _)| host.to_owned()).or(bound) else {
        return row(Status::Skipped, "the broker chooses its address at startup".to_owned());
    };
    let covers =
        |name: &str| ServerName::try_from(name).is_ok_and(|name| verify_server_name(leaf, &name).is_ok());
    // Clients that dial an IP address also accept `localhost`.
    if covers(&host) || host.parse::<std::net::IpAddr>().is_ok() && covers("localhost") {
        return row(Status::Ok, format!("clients that dial {host} accept the certificate"));
    }
    row(Status::Warning, format!("clients are sent to {host}, which the certificate does not name")).remedy(
        if renewed {
            "restart the broker, which then requests a new certificate"
        } else {
            "add that name to subjectAltName, or correct client_advertise_addr"
        },
    )
}

fn trust(leaf: &ParsedCertificate<'_>, intermediates: &[CertificateDer<'_>], authorities: Chain) -> Row {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities);
    let algorithms = crypto_provider().signature_verification_algorithms.all;
    match verify_server_cert_signed_by_trust_anchor(leaf, &roots, intermediates, UnixTime::now(), algorithms)
    {
        Ok(()) => Row::new("tls_chain", Status::Ok, "leads to a trusted CA"),
        Err(error) => Row::new("tls_chain", Status::Error, format!("clients would reject tls_cert: {error}"))
            .remedy(
                "append the intermediate certificates to tls_cert, or give clients the CA that issued it",
            ),
    }
}

/// Checks the certificate that other brokers see.
fn peer(settings: &Settings, renew: &str) -> Option<Row> {
    let cert = settings.peer_cert.as_ref()?;
    let node = NodeId::new(settings.node_id.as_deref()?).ok()?;
    Some(match peers::checked_chain(settings, &node)? {
        Ok(chain) => expiry("peer_cert", cert, first_to_expire(&chain), renew),
        Err(why) => {
            Row::new("peer_cert", Status::Error, why).remedy("correct peer_cert, peer_key or peer_ca")
        }
    })
}

/// The start and the end, in seconds since 1970.
fn validity(certificate: &CertificateDer<'_>) -> Option<(i64, i64)> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    Some((parsed.validity().not_before.timestamp(), parsed.validity().not_after.timestamp()))
}

fn first_to_expire(chain: &Chain) -> Option<(i64, i64)> {
    chain.iter().filter_map(validity).min_by_key(|(_, end)| *end)
}

fn expiry(check: &'static str, path: &str, validity: Option<(i64, i64)>, remedy: &str) -> Row {
    let Some((start, end)) = validity else {
        return Row::new(check, Status::Error, format!("{path} holds no valid certificate"))
            .remedy("replace the file");
    };
    let left = end - UnixTime::now().as_secs().cast_signed();
    let time = if left < 2 * DAY_S {
        format!("{:.1} hours", left as f64 / 3_600.0)
    } else {
        format!("{} days", left / DAY_S)
    };
    if left <= 0 {
        Row::new(check, Status::Error, format!("{path} has expired")).remedy(remedy)
    } else if left < WARNING_S.min((end - start) / 3) {
        Row::new(check, Status::Warning, format!("{path} expires in {time}")).remedy(remedy)
    } else {
        Row::new(check, Status::Ok, format!("{path} is valid for another {time}"))
    }
}

pub(crate) fn exposed(key: &Path) -> Option<Row> {
    key.metadata().ok().filter(|metadata| metadata.mode() & 0o004 != 0)?;
    let row = Row::new("private_key", Status::Warning, format!("{} is world-readable", key.display()));
    Some(Row {
        fix: Some(Fix::MakePrivate(key.to_owned())),
        ..row.remedy("let only the broker's user read it")
    })
}
