//! Waits for the shards that `felix stream set --shards` adds, and extends the groups to them.

use std::time::{Duration, Instant};

use felix_control::{Stream, StreamView};
use felix_sdk_client::{GroupSummary, SeekTo};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::remark;
use felix_sdk_tools::positions::with_client;
use felix_sdk_tools::settings::Settings;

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

/// Gives the existing groups their settings and a position in the new shards. Without one, a group's lag and losses there are not counted
/// until it has polled them.
pub(super) fn extend_groups(settings: &Settings, before: &Stream, after: &Stream) {
    let (stream, added) = (after.stream.as_str(), before.shards..after.open_shards());
    if !after.durable || added.is_empty() {
        return;
    }
    let extended = with_client(settings, async |client| {
        let mut groups = client.groups(stream)?;
        while let Some(GroupSummary { name, .. }) = groups.next().await? {
            let group = client.group(stream, &name)?;
            let options = group.details(0).await?.settings;
            for shard in added.clone() {
                group.inherit(shard, options).await?;
                group.seek_to(shard, SeekTo::Earliest, true).await?;
            }
            if options.ordered {
                group.added_shards_warning().await?.inspect(|warning| remark(warning));
            }
        }
        Ok(())
    });
    if let Err(failure) = extended {
        remark(&format!("warning: groups will join the new shards at their next poll: {}", failure.message));
    }
}

/// The shard counts that a stream has had, such as `2 -> 5 -> 16`.
pub(super) fn describe(stream: &Stream) -> String {
    let counts = stream.growth.iter().map(|growth| growth.from).chain([stream.shards]);
    let progress = if stream.growing().is_some() { " (in progress)" } else { "" };
    Vec::from_iter(counts.map(|count| count.to_string())).join(" -> ") + progress
}
