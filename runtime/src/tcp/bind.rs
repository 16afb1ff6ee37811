//! Binds one TCP listener per core to the same port. Scope: per process, at startup.

use std::io;
use std::net::{SocketAddr, TcpListener};

use socket2::{Domain, Socket, Type};

const BACKLOG: i32 = 1_024;
/// The most unsent bytes that the kernel takes for a connection. Its buffers count against the cgroup's memory limit, so the
/// rest must wait in the broker, which has a budget for it.
const UNSENT_BYTES_MAX: u32 = 256 << 10;

/// Returns `cores` non-blocking listeners, among which the kernel spreads the connections to `addr`.
///
/// # Errors
/// Another process has the port, or the address is not local.
pub fn bind(addr: SocketAddr, cores: u16) -> io::Result<Vec<TcpListener>> {
    // The first socket binds without SO_REUSEPORT. Otherwise it would silently share another broker's port.
    let first = open(addr, false)?;
    first.set_reuse_port(true)?;
    let addr = first.local_addr()?.as_socket().unwrap_or(addr);
    let listen = |socket: io::Result<Socket>| {
        let socket = socket?;
        socket.listen(BACKLOG)?;
        Ok(socket.into())
    };
    std::iter::once(Ok(first)).chain((1..cores).map(|_| open(addr, true))).map(listen).collect()
}

fn open(addr: SocketAddr, shared: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM.nonblocking(), None)?;
    if addr.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // A restart must not wait for the connections in TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(shared)?;
    // Accepted sockets inherit this. A sandbox that lacks the option still works.
    let _ = socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    socket.bind(&addr.into())?;
    Ok(socket)
}
