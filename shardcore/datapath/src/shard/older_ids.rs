//! Finds the deduplication ids that a key left on older shards when it moved. Sans-io. Scope: part of [`Shard`].
//! Invariants: a write with an unknown id waits until every shard that had its key has answered for that id; the replies are
//! final, because those shards take no further write of the key. Lookups end with the deduplication window.
//! Not here: the shard's own ids (`dedup`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_wire::client::Earlier;
use felix_wire::id::Offset;

use super::log::NoClaim;
use super::request::{Reply, Request, StreamRequest};
use super::{Shard, ShardCx};
use crate::id::Requester;
use crate::projection::dedup::Fingerprint;
use crate::projection::hash::Map;
use crate::projection::lineage::{Inquiry, InquiryReply, Lineage, Question};

/// No batch starts a lookup while this many are kept.
const LOOKUPS_MAX: usize = 1 << 16;
/// How long replies are kept for a write that does not come back.
const KEPT_FOR: Duration = Duration::from_secs(2);

/// An id, and the routing hash of its write's key.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeyedId {
    pub id: Fingerprint,
    pub key_hash: u64,
}

#[derive(Debug, Clone, Copy)]
enum Lookup {
    InFlight,
    Absent,
    Found(Offset),
}

/// The lookups of a shard that was added to its stream.
#[derive(Debug)]
pub(super) struct OlderIds {
    lineage: Arc<Lineage>,
    /// Every id on the older shards was written before this time.
    since: Tick,
    /// The boundaries of the older shards that may still remember ids.
    boundaries: BTreeMap<u32, u64>,
    /// By older shard and id.
    lookups: Map<(u32, Fingerprint), Lookup>,
    unsent: Vec<Inquiry>,
    in_flight: usize,
    replied: Tick,
    /// A write has bounced since the last reply, and its sender need not retry before the next.
    holds_senders: bool,
}

impl OlderIds {
    /// The ids that older shards have, or `None` until they have all answered.
    fn find(&mut self, ids: &[KeyedId], now: Tick) -> Option<Map<Fingerprint, Earlier>> {
        let (mut found, mut unknown, mut waits) = (Map::default(), BTreeMap::<u32, Vec<_>>::new(), false);
        for &KeyedId { id, key_hash } in ids {
            for shard in
                self.lineage.earlier_shards(key_hash).filter(|shard| self.boundaries.contains_key(shard))
            {
                match self.lookups.get(&(shard, id)) {
                    None => unknown.entry(shard).or_default().push(id),
                    Some(Lookup::InFlight) => waits = true,
                    Some(Lookup::Absent) => {}
                    Some(&Lookup::Found(offset)) => _ = found.insert(id, Earlier { shard, offset }),
                }
            }
        }
        if unknown.is_empty() && !waits {
            return Some(found);
        }
        self.holds_senders = true;
        if self.lookups.len() >= LOOKUPS_MAX {
            if self.in_flight > 0 {
                return None;
            }
            self.lookups.clear();
            return self.find(ids, now);
        }
        for (to, mut ids) in unknown {
            ids.retain(|id| self.lookups.insert((to, *id), Lookup::InFlight).is_none());
            let question = Question::Ids { ids, below: self.boundaries[&to] };
            self.unsent.push(Inquiry { to, group: None, sent: now, question });
            self.in_flight += 1;
        }
        None
    }

    fn handle_reply(&mut self, inquiry: &Inquiry, reply: Option<InquiryReply>, now: Tick) {
        let Question::Ids { ids, .. } = &inquiry.question else { return };
        (self.in_flight, self.replied, self.holds_senders) = (self.in_flight.saturating_sub(1), now, false);
        ids.iter().for_each(|id| _ = self.lookups.remove(&(inquiry.to, *id)));
        match reply {
            Some(InquiryReply::Ids { has_more: false, .. }) => _ = self.boundaries.remove(&inquiry.to),
            Some(InquiryReply::Ids { offsets, .. }) => {
                let lookup =
                    |offset: Option<u64>| offset.map_or(Lookup::Absent, |at| Lookup::Found(Offset(at)));
                self.lookups
                    .extend(ids.iter().zip(offsets).map(|(id, offset)| ((inquiry.to, *id), lookup(offset))));
            }
            _ => {}
        }
    }
}

impl Shard {
    /// Takes where the shard's keys came from. `None` if it was not added, or cannot reach the older shards.
    pub(crate) fn set_lineage(&mut self, lineage: Option<&Arc<Lineage>>, now: Tick) {
        if self.lineage() != lineage {
            self.older_ids = lineage.map(|lineage| {
                Box::new(OlderIds {
                    lineage: Arc::clone(lineage),
                    since: now,
                    boundaries: (0..)
                        .zip(lineage.boundaries.iter().copied())
                        .filter(|(_, end)| *end > 0)
                        .collect(),
                    lookups: Map::default(),
                    unsent: Vec::new(),
                    in_flight: 0,
                    replied: now,
                    holds_senders: false,
                })
            });
        }
    }

    /// Where the shard's keys came from.
    pub(crate) fn lineage(&self) -> Option<&Arc<Lineage>> {
        self.older_ids.as_ref().map(|older| &older.lineage)
    }

    /// The questions for older shards since the last call.
    #[inline]
    pub(crate) fn inquiries(&mut self) -> Option<&mut Vec<Inquiry>> {
        self.older_ids.as_mut().map(|older| &mut older.unsent)
    }

    /// Takes an older shard's reply, or `None` if it gave none, and retries the writes that wait.
    pub(super) fn handle_ids_reply(
        &mut self,
        inquiry: &Inquiry,
        reply: Option<InquiryReply>,
        cx: &mut ShardCx<'_>,
    ) {
        if let Some(older) = &mut self.older_ids {
            older.handle_reply(inquiry, reply, cx.now);
        }
        self.log_has_room(cx);
    }

    /// Drops unused replies, and ends the lookups once the older shards' ids have left the `window`. Call it periodically.
    pub(crate) fn expire_older_ids(&mut self, window: impl FnOnce() -> Duration, now: Tick) {
        let Some(older) = &mut self.older_ids else { return };
        if older.in_flight == 0 && now >= older.replied + KEPT_FOR {
            older.lookups = Map::default();
        }
        if now.saturating_since(older.since) > window() {
            older.boundaries.clear();
        }
    }

    /// Whether bounced publishes wait for an older shard.
    #[inline]
    pub(super) fn awaits_older_ids(&self) -> bool {
        self.older_ids.as_ref().is_some_and(|older| older.holds_senders)
    }

    /// Where the older shards have those of `ids` that this shard does not know.
    ///
    /// # Errors
    /// `Full` until they have answered.
    pub(super) fn find_older_ids(
        &mut self,
        ids: impl Iterator<Item = KeyedId>,
        now: Tick,
    ) -> Result<Map<Fingerprint, Earlier>, NoClaim> {
        let Some(older) = self.older_ids.as_mut().filter(|older| !older.boundaries.is_empty()) else {
            return Ok(Map::default());
        };
        let unknown = Vec::from_iter(ids.filter(|keyed| self.producers.ids.get(keyed.id).is_none()));
        older.find(&unknown, now).ok_or(NoClaim::Full)
    }

    /// Answers a [`StreamRequest::FindIds`].
    pub(super) fn find_ids(
        &mut self,
        requester: Requester,
        request: Box<StreamRequest>,
        cx: &mut ShardCx<'_>,
    ) {
        let (StreamRequest::FindIds { ids, below }, Ok(())) = (&*request, self.load_ids(cx)) else {
            return self.instance.give_back(requester, Request::Stream(request), cx.out);
        };
        let known = &self.producers.ids;
        let offsets = ids.iter().map(|id| known.get(*id).filter(|at| at < below)).collect();
        let reply = InquiryReply::Ids { offsets, has_more: known.has_below(*below) };
        self.instance.reply(requester, Reply::Inquiry(Box::new(reply)), cx.out);
    }
}
