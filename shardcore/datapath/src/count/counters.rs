//! A core's metrics. Scope: one block per core, written by the core, read by the admin thread.
//! Owns: the list of metrics and their public names. Not here: how they are served (`node::metrics`).

use felix_runtime::counters::CounterWriter;

/// Whether a metric only increases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
}

macro_rules! counters {
    ($($name:ident $kind:ident $public:literal $help:literal;)*) => {
        /// One of a core's metrics.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(usize)]
        pub enum Counter { $($name,)* }

        impl Counter {
            /// All of them, in the order of their cells.
            pub const ALL: &[Counter] = &[$(Counter::$name,)*];

            /// The name without the prefix `felix_` or a counter's suffix `_total`.
            pub fn name(self) -> &'static str {
                match self { $(Counter::$name => $public,)* }
            }

            /// The help text.
            pub fn help(self) -> &'static str {
                match self { $(Counter::$name => $help,)* }
            }

            /// Whether it is a counter or a gauge.
            pub fn kind(self) -> Kind {
                match self { $(Counter::$name => Kind::$kind,)* }
            }
        }
    };
}

counters! {
    Turns Counter "broker_turns" "Turns of the core's loop.";
    BusyMicros Counter "broker_busy_microseconds" "Time that the core did not spend waiting for work.";
    CoreMoves Counter "broker_core_moves" "Shards that have moved here from another core.";
    VolumeMoves Counter "log_volume_moves" "Logs that have moved to another volume.";
    QuorumTimeouts Counter "quorum_timeouts" "Times a leader stopped serving for lack of a majority.";
    QuorumLostPower Counter "quorum_lost_power" "Promotions after a majority of a shard's replicas lost power.";
    FramesIn Counter "broker_frames" "Frames read on authenticated streams.";
    PublishRequests Counter "publish_requests" "Publishes received.";
    PublishBundles Counter "publish_bundles" "Bundle frames received, each of which carries several publishes.";
    PublishesBundled Counter "publish_bundled" "Publishes received in bundle frames.";
    PublishRecords Counter "publish_records" "Records in the publishes received.";
    PublishBytes Counter "publish_bytes" "Payload bytes in the publishes received.";
    JsonPublishes Counter "broker_json_publishes" "Publishes received as JSON.";
    PublishesWritten Counter "publish_written" "Publishes appended.";
    PublishesRefused Counter "publish_refused" "Publishes refused with nothing written.";
    PublishesDropped Counter "publish_dropped" "Fire-and-forget publishes refused without notifying the client.";
    PublishesShed Counter "publish_shed" "Fire-and-forget publishes dropped at a full shard because shed is on.";
    PublishesUnknown Counter "publish_unknown" "Publishes with an unknown outcome because the write failed or timed out.";
    PublishesExpired Counter "publish_expired" "Acked publishes that timed out waiting for a full shard.";
    PublishesBounced Counter "publish_bounced" "Publishes returned to the sending core because the shard was full or had moved.";
    PublishesParked Gauge "broker_ingress_queue_depth" "Publishes waiting for their shard.";
    CrossCorePublishes Counter "broker_cross_core_publishes" "Publishes sent to another core of this node.";
    Requests Counter "requests" "Cache, counter, group and log requests received.";
    RequestsRefused Counter "requests_refused" "Cache, counter, group and log requests refused.";
    RequestsWaiting Gauge "requests_unanswered" "Cache, counter, group and log requests in flight.";
    CacheShards Gauge "cache_shards" "Cache shards served.";
    CacheKeys Gauge "cache_keys" "Cache keys that have a value.";
    CacheBytes Gauge "cache_memory_bytes" "Memory used by cache keys, values and counters.";
    DedupIds Gauge "dedup_ids" "Deduplication ids that leaders and followers remember.";
    DedupWindowsShortened Gauge "dedup_windows_shortened" "Shards that have evicted or lost ids before the end of their deduplication window.";
    ShardsUnread Gauge "shards_unread" "Shards whose cache, counter or group log cannot be read.";
    Groups Gauge "groups" "Consumer groups in memory.";
    GroupPolls Gauge "group_polls_waiting" "Group polls waiting for records or for a disk read.";
    GroupRecordsLost Counter "group_records_lost" "Records that retention removed before a consumer group finished them.";
    GroupDeadLettersLost Counter "group_dead_letters_lost" "Dead letters that retention removed.";
    GroupRewinds Counter "group_rewinds" "Times a consumer group was found past the end of a shard's log and moved back.";
    GroupsExpired Counter "groups_expired" "Consumer groups deleted from a shard after `group_expiry_seconds` without use.";
    GroupRosters Gauge "groups_with_members" "Consumer groups that have leased members.";
    GroupMembers Gauge "group_members" "Leased members of consumer groups.";
    Watches Gauge "cache_watches" "Active cache watches.";
    WatchesLagged Counter "cache_watches_lagged" "Watches that ended because they did not keep up.";
    EventFrames Counter "delivered_frames" "Event frames written.";
    EventChunks Counter "delivered_chunks" "Buffers of event frames handed to QUIC.";
    EventBytes Counter "delivered_bytes" "Bytes of event frames written.";
    SubscribeDropped Counter "subscribe_dropped" "Records skipped for subscribers that did not keep up.";
    Subscriptions Gauge "sub_active" "Live subscriptions.";
    SubscriberDisconnects Counter "subscriber_disconnect" "Subscriptions that ended.";
    Connections Gauge "connections" "Open connections.";
    ConnectionsRefused Counter "quic_connections_refused" "Connection attempts refused.";
    HandshakeFailures Counter "quic_handshake_failures" "Connections that ended before they were established.";
    AuthAccepted Counter "auth_accepted" "Streams authenticated.";
    AuthRefused Counter "auth_refused" "Streams that failed authentication.";
    AuthTimeouts Counter "quic_auth_timeout" "Connections that did not authenticate in time.";
    StreamsRefused Counter "streams_refused" "Streams beyond preauth_max_streams_per_conn.";
    FramesGivenUp Counter "frames_given_up" "Partial frames dropped for lack of memory.";
    ReadMemoryBytes Gauge "client_read_memory_bytes" "Memory held by pages and large responses that clients have not received yet.";
    WriteMemoryBytes Gauge "client_write_memory_bytes" "Memory held by large frames that are arriving, and by incomplete publishes.";
    MemoryWaiters Gauge "client_memory_waiters" "Subscriptions, requests and publishers that wait their turn for memory.";
    SubscriptionsParked Counter "subscriptions_parked" "Times a stalled subscription gave up its records for lack of memory, to read them again later.";
    StalledStreamsReset Counter "stalled_streams_reset" "Streams that were reset because their client read nothing while memory was short.";
    ProtocolViolations Counter "protocol_violations" "Frames that broke the protocol.";
    Datagrams Counter "udp_datagrams" "Datagrams received.";
    UdpDrops Counter "udp_drops" "Datagrams that the kernel dropped at the core's sockets, mostly for lack of buffer space.";
    UdpSegmentationFailures Counter "udp_segmentation_failures" "Segmented sends that a route rejected, after which its host gets single datagrams for a while.";
    StrayDatagrams Counter "udp_stray_datagrams" "Datagrams passed to the core that owns their connection.";
    PeerStrayDatagrams Counter "peer_stray_datagrams" "Datagrams from other brokers that reached the wrong core.";
    PeerDiscardedDatagrams Counter "peer_discarded_datagrams" "Stray datagrams from other brokers that were dropped because their core was too far behind.";
    PeerSharedPortLinks Gauge "peer_shared_port_links" "Links that share one UDP flow, because replies to the core's own port were blocked.";
    PeerLinksUp Gauge "peer_links_up" "Links to other brokers that are connected.";
    PeerLinksDown Gauge "peer_links_down" "Links to other brokers that are needed but not connected.";
    PeerLinkFailures Counter "peer_link_failures" "Links to other brokers that failed after they were up.";
    PeerRejections Counter "peer_rejections" "Peer connections rejected for their certificate, version or frames.";
    PeerSentBytes Counter "peer_sent_bytes" "Bytes of frames sent to other brokers.";
    PeerReceivedBytes Counter "peer_received_bytes" "Bytes of frames received from other brokers.";
    PeerBacklogBytes Gauge "peer_backlog_bytes" "Bytes waiting to be sent to other brokers.";
    Forwards Counter "broker_forwards" "Forwards sent to a shard's owner: one per cache request, publish or run of small publishes.";
    ForwardsReceived Counter "broker_forwards_received" "Forwards received from other brokers.";
    ForwardsLost Counter "broker_forwards_lost" "Forwards with an unknown outcome because their link failed.";
    KafkaConnections Gauge "kafka_connections" "Open Kafka connections.";
    KafkaClosed Counter "kafka_closed" "Kafka connections closed for a failed login, a bad request or a stall.";
    KafkaProduceRecords Counter "kafka_produce_records" "Records in valid Kafka batches.";
    KafkaProduceBytes Counter "kafka_produce_bytes" "Uncompressed bytes of those records.";
    KafkaFetchRecords Counter "kafka_fetch_records" "Records sent to Kafka clients.";
    KafkaFetchBytes Counter "kafka_fetch_bytes" "Bytes of record batches sent to Kafka clients.";
    KafkaGroups Gauge "kafka_groups" "Kafka consumer groups in memory.";
    RingBytes Gauge "ring_bytes" "Bytes held in replay rings.";
    Shards Gauge "shards" "Shards served.";
    LogReadErrors Counter "log_read_errors" "Log reads that failed or found damage.";
    LogRepairedSegments Counter "log_repaired_segments" "Damaged segments that were replaced with sound copies.";
    LogScrubbedBytes Counter "log_scrubbed_bytes" "Bytes of batches that the scrub has found intact.";
    LogLostRecords Counter "log_lost_records" "Records that became a gap, because they were damaged on every replica.";
    LogRounds Counter "log_rounds" "Rounds of the commit file: each is one write and sync for all shards of the core.";
    LogRoundBytes Counter "log_round_bytes" "Bytes written in commit rounds.";
    LogRoundPieces Counter "log_round_pieces" "Pieces written in commit rounds.";
    LogRoundMicros Counter "log_round_microseconds" "Total time spent writing commit rounds.";
    LogDirect Counter "log_direct_writes" "Writes straight to segments.";
    LogDirectBytes Counter "log_direct_bytes" "Bytes written straight to segments.";
    LogDirectMicros Counter "log_direct_microseconds" "Total time spent writing straight to segments.";
    LogSpilledBytes Counter "log_spilled_bytes" "Bytes copied from the commit file to segments.";
    LogFlushes Counter "log_flushes" "Syncs of logs that acknowledge before they sync.";
    LogRetired Counter "log_segments_retired" "Segments removed by retention, compaction or with their stream.";
    LogRetiredBytes Counter "log_segments_retired_bytes" "File bytes of removed segments.";
    LogCompactedBytes Counter "log_compacted_bytes" "Bytes rewritten by compaction.";
    LogCompactedSegments Counter "log_compacted_segments" "Segments removed by compaction.";
    LogCompactionPasses Counter "log_compaction_passes" "Completed passes over the logs of compacted streams.";
    LogCompactionFailures Counter "log_compaction_failures" "Such passes that failed for lack of space or a disk error.";
    LogCompactionBacklogBytes Gauge "log_compaction_backlog_bytes" "New bytes of the compacted streams that have enough of them for a pass.";
    LogsCompacting Gauge "log_compacting" "Logs that need compaction.";
    LogOverdueEver Counter "log_disk_slow" "Disk operations that took more than 5 s.";
    LogOverdue Gauge "log_disk_unanswered" "Disk operations outstanding for at least 5 s.";
    PublishCopiedBytes Counter "publish_copied_bytes" "Published bytes that were copied into a log batch, instead of being stored where they arrived.";
    PublishHashedBytes Counter "publish_hashed_bytes" "Published bytes that were hashed to recognize a retry, because no checksum served as the digest.";
    LogReadBytes Counter "log_read_bytes" "Bytes read from segments.";
    LogTroubles Counter "log_disk_errors" "Disk operations that failed.";
    LogMemoryBytes Gauge "log_waiting_bytes" "Bytes waiting to reach their segments.";
    LogSettleP50 Gauge "log_settle_p50_microseconds" "Median time from append to settlement.";
    LogSettleP99 Gauge "log_settle_p99_microseconds" "99th percentile of the time from append to settlement.";
    LogSyncP50 Gauge "log_sync_p50_microseconds" "Median duration of durable writes and syncs.";
    LogSyncP99 Gauge "log_sync_p99_microseconds" "99th percentile duration of durable writes and syncs.";
    LogWriteBatchesP50 Gauge "log_write_batches_p50" "Median batches per durable write; a low value under load means that disk latency is the limit.";
    LogWriteBatchesP99 Gauge "log_write_batches_p99" "99th percentile of batches per durable write.";
    LogWriteBytesP50 Gauge "log_write_bytes_p50" "Median bytes per durable write.";
    LogCommitBytes Gauge "log_commit_bytes" "Total size of the commit slots.";
    LogCommitUsedBytes Gauge "log_commit_used_bytes" "Bytes of the commit file that are still needed.";
    LogSlotsReady Gauge "log_commit_slots_ready" "Commit slots ready for reuse.";
    LogSlotsAside Gauge "log_commit_slots_aside" "Commit slots set aside because they could not be copied to segments.";
    LogPooled Gauge "log_pooled_segments" "Spare segment files.";
    LogPoolBytes Gauge "log_pooled_bytes" "Bytes in spare segment files.";
    LogSegments Gauge "log_segments" "Segments of the logs open on this core.";
    LogDiskBytes Gauge "log_disk_bytes" "File bytes of the segments of open logs.";
    LogsOpen Gauge "log_open" "Logs open on this core.";
    LogFreeBytes Gauge "log_disk_free_bytes" "Bytes free on the fullest volume.";
    LogWritable Gauge "log_writable" "1 while every volume has space and can create log files.";
    MailDepth Gauge "mailbox_depth" "Messages waiting for room in a mailbox.";
}

/// A core's handle for writing its metrics.
#[derive(Debug)]
pub struct CoreCounters(CounterWriter);

impl CoreCounters {
    /// Writes into `block`, which has `Counter::ALL.len()` cells, or `kafka::CELLS` on a core with that listener.
    pub fn new(block: CounterWriter) -> CoreCounters {
        CoreCounters(block)
    }

    /// Adds to a counter.
    pub fn add(&self, counter: Counter, by: u64) {
        self.0.add(counter as usize, by);
    }

    /// Adds one to a cell of [`super::kafka`].
    pub(crate) fn add_kafka(&self, cell: usize) {
        self.0.add(cell, 1);
    }

    /// Sets a gauge.
    pub fn set(&self, counter: Counter, to: u64) {
        self.0.set(counter as usize, to);
    }

    /// The current value.
    pub fn get(&self, counter: Counter) -> u64 {
        self.0.get(counter as usize)
    }
}
