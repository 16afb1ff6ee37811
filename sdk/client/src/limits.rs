//! Every bound and deadline of the client, each with its reason. Scope: per process.
//! Owns: constants only.
//! Not here: the bounds of the protocol itself (felix-wire `limits`).

use std::time::Duration;

use felix_wire::limits::{FRAME_PAYLOAD_MAX, KEY_LEN_MAX, NAME_LEN_MAX, SHARED_STREAMS_MIN};

/// Timeout for connecting to one address.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for the response to one request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for the oldest unacknowledged publish on a stream.
pub const ACK_TIMEOUT: Duration = Duration::from_secs(30);

/// How long `not_found` is retried, because a new stream takes a moment to reach the brokers.
pub const NOT_FOUND_PATIENCE: Duration = Duration::from_secs(3);

/// How long a publish that was refused with nothing written is retried.
pub const RETRY_REFUSED: Duration = Duration::from_secs(5);

/// How long an idempotent publish is retried after it was queued. Longer than a broker takes to restart.
pub const RETRY_IDEMPOTENT: Duration = Duration::from_secs(60);

/// Batches in flight per producer and shard. The shard remembers this many, so any of them can be retried.
pub const PRODUCER_BATCHES_MAX: u64 = 64;

/// Minimum time allowed for one attempt, even near the retry deadline.
pub const ATTEMPT_MIN: Duration = Duration::from_secs(1);

/// How many times longer `not_found` is retried for a stream that existed before, because a restarted broker must
/// first load the catalog.
pub const KNOWN_BEFORE_FACTOR: u32 = 10;

/// Timeout for one call to a token provider.
pub const TOKEN_PROVIDER_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause before calling a token provider again after a failure.
pub const TOKEN_REFRESH_PAUSE: Duration = Duration::from_secs(5);

/// Delay between connection attempts to different addresses, so that an unresponsive address costs little.
pub const DIAL_STAGGER: Duration = Duration::from_millis(250);

/// Delay before starting a second handshake alongside one that got no response.
pub const DIAL_AGAIN: Duration = Duration::from_secs(1);

/// How long a running subscription, watch or consumer waits for a valid token before it fails.
pub const IDENTITY_PATIENCE: Duration = Duration::from_secs(30);

/// The same wait once the token is revoked. A revocation also voids the tokens that are issued later in the same second.
pub(crate) const REVOKED_PATIENCE: Duration = Duration::from_secs(3);

/// Pause before retrying an unreachable shard owner.
pub const OWNER_PAUSE: Duration = Duration::from_secs(30);

/// Brokers that a client watches for failovers. One of them survives the two failures that five replicas tolerate.
pub(crate) const BROKERS_WATCHED: usize = 3;
/// How long one attempt waits for a connection to a leader. Below `ATTEMPT_MIN`, so that the error names the cause.
pub(crate) const LEADER_DIAL_WAIT: Duration = Duration::from_millis(800);
/// Streams and caches that are looked up concurrently after a failover.
pub(crate) const LOOKUPS_MAX: usize = 32;
/// How long a deposed leader's responses are still awaited, since they tell whether a write was stored.
pub(crate) const DEPOSED_GRACE: Duration = Duration::from_millis(20);
/// The same for a write that cannot be repeated, and then again for the deposed leader to show that it is running.
pub(crate) const UNREPEATABLE_GRACE: Duration = Duration::from_millis(250);
/// How long a running broker may take to pass such a write on to its successor.
pub(crate) const HANDOVER_GRACE: Duration = Duration::from_secs(5);
/// Initial delay between attempts to use a new leader, which may learn of its appointment after the client does.
pub(crate) const FAILOVER_RETRY: Duration = Duration::from_millis(10);

/// Maximum redirects followed for one request.
pub const REDIRECT_HOPS_MAX: usize = 3;

/// Initial delay between attempts to reach a broker.
pub const BACKOFF_FIRST: Duration = Duration::from_millis(50);
/// Maximum delay between attempts to reach a broker.
pub const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Idle time before the client sends a PING.
pub const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Silence after which a connection is considered lost.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(6);

/// Largest datagram probed. Ten of them fit in one segmented send.
pub const MTU_UPPER_BOUND: u16 = 6_500;
/// Datagram size until the path is known; every network carries it.
pub const MTU_INITIAL: u16 = 1_200;

/// Unread bytes that one stream of an ordinary connection may hold.
pub const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// The same on the home connection. A subscription to 128 shards can afford this much for each by default.
pub(crate) const HOME_WINDOW_BYTES: u32 = 256 << 10;
/// The period over which traffic is measured to choose its connection.
pub(crate) const TRAFFIC_PERIOD: Duration = Duration::from_secs(1);
/// A shard's events or a handle's requests are busy above this much in a period. The home window passes that even with a
/// round trip of 400 ms.
pub(crate) const BUSY_BYTES: u64 = 512 << 10;
/// What a request counts as besides its bytes, so that about a thousand in a period are busy.
pub(crate) const MESSAGE_BYTES: u64 = 512;
/// A subscription is bulk above this much in a period, which takes a few percent of a broker's core.
pub(crate) const BULK_BYTES: u64 = 32 << 20;
/// A subscription that starts this many records before the end of a durable shard is a replay.
pub(crate) const REPLAY_RECORDS: u64 = 1_024;
/// So is one with this much left to read. The broker reads ahead, so a move costs it about 1 MiB of repeated reads.
pub(crate) const REPLAY_BYTES: u64 = 16 << 20;
/// `REPLAY_RECORDS` for a subscription with a filter. Its window does not hold back the scan, so the broker would have sent
/// the matches of a shorter history before the move, and would then send them again.
pub(crate) const FILTERED_REPLAY_RECORDS: u64 = 128 * REPLAY_RECORDS;
/// Traffic returns to the home connection once it has been light for this long. Another connection then closes.
pub(crate) const PATH_QUIET: Duration = Duration::from_secs(10);
/// The windows for subscriptions that cannot afford that much for each shard. quinn gives all streams of a connection the
/// same window, so each size takes its own connections.
pub(crate) const NARROW_WINDOWS: [u32; 4] = [1 << 20, 256 << 10, 64 << 10, 16 << 10];
/// Unread bytes of a connection without subscriptions. Each subscription adds to it, so all of them may be paused and
/// another stream still has room.
pub const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// Bytes written and not yet acknowledged by the transport, per connection.
pub const SEND_WINDOW_BYTES: u64 = 8 << 20;
/// Subscriptions per connection. Beyond this the client opens another connection.
pub const EVENT_STREAMS_PER_CONNECTION: u32 = 1_024;
/// Event streams that the broker may open per connection, with headroom for streams that have just ended.
pub const EVENT_STREAMS_MAX: u32 = 2 * EVENT_STREAMS_PER_CONNECTION;
/// What a new connection allows, because quinn reserves 50 bytes for each. The limit rises to the maximum once a quarter
/// of these have been requested, well before the broker needs it.
pub(crate) const EVENT_STREAMS_AT_FIRST: u32 = 256;
/// Publish streams per connection. Brokers allow 1,024 streams, and requests need some of them.
pub const LANES_PER_CONNECTION: u32 = 768;
/// Connections to one core of a broker. Only thousands of publish streams or subscriptions need more than one.
pub const CONNECTIONS_PER_CORE: usize = 8;
/// Identities on one shared connection.
pub(crate) const IDENTITIES_PER_CONNECTION: u32 = 128;
/// Streams for lookups and prompt requests that each of them is guaranteed.
pub(crate) const SHARED_OWN_STREAMS: usize = 3;
/// More such streams, for whichever identities need them.
pub(crate) const SHARED_SPARE_STREAMS: usize = 120;
/// Publish and long-poll streams of a shared connection. Beyond them an identity uses another connection.
pub(crate) const SHARED_LONG_STREAMS: u32 = 384;
// A broker returns credit for ended streams in steps of an eighth of its limit.
const _: () = assert!(
    IDENTITIES_PER_CONNECTION * SHARED_OWN_STREAMS as u32 + SHARED_SPARE_STREAMS as u32 + SHARED_LONG_STREAMS
        < SHARED_STREAMS_MIN / 8 * 7
);
/// Sockets that the connections of one runtime may have, which is also the number of flows to a broker. There is one per
/// CPU, within these bounds. Each has a receive buffer of 2.2 MiB.
pub(crate) const SOCKETS_MIN: usize = 4;
pub(crate) const SOCKETS_MAX: usize = 64;
/// Requests in flight per stream.
pub const ORDERED_REQUESTS_PER_STREAM: usize = 64;
/// Request streams per connection, so that packet loss on one does not delay all requests.
pub const ORDERED_STREAMS_PER_CONNECTION: usize = 4;
/// Has no effect; see [`ORDERED_STREAMS_PER_CONNECTION`].
pub const REQUEST_STREAMS_PER_CONNECTION: usize = 64;
/// Streams per connection for long polls.
pub const WAITING_STREAMS_PER_CONNECTION: usize = 128;
/// Idle time before a request stream is closed.
pub const REQUEST_STREAM_IDLE: Duration = Duration::from_secs(60);
/// Idempotent writes in flight per handle. Each uses its own producer, and a shard remembers 4,096 producers.
pub const NUMBERED_WRITES_MAX: usize = 64;
/// Maximum new producers tried for one write when the shard does not know them.
pub const NEW_PRODUCERS_MAX: u32 = 3;

/// Maximum length of a group name, in bytes.
pub const GROUP_NAME_LEN_MAX: usize = 255;
/// Default number of records that a consumer prefetches.
pub const GROUP_PREFETCH: usize = 32;
/// What that default grows to for a fast consumer: one full poll to work on, and one in flight.
pub(crate) const GROUP_PREFETCH_MAX: usize = 2_000;
/// Default time that a poll waits at the broker. Stopping waits for polls in flight.
pub const GROUP_POLL_WAIT: Duration = Duration::from_secs(2);
/// Timeout for leaving a group.
pub const GROUP_LEAVE_PATIENCE: Duration = Duration::from_secs(2);
/// Default number of concurrent handlers in a worker.
pub const WORKER_CONCURRENCY: usize = 16;
/// How long a consumer assumes that claims last, until the broker has reported the group's timeout.
pub const WORKER_VISIBILITY: Duration = Duration::from_secs(30);
/// Default time that a stopping worker waits for its handlers.
pub const WORKER_STOP_PATIENCE: Duration = Duration::from_secs(30);
/// Time that a stopping worker spends returning the records of cancelled handlers.
pub const WORKER_GIVE_BACK: Duration = Duration::from_secs(10);

/// Shards that a subscription opens concurrently, so that each gets its full deadline.
pub const OPENING_MAX: usize = 128;
/// Time before an unsolicited event stream is closed.
pub const UNCLAIMED_STREAM_AGE: Duration = Duration::from_secs(30);

/// Requested size of a socket's send and receive buffers. The kernel uses half for overhead.
pub const UDP_BUFFER_BYTES: usize = 8 << 20;
/// Bytes of accepted and unsettled records per publisher.
pub const PUBLISH_BUDGET_BYTES: u32 = 4 << 20;
/// Charged for each accepted send besides its bytes, so that empty records are bounded too.
pub const PUBLISH_ITEM_OVERHEAD_BYTES: usize = 64;
/// Publishes in flight per shard, even if the broker allows more.
pub const PUBLISH_IN_FLIGHT_MAX: usize = 1_024;
/// Default maximum records per batch.
pub const BATCH_RECORDS_MAX: usize = 1_024;
/// Default maximum bytes per batch.
pub const BATCH_BYTES_MAX: usize = 256 << 10;
/// While a core has a backlog, frames below this size wait for more records.
pub(crate) const GATHER_BYTES: usize = 64 << 10;
/// They wait at most this long after the shard's previous frame, in case another shard has stalled.
pub(crate) const GATHER_TIME: Duration = Duration::from_millis(20);
/// Maximum record bytes per frame, leaving room for the longest names and key.
pub const FRAME_RUN_BYTES_MAX: usize = FRAME_PAYLOAD_MAX as usize - 3 * NAME_LEN_MAX - KEY_LEN_MAX - 64;
/// Encoded bytes waiting for the transport; beyond it records stay unmerged in the publish queue.
pub const WRITE_AHEAD_BYTES: usize = 512 << 10;
/// Records and values of at least this size are handed to the transport without a copy.
pub const ZERO_COPY_BYTES: usize = 32 << 10;
/// How often a broker that is in use is asked whether its shards have changed cores.
pub(crate) const CORE_CHECK: Duration = Duration::from_secs(3);
/// How often routes are refreshed during fire-and-forget publishing.
pub const ROUTE_REFRESH: Duration = Duration::from_secs(5);
/// Maximum times that one send is rerouted because its shard count was out of date.
pub const REROUTES_MAX: u32 = 8;
/// How long a flush waits for the broker to finish the stream.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes of complete frames that a subscription queues by default for a reader that is busy.
pub const SUBSCRIPTION_BUFFER_BYTES: u32 = 4 << 20;
/// What the windows of a subscription's shards add up to by default. Up to eight shards use ordinary connections.
pub(crate) const DEFAULT_WINDOWS_BYTES: u32 = 8 * STREAM_WINDOW_BYTES;
/// Bytes of frames that a subscription reads at once: eight shards' largest frames of history.
pub(crate) const ARRIVING_BYTES_MAX: u32 = 8 << 20;
/// Event frames a subscription holds for a reader that is busy.
pub const SUBSCRIPTION_BUFFER_FRAMES: usize = 1_024;
/// Chunks taken from the transport in one read.
pub const READ_CHUNKS: usize = 32;
