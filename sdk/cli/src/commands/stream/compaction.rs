//! The compaction flags of `felix stream create` and `felix stream set`.

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use felix_control::{Cleanup, CleanupPolicy, Retention, Stream};
use felix_process::input::{self, TimeUnit};
use felix_sdk_tools::failure::Kind;
use felix_wire::routing::{Partitioner, Partitioners};

use super::{Failure, Outcome};

#[derive(Clone, Debug, Default, Args)]
pub(super) struct CompactionArgs {
    /// Keep only the latest record of each key. Retention then applies only if you set a limit
    #[arg(long)]
    pub compact: bool,
    /// How long a null value outlives the older records of its key [default: 1d]
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    tombstone_retention: Option<u64>,
    /// Keep every record of a compacted stream for at least this long [default: 0s]
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    compact_min_lag: Option<u64>,
    /// Compact a record after this long, even if little has been written [default: 1d]
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    compact_max_lag: Option<u64>,
    /// How producers choose a key's shard in a compacted stream, which refuses keys that are placed otherwise. `felix` is
    /// for native clients, and `any` checks nothing [default: that of the first producer]
    #[arg(long, value_name = "NAME", value_parser = partitioner())]
    partitioner: Option<Partitioners>,
}

fn partitioner() -> impl TypedValueParser<Value = Partitioners> {
    PossibleValuesParser::new(Partitioner::ALL.map(Partitioner::name))
        .map(|name| Partitioner::ALL.into_iter().filter(|one| one.name() == name).collect::<Partitioners>())
}

fn milliseconds(text: &str) -> Result<u64, String> {
    input::duration(text).and_then(|_| TimeUnit::Milliseconds.count(text))
}

impl CompactionArgs {
    pub fn is_given(&self) -> bool {
        self.compact || self.names_time() || self.partitioner.is_some()
    }

    fn names_time(&self) -> bool {
        self.tombstone_retention.or(self.compact_min_lag).or(self.compact_max_lag).is_some()
    }

    /// The requested cleanup, with unset fields taken from `held`. `names_limit` says whether a retention flag was given,
    /// and `stops` whether --no-compact was.
    ///
    /// # Errors
    /// `Usage` for times that would have no effect.
    pub fn cleanup(&self, held: Cleanup, names_limit: bool, stops: bool) -> Outcome<Cleanup> {
        let CompactionArgs { compact, tombstone_retention, compact_min_lag, compact_max_lag, partitioner } =
            *self;
        let policy = match held.policy {
            _ if stops => CleanupPolicy::Delete,
            CleanupPolicy::Delete if !compact => CleanupPolicy::Delete,
            _ if names_limit => CleanupPolicy::CompactDelete,
            CleanupPolicy::Delete => CleanupPolicy::Compact,
            policy => policy,
        };
        if !policy.compacts() && self.names_time() {
            return Err(Failure::usage("the times of compaction apply only to streams with --compact"));
        }
        if !policy.compacts() && partitioner.is_some() {
            return Err(Failure::usage("--partitioner applies only to streams with --compact"));
        }
        Ok(Cleanup {
            partitioners: partitioner.unwrap_or(held.partitioners),
            policy,
            tombstone_retention_ms: tombstone_retention.or(held.tombstone_retention_ms),
            min_lag_ms: compact_min_lag.or(held.min_lag_ms),
            max_lag_ms: compact_max_lag.or(held.max_lag_ms),
        })
    }
}

/// The limits that stay unless a flag names them. Turning compaction on or off never lets another limit take effect.
pub(super) fn kept_limits(held: Option<&Stream>, cleanup: Cleanup) -> Retention {
    let only_compacts = Cleanup { policy: CleanupPolicy::Compact, ..cleanup };
    match held {
        Some(held) => held.active_retention(),
        None if cleanup.policy == CleanupPolicy::CompactDelete => only_compacts.active(Retention::default()),
        None => Retention::default(),
    }
}

/// # Errors
/// The cluster cannot store the requested partitioner yet.
pub(super) fn check_applied(stream: &Stream, requested: Cleanup) -> Outcome {
    if requested.policy.compacts()
        && !requested.partitioners.is_empty()
        && stream.cleanup.partitioners.is_empty()
    {
        let message =
            "--partitioner has no effect yet; upgrade all servers, then run `felix cluster upgrade finish`";
        return Err(Failure::new(Kind::Conflict, message));
    }
    Ok(())
}

/// The policy and its times, for people.
pub(super) fn describe(cleanup: Cleanup) -> String {
    let time = |ms: Option<u64>, default: u64| match ms.unwrap_or(default) {
        Retention::UNLIMITED.. => "none".to_owned(),
        ms if ms > 0 && ms % 1_000 == 0 => input::show_seconds(ms / 1_000),
        ms => format!("{ms}ms"),
    };
    format!(
        "{} (tombstone retention {}, min lag {}, max lag {}, partitioner {})",
        cleanup.policy.as_kafka(),
        time(cleanup.tombstone_retention_ms, Cleanup::DAY_MS),
        time(cleanup.min_lag_ms, 0),
        time(cleanup.max_lag_ms, Cleanup::DAY_MS),
        cleanup.partitioners,
    )
}
