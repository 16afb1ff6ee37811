//! Checks the contents of the logs at the end of a run. Scope: one check of a model. Checked for each stream's final
//! incarnation: every record in the log was sent, was not refused, and was not acked in an earlier incarnation; every
//! record that was acked or delivered is at its reported offset. Only a power loss excuses a missing record, only if
//! acks do not wait for the sync, and then all later records must be missing too.
//! Not here: order, duplicates and gaps, which the model checks on each delivery.

use std::collections::BTreeMap;

use felix_logstore::retention::Retention;
use felix_runtime::clock::Tick;

use crate::check::{Fate, Kept, Model, RecordId, Seen, ShardKey};

/// One incarnation of a stream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamIncarnation {
    pub number: u64,
    pub created: Tick,
    /// When every core had learned of it.
    pub agreed: Option<Tick>,
}

/// What has happened to the logs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Facts<'a> {
    pub now: Tick,
    /// Whether acks come before the sync, or before the followers have the record.
    pub early_acks: bool,
    pub retention: Retention,
    /// When power was lost, or a new leader took over under `leader` consistency.
    pub losses: &'a [Tick],
    /// By stream, oldest first.
    pub incarnations: &'a [Vec<StreamIncarnation>],
}

/// A record whose offset was reported to a client.
#[derive(Clone, Copy, Debug)]
struct Promise {
    record: RecordId,
    offset: u64,
    /// When its publisher sent it, and when it was first reported. It was written at some time in between.
    sent: Tick,
    at: Tick,
}

impl Promise {
    /// The power loss that may have discarded it.
    fn loss(&self, losses: &[Tick]) -> Option<Tick> {
        losses.iter().copied().find(|loss| *loss > self.sent)
    }

    /// Whether it was written before that loss, and after any other.
    fn is_of(&self, loss: Tick, losses: &[Tick]) -> bool {
        self.at < loss && self.loss(losses) == Some(loss)
    }
}

/// Checks every log that was read from its beginning, and returns how many there were.
///
/// # Errors
/// The first violation.
pub(crate) fn check(model: &Model, facts: &Facts<'_>) -> Result<usize, String> {
    let mut looked = 0;
    for (_, reader) in model.readers() {
        let Some(kept) = &reader.kept else { continue };
        let incarnation = facts.incarnations[reader.shard.0].last().ok_or("a stream without a life")?;
        let Some(agreed) = incarnation.agreed else { return Err("a stream that no core knows".to_owned()) };
        check_held(model, reader.shard, kept, (incarnation, agreed))?;
        check_start(model, reader.shard, kept, (agreed, facts))?;
        check_promised(promises(model, reader.shard, (incarnation, agreed)), reader.shard, kept, facts)?;
        check_given(model, reader.shard, kept, (agreed, facts))?;
        looked += 1;
    }
    Ok(looked)
}

/// Checks that every record in the log is allowed to be there.
fn check_held(
    model: &Model,
    shard: ShardKey,
    kept: &Kept,
    (incarnation, agreed): (&StreamIncarnation, Tick),
) -> Result<(), String> {
    for (offset, record) in &kept.records {
        let sent = model.sent_one(shard, *record).ok_or_else(|| format!("{record:?} was never sent"))?;
        let description = format!("{shard:?} offset {offset} is {record:?}, {sent:?}");
        if sent.fate == Fate::Refused {
            return Err(format!("{description}: it was refused as not written"));
        }
        if sent.fate == Fate::Acked && sent.replied.is_some_and(|at| at < incarnation.created) {
            return Err(format!(
                "{description}: that was in an earlier life, which ended before {}",
                incarnation.created
            ));
        }
        if sent.fate == Fate::Acked && sent.at > agreed && sent.offset != Some(*offset) {
            return Err(format!("{description}: it was told to lie elsewhere"));
        }
    }
    Ok(())
}

/// Checks that only retention has removed the records before the log's start.
fn check_start(
    model: &Model,
    shard: ShardKey,
    kept: &Kept,
    (agreed, facts): (Tick, &Facts<'_>),
) -> Result<(), String> {
    let Retention { bytes, age_ms } = facts.retention;
    if kept.start > 0 && bytes.is_none() && age_ms.is_none() {
        return Err(format!("{shard:?} begins at {} and nothing removes records", kept.start));
    }
    let Some(age_ms) = age_ms.filter(|_| bytes.is_none()) else { return Ok(()) };
    for (_, record, sent) in model.sent().filter(|(of, _, sent)| *of == shard && sent.at > agreed) {
        let young = facts.now.saturating_since(sent.at).as_millis() < u128::from(age_ms);
        // Retention may drop the empty offsets that a power loss left in place of unsynced records.
        let lost = facts.early_acks && facts.losses.iter().any(|loss| *loss > sent.at);
        if young && !lost && sent.fate == Fate::Acked && sent.offset.is_some_and(|offset| offset < kept.start)
        {
            return Err(format!("{shard:?}: {record:?} was removed before it was {age_ms} ms old: {sent:?}"));
        }
    }
    Ok(())
}

/// Every record that was reported at an offset of this incarnation, sorted by offset.
fn promises(
    model: &Model,
    shard: ShardKey,
    (incarnation, agreed): (&StreamIncarnation, Tick),
) -> Vec<Promise> {
    let acked = model.sent().filter_map(|(of, record, sent)| {
        let counts = of == shard && sent.fate == Fate::Acked && sent.at > agreed;
        let (offset, at) = sent.offset.zip(sent.replied).filter(|_| counts)?;
        Some(Promise { record, offset, sent: sent.at, at })
    });
    let seen = model.seen(shard, incarnation.number);
    let seen = seen.filter_map(|(offset, Seen { record, at })| {
        Some(Promise { record, offset, sent: model.sent_one(shard, record)?.at, at })
    });
    let mut all: Vec<Promise> = acked.chain(seen).collect();
    all.sort_by_key(|promise| (promise.offset, promise.at));
    all
}

/// Checks that every reported record is at its offset.
fn check_promised(
    promises: Vec<Promise>,
    shard: ShardKey,
    kept: &Kept,
    facts: &Facts<'_>,
) -> Result<(), String> {
    // For each power loss, the first record that it discarded.
    let mut gone: BTreeMap<Tick, Promise> = BTreeMap::new();
    for promise in promises.into_iter().filter(|promise| promise.offset >= kept.start) {
        let found = kept.records.get(&promise.offset);
        if found == Some(&promise.record) {
            let took = gone.iter().find(|(loss, _)| promise.is_of(**loss, facts.losses));
            if let Some((_, before)) = took {
                return Err(format!("{shard:?}: {before:?} is gone and {promise:?} behind it is not"));
            }
            continue;
        }
        let description = format!("{shard:?}: {promise:?} is not there, but {found:?}");
        match promise.loss(facts.losses) {
            _ if !facts.early_acks => return Err(format!("{description}; acks wait for the sync")),
            None => return Err(format!("{description}; no power was lost since")),
            // An offset that a client has seen must not be reused for another record.
            Some(_) if found.is_some() => return Err(description),
            Some(loss) if promise.is_of(loss, facts.losses) => {
                gone.entry(loss).or_insert(promise);
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Checks that the records delivered to subscriptions without offsets are in the log too.
fn check_given(
    model: &Model,
    shard: ShardKey,
    kept: &Kept,
    (agreed, facts): (Tick, &Facts<'_>),
) -> Result<(), String> {
    if kept.start > 0 {
        return Ok(());
    }
    let held: std::collections::BTreeSet<RecordId> = kept.records.values().copied().collect();
    for (_, record, at) in model.given().filter(|(of, ..)| *of == shard) {
        let Some(sent) = model.sent_one(shard, record).map(|sent| sent.at) else { continue };
        let lost = facts.early_acks && facts.losses.iter().any(|loss| *loss > sent);
        if sent > agreed && !lost && !held.contains(&record) {
            return Err(format!("{shard:?}: {record:?} was given to somebody at {at} and is not there"));
        }
    }
    Ok(())
}
