//! The node's identity: its name and the addresses that it advertises.
//! Invariants: an advertised address is never unspecified (`0.0.0.0`, `::`) and never has port 0.
//! Not here: registering (`agent`).

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use felix_control::{
    BASELINE_FEATURES, CLUSTER_STORES_FEATURE, Capacity, FORMATS_0_2_FEATURE, NodeSpec,
    PUBLISHER_PRINCIPAL_FEATURE, ROUTES_REPORT_FEATURE, RegisterNode, VERIFICATION_FEATURE,
};

use super::config::Settings;

/// The newer fleet features, and three names that a control plane of version 0.1.3 looks for before it relies on a report.
const OTHER_FEATURES: [&str; 5] = [
    PUBLISHER_PRINCIPAL_FEATURE,
    FORMATS_0_2_FEATURE,
    ROUTES_REPORT_FEATURE,
    VERIFICATION_FEATURE,
    CLUSTER_STORES_FEATURE,
];

/// The node's registration, with `bound` as its client address. Wildcards remain until [`resolve`].
pub(crate) fn registration(settings: &Settings, node_id: &str, bound: SocketAddr) -> RegisterNode {
    RegisterNode {
        node_id: node_id.to_owned(),
        spec: NodeSpec {
            advertise_addr: settings.node_advertise_addr.clone().unwrap_or_else(|| bound.to_string()),
            client_addr: Some(settings.client_advertise_addr.clone().unwrap_or_else(|| bound.to_string())),
            kafka_addr: None,
            region: settings.region_id.clone(),
            zone: settings.node_zone.clone(),
            labels: std::collections::BTreeMap::new(),
            capacity: Capacity::default(),
        },
        features: BASELINE_FEATURES.into_iter().chain(OTHER_FEATURES).map(str::to_owned).collect(),
    }
}

/// A bound address as others on this machine reach it, for the ready file.
pub(crate) fn local_address(bound: SocketAddr) -> SocketAddr {
    if bound.ip().is_unspecified() { SocketAddr::from((Ipv4Addr::LOCALHOST, bound.port())) } else { bound }
}

/// Replaces wildcard addresses with the local address that routes to the control plane. Called for every registration,
/// because DNS and routes may not be up when the broker starts. `is_enrolled` means that the cluster issues the broker's
/// certificate, which then names whatever address this chooses.
pub(crate) async fn resolve(
    spec: &mut NodeSpec,
    controlplane_urls: &[String],
    is_enrolled: bool,
) -> Result<(), String> {
    let addresses = spec.client_addr.iter().chain(&spec.kafka_addr).chain([&spec.advertise_addr]);
    if addresses.filter_map(|addr| wildcard(addr)).count() == 0 {
        return Ok(());
    }
    let (mut sources, mut is_shared, mut problem) = (Vec::new(), false, None);
    for url in controlplane_urls {
        match look_up(url).await {
            Ok(Instance { targets, is_local }) => {
                sources.extend(targets.into_iter().filter_map(source_towards));
                is_shared |= !is_local && !sources.is_empty();
            }
            Err(error) => problem = problem.or(Some(error)),
        }
        if sources.iter().any(|ip| !ip.is_loopback()) {
            break;
        }
    }
    if let Some(problem) = problem.filter(|_| sources.is_empty()) {
        return Err(problem);
    }
    let external: Vec<IpAddr> = sources.iter().copied().filter(|ip| !ip.is_loopback()).collect();
    if !external.is_empty() {
        return replace_wildcards(spec, &external, &external);
    }
    // Stock hosts files map a machine's own name to loopback, while other machines resolve its real address.
    let machine = is_shared.then(machine_addresses).filter(|addresses| !addresses.is_empty());
    let for_peers = machine.as_ref().unwrap_or(&sources);
    replace_wildcards(spec, if is_enrolled { for_peers } else { &sources }, for_peers)
}

/// The addresses that [`resolve`] has put in place of the wildcards of `configured`.
pub(crate) fn discovered(configured: &NodeSpec, resolved: &NodeSpec) -> Vec<IpAddr> {
    let addresses = |spec: &NodeSpec| {
        [spec.client_addr.clone(), spec.kafka_addr.clone(), Some(spec.advertise_addr.clone())]
    };
    let replaced = addresses(configured).into_iter().zip(addresses(resolved)).filter(|(old, new)| old != new);
    replaced.filter_map(|(_, new)| Some(new?.parse::<SocketAddr>().ok()?.ip())).collect()
}

/// Whether the machine no longer has this address.
pub(crate) fn is_lost(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
}

/// Where a control-plane URL leads.
struct Instance {
    targets: Vec<SocketAddr>,
    /// The URL names loopback explicitly, so it cannot work on another machine.
    is_local: bool,
}

async fn look_up(url: &str) -> Result<Instance, String> {
    let url = reqwest::Url::parse(url).map_err(|error| error.to_string())?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let targets = tokio::net::lookup_host((host, url.port_or_known_default().unwrap_or_default()))
        .await
        .map_err(|error| format!("cannot resolve {host}: {error}"))?;
    let is_local = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    Ok(Instance { targets: targets.collect(), is_local })
}

/// The addresses at which other machines may reach this one. Those of the default routes come first.
fn machine_addresses() -> Vec<IpAddr> {
    // These are reserved for documentation, so only a default route leads to them.
    let far_away = [IpAddr::from([203, 0, 113, 1]), IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1])];
    let routed = Vec::from_iter(far_away.into_iter().filter_map(|ip| source_towards(SocketAddr::new(ip, 1))));
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default().into_iter();
    let usable = interfaces.filter(|interface| !interface.is_loopback() && !interface.is_link_local());
    let mut addresses: Vec<IpAddr> = usable.map(|interface| interface.ip()).collect();
    addresses.sort_by_key(|ip| (!routed.contains(ip), ip.is_ipv6()));
    addresses
}

fn replace_wildcards(
    spec: &mut NodeSpec,
    for_clients: &[IpAddr],
    for_peers: &[IpAddr],
) -> Result<(), String> {
    // An IPv6 wildcard is bound dual-stack.
    let served = |bound: SocketAddr, sources: &[IpAddr]| {
        let loopback = sources.iter().any(IpAddr::is_loopback).then_some(Ipv4Addr::LOCALHOST.into());
        sources.iter().copied().find(|ip| bound.is_ipv6() || ip.is_ipv4()).or(loopback)
    };
    let address = |ip: Option<IpAddr>, bound: SocketAddr| match ip {
        Some(ip) => Ok(SocketAddr::new(ip, bound.port()).to_string()),
        None => Err(format!("no route from quic_bind {bound}; bind to [::] or set client_advertise_addr")),
    };
    if let Some(bound) = spec.client_addr.as_deref().and_then(wildcard) {
        spec.client_addr = Some(address(served(bound, for_clients), bound)?);
    }
    if let Some(bound) = spec.kafka_addr.as_deref().and_then(wildcard) {
        let no_route =
            |_| format!("no route from kafka_listen {bound}; bind to [::] or set kafka_advertise_addr");
        spec.kafka_addr = Some(address(served(bound, for_clients), bound).map_err(no_route)?);
    }
    if let Some(bound) = wildcard(&spec.advertise_addr) {
        // Clients do not dial this address, so the other family is no reason to refuse.
        spec.advertise_addr = address(served(bound, for_peers).or(for_peers.first().copied()), bound)?;
    }
    Ok(())
}

fn wildcard(address: &str) -> Option<SocketAddr> {
    address.parse().ok().filter(|address: &SocketAddr| address.ip().is_unspecified())
}

/// The source address of the route to `target`; no packet is sent.
fn source_towards(target: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if target.is_ipv4() { [0, 0, 0, 0].into() } else { [0u16; 8].into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(target).ok()?;
    socket.local_addr().ok().map(|addr| addr.ip()).filter(|ip| !ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings() -> Settings {
        Settings { controlplane_url: Some("http://127.0.0.1:8443".to_owned()), ..Settings::default() }
    }

    #[test]
    fn the_advertised_address_is_in_the_bound_family_and_never_a_guess() {
        let advertised = |bound: &str, sources: &[&str]| {
            let mut spec = registration(&settings(), "n", bound.parse().unwrap()).spec;
            let sources: Vec<_> = sources.iter().map(|ip| ip.parse().unwrap()).collect();
            replace_wildcards(&mut spec, &sources, &sources).map(|()| spec.client_addr.unwrap())
        };
        assert_eq!(advertised("0.0.0.0:7", &["fd00::2", "10.0.0.2"]).unwrap(), "10.0.0.2:7");
        assert_eq!(advertised("[::]:7", &["fd00::2", "10.0.0.2"]).unwrap(), "[fd00::2]:7");
        assert_eq!(advertised("0.0.0.0:7", &["::1"]).unwrap(), "127.0.0.1:7");
        assert!(advertised("0.0.0.0:7", &["fd00::2"]).unwrap_err().contains("client_advertise_addr"));
        assert!(advertised("[::]:7", &[]).is_err());
    }

    #[tokio::test]
    async fn all_addresses_become_the_one_that_the_control_plane_sees() {
        let mut node = registration(&settings(), "n", "[::]:5000".parse().unwrap());
        node.spec.kafka_addr = Some("0.0.0.0:9092".to_owned());
        resolve(&mut node.spec, &["http://127.0.0.1:8443".to_owned()], true).await.unwrap();
        assert_eq!(node.spec.kafka_addr.as_deref(), Some("127.0.0.1:9092"));
        assert_eq!(node.spec.client_addr.as_deref(), Some("127.0.0.1:5000"));
        assert_eq!(node.spec.advertise_addr, "127.0.0.1:5000");
    }

    #[test]
    fn configured_addresses_win_and_a_bound_one_stands() {
        let configured =
            Settings { client_advertise_addr: Some("felix.example:5000".to_owned()), ..settings() };
        let node = registration(&configured, "n", "10.1.2.3:5001".parse().unwrap());
        assert_eq!(node.spec.client_addr.as_deref(), Some("felix.example:5000"));
        assert_eq!(node.spec.advertise_addr, "10.1.2.3:5001");
    }

    #[test]
    fn the_ready_file_never_names_an_unspecified_address() {
        assert_eq!(local_address("[::]:7".parse().unwrap()).to_string(), "127.0.0.1:7");
        assert_eq!(local_address("[::1]:7".parse().unwrap()).to_string(), "[::1]:7");
    }
}
