//! What a load is sent to: address, trust, credential, names. Scope: plain values, read once per run.
//! Owns: the ready file's form as far as the bench needs it, and reading certificates and tokens.
//! Not here: starting what is to be measured (`cluster`, `sink`).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use felix_sdk::{Client, ClientBuilder};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde::{Deserialize, Deserializer, Serialize};

/// The members of a ready file that the bench reads. Others are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ready {
    #[serde(deserialize_with = "resolve")]
    pub broker_addr: SocketAddr,
    pub ca_file: PathBuf,
    /// Credential for the broker; re-read for every run, because it is replaced while the broker runs.
    pub token_file: PathBuf,
    pub tenant: String,
    pub namespace: String,
    pub pids: Pids,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics_url: Option<String>,
    /// The Kafka listener, if the broker has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kafka_addr: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub controlplane_url: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub controlplane_token_file: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<Node>,
}

/// One broker of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub node_id: String,
    /// 0 for a broker on another machine.
    #[serde(default)]
    pub pid: u32,
    #[serde(deserialize_with = "resolve")]
    pub broker_addr: SocketAddr,
    pub metrics_url: String,
    #[serde(default)]
    pub data_dir: PathBuf,
}

fn resolve<'de, D: Deserializer<'de>>(from: D) -> Result<SocketAddr, D::Error> {
    felix_wire::text::socket_addr(&String::deserialize(from)?).map_err(serde::de::Error::custom)
}

/// Which broker of a cluster a publisher connects to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Route {
    /// The leader of its shard.
    #[default]
    Leader,
    /// Another broker, which forwards every publish.
    Forwarded,
    /// The brokers in turn, regardless of which one leads.
    Any,
}

/// How a load reaches a cluster. Without brokers, every connection goes to the target's address.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Routing {
    pub route: Route,
    /// Node ids and client addresses.
    pub brokers: Vec<(String, SocketAddr)>,
    /// The number of this load's first connection, if several loads share a stream. It decides their shards.
    #[serde(default)]
    pub first_connection: u32,
}

/// Processes behind a ready file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pids {
    pub broker: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ctrl: Option<u32>,
}

impl Ready {
    /// A client of every broker of a `felix dev`. It still needs a token.
    pub fn client(&self) -> ClientBuilder {
        let builder =
            Client::builder().ca_file(&self.ca_file).tenant(&self.tenant).namespace(&self.namespace);
        self.nodes.iter().fold(builder, |builder, node| builder.broker(node.broker_addr.to_string()))
    }

    /// Reads a ready file.
    ///
    /// # Errors
    /// The file is missing or invalid.
    pub fn read(path: &Path) -> Result<Ready, TargetError> {
        let text = read(path)?;
        serde_json::from_str(&text)
            .map_err(|error| TargetError::Content { path: path.to_owned(), reason: error.to_string() })
    }
}

/// Where a load goes, and as whom.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub address: SocketAddr,
    /// The name that the server's certificate must be valid for.
    pub server_name: String,
    pub roots: Vec<CertificateDer<'static>>,
    pub token: String,
    pub tenant: String,
    pub namespace: String,
    pub stream: String,
    /// The local process whose CPU time is measured.
    pub server_pid: Option<u32>,
    pub routing: Routing,
}

/// Why a target cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    #[error("{path}: {error}")]
    Read { path: PathBuf, error: std::io::Error },
    #[error("{path}: {reason}")]
    Content { path: PathBuf, reason: String },
}

impl Target {
    /// What a ready file describes, with its certificate and token read now.
    ///
    /// # Errors
    /// One of the files it names cannot be used.
    pub(crate) fn from_ready(ready: &Ready, stream: &str) -> Result<Target, TargetError> {
        Ok(Target {
            address: ready.broker_addr,
            server_name: "localhost".to_owned(),
            roots: read_roots(&ready.ca_file)?,
            token: read(&ready.token_file)?.trim().to_owned(),
            tenant: ready.tenant.clone(),
            namespace: ready.namespace.clone(),
            stream: stream.to_owned(),
            server_pid: Some(ready.pids.broker),
            routing: Routing::default(),
        })
    }
}

/// The certificates of a PEM file.
///
/// # Errors
/// It cannot be read or holds none.
pub(crate) fn read_roots(path: &Path) -> Result<Vec<CertificateDer<'static>>, TargetError> {
    let pem = felix_wire::text::read_pem(path)
        .map_err(|error| TargetError::Read { path: path.to_owned(), error })?;
    parse_roots(&String::from_utf8_lossy(&pem))
        .map_err(|reason| TargetError::Content { path: path.to_owned(), reason })
}

/// The certificates of PEM text.
///
/// # Errors
/// A message, if the text has no certificate or an invalid one.
pub(crate) fn parse_roots(text: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let roots: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match roots {
        Ok(roots) if !roots.is_empty() => Ok(roots),
        Ok(_) => Err("the file contains no certificate".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// The whole of a small text file.
///
/// # Errors
/// It cannot be read.
pub(crate) fn read(path: &Path) -> Result<String, TargetError> {
    felix_wire::text::read_text(path).map_err(|error| TargetError::Read { path: path.to_owned(), error })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ready_file_is_read_with_members_it_does_not_know() {
        let text = r#"{"broker_addr":"localhost:5000","ca_file":"/d/ca.pem","token_file":"/d/token",
            "tenant":"demo","namespace":"default","pids":{"ctrl":7,"broker":8},"metrics_url":"http://127.0.0.1:1",
            "controlplane_url":"http://127.0.0.1:2","controlplane_token_file":"/d/ctoken","later":[1]}"#;
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ready.json");
        std::fs::write(&path, text).unwrap();
        let ready = Ready::read(&path).unwrap();
        assert_eq!((ready.pids.broker, ready.pids.ctrl), (8, Some(7)));
        assert_eq!(ready.broker_addr, ([127, 0, 0, 1], 5_000).into());
        assert_eq!(ready.token_file, Path::new("/d/token"));
    }

    #[test]
    fn a_file_without_a_certificate_is_no_trust() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ca.pem");
        std::fs::write(&path, "nothing").unwrap();
        assert!(read_roots(&path).unwrap_err().to_string().contains("no certificate"));
    }
}
