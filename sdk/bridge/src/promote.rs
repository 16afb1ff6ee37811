//! An operator's decisions about a pair: `felix bridge promote` and `felix bridge resume`. Scope: per command.
//! Invariants: a promotion is stored before the shards are claimed, so an agent either loses its claim or sees the
//! promotion; it needs only the destination; repeating it finishes it, and never moves a group afterwards.

use std::time::{Duration, Instant};

use felix_sdk_tools::output::{Format, confirm, remark};
use felix_sdk_tools::positions::jobs::Room;
use serde::Serialize;

use super::audit::Event;
use super::copy::new_writer;
use super::file::Pair;
use super::link::{End, Link};
use super::placed::Target;
use super::side::DESTINATION;
use super::state::{Promotion, State, Store, never_copied};
use super::tombstones::{CaughtUp, MAY_HAVE_MISSED};
use super::{
    Bridge, Failure, Kind, Outcome, each, groups, losses, now_ms, show_ms, status, step, stopped, upkeep,
};

const WAIT_POLL: Duration = Duration::from_millis(200);

#[derive(Serialize)]
struct Promoted {
    #[serde(flatten)]
    pair: Pair,
    /// Records that the source has had until it was last seen, and the destination lacks.
    missing_records: u64,
    /// Those of them that the destination has lost after they were copied.
    lost_records: u64,
    /// Those of them that the source removed before they crossed.
    skipped_records: u64,
    /// If false, whatever was published after `source_seen_ms` may be missing too.
    source_reachable: bool,
    source_seen_ms: u64,
    /// Where the others begin at the source, as `SHARD/OFFSET` for each of its shards.
    missing_from: String,
    groups: usize,
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct Resumed {
    #[serde(flatten)]
    pair: Pair,
    /// Why the pair had stopped; `None` if it had not.
    accepted: Option<String>,
    skipped_records: u64,
}

pub async fn promote(bridge: &Bridge, wait: Option<Duration>, format: Format) -> Outcome {
    if let Some(wait) = wait {
        let began = Instant::now();
        let check = async |pair| Ok(require_copied(bridge, pair).await);
        while let Err(failure) = failures(bridge, each(&bridge.pairs, check).await?) {
            if began.elapsed() >= wait {
                return Err(failure.while_doing("nothing was promoted"));
            }
            tokio::time::sleep(WAIT_POLL).await;
        }
    }
    let has_source = bridge.source.open().await.is_ok();
    // One pair's failure must not keep the others from failing over.
    let outcomes =
        each(&bridge.pairs, async |pair| Ok(promote_pair(bridge, pair, has_source, wait.is_some()).await))
            .await?;
    let promoted = Vec::from_iter(outcomes.iter().flatten());
    format.rows(&promoted, &["SOURCE", "DESTINATION", "STATE", "GROUPS", "MISSING RECORDS"], |row| {
        let Promoted { pair, missing_records, groups, .. } = row;
        let missing = match row.source_reachable {
            true => missing_records.to_string(),
            false => format!(
                "{missing_records}, and perhaps those published after {}",
                show_ms(row.source_seen_ms)
            ),
        };
        vec![
            pair.source.to_string(),
            pair.destination.to_string(),
            "promoted".to_owned(),
            groups.to_string(),
            missing,
        ]
    })?;
    for row in promoted.iter().filter(|_| format == Format::Table) {
        row.warnings.iter().for_each(|warning| remark(&format!("warning: {}: {warning}", row.pair)));
    }
    failures(bridge, outcomes)
}

async fn require_copied(bridge: &Bridge, pair: &Pair) -> Outcome {
    let store = Store::open(bridge, pair).await?;
    let mut state = store.find().await?.ok_or_else(|| never_copied(&pair.destination))?;
    if state.promotion.is_some() {
        return Ok(());
    }
    let link = Link::checked(bridge, pair, Some(&state), false).await?;
    state.find_checkpoints(&link).await?;
    if bridge.copies_settings {
        upkeep::require_limits(&link, &store).await?;
    }
    if let records @ 1.. = losses::count(&link, &state, None).await? {
        return Err(stopped(losses::describe(records)));
    }
    match state.measure(&link.source).await?.records {
        0 if bridge.copies_groups => groups::capture(&link.source, &Default::default(), Room::FULL)
            .await
            .map(drop)
            .map_err(|failure| failure.while_doing("cannot read the groups")),
        0 => Ok(()),
        records => {
            let advice = "stop the publishers, and keep an agent running";
            let reason = state.problem.as_ref().map_or(advice, |problem| &problem.reason);
            Err(stopped(format!("it lags by {records} records; {reason}")))
        }
    }
}

/// With `lossless`, missing records are a failure.
async fn promote_pair(bridge: &Bridge, pair: &Pair, has_source: bool, lossless: bool) -> Outcome<Promoted> {
    let store = Store::open(bridge, pair).await?;
    let stored = store.find().await?.ok_or_else(|| never_copied(&pair.destination))?;
    let source = if has_source { End::open(&bridge.source, &pair.source).await.ok() } else { None };
    let destination = End::open(&bridge.destination, &pair.destination).await?;
    if destination.id != stored.destination_id {
        return Err(stopped("the destination stream was recreated, so it is not the bridge's copy"));
    }
    let link = source.map(|source| Link { pair: pair.clone(), source, destination });
    if stored.source.stream() != pair.source.stream() {
        return Err(stopped(format!("the destination is a copy of `{}`", stored.source)));
    }
    let mut warnings = Vec::new();
    if let Some(other) = link.as_ref().filter(|link| link.source.id != stored.source_id) {
        let records = State::default()
            .measure(&other.source)
            .await
            .map_or("its".to_owned(), |lag| format!("its {}", lag.records));
        warnings.push(format!("the source was recreated, and {records} new records were not copied"));
    }
    let link = link.filter(|_| warnings.is_empty());
    if may_have_missed_tombstones(link.as_ref(), &stored).await {
        warnings.push(MAY_HAVE_MISSED.to_owned());
    }
    if let Some(link) = link.as_ref().filter(|_| stored.promotion.is_none() && bridge.copies_settings)
        && let Err(failure) = upkeep::update(link, &store).await
    {
        warnings.push(format!("the source's latest settings are not copied: {failure}"));
    }
    let (destination, mut state) = fence(bridge, pair, &store).await?;
    let has_link = link.is_some();
    let link = match link {
        Some(link) => compare(&link, &mut state).await.map(|()| link),
        None => Err(Failure::new(Kind::Unreachable, "the source is gone")),
    };
    let is_finished = state.promotion.as_ref().is_some_and(|promotion| promotion.finished);
    match link {
        Err(failure) if lossless && !is_finished => {
            return Err(failure.while_doing(
                "the agents are fenced, but the streams are not compared (run the command again, or leave out --wait)",
            ));
        }
        Err(failure) if lossless => {
            return Err(failure.while_doing("promoted, but the streams are not compared"));
        }
        Err(ref failure) if has_link => warnings.push(format!("the streams are not compared: {failure}")),
        _ => {}
    }
    if !is_finished {
        finish(bridge, link.as_ref().ok(), &destination, &store, &mut state, lossless).await?;
    }
    if bridge.copies_settings {
        let doing = "promoted, but the source's settings are not applied (run the command again)";
        match upkeep::hand_over(&destination, &store, &state)
            .await
            .map_err(|failure| failure.while_doing(doing))
        {
            // A failover must not depend on the permission to manage the stream.
            Err(failure) if failure.kind == Kind::Conflict => warnings.push(failure.message),
            differences => warnings.extend(differences?),
        }
    }
    let promoted = Promoted::new(pair, state, link.is_ok(), warnings);
    // No amount of waiting brings skipped records back.
    match promoted.missing_records - promoted.skipped_records {
        records @ 1.. if lossless => {
            Err(stopped(format!("promoted, but {records} records of the source are missing")))
        }
        _ => Ok(promoted),
    }
}

async fn may_have_missed_tombstones(link: Option<&Link>, state: &State) -> bool {
    let Some(link) = link else { return state.may_lack_tombstones() };
    state.promotion.is_none()
        && state
            .clone()
            .check_tombstones(&link.source)
            .await
            .is_err_and(|failure| failure.kind == Kind::Conflict || state.may_lack_tombstones())
}

/// Brings the lag and the count of lost records up to date.
pub async fn compare(link: &Link, state: &mut State) -> Outcome {
    state.lag = state.measure(&link.source).await?;
    let lost_records = losses::count(link, state, None).await?;
    // Gaps are counted only until the promotion has finished.
    let is_finished = state.promotion.as_ref().is_some_and(|promotion| promotion.finished);
    state.lost_records = if is_finished { state.lost_records.max(lost_records) } else { lost_records };
    Ok(())
}

impl Promoted {
    fn new(pair: &Pair, mut state: State, source_reachable: bool, mut warnings: Vec<String>) -> Promoted {
        let behind = (0..)
            .zip(&state.lag.source_ends)
            .map(|(shard, end)| end.saturating_sub(state.missing_from(shard)));
        let uncopied_records = if source_reachable { state.lag.records } else { behind.sum() };
        // Shards that the source gained after the last copy have no checkpoint.
        let shards = state.checkpoints.len().max(state.lag.source_ends.len());
        let positions = (0..).take(shards).map(|shard| format!("{shard}/{}", state.missing_from(shard)));
        let (missing_from, lost_records) = (Vec::from_iter(positions).join(","), state.lost_records);
        if uncopied_records > 0 {
            warnings.push(format!(
                "the missing records begin at the source's positions {missing_from}; `felix bridge recover` publishes them"
            ));
        }
        if lost_records > 0 {
            warnings.push(losses::describe_promoted(lost_records));
        }
        let skipped_records = state.skipped_records;
        if skipped_records > 0 {
            warnings.push(format!("the source removed {skipped_records} records before they were copied"));
        }
        warnings.append(&mut state.warnings);
        Promoted {
            pair: pair.clone(),
            missing_records: uncopied_records + lost_records + skipped_records,
            lost_records,
            skipped_records,
            source_reachable,
            source_seen_ms: state.lag.seen_ms,
            missing_from,
            groups: state.promotion.map_or(0, |promotion| promotion.groups),
            warnings,
        }
    }
}

/// Stores the promotion and fences the agents. Returns the destination, and the state with its final checkpoints.
async fn fence(bridge: &Bridge, pair: &Pair, store: &Store) -> Outcome<(End, State)> {
    let begin = |state: &mut State| {
        state.agent = None;
        state.promotion.get_or_insert(Promotion { at_ms: now_ms(), ..Promotion::default() }).ends.is_empty()
    };
    let mut state = store.update(begin).await?;
    // An agent may have added shards until now.
    let destination = End::open(&bridge.destination, &pair.destination).await?;
    if let Some(promotion) = state.promotion.as_mut().filter(|promotion| promotion.ends.is_empty()) {
        let claim = async |shard| Ok(step(DESTINATION, destination.log.claim(shard, new_writer())).await?.0);
        promotion.ends = each(0..destination.stream.open_shards(), claim).await?;
        state.scan_checkpoints(&destination).await?;
        // The oldest records may be in a store that is down, which must not hold up a failover.
        if upkeep::sizes(&destination).await.is_ok() {
            let oldest_copies = losses::oldest_copies(&destination, &state).await.unwrap_or_default();
            state.promotion.get_or_insert_default().oldest_copies = oldest_copies;
        }
        save(store, &mut state).await?;
    }
    Ok((destination, state))
}

/// Sets the groups, from the source if it responds. With `lossless`, it must.
async fn finish(
    bridge: &Bridge,
    link: Option<&Link>,
    destination: &End,
    store: &Store,
    state: &mut State,
    lossless: bool,
) -> Outcome {
    let mut count = 0;
    if bridge.copies_groups {
        let doing = "the agents are fenced, but the groups are not set (run the command again, or set `groups = false`)";
        let mut captured = store.load_groups(&state.source_id).await?;
        if let Some(link) = link {
            match groups::capture(&link.source, &captured, Room::FULL).await {
                Ok(fresh) => (state.warnings, captured) = (fresh.warnings.clone(), fresh),
                Err(failure) if lossless => return Err(failure.while_doing(doing)),
                Err(failure) => {
                    state.warnings = vec![format!(
                        "cannot read the source's groups, so only positions that an agent has copied are set: {failure}"
                    )]
                }
            }
        }
        let target = Target { end: destination, store, state };
        let (set, mut left_alone) =
            groups::hand_over(&target, captured).await.map_err(|failure| failure.while_doing(doing))?;
        left_alone.retain(|warning| !state.warnings.contains(warning));
        state.warnings.append(&mut left_alone);
        count = set;
    }
    if let Some(link) = link {
        let event = Event::Promoted { checkpoints: state.checkpoints.clone(), principals: link.principals() };
        let written = bridge.trail.queue(link, event).await.written().await;
        state.warnings.extend(written.err().map(|failure| failure.message));
    }
    state.promotion.iter_mut().for_each(|promotion| (promotion.finished, promotion.groups) = (true, count));
    save(store, state).await
}

pub async fn resume(bridge: &Bridge, yes: bool, format: Format) -> Outcome {
    let mut outcomes = Vec::new();
    for pair in &bridge.pairs {
        outcomes.push(resume_pair(bridge, pair, yes).await);
    }
    let resumed = Vec::from_iter(outcomes.iter().flatten());
    format.rows(&resumed, &["SOURCE", "DESTINATION", "SKIPPED RECORDS", "ACCEPTED"], |row| {
        let accepted = row.accepted.as_deref().unwrap_or("nothing to accept").to_owned();
        vec![
            row.pair.source.to_string(),
            row.pair.destination.to_string(),
            row.skipped_records.to_string(),
            accepted,
        ]
    })?;
    failures(bridge, outcomes)
}

async fn resume_pair(bridge: &Bridge, pair: &Pair, yes: bool) -> Outcome<Resumed> {
    let store = Store::open(bridge, pair).await?;
    let stored = store.find().await?;
    if store.is_promoted(stored.as_ref()).await? {
        return Err(stopped(
            "the destination was promoted; to copy to it again, delete it and repeat this command",
        ));
    }
    let reason =
        match status::check(bridge, pair, stored.as_ref(), &mut stored.clone().unwrap_or_default()).await {
            Err(failure) if failure.kind == Kind::Conflict => {
                failure.message.split(';').next().unwrap_or_default().to_owned()
            }
            checked => {
                return checked.map(|()| Resumed { pair: pair.clone(), accepted: None, skipped_records: 0 });
            }
        };
    confirm(&format!("continue `{}` although {reason}", pair.destination), yes)?;
    let link = Link::open(bridge, pair, true).await?;
    link.check_layout()?;
    let mut state =
        State { anchor: stored.as_ref().and_then(|old| old.anchor.clone()), ..State::new(&link).await? };
    let same_copy = stored.as_ref().filter(|old| old.destination_id == link.destination.id);
    same_copy.map_or(Ok(()), |old| link.check_owner(old))?;
    let mut copied = same_copy.filter(|old| old.source_id == link.source.id).unwrap_or(&state).clone();
    copied.scan_checkpoints(&link.destination).await?;
    let mut skipped_records = 0;
    for (shard, checkpoint) in (0..link.destination.stream.open_shards()).zip(&mut state.checkpoints) {
        let (next, held) = (copied.checkpoint(shard).source, link.destination.stats(shard, 0).await?);
        skipped_records += checkpoint.source.saturating_sub(next);
        checkpoint.source = checkpoint.source.max(next);
        let last = link.destination.last(shard, &held).await?;
        checkpoint.destination = last.map_or(held.start.0, |last| last.stored.offset.0 + 1);
    }
    state.skipped_records = same_copy.map_or(0, |old| old.skipped_records) + skipped_records;
    // A cycle or a diverged source cannot be accepted.
    state.find_checkpoints(&link).await?;
    // Missed tombstones must be accepted by themselves, so after any other reason the pair may stop again.
    if reason != MAY_HAVE_MISSED && copied.checkpoints.iter().any(|checkpoint| checkpoint.destination > 0) {
        state.caught_up =
            same_copy.map_or(Some(CaughtUp::unknown(&link.source.stream)), |_| copied.caught_up);
    }
    let event = Event::Resumed {
        reason: reason.clone(),
        checkpoints: state.checkpoints.clone(),
        principals: link.principals(),
    };
    bridge.trail.queue(&link, event).await.written().await?;
    store.create().await?;
    // A stopped agent keeps saving its reason, which is no conflict.
    let promotion = stored.and_then(|old| old.promotion);
    state.version = store
        .load()
        .await?
        .filter(|current| current.promotion == promotion)
        .and_then(|current| current.version);
    save(&store, &mut state).await?;
    Ok(Resumed { pair: pair.clone(), accepted: Some(reason), skipped_records })
}

pub async fn save(store: &Store, state: &mut State) -> Outcome {
    match store.save(state).await? {
        true => Ok(()),
        false => Err(stopped("the bridge's state changed meanwhile; run the command again")),
    }
}

/// Joins the failures of all pairs into one.
pub fn failures<T>(bridge: &Bridge, outcomes: Vec<Outcome<T>>) -> Outcome {
    let failed = bridge
        .pairs
        .iter()
        .zip(outcomes)
        .filter_map(|(pair, outcome)| Some(outcome.err()?.while_doing(&pair.to_string())));
    failed.reduce(|all, next| Failure::new(all.kind, format!("{all}\n{next}"))).map_or(Ok(()), Err)
}
