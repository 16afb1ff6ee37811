//! Messages to and from a shard. The same values are passed by call within a core and by mailbox between cores.
//! Scope: values. A publish carries item and byte credit of its pair of cores, and gets exactly one reply
//! (`Published`, `Bounced`, `Refused` or `Unknown`), which gives the credit back.

use felix_wire::client::{Duplicates, Records};
use felix_wire::id::{Generation, Offset, ProducerId, Sequence};

use super::cache::watch::{WatchReply, WatchRequest};
use super::request::{Reply, Request, RequestRefused};
use crate::growth::ANY_COUNT;
use crate::id::{JobToken, RequestToken, ShardId, SubToken};
use crate::logs::{NotWritten, PageLoss};
use crate::projection::lineage::{Inquiry, InquiryReply};
use crate::projection::stream::ring::Page;

/// A publish's position in its publish queue. The owner accepts only an unbroken run from `seq` 0, so every publish sent after a
/// bounced one bounces too, no matter who bounced the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueuePosition {
    /// A new epoch starts when every publish of the previous one has come back.
    pub epoch: u32,
    /// Counts the publishes sent in the epoch.
    pub seq: u32,
}

impl QueuePosition {
    /// The position `publishes` later.
    pub fn behind(self, publishes: u32) -> QueuePosition {
        QueuePosition { seq: self.seq.wrapping_add(publishes), ..self }
    }
}

/// One batch in flight to the owner. `records` is never empty.
#[derive(Debug)]
pub struct Job {
    pub token: JobToken,
    pub records: Records,
    /// An idempotent producer and this batch's sequence number.
    pub producer: Option<(ProducerId, Sequence)>,
    /// As in `Place`.
    pub routed_by: u32,
    /// How many publishes were joined to form it.
    pub publishes: u32,
    pub ids: Ids,
    /// Set for a Kafka batch that one batch of a log cannot hold.
    pub split: Option<Split>,
    /// It comes from a Kafka client.
    pub is_kafka: bool,
}

/// How a shard stores the parts of a batch that it has to split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Split {
    Plain,
    Compressed,
}

/// What a shard does with the deduplication ids of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ids {
    /// The batch has none.
    None,
    /// Stores every record, because the client's protocol cannot report duplicates.
    Remember,
    /// Leaves out the records that repeat an id.
    Check,
}

impl Job {
    /// A batch whose shard was not chosen by key.
    pub fn new(token: JobToken, records: Records, producer: Option<(ProducerId, Sequence)>) -> Job {
        Job {
            token,
            records,
            producer,
            routed_by: ANY_COUNT,
            publishes: 1,
            ids: Ids::None,
            split: None,
            is_kafka: false,
        }
    }
}

/// Where a subscription begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    Latest,
    Earliest,
    At(Offset),
}

/// Which cursor a pull moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    /// The requesting core's feed. The reply waits until there are records, and everything from `from` on is pinned.
    Live,
    /// One subscription that lags its feed. Served at once; pinned only if it subscribed with `hold`.
    CatchUp(SubToken),
}

/// A message to a shard's owner. The sender's core is passed separately.
#[derive(Debug)]
pub struct ToShard {
    pub shard: ShardId,
    /// The generation in the sender's routes. A mismatch yields `Moved`.
    pub generation: Generation,
    pub what: ShardInput,
}

/// The content of a `ToShard`.
#[derive(Debug)]
pub enum ShardInput {
    Publish {
        at: QueuePosition,
        job: Job,
    },
    /// With `hold`, records not yet sent to the subscription stay in the ring until `Release`.
    Subscribe {
        token: SubToken,
        start: Start,
        hold: bool,
    },
    Pull {
        reader: Reader,
        from: Offset,
        bytes_max: usize,
    },
    /// The subscription reads with its feed from now on, or has ended.
    Release {
        token: SubToken,
    },
    /// The core has no subscription left.
    Unlink,
    /// Gets one reply: `Replied` or `RequestReturned`.
    Request {
        token: RequestToken,
        request: Request,
    },
    /// The sender no longer waits for this request. It still gets a reply.
    Cancel {
        token: RequestToken,
    },
    /// A request about a cache watch.
    Watch {
        token: SubToken,
        request: WatchRequest,
    },
    InquiryResult(Box<InquiryResult>),
}

/// The outcome of a shard's own question to an older shard.
#[derive(Debug)]
pub struct InquiryResult {
    pub inquiry: Inquiry,
    /// `None` if the older shard could not answer.
    pub reply: Option<InquiryReply>,
}

/// Why a publish came back. Nothing was claimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bounce {
    /// The ring is full of pinned records; `Room` follows.
    Full,
    /// Not this core, or not this generation. Newer routes follow.
    Moved,
}

/// Why the outcome of a write is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnknownOutcome {
    /// The log failed.
    LogFailed,
    /// The disk has not confirmed it in time; it may do so later.
    Unconfirmed,
    /// The change was applied but the log has no space. It is written once there is space, unless the process exits
    /// first.
    NoSpace,
    /// A majority of the replicas has not confirmed it in time.
    NoQuorum,
    /// The shard is led elsewhere, or at a later generation.
    Moved,
    /// The object store has not recorded a trim in time.
    StoreUnconfirmed,
}

impl From<PageLoss> for RequestRefused {
    fn from(loss: PageLoss) -> RequestRefused {
        match loss {
            PageLoss::Damaged { from, next } => RequestRefused::Damaged { from, next },
            PageLoss::TooOld(_) | PageLoss::Unreadable => RequestRefused::Unreadable,
            PageLoss::Offline => RequestRefused::Offline,
            PageLoss::Repairing => RequestRefused::Repairing,
        }
    }
}

/// Why the subscriptions of a shard end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Deleted,
    Moved,
}

/// A message from a shard's owner.
#[derive(Debug)]
pub struct FromShard {
    pub shard: ShardId,
    pub generation: Generation,
    pub what: ShardOutput,
}

/// The content of a `FromShard`.
#[derive(Debug)]
pub enum ShardOutput {
    /// Appended at `base`. If `logged`, the batch is settled in a log.
    Published {
        token: JobToken,
        base: Offset,
        logged: bool,
        /// The stored append time. It is the time of the retry for a batch that was stored before, and 0 in memory.
        appended_ms: u64,
    },
    /// Like `Published`, with some or all records left out.
    Deduplicated {
        token: JobToken,
        duplicates: Box<Duplicates>,
    },
    /// Refused permanently.
    Refused {
        token: JobToken,
        why: NotWritten,
    },
    /// The batch may or may not be in the log.
    Unknown {
        token: JobToken,
        why: UnknownOutcome,
    },
    Bounced {
        job: Job,
        why: Bounce,
    },
    /// Claims are possible again.
    Room,
    Subscribed {
        token: SubToken,
        start: Offset,
        end: Offset,
        /// Records below this offset are history.
        live: Offset,
        logged: bool,
    },
    /// The start is out of range. `available` is the oldest offset if `too_old`, and otherwise the end.
    SubscribeRefused {
        token: SubToken,
        too_old: bool,
        requested: Offset,
        available: Offset,
    },
    /// The shard is not served here at that generation.
    SubscribeMoved {
        token: SubToken,
    },
    Page {
        reader: Reader,
        page: Page,
    },
    /// The page for a subscription that is catching up could not be read.
    PageLost {
        token: SubToken,
        why: PageLoss,
    },
    Replied {
        token: RequestToken,
        reply: Reply,
    },
    /// The request had no effect: the shard is not served here at that generation, or not yet.
    RequestReturned {
        token: RequestToken,
        request: Request,
    },
    Watch {
        token: SubToken,
        reply: WatchReply,
    },
    /// `rest` holds the records not yet sent to the core, and those held for its subscriptions. It is empty if the
    /// stream was deleted.
    Ended {
        why: Ending,
        rest: Page,
    },
}

/// Whether a call on the shard's own core produced its reply.
#[derive(Debug)]
pub enum Served<T, Unused = ()> {
    Now(T),
    /// The request has to wait. Carries any input that was not consumed.
    Later(Unused),
}
