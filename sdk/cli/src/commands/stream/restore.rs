//! `felix stream restore`: creates a stream from a backup, and waits while a broker copies it.
//! Invariants: it replaces no stream and no group position, so running it again resumes it.

use std::time::{Duration, Instant};

use clap::Args;
use felix_control::{
    BACKUP_FORMAT, Backup, Consistency, KeyRouting, OFFLOAD_BACKUP_PREFIX, RESTORE_GAPS_MAX, RestoreGap,
    RestoreHistory, RestoreSource, Retention, StoreFailureKind, Stream, StreamCreate, StreamPatch,
    StreamView, Tier,
};
use felix_process::input;
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::{print_line, show_bytes};
use felix_sdk_tools::positions;
use felix_sdk_tools::served::wait_until_served;
use felix_sdk_tools::settings::Settings;
use indicatif::ProgressBar;
use serde_json::json;

use super::backup::{
    Backups, CLUSTER_PREFIX, DEFAULT_NAME, Patience, find, kind_of, progress_bar, readable, total_bytes,
};
use super::{ConsistencyArg, retention, verify};
use crate::commands::{Context, Format, OutputArgs, remark};
use crate::named::absent;

const POLL_PAUSE: Duration = Duration::from_millis(100);
/// How long a restore may show neither progress nor a problem.
const STALL_MAX: Duration = Duration::from_secs(600);
/// How long brokers may still report damage that has been repaired or accepted.
const STALE_PROBLEM_MAX: Duration = Duration::from_secs(12);
/// How long the brokers may take to count the records that the old retention would delete.
const MEASURE_WAIT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Args)]
pub struct RestoreArgs {
    /// Name of the stream that was backed up
    stream: String,
    /// Store that holds the backup [default: `backup` if the cluster has that store, that stream's tier, else `default`]
    #[arg(long)]
    store: Option<String>,
    /// Backup name from `felix stream backups` [default: `latest`, the newest cluster backup, or the only one]
    #[arg(long)]
    name: Option<String>,
    /// Namespace of the stream that was backed up [default: the current one]
    #[arg(long, value_name = "NAMESPACE")]
    from_namespace: Option<String>,
    /// Name of the new stream [default: the same]
    #[arg(long = "as", value_name = "NEW_NAME")]
    new_name: Option<String>,
    /// Store for the new stream's history [default: the backup's]
    #[arg(long, value_name = "STORE")]
    tier: Option<String>,
    /// Region of the new stream [default: that of the backed-up stream]
    #[arg(long)]
    region: Option<String>,
    /// Replicas of each shard [default: as for `stream create`]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    replication_factor: Option<u32>,
    /// Which replicas must store a record before it is acknowledged [default: as for `stream create`]
    #[arg(long, value_enum)]
    consistency: Option<ConsistencyArg>,
    /// Do not restore the positions of consumer groups
    #[arg(long)]
    no_groups: bool,
    /// Also restore the records that the stream offloaded after the backup
    #[arg(long)]
    newest: bool,
    #[command(flatten)]
    options: RestoreOptions,
    #[command(flatten)]
    output: OutputArgs,
}

/// The flags that `felix cluster restore` has too.
#[derive(Clone, Copy, Debug, Args)]
pub struct RestoreOptions {
    /// Verify the backup first, and leave out whatever is damaged
    #[arg(long)]
    pub accept_gaps: bool,
    /// Apply the backed-up stream's retention, even if it deletes restored records at once
    #[arg(long)]
    keep_retention: bool,
    /// Restore without the backed-up stream's retention, so that no record expires
    #[arg(long, conflicts_with = "keep_retention")]
    lift_retention: bool,
    #[command(flatten)]
    pub patience: Patience,
}

/// A backup or an offloaded history, and where it is.
#[derive(Clone, Copy)]
pub struct Origin<'a> {
    pub backups: &'a Backups<'a>,
    pub backup: &'a Backup,
}

/// What a restore has brought back.
pub struct Report {
    pub positions: positions::Restored,
    /// The offsets that the stream has beyond the backup.
    pub newer_offsets: u64,
    gaps: Vec<RestoreGap>,
    lifted: Option<Retention>,
    /// What the stream lacks.
    pub losses: Vec<String>,
    /// How its settings differ from the original's.
    pub notes: Vec<String>,
}

/// The offloaded history that has the most records beyond a backup of the same stream, if any has some.
pub fn newer_history<'a>(
    backup: &Backup,
    listed: impl IntoIterator<Item = Origin<'a>>,
) -> Option<Origin<'a>> {
    let continues = |Origin { backup: candidate, .. }: &Origin<'_>| {
        candidate.name.starts_with(OFFLOAD_BACKUP_PREFIX)
            && (candidate.stream.incarnation, &candidate.cluster)
                == (backup.stream.incarnation, &backup.cluster)
            && candidate.shards.len() >= backup.shards.len()
            && offsets_beyond(backup, candidate) > 0
    };
    listed.into_iter().filter(continues).max_by_key(|origin| offsets_beyond(backup, origin.backup))
}

fn offsets_beyond(backup: &Backup, history: &Backup) -> u64 {
    ends(backup).zip(&history.shards).map(|(old, new)| new.end.saturating_sub(old)).sum()
}

/// Where each shard of a backup ends, followed by 0 for any shard that was added later.
fn ends(backup: &Backup) -> impl Iterator<Item = u64> {
    backup.shards.iter().map(|shard| shard.end).chain(std::iter::repeat(0))
}

impl RestoreArgs {
    /// Restores a stream under its own name and with its own settings, and offloads it to `tier`.
    pub fn like(stream: &Stream, tier: &str, options: RestoreOptions) -> RestoreArgs {
        let consistency = match stream.consistency {
            Consistency::Leader => ConsistencyArg::Leader,
            Consistency::Quorum => ConsistencyArg::Quorum,
        };
        RestoreArgs {
            stream: stream.stream.clone(),
            store: None,
            name: None,
            from_namespace: None,
            new_name: None,
            tier: Some(tier.to_owned()),
            region: None,
            replication_factor: Some(stream.replication_factor),
            consistency: Some(consistency),
            no_groups: false,
            newest: true,
            options,
            output: OutputArgs::default(),
        }
    }

    /// # Errors
    /// `Conflict` if another stream has the name, or the error of the control plane, the brokers or the store.
    pub fn run(self, context: &Context, api: &Api) -> Outcome {
        let (tenant, namespace) = (context.settings.tenant()?, context.settings.namespace());
        let (name, from) = (self.new_name(), self.from_namespace.as_deref().unwrap_or(namespace));
        let existing = find(api, &["v1", "tenants", tenant, "namespaces", namespace, "streams", name])?;
        let begun = existing.as_ref().map(|stream| self.resumed_source(stream, from)).transpose()?;
        let store = begun.map(|source| &source.store).or(self.store.as_ref());
        let backups = &Backups::new(api, [tenant, from, &self.stream], store.map(String::as_str))?;
        let wanted = begun.map(|source| &source.backup).or(self.name.as_ref()).map(String::as_str);
        let listed = self.options.patience.retry(&ProgressBar::hidden(), || backups.list())?;
        let backup = &self.choose(listed.clone(), wanted, &backups.store)?;
        if let Some(cluster) = backup.cluster.as_ref().filter(|_| backup.foreign) {
            remark(&format!("warning: another cluster, {cluster}, made `{}`", backup.name));
        }
        if backup.name.starts_with(OFFLOAD_BACKUP_PREFIX) {
            remark(
                "restoring an offloaded history, which ends at its last upload and has no group positions",
            );
        }
        let mut history = newer_history(backup, listed.iter().map(|backup| Origin { backups, backup }));
        let uses_history = begun.map_or(self.newest, |source| source.history.is_some());
        if let Some(left) = history.take_if(|_| !uses_history).filter(|_| begun.is_none()) {
            let (count, history) = (offsets_beyond(backup, left.backup), &left.backup.name);
            remark(&format!(
                "warning: `{history}` has {count} newer offset(s), which only --newest restores"
            ));
        }
        existing.iter().for_each(|_| remark(&format!("resuming the restore of `{name}`")));
        let bar = progress_bar(
            total_bytes(backup),
            "{wide_bar} {decimal_bytes}/{decimal_total_bytes} {decimal_bytes_per_sec} {eta}",
        );
        bar.println(
            "if you interrupt this command, the copy continues; run it again to restore the group positions",
        );
        let report =
            self.restore(&context.settings, existing.clone(), Origin { backups, backup }, history, &bar)?;
        bar.finish_and_clear();
        report.notes.iter().chain(&report.losses).for_each(|note| remark(&format!("warning: {note}")));
        let positions::Restored { set, kept, dead_letters, .. } = report.positions;
        if context.format == Format::Json {
            let mut summary = backups.summary(backup);
            (summary["stream"], summary["source"]) = (json!(name), json!(format!("{from}/{}", self.stream)));
            (summary["positions_set"], summary["positions_kept"]) = (json!(set), json!(kept));
            (summary["gaps"], summary["lifted_retention"]) = (json!(report.gaps), json!(report.lifted));
            (summary["dead_letters"], summary["newer_offsets"]) =
                (json!(dead_letters), json!(report.newer_offsets));
            return Format::Json.one(&summary);
        }
        if kept > 0 {
            remark(&format!("{kept} group position(s) already existed and were kept"));
        }
        let newer = match report.newer_offsets {
            0 => String::new(),
            count => format!(" and {count} newer offset(s)"),
        };
        print_line(&format!(
            "restored `{name}` from `{}` in the store `{}`: {} shard(s), {}{newer}, {set} group position(s)",
            backup.name,
            backups.store,
            history.map_or(backup, |history| history.backup).shards.len(),
            show_bytes(total_bytes(backup)),
        ))
    }

    /// Creates the stream or resumes its restore, and waits for it. `bar` advances by the bytes that are copied.
    pub fn restore(
        &self,
        settings: &Settings,
        existing: Option<Stream>,
        origin: Origin<'_>,
        history: Option<Origin<'_>>,
        bar: &ProgressBar,
    ) -> Outcome<Report> {
        let (api, namespace, name) = (origin.backups.api, settings.namespace(), self.new_name());
        let from = self.from_namespace.as_deref().unwrap_or(namespace);
        let path = ["v1", "tenants", settings.tenant()?, "namespaces", namespace, "streams", name];
        let is_outdated = |stream: &Stream| {
            let source = self.resumed_source(stream, from)?;
            let restored = source.history.as_ref().map_or(&source.ends, |history| &history.from);
            let count = restored.len().max(origin.backup.shards.len());
            let has_grown =
                !stream.is_restoring() && restored.iter().copied().ne(ends(origin.backup).take(count));
            Ok::<_, Failure>(source.backup != origin.backup.name || has_grown)
        };
        let stream = match existing.clone() {
            Some(stream) if is_outdated(&stream)? => {
                let message = format!(
                    "the stream `{name}` was restored from an older state of this backup; restore under another name with --as"
                );
                return Err(Failure::new(Kind::Conflict, message));
            }
            Some(stream) => {
                if let Some(mut tier) =
                    stream.tier.clone().filter(|_| self.options.accept_gaps && stream.is_restoring())
                {
                    let gaps = self.gaps(origin, history)?;
                    tier.restore = tier.restore.map(|source| RestoreSource { gaps, ..source });
                    api.patch::<Stream>(&path, &StreamPatch { tier: Some(tier), ..StreamPatch::default() })?;
                }
                stream
            }
            None => {
                api.post(&path[..6], &self.body(from, origin, history)?)
                    .map_err(|failure| failure.if_not_found(absent("namespace", namespace)))?
                    .document
            }
        };
        let grace = if existing.is_some() { STALE_PROBLEM_MAX } else { Duration::ZERO };
        let view = self.wait(api, &path, stream.incarnation, bar, grace).map_err(|failure| {
            if find(api, &path).is_ok_and(|stream| stream.is_none()) {
                return Failure::new(Kind::NotFound, format!("`{name}` was deleted during the restore"));
            }
            let advice = format!("run the command again to resume, or abort with `felix stream rm {name}`");
            Failure::new(failure.kind, format!("{failure}; {advice}"))
        })?;
        let mut report = self.finish(settings, origin, &view, &path)?;
        for (shard, (old, new)) in
            ends(origin.backup).zip(history.iter().flat_map(|later| &later.backup.shards)).enumerate()
        {
            report.newer_offsets += new.end.saturating_sub(old);
            if old < new.start {
                let (start, end) = (old, new.start);
                report.losses.push(format!(
                    "shard {shard} may lack offsets {start} up to {end}, which were removed after the backup"
                ));
            }
        }
        Ok(report)
    }

    fn new_name(&self) -> &str {
        self.new_name.as_deref().unwrap_or(&self.stream)
    }

    /// Sets the positions and the retention of a stream that has its records.
    fn finish(
        &self,
        settings: &Settings,
        origin: Origin<'_>,
        view: &StreamView,
        path: &[&str],
    ) -> Outcome<Report> {
        let (api, stream, name) = (origin.backups.api, &view.stream, &view.stream.stream);
        wait_until_served(settings, name, stream.shards);
        let positions = match self.no_groups {
            true => positions::Restored::default(),
            false => positions::restore(settings, api, origin.backup, stream)?,
        };
        let (tier, mut lifted) =
            (stream.tier.clone().unwrap_or_default(), lifted_retention(origin.backup, view));
        if let Some(limits) = lifted {
            let applied = self.choose_retention(settings, stream, limits)?;
            let tier = Some(Tier::limited(tier.store, applied));
            api.patch::<Stream>(path, &StreamPatch { tier, ..StreamPatch::default() })?;
            lifted.take_if(|_| applied.is_limited());
        }
        let notes = Vec::from_iter(lifted.map(retention_flags).map(|flags| {
            format!(
                "no record of `{name}` expires, not even a new one, because the restore has lifted the retention limit; to \
                 apply it again, run `felix stream set {name}{flags}`"
            )
        }));
        let gaps = tier.restore.map(|source| source.gaps).unwrap_or_default();
        let mut losses = Vec::from_iter(gaps.iter().map(|RestoreGap { shard, start, end }| {
            format!("shard {shard} lacks the damaged records from offset {start} up to {end}")
        }));
        if positions.lost_dead_letters > 0 {
            losses.push(format!(
                "{} dead letter(s) are gone, because their records are",
                positions.lost_dead_letters
            ));
        }
        Ok(Report { positions, newer_offsets: 0, gaps, lifted, losses, notes })
    }

    /// The limits that the restored stream gets, given the original's.
    ///
    /// # Errors `Usage` if those would delete records, and no flag says what to do.
    fn choose_retention(
        &self,
        settings: &Settings,
        stream: &Stream,
        limits: Retention,
    ) -> Outcome<Retention> {
        if self.options.lift_retention {
            return Ok(Retention::default());
        }
        if !self.options.keep_retention
            && let Some(removal) = retention::removal(settings, stream, limits, MEASURE_WAIT)?
        {
            return Err(Failure::usage(format!(
                "`{}` has its records, but no retention limit yet, because the original's would {removal}; repeat the \
                 command with --keep-retention or --lift-retention",
                stream.stream
            )));
        }
        Ok(limits)
    }

    /// The damaged offsets that the restore may leave out.
    fn gaps(&self, origin: Origin<'_>, history: Option<Origin<'_>>) -> Outcome<Vec<RestoreGap>> {
        if !self.options.accept_gaps {
            return Ok(Vec::new());
        }
        let scan =
            |origin: Origin<'_>| verify::scan(origin.backups, origin.backup, false, self.options.patience);
        let mut gaps = verify::gaps(&scan(origin)?);
        for gap in verify::gaps(&history.map_or(Ok(Vec::new()), scan)?) {
            let start = gap.start.max(ends(origin.backup).nth(gap.shard as usize).unwrap_or(0));
            gaps.extend((start < gap.end).then_some(RestoreGap { start, ..gap }));
        }
        if gaps.len() > RESTORE_GAPS_MAX {
            let message = format!(
                "the backup has {} gaps, but a restore accepts at most {RESTORE_GAPS_MAX}",
                gaps.len()
            );
            return Err(Failure::new(Kind::Conflict, message));
        }
        Ok(gaps)
    }

    /// The source of an existing stream, if this command would have created that stream.
    fn resumed_source<'a>(&self, existing: &'a Stream, from: &str) -> Outcome<&'a RestoreSource> {
        let agrees = |flag: &Option<String>, value: &String| flag.as_ref().is_none_or(|flag| flag == value);
        let tier = existing.tier.as_ref().filter(|tier| agrees(&self.tier, &tier.store));
        let source = tier.and_then(|tier| tier.restore.as_ref()).filter(|source| {
            (source.namespace == from && source.stream == self.stream)
                && agrees(&self.store, &source.store)
                && agrees(&self.name, &source.backup)
        });
        let message =
            format!("the stream `{}` already exists; restore under another name with --as", existing.stream);
        source.ok_or_else(|| Failure::new(Kind::Conflict, message))
    }

    fn choose(&self, mut listed: Vec<Backup>, wanted: Option<&str>, store: &str) -> Outcome<Backup> {
        // A damaged history must not keep the only backup from being the default.
        listed.retain(|backup| {
            backup.problem.is_none() || wanted.is_some() || !backup.name.starts_with(OFFLOAD_BACKUP_PREFIX)
        });
        let names = Vec::from_iter(listed.iter().map(|backup| backup.name.as_str())).join(", ");
        let (has, stream) = (format!("the store `{store}` has"), &self.stream);
        let named = listed.iter().position(|backup| backup.name == wanted.unwrap_or(DEFAULT_NAME));
        let of_cluster =
            listed.iter().rposition(|backup| wanted.is_none() && backup.name.starts_with(CLUSTER_PREFIX));
        if let Some(at) = named.or(of_cluster).or((wanted.is_none() && listed.len() == 1).then_some(0)) {
            let is_restored =
                |backup: &Backup| backup.stream.tier.as_ref().is_some_and(|tier| tier.restore.is_some());
            let has_own = listed
                .iter()
                .any(|backup| backup.cluster.is_some() && !backup.foreign && !is_restored(backup));
            return match readable(listed.swap_remove(at))? {
                backup if backup.foreign && has_own && wanted.is_none() => Err(Failure::usage(format!(
                    "another cluster made `{}`, and this cluster has its own `{stream}`; choose with --name: {names}",
                    backup.name
                ))),
                backup if backup.format <= BACKUP_FORMAT => Ok(backup),
                _ => Err(Failure::other("a newer release wrote this backup; upgrade felix")),
            };
        }
        Err(match wanted {
            _ if listed.is_empty() => Failure::new(
                Kind::NotFound,
                format!("{has} no complete backup of `{stream}`; check --store and --from-namespace"),
            ),
            Some(name) => Failure::new(
                Kind::NotFound,
                format!("{has} no complete backup `{name}` of `{stream}`, only: {names}"),
            ),
            None => Failure::usage(format!(
                "{has} several backups of `{stream}`; choose one with --name: {names}"
            )),
        })
    }

    fn body(&self, from: &str, origin: Origin<'_>, history: Option<Origin<'_>>) -> Outcome<StreamCreate> {
        let (Origin { backups, backup }, name) = (origin, self.new_name());
        let Stream { kind, delivery, routing, ref region, .. } = backup.stream;
        let newest = history.unwrap_or(origin).backup;
        let Stream { shards, ref growth, .. } = newest.stream;
        let restore = RestoreSource {
            store: backups.store.clone(),
            namespace: from.to_owned(),
            stream: self.stream.clone(),
            backup: backup.name.clone(),
            ends: ends(backup).zip(&newest.shards).map(|(end, newest)| end.max(newest.end)).collect(),
            gaps: self.gaps(origin, history)?,
            history: history.map(|origin| RestoreHistory {
                store: origin.backups.store.clone(),
                name: origin.backup.name.clone(),
                from: ends(backup).take(newest.shards.len()).collect(),
            }),
        };
        let store = self.tier.as_deref().unwrap_or(&backups.store).to_owned();
        // If the original limited only its local records, there is no limit to apply later.
        let tier = match backup.stream.active_tier().filter(|tier| !tier.retention.is_limited()) {
            Some(_) if backup.stream.active_retention().is_limited() => {
                Tier::limited(store, Retention::default())
            }
            _ => Tier { store, ..Tier::default() },
        };
        Ok(StreamCreate {
            stream: name.to_owned(),
            kind,
            shards,
            replication_factor: self.replication_factor,
            retention: backup.stream.retention,
            cleanup: backup.stream.cleanup,
            kafka_configs: backup.stream.kafka_configs.clone(),
            compression: backup.stream.compression,
            consistency: self.consistency.map(Into::into),
            delivery,
            durable: Some(true),
            region: self.region.clone().or(region.clone()),
            routing: routing.or(Some(KeyRouting::Modulo)),
            tier: Some(Tier { restore: Some(restore), ..tier }),
            growth: growth.clone(),
            dedup_window_seconds: backup.stream.dedup_window_seconds,
        })
    }

    /// Waits until a broker has copied and verified the records. It ignores reports of damage for the time of `grace`.
    fn wait(
        &self,
        api: &Api,
        path: &[&str],
        incarnation: u64,
        bar: &ProgressBar,
        grace: Duration,
    ) -> Outcome<StreamView> {
        let (mut copied, mut advanced_at, began) = (None, Instant::now(), Instant::now());
        loop {
            let view = self.options.patience.retry(bar, || {
                let view: StreamView = api.get(path)?;
                match view.tier_problem.clone().filter(|_| view.stream.is_restoring()) {
                    // A restore that advances is past the problem.
                    Some(problem) if problem.is_retryable() && view.restored_bytes > copied => Ok(view),
                    Some(problem) if !problem.is_retryable() && began.elapsed() < grace => Ok(view),
                    Some(problem) if problem.kind == StoreFailureKind::Damaged => Err(Failure::new(
                        Kind::Conflict,
                        format!(
                            "{}; repair the backup with `felix stream backup SOURCE --name BACKUP --repair`, or add --accept-gaps",
                            problem.message
                        ),
                    )),
                    Some(problem) => Err(Failure::new(kind_of(problem.kind), problem.message)),
                    None => Ok(view),
                }
            })?;
            if view.stream.incarnation != incarnation {
                return Err(Failure::new(Kind::Conflict, "the stream was deleted and recreated"));
            }
            if !view.stream.is_restoring() {
                return Ok(view);
            }
            if view.restored_bytes != copied {
                bar.inc(view.restored_bytes.unwrap_or(0).saturating_sub(copied.unwrap_or(0)));
                (copied, advanced_at) = (view.restored_bytes, Instant::now());
            } else if advanced_at.elapsed() > STALL_MAX.max(self.options.patience.retry_for) {
                return Err(Failure::new(
                    Kind::Unreachable,
                    "the restore is not advancing; see `felix cluster health`",
                ));
            }
            std::thread::sleep(POLL_PAUSE);
        }
    }
}

/// The limits that applied to the whole log of the backed-up stream, if nobody has chosen those of the restored one.
fn lifted_retention(backup: &Backup, restored: &StreamView) -> Option<Retention> {
    let none = Retention::default();
    let limits = match backup.stream.tier.as_ref().filter(|tier| !tier.stopped) {
        Some(tier) => tier.retention,
        // The restored stream has the same limits, but only for its local records.
        None => backup.stream.cleanup.active(restored.effective_retention.unwrap_or(backup.stream.retention)),
    };
    let is_unset = restored.stream.tier.as_ref()?.retention == none;
    Some(limits.effective(none)).filter(|limits| is_unset && *limits != none)
}

fn retention_flags(limits: Retention) -> String {
    let age = limits.max_age_seconds.map(|age| format!(" --retention-age {}", input::show_seconds(age)));
    let size = limits.max_size_bytes.map(|size| format!(" --retention-bytes {size}B"));
    age.into_iter().chain(size).collect()
}
