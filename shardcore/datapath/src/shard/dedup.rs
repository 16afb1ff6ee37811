//! Publishes and commits with deduplication ids. Scope: part of [`Shard`].
//! Invariants: a duplicate is reported only after its original is committed; a producer's sequence number covers the
//! records that are stored, so a batch of only duplicates uses none.
//! Not here: finding the duplicates (`projection::dedup`).
//!
//! Duplicates are removed before the sequence number is checked. After a batch of only duplicates, the client renumbers its
//! later batches.

use felix_wire::client::{Duplicates, Entry, Records};
use felix_wire::id::{CoreId, Offset, ProducerId, Sequence};
use felix_wire::routing::key_hash;

use super::durable::Write;
use super::log::{NoClaim, Writer};
use super::mail::{Ids, Job, ShardOutput};
use super::older_ids::KeyedId;
use super::producers::{Content, Decision, Sent};
use super::request::Reply;
use super::{Checked, Shard, ShardCx};
use crate::id::{JobToken, Requester};
use crate::logs::{NotWritten, NumberRefusal};
use crate::projection::dedup::{Fingerprint, IdWindow, Sifted};

impl Shard {
    /// The ids that it remembers.
    pub fn ids(&mut self) -> &mut IdWindow {
        &mut self.producers.ids
    }

    /// Appends the new records of a batch with ids.
    #[inline(never)]
    pub(super) fn publish_with_ids(&mut self, from: CoreId, job: Job, cx: &mut ShardCx<'_>) {
        match self.append_new(from, &job, cx) {
            Ok(()) => {}
            Err(NoClaim::Full) => self.bounce(from, job, cx.out),
            Err(NoClaim::Gone) => self.give_back(from, job, cx.out),
            Err(NoClaim::Refused(why)) => {
                Writer::Publish(from, job.token).refuse(&self.instance, why, cx.out)
            }
        }
    }

    /// Replies to a commit if it repeats an id, and returns whether it did. A retry is left to the sequence check.
    /// `entity_hash` is as in the request.
    pub(super) fn reply_to_duplicate(
        &mut self,
        id: Fingerprint,
        entity_hash: Option<u64>,
        producer: Option<(ProducerId, Sequence)>,
        to: Requester,
        cx: &mut ShardCx<'_>,
    ) -> Result<bool, NoClaim> {
        self.load_ids(cx)?;
        let retried =
            producer.and_then(|(producer, sequence)| self.producers.core()?.offsets_of(producer, sequence));
        if retried.is_some() {
            return Ok(false);
        }
        let keyed = entity_hash.map(|key_hash| KeyedId { id, key_hash });
        if let Some(earlier) = self.find_older_ids(keyed.into_iter(), cx.now)?.get(&id) {
            self.instance.reply(to, Reply::PlacedEarlier(*earlier), cx.out);
            return Ok(true);
        }
        let (Some(offset), Some(log)) = (self.producers.ids.get(id), &mut self.log) else { return Ok(false) };
        log.reply_after(Offset(offset + 1), to, Reply::PlacedBefore(Offset(offset)), cx);
        Ok(true)
    }

    fn append_new(&mut self, from: CoreId, job: &Job, cx: &mut ShardCx<'_>) -> Result<(), NoClaim> {
        self.load_ids(cx)?;
        let next = self.log.as_ref().ok_or(NoClaim::Gone)?.next(cx.logs());
        let retried = job
            .producer
            .and_then(|(producer, sequence)| self.producers.core()?.offsets_of(producer, sequence));
        let Sifted { records, ids, duplicates } = match &retried {
            _ if job.ids == Ids::Remember => Sifted::whole(&job.records),
            Some(stored) => self.producers.ids.sift_again(
                &job.records,
                stored.start,
                (stored.end.0 - stored.start.0) as u32,
            ),
            None => self.sift(&job.records, next, cx)?,
        };
        let (writer, sent) = (
            Writer::Publish(from, job.token),
            Sent { producer: job.producer, content: Content::Records(&records) },
        );
        let mut duplicates = Duplicates { base: None, records: duplicates };
        if records.is_empty() {
            job.producer.map_or(Ok(()), |(producer, sequence)| self.check_unused(producer, sequence))?;
            let newest = duplicates.records.iter().filter_map(|duplicate| duplicate.offset).max();
            self.report(from, job.token, duplicates, Offset(newest.map_or(0, |newest| newest.0 + 1)), cx);
        } else if let Some(stored) = retried.filter(|_| !duplicates.records.is_empty()) {
            if let Decision::Refused(_) = self.producers.check(cx.now, sent, stored.clone()) {
                // Its ids were evicted, so the batch cannot be matched with what was stored.
                return Err(NoClaim::Refused(NotWritten::Number(NumberRefusal::Expired)));
            }
            self.report(
                from,
                job.token,
                Duplicates { base: Some(stored.start), ..duplicates },
                stored.end,
                cx,
            );
        } else if let Checked::Append = self.check_sequence(writer, sent, job.routed_by, cx) {
            let base =
                self.append_to_log(writer, &mut Write { records, commit: None, producer: job.producer }, cx)?;
            self.producers.ids.appended(&ids, base, cx.unix_ms);
            self.producers
                .unstarted
                .take_if(|unstarted| job.producer.is_some_and(|(producer, _)| producer == *unstarted));
            duplicates.base = Some(base);
            if let Some(log) = self.log.as_mut().filter(|_| !duplicates.records.is_empty()) {
                log.report_duplicates(from, job.token, Box::new(duplicates));
            }
        }
        Ok(())
    }

    /// Splits a batch whose new records would be appended at `base`.
    fn sift(&mut self, records: &Records, base: Offset, cx: &ShardCx<'_>) -> Result<Sifted, NoClaim> {
        // Without a key, the id selects the shard.
        let keyed = |entry: Entry<'_>| {
            entry
                .id()
                .map(|id| KeyedId { id: Fingerprint::of(id), key_hash: key_hash(entry.key.unwrap_or(id)) })
        };
        let earlier = self.find_older_ids(records.entries().filter_map(keyed), cx.now)?;
        Ok(self.producers.ids.sift(records, base, &earlier))
    }

    /// Checks that no batch is stored under this sequence number or a later one. The client relies on that to renumber.
    fn check_unused(&mut self, producer: ProducerId, sequence: Sequence) -> Result<(), NoClaim> {
        let refusal = match self.producers.core().and_then(|producers| producers.next_of(producer)) {
            Some(next) if next <= sequence => return Ok(()),
            Some(_) => NumberRefusal::Expired,
            None if sequence == Sequence(0) || self.producers.unstarted == Some(producer) => {
                self.producers.unstarted = Some(producer);
                return Ok(());
            }
            None => NumberRefusal::Unknown,
        };
        Err(NoClaim::Refused(NotWritten::Number(refusal)))
    }

    /// Acknowledges a batch that appended nothing, once everything below `end` is committed.
    fn report(
        &mut self,
        to: CoreId,
        token: JobToken,
        duplicates: Duplicates,
        end: Offset,
        cx: &mut ShardCx<'_>,
    ) {
        let duplicates = Box::new(duplicates);
        match self.log.as_mut().filter(|_| end > self.ring.end()) {
            Some(log) => {
                log.ack_after(end..end, Writer::Publish(to, token), cx);
                log.report_duplicates(to, token, duplicates);
            }
            None => self.instance.send(to, ShardOutput::Deduplicated { token, duplicates }, cx.out),
        }
    }

    /// Succeeds if the ids and producers are loaded.
    pub(super) fn load_ids(&mut self, cx: &mut ShardCx<'_>) -> Result<(), NoClaim> {
        match self.producers.load(cx.now, self.locally_readable(cx)) {
            None if self.awaits_saved_ids() || self.producers.awaits_saved() => {
                self.id_keeper.holds_writes |= self.awaits_saved_ids();
                self.wait_for_producers(&Decision::Wait, cx);
                Err(NoClaim::Full)
            }
            None => Ok(()),
            Some(Decision::Refused(why)) => Err(NoClaim::Refused(why)),
            Some(waits) => {
                self.wait_for_producers(&waits, cx);
                Err(NoClaim::Full)
            }
        }
    }
}
