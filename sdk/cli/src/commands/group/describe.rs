//! `felix group describe`: a group's progress, a row for each shard.

use std::collections::HashMap;

use felix_sdk_client::{Group, GroupMember};
use serde::Serialize;

use super::counts::Ready;
use super::losses::{self, Losses, Lost};
use super::settings::Backlog;
use super::{GroupArgs, list, or_dash};
use crate::commands::{Context, Outcome, remark};

#[derive(Serialize)]
struct Info {
    shard: u32,
    committed: Option<u64>,
    tail: u64,
    /// Records from the position to the tail, including those settled out of order.
    lag: Option<u64>,
    in_flight: u64,
    owed: u64,
    dead_letters: u64,
    #[serde(flatten)]
    lost: Option<Lost>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rewound_to: Option<u64>,
    /// The member that holds the shard's lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<String>,
    #[serde(flatten)]
    ready: Ready,
    #[serde(flatten)]
    backlog: Option<Backlog>,
}

/// # Errors The brokers' error.
pub fn run(context: &Context, group: &GroupArgs) -> Outcome {
    let infos = group.with(context, gather)?;
    let has_records = |info: &Info| info.in_flight > 0 || info.owed > 0 || info.dead_letters > 0;
    if infos.iter().all(|info| info.committed.is_none() && !has_records(info) && info.backlog.is_none()) {
        remark(&format!("nobody has used a group `{}` of `{}` yet", group.group, group.stream));
        list::point_out_kafka_group(context, &group.stream, &group.group);
    }
    let mut headers = vec!["SHARD", "COMMITTED", "TAIL", "LAG", "IN FLIGHT", "OWED", "DEAD", "MEMBER"];
    headers.extend(Ready::HEADERS);
    let any_lost = infos.iter().any(|row| row.lost.is_some());
    if any_lost {
        headers.extend(Lost::HEADERS);
    }
    if infos.iter().any(|row| row.backlog.is_some()) {
        headers.extend(Backlog::HEADERS);
    }
    context.format.rows(&infos, &headers, |info| {
        let mut cells = vec![
            info.shard.to_string(),
            or_dash(info.committed),
            info.tail.to_string(),
            or_dash(info.lag),
            info.in_flight.to_string(),
            info.owed.to_string(),
            info.dead_letters.to_string(),
            or_dash(info.member.as_ref()),
        ];
        cells.extend(info.ready.cells());
        if any_lost {
            cells.extend(info.lost.unwrap_or_default().cells());
        }
        cells.extend(info.backlog.iter().flat_map(Backlog::cells));
        cells
    })
}

async fn gather(group: &Group) -> Outcome<Vec<Info>> {
    let mut holders = holders(group).await?;
    let (mut infos, mut backlogs) = (Vec::new(), Vec::new());
    let shards: Vec<u32> = (0..group.shard_count().await?).collect();
    let statuses = losses::statuses(group, &shards).await?;
    Losses::default().report(&statuses);
    for shard in shards {
        let (info, status) = (group.describe(shard).await?, statuses.get(&shard));
        // A group without a position has every available record ahead of it.
        let position = info.committed.or(status.map(|status| status.start));
        let offsets = position.map(|position| info.tail.get().saturating_sub(position.get()));
        let committed = info.committed.map(|offset| offset.get());
        infos.push(Info {
            shard,
            committed,
            tail: info.tail.get(),
            lag: status.and_then(|status| status.lag).or(offsets),
            in_flight: info.in_flight,
            owed: info.owed,
            dead_letters: info.dead_letters,
            lost: Lost::of(status),
            rewound_to: status.and_then(|status| status.rewound_to).map(|offset| offset.get()),
            member: holders.remove(&shard),
            ready: Ready::of(status.copied().as_slice()),
            backlog: None,
        });
        backlogs.push(Backlog::of(group.details(shard).await?));
    }
    if backlogs.iter().any(|backlog| *backlog != Backlog::default()) {
        Backlog::remark(group, &backlogs).await?;
        infos.iter_mut().zip(backlogs).for_each(|(info, backlog)| info.backlog = Some(backlog));
    }
    Ok(infos)
}

/// Which member holds each shard. Also prints a summary of the members.
async fn holders(group: &Group) -> Outcome<HashMap<u32, String>> {
    let members = group.members().await?;
    if !members.is_empty() {
        let shown = |member: &GroupMember| format!("{} ({})", member.name, member.leases.len());
        let members: Vec<String> = members.iter().map(shown).collect();
        remark(&format!("members, and how many shards each holds: {}", members.join(", ")));
    }
    let held =
        |member: GroupMember| member.leases.into_iter().map(move |lease| (lease.shard, member.name.clone()));
    Ok(members.into_iter().flat_map(held).collect())
}
