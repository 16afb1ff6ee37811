//! Waits for the shards that `felix stream set --shards` adds.

use std::time::{Duration, Instant};

use felix_wire::control::{Stream, StreamView};

use crate::cli::api::Api;
use crate::cli::failure::{Failure, Kind, Outcome};

const WAIT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(100);

/// Returns the stream once it has `shards` shards. `view` is the response to the request that asked for them.
pub(super) fn follow(
    api: &Api,
    path: &[&str],
    mut view: StreamView,
    shards: u32,
    no_wait: bool,
) -> Outcome<StreamView> {
    if view.stream.shards != shards {
        return Err(Failure::new(Kind::Refused, "this control plane cannot add shards; upgrade it"));
    }
    let deadline = Instant::now() + WAIT;
    while !no_wait && view.stream.open_shards() < shards {
        if Instant::now() >= deadline {
            let name = &view.stream.stream;
            return Err(Failure::new(
                Kind::OutcomeUnknown,
                format!(
                    "`{name}` is still adding shards, and continues by itself; see `felix cluster health`"
                ),
            ));
        }
        std::thread::sleep(POLL);
        match api.get(path) {
            Ok(newer) => view = newer,
            // The control plane resumes the work after a restart or a takeover.
            Err(failure) if failure.kind == Kind::Unreachable => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(view)
}

/// The shard counts that a stream has had, such as `2 -> 5 -> 16`.
pub(super) fn describe(stream: &Stream) -> String {
    let counts = stream.growth.iter().map(|growth| growth.from).chain([stream.shards]);
    let progress = if stream.growing().is_some() { " (in progress)" } else { "" };
    Vec::from_iter(counts.map(|count| count.to_string())).join(" -> ") + progress
}
