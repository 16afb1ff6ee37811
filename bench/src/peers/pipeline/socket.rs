//! A TCP connection with optional TLS. Scope: one connection, blocking or not.
//! Invariants: TLS has the broker's version and cipher suites. After a write, encrypted bytes may wait for `flush`.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use felix_runtime::quic::client_tls;
use rustls::ClientConnection;
use rustls_pki_types::CertificateDer;

pub(crate) struct Socket {
    pub tcp: TcpStream,
    tls: Option<ClientConnection>,
}

impl Socket {
    /// Completes a TLS handshake on the blocking `tcp` if there are `roots`.
    pub(crate) fn new(mut tcp: TcpStream, roots: &[CertificateDer<'static>]) -> io::Result<Socket> {
        if roots.is_empty() {
            return Ok(Socket { tcp, tls: None });
        }
        let config = Arc::new(client_tls(roots, &[]).map_err(io::Error::other)?);
        let mut tls =
            ClientConnection::new(config, tcp.peer_addr()?.ip().into()).map_err(io::Error::other)?;
        tls.complete_io(&mut tcp)?;
        Ok(Socket { tcp, tls: Some(tls) })
    }

    pub(crate) fn needs_flush(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.wants_write())
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.tcp.read(buffer) };
        loop {
            match tls.reader().read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                outcome => return outcome,
            }
            tls.read_tls(&mut self.tcp)?;
            tls.process_new_packets().map_err(io::Error::other)?;
        }
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.flush()?;
        match &mut self.tls {
            Some(tls) => tls.writer().write(bytes),
            None => self.tcp.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        while let Some(tls) = self.tls.as_mut().filter(|tls| tls.wants_write()) {
            tls.write_tls(&mut self.tcp)?;
        }
        Ok(())
    }
}
