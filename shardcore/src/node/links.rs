//! The channels from the admin thread to the cores. Scope: per process, on the admin thread.
//! Owns: the messages that have not been sent yet.
//! Invariants: only the newest snapshot of each kind waits, so a slow core costs one of each; nothing is lost; log
//! orders arrive in order, and before routes that are sent after them; an order to drain or stop arrives after every
//! snapshot that was sent before it.
//! Not here: what is in a snapshot.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use felix_control::{Allowance, PerCore};
use felix_datapath::admin::logs::CarriesOrders;
use felix_datapath::admin_messages::{Keys, LogOrder, Routes, ToCore};
use felix_datapath::logs::VolumeStart;
use felix_datapath::peer::PeerTls;
use felix_runtime::mailbox::{ChannelError, ChannelSender};
use felix_wire::id::CoreId;

/// The slots in a core's channel: a few per kind of message, since older snapshots would be superseded anyway.
pub(crate) const CHANNEL_SLOTS: u32 = 16;

/// A shutdown order for a core. Later variants imply the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Order {
    Drain,
    Stop,
}

struct Link {
    channel: ChannelSender<ToCore>,
    unsent: Unsent,
    /// The last flush left messages in `unsent`.
    waiting: bool,
    /// The core has dropped its end of the channel.
    closed: bool,
}

#[derive(Default)]
struct Unsent {
    tls: Option<Arc<rustls::ServerConfig>>,
    peer_tls: Option<PeerTls>,
    keys: Option<Arc<Keys>>,
    allowances: Option<BTreeMap<String, Allowance>>,
    routes: Option<Arc<Routes>>,
    volumes: Option<Vec<VolumeStart>>,
    /// Log orders, in order. None replaces another.
    logs: VecDeque<LogOrder>,
    /// `ToCore::Topic` and `ToCore::Login` messages, in order.
    topics: VecDeque<ToCore>,
    measure: bool,
    order: Option<Order>,
}

/// The channels to all cores, in core order.
pub(crate) struct Links {
    links: Vec<Link>,
}

impl Links {
    /// Wraps one channel per core.
    pub(crate) fn new(channels: Vec<ChannelSender<ToCore>>) -> Links {
        let link = |channel| Link { channel, unsent: Unsent::default(), waiting: false, closed: false };
        Links { links: channels.into_iter().map(link).collect() }
    }

    /// New routes for every core.
    pub(crate) fn routes(&mut self, routes: &Arc<Routes>) {
        self.each(|unsent| unsent.routes = Some(Arc::clone(routes)));
    }

    /// Sends each core the volumes to open its log engines on, in core order.
    pub(crate) fn volumes(&mut self, volumes: Vec<Vec<VolumeStart>>) {
        for (link, volumes) in self.links.iter_mut().zip(volumes) {
            link.send(|unsent| unsent.volumes = Some(volumes));
        }
    }

    /// New keys for every core.
    pub(crate) fn keys(&mut self, keys: &Arc<Keys>) {
        self.each(|unsent| unsent.keys = Some(Arc::clone(keys)));
    }

    /// Each core's share of the quotas.
    pub(crate) fn allowances(&mut self, shares: &PerCore<Allowance>) {
        for (core, link) in self.links.iter_mut().enumerate() {
            let allowances =
                shares.tenants.iter().filter_map(|(tenant, cores)| Some((tenant.clone(), *cores.get(core)?)));
            link.send(|unsent| unsent.allowances = Some(allowances.collect()));
        }
    }

    /// A new certificate for every core.
    pub(crate) fn tls(&mut self, tls: &Arc<rustls::ServerConfig>) {
        self.each(|unsent| unsent.tls = Some(Arc::clone(tls)));
    }

    /// A new peer certificate for every core.
    pub(crate) fn peer_tls(&mut self, tls: &PeerTls) {
        self.each(|unsent| unsent.peer_tls = Some(tls.clone()));
    }

    /// Sends a `ToCore::Topic` or `ToCore::Login` to the core that requested it.
    pub(crate) fn topic(&mut self, core: CoreId, reply: ToCore) {
        if let Some(link) = self.links.get_mut(usize::from(core.0)) {
            link.send(|unsent| unsent.topics.push_back(reply));
        }
    }

    /// Orders every core to report its load.
    pub(crate) fn measure(&mut self) {
        self.each(|unsent| unsent.measure = true);
    }

    /// Orders every core to finish its requests and close its connections.
    pub(crate) fn drain(&mut self) {
        self.each(|unsent| unsent.order = unsent.order.max(Some(Order::Drain)));
    }

    /// Orders every core to stop at once.
    pub(crate) fn stop(&mut self) {
        self.each(|unsent| unsent.order = Some(Order::Stop));
    }

    /// Whether a message waits for room. If so, call `flush` again soon.
    pub(crate) fn is_waiting(&self) -> bool {
        self.links.iter().any(|link| link.waiting)
    }

    /// Whether any core has exited.
    pub(crate) fn any_closed(&self) -> bool {
        self.links.iter().any(|link| link.closed)
    }

    fn each(&mut self, change: impl Fn(&mut Unsent)) {
        for link in &mut self.links {
            link.send(&change);
        }
    }

    /// Sends the waiting messages that fit.
    pub(crate) fn flush(&mut self) {
        for link in &mut self.links {
            link.flush();
        }
    }
}

impl CarriesOrders for Links {
    fn order(&mut self, core: CoreId, order: LogOrder) {
        if let Some(link) = self.links.get_mut(usize::from(core.0)) {
            link.send(|unsent| unsent.logs.push_back(order));
        }
    }
}

impl Link {
    /// Lets `add` queue a message, unless the core has exited, and sends the messages that fit.
    fn send(&mut self, add: impl FnOnce(&mut Unsent)) {
        if !self.closed {
            add(&mut self.unsent);
            self.flush();
        }
    }

    fn flush(&mut self) {
        self.waiting = false;
        while let Some(message) = self.unsent.take_next() {
            match self.channel.try_send(message) {
                Ok(()) => {}
                Err(ChannelError::Full(message)) => {
                    self.unsent.put_back(message);
                    self.waiting = true;
                    return;
                }
                Err(ChannelError::Closed(_)) => {
                    self.unsent = Unsent::default();
                    self.closed = true;
                }
            }
        }
    }
}

impl Unsent {
    fn take_next(&mut self) -> Option<ToCore> {
        if let Some(tls) = self.tls.take() {
            return Some(ToCore::Tls(tls));
        }
        if let Some(tls) = self.peer_tls.take() {
            return Some(ToCore::PeerTls(tls));
        }
        if let Some(keys) = self.keys.take() {
            return Some(ToCore::Keys(keys));
        }
        if let Some(allowances) = self.allowances.take() {
            return Some(ToCore::Allowances(allowances));
        }
        if let Some(volumes) = self.volumes.take() {
            return Some(ToCore::Volumes(volumes));
        }
        // Sent as one message, because a node has many more logs than the channel has slots.
        if !self.logs.is_empty() {
            return Some(ToCore::Logs(std::mem::take(&mut self.logs)));
        }
        if let Some(routes) = self.routes.take() {
            return Some(ToCore::Routes(routes));
        }
        if let Some(topic) = self.topics.pop_front() {
            return Some(topic);
        }
        if std::mem::take(&mut self.measure) {
            return Some(ToCore::Measure);
        }
        self.order.take().map(|order| match order {
            Order::Drain => ToCore::Drain,
            Order::Stop => ToCore::Stop,
        })
    }

    fn put_back(&mut self, message: ToCore) {
        match message {
            ToCore::Tls(tls) => self.tls = Some(tls),
            ToCore::PeerTls(tls) => self.peer_tls = Some(tls),
            ToCore::Keys(keys) => self.keys = Some(keys),
            ToCore::Allowances(allowances) => self.allowances = Some(allowances),
            ToCore::Routes(routes) => self.routes = Some(routes),
            ToCore::Volumes(volumes) => self.volumes = Some(volumes),
            ToCore::Logs(orders) => self.logs = orders,
            ToCore::Topic { .. } | ToCore::Login { .. } => self.topics.push_front(message),
            ToCore::Measure => self.measure = true,
            ToCore::Drain => self.order = Some(Order::Drain),
            ToCore::Stop => self.order = Some(Order::Stop),
        }
    }
}

#[cfg(test)]
mod tests {
    use felix_logstore::id::ShardKey;
    use felix_runtime::mailbox::channel_to_core;
    use felix_runtime::waker::CoreWaker;
    use felix_wire::id::Incarnation;

    use super::*;

    fn routes(version: u64) -> Arc<Routes> {
        Arc::new(Routes::new(version, [], []))
    }

    #[test]
    fn a_full_channel_keeps_only_the_newest_of_each_kind_and_loses_no_order() {
        let (to, mut from) = channel_to_core(2, &CoreWaker::new());
        let mut links = Links::new(vec![to]);
        for version in 1..=5 {
            links.routes(&routes(version));
        }
        links.keys(&Arc::new(Keys::default()));
        links.drain();
        assert!(links.is_waiting());
        let mut seen = Vec::new();
        for _ in 0..10 {
            while let Some(message) = from.try_recv() {
                seen.push(match message {
                    ToCore::Routes(routes) => format!("routes {}", routes.version),
                    ToCore::Keys(_) => "keys".to_owned(),
                    ToCore::Drain => "drain".to_owned(),
                    _ => "other".to_owned(),
                });
            }
            links.flush();
        }
        assert_eq!(seen, ["routes 1", "routes 2", "keys", "routes 5", "drain"]);
        assert!(!links.is_waiting() && !links.any_closed());
    }

    #[test]
    fn orders_about_logs_that_found_no_room_leave_together_in_their_order() {
        let (to, mut from) = channel_to_core(2, &CoreWaker::new());
        let mut links = Links::new(vec![to]);
        let key = |name| ShardKey { name, incarnation: Incarnation(1) };
        for name in 0..1_000 {
            links.order(CoreId(0), LogOrder::Release { key: key(name) });
        }
        links.routes(&routes(1));
        let (mut messages, mut named, mut routed) = (0, Vec::new(), false);
        while !routed {
            links.flush();
            while let Some(message) = from.try_recv() {
                messages += 1;
                match message {
                    ToCore::Logs(orders) => named.extend(orders.iter().map(|order| match order {
                        LogOrder::Release { key } => key.name,
                        other => panic!("{other:?}"),
                    })),
                    ToCore::Routes(_) => routed = true,
                    _ => panic!("another message"),
                }
            }
            assert!(messages > 0, "nothing comes");
        }
        assert!(named.iter().copied().eq(0..1_000) && messages < 5, "{messages} messages");
    }

    #[test]
    fn stopping_replaces_a_drain_that_was_not_handed_over() {
        let (to, mut from) = channel_to_core(1, &CoreWaker::new());
        let mut links = Links::new(vec![to]);
        links.routes(&routes(1));
        links.drain();
        links.stop();
        links.drain();
        assert!(matches!(from.try_recv(), Some(ToCore::Routes(_))));
        links.flush();
        assert!(matches!(from.try_recv(), Some(ToCore::Stop)));
        assert!(from.try_recv().is_none());
    }

    #[test]
    fn a_core_that_ended_is_noticed_and_holds_nothing_back() {
        let (to, from) = channel_to_core(1, &CoreWaker::new());
        let mut links = Links::new(vec![to]);
        drop(from);
        links.routes(&routes(1));
        assert!(links.any_closed() && !links.is_waiting());
    }
}
