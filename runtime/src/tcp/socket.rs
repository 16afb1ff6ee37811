//! One non-blocking TCP socket and its TLS session. Scope: one per connection.

use std::collections::VecDeque;
use std::io::{self, BufRead, IoSlice, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use rustls::pki_types::CertificateDer;
use rustls::{ServerConfig, ServerConnection};
use smallvec::SmallVec;

use super::Flow;
use super::pipe::Pipe;

/// Chunks per write.
const CHUNKS_MAX: usize = 16;

pub(super) struct Socket {
    pub pipe: Pipe,
    tls: Option<Box<ServerConnection>>,
    /// The peer has closed its side. No further event will come, so a short read does not mean "blocked".
    pub hung_up: bool,
    /// A write waits for room.
    pub blocked: bool,
}

impl Socket {
    pub(crate) fn new(
        stream: TcpStream,
        tls: Option<Arc<ServerConfig>>,
        is_on_ring: bool,
    ) -> io::Result<Socket> {
        stream.set_nonblocking(true)?;
        stream.set_nodelay(true)?;
        let tls = tls.map(ServerConnection::new).transpose().map_err(io::Error::other)?;
        Ok(Socket {
            pipe: Pipe::new(stream, is_on_ring),
            tls: tls.map(Box::new),
            hung_up: false,
            blocked: false,
        })
    }

    /// Receives once, through `scratch`, because rustls would read the socket 4 KiB at a time.
    pub(crate) fn read(&mut self, scratch: &mut [u8], out: &mut BytesMut) -> io::Result<Flow> {
        let len = self.pipe.read(scratch)?;
        let flow = match len {
            0 => return Ok(Flow::Closed),
            _ if len == scratch.len() || self.hung_up => Flow::Open,
            _ => Flow::Blocked,
        };
        let mut received = &scratch[..len];
        let Some(tls) = &mut self.tls else {
            out.extend_from_slice(received);
            return Ok(flow);
        };
        // Growing by one TLS record at a time would copy the earlier ones again.
        out.reserve(len);
        while !received.is_empty() {
            tls.read_tls(&mut received)?;
            let state = tls
                .process_new_packets()
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            let mut reader = tls.reader();
            while let Ok(plaintext @ [_, ..]) = reader.fill_buf() {
                let len = plaintext.len();
                out.extend_from_slice(plaintext);
                reader.consume(len);
            }
            if state.peer_has_closed() {
                return Ok(Flow::Closed);
            }
        }
        // Sends the handshake. If that blocks, a `Writable` event follows.
        match self.write(&mut VecDeque::new()) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(flow),
        }
    }

    /// Sends until nothing is left, or fails with `WouldBlock`.
    pub(crate) fn write(&mut self, chunks: &mut VecDeque<Bytes>) -> io::Result<()> {
        self.send(chunks).inspect_err(|_| self.blocked = true)
    }

    pub(crate) fn peer_certificates(&self) -> Option<&[CertificateDer<'static>]> {
        self.tls.as_ref()?.peer_certificates()
    }

    /// Closes the socket, after any alert that fits its buffer.
    pub(crate) fn close(mut self) {
        if let Some(tls) = &mut self.tls {
            tls.send_close_notify();
            let _ = tls.write_tls(&mut self.pipe);
        }
        let _ = self.pipe.send_queued();
    }

    fn send(&mut self, chunks: &mut VecDeque<Bytes>) -> io::Result<()> {
        loop {
            while let Some(tls) = self.tls.as_mut().filter(|tls| tls.wants_write()) {
                tls.write_tls(&mut self.pipe)?;
            }
            if chunks.is_empty() {
                return Ok(());
            }
            let slices: SmallVec<[_; CHUNKS_MAX]> =
                chunks.iter().take(CHUNKS_MAX).map(|chunk| IoSlice::new(chunk)).collect();
            let mut sent = match &mut self.tls {
                Some(tls) => tls.writer().write_vectored(&slices)?,
                None => self.pipe.write_vectored(&slices)?,
            };
            drop(slices);
            if sent == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            while let Some(chunk) = chunks.pop_front_if(|chunk| chunk.len() <= sent) {
                sent -= chunk.len();
            }
            chunks.front_mut().into_iter().for_each(|chunk| chunk.advance(sent));
        }
    }
}
