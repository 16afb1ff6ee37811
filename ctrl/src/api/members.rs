//! `/v1/cluster/members`: the instances of the control plane.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use felix_control::{Action, Finding, MemberRemoval, MemberView, Object, Page};

use super::auth::{Anonymous, Caller};
use super::error::ApiError;
use super::openapi::Routes;
use super::request::{Deferred, Document};
use super::{JsonResult, Plane};
use crate::access::ca::Authority;
use crate::access::join;
use crate::access::join::Invitation;
use crate::clock;
use crate::process::plane::ControlPlane;
use crate::store::{Group, MemberError, NewMember};

pub(crate) fn routes(routes: &mut Routes) {
    routes.add("GET /v1/cluster/members", "List the control plane's instances", list);
    routes.add("POST /v1/cluster/members", "Join the Raft group with a join token", add);
    routes.add("DELETE /v1/cluster/members/{id}", "Remove or replace an instance", remove);
}

/// Every instance. A standalone control plane is its only member.
pub(crate) async fn all(plane: &ControlPlane) -> Result<Vec<MemberView>, ApiError> {
    let Some(group) = plane.group.get() else {
        let instance = plane.address.get().cloned().unwrap_or_default();
        return Ok(vec![MemberView {
            id: "standalone".to_owned(),
            instance,
            role: "active".to_owned(),
            reachable: true,
            lag: None,
        }]);
    };
    Ok(group.members().await?)
}

/// A health finding for each instance that is down.
pub(crate) fn findings(members: &[MemberView]) -> Vec<Finding> {
    let finding = |member: MemberView| Finding {
        severity: "warning".to_owned(),
        code: "member_lost".to_owned(),
        problem: format!("the control plane instance at {} does not respond", member.instance.url),
        action: format!(
            "start it, or run `felix cluster member replace {0} NEW` or `felix cluster member rm {0}`",
            member.id
        ),
        subject: member.id,
    };
    members.iter().filter(|member| !member.reachable).cloned().map(finding).collect()
}

async fn list(State(plane): Plane, caller: Caller) -> JsonResult<Page<MemberView>> {
    caller.require(Action::NodeView, Object::Cluster)?;
    Ok(Json(Page { items: all(&plane).await?, next_cursor: None }))
}

async fn add(
    State(plane): Plane,
    Anonymous(author): Anonymous,
    Document(NewMember { secret, id, instance }): Document<NewMember>,
) -> JsonResult<Authority> {
    let refused = || {
        ApiError::denied("the join token is unknown, expired or used; create one with `felix cluster invite`")
    };
    let invitation = plane.ledger.view(|tx| Invitation::find(tx, &secret))?;
    let invitation = invitation
        .filter(|invitation| invitation.node_id.is_none() && clock::wall().as_secs() < invitation.expires_at);
    let takes_over =
        invitation.filter(|_| plane.settings.takes_members).ok_or_else(refused)?.reserved_for.is_some();
    let Some(group @ Group::Raft(raft)) = plane.group.get() else {
        plane.wants_raft.notify_one();
        return Err(ApiError::not_ready("the catalog is moving into a Raft group; retry"));
    };
    super::mint::check_name("url", &instance.url)?;
    super::mint::check_name("peer_url", &instance.peer_url)?;
    let name = String::from(id);
    let author =
        author.acting_as(format!("instance:{name}")).about(format!("+member at {}", instance.peer_url));
    let redeemed = author.write(&plane, move |tx| {
        match join::redeem(tx, &secret, None, &name, clock::wall().as_secs())? {
            true => super::join::authority(tx),
            false => Err(refused()),
        }
    });
    let authority = redeemed.await?;
    // A machine that has lost its disk comes back at the same address.
    let is_lost = |member: &MemberView| {
        takes_over && member.instance.peer_url == instance.peer_url && member.id != String::from(id)
    };
    for lost in group.members().await?.into_iter().filter(is_lost) {
        if lost.reachable {
            return Err(ApiError::not_ready("the member at this address still counts as running; retry"));
        }
        group.remove(group.plan_removal(&lost.id, None).await?).await?;
    }
    raft.add_learner(id.0, instance).await?;
    Ok(Json(authority))
}

async fn remove(
    State(plane): Plane,
    caller: Caller,
    Path(id): Path<String>,
    body: Deferred<MemberRemoval>,
) -> Result<StatusCode, ApiError> {
    caller.require_root()?;
    let MemberRemoval { replacement } = body.read_or_default().await?;
    let group = plane.group.get().ok_or(MemberError::Unknown)?;
    let removal = group.plan_removal(&id, replacement.as_deref()).await?;
    // First, because an instance that removes itself cannot write afterwards.
    caller.author.about(format!("-member {id}")).record(&plane).await?;
    group.remove(removal).await?;
    Ok(StatusCode::NO_CONTENT)
}
