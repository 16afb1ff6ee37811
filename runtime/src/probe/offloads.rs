//! Reads the offloads of a network interface, which `/sys` does not show. It needs no privilege.

use std::net::UdpSocket;
use std::os::fd::AsRawFd;

/// The offloads that QUIC gains from, by their `ethtool -K` names and the commands that read them.
const OFFLOADS: [(&str, u32); 4] = [("rx", 0x14), ("tx", 0x16), ("gso", 0x23), ("gro", 0x2b)];

/// The offloads that are turned off. `None` if the interface does not say.
pub fn disabled(interface: &str) -> Option<Vec<&'static str>> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok().filter(|_| interface.len() < libc::IFNAMSIZ)?;
    let mut ifr_name = [0; libc::IFNAMSIZ];
    ifr_name.iter_mut().zip(interface.bytes()).for_each(|(to, byte)| *to = byte as libc::c_char);
    let mut found = Vec::new();
    for (name, command) in OFFLOADS {
        // A `struct ethtool_value`.
        let mut value = [command, 0];
        let ifr_ifru = libc::__c_anonymous_ifr_ifru { ifru_data: value.as_mut_ptr().cast() };
        let mut request = libc::ifreq { ifr_name, ifr_ifru };
        // SAFETY: the request and the value that it points to outlive the call, and these commands write only the value.
        if unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) } != 0 {
            return None;
        }
        found.extend((value[1] == 0).then_some(name));
    }
    Some(found)
}
