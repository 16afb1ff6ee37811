//! What goes to a shard and what comes back: the same values by call on one core and by mailbox between two.
//! Scope: values. A publish carries item and byte credit of its pair of cores, and gets exactly one answer
//! (`Published`, `Bounced`, `Refused` or `Unknown`), which gives the credit back.

use felix_wire::client::Records;
use felix_wire::id::{Generation, Offset, ProducerId, Sequence};

use super::cache::watch::{WatchRequest, WatchTold};
use super::request::{Reply, Request, RequestRefused};
use crate::id::{RequestToken, ShardId};
use crate::projection::stream::ring::Page;

// Released paths.
pub use crate::id::{JobToken, SubToken};
pub use crate::store::{NotWritten, NumberRefusal};

/// Where a publish stands in its lane. The owner takes a run from its beginning (`seq` 0) without a hole, so that what
/// was sent behind a publish that came back comes back too, whoever sent that one back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LanePos {
    /// A new one begins when everything of the one before is back.
    pub epoch: u32,
    /// Counts the publishes sent in the epoch.
    pub seq: u32,
}

impl LanePos {
    /// The position behind so many publishes.
    pub fn behind(self, publishes: u32) -> LanePos {
        LanePos { seq: self.seq.wrapping_add(publishes), ..self }
    }
}

/// One batch on its way to the owner. Records are never empty.
#[derive(Debug)]
pub struct Job {
    pub token: JobToken,
    pub records: Records,
    /// An idempotent producer and the number of this batch.
    pub producer: Option<(ProducerId, Sequence)>,
}

/// Where a subscription begins (client-protocol 5.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    Latest,
    Earliest,
    At(Offset),
}

/// Which cursor a pull moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    /// The feed of the asking core: the answer waits until there is something, and everything from `from` on is pinned.
    Live,
    /// One subscription that is below its feed: answered at once; pinned only if it was subscribed with `hold`.
    CatchUp(SubToken),
}

/// To the owner of a shard, with the sender's core beside it.
#[derive(Debug)]
pub struct ToShard {
    pub shard: ShardId,
    /// The generation the sender's routes name; another one is `Moved`.
    pub generation: Generation,
    pub what: ShardInput,
}

/// See `ToShard`.
#[derive(Debug)]
pub enum ShardInput {
    Publish {
        at: LanePos,
        job: Job,
    },
    /// `hold`: what the subscription has not been sent stays in the ring until `Release`.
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
    /// Answered once, by `Answered` or `AskBack`.
    Ask {
        token: RequestToken,
        ask: Request,
    },
    /// Nobody waits for the answer of a request any more; it is answered all the same.
    Cancel {
        token: RequestToken,
    },
    /// About a watch of a cache.
    Watch {
        token: SubToken,
        ask: WatchRequest,
    },
}

/// Why a publish came back. Nothing was claimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bounce {
    /// The ring is pinned to its bound; `Room` follows.
    Full,
    /// Not this core, or not this generation. Newer routes follow.
    Moved,
}

/// Why nobody can say whether a publish is in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// The log failed.
    LogFailed,
    /// The disk has not confirmed it in time; it may do so later.
    Unconfirmed,
    /// The log has no space for what was carried out; it is written when there is some, if the process lives that long.
    NoSpace,
    /// A majority of the replicas has not confirmed it in time.
    NoQuorum,
    /// The shard is led elsewhere, or at a later generation.
    Moved,
    /// The object store has not recorded a trim in time.
    StoreUnconfirmed,
}

/// Why a page below the ring could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageLoss {
    /// Retention has removed it; this is the oldest offset held.
    TooOld(Offset),
    /// The bytes of offsets `from..next` are not what was written; from `next` on it can be read.
    Damaged { from: Offset, next: Offset },
    /// The disk does not give the bytes.
    Unreadable,
    /// The offsets are in an object store that cannot be read now.
    Offline,
}

impl From<PageLoss> for RequestRefused {
    fn from(loss: PageLoss) -> RequestRefused {
        match loss {
            PageLoss::Damaged { from, next } => RequestRefused::Damaged { from, next },
            PageLoss::TooOld(_) | PageLoss::Unreadable => RequestRefused::Unreadable,
            PageLoss::Offline => RequestRefused::Offline,
        }
    }
}

/// Why the subscriptions of a shard end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Deleted,
    Moved,
}

/// From the owner of a shard.
#[derive(Debug)]
pub struct FromShard {
    pub shard: ShardId,
    pub generation: Generation,
    pub what: ShardOutput,
}

/// See `FromShard`.
#[derive(Debug)]
pub enum ShardOutput {
    /// Appended from `base` on; `logged`: in a log, and settled there.
    Published {
        token: JobToken,
        base: Offset,
        logged: bool,
    },
    /// Refused for good.
    Refused {
        token: JobToken,
        why: NotWritten,
    },
    /// Whether it is in the log is not known.
    Unknown {
        token: JobToken,
        why: Doubt,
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
        /// What is there below this offset is history.
        live: Offset,
        logged: bool,
    },
    /// The start lies outside what is held: below (`available` is the oldest) or above (`available` is the end).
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
    /// There is no page for a subscription that reads below its feed.
    PageLost {
        token: SubToken,
        why: PageLoss,
    },
    Answered {
        token: RequestToken,
        reply: Reply,
    },
    /// Nothing came of it: the shard is not served here at that generation, or not yet.
    AskBack {
        token: RequestToken,
        ask: Request,
    },
    Watch {
        token: SubToken,
        told: WatchTold,
    },
    /// `rest`: what the asking core was not sent, and what was held for its subscriptions; empty when the stream is gone.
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
