//! Runs the passes over the history of a compacted shard, a step at a time. Scope: one per [`super::offload::Offload`].
//! Invariants: a broker runs one such pass at a time; a pass that fails starts again, but not before it has paused for as
//! long as it ran.
//! Not here: when a pass is due (`host::tier`), the objects (`archive::compact`).

use std::sync::Arc;
use std::time::Duration;

use felix_datapath::host::tier::Compaction;
use felix_datapath::projection::compact::HistorySurvey;
use felix_logstore::checksum::Epoch;
use felix_wire::id::Offset;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::archive::{Archive, Rewrite, Source};
use super::error::{Error, Result};

/// A survey lets the shard's other work run this often.
const SURVEY_FOR: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Compactor {
    pass: Option<Pass>,
    /// No pass starts before this time, because the last one failed or met a deduplication id.
    paused: Option<(Instant, Option<Error>)>,
    has_failed: bool,
}

struct Pass {
    _permit: OwnedSemaphorePermit,
    order: Compaction,
    began: Instant,
    phase: Phase,
}

enum Phase {
    Survey(Box<HistorySurvey>),
    Rewrite(Box<Rewrite>),
}

impl Compactor {
    /// Continues the pass, or starts the one that is `due`. `local` reads the shard. Returns whether it has done anything.
    pub(crate) async fn step(
        &mut self,
        archive: &Archive,
        due: Option<Compaction>,
        permits: &Arc<Semaphore>,
        local: &impl Source,
    ) -> Result<bool> {
        if let Some((_, error)) = self.paused.as_ref().filter(|(until, _)| Instant::now() < *until) {
            return error.clone().map_or(Ok(false), Err);
        }
        let Some(pass) = self.pass.take().or_else(|| Pass::start(due?, permits)) else {
            self.has_failed &= due.is_some();
            return Ok(false);
        };
        let began = pass.began;
        match self.advance(pass, archive, local).await {
            Ok(pass) => {
                self.has_failed &= pass.is_some();
                self.pass = pass;
            }
            Err(error) => {
                self.has_failed = true;
                self.paused = Some((Instant::now() + began.elapsed(), Some(error.clone())));
                return Err(error);
            }
        }
        Ok(true)
    }

    /// Whether the last pass failed and is still due. The first steps of the next pass may succeed, although it will fail too.
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Drops the pass, so that other shards can compact.
    pub(crate) fn interrupt(&mut self) {
        self.pass = None;
    }

    /// Returns the pass unless it has ended.
    async fn advance(
        &mut self,
        mut pass: Pass,
        archive: &Archive,
        local: &impl Source,
    ) -> Result<Option<Pass>> {
        let Compaction { plan, bytes_per_sec, has_local_records, merges } = pass.order;
        pass.phase = match pass.phase {
            Phase::Survey(survey) if survey.unread().is_empty() => {
                let manifest = archive.manifest();
                let is_last = !has_local_records || survey.unread().end.0 <= manifest.end;
                let filter =
                    survey.finish(manifest.records_end.checked_sub(1).filter(|_| is_last).map(Offset));
                Phase::Rewrite(Box::new(Rewrite { filter, at: 0, bytes_per_sec, merges }))
            }
            Phase::Survey(mut survey) => {
                if !read(&mut survey, archive, local, bytes_per_sec).await? {
                    self.paused =
                        Some((Instant::now() + Duration::from_millis(plan.rules.id_window_ms), None));
                    return Ok(None);
                }
                Phase::Survey(survey)
            }
            Phase::Rewrite(mut rewrite) => {
                if !archive.compact(&mut rewrite).await? {
                    archive
                        .set_cleaned(rewrite.filter.cleaned(pass.began.elapsed().as_millis() as u64))
                        .await?;
                    return Ok(None);
                }
                Phase::Rewrite(rewrite)
            }
        };
        Ok(Some(pass))
    }
}

impl Pass {
    fn start(order: Compaction, permits: &Arc<Semaphore>) -> Option<Pass> {
        let permit = Arc::clone(permits).try_acquire_owned().ok()?;
        let phase = Phase::Survey(Box::new(HistorySurvey::new(order.plan, Epoch(rand::random()))));
        Some(Pass { _permit: permit, order, began: Instant::now(), phase })
    }
}

/// Surveys for a while. Returns false if the pass must wait for the deduplication window.
async fn read(
    survey: &mut HistorySurvey,
    archive: &Archive,
    local: &impl Source,
    bytes_per_sec: u64,
) -> Result<bool> {
    let (began, mut bytes, stored) = (Instant::now(), 0, archive.manifest().summary());
    survey.skip_to(if stored.records == 0 { survey.unread().end } else { stored.start.unwrap_or_default() });
    while !survey.unread().is_empty() && began.elapsed() < SURVEY_FOR {
        let offsets = survey.unread().start.0..survey.unread().end.0;
        let (batches, end) = match archive.object_at(offsets.start).await? {
            Some(object) => object,
            None => (local(offsets.clone()).await?, 0),
        };
        if !survey.take(&batches) {
            return Ok(false);
        }
        survey.skip_to(Offset(end));
        if survey.unread().start.0 == offsets.start && !survey.unread().is_empty() {
            return Err(Error::Unavailable(format!(
                "the shard returned no batch at offset {}",
                offsets.start
            )));
        }
        bytes += batches.iter().map(|batch| batch.bytes().len()).sum::<usize>();
        tokio::time::sleep_until(began + Duration::from_secs_f64(bytes as f64 / bytes_per_sec as f64)).await;
    }
    Ok(true)
}
