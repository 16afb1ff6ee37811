//! Measures a network path with TCP, because a cloud limits a VM to less than its interface reports. Scope: one probe.

use std::io::{self, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use crate::measure::MB;
use crate::threads::in_parallel;

/// Clouds also limit each connection.
const CONNECTIONS: usize = 4;
const CONNECTIONS_MAX: usize = 1_024;
const CHUNK_BYTES: usize = 256 << 10;
const DEADLINE: Duration = Duration::from_secs(10);

/// Discards what it receives, until dropped.
pub(crate) struct Drain(TcpListener);

impl Drain {
    pub(crate) fn bind(address: SocketAddr) -> io::Result<Drain> {
        let listener = TcpListener::bind(address)?;
        let drain = Drain(listener.try_clone()?);
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok).take(CONNECTIONS_MAX) {
                std::thread::spawn(move || {
                    stream.set_read_timeout(Some(DEADLINE))?;
                    io::copy(&mut BufReader::with_capacity(CHUNK_BYTES, stream), &mut io::sink())
                });
            }
        });
        Ok(drain)
    }
}

impl Drop for Drain {
    fn drop(&mut self) {
        let _ = socket2::SockRef::from(&self.0).shutdown(Shutdown::Both);
    }
}

/// Sends to a [`Drain`] for `time`, and returns the MB/s that arrived.
pub(crate) fn bandwidth(to: SocketAddr, time: Duration) -> io::Result<f64> {
    let (begun, chunk) = (Instant::now(), vec![0; CHUNK_BYTES]);
    let sent = in_parallel(0..CONNECTIONS, |_| {
        let (mut stream, mut bytes) = (TcpStream::connect_timeout(&to, DEADLINE)?, 0);
        stream.set_write_timeout(Some(DEADLINE))?;
        stream.set_read_timeout(Some(DEADLINE))?;
        while begun.elapsed() < time {
            bytes += stream.write(&chunk)?;
        }
        stream.shutdown(Shutdown::Write)?;
        stream.read(&mut [0]).map(|_| bytes as f64)
    })?;
    Ok(sent.iter().sum::<f64>() / MB / begun.elapsed().as_secs_f64())
}
