//! A shard's offsets and size, and the number of records in a range. Sans-io. Scope: one [`CountRead`] per request.
//! Invariants: offsets without a record are not counted; a request reads one page of the log at most.

use felix_logstore::log::Log;
use felix_logstore::record::{Batch, BatchKind};
use felix_wire::id::Offset;

use super::{Reading, Step, What};
use crate::id::Requester;
use crate::logs::PageLoss;
use crate::shard::request::{Reply, Stats, StreamRequest};
use crate::shard::{Shard, ShardCx};

/// Bytes of the log that one request reads.
const PAGE_BYTES: usize = 4 << 20;
/// Bytes that are read so that a log can estimate its uncompressed size.
const SAMPLE_BYTES: usize = 1 << 20;

/// A count that waits for its page.
#[derive(Debug)]
pub(super) struct CountRead {
    stats: Stats,
    until: Offset,
    records_max: u64,
    /// The count is complete, and the page is only a sample of the log.
    is_sample: bool,
}

impl Shard {
    pub(super) fn report_stats(
        &mut self,
        requester: Requester,
        request: Box<StreamRequest>,
        cx: &mut ShardCx<'_>,
    ) {
        let StreamRequest::Stats { from, end, records_max } = *request else { return };
        let start = self.readable(cx).start;
        let tail = self.records_end().max(start);
        let log = self.stored_log(cx);
        let bytes = if start == tail { 0 } else { log.map_or(self.ring.bytes() as u64, Log::used_bytes) };
        let from = self.after_gap(from.max(start)).unwrap_or(from.max(start));
        let history = self.history(cx);
        let remote = history.and_then(|history| history.summary);
        let stats = Stats {
            start,
            tail,
            bytes,
            uncompressed_bytes: log
                .and_then(|log| if bytes == 0 { Some(0) } else { log.uncompressed_bytes() }),
            disk_bytes: log.map(Log::disk_bytes),
            remote_bytes: remote.map(|remote| remote.bytes),
            upload_lag_bytes: history.zip(self.log()).and_then(|(history, at)| match history.stays_local {
                true => Some(0),
                false => cx.logs().upload_lag_bytes(at),
            }),
            remaining: self.count_from(from, cx.logs.as_deref()),
            records: 0,
            next: from,
        };
        let mut count = CountRead { stats, until: end.min(tail), records_max, is_sample: false };
        // The manifest has the count of everything that it lists.
        if let Some(remote) = remote.filter(|remote| remote.start == Some(from) && from < remote.end)
            && remote.end.min(tail) <= count.until
            && remote.records < records_max
        {
            let stats = Stats { records: remote.records, next: remote.end.min(tail), ..stats };
            return self.instance.reply(requester, Reply::Stats(Box::new(stats)), cx.out);
        }
        if log.is_some() && from < count.until && records_max > 0 {
            let step = Step::Read { offsets: from..count.until, bytes_max: PAGE_BYTES };
            return self.begin_read(Reading { requester, request, what: What::Count(count) }, step, cx);
        }
        // In memory, every offset has a record.
        count.add(tail);
        let unmeasured = log.filter(|_| stats.uncompressed_bytes.is_none());
        if let Some(from) = unmeasured.map(|log| log.start().max(start)).filter(|from| *from < tail) {
            let step = Step::Read { offsets: from..tail, bytes_max: SAMPLE_BYTES };
            let what = What::Count(CountRead { is_sample: true, ..count });
            return self.begin_read(Reading { requester, request, what }, step, cx);
        }
        self.instance.reply(requester, Reply::Stats(Box::new(count.stats)), cx.out);
    }
}

impl CountRead {
    pub(super) fn take(&mut self, read: Result<&[Batch], PageLoss>, log: Option<&Log>) -> Step {
        self.stats.uncompressed_bytes = self.stats.uncompressed_bytes.or_else(|| log?.uncompressed_bytes());
        match read {
            _ if self.is_sample => {}
            Ok([]) => self.stats.next = self.until,
            Ok(batches) => {
                for batch in batches {
                    let head = batch.head();
                    if self.stats.records == self.records_max {
                        break;
                    }
                    self.stats.next = self.stats.next.max(head.base.min(self.until));
                    match head.kind {
                        BatchKind::Data if head.kept.is_some() => self.add_sparse(batch),
                        BatchKind::Data | BatchKind::Commit => self.add(head.end()),
                        BatchKind::Skip | BatchKind::GenerationStart | BatchKind::State => {
                            self.stats.next = head.end().min(self.until);
                        }
                    }
                }
            }
            Err(PageLoss::TooOld(start)) => (self.stats.start, self.stats.next) = (start, start),
            Err(loss) => return Step::refuse(loss),
        }
        Step::Done(Reply::Stats(Box::new(self.stats)))
    }

    fn add_sparse(&mut self, batch: &Batch) {
        for record in batch.record_refs() {
            self.pass(record.offset);
            self.add(Offset(record.offset.0 + 1));
        }
        self.pass(batch.head().end());
    }

    /// Moves to `offset` without counting, unless the count is complete.
    fn pass(&mut self, offset: Offset) {
        if self.stats.records < self.records_max {
            self.stats.next = self.stats.next.max(offset.min(self.until));
        }
    }

    /// Counts consecutive records from the current position up to `end`.
    fn add(&mut self, end: Offset) {
        let Stats { records, next, .. } = &mut self.stats;
        let count = end.min(self.until).0.saturating_sub(next.0).min(self.records_max - *records);
        *records += count;
        next.0 += count;
    }
}
