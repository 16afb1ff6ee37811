//! The gateway's own certificate. Invariants: unusable files never replace working ones.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use felix_sdk_client::internal::{CertificateFiles, default_provider};
use felix_sdk_tools::output::remark;
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio_rustls::TlsAcceptor;

#[derive(Debug)]
pub struct Certificate {
    files: CertificateFiles,
    current: Mutex<Current>,
}

#[derive(Debug)]
struct Current {
    key: Arc<CertifiedKey>,
    /// Why the files cannot be used now.
    failure: Option<String>,
}

impl Certificate {
    pub fn load(chain: &Path, key: Option<&PathBuf>) -> Result<Arc<Certificate>, String> {
        let files =
            CertificateFiles { chain: chain.to_owned(), key: key.map_or(chain, |key| key).to_owned() };
        let key = Arc::new(files.load().map_err(|why| format!("cannot use the certificate {why}"))?);
        Ok(Arc::new(Certificate { files, current: Mutex::new(Current { key, failure: None }) }))
    }

    pub fn acceptor(self: &Arc<Self>) -> Result<TlsAcceptor, String> {
        let builder = ServerConfig::builder_with_provider(default_provider().into());
        let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
        Ok(Arc::new(builder.with_no_client_auth().with_cert_resolver(self.clone())).into())
    }

    /// Rereads the files, and reports each failure once.
    pub fn reload(&self) {
        match self.files.load() {
            Ok(key) => *self.lock() = Current { key: Arc::new(key), failure: None },
            Err(why) if self.lock().failure.replace(why.clone()).as_ref() != Some(&why) => {
                remark(&format!("warning: keeping the previous certificate, because of {why}"));
            }
            Err(_) => {}
        }
    }

    fn lock(&self) -> MutexGuard<'_, Current> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ResolvesServerCert for Certificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.lock().key.clone())
    }
}
