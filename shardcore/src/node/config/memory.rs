//! Divides the machine's memory among everything that a broker holds. Scope: pure functions, once at start.
//! Invariants: with default settings, all shares together fit the limit; an explicit setting is never changed; the shares
//! of durable state depend only on `memory`, so state that fitted a machine before still does.
//! The manual's configuration reference has the formula.

use super::{Config, Origin, POOL_EXTRA_BYTES, SETTINGS, Settings, Size};

const MIB: u64 = 1 << 20;
/// The part (1/n) of the limit for code, stacks, mailboxes, indexes and the allocator.
const PROCESS_PART: u64 = 20;
/// For the state of connections and subscriptions: this much, and a part (1/n) of the limit.
const SESSION_BYTES: u64 = 8 * MIB;
const SESSION_PART: u64 = 16;
/// The part (1/n) of that for subscriptions.
const SUBSCRIPTIONS_PART: u64 = 5;
/// What a connection takes, and one shard of a subscription or watch. Their data in flight is client memory.
const CONNECTION_BYTES: u64 = 64 << 10;
const SUBSCRIPTION_BYTES: u64 = 2 << 10;
/// The part (1/n) of the limit for the cache of remote objects, and again for uploads.
const OFFLOAD_PART: u64 = 32;
/// `log_memory` is halved if the log buffers would otherwise take more than this part (1/n) of the limit.
const LOG_PART: u64 = 8;
/// What a core's compaction may always take.
const COMPACTION_BYTES_MIN: u64 = 50 * MIB;
/// The client memory that a core gets before replay rings and cache values do, and the least that it ever gets.
const CLIENT_BYTES: u64 = 80 * MIB;
const CLIENT_BYTES_MIN: u64 = 32 * MIB;
/// The least that the shares of replay rings and cache values are lowered to.
const PERCENT_MIN: u64 = 5;
/// With an explicit `memory`, `cores = auto` starts a core for this much of it.
const CORE_BYTES_MIN: u64 = 64 * MIB;
/// Receive windows are lowered until this many connections get a whole one, but not below `CONN_WINDOW_MIN`.
const WINDOWS_MIN: u64 = 6;
const CONN_WINDOW_MIN: u64 = 2 * MIB;

/// One core's part of `client_memory`.
#[derive(Debug)]
pub(super) struct ClientShares {
    pub reads: u64,
    pub writes: u64,
    pub requests: u64,
    pub kafka: u64,
    pub queues: u64,
    pub windows: u64,
}

impl Config {
    /// The settings, with the defaults that depend on memory fitted to a limit of `memory_bytes`.
    pub(crate) fn fitted(&self, cores: u16, memory_bytes: u64) -> Settings {
        let defaults = SETTINGS.iter().zip(&self.origins).filter(|(_, origin)| **origin == Origin::Default);
        let defaults: Vec<_> = defaults.map(|(setting, _)| setting.key).collect();
        let (cores, mut settings) = (u64::from(cores), self.settings.clone());
        settings.fit(cores, memory_bytes, |key| defaults.contains(&key));
        let Settings { max_client_connections, max_subscriptions_total, .. } = settings;
        tracing::info!(max_client_connections, max_subscriptions_total, "client limits");
        let needed_bytes = settings.bytes_max(cores, memory_bytes);
        // Shares are whole percentages, which can cost a little of the process's reserve.
        if needed_bytes > memory_bytes + memory_bytes / 100 {
            tracing::warn!(
                needed_bytes,
                memory_bytes,
                "the memory budgets together exceed the host's or cgroup's memory; use fewer cores, or lower `memory`, \
                 `client_memory`, `max_client_connections` or `max_subscriptions_total`"
            );
        }
        settings
    }
}

impl Settings {
    /// The most cores that a limit of `memory_bytes` has room for.
    pub(crate) fn cores_that_fit(&self, memory_bytes: u64) -> u64 {
        if self.memory.0 > 0 {
            let log_bytes = self.log_memory.0 * self.storage_dirs().len() as u64;
            return (self.memory.0 / CORE_BYTES_MIN).min(memory_bytes / (CORE_BYTES_MIN + log_bytes));
        }
        let fits = |cores: &u64| {
            let mut settings = self.clone();
            settings.fit_fixed(*cores, memory_bytes, &|key| key != "log_memory" || self.has_default_log());
            let least = cores * CLIENT_BYTES + self.percent(2 * PERCENT_MIN, memory_bytes);
            settings.spare_bytes(*cores, memory_bytes) >= least
        };
        (1..=super::CORES_MAX as u64).take_while(fits).last().unwrap_or(1)
    }

    /// Divides `client_memory` among the cores and its uses.
    pub(super) fn client_shares(&self, cores: u64, memory_bytes: u64) -> ClientShares {
        let all = if self.client_memory.0 > 0 {
            self.client_memory.0
        } else {
            self.client_bytes(cores, memory_bytes)
        };
        let core = (all / cores).max(CLIENT_BYTES_MIN);
        let part = |percent: u64, bytes_max: u64| (core / 100 * percent).min(bytes_max);
        let (reads, writes, requests) = (part(20, 512 * MIB), part(20, 512 * MIB), part(15, 256 * MIB));
        let (kafka, queues) = (part(15, u64::MAX), part(15, u64::MAX));
        ClientShares {
            reads,
            writes,
            requests,
            kafka,
            queues,
            windows: core - reads - writes - requests - kafka - queues,
        }
    }

    fn fit(&mut self, cores: u64, memory_bytes: u64, is_default: impl Fn(&str) -> bool) {
        self.fit_fixed(cores, memory_bytes, &is_default);
        let subscriptions = session_bytes(memory_bytes) / SUBSCRIPTIONS_PART;
        if is_default("max_client_connections") {
            self.max_client_connections = (session_bytes(memory_bytes) - subscriptions) / CONNECTION_BYTES;
        }
        if is_default("max_subscriptions_total") {
            self.max_subscriptions_total = subscriptions / SUBSCRIPTION_BYTES;
        }
        let spare = self.spare_bytes(cores, memory_bytes);
        let clients = match self.client_memory.0 {
            0 => (spare / 3).max(cores * CLIENT_BYTES),
            bytes => bytes,
        };
        let left = spare.saturating_sub(clients) / self.percent(1, memory_bytes).max(1);
        if is_default("cache_memory_percent") {
            self.cache_memory_percent = (left * 2 / 3)
                .min(left.saturating_sub(PERCENT_MIN))
                .clamp(PERCENT_MIN, self.cache_memory_percent);
        }
        if is_default("ring_memory_percent") {
            let left =
                left.saturating_sub(self.cache_memory_percent.min(Settings::default().cache_memory_percent));
            self.ring_memory_percent = left.clamp(PERCENT_MIN, self.ring_memory_percent);
        }
        if self.client_memory.0 == 0 {
            self.client_memory = Size(self.client_bytes(cores, memory_bytes));
        }
        if ["conn_recv_window", "stream_recv_window", "preauth_max_frame_bytes"].into_iter().all(&is_default)
        {
            let window = (self.client_shares(cores, memory_bytes).windows / WINDOWS_MIN).max(CONN_WINDOW_MIN);
            let halvings = self.conn_recv_window.0.div_ceil(window).next_power_of_two().ilog2();
            self.conn_recv_window.0 >>= halvings;
            self.stream_recv_window.0 >>= halvings;
        }
    }

    /// Fits the buffers that `memory` does not cover.
    fn fit_fixed(&mut self, cores: u64, memory_bytes: u64, is_default: &dyn Fn(&str) -> bool) {
        if is_default("log_memory") && self.log_bytes(cores) > memory_bytes / LOG_PART {
            self.log_memory.0 /= 2;
        }
        let offload = (memory_bytes / OFFLOAD_PART).max(2 * self.offload_object_bytes.0);
        for (key, size) in
            [("offload_cache", &mut self.offload_cache), ("offload_memory", &mut self.offload_memory)]
        {
            if is_default(key) {
                size.0 = size.0.min(offload);
            }
        }
    }

    fn has_default_log(&self) -> bool {
        self.log_memory == Settings::default().log_memory
    }

    /// What is left for clients once replay rings and cache values have their shares.
    fn client_bytes(&self, cores: u64, memory_bytes: u64) -> u64 {
        let defaults = Settings::default();
        let percent = self.ring_memory_percent.min(defaults.ring_memory_percent)
            + self.cache_memory_percent.min(defaults.cache_memory_percent);
        let left = self.spare_bytes(cores, memory_bytes).saturating_sub(self.percent(percent, memory_bytes));
        left.max(cores * CLIENT_BYTES_MIN)
    }

    /// The memory for clients, replay rings and cache values. A share that an operator has raised does not reduce it.
    fn spare_bytes(&self, cores: u64, memory_bytes: u64) -> u64 {
        let available = match self.memory.0 {
            0 => memory_bytes.saturating_sub(self.fixed_bytes(cores, memory_bytes)),
            bytes => bytes,
        };
        let usual = Settings {
            memory: self.memory,
            storage_dir: self.storage_dir.clone(),
            data_dir: self.data_dir.clone(),
            ..Settings::default()
        };
        available
            .saturating_sub(self.state_bytes(cores, memory_bytes).min(usual.state_bytes(cores, memory_bytes)))
    }

    /// What the broker holds when every budget is spent.
    fn bytes_max(&self, cores: u64, memory_bytes: u64) -> u64 {
        let rings = match self.ring_memory.0 {
            0 => self.percent(self.ring_memory_percent, memory_bytes),
            bytes => bytes.saturating_mul(cores),
        };
        let sessions = self.max_client_connections * CONNECTION_BYTES
            + self.max_subscriptions_total * SUBSCRIPTION_BYTES;
        let shares = [
            self.fixed_bytes(cores, memory_bytes) - session_bytes(memory_bytes),
            sessions,
            self.state_bytes(cores, memory_bytes),
            self.percent(self.cache_memory_percent, memory_bytes),
            self.client_memory.0,
        ];
        shares.into_iter().fold(rings, u64::saturating_add)
    }

    fn fixed_bytes(&self, cores: u64, memory_bytes: u64) -> u64 {
        let offload =
            if self.storage_dirs().is_empty() { 0 } else { self.offload_cache.0 + self.offload_memory.0 };
        memory_bytes / PROCESS_PART + session_bytes(memory_bytes) + self.log_bytes(cores) + offload
    }

    /// The batches in flight, and the pool that holds their aligned copies.
    fn log_bytes(&self, cores: u64) -> u64 {
        cores * self.storage_dirs().len() as u64 * (2 * self.log_memory.0 + POOL_EXTRA_BYTES as u64)
    }

    /// Keys, commit state, deduplication ids, groups and compaction, all of which need a log.
    fn state_bytes(&self, cores: u64, memory_bytes: u64) -> u64 {
        if self.storage_dirs().is_empty() {
            return 0;
        }
        let percent = |percent| self.percent(percent, memory_bytes);
        percent(self.key_memory_percent) / 2 * 3
            + percent(self.group_memory_percent)
            + percent(self.compaction_memory_percent).max(cores * COMPACTION_BYTES_MIN)
    }

    fn percent(&self, percent: u64, memory_bytes: u64) -> u64 {
        (self.memory_budget(memory_bytes) / 100).saturating_mul(percent)
    }
}

fn session_bytes(memory_bytes: u64) -> u64 {
    SESSION_BYTES + memory_bytes / SESSION_PART
}

#[cfg(test)]
mod tests {
    use super::*;

    fn durable(volumes: usize) -> Settings {
        let dirs: Vec<_> = (0..volumes).map(|volume| format!("/data/{volume}")).collect();
        Settings { storage_dir: Some(dirs.join(",")), ..Settings::default() }
    }

    fn fitted(mut settings: Settings, cores: u64, memory_bytes: u64) -> Settings {
        settings.fit(cores, memory_bytes, |_| true);
        settings
    }

    #[test]
    fn the_defaults_fit_every_machine_with_all_budgets_spent() {
        for (volumes, least_mib) in [(1, 512), (2, 768), (8, 2_560)] {
            for memory_bytes in (0..200).map(|step| (least_mib + step * step * 13) * MIB) {
                let most = durable(volumes).cores_that_fit(memory_bytes);
                for cores in [1, most.div_ceil(2), most] {
                    let settings = fitted(durable(volumes), cores, memory_bytes);
                    let needed = settings.bytes_max(cores, memory_bytes);
                    assert!(needed <= memory_bytes, "{cores} cores need {needed} of {memory_bytes} bytes");
                    assert!(
                        settings.client_memory.0 >= cores * 75 * MIB,
                        "{cores} cores, {memory_bytes} bytes"
                    );
                }
            }
        }
    }

    #[test]
    fn durable_state_keeps_its_share_on_a_small_machine() {
        let limits = fitted(durable(1), 1, 512 * MIB).core_limits(1, 512 * MIB);
        let percent = (384 << 20) / 100;
        let shares = (limits.keys_bytes_max, limits.groups_bytes_max, limits.state_bytes_max);
        assert_eq!(shares, (20 * percent, 10 * percent, 5 * percent));
    }

    #[test]
    fn a_machine_with_four_gibibytes_for_each_core_keeps_the_other_defaults() {
        let settings = fitted(durable(1), 8, 32 << 30);
        let Settings { client_memory, max_client_connections, max_subscriptions_total, .. } = settings;
        assert_eq!(
            settings,
            Settings { client_memory, max_client_connections, max_subscriptions_total, ..durable(1) }
        );
    }

    #[test]
    fn the_limits_on_connections_and_subscriptions_follow_from_memory() {
        let limits = |cores, memory_bytes| {
            let settings = fitted(durable(1), cores, memory_bytes);
            (settings.max_client_connections, settings.max_subscriptions_total)
        };
        assert_eq!([limits(1, 512 * MIB), limits(8, 32 << 30)], [(512, 4_096), (26_316, 210_534)]);
        assert_eq!(limits(48, 32 << 30), limits(8, 32 << 30));
    }

    #[test]
    fn small_machines_get_the_documented_cores() {
        assert_eq!([512, 1_024, 4_096].map(|mib| durable(1).cores_that_fit(mib * MIB)), [1, 2, 8]);
    }

    #[test]
    fn explicit_settings_stay_and_raised_shares_take_nothing_from_clients() {
        let explicit = Settings { key_memory_percent: 60, client_memory: Size(100 * MIB), ..durable(1) };
        let mut settings = explicit.clone();
        settings.fit(1, 512 * MIB, |_| false);
        assert_eq!(settings, explicit);
        let clients = |settings| fitted(settings, 2, 8 << 30).client_memory;
        assert_eq!(clients(Settings { key_memory_percent: 60, ..durable(1) }), clients(durable(1)));
    }
}
