//! What an instance does besides serving requests: following its role, and the active instance's periodic work.

use std::sync::Arc;
use std::time::Duration;

use felix_control::Instance;
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};

use super::ServiceError;
use super::backend::Backend;
use super::front::{Active, Front, Serving};
use super::tls::Certificates;
use crate::access::ca::Authority;
use crate::access::{credentials, join};
use crate::blocking;
use crate::clock;
use crate::placement::reconcile;
use crate::process::config::Config;
use crate::process::plane::{ControlPlane, Settings};
use crate::store::ledger::WriteError;
use crate::store::{Confirmer, Group, Role, StandaloneStore, StoreError, row};

const ACTIVATE_RETRY: Duration = Duration::from_millis(100);
/// How often the active instance checks its role and its group.
const GROUP_CHECK: Duration = Duration::from_millis(500);
const CERTIFICATE_CHECK: Duration = Duration::from_secs(1);
const REPUBLISH_AFTER: Duration = Duration::from_secs(15);
/// How long requests in flight may keep a standalone instance from becoming a Raft member.
const HANDOVER_WAIT: Duration = Duration::from_secs(2);
const HANDOVER_POLL: Duration = Duration::from_millis(5);
const EXPIRY_CHECK: Duration = Duration::from_secs(60);

/// Starts the loops of an active instance. They end when its control plane drains.
pub(crate) fn start_loops(plane: &Arc<ControlPlane>) -> Vec<JoinHandle<()>> {
    vec![
        tokio::spawn(reconcile::place_shards(Arc::clone(plane))),
        tokio::spawn(reconcile::sweep_leases(Arc::clone(plane))),
        tokio::spawn(crate::brokers::client_probes::run(Arc::clone(plane))),
        tokio::spawn(delete_expired(Arc::clone(plane))),
        tokio::spawn(publish_authorities(Arc::clone(plane))),
    ]
}

/// Serves while this instance is active and forwards while it is not. Returns only if it must exit.
pub(crate) async fn follow_role(
    front: Arc<Front>,
    group: Group,
    settings: Settings,
    address: Instance,
) -> ServiceError {
    let mut roles = group.role();
    loop {
        let role = roles.borrow_and_update().clone();
        front.serving.send_replace(if let Role::Standby(url) = &role {
            Serving::There(url.clone())
        } else {
            Serving::Nobody
        });
        match role {
            Role::Failed(why) => return ServiceError::Other(why),
            Role::Active(epoch) => match activate(&group, epoch, &settings, &address).await {
                Ok(active) => stay_active(&front, &group, active).await,
                Err(StoreError::Unavailable(why)) => {
                    tracing::debug!(why, "cannot become active yet");
                    sleep(ACTIVATE_RETRY).await;
                }
                Err(error) => return error.into(),
            },
            Role::Standby(_) | Role::Unknown => {
                tracing::info!(?role, "not active");
                _ = roles.changed().await;
            }
        }
    }
}

/// Moves the catalog of a standalone instance into a Raft group when another instance asks to join. Requests wait
/// meanwhile, as they do during a takeover. Returns only if the instance must exit.
pub(crate) async fn become_member(
    front: Arc<Front>,
    store: Arc<StandaloneStore>,
    config: Config,
    address: Instance,
    runtime: Handle,
) -> ServiceError {
    let Serving::Here(active) = front.serving.borrow().clone() else {
        unreachable!("a standalone instance serves")
    };
    active.plane.wants_raft.notified().await;
    tracing::info!("moving the catalog into a Raft group");
    front.serving.send_replace(Serving::Nobody);
    active.plane.begin_drain();
    // Each request in flight holds a reference.
    let began = Instant::now();
    while Arc::strong_count(&active) > 1 && began.elapsed() < HANDOVER_WAIT {
        sleep(HANDOVER_POLL).await;
    }
    let settings = active.plane.settings.clone();
    drop(active);
    let started = async {
        Backend::Raft(Box::new(store.hand_over()?)).start(&config, &address, &front.tls, &runtime).await
    };
    match started.await {
        Ok(group) => {
            let group = front.group.get_or_init(|| group.expect("a Raft member has a group")).clone();
            follow_role(front, group, settings, address).await
        }
        Err(error) => error,
    }
}

async fn activate(
    group: &Group,
    epoch: u64,
    settings: &Settings,
    address: &Instance,
) -> Result<Arc<Active>, StoreError> {
    let (store, settings) = (group.activate(epoch).await?, settings.clone());
    let opened = blocking::run(move || {
        let plane = ControlPlane::open(store, settings)?;
        // Loads every assignment, which must not happen on the thread that serves requests.
        plane.supervise(|_, _| ()).map(|()| plane)
    });
    let plane = opened.await?;
    _ = (plane.group.set(group.clone()), plane.address.set(address.clone()));
    tracing::info!(epoch, "this instance is active");
    Ok(Active::new(plane, Some(Confirmer::new(group.clone(), epoch))))
}

/// Returns once the instance cannot confirm its role. Its loops then stop, so it cannot blame brokers for its own outage.
async fn stay_active(front: &Front, group: &Group, active: Arc<Active>) {
    let plane = &active.plane;
    _ = plane.peers.set(front.tls.http.clone());
    start_loops(plane);
    let mut upkeep = JoinSet::new();
    upkeep.spawn(tend_group(Arc::clone(plane), group.clone()));
    front.serving.send_replace(Serving::Here(Arc::clone(&active)));
    let mut roles = group.role();
    // The last instance keeps serving while it shuts down.
    while (!plane.is_draining() || *front.draining.borrow()) && active.confirm().await {
        _ = tokio::time::timeout(GROUP_CHECK, roles.changed()).await;
    }
    if !plane.is_draining() {
        tracing::warn!("cannot confirm that this instance is still active");
    }
    front.serving.send_replace(Serving::Nobody);
    plane.begin_drain();
}

async fn tend_group(plane: Arc<ControlPlane>, group: Group) {
    loop {
        if let Ok(members) = group.members().await {
            announce_instances(&plane, members.into_iter().map(|member| member.instance).collect()).await;
        }
        if let Group::Raft(raft) = &group
            && let Err(error) = raft.promote_learners().await
        {
            tracing::warn!(%error, "cannot promote the learners");
        }
        sleep(GROUP_CHECK).await;
    }
}

/// Stores the addresses that brokers follow.
pub(crate) async fn announce_instances(plane: &ControlPlane, mut instances: Vec<Instance>) {
    instances.retain(|instance| !instance.peer_url.is_empty());
    instances.sort();
    instances.dedup();
    let written = plane.ledger.write(move |tx| {
        if join::instances(tx)? != instances {
            tx.put(row::instances(), &instances);
        }
        Ok(())
    });
    note(plane, written.await);
}

async fn delete_expired(plane: Arc<ControlPlane>) {
    let (mut drain, token_ttl_s) = (plane.drain_signal(), plane.settings.token_ttl.as_secs());
    while tokio::time::timeout(EXPIRY_CHECK, drain.wait_for(|draining| *draining)).await.is_err() {
        plane.token_requests.retain_recent();
        let now = clock::wall().as_secs();
        let written = plane.ledger.write(move |tx| {
            Ok(credentials::expire(tx, token_ttl_s, now).and_then(|()| join::expire(tx, now))?)
        });
        note(&plane, written.await);
    }
}

/// Keeps the CA certificates in the ConfigMap that pods mount, even if a deployment tool empties it.
async fn publish_authorities(plane: Arc<ControlPlane>) {
    let Some(kubernetes) = &plane.settings.kubernetes else { return };
    let (mut drain, mut published, mut warned) = (plane.drain_signal(), 0, false);
    let mut published_at = Instant::now();
    while tokio::time::timeout(CERTIFICATE_CHECK, drain.wait_for(|draining| *draining)).await.is_err() {
        let Ok(Some(authority)) = plane.ledger.get::<Authority>(row::authority()) else { continue };
        if authority.version == published && published_at.elapsed() < REPUBLISH_AFTER {
            continue;
        }
        match kubernetes.publish(&authority.public()).await {
            Ok(()) => (published, published_at, warned) = (authority.version, Instant::now(), false),
            Err(error) if !std::mem::replace(&mut warned, true) => {
                tracing::warn!(%error, "cannot publish the CA certificates, which new pods wait for; retrying");
            }
            Err(_) => {}
        }
    }
}

fn note(plane: &ControlPlane, outcome: Result<(), WriteError>) {
    if let Err(WriteError::Store(error)) = outcome {
        plane.note_store_failure(&error);
    }
}

/// Loads changed certificate files and renews the instance's own certificate. Returns if that is impossible.
pub(crate) async fn keep_certificates(
    front: Arc<Front>,
    mut certificates: Certificates,
    settings: Settings,
) -> ServiceError {
    loop {
        if let Err(error) = certificates.reload_files() {
            tracing::warn!(error, "keeping the old certificate");
        }
        let serving = front.serving.borrow().clone();
        let authority = match (front.group.get(), serving) {
            _ if !settings.needs_authority => Ok(None),
            (Some(group), _) => group.authority().await,
            (None, Serving::Here(active)) => active.plane.ledger.get(row::authority()),
            (None, _) => Ok(None),
        };
        match authority.map(|found| found.map(|authority| certificates.renew(&authority, &settings))) {
            Ok(Some(Err(error))) => {
                return ServiceError::Other(format!("cannot issue this instance's certificate: {error}"));
            }
            Ok(_) | Err(StoreError::Unavailable(_)) => {}
            Err(error) => return error.into(),
        }
        sleep(if settings.needs_authority && !certificates.has_own() {
            ACTIVATE_RETRY
        } else {
            CERTIFICATE_CHECK
        })
        .await;
    }
}
