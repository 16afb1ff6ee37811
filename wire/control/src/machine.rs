//! `felix join`: adding a machine with a broker and a control-plane instance, and the addresses that clients learn.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use felix_wire::addresses::Addresses;
use serde::{Deserialize, Serialize};

use super::{Authorities, Drive, Instance, RandomId};

/// A request with this header gets [`Addresses`] in the same header of its response, if it is authenticated and succeeds.
pub const ADDRESSES_HEADER: &str = "x-felix-addresses";
/// The name under which a tenant trusts the service accounts of the control plane's Kubernetes cluster.
pub const KUBERNETES_ISSUER: &str = "kubernetes";

/// Body of `POST /v1/join/check` and `POST /v1/join/machine`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MachineRequest {
    /// The secret of an invitation, or the token of a Kubernetes service account.
    pub secret: String,
    /// A request with the same value may be repeated. The check sends it to `broker_peer_addr`, as text in a datagram.
    pub attempt: RandomId,
    /// Where the machine's instance would listen.
    pub instance: Instance,
    pub broker_peer_addr: SocketAddr,
}

/// What a machine would run. The check does not spend the invitation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MachineCheck {
    pub name: String,
    pub runs_broker: bool,
    pub runs_instance: bool,
    /// Why the control plane could not connect to the instance's peer port.
    pub instance_unreachable: Option<String>,
    /// The peer address of each live broker, by its id.
    pub broker_peers: BTreeMap<String, String>,
    pub now_millis: u64,
    /// The earlier broker of this name, or else the one that registered last. Absent for pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layout: Option<MachineLayout>,
    /// The directories of the cluster's stores, by the name of the store. Empty for pods.
    #[serde(default)]
    pub store_dirs: BTreeMap<String, String>,
    /// The stores that running brokers define themselves, so that a new one does not get them. Empty for pods.
    #[serde(default)]
    pub unshared_stores: BTreeSet<String>,
    /// The address on which the active instance serves metrics, unless that is loopback. Absent for pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics_ip: Option<IpAddr>,
    /// The interval of scheduled backups in seconds, by the name of their store. Empty for pods.
    #[serde(default)]
    pub backup_schedules: BTreeMap<String, u64>,
}

/// The settings of a broker that belong to its machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MachineLayout {
    pub node_id: String,
    pub region: String,
    pub zone: Option<String>,
    pub drives: Vec<Drive>,
}

/// What a machine needs to start its servers.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MachineAdmission {
    pub name: String,
    pub cluster_id: String,
    pub tenant: String,
    /// The zone of its Kubernetes node.
    pub zone: Option<String>,
    pub authorities: Authorities,
    pub addresses: Addresses,
    pub broker_token: Option<String>,
    pub instance: Option<InstanceAdmission>,
}

/// The secrets and settings of a new Raft member.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct InstanceAdmission {
    pub join_token: String,
    pub store_key: Option<String>,
    /// The machine's own administrator key, so that the cluster can be managed after the loss of any other.
    pub admin_key: String,
    /// The settings that all instances must share, as far as they differ from the defaults.
    pub settings: BTreeMap<String, serde_json::Value>,
    /// The certificates in the file `oidc_ca`, as PEM.
    pub oidc_ca: Option<String>,
    pub oidc_proxy: Option<String>,
}

/// A QUIC server ignores smaller packets of an unknown version.
pub const VERSION_PROBE_BYTES: usize = 1_200;

/// A datagram to which every QUIC server responds with its versions, because its own is reserved for that purpose
/// (RFC 9000, section 6).
pub fn version_probe(connection_id: [u8; 8]) -> Vec<u8> {
    let mut probe = vec![0xc0, 0x1a, 0x2a, 0x3a, 0x4a, 8];
    probe.extend(connection_id);
    probe.resize(VERSION_PROBE_BYTES, 0);
    probe
}
