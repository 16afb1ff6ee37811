//! `felix cluster restore`: brings a cluster backup into another cluster.
//! Invariants: it replaces nothing, so running it again resumes it; one stream's failure stops no other; quotas apply last.
//! Not here: one stream or cache (`restore::parts`).

mod parts;

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use clap::Args;
use felix_control::{ClusterRestore, Namespace, RandomId, Tenant, TenantDefinition};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::date;
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::{Format, OutputArgs, print_line, remark};
use serde_json::json;
use ureq::http::Method;

use super::format::{Contents, Snapshot};
use super::repository::{Repository, is_damage};
use super::workers::{Tenants, in_parallel};
use super::{histories, holds};
use crate::commands::Context;
use crate::commands::cluster::settings;
use crate::commands::stream::restore::RestoreOptions;
use parts::{Part, Restorer};

const PROGRESS: [&str; 3] = ["v1", "cluster", "restore"];
const RECORD_EVERY: Duration = Duration::from_secs(1);
const BAR: &str = "{prefix}{wide_bar} {decimal_bytes}/{decimal_total_bytes} {eta}";
const NEW_KEYS: &str = "this cluster has its own CAs and signing keys: give clients its CA files; service keys still work, \
                        but tokens and client certificates do not";
const NO_QUOTAS: &str = "the backup's quotas are not applied; set them with `felix tenant quota`, or run the command \
                         again when the backup can be read";

#[derive(Clone, Debug, Args)]
pub struct RestoreArgs {
    /// Store that holds the backup [default: default], or `backup` if the cluster has that store
    #[arg(long)]
    store: Option<String>,
    /// Id of the cluster that made it, from `felix cluster backups` [default: the only other one]
    #[arg(long, value_name = "CLUSTER")]
    from: Option<String>,
    /// Backup from `felix cluster backups` [default: the newest]
    #[arg(long, value_name = "BACKUP", value_parser = clap::value_parser!(u64))]
    backup: Option<u64>,
    /// Leave out the records and streams that were offloaded after the backup
    #[arg(long)]
    no_newer: bool,
    /// Apply the quotas and end the restore even if some streams or caches fail, or the backup is gone
    #[arg(long)]
    finish: bool,
    #[command(flatten)]
    options: RestoreOptions,
    #[command(flatten)]
    output: OutputArgs,
}

/// The finished parts, which the control plane keeps for the next run.
struct Progress<'a> {
    repository: &'a Repository<'a>,
    state: ClusterRestore,
    recorded_at: Instant,
}

impl Progress<'_> {
    fn warnings(&self) -> impl Iterator<Item = String> {
        self.state
            .done
            .iter()
            .flat_map(|(part, texts)| texts.iter().map(move |text| format!("{part}: {text}")))
    }

    /// A restore that ended without its backup has a warning in place of the quotas.
    fn has_quotas(&self) -> bool {
        self.state.done.get(ClusterRestore::QUOTAS).is_some_and(Vec::is_empty)
    }

    fn record(&mut self) -> Outcome {
        self.recorded_at = Instant::now();
        self.repository.retry(|| self.repository.api.change(&Method::PUT, &PROGRESS, &self.state))
    }
}

impl RestoreArgs {
    pub fn run(self, context: &Context, api: &Api) -> Outcome {
        let store = super::choose_store(api, self.store.as_ref(), self.options.patience)?;
        let own_repository = Repository::own(api, &store, RandomId(0), self.options.patience)?;
        let begun: ClusterRestore = own_repository.retry(|| api.get(&PROGRESS))?;
        let (repository, snapshot, contents) = match self.read_backup(&own_repository, &begun) {
            Err(failure) if self.resumes(&begun) => {
                return Err(self.end_without_backup(&own_repository, begun, failure));
            }
            read => read?,
        };
        let repository = &repository;
        holds::take(repository, &own_repository.cluster, &snapshot.name())?;
        let stores = histories::stores(repository)?;
        let histories = if self.no_newer { Vec::new() } else { histories::find(repository, &stores)? };
        let tenants = Tenants::new(&context.settings, repository);
        let restorer =
            Restorer { repository, tenants, contents: &contents, stores, histories, options: self.options };
        let (parts, is_table) = (restorer.parts(), context.format == Format::Table);
        let state = match (&begun.cluster, &begun.snapshot) == (&snapshot.cluster, &snapshot.name()) {
            true => begun,
            false => ClusterRestore {
                cluster: snapshot.cluster.clone(),
                snapshot: snapshot.name(),
                ..ClusterRestore::default()
            },
        };
        if is_table {
            let (verb, at) = (
                if state.done.is_empty() { "restoring" } else { "resuming" },
                snapshot.created_at_millis / 1_000,
            );
            remark(&format!("{verb} backup {} of {}", snapshot.name(), date::show(at, date::now_s())));
        }
        let mut progress = Progress { repository, state, recorded_at: Instant::now() };
        progress.record()?;
        let mut tenants = contents.definitions.tenants.clone();
        parts.iter().for_each(|part| add_namespace(&mut tenants, part));
        let import = |tenant: &TenantDefinition| {
            repository.retry(|| api.change(&Method::POST, &["v1", "cluster", "definitions"], tenant))
        };
        let mut unset = Vec::new();
        if !progress.has_quotas() {
            // First, because a stream may need a bridge to its store's region.
            unset = repository.retry(|| settings::restore(api, &contents.definitions.settings))?;
            tenants
                .iter()
                .try_for_each(|tenant| import(&TenantDefinition { quota: None, ..tenant.clone() }))?;
            // An operator may have removed a part since an earlier run restored it.
            for part in &parts {
                if progress.state.done.contains_key(&part.to_string()) && !restorer.exists(part)? {
                    progress.state.done.remove(&part.to_string());
                }
            }
        }
        let failures = restore_parts(&restorer, &parts, &mut progress, is_table);
        if (failures.is_empty() || self.finish || progress.state.is_finished()) && !progress.has_quotas() {
            progress.state.done.insert(ClusterRestore::QUOTAS.to_owned(), Vec::new());
            tenants.iter().filter(|tenant| tenant.quota.is_some()).try_for_each(import)?;
        }
        progress.record()?;
        if progress.state.is_finished() {
            holds::release(repository, &own_repository.cluster);
        }
        let mut warnings = contents.problems.clone();
        warnings.extend(restorer.left_out().chain(progress.warnings()).chain(unset));
        warnings.push(NEW_KEYS.to_owned());
        report(context.format, &snapshot, &parts, &warnings, &failures, progress.state.is_finished())
    }

    /// Whether this run continues an unfinished restore, which must not change to another backup by itself.
    fn resumes(&self, begun: &ClusterRestore) -> bool {
        !begun.snapshot.is_empty()
            && !begun.is_finished()
            && self.from.as_ref().is_none_or(|from| begun.cluster.starts_with(from))
            && self.backup.is_none_or(|name| name.to_string() == begun.snapshot)
    }

    fn read_backup<'a>(
        &self,
        own_repository: &Repository<'a>,
        begun: &ClusterRestore,
    ) -> Outcome<(Repository<'a>, Snapshot, Contents)> {
        if self.resumes(begun) {
            let repository = own_repository.of_cluster(&begun.cluster);
            let snapshot = repository.snapshot(&begun.snapshot)?;
            let contents = repository.contents(&snapshot)?;
            return Ok((repository, snapshot, contents));
        }
        let repository = own_repository.of_cluster(&self.choose_cluster(own_repository, begun)?);
        let snapshot = self.choose_backup(&repository, begun)?;
        let contents = repository.contents(&snapshot).map_err(|failure| match is_damage(&failure) {
            true => Failure::new(failure.kind, format!("{failure}; choose an older one with --backup")),
            false => failure,
        })?;
        Ok((repository, snapshot, contents))
    }

    /// Ends a restore whose backup cannot be read, if `--finish` allows that. The command fails in either case.
    fn end_without_backup(
        &self,
        own_repository: &Repository<'_>,
        mut state: ClusterRestore,
        cause: Failure,
    ) -> Failure {
        if !self.finish {
            let advice = "choose another one with --backup, or end the unfinished restore with --finish";
            return Failure::new(cause.kind, format!("{cause}; {advice}"));
        }
        let restored = state.done.len();
        state.done.insert(ClusterRestore::QUOTAS.to_owned(), vec![NO_QUOTAS.to_owned()]);
        holds::release(&own_repository.of_cluster(&state.cluster), &own_repository.cluster);
        Progress { repository: own_repository, state, recorded_at: Instant::now() }.record().err().unwrap_or_else(|| {
            Failure::other(format!(
                "{cause}. The restore has ended with {restored} stream(s) and cache(s) restored, and {NO_QUOTAS}"
            ))
        })
    }

    fn choose_cluster(&self, own_repository: &Repository<'_>, begun: &ClusterRestore) -> Outcome<String> {
        let (all, store) = (own_repository.list_clusters()?, own_repository.store);
        let others =
            Vec::from_iter(all.iter().filter(|id| **id != own_repository.cluster).map(String::as_str));
        let wanted = self.from.as_deref().or(others.iter().copied().find(|id| *id == begun.cluster));
        let matching =
            Vec::from_iter(all.iter().filter(|id| wanted.is_some_and(|wanted| id.starts_with(wanted))));
        let wanted = if let [id] = matching[..] { Some(id.as_str()) } else { wanted };
        let listed = others.join(", ");
        match (wanted, &others[..]) {
            (Some(id), _) if others.contains(&id) => Ok(id.to_owned()),
            (None, [id]) => Ok((*id).to_owned()),
            _ if all.is_empty() => {
                Err(Failure::new(Kind::NotFound, format!("the store `{store}` has no cluster backup")))
            }
            _ if others.is_empty() || wanted == Some(&own_repository.cluster) => Err(Failure::usage(
                "a cluster cannot restore its own backup; restore it into a new cluster, or use `felix stream restore`",
            )),
            (Some(_), _) => Err(Failure::new(
                Kind::NotFound,
                format!("the store `{store}` has backups only of: {listed}"),
            )),
            (None, _) => Err(Failure::usage(format!(
                "the store `{store}` has backups of several clusters; see `felix cluster backups`, and choose with --from: {listed}"
            ))),
        }
    }

    fn choose_backup(&self, repository: &Repository<'_>, begun: &ClusterRestore) -> Outcome<Snapshot> {
        let names = repository.list_snapshots()?;
        let resumed = Some(begun.snapshot.clone())
            .filter(|name| begun.cluster == repository.cluster && names.contains(name));
        let wanted = self.backup.map(|name| name.to_string()).or(resumed).or(names.last().cloned());
        let absent =
            format!("the cluster {} has no such backup; see `felix cluster backups`", repository.cluster);
        repository.snapshot(
            &wanted
                .filter(|name| names.contains(name))
                .ok_or_else(|| Failure::new(Kind::NotFound, absent))?,
        )
    }
}

/// A stream that is newer than the backup may be in a tenant or namespace that is too.
fn add_namespace(tenants: &mut Vec<TenantDefinition>, part: &Part<'_>) {
    let [tenant_id, namespace, _] = part.names().map(str::to_owned);
    let at = tenants.iter().position(|saved| saved.tenant.tenant_id == tenant_id).unwrap_or_else(|| {
        let tenant = Tenant { tenant_id: tenant_id.clone(), display_name: tenant_id.clone() };
        tenants.push(TenantDefinition::bare(tenant));
        tenants.len() - 1
    });
    if !tenants[at].namespaces.iter().any(|known| known.namespace == namespace) {
        tenants[at].namespaces.push(Namespace { tenant_id, display_name: namespace.clone(), namespace });
    }
}

/// Returns the failures.
fn restore_parts(
    restorer: &Restorer<'_>,
    parts: &[Part<'_>],
    progress: &mut Progress<'_>,
    is_table: bool,
) -> Vec<String> {
    let left =
        Vec::from_iter(parts.iter().filter(|part| !progress.state.done.contains_key(&part.to_string())));
    let progress = Mutex::new(progress);
    let failures = in_parallel(&left, BAR, |part, bar| {
        bar.set_prefix(format!("{part} "));
        let warnings = match restorer.restore(part, bar) {
            Ok(warnings) => warnings,
            Err(failure) => return Some(format!("{part}: {failure}")),
        };
        let mut progress = progress.lock().unwrap_or_else(PoisonError::into_inner);
        progress.state.done.insert(part.to_string(), warnings);
        if is_table && bar.is_hidden() {
            remark(&format!("restored {part} ({} of {})", progress.state.done.len(), parts.len()));
        }
        if progress.recorded_at.elapsed() >= RECORD_EVERY {
            // A part that goes unrecorded is only checked again.
            _ = progress.record();
        }
        None
    });
    failures.into_iter().flatten().collect()
}

fn report(
    format: Format,
    snapshot: &Snapshot,
    parts: &[Part<'_>],
    warnings: &[String],
    failures: &[String],
    is_finished: bool,
) -> Outcome {
    let caches = parts.iter().filter(|part| matches!(part, Part::Cache(_))).count();
    let (streams, name, cluster) = (parts.len() - caches, snapshot.name(), &snapshot.cluster);
    if format == Format::Json {
        format.one(&json!({
            "cluster": cluster, "backup": name, "streams": streams, "caches": caches, "warnings": warnings, "failures": failures,
        }))?;
    } else {
        warnings.iter().for_each(|warning| remark(&format!("warning: {warning}")));
        failures.iter().for_each(|failure| remark(&format!("not restored: {failure}")));
    }
    let advice = match is_finished {
        true => "",
        false => {
            ", and quotas do not apply yet; run the command again to resume, or with --finish to skip what fails"
        }
    };
    match failures.len() {
        0 if format == Format::Json => Ok(()),
        0 => print_line(&format!(
            "restored {streams} stream(s) and {caches} cache(s) from backup {name} of the cluster {cluster}"
        )),
        count => Err(Failure::other(format!(
            "{count} of {} streams and caches are not restored{advice}",
            parts.len()
        ))),
    }
}
