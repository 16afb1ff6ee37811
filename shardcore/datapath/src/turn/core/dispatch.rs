//! Hands each input of a core to the part that owns it, and collects the outputs. Scope: part of [`Core`].

use felix_runtime::clock::Tick;
use felix_runtime::quic::{ConnKey, Quic, QuicEvent, Transmits};
use felix_wire::id::CoreId;

use super::Core;
use crate::admin_messages::{FromCore, LogOrder, ToCore};
use crate::count::counters::Counter;
use crate::kafka::{CallToken, Outcome};
use crate::session::Action;
use crate::shard::mail::{FromShard, ShardOutput};
use crate::turn::context::{Context, Datagram, Mail};
use crate::turn::inquiries::Inquiries;

impl Core {
    /// Takes a datagram, or forwards it to the core that owns its connection.
    pub fn handle_datagram(&mut self, now: Tick, datagram: Datagram) {
        let Context { env, outbox, .. } = &mut self.cx;
        env.counters.add(Counter::Datagrams, 1);
        match Quic::core_of_datagram(&datagram.data, env.cores).filter(|core| *core != env.core.0) {
            None => self.take_datagram(now, datagram),
            Some(owner) => {
                env.counters.add(Counter::StrayDatagrams, 1);
                outbox.offer(CoreId(owner), Mail::Stray(datagram));
            }
        }
    }

    #[inline]
    fn take_datagram(&mut self, now: Tick, Datagram { remote, local_ip, ecn, data }: Datagram) {
        if Quic::may_start_connection(&data) {
            self.claim_connections();
        }
        self.cx.clients.quic().handle_datagram(now, remote, local_ip, ecn, data);
    }

    /// Takes a message from another core.
    pub fn handle_mail(&mut self, now: Tick, from: CoreId, mail: Mail) {
        self.cx.env.now = now;
        match mail {
            Mail::Stray(datagram) => self.take_datagram(now, datagram),
            Mail::PeerStray(datagram) => self.handle_peer_datagram(now, datagram),
            Mail::ToShard(to) => self.cx.hosts.handle(from, to, &self.cx.env),
            Mail::FromShard(output) => self.handle_output(output),
            Mail::Unreachable(addr) => {
                self.cx.peers.iter_mut().for_each(|peers| peers.handle_unreachable(addr))
            }
            Mail::Move(id, mail) => self.handle_move_mail(id, mail),
            Mail::Kafka(mail) => self.cx.kafka(|kafka| kafka.handle_mail(mail)),
            Mail::Batch(batch) => batch.into_iter().for_each(|mail| self.handle_mail(now, from, mail)),
            Mail::List(mail) => self.listings.handle(from, mail, &self.readers, &mut self.cx),
        }
        self.deliver();
    }

    /// Takes a message from the admin thread. Returns false when the core must stop.
    pub fn handle_admin(&mut self, now: Tick, message: ToCore) -> bool {
        let Context { env, clients, hosts, peers, kafka, .. } = &mut self.cx;
        env.now = now;
        match message {
            ToCore::Routes(routes) if routes.version >= env.routes.version => {
                clients.announce_leaders(&env.routes, &routes);
                if peers.is_none()
                    && env.core.0 == 0
                    && env.routes.cluster.replicas.is_empty()
                    && !routes.cluster.replicas.is_empty()
                {
                    tracing::error!(
                        "this broker holds replicas but cannot replicate; set peer_cert, peer_key and peer_ca"
                    );
                }
                let old = std::mem::replace(&mut env.routes, routes);
                clients.retry_auth(hosts, env);
                hosts.apply_routes(env);
                peers.iter_mut().for_each(|peers| peers.apply_routes(env));
                self.readers.end_outgrown(&old, &mut self.cx);
                self.deliver();
                self.reroute();
            }
            // Stale routes are ignored. The loop has the disks, so it opens the logs.
            ToCore::Routes(_) | ToCore::Volumes(_) => {}
            ToCore::Login { token, outcome } => {
                self.cx.kafka(|kafka| kafka.complete(CallToken(token), Outcome::Login(outcome)));
            }
            ToCore::Topic { token, outcome } => {
                self.cx.kafka(|kafka| kafka.complete(CallToken(token), Outcome::Topic(outcome)));
            }
            ToCore::Keys(keys) => {
                kafka.iter_mut().for_each(|kafka| kafka.apply_revocations(&keys));
                clients.set_keys(keys);
                clients.retry_auth(hosts, env);
                // New streams are refused from now on, so open ones must end in this turn too.
                if clients.has_pending_revocation() {
                    self.next_sweep = None;
                }
                self.retry_forwards();
            }
            ToCore::Allowances(allowances) => {
                let limits =
                    allowances.iter().filter_map(|(id, quota)| Some((id.clone(), quota.state_bytes?)));
                let limits = limits.collect();
                clients.tenants().quotas.set(allowances);
                self.cx.hosts.set_stored_max(limits);
            }
            ToCore::Logs(orders) => orders.into_iter().for_each(|order| match order {
                LogOrder::Move(id, order) => self.handle_move_order(id, order),
                order => self.cx.hosts.apply_order(order, &self.cx.env),
            }),
            ToCore::Measure => self.measure(),
            ToCore::Tls(tls) => {
                if let Err(error) = clients.quic().set_server_tls(&tls) {
                    tracing::error!(%error, "cannot use the new certificate; keeping the old one");
                }
            }
            ToCore::PeerTls(tls) => {
                if let Some(Err(error)) = peers.as_mut().map(|peers| peers.set_tls(tls)) {
                    tracing::error!(%error, "cannot use the new peer certificate; keeping the old one");
                }
            }
            ToCore::Drain => self.begin_drain(),
            ToCore::Stop => {
                clients.close_all(env);
                peers.iter_mut().for_each(|peers| peers.stop(env));
                return false;
            }
        }
        self.deliver();
        true
    }

    /// Fills `batch` with datagrams to send.
    pub fn poll_transmit(&mut self, now: Tick, batch: &mut Transmits) -> usize {
        self.cx.clients.quic().poll_transmit(now, batch)
    }

    /// The next message for another core.
    pub fn poll_mail(&mut self, to: CoreId) -> Option<Mail> {
        self.cx.outbox.pop(to)
    }

    /// Like `poll_mail`, but a turn's messages to and from shards come as one.
    pub fn poll_mail_batch(&mut self, to: CoreId) -> Option<Mail> {
        self.cx.outbox.pop_batch(to)
    }

    /// Puts back a message that found its mailbox full.
    pub fn give_back(&mut self, to: CoreId, mail: Mail) {
        self.cx.outbox.put_back(to, mail);
    }

    /// The cores that it has mail for.
    pub fn mail_destinations(&self) -> impl Iterator<Item = CoreId> + use<> {
        self.cx.outbox.waiting().map(CoreId)
    }

    /// Whether any mail is unsent.
    pub fn has_mail(&self) -> bool {
        !self.cx.outbox.waiting().is_empty()
    }

    /// The next message for the admin thread.
    pub fn poll_admin(&mut self) -> Option<FromCore> {
        self.cx
            .hosts
            .poll_admin()
            .or_else(|| self.cx.clients.poll_admin(&self.cx.env))
            .or_else(|| self.cx.peers.as_mut()?.poll_report().map(FromCore::Peer))
            .or_else(|| self.moves.reports.pop_front())
            .or_else(|| self.meter.sample.take().map(FromCore::Load))
            .or_else(|| self.poll_drained())
    }

    pub(super) fn handle_quic_events(&mut self) {
        self.cx.clients.quic().handle_timeouts(self.cx.env.now);
        while let Some((conn, event)) = self.cx.clients.quic().poll_event() {
            let cx = &mut self.cx;
            match event {
                QuicEvent::Connected => cx.clients.connected(conn, &cx.env),
                QuicEvent::StreamOpened { stream, dir } => {
                    cx.session(conn, |session, cx| session.opened(stream, dir, cx));
                }
                QuicEvent::Readable { stream } => cx.clients.make_ready(conn, stream),
                QuicEvent::Writable { stream } => match self.readers.of_stream(conn, stream) {
                    Some(token) => self.readers.wake(token),
                    None => cx.clients.touch(conn, stream),
                },
                QuicEvent::Stopped { stream, .. } => {
                    if let Some(token) = self.readers.of_stream(conn, stream) {
                        self.readers.end(token, cx);
                    } else if cx.session(conn, |session, cx| session.stopped(stream, cx)) == Some(true) {
                        self.requests.cancel(conn, Some(stream), cx);
                    }
                }
                QuicEvent::Closed { .. } => {
                    if cx.clients.closed(conn) {
                        self.readers.end_connection(conn, cx);
                        self.requests.cancel(conn, None, cx);
                    } else {
                        cx.env.counters.add(Counter::HandshakeFailures, 1);
                    }
                }
                QuicEvent::Finished { .. } | QuicEvent::StreamsAvailable { .. } => {}
            }
            self.deliver();
        }
    }

    /// Carries out a session's action.
    pub(super) fn carry_out(&mut self, conn: ConnKey, action: Action) {
        let cx = &mut self.cx;
        match action {
            Action::Publish(publish) => self.publishes.publish(conn, publish, cx),
            Action::PublishRun(run) => self.publishes.publish_run(conn, run, cx),
            Action::Request(request) => self.requests.send(conn, *request, cx),
            Action::Subscribe(request) => self.readers.subscribe(conn, *request, cx),
            Action::Watch(request) => self.readers.watch(conn, *request, cx),
            Action::List(request) => self.listings.list(conn, *request, &self.readers, cx),
            Action::NeedKeys { .. } | Action::Close { .. } => cx.clients.control(conn, action, &cx.env),
        }
    }

    /// Hands out what the local shards have sent, until nothing more comes of it.
    pub(super) fn deliver(&mut self) {
        while !self.cx.hosts.outputs().is_empty() {
            let mut outputs = std::mem::replace(self.cx.hosts.outputs(), std::mem::take(&mut self.outputs));
            for (core, output) in outputs.drain(..) {
                self.cx.hosts.count_output(&output);
                if core == self.cx.env.core {
                    self.handle_output(output);
                } else {
                    self.cx.post(core, Mail::FromShard(output));
                }
            }
            self.outputs = outputs;
        }
    }

    fn handle_output(&mut self, output: FromShard) {
        let cx = &mut self.cx;
        match output.what {
            ShardOutput::Published { .. }
            | ShardOutput::Deduplicated { .. }
            | ShardOutput::Bounced { .. }
            | ShardOutput::Refused { .. }
            | ShardOutput::Unknown { .. }
            | ShardOutput::Room => self.publishes.handle(output, cx),
            ShardOutput::Replied { token, reply } if let Some(call) = CallToken::of(token) => {
                cx.kafka(|kafka| kafka.complete(call, Outcome::Reply(reply)));
            }
            ShardOutput::RequestReturned { token, request } if let Some(call) = CallToken::of(token) => {
                let now = cx.env.now;
                cx.kafka(|kafka| kafka.returned(call, request, now));
            }
            ShardOutput::Replied { token, reply } if Inquiries::owns(token) => {
                self.inquiries.complete(token, Some(reply), cx)
            }
            ShardOutput::RequestReturned { token, .. } if Inquiries::owns(token) => {
                self.inquiries.complete(token, None, cx)
            }
            ShardOutput::Replied { token, reply } => self.requests.complete(token, &reply, cx),
            ShardOutput::RequestReturned { token, request } => self.requests.returned(token, request),
            ShardOutput::Watch { token, reply } => self.readers.handle_watch(token, reply, cx),
            ShardOutput::Subscribed { .. }
            | ShardOutput::SubscribeRefused { .. }
            | ShardOutput::SubscribeMoved { .. }
            | ShardOutput::Page { .. }
            | ShardOutput::PageLost { .. }
            | ShardOutput::Ended { .. } => self.readers.handle(output, cx),
        }
    }
}
