//! The flags of `felix pub` that add metadata to every record.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use clap::Args;
use felix_process::input;
use felix_sdk_client::Record;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::moment;
use felix_wire::client::directive::ID_HEADER;

use super::key::json_id;
use super::layout::{Column, column};
use super::source;
use crate::argument;

#[derive(Clone, Debug, Args)]
pub struct MetadataArgs {
    /// Add a header to every record. Repeatable; the order and repeated names are kept
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = header)]
    headers: Vec<(Bytes, Option<Bytes>)>,
    /// Event time of every record: now, 10m (ago), 2026-03-01 or RFC 3339 (UTC without a zone)
    #[arg(long, value_name = "TIME", value_parser = moment::since_1970)]
    event_time: Option<SystemTime>,
    /// Send a null value for each input record, keeping only its key
    #[arg(long)]
    pub null: bool,
    /// Deduplication id of a single record. A repeat within the stream's window is not stored
    #[arg(long, value_parser = argument::id, conflicts_with_all = ["id_field", "id_column", "shard", "spread"])]
    id: Option<Bytes>,
    /// Take each deduplication id from this JSON field. Without a key, the id selects the shard
    #[arg(long, value_name = "FIELD", conflicts_with_all = ["shard", "spread"])]
    pub id_field: Option<String>,
    /// Take each deduplication id from this CSV or TSV column: a number, counted from 1, or a name in the header
    #[arg(long, value_name = "COLUMN", value_parser = column)]
    #[arg(conflicts_with_all = ["id_field", "key_field", "shard", "spread"])]
    pub id_column: Option<Column>,
    /// Hide each record from consumer groups for this long, such as 10m
    #[arg(long, value_name = "TIME", value_parser = input::duration, conflicts_with = "deliver_at")]
    delay: Option<Duration>,
    /// Hide each record from consumer groups until this time: 2026-03-01 or RFC 3339 (UTC without a zone)
    #[arg(long, value_name = "TIME", value_parser = deliver_at)]
    deliver_at: Option<SystemTime>,
}

impl MetadataArgs {
    pub fn is_empty(&self) -> bool {
        self.headers.is_empty() && self.event_time.is_none() && !self.null && !self.has_directives()
    }

    pub fn has_ids(&self) -> bool {
        self.id.is_some() || self.id_field.is_some() || self.id_column.is_some()
    }

    /// The flag that would give every record the same id, if there is one.
    pub fn fixed_id_flag(&self) -> Option<&'static str> {
        if self.id.is_some() {
            return Some("--id");
        }
        let has_header = self.headers.iter().any(|(name, _)| name == ID_HEADER);
        (has_header && !self.has_ids()).then_some("--header felix-id")
    }

    fn has_directives(&self) -> bool {
        self.has_ids() || self.delay.is_some() || self.deliver_at.is_some()
    }

    /// Gives the template the id of the input record `number`, counted from 1.
    ///
    /// # Errors
    /// `Usage` if the record has no valid id.
    pub fn set_id(&self, template: &mut Record, input: &source::Record, number: u64) -> Outcome {
        let id = match (input.id.as_ref().or(self.id.as_ref()), &self.id_field) {
            (_, Some(field)) => json_id(&input.payload, field)
                .map_err(|why| Failure::usage(format!("record {number}: {why}")))?,
            (Some(id), None) => id.clone(),
            (None, None) => return Ok(()),
        };
        *template = std::mem::replace(template, Record::null()).id(id);
        Ok(())
    }

    /// The metadata that all records share.
    pub fn template(&self) -> Record {
        let mut record = Record::null();
        (record.headers, record.event_time) = (self.headers.clone(), self.event_time);
        match (self.delay, self.deliver_at) {
            (Some(delay), _) => record.delay(delay),
            (None, Some(at)) => record.deliver_at(at),
            (None, None) => record,
        }
    }
}

pub fn header(text: &str) -> Result<(Bytes, Option<Bytes>), &'static str> {
    let (name, value) =
        text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned().into(), Some(value.to_owned().into())))
}

/// Other flags read `10m` as ten minutes ago, which would deliver the record at once.
fn deliver_at(text: &str) -> Result<SystemTime, String> {
    if text.trim().get(4..5) != Some("-") {
        return Err("expected a time such as 2026-03-01T09:00:00Z; for a duration, use --delay".to_owned());
    }
    moment::since_1970(text).map_err(|why| why.replace("10m (ago), ", ""))
}
