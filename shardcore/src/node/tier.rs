//! Starts the tier thread, and carries its reports and orders to and from the control plane. Scope: per process, on the admin
//! thread. Invariants: a broker without stores or tiered streams sends nothing.

use std::sync::Arc;
use std::time::Duration;

use felix_control::{ClusterStores, StoreOutcome, StoreTaskResult, TierReport};
use felix_datapath::admin_messages::Routes;
use felix_datapath::turn::TierChannels;
use felix_runtime::mailbox::{channel_from_core, channel_to_core};
use felix_runtime::waker::CoreWaker;
use felix_wire::id::NodeId;
use tokio::sync::{Notify, mpsc, oneshot, watch};

use super::NodeError;
use super::agent::{Agent, ControlPlane};
use super::config::Settings;
use crate::tier::{self, Order, Overview, TierArgs};

/// Slots of each core's channels.
const CHANNEL_SLOTS: u32 = 256;
const ORDERS_MAX: usize = 64;
/// After a failed report. The heartbeat logs an outage.
const REPORT_RETRY: Duration = Duration::from_secs(1);
/// The least time between two reports, unless the first brought tasks.
const REPORT_GAP: Duration = Duration::from_millis(100);

/// The admin thread's end of the tier thread.
pub(crate) struct TierLink {
    routes: watch::Sender<Arc<Routes>>,
    cluster_stores: watch::Sender<ClusterStores>,
    api: watch::Sender<Option<Arc<ControlPlane>>>,
    pub overview: watch::Receiver<Overview>,
    /// The control plane may have given a stream its tier id.
    pub catalog_changed: Arc<Notify>,
}

impl TierLink {
    /// Returns the link, and the channels of the cores that `wakers` wake.
    pub(crate) fn start(
        settings: &Settings,
        node: NodeId,
        wakers: &[CoreWaker],
    ) -> Result<(TierLink, Vec<TierChannels>), NodeError> {
        let stores = settings.stores().map_err(NodeError::Storage)?;
        let (to, from_cores) = channel_from_core(CHANNEL_SLOTS.saturating_mul(wakers.len() as u32));
        let (to_cores, channels) = wakers
            .iter()
            .map(|waker| {
                let (to_core, from) = channel_to_core(CHANNEL_SLOTS, waker);
                (to_core, TierChannels { to: to.clone(), from })
            })
            .unzip();
        let (to_tier, orders) = mpsc::channel(ORDERS_MAX);
        let (overview, seen) = watch::channel(Overview::default());
        let link = TierLink {
            routes: watch::Sender::default(),
            cluster_stores: watch::Sender::default(),
            api: watch::Sender::new(None),
            overview: seen,
            catalog_changed: Arc::default(),
        };
        let (cache_bytes, routes) = (settings.offload_cache.0, link.routes.subscribe());
        let uploads = tier::UploadSettings {
            object_bytes: settings.offload_object_bytes.get(),
            memory_bytes: settings.offload_memory.get(),
        };
        tier::spawn(TierArgs {
            stores,
            cluster_stores: link.cluster_stores.subscribe(),
            region: settings.region_id.clone(),
            cache_bytes,
            uploads,
            to_cores,
            from_cores,
            routes,
            orders,
            overview,
        })
        .map_err(NodeError::io("tier thread"))?;
        let reporter = Reporter {
            node,
            api: link.api.subscribe(),
            overview: link.overview.clone(),
            to_tier,
            catalog_changed: Arc::clone(&link.catalog_changed),
        };
        tokio::spawn(reporter.run());
        Ok((link, channels))
    }

    /// Passes on new routes. A change of the cluster's stores always comes with some.
    pub(crate) fn follow(&self, agent: &Agent) {
        if self.routes.borrow().version != agent.routes().version {
            if *self.cluster_stores.borrow() != agent.stores {
                self.cluster_stores.send_replace(agent.stores.clone());
            }
            self.routes.send_replace(Arc::clone(agent.routes()));
            self.api.send_replace(Some(agent.api()));
        }
    }
}

struct Reporter {
    node: NodeId,
    /// `None` until the broker has joined.
    api: watch::Receiver<Option<Arc<ControlPlane>>>,
    overview: watch::Receiver<Overview>,
    to_tier: mpsc::Sender<Order>,
    catalog_changed: Arc<Notify>,
}

impl Reporter {
    async fn run(mut self) -> Option<()> {
        loop {
            let report = self
                .overview
                .wait_for(|overview| overview.report != TierReport::default())
                .await
                .ok()?
                .report
                .clone();
            let api = self.api.wait_for(Option::is_some).await.ok()?.clone()?;
            let earliest = tokio::time::Instant::now() + REPORT_GAP;
            let Ok(orders) = api.report_tiers(self.node.as_str(), &report).await else {
                tokio::time::sleep(REPORT_RETRY).await;
                continue;
            };
            if !report.prepared.is_empty() {
                self.catalog_changed.notify_one();
            }
            self.to_tier
                .send(Order::Update { store_ids: orders.store_ids, delete: orders.delete })
                .await
                .ok()?;
            if orders.tasks.is_empty() {
                tokio::time::sleep_until(earliest).await;
            }
            for task in orders.tasks {
                let (response, outcome) = oneshot::channel();
                tokio::spawn(report_task(Arc::clone(&api), self.node.clone(), task.id, outcome));
                self.to_tier.send(Order::Task(task, response)).await.ok()?;
            }
        }
    }
}

/// If this fails, the task times out and its command repeats it.
async fn report_task(
    api: Arc<ControlPlane>,
    node: NodeId,
    id: u64,
    outcome: oneshot::Receiver<StoreOutcome>,
) {
    if let Ok(outcome) = outcome.await {
        _ = api.report_task(node.as_str(), &StoreTaskResult { id, outcome }).await;
    }
}
