//! The cluster's certificate authorities, as one stored row.
//! Invariants: each purpose has its own CA, so a broker's certificate cannot pass for the control plane's; a new CA signs
//! only after it is trusted everywhere, and an old one is dropped only after its certificates were replaced.
//! Not here: who may get a certificate (`join`, `api`).

use felix_control::Authorities;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

use crate::access::tokens::SigningError;
use crate::access::vault::{Vault, VaultError};

const CA_LIFETIME_S: u64 = 10 * 365 * 86_400;
/// Allows for clocks that are behind.
const BACKDATE_S: u64 = 3_600;

/// What a certificate is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// An instance, towards clients, brokers and other instances.
    ControlPlane,
    /// A broker, towards clients.
    Broker,
    /// A broker, towards other brokers and the control plane.
    Peer,
    Client,
}

impl Purpose {
    /// How the name of its CA starts.
    pub(crate) fn issuer(self) -> &'static str {
        match self {
            Purpose::ControlPlane => "Felix control plane CA",
            Purpose::Broker => "Felix broker CA",
            Purpose::Peer => "Felix peer CA",
            Purpose::Client => "Felix client CA",
        }
    }
}

/// The cluster's CAs with their private keys.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Authority {
    pub version: u64,
    pub changed_at: u64,
    current: Generation,
    next: Option<Generation>,
    previous: Option<Generation>,
}

/// One CA for each purpose.
type Generation = [Ca; 4];

#[derive(Clone, Serialize, Deserialize, JsonSchema)]
struct Ca {
    certificate: String,
    key: String,
}

/// The contents of a new certificate. Times are seconds since 1970.
pub(crate) struct Leaf<'a> {
    pub purpose: Purpose,
    pub common_name: &'a str,
    pub names: Vec<SanType>,
    pub issued_at: u64,
    pub expires_at: u64,
}

impl Authority {
    pub(crate) fn generate(vault: &Vault, now: u64) -> Result<Authority, SigningError> {
        Ok(Authority {
            version: 1,
            changed_at: now,
            current: generation(vault, now)?,
            next: None,
            previous: None,
        })
    }

    /// Takes the next of the three steps of a rotation.
    pub(crate) fn rotate(&mut self, vault: &Vault, now: u64) -> Result<(), SigningError> {
        if let Some(next) = self.next.take() {
            self.previous = Some(std::mem::replace(&mut self.current, next));
        } else if self.previous.take().is_none() {
            self.next = Some(generation(vault, now)?);
        }
        (self.version, self.changed_at) = (self.version + 1, now);
        Ok(())
    }

    /// Encrypts the private keys. Returns whether any changed.
    pub(crate) fn seal(&mut self, vault: &Vault) -> Result<bool, VaultError> {
        let others = self.next.iter_mut().chain(&mut self.previous).flatten();
        self.current
            .iter_mut()
            .chain(others)
            .try_fold(false, |changed, ca| Ok(vault.seal(&mut ca.key)? | changed))
    }

    /// The certificates to trust.
    pub(crate) fn public(&self) -> Authorities {
        let all = || [&self.current].into_iter().chain(&self.next).chain(&self.previous);
        let bundle = |purpose: Purpose| all().map(|cas| cas[purpose as usize].certificate.as_str()).collect();
        let state = match (&self.next, &self.previous) {
            (Some(_), _) => "staged",
            (_, Some(_)) => "activated",
            _ => "stable",
        };
        Authorities {
            version: self.version,
            state: state.to_owned(),
            controlplane: bundle(Purpose::ControlPlane),
            brokers: bundle(Purpose::Broker),
            peers: bundle(Purpose::Peer),
            clients: bundle(Purpose::Client),
        }
    }

    /// Returns a certificate for `key` as PEM.
    pub(crate) fn issue(
        &self,
        vault: &Vault,
        leaf: Leaf<'_>,
        key: &impl PublicKeyData,
    ) -> Result<String, SigningError> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let ca = &self.current[leaf.purpose as usize];
        let issuer = Issuer::from_ca_cert_pem(&ca.certificate, KeyPair::from_pem(&vault.open(&ca.key)?)?)?;
        let mut params = params(leaf.common_name, leaf.issued_at, leaf.expires_at);
        params.subject_alt_names = leaf.names;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match leaf.purpose {
            Purpose::ControlPlane | Purpose::Peer => vec![ServerAuth, ClientAuth],
            Purpose::Broker => vec![ServerAuth],
            Purpose::Client => vec![ClientAuth],
        };
        Ok(params.signed_by(key, &issuer)?.pem())
    }
}

fn generation(vault: &Vault, now: u64) -> Result<Generation, SigningError> {
    let serial: u32 = rand::random();
    let ca = |purpose: Purpose| {
        let mut params = params(&format!("{} {serial:08x}", purpose.issuer()), now, now + CA_LIFETIME_S);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let pair = KeyPair::generate()?;
        let mut key = pair.serialize_pem();
        vault.seal(&mut key)?;
        Ok::<_, SigningError>(Ca { certificate: params.self_signed(&pair)?.pem(), key })
    };
    Ok([ca(Purpose::ControlPlane)?, ca(Purpose::Broker)?, ca(Purpose::Peer)?, ca(Purpose::Client)?])
}

fn params(common_name: &str, from: u64, until: u64) -> CertificateParams {
    let at = |seconds| OffsetDateTime::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.serial_number = Some(rand::random::<[u8; 16]>().to_vec().into());
    (params.not_before, params.not_after) = (at(from.saturating_sub(BACKDATE_S)), at(until));
    params
}
