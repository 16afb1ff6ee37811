//! One shard of a cache and its counters, with logs or in memory. Sans-io.
//! Scope: one per shard and generation, on the core that owns it. Owns: both machines, their logs, the values being read.
//! Invariants: a write gets its reply only after its log has settled it, or at once in memory; nothing is served until
//! both logs are replayed, and nothing at all if they hold invalid records.
//! Not here: what a write does (`projection`), which core sent a request (`turn`).

mod compact;
mod list;
mod now;
mod replay;
mod retries;
pub mod watch;

use std::sync::Arc;

use bytes::Bytes;
use felix_logstore::record::Batch;
use felix_wire::client::WriteTag;
use felix_wire::id::{Generation, Offset};
use slab::Slab;

use super::ShardCx;
use super::instance::Instance;
use super::log::{Committed, Failure, NoClaim, ShardLog, Timeouts};
use super::mail::Ending;
use super::request::{Once, OnceBy, Parked, Reply, Request, RequestRefused};
use super::standby::Projection;
use crate::id::{LogRole, Requester, ShardId};
use crate::logs::{LogAt, Logs, NotWritten, NumberRefusal, PageLoss, PageReader};
use crate::projection::cache::expiry::Expiry;
use crate::projection::cache::receipts::{Attempt, Receipt};
use crate::projection::cache::record::{encode_delete_tag, encode_put_tag};
use crate::projection::cache::versions::Versions;
use crate::projection::cache::{
    CacheCore, Condition, Delete, Found, Keeping, Newest, Put, Unmet, WriteRefused,
};
use crate::projection::counter::{self, Absent, AddId, AddRefused, CounterCore, IdempotentAdd};
use crate::projection::dedup::{Fingerprint, IdWindow};
use crate::projection::producer::Verdict;
use replay::Replay;
use watch::Watchers;

pub(crate) use now::{KeyReply, Seen};

/// How often a lookup is retried when the value's record leaves the log during the read.
const LOOKS_MAX: u8 = 4;
const OVER_QUOTA: &str = "the tenant has reached its storage quota; delete keys, counters or groups";

/// A request that waits for a value to be read.
#[derive(Debug)]
struct Reading {
    requester: Requester,
    request: Request,
    at: Offset,
    version: Offset,
    looks: u8,
}

/// Serves the requests of one cache shard from its cache and counter projections.
#[derive(Debug)]
pub struct CacheShard {
    instance: Instance,
    cache: CacheCore,
    counters: CounterCore,
    /// The cache's log and the counters' log.
    logs: Option<[ShardLog; 2]>,
    reads: Slab<Reading>,
    watchers: Watchers,
    replay: Replay,
    /// The previous leader's last time. TTLs stand still until this broker's clock reaches it, so no expired value returns.
    pub time_floor_ms: u64,
    /// For the events of watches, which the shard encodes.
    pub(crate) versions: Versions,
    /// When its first page of keys was returned, in milliseconds since 1970.
    listed_ms: Option<u64>,
    scratch: Vec<u8>,
    /// The tenant has used up its storage quota.
    over_quota: bool,
}

impl CacheShard {
    /// An in-memory shard of at most `bytes_max`. `start` must be above the offsets of earlier incarnations, so that a
    /// resumed watch or a version condition cannot mistake this incarnation for one of them.
    pub(crate) fn in_memory(
        id: ShardId,
        generation: Generation,
        bytes_max: usize,
        start: Offset,
    ) -> CacheShard {
        let (cache, counters) = (Keeping::Memory { bytes_max }, counter::Keeping::Memory { bytes_max });
        let (cache, counters) = (CacheCore::new(cache, start), CounterCore::new(counters, Offset(0)));
        CacheShard::new(Instance { id, generation, number: 0 }, cache, counters, None)
    }

    /// A durable shard. Call `load` next.
    pub(crate) fn over_logs(
        cache_log: ShardLog,
        counter_log: ShardLog,
        logs: &Logs,
        hot_bytes_max: usize,
    ) -> CacheShard {
        let cache = CacheCore::new(Keeping::Logged { hot_bytes_max }, cache_log.start(logs));
        let counters = CounterCore::new(counter::Keeping::Logged, counter_log.start(logs));
        CacheShard::new(cache_log.instance(), cache, counters, Some([cache_log, counter_log]))
    }

    /// Takes over from a standby, before `load`.
    pub(crate) fn adopt(&mut self, projection: Projection) {
        match (projection, &mut self.logs) {
            (Projection::Cache(cache), Some([log, _])) => {
                self.cache = *cache;
                log.skip_replay();
            }
            (Projection::Counters(counters), Some([_, log])) => {
                self.counters = *counters;
                log.skip_replay();
            }
            _ => {}
        }
    }

    fn new(
        instance: Instance,
        cache: CacheCore,
        counters: CounterCore,
        logs: Option<[ShardLog; 2]>,
    ) -> CacheShard {
        let (reads, watchers, replay) = (Slab::new(), Watchers::default(), Replay::default());
        CacheShard {
            instance,
            cache,
            counters,
            logs,
            reads,
            watchers,
            replay,
            time_floor_ms: 0,
            versions: Versions::default(),
            listed_ms: None,
            scratch: Vec::new(),
            over_quota: false,
        }
    }

    /// Identifies the shard and this opening of it.
    pub(crate) fn instance(&self) -> &Instance {
        &self.instance
    }

    /// The deduplication ids of its counters.
    pub fn ids(&mut self) -> &mut IdWindow {
        &mut self.counters.ids
    }

    /// Its logs, if it has any.
    pub fn logs(&self) -> impl Iterator<Item = LogAt> {
        self.logs.iter().flatten().map(ShardLog::at)
    }

    /// Follows its logs to another engine.
    pub fn relocate(&mut self, to: &impl Fn(LogAt) -> LogAt) {
        self.logs.iter_mut().flatten().for_each(|log| log.relocate(to));
    }

    /// Sets the memory limit for values. In a shard without logs it covers keys too.
    pub fn set_memory(&mut self, bytes_max: usize) {
        self.cache.set_bytes_max(bytes_max);
    }

    /// What counts toward that limit.
    #[inline]
    pub(crate) fn value_bytes(&self) -> usize {
        self.cache.evictable_bytes()
    }

    /// Evicts the least-read values until they take at most `bytes`.
    pub(crate) fn evict_to(&mut self, bytes: usize) {
        self.cache.evict_to(bytes);
    }

    /// Memory used by the counters of a shard without logs, which cannot be evicted.
    pub(crate) fn counter_bytes(&self) -> usize {
        if self.logs.is_some() { 0 } else { self.counters.memory_bytes() }
    }

    /// Sets the limit beyond which a shard without logs refuses new counters.
    pub(crate) fn set_counter_memory(&mut self, bytes_max: usize) {
        self.counters.set_bytes_max(bytes_max);
    }

    /// The number of keys with a value, and the shard's total memory in bytes.
    pub fn size(&self) -> (usize, usize) {
        (self.cache.len(), self.cache.memory_bytes() + self.counters.memory_bytes())
    }

    /// Memory used by the keys of a logged shard, which the limit on values does not cover.
    pub(crate) fn keys_memory_bytes(&self) -> usize {
        let logged = self.logs.is_some();
        if logged { self.cache.keys_memory_bytes() + self.counters.memory_bytes() } else { 0 }
    }

    /// The bytes that its logs need for the current keys and counters.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.cache.live_bytes() + self.counters.live_bytes()
    }

    /// Sets whether new keys are refused, and whether puts and new counters are. Keys in the logs are still loaded.
    pub(crate) fn set_limits(&mut self, keys_full: bool, over_quota: bool) {
        self.cache.set_keys_full(keys_full && self.logs.is_some());
        self.counters.set_keys_full((keys_full || over_quota) && self.logs.is_some());
        self.over_quota = over_quota;
    }

    /// Whether nothing waits.
    #[cfg(any(test, feature = "sim"))]
    pub fn is_idle(&self) -> bool {
        let logs = self.logs.iter().flatten().all(ShardLog::is_idle);
        logs && self.reads.is_empty() && self.watchers.reads() == 0
    }

    /// Handles a request.
    pub fn request(&mut self, requester: Requester, request: Request, cx: &mut ShardCx<'_>) {
        match request {
            Request::CacheGet { .. } => self.get(requester, request, 0, cx),
            Request::CounterGet { key } => {
                let reply = Reply::Sum(self.counters.get(&key));
                self.instance.reply(requester, reply, cx.out);
            }
            Request::Keys(keys) => {
                let reply = self.list(&keys, cx);
                self.instance.reply(requester, reply, cx.out);
            }
            Request::Group(_) | Request::Lease(_) | Request::Stream(_) => {
                self.instance.give_back(requester, request, cx.out)
            }
            write => {
                let log = self.log_mut(role_of(&write));
                match log.filter(|log| log.is_backed_up()) {
                    Some(log) => log.park(requester, write, cx),
                    None => self.write_or_park(requester, write, None, cx),
                }
            }
        }
    }

    /// Whether the shard is unavailable because a log cannot be read.
    pub(crate) fn is_unread(&self) -> bool {
        self.logs.iter().flatten().any(ShardLog::is_unread)
    }

    /// Why it cannot be served until a log is repaired.
    pub fn broken(&self) -> Option<&Arc<str>> {
        let [cache, counters] = self.logs.as_ref()?;
        cache.broken().or(counters.broken())
    }

    fn log_mut(&mut self, role: LogRole) -> Option<&mut ShardLog> {
        let [cache, counters] = self.logs.as_mut()?;
        match role {
            LogRole::Cache => Some(cache),
            LogRole::Counters => Some(counters),
            LogRole::Records | LogRole::Groups => None,
        }
    }

    fn get(&mut self, requester: Requester, request: Request, looks: u8, cx: &mut ShardCx<'_>) {
        let Request::CacheGet { key } = &request else { return };
        let reply = match self.cache.get(key, cx.unix_ms) {
            Found::Absent => Reply::Value { value: None, version: None },
            Found::Claimed(Newest { version, value, after, .. }) => {
                let value = value.filter(|_| version.is_some());
                return self.reply_after(
                    LogRole::Cache,
                    after,
                    requester,
                    Reply::Value { value, version },
                    cx,
                );
            }
            Found::Here { value, version, .. } => {
                Reply::Value { value: Some(value.clone()), version: Some(version) }
            }
            Found::InLog { at, version, .. } => {
                return self.read_value(Reading { requester, request, at, version, looks }, cx);
            }
        };
        self.instance.reply(requester, reply, cx.out);
    }

    /// Performs a write. Returns the request if the log has no room for it.
    fn write(
        &mut self,
        requester: Requester,
        request: Request,
        known: Option<(Offset, Bytes)>,
        cx: &mut ShardCx<'_>,
    ) -> Result<(), Request> {
        let (by, request) = match request {
            Request::Once(once) => {
                let Once { by, write } = *once;
                (Some(by), write)
            }
            plain => (None, plain),
        };
        let (tag, id) = match by {
            Some(OnceBy::Tag(tag)) => (Some(tag), None),
            Some(OnceBy::Id(id)) => (None, Some(id)),
            None => (None, None),
        };
        let attempt = tag.map_or(Attempt::New, |tag| self.cache.receipts.check(tag));
        let outcome = match request {
            _ if let Attempt::Repeated(receipt) = attempt => {
                self.repeat(requester, request.once(by), receipt, known, cx);
                Ok(())
            }
            _ if attempt == Attempt::Unknown => {
                Err((NotApplied::Refused(RequestRefused::Limit(retries::FORGOTTEN.into())), request))
            }
            Request::CachePut { .. } => self.put(requester, request, tag, cx),
            Request::CacheDelete { .. } => match self.delete(requester, &request, tag, known, cx) {
                Ok(None) => Ok(()),
                Ok(Some((at, version))) => {
                    self.read_value(
                        Reading { requester, request: request.once(by), at, version, looks: 0 },
                        cx,
                    );
                    return Ok(());
                }
                Err(why) => Err((why, request)),
            },
            Request::CounterAdd { .. } => self.add(requester, &request, id, cx).map_err(|why| (why, request)),
            Request::CounterDelete { ref key } => {
                self.delete_counter(requester, key, cx).map_err(|why| (why, request))
            }
            Request::CacheGet { .. }
            | Request::CounterGet { .. }
            | Request::Keys(_)
            | Request::Group(_)
            | Request::Lease(_)
            | Request::Once(_)
            | Request::Stream(_) => Ok(()),
        };
        match outcome {
            Ok(()) => Ok(()),
            Err((NotApplied::Full, request)) => Err(request.once(by)),
            Err((NotApplied::Gone, request)) => {
                self.instance.give_back(requester, request.once(by), cx.out);
                Ok(())
            }
            Err((NotApplied::Refused(why), _)) => {
                self.instance.refuse(requester, why, cx.out);
                Ok(())
            }
        }
    }

    /// Puts a value. A put that was neither applied nor replied to is returned with the reason.
    fn put(
        &mut self,
        requester: Requester,
        request: Request,
        tag: Option<WriteTag>,
        cx: &mut ShardCx<'_>,
    ) -> Result<(), (NotApplied, Request)> {
        // Only a retry can fail after its condition did, and must then be returned.
        let retry = tag.is_some_and(|tag| tag.is_retry).then(|| request.clone());
        let Request::CachePut { key, value, ttl_ms, condition } = request else { return Ok(()) };
        if self.over_quota {
            self.instance.refuse(requester, RequestRefused::Limit(OVER_QUOTA.into()), cx.out);
            return Ok(());
        }
        let decided = Expiry::after(cx.unix_ms, ttl_ms)
            .map_err(|why| RequestRefused::Invalid(why.to_string().into()))
            .and_then(|expiry| {
                self.cache.put(key, value, expiry, condition, cx.unix_ms).map_err(RequestRefused::from)
            });
        let draft = match decided {
            Ok(Put::Append(draft)) => draft,
            Ok(Put::Unmet(unmet)) => {
                return self
                    .decline(requester, tag, condition, unmet, cx)
                    .err()
                    .zip(retry)
                    .map_or(Ok(()), Err);
            }
            Err(why) => {
                self.instance.refuse(requester, why, cx.out);
                return Ok(());
            }
        };
        let at = match &mut self.logs {
            Some([log, _]) => {
                self.scratch.clear();
                if let Some(tag) = tag {
                    encode_put_tag(tag, &mut self.scratch);
                }
                draft.encode(&mut self.scratch);
                match log.append(None, &self.scratch, cx) {
                    Ok(at) => {
                        self.cache.claimed(draft, at);
                        at
                    }
                    Err(why) => {
                        let (key, value) = draft.into_parts();
                        let (key, value) = (key.into(), value.unwrap_or_default());
                        return Err((why.into(), Request::CachePut { key, value, ttl_ms, condition }));
                    }
                }
            }
            None => self.cache.apply(draft, cx.unix_ms),
        };
        if let Some(tag) = tag {
            self.cache.receipts.insert(Receipt::of_put(tag, at, cx.unix_ms));
        }
        let reply = match condition {
            Condition::Always => Reply::Written,
            Condition::Absent | Condition::Present | Condition::Version(_) => {
                Reply::Condition { applied: true, version: Some(at) }
            }
        };
        self.reply_after(LogRole::Cache, Offset(at.0 + 1), requester, reply, cx);
        Ok(())
    }

    /// Deletes a key, or returns the offset and version of the record that must be read first.
    fn delete(
        &mut self,
        requester: Requester,
        request: &Request,
        tag: Option<WriteTag>,
        known: Option<(Offset, Bytes)>,
        cx: &mut ShardCx<'_>,
    ) -> Result<Option<(Offset, Offset)>, NotApplied> {
        let Request::CacheDelete { ref key, condition } = *request else { return Ok(None) };
        let wanted = condition == Condition::Always;
        let (draft, removed) = match self.cache.delete(key, condition, (wanted, known), cx.unix_ms)? {
            Delete::Append { draft, removed } => (draft, removed),
            Delete::Read { at, version } => return Ok(Some((at, version))),
            Delete::Absent { after } => {
                return self
                    .decline(requester, tag, condition, Unmet { version: None, after }, cx)
                    .map(|()| None);
            }
            Delete::Unmet(unmet) => return self.decline(requester, tag, condition, unmet, cx).map(|()| None),
        };
        let value_at =
            (tag.is_some() && wanted && self.logs.is_some()).then(|| self.cache.value_at(key, cx.unix_ms));
        self.scratch.clear();
        if let Some(tag) = tag {
            encode_delete_tag(tag, value_at, &mut self.scratch);
        }
        draft.encode(&mut self.scratch);
        let at = match &mut self.logs {
            Some([log, _]) => {
                let at = log.append(None, &self.scratch, cx)?;
                self.cache.claimed(draft, at);
                at
            }
            None => self.cache.apply(draft, cx.unix_ms),
        };
        if let Some(tag) = tag {
            self.cache.receipts.insert(Receipt {
                version: None,
                ..Receipt::of_put(tag, value_at.unwrap_or(at), cx.unix_ms)
            });
            if let (Some(value), None) = (&removed, value_at) {
                self.cache.receipts.keep_removed(at, value);
            }
        }
        let reply = match wanted {
            true => Reply::Value { value: removed, version: None },
            false => Reply::Condition { applied: true, version: None },
        };
        self.reply_after(LogRole::Cache, Offset(at.0 + 1), requester, reply, cx);
        Ok(None)
    }

    /// Adds to a counter. A retry gets the original reply.
    fn add(
        &mut self,
        requester: Requester,
        request: &Request,
        id: Option<Fingerprint>,
        cx: &mut ShardCx<'_>,
    ) -> Result<(), NotApplied> {
        let Request::CounterAdd { ref key, delta, number } = *request else { return Ok(()) };
        let decided = match number {
            _ if let Some(id) = id => {
                self.counters.add_once(AddId { id, at_ms: cx.unix_ms }, number, key, delta)
            }
            None => self.counters.add(key, delta).map(IdempotentAdd::Append),
            Some(number) => self.counters.add_idempotent(number, key, delta),
        };
        let draft = match decided {
            Ok(IdempotentAdd::Append(draft)) => draft,
            Ok(IdempotentAdd::Again { sum: None, .. }) => {
                return Err(NotApplied::number(NumberRefusal::Expired));
            }
            Ok(IdempotentAdd::Again { sum, after }) => {
                self.reply_after(LogRole::Counters, after, requester, Reply::Sum(sum), cx);
                return Ok(());
            }
            Ok(IdempotentAdd::Duplicate { sum, after }) => {
                self.reply_after(LogRole::Counters, after, requester, Reply::AddedBefore(sum), cx);
                return Ok(());
            }
            Err(AddRefused::Overflow { after, .. }) => {
                let why = "the sum would overflow 64 bits; nothing was added".into();
                let reply = Reply::Refused(RequestRefused::Invalid(why));
                self.reply_after(LogRole::Counters, after, requester, reply, cx);
                return Ok(());
            }
            Err(AddRefused::Number(why)) => return Err(NotApplied::number(number_refusal(why))),
            Err(why @ AddRefused::KeyTooLong) => {
                return Err(NotApplied::Refused(RequestRefused::Invalid(why.to_string().into())));
            }
            Err(AddRefused::NoRoomForKeys) if self.over_quota => {
                return Err(NotApplied::Refused(RequestRefused::Limit(OVER_QUOTA.into())));
            }
            Err(why) => return Err(NotApplied::Refused(RequestRefused::Limit(why.to_string().into()))),
        };
        self.write_counter(requester, draft, cx)
    }

    /// Deletes a counter, and replies with its last sum.
    fn delete_counter(
        &mut self,
        requester: Requester,
        key: &[u8],
        cx: &mut ShardCx<'_>,
    ) -> Result<(), NotApplied> {
        match self.counters.delete(key) {
            Ok(draft) => return self.write_counter(requester, draft, cx),
            Err(Absent { after }) => {
                self.reply_after(LogRole::Counters, after, requester, Reply::Sum(None), cx)
            }
        }
        Ok(())
    }

    fn write_counter(
        &mut self,
        requester: Requester,
        draft: counter::Draft,
        cx: &mut ShardCx<'_>,
    ) -> Result<(), NotApplied> {
        let sum = draft.sum();
        self.scratch.clear();
        draft.encode(&mut self.scratch);
        let after = match &mut self.logs {
            Some([_, log]) => {
                let at = log.append(draft.producer(), &self.scratch, cx)?;
                self.counters.claimed(draft, at);
                Offset(at.0 + 1)
            }
            None => {
                self.counters.apply(draft);
                Offset(0)
            }
        };
        self.reply_after(LogRole::Counters, after, requester, Reply::Sum(Some(sum)), cx);
        Ok(())
    }

    /// Replies when everything below `after` is committed, which in memory is at once.
    fn reply_after(
        &mut self,
        role: LogRole,
        after: Offset,
        requester: Requester,
        reply: Reply,
        cx: &mut ShardCx<'_>,
    ) {
        match self.log_mut(role) {
            Some(log) => log.reply_after(after, requester, reply, cx),
            None => self.instance.reply(requester, reply, cx.out),
        }
    }

    fn read_value(&mut self, reading: Reading, cx: &mut ShardCx<'_>) {
        let Some([log, _]) = &self.logs else {
            return self.instance.give_back(reading.requester, reading.request, cx.out);
        };
        let record = reading.at..Offset(reading.at.0 + 1);
        log.read(PageReader::Value { slot: self.reads.insert(reading) }, record, 1, cx);
    }

    /// Completes the read of a value. `read` is an error if the log no longer has the page or cannot read it.
    pub(crate) fn value_page(
        &mut self,
        slot: usize,
        read: Result<&[Batch], &PageLoss>,
        cx: &mut ShardCx<'_>,
    ) {
        let Some(Reading { requester, request, at, version, looks }) = self.reads.try_remove(slot) else {
            return;
        };
        let found = match read {
            Ok(batches) => batches.iter().flat_map(Batch::records).find(|record| record.offset == at),
            Err(PageLoss::TooOld(_)) => None,
            Err(PageLoss::Repairing) => {
                return self.instance.refuse(requester, RequestRefused::Repairing, cx.out);
            }
            Err(PageLoss::Damaged { .. } | PageLoss::Unreadable | PageLoss::Offline) => {
                return self.instance.refuse(requester, RequestRefused::Unreadable, cx.out);
            }
        };
        let Some(record) = found else {
            // Compaction moved the value; look up its key again.
            if looks >= LOOKS_MAX {
                return self.instance.refuse(requester, RequestRefused::Overloaded, cx.out);
            }
            return match &request {
                Request::CacheGet { .. } => self.get(requester, request, looks + 1, cx),
                _ => self.write_or_park(requester, request, None, cx),
            };
        };
        let (Request::CacheGet { key } | Request::CacheDelete { key, .. }) = request.inner() else { return };
        let value = match self.cache.read_back(key, at, &record.payload) {
            Ok(value) => value,
            Err(error) => {
                tracing::error!(%error, "cannot read a cache value from the log");
                return self.instance.refuse(requester, RequestRefused::Unreadable, cx.out);
            }
        };
        match request {
            Request::CacheGet { .. } => {
                let reply = Reply::Value { value: Some(value), version: Some(version) };
                self.instance.reply(requester, reply, cx.out);
            }
            delete => self.write_or_park(requester, delete, Some((version, value)), cx),
        }
    }

    fn write_or_park(
        &mut self,
        requester: Requester,
        request: Request,
        known: Option<(Offset, Bytes)>,
        cx: &mut ShardCx<'_>,
    ) {
        if let Err(request) = self.write(requester, request, known, cx)
            && let Some(log) = self.log_mut(role_of(&request))
        {
            log.park(requester, request, cx);
        }
    }

    /// Applies the committed changes and replies to them.
    pub fn committed(&mut self, role: LogRole, committed: Committed, cx: &mut ShardCx<'_>) {
        if self.is_role_replaying(role) {
            // This was settled before the shard opened. Replay will reach it, so do not apply it yet.
            return;
        }
        match role {
            LogRole::Counters => self.counters.settle(committed.end),
            LogRole::Cache | LogRole::Records | LogRole::Groups => {
                self.cache.settle(committed.end, cx.unix_ms)
            }
        }
        if let Some(log) = self.log_mut(role) {
            log.commit(committed, cx.out);
        }
    }

    /// Resumes the requests that were waiting for room in a log.
    pub(crate) fn log_has_room(&mut self, role: LogRole, cx: &mut ShardCx<'_>) {
        if let Some(log) = self.log_mut(role) {
            log.set_full(false);
        }
        while let Some(Parked { requester, request, since }) = self.log_mut(role).and_then(ShardLog::unpark) {
            if let Err(request) = self.write(requester, request, None, cx)
                && let Some(log) = self.log_mut(role)
            {
                log.park_first(Parked { requester, request, since });
            }
        }
    }

    /// Handles a log that accepts no more writes.
    pub(crate) fn log_stopped(&mut self, role: LogRole, cx: &mut ShardCx<'_>) {
        match role {
            LogRole::Counters => self.counters.stop(),
            LogRole::Cache | LogRole::Records | LogRole::Groups => self.cache.stop(),
        };
        if let Some(log) = self.log_mut(role) {
            log.stop(Failure::Stopped, cx);
        }
    }

    /// Fails requests that have waited too long, and removes expired values.
    pub(crate) fn handle_timeout(&mut self, timeouts: Timeouts, cx: &mut ShardCx<'_>) {
        self.logs.iter_mut().flatten().for_each(|log| log.handle_timeout(timeouts, cx));
        if !self.is_replaying() {
            self.cache.receipts.sweep(cx.unix_ms);
        }
        if !self.is_replaying() && self.cache.next_sweep_ms().is_some_and(|at| at <= cx.unix_ms) {
            self.cache.sweep(cx.unix_ms);
        }
    }

    /// Replies to everything that waits. Drop the shard afterwards.
    pub fn close(&mut self, why: Ending, cx: &mut ShardCx<'_>) {
        self.end_watches(why, cx);
        self.logs.iter_mut().flatten().for_each(|log| log.stop(Failure::Closed(why), cx));
        for reading in self.reads.drain() {
            self.instance.give_back(reading.requester, reading.request, cx.out);
        }
    }
}

/// Why a write was not applied.
enum NotApplied {
    Full,
    Gone,
    Refused(RequestRefused),
}

impl From<NoClaim> for NotApplied {
    fn from(why: NoClaim) -> NotApplied {
        match why {
            NoClaim::Full => NotApplied::Full,
            NoClaim::Gone => NotApplied::Gone,
            NoClaim::Refused(why) => NotApplied::Refused(RequestRefused::NotWritten(why)),
        }
    }
}

impl From<WriteRefused> for RequestRefused {
    fn from(why: WriteRefused) -> RequestRefused {
        let text = why.to_string().into();
        match why {
            WriteRefused::KeyTooLong => RequestRefused::Invalid(text),
            WriteRefused::ValueTooLarge { .. } | WriteRefused::TooManyKeys | WriteRefused::NoRoomForKeys => {
                RequestRefused::Limit(text)
            }
        }
    }
}

impl From<WriteRefused> for NotApplied {
    fn from(why: WriteRefused) -> NotApplied {
        NotApplied::Refused(why.into())
    }
}

impl NotApplied {
    fn number(why: NumberRefusal) -> NotApplied {
        NotApplied::Refused(RequestRefused::NotWritten(NotWritten::Number(why)))
    }
}

fn number_refusal(why: Verdict) -> NumberRefusal {
    match why {
        Verdict::Gap { expected } => NumberRefusal::Gap { expected },
        Verdict::Expired => NumberRefusal::Expired,
        Verdict::Reused => NumberRefusal::Reused,
        // The first two are not refusals.
        Verdict::Append | Verdict::Duplicate { .. } | Verdict::Unknown => NumberRefusal::Unknown,
    }
}

/// The log that a request writes to.
fn role_of(request: &Request) -> LogRole {
    match request {
        Request::CacheGet { .. } | Request::CachePut { .. } | Request::CacheDelete { .. } => LogRole::Cache,
        Request::Once(once) => role_of(&once.write),
        // Leases are never logged.
        Request::Group(_) | Request::Lease(_) => LogRole::Groups,
        Request::Stream(_) => LogRole::Records,
        Request::CounterAdd { .. }
        | Request::CounterDelete { .. }
        | Request::CounterGet { .. }
        | Request::Keys(_) => LogRole::Counters,
    }
}
