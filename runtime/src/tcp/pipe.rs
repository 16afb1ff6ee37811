//! The bytes of one TCP socket, part of which may travel through the core's ring. Scope: one per connection.
//! Invariants: no system call reads or writes while the ring does, so the bytes keep their order; at most
//! `RECEIVE_BYTES` were read without a request.

use std::io::{self, IoSlice, Read, Write};
use std::net::TcpStream;

/// The most that the ring receives or sends at once. System calls move anything larger, without the extra copy.
pub(super) const RECEIVE_BYTES: usize = 8 << 10;
const QUEUED_BYTES_MAX: usize = 16 << 10;

pub(super) struct Pipe {
    pub stream: TcpStream,
    pub is_on_ring: bool,
    pub input: Input,
    pub received: Vec<u8>,
    pub output: Output,
    pub queued: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Input {
    /// The socket may have data.
    Readable,
    /// The socket was empty, so the ring should wait for it.
    Empty,
    InRing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Output {
    Writable,
    /// The socket was full, so the ring should wait for room.
    Full,
    /// The ring sends, or waits for room.
    InRing,
}

impl Pipe {
    pub(crate) fn new(stream: TcpStream, is_on_ring: bool) -> Pipe {
        let (input, output) = (Input::Empty, Output::Writable);
        Pipe { stream, is_on_ring, input, received: Vec::new(), output, queued: Vec::new() }
    }

    /// Sends the queued bytes with system calls.
    pub(crate) fn send_queued(&mut self) -> io::Result<()> {
        while !self.queued.is_empty() {
            let sent = self.stream.write(&self.queued)?;
            self.queued.drain(..sent);
        }
        Ok(())
    }
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.input == Input::InRing {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        if self.received.is_empty() {
            return self.stream.read(buffer);
        }
        let (taken, rest) = buffer.split_at_mut(self.received.len().min(buffer.len()));
        taken.copy_from_slice(&self.received[..taken.len()]);
        self.received = self.received.split_off(taken.len());
        // After an error the next read finds the connection closed.
        let more = if taken.len() == RECEIVE_BYTES { self.stream.read(rest).unwrap_or(0) } else { 0 };
        Ok(taken.len() + more)
    }
}

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        if !self.is_on_ring {
            return self.stream.write_vectored(parts);
        }
        if self.output != Output::Writable {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let len = parts.iter().map(|part| part.len()).sum();
        if self.queued.len() + len <= QUEUED_BYTES_MAX {
            parts.iter().for_each(|part| self.queued.extend_from_slice(part));
            return Ok(len);
        }
        let sent = self.send_queued().and_then(|()| self.stream.write_vectored(parts));
        sent.inspect_err(|_| self.output = Output::Full)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
