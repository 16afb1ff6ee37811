//! `felix counter`: a cache's counters.

use bytes::Bytes;
use clap::Subcommand;
use felix_sdk_client::Counters;
use felix_sdk_tools::output::{print_line, remark};
use serde::Serialize;

use super::{Context, Failure, Format, Kind, Outcome, OutputArgs};
use crate::argument;
use crate::keys::KeysArgs;
use crate::named::Named;

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List counters, in no particular order
    Ls(KeysArgs),
    /// Add to a counter and print the sum
    Add {
        /// Cache name
        cache: String,
        /// Key
        key: String,
        /// Amount to add; may be negative
        #[arg(default_value_t = 1, allow_negative_numbers = true)]
        delta: i64,
        /// Deduplication id. A repeat within the cache's window adds nothing, and prints the first sum
        #[arg(long, value_parser = argument::id)]
        id: Option<Bytes>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Print a counter (exit status 5 if it does not exist)
    Get {
        /// Cache name
        cache: String,
        /// Key
        key: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Delete a counter and print its last sum (exit status 5 if it does not exist)
    Delete {
        /// Cache name
        cache: String,
        /// Key
        key: String,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Serialize)]
struct Sum<'a> {
    key: &'a str,
    value: i64,
    /// Present if there was an id.
    #[serde(skip_serializing_if = "Option::is_none")]
    duplicate: Option<bool>,
}

impl Verb {
    /// # Errors The brokers' error; `NotFound` for a counter that nothing was ever added to.
    pub fn run(self, context: &Context) -> Outcome {
        match self {
            Verb::Ls(args) => args.counters(&context.settings),
            Verb::Add { cache, key, delta, id: Some(id), .. } => {
                let added =
                    with(context, &cache, async |counters| Ok(counters.add_once(&key, delta, id).await?))?;
                if context.format == Format::Json {
                    return context.format.one(&Sum {
                        key: &key,
                        value: added.sum,
                        duplicate: Some(added.duplicate),
                    });
                }
                if added.duplicate {
                    remark("duplicate: an earlier add had this id, so nothing was added");
                }
                show(context.format, &key, added.sum)
            }
            Verb::Add { cache, key, delta, .. } => {
                let sum = with(context, &cache, async |counters| Ok(counters.add(&key, delta).await?))?;
                show(context.format, &key, sum)
            }
            Verb::Get { cache, key, .. } => {
                let sum = with(context, &cache, async |counters| Ok(counters.get(&key).await?))?;
                let never = || Failure::new(Kind::NotFound, format!("nothing was ever added to `{key}`"));
                show(context.format, &key, sum.ok_or_else(never)?)
            }
            Verb::Delete { cache, key, .. } => {
                let sum = with(context, &cache, async |counters| Ok(counters.delete(&key).await?))?;
                let absent = || Failure::new(Kind::NotFound, format!("there is no counter `{key}`"));
                show(context.format, &key, sum.ok_or_else(absent)?)
            }
        }
    }
}

fn show(format: Format, key: &str, value: i64) -> Outcome {
    match format {
        Format::Table => print_line(&value.to_string()),
        Format::Json => format.one(&Sum { key, value, duplicate: None }),
    }
}

fn with<T>(context: &Context, cache: &str, request: impl AsyncFnOnce(&Counters) -> Outcome<T>) -> Outcome<T> {
    Named::cache(cache, &context.settings).run(|client| client.counters(cache), request)
}
