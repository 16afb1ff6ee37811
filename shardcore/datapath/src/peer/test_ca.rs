//! Issues peer certificates for tests and the simulator. Their sizes depend only on the name, so runs repeat.

use std::sync::OnceLock;

use felix_wire::id::NodeId;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, PKCS_ED25519};

use super::{PeerIdentity, PeerTls};

/// A certificate authority for tests. Its methods panic if the machine cannot generate keys.
pub struct TestCa(CertifiedIssuer<'static, KeyPair>);

impl TestCa {
    /// The CA that the whole process shares.
    pub fn get() -> &'static TestCa {
        static SHARED: OnceLock<TestCa> = OnceLock::new();
        SHARED.get_or_init(|| TestCa::new("peers"))
    }

    /// Another CA.
    pub fn new(name: &str) -> TestCa {
        let mut params = params(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        TestCa(CertifiedIssuer::self_signed(params, key()).expect("a CA"))
    }

    /// A new certificate for `node`.
    pub fn identity(&self, node: &NodeId) -> PeerIdentity {
        let key = key();
        let leaf = params(node.as_str()).signed_by(&key, &self.0).expect("a certificate");
        PeerIdentity { chain: vec![leaf.into()], key: key.into(), roots: vec![self.0.der().clone()] }
    }

    /// The settings of `node`.
    pub fn tls(&self, node: &NodeId) -> PeerTls {
        self.identity(node).tls().expect("a matching key")
    }
}

fn key() -> KeyPair {
    KeyPair::generate_for(&PKCS_ED25519).expect("a key")
}

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new([name.to_owned()]).expect("a DNS name");
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(1.into());
    params
}
