//! The tier thread's loop: starts and stops its tasks, and adds up their state. Scope: per process.
//! Invariants: nothing here waits for a store.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use felix_control::{
    RestoreProgress, StoreOutcome, TIER_ITEMS_MAX, TIER_REVISION, TierProblem, TierRef, TierReport,
    TierTotals,
};
use felix_datapath::admin_messages::Owner;
use felix_datapath::cluster::TierRoute;
use felix_datapath::host::tier::{FromTier, ToTier};
use felix_datapath::id::StreamUid;
use felix_datapath::logs::PageLoss;
use felix_datapath::logs::history::{Query, RemoteRead};
use felix_wire::id::CoreId;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::cache::Cache;
use super::error::Error;
use super::offload::Offload;
use super::stores::Stores;
use super::streams::{self, Setup, reference};
use super::{Backoff, Order, Overview, Tier, TierArgs, backup};

const OVERVIEW_EVERY: Duration = Duration::from_millis(500);
const RECHECK_EVERY: Duration = Duration::from_secs(5);
/// Shards that reload their manifest at each recheck. Stores charge for requests, so this does not grow with the shards.
const AUDITS_AT_ONCE: usize = 4;
/// The control plane has given up on a task by then.
const TASK_DEADLINE: Duration = Duration::from_secs(30);

/// A task that ends when this is dropped, and its state.
pub(super) struct Running<T> {
    pub state: Rc<T>,
    task: JoinHandle<()>,
}

impl<T> Running<T> {
    pub(crate) fn start<F: Future<Output = ()> + 'static>(
        state: T,
        run: impl FnOnce(Rc<T>) -> F,
    ) -> Running<T> {
        let state = Rc::new(state);
        Running { task: spawn_local(run(Rc::clone(&state))), state }
    }
}

impl<T> Drop for Running<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Supervisor {
    tier: Rc<Tier>,
    stores: Stores,
    shards: BTreeMap<(CoreId, u64), Running<Offload>>,
    streams: BTreeMap<StreamUid, Running<Setup>>,
    deletions: BTreeMap<TierRef, Running<RefCell<Option<Error>>>>,
    audited: usize,
}

pub(crate) async fn run(args: TierArgs) {
    let TierArgs { cache_bytes, uploads, mut from_cores, mut routes, mut orders, overview, .. } = args;
    let tier = Rc::new(Tier {
        buckets: RefCell::default(),
        cache: Rc::new(Cache::new(cache_bytes).for_objects_of(uploads.object_bytes)),
        cores: args.to_cores,
        routes: routes.clone(),
        store_ids: watch::Sender::new(None),
        pages: RefCell::default(),
        next_token: Cell::new(0),
        changed: Notify::new(),
        compaction_permits: Arc::new(Semaphore::new(1)),
    });
    let mut supervisor = Supervisor {
        tier: Rc::clone(&tier),
        stores: Stores::new(&tier, args.stores, args.cluster_stores, args.region, uploads),
        shards: BTreeMap::new(),
        streams: BTreeMap::new(),
        deletions: BTreeMap::new(),
        audited: 0,
    };
    let (mut report, mut recheck) = (interval(OVERVIEW_EVERY), interval(RECHECK_EVERY));
    report.set_missed_tick_behavior(MissedTickBehavior::Delay);
    recheck.set_missed_tick_behavior(MissedTickBehavior::Delay);
    overview.send_replace(supervisor.overview());
    loop {
        let in_use = !tier.buckets.borrow().is_empty()
            || !supervisor.shards.is_empty()
            || !overview.borrow().report.problems.is_empty();
        tokio::select! {
            message = from_cores.recv() => match message {
                Some((core, message)) => supervisor.handle(core, message),
                None => return,
            },
            changed = routes.changed() => match changed {
                Ok(()) => supervisor.follow_routes(),
                Err(_) => return,
            },
            Some(order) = orders.recv() => supervisor.obey(order),
            _ = report.tick(), if in_use => drop(overview.send_replace(supervisor.overview())),
            () = tier.changed.notified() => drop(overview.send_replace(supervisor.overview())),
            _ = recheck.tick(), if in_use => supervisor.recheck(),
        }
    }
}

impl Supervisor {
    fn handle(&mut self, core: CoreId, message: ToTier) {
        let tier = Rc::clone(&self.tier);
        match message {
            ToTier::Status { session, shard, status } => {
                let start = || {
                    Running::start(Offload::new(core, session, shard, *status), |offload| offload.run(tier))
                };
                self.shards.entry((core, session)).or_insert_with(start).state.status.send_replace(*status);
            }
            ToTier::Close { session } => _ = self.shards.remove(&(core, session)),
            ToTier::Read(RemoteRead { token, session, query }) => {
                let offload = self.shards.get(&(core, session)).map(|shard| Rc::clone(&shard.state));
                spawn_local(async move {
                    let response = match (offload, query) {
                        (Some(offload), _) => offload.respond(token, query).await,
                        (None, Query::State) => FromTier::State { token, snapshot: None },
                        (None, Query::Batches { .. }) => {
                            FromTier::Page { token, page: Err(PageLoss::Offline) }
                        }
                    };
                    tier.send(core, response).await;
                });
            }
            ToTier::Page { token, page } => {
                _ = tier.pages.borrow_mut().remove(&token).map(|reader| reader.send(page))
            }
        }
    }

    /// The leader of a stream's shard 0 looks after its directory. Every broker also checks one stream in each store, so that a
    /// directory that is not shared shows before a failover needs it.
    fn follow_routes(&mut self) {
        let (routes, mut checked) = (Arc::clone(&self.tier.routes.borrow()), BTreeSet::new());
        let replaced = self.stores.follow(&routes);
        let mut before = std::mem::take(&mut self.streams);
        before.retain(|_, setup| !replaced.contains(&setup.state.route.tier.store));
        for (uid, route) in &routes.cluster.tiers {
            let leads = routes
                .route(*uid)
                .is_some_and(|route| matches!(route.owners.first(), Some(Owner::Here { .. })));
            let (store, has_history) = (&route.tier.store, route.is_ready() || route.stream.is_restoring());
            let leads = leads && (has_history || !route.tier.read_only);
            if route.is_ready() && self.tier.find(store).is_some() && checked.insert(store) || leads {
                let kept = before
                    .remove(uid)
                    .filter(|running| running.state.route == *route && running.state.leads == leads);
                let start = || {
                    Running::start(Setup::new(Arc::clone(route), leads), |setup| {
                        setup.run(Rc::clone(&self.tier))
                    })
                };
                self.streams.insert(*uid, kept.unwrap_or_else(start));
            }
        }
        self.tier.changed.notify_one();
    }

    /// Repeats failed reads, and has the next few shards compare their manifests with the store's.
    fn recheck(&mut self) {
        self.shards.values().for_each(|shard| shard.state.recheck());
        let routes = self.tier.routes.borrow();
        // A manifest that loads would hide that other requests hang.
        let responds = |shard: &&Running<Offload>| {
            let route = routes.cluster.tiers.get(&shard.state.shard.stream);
            let bucket = route.and_then(|route| self.tier.find(&route.tier.store));
            bucket.is_some_and(|bucket| !bucket.is_silent_for(RECHECK_EVERY / 2))
        };
        let rotation = self.shards.values().cycle().skip(self.audited % self.shards.len().max(1));
        rotation.take(AUDITS_AT_ONCE).filter(responds).for_each(|shard| shard.state.audit());
        self.audited += AUDITS_AT_ONCE;
    }

    fn obey(&mut self, order: Order) {
        match order {
            Order::Task(task, response) => {
                let tier = Rc::clone(&self.tier);
                spawn_local(async move {
                    let result = timeout(TASK_DEADLINE, backup::run(&tier, task)).await;
                    let result =
                        result.unwrap_or_else(|_| Err(Error::Unavailable("the store is too slow".into())));
                    _ = response.send(result.unwrap_or_else(|error| StoreOutcome::Failed(error.into())));
                });
            }
            Order::Update { store_ids, delete: orders } => {
                self.tier.store_ids.send_replace(Some(store_ids));
                self.deletions.retain(|order, _| orders.contains(order));
                for order in orders {
                    let (tier, deletion) = (Rc::clone(&self.tier), order.clone());
                    self.deletions.entry(order).or_insert_with(|| {
                        Running::start(RefCell::default(), |failure| delete(tier, deletion, failure))
                    });
                }
                self.tier.changed.notify_one();
            }
        }
    }

    fn overview(&self) -> Overview {
        let all = self.tier.buckets.borrow();
        let buckets = || all.values();
        let unready =
            || self.streams.values().map(|setup| &setup.state).filter(|setup| setup.target().is_some());
        let restores = unready()
            .filter(|setup| setup.route.tier.restore.is_some() || setup.route.is_ready())
            .map(|setup| RestoreProgress {
                key: setup.route.stream.key(),
                incarnation: setup.route.stream.incarnation,
                copied_bytes: setup.copied_bytes.get(),
            });
        let deleted = self
            .deletions
            .iter()
            .filter(|(_, deletion)| deletion.task.is_finished())
            .map(|(order, _)| order.clone());
        let report = TierReport {
            // An empty report is not sent.
            revision: if all.is_empty() { 0 } else { TIER_REVISION },
            stores: buckets().map(|bucket| bucket.info()).collect(),
            store_ids: buckets()
                .filter_map(|bucket| Some((bucket.name.clone(), bucket.found_id.borrow().clone()?)))
                .collect(),
            stores_revision: self.stores.revision,
            checks: self.stores.checks(),
            prepared: unready()
                .filter(|setup| setup.done.get())
                .filter_map(|setup| setup.target())
                .take(TIER_ITEMS_MAX)
                .collect(),
            deleted: deleted.collect(),
            restores: restores.take(TIER_ITEMS_MAX).collect(),
            problems: self.problems(),
            totals: self.totals(),
        };
        Overview {
            report,
            cache_bytes: self.tier.cache.bytes(),
            written_bytes: buckets().map(|bucket| bucket.written_bytes.get()).sum(),
            read_bytes: buckets().map(|bucket| bucket.read_bytes.get()).sum(),
            errors: buckets().map(|bucket| bucket.errors.get()).sum(),
            upload_limit: buckets().map(|bucket| bucket.uploads.limit() as u64).sum(),
        }
    }

    /// One for each stream that has any.
    fn problems(&self) -> Vec<TierProblem> {
        let routes = self.tier.routes.borrow();
        let stall = |route: &TierRoute| {
            let moving = route.tier.moving.as_ref().map(|to| to.store.as_str());
            route.tier.stores().chain(moving).find_map(|store| self.tier.find(store)?.stall())
        };
        let of_shards = self.shards.values().filter_map(|shard| {
            let (id, route) = (shard.state.shard, routes.cluster.tiers.get(&shard.state.shard.stream)?);
            let error = shard.state.problem().or_else(|| self.tier.find(&route.tier.store)?.stall())?;
            Some((reference(route), error, format!("shard {}: ", id.shard.0)))
        });
        let setups = self.streams.values().map(|setup| &setup.state).filter(|setup| !setup.done.get());
        let of_streams = setups.filter_map(|setup| {
            let error = setup.failure.borrow().clone().or_else(|| stall(&setup.route))?;
            Some((reference(&setup.route), error, String::new()))
        });
        let of_deletions = self.deletions.iter().filter_map(|(order, deletion)| {
            Some((order.clone(), deletion.state.borrow().clone()?, "cannot delete the history: ".to_owned()))
        });
        let mut seen = BTreeSet::new();
        let distinct = of_shards
            .chain(of_streams)
            .chain(of_deletions)
            .filter(|(stream, ..)| seen.insert(stream.clone()));
        let problem =
            |(TierRef { key, incarnation, store, .. }, error, context): (TierRef, Error, String)| {
                let mut problem = TierProblem { key, incarnation, store, error: error.into() };
                problem.error.message.insert_str(0, &context);
                problem
            };
        distinct.take(TIER_ITEMS_MAX).map(problem).collect()
    }

    fn totals(&self) -> TierTotals {
        let (mut totals, routes) = (TierTotals::default(), self.tier.routes.borrow());
        for shard in self.shards.values().map(|shard| &shard.state) {
            let status = shard.status.borrow();
            totals.local_bytes += status.local_bytes;
            totals.lag_bytes +=
                if routes.cluster.is_compacted(shard.shard.stream) { 0 } else { status.lag_bytes };
            totals.remote_bytes += shard.summary().bytes;
            if routes.cluster.tiers.get(&shard.shard.stream).is_some_and(|route| !route.tier.read_only) {
                totals.lag_seconds = totals.lag_seconds.max(shard.lag_seconds());
            }
        }
        totals
    }
}

async fn delete(tier: Rc<Tier>, order: TierRef, failure: Rc<RefCell<Option<Error>>>) {
    let name = format!("{}/{}/{}", order.key.tenant_id, order.key.namespace, order.key.stream);
    let mut backoff = Backoff::default();
    while let Err(error) = streams::delete(&tier, &order).await {
        backoff.failed(&failure, &name, error).await;
    }
    backoff.succeeded(&failure, &name);
    tracing::info!(stream = name, store = order.store, "deleted the history of a deleted stream");
}
