//! `felix commit` and `felix state`: a stream's atomic commits and the keyed state that they build.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use felix_sdk_client::State;
use felix_sdk_tools::output::{Shown, print_line, remark, write_value};
use felix_wire::id::Offset;
use serde::Serialize;

use super::cache::{Value, no_value};
use super::{Context, Failure, Format, Outcome, OutputArgs};
use crate::argument;
use crate::named::Named;

/// Help for users who expect each entity to have its own key space.
const SHARED_KEYS: &str = "The entity only selects the shard. All entities on a shard share one key space, so include the entity in the \
 key (customer-1/balance). A value outlasts retention and trims, until a commit deletes it or the stream is purged.";

#[derive(Clone, Debug, Args)]
#[command(after_help = SHARED_KEYS)]
pub struct CommitArgs {
    /// Stream name
    stream: String,
    /// Entity key, which selects the shard
    entity: String,
    /// Event, exactly as written [default: standard input]
    #[arg(allow_hyphen_values = true)]
    event: Option<String>,
    /// Read the event from this file, or from standard input for -
    #[arg(long, conflicts_with = "event")]
    file: Option<PathBuf>,
    /// Set a state key to this text
    #[arg(long, value_name = "KEY=VALUE")]
    put: Vec<String>,
    /// Set a state key to the contents of this file, or of standard input for -
    #[arg(long, value_name = "KEY=FILE")]
    put_file: Vec<String>,
    /// Delete a state key
    #[arg(long, value_name = "KEY")]
    delete: Vec<String>,
    /// Commit only if this is the shard's next offset
    #[arg(long, value_name = "OFFSET")]
    expect_offset: Option<u64>,
    /// Deduplication id. A repeat within the stream's window changes nothing, and prints the first offset
    #[arg(long, value_parser = argument::id)]
    id: Option<bytes::Bytes>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct Committed {
    shard: u32,
    offset: u64,
    /// Present if there was an id.
    #[serde(skip_serializing_if = "Option::is_none")]
    duplicate: Option<bool>,
}

impl CommitArgs {
    /// # Errors The brokers' error; `Conflict` if the shard's next offset is not the expected one.
    pub fn run(self, context: &Context) -> Outcome {
        let changes = self.changes()?;
        let entity = self.entity.clone();
        let event = argument::value(self.event.as_deref(), self.file.as_deref())?;
        let committed = with(context, &self.stream, async |state| {
            let mut commit = state.commit(entity, event);
            for (key, value) in changes {
                commit = match value {
                    Some(value) => commit.put(key, value),
                    None => commit.delete(key),
                };
            }
            if let Some(offset) = self.expect_offset {
                commit = commit.expect_offset(Offset(offset));
            }
            Ok(commit.send_with(self.id.clone()).await?)
        })?;
        if committed.duplicate && context.format == Format::Table {
            remark("duplicate: an earlier write had this id, so nothing was committed");
        }
        match context.format {
            Format::Table => print_line(&format!("{}/{}", committed.shard, committed.offset)),
            Format::Json => context.format.one(&Committed {
                shard: committed.shard,
                offset: committed.offset.get(),
                duplicate: self.id.map(|_| committed.duplicate),
            }),
        }
    }

    /// Puts, then deletes. Each key may appear only once, so the order is irrelevant.
    fn changes(&self) -> Outcome<Vec<(String, Option<bytes::Bytes>)>> {
        let mut changes: Vec<(String, Option<bytes::Bytes>)> = Vec::new();
        let mut add = |key: String, value| {
            if changes.iter().any(|(named, _)| *named == key) {
                return Err(Failure::usage(format!("the key `{key}` is named twice")));
            }
            changes.push((key, value));
            Ok(())
        };
        for put in &self.put {
            let (key, value) = put
                .split_once('=')
                .ok_or_else(|| Failure::usage(format!("--put {put}: expected KEY=VALUE")))?;
            add(key.to_owned(), Some(value.to_owned().into()))?;
        }
        let mut is_input_taken =
            self.event.is_none() && self.file.as_ref().is_none_or(|file| file.as_os_str() == "-");
        for put in &self.put_file {
            let (key, file) = put
                .split_once('=')
                .ok_or_else(|| Failure::usage(format!("--put-file {put}: expected KEY=FILE")))?;
            if file == "-" && std::mem::replace(&mut is_input_taken, true) {
                return Err(Failure::usage("standard input can be read only once"));
            }
            add(key.to_owned(), Some(argument::value(None, Some(Path::new(file)))?))?;
        }
        for key in &self.delete {
            add(key.clone(), None)?;
        }
        Ok(changes)
    }
}

#[derive(Clone, Debug, Subcommand)]
pub enum StateVerb {
    /// Print a key's value (exit status 5 if it has none)
    #[command(after_help = SHARED_KEYS)]
    Get {
        /// Stream name
        stream: String,
        /// Entity key, which selects the shard
        entity: String,
        /// Key
        key: String,
        #[command(flatten)]
        output: OutputArgs,
    },
}

impl StateVerb {
    /// # Errors The brokers' error; `NotFound` for a key without a value.
    pub fn run(self, context: &Context) -> Outcome {
        let StateVerb::Get { stream, entity, key, .. } = self;
        let found = with(context, &stream, async |state| Ok(state.get(entity, &key).await?))?;
        let value = found.value.as_ref().ok_or_else(|| no_value(&key))?;
        let [version, as_of] = [found.version, found.as_of].map(|at| at.map(|offset| offset.get()));
        match context.format {
            Format::Table => write_value(value),
            Format::Json => {
                context.format.one(&Value { key: &key, value: Shown::of(Some(value)), version, as_of })
            }
        }
    }
}

fn with<T>(context: &Context, stream: &str, request: impl AsyncFnOnce(&State) -> Outcome<T>) -> Outcome<T> {
    Named::stream(stream, &context.settings).run(|client| client.state(stream), request)
}
