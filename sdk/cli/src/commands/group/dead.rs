//! `felix group dead`: the dead letters of a group.

use std::time::{Duration, UNIX_EPOCH};

use clap::{Args, Subcommand};
use felix_sdk_client::internal::millis;
use felix_sdk_client::{Claim, DeadLetter, Group, Offset, RequestError};
use felix_sdk_tools::failure::Outcome;
use felix_sdk_tools::moment;
use serde::Serialize;

use super::{ClaimArg, GroupArgs, each, or_dash, values};
use crate::commands::{Context, OutputArgs, confirm, remark};

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List dead letters, with why and when each failed
    Ls {
        #[command(flatten)]
        group: GroupArgs,
        /// Print the record too: as a table, shard/offset, a tab, and the value with control characters escaped
        #[arg(long)]
        values: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Move records to the dead-letter list
    Add {
        #[command(flatten)]
        group: GroupArgs,
        /// Claims as `felix group poll` prints them, or shard/offset
        #[arg(required = true)]
        records: Vec<ClaimArg>,
        /// Why they failed, for `felix group dead ls`
        #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
        reason: Option<String>,
    },
    /// Remove dead letters permanently
    Discard {
        #[command(flatten)]
        chosen: Chosen,
        /// Skip the confirmation prompt of --all
        #[arg(long)]
        yes: bool,
    },
    /// Redeliver dead letters, resetting their attempt counts
    Redrive(Chosen),
}

#[derive(Clone, Debug, Args)]
pub struct Chosen {
    #[command(flatten)]
    group: GroupArgs,
    /// Records, each as shard/offset
    #[arg(required_unless_present = "all")]
    records: Vec<ClaimArg>,
    /// Select every dead letter
    #[arg(long, conflicts_with = "records")]
    all: bool,
}

/// A dead letter as JSON.
#[derive(Serialize)]
pub struct Letter<'a> {
    shard: u32,
    offset: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    attempts: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    failed_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
}

impl<'a> From<&'a DeadLetter> for Letter<'a> {
    fn from(letter: &'a DeadLetter) -> Self {
        Letter {
            shard: letter.shard,
            offset: letter.offset.get(),
            attempts: letter.attempts,
            failed_at_ms: letter.failed_at.and_then(|at| at.duration_since(UNIX_EPOCH).ok()).map(millis),
            reason: letter.reason.as_deref(),
        }
    }
}

impl Verb {
    /// # Errors The brokers' error; `NotFound` for a record that is not on the list.
    pub fn run(self, context: &Context) -> Outcome {
        match self {
            Verb::Ls { group, values: true, .. } => {
                group.with(context, async |group| values::print(group, context.format).await)
            }
            Verb::Ls { group, .. } => {
                let listed = group.with(context, async |group| {
                    let mut listed = Vec::new();
                    for shard in 0..group.shard_count().await? {
                        listed.extend(of_shard(group, shard).await?);
                    }
                    if listed.is_empty() {
                        group.require().await?;
                    }
                    Ok(listed)
                })?;
                let letters = Vec::from_iter(listed.iter().map(Letter::from));
                context.format.rows(
                    &letters,
                    &["SHARD", "OFFSET", "ATTEMPTS", "FAILED", "REASON"],
                    Letter::cells,
                )
            }
            Verb::Add { group, records, reason } => {
                let reason = reason.unwrap_or_default();
                group.settle(context, &records, async |group, claim| group.reject(claim, &reason).await)
            }
            Verb::Discard { chosen, yes } => {
                let GroupArgs { stream, group } = &chosen.group;
                let request_consent = |count| {
                    let what =
                        format!("discard all {count} dead letter(s) of the group `{group}` of `{stream}`");
                    confirm(&what, yes || !chosen.all)
                };
                chosen.each(context, "discarded", request_consent, Group::discard)
            }
            Verb::Redrive(chosen) => {
                chosen.each(context, "queued for redelivery", |_| Ok(()), Group::redrive)
            }
        }
    }
}

impl Letter<'_> {
    fn cells(&self) -> Vec<String> {
        let failed_at = self.failed_at_ms.map(|ms| moment::show(UNIX_EPOCH + Duration::from_millis(ms)));
        vec![
            self.shard.to_string(),
            self.offset.to_string(),
            or_dash(self.attempts),
            or_dash(failed_at),
            or_dash(self.reason),
        ]
    }
}

impl Chosen {
    /// `ask` gets the number of records before any is changed.
    fn each(
        &self,
        context: &Context,
        done: &str,
        request_consent: impl FnOnce(usize) -> Outcome,
        request: impl AsyncFn(&Group, u32, Offset) -> Result<(), RequestError>,
    ) -> Outcome {
        let mut records = self.records.clone();
        self.group.with(context, async |group| {
            let shards = if self.all { group.shard_count().await? } else { 0 };
            for shard in 0..shards {
                let named = |offset| ClaimArg {
                    claim: Claim { shard, offset, attempts: 0, lease: None },
                    token: None,
                };
                records.extend(group.dead_letters(shard).await?.into_iter().map(named));
            }
            if records.is_empty() {
                return Ok(group.require().await?);
            }
            request_consent(records.len())?;
            each(group, &records, async |group, claim| Ok(request(group, claim.shard, claim.offset).await?))
                .await
        })?;
        remark(&format!("{} {done}", records.len()));
        Ok(())
    }
}

/// One shard's dead letters, lowest first.
///
/// # Errors The broker's error.
pub async fn of_shard(group: &Group, shard: u32) -> Outcome<Vec<DeadLetter>> {
    Ok(group.dead_letter_details(shard, Offset(0), usize::MAX).await?)
}
