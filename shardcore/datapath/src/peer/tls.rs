//! Mutual TLS between brokers. A certificate proves a node id by having it as a DNS name. Scope: values.
//! Not here: reading the files (`node::peers`).

use std::sync::Arc;

use felix_runtime::quic::{client_tls, crypto_provider, harden_server};
use felix_wire::id::NodeId;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{Error, RootCertStore, ServerConfig};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};

use crate::admin_messages::PeerTls;

pub(super) const ALPN: &[u8] = b"felix-peer";

/// A broker's certificate and key, and the CAs that it trusts.
pub struct PeerIdentity {
    /// Leaf first.
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
    pub roots: Vec<CertificateDer<'static>>,
}

impl PeerIdentity {
    /// Applies the checks that other brokers will apply to `node`, in both directions.
    ///
    /// # Errors
    /// Why they would reject the certificate.
    pub fn verify(&self, node: &NodeId, now: UnixTime) -> Result<(), Error> {
        let (leaf, rest) = self.chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        let servers = WebPkiServerVerifier::builder_with_provider(self.store()?, crypto_provider());
        servers.build().map_err(general)?.verify_server_cert(leaf, rest, &name(node)?, &[], now)?;
        self.client_verifier()?.verify_client_cert(leaf, rest, now).map(drop)
    }

    /// # Errors
    /// The key does not match the certificate, or a certificate does not parse.
    pub fn tls(&self) -> Result<PeerTls, Error> {
        let key = CertifiedKey::from_der(self.chain.clone(), self.key.clone_key(), &crypto_provider())?;
        let ours = Arc::new(SingleCertAndKey::from(key));
        let mut server = ServerConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(self.client_verifier()?)
            .with_cert_resolver(ours.clone());
        harden_server(&mut server);
        server.alpn_protocols = vec![ALPN.to_vec()];
        let mut client = client_tls(&self.roots, &[ALPN])?;
        client.client_auth_cert_resolver = ours;
        Ok(PeerTls { server: Arc::new(server), client: Arc::new(client) })
    }

    fn store(&self) -> Result<Arc<RootCertStore>, Error> {
        let mut store = RootCertStore::empty();
        self.roots.iter().try_for_each(|root| store.add(root.clone()))?;
        Ok(Arc::new(store))
    }

    fn client_verifier(&self) -> Result<Arc<dyn ClientCertVerifier>, Error> {
        WebPkiClientVerifier::builder_with_provider(self.store()?, crypto_provider()).build().map_err(general)
    }
}

/// Checks that a chain, which the handshake has verified, belongs to `node`.
pub(super) fn check_name(chain: &[CertificateDer<'_>], node: &NodeId) -> Result<(), Error> {
    let leaf = chain.first().ok_or(Error::NoCertificatesPresented)?;
    verify_server_name(&ParsedCertificate::try_from(leaf)?, &name(node)?)
}

fn name(node: &NodeId) -> Result<ServerName<'_>, Error> {
    ServerName::try_from(node.as_str()).map_err(|_| Error::UnsupportedNameType)
}

fn general(error: impl ToString) -> Error {
    Error::General(error.to_string())
}
