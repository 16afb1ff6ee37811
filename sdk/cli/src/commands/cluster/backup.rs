//! `felix cluster backup` and `felix cluster backups`.
//! Not here: the documents (`backup::format`), writing them (`backup::save`), `felix cluster restore` (`backup::restore`).

mod caches;
mod format;
mod histories;
mod holds;
mod repository;
pub mod restore;
mod retention;
mod save;
mod verify;
mod workers;

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use clap::Args;
use felix_control::{BackupRunStatus, BackupRunStep, DEFAULT_STORE, RandomId};
use felix_process::input;
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::output::{Format, OutputArgs, print_line, remark, show_bytes};
use felix_sdk_tools::{date, private_file};
use serde_json::{Value, json};

use crate::commands::Context;
use crate::commands::stream::backup::{Patience, cluster_backup_store};
use format::Snapshot;
use repository::Repository;

/// A third of the time after which the control plane lets another run begin.
const RENEW_EVERY: Duration = Duration::from_secs(5);
const BUSY_PAUSE: Duration = Duration::from_secs(1);
/// The longest pause of a schedule, also after a failure.
const PAUSE_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Args)]
pub struct BackupArgs {
    /// Save only the catalog and its keys to this file, for `felix-ctrl restore`
    #[arg(conflicts_with_all = ["store", "every", "unschedule", "keep", "full", "verify", "skip_memory"])]
    file: Option<PathBuf>,
    /// Store to write to; see `felix store ls` [default: default], or `backup` if the cluster has that store
    #[arg(long)]
    store: Option<String>,
    /// Keep running, and back up at this interval, such as 1h. Several machines may run it; they take turns
    #[arg(long, value_name = "TIME", value_parser = interval)]
    every: Option<Duration>,
    /// Make no backup, and stop health from expecting the ones of --every
    #[arg(long, conflicts_with_all = ["every", "keep", "full"])]
    unschedule: bool,
    /// Delete this cluster's backups in the store, except the newest COUNT [default: keep all]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Write the caches and the catalog in full, which repairs damaged copies of their unchanged parts
    #[arg(long)]
    full: bool,
    /// Count a backup as complete although it lacks the records of in-memory streams
    #[arg(long, conflicts_with_all = ["unschedule", "verify"])]
    skip_memory: bool,
    /// Read the whole of the newest backup instead, and report damage
    #[arg(long, conflicts_with_all = ["every", "unschedule", "keep", "full"])]
    verify: bool,
    #[command(flatten)]
    patience: Patience,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Debug, Args)]
pub struct ListArgs {
    /// Store that holds the backups [default: default], or `backup` if the cluster has that store
    #[arg(long)]
    store: Option<String>,
    #[command(flatten)]
    patience: Patience,
    #[command(flatten)]
    output: OutputArgs,
}

fn interval(text: &str) -> Result<Duration, String> {
    match input::duration(text)? {
        time if time.as_secs() == 0 => Err("the shortest interval is 1s".to_owned()),
        time => Ok(time),
    }
}

/// The store that `--store` names, or else the default one for backups.
fn choose_store(api: &Api, named: Option<&String>, patience: Patience) -> Outcome<String> {
    match named {
        Some(store) => Ok(store.clone()),
        None => {
            let store = patience.retry(&indicatif::ProgressBar::hidden(), || cluster_backup_store(api))?;
            Ok(store.unwrap_or_else(|| DEFAULT_STORE.to_owned()))
        }
    }
}

impl BackupArgs {
    pub fn run(self, context: &Context, api: &Api) -> Outcome {
        if let Some(file) = &self.file {
            return save_catalog(context.format, api, file);
        }
        let store = choose_store(api, self.store.as_ref(), self.patience)?;
        let repository = || Repository::own(api, &store, RandomId(rand::random()), self.patience);
        if self.verify {
            return verify::run(context, &repository()?);
        }
        if self.unschedule {
            return repository()?
                .report(BackupRunStep::Unschedule)
                .map(|_| remark("no backup is expected any more"));
        }
        let Some(every) = self.every else { return self.run_when_due(context, &repository()?) };
        // A mistyped store or a missing permission ends the command; later failures do not.
        repository()?.list_clusters()?;
        loop {
            if let Err(failure) = repository().and_then(|repository| self.run_when_due(context, &repository))
            {
                remark(&format!("felix: {failure}"));
                std::thread::sleep(every.min(PAUSE_MAX));
            }
        }
    }

    /// Waits until a backup is due and no other is in progress, and makes it.
    fn run_when_due(&self, context: &Context, repository: &Repository<'_>) -> Outcome {
        let begin = BackupRunStep::Begin { every_seconds: self.every.map(|every| every.as_secs()) };
        for attempt in 0_u64.. {
            match repository.report(begin.clone())? {
                BackupRunStatus { due_in_seconds: Some(seconds), .. } => {
                    std::thread::sleep(Duration::from_secs(seconds).min(PAUSE_MAX));
                }
                BackupRunStatus { busy: true, .. } => {
                    if attempt == 0 && context.format == Format::Table {
                        remark("waiting for another backup to this store");
                    }
                    std::thread::sleep(BUSY_PAUSE);
                }
                _ => break,
            }
        }
        let (saved, pruned) = while_renewing(repository, || {
            let saved = save::save(context, repository, self);
            let keep = self.keep.filter(|_| saved.is_ok());
            (
                saved,
                keep.map_or(Ok(()), |keep| retention::prune(&context.settings, repository, keep as usize)),
            )
        });
        let complete = saved.as_ref().is_ok_and(|snapshot| snapshot.problems.is_empty());
        let ended = repository.report(BackupRunStep::End { saved: saved.is_ok(), complete });
        let snapshot = saved?;
        Self::print(context.format, repository.store, &snapshot)?;
        pruned
            .map_err(|failure| failure.while_doing("the backup is saved, but older ones were not deleted"))?;
        ended?;
        let incomplete = format!("the backup is incomplete: {}", snapshot.problems.join("; "));
        if complete { Ok(()) } else { Err(Failure::other(incomplete)) }
    }

    fn print(format: Format, store: &str, snapshot: &Snapshot) -> Outcome {
        let Snapshot { streams, caches, bytes, .. } = snapshot;
        match format {
            Format::Json => Format::Json.one(&snapshot.summary()),
            Format::Table => print_line(&format!(
                "saved backup {} in the store `{store}`: {streams} stream(s), {caches} cache(s), {}",
                snapshot.name(),
                show_bytes(*bytes)
            )),
        }
    }
}

/// Keeps other runs waiting during `work`. If that fails, the control plane refuses this run's changes.
fn while_renewing<T>(repository: &Repository<'_>, work: impl FnOnce() -> T) -> T {
    let (done, is_done) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            while is_done.recv_timeout(RENEW_EVERY) == Err(RecvTimeoutError::Timeout) {
                _ = repository.report(BackupRunStep::Renew);
            }
        });
        let outcome = work();
        drop(done);
        outcome
    })
}

impl ListArgs {
    pub fn run(self, format: Format, api: &Api) -> Outcome {
        let store = choose_store(api, self.store.as_ref(), self.patience)?;
        let own_repository = Repository::own(api, &store, RandomId(0), self.patience)?;
        let mut snapshots = Vec::new();
        for cluster in own_repository.list_clusters()? {
            let repository = own_repository.of_cluster(&cluster);
            for name in repository.list_snapshots()? {
                match repository.snapshot(&name) {
                    Ok(snapshot) => snapshots.push(snapshot),
                    Err(failure) => remark(&format!("warning: {failure}")),
                }
            }
        }
        if format == Format::Json {
            return format.one(&Vec::from_iter(snapshots.iter().map(Snapshot::summary)));
        }
        if snapshots.is_empty() {
            remark(&format!("the store `{store}` has no cluster backup"));
        }
        let headers = ["BACKUP", "CREATED", "STREAMS", "CACHES", "SIZE", "COMPLETE", "CLUSTER"];
        format.rows(&snapshots, &headers, |snapshot| {
            vec![
                snapshot.name(),
                date::show(snapshot.created_at_millis / 1_000, date::now_s()),
                snapshot.streams.to_string(),
                snapshot.caches.to_string(),
                show_bytes(snapshot.bytes),
                snapshot.problems.is_empty().to_string(),
                format!(
                    "{}({})",
                    snapshot.cluster,
                    if snapshot.cluster == own_repository.cluster { "this" } else { "other" }
                ),
            ]
        })
    }
}

/// Recognizes an earlier catalog backup, which a new one may replace.
#[derive(serde::Deserialize)]
struct CatalogFile {
    #[serde(rename = "sha256")]
    _checksum: String,
}

fn save_catalog(format: Format, api: &Api, file: &Path) -> Outcome {
    if file.metadata().is_ok_and(|found| !found.is_file()) {
        return Err(Failure::usage(format!("{} is not a regular file", file.display())));
    }
    if ["list", "ls", "verify"].map(Path::new).contains(&file) {
        return Err(Failure::usage(format!(
            "`{0}` would be the name of a new file; use `felix cluster backups` or --verify, or write ./{0}",
            file.display()
        )));
    }
    if let Ok(held) = File::open(file)
        && held.metadata().is_ok_and(|found| found.len() > 0)
        && serde_json::from_reader::<_, CatalogFile>(BufReader::new(held)).is_err()
    {
        return Err(Failure::usage(format!(
            "{} exists and is not a catalog backup; choose another file",
            file.display()
        )));
    }
    let backup: Value = api.get(&["v1", "cluster", "backup"])?;
    let Some(rows) = backup["rows"].as_array().filter(|_| backup["sha256"].is_string()) else {
        return Err(Failure::other("the response is not a catalog backup; check --controlplane-url"));
    };
    private_file::save(file, format!("{backup}\n"))?;
    remark(
        "the backup contains signing keys; keep it secret. It has no records: to save those, leave out FILE",
    );
    format.one(&json!({"file": file.to_string_lossy(), "rows": rows.len(), "commit": backup["commit"]}))
}
