//! Every bound of the client protocol, each with its reason.
//! Owns: the numbers. The decoders enforce those that protect memory; the session enforces the rest, because only
//! it can answer with a coded error.

/// Streams that a shared connection may rely on. A broker that allows fewer does not offer `SHARED_CONNECTIONS`.
pub const SHARED_STREAMS_MIN: u32 = 1_024;

/// Largest payload of one frame, bytes. The 0.6.2 client reads no more.
pub const FRAME_PAYLOAD_MAX: u32 = 16 * 1024 * 1024;

/// Largest payload on a stream that has not authenticated, bytes: an `auth` needs a few KiB, and an unauthenticated
/// peer must not be able to make us hold more.
pub const PRE_AUTH_PAYLOAD_MAX: u32 = 64 * 1024;

/// The most that a reader allocates for a frame before its bytes arrive. Beyond this, memory is at most twice the bytes
/// received, so a header alone costs its sender more than it costs us.
pub const FRAME_TRUST_BYTES: usize = 64 * 1024;

/// Tenant, namespace, stream, node id, address: bytes on the wire, given by their u16 length.
pub const NAME_LEN_MAX: usize = u16::MAX as usize;

/// Routing key of a binary publish, bytes, given by its u16 length.
pub const KEY_LEN_MAX: usize = u16::MAX as usize;

/// Records of one publish batch that a broker takes: a log batch counts its records in 16 bits plus one, and
/// a frame of nothing but empty records would otherwise hold four million. More is `limit_exceeded`.
pub const BATCH_RECORDS_MAX: u32 = 65_536;

/// Batches of one publish bundle. A broker takes them all at once, so this bounds how far a client can exceed its window.
pub const BUNDLE_BATCHES_MAX: usize = 4_096;

/// Bytes before the record run that an event frame may need: subscription id, base offset, skipped, publisher
/// with its length byte, count.
pub const EVENT_HEAD_MAX: usize = 8 + 8 + 8 + 256 + 4;

/// Bytes an event frame adds to one record: append time and length.
pub const EVENT_RECORD_OVERHEAD: usize = 8 + 4;

/// Largest single record, bytes: it must fit alone into one event frame with all its extras,
/// else nobody could ever read it. More is `limit_exceeded`.
pub const RECORD_LEN_MAX: usize = FRAME_PAYLOAD_MAX as usize - EVENT_HEAD_MAX - EVENT_RECORD_OVERHEAD;

/// Largest record that a JSON response can carry, bytes: its base64 form and the other members must fit one frame.
pub const JSON_RECORD_LEN_MAX: usize = (FRAME_PAYLOAD_MAX as usize - 1_024) / 4 * 3;

/// Records of one live event frame. The client queues 256 events and drops what does not fit, so four frames
/// fit.
pub const LIVE_FRAME_RECORDS_MAX: u32 = 64;

/// Bytes of records in one live event frame; one larger record goes alone. Keeps a subscriber's first byte
/// from waiting behind a long frame.
pub const LIVE_FRAME_BYTES_MAX: usize = 256 * 1024;

/// Records of one event frame with history (below `live_offset` the client never drops, it stops reading).
pub const HISTORY_FRAME_RECORDS_MAX: u32 = 256;

/// Bytes of records in one event frame with history; one larger record goes alone.
pub const HISTORY_FRAME_BYTES_MAX: usize = 1024 * 1024;

/// How many times its own size a compressed batch may expand to. A batch that compresses better is padded, on the wire and
/// in the log, so every limit on bytes received or read also bounds the memory and time for decompressing them.
pub const EXPANSION_MAX: usize = 32;

/// Publisher name of an event frame, bytes, given by its u8 length.
pub const PUBLISHER_LEN_MAX: usize = u8::MAX as usize;

/// The deepest nesting of objects and arrays in a JSON message. The protocol's deepest message needs five levels; the
/// limit keeps an attacker from overflowing a recursive parser's stack.
pub const JSON_DEPTH_MAX: usize = 32;

/// Records of one `group_poll` response.
pub const GROUP_POLL_RECORDS_MAX: u32 = 1_000;

/// Payload bytes of one `group_poll` or `stream_read` response.
pub const READ_ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Consumer groups on one shard.
pub const SHARD_GROUPS_MAX: usize = 1_024;
/// Groups of one `group_list_page`: with the longest names it is less than 64 KiB.
pub const GROUP_LIST_MAX: usize = 100;

/// `consumer` of `group_poll`, bytes, at least 1.
pub const CONSUMER_LEN_MAX: usize = 128;

/// The shortest, longest and default term of a consumer group member, in milliseconds.
pub const GROUP_TERM_MS_MIN: u64 = 1_000;
pub const GROUP_TERM_MS_MAX: u64 = 600_000;
pub const GROUP_TERM_MS_DEFAULT: u64 = 10_000;

/// Node id, characters (a DNS name).
pub const NODE_ID_LEN_MAX: usize = 253;

const _: () = assert!(PRE_AUTH_PAYLOAD_MAX < FRAME_PAYLOAD_MAX, "authentication must widen the limit");
const _: () = assert!(LIVE_FRAME_RECORDS_MAX <= 256, "a live frame must fit the client's event queue");
const _: () = assert!(
    RECORD_LEN_MAX + EVENT_RECORD_OVERHEAD + EVENT_HEAD_MAX <= FRAME_PAYLOAD_MAX as usize,
    "a record that is taken must be deliverable"
);
