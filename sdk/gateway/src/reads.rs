//! `--read-memory`: the records that event streams and pages hold. Scope: per process.
//! Invariants: a reader waits for memory instead of failing; it waits for the pools in the order of their fields, so
//! readers cannot deadlock; frames that fit a reader's own buffer never wait.
//! Not here: taking memory back from an event stream whose client is not reading (`follow`).

use std::sync::{Arc, OnceLock};

use felix_sdk_client::internal::{Reservation, SharedMemory, Stage, has_own_connection};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::call::Admission;
use super::limits::{NARROW_BUFFER_BYTES, PAGE_MEMORY_BYTES, PAGE_WAIT, WIDE_BUFFER_BYTES};
use super::pool::{Pool, Share};
use super::problem::Problem;

const FLAG: &str = "--read-memory";

pub struct ReadMemory {
    /// The buffers of the readers that have wide windows.
    pub windows: Arc<Pool>,
    /// Pages, from before they are read until they have been written.
    pub pages: Arc<Pool>,
    /// Large frames that are still being received from a broker.
    pub arriving: Arc<Pool>,
    /// Large frames that are complete, and large events that are being written.
    pub queued: Arc<Pool>,
}

/// The memory of one subscription or watch.
struct Reader {
    admission: Arc<Admission>,
    windows: OnceLock<Share>,
}

impl ReadMemory {
    pub fn new(size: u64) -> ReadMemory {
        let names = ["window_bytes", "page_bytes", "arriving_bytes", "queued_bytes"];
        let [windows, pages, arriving, queued] = names.map(|name| Pool::new(name, FLAG, size / 4));
        ReadMemory { windows, pages, arriving, queued }
    }

    /// Whether a subscription or watch is waiting for memory.
    pub fn is_contended(&self) -> bool {
        self.arriving.has_waiters() || self.queued.has_waiters()
    }

    /// Waits for the memory to read and encode one page, until [`PAGE_WAIT`] after its request.
    pub async fn for_page(&self, tenant: &Arc<str>, requested_at: Instant) -> Result<Share, Problem> {
        let share = self.pages.wait_for(tenant, PAGE_MEMORY_BYTES);
        tokio::time::timeout_at(requested_at + PAGE_WAIT, share).await.map_err(|_| {
            Problem::overloaded(format!(
                "other pages kept this tenant's share of the gateway's {FLAG} in use"
            ))
        })
    }
}

impl Admission {
    /// The budget for one subscription or watch.
    pub fn reader_memory(self: &Arc<Self>) -> Arc<dyn SharedMemory> {
        Arc::new(Reader { admission: self.clone(), windows: OnceLock::new() })
    }
}

impl SharedMemory for Reader {
    fn buffer_bytes(&self, shards: u32) -> u32 {
        let (pool, caller) = (&self.admission.gateway.read_memory.windows, &self.admission.caller);
        let wide = WIDE_BUFFER_BYTES.saturating_mul(shards);
        let share = match pool.take(&caller.tenant, wide as usize) {
            Ok(share) => share,
            // Narrow windows would double such callers' connections, which the brokers limit.
            Err(_) if has_own_connection(&caller.client) => pool.charge(&caller.tenant, wide as usize),
            Err(_) => return NARROW_BUFFER_BYTES.saturating_mul(shards),
        };
        drop(self.windows.set(share));
        wide
    }

    fn reserve(&self, stage: Stage, bytes: usize) -> BoxFuture<'_, Reservation> {
        let ReadMemory { arriving, queued, .. } = &self.admission.gateway.read_memory;
        let pool = if stage == Stage::Arriving { arriving } else { queued };
        pool.wait_for(&self.admission.caller.tenant, bytes)
            .map(|share| Box::new(share) as Reservation)
            .boxed()
    }
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;

    use super::*;
    use crate::limits::REQUEST_TIMEOUT;

    #[tokio::test(start_paused = true)]
    async fn a_page_that_opened_slowly_is_refused_before_its_request_times_out() {
        let (memory, tenant, requested_at) = (ReadMemory::new(4), Arc::from("tenant"), Instant::now());
        let other_page = memory.for_page(&tenant, requested_at).await.unwrap();
        tokio::time::sleep(REQUEST_TIMEOUT / 2).await;
        let refusal = memory.for_page(&tenant, requested_at).await.err().unwrap();
        assert_eq!((refusal.status, requested_at.elapsed()), (StatusCode::TOO_MANY_REQUESTS, PAGE_WAIT));

        drop(other_page);
        assert!(memory.for_page(&tenant, requested_at).await.is_ok(), "free memory needs no wait");
    }
}
