//! `felix join`: checks that a new machine can take part, and gives it the tokens for its servers.
//! Invariants: the check changes nothing; an invitation admits one attempt; only an invitation by an operator with every
//! permission, or the control plane's own service account, gets the store key.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use felix_control::{
    InstanceAdmission, MachineAdmission, MachineCheck, MachineLayout, MachineRequest, MemberView, Node,
    check_node_id,
};
use felix_process::input::show_seconds;
use tokio::net::{TcpStream, UdpSocket};

use super::auth::Anonymous;
use super::error::ApiError;
use super::openapi::Routes;
use super::request::Document;
use super::{JsonResult, Plane};
use crate::access::credentials::{self, Credential, Source};
use crate::access::join::{self, Invitation};
use crate::brokers::registry;
use crate::catalog::backup_runs::BackupRuns;
use crate::catalog::setup;
use crate::clock;
use crate::process::kubernetes::Role;
use crate::process::plane::ControlPlane;
use crate::store::ledger::Tx;
use crate::store::row;

/// Machines get an instance until the group has this many.
const INSTANCES_WANTED: usize = 3;
/// The tenant that `felix init` creates by default.
const FIRST_TENANT: &str = "main";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Datagrams sent to a broker's peer port, in case some are lost.
const PROBES: usize = 3;

pub(crate) fn routes(routes: &mut Routes) {
    routes.add("POST /v1/join/check", "Check a machine's invitation and ports", check);
    routes.add("POST /v1/join/machine", "Trade a machine's invitation for its servers' tokens", admit);
}

/// A machine that has proved who it is.
#[derive(Clone)]
struct Applicant {
    name: String,
    tenant: String,
    zone: Option<String>,
    /// `None` for an invitation.
    pod: Option<Role>,
    may_get_instance: bool,
    /// The members of the group, without a lost one at its address.
    other_members: usize,
}

impl Applicant {
    async fn identify(plane: &ControlPlane, request: &MachineRequest) -> Result<Applicant, ApiError> {
        super::mint::check_name("url", &request.instance.url)?;
        super::mint::check_name("peer_url", &request.instance.peer_url)?;
        let is_replaced =
            |member: &MemberView| !member.reachable && member.instance.peer_url == request.instance.peer_url;
        let other_members =
            super::members::all(plane).await?.iter().filter(|member| !is_replaced(member)).count();
        let (tenant, may_get_instance) = (FIRST_TENANT.to_owned(), plane.settings.takes_members);
        let base =
            Applicant { name: String::new(), tenant, zone: None, pod: None, may_get_instance, other_members };
        if let Some(kubernetes) = plane.settings.kubernetes.as_ref().filter(|_| request.secret.contains('.'))
        {
            let pod = kubernetes.identify_pod(&request.secret).await?;
            check_node_id(&pod.name)
                .map_err(|error| ApiError::invalid(format!("the pod's name: {error}")))?;
            return Ok(Applicant { name: pod.name, zone: pod.zone, pod: Some(pod.role), ..base });
        }
        let Invitation { node_id, tenant, .. } = plane.ledger.view(|tx| usable_invitation(tx, request))?;
        Ok(Applicant {
            name: node_id.unwrap_or_default(),
            may_get_instance: may_get_instance && tenant.is_some(),
            tenant: tenant.unwrap_or(base.tenant.clone()),
            ..base
        })
    }

    fn runs_broker(&self) -> bool {
        self.pod != Some(Role::Instance)
    }

    fn runs_instance(&self, tx: &mut Tx<'_>, now: u64) -> Result<bool, ApiError> {
        let reserved =
            join::reserved_instances(tx, now)?.iter().filter(|(_, name)| *name != self.name).count();
        let is_needed =
            self.pod.map_or(self.other_members + reserved < INSTANCES_WANTED, |role| role == Role::Instance);
        Ok(self.may_get_instance && is_needed)
    }

    fn check_name_is_free(&self, tx: &mut Tx<'_>, now: u64) -> Result<(), ApiError> {
        let name = &self.name;
        join::check_not_evicted(tx, name, now)?;
        match tx.get::<Node>(&row::node(name))?.is_some_and(|node| node.is_serving()) {
            true => Err(ApiError::conflict(format!(
                "a broker named `{name}` is live; invite another name, or wait until `felix node ls` shows it as down"
            ))),
            false => Ok(()),
        }
    }

    /// Reserves a place in the group, and replaces what an earlier machine of this name was given.
    fn admit_instance(
        &self,
        plane: &ControlPlane,
        tx: &mut Tx<'_>,
        now: u64,
    ) -> Result<InstanceAdmission, ApiError> {
        let (tenant, principal) = (&self.tenant, format!("admin@{}", self.name));
        super::credentials::check_room(tx, tenant, &row::credentials(tenant), "credentials")?;
        for (key, _) in join::reserved_instances(tx, now)?.into_iter().filter(|(_, name)| *name == self.name)
        {
            tx.delete(key);
        }
        for (_, old) in credentials::of_principal(tx, tenant, &principal)? {
            old.delete(tx, tenant, now)?;
        }
        let source = Source::Key { permissions: setup::admin_permissions(tenant) };
        let invitation =
            Invitation { reserved_for: Some(self.name.clone()), ..Invitation::for_start(None, now) };
        let authority = super::join::authority(tx)?;
        Ok(InstanceAdmission {
            join_token: join::invite(tx, &authority, invitation)?,
            store_key: plane.settings.vault.export(),
            admin_key: Credential::create(tx, tenant, &principal, source, None, now)?.1,
            settings: plane.settings.shared.clone(),
            oidc_ca: plane.settings.idp.ca_file.as_deref().map(read_oidc_ca).transpose()?,
            oidc_proxy: plane.settings.idp.proxy.clone(),
        })
    }
}

fn read_oidc_ca(path: &Path) -> Result<String, ApiError> {
    felix_process::input::cluster::read_certificates(path)
        .map_err(|why| ApiError::conflict(format!("the control plane cannot read its oidc_ca: {why}")))
}

/// The layout of the earlier broker of this name, or else of the one that registered last.
fn layout(tx: &mut Tx<'_>, name: &str) -> Result<Option<MachineLayout>, ApiError> {
    let nodes = tx.list::<Node>(&row::nodes())?.into_iter();
    let closest = nodes.max_by_key(|node| (node.node_id == name, node.status.registered_at_millis));
    let Some(Node { node_id, spec, .. }) = closest else { return Ok(None) };
    let drives = registry::registered_drives(tx, &node_id)?;
    Ok(Some(MachineLayout { node_id, region: spec.region, zone: spec.zone, drives }))
}

fn usable_invitation(tx: &mut Tx<'_>, request: &MachineRequest) -> Result<Invitation, ApiError> {
    let refuse =
        |why: &str| ApiError::denied(format!("the token {why}; create another with `felix invite NAME`"));
    let found = Invitation::find(tx, &request.secret)?.filter(|invitation| invitation.node_id.is_some());
    let (invitation, now) =
        (found.ok_or_else(|| refuse("is not known to this cluster"))?, clock::wall().as_secs());
    match &invitation.used_by {
        Some(user) if *user != String::from(request.attempt) => Err(refuse("has already been used")),
        _ if invitation.expires_at <= now => {
            Err(refuse(&format!("expired {} ago", show_seconds(now - invitation.expires_at))))
        }
        _ => Ok(invitation),
    }
}

async fn check(
    State(plane): Plane,
    _: Anonymous,
    Document(request): Document<MachineRequest>,
) -> JsonResult<MachineCheck> {
    let (applicant, now) = (Applicant::identify(&plane, &request).await?, clock::wall().as_secs());
    plane.ledger.view(|tx| applicant.check_name_is_free(tx, now))?;
    let runs_instance = plane.ledger.view(|tx| applicant.runs_instance(tx, now))?;
    let (mut instance_unreachable, runs_broker) = (None, applicant.runs_broker());
    if runs_instance {
        let connect = TcpStream::connect(request.instance.peer_url.trim_start_matches("https://"));
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, connect).await;
        instance_unreachable =
            connected.map_or(Some("timed out".to_owned()), |result| Some(result.err()?.to_string()));
    }
    let to = request.broker_peer_addr;
    if runs_broker
        && let Ok(socket) = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await
    {
        for _ in 0..PROBES {
            // The machine reports that nothing has arrived.
            _ = socket.send_to(String::from(request.attempt).as_bytes(), to).await;
        }
    }
    let nodes = plane.ledger.list::<Node>(&row::nodes())?.into_iter();
    let peers = nodes.filter(|node| node.is_serving() && node.replicates());
    // A pod gets its volumes and settings from its chart.
    let (is_machine, cluster) = (applicant.pod.is_none(), plane.cluster_settings()?);
    let directories = cluster.stores.iter().filter(|(_, store)| is_machine && store.directory.is_some());
    let running = plane.tiers().stores(clock::since_boot()).into_iter().map(|store| store.name);
    let backups = plane.ledger.view(BackupRuns::all)?.into_iter().filter(|_| is_machine);
    Ok(Json(MachineCheck {
        metrics_ip: plane.settings.metrics_ip.filter(|_| is_machine),
        backup_schedules: backups.filter_map(|(store, runs)| Some((store, runs.every_seconds()?))).collect(),
        unshared_stores: running.filter(|name| is_machine && !cluster.stores.contains_key(name)).collect(),
        layout: plane.ledger.view(|tx| layout(tx, &applicant.name))?.filter(|_| is_machine),
        store_dirs: directories.map(|(name, store)| (name.clone(), store.location())).collect(),
        name: applicant.name,
        runs_broker,
        runs_instance,
        instance_unreachable,
        broker_peers: peers.map(|node| (node.node_id, node.spec.advertise_addr)).collect(),
        now_millis: clock::wall_millis(),
    }))
}

async fn admit(
    State(plane): Plane,
    Anonymous(author): Anonymous,
    Document(request): Document<MachineRequest>,
) -> JsonResult<MachineAdmission> {
    let (applicant, shared) = (Applicant::identify(&plane, &request).await?, Arc::clone(&plane));
    let author =
        author.acting_as(format!("node:{}", applicant.name)).about(format!("+machine {}", applicant.name));
    let admitted = author.write(&plane, move |tx| {
        let (Applicant { name, tenant, zone, pod, .. }, now) = (applicant.clone(), clock::wall().as_secs());
        if pod.is_none() {
            usable_invitation(tx, &request)?;
            join::redeem(tx, &request.secret, Some(&name), &String::from(request.attempt), now)?;
        }
        applicant.check_name_is_free(tx, now)?;
        super::join::check_room(tx)?;
        let (authority, invitation) =
            (super::join::authority(tx)?, Invitation::for_start(Some(name.clone()), now));
        Ok::<_, ApiError>(MachineAdmission {
            broker_token: applicant
                .runs_broker()
                .then(|| join::invite(tx, &authority, invitation))
                .transpose()?,
            instance: applicant
                .runs_instance(tx, now)?
                .then(|| applicant.admit_instance(&shared, tx, now))
                .transpose()?,
            cluster_id: shared.ledger.cluster_id().to_owned(),
            authorities: authority.public(),
            addresses: join::addresses(tx)?,
            name,
            tenant,
            zone,
        })
    });
    admitted.await.map(Json)
}
