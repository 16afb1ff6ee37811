//! Stores a Kafka batch that exceeds the limits of a log's batch as several *parts*. Scope: part of [`Shard`].
//! Invariants: nothing else is appended between the parts, because the producer derives every offset from the first; the ack
//! follows the commit of the last part; the same records always split at the same places.
//!
//! Kafka's sequence numbers count records, so each part is an ordinary idempotent batch. A failure can leave only the first
//! parts in the log. The producer's retry then finds those as duplicates, and appends the rest.

use std::ops::Range;

use felix_logstore::record::fits_batch;
use felix_runtime::clock::Tick;
use felix_wire::client::Records;
use felix_wire::compression::{Codec, Compressed};
use felix_wire::id::{CoreId, Offset};

use super::durable::Write;
use super::log::{Failure, NoClaim, Writer};
use super::mail::{Ending, Ids, Job, Split};
use super::producers::{Content, Decision, Sent};
use super::{Shard, ShardCx};
use crate::id::NO_OFFSET;
use crate::projection::dedup::Sifted;
use crate::projection::producer::advance_kafka_sequence;

/// A batch whose parts are being appended.
#[derive(Debug)]
pub(super) struct Splitting {
    writer: Writer,
    /// Its records and sequence number are those after `part`.
    rest: Job,
    part: Write,
    /// From the first part to the end of the latest. It starts at [`NO_OFFSET`] if a retry has left a gap between them.
    stored: Option<Range<Offset>>,
    pub since: Tick,
}

impl Shard {
    #[cold]
    pub(super) fn publish_in_parts(&mut self, from: CoreId, mut job: Job, cx: &mut ShardCx<'_>) {
        assert!(self.splitting.is_none(), "one batch is split at a time");
        let writer = Writer::Publish(from, job.token);
        match if job.producer.is_some() || job.ids != Ids::None { self.load_ids(cx) } else { Ok(()) } {
            Ok(()) => {
                let part = take_part(&mut job);
                self.splitting =
                    Some(Box::new(Splitting { writer, rest: job, part, stored: None, since: cx.now }));
                self.append_parts(cx);
            }
            Err(NoClaim::Refused(why)) => writer.refuse(&self.instance, why, cx.out),
            Err(NoClaim::Full | NoClaim::Gone) => self.bounce(from, job, cx.out),
        }
    }

    /// Appends the remaining parts, as far as the log has room.
    pub(super) fn append_parts(&mut self, cx: &mut ShardCx<'_>) {
        let Some(mut splitting) = self.splitting.take() else { return };
        let writer = splitting.writer;
        let stored = loop {
            let end = match self.store_part(&splitting.part, splitting.rest.ids, cx) {
                Ok(base) => {
                    let end = Offset(base.0 + u64::from(splitting.part.records.count()));
                    let stored = splitting.stored.get_or_insert(base..base);
                    debug_assert!(
                        stored.end == base || splitting.part.producer.is_some(),
                        "only a retry leaves a gap between parts"
                    );
                    *stored = if stored.end == base { stored.start..end } else { NO_OFFSET..end };
                    end
                }
                Err(NoClaim::Full) => return self.splitting = Some(splitting),
                Err(NoClaim::Gone) => {
                    return writer.fail(&self.instance, Failure::Closed(Ending::Moved), cx.out);
                }
                Err(NoClaim::Refused(why)) => return writer.refuse(&self.instance, why, cx.out),
            };
            if splitting.rest.records.is_empty() {
                break splitting.stored.unwrap_or(end..end);
            }
            splitting.part = take_part(&mut splitting.rest);
        };
        match self.log.as_mut().filter(|_| stored.end > self.ring.end()) {
            Some(log) => log.ack_after(stored, writer, cx),
            None => writer.ack(&self.instance, stored.start, true, cx.unix_ms, cx.out),
        }
    }

    /// Whether parts of a batch wait for room.
    pub(crate) fn is_splitting(&self) -> bool {
        self.splitting.is_some()
    }

    /// Gives up the parts that wait for room. The earlier ones may still be committed.
    pub(crate) fn abandon_parts(&mut self, failure: Failure, cx: &mut ShardCx<'_>) {
        if let Some(splitting) = self.splitting.take() {
            splitting.writer.fail(&self.instance, failure, cx.out);
        }
    }

    /// Appends a part, unless the log has it already. Returns its first offset.
    fn store_part(&mut self, part: &Write, ids: Ids, cx: &mut ShardCx<'_>) -> Result<Offset, NoClaim> {
        if self.gate.closed {
            return Err(NoClaim::Gone);
        }
        if part.producer.is_some() {
            let sent = Sent { producer: part.producer, content: Content::Records(&part.records) };
            match self.producers.check(cx.now, sent, self.locally_readable(cx)) {
                Decision::Append => {}
                Decision::Settled(base) | Decision::InFlight(Range { start: base, .. }) => return Ok(base),
                Decision::Refused(why) => return Err(NoClaim::Refused(why)),
                waits @ (Decision::Read | Decision::Wait) => {
                    self.wait_for_producers(&waits, cx);
                    return Err(NoClaim::Full);
                }
            }
        }
        let base = self.append_to_log(None, &mut part.clone(), cx)?;
        if ids != Ids::None {
            self.producers.ids.appended(&Sifted::whole(&part.records).ids, base, cx.unix_ms);
        }
        Ok(base)
    }
}

/// Takes as many records from the start of `job` as one batch of a log can hold.
fn take_part(job: &mut Job) -> Write {
    let mut bytes = 0;
    let fitting = (1..).zip(&job.records).take_while(|(count, record)| {
        bytes += record.len();
        fits_batch(*count, bytes)
    });
    let (part, rest) = job.records.split_at_record(fitting.count().max(1) as u32);
    let producer = job.producer;
    job.records = rest;
    job.producer = producer.map(|(id, sequence)| (id, advance_kafka_sequence(sequence, part.count().into())));
    let compresses = job.split == Some(Split::Compressed);
    let compressed = compresses.then(|| Compressed::new(Codec::Zstd, part.bytes())).flatten();
    // The copy lets the ring keep a part without the memory of the whole batch.
    let records = compressed.into_iter().fold(part.into_detached(), Records::with_compressed);
    Write { records, commit: None, producer }
}
