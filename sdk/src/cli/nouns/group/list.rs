//! `felix group ls`: the groups of a stream, a row each.

use serde::Serialize;

use super::losses::{self, Lost};
use crate::cli::connect::connect;
use crate::cli::failure::Outcome;
use crate::cli::named::Named;
use crate::cli::nouns::Context;
use crate::cli::on_runtime;
use crate::client::Client;
use crate::group::GroupInfo;
use crate::group::listing::GroupSummary;

/// Sums over the shards on which the group is.
#[derive(Serialize)]
struct Row {
    group: String,
    shards: Vec<u32>,
    /// Records that are not finished; those that are finished out of order among them.
    lag: u64,
    in_flight: u64,
    owed: u64,
    dead_letters: u64,
    #[serde(flatten)]
    lost: Option<Lost>,
}

impl From<GroupSummary> for Row {
    fn from(GroupSummary { name, lag, shards }: GroupSummary) -> Row {
        let sum = |of: fn(&GroupInfo) -> u64| shards.iter().map(of).sum();
        Row {
            group: name,
            lag,
            in_flight: sum(|info| info.in_flight),
            owed: sum(|info| info.owed),
            dead_letters: sum(|info| info.dead_letters),
            lost: None,
            shards: shards.iter().map(|info| info.shard).collect(),
        }
    }
}

/// # Errors
/// What the brokers said.
pub fn run(context: &Context, stream: &str) -> Outcome {
    let rows = on_runtime(async {
        let client = connect(&context.settings).await?;
        let named = Named::stream(stream, &context.settings);
        let outcome = named.ask(&client, all(&client, stream)).await;
        client.close().await;
        outcome
    })?;
    let mut headers = vec!["GROUP", "SHARDS", "LAG", "IN FLIGHT", "OWED", "DEAD"];
    let any_lost = rows.iter().any(|row| row.lost.is_some());
    if any_lost {
        headers.extend(Lost::HEADERS);
    }
    context.format.rows(&rows, &headers, |row| {
        let numbers = [row.lag, row.in_flight, row.owed, row.dead_letters];
        let mut cells = vec![row.group.clone(), ranges(&row.shards)];
        cells.extend(numbers.map(|number| number.to_string()));
        if any_lost {
            cells.extend(row.lost.unwrap_or_default().cells());
        }
        cells
    })
}

/// A broker has at most 1,024 groups of a shard.
async fn all(client: &Client, stream: &str) -> Outcome<Vec<Row>> {
    let mut listing = client.groups(stream)?;
    let mut rows = Vec::new();
    while let Some(group) = listing.next().await? {
        let mut row = Row::from(group);
        row.lost =
            Lost::of(losses::statuses(&client.group(stream, &row.group)?, &row.shards).await?.values());
        rows.push(row);
    }
    Ok(rows)
}

/// Shards in order, those that follow one another as `first-last`.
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
