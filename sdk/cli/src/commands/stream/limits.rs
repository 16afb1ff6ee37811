//! The retention and tier flags of `felix stream create` and `felix stream set`.

use clap::Args;
use felix_control::{DEFAULT_STORE, Retention, Stream, Tier};
use felix_process::input::{self, TimeUnit};

use super::{Failure, Outcome, remark};

/// A smaller size without a unit was probably meant as megabytes, gigabytes or records.
const BARE_BYTES_MIN: u64 = 1_000_000;

#[derive(Clone, Debug, Default, Args)]
pub(super) struct LimitArgs {
    /// Delete records older than this, such as 7d, from a tier too. `none` or 0 lifts the limit; `default` uses the broker's
    #[arg(long, value_name = "TIME", allow_negative_numbers = true, value_parser = age)]
    retention_age: Option<Limit>,
    /// Like --retention-age, in seconds
    #[arg(long, value_name = "SECONDS", allow_negative_numbers = true, conflicts_with = "retention_age")]
    #[arg(value_parser = |text: &str| Limit::parse(text, |text| TimeUnit::Seconds.count(text)))]
    retention_seconds: Option<Limit>,
    /// Delete the oldest records when a shard exceeds this size, such as 10GB, from a tier too. Also takes `none` and `default`
    #[arg(long, value_name = "SIZE", allow_negative_numbers = true, value_parser = size)]
    retention_bytes: Option<Limit>,
    /// Keep the history in this object store; see `felix store ls`. Once in use, it changes only with `move-history`
    #[arg(long, value_name = "STORE")]
    tier: Option<String>,
    /// With a tier, keep records on the brokers' disks for only this long [default: --retention-age]
    #[arg(long, value_name = "TIME", allow_negative_numbers = true, value_parser = age)]
    local_retention_age: Option<Limit>,
    /// With a tier, keep only this much of each shard on the brokers' disks [default: --retention-bytes]
    #[arg(long, value_name = "SIZE", allow_negative_numbers = true, value_parser = size)]
    local_retention_bytes: Option<Limit>,
    /// The age limit of a tiered stream's whole log. With it, --retention-age and --retention-bytes limit the local records
    #[arg(long, value_name = "TIME", allow_negative_numbers = true, value_parser = age, hide = true)]
    #[arg(conflicts_with_all = ["local_retention_age", "local_retention_bytes"])]
    tier_retention_age: Option<Limit>,
    /// Like --tier-retention-age, for the size
    #[arg(long, value_name = "SIZE", allow_negative_numbers = true, value_parser = size, hide = true)]
    #[arg(conflicts_with_all = ["local_retention_age", "local_retention_bytes"])]
    tier_retention_bytes: Option<Limit>,
}

/// As the control plane stores it: `None` selects the broker's default.
#[derive(Clone, Copy, Debug)]
struct Limit(Option<u64>);

impl Limit {
    fn parse(text: &str, amount: impl Fn(&str) -> Result<u64, String>) -> Result<Limit, String> {
        if text.trim().eq_ignore_ascii_case("default") {
            return Ok(Limit(None));
        }
        let amount = if input::is_unlimited(text) { 0 } else { amount(text)? };
        Ok(Limit(Some(if amount == 0 { Retention::UNLIMITED } else { amount })))
    }
}

fn age(text: &str) -> Result<Limit, String> {
    Limit::parse(text, |text| input::duration(text).and_then(|_| TimeUnit::Seconds.count(text)))
}

fn size(text: &str) -> Result<Limit, String> {
    Limit::parse(text, |text| match input::number(text) {
        Ok(bare @ 1..BARE_BYTES_MIN) => Err(format!("add a unit, as in {bare}MB, {bare}GB or {bare}B")),
        _ => input::size(text),
    })
}

/// The age and the size that flags name.
#[derive(Clone, Copy)]
struct Named(Option<Limit>, Option<Limit>);

impl Named {
    fn is_given(self) -> bool {
        self.0.or(self.1).is_some()
    }

    fn over(self, held: Retention) -> Retention {
        Retention {
            max_age_seconds: self.0.map_or(held.max_age_seconds, |limit| limit.0),
            max_size_bytes: self.1.map_or(held.max_size_bytes, |limit| limit.0),
        }
    }
}

impl LimitArgs {
    fn retention(&self) -> Named {
        Named(self.retention_age.or(self.retention_seconds), self.retention_bytes)
    }

    fn local_retention(&self) -> Named {
        Named(self.local_retention_age, self.local_retention_bytes)
    }

    fn tier_retention(&self) -> Named {
        Named(self.tier_retention_age, self.tier_retention_bytes)
    }

    pub fn names_retention(&self) -> bool {
        self.retention().is_given()
    }

    /// Whether a flag needs a tier.
    pub fn names_tier(&self) -> bool {
        self.tier.is_some() || self.local_retention().is_given() || self.tier_retention().is_given()
    }

    /// The `retention` and the `tier` of a request, with unset fields taken from `retention` and `held`.
    pub fn apply(&self, retention: Retention, held: Option<&Tier>) -> (Retention, Option<Tier>) {
        let active = held.filter(|tier| !tier.stopped);
        let (local, whole) = if self.tier_retention().is_given() {
            let whole = held.map(|tier| tier.retention).unwrap_or_default();
            (self.retention().over(retention), self.tier_retention().over(whole))
        } else if active.is_some() || self.names_tier() {
            let old = active.map_or(retention, |tier| tier.retention);
            let whole = self.retention().over(old);
            (self.local_retention().over(retention.following(old, whole)), whole)
        } else {
            return (self.retention().over(retention), None);
        };
        let store = self.tier.as_ref().or(held.map(|tier| &tier.store)).map_or(DEFAULT_STORE, String::as_str);
        (local, Some(Tier::limited(store, whole)))
    }

    /// # Errors `Usage` for flags that an in-memory stream cannot honor.
    pub fn check(&self, durable: bool) -> Outcome {
        match durable || !self.names_tier() && !self.names_retention() {
            true => Ok(()),
            false => Err(Failure::usage(
                "retention limits and tiers apply only to durable streams; drop --memory, or pass --durable",
            )),
        }
    }

    /// # Errors `Usage` for flags that would have no effect on an existing stream.
    pub fn check_change(&self, held: &Stream) -> Outcome {
        if self.names_tier() && self.tier.is_none() && held.active_tier().is_none() {
            return Err(Failure::usage("the stream has no tier; choose a store with --tier"));
        }
        if self.local_retention().is_given() && held.compacted_tier().is_some() {
            return Err(Failure::usage("a compacted stream offloads nothing, so it has no local limits"));
        }
        Ok(())
    }

    /// A creation does not change an existing stream, whose limits may cover only its local records.
    pub fn warn_if_only_local(&self, stream: &Stream) {
        let is_lifted = stream.active_tier().is_some_and(|tier| !tier.retention.is_limited());
        if is_lifted && self.retention().over(Retention::default()).is_limited() && !self.names_tier() {
            remark(&format!(
                "warning: no record of `{}` expires, because its limits cover only the brokers' disks; repeat them with \
                 `felix stream set`",
                stream.stream
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        limits: LimitArgs,
    }

    fn parse(line: &str) -> Result<LimitArgs, clap::Error> {
        Flags::try_parse_from(["felix"].into_iter().chain(line.split_whitespace())).map(|flags| flags.limits)
    }

    #[test]
    fn retention_flags_limit_the_whole_log() {
        let (age, none) =
            (|age| Retention { max_age_seconds: age, max_size_bytes: None }, Some(Retention::UNLIMITED));
        // The stream's own age limit and its tier's, before and after.
        for (line, held, expected) in [
            ("--retention-age 9s", (None, None), (Some(9), None)),
            ("--retention-age 9s --tier x", (None, None), (Some(9), Some(Some(9)))),
            ("--tier x", (Some(9), None), (Some(9), Some(Some(9)))),
            ("--local-retention-age 2s", (None, None), (Some(2), Some(none))),
            ("--retention-age 7s", (Some(9), Some(Some(9))), (Some(7), Some(Some(7)))),
            ("--retention-age 7s", (Some(2), Some(None)), (Some(2), Some(Some(7)))),
            ("--retention-age none", (Some(2), Some(None)), (Some(2), Some(none))),
            ("--retention-seconds 2 --tier-retention-age 9s", (None, None), (Some(2), Some(Some(9)))),
        ] {
            let tier = held.1.map(|whole| Tier { retention: age(whole), ..Tier::default() });
            let (local, tier) = parse(line).unwrap().apply(age(held.0), tier.as_ref());
            let whole = tier.map(|tier| tier.retention.max_age_seconds);
            assert_eq!((local.max_age_seconds, whole), expected, "{line}");
        }
    }

    #[test]
    fn limits_need_a_unit_and_a_disk() {
        for line in ["--retention-age 7", "--local-retention-age 1.5", "--retention-bytes 10"] {
            assert!(parse(line).unwrap_err().to_string().contains("add a unit"), "{line}");
        }
        for line in ["--retention-age 0", "--retention-bytes 10B", "--retention-bytes 1073741824", "--tier x"]
        {
            let limits = parse(line).unwrap();
            assert!(limits.check(true).is_ok());
            assert_eq!(limits.check(false).unwrap_err().kind.status(), 2);
        }
        assert!(LimitArgs::default().check(false).is_ok());
    }
}
