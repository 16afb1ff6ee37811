//! Starts a NATS server. Scope: one process.
//! Invariants: it listens on a loopback port of its choice, and keeps its files in the given directory.

use std::ffi::OsString;
use std::io::Read;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use crate::engine::{Error, Rig};
use crate::peers::programs::{self, Listener, NATS_SERVER, PeerServer, READY_DEADLINE, TlsFiles};
use crate::shape::Storage;

/// The timeout for one probe of a starting server.
const LOOK_DEADLINE: Duration = Duration::from_millis(500);

/// How a message is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keeps {
    /// It is passed on.
    Nothing,
    /// JetStream keeps it in memory.
    Memory,
    /// JetStream writes it to a file and syncs every two minutes, its default.
    File,
    /// JetStream writes it to a file and syncs each time.
    FileAlways,
}

/// Starts a server with `settings` appended to its configuration, and waits for its greeting.
///
/// # Errors
/// `nats-server` is missing or did not start in time.
pub(crate) fn start(rig: &Rig, keeps: Keeps, tls: bool, settings: &str) -> Result<PeerServer, Error> {
    let scratch = rig.scratch()?;
    let folder = scratch.path();
    let (file, mut text) = (folder.join("nats.conf"), configuration(keeps, folder) + settings);
    let tls = tls.then(|| TlsFiles::create(folder)).transpose()?;
    if let Some(TlsFiles { certificate, key }) = &tls {
        text += &format!("tls {{ cert_file: {}, key_file: {} }}\n", quoted(certificate), quoted(key));
    }
    std::fs::write(&file, text).map_err(Error::in_folder(folder))?;
    let mut process =
        programs::start(NATS_SERVER, &[OsString::from("-c"), file.into()], rig.cpus.server, folder)?;
    let ports = folder.join(format!("nats-server_{}.ports", process.id()));
    let address = process.wait_for("it did not write its ports file", READY_DEADLINE, || {
        let address = client_address(&std::fs::read_to_string(&ports).ok()?)?;
        speaks(address).then_some(address)
    })?;
    let listener = Listener { address, pid: Some(process.id()), ca_file: tls.map(|files| files.certificate) };
    Ok(PeerServer { _process: process, _folder: scratch, listener })
}

/// The configuration of a server that other hosts can reach. Its files are in its working directory.
#[must_use]
pub(crate) fn campaign_configuration(address: SocketAddr, token: &str, storage: Storage) -> String {
    let sync = if storage == Storage::FsyncOnCommit { ", sync_interval: always" } else { "" };
    format!(
        "listen: \"{address}\"\nping_max: 1000000\nauthorization {{ token: \"{token}\", timeout: 15 }}\n\
         tls {{ cert_file: cert.pem, key_file: key.pem, timeout: 15 }}\njetstream {{ store_dir: nats{}{sync} }}\n",
        address.port()
    )
}

/// What a member of a cluster adds to that. The members authenticate each other with their shared certificate.
#[must_use]
pub(crate) fn route_configuration(listen: SocketAddr, members: &[SocketAddr]) -> String {
    let routes = Vec::from_iter(members.iter().map(|address| format!("nats://{address}")));
    format!(
        "cluster {{ name: bench, listen: \"{listen}\", routes: {routes:?}\n\
         tls {{ cert_file: cert.pem, key_file: key.pem, ca_file: cert.pem, timeout: 15 }} }}\n"
    )
}

fn quoted(path: &Path) -> String {
    serde_json::Value::from(path.to_string_lossy()).to_string()
}

fn configuration(keeps: Keeps, folder: &Path) -> String {
    let mut text = format!("listen: \"127.0.0.1:-1\"\nports_file_dir: {}\n", quoted(folder));
    if keeps == Keeps::Nothing {
        // The pipelining load does not answer pings.
        text.push_str("ping_max: 1000000\n");
    } else {
        let sync = if keeps == Keeps::FileAlways { "  sync_interval: always\n" } else { "" };
        let store = quoted(&folder.join("jetstream"));
        text.push_str(&format!(
            "jetstream {{\n  store_dir: {store}\n  max_memory_store: 1GB\n  max_file_store: 64GB\n{sync}}}\n"
        ));
    }
    text
}

/// The first address for clients in a file of ports.
fn client_address(text: &str) -> Option<SocketAddr> {
    let ports: serde_json::Value = serde_json::from_str(text).ok()?;
    ports.get("nats")?.as_array()?.iter().find_map(|url| url.as_str()?.split_once("://")?.1.parse().ok())
}

/// Whether the server at `address` sends a NATS greeting.
fn speaks(address: SocketAddr) -> bool {
    let mut word = [0; 5];
    let read = TcpStream::connect_timeout(&address, LOOK_DEADLINE).and_then(|mut socket| {
        socket.set_read_timeout(Some(LOOK_DEADLINE))?;
        socket.read_exact(&mut word)
    });
    read.is_ok() && &word == b"INFO "
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_says_what_is_kept_and_when_it_is_synced() {
        let folder = Path::new("/data/a \"b\"");
        let nothing = configuration(Keeps::Nothing, folder);
        assert!(nothing.contains(r#"ports_file_dir: "/data/a \"b\"""#) && !nothing.contains("jetstream"));
        assert!(!configuration(Keeps::File, folder).contains("sync_interval"));
        assert!(configuration(Keeps::FileAlways, folder).contains("sync_interval: always"));
    }

    #[test]
    fn the_address_for_clients_is_read_from_the_file_of_ports() {
        let text =
            r#"{"nats":["nats://127.0.0.1:41233","nats://[::1]:4"],"monitoring":["http://127.0.0.1:1"]}"#;
        assert_eq!(client_address(text), Some("127.0.0.1:41233".parse().unwrap()));
        for bad in ["", "{", "[]", "{}", r#"{"nats":7}"#, r#"{"nats":["tls://a"]}"#] {
            assert_eq!(client_address(bad), None, "{bad}");
        }
    }
}
