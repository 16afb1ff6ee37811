//! Findings that the leaders of streams report: groups that cannot advance, and deduplication ids that were lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_control::{CoreLoad, Finding, StallCause, StalledGroup};

use super::{Kind, WARNING};
use crate::placement::load::Loads;
use crate::placement::supervisor::Supervisor;

/// The most shards or groups that one finding names.
const NAMED_MAX: usize = 5;

const IDS_LOST: Kind = Kind {
    severity: WARNING,
    code: "dedup_window_shortened",
    problem: "the deduplication ids of records that have left {nodes} are missing, so a repeat may be stored again",
    action: "avoid repeating writes from before the last restart, failover or restore; this ends with the window",
};

fn stalled(cause: StallCause) -> Kind {
    let (problem, action) = match cause {
        StallCause::OlderUnavailable => (
            "an older shard does not respond, and it may hold earlier records of the same keys",
            "bring that shard back; see the other findings and `felix shard ls`",
        ),
        StallCause::OlderBacklog => (
            "the keys of an older shard's backlog are still being read",
            "wait, or work off that backlog; see `felix group describe`",
        ),
        StallCause::Backlog => (
            "too many records are delayed or blocked, so newer ones wait",
            "settle or cancel the records that `felix group describe` names, or add shards",
        ),
        StallCause::Memory => (
            "the tenant has no group memory or storage quota left, so newer records wait",
            "settle records or delete groups, or raise group_memory_percent on {nodes} or the tenant's --stored-bytes",
        ),
        StallCause::DeadLetters => (
            "the list of dead letters is full, so failed records stay unsettled",
            "run `felix group dead redrive` or `felix group dead discard`",
        ),
        StallCause::Unreadable => (
            "the next record cannot be read",
            "check the drive, the object store and the log of {nodes}, or move the shard with `felix shard move`",
        ),
        StallCause::Unloaded => (
            "the group log cannot be read or written",
            "check the drive and the log of {nodes}; move a replicated shard with `felix shard move`",
        ),
        StallCause::Other => ("this control plane does not know the cause", "see the log of {nodes}"),
    };
    Kind { severity: WARNING, code: "group_stalled", problem, action }
}

/// One finding for each stream and cause.
pub(crate) fn check_stalls(supervisor: &Supervisor, loads: &Loads, now: Duration) -> Vec<Finding> {
    let nodes = supervisor.nodes().map(|node| node.node_id.as_str());
    findings(
        nodes.flat_map(|node| loads.cores(node, now).into_iter().flatten().map(move |core| (node, core))),
    )
}

fn findings<'a>(cores: impl Iterator<Item = (&'a str, &'a CoreLoad)>) -> Vec<Finding> {
    let mut found = BTreeMap::<(&str, Kind), (BTreeSet<String>, BTreeSet<&str>)>::new();
    for (node, core) in cores {
        let lost = core.lost_ids.iter().map(|shard| (shard, IDS_LOST, format!("shard {}", shard.index)));
        let stalls =
            core.stalled_groups.iter().map(|group| (&group.shard, stalled(group.cause), describe(group)));
        for (shard, kind, place) in lost.chain(stalls) {
            let (places, nodes) = found.entry((&shard.stream, kind)).or_default();
            places.insert(place);
            nodes.insert(node);
        }
    }
    let findings = found.into_iter().map(|((stream, kind), (places, nodes))| {
        let more = if places.len() > NAMED_MAX { " and more" } else { "" };
        let scope = format!("{}{more}: ", Vec::from_iter(places.into_iter().take(NAMED_MAX)).join(", "));
        kind.finding(&format!("stream:{stream}"), &scope, &Vec::from_iter(nodes).join(", "))
    });
    findings.collect()
}

fn describe(StalledGroup { shard, group, awaited_shard, .. }: &StalledGroup) -> String {
    let group = group.as_ref().map_or_else(|| "every group".to_owned(), |name| format!("group `{name}`"));
    let awaited = awaited_shard.map_or_else(String::new, |older| format!(" (waiting for shard {older})"));
    format!("{group} on shard {}{awaited}", shard.index)
}
