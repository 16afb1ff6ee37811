//! What a backup and a restore share: working on several streams at once, and acting within each tenant.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};

use felix_control::{Audience, DevTokenAnswer, DevTokenRequest};
use felix_sdk_tools::claims::claims;
use felix_sdk_tools::failure::Outcome;
use felix_sdk_tools::settings::Settings;
use indicatif::{MultiProgress, ProgressBar};

use super::repository::Repository;
use crate::commands::stream::backup::progress_bar;

const WORKERS: usize = 8;
/// The tokens never leave this process, and must outlast a large copy.
pub const TOKEN_TTL_S: u64 = 7 * 86_400;

/// Runs `work` on each item with a progress bar in the style of `template`, and returns the results in order.
pub fn in_parallel<I: Sync, T: Send>(
    items: &[I],
    template: &str,
    work: impl Fn(&I, &ProgressBar) -> T + Sync,
) -> Vec<T> {
    let (bars, next) = (MultiProgress::new(), AtomicUsize::new(0));
    let total = bars.add(progress_bar(items.len() as u64, "{pos} of {len} done {wide_bar} {elapsed}"));
    let worker = || {
        let claimed =
            std::iter::repeat_with(|| next.fetch_add(1, Relaxed)).take_while(|at| *at < items.len());
        Vec::from_iter(claimed.map(|at| {
            let bar = bars.add(progress_bar(0, template));
            let result = work(&items[at], &bar);
            bars.remove(&bar);
            total.inc(1);
            (at, result)
        }))
    };
    let results: BTreeMap<usize, T> = std::thread::scope(|scope| {
        let workers = Vec::from_iter((0..WORKERS.min(items.len())).map(|_| scope.spawn(worker)));
        workers
            .into_iter()
            .flat_map(|worker| worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    });
    total.finish_and_clear();
    results.into_values().collect()
}

/// An operator's way into each tenant. The tokens carry the operator's own name.
pub struct Tenants<'a> {
    operator: &'a Settings,
    repository: &'a Repository<'a>,
    entered: Mutex<BTreeMap<String, Settings>>,
}

impl<'a> Tenants<'a> {
    pub fn new(operator: &'a Settings, repository: &'a Repository<'a>) -> Tenants<'a> {
        Tenants { operator, repository, entered: Mutex::default() }
    }

    pub fn enter(&self, tenant: &str, namespace: &str) -> Outcome<Settings> {
        let mut entered = self.entered.lock().unwrap_or_else(PoisonError::into_inner);
        if !entered.contains_key(tenant) {
            let [token, controlplane_token] =
                [Audience::Broker, Audience::ControlPlane].map(|audience| self.token(tenant, audience));
            entered.insert(tenant.to_owned(), self.operator.as_tenant(tenant, token?, controlplane_token?));
        }
        Ok(entered[tenant].clone().in_namespace(namespace))
    }

    fn token(&self, tenant: &str, audience: Audience) -> Outcome<String> {
        let operator_token = self.operator.controlplane_token().map(|secret| secret.read()).transpose()?;
        let principal = operator_token
            .as_deref()
            .and_then(claims)
            .map_or_else(|| "backup".to_owned(), |claims| claims.sub);
        let mut permissions = vec![format!("tenant.manage:tenant:{tenant}")];
        if audience == Audience::ControlPlane {
            permissions.extend(["tenant.manage:cluster:*", "node.view:cluster:*"].map(str::to_owned));
        }
        let request = DevTokenRequest { principal, permissions, ttl_seconds: Some(TOKEN_TTL_S), audience };
        let create =
            || self.repository.api.post::<DevTokenAnswer>(&["v1", "tenants", tenant, "tokens"], &request);
        Ok(self.repository.retry(create)?.document.felix_token)
    }
}
