//! Calls the control plane on behalf of Kafka clients. Scope: per process, on the admin thread.
//! Owns: those calls while they are in flight.
//! Invariants: every topic change and login gets exactly one reply, by its deadline; each tenant has at most one request for its
//! groups cache in flight, each stream at most one claim of partitioners, and a pause follows either.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use felix_control::{KeyLogin, TopicRequest};
use felix_datapath::admin_messages::{ToCore, TopicError};
use felix_wire::id::{CoreId, NodeId};
use felix_wire::routing::PartitionerClaim;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::api::{ApiError, ControlPlane};

/// The control plane writes one change at a time, so more would only delay other writers.
const TOPICS_IN_FLIGHT_MAX: usize = 4;
/// Changes in flight or waiting; further ones fail at once.
const TOPICS_MAX: usize = 4_096;
/// Includes the wait behind other changes.
const TOPIC_DEADLINE: Duration = Duration::from_secs(15);
/// Lets a new groups cache reach the routes, and spaces out failed attempts.
const GROUPS_PAUSE: Duration = Duration::from_secs(2);
/// The same for a stream's partitioners.
const CLAIM_PAUSE: Duration = Duration::from_millis(500);
/// The same limits for logins. They are separate, because anyone can cause a login.
const LOGINS_IN_FLIGHT_MAX: usize = 8;
const LOGINS_MAX: usize = 2_048;
const LOGIN_DEADLINE: Duration = Duration::from_secs(3);
/// The service keys whose latest tokens are kept.
const KNOWN_KEYS_MAX: usize = 1_024;

/// The outcome of a topic change or login, for the core that requested it.
pub(crate) struct TopicReply {
    pub core: CoreId,
    pub reply: ToCore,
}

/// The control-plane calls in flight for Kafka clients.
pub(crate) struct KafkaCalls {
    node: NodeId,
    topics: JoinSet<TopicReply>,
    permits: Arc<Semaphore>,
    login_permits: Arc<Semaphore>,
    /// Lets clients reconnect while the control plane is down, until their tokens expire.
    known_keys: Arc<Mutex<BTreeMap<KeyLogin, String>>>,
    /// Each call returns its entry of `tenants`.
    groups: JoinSet<Arc<str>>,
    tenants: BTreeSet<Arc<str>>,
    /// Each call returns its entry of `claimed`, which holds incarnations.
    claims: JoinSet<u64>,
    claimed: BTreeSet<u64>,
    /// The control plane has taken a claim that the catalog may not have yet.
    is_catalog_behind: Arc<AtomicBool>,
}

impl KafkaCalls {
    pub(crate) fn new(node: NodeId) -> KafkaCalls {
        KafkaCalls {
            node,
            topics: JoinSet::new(),
            permits: Arc::new(Semaphore::new(TOPICS_IN_FLIGHT_MAX)),
            login_permits: Arc::new(Semaphore::new(LOGINS_IN_FLIGHT_MAX)),
            known_keys: Arc::default(),
            groups: JoinSet::new(),
            tenants: BTreeSet::new(),
            claims: JoinSet::new(),
            claimed: BTreeSet::new(),
            is_catalog_behind: Arc::default(),
        }
    }

    /// Starts a topic change. Its reply comes from [`KafkaCalls::next_reply`].
    pub(crate) fn change_topic(
        &mut self,
        api: Arc<ControlPlane>,
        core: CoreId,
        token: u64,
        request: Box<TopicRequest>,
    ) {
        let (node, permits) = (self.node.clone(), Arc::clone(&self.permits));
        let is_full = self.topics.len() >= TOPICS_MAX;
        let no_reply = |message: &str| TopicError { status: 0, message: message.to_owned() };
        let call = async move {
            if is_full {
                return Err(no_reply("too many topic changes are waiting; retry later"));
            }
            let _permit = permits.acquire().await;
            api.change_topic(node.as_str(), &request).await.map_err(|error| match error {
                ApiError::Refused { status, message } => TopicError { status, message },
                other => no_reply(&other.to_string()),
            })
        };
        self.topics.spawn(async move {
            let late = |_| Err(no_reply("timed out; the change may have been applied"));
            let outcome = tokio::time::timeout(TOPIC_DEADLINE, call).await.unwrap_or_else(late);
            TopicReply { core, reply: ToCore::Topic { token, outcome } }
        });
    }

    /// Starts to trade a service key. Its reply comes from [`KafkaCalls::next_reply`].
    pub(crate) fn log_in(&mut self, api: Arc<ControlPlane>, core: CoreId, token: u64, login: Box<KeyLogin>) {
        let (node, permits, known) =
            (self.node.clone(), Arc::clone(&self.login_permits), Arc::clone(&self.known_keys));
        let deadline = if self.topics.len() < LOGINS_MAX { LOGIN_DEADLINE } else { Duration::ZERO };
        self.topics.spawn(async move {
            let call = async {
                let _permit = permits.acquire().await;
                api.trade_key(node.as_str(), &login).await
            };
            let traded = tokio::time::timeout(deadline, call).await;
            let mut known = known.lock().unwrap_or_else(PoisonError::into_inner);
            let outcome = match (traded, known.remove(&login)) {
                (Ok(Ok(issued)), _) => Ok(issued.felix_token),
                // The key is unknown.
                (Ok(Err(ApiError::Refused { status: status @ 404, message })), _) => {
                    Err(TopicError { status, message })
                }
                (_, earlier) => earlier.ok_or(TopicError { status: 0, message: "no response".to_owned() }),
            };
            if known.len() >= KNOWN_KEYS_MAX && outcome.is_ok() {
                known.pop_first();
            }
            known.extend(outcome.clone().map(|token| (*login, token)));
            TopicReply { core, reply: ToCore::Login { token, outcome } }
        });
    }

    /// Requests the tenant's groups cache, unless that was done a moment ago.
    pub(crate) fn create_groups_cache(&mut self, api: Arc<ControlPlane>, tenant: Arc<str>) {
        while let Some(Ok(done)) = self.groups.try_join_next() {
            self.tenants.remove(&done);
        }
        if !self.tenants.insert(Arc::clone(&tenant)) {
            return;
        }
        let node = self.node.clone();
        self.groups.spawn(async move {
            if let Err(error) = api.create_kafka_groups(node.as_str(), &tenant).await {
                tracing::warn!(%tenant, %error, "cannot create the cache for Kafka groups");
            }
            tokio::time::sleep(GROUPS_PAUSE).await;
            tenant
        });
    }

    /// Narrows a stream's partitioners, unless that was requested a moment ago. A core repeats its claim until the routes
    /// change, so this also returns whether the catalog should be read now.
    pub(crate) fn claim_partitioners(
        &mut self,
        api: Arc<ControlPlane>,
        claim: Box<PartitionerClaim>,
    ) -> bool {
        while let Some(Ok(done)) = self.claims.try_join_next() {
            self.claimed.remove(&done);
        }
        if self.claimed.insert(claim.incarnation) {
            let (node, permits, is_behind) =
                (self.node.clone(), Arc::clone(&self.permits), Arc::clone(&self.is_catalog_behind));
            self.claims.spawn(async move {
                let permit = permits.acquire().await;
                match api.claim_partitioners(node.as_str(), &claim).await {
                    Ok(_) => is_behind.store(true, Ordering::Relaxed),
                    Err(error) => {
                        tracing::warn!(stream = %claim.stream, %error, "cannot choose the partitioner of a compacted stream");
                    }
                }
                drop(permit);
                tokio::time::sleep(CLAIM_PAUSE).await;
                claim.incarnation
            });
        }
        self.is_catalog_behind.swap(false, Ordering::Relaxed)
    }

    /// Waits for a topic change or login to end. Dropping the future loses nothing.
    pub(crate) async fn next_reply(&mut self) -> TopicReply {
        match self.topics.join_next().await {
            Some(Ok(reply)) => reply,
            // No task is aborted.
            Some(Err(error)) => std::panic::resume_unwind(error.into_panic()),
            None => std::future::pending().await,
        }
    }
}
