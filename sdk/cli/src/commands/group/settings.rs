//! The settings of `felix group create` and `set`, and what `describe` shows of them and of the backlog.

use std::time::Duration;

use clap::Args;
use felix_process::input;
use felix_sdk_client::Group;
use felix_sdk_client::internal::{millis, time};
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::moment;
use felix_sdk_tools::output::{or_dash, remark};
use felix_wire::client::Earlier;
use felix_wire::client::group::details::{BlockingKey, Details, GroupOptions};
use felix_wire::text;
use serde::Serialize;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Args)]
pub struct SettingsArgs {
    /// Deliver each key's records one at a time, in order; --ordered=false turns it off
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = input::boolean)]
    ordered: Option<bool>,
    /// In an ordered group, let a dead letter block its key until it is redriven or discarded
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = input::boolean)]
    block_on_dead_letter: Option<bool>,
    /// Deliveries before a record becomes a dead letter
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    max_attempts: Option<u32>,
    /// How long claims last unless a consumer sets its own timeout, such as 5m
    #[arg(long, value_name = "TIME", value_parser = input::positive_duration)]
    visibility: Option<Duration>,
    /// Delay after the first nack, doubling with each further attempt; 0s redelivers at once
    #[arg(long, value_name = "TIME", value_parser = input::duration)]
    backoff: Option<Duration>,
    /// Longest delay of the backoff
    #[arg(long, value_name = "TIME", value_parser = input::positive_duration)]
    backoff_max: Option<Duration>,
}

impl SettingsArgs {
    fn apply_to(self, options: GroupOptions) -> GroupOptions {
        let ordered = self.ordered.unwrap_or(options.ordered);
        GroupOptions {
            ordered,
            block_on_dead_letter: self
                .block_on_dead_letter
                .unwrap_or(options.block_on_dead_letter && ordered),
            max_attempts: self.max_attempts.or(options.max_attempts),
            visibility_ms: self.visibility.map(millis).or(options.visibility_ms),
            backoff_ms: self.backoff.map(millis).or(options.backoff_ms),
            backoff_max_ms: self.backoff_max.map(millis).or(options.backoff_max_ms),
        }
    }

    /// Applies the given settings to a group that may be new, and keeps the others.
    pub async fn apply(self, group: &Group) -> Outcome {
        if self != Self::default() {
            group.set_options(self.apply_to(group.details(0).await?.settings)).await?;
        }
        Ok(())
    }

    /// Changes an existing group, and returns its settings.
    pub async fn change(self, group: &Group, name: &str, reset: bool) -> Outcome<GroupOptions> {
        if self == Self::default() && !reset {
            return Err(Failure::usage(
                "name a setting to change, such as --max-attempts 10, or pass --reset",
            ));
        }
        let before = group.details(0).await?.settings;
        for shard in 0..group.shard_count().await? {
            let info = group.describe(shard).await?;
            if info.committed.is_some() || info.in_flight + info.owed > 0 || !before.is_default() {
                let options = self.apply_to(if reset { GroupOptions::default() } else { before });
                group.set_options(options).await?;
                return Ok(options);
            }
        }
        Err(Failure::new(
            Kind::NotFound,
            format!("there is no group `{name}`; create it with `felix group create`"),
        ))
    }
}

/// The settings as flags.
pub fn show(options: GroupOptions) -> String {
    let time = |flag: &str, ms: Option<u64>| {
        ms.map(|ms| {
            format!(
                "--{flag} {}",
                if ms % 1_000 == 0 { input::show_seconds(ms / 1_000) } else { format!("{ms}ms") }
            )
        })
    };
    let flags = [
        options.ordered.then(|| "--ordered".to_owned()),
        options.block_on_dead_letter.then(|| "--block-on-dead-letter".to_owned()),
        options.max_attempts.map(|attempts| format!("--max-attempts {attempts}")),
        time("visibility", options.visibility_ms),
        time("backoff", options.backoff_ms),
        time("backoff-max", options.backoff_max_ms),
        options.is_default().then(|| "the broker's defaults".to_owned()),
    ];
    format!("settings: {}", Vec::from_iter(flags.into_iter().flatten()).join(" "))
}

/// One shard's part of `describe`, for a group that has settings or holds records back.
#[derive(Clone, Default, PartialEq, Eq, Serialize)]
pub struct Backlog {
    settings: GroupOptions,
    delayed: u64,
    next_due_ms: Option<u64>,
    blocked: u64,
    blocking_keys: Vec<BlockingKey>,
    stalled: bool,
    lacks_keys: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    blocked_by: Option<Earlier>,
    #[serde(skip_serializing_if = "Option::is_none")]
    awaited_shard: Option<u32>,
}

impl Backlog {
    pub const HEADERS: [&str; 3] = ["DELAYED", "NEXT DUE", "BLOCKED"];

    pub fn of(details: Details) -> Self {
        let Details { settings, delayed, next_due_ms, blocked, blocking_keys, stalled, lacks_keys, .. } =
            details;
        let Details { blocked_by, awaited_shard, .. } = details;
        Self {
            settings,
            delayed,
            next_due_ms,
            blocked,
            blocking_keys,
            stalled,
            lacks_keys,
            blocked_by,
            awaited_shard,
        }
    }

    pub fn cells(&self) -> [String; 3] {
        let next_due = self.next_due_ms.and_then(|ms| time(ms.saturating_mul(1_000)));
        [self.delayed.to_string(), or_dash(next_due.map(moment::show)), self.blocked.to_string()]
    }

    /// Prints the settings, the keys that block most, and any warnings. `shards` is in shard order.
    pub async fn remark(group: &Group, shards: &[Backlog]) -> Outcome {
        let Some(settings) = shards.first().map(|first| first.settings) else { return Ok(()) };
        if !settings.is_default() {
            remark(&show(settings));
        }
        let mut keys = Vec::new();
        for (shard, backlog) in shards.iter().enumerate() {
            let warnings = [
                (
                    backlog.settings != settings,
                    "the settings differ from those of shard 0; run `felix group set` again",
                ),
                (
                    backlog.stalled,
                    "the group tracks as many delayed and blocked records as it can, so newer records wait",
                ),
                (backlog.lacks_keys, "the group is ordered, but its records have no stored keys"),
            ];
            for (_, warning) in warnings.iter().filter(|(applies, _)| *applies) {
                remark(&format!("warning: shard {shard}: {warning}"));
            }
            if let Some(older) = backlog.awaited_shard {
                remark(&format!(
                    "warning: shard {shard} delivers nothing until it has read the keys of the unsettled records on shard \
                     {older}, which is unavailable or still being read"
                ));
            }
            if let Some(Earlier { shard: older, offset }) = backlog.blocked_by {
                remark(&format!(
                    "shard {shard}: a record waits for {older}/{offset}, which has the same key"
                ));
            }
            keys.extend(backlog.blocking_keys.iter().map(|key| (shard, key)));
        }
        keys.sort_by_key(|(_, key)| std::cmp::Reverse(key.blocked));
        for (shard, BlockingKey { key, offset, blocked, .. }) in keys.into_iter().take(5) {
            remark(&format!("key `{}`: {blocked} record(s) wait for {shard}/{offset}", text::escape(key)));
        }
        if settings.ordered {
            group.added_shards_warning().await?.inspect(|warning| remark(warning));
        }
        Ok(())
    }
}
