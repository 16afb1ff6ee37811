//! The development certificate authorities and the brokers' certificates. Scope: per `felix dev`.
//! Owns: the files under `tls/`.
//! Invariants: the CA survives restarts, so clients keep trusting it; the leaf is reissued at each start and after two
//! thirds of its lifetime, cannot sign certificates, and is valid for localhost, 127.0.0.1 and ::1; keys are 0600.

use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use felix_sdk_tools::failure::{Failure, Outcome};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};

use super::folder::{Folder, file_failure, write_private};
use super::node::Node;

const AUTHORITY_NAME: &str = "Felix development authority";
const LEAF_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
const DAY: Duration = Duration::from_secs(86_400);
const AUTHORITY_DAYS: u32 = 3_650;
const LEAF_DAYS: u32 = 90;
/// Clocks of clients may be behind ours.
const BACKDATED_DAYS: u32 = 1;

/// Where the files are.
#[derive(Clone, Debug)]
pub struct Certificates {
    /// What clients have to trust.
    pub ca_file: PathBuf,
    pub leaf_file: PathBuf,
    pub leaf_key_file: PathBuf,
    ca_key_file: PathBuf,
    /// The broker that the leaf identifies to its peers; `None` for the leaf that clients see.
    peer: Option<Node>,
}

impl Certificates {
    /// Creates the CA if it is missing, and issues a new leaf.
    ///
    /// # Errors `Other` if a file cannot be read or written, or the CA is invalid.
    pub fn prepare(folder: &Folder) -> Outcome<Certificates> {
        Self::create(Certificates {
            ca_file: folder.tls_file("ca.pem"),
            ca_key_file: folder.tls_file("ca-key.pem"),
            leaf_file: folder.tls_file("broker.pem"),
            leaf_key_file: folder.tls_file("broker-key.pem"),
            peer: None,
        })
    }

    /// The same for a broker's peer links, which have an authority of their own.
    ///
    /// # Errors
    /// As [`Certificates::prepare`].
    pub fn prepare_peer(folder: &Folder, node: Node) -> Outcome<Certificates> {
        Self::create(Certificates {
            ca_file: folder.tls_file("peer-ca.pem"),
            ca_key_file: folder.tls_file("peer-ca-key.pem"),
            leaf_file: folder.tls_file(&format!("{}.pem", node.id())),
            leaf_key_file: folder.tls_file(&format!("{}-key.pem", node.id())),
            peer: Some(node),
        })
    }

    fn create(files: Certificates) -> Outcome<Certificates> {
        if !(files.ca_file.exists() && files.ca_key_file.exists()) {
            let key = KeyPair::generate().map_err(failed)?;
            let certificate = authority_params()?.self_signed(&key).map_err(failed)?;
            // Write the certificate last: its presence marks the CA as complete.
            write_private(&files.ca_key_file, &key.serialize_pem())?;
            write_private(&files.ca_file, &certificate.pem())?;
        }
        files.renew_leaf()?;
        Ok(files)
    }

    /// Issues a new leaf, which the broker reloads automatically.
    ///
    /// # Errors
    /// As [`Certificates::prepare`].
    pub fn renew_leaf(&self) -> Outcome {
        let pem = std::fs::read_to_string(&self.ca_key_file).map_err(file_failure(&self.ca_key_file))?;
        let key = KeyPair::from_pem(&pem).map_err(|error| {
            Failure::other(format!(
                "{} is not a valid key ({error}); remove its directory to generate a new CA",
                self.ca_key_file.display()
            ))
        })?;
        let issuer = Issuer::new(authority_params()?, key);
        let leaf_key = KeyPair::generate().map_err(failed)?;
        let leaf = leaf_params(self.peer)?.signed_by(&leaf_key, &issuer).map_err(failed)?;
        // The broker treats a mismatched pair as a replacement in progress, and tries again.
        write_private(&self.leaf_key_file, &leaf_key.serialize_pem())?;
        write_private(&self.leaf_file, &leaf.pem())
    }

    /// How long a leaf is used.
    pub fn renew_after() -> Duration {
        DAY * LEAF_DAYS / 3 * 2
    }
}

fn authority_params() -> Outcome<CertificateParams> {
    let mut params = CertificateParams::new(Vec::new()).map_err(failed)?;
    params.distinguished_name.push(DnType::CommonName, AUTHORITY_NAME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    valid_for(&mut params, AUTHORITY_DAYS);
    Ok(params)
}

fn leaf_params(peer: Option<Node>) -> Outcome<CertificateParams> {
    let names = peer.map_or_else(|| LEAF_NAMES.map(str::to_owned).to_vec(), |node| vec![node.id()]);
    let mut params = CertificateParams::new(names).map_err(failed)?;
    params.distinguished_name.push(DnType::CommonName, "Felix development broker");
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.extended_key_usages.extend(peer.map(|_| ExtendedKeyUsagePurpose::ClientAuth));
    params.use_authority_key_identifier_extension = true;
    valid_for(&mut params, LEAF_DAYS);
    Ok(params)
}

fn valid_for(params: &mut CertificateParams, days: u32) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let today = (now.as_secs() / DAY.as_secs()) as u32;
    set_validity(params, today.saturating_sub(BACKDATED_DAYS)..today + days);
}

/// `days` are counted from 1970-01-01.
fn set_validity(params: &mut CertificateParams, days: Range<u32>) {
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + DAY * days.start;
    params.not_after = epoch + DAY * days.end;
}

fn failed(error: rcgen::Error) -> Failure {
    Failure::other(format!("cannot create a certificate: {error}"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier;
    use rustls_pki_types::pem::PemObject;
    use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

    use super::*;

    #[test]
    fn days_become_dates() {
        for (days, (year, month, day)) in [
            (0, (1970, 1, 1)),
            (59, (1970, 3, 1)),
            (11_016, (2000, 2, 29)),
            (20_787, (2026, 11, 30)),
            (47_540, (2100, 2, 28)),
            (47_541, (2100, 3, 1)),
        ] {
            let mut params = CertificateParams::default();
            set_validity(&mut params, days..days);
            assert_eq!([params.not_before, params.not_after], [date_time_ymd(year, month, day); 2]);
        }
    }

    #[test]
    fn a_leaf_of_a_later_start_is_trusted_by_the_first_authority_and_can_sign_nothing() {
        let temporary = tempfile::tempdir().unwrap();
        let folder = Folder::open(temporary.path()).unwrap();
        let first = Certificates::prepare(&folder).unwrap();
        let authority = std::fs::read(&first.ca_file).unwrap();
        let leaf = std::fs::read(&first.leaf_file).unwrap();
        let second = Certificates::prepare(&folder).unwrap();
        assert_eq!(std::fs::read(&second.ca_file).unwrap(), authority);
        assert_ne!(std::fs::read(&second.leaf_file).unwrap(), leaf);
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(&authority).unwrap()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build().unwrap();
        let verify = |name: &'static str| {
            let leaf = CertificateDer::from_pem_file(&second.leaf_file).unwrap();
            let name = ServerName::try_from(name).unwrap();
            verifier.verify_server_cert(&leaf, &[], &name, &[], UnixTime::now())
        };
        for name in LEAF_NAMES {
            assert!(verify(name).is_ok(), "{name}");
        }
        assert!(verify("example.org").is_err());
    }

    #[test]
    fn a_broken_ca_is_reported_with_a_remedy() {
        let temporary = tempfile::tempdir().unwrap();
        let folder = Folder::open(temporary.path()).unwrap();
        let files = Certificates::prepare(&folder).unwrap();
        std::fs::write(&files.ca_key_file, "nonsense").unwrap();
        assert!(Certificates::prepare(&folder).unwrap_err().message.contains("remove"));
    }
}
