//! The servers that `postgres_url` names, and how their certificates are checked.
//! Invariants: plain text leaves the machine only under an explicit `sslmode`, which with a CA must be `disable`; TLS is never
//! used without verifying the chain.

use std::error::Error;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use rustls_platform_verifier::BuilderVerifierExt;
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode, TargetSessionAttrs};
use tokio_postgres_rustls::MakeRustlsConnect;

const INVALID: &str = "postgres_url: expected postgres://USER:PASSWORD@HOST/DATABASE, with sslmode disable, prefer, \
    require, verify-ca or verify-full";

/// How to reach the database.
#[derive(Clone)]
pub(crate) struct PostgresSettings {
    pub url: String,
    /// Replaces the system's CAs, and the URL's `sslrootcert`.
    pub ca_file: Option<PathBuf>,
}

pub(super) struct Target {
    /// One for each host, in the URL's order.
    pub servers: Vec<Config>,
    pub tls: MakeRustlsConnect,
}

/// The parameters of libpq that tokio-postgres lacks.
#[derive(Default)]
struct Verification {
    /// `sslmode=verify-ca`.
    any_name: bool,
    /// `sslrootcert`: a file, or `system`.
    roots: Option<String>,
    /// The URL has an `sslmode`.
    names_mode: bool,
}

impl Target {
    pub(super) fn new(settings: &PostgresSettings) -> Result<Target, String> {
        let (url, Verification { any_name, roots, names_mode }) = take_verification(&settings.url);
        let mut config: Config = url.parse().map_err(|_| INVALID)?;
        if settings.ca_file.is_some() || roots.is_some() {
            match config.get_ssl_mode() {
                SslMode::Disable => tracing::warn!("postgres_url has sslmode=disable, so its CA is not used"),
                _ => _ = config.ssl_mode(SslMode::Require),
            }
        }
        let ca_file = settings.ca_file.clone().or(roots.filter(|path| path != "system").map(PathBuf::from));
        if any_name && ca_file.is_none() {
            return Err(
                "postgres_url: sslmode=verify-ca accepts any host name, so it needs postgres_ca".into()
            );
        }
        let tls = tls(ca_file.as_deref(), config.get_ssl_mode(), any_name);
        let tls = MakeRustlsConnect::new(tls.map_err(|why| format!("postgres_ca: {why}"))?);
        let count = config.get_hosts().len().max(config.get_hostaddrs().len());
        let lengths = [config.get_hosts().len(), config.get_hostaddrs().len()];
        if lengths.iter().any(|length| ![0, count].contains(length))
            || ![0, 1, count].contains(&config.get_ports().len())
        {
            return Err("postgres_url: the numbers of hosts, host addresses and ports differ".into());
        }
        let mut servers = Vec::from_iter((0..count).map(|index| only_host(&config, index)));
        for server in &mut servers {
            if !names_mode && server.get_ssl_mode() == SslMode::Prefer && !is_local(server) {
                server.ssl_mode(SslMode::Require);
            }
        }
        Ok(Target { servers, tls })
    }
}

/// Whether the connection to a server stays on this machine.
fn is_local(server: &Config) -> bool {
    match (server.get_hostaddrs(), server.get_hosts()) {
        ([address], _) => address.is_loopback(),
        (_, [Host::Tcp(name)]) => {
            name == "localhost" || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        }
        (_, hosts) => matches!(hosts, [Host::Unix(_)]),
    }
}

/// Rewrites a URL or a list of `key=value` for tokio-postgres.
fn take_verification(url: &str) -> (String, Verification) {
    let (start, separator) = match url.starts_with("postgres://") || url.starts_with("postgresql://") {
        true => (url.rfind('?').map_or(url.len(), |at| at + 1), "&"),
        false => (0, " "),
    };
    let (mut kept, mut found) = (Vec::new(), Verification::default());
    for parameter in url[start..].split(separator) {
        found.names_mode |= parameter.starts_with("sslmode=");
        match parameter.split_once('=') {
            Some(("sslmode", mode @ ("verify-ca" | "verify-full"))) => {
                found.any_name = mode == "verify-ca";
                kept.push("sslmode=require");
            }
            Some(("sslrootcert", path)) => {
                found.roots =
                    Some(percent_encoding::percent_decode_str(path).decode_utf8_lossy().into_owned());
            }
            _ => kept.push(parameter),
        }
    }
    (format!("{}{}", &url[..start], kept.join(separator)), found)
}

/// A `Config` cannot lose a host, so this copies everything else.
fn only_host(all: &Config, index: usize) -> Config {
    let mut one = Config::new();
    match all.get_hosts().get(index) {
        Some(Host::Tcp(name)) => _ = one.host(name),
        Some(Host::Unix(path)) => _ = one.host_path(path),
        None => {}
    }
    all.get_hostaddrs().get(index).into_iter().for_each(|address| _ = one.hostaddr(*address));
    all.get_ports().get(index).or(all.get_ports().first()).into_iter().for_each(|port| _ = one.port(*port));
    all.get_user().into_iter().for_each(|user| _ = one.user(user));
    all.get_password().into_iter().for_each(|password| _ = one.password(password));
    all.get_dbname().into_iter().for_each(|name| _ = one.dbname(name));
    all.get_options().into_iter().for_each(|options| _ = one.options(options));
    all.get_tcp_user_timeout().into_iter().for_each(|timeout| _ = one.tcp_user_timeout(*timeout));
    all.get_keepalives_interval().into_iter().for_each(|interval| _ = one.keepalives_interval(interval));
    all.get_keepalives_retries().into_iter().for_each(|retries| _ = one.keepalives_retries(retries));
    one.keepalives(all.get_keepalives())
        .keepalives_idle(all.get_keepalives_idle())
        .ssl_mode(all.get_ssl_mode())
        .ssl_negotiation(all.get_ssl_negotiation())
        .channel_binding(all.get_channel_binding())
        .application_name("felix-ctrl")
        .target_session_attrs(TargetSessionAttrs::ReadWrite);
    one
}

fn tls(ca_file: Option<&Path>, mode: SslMode, any_name: bool) -> Result<ClientConfig, Box<dyn Error>> {
    let provider: Arc<CryptoProvider> = rustls::crypto::aws_lc_rs::default_provider().into();
    let builder =
        ClientConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions()?;
    let mut roots = RootCertStore::empty();
    match ca_file {
        Some(path) => {
            let pem =
                felix_wire::text::read_pem(path).map_err(|error| format!("{}: {error}", path.display()))?;
            CertificateDer::pem_slice_iter(&pem).flatten().try_for_each(|root| roots.add(root))?;
        }
        None if mode == SslMode::Disable => {}
        None => return Ok(builder.with_platform_verifier()?.with_no_client_auth()),
    }
    if !any_name {
        return Ok(builder.with_root_certificates(roots).with_no_client_auth());
    }
    let verifier = AnyName(WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build()?);
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth())
}

/// Accepts any certificate from the CA, for hosted databases whose certificates name no host.
#[derive(Debug)]
struct AnyName(Arc<WebPkiServerVerifier>);

impl ServerCertVerifier for AnyName {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        // The name is checked last, after the chain.
        match self.0.verify_server_cert(leaf, intermediates, name, ocsp, now) {
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(ServerCertVerified::assertion()),
            outcome => outcome,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_on_another_machine_needs_tls_unless_the_url_names_a_mode() {
        use SslMode::{Disable, Prefer, Require};
        let table: [(&str, &[SslMode]); 7] = [
            ("postgres://u@db.example/d", &[Require]),
            ("postgres://u@localhost,10.0.0.1,[::1]/d", &[Prefer, Require, Prefer]),
            ("host=localhost hostaddr=10.0.0.1", &[Require]),
            ("host=db.example hostaddr=127.0.0.1", &[Prefer]),
            ("host=/run/postgresql", &[Prefer]),
            ("postgres://u@db.example/d?sslmode=prefer", &[Prefer]),
            ("postgres://u@db.example/d?sslmode=disable", &[Disable]),
        ];
        for (url, expected) in table {
            let target = Target::new(&PostgresSettings { url: url.to_owned(), ca_file: None }).unwrap();
            assert_eq!(Vec::from_iter(target.servers.iter().map(Config::get_ssl_mode)), expected, "{url}");
        }
    }
}
