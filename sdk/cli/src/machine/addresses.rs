//! The addresses in the configuration file of a server that is already set up.
//! Invariants: only the lines of changed settings are rewritten, so comments and other settings stay.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::output::remark;
use felix_wire::text::{host_port, read_text};
use serde_json::json;

use super::Host;

/// Settings that are `host:port`.
const ADVERTISED: [&str; 2] = ["client_advertise_addr", "kafka_advertise_addr"];
/// Settings that are `ip:port`.
const NUMERIC: [&str; 6] =
    ["bind", "peer_bind", "quic_bind", "kafka_listen", "node_advertise_addr", "metrics_bind"];

/// `ctrl.toml` or `broker.toml`.
pub struct ServerFile {
    /// `ctrl` or `broker`.
    pub server: &'static str,
    pub path: PathBuf,
    lines: Vec<String>,
    values: toml::Table,
}

impl ServerFile {
    /// Returns `None` if the machine does not run this server.
    pub fn read(dir: &Path, server: &'static str) -> Outcome<Option<ServerFile>> {
        let path = dir.join(format!("{server}.toml"));
        let invalid = |why: String| Failure::usage(format!("{}: {why}", path.display()));
        let text = match read_text(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.map_err(|error| invalid(error.to_string()))?,
        };
        let values = toml::from_str(&text).map_err(|error| invalid(error.message().to_owned()))?;
        Ok(Some(ServerFile { server, lines: text.lines().map(str::to_owned).collect(), values, path }))
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.values.get(key)?.as_str()
    }

    /// `None` removes the setting.
    pub fn set(&mut self, key: &str, value: Option<&str>) {
        let is_its_line = |line: &String| line.split_once('=').is_some_and(|(name, _)| name.trim() == key);
        let range = self.lines.iter().position(is_its_line).map_or(0..0, |at| at..at + 1);
        self.lines.splice(range, value.map(|value| format!("{key} = {}", json!(value))));
        self.values.remove(key);
        self.values.extend(value.map(|value| (key.to_owned(), value.into())));
    }

    pub fn text(&self) -> String {
        self.lines.join("\n")
    }

    /// The settings that are addresses, with their hosts and ports.
    fn addresses(&self) -> impl Iterator<Item = (&'static str, &str, u16)> {
        let with_port = ADVERTISED.into_iter().chain(NUMERIC).filter_map(|key| {
            let (host, port) = host_port(self.get(key)?, None).ok()?;
            Some((key, host, port))
        });
        with_port.chain(self.get("advertise_host").map(|host| ("advertise_host", host, 0)))
    }

    pub fn names(&self, host: &Host) -> bool {
        self.addresses().any(|(_, found, _)| host.is(found))
    }

    /// Replaces `old` in every address. Metrics that were on loopback stay there.
    pub fn renumber(&mut self, old: &Host, new: &Host) -> Outcome {
        let (mut changes, new_ip) = (Vec::new(), new.0.parse::<IpAddr>().ok());
        for (key, host, port) in self.addresses() {
            let value = match key {
                _ if host == "0.0.0.0" && new_ip.is_some_and(|ip| ip.is_ipv6()) => {
                    SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).to_string()
                }
                _ if !old.is(host) => continue,
                "metrics_bind" if old.is_local() => continue,
                "advertise_host" => new.0.clone(),
                _ if NUMERIC.contains(&key) && new_ip.is_none() => {
                    return Err(Failure::usage(format!(
                        "{key} in {} needs an IP address, not `{}`; change that setting first",
                        self.path.display(),
                        new.0
                    )));
                }
                _ => new.address(port),
            };
            changes.push((key, value));
        }
        changes.iter().for_each(|(key, value)| self.set(key, Some(value)));
        for (key, value) in self.values.iter().filter(|_| !old.is_local() && old.0 != new.0) {
            if value.to_string().split(['"', '/', ':', '@', ',']).any(|word| old.is(word)) {
                remark(&format!("warning: {key} in {} still names {}", self.path.display(), old.0));
            }
        }
        Ok(())
    }

    /// Fails while the server runs.
    pub fn check_stopped(&self) -> Outcome {
        let bind = |(key, _, port)| match key {
            "peer_bind" if self.server == "ctrl" => TcpListener::bind(("0.0.0.0", port)).err(),
            "quic_bind" => UdpSocket::bind(("0.0.0.0", port)).err(),
            _ => None,
        };
        match self.addresses().filter_map(bind).any(|error| error.kind() == ErrorKind::AddrInUse) {
            true => Err(Failure::usage(format!("felix-{} is still running; stop it first", self.server))),
            false => Ok(()),
        }
    }
}
