//! The doctor's check that the configured addresses still belong to this machine.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};

use felix_wire::text::excerpt;

use super::{Row, Status};
use crate::node::config::Settings;

const CHECK: &str = "address";

pub(crate) fn check(settings: &Settings) -> Vec<Row> {
    let Ok(interfaces) = if_addrs::get_if_addrs() else {
        return vec![Row::new(CHECK, Status::Skipped, "cannot list this machine's addresses")];
    };
    let assigned = Vec::from_iter(interfaces.iter().map(if_addrs::Interface::ip));
    // The list lacks some addresses that work, such as those of a local route. Port 0 takes no port from a broker.
    let is_own = |ip: IpAddr| assigned.contains(&ip.to_canonical()) || UdpSocket::bind((ip, 0)).is_ok();
    let external =
        interfaces.iter().filter(|interface| !interface.is_loopback() && !interface.is_link_local());
    let listed = match Vec::from_iter(external.map(|interface| interface.ip().to_string())).join(", ") {
        none if none.is_empty() => "only loopback".to_owned(),
        listed => listed,
    };
    let foreign = |status, key: &str, value: &str| {
        Row::new(
            CHECK,
            status,
            format!("{key} {} is not an address of this machine, which has {listed}", excerpt(value)),
        )
    };
    let bound = [
        ("quic_bind", Some(settings.quic_bind)),
        ("peer_bind", Some(settings.peer_bind)),
        ("metrics_bind", Some(settings.metrics_bind)),
        ("kafka_listen", settings.kafka_listen),
    ];
    let mut rows = Vec::from_iter(bound.into_iter().filter_map(|(key, addr)| {
        let addr = addr.filter(|addr| !addr.ip().is_unspecified() && !is_own(addr.ip()))?;
        Some(foreign(Status::Error, key, &addr.to_string()).remedy(format!("correct {key}")))
    }));
    let advertised = [
        ("client_advertise_addr", &settings.client_advertise_addr),
        ("node_advertise_addr", &settings.node_advertise_addr),
        ("kafka_advertise_addr", &settings.kafka_advertise_addr),
    ];
    for (key, value) in advertised {
        let Some(value) = value else { continue };
        let resolved: Vec<SocketAddr> = value.to_socket_addrs().into_iter().flatten().collect();
        if resolved.is_empty() {
            let message = format!("{key} {} does not resolve on this machine", excerpt(value));
            rows.push(Row::new(CHECK, Status::Skipped, message));
        } else if !resolved.iter().any(|addr| is_own(addr.ip())) {
            rows.push(foreign(Status::Warning, key, value).remedy(format!(
                "if the machine was renumbered, correct {key} or its DNS record, and restart the broker; behind NAT, \
                 this is expected"
            )));
        }
    }
    if rows.is_empty() {
        rows.push(Row::new(CHECK, Status::Ok, "the configured addresses belong to this machine"));
    }
    rows
}
