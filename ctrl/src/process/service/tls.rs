//! The instance's certificates: from files, or issued to itself by the cluster's CA. Scope: one per process.
//! Invariants: unusable files never replace working ones; a self-issued certificate is renewed halfway through its
//! lifetime and after each step of a CA rotation.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use felix_wire::text::read_pem;
use rcgen::{CertificateParams, KeyPair};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::sync::watch;

use super::front::Door;
use crate::access::ca::{Authority, Leaf, Purpose};
use crate::access::vault::fingerprint;
use crate::api::author::Peer;
use crate::clock;
use crate::process::config::Config;
use crate::process::plane::Settings;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// `None` until there is a certificate.
pub(crate) type ServerWatch = watch::Receiver<Option<Arc<ServerConfig>>>;
type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// What listeners and clients use.
#[derive(Clone)]
pub(crate) struct Tls {
    api: Option<ServerWatch>,
    peers: ServerWatch,
    /// For other instances.
    pub http: watch::Receiver<Option<reqwest::Client>>,
    /// Whether `tls_cert` and `tls_key` were replaced with files that cannot be used.
    pub unusable: watch::Receiver<bool>,
}

impl Tls {
    /// `None` for plain HTTP.
    pub(crate) fn server(&self, door: Door) -> Option<ServerWatch> {
        match door {
            Door::Api => self.api.clone(),
            Door::Peers => Some(self.peers.clone()),
            Door::Bootstrap | Door::Operations => None,
        }
    }
}

/// Keeps a [`Tls`] up to date.
pub(crate) struct Certificates {
    api: watch::Sender<Option<Arc<ServerConfig>>>,
    peers: watch::Sender<Option<Arc<ServerConfig>>>,
    http: watch::Sender<Option<reqwest::Client>>,
    /// The certificate and key, if the operator provides them.
    files: Option<[PathBuf; 2]>,
    files_seen: Vec<Vec<u8>>,
    unusable: watch::Sender<bool>,
    names: Vec<String>,
    ca_version: u64,
    renew_at: u64,
}

impl Certificates {
    pub(crate) fn new(config: &Config) -> Result<(Certificates, Tls), String> {
        let mut certificates = Certificates {
            api: watch::Sender::default(),
            peers: watch::Sender::default(),
            http: watch::Sender::default(),
            files: config.tls_cert.clone().zip(config.tls_key.clone()).map(Into::into),
            files_seen: Vec::new(),
            unusable: watch::Sender::default(),
            names: config.certificate_names(),
            ca_version: 0,
            renew_at: 0,
        };
        certificates.reload_files()?;
        let tls = Tls {
            api: config.serves_tls().then(|| certificates.api.subscribe()),
            peers: certificates.peers.subscribe(),
            http: certificates.http.subscribe(),
            unusable: certificates.unusable.subscribe(),
        };
        Ok((certificates, tls))
    }

    /// Uses `tls_cert` and `tls_key` if they have changed. An unusable pair is reported once.
    pub(crate) fn reload_files(&mut self) -> Result<(), String> {
        let Some([cert, key]) = &self.files else { return Ok(()) };
        let read = |path: &Path| read_pem(path).map_err(|error| format!("{}: {error}", path.display()));
        let found = [read(cert), read(key)];
        let seen = found.iter().map(|pem| pem.clone().unwrap_or_else(String::into_bytes)).collect();
        if std::mem::replace(&mut self.files_seen, seen) == self.files_seen {
            return Ok(());
        }
        let [chain, private] = found;
        self.unusable.send_replace(true);
        let (chain, is_replacement) = (chain?, self.api.borrow().is_some());
        let config = match is_replacement && has_expired(&chain) {
            true => Err("the certificate has expired".into()),
            false => server(&chain, &private?, WebPkiClientVerifier::no_client_auth()),
        };
        let config = config.map_err(|error| {
            format!("cannot use tls_cert {} with tls_key {}: {error}", cert.display(), key.display())
        })?;
        self.api.send_replace(Some(config));
        self.unusable.send_replace(false);
        Ok(())
    }

    pub(crate) fn has_own(&self) -> bool {
        self.ca_version > 0
    }

    /// Issues this instance a certificate if one is due.
    pub(crate) fn renew(&mut self, authority: &Authority, settings: &Settings) -> Outcome<()> {
        let (issued_at, lifetime_s) = (clock::wall().as_secs(), settings.certificate_ttl.as_secs());
        if authority.version == self.ca_version && issued_at < self.renew_at {
            return Ok(());
        }
        let (pair, names) =
            (KeyPair::generate()?, CertificateParams::new(self.names.clone())?.subject_alt_names);
        let leaf = Leaf {
            purpose: Purpose::ControlPlane,
            common_name: "felix-ctrl",
            names,
            issued_at,
            expires_at: issued_at + lifetime_s,
        };
        let (chain, key, public) =
            (authority.issue(&settings.vault, leaf, &pair)?, pair.serialize_pem(), authority.public());
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            CertificateDer::pem_slice_iter((public.peers + &public.controlplane).as_bytes()).flatten(),
        );
        let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), default_provider().into())
            .allow_unauthenticated();
        self.peers.send_replace(Some(server(chain.as_bytes(), key.as_bytes(), clients.build()?)?));
        if self.files.is_none() {
            self.api.send_replace(Some(server(
                chain.as_bytes(),
                key.as_bytes(),
                WebPkiClientVerifier::no_client_auth(),
            )?));
        }
        let identity = reqwest::Identity::from_pem((chain + &key).as_bytes())?;
        self.http.send_replace(Some(client(&public.controlplane)?.identity(identity).build()?));
        (self.ca_version, self.renew_at) = (authority.version, issued_at + lifetime_s / 2);
        Ok(())
    }
}

/// A client for the instances under this CA.
pub(crate) fn client(ca_pem: &str) -> reqwest::Result<reqwest::ClientBuilder> {
    let builder = reqwest::Client::builder()
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT);
    Ok(builder.tls_certs_only(reqwest::Certificate::from_pem_bundle(ca_pem.as_bytes())?))
}

fn server(chain: &[u8], key: &[u8], clients: Arc<dyn ClientCertVerifier>) -> Outcome<Arc<ServerConfig>> {
    let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<Vec<_>, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| "there is no private key in PEM")?;
    let builder = ServerConfig::builder_with_provider(default_provider().into())
        .with_safe_default_protocol_versions()?;
    Ok(Arc::new(builder.with_client_cert_verifier(clients).with_single_cert(chain, key)?))
}

fn has_expired(chain: &[u8]) -> bool {
    let Ok(leaf) = CertificateDer::from_pem_slice(chain) else { return false };
    let now = clock::wall().as_secs().cast_signed();
    x509_parser::parse_x509_certificate(&leaf)
        .is_ok_and(|(_, leaf)| leaf.validity().not_after.timestamp() < now)
}

/// Who a certificate belongs to. The handshake has verified it, and with it the name of its issuer.
pub(crate) fn identify(leaf: &CertificateDer<'_>) -> Option<Peer> {
    let (_, leaf) = x509_parser::parse_x509_certificate(leaf).ok()?;
    if leaf.issuer().iter_common_name().next()?.as_str().ok()?.starts_with(Purpose::ControlPlane.issuer()) {
        return Some(Peer::Instance);
    }
    Some(Peer::Broker {
        node_id: leaf.subject().iter_common_name().next()?.as_str().ok()?.to_owned(),
        key: fingerprint(&leaf.public_key().subject_public_key.data),
        expires_at: leaf.validity().not_after.timestamp().try_into().ok()?,
    })
}
