//! `felix cache keys` and `felix counter ls`: prints one key per line as the keys arrive. Scope: per command.
//! Not here: the listing itself (`felix_sdk_client`).

use std::io::{self, BufWriter, Write};

use clap::Args;
use felix_sdk_client::{CacheKey, CounterSum, KeyListing};
use felix_sdk_tools::failure::{Outcome, output_failed};
use felix_sdk_tools::settings::Settings;
use felix_wire::text::escape;
use serde::Serialize;

use super::named::Named;
use super::watch::Rendering;

#[derive(Clone, Debug, Args)]
pub struct KeysArgs {
    /// Cache name
    cache: String,
    /// Only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// Stop after this many keys
    #[arg(long, value_name = "LINES")]
    limit: Option<u64>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    output: Rendering,
}

/// An item that prints as one line of a listing.
trait Line {
    fn text(&self, out: &mut impl Write) -> io::Result<()>;
    fn document(&self) -> impl Serialize;
}

#[derive(Serialize)]
struct Key<'a> {
    key: &'a str,
    version: u64,
}

#[derive(Serialize)]
struct Sum<'a> {
    key: &'a str,
    value: i64,
}

impl Line for CacheKey {
    fn text(&self, out: &mut impl Write) -> io::Result<()> {
        write!(out, "{}", escape(&self.key))
    }

    fn document(&self) -> impl Serialize {
        Key { key: &self.key, version: self.version }
    }
}

impl Line for CounterSum {
    fn text(&self, out: &mut impl Write) -> io::Result<()> {
        write!(out, "{}\t{}", escape(&self.key), self.sum)
    }

    fn document(&self) -> impl Serialize {
        Sum { key: &self.key, value: self.sum }
    }
}

impl KeysArgs {
    /// Lists the keys of the cache that have a value.
    ///
    /// # Errors The brokers' error; `Other` when the output cannot be written.
    pub fn keys(self, settings: &Settings) -> Outcome {
        Named::cache(&self.cache, settings).run(
            |client| client.cache(self.cache.as_str()),
            async |cache| self.print(cache.keys(&self.prefix)).await,
        )
    }

    /// Lists the cache's counters.
    ///
    /// # Errors
    /// As [`Self::keys`].
    pub fn counters(self, settings: &Settings) -> Outcome {
        Named::cache(&self.cache, settings).run(
            |client| client.counters(self.cache.as_str()),
            async |counters| self.print(counters.list(&self.prefix)).await,
        )
    }

    async fn print<T: Line>(&self, mut listing: KeyListing<T>) -> Outcome {
        let mut out = BufWriter::new(io::stdout());
        let mut left = self.limit;
        while left != Some(0)
            && let Some(found) = listing.next().await?
        {
            self.write(&mut out, &found).map_err(|error| output_failed(&error))?;
            left = left.map(|left| left - 1);
        }
        out.flush().map_err(|error| output_failed(&error))
    }

    fn write(&self, out: &mut impl Write, found: &impl Line) -> io::Result<()> {
        match self.output {
            Rendering::Text => found.text(out)?,
            Rendering::Json => serde_json::to_writer(&mut *out, &found.document())?,
        }
        out.write_all(b"\n")
    }
}
