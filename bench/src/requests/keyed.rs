//! Cycles through the keys or counters of one cache. Scope: one run.
//! Invariants: keys that are read were written before the window; every value has the length of the shape.
//! Not here: when they are sent (`talk`).

use std::fmt::Write;

use bytes::{Bytes, BytesMut};
use felix_wire::client::{CacheGet, CachePut, CounterAdd, Form, Message};
use felix_wire::id::RequestId;

use super::talk::{Done, Work};
use super::{RequestKind, RequestPlan};
use crate::target::Target;

/// The key workload: gets, puts or counter adds.
pub(crate) struct Keyed<'p> {
    plan: &'p RequestPlan,
    /// The current key.
    key: String,
    value: Bytes,
    /// Puts that must be sent, and acknowledged, before values can be read.
    to_fill: usize,
    unfilled: usize,
    next: usize,
}

impl Keyed<'_> {
    pub(crate) fn new(plan: &RequestPlan, to_fill: usize) -> Keyed<'_> {
        let value = crate::load::noise(plan.shape.record_bytes as usize).into();
        Keyed { plan, key: String::new(), value, to_fill, unfilled: to_fill, next: 0 }
    }
}

/// Replaces `key` with the name of key `number`.
pub(crate) fn set_key(key: &mut String, number: usize) {
    key.clear();
    // Writing to a `String` cannot fail.
    let _ = write!(key, "key-{number:04}");
}

impl Work for Keyed<'_> {
    fn write_request(&mut self, id: RequestId, form: Form, out: &mut BytesMut) -> bool {
        let fills = self.to_fill > 0;
        if !fills && self.unfilled > 0 {
            return false;
        }
        set_key(&mut self.key, self.next);
        let Target { tenant, namespace, stream: cache, .. } = &self.plan.target;
        let (tenant_id, namespace, cache) =
            (tenant.as_str().into(), namespace.as_str().into(), cache.as_str().into());
        let key = self.key.as_str().into();
        self.next = (self.next + 1) % self.plan.keys;
        self.to_fill -= usize::from(fills);
        let kind = if fills { RequestKind::CachePut } else { self.plan.kind };
        let message = match kind {
            RequestKind::CachePut => Message::CachePut(CachePut {
                tenant_id,
                namespace,
                cache,
                key,
                value: self.value.clone(),
                request_id: Some(id),
                ttl_ms: None,
            }),
            RequestKind::CounterAdd => Message::CounterAdd(CounterAdd {
                tenant_id,
                namespace,
                cache,
                key,
                delta: 1,
                request_id: id,
                producer_id: None,
                sequence: None,
                id: None,
            }),
            RequestKind::CacheGet | RequestKind::GroupPage => {
                Message::CacheGet(CacheGet { tenant_id, namespace, cache, key, request_id: Some(id) })
            }
        };
        message.encode_frame_as(form, out);
        true
    }

    fn handle_reply(&mut self, message: &Message<'_>) -> Option<(RequestId, Done)> {
        let bytes = self.value.len() as u64;
        match message {
            Message::CacheOk(ok) if self.unfilled > 0 => {
                self.unfilled -= 1;
                Some((ok.request_id, Done::Aside))
            }
            // A sink's response to any request that returns no value.
            Message::CacheOk(ok) if self.plan.kind != RequestKind::CacheGet => {
                Some((ok.request_id, Done::Counted { times: 1, bytes }))
            }
            Message::CacheValue(found) if self.plan.kind == RequestKind::CacheGet && self.unfilled == 0 => {
                let whole = found.value.as_ref().is_some_and(|value| value.len() as u64 == bytes);
                found.request_id.filter(|_| whole).map(|id| (id, Done::Counted { times: 1, bytes }))
            }
            Message::CounterValue(sum) if self.plan.kind == RequestKind::CounterAdd => {
                sum.value.map(|_| (sum.request_id, Done::Counted { times: 1, bytes: 8 }))
            }
            _ => None,
        }
    }

    fn is_prepared(&self) -> bool {
        self.unfilled == 0
    }
}
