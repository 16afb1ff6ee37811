//! Keeps the thread's stores in step with the cluster's definitions, and checks each one. Scope: part of the tier thread.
//! Invariants: the broker's own definition overrides the cluster's; a store that holds a stream's history stays in its place
//! until the broker restarts, so no history is split between two places.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use felix_wire::control::{ClusterStores, StoreCheck, StoreDefinition};
use tokio::sync::watch;

use super::bucket::Bucket;
use super::config::StoreConfig;
use super::error::Error;
use super::supervisor::Running;
use super::{Backoff, Tier, UploadSettings};
use crate::snapshot::Routes;

/// The definitions in use.
pub struct Stores {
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
}

impl Stores {
    pub fn new(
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
    pub fn follow(&mut self, routes: &Routes) -> Vec<String> {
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
        for (name, new) in wanted.into_iter().filter(|(name, _)| !kept.contains(name)) {
            if self
                .defined
                .get(&name)
                .is_none_or(|store| store.inherited.as_ref().is_some_and(|old| *old != new))
            {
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
    pub fn checks(&self) -> BTreeMap<String, StoreCheck> {
        let of_defined = self.defined.iter().map(|(name, Defined { inherited, check })| {
            let passed = check.state.passed.get();
            let failure = check.state.failure.borrow().clone().or_else(|| self.tier.find(name)?.stall());
            let problem = failure.filter(|_| !passed).map(|error| error.to_string());
            (name.clone(), StoreCheck { inherited: inherited.is_some(), passed, problem })
        });
        let of_rejected = self.rejected.iter().map(|(name, why)| {
            (name.clone(), StoreCheck { inherited: true, passed: false, problem: Some(why.clone()) })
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
    /// Finds a wrong store when it is defined, rather than at its first use.
    async fn run(self: Rc<Self>, tier: Rc<Tier>, name: String) {
        let mut backoff = Backoff::default();
        while let Err(error) = tier.checked_bucket(&name).await {
            backoff.failed(&self.failure, &name, error).await;
        }
        backoff.succeeded(&self.failure, &name);
        self.passed.set(true);
        tier.changed.notify_one();
    }
}
