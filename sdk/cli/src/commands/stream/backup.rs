//! `felix stream backup` and `felix stream backups`.
//! Invariants: group positions are captured before the shards' ends, so no position is ahead of the records; the
//! descriptor is written last; every step can be repeated.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use clap::Args;
use felix_control::{
    Backup, BackupRequest, BackupShard, CopyProgress, DEFAULT_STORE, DELETION_UNFINISHED, NameKind,
    OFFLOAD_BACKUP_PREFIX, StoreFailure, StoreFailureKind, Stream, SystemInfo, check_name,
};
use felix_process::input;
use felix_sdk_tools::api::{Api, encode};
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::{print_line, show_bytes};
use felix_sdk_tools::{date, positions};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use ureq::http::Method;

use super::verify;
use crate::commands::loss::{self, confirm_loss};
use crate::commands::{Context, Format, OutputArgs, remark};
use crate::named::absent_in;

/// The name of a backup that is given none.
pub const DEFAULT_NAME: &str = "latest";
/// Starts the names of those that `felix cluster backup` makes.
pub const CLUSTER_PREFIX: &str = "cluster-";
/// Shards that are copied at once.
const SHARDS_AT_ONCE: u32 = 8;
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The units of the progress bar for each shard.
const STEPS_PER_SHARD: u64 = 1_000;
pub const COPY_BAR: &str = "{prefix}{wide_bar} {percent}% {msg} {eta}";

#[derive(Clone, Debug, Args)]
pub struct ListArgs {
    /// Stream name
    stream: String,
    /// Store that holds the backups [default: `backup` if the cluster has that store, the stream's tier, else `default`]
    #[arg(long)]
    store: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Debug, Args)]
pub struct BackupArgs {
    #[command(flatten)]
    target: ListArgs,
    /// Backup name. Repeating a name adds the newer records to that backup
    #[arg(long, default_value = DEFAULT_NAME, value_parser = backup_name)]
    name: String,
    /// Leave out the positions of consumer groups
    #[arg(long, conflicts_with = "instead")]
    no_groups: bool,
    /// Read the whole backup or offloaded history instead, and report damage. The stream need not exist
    #[arg(long, group = "instead")]
    verify: bool,
    /// Verify the backup, and copy its damaged records from the stream again
    #[arg(long, group = "instead")]
    repair: bool,
    /// Delete the backup instead, even if it is incomplete
    #[arg(long, group = "instead")]
    delete: bool,
    /// The id of the other cluster whose backup --delete removes, from `felix stream backups`
    #[arg(long, value_name = "CLUSTER", requires = "delete")]
    made_by: Option<String>,
    /// Skip the confirmation prompt of --delete
    #[arg(long, requires = "delete")]
    yes: bool,
    #[command(flatten)]
    patience: Patience,
}

#[derive(Clone, Copy, Debug, Args)]
pub struct Patience {
    /// How long to retry while the store or a broker is unreachable
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = input::duration)]
    pub retry_for: Duration,
}

/// The backups of one stream name in one store.
pub struct Backups<'a> {
    pub api: &'a Api,
    path: [&'a str; 7],
    pub store: String,
}

fn backup_name(text: &str) -> Result<String, String> {
    check_name(NameKind::Backup, text).map(|()| text.to_owned()).map_err(|error| error.to_string())
}

impl Patience {
    /// Repeats a step until it succeeds, fails permanently or has failed for too long.
    pub fn retry<T>(self, bar: &ProgressBar, mut step: impl FnMut() -> Outcome<T>) -> Outcome<T> {
        let mut failing_since = None;
        loop {
            let began = Instant::now();
            match step() {
                Err(failure) if failure.message.starts_with(DELETION_UNFINISHED) => failing_since = None,
                Err(failure) if matches!(failure.kind, Kind::Unreachable | Kind::OutcomeUnknown) => {
                    let is_first = failing_since.is_none();
                    if failing_since.get_or_insert(began).elapsed() >= self.retry_for {
                        return Err(failure);
                    }
                    if is_first {
                        bar.suspend(|| felix_sdk_tools::retries::note(&failure.message));
                    }
                    std::thread::sleep(RETRY_PAUSE);
                }
                outcome => return outcome,
            }
        }
    }
}

/// The store that the cluster has for backups, if any.
pub fn cluster_backup_store(api: &Api) -> Outcome<Option<String>> {
    Ok(api.get::<SystemInfo>(&["v1", "system", "info"])?.backup_store)
}

impl<'a> Backups<'a> {
    /// Without `store`, uses the cluster's backup store, the stream's tier or else the default store.
    pub fn new(
        api: &'a Api,
        [tenant, namespace, stream]: [&'a str; 3],
        store: Option<&str>,
    ) -> Outcome<Self> {
        let path = ["v1", "tenants", tenant, "namespaces", namespace, "streams", stream];
        let store = match store {
            Some(store) => store.to_owned(),
            None => match cluster_backup_store(api)? {
                Some(store) => store,
                None => find(api, &path)?
                    .and_then(|stream| stream.tier)
                    .map_or(DEFAULT_STORE.to_owned(), |tier| tier.store),
            },
        };
        Ok(Backups { api, path, store })
    }

    /// Oldest first.
    pub fn list(&self) -> Outcome<Vec<Backup>> {
        let mut backups: Vec<Backup> = self.api.list(&self.path_of(&[]), &self.query())?;
        backups.sort_by_key(|backup| backup.created_at_millis);
        Ok(backups)
    }

    /// The complete backup or the offloaded history of this name.
    fn named(&self, name: &str) -> Outcome<Backup> {
        let absent = format!(
            "the store `{}` has no complete backup `{name}` of `{}`; --store names another store",
            self.store, self.path[6]
        );
        let found = self.list()?.into_iter().find(|backup| backup.name == name);
        readable(found.ok_or_else(|| Failure::new(Kind::NotFound, absent))?)
    }

    /// How many records a backup has, if the store responds promptly.
    fn count(&self, name: &str) -> String {
        let (path, store, name) = (self.path.map(str::to_owned), self.store.clone(), name.to_owned());
        let read =
            move |api: &Api| Backups { api, path: path.each_ref().map(String::as_str), store }.named(&name);
        match loss::read_briefly(self.api, read) {
            Ok(backup) => format!("up to {} record(s)", total_offsets(&backup)),
            Err(failure) => loss::unknown(&failure.message),
        }
    }

    /// What `-o json` prints about a backup.
    pub fn summary(&self, backup: &Backup) -> Value {
        let mut groups: Vec<&str> = backup.groups.iter().map(|position| position.group.as_str()).collect();
        groups.sort_unstable();
        groups.dedup();
        let kafka_groups: Vec<&str> = backup.kafka_groups.iter().map(|group| group.group.as_str()).collect();
        json!({
            "stream": backup.stream.stream, "store": self.store, "name": backup.name,
            "created_at_millis": backup.created_at_millis, "bytes": total_bytes(backup), "shards": backup.shards,
            "groups": groups, "kafka_groups": kafka_groups, "cluster": backup.cluster, "foreign": backup.foreign,
            "problem": backup.problem,
        })
    }

    pub fn path_of<'b>(&'b self, rest: &[&'b str]) -> Vec<&'b str> {
        [&self.path[..], &["backups"], rest].concat()
    }

    pub fn query(&self) -> String {
        format!("store={}", encode(&self.store))
    }
}

/// The stream at `path`, if it exists.
pub fn find(api: &Api, path: &[&str]) -> Outcome<Option<Stream>> {
    match api.get(path) {
        Err(failure) if failure.kind == Kind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// An entry of a listing, unless it has a problem.
pub fn readable(backup: Backup) -> Outcome<Backup> {
    let Some(StoreFailure { kind, message }) = &backup.problem else { return Ok(backup) };
    let name = &backup.name;
    let advice = match *kind == StoreFailureKind::Damaged && !name.starts_with(OFFLOAD_BACKUP_PREFIX) {
        true => {
            format!(", or write it again with `felix stream backup {} --name {name}`", backup.stream.stream)
        }
        false => String::new(),
    };
    Err(Failure::new(kind_of(*kind), format!("cannot read `{name}`: {message}{advice}")))
}

pub fn kind_of(problem: StoreFailureKind) -> Kind {
    match problem {
        StoreFailureKind::NotFound => Kind::NotFound,
        StoreFailureKind::Unavailable => Kind::Unreachable,
        StoreFailureKind::Damaged
        | StoreFailureKind::Conflict
        | StoreFailureKind::Lost
        | StoreFailureKind::LogDamaged => Kind::Conflict,
    }
}

pub fn total_bytes(backup: &Backup) -> u64 {
    backup.shards.iter().map(|shard| shard.bytes).fold(0, u64::saturating_add)
}

/// An upper bound on the records of a backup.
pub fn total_offsets(backup: &Backup) -> u64 {
    backup.shards.iter().map(|shard| shard.end.saturating_sub(shard.start)).fold(0, u64::saturating_add)
}

/// A bar that only a terminal shows, and that disappears when it is dropped.
pub fn progress_bar(length: u64, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(length).with_style(style)
}

fn group_count(summary: &Value) -> usize {
    ["groups", "kafka_groups"].iter().filter_map(|kind| summary[kind].as_array()).map(Vec::len).sum()
}

impl ListArgs {
    /// # Errors
    /// The error of the control plane or the store.
    pub fn run(self, context: &Context, api: &Api) -> Outcome {
        let backups = self.backups(context, api)?;
        let items = backups.list()?;
        if context.format == Format::Json {
            return Format::Json.one(&Vec::from_iter(items.iter().map(|backup| backups.summary(backup))));
        }
        if items.is_empty() {
            remark(&format!("the store `{}` has no backup of `{}`", backups.store, self.stream));
        }
        for failure in items.iter().filter_map(|backup| readable(backup.clone()).err()) {
            remark(&format!("warning: {failure}"));
        }
        context.format.rows(&items, &["NAME", "CREATED", "SHARDS", "SIZE", "GROUPS", "CLUSTER"], |backup| {
            if backup.problem.is_some() {
                return [&backup.name, "-", "-", "unreadable", "-", "-"].map(str::to_owned).to_vec();
            }
            vec![
                backup.name.clone(),
                match backup.created_at_millis {
                    0 => "-".to_owned(),
                    millis => date::show(millis / 1_000, date::now_s()),
                },
                backup.shards.len().to_string(),
                show_bytes(total_bytes(backup)),
                group_count(&backups.summary(backup)).to_string(),
                match &backup.cluster {
                    Some(id) => format!("{id}({})", if backup.foreign { "other" } else { "this" }),
                    None => "-".to_owned(),
                },
            ]
        })
    }

    fn backups<'a>(&'a self, context: &'a Context, api: &'a Api) -> Outcome<Backups<'a>> {
        let path = [context.settings.tenant()?, context.settings.namespace(), &self.stream];
        Backups::new(api, path, self.store.as_deref())
    }
}

impl BackupArgs {
    /// # Errors
    /// `Usage`: only `--verify` takes the name of an offloaded history.
    pub fn check(&self) -> Outcome {
        match self.name.starts_with(OFFLOAD_BACKUP_PREFIX) && !self.verify {
            true => Err(Failure::usage(format!(
                "names that start with `{OFFLOAD_BACKUP_PREFIX}` belong to offloaded histories"
            ))),
            false => Ok(()),
        }
    }

    /// # Errors
    /// The error of the control plane, the brokers or the store. What was copied stays for the next run.
    pub fn run(self, context: &Context, api: &Api) -> Outcome {
        let (stream, name) = (&self.target.stream, &self.name);
        let backups = self.target.backups(context, api)?;
        let (path, store) = (backups.path_of(&[name]), &backups.store);
        if self.verify || self.repair {
            let backup = self.patience.retry(&ProgressBar::hidden(), || backups.named(name))?;
            let found = verify::scan(&backups, &backup, self.repair, self.patience)?;
            return verify::report(context.format, &backups, &backup, &found, self.repair);
        }
        if self.delete {
            let count = backups.count(name);
            confirm_loss(
                &format!("delete the backup `{name}` of `{stream}` in the store `{store}` ({count})"),
                self.yes,
            )?;
            let made_by =
                self.made_by.as_ref().map(|id| format!("&made_by={}", encode(id))).unwrap_or_default();
            let delete = || api.delete_with(&path, &(backups.query() + &made_by));
            self.patience.retry(&ProgressBar::hidden(), delete)?;
            remark("deleted");
            return Ok(());
        }
        let source = find(api, &backups.path)?;
        let source = source.ok_or_else(|| absent_in(context.settings.namespace(), "stream", stream))?;
        if !source.durable {
            return Err(Failure::usage("only durable streams can be backed up"));
        }
        if source.is_restoring() {
            return Err(Failure::new(Kind::Conflict, format!("`{stream}` is still being restored")));
        }
        let captured = match self.no_groups {
            true => positions::Captured::default(),
            false => positions::capture(&context.settings, &source).map_err(|failure| {
                failure.while_doing("cannot read the group positions (--no-groups skips them)")
            })?,
        };
        let warnings = captured.warnings.clone();
        warnings.iter().for_each(|warning| remark(&format!("warning: {warning}")));
        let bar = progress_bar(0, COPY_BAR);
        bar.println(
            "if you interrupt this command, run it again to resume, or with --delete to remove the copy",
        );
        let backup =
            Writer { backups: &backups, name, patience: self.patience }.write(&source, captured, &bar)?;
        bar.finish_and_clear();
        let mut summary = backups.summary(&backup);
        if context.format == Format::Json {
            summary["warnings"] = json!(warnings);
            return Format::Json.one(&summary);
        }
        print_line(&format!(
            "backed up `{stream}` as `{name}` in the store `{store}`: {} shard(s), {}, {} group(s)",
            source.shards,
            show_bytes(total_bytes(&backup)),
            group_count(&summary)
        ))
    }
}

/// Writes one backup.
pub struct Writer<'a> {
    pub backups: &'a Backups<'a>,
    pub name: &'a str,
    pub patience: Patience,
}

impl Writer<'_> {
    /// Copies the records that the backup lacks, and completes it with positions that were captured before.
    pub fn write(
        &self,
        source: &Stream,
        captured: positions::Captured,
        bar: &ProgressBar,
    ) -> Outcome<Backup> {
        bar.reset();
        bar.set_length(u64::from(source.shards) * STEPS_PER_SHARD);
        let (backups, copied) = (self.backups, self.copy_all(source.shards, bar)?);
        let (shards, versions) = copied.into_iter().map(|progress| (progress.held, progress.version)).unzip();
        let request =
            BackupRequest { shards, versions, groups: captured.groups, kafka_groups: captured.kafka_groups };
        self.patience
            .retry(bar, || backups.api.put_with(&backups.path_of(&[self.name]), &backups.query(), &request))
    }

    fn copy_all(&self, shards: u32, bar: &ProgressBar) -> Outcome<Vec<CopyProgress>> {
        let (next, bytes, failure) = (AtomicU32::new(0), AtomicU64::new(0), OnceLock::new());
        let held = vec![OnceLock::new(); shards as usize];
        let copy = |shard: u32| {
            let (mut last, mut shown_steps, mut shown_bytes) = (None, 0, 0);
            while failure.get().is_none() {
                let progress = self.patience.retry(bar, || self.step(shard, last))?;
                let CopyProgress { held: BackupShard { start, end, bytes: size }, until, .. } = progress;
                let done = u128::from(end.min(until).saturating_sub(start)) * u128::from(STEPS_PER_SHARD);
                let steps = done.checked_div(until.saturating_sub(start).into());
                let steps = steps.and_then(|steps| u64::try_from(steps).ok()).unwrap_or(STEPS_PER_SHARD);
                bar.inc(steps.saturating_sub(std::mem::replace(&mut shown_steps, steps)));
                let added = size.saturating_sub(std::mem::replace(&mut shown_bytes, size));
                bar.set_message(show_bytes(bytes.fetch_add(added, Relaxed) + added));
                if end >= until {
                    _ = held[shard as usize].set(progress);
                    break;
                }
                last = Some(progress);
            }
            Ok::<_, Failure>(())
        };
        let work = || {
            for shard in
                std::iter::repeat_with(|| next.fetch_add(1, Relaxed)).take_while(|shard| *shard < shards)
            {
                if let Err(error) = copy(shard) {
                    _ = failure.set(error.while_doing(&format!("shard {shard}")));
                }
            }
        };
        std::thread::scope(|scope| (0..shards.min(SHARDS_AT_ONCE)).for_each(|_| _ = scope.spawn(work)));
        failure
            .into_inner()
            .map_or_else(|| Ok(held.into_iter().filter_map(OnceLock::into_inner).collect()), Err)
    }

    /// One copy step. A step that copies nothing counts as a failure, so that the wait is bounded.
    fn step(&self, shard: u32, last: Option<CopyProgress>) -> Outcome<CopyProgress> {
        let until = last.map(|last| format!("&until={}", last.until)).unwrap_or_default();
        let (backups, shard) = (self.backups, shard.to_string());
        let path = backups.path_of(&[self.name, "shards", &shard]);
        let progress: CopyProgress = backups.api.write(&Method::POST, &path, &(backups.query() + &until))?;
        if last.is_some_and(|last| (last.held, last.until) == (progress.held, progress.until)) {
            let message = format!("the copy is not advancing past offset {}", progress.held.end);
            return Err(Failure::new(Kind::Unreachable, message));
        }
        Ok(progress)
    }
}
