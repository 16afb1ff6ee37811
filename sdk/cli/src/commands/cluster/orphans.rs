//! `felix cluster orphans`, `adopt` and `discard`: logs whose stream or cache is not in the catalog.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use felix_control::{OrphanRequest, OrphanView, Page};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::{Format, or_dash, remark};
use felix_wire::text::escape;

use crate::commands::loss::{self, confirm_loss};

pub(super) fn list(api: &Api) -> Outcome<Vec<OrphanView>> {
    api.list(&["v1", "cluster", "orphans"], "")
}

pub(super) fn show(format: Format, orphans: &[OrphanView]) -> Outcome {
    format.rows(orphans, &["ID", "NODE", "SHARDS"], |OrphanView { id, node_id, orphan }| {
        let shards =
            orphan.definition.as_ref().map(|all| format!("{}/{}", orphan.shards.len(), all.shards()));
        vec![id.clone(), node_id.clone(), or_dash(shards)]
    })
}

/// Adopts `ids`, or every orphan if there are none. A conflict does not stop the remaining ones.
///
/// # Errors
/// `Conflict` with the reason for each orphan that is left, or the control plane's error.
pub fn adopt(api: &Api, mut ids: Vec<String>, accept_loss: bool) -> Outcome<Vec<OrphanView>> {
    if ids.is_empty() {
        let mut all = list(api)?;
        // Of several incarnations, the newest gets the name.
        all.sort_by_key(|view| Reverse(view.orphan.incarnation));
        ids.extend(all.into_iter().map(|view| view.id));
        ids.dedup();
    }
    if ids.is_empty() {
        remark("no running broker reports orphaned logs");
    }
    if accept_loss {
        warn_of_missing_shards(api, &ids);
    }
    let (mut adopted, mut conflicts) = (Vec::new(), Vec::new());
    for id in ids {
        match resolve(api, "adopt", &id, accept_loss) {
            Ok(holders) => {
                let note = match holders.iter().all(|view| view.orphan.default_settings) {
                    true => " with default settings and unlimited retention; its own were not recorded",
                    false => "",
                };
                remark(&format!("adopted {}{note}", escape(&id)));
                if holders.iter().any(|view| view.orphan.replicated) {
                    remark(
                        "warning: it is replicated and its voters are unknown, so it is unavailable until its brokers report",
                    );
                }
                adopted.extend(holders);
            }
            Err(failure) if failure.kind == Kind::Conflict => conflicts.push(failure.message),
            Err(failure) => return Err(failure),
        }
    }
    if conflicts.is_empty() { Ok(adopted) } else { Err(Failure::new(Kind::Conflict, conflicts.join("\n"))) }
}

pub(super) fn discard(api: &Api, ids: Vec<String>, yes: bool) -> Outcome<Vec<OrphanView>> {
    let orphans = loss::read_briefly(api, list).unwrap_or_default();
    for OrphanView { id, node_id, orphan } in
        orphans.iter().filter(|view| ids.contains(&view.id) && !view.orphan.shards.is_empty())
    {
        remark(&format!("{node_id} holds {} shard(s) of {id}", orphan.shards.len()));
    }
    let counts = orphans.iter().filter(|view| ids.contains(&view.id)).map(|view| view.orphan.records);
    let count = match counts.reduce(|sum, records| Some(sum?.saturating_add(records?))).flatten() {
        Some(records) => format!("up to {records} record(s), counting each replica on a running broker"),
        None => loss::unknown(
            "a broker counts orphaned records when it starts; `felix-broker inspect log` shows their offsets",
        ),
    };
    confirm_loss(&format!("delete all data of {} ({count})", ids.join(", ")), yes)?;
    let mut discarded = Vec::new();
    for id in ids {
        discarded.extend(resolve(api, "discard", &id, false)?);
        remark(&format!("discarded {}", escape(&id)));
    }
    Ok(discarded)
}

fn warn_of_missing_shards(api: &Api, ids: &[String]) {
    let orphans = match loss::read_briefly(api, list) {
        Ok(orphans) => orphans,
        Err(failure) => {
            return remark(&format!(
                "warning: missing shards lose their records ({})",
                loss::unknown(&failure.message)
            ));
        }
    };
    for id in ids {
        let holders = || orphans.iter().filter(|view| view.id == *id).map(|view| &view.orphan);
        let shards =
            holders().filter_map(|orphan| Some(orphan.definition.as_ref()?.shards())).max().unwrap_or(0);
        let held: BTreeSet<_> =
            holders().flat_map(|orphan| &orphan.shards).filter(|shard| **shard < shards).collect();
        let missing = shards as usize - held.len();
        // A replicated shard waits for its brokers instead.
        if missing > 0 && !holders().any(|orphan| orphan.replicated) {
            let count = loss::unknown("no running broker has their logs");
            remark(&format!("warning: {missing} of the {shards} shards of {id} lose every record ({count})"));
        }
    }
}

fn resolve(api: &Api, verb: &str, id: &str, accept_loss: bool) -> Outcome<Vec<OrphanView>> {
    let request = OrphanRequest { id: id.to_owned(), accept_loss };
    Ok(api.post::<Page<OrphanView>>(&["v1", "cluster", "orphans", verb], &request)?.document.items)
}
