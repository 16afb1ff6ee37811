//! Passes backup steps to the brokers that poll for them. Scope: one per active instance.
//! Invariants: a task is sent once, only while its request waits, and only that broker can complete it; copying, repairing
//! and deleting one backup exclude each other.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use felix_control::{
    StoreAction, StoreFailure, StoreFailureKind, StoreInfo, StoreOutcome, StoreTask, StoreTaskResult,
    StreamKey,
};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout_at};

use crate::limits::{STORE_TASK_TIMEOUT, STORE_TASKS_MAX, STORE_TASKS_PER_TENANT_MAX};

/// A running broker always polls, also while it works on a task. After this long without a poll, the task has no broker.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// A broker gives up on a task after 30 s.
const BROKER_DEADLINE: Duration = Duration::from_secs(35);

/// The backup steps that are queued or running.
#[derive(Default)]
pub(crate) struct Relay {
    tasks: Mutex<BTreeMap<u64, Pending>>,
    queued: watch::Sender<()>,
}

struct Pending {
    tenant: String,
    change: Option<Change>,
    /// The broker that must take the task, or has taken it.
    node_id: Option<String>,
    unsent: Option<StoreTask>,
    /// When it was queued, or its broker last polled.
    seen_at: Instant,
    taken_at: Option<Instant>,
    reply: oneshot::Sender<StoreOutcome>,
}

/// What a task does to a backup.
struct Change {
    store: String,
    key: StreamKey,
    backup: String,
    /// Tasks that do the same may run at once.
    doing: &'static str,
}

impl Change {
    fn of(StoreTask { store, key, action, .. }: &StoreTask) -> Option<Change> {
        let (backup, doing) = match action {
            StoreAction::List | StoreAction::Verify { .. } | StoreAction::Snapshot(_) => return None,
            StoreAction::Copy { backup, .. } => (backup, "writing"),
            StoreAction::Finish { backup, .. } => (&backup.name, "writing"),
            StoreAction::Repair { backup, .. } => (backup, "repairing"),
            StoreAction::Delete { backup, .. } => (backup, "deleting"),
        };
        Some(Change { store: store.clone(), key: key.clone(), backup: backup.clone(), doing })
    }

    fn conflicts_with(&self, other: &Change) -> bool {
        (&self.store, &self.key, &self.backup) == (&other.store, &other.key, &other.backup)
            && self.doing != other.doing
    }
}

impl Pending {
    fn is_taken_by(&self, node_id: &str) -> bool {
        self.unsent.is_none() && self.node_id.as_deref() == Some(node_id)
    }

    /// A broker continues a task after its request has ended.
    fn may_be_changing(&self) -> bool {
        self.change.is_some() && self.taken_at.is_some_and(|at| at.elapsed() < BROKER_DEADLINE)
    }
}

/// Withdraws a task when its request ends, unless it may still change a backup.
struct Ticket<'a>(&'a Relay, u64);

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.0.tasks().retain(|id, pending| *id != self.1 || pending.may_be_changing());
    }
}

impl Relay {
    /// Runs a task on `node_id`, or else on any broker that has the store.
    pub(crate) async fn run(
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
        let (tenant, broker) = (key.tenant_id.clone(), node_id.clone());
        let task = StoreTask { id, store: store.to_owned(), key, action };
        let (change, unsent) = (Change::of(&task), Some(task));
        let pending =
            Pending { tenant, change, node_id, unsent, seen_at: Instant::now(), taken_at: None, reply };
        self.push(id, pending).map_err(unavailable)?;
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
                    let broker = broker.as_deref().unwrap_or("the broker for this request");
                    break format!("{broker} is down or lacks the store `{store}`");
                }
                Err(_) => {}
            }
        };
        Err(unavailable(why))
    }

    /// Fails the tasks that a broker took before it restarted.
    pub(crate) fn restarted(&self, node_id: &str) {
        self.tasks().retain(|_, pending| !pending.is_taken_by(node_id));
    }

    /// Waits until there are tasks for this broker. Safe to cancel.
    pub(crate) async fn take(&self, node_id: &str, stores: &[StoreInfo]) -> Vec<StoreTask> {
        let mut queued = self.queued.subscribe();
        loop {
            let mut taken = Vec::new();
            for pending in self.tasks().values_mut() {
                let is_ours = pending.node_id.as_ref().is_none_or(|wanted| wanted == node_id);
                let has_store = |task: &mut StoreTask| stores.iter().any(|store| store.name == task.store);
                if let Some(task) = pending.unsent.take_if(|task| is_ours && has_store(task)) {
                    (pending.node_id, pending.taken_at) = (Some(node_id.to_owned()), Some(Instant::now()));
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

    /// Ignores a result that comes from another broker.
    pub(crate) fn complete(&self, node_id: &str, StoreTaskResult { id, outcome }: StoreTaskResult) {
        let mut tasks = self.tasks();
        if tasks.get(&id).is_some_and(|pending| pending.is_taken_by(node_id))
            && let Some(pending) = tasks.remove(&id)
        {
            _ = pending.reply.send(outcome);
        }
    }

    fn push(&self, id: u64, pending: Pending) -> Result<(), String> {
        let mut tasks = self.tasks();
        tasks.retain(|_, other| !other.reply.is_closed() || other.may_be_changing());
        let of_tenant = tasks.values().filter(|other| other.tenant == pending.tenant).count();
        if tasks.len() >= STORE_TASKS_MAX || of_tenant >= STORE_TASKS_PER_TENANT_MAX {
            return Err("too many backup requests are in flight; retry later".to_owned());
        }
        let mut changes = tasks.values().filter_map(|other| other.change.as_ref());
        if let Some(other) =
            pending.change.as_ref().and_then(|change| changes.find(|other| other.conflicts_with(change)))
        {
            return Err(format!("a broker is still {} this backup; retry later", other.doing));
        }
        tasks.insert(id, pending);
        self.queued.send_replace(());
        Ok(())
    }

    fn tasks(&self) -> MutexGuard<'_, BTreeMap<u64, Pending>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target() -> ([StoreInfo; 1], StreamKey) {
        let stores = [StoreInfo { name: "s".into(), region: "r".into(), location: "/s".into() }];
        (stores, StreamKey { tenant_id: "t".into(), namespace: "n".into(), stream: "a".into() })
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_fails_as_soon_as_its_broker_has_stopped_polling_or_restarted() {
        let relay = Relay::default();
        let (stores, key) = target();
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

    #[tokio::test(start_paused = true)]
    async fn copying_and_deleting_a_backup_exclude_each_other_even_after_an_interruption() {
        let (relay, (stores, key)) = (Relay::default(), target());
        let copy =
            |name: &str| StoreAction::Copy { backup: name.into(), incarnation: 1, shard: 0, until: None };
        let delete = || StoreAction::Delete { backup: "x".into(), made_by: None };
        // Ends the request as soon as the broker has taken its task.
        let interrupted = async |action| {
            tokio::select! {
                result = relay.run(None, "s", key.clone(), action) => Err(result.unwrap_err().message),
                tasks = relay.take("b", &stores) => Ok(tasks[0].id),
            }
        };
        let id = interrupted(copy("x")).await.unwrap();
        assert!(interrupted(delete()).await.unwrap_err().contains("still writing"));
        let repair = StoreAction::Repair { backup: "x".into(), incarnation: 1, shard: 0, from: 0, until: 1 };
        assert!(interrupted(repair).await.unwrap_err().contains("still writing"));
        relay.complete("b", StoreTaskResult { id, outcome: StoreOutcome::Done });
        interrupted(delete()).await.unwrap();
        assert!(interrupted(copy("x")).await.unwrap_err().contains("still deleting"));
        interrupted(copy("other")).await.unwrap();
        tokio::time::sleep(BROKER_DEADLINE).await;
        interrupted(copy("x")).await.unwrap();
    }
}
