//! Joins quinn's transmits into trains of up to 64 KiB, each sent with one system call. Scope: per connection; no I/O.
//! Owns: the datagrams that wait for the rest of their train, or for room in the socket.
//! Invariants: datagrams leave in order and unchanged; a transmit is taken whole or not at all; only a transmit of the
//! largest size makes datagrams wait; an empty train holds no memory.

use std::io;
use std::net::{IpAddr, SocketAddr};

use quinn::udp::{EcnCodepoint, Transmit};

/// The most datagrams that quinn puts in one transmit. A transmit with fewer is the last for now.
pub(super) const TRANSMIT_SEGMENTS: usize = 10;
/// The largest UDP payload over IPv4, which also bounds a segmented send.
const SEND_BYTES_MAX: usize = 65_507;

/// Sends one transmit. It fails only if the socket is full.
pub(super) type SendFn<'a> = &'a dyn Fn(&Transmit<'_>) -> io::Result<()>;

#[derive(Default)]
pub(super) struct Train {
    bytes: Vec<u8>,
    route: Option<Route>,
    has_grown: bool,
}

/// What the datagrams of one send have in common. The last may be shorter.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Route {
    destination: SocketAddr,
    ecn: Option<EcnCodepoint>,
    src_ip: Option<IpAddr>,
    segment_bytes: usize,
}

impl Train {
    /// Sends `transmit`, or keeps what does not fill a train. `segments_max` is the socket's limit for one send.
    ///
    /// # Errors The socket is full, and `transmit` was not taken.
    pub(super) fn push(
        &mut self,
        transmit: &Transmit<'_>,
        segments_max: usize,
        send: SendFn<'_>,
    ) -> io::Result<()> {
        let Transmit { destination, ecn, contents, segment_size, src_ip } = *transmit;
        // A single datagram can end a train of longer ones.
        let longer = self.route.map_or(0, |route| route.segment_bytes);
        let segment_bytes = segment_size.unwrap_or(contents.len().max(longer));
        let route = Route { destination, ecn, src_ip, segment_bytes };
        let full_bytes = route.train_bytes(segments_max);
        let has_room = self.bytes.len() < full_bytes && self.bytes.len().is_multiple_of(segment_bytes);
        if self.route != Some(route) || !has_room {
            self.flush(segments_max, send)?;
        }
        let more_follows = contents.len() == TRANSMIT_SEGMENTS * segment_bytes;
        if self.route.is_none() {
            if !more_follows || contents.len() >= full_bytes {
                return send(transmit);
            }
            self.bytes.reserve_exact(full_bytes + contents.len());
        }
        self.bytes.extend_from_slice(contents);
        (self.route, self.has_grown) = (Some(route), true);
        // Whatever a full socket refuses stays here until the next call.
        drop(self.send_while(if more_follows { full_bytes } else { 1 }, segments_max, send));
        Ok(())
    }

    /// Sends everything.
    ///
    /// # Errors The socket is full. The rest stays in the train.
    pub(super) fn flush(&mut self, segments_max: usize, send: SendFn<'_>) -> io::Result<()> {
        self.send_while(1, segments_max, send)
    }

    /// Whether datagrams that were added since the last call are still waiting.
    pub(super) fn take_growth(&mut self) -> bool {
        std::mem::take(&mut self.has_grown)
    }

    fn send_while(&mut self, bytes_min: usize, segments_max: usize, send: SendFn<'_>) -> io::Result<()> {
        let Some(route) = self.route else { return Ok(()) };
        let Route { destination, ecn, src_ip, segment_bytes } = route;
        while self.bytes.len() >= bytes_min {
            let length = self.bytes.len().min(route.train_bytes(segments_max));
            let (contents, segment_size) = (&self.bytes[..length], Some(segment_bytes));
            send(&Transmit { destination, ecn, contents, segment_size, src_ip })?;
            self.bytes.drain(..length);
        }
        if self.bytes.is_empty() {
            *self = Train::default();
        }
        Ok(())
    }
}

impl Route {
    fn train_bytes(&self, segments_max: usize) -> usize {
        self.segment_bytes * (SEND_BYTES_MAX / self.segment_bytes.max(1)).min(segments_max).max(1)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    type Datagram = (u16, Vec<u8>);

    fn transmit(port: u16, contents: &[u8], segment_bytes: usize) -> Transmit<'_> {
        let segment_size = (contents.len() > segment_bytes).then_some(segment_bytes);
        Transmit {
            destination: ([127, 0, 0, 1], port).into(),
            ecn: None,
            contents,
            segment_size,
            src_ip: None,
        }
    }

    fn datagrams(transmit: &Transmit<'_>) -> Vec<Datagram> {
        let segments = transmit.contents.chunks(transmit.segment_size.unwrap_or(usize::MAX));
        segments.map(|segment| (transmit.destination.port(), segment.to_vec())).collect()
    }

    /// The datagrams in each send, if transmits of these lengths are pushed and nothing is flushed.
    fn sends(lengths: &[usize], segment_bytes: usize) -> Vec<usize> {
        let (mut train, sends) = (Train::default(), RefCell::new(Vec::new()));
        let send = |transmit: &Transmit<'_>| {
            sends.borrow_mut().push(datagrams(transmit).len());
            Ok(())
        };
        for length in lengths {
            train.push(&transmit(1, &vec![0; *length], segment_bytes), 64, &send).unwrap();
        }
        assert_eq!(train.bytes.capacity(), 0);
        sends.into_inner()
    }

    #[test]
    fn trains_are_full_and_a_shorter_transmit_never_waits() {
        assert_eq!(sends(&[14_520; 9], 1_452), [45, 45]);
        assert_eq!(sends(&[12_000, 12_000, 100], 1_200), [21]);
        assert_eq!(sends(&[14_520, 14_520, 14_520, 14_520, 14_519], 1_452), [45, 5]);
        assert_eq!(sends(&[100, 2 * 1_452, 1_452], 1_452), [1, 2, 1]);
        assert_eq!(sends(&[65_000, 65_000], 6_500), [10, 10]);
    }

    #[test]
    fn datagrams_leave_once_and_in_order_through_a_socket_that_fills_or_stops_segmenting() {
        for seed in 1..=20_u64 {
            let state = Cell::new(seed);
            let below = |bound: usize| {
                state.set(state.get().wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
                (state.get() >> 33) as usize % bound
            };
            let (mut train, mut offered, sent) = (Train::default(), Vec::new(), RefCell::new(Vec::new()));
            let segments_max = Cell::new(64);
            let send = |transmit: &Transmit<'_>| {
                let datagrams = datagrams(transmit);
                assert!(transmit.contents.len() <= SEND_BYTES_MAX && datagrams.len() <= segments_max.get());
                if below(3) == 0 {
                    return Err(io::ErrorKind::WouldBlock.into());
                }
                sent.borrow_mut().extend(datagrams);
                Ok(())
            };
            for number in 0..200 {
                segments_max.set(if number < 190 { 64 } else { 1 });
                let segment_bytes = if below(10) == 0 { [40, 1_200, 6_500][below(3)] } else { 1_452 };
                let most = segment_bytes * TRANSMIT_SEGMENTS.min(segments_max.get());
                let length =
                    [most, most, most, most, most, 1 + below(most), 1 + below(segment_bytes)][below(7)];
                let contents = vec![number; length];
                let transmit = transmit(1 + u16::from(below(20) == 0), &contents, segment_bytes);
                while train.push(&transmit, segments_max.get(), &send).is_err() {}
                offered.extend(datagrams(&transmit));
                assert!(train.bytes.len() < 2 * SEND_BYTES_MAX, "seed {seed}");
            }
            while train.flush(1, &send).is_err() {}
            assert!(offered == *sent.borrow(), "seed {seed}");
        }
    }
}
