//! `felix group ls`: the native and Kafka groups of a stream, a row each.

use felix_control::{BackupKafkaGroup, Stream};
use felix_sdk_client::{Client, GroupInfo, GroupSummary, RequestError};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::Outcome;
use felix_sdk_tools::output::remark;
use felix_sdk_tools::positions::{kafka_offsets, with_client};
use felix_wire::error_code::ErrorCode;
use felix_wire::id::Offset;
use serde::Serialize;

use super::counts::{Ready, sum};
use super::losses::{self, Lost};
use super::or_dash;
use crate::commands::Context;
use crate::named::Named;

const KAFKA: &str = "kafka";

/// Totals over the shards that know the group.
#[derive(Default, Serialize)]
struct Row {
    /// Only in a listing of all streams.
    #[serde(skip_serializing_if = "Option::is_none")]
    stream: Option<String>,
    group: String,
    /// `native` or `kafka`. A Kafka group has only shards and lag.
    kind: &'static str,
    shards: Vec<u32>,
    /// Unsettled records, plus those settled out of order.
    lag: u64,
    in_flight: u64,
    owed: u64,
    dead_letters: u64,
    #[serde(flatten)]
    ready: Ready,
    delayed: Option<u64>,
    blocked: Option<u64>,
    #[serde(flatten)]
    lost: Option<Lost>,
}

impl From<GroupSummary> for Row {
    fn from(GroupSummary { name, lag, shards }: GroupSummary) -> Row {
        let sum = |of: fn(&GroupInfo) -> u64| shards.iter().map(of).sum();
        Row {
            group: name,
            kind: "native",
            lag,
            in_flight: sum(|info| info.in_flight),
            owed: sum(|info| info.owed),
            dead_letters: sum(|info| info.dead_letters),
            shards: shards.iter().map(|info| info.shard).collect(),
            ..Row::default()
        }
    }
}

/// # Errors The brokers' error.
pub fn run(context: &Context, stream: Option<String>) -> Outcome {
    let settings = &context.settings;
    let streams = match stream.clone() {
        Some(stream) => vec![stream],
        None => {
            let path = ["v1", "tenants", settings.tenant()?, "namespaces", settings.namespace(), "streams"];
            let streams = Api::of(settings)?.list::<Stream>(&path, "")?.into_iter();
            streams
                .filter(|listed| listed.durable && !listed.is_restoring())
                .map(|listed| listed.stream)
                .collect()
        }
    };
    let rows = with_client(settings, async |client| {
        let mut rows = Vec::new();
        for name in streams {
            let groups = Named::stream(&name, settings).run_request(client, all(client, &name)).await?;
            rows.extend(
                groups.into_iter().map(|row| Row { stream: stream.is_none().then(|| name.clone()), ..row }),
            );
        }
        Ok(rows)
    })?;
    let mut headers = Vec::from_iter(stream.is_none().then_some("STREAM"));
    headers.extend(["GROUP", "SHARDS", "LAG", "IN FLIGHT", "OWED", "DEAD"]);
    headers.extend(Ready::HEADERS);
    headers.extend(["DELAYED", "BLOCKED"]);
    let any_lost = rows.iter().any(|row| row.lost.is_some());
    if any_lost {
        headers.extend(Lost::HEADERS);
    }
    let any_kafka = rows.iter().any(|row| row.kind == KAFKA);
    headers.extend(any_kafka.then_some("KIND"));
    context.format.rows(&rows, &headers, |row| {
        let numbers = [row.lag, row.in_flight, row.owed, row.dead_letters];
        let mut cells = Vec::from_iter(row.stream.clone());
        cells.extend([row.group.clone(), ranges(&row.shards)]);
        cells.extend(numbers.map(|number| number.to_string()));
        cells.extend(row.ready.cells());
        cells.extend([row.delayed, row.blocked].map(or_dash));
        if any_lost {
            cells.extend(row.lost.unwrap_or_default().cells());
        }
        cells.extend(any_kafka.then(|| row.kind.to_owned()));
        cells
    })
}

/// The listing fits in memory: a broker has at most 1,024 groups per shard.
async fn all(client: &Client, stream: &str) -> Outcome<Vec<Row>> {
    let mut listing = client.groups(stream)?;
    let mut rows = Vec::new();
    while let Some(group) = listing.next().await? {
        let row = Row::from(group);
        let statuses = losses::statuses(&client.group(stream, &row.group)?, &row.shards).await?;
        let statuses = Vec::from_iter(statuses.into_values());
        rows.push(Row {
            ready: Ready::of(&statuses),
            delayed: sum(&statuses, |status| status.delayed),
            blocked: sum(&statuses, |status| status.blocked),
            lost: Lost::of(&statuses),
            ..row
        });
    }
    match kafka_groups(client, stream).await {
        Ok(kafka) => rows.extend(kafka),
        // The token may not read them, or the tenant has never had any.
        Err(error) if matches!(error.code(), Some(ErrorCode::Forbidden | ErrorCode::NotFound)) => {}
        Err(error) => remark(&format!("warning: cannot list the Kafka groups: {error}")),
    }
    Ok(rows)
}

/// Adds a hint if a Kafka group has the name that a command for native groups was given. Failures only cost the hint.
pub fn point_out_kafka_group(context: &Context, stream: &str, group: &str) {
    let rows = with_client(&context.settings, async |client| Ok(kafka_groups(client, stream).await?));
    if rows.is_ok_and(|rows| rows.iter().any(|row| row.group == group)) {
        remark(
            "this command does not apply to the Kafka group of the same name; use a Kafka admin client for it",
        );
    }
}

/// The Kafka groups that have committed offsets in the stream's current incarnation.
async fn kafka_groups(client: &Client, stream: &str) -> Result<Vec<Row>, RequestError> {
    let mut found = kafka_offsets(client, stream).await?;
    if found.is_empty() {
        return Ok(Vec::new());
    }
    // The status of any group name has the incarnation.
    let incarnation = client.group(stream, KAFKA).map_err(RequestError::Unavailable)?.incarnation().await?;
    let log = client.log(stream).map_err(RequestError::Unavailable)?;
    let shard_count = log.shard_count().await?;
    found.retain(|stored| stored.offsets.incarnation == incarnation.0);
    found.sort_by(|one, other| one.group.cmp(&other.group));
    let mut rows = Vec::new();
    for BackupKafkaGroup { group, offsets: stored, .. } in found {
        let shards = stored.offsets.keys().copied().collect();
        let mut row = Row { group, kind: KAFKA, shards, ..Row::default() };
        for (shard, next) in stored.offsets.range(..shard_count) {
            row.lag += log.stats_from(*shard, Offset(u64::try_from(*next).unwrap_or(0))).await?.records;
        }
        rows.push(row);
    }
    Ok(rows)
}

/// Formats sorted shards, with consecutive runs as `first-last`.
fn ranges(shards: &[u32]) -> String {
    let runs =
        shards.chunk_by(|one, next| one + 1 == *next).filter_map(|run| Some((run.first()?, run.last()?)));
    let text = |(first, last)| if first == last { format!("{first}") } else { format!("{first}-{last}") };
    runs.map(text).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_that_follow_one_another_are_a_range() {
        assert_eq!(ranges(&[0]), "0");
        assert_eq!(ranges(&[0, 1, 2, 5, 7, 8]), "0-2,5,7-8");
    }
}
