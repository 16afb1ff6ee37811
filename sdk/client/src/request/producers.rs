//! Idempotent producers for single writes. Scope: per application handle.
//! Owns: the idle producers, each with its next sequence number on every shard.
//! Invariants: a producer has at most one write in flight, so its numbers have no gaps; it is never reused after an
//! unknown outcome; the most recently used producer is taken first, so that shards need to remember few.
//! Not here: what is written (`counter`, `state`).

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use felix_wire::client::{Message, RefusalReason};
use felix_wire::id::{ProducerId, RequestId, Sequence};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::backoff::jitter_seed;
use crate::connection::Deadlines;
use crate::error::{Error, Refusal};
use crate::limits::{NEW_PRODUCERS_MAX, NUMBERED_WRITES_MAX, RETRY_IDEMPOTENT};
use crate::request::error::RequestError;
use crate::request::exchange::{Read, Reply};
use crate::request::pipe::NoReply;
use crate::request::place::{Call, Outcome, Place};
use crate::request::plan::{Next, Plan, Repeat};
use crate::topology::fetch_producer;

/// One producer.
#[derive(Debug)]
struct Producer {
    id: ProducerId,
    next: HashMap<u32, u64>,
}

impl Producer {
    fn number(&self, shard: u32) -> (ProducerId, Sequence) {
        (self.id, Sequence(self.next.get(&shard).copied().unwrap_or(0)))
    }
}

/// The result of an idempotent write.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Written<T> {
    Success(T),
    /// Nothing was written: the shard's next offset is not the expected one.
    OffsetMismatch(felix_wire::id::Offset),
    /// Nothing was written: the shard count that the write declared is outdated.
    Outdated(Refusal),
}

/// The result of a write, or of an earlier write with the same deduplication id.
pub(crate) struct Once<T> {
    pub(crate) result: T,
    pub(crate) duplicate: bool,
}

/// A pool of idempotent producers.
pub(crate) struct Producers {
    idle: Mutex<Vec<Producer>>,
    gate: Arc<Semaphore>,
}

impl Default for Producers {
    fn default() -> Self {
        Self { idle: Mutex::default(), gate: Arc::new(Semaphore::new(NUMBERED_WRITES_MAX)) }
    }
}

impl Producers {
    /// Sends a write. `message` builds it for a request id, a producer and a sequence number.
    ///
    /// # Errors See [`RequestError`].
    pub(crate) async fn write<'m, T: Send + 'static>(
        &self,
        place: &Place,
        call: Call,
        message: impl Fn(RequestId, (ProducerId, Sequence)) -> Message<'m> + Sync,
        read: Read<Once<T>>,
    ) -> Result<Written<Once<T>>, RequestError> {
        let _in_flight = place.shared().work.begin_request()?;
        let waited = RETRY_IDEMPOTENT;
        let late = RequestError::Unavailable(Error::TimedOut { what: call.what, waited });
        let _permit = timeout(waited, self.gate.acquire()).await.map_err(|_| late)?;
        for _producer in 0..NEW_PRODUCERS_MAX {
            let mut producer = self.take(place).await?;
            let number = producer.number(call.shard);
            // If the caller cancels here, the producer is dropped along with its number.
            let outcome = match place.call(call, |id| message(id, number), read).await {
                Ok(outcome) => outcome,
                Err(error) => {
                    if !error.is_outcome_unknown() {
                        self.put_back(producer);
                    }
                    return Err(error);
                }
            };
            match &outcome.result {
                Reply::Success(Once { duplicate: true, .. })
                | Reply::Number(RefusalReason::OffsetMismatch { .. })
                | Reply::Refused(_) => self.put_back(producer),
                Reply::Success(_) => {
                    producer.next.insert(call.shard, number.1.get() + 1);
                    self.put_back(producer);
                }

                // Nothing was written, and the shard does not know the producer's state: it evicted the producer, or
                // serves an older state.
                Reply::Number(_) if !outcome.maybe_applied => continue,
                _ => {}
            }
            return settled(outcome, call.what);
        }
        Err(RequestError::Refused(crate::connection::refusal(
            None,
            felix_wire::error_code::RetryClass::Fatal,
            "the shard rejected every new producer",
            None,
        )))
    }

    async fn take(&self, place: &Place) -> Result<Producer, RequestError> {
        if let Some(producer) = self.lock().pop() {
            return Ok(producer);
        }
        let deadlines: Deadlines = place.shared().identity.deadlines;
        let mut plan = Plan::new(Repeat::Read, Instant::now(), &deadlines);
        loop {
            let query_result = place.shared().query(|link| async move { fetch_producer(&link).await });
            let error = match query_result.await {
                Ok(id) => return Ok(Producer { id, next: HashMap::new() }),
                Err(error) => error,
            };
            match plan.handle_no_reply(NoReply { error, sent: false }, Instant::now(), jitter_seed()) {
                Next::Again { after, .. } => tokio::time::sleep(after).await,
                Next::Fail(error) => return Err(error),
                Next::Call(_) => {}
            }
        }
    }

    fn put_back(&self, producer: Producer) {
        self.lock().push(producer);
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<Producer>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn settled<T>(outcome: Outcome<T>, what: &str) -> Result<Written<T>, RequestError> {
    match outcome.result {
        Reply::Success(result) => Ok(Written::Success(result)),
        Reply::Number(RefusalReason::OffsetMismatch { tail }) if !outcome.maybe_applied => {
            Ok(Written::OffsetMismatch(tail))
        }
        Reply::Number(reason) => Err(RequestError::OutcomeUnknown {
            cause: format!("an earlier {what} got no response, and its retry was refused: {reason:?}"),
            refusal: None,
        }),
        Reply::Refused(refusal) => Ok(Written::Outdated(refusal)),
        Reply::Elsewhere(_) => {
            Err(RequestError::OutcomeUnknown { cause: format!("{what} was interrupted"), refusal: None })
        }
    }
}
