//! Adding shards to a stream: the checks that need the brokers' reports, and the steps that those reports drive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use felix_control::{LoadReport, ShardRef, Stream, StreamPatch};
use tokio::time::{Instant, sleep};

use super::error::ApiError;
use crate::catalog;
use crate::placement::load::growth::GrowthStep;
use crate::process::plane::ControlPlane;
use crate::store::ledger::WriteError;
use crate::store::row;

/// How long a request waits for every shard to be reported as serving, and how often it checks.
const REPORT_WAIT: Duration = Duration::from_secs(5);
const REPORT_POLL: Duration = Duration::from_millis(50);

/// Refuses to add shards while one is unavailable, because every key that moves would wait for it. Also waits until the
/// catalog knows of any commit that preceded the request.
pub(crate) async fn check(
    plane: &Arc<ControlPlane>,
    stream: Stream,
    patch: &StreamPatch,
) -> Result<(), ApiError> {
    if !plane.ledger.view(|tx| catalog::check_growth(tx, &stream, patch))? {
        return Ok(());
    }
    // The first of them may have been measured before the request.
    let more = if stream.durable && !patch.accept_state_loss { 2 } else { 0 };
    let (stream, deadline) = (Arc::new(stream), Instant::now() + REPORT_WAIT);
    let mut first = BTreeMap::new();
    loop {
        let shared = Arc::clone(&stream);
        let seen = plane.with_loads(move |loads, supervisor, now| {
            let shards = (0..shared.shards).map(|index| ShardRef { incarnation: shared.incarnation, index });
            let leaders = shards.filter_map(|shard| Some(&supervisor.row(shard)?.leader));
            let counts = BTreeMap::from_iter(leaders.map(|node| (node.clone(), loads.report_count(node))));
            (loads.unready_shard(supervisor, &shared, now), counts)
        });
        let (unready, counts) = seen.await?;
        let late = counts
            .into_iter()
            .filter(|(node, count)| count.abs_diff(*first.entry(node.clone()).or_insert(*count)) < more);
        let problem = match (unready, late.last()) {
            (None, None) => return Ok(()),
            (Some(shard), _) => format!("its shard {shard} is not serving"),
            (None, Some((node, _))) => format!("{node} is not reporting"),
        };
        if Instant::now() >= deadline {
            let name = &stream.stream;
            return Err(ApiError::conflict(format!(
                "`{name}` cannot gain shards, because {problem}; see `felix cluster health`"
            )));
        }
        sleep(REPORT_POLL).await;
    }
}

/// Records the streams in which a report shows commits for the first time.
pub(crate) async fn note_commits(plane: &ControlPlane, report: &LoadReport) -> Result<(), ApiError> {
    let found = BTreeSet::from_iter(
        report.shards.iter().filter(|sample| sample.commits).map(|sample| sample.shard.incarnation),
    );
    for incarnation in found {
        if plane.ledger.get::<bool>(row::has_commits(incarnation))?.is_none()
            && plane.supervise(|supervisor, _| supervisor.specs.contains_key(&incarnation))?
        {
            let written = plane.ledger.write(move |tx| {
                tx.put(row::has_commits(incarnation), &true);
                Ok::<_, WriteError>(())
            });
            written.await?;
        }
    }
    Ok(())
}

/// Writes the steps that a report has made due. A later report repeats any that fail.
pub(crate) async fn advance(plane: &ControlPlane, steps: Vec<GrowthStep>) -> Result<(), ApiError> {
    for GrowthStep { stream, next } in steps {
        plane.ledger.write(move |tx| catalog::advance_growth(tx, &stream, &next)).await?;
    }
    Ok(())
}
