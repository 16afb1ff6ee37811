//! The listener for other brokers, and its certificate files. Scope: per process, on the admin thread.
//! Invariants: a certificate that other brokers would reject stops the start, and never replaces one that works.

use std::net::SocketAddr;
use std::path::Path;

use felix_control::NodeSpec;
use felix_datapath::peer::{PeerIdentity, PeerTls};
use felix_datapath::turn::PeerListener;
use felix_runtime::udp::{PortSocket, ReusePortGroup, Steering};
use felix_wire::id::NodeId;
use rustls::{CertificateError, Error, RootCertStore};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::NodeError;
use super::config::Settings;
use super::tls::{self, FileWatch};

/// What a broker with peer settings starts with. Without them, everything is empty.
#[derive(Default)]
pub(crate) struct PeerSetup {
    addr: Option<SocketAddr>,
    /// In core order.
    pub listeners: Vec<PeerListener>,
    pub certificate: Option<PeerCertificate>,
}

/// The peer certificate, key and CA, which are reread when they change.
pub(crate) struct PeerCertificate {
    pub watch: FileWatch,
    files: Files,
    in_use: PeerIdentity,
    /// The last reload failed.
    pub unusable: bool,
}

struct Files {
    node: NodeId,
    cert: String,
    key: String,
    ca: String,
}

impl PeerSetup {
    /// Checks the certificate and binds the port.
    ///
    /// # Errors
    /// Names the setting that cannot be used.
    pub(crate) fn open(settings: &Settings, node: &NodeId, cores: u16) -> Result<PeerSetup, NodeError> {
        let Settings { peer_cert: Some(cert), peer_key: Some(key), peer_ca: Some(ca), .. } = settings.clone()
        else {
            return Ok(PeerSetup::default());
        };
        let watch = FileWatch::start(&[&cert, &key, &ca].map(|path| tls::parent(Path::new(path))));
        let files = Files { node: node.clone(), cert, key, ca };
        let in_use = files.read().map_err(NodeError::Peers)?;
        let tls = files.check(&in_use).map_err(NodeError::Peers)?;
        let (group, own) =
            bind(settings, cores).map_err(|error| NodeError::Peers(format!("peer_bind: {error}")))?;
        tracing::info!(peer_addr = %group.local_addr, "listening for other brokers");
        Ok(PeerSetup {
            addr: Some(group.local_addr),
            listeners: group
                .sockets
                .into_iter()
                .zip(own)
                .map(|(socket, own)| PeerListener { socket, own, tls: tls.clone() })
                .collect(),
            certificate: Some(PeerCertificate { watch, files, in_use, unusable: false }),
        })
    }

    /// Advertises the bound peer address, unless another is configured.
    pub(crate) fn advertise(&self, settings: &Settings, spec: &mut NodeSpec) {
        if let (Some(addr), None) = (self.addr, &settings.node_advertise_addr) {
            spec.advertise_addr = addr.to_string();
        }
    }
}

/// Returns the peer certificate's chain if startup would accept it, or `None` without peer settings.
pub(crate) fn checked_chain(
    settings: &Settings,
    node: &NodeId,
) -> Option<Result<Vec<CertificateDer<'static>>, String>> {
    let Settings { peer_cert, peer_key, peer_ca, .. } = settings.clone();
    let files = Files { node: node.clone(), cert: peer_cert?, key: peer_key?, ca: peer_ca? };
    Some(files.read().and_then(|identity| files.check(&identity).map(|_| identity.chain)))
}

/// Binds the peer port, and for each core a port that the kernel chooses. Networks limit the rate of a flow, and a NIC
/// hands each flow to one queue.
fn bind(
    settings: &Settings,
    cores: u16,
) -> Result<(ReusePortGroup, Vec<PortSocket>), Box<dyn std::error::Error>> {
    let buffers = super::start::buffers(settings);
    let group = ReusePortGroup::bind(settings.peer_bind, cores, buffers)?;
    if group.steering == Steering::PerCorePorts {
        return Err("this kernel cannot share a port between cores; set `cores` to one CPU".into());
    }
    let mut any_port = group.local_addr;
    any_port.set_port(0);
    let own = ReusePortGroup::bind_per_core(any_port, cores, buffers)?.sockets;
    group.sockets.iter().chain(&own).try_for_each(|socket| socket.queue_errors())?;
    Ok((group, own))
}

impl PeerCertificate {
    /// Rereads the files, and returns new settings if they have changed and are usable.
    pub(crate) fn reload(&mut self) -> Option<PeerTls> {
        let warn = |error: &String| {
            tracing::warn!(error, "cannot use the peer certificate files; keeping the loaded ones")
        };
        let checked = self.files.read().and_then(|identity| Ok((self.files.check(&identity)?, identity)));
        self.unusable = checked.is_err();
        let (tls, identity) = checked.inspect_err(warn).ok()?;
        (identity.chain != self.in_use.chain || identity.roots != self.in_use.roots).then(|| {
            tracing::info!("peer certificate replaced; open links stay");
            self.in_use = identity;
            tls
        })
    }
}

impl Files {
    fn read(&self) -> Result<PeerIdentity, String> {
        let [cert, key, ca] = [&self.cert, &self.key, &self.ca].map(Path::new);
        let chain = |path| tls::parse_chain(path, &tls::read_bounded(path)?);
        let key = tls::read_bounded(key).and_then(|pem| tls::parse_key(key, &pem));
        Ok(PeerIdentity {
            chain: chain(cert).map_err(|error| format!("peer_cert {error}"))?,
            key: key.map_err(|error| format!("peer_key {error}"))?,
            roots: chain(ca).map_err(|error| format!("peer_ca {error}"))?,
        })
    }

    fn check(&self, identity: &PeerIdentity) -> Result<PeerTls, String> {
        let Files { node, cert, key, ca } = self;
        for root in &identity.roots {
            RootCertStore::empty().add(root.clone()).map_err(|error| format!("peer_ca {ca}: {error}"))?;
        }
        identity.verify(node, UnixTime::now()).map_err(|error| match error {
            Error::UnsupportedNameType => {
                format!(
                    "node_id `{node}` cannot be the DNS name of a peer certificate; use one such as broker-1"
                )
            }
            Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
                format!("peer_cert {cert} was not issued by peer_ca {ca}")
            }
            Error::InvalidCertificate(
                CertificateError::Expired | CertificateError::ExpiredContext { .. },
            ) => {
                format!(
                    "peer_cert {cert}: certificate expired; replace it, or start the control plane if that renews it"
                )
            }
            error => format!(
                "peer_cert {cert}: {error}; issue one with subjectAltName=DNS:{node}, CA:FALSE and \
                 extendedKeyUsage=serverAuth,clientAuth"
            ),
        })?;
        identity.tls().map_err(|error| format!("peer_key {key} is not the key of peer_cert {cert}: {error}"))
    }
}
