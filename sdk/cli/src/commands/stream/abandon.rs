//! `felix stream abandon-history`.

use std::time::Duration;

use clap::Args;
use felix_control::{OFFLOAD_BACKUP_PREFIX, Stream, StreamView};
use felix_sdk_tools::api::{Api, encode};
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::print_line;
use indicatif::ProgressBar;
use serde_json::json;
use ureq::http::Method;

use super::backup::{Patience, find};
use crate::commands::loss::{self, confirm_loss};
use crate::commands::{Context, Format, OutputArgs, remark};
use crate::named::absent_in;

const POLL_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, Args)]
pub struct AbandonArgs {
    /// Stream name
    stream: String,
    /// Store for the new history [default: the same]
    #[arg(long, value_name = "STORE")]
    tier: Option<String>,
    /// Start no new history. The stream's own retention then limits its whole log
    #[arg(long, conflicts_with = "tier")]
    stop: bool,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    patience: Patience,
    #[command(flatten)]
    output: OutputArgs,
}

impl AbandonArgs {
    /// # Errors
    /// The error of the control plane, or `Unreachable` if no broker creates the new history in time.
    pub fn run(self, context: &Context, api: &Api) -> Outcome {
        let (name, namespace) = (&self.stream, context.settings.namespace());
        let path = ["v1", "tenants", context.settings.tenant()?, "namespaces", namespace, "streams", name];
        let held = find(api, &path)?.ok_or_else(|| absent_in(namespace, "stream", name))?.tier;
        let old = held
            .filter(|tier| !tier.stopped)
            .ok_or_else(|| Failure::new(Kind::Conflict, format!("`{name}` has no tier")))?;
        let action = format!(
            "remove from every shard of `{name}` the records that only the store `{}` has ({})",
            old.store,
            self.count(context)
        );
        confirm_loss(&action, self.yes)?;
        let store = self.tier.as_ref().unwrap_or(&old.store);
        let abandon = [&path[..], &["history", "abandon"]].concat();
        let query = if self.stop { "stop=true".to_owned() } else { format!("store={}", encode(store)) };
        api.write::<Stream>(&Method::POST, &abandon, &query)?;
        old.moving.as_ref().inspect(|to| super::relocate::note_cancelled(to, &path));
        let id = (!self.stop).then(|| self.wait(api, &path)).transpose();
        let id = id.map_err(|failure| failure.while_doing("the old history is abandoned"))?;
        let abandoned = old.id.map(|id| format!("{OFFLOAD_BACKUP_PREFIX}{id}"));
        if context.format == Format::Json {
            let store = (!self.stop).then_some(store);
            return Format::Json
                .one(&json!({"stream": name, "store": store, "id": id, "abandoned": abandoned}));
        }
        if let Some(abandoned) = abandoned {
            remark(&format!(
                "whatever is left of the old history stays in the store `{}` as `{abandoned}`, even if you delete the stream",
                old.store
            ));
        }
        if self.stop {
            return print_line(&format!("`{name}` keeps its local records, and is not tiered any more"));
        }
        print_line(&format!("`{name}` keeps its local records, and has a new history in the store `{store}`"))
    }

    /// Estimates the records that only the store has. Brokers report the size of the local log, but not its start.
    fn count(&self, context: &Context) -> String {
        match loss::shard_stats(&context.settings, &self.stream) {
            Err(failure) => loss::unknown(&failure.message),
            Ok(shards) if shards.iter().any(|stats| stats.remote_bytes.is_none()) => {
                loss::unknown("a leader has not been able to read the history")
            }
            Ok(shards) => {
                let remote: u64 =
                    shards.iter().filter_map(|stats| loss::records_beyond(stats, stats.bytes)).sum();
                let total: u64 = shards.iter().map(|stats| stats.records).sum();
                format!("about {remote} of {total} record(s), estimated from their size")
            }
        }
    }

    /// Returns the id of the new directory.
    fn wait(&self, api: &Api, path: &[&str]) -> Outcome<String> {
        let began = std::time::Instant::now();
        loop {
            let view: StreamView = self.patience.retry(&ProgressBar::hidden(), || api.get(path))?;
            if let Some(id) = view.stream.tier.and_then(|tier| tier.id) {
                return Ok(id);
            }
            if began.elapsed() >= self.patience.retry_for {
                let message =
                    "no broker has created the new one yet; they keep trying, see `felix cluster health`";
                return Err(Failure::new(Kind::Unreachable, message));
            }
            std::thread::sleep(POLL_PAUSE);
        }
    }
}
