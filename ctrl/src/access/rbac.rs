//! A tenant's policies, role assignments and identity providers, one row each.
//! Not here: who may change them (`api::rbac`), comparing objects (`scope`).

pub(crate) mod scope;

use felix_control::{
    Action, BootstrapRequest, GroupingRule, ObjectPattern, Permission, PermissionError, PolicyRule,
    expand_implied,
};

use crate::store::ledger::Tx;
use crate::store::{StoreError, row};

/// The permission that a policy gives.
pub(crate) fn permission_of(rule: &PolicyRule) -> Result<Permission, PermissionError> {
    Permission::new(Action::parse(&rule.action)?, ObjectPattern::parse(&rule.object)?)
}

/// The permissions that policies give to a role or principal directly.
pub(crate) fn policies_of(tx: &Tx<'_>, tenant: &str, subject: &str) -> Result<Vec<Permission>, StoreError> {
    let rules = tx.list::<PolicyRule>(&row::policies_of(tenant, subject))?;
    let matching = rules.iter().filter(|rule| rule.subject == subject);
    Ok(matching.filter_map(|rule| permission_of(rule).ok()).collect())
}

/// Everything that a principal and its groups may do, implied permissions included. Roles do not nest.
pub(crate) fn permissions_of(
    tx: &Tx<'_>,
    tenant: &str,
    subjects: &[String],
) -> Result<Vec<Permission>, StoreError> {
    let mut all = Vec::new();
    for subject in subjects {
        all.extend(policies_of(tx, tenant, subject)?);
        for rule in tx.list::<GroupingRule>(&row::groupings_of(tenant, subject))? {
            if rule.user == *subject {
                all.extend(policies_of(tx, tenant, &rule.role)?);
            }
        }
    }
    Ok(expand_implied(&all))
}

/// Stores the rules that a tenant was bootstrapped with, unless that was done before.
pub(crate) fn import(tx: &mut Tx<'_>, tenant: &str, seed: &BootstrapRequest) -> Result<(), StoreError> {
    if tx.get::<bool>(&row::rules_imported(tenant))?.is_none() {
        seed.policies.iter().for_each(|rule| tx.put(row::policy(tenant, rule), rule));
        seed.groupings.iter().for_each(|rule| tx.put(row::grouping(tenant, rule), rule));
        seed.idp_issuers.iter().for_each(|idp| tx.put(row::issuer(tenant, &idp.issuer), idp));
        tx.put(row::rules_imported(tenant), &true);
    }
    Ok(())
}
