//! Connects the Kafka listener to the sockets, publish queues, shards and mailboxes of its core. Scope: part of [`Core`].

use felix_runtime::clock::Tick;
use felix_runtime::tcp::Streams;

use super::Core;
use crate::kafka::{Action, Listener};
use crate::turn::context::{Context, Mail};

/// Exchanges with the local shards and coordinators per call of `run_kafka`. A fetch needs about four.
const ROUNDS_MAX: usize = 16;

impl Core {
    /// Serves Kafka clients from now on.
    pub fn enable_kafka(&mut self) {
        self.cx.kafka = Some(Box::new(Listener::new(&self.cx.env)));
    }

    /// Accepts and reads Kafka connections before a turn. Returns whether there is more to receive.
    pub fn receive_kafka(&mut self, now: Tick, streams: &mut impl Streams) -> bool {
        self.cx.env.now = now;
        self.cx.kafka.as_mut().is_some_and(|kafka| kafka.receive(streams, &self.cx.env))
    }

    /// Writes to Kafka connections after a turn. Returns whether another turn must follow at once.
    pub fn send_kafka(&mut self, streams: &mut impl Streams) -> bool {
        let Some(kafka) = &mut self.cx.kafka else { return false };
        kafka.send(streams, self.cx.env.now);
        kafka.has_work(self.cx.env.now)
    }

    pub(super) fn run_kafka(&mut self) {
        let mut actions = Vec::new();
        for _ in 0..ROUNDS_MAX {
            let Context { env, clients, kafka: Some(kafka), .. } = &mut self.cx else { return };
            if !kafka.is_runnable(env.now) {
                return;
            }
            kafka.run(clients.services(env));
            kafka.swap_actions(&mut actions);
            for action in actions.drain(..) {
                let cx = &mut self.cx;
                match action {
                    Action::Publish(publish) => self.publishes.publish_kafka(publish, cx),
                    Action::Send(place, input) => cx.send(&place, input),
                    Action::Mail(core, mail) if core == cx.env.core => {
                        cx.kafka(|kafka| kafka.handle_mail(mail))
                    }
                    Action::Mail(core, mail) => cx.post(core, Mail::Kafka(mail)),
                    Action::Admin(message) => cx.clients.notify_admin(message),
                }
                self.deliver();
            }
        }
    }
}
