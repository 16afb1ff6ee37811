//! Requests about the keys of a cache. Scope: one per stream. Owns: the versions that it last received.
//! Invariants: the bytes of a value identify the key and the put that wrote it.
//! Not here: the stream (`super`), checking the responses (`history::register`).

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use felix_wire::client::{
    CacheCondition, CacheDelete, CacheDeleteIf, CacheGet, CachePut, CachePutIf, Message,
};
use felix_wire::id::RequestId;

use super::{Refused, Ticket};
use crate::catalog::cache_name;
use crate::client::Surroundings;
use crate::history::register::{KeyOp, KeyOpReply, Outcome};
use crate::request_plan::CachePlan;
use felix_datapath::fixtures::credentials::{NAMESPACE, TENANT};

/// The bytes of a value that identify its put.
const VALUE_HEAD: usize = 12;

/// The key workload of one request stream.
#[derive(Debug)]
pub(crate) struct CacheWorkload {
    plan: CachePlan,
    versions: BTreeMap<u32, u64>,
    /// For a workload that reads every key: the keys that it has yet to read. The last one is next.
    unread: Vec<u32>,
}

impl CacheWorkload {
    /// A workload that knows no versions yet.
    pub(crate) fn new(plan: CachePlan) -> CacheWorkload {
        CacheWorkload { plan, versions: BTreeMap::new(), unread: (0..plan.keys).rev().collect() }
    }

    /// The next request.
    pub(crate) fn request(
        &mut self,
        request_id: RequestId,
        around: &mut Surroundings<'_>,
        out: &mut BytesMut,
    ) -> Ticket {
        let (key, what) = match self.plan.reads_all {
            true => (self.unread.pop().expect("each final read has a key"), KeyOp::Get),
            false => self.draw(around),
        };
        let op = around.histories.call_key((self.plan.cache, key), around.now, what);
        let pad = around.rng.below(self.plan.value_max.max(1) as u64) as usize;
        self.message(key, what, || value(key, op, pad), request_id).encode_frame(out);
        Ticket::Key(key, op)
    }

    fn draw(&self, around: &mut Surroundings<'_>) -> (u32, KeyOp) {
        let rng = &mut *around.rng;
        let key = rng.below(u64::from(self.plan.keys)) as u32;
        let ttl_ms = rng.chance(self.plan.ttl_ppm).then(|| rng.below(6_000));
        let known = self.versions.get(&key).copied();
        let what = match (rng.below(12), known) {
            _ if self.plan.reads_only => KeyOp::Get,
            (0..4, _) => KeyOp::Get,
            (4..7, _) => KeyOp::Put { ttl_ms },
            (7, _) => KeyOp::PutIfAbsent { ttl_ms },
            (8..10, Some(version)) => KeyOp::PutIf { version, ttl_ms },
            (10, Some(version)) => KeyOp::DeleteIf { version },
            (11, _) => KeyOp::Delete,
            _ => KeyOp::Get,
        };
        (key, what)
    }

    /// Builds a request. `value` is the bytes to write, for a put.
    fn message(
        &self,
        key: u32,
        what: KeyOp,
        value: impl FnOnce() -> Bytes,
        request_id: RequestId,
    ) -> Message<'static> {
        let (tenant_id, namespace) = (TENANT.into(), NAMESPACE.into());
        let (cache, key) = (cache_name(self.plan.cache).into(), format!("k{key}").into());
        let (condition, ttl_ms) = match what {
            KeyOp::Get => {
                let request_id = Some(request_id);
                return Message::CacheGet(CacheGet { tenant_id, namespace, cache, key, request_id });
            }
            KeyOp::Put { ttl_ms } => {
                let (value, request_id) = (value(), Some(request_id));
                let put = CachePut { tenant_id, namespace, cache, key, value, request_id, ttl_ms };
                return Message::CachePut(put);
            }
            KeyOp::Delete => {
                let request_id = Some(request_id);
                return Message::CacheDelete(CacheDelete { tenant_id, namespace, cache, key, request_id });
            }
            KeyOp::DeleteIf { version } => {
                let delete = CacheDeleteIf { tenant_id, namespace, cache, key, version, request_id };
                return Message::CacheDeleteIf(delete);
            }
            KeyOp::Wipe => unreachable!("nobody asks that"),
            KeyOp::PutIfAbsent { ttl_ms } => (CacheCondition::Absent, ttl_ms),
            KeyOp::PutIf { version, ttl_ms } => (CacheCondition::Version(version), ttl_ms),
        };
        let value = value();
        let put = CachePutIf { tenant_id, namespace, cache, key, value, ttl_ms, condition, request_id };
        Message::CachePutIf(put)
    }

    /// Handles a response.
    ///
    /// # Errors
    /// It is not a valid response, or has a value that was never written.
    pub(crate) fn handle_reply(
        &mut self,
        ticket: Ticket,
        message: &Message<'_>,
        around: &mut Surroundings<'_>,
    ) -> Result<(), String> {
        let Ticket::Key(key, op) = ticket else { return Err(format!("{ticket:?} of a cache")) };
        let key_reply = match message {
            Message::CacheValue(m) => {
                let put = m.value.as_ref().map(|value| put_of(key, value)).transpose()?;
                if let Some(version) = m.version {
                    self.versions.insert(key, version);
                }
                KeyOpReply::Value(put, m.version)
            }
            Message::CacheOk(_) => KeyOpReply::Written,
            Message::CacheConditionResult(m) => {
                match m.version {
                    Some(version) => self.versions.insert(key, version),
                    None => self.versions.remove(&key),
                };
                KeyOpReply::Condition { applied: m.applied, version: m.version }
            }
            other => return Err(format!("{} is no answer about a key", other.type_name())),
        };
        around.histories.key_done((self.plan.cache, key), op, Outcome::Replied(around.now, key_reply));
        Ok(())
    }

    /// Handles a request that was refused or whose response was lost.
    pub(crate) fn refused(&mut self, ticket: Ticket, refused: &Refused, around: &mut Surroundings<'_>) {
        if let Ticket::Key(key, op) = ticket {
            around.histories.key_done((self.plan.cache, key), op, refused.outcome());
            if self.plan.reads_all {
                self.unread.push(key);
            }
        }
    }
}

fn value(key: u32, op: usize, pad: usize) -> Bytes {
    let mut value = Vec::with_capacity(VALUE_HEAD + pad);
    value.extend_from_slice(&key.to_be_bytes());
    value.extend_from_slice(&(op as u64).to_be_bytes());
    value.resize(VALUE_HEAD + pad, (op % 251) as u8);
    value.into()
}

/// Which put wrote a value.
pub(crate) fn put_of(key: u32, value: &[u8]) -> Result<usize, String> {
    let read = || {
        let named = u32::from_be_bytes(value.get(..4)?.try_into().ok()?);
        let op = u64::from_be_bytes(value.get(4..VALUE_HEAD)?.try_into().ok()?);
        let filled = value.get(VALUE_HEAD..)?.iter().all(|byte| u64::from(*byte) == op % 251);
        (named == key && filled).then_some(op as usize)
    };
    read().ok_or_else(|| format!("a value of {} bytes that was never put to key {key}", value.len()))
}
