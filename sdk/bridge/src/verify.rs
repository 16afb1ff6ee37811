//! `felix bridge verify`. Scope: per command; it reads the trail and each destination once.
//! Invariants: it passes only if the hash chain is whole up to the anchor at the destination, every destination record
//! matches an intent, those intents follow each other in the source, every intent with a result has arrived, and the
//! destination has lost no record that the source still holds.

use std::collections::{BTreeMap, VecDeque};
use std::time::SystemTime;

use felix_sdk_tools::output::{Format, remark};
use felix_wire::client::RecordsBuilder;
use serde::Serialize;

use super::audit::{Entry, Event, Intent, sha256};
use super::file::Pair;
use super::link::{End, Found, Link};
use super::side::SOURCE;
use super::state::{State, Store, never_copied};
use super::{Bridge, Failure, Kind, Outcome, each, losses, step};

/// The most problems that are listed for a pair, and for the trail.
const PROBLEMS_MAX: usize = 10;

#[derive(Default, Serialize)]
struct Report {
    #[serde(flatten)]
    pair: Pair,
    passed: bool,
    /// Records that match an intent.
    records: u64,
    /// Intents that cannot be checked, because the destination has removed their records.
    expired_transfers: u64,
    /// Intents whose records did not arrive. They may still have crossed the network.
    abandoned_transfers: u64,
    /// Copied records that only the source still holds.
    lost_records: u64,
    /// What operators have accepted with `felix bridge resume`.
    accepted: Vec<String>,
    problems: Vec<String>,
}

struct Verifier {
    destination: End,
    state: State,
    shards: Vec<Shard>,
    report: Report,
}

#[derive(Default)]
struct Shard {
    start: u64,
    /// The records below this were there before the trail's end was read, so the trail must cover them.
    required_end: u64,
    /// The shard's end after that. Every result in the trail must lie below it.
    end: u64,
    /// The destination's records below this are accounted for.
    covered: u64,
    /// Where the next intent must continue in the source.
    source_next: Option<u64>,
    /// By writer, the offset from which its intents do not match.
    unmatched: BTreeMap<u64, u64>,
    /// The records from `page_from` on.
    page: VecDeque<Found>,
    page_from: u64,
}

pub async fn run(bridge: &Bridge, since: Option<SystemTime>, format: Format) -> Outcome {
    let (mut verifiers, mut absent) = (Vec::new(), Vec::new());
    for pair in &bridge.pairs {
        match Verifier::open(bridge, pair, since).await {
            Err(Failure { kind: Kind::NotFound, message, .. }) => {
                absent.push(Report { pair: pair.clone(), problems: vec![message], ..Report::default() })
            }
            verifier => verifiers.push(verifier?),
        }
    }
    let trail = End::open(&bridge.source, &bridge.trail.name).await?;
    let (stats, mut problems) = (trail.stats(0, 0).await?, Vec::new());
    let mut next = stats.start.0;
    if let Some(since) = since {
        next = step(SOURCE, trail.log.offset_since(0, since)).await?.0;
    } else if next > 0 {
        problems.push(format!(
            "the audit entries before offset {next} were removed; --since checks only the rest"
        ));
    }
    for verifier in &mut verifiers {
        verifier.begin(&trail).await?;
        verifier.compare(bridge, since).await?;
    }
    let mut previous = (next == 0).then(String::new);
    while next < stats.tail.0 {
        let page = trail.read(0, next, None).await?;
        next = page.last().map_or(stats.tail.0, |last| last.stored.offset.0 + 1);
        for Found { stored, .. } in page.into_iter().filter(|found| found.stored.offset < stats.tail) {
            let (offset, expected) = (stored.offset, previous.replace(sha256(&stored.payload)));
            let Ok(entry) = serde_json::from_slice::<Entry>(&stored.payload) else {
                note(&mut problems, format!("the audit entry {offset} is not one that an agent writes"));
                continue;
            };
            if expected.is_some_and(|expected| expected != entry.previous) {
                note(
                    &mut problems,
                    format!("the audit entry {offset} was inserted, or the one before it was changed"),
                );
            }
            if let Event::Broken { offset } = entry.event {
                note(&mut problems, format!("an agent found its audit entry {offset} changed or missing"));
            }
            if let Some(verifier) = verifiers
                .iter_mut()
                .find(|verifier| entry.destination_id.as_ref() == Some(&verifier.destination.id))
            {
                verifier.take(entry.event, since.is_some()).await?;
            }
        }
    }
    let mut reports = each(verifiers, async |verifier| verifier.finish(&problems).await).await?;
    reports.append(&mut absent);
    show(&reports, format)
}

fn show(reports: &[Report], format: Format) -> Outcome {
    format.rows(
        reports,
        &["SOURCE", "DESTINATION", "RESULT", "RECORDS", "EXPIRED TRANSFERS", "ABANDONED TRANSFERS"],
        |row| {
            let result = if row.passed { "passed" } else { "failed" }.to_owned();
            let counts =
                [row.records, row.expired_transfers, row.abandoned_transfers].map(|count| count.to_string());
            [[row.pair.source.to_string(), row.pair.destination.to_string(), result], counts].concat()
        },
    )?;
    for Report { pair, accepted, problems, .. } in reports.iter().filter(|_| format == Format::Table) {
        accepted.iter().for_each(|reason| remark(&format!("{pair}: an operator has accepted that {reason}")));
        problems.iter().for_each(|problem| remark(&format!("{pair}: {problem}")));
    }
    match reports.iter().all(|report| report.passed) {
        true => Ok(()),
        false => Err(Failure::other("the destination does not match the audit trail or the source")),
    }
}

fn note(list: &mut Vec<String>, text: String) {
    if list.len() < PROBLEMS_MAX {
        list.push(text);
    }
}

impl Verifier {
    async fn open(bridge: &Bridge, pair: &Pair, since: Option<SystemTime>) -> Outcome<Verifier> {
        let state =
            Store::open(bridge, pair).await?.find().await?.ok_or_else(|| never_copied(&pair.destination))?;
        let destination = End::open(&bridge.destination, &pair.destination).await?;
        let own_from =
            state.promotion.as_ref().map(|promotion| &promotion.ends).filter(|ends| !ends.is_empty());
        let shards = each(0..destination.stream.open_shards(), async |shard| {
            let stats = destination.stats(shard, 0).await?;
            let limit = own_from.map_or(u64::MAX, |ends| ends.get(shard as usize).copied().unwrap_or(0));
            let covered = match since {
                Some(since) => {
                    step(destination.cluster.role, destination.log.offset_since(shard, since)).await?.0
                }
                None => 0,
            };
            Ok(Shard {
                start: stats.start.0,
                required_end: stats.tail.0.min(limit),
                covered,
                ..Shard::default()
            })
        })
        .await?;
        let report = Report { pair: pair.clone(), ..Report::default() };
        Ok(Verifier { destination, state, shards, report })
    }

    /// Call it after reading the trail's end.
    async fn begin(&mut self, trail: &End) -> Outcome {
        for (index, shard) in (0..).zip(&mut self.shards) {
            shard.end = self.destination.stats(index, 0).await?.tail.0.max(shard.start);
        }
        if self.state.destination_id != self.destination.id {
            self.fail("the destination stream was recreated".to_owned());
        }
        if let Some(anchor) = &self.state.anchor
            && !anchor.holds(trail).await?
        {
            self.fail(format!(
                "the audit entry {} does not match the hash stored at the destination",
                anchor.offset
            ));
        }
        Ok(())
    }

    /// Counts the lost records, unless one of the streams is gone.
    async fn compare(&mut self, bridge: &Bridge, since: Option<SystemTime>) -> Outcome {
        let source = match End::open(&bridge.source, &self.report.pair.source).await {
            Err(failure) if failure.kind == Kind::NotFound => return Ok(()),
            source => source?,
        };
        if source.id == self.state.source_id && self.destination.id == self.state.destination_id {
            let link = Link { pair: self.report.pair.clone(), source, destination: self.destination.clone() };
            self.report.lost_records = losses::count(&link, &self.state, since).await?;
        }
        match self.report.lost_records {
            0 => {}
            records if self.state.promotion.is_some() => self.fail(losses::describe_promoted(records)),
            records => self.fail(losses::describe(records)),
        }
        Ok(())
    }

    /// With `partial`, the trail is read from the middle.
    async fn take(&mut self, event: Event, partial: bool) -> Outcome {
        match event {
            Event::Intent(intent) => {
                let Some(shard) = self.shards.get_mut(intent.shard as usize) else { return Ok(()) };
                if partial && shard.source_next.is_none() {
                    shard.covered = intent.from.destination;
                }
                if intent.from.destination < shard.required_end {
                    self.check(&intent).await?;
                }
            }
            Event::Result { shard: index, writer, end } => {
                let Some(shard) = self.shards.get_mut(index as usize) else { return Ok(()) };
                let unmatched = shard.unmatched.get(&writer).copied().filter(|from| *from < end.destination);
                if let Some(from) = unmatched.or((end.destination > shard.end).then_some(shard.end)) {
                    shard.unmatched.remove(&writer);
                    (shard.covered, shard.source_next) = (shard.covered.max(end.destination), None);
                    self.fail(format!(
                        "the records from {index}/{from} on are missing or differ from what was copied"
                    ));
                }
            }
            Event::Resumed { reason, checkpoints, .. } => {
                note(&mut self.report.accepted, reason);
                for (shard, at) in self.shards.iter_mut().zip(checkpoints) {
                    (shard.covered, shard.source_next) = (at.destination, Some(at.source));
                }
            }
            _ => {}
        }
        Ok(())
    }

    async fn check(&mut self, intent: &Intent) -> Outcome {
        let Intent { shard: index, from, end, .. } = *intent;
        let shard = &mut self.shards[index as usize];
        let may_be_compacted = self.state.promotion.is_some()
            && self.destination.stream.cleanup.policy.compacts()
            && end.destination <= shard.required_end;
        let stray = shard.uncovered(&self.destination, index, from.destination).await?;
        // Records can be removed at any moment, so only the read itself shows whether the transfer has expired.
        let (mut run, mut has_gap) = (RecordsBuilder::default(), false);
        for offset in from.destination..end.destination {
            let found = shard.first(&self.destination, index, offset).await?;
            let Some(found) = found.filter(|found| found.stored.offset.0 == offset) else {
                has_gap = true;
                break;
            };
            if run.encoded_len() >= intent.bytes {
                break;
            }
            run.push(&found.record.encode(true));
        }
        if from.destination < shard.start || has_gap && may_be_compacted {
            self.report.expired_transfers += 1;
            (shard.covered, shard.source_next) = (shard.covered.max(end.destination), None);
            return Ok(());
        }
        // If the previous intent was lost, this one was not sent, and a later one covers the stray records.
        if stray.is_some()
            || from.destination + u64::from(run.count()) != end.destination
            || sha256(run.finish().bytes()) != intent.sha256
        {
            self.report.abandoned_transfers += 1;
            shard.unmatched.entry(intent.writer).or_insert(stray.unwrap_or(from.destination));
            return Ok(());
        }
        // An abandoned intent also matches if another agent has copied the same records, so intents can overlap.
        let skips =
            from.destination >= shard.covered && shard.source_next.is_some_and(|next| next != from.source);
        if end.destination > shard.covered {
            self.report.records += end.destination - from.destination.max(shard.covered);
            (shard.covered, shard.source_next) = (end.destination, Some(end.source));
        }
        if skips {
            self.fail(format!("source records are skipped or repeated at {index}/{}", from.destination));
        }
        Ok(())
    }

    async fn finish(mut self, of_trail: &[String]) -> Outcome<Report> {
        for (index, mut shard) in (0..).zip(std::mem::take(&mut self.shards)) {
            if let Some(offset) = shard.uncovered(&self.destination, index, shard.required_end).await? {
                self.fail(format!("the destination's record {index}/{offset} matches no audit entry"));
            }
        }
        self.report.problems.extend_from_slice(of_trail);
        Ok(Report { passed: self.report.problems.is_empty(), ..self.report })
    }

    fn fail(&mut self, problem: String) {
        note(&mut self.report.problems, problem);
    }
}

impl Shard {
    /// The first record below `end` that is not accounted for.
    async fn uncovered(&mut self, destination: &End, index: u32, end: u64) -> Outcome<Option<u64>> {
        let from = self.covered.max(self.start);
        let first = if from < end { self.first(destination, index, from).await? } else { None };
        Ok(first.map(|found| found.stored.offset.0).filter(|offset| *offset < end))
    }

    /// The first record at or after an offset.
    async fn first(&mut self, destination: &End, index: u32, from: u64) -> Outcome<Option<&Found>> {
        let from = from.max(self.start);
        if from < std::mem::replace(&mut self.page_from, from) {
            self.page.clear();
        }
        while self.page.pop_front_if(|found| found.stored.offset.0 < from).is_some() {}
        if self.page.is_empty() {
            self.page = self.read(destination, index, from).await?.into();
        }
        Ok(self.page.front())
    }

    /// Reads a page. If retention or a trim has overtaken `from`, it continues at the shard's new start.
    async fn read(&mut self, destination: &End, index: u32, mut from: u64) -> Outcome<Vec<Found>> {
        while from < self.end {
            match destination.read(index, from, None).await {
                Err(failure) if failure.kind != Kind::Unreachable => {
                    self.start = destination.stats(index, 0).await?.start.0;
                    if self.start <= from {
                        return Err(failure);
                    }
                    from = self.start;
                }
                page => return page,
            }
        }
        Ok(Vec::new())
    }
}
