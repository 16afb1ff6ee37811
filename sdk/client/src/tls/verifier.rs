//! The name rule for a broker dialled by IP address: its certificate is for that address or for `localhost`.
//! Other Felix clients always verify `localhost`, so existing clusters have such certificates.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

/// Repeats the inner verifier's whole check with the name `localhost` when it fails for an IP address.
#[derive(Debug)]
pub(super) struct AddressOrLocalhost(pub(super) Arc<dyn ServerCertVerifier>);

impl ServerCertVerifier for AddressOrLocalhost {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify = |name: &ServerName<'_>| self.0.verify_server_cert(leaf, intermediates, name, ocsp, now);
        verify(name).or_else(|error| match (name, ServerName::try_from("localhost")) {
            (ServerName::IpAddress(_), Ok(localhost)) => verify(&localhost).map_err(|_| error),
            _ => Err(error),
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
