//! `felix cluster backup --keep`: deletes older backups.
//! Invariants: nothing is deleted unless every kept backup can be read; the newest complete backup stays; only stream
//! backups that a deleted snapshot names are deleted; an interruption leaves no snapshot that a later run cannot clean up.

use std::collections::{BTreeMap, BTreeSet};

use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Kind, Outcome};
use felix_sdk_tools::output::remark;
use felix_sdk_tools::settings::Settings;
use felix_wire::control::{Backup, BackupRunStep, Stream};

use super::format::{Contents, Snapshot, stream_path};
use super::repository::{Repository, is_damage};
use super::workers::Tenants;
use crate::commands::stream::backup::{Backups, total_offsets};

pub fn prune(settings: &Settings, repository: &Repository<'_>, keep: usize) -> Outcome {
    let (mut chunks, mut needed, mut has_complete) = (BTreeSet::new(), BTreeSet::new(), false);
    let (mut dropped, mut unused) = (Vec::new(), BTreeMap::new());
    for (age, name) in repository.list_snapshots()?.into_iter().rev().enumerate() {
        let read = repository.snapshot(&name).and_then(|own| Ok((repository.contents(&own)?, own)));
        let is_complete = read.as_ref().is_ok_and(|(contents, _)| contents.problems.is_empty());
        if age < keep || is_complete && !has_complete {
            let (Contents { streams, caches, .. }, Snapshot { contents, .. }) = read?;
            chunks.extend(caches.into_values().flat_map(|own| own.pieces).flatten().chain(contents));
            needed.extend(streams.values().map(|own| key(&own.backup)));
            has_complete |= is_complete;
            continue;
        }
        match read {
            Ok((contents, _)) => {
                unused.extend(contents.streams.into_values().map(|own| (key(&own.backup), own.backup)))
            }
            Err(failure) if is_damage(&failure) => {}
            Err(failure) => return Err(failure),
        }
        dropped.push(name);
    }
    unused.retain(|key, _| !needed.contains(key));
    if !dropped.is_empty() {
        let records = unused.values().map(total_offsets).fold(0, u64::saturating_add);
        remark(&format!(
            "deleting {} older backup(s), with copies of up to {records} stream record(s)",
            dropped.len()
        ));
    }
    let tenants = Tenants::new(settings, repository);
    for Backup { stream, name, .. } in unused.values() {
        let Stream { tenant_id, namespace, stream: stream_name, .. } = stream;
        match tenants.enter(tenant_id, namespace) {
            Err(failure) if failure.kind == Kind::NotFound => {
                remark(&format!(
                    "warning: `{name}` of {} stays in the store, because its tenant is gone",
                    stream_path(stream)
                ));
            }
            entered => {
                let api = Api::of(&entered?)?;
                delete_stream_backup(
                    repository,
                    &Backups::new(&api, [tenant_id, namespace, stream_name], Some(repository.store))?,
                    name,
                )?;
            }
        }
    }
    dropped.iter().rev().try_for_each(|name| repository.delete_snapshot(name))?;
    repository
        .list_chunks()?
        .iter()
        .filter(|name| !chunks.contains(*name))
        .try_for_each(|name| repository.delete_chunk(name))
}

pub fn delete_stream_backup(repository: &Repository<'_>, backups: &Backups<'_>, name: &str) -> Outcome {
    // This fails if another run has taken over, which may need the backup.
    repository.report(BackupRunStep::Renew)?;
    match repository.retry(|| backups.api.delete_with(&backups.path_of(&[name]), &backups.query())) {
        Err(failure) if failure.kind == Kind::NotFound => Ok(()),
        deleted => deleted,
    }
}

fn key(backup: &Backup) -> String {
    format!("{}/{}", stream_path(&backup.stream), backup.name)
}
