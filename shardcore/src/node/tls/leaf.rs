//! Checks a server certificate's dates and usage with the verifier that clients use.
//!
//! The broker does not know which CAs its clients trust. The verifier checks the leaf before it looks for an issuer, so
//! with no trusted CA a usable leaf fails with `UnknownIssuer` and any other with its own defect.

use std::time::Duration;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, RootCertStore};
use rustls_pki_types::{CertificateDer, UnixTime};

/// Why clients would reject a certificate.
#[derive(Debug, thiserror::Error)]
pub enum LeafError {
    #[error("expired {0} seconds ago; renew it, or correct the system clock")]
    Expired(u64),
    #[error("is not valid for another {0} seconds; wait, or correct the system clock")]
    NotYetValid(u64),
    #[error("cannot identify a server ({0}); issue one with CA:FALSE and extendedKeyUsage=serverAuth")]
    Usage(Error),
}

/// Returns when `leaf` expires, in seconds since 1970.
pub(crate) fn check(leaf: &CertificateDer<'_>, now_s: u64) -> Result<u64, LeafError> {
    let leaf = ParsedCertificate::try_from(leaf).map_err(LeafError::Usage)?;
    let verify = |at_s| {
        let at = UnixTime::since_unix_epoch(Duration::from_secs(at_s));
        verify_server_cert_signed_by_trust_anchor(&leaf, &RootCertStore::empty(), &[], at, &[])
    };
    let expires_s = match verify(u64::MAX) {
        Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
            not_after.as_secs()
        }
        _ => u64::MAX,
    };
    match verify(now_s) {
        Ok(()) | Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => Ok(expires_s),
        Err(Error::InvalidCertificate(CertificateError::NotValidYetContext { not_before, .. })) => {
            Err(LeafError::NotYetValid(not_before.as_secs().saturating_sub(now_s)))
        }
        Err(_) if expires_s < now_s => Err(LeafError::Expired(now_s - expires_s)),
        Err(error) => Err(LeafError::Usage(error)),
    }
}
