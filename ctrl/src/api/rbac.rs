//! `/v1/tenants/{t}/rbac`: policies and role assignments.
//! Invariants: a caller changes only rules whose objects lie inside its own scope for that kind of change.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use felix_control::{Action, GroupingRule, ObjectPattern, Page, Permission, PermissionError, PolicyRule};
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::auth::{Caller, TenantCaller};
use super::credentials::check_room;
use super::error::ApiError;
use super::mint;
use super::openapi::Routes;
use super::page::Params;
use super::request::Document;
use super::{JsonResult, Plane};
use crate::access::credentials::revoke_permissions;
use crate::access::rbac::{self, scope};
use crate::process::plane::ControlPlane;
use crate::store::ledger::Tx;
use crate::store::row;

/// A page if the request has `limit` or `cursor`, and otherwise every rule.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
enum Listing<T> {
    Page(Page<T>),
    All(Vec<T>),
}

pub(crate) fn routes(routes: &mut Routes) {
    let [policies, groupings] =
        ["policies", "groupings"].map(|name| format!("/v1/tenants/{{tenant_id}}/rbac/{name}"));
    routes.add(&format!("GET {policies}?limit&cursor"), "List policies", list_policies);
    routes.add(&format!("POST {policies}"), "Give a role or principal a permission", add_policy);
    routes.add(&format!("DELETE {policies}"), "Remove a policy", remove_policy);
    routes.add(&format!("GET {groupings}?limit&cursor"), "List role assignments", list_groupings);
    routes.add(&format!("POST {groupings}"), "Assign a role to a principal or group", add_grouping);
    routes.add(&format!("DELETE {groupings}"), "Remove a role assignment", remove_grouping);
}

async fn list_policies(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path(tenant): Path<String>,
    params: Params,
) -> JsonResult<Listing<PolicyRule>> {
    let visible = |rule: &PolicyRule| {
        rbac::permission_of(rule)
            .is_ok_and(|permission| in_scope(&caller, Action::RbacView, &permission.object))
    };
    list(&plane, &caller, &params, &row::policies(&tenant), visible)
}

async fn list_groupings(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path(tenant): Path<String>,
    params: Params,
) -> JsonResult<Listing<GroupingRule>> {
    let visible = |rule: &GroupingRule| {
        let policies = plane.ledger.view(|tx| rbac::policies_of(tx, &tenant, &rule.role));
        policies.is_ok_and(|all| {
            all.iter().all(|permission| in_scope(&caller, Action::RbacView, &permission.object))
        })
    };
    list(&plane, &caller, &params, &row::groupings(&tenant), visible)
}

fn list<T: DeserializeOwned>(
    plane: &ControlPlane,
    caller: &Caller,
    params: &Params,
    prefix: &[u8],
    visible: impl Fn(&T) -> bool,
) -> JsonResult<Listing<T>> {
    require_somewhere(caller, Action::RbacView)?;
    Ok(Json(match params.get("limit").or(params.get("cursor")) {
        Some(_) => Listing::Page(params.page()?.read(&plane.ledger, prefix, visible)?),
        None => Listing::All(plane.ledger.list(prefix)?.into_iter().filter(visible).collect()),
    }))
}

async fn add_policy(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path(tenant): Path<String>,
    Document(rule): Document<PolicyRule>,
) -> Result<StatusCode, ApiError> {
    check_policy(&caller, &tenant, &rule)?;
    let written = caller.author.write(&plane, move |tx| {
        check_room(tx, &tenant, &row::policies(&tenant), "policies")
            .map(|()| tx.put(row::policy(&tenant, &rule), &rule))
    });
    written.await.map(|()| StatusCode::NO_CONTENT)
}

async fn remove_policy(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path(tenant): Path<String>,
    Document(rule): Document<PolicyRule>,
) -> Result<StatusCode, ApiError> {
    check_policy(&caller, &tenant, &rule)?;
    let key = row::policy(&tenant, &rule);
    let revoke = move |tx: &mut Tx<'_>, rule: PolicyRule, now| {
        let assigned = tx.list::<GroupingRule>(&row::groupings(&tenant))?.into_iter();
        let users = assigned.filter(|grouping| grouping.role == rule.subject).map(|grouping| grouping.user);
        let holders = users.chain([rule.subject.clone()]).collect();
        revoke_permissions(tx, &tenant, &holders, rbac::permission_of(&rule).ok().as_slice(), now)
    };
    caller.author.delete(&plane, key, "the policy", revoke).await
}

fn check_policy(caller: &Caller, tenant: &str, rule: &PolicyRule) -> Result<(), ApiError> {
    require_somewhere(caller, Action::RbacPolicyManage)?;
    mint::check_name("subject", &rule.subject)?;
    mint::check_name("object", &rule.object)?;
    let Permission { object, .. } = rbac::permission_of(rule).map_err(|error| match error {
        PermissionError::Shape => {
            ApiError::invalid("invalid object: expected KIND:NAME, such as stream:demo/default/*")
        }
        error => ApiError::invalid(error.to_string()),
    })?;
    if object.tenant().is_some_and(|other| other != tenant) {
        return Err(ApiError::invalid(PermissionError::OtherTenant.to_string()));
    }
    require_scope(caller, Action::RbacPolicyManage, &object)
}

async fn add_grouping(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path(tenant): Path<String>,
    Document(rule): Document<GroupingRule>,
) -> Result<StatusCode, ApiError> {
    check_grouping(&plane, &caller, &tenant, &rule)?;
    if rule.user.starts_with("role:") {
        return Err(ApiError::invalid("user: roles do not nest; assign the role to a principal or group"));
    }
    let written = caller.author.write(&plane, move |tx| {
        check_room(tx, &tenant, &row::groupings(&tenant), "role assignments")
            .map(|()| tx.put(row::grouping(&tenant, &rule), &rule))
    });
    written.await.map(|()| StatusCode::NO_CONTENT)
}

async fn remove_grouping(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path(tenant): Path<String>,
    Document(rule): Document<GroupingRule>,
) -> Result<StatusCode, ApiError> {
    check_grouping(&plane, &caller, &tenant, &rule)?;
    let key = row::grouping(&tenant, &rule);
    let revoke = move |tx: &mut Tx<'_>, rule: GroupingRule, now| {
        let lost = rbac::policies_of(tx, &tenant, &rule.role)?;
        revoke_permissions(tx, &tenant, &[rule.user].into(), &lost, now)
    };
    caller.author.delete(&plane, key, "the role assignment", revoke).await
}

/// A role without policies could get any later, so assigning it needs the whole tenant.
fn check_grouping(
    plane: &ControlPlane,
    caller: &Caller,
    tenant: &str,
    rule: &GroupingRule,
) -> Result<(), ApiError> {
    require_somewhere(caller, Action::RbacAssignmentManage)?;
    mint::check_name("user", &rule.user)?;
    mint::check_name("role", &rule.role)?;
    let policies = plane.ledger.view(|tx| rbac::policies_of(tx, tenant, &rule.role))?;
    if policies.is_empty() {
        return caller.require(Action::RbacAssignmentManage, felix_control::Object::Tenant { tenant });
    }
    policies
        .iter()
        .try_for_each(|permission| require_scope(caller, Action::RbacAssignmentManage, &permission.object))
}

fn in_scope(caller: &Caller, action: Action, object: &ObjectPattern) -> bool {
    caller
        .permissions
        .iter()
        .any(|permission| permission.action == action && scope::contains(&permission.object, object))
}

fn require_scope(caller: &Caller, action: Action, object: &ObjectPattern) -> Result<(), ApiError> {
    in_scope(caller, action, object)
        .then_some(())
        .ok_or_else(|| caller.deny(format_args!("{action} on {object}")))
}

fn require_somewhere(caller: &Caller, action: Action) -> Result<(), ApiError> {
    let held = caller.permissions.iter().any(|permission| permission.action == action);
    held.then_some(()).ok_or_else(|| caller.deny(format_args!("{action} on anything")))
}
