//! Passes backup steps to the brokers that poll for them. Scope: one per active instance.
//! Invariants: a task exists only while its request waits; it is sent once, and only that broker can complete it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use felix_wire::control::{
    StoreAction, StoreFailure, StoreFailureKind, StoreInfo, StoreOutcome, StoreTask, StoreTaskResult,
    StreamKey,
};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout_at};

use crate::limits::{STORE_TASK_TIMEOUT, STORE_TASKS_MAX, STORE_TASKS_PER_TENANT_MAX};

/// A running broker always polls, also while it works on a task. After this long without a poll, the task has no broker.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// See the module.
#[derive(Default)]
pub struct Relay {
    tasks: Mutex<BTreeMap<u64, Pending>>,
    queued: watch::Sender<()>,
}

struct Pending {
    tenant: String,
    /// The broker that must take the task, or has taken it.
    node_id: Option<String>,
    unsent: Option<StoreTask>,
    /// When it was queued, or its broker last polled.
    seen_at: Instant,
    reply: oneshot::Sender<StoreOutcome>,
}

impl Pending {
    fn is_taken_by(&self, node_id: &str) -> bool {
        self.unsent.is_none() && self.node_id.as_deref() == Some(node_id)
    }
}

/// Withdraws a task when its request ends.
struct Ticket<'a>(&'a Relay, u64);

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.0.tasks().remove(&self.1);
    }
}

impl Relay {
    /// Runs a task on `node_id`, or else on any broker that has the store.
    pub async fn run(
        &self,
        node_id: Option<String>,
        store: &str,
        key: StreamKey,
        action: StoreAction,
    ) -> Result<StoreOutcome, StoreFailure> {
        let unavailable = |message| StoreFailure { kind: StoreFailureKind::Unavailable, message };
        // Random, so that a late result for another instance cannot complete it.
        let id = rand::random::<u64>() >> 11;
        let (reply, mut outcome) = oneshot::channel();
        let tenant = key.tenant_id.clone();
        let unsent = Some(StoreTask { id, store: store.to_owned(), key, action });
        if !self.push(id, Pending { tenant, node_id, unsent, seen_at: Instant::now(), reply }) {
            return Err(unavailable("too many backup requests are in flight; retry later".to_owned()));
        }
        let _ticket = Ticket(self, id);
        let deadline = Instant::now() + STORE_TASK_TIMEOUT;
        let silent_at = || self.tasks().get(&id).map_or(deadline, |pending| pending.seen_at + POLL_TIMEOUT);
        let why = loop {
            let until = silent_at().min(deadline);
            match timeout_at(until, &mut outcome).await {
                Ok(Ok(StoreOutcome::Failed(failure))) => return Err(failure),
                Ok(Ok(outcome)) => return Ok(outcome),
                Ok(Err(_)) => {
                    break "the broker for this request has restarted; it is safe to retry".to_owned();
                }
                Err(_) if until == deadline => {
                    break format!("timed out waiting for the store `{store}`; it is safe to retry");
                }
                Err(_) if until == silent_at() => {
                    break format!("the broker for this request is down or lacks the store `{store}`");
                }
                Err(_) => {}
            }
        };
        Err(unavailable(why))
    }

    /// Fails the tasks that a broker took before it restarted.
    pub fn restarted(&self, node_id: &str) {
        self.tasks().retain(|_, pending| !pending.is_taken_by(node_id));
    }

    /// Waits until there are tasks for this broker. Safe to cancel.
    pub async fn take(&self, node_id: &str, stores: &[StoreInfo]) -> Vec<StoreTask> {
        let mut queued = self.queued.subscribe();
        loop {
            let mut taken = Vec::new();
            for pending in self.tasks().values_mut() {
                let is_ours = pending.node_id.as_ref().is_none_or(|wanted| wanted == node_id);
                let has_store = |task: &mut StoreTask| stores.iter().any(|own| own.name == task.store);
                if let Some(task) = pending.unsent.take_if(|task| is_ours && has_store(task)) {
                    pending.node_id = Some(node_id.to_owned());
                    taken.push(task);
                }
                if pending.is_taken_by(node_id) {
                    pending.seen_at = Instant::now();
                }
            }
            if !taken.is_empty() || queued.changed().await.is_err() {
                return taken;
            }
        }
    }

    /// Ignores a result that nobody waits for, or that comes from another broker.
    pub fn complete(&self, node_id: &str, StoreTaskResult { id, outcome }: StoreTaskResult) {
        let mut tasks = self.tasks();
        if tasks.get(&id).is_some_and(|pending| pending.is_taken_by(node_id))
            && let Some(pending) = tasks.remove(&id)
        {
            _ = pending.reply.send(outcome);
        }
    }

    fn push(&self, id: u64, pending: Pending) -> bool {
        let mut tasks = self.tasks();
        let of_tenant = tasks.values().filter(|other| other.tenant == pending.tenant).count();
        let fits = tasks.len() < STORE_TASKS_MAX && of_tenant < STORE_TASKS_PER_TENANT_MAX;
        if fits {
            tasks.insert(id, pending);
            self.queued.send_replace(());
        }
        fits
    }

    fn tasks(&self) -> MutexGuard<'_, BTreeMap<u64, Pending>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_fails_as_soon_as_its_broker_has_stopped_polling_or_restarted() {
        let relay = Relay::default();
        let stores = [StoreInfo { name: "s".into(), region: "r".into(), location: "/s".into() }];
        let key = StreamKey { tenant_id: "t".into(), namespace: "n".into(), stream: "a".into() };
        for (polls, restarts, seconds) in [(1, false, 5), (4, false, 9), (1, true, 0)] {
            let began = Instant::now();
            let broker = async {
                for _ in 0..polls {
                    _ = tokio::time::timeout(Duration::from_secs(2), relay.take("b", &stores)).await;
                }
                if restarts {
                    relay.restarted("b");
                }
            };
            let (result, ()) = tokio::join!(relay.run(None, "s", key.clone(), StoreAction::List), broker);
            assert!(result.is_err_and(|failure| failure.is_retryable()));
            assert_eq!(began.elapsed().as_secs(), seconds);
        }
    }
}
