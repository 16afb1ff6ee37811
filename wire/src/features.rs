//! Feature bits: two 32-bit words exchanged in `auth` and `auth_ok`.
//! Owns: the bits, and the rule that the second word counts only with the marker `EXTENDED` in the first.
//! Invariants: no private bit is added or changed. A new extension raises [`PRIVATE_VERSION`] instead.
//! Not here: what a broker serves, and to whom (the session decides).

use std::ops::BitOr;

/// The newest version of the private extensions. Version 1 is the private bits of [`Features`].
pub const PRIVATE_VERSION: u32 = 1;

/// A set of feature bits, both words.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Features {
    /// First word (`client_features`, `server_features`).
    pub lo: u32,
    /// Second word (`client_features_hi`, `server_features_hi`).
    pub hi: u32,
}

macro_rules! feature_bits {
    ($($(#[$doc:meta])* $name:ident = ($lo:literal, $hi:literal);)*) => {$(
        $(#[$doc])*
        pub const $name: Self = Self { lo: $lo, hi: $hi };
    )*};
}

impl Features {
    feature_bits! {
        /// No bit.
        NONE = (0, 0);
        /// Serves `topology`.
        TOPOLOGY = (0x0000_0001, 0);
        /// Reads `not_leader`.
        REDIRECT = (0x0000_0002, 0);
        /// Serves `cache_delete`.
        CACHE_DELETE = (0x0000_0004, 0);
        /// Serves `group_poll`, `group_ack`, `group_nack`.
        CONSUMER_GROUP = (0x0000_0008, 0);
        /// Serves `group_dead_letters`, `group_discard`, `group_redrive`.
        GROUP_DEAD_LETTERS = (0x0000_0010, 0);
        /// Serves `stream_shards`.
        STREAM_SHARDS = (0x0000_0020, 0);
        /// Serves `cache_watch`.
        CACHE_WATCH = (0x0000_0040, 0);
        /// Serves `retained` on `cache_watch`.
        CACHE_WATCH_RETAINED = (0x0000_0080, 0);
        /// Serves `counter_add`, `counter_get`.
        COUNTERS = (0x0000_0100, 0);
        /// Serves `producer_init` and idempotent publishes.
        IDEMPOTENT_PRODUCER = (0x0000_0200, 0);
        /// Serves `cache_shards`.
        CACHE_SHARDS = (0x0000_0400, 0);
        /// Reads `code`, `retry`, `detail` on errors.
        ERROR_CODES = (0x0000_0800, 0);
        /// Reads `shard_moved`.
        SHARD_MOVED = (0x0000_1000, 0);
        /// A broker answers unknown requests with `unsupported`; a client reads that response.
        UNSUPPORTED = (0x0000_2000, 0);
        /// Reads the refusal reason `sequence_reused`.
        SEQUENCE_REUSED = (0x0000_4000, 0);
        /// Acks come in order under a granted `publish_window`.
        PUBLISH_PIPELINE = (0x0000_8000, 0);
        /// Serves `commit`, `state_get`.
        ATOMIC_COMMIT = (0x0001_0000, 0);
        /// The publish window is per stream, not per connection.
        STREAM_PUBLISH_WINDOW = (0x0002_0000, 0);
        /// Serves `shard_owners`.
        SHARD_OWNERS = (0x0004_0000, 0);
        /// Wants every ack after the write, with its offset.
        ACK_ON_COMMIT = (0x0008_0000, 0);
        /// Serves `consumer` and `reclaim` on `group_poll`.
        GROUP_CONSUMER = (0x0010_0000, 0);
        /// Reads `subscription_lagged`.
        SUBSCRIPTION_LAGGED = (0x0020_0000, 0);
        /// Reads `skipped_before` on group records.
        GROUP_SKIPPED = (0x0040_0000, 0);
        /// Reads `publisher` on group records.
        GROUP_PUBLISHER = (0x0080_0000, 0);
        /// Serves `group_seek`, `group_describe`, `group_delete`.
        GROUP_ADMIN = (0x0100_0000, 0);
        /// Serves `cache_put_if`, `cache_delete_if`; reads `version` on `cache_value`.
        CACHE_CONDITIONAL = (0x0200_0000, 0);
        /// Serves `offset_for_time`; reads `timestamp_micros` on group records.
        RECORD_TIMESTAMPS = (0x0400_0000, 0);
        /// Serves `group_extend`, `group_dead_letter`, claim control on nack and poll.
        GROUP_CLAIM_CONTROL = (0x0800_0000, 0);
        /// Serves `publish_if` and `expected_offset` on `commit`.
        PUBLISH_CONDITIONAL = (0x1000_0000, 0);
        /// Serves `stream_read`.
        STREAM_READ = (0x2000_0000, 0);
        /// Serves `queue_capacity` on `subscribe`.
        SUBSCRIBE_QUEUE = (0x4000_0000, 0);
        /// Marker: the second word is present and is read.
        EXTENDED = (0x8000_0000, 0);
        /// Serves `shard_inspect`, `subscriptions_list`.
        INSPECT = (0, 0x0000_0001);
        /// Reads `stream_deleted`.
        STREAM_DELETED = (0, 0x0000_0002);
        /// Serves `publish_width` and checks keyed publishes against it.
        PUBLISH_WIDTH = (0, 0x0000_0004);
        /// Serves `shard` on publish, commit and state requests.
        EXPLICIT_SHARD = (0, 0x0000_0008);
        /// Private, brokers only: the cluster accepts Kafka clients, which map keys to other shards.
        KAFKA_ENABLED = (0, 0x0000_0080);
        /// Private: reads timed event frames (`client::timed`), and serves `filter` on `subscribe`. Needs `POSITIONS`,
        /// `RECORD_METADATA` and the flag `EVENT_SKIPPED`.
        TIMED_EVENTS = (0, 0x0000_0100);
        /// Private: serves publish bundles (`client::bundle`) and adds `bundle_window` to `auth_ok`. Needs `BINARY_MESSAGES`.
        PUBLISH_BUNDLES = (0, 0x0000_0200);
        /// Private: `identity` in `auth` keeps the callers of a connection apart. A broker sends it only in response to
        /// that member.
        SHARED_CONNECTIONS = (0, 0x0000_0400);
        /// Private: reads compressed frames (`client::compressed`) with this codec. Needs `BINARY_MESSAGES`.
        LZ4 = (0, 0x0000_0800);
        /// Private: as `LZ4`.
        ZSTD = (0, 0x0000_1000);
        /// Private: serves `writer` on `publish_if`.
        EXCLUSIVE_WRITER = (0, 0x0000_2000);
        /// Private, brokers only: tagged cache writes, deduplication ids and delays are accepted.
        QUEUES_ENABLED = (0, 0x0000_4000);
        /// Private: group settings, reasserted claims, delays, deduplication ids and idempotent cache writes. It adds the
        /// extensions `group_claims` and `group_details`, and `holder` on `group_poll`.
        QUEUES = (0, 0x0000_8000);
        /// Private, clients only: a stream may go unread whatever the sizes of its QUIC frames, so the broker need not
        /// split them.
        BACKLOG_SAFE = (0, 0x0001_0000);
        /// Private: reads annotated frames (`client::annotated`). Needs `BINARY_MESSAGES` and `LARGE_READS`.
        RECORD_METADATA = (0, 0x0002_0000);
        /// Private, brokers only: annotated publishes are accepted.
        METADATA_ENABLED = (0, 0x0004_0000);
        /// Private: serves `counter_delete`, with the fields of `counter_get`. Its `counter_value` has the last sum.
        COUNTER_DELETE = (0, 0x0008_0000);
        /// Private: `cores` and `core` in `auth_ok`, `core` in `shard_owners_view` entries.
        CORE_HINTS = (0, 0x0100_0000);
        /// Private: events of in-memory streams carry offsets, which restart when `boot` in `subscribed` changes. It also
        /// adds `durable` to `stream_shards_view`, and `incarnation` to `subscribed` and `cache_watch_started`.
        POSITIONS = (0, 0x0200_0000);
        /// Private: the requests of one stream are answered in the order they were read, so that many may be in flight.
        /// An `error` belongs to the oldest request. Publish acks are ordered separately.
        ORDERED_ANSWERS = (0, 0x0400_0000);
        /// Private: serves `producer_id` and `sequence` on `counter_add` and `commit`. A bad sequence gets `publish_refused`.
        NUMBERED_WRITES = (0, 0x0800_0000);
        /// Private: reads frames with the flags `Flags::BINARY_MESSAGE`, and answers a request in the form it came in.
        BINARY_MESSAGES = (0, 0x1000_0000);
        /// Private: serves `group_join`, `group_heartbeat`, `group_leave`, `group_members`, and `lease` on polls and
        /// settlements.
        GROUP_LEASES = (0, 0x2000_0000);
        /// Private: serves the extension `group_status` and `name@incarnation` as the stream of a group request.
        GROUP_STATUS = (0, 0x0010_0000);
        /// Private: `stream_read` returns a record that is too large for JSON as a binary `group_records` page.
        LARGE_READS = (0, 0x0020_0000);
        /// Private: serves `shard_stats` and `stream_trim`.
        STREAM_EXTENT = (0, 0x0040_0000);
        /// Private: `growth` in `stream_shards_view`. A client that offers it follows a stream that gains shards.
        /// The subscriptions of other clients end with `stale_width`.
        SHARD_GROWTH = (0, 0x0080_0000);
        /// Private: serves `count` on `group_ack`, which atomically acks up to 1,000 consecutive records and ignores those
        /// that are already settled.
        GROUP_RANGES = (0, 0x4000_0000);
        /// Private: serves `group_list` and `key_list`.
        LISTINGS = (0, 0x8000_0000);
    }

    /// Every public bit, without the marker.
    pub const KNOWN: Self = Self { lo: 0x7fff_ffff, hi: 0x0000_000f };
    /// The private bits that the SDK always offers. It adds its codecs, and `SHARED_CONNECTIONS` if it shares connections.
    pub const SDK: Self = Self { lo: 0, hi: 0xfffb_a300 };

    /// The set a peer announced. The second word counts only when the first has the marker; absent words are
    /// empty. The marker itself is not part of the result.
    #[must_use]
    pub const fn announced(lo: Option<u32>, hi: Option<u32>) -> Self {
        let lo = match lo {
            Some(lo) => lo,
            None => 0,
        };
        let hi = match hi {
            Some(hi) if lo & Self::EXTENDED.lo != 0 => hi,
            _ => 0,
        };
        Self { lo: lo & !Self::EXTENDED.lo, hi }
    }

    /// The two words that announce this set to a peer. The second word is written only if it is not zero and
    /// `peer_reads_hi`, and the marker is set exactly when it is written.
    #[must_use]
    pub const fn words(self, peer_reads_hi: bool) -> (u32, Option<u32>) {
        let lo = self.lo & !Self::EXTENDED.lo;
        if self.hi != 0 && peer_reads_hi { (lo | Self::EXTENDED.lo, Some(self.hi)) } else { (lo, None) }
    }

    /// True when every bit of `other` is set here.
    #[must_use]
    pub const fn contains(self, other: Self) -> bool {
        self.lo & other.lo == other.lo && self.hi & other.hi == other.hi
    }

    /// Bits of either set.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self { lo: self.lo | other.lo, hi: self.hi | other.hi }
    }

    /// Bits of both sets.
    #[must_use]
    pub const fn intersection(self, other: Self) -> Self {
        Self { lo: self.lo & other.lo, hi: self.hi & other.hi }
    }

    /// Bits of this set that `other` lacks.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self { lo: self.lo & !other.lo, hi: self.hi & !other.hi }
    }
}

impl BitOr for Features {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        self.union(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_second_word_counts_only_with_the_marker() {
        let with = Features::announced(Some(0x8000_0001), Some(0xf));
        assert_eq!(with, Features { lo: 1, hi: 0xf });
        assert_eq!(Features::announced(Some(1), Some(0xf)), Features::TOPOLOGY);
        assert_eq!(Features::announced(None, Some(0xf)), Features::NONE);
    }

    #[test]
    fn the_marker_is_written_exactly_with_the_second_word() {
        let set = Features::TOPOLOGY | Features::CORE_HINTS;
        assert_eq!(set.words(true), (0x8000_0001, Some(0x0100_0000)));
        assert_eq!(set.words(false), (1, None));
        assert_eq!(Features::TOPOLOGY.words(true), (1, None));
    }
}
