//! Hands the events of the forwarding links to the publishes and requests. Scope: part of [`Core`].

use super::Core;
use crate::count::counters::Counter;
use crate::peer::{ForwardEvent, Purpose};
use crate::session::metadata;
use crate::session::refusal::Refusal;
use crate::turn::context::Context;
use crate::turn::forward::{Admitted, Finished, Response, Token, Work};
use crate::turn::inquiries::Inquiries;
use crate::turn::publishes::Forwarded;

impl Core {
    /// Serves the forwards of other brokers, completes our own, and sends those that waited for a link or for credit.
    pub(super) fn read_forwards(&mut self) {
        let mut any = false;
        while let Some(event) = self.cx.peers.as_mut().and_then(|peers| peers.poll_forward()) {
            self.handle_forward_event(event);
            any = true;
        }
        if any && std::mem::take(&mut self.cx.outbound.waiting) {
            self.requests.retry(&mut self.cx);
            self.publishes.resume(&mut self.cx);
        }
    }

    /// Retries the forwards that wait for keys or routes.
    pub(super) fn retry_forwards(&mut self) {
        for admitted in self.cx.inbound.retry(&mut self.cx.clients, &self.cx.env) {
            self.serve_forward(admitted);
        }
    }

    fn handle_forward_event(&mut self, event: ForwardEvent) {
        let Context { env, clients, inbound, outbound, peers: Some(peers), .. } = &mut self.cx else {
            return;
        };
        match event {
            ForwardEvent::Up { conn, node, purpose: Purpose::ForwardIn } => {
                inbound.link_up(conn, node, peers)
            }
            ForwardEvent::Up { conn, node, .. } => outbound.link_up(conn, node),
            ForwardEvent::Frame { conn, frame } if inbound.has_link(conn) => {
                match inbound.receive(conn, frame, clients, env) {
                    Ok(Some(admitted)) => self.serve_forward(admitted),
                    Ok(None) => {}
                    Err(error) => peers.reject(conn, error, env),
                }
            }
            ForwardEvent::Frame { conn, frame } => match outbound.receive(conn, frame) {
                Ok(Some(finished)) => self.finish_forward(finished),
                Ok(None) => {}
                Err(error) => peers.reject(conn, error, env),
            },
            ForwardEvent::Down { conn } => {
                inbound.link_down(conn);
                let lost = outbound.link_down(conn);
                env.counters.add(Counter::ForwardsLost, lost.len() as u64);
                lost.into_iter().for_each(|finished| self.finish_forward(finished));
            }
        }
    }

    fn serve_forward(&mut self, Admitted { from, place, work }: Admitted) {
        let cx = &mut self.cx;
        let place = if self.drain.takes_requests() { place } else { Err(Refusal::unavailable("moving")) };
        let once = matches!(work, Work::PublishOnce { .. });
        match (place, work) {
            (Ok(place), Work::Publish { acked, records } | Work::PublishOnce { acked, records }) => {
                let subject = from.principal.as_ref().map_or("", |principal| &principal.subject);
                match metadata::admit_forwarded(records, subject, &cx.env.routes.cluster) {
                    Ok(records) => {
                        self.publishes.serve_forward(from, &place, Forwarded { records, acked, once }, cx)
                    }
                    Err(refusal) => cx.respond(from.ticket, Response::Refused(Box::new(refusal))),
                }
            }
            (Ok(place), Work::Request(request)) => self.requests.serve_forward(from, &place, request, cx),
            (Ok(place), Work::Inquiry(question)) => {
                self.inquiries.serve_forward(from.ticket, &place, question, cx)
            }
            (Err(refusal), _) => cx.respond(from.ticket, Response::Refused(Box::new(refusal))),
        }
        self.deliver();
    }

    fn finish_forward(&mut self, Finished { token, shard, response }: Finished) {
        let cx = &mut self.cx;
        match (token, response) {
            (Token::Publish(token), response) => self.publishes.finish_forward(shard, token, response, cx),
            (Token::Request(token), response) if Inquiries::owns(token) => {
                let reply = if let Response::Reply(reply) = response { Some(reply) } else { None };
                self.inquiries.complete(token, reply, cx);
            }
            (Token::Request(token), Response::Reply(reply)) => self.requests.complete(token, &reply, cx),
            (Token::Request(token), Response::Refused(refusal)) => self.requests.refuse(token, &refusal, cx),
            (
                Token::Request(token),
                Response::Published { .. } | Response::Deduplicated(_) | Response::Moved,
            ) => self.requests.refuse(token, &Refusal::internal(), cx),
        }
    }
}
