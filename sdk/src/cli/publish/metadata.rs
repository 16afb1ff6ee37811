//! The flags of `felix pub` that add metadata to every record.

use std::time::SystemTime;

use bytes::Bytes;
use clap::Args;
use felix_wire::features::Features;

use crate::Client;
use crate::cli::failure::{Failure, Kind, Outcome};
use crate::cli::moment;
use crate::record::Record;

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
}

impl MetadataArgs {
    pub fn is_empty(&self) -> bool {
        self.headers.is_empty() && self.event_time.is_none() && !self.null
    }

    /// The metadata that all records share, or `None` if the cluster cannot store any. Keys then only select shards.
    ///
    /// # Errors
    /// `Refused` if the flags ask for metadata that the cluster cannot store.
    pub async fn template(&self, client: &Client) -> Outcome<Option<Record>> {
        if client.shared.entry().await?.granted().features.contains(Features::METADATA_ENABLED) {
            let (headers, event_time) = (self.headers.clone(), self.event_time);
            return Ok(Some(Record { headers, event_time, ..Record::null() }));
        }
        if self.is_empty() {
            return Ok(None);
        }
        Err(Failure::new(
            Kind::Refused,
            "--header, --event-time and --null need record metadata; upgrade every broker, then run \
             `felix cluster upgrade finish`",
        ))
    }
}

fn header(text: &str) -> Result<(Bytes, Option<Bytes>), &'static str> {
    let (name, value) =
        text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned().into(), Some(value.to_owned().into())))
}
