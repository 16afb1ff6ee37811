//! `felix cluster backup --keep`: deletes older backups.
//! Invariants: nothing is deleted unless every kept backup can be read; the newest complete backup and held backups
//! stay; only stream backups that an expired snapshot names are deleted; a backup is no longer listed when its first
//! part is deleted, and the next run finishes an interrupted deletion.

use std::collections::{BTreeMap, BTreeSet};

use felix_control::{Backup, BackupRunStep, Stream};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Kind, Outcome};
use felix_sdk_tools::output::remark;
use felix_sdk_tools::settings::Settings;

use super::format::{Contents, Snapshot, stream_path};
use super::holds;
use super::repository::{Repository, is_damage};
use super::workers::Tenants;
use crate::commands::stream::backup::{Backups, total_offsets};

/// What the remaining backups refer to.
#[derive(Default)]
struct Needed {
    chunks: BTreeSet<String>,
    stream_backups: BTreeSet<String>,
}

impl Needed {
    fn add(&mut self, (Contents { streams, caches, .. }, Snapshot { contents, .. }): (Contents, Snapshot)) {
        self.chunks.extend(caches.into_values().flat_map(|cache| cache.pieces).flatten().chain(contents));
        self.stream_backups.extend(streams.values().map(|stream| key(&stream.backup)));
    }
}

pub fn prune(settings: &Settings, repository: &Repository<'_>, keep: usize) -> Outcome {
    let mut needed = expire(repository, keep)?;
    // A restore may have begun just before its backup expired.
    let held = holds::list(repository)?;
    let (mut dropped, mut unused) = (Vec::new(), BTreeMap::new());
    for name in repository.list_expired()? {
        match repository.expired(&name).and_then(|snapshot| Ok((repository.contents(&snapshot)?, snapshot))) {
            Ok(read) if held.contains_key(&read.1.name()) => {
                needed.add(read);
                continue;
            }
            Ok((contents, _)) => unused
                .extend(contents.streams.into_values().map(|stream| (key(&stream.backup), stream.backup))),
            Err(failure) if is_damage(&failure) => {}
            Err(failure) => return Err(failure),
        }
        dropped.push(name);
    }
    unused.retain(|key, _| !needed.stream_backups.contains(key));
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
    dropped.iter().try_for_each(|name| repository.delete_expired(name))?;
    repository
        .list_chunks()?
        .iter()
        .filter(|name| !needed.chunks.contains(*name))
        .try_for_each(|name| repository.delete_chunk(name))
}

/// Expires the backups that need not stay.
fn expire(repository: &Repository<'_>, keep: usize) -> Outcome<Needed> {
    let held = holds::list(repository)?;
    let (mut needed, mut older, mut has_complete) = (Needed::default(), Vec::new(), false);
    for (age, name) in repository.list_snapshots()?.into_iter().rev().enumerate() {
        let read =
            repository.snapshot(&name).and_then(|snapshot| Ok((repository.contents(&snapshot)?, snapshot)));
        let is_complete = read.as_ref().is_ok_and(|(contents, _)| contents.problems.is_empty());
        if age < keep || is_complete && !has_complete {
            needed.add(read?);
            has_complete |= is_complete;
            continue;
        }
        match (read, held.get(&name)) {
            (Ok(read), Some(holder)) => {
                remark(&format!("keeping backup {name}, which the cluster {holder} is restoring"));
                needed.add(read);
            }
            (Err(failure), _) if !is_damage(&failure) => return Err(failure),
            _ => older.push(name),
        }
    }
    older.iter().rev().try_for_each(|name| repository.expire(name))?;
    Ok(needed)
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
