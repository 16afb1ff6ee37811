//! A certificate and its key on disk. A client reads them for each handshake, so a renewed one needs no restart.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

#[derive(Clone, Debug)]
pub struct CertificateFiles {
    pub chain: PathBuf,
    pub key: PathBuf,
}

impl CertificateFiles {
    pub fn load(&self) -> Result<CertifiedKey, String> {
        let invalid = |path: &Path, why: String| format!("{}: {why}", path.display());
        let read = |path| felix_wire::text::read_pem(path).map_err(|error| invalid(path, error.to_string()));
        let chain = CertificateDer::pem_slice_iter(&read(&self.chain)?).flatten().collect();
        let key = PrivateKeyDer::from_pem_slice(&read(&self.key)?)
            .map_err(|_| invalid(&self.key, "it has no private key".to_owned()))?;
        CertifiedKey::from_der(chain, key, &crate::tls::default_provider())
            .map_err(|error| invalid(&self.chain, error.to_string()))
    }
}

impl ResolvesClientCert for CertificateFiles {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.load().ok().map(Arc::new)
    }

    fn has_certs(&self) -> bool {
        true
    }
}
