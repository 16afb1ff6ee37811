//! The broker's certificate: loaded from files that are reread when they change, or generated for loopback.
//! Scope: per process, on the admin thread.
//! Owns: the certificate files' last good content.
//! Invariants: a pair that clients would reject never replaces one that works; a pair is reported as bad once.
//! Not here: TLS settings (`runtime::quic`), notifying the cores (`links`).

mod leaf;
#[cfg(test)]
mod tests;
mod watch;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use felix_runtime::quic::{crypto_provider, harden_server, server_tls};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, UnixTime};

use self::leaf::LeafError;
pub(crate) use self::watch::FileWatch;

/// Why there is no server configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{path}: {error}")]
    Read { path: PathBuf, error: io::Error },
    #[error("{path}: no usable {what} in it: {reason}")]
    Pem { path: PathBuf, what: &'static str, reason: String },
    #[error("cannot use tls_cert with tls_key: {0}")]
    Pair(#[from] rustls::Error),
    #[error("tls_cert {path}: the certificate {error}")]
    Leaf { path: PathBuf, error: LeafError },
    #[error("cannot generate a certificate: {0}")]
    Generate(#[from] rcgen::Error),
}

/// The names that the generated certificate is valid for.
const GENERATED_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A certificate that the broker generated, for development on loopback only.
pub(crate) struct Generated {
    pub config: Arc<ServerConfig>,
    /// The certificate that a client must trust.
    pub pem: String,
}

/// Generates a self-signed `localhost` leaf that cannot sign other certificates, with a new key.
///
/// # Errors
/// When the random source or the crypto library fails.
pub(crate) fn generate() -> Result<Generated, TlsError> {
    let mut params = CertificateParams::new(GENERATED_NAMES.map(str::to_owned).to_vec())?;
    params.distinguished_name.push(DnType::CommonName, "Felix development broker");
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages.push(KeyUsagePurpose::DigitalSignature);
    params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    let key = KeyPair::generate()?;
    let certificate = params.self_signed(&key)?;
    let pem = certificate.pem();
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let config = Arc::new(server_tls(vec![certificate.der().clone()], key)?);
    Ok(Generated { config, pem })
}

/// The certificate and key files, and their last contents.
pub(crate) struct CertificateFiles {
    cert: PathBuf,
    key: PathBuf,
    /// Clients must present a certificate from one of these CAs.
    client_ca: Option<PathBuf>,
    /// The contents last read, usable or not.
    seen: Option<Pems>,
    /// Whether those contents were unusable, and whether the last read failed.
    rejected: bool,
    unreadable: bool,
    expires_at: u64,
}

#[derive(PartialEq)]
struct Pems {
    chain: Vec<u8>,
    key: Vec<u8>,
    client_ca: Vec<u8>,
}

impl CertificateFiles {
    /// Reads the pair.
    ///
    /// # Errors
    /// A file is unreadable or holds no certificate or key, or the key belongs to another certificate.
    pub(crate) fn load(
        cert: &Path,
        key: &Path,
        client_ca: Option<&Path>,
    ) -> Result<(CertificateFiles, Arc<ServerConfig>), TlsError> {
        let mut files = CertificateFiles {
            cert: cert.to_owned(),
            key: key.to_owned(),
            client_ca: client_ca.map(Path::to_owned),
            seen: None,
            rejected: false,
            unreadable: false,
            expires_at: 0,
        };
        let pems = files.read()?;
        let config = files.configure(&pems)?;
        files.seen = Some(pems);
        Ok((files, config))
    }

    /// Rereads the pair. Returns `None` if nothing has changed since the last read.
    ///
    /// # Errors
    /// As for `load`. A bad pair is not reported again until it changes, and the current pair stays in use.
    pub(crate) fn reload(&mut self) -> Result<Option<Arc<ServerConfig>>, TlsError> {
        let pems = self.read();
        self.unreadable = pems.is_err();
        let pems = pems?;
        if self.seen.as_ref() == Some(&pems) {
            return Ok(None);
        }
        let config = self.configure(&pems);
        // A certificate that is installed early is retried until it becomes valid.
        let is_early = matches!(config, Err(TlsError::Leaf { error: LeafError::NotYetValid(_), .. }));
        (self.seen, self.rejected) = (Some(pems).filter(|_| !is_early), config.is_err());
        config.map(Some)
    }

    /// Whether the files are not the ones in use, so that a restart would fail.
    pub(crate) fn is_unusable(&self) -> bool {
        self.rejected || self.unreadable
    }

    /// When the certificate in use expires, in seconds since 1970.
    pub(crate) fn expires_at(&self) -> u64 {
        self.expires_at
    }

    /// The directories to watch: those of both files, because a mounted secret is updated by replacing a link next to
    /// them.
    pub(crate) fn folders(&self) -> Vec<PathBuf> {
        let mut folders: Vec<PathBuf> =
            [&self.cert, &self.key].into_iter().chain(&self.client_ca).map(|path| parent(path)).collect();
        folders.dedup();
        folders
    }

    fn read(&self) -> Result<Pems, TlsError> {
        let client_ca = self.client_ca.as_deref().map(read_bounded).transpose()?.unwrap_or_default();
        Ok(Pems { chain: read_bounded(&self.cert)?, key: read_bounded(&self.key)?, client_ca })
    }

    fn configure(&mut self, pems: &Pems) -> Result<Arc<ServerConfig>, TlsError> {
        let chain = parse_chain(&self.cert, &pems.chain)?;
        let key = parse_key(&self.key, &pems.key)?;
        let expires_at = leaf::check(&chain[0], UnixTime::now().as_secs())
            .map_err(|error| TlsError::Leaf { path: self.cert.clone(), error })?;
        let mut config = server_tls(chain, key)?;
        if let Some(path) = &self.client_ca {
            config = require_client_certificates(&config, path, &pems.client_ca)?;
        }
        self.expires_at = expires_at;
        Ok(Arc::new(config))
    }
}

fn require_client_certificates(
    open: &ServerConfig,
    path: &Path,
    pem: &[u8],
) -> Result<ServerConfig, TlsError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(parse_chain(path, pem)?);
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), crypto_provider())
        .build()
        .map_err(|error| TlsError::Pem {
            path: path.to_owned(),
            what: "CA certificate",
            reason: error.to_string(),
        })?;
    let mut config = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::clone(&open.cert_resolver));
    harden_server(&mut config);
    config.alpn_protocols.clone_from(&open.alpn_protocols);
    Ok(config)
}

/// The certificates in the content of a PEM file; at least one.
pub(crate) fn parse_chain(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let reason = match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(chain) if chain.is_empty() => "no CERTIFICATE section".to_owned(),
        Ok(chain) => return Ok(chain),
        Err(error) => error.to_string(),
    };
    Err(TlsError::Pem { path: path.to_owned(), what: "certificate", reason })
}

/// The first private key in the content of a PEM file.
pub(crate) fn parse_key(path: &Path, pem: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|error| TlsError::Pem {
        path: path.to_owned(),
        what: "private key",
        reason: error.to_string(),
    })
}

/// The directory of a file.
pub(crate) fn parent(path: &Path) -> PathBuf {
    match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder.to_owned(),
        _ => PathBuf::from("."),
    }
}

/// The content of a PEM file.
pub(crate) fn read_bounded(path: &Path) -> Result<Vec<u8>, TlsError> {
    felix_wire::text::read_pem(path).map_err(|error| TlsError::Read { path: path.to_owned(), error })
}
