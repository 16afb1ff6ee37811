//! `felix cluster health`, `events` and `upgrade`.

use std::time::Duration;

use felix_control::{AuditEntry, ClusterEvent, ClusterHealth, FleetFeatures};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::date;
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::{Format, print_line, remark, show_bytes};
use felix_wire::text::escape;
use serde_json::{Value, json};

use crate::commands::joined;

const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn health(format: Format, api: &Api) -> Outcome {
    let health: ClusterHealth = api.get(&["v1", "cluster", "health"])?;
    let mut summary = format!(
        "{} broker(s), {} shard(s), {} replicated, {} unavailable, {} under-replicated, largest lag {}",
        health.brokers,
        health.shards,
        health.replicated_shards,
        health.unavailable_shards,
        health.under_replicated_shards,
        health.max_lag
    );
    if let Some(copy) = health.copy {
        summary += &format!("; copies: {copy}");
    }
    if let Some(tier) = health.tier {
        let [local, remote, lag] = [tier.local_bytes, tier.remote_bytes, tier.lag_bytes].map(show_bytes);
        summary += &format!("; tiered: {local} local, {remote} remote, {lag} not uploaded");
        if tier.lag_seconds > 0 {
            summary += &format!(" (due for {} s)", tier.lag_seconds);
        }
    }
    if format == Format::Json {
        format.one(&health)?;
    } else if !health.findings.is_empty() {
        format.rows(&health.findings, &["SEVERITY", "CODE", "SUBJECT", "PROBLEM", "ACTION"], |row| {
            [&row.severity, &row.code, &row.subject, &row.problem, &row.action].map(String::clone).into()
        })?;
    }
    match format {
        _ if !health.healthy => Err(Failure::other(format!("unhealthy: {summary}"))),
        Format::Table => print_line(&format!("healthy: {summary}")),
        Format::Json => Ok(()),
    }
}

pub(super) fn events(format: Format, api: &Api, follow: bool) -> Outcome {
    let read = || api.list::<ClusterEvent>(&["v1", "cluster", "events"], "");
    let cells = |event: &ClusterEvent| {
        let time = date::show(event.at_millis / 1_000, date::now_s());
        vec![time, event.kind.clone(), event.subject.clone(), event.message.clone()]
    };
    let (mut events, mut last) = (read()?, None);
    if !follow {
        return format.rows(&events, &["TIME", "KIND", "SUBJECT", "MESSAGE"], cells);
    }
    loop {
        let seen = events.iter().rposition(|event| Some(event) == last.as_ref()).map_or(0, |at| at + 1);
        for event in &events[seen..] {
            print_line(&match format {
                Format::Json => json!(event).to_string(),
                Format::Table => escape(&cells(event).join("  ")).to_string(),
            })?;
        }
        last = events.pop().or(last);
        std::thread::sleep(FOLLOW_INTERVAL);
        events = match read() {
            Err(failure) if failure.kind == Kind::Unreachable => Vec::new(),
            events => events?,
        };
    }
}

pub(super) fn audit(format: Format, api: &Api) -> Outcome {
    let entries: Vec<AuditEntry> = api.list(&["v1", "audit"], "")?;
    format.rows(&entries, &["TIME", "ACTOR", "ADDRESS", "ACTION", "OBJECT"], |entry| {
        let time = date::show(entry.at_millis / 1_000, date::now_s());
        vec![time, entry.actor.clone(), entry.address.clone(), entry.action.clone(), entry.object.clone()]
    })
}

pub(super) fn upgrade(format: Format, api: &Api, finish: bool) -> Outcome {
    let read = || api.get::<FleetFeatures>(&["v1", "fleet", "features"]).map(|all| all.features);
    if finish {
        let mut pending = read()?;
        pending.retain(|row| !matches!(&*row.state, "enabled" | "optional"));
        // Enabling a feature cannot be undone, so one that will be refused goes first.
        pending.sort_by_key(|row| row.state != "blocked");
        for row in &pending {
            api.post_empty::<Value>(&["v1", "fleet", "features", &row.feature, "finalize"])?;
        }
    }
    let features = read()?;
    format.rows(&features, &["FEATURE", "STATE", "MISSING_ON"], |row| {
        vec![row.feature.clone(), row.state.clone(), joined(&row.lacking)]
    })?;
    if features.iter().any(|row| row.state == "ready") {
        remark("run `felix cluster upgrade finish` to enable what is ready; you cannot downgrade afterwards");
    }
    Ok(())
}
