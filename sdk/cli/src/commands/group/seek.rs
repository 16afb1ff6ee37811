//! `felix group seek`. Scope: per command.
//! Invariants: no shard moves before the user has confirmed every job that the seek would skip.

use std::ops::Range;

use felix_sdk_client::{Group, GroupPosition, Offset, SeekTo};
use felix_sdk_tools::failure::Outcome;
use felix_sdk_tools::output::confirm;
use felix_sdk_tools::positions::jobs::{self, Room};
use felix_sdk_tools::runtime::each_shard;

use super::losses::statuses;
use super::{Destination, GroupArgs};

/// Moves the group on these shards. Without `yes`, it asks first if that would skip jobs.
///
/// # Errors The brokers' error, or that of the confirmation.
pub async fn run(
    (group, names): (&Group, &GroupArgs),
    to: Destination,
    shards: Range<u32>,
    yes: bool,
) -> Outcome<Vec<GroupPosition>> {
    let plan = async |shard| {
        let to = match to {
            Destination::Position(to) => to,
            Destination::Time(at) => SeekTo::Offset(group.log().offset_since(shard, at).await?),
        };
        if yes { Ok((to, 0)) } else { count_skipped(group, shard, to).await }
    };
    let plans = each_shard(shards.clone(), plan).await.into_iter().collect::<Outcome<Vec<_>>>()?;
    let skipped: u64 = plans.iter().map(|(_, skipped)| skipped).sum();
    let what = format!(
        "skip up to {skipped} unfinished job(s) of the group `{}` of `{}`",
        names.group, names.stream
    );
    confirm(&what, skipped == 0)?;
    let mut positions = Vec::new();
    for (shard, (to, _)) in shards.zip(plans) {
        positions.push(group.seek(shard, to).await?);
    }
    Ok(positions)
}

/// Returns a position that later records cannot change, and how many unfinished jobs lie before it at most.
async fn count_skipped(group: &Group, shard: u32, to: SeekTo) -> Outcome<(SeekTo, u64)> {
    let info = group.describe(shard).await?;
    let target = match to {
        SeekTo::Earliest => return Ok((to, 0)),
        SeekTo::Latest => info.tail,
        SeekTo::Offset(offset) => offset,
    };
    // Unlike the committed offset, this position is not past the redriven jobs, which a seek drops too.
    let first = jobs::read(group, &info, &mut Room { entries: 0, ..Room::FULL }).await?.position;
    let status = statuses(group, &[shard]).await?.remove(&shard);
    let start = status.map_or(Offset(0), |status| status.start);
    let unfinished =
        status.and_then(|status| Some(status.ready? + status.in_flight? + status.delayed? + status.blocked?));
    let passed = target.get().saturating_sub(first.max(start.get()));
    Ok((SeekTo::Offset(target), passed.min(unfinished.unwrap_or(u64::MAX))))
}
