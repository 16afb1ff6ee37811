//! The gateway's fixed bounds and deadlines. docs/use/http.md lists those that callers can meet.

use std::time::Duration;

/// A request's body. It fits in one frame with room for metadata.
pub const BODY_BYTES_MAX: usize = 8 << 20;
/// A request's line and headers, which may hold a long token and a position for each shard.
pub const HEAD_BYTES_MAX: usize = 64 << 10;
/// Records in one publish or page.
pub const RECORDS_MAX: usize = 10_000;
/// Headers of one published record.
pub const HEADERS_MAX: usize = 100;
/// A JSON body other than a batch. It has room for the most claims.
pub const DOCUMENT_BYTES_MAX: usize = 256 << 10;
/// A page ends once its payloads have this size.
pub const PAGE_BYTES: u64 = 1 << 20;
/// What reading a page takes: its records and their JSON.
pub const PAGE_MEMORY_BYTES: usize = 2 * PAGE_BYTES as usize;
/// Unread bytes that a broker may send on one QUIC stream.
pub const READ_AHEAD_BYTES: u32 = 128 << 10;
/// The buffer for each shard of a subscription or watch, of which the SDK gives a third to the window.
pub const WIDE_BUFFER_BYTES: u32 = 3 * READ_AHEAD_BYTES;
/// The same once wide buffers have used up their part of `--read-memory`. It has the SDK's smallest window.
pub const NARROW_BUFFER_BYTES: u32 = 48 << 10;
/// Streams, groups and caches that one caller keeps open.
pub const HANDLES_MAX: usize = 256;
/// The default of `--max-callers`. It is below the brokers' default `max_connections_per_ip`.
pub const CALLERS_DEFAULT: u32 = 400;
/// The default of `--max-shared-callers`, unless `--max-callers` was changed.
pub const SHARED_CALLERS_DEFAULT: u32 = 10_000;
/// Event streams and polls leave this fraction (1/n) of the connections and callers to other requests.
pub const RESERVED_SHARE: u64 = 8;
/// Callers that may be connecting at once.
pub const LOGINS_MAX: usize = 64;
/// Rejected service keys per address and [`UPKEEP_PAUSE`]. The control plane limits the gateway's own address.
pub const BAD_KEYS_MAX: u32 = 10;
/// Readers reconnect all at once when another gateway dies.
pub const LISTEN_BACKLOG: u32 = 4_096;

pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// For an idle connection and the next request's headers. It is longer than the idle timeout of common load balancers.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(75);
pub const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// A client that accepts no data for this long is disconnected.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// From a request's body to its response. It leaves room for the longest poll.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
pub const POLL_WAIT_MAX: Duration = Duration::from_secs(20);
/// How long a publish is retried. It is shorter than the request's timeout, so that the error has a cause.
pub const PUBLISH_RETRY: Duration = Duration::from_secs(20);
/// How long a page waits for memory. It counts from the request, so that it leaves time to read the page.
pub const PAGE_WAIT: Duration = Duration::from_secs(20);
/// While others wait for memory, a page ends early after this long. A busy broker sends its records in many small parts.
pub const PAGE_TURN: Duration = Duration::from_secs(1);
/// An event stream whose client reads nothing between two such checks gives up its memory, if others wait for some.
pub const PARK_CHECK: Duration = Duration::from_millis(500);
/// How long an unknown name is retried, because a new stream takes a moment to reach the brokers.
pub const NOT_FOUND_PATIENCE: Duration = Duration::from_secs(1);
/// How long an event stream whose token was rejected waits for a new one.
pub const IDENTITY_PATIENCE: Duration = Duration::from_secs(1);
/// An idle event stream sends a comment this often, so that proxies keep it open.
pub const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// An unused caller is forgotten after this long.
pub const CALLER_IDLE: Duration = Duration::from_secs(120);
pub const UPKEEP_PAUSE: Duration = Duration::from_secs(5);
/// How long requests in flight may take at shutdown.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
