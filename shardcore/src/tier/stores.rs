//! Keeps the thread's stores in step with the cluster's definitions, and checks each one. Scope: part of the tier thread.
//! Invariants: the broker's own definition overrides the cluster's; a store that holds a stream's history stays in its place
//! until the broker restarts, so no history is split between two places.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use felix_control::{ClusterStores, StoreCheck, StoreDefinition};
use felix_datapath::admin_messages::Routes;
use tokio::sync::watch;
use tokio::time::Instant;

use super::bucket::Bucket;
use super::config::StoreConfig;
use super::error::Error;
use super::supervisor::Running;
use super::{Backoff, Tier, UploadSettings};

/// How often a store that has histories is checked again.
const CHECK_EVERY: Duration = Duration::from_secs(3);
/// An older check says nothing about a store.
const CHECK_LASTS: Duration = Duration::from_secs(5);

/// The definitions in use.
pub(crate) struct Stores {
    tier: Rc<Tier>,
    cluster: watch::Receiver<ClusterStores>,
    region: String,
    uploads: UploadSettings,
    /// The revision of the cluster's stores that is applied in full, or 0.
    pub revision: u64,
    defined: BTreeMap<String, Defined>,
    /// Why definitions of the cluster cannot be used.
    rejected: BTreeMap<String, String>,
}

struct Defined {
    /// `None` if the definition is the broker's own.
    inherited: Option<StoreDefinition>,
    check: Running<Check>,
}

#[derive(Default)]
struct Check {
    passed: Cell<bool>,
    failure: RefCell<Option<Error>>,
    /// The first and the last of the checks that have passed in a row.
    streak: Cell<Option<(Instant, Instant)>>,
    /// When the current problem was first reported.
    failing_since: Cell<Option<Instant>>,
}

impl Stores {
    pub(crate) fn new(
        tier: &Rc<Tier>,
        local: Vec<StoreConfig>,
        cluster: watch::Receiver<ClusterStores>,
        region: String,
        uploads: UploadSettings,
    ) -> Stores {
        let (defined, rejected) = (BTreeMap::new(), BTreeMap::new());
        let mut stores =
            Stores { tier: Rc::clone(tier), cluster, region, uploads, revision: 0, defined, rejected };
        local.into_iter().for_each(|config| stores.define(config, None));
        stores
    }

    /// Applies the cluster's definitions. Returns the stores that have left their place.
    pub(crate) fn follow(&mut self, routes: &Routes) -> Vec<String> {
        if self.cluster.borrow().revision == self.revision && !self.cluster.borrow().has_changed() {
            return Vec::new();
        }
        let ClusterStores { revision, definitions } = self.cluster.borrow_and_update().clone();
        self.rejected.clear();
        let mut wanted = BTreeMap::<String, StoreDefinition>::new();
        for (name, definition) in definitions {
            match serde_json::from_value(definition) {
                Ok(definition) => _ = wanted.insert(name, definition),
                Err(_) => self.reject(name, "this release cannot read its definition; upgrade the broker"),
            }
        }
        let has_left = |(name, store): &(&String, &Defined)| {
            store
                .inherited
                .as_ref()
                .is_some_and(|old| wanted.get(*name).is_none_or(|new| !new.is_same_place(old)))
        };
        let has_history = |name: &String| {
            let tiers = routes.cluster.tiers.values().map(|route| &route.tier);
            tiers
                .filter(|tier| tier.id.is_some() || tier.restore.is_some())
                .any(|tier| tier.store == *name || tier.moving.as_ref().is_some_and(|to| to.store == *name))
        };
        let (kept, left): (Vec<String>, Vec<String>) =
            self.defined.iter().filter(has_left).map(|(name, _)| name.clone()).partition(has_history);
        for name in &left {
            self.defined.remove(name);
            self.tier.buckets.borrow_mut().remove(name);
        }
        // An operator who has fixed a store sets it again, and waits for a check that is newer than the fix.
        let is_new_revision = ![0, revision].contains(&self.revision);
        for (name, new) in wanted.into_iter().filter(|(name, _)| !kept.contains(name)) {
            if self.defined.get(&name).is_none_or(|Defined { inherited, check }| {
                let must_recheck = is_new_revision && check.state.failure.borrow().is_some();
                inherited.as_ref().is_some_and(|old| *old != new || must_recheck)
            }) {
                match StoreConfig::new(&name, new.clone(), &self.region) {
                    Ok(config) => self.define(config, Some(new)),
                    Err(why) => self.reject(name, &why),
                }
            }
        }
        self.revision = if kept.is_empty() { revision } else { 0 };
        left
    }

    /// The state of every store, for the control plane.
    pub(crate) fn checks(&self) -> BTreeMap<String, StoreCheck> {
        let of_defined = self.defined.iter().map(|(name, Defined { inherited, check })| {
            let failure = check.state.failure.borrow().clone().or_else(|| self.tier.find(name)?.stall());
            let (passed, steady_seconds) =
                (check.state.passed.get(), check.state.steady_for(failure.is_some()).as_secs());
            let problem = failure.map(|error| error.to_string());
            (name.clone(), StoreCheck { inherited: inherited.is_some(), passed, problem, steady_seconds })
        });
        let of_rejected = self.rejected.iter().map(|(name, why)| {
            (
                name.clone(),
                StoreCheck { inherited: true, problem: Some(why.clone()), ..StoreCheck::default() },
            )
        });
        of_defined.chain(of_rejected).collect()
    }

    fn reject(&mut self, name: String, why: &str) {
        if self.defined.get(&name).is_none_or(|store| store.inherited.is_some()) {
            self.rejected.insert(name.clone(), format!("store `{name}`: {why}"));
        }
    }

    fn define(&mut self, config: StoreConfig, inherited: Option<StoreDefinition>) {
        let name = config.info.name.clone();
        if inherited.is_some() {
            tracing::info!(store = name, location = config.info.location, "using a store of the cluster");
        }
        match self.tier.find(&name) {
            Some(bucket) => bucket.redefine(config),
            None => {
                let mut bucket = Bucket::new(config, self.uploads);
                // Nobody has seen the cluster's path on this machine, so it may be mistyped or not mounted.
                bucket.must_exist = inherited.is_some();
                self.tier.buckets.borrow_mut().insert(name.clone(), Rc::new(bucket));
            }
        }
        let check = Running::start(Check::default(), |check| check.run(Rc::clone(&self.tier), name.clone()));
        self.defined.insert(name, Defined { inherited, check });
    }
}

impl Check {
    /// Finds a wrong store when it is defined, rather than at its first use, and a lost one even if this broker only follows.
    async fn run(self: Rc<Self>, tier: Rc<Tier>, name: String) {
        let mut backoff = Backoff::default();
        loop {
            while let Err(error) = tier.checked_bucket(&name).await {
                self.streak.take();
                backoff.failed(&self.failure, &name, error).await;
            }
            backoff.succeeded(&self.failure, &name);
            let now = Instant::now();
            self.streak.set(Some((self.current_streak().map_or(now, |(first, _)| first), now)));
            if !self.passed.replace(true) {
                tier.changed.notify_one();
            }
            tokio::time::sleep(CHECK_EVERY).await;
            while !is_due(&tier, &name) {
                tokio::time::sleep(CHECK_EVERY / 3).await;
            }
        }
    }

    fn current_streak(&self) -> Option<(Instant, Instant)> {
        self.streak.get().filter(|(_, last)| last.elapsed() < CHECK_LASTS)
    }

    /// How long the store has been failing, or else working. It is as exact as the calls are frequent.
    fn steady_for(&self, is_failing: bool) -> Duration {
        self.failing_since.update(|since| is_failing.then(|| since.unwrap_or_else(Instant::now)));
        let working = || self.current_streak().map_or(Duration::ZERO, |(first, last)| last - first);
        self.failing_since.get().map_or_else(working, |since| since.elapsed())
    }
}

/// Whether to check a store again. A check that passes would hide that other requests hang.
fn is_due(tier: &Tier, store: &str) -> bool {
    tier.routes.borrow().cluster.tiers.values().any(|route| route.tier.store == store)
        && tier.find(store).is_some_and(|bucket| !bucket.is_silent_for(CHECK_EVERY / 2))
}
