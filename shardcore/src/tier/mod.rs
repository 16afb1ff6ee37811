//! The tier thread: everything that touches an object store. Scope: per process.
//! Owns: the stores, the read cache, one worker for each tiered shard that this broker leads, and the work on whole streams.
//! Invariants: it shares only channels with the cores and the admin thread, so a slow store delays neither; each
//! read of a core gets exactly one response.
//! Not here: the cores' side (`host::tier`), the control plane (`node::tier`).
//!
//! The catalog records that manifests exist, so a missing one is an error rather than an empty history. Until a new leader
//! has the manifest it treats the shard's start as 0, so no reader skips history.

mod archive;
mod backup;
mod bucket;
mod cache;
mod clouds;
mod compaction;
pub(crate) mod config;
mod error;
mod identity;
mod layout;
mod manifest;
mod offload;
mod stores;
mod streams;
mod supervisor;
mod uploads;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use felix_control::{ClusterStores, StoreOutcome, StoreTask, TierRef, TierReport};
use felix_datapath::admin_messages::Routes;
use felix_datapath::host::tier::{FromTier, ShardPage, ToTier};
use felix_datapath::id::ShardId;
use felix_logstore::record::Batch;
use felix_runtime::mailbox::{AsyncReceiver, ChannelError, ChannelSender};
use felix_wire::id::{CoreId, Offset};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};

use bucket::Bucket;
use cache::Cache;
use config::StoreConfig;
use error::{Error, Result};
use identity::StoreIds;
pub(crate) use uploads::UploadSettings;

/// Threads for the file operations of directory stores.
const FILE_THREADS: usize = 16;
/// The thread shares CPUs with the pinned cores. This lets them run first, and still leaves it a quarter of a busy CPU.
const NICENESS: i32 = 5;
/// How soon a full channel is tried again.
const CHANNEL_RETRY: Duration = Duration::from_millis(1);
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// What the thread is started with. It ends when the cores have dropped their channels.
pub(crate) struct TierArgs {
    /// The broker's own, which override the cluster's of the same name.
    pub stores: Vec<StoreConfig>,
    /// It changes before the routes that depend on it.
    pub cluster_stores: watch::Receiver<ClusterStores>,
    pub region: String,
    pub cache_bytes: u64,
    pub uploads: UploadSettings,
    pub to_cores: Vec<ChannelSender<FromTier>>,
    pub from_cores: AsyncReceiver<(CoreId, ToTier)>,
    pub routes: watch::Receiver<Arc<Routes>>,
    pub orders: mpsc::Receiver<Order>,
    pub overview: watch::Sender<Overview>,
}

/// From the control plane.
pub(crate) enum Order {
    Task(StoreTask, oneshot::Sender<StoreOutcome>),
    /// The recorded ids of the stores, and the deletions that are outstanding.
    Update {
        store_ids: StoreIds,
        delete: Vec<TierRef>,
    },
}

/// The thread's state, for the control plane and the metrics.
#[derive(Clone, Debug, Default)]
pub(crate) struct Overview {
    pub report: TierReport,
    pub cache_bytes: u64,
    pub written_bytes: u64,
    pub read_bytes: u64,
    pub errors: u64,
    /// Uploads that may be in flight, in all stores.
    pub upload_limit: u64,
}

/// Starts the thread.
///
/// # Errors
/// The system has no thread or descriptor to spare.
pub(crate) fn spawn(args: TierArgs) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(FILE_THREADS)
        .thread_name("felix-tier-file")
        .build()?;
    let run = move || {
        // On Linux this applies to the calling thread and to those that it starts.
        _ = rustix::process::nice(NICENESS);
        tokio::task::LocalSet::new().block_on(&runtime, supervisor::run(args));
        runtime.shutdown_background();
    };
    std::thread::Builder::new().name("felix-tier".into()).spawn(run).map(drop)
}

/// What the tasks of the thread share.
struct Tier {
    buckets: RefCell<BTreeMap<String, Rc<Bucket>>>,
    cache: Rc<Cache>,
    cores: Vec<ChannelSender<FromTier>>,
    routes: watch::Receiver<Arc<Routes>>,
    /// What the control plane has recorded, once it has responded.
    store_ids: watch::Sender<Option<StoreIds>>,
    /// Reads of shards in flight.
    pages: RefCell<HashMap<u64, oneshot::Sender<Option<ShardPage>>>>,
    next_token: Cell<u64>,
    /// The overview should be updated now.
    changed: Notify,
    /// Its one permit is the right to compact a history, which takes memory for keys.
    compaction_permits: Arc<Semaphore>,
}

impl Tier {
    fn bucket(&self, name: &str) -> Result<Rc<Bucket>> {
        let unknown = || {
            Error::Unavailable(format!(
                "the broker has no store `{name}`; set offload_dir or offload_stores as on the others"
            ))
        };
        self.find(name).ok_or_else(unknown)
    }

    fn find(&self, name: &str) -> Option<Rc<Bucket>> {
        self.buckets.borrow().get(name).cloned()
    }

    async fn send(&self, core: CoreId, mut message: FromTier) {
        while let Err(ChannelError::Full(back)) = self.cores[usize::from(core.0)].try_send(message) {
            message = back;
            tokio::time::sleep(CHANNEL_RETRY).await;
        }
    }

    /// The first committed batches of a non-empty range, local or offloaded.
    async fn read_shard(&self, core: CoreId, shard: ShardId, offsets: Range<u64>) -> Result<Vec<Batch>> {
        match self.request(core, shard, offsets).await {
            Some(ShardPage::Batches(batches)) => Ok(batches?),
            Some(ShardPage::Damaged { offsets, segment }) => Err(Error::LogDamaged {
                offsets: offsets.start.0..offsets.end.0,
                segment: segment.to_string(),
            }),
            _ => Err(not_served()),
        }
    }

    async fn shard_offsets(&self, core: CoreId, shard: ShardId) -> Result<Range<u64>> {
        match self.request(core, shard, 0..0).await {
            Some(ShardPage::Offsets(offsets)) => Ok(offsets.start.0..offsets.end.0),
            _ => Err(not_served()),
        }
    }

    async fn request(&self, core: CoreId, shard: ShardId, offsets: Range<u64>) -> Option<ShardPage> {
        let (token, (sender, response)) =
            (self.next_token.replace(self.next_token.get() + 1), oneshot::channel());
        self.pages.borrow_mut().insert(token, sender);
        self.send(core, FromTier::Read { token, shard, offsets: Offset(offsets.start)..Offset(offsets.end) })
            .await;
        response.await.ok()?
    }
}

fn not_served() -> Error {
    Error::Unavailable("the shard is moving, or not ready".into())
}

/// Paces the attempts of a task, and logs when they start and stop failing.
#[derive(Default)]
struct Backoff {
    failures: u32,
}

impl Backoff {
    /// One failure is not reported, since a change of leader can cause it.
    async fn failed(&mut self, reported: &RefCell<Option<Error>>, subject: &str, error: Error) {
        self.failures += 1;
        if self.failures > 1 && reported.replace(Some(error.clone())).is_none() {
            tracing::error!(subject, %error, "cannot use the object store; retrying");
        }
        tokio::time::sleep(PAUSE_MAX.min(PAUSE_MIN * (1 << self.failures.min(8)))).await;
    }

    fn succeeded(&mut self, reported: &RefCell<Option<Error>>, subject: &str) {
        self.failures = 0;
        if reported.take().is_some() {
            tracing::info!(subject, "the object store works again");
        }
    }
}
