//! `felix bridge status`. Scope: per command.
//! Invariants: it changes nothing, and makes the agent's checks itself, so it needs no running agent.

use serde::Serialize;

use super::agent::TAKEOVER;
use super::file::Pair;
use super::link::{End, Link};
use super::monitor::Phase;
use super::state::{Problem, State, Store};
use super::{Bridge, Failure, Kind, Outcome, each, now_ms, show_ms};
use crate::cli::output::{Format, remark};

#[derive(Serialize)]
struct Status {
    #[serde(flatten)]
    pair: Pair,
    state: String,
    reason: Option<String>,
    /// `None` if it cannot be measured now.
    lag_records: Option<u64>,
    lag_seconds: Option<f64>,
    agent: Option<String>,
    warnings: Vec<String>,
}

pub async fn run(bridge: &Bridge, format: Format) -> Outcome {
    let all = each(&bridge.pairs, async |pair| status(bridge, pair).await).await?;
    format.rows(
        &all,
        &["SOURCE", "DESTINATION", "STATE", "LAG RECORDS", "LAG SECONDS", "REASON"],
        |own| {
            vec![
                own.pair.source.to_string(),
                own.pair.destination.to_string(),
                own.state.clone(),
                own.lag_records.map_or("-".to_owned(), |records| records.to_string()),
                own.lag_seconds.map_or("-".to_owned(), |seconds| format!("{seconds:.1}")),
                own.reason.clone().unwrap_or_default(),
            ]
        },
    )?;
    for own in all.iter().filter(|_| format == Format::Table) {
        own.warnings.iter().for_each(|warning| remark(&format!("warning: {}: {warning}", own.pair)));
    }
    Ok(())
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
    let mut lag = None;
    if failure.as_ref().is_none_or(|failure| failure.kind != Kind::Unreachable)
        && let Ok(source) = End::open(&bridge.source, &pair.source).await
        && (stored.is_none()
            || source.id == state.source_id
                && End::open(&bridge.destination, &pair.destination)
                    .await
                    .is_ok_and(|own| own.id == state.destination_id))
    {
        lag = state.measure(&source).await.ok();
    }
    let problem = failure.as_ref().map(Problem::from).or(state.problem.filter(|_| agent.is_some()));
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
    let (lag_records, lag_seconds) = lag.map(|lag| (lag.records, lag.seconds())).unzip();
    Ok(Status { lag_records, lag_seconds, agent, warnings: state.warnings, ..status })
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
    fn new(pair: &Pair, problem: Option<&Problem>) -> Status {
        Status {
            pair: pair.clone(),
            state: Phase::of(problem).name(),
            reason: problem.map(|problem| problem.reason.clone()),
            lag_records: None,
            lag_seconds: None,
            agent: None,
            warnings: Vec::new(),
        }
    }
}
