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
use tokio::time::timeout;

use crate::limits::{STORE_TASK_TIMEOUT, STORE_TASKS_MAX, STORE_TASKS_PER_TENANT_MAX};

/// A running broker always polls, so a task that waits this long has no broker.
const PICKUP_TIMEOUT: Duration = Duration::from_secs(5);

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
    reply: oneshot::Sender<StoreOutcome>,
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
        if !self.push(id, Pending { tenant, node_id, unsent, reply }) {
            return Err(unavailable("too many backup requests are in flight; retry later".to_owned()));
        }
        let _ticket = Ticket(self, id);
        let mut result = timeout(PICKUP_TIMEOUT, &mut outcome).await;
        if result.is_err() {
            if self.tasks().get(&id).is_some_and(|pending| pending.unsent.is_some()) {
                return Err(unavailable(format!(
                    "the broker for this request is down or lacks the store `{store}`"
                )));
            }
            result = timeout(STORE_TASK_TIMEOUT.saturating_sub(PICKUP_TIMEOUT), outcome).await;
        }
        match result {
            Ok(Ok(StoreOutcome::Failed(failure))) => Err(failure),
            Ok(Ok(outcome)) => Ok(outcome),
            _ => Err(unavailable(format!("timed out waiting for the store `{store}`; it is safe to retry"))),
        }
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
            }
            if !taken.is_empty() || queued.changed().await.is_err() {
                return taken;
            }
        }
    }

    /// Ignores a result that nobody waits for, or that comes from another broker.
    pub fn complete(&self, node_id: &str, StoreTaskResult { id, outcome }: StoreTaskResult) {
        let mut tasks = self.tasks();
        let took =
            |pending: &Pending| pending.unsent.is_none() && pending.node_id.as_deref() == Some(node_id);
        if tasks.get(&id).is_some_and(took)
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
