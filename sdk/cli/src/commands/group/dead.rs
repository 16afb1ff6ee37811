//! `felix group dead`: the dead letters of a group.

use clap::{Args, Subcommand};
use felix_sdk_client::Group;
use felix_sdk_tools::failure::Outcome;
use serde::Serialize;

use super::{ClaimArg, GroupArgs, values};
use crate::commands::{Context, Failure, OutputArgs, remark};

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List dead letters
    Ls {
        #[command(flatten)]
        group: GroupArgs,
        /// Print the record too: as a table, shard/offset, a tab, and its bytes
        #[arg(long)]
        values: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Move records to the dead-letter list
    Add {
        #[command(flatten)]
        group: GroupArgs,
        /// Records, each as shard/offset
        #[arg(required = true)]
        records: Vec<ClaimArg>,
    },
    /// Remove dead letters permanently
    Discard(Chosen),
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

#[derive(Clone, Copy, Serialize)]
struct DeadLetter {
    shard: u32,
    offset: u64,
}

impl Verb {
    pub fn output(&self) -> OutputArgs {
        match self {
            Verb::Ls { output, .. } => *output,
            Verb::Add { .. } | Verb::Discard(_) | Verb::Redrive(_) => OutputArgs::default(),
        }
    }

    /// # Errors The brokers' error; `NotFound` for a record that is not on the list.
    pub fn run(self, context: &Context) -> Outcome {
        match self {
            Verb::Ls { group, values: true, .. } => {
                group.with(context, async |group| values::print(group, context.format).await)
            }
            Verb::Ls { group, .. } => {
                let listed = group.with(context, async |group| all(group).await)?;
                context.format.rows(&listed, &["SHARD", "OFFSET"], |letter| {
                    vec![letter.shard.to_string(), letter.offset.to_string()]
                })
            }
            Verb::Add { group, records } => group.with(context, async |group| {
                super::each(&records, async |claim| Ok(group.dead_letter(claim.shard, claim.offset).await?))
                    .await
            }),
            Verb::Discard(chosen) => chosen.each(context, "discarded", async |group, letter| {
                Ok(group.discard(letter.shard, letter.offset.into()).await?)
            }),
            Verb::Redrive(chosen) => chosen.each(context, "queued for redelivery", async |group, letter| {
                Ok(group.redrive(letter.shard, letter.offset.into()).await?)
            }),
        }
    }
}

impl Chosen {
    fn each(
        self,
        context: &Context,
        done: &str,
        request: impl AsyncFn(&Group, DeadLetter) -> Outcome,
    ) -> Outcome {
        let named =
            |ClaimArg(claim): &ClaimArg| DeadLetter { shard: claim.shard, offset: claim.offset.get() };
        let count = self.group.with(context, async |group| {
            let letters = match self.all {
                true => all(group).await?,
                false => self.records.iter().map(named).collect(),
            };
            for letter in &letters {
                let at =
                    |failure: Failure| failure.while_doing(&format!("{}/{}", letter.shard, letter.offset));
                request(group, *letter).await.map_err(at)?;
            }
            Ok(letters.len())
        })?;
        remark(&format!("{count} {done}"));
        Ok(())
    }
}

async fn all(group: &Group) -> Outcome<Vec<DeadLetter>> {
    let mut listed = Vec::new();
    for shard in 0..group.shard_count().await? {
        let offsets = group.dead_letters(shard).await?;
        listed.extend(offsets.into_iter().map(|offset| DeadLetter { shard, offset: offset.get() }));
    }
    Ok(listed)
}
