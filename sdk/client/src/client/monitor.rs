//! Learns of failovers from the brokers that survive them, and of streams that gain shards or change their compression.
//! Scope: one per client. It watches a lone broker only once a stream is in use.
//! Owns: the tasks that read `watch_leaders` notices, and the list of handles to update.
//! Invariants: its tasks do not keep the client alive while they wait; a quiet cluster costs no requests.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use felix_wire::client::ShardKind;
use tokio::task::JoinSet;

use super::Shared;
use crate::address::HostPort;
use crate::backoff::{Backoff, jitter_seed};
use crate::broker::Broker;
use crate::connection::Link;
use crate::error::Error;
use crate::leaders::Leaders;
use crate::limits::{BROKERS_WATCHED, LOOKUPS_MAX};
use crate::topology::fetch_brokers;

/// Watches a few brokers for leader changes, and updates the client's handles.
#[derive(Default)]
pub(crate) struct Monitor {
    running: AtomicBool,
    discovering: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    handles: Vec<Weak<Leaders>>,
    /// The broker that each task watches.
    watched: [Option<HostPort>; BROKERS_WATCHED],
    tasks: JoinSet<()>,
}

impl Monitor {
    /// Whether the brokers form a cluster.
    pub(crate) fn is_running(&self) -> bool {
        self.running.load(Ordering::Acquire)
    }

    pub(crate) fn register(&self, leaders: &Arc<Leaders>) {
        super::push_weak(&mut self.lock().handles, leaders);
    }

    pub(super) fn stop(&self) {
        self.lock().tasks.abort_all();
    }

    /// Gives a task the first of `candidates` that no other task watches.
    fn assign(&self, task: usize, candidates: Vec<Arc<Broker>>) -> Option<Arc<Broker>> {
        let watched = &mut self.lock().watched;
        watched[task] = None;
        let free = |broker: &Arc<Broker>| watched.iter().flatten().all(|address| address != broker.address());
        let broker = candidates.into_iter().find(free)?;
        watched[task] = Some(broker.address().clone());
        Some(broker)
    }

    /// Looks up every open stream and cache once, and updates its handles.
    async fn refresh_handles(&self, link: &Arc<Link>) -> Result<(), Error> {
        let mut by_name: HashMap<_, Vec<Arc<Leaders>>> = HashMap::new();
        for leaders in self.lock().handles.iter().filter_map(Weak::upgrade) {
            by_name
                .entry((leaders.name.clone(), leaders.kind == ShardKind::Cache))
                .or_default()
                .push(leaders);
        }
        let mut waiting = by_name.into_values();
        let mut lookups = JoinSet::new();
        loop {
            for handles in waiting.by_ref().take(LOOKUPS_MAX - lookups.len()) {
                let link = link.clone();
                lookups.spawn(async move {
                    let route = handles[0].fetch(&link).await?;
                    handles.iter().for_each(|leaders| drop(leaders.update(route.clone())));
                    Ok::<_, Error>(())
                });
            }
            match lookups.join_next().await {
                None => return Ok(()),
                // A refusal concerns one name, and its handle reports it.
                Some(Ok(Err(error))) if error.refusal().is_none() => return Err(error),
                Some(_) => {}
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Shared {
    /// Asks for the other brokers, and starts the monitor if there are any.
    pub(super) async fn discover(self: &Arc<Self>, link: &Link) -> Result<Vec<String>, Error> {
        let found = fetch_brokers(link).await?;
        for address in found.iter().filter_map(|broker| HostPort::parse(&broker.addr).ok()) {
            drop(self.broker_at(&address).await);
        }
        if !found.is_empty() {
            self.monitor.running.store(true, Ordering::Release);
            self.watch_brokers(BROKERS_WATCHED);
        }
        Ok(found.into_iter().map(|broker| broker.addr).collect())
    }

    /// Watches at least this many brokers from now on.
    pub(crate) fn watch_brokers(self: &Arc<Self>, count: usize) {
        let mut state = self.monitor.lock();
        for task in (state.tasks.len()..count).filter(|_| !self.closed.load(Ordering::Acquire)) {
            state.tasks.spawn(keep_watching(Arc::downgrade(self), task));
        }
    }

    /// Runs `discover` in the background, for a broker that seemed to be alone and now names others.
    pub(crate) fn discover_again(self: &Arc<Self>) {
        if self.monitor.is_running() || self.monitor.discovering.swap(true, Ordering::AcqRel) {
            return;
        }
        let shared = self.clone();
        tokio::spawn(async move {
            if let Ok(link) = shared.entry().await {
                // After a failure, the next route that names a broker brings us here again.
                drop(shared.discover(&link).await);
            }
            shared.monitor.discovering.store(false, Ordering::Release);
        });
    }

    /// Forgets what was concluded about the brokers, since any of them may have restarted.
    fn recheck_brokers(&self) {
        self.lock().known.iter_mut().for_each(|known| known.avoid_until = None);
        self.identity.cluster_changed.notify_waiters();
        // A restarted broker resets an old connection as soon as it gets a packet on it.
        self.live_links().iter().for_each(Link::probe);
    }
}

async fn keep_watching(client: Weak<Shared>, task: usize) {
    let mut backoff = Backoff::default();
    while let Some(shared) = client.upgrade() {
        let (broker, identity) = (shared.monitor.assign(task, shared.candidates()), shared.identity.clone());
        drop(shared);
        if let Some(broker) = broker
            && let Err(Error::Unreachable { .. }) = watch(&client, &broker, &mut backoff).await
            && let Some(shared) = client.upgrade()
        {
            shared.avoid(&broker);
        }
        drop(
            tokio::time::timeout(backoff.next_delay(jitter_seed()), identity.cluster_changed.notified())
                .await,
        );
    }
}

/// The broker sends a notice at once, which covers whatever was missed, and another after each change.
async fn watch(client: &Weak<Shared>, broker: &Arc<Broker>, backoff: &mut Backoff) -> Result<(), Error> {
    // The requests are boxed, because thousands of identities may be waiting here.
    let link = Box::pin(broker.link()).await?;
    let mut notices = Box::pin(link.notices()).await?;
    let mut first = true;
    while notices.changed().await.is_ok() {
        let shared = client.upgrade().ok_or(Error::Closed)?;
        shared.set_avoided(broker, None);
        if !std::mem::take(&mut first) {
            // This broker is alive and hears from the control plane, which may not be true of the one in use.
            shared.prefer(broker);
            shared.recheck_brokers();
        }
        Box::pin(shared.monitor.refresh_handles(&link)).await?;
        Box::pin(shared.discover(&link)).await?;
        backoff.reset();
    }
    Ok(())
}
