//! `felix bridge recover`: publishes to a promoted destination the records that never crossed. Scope: per command.
//! Owns: the `felix-recovered` header, `CLUSTER/INCARNATION/SHARD/OFFSET`.
//! Invariants: the destination's ends are stored before a page is sent, so a repeated command finds what has arrived; a page is
//! in the audit trail before it is sent; shards go in ascending order, which is the order of a key that growth has moved.

use std::collections::HashSet;
use std::ops::Range;

use bytes::Bytes;
use felix_sdk_client::{Publisher, Record, Unkeyed};
use felix_sdk_tools::output::Format;
use felix_wire::client::Records;
use serde::Serialize;

use super::audit::{Event, sha256};
use super::due::with_due_time;
use super::file::Pair;
use super::link::{End, Found, Link};
use super::promote::{compare, failures, save};
use super::state::{State, Store, never_copied};
use super::{Bridge, Outcome, each, losses, stopped};

const RECOVERED_HEADER: &str = "felix-recovered";

#[derive(Default, Serialize)]
struct Report {
    #[serde(flatten)]
    pair: Pair,
    recovered_records: u64,
    /// The destination already had them, or a record with their id.
    duplicate_records: u64,
    /// The stream is compacted, and their keys were written after the promotion.
    superseded_records: u64,
    /// The source has removed them.
    expired_records: u64,
    /// The destination lost them after they had crossed. They are not resent, as groups may have processed them.
    lost_records: u64,
}

struct Recovery<'a> {
    bridge: &'a Bridge,
    link: Link,
    store: Store,
    state: State,
    /// The header values of the records that an interrupted run has published.
    arrived: HashSet<Bytes>,
    superseded_keys: HashSet<Bytes>,
    report: Report,
}

pub async fn run(bridge: &Bridge, format: Format) -> Outcome {
    let mut outcomes = Vec::new();
    for pair in &bridge.pairs {
        outcomes.push(async { Recovery::open(bridge, pair).await?.run().await }.await);
    }
    let reports = Vec::from_iter(outcomes.iter().flatten());
    format.rows(
        &reports,
        &["SOURCE", "DESTINATION", "RECOVERED", "DUPLICATES", "SUPERSEDED", "EXPIRED"],
        |report| {
            let names = [&report.pair.source, &report.pair.destination].map(ToString::to_string);
            let counts = [
                report.recovered_records,
                report.duplicate_records,
                report.superseded_records,
                report.expired_records,
            ];
            names.into_iter().chain(counts.map(|count| count.to_string())).collect()
        },
    )?;
    let require_whole = |report: Report| match report.lost_records {
        0 => Ok(()),
        records => Err(stopped(losses::describe_promoted(records))),
    };
    failures(bridge, outcomes.into_iter().map(|outcome| outcome.and_then(require_whole)).collect())
}

impl<'a> Recovery<'a> {
    async fn open(bridge: &'a Bridge, pair: &Pair) -> Outcome<Recovery<'a>> {
        let store = Store::open(bridge, pair).await?;
        let state = store.find().await?.ok_or_else(|| never_copied(&pair.destination))?;
        let Some(promotion) = state.promotion.as_ref().filter(|promotion| promotion.finished) else {
            return Err(stopped("the destination is not promoted; run an agent, or `felix bridge promote`"));
        };
        let link = Link::open(bridge, pair, false).await?;
        if link.source.id != state.source_id || link.destination.id != state.destination_id {
            return Err(stopped("these are not the streams that were bridged; one of them was recreated"));
        }
        let (mut arrived, mut missing_keys, mut superseded_keys) =
            (HashSet::new(), HashSet::new(), HashSet::new());
        if !state.recovering_from.is_empty() {
            scan(&link.destination, &state.recovering_from, |record| {
                arrived.extend(mark(record).map(Bytes::copy_from_slice))
            })
            .await?;
        }
        if [&link.source, &link.destination].iter().any(|end| end.stream.cleanup.policy.compacts()) {
            let starts =
                Vec::from_iter((0..link.source.stream.open_shards()).map(|shard| state.missing_from(shard)));
            scan(&link.source, &starts, |record| {
                missing_keys.extend(record.key.as_deref().map(Bytes::copy_from_slice))
            })
            .await?;
            let supersede = |record: &Record| {
                let key = record.key.as_ref().filter(|_| mark(record).is_none());
                superseded_keys.extend(key.and_then(|key| missing_keys.take(key)));
            };
            scan(&link.destination, &promotion.ends, supersede).await?;
        }
        let report = Report { pair: pair.clone(), ..Report::default() };
        Ok(Recovery { bridge, link, store, state, arrived, superseded_keys, report })
    }

    async fn run(mut self) -> Outcome<Report> {
        let (source, destination) = (self.link.source.clone(), self.link.destination.clone());
        let shards = source.stream.open_shards();
        self.state.recovered = (0..shards).map(|shard| self.state.missing_from(shard)).collect();
        for shard in 0..shards {
            let (held, missing_from) = (source.stats(shard, 0).await?, self.state.missing_from(shard));
            let mut next = missing_from.max(held.start.0);
            self.report.expired_records += next - missing_from;
            self.state.skipped_records += next - missing_from;
            self.state.recovered[shard as usize] = next;
            let unkeyed = Unkeyed::Shard(shard % destination.stream.open_shards());
            let publisher = destination
                .cluster
                .bulk
                .publisher(&self.link.pair.destination)
                .unkeyed(unkeyed)
                .open()
                .await?;
            while next < held.tail.0 {
                let page = source.read(shard, next, None).await?;
                let Some(end) = page.last().map(|last| last.stored.offset.0 + 1) else { break };
                let doing = format!("cannot publish the records {shard}/{next} to {shard}/{}", end - 1);
                self.publish(&publisher, shard, next..end, page)
                    .await
                    .map_err(|failure| failure.while_doing(&doing))?;
                (next, self.state.recovered[shard as usize]) = (end, end);
            }
        }
        self.state.recovering_from.clear();
        save(&self.store, &mut self.state).await?;
        compare(&self.link, &mut self.state).await?;
        Ok(Report { lost_records: self.state.lost_records, ..self.report })
    }

    async fn publish(
        &mut self,
        publisher: &Publisher,
        shard: u32,
        offsets: Range<u64>,
        page: Vec<Found>,
    ) -> Outcome {
        let Link { source, destination, .. } = &self.link;
        if self.arrived.is_empty() {
            let tail = async |shard| Ok(destination.stats(shard, 0).await?.tail.0);
            self.state.recovering_from = each(0..destination.stream.open_shards(), tail).await?;
        }
        save(&self.store, &mut self.state).await?;
        let mut records = Vec::new();
        for found in page {
            let mark = format!("{}/{shard}/{}", source.id, found.stored.offset);
            let record = with_due_time(found);
            if self.arrived.remove(mark.as_bytes()) {
                self.report.duplicate_records += 1;
            } else if record.key.as_ref().is_some_and(|key| self.superseded_keys.contains(key)) {
                self.report.superseded_records += 1;
            } else {
                records.push(record.header(RECOVERED_HEADER, mark));
            }
        }
        let run = Records::from_payloads(records.iter().map(|record| record.encode(true)));
        let (sha256, principals) = (sha256(run.bytes()), self.link.principals());
        let event = Event::Recovery { shard, offsets, records: run.count(), sha256, principals };
        self.bridge.trail.queue(&self.link, event).await.written().await?;
        // Kafka clients choose shards by another hash, so keys decide only if one stream has gained shards.
        let keeps_shard = source.stream.open_shards() == destination.stream.open_shards();
        let mut receipts = Vec::new();
        for record in &records {
            receipts.push(match keeps_shard {
                true => publisher.send_as_unkeyed(record).await?,
                false => publisher.send_record(record).await?,
            });
        }
        for receipt in receipts {
            match receipt.stored().await?.duplicates {
                0 => self.report.recovered_records += 1,
                _ => self.report.duplicate_records += 1,
            }
        }
        Ok(())
    }
}

fn mark(record: &Record) -> Option<&[u8]> {
    record.headers.last().filter(|(name, _)| name == RECOVERED_HEADER)?.1.as_deref()
}

/// Visits each shard's records from its offset in `starts` up to its current end.
async fn scan(end: &End, starts: &[u64], mut visit: impl FnMut(&Record)) -> Outcome {
    for shard in 0..end.stream.open_shards() {
        let held = end.stats(shard, 0).await?;
        let mut next = starts.get(shard as usize).copied().unwrap_or(0).max(held.start.0);
        while next < held.tail.0 {
            let page = end.read(shard, next, None).await?;
            next = page.last().map_or(held.tail.0, |last| last.stored.offset.0 + 1);
            page.iter().for_each(|found| visit(&found.record));
        }
    }
    Ok(())
}
