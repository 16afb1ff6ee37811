//! Replies to retried puts and deletes from their receipts. Scope: part of [`CacheShard`].
//! Invariants: once a client has the result of a write, no delayed attempt of that write is applied.

use bytes::Bytes;
use felix_wire::client::WriteTag;
use felix_wire::id::Offset;

use super::{CacheShard, NotApplied, Reading};
use crate::id::{LogRole, Requester};
use crate::projection::cache::receipts::Receipt;
use crate::projection::cache::{Condition, Draft, Unmet};
use crate::shard::ShardCx;
use crate::shard::request::{Reply, Request, RequestRefused};

pub(super) const FORGOTTEN: &str =
    "the shard no longer knows whether this write was applied; read the key to find out";
const VALUE_GONE: &str = "the key was deleted, but its previous value is no longer available";

impl CacheShard {
    /// Repeats the reply to a write. `known` is a value that was read for it.
    pub(super) fn repeat(
        &mut self,
        requester: Requester,
        request: Request,
        receipt: Receipt,
        known: Option<(Offset, Bytes)>,
        cx: &mut ShardCx<'_>,
    ) {
        let Receipt { applied, version, at, .. } = receipt;
        let reply = match request.inner() {
            Request::CachePut { condition: Condition::Always, .. } => Reply::Written,
            Request::CacheDelete { condition: Condition::Always, .. } => {
                let value = known.filter(|(read, _)| *read == at).map(|(_, value)| value);
                let value = value.or_else(|| self.cache.receipts.removed(at)).filter(|_| applied);
                match &self.logs {
                    _ if value.is_some() || !applied => Reply::Value { value, version: None },
                    Some([log, _]) if at >= log.committed_end() => {
                        return self.instance.give_back(requester, request, cx.out);
                    }
                    Some([log, _]) if at >= log.start(cx.logs()) => {
                        return self
                            .read_value(Reading { requester, request, at, version: at, looks: 0 }, cx);
                    }
                    _ => Reply::Refused(RequestRefused::Limit(VALUE_GONE.into())),
                }
            }
            _ => Reply::Condition { applied, version },
        };
        self.reply_after(LogRole::Cache, self.cache.claimed_end(), requester, reply, cx);
    }

    /// Replies to a write that changes nothing. A retry leaves a receipt, because an earlier attempt may still arrive.
    pub(super) fn decline(
        &mut self,
        requester: Requester,
        tag: Option<WriteTag>,
        condition: Condition,
        Unmet { version, mut after }: Unmet,
        cx: &mut ShardCx<'_>,
    ) -> Result<(), NotApplied> {
        if let Some(tag) = tag.filter(|tag| tag.is_retry) {
            let receipt = Receipt { applied: false, version, ..Receipt::of_put(tag, after, cx.unix_ms) };
            if let Some([log, _]) = &mut self.logs {
                let draft = Draft::receipt(receipt, Bytes::new());
                self.scratch.clear();
                draft.encode(&mut self.scratch);
                self.cache.claimed(draft, log.append(None, &self.scratch, cx)?);
                after = self.cache.claimed_end();
            } else {
                self.cache.receipts.insert(receipt);
            }
        }
        let reply = match condition {
            Condition::Always => Reply::Value { value: None, version: None },
            Condition::Absent | Condition::Present | Condition::Version(_) => {
                Reply::Condition { applied: false, version }
            }
        };
        self.reply_after(LogRole::Cache, after, requester, reply, cx);
        Ok(())
    }
}
