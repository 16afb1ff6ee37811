//! Which of the cores that share a port gets a connection.

use super::*;

/// One client machine, and the cores of a server.
struct Site {
    client: Node,
    cores: Vec<Node>,
    tls: Arc<rustls::ClientConfig>,
    net: SimNet,
    now: Tick,
}

impl Site {
    fn new(cores: u16) -> Site {
        let Pair { client, server, net, identity, .. } = Pair::new();
        let homes = Some(HomeCounts::default());
        let start = |core: u16| {
            let seed = Some([100 + core as u8; 32]);
            let settings = QuicSettings { core, cores, homes: homes.clone(), seed, ..settings() };
            Node::new(Quic::new(settings, Some(identity.server()), Instant::now()).unwrap(), server.addr)
        };
        // These make the ClientHello take two packets.
        let protocols = [CLIENT_ALPN, &[1; 250], &[2; 250], &[3; 250], &[4; 250]];
        let (cores, tls) = ((0..cores).map(start).collect(), identity.client(&protocols));
        Site { client, cores, tls, net, now: Tick::ZERO }
    }

    /// Starts `count` connections at once, and waits until the client has them.
    fn connect(&mut self, count: usize, core: Option<u16>) -> Vec<ConnKey> {
        for _ in 0..count {
            self.client
                .quic
                .connect(self.now, self.tls.clone(), self.cores[0].addr, "localhost", core)
                .unwrap();
        }
        self.run_for(10 * MS);
        (0..count).map(|_| self.client.connected().expect("every attempt succeeds")).collect()
    }

    fn run_for(&mut self, time: Duration) {
        let until = self.now + time;
        while self.now < until {
            for node in self.cores.iter_mut().chain([&mut self.client]) {
                node.pass(self.now, &mut self.net, |_, _| {});
            }
            self.now += MS;
            while let Some(delivery) = self.net.poll(self.now) {
                let core = Quic::core_of_datagram(&delivery.bytes, self.cores.len() as u16).unwrap();
                let is_client = delivery.to == self.client.addr;
                let node = if is_client { &mut self.client } else { &mut self.cores[usize::from(core)] };
                node.quic.handle_datagram(self.now, delivery.from, None, None, delivery.bytes);
            }
        }
    }

    /// Includes unfinished handshakes.
    fn held(&self) -> Vec<usize> {
        self.cores.iter().map(|core| core.quic.held_count()).collect()
    }
}

#[test]
fn connections_from_one_address_are_spread_evenly_and_leave_no_handshake_behind() {
    for (cores, at_once, most) in [(8, 1, 15), (8, 100, 16), (48, 1, 4)] {
        let mut site = Site::new(cores);
        (0..100 / at_once).for_each(|_| _ = site.connect(at_once, None));
        let held = site.held();
        assert!(held.iter().sum::<usize>() == 100 && held.iter().all(|count| *count <= most), "{held:?}");
    }
}

#[test]
fn a_connection_that_aims_reaches_its_core_and_displaces_no_other() {
    let mut site = Site::new(2);
    site.connect(30, Some(1));
    assert_eq!(site.held(), [0, 30]);
    (0..20).for_each(|_| _ = site.connect(1, None));
    assert!((7..=13).contains(&site.held()[0]), "{:?}", site.held());
}

#[test]
fn a_core_whose_clients_have_left_gets_the_next_ones() {
    let mut site = Site::new(2);
    site.connect(40, None);
    site.cores[0].quic.close_all(site.now, VarInt::from_u32(0), &Bytes::new());
    site.run_for(SECOND);
    let stayed = site.held()[1];
    (0..10).for_each(|_| _ = site.connect(1, None));
    assert_eq!(site.held(), [10, stayed]);
}
