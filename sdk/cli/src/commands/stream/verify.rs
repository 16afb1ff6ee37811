//! `felix stream backup --verify` and `--repair`, and the search for a restore's gaps.

use felix_control::{Backup, BackupDamage, OFFLOAD_BACKUP_PREFIX, RestoreGap, VerifyProgress};
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::print_line;
use serde::Serialize;
use serde_json::json;
use ureq::http::Method;

use super::backup::{Backups, Patience, progress_bar};
use crate::commands::Format;

/// Damage in one shard of a backup.
#[derive(Serialize)]
pub struct Found {
    shard: u32,
    #[serde(flatten)]
    damage: BackupDamage,
}

/// Has the brokers read a whole backup, and with `repair` copy what is damaged again.
pub fn scan(backups: &Backups<'_>, backup: &Backup, repair: bool, patience: Patience) -> Outcome<Vec<Found>> {
    let offsets =
        backup.shards.iter().map(|held| held.end.saturating_sub(held.start)).fold(0, u64::saturating_add);
    let (bar, mut found) = (progress_bar(offsets, "{wide_bar} {percent}% {eta}"), Vec::new());
    for (shard, held) in (0..).zip(&backup.shards) {
        let (number, mut from) = (shard.to_string(), held.start);
        let path = backups.path_of(&[&backup.name, "shards", &number]);
        loop {
            let query = format!("{}&from={from}&until={}", backups.query(), held.end);
            let step = patience.retry(&bar, || match repair {
                true => backups.api.write(&Method::POST, &[&path[..], &["repair"]].concat(), &query),
                false => backups.api.query(&path, &query),
            });
            let VerifyProgress { next, damage } =
                step.map_err(|failure| failure.while_doing(&format!("shard {shard}")))?;
            found.extend(damage.into_iter().map(|damage| Found { shard, damage }));
            if next <= from && from < held.end {
                return Err(Failure::other(format!(
                    "shard {shard}: the check is not advancing past offset {from}"
                )));
            }
            bar.inc(next.saturating_sub(std::mem::replace(&mut from, next)));
            if next >= held.end {
                break;
            }
        }
    }
    bar.finish_and_clear();
    Ok(found)
}

/// The offsets that stay unreadable, with adjacent ranges joined.
pub fn gaps(found: &[Found]) -> Vec<RestoreGap> {
    let mut gaps = Vec::<RestoreGap>::new();
    for Found { shard, damage } in
        found.iter().filter(|finding| !finding.damage.repaired && finding.damage.start < finding.damage.end)
    {
        match gaps.last_mut() {
            Some(last) if (last.shard, last.end) == (*shard, damage.start) => last.end = damage.end,
            _ => gaps.push(RestoreGap { shard: *shard, start: damage.start, end: damage.end }),
        }
    }
    gaps
}

/// Prints the result of [`scan`].
///
/// # Errors
/// `Conflict` if damage remains.
pub fn report(
    format: Format,
    backups: &Backups<'_>,
    backup: &Backup,
    found: &[Found],
    repair: bool,
) -> Outcome {
    let (name, stream, store) = (&backup.name, &backup.stream.stream, &backups.store);
    let sound = found.iter().all(|finding| finding.damage.repaired);
    if format == Format::Json {
        let mut summary = backups.summary(backup);
        (summary["sound"], summary["damage"]) = (json!(sound), json!(found));
        Format::Json.one(&summary)?;
    } else if !found.is_empty() {
        format.rows(
            found,
            &["SHARD", "START", "END", "REPAIRED", "PROBLEM"],
            |Found { shard, damage }| {
                let BackupDamage { start, end, repaired, problem } = damage;
                vec![
                    shard.to_string(),
                    start.to_string(),
                    end.to_string(),
                    repaired.to_string(),
                    problem.clone(),
                ]
            },
        )?;
    }
    let subject = format!("`{name}` of `{stream}` in the store `{store}`");
    if sound {
        return if format == Format::Json { Ok(()) } else { print_line(&format!("{subject} is sound")) };
    }
    let advice = match repair || name.starts_with(OFFLOAD_BACKUP_PREFIX) {
        true => "the stream has no other copy of those records, so put the objects back",
        false => {
            "while the stream has those records, --repair copies them again. Otherwise put the objects back"
        }
    };
    let message = format!(
        "{subject} is damaged; {advice}, or restore the rest with `felix stream restore --accept-gaps`"
    );
    Err(Failure::new(Kind::Conflict, message))
}
