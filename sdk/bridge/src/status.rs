//! `felix bridge status`. Scope: per command.
//! Invariants: it changes nothing, and makes the agent's checks itself, so it needs no running agent.

use felix_sdk_tools::output::{Format, or_dash, remark};
use serde::Serialize;

use super::agent::TAKEOVER;
use super::file::Pair;
use super::link::{End, Link};
use super::monitor::Phase;
use super::state::{Problem, State, Store};
use super::upkeep::Plan;
use super::{Bridge, Failure, Kind, Outcome, each, losses, now_ms, show_ms};

#[derive(Serialize)]
struct Status {
    #[serde(flatten)]
    pair: Pair,
    state: String,
    reason: Option<String>,
    /// `None` if it cannot be measured now.
    lag_records: Option<u64>,
    lag_seconds: Option<f64>,
    /// Copied records that only the source still holds; `None` if they cannot be counted now.
    lost_records: Option<u64>,
    agent: Option<String>,
    warnings: Vec<String>,
}

pub async fn run(bridge: &Bridge, format: Format) -> Outcome {
    let all = each(&bridge.pairs, async |pair| status(bridge, pair).await).await?;
    format.rows(
        &all,
        &["SOURCE", "DESTINATION", "STATE", "LAG RECORDS", "LAG SECONDS", "REASON"],
        |row| {
            vec![
                row.pair.source.to_string(),
                row.pair.destination.to_string(),
                row.state.clone(),
                or_dash(row.lag_records),
                or_dash(row.lag_seconds.map(|seconds| format!("{seconds:.1}"))),
                row.reason.clone().unwrap_or_default(),
            ]
        },
    )?;
    for row in all.iter().filter(|_| format == Format::Table) {
        row.warnings.iter().for_each(|warning| remark(&format!("warning: {}: {warning}", row.pair)));
    }
    match all.iter().filter_map(|status| status.lost_records).sum() {
        0 => Ok(()),
        records => Err(Failure::other(losses::describe(records))),
    }
}

async fn status(bridge: &Bridge, pair: &Pair) -> Outcome<Status> {
    let store = Store::open(bridge, pair).await?;
    let stored = match store.find().await {
        Err(failure) if failure.kind == Kind::Conflict => {
            return Ok(Status::new(pair, Some(&Problem::from(&failure))));
        }
        stored => stored?,
    };
    let mut state = stored.clone().unwrap_or_default();
    if let Some(promotion) = &state.promotion
        && store.is_promoted(Some(&state)).await?
    {
        let reason = match promotion.finished {
            true => format!("since {}", show_ms(promotion.at_ms)),
            false => "the promotion is unfinished; run `felix bridge promote` again".to_owned(),
        };
        return Ok(Status { state: Phase::Promoted.name(), reason: Some(reason), ..Status::new(pair, None) });
    }
    // An agent that is retrying saves its state less often.
    let silence = TAKEOVER * if state.problem.is_some() { 6 } else { 1 };
    let agent = state
        .agent
        .clone()
        .filter(|_| now_ms().saturating_sub(state.updated_ms) < silence.as_millis() as u64);
    let failure = check(bridge, pair, stored.as_ref(), &mut state).await.err();
    let (mut lag, mut link) = (None, None);
    if failure.as_ref().is_none_or(|failure| failure.kind != Kind::Unreachable)
        && let Ok(source) = End::open(&bridge.source, &pair.source).await
    {
        let destination = End::open(&bridge.destination, &pair.destination).await.ok();
        let copy = destination.filter(|copy| source.id == state.source_id && copy.id == state.destination_id);
        if stored.is_none() || copy.is_some() {
            lag = state.measure(&source).await.ok();
        }
        link = copy.filter(|_| stored.is_some()).map(|destination| Link {
            pair: pair.clone(),
            source,
            destination,
        });
    }
    let problem = failure.as_ref().map(Problem::from).or(state.problem.clone().filter(|_| agent.is_some()));
    let mut status = Status::new(pair, problem.as_ref());
    if agent.is_none() && problem.is_none_or(|problem| !problem.stopped) {
        status.state = "inactive".to_owned();
        status.reason.get_or_insert_with(|| match stored {
            Some(_) => format!(
                "no agent has reported since {}; if one is running, see its log",
                show_ms(state.updated_ms)
            ),
            None => "no agent has started to copy; if one is running, see its log".to_owned(),
        });
    }
    (status.lag_records, status.lag_seconds) = lag.map(|lag| (lag.records, lag.seconds())).unzip();
    (status.agent, status.warnings) = (agent, state.warnings.clone());
    if let Some(link) = link {
        status.compare(bridge, &link, &store, &state).await;
    }
    Ok(status)
}

/// Fails as an agent would, and brings the checkpoints in `state` up to date.
pub async fn check(bridge: &Bridge, pair: &Pair, stored: Option<&State>, state: &mut State) -> Outcome {
    let link = match Link::checked(bridge, pair, stored, false).await {
        Err(Failure { kind: Kind::NotFound, message, .. }) => {
            return Err(Failure::new(
                Kind::NotFound,
                format!("{message}; an agent creates it if it has permission"),
            ));
        }
        link => link?,
    };
    if stored.is_none() {
        *state = State::new(&link).await?;
    }
    state.find_checkpoints(&link).await
}

impl Status {
    /// Compares the records and settings that the two streams have now.
    async fn compare(&mut self, bridge: &Bridge, link: &Link, store: &Store, state: &State) {
        match losses::count(link, state, None).await {
            Ok(records) => self.lost_records = Some(records),
            Err(failure) => self.warnings.push(format!("cannot compare the streams: {failure}")),
        }
        if let Some(records @ 1..) = self.lost_records
            && self.reason.is_none()
        {
            (self.state, self.reason) = ("incomplete".to_owned(), Some(losses::describe(records)));
        }
        if let Some(warning) = state.settings_warning.clone().filter(|_| self.agent.is_some()) {
            self.warnings.push(warning);
        } else if bridge.copies_settings {
            match Plan::read(link, store).await {
                Ok(plan) if plan.changes_copy() => {
                    self.warnings.push("the destination lacks the source's current settings".to_owned())
                }
                Ok(_) => {}
                Err(failure) => self.warnings.push(format!("cannot compare the settings: {failure}")),
            }
        }
    }

    fn new(pair: &Pair, problem: Option<&Problem>) -> Status {
        Status {
            pair: pair.clone(),
            state: Phase::of(problem).name(),
            reason: problem.map(|problem| problem.reason.clone()),
            lag_records: None,
            lag_seconds: None,
            lost_records: None,
            agent: None,
            warnings: Vec::new(),
        }
    }
}
