//! `felix stream move-history`.

use std::time::{Duration, Instant};

use clap::Args;
use felix_control::{OFFLOAD_BACKUP_PREFIX, Stream, StreamView, Tier, TierMove};
use felix_sdk_tools::api::{Api, encode};
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::print_line;
use serde_json::json;
use ureq::http::Method;

use super::backup::{Patience, find, kind_of, progress_bar};
use crate::commands::{Context, Format, OutputArgs, remark};
use crate::named::absent_in;

const POLL_PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, Args)]
pub struct MoveArgs {
    /// Stream name
    stream: String,
    /// The new store. The stream's present store cancels a move
    #[arg(long, value_name = "STORE")]
    tier: String,
    /// Return once the move has started
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    patience: Patience,
    #[command(flatten)]
    output: OutputArgs,
}

impl MoveArgs {
    /// # Errors
    /// The error of the control plane, or the problem that has held up the move for too long.
    pub fn run(self, context: &Context, api: &Api) -> Outcome {
        let (name, namespace) = (&self.stream, context.settings.namespace());
        let tenant = context.settings.tenant()?;
        let path = ["v1", "tenants", tenant, "namespaces", namespace, "streams", name];
        let before = find(api, &path)?.ok_or_else(|| absent_in(namespace, "stream", name))?;
        let (route, query) =
            ([&path[..], &["history", "move"]].concat(), format!("store={}", encode(&self.tier)));
        api.write::<Stream>(&Method::POST, &route, &query)?;
        let old = before.tier.unwrap_or_default();
        old.moving.filter(|to| to.store != self.tier).inspect(|to| note_cancelled(to, &path));
        let moves = old.store != self.tier;
        let done = !(moves && self.no_wait);
        if moves && done {
            self.wait(api, &path).map_err(|failure| match failure.kind {
                Kind::NotFound | Kind::Conflict => failure,
                _ => failure.while_doing("the move continues; see `felix cluster health`"),
            })?;
        }
        let left = old.id.filter(|_| moves).map(|id| format!("{OFFLOAD_BACKUP_PREFIX}{id}"));
        if context.format == Format::Json {
            return Format::Json
                .one(&json!({"stream": name, "store": self.tier, "done": done, "left": left}));
        }
        if let Some(left) = left {
            remark(&format!(
                "the old copy stays in the store `{}` as `{left}`, until you delete it there. Backups stay too; name it with --store",
                old.store
            ));
        }
        let state = if done { "is in" } else { "is moving to" };
        print_line(&format!("the history of `{name}` {state} the store `{}`", self.tier))
    }

    fn wait(&self, api: &Api, path: &[&str]) -> Outcome {
        let (bar, mut copied, mut advanced_at) =
            (progress_bar(0, "{spinner} {bytes} copied ({bytes_per_sec})"), 0, Instant::now());
        let mut is_reported = false;
        loop {
            let view: StreamView = self.patience.retry(&bar, || api.get(path))?;
            match view.stream.tier.unwrap_or_default() {
                Tier { moving: Some(to), .. } if to.store == self.tier => {}
                Tier { store, id: Some(_), .. } if store == self.tier => return Ok(()),
                _ => return Err(Failure::new(Kind::Conflict, "someone else has cancelled it")),
            }
            if let Some(problem) = view.tier_problem.as_ref().filter(|_| !is_reported) {
                bar.suspend(|| remark(&format!("the move is waiting: {}", problem.message)));
            }
            is_reported = view.tier_problem.is_some();
            if let Some(more) = view.moved_bytes.filter(|bytes| *bytes > copied) {
                (copied, advanced_at) = (more, Instant::now());
                bar.set_position(copied);
            } else if advanced_at.elapsed() > self.patience.retry_for {
                return Err(match view.tier_problem {
                    Some(problem) => Failure::new(kind_of(problem.kind), problem.message),
                    None => {
                        Failure::new(Kind::Unreachable, "it is not advancing; see `felix cluster health`")
                    }
                });
            }
            std::thread::sleep(POLL_PAUSE);
        }
    }
}

/// Says where a cancelled move has left its copy. `path` is the stream's route.
pub fn note_cancelled(TierMove { store, id }: &TierMove, [_, _, tenant, _, namespace, _, name]: &[&str; 7]) {
    remark(&format!(
        "the move to `{store}` is cancelled; delete streams/{tenant}/{namespace}/{name}/{id} there"
    ));
}
