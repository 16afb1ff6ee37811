//! Waits until a stream or cache that was just created or changed is served: brokers learn of it from the control plane a
//! moment later, and until then refuse it or apply its old settings. Scope: per command.
//! Invariants: the wait is bounded; its result is reported but never changes the exit status, since the resource
//! exists.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use felix_sdk_client::{Client, ShardOwner, StreamName};
use felix_wire::client::ShardKind;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::api::Api;
use crate::connect::{connect, connect_to};
use crate::failure::{Failure, Kind, Outcome};
use crate::output::remark;
use crate::runtime::on_runtime;
use crate::settings::{Settings, spare_pipe};

/// Longest wait.
const SERVED_WAIT: Duration = Duration::from_secs(5);
/// The further wait for the remaining brokers.
const ROUTED_WAIT: Duration = Duration::from_secs(2);
/// The wait for brokers to read new settings, which they do every 2 s by default.
const APPLIED_WAIT: Duration = Duration::from_secs(8);
/// A broker rejects the tokens of a tenant that it has not heard of yet.
const NEW_TENANT_WAIT: Duration = Duration::from_secs(2);
/// The interval between checks.
const LOOK_PAUSE: Duration = Duration::from_millis(20);

/// Waits until every shard is served by its leader, and reports a timeout. Does nothing unless the settings have a
/// broker and a token for it.
pub fn wait_until_served(settings: &Settings, stream: &str, shards: u32) {
    wait(settings, ["streams", stream], async |last| look(settings, stream, shards, last).await);
}

/// Waits until the broker in use knows a leader for each shard of a cache.
pub fn wait_until_known(settings: &Settings, cache: &str) {
    wait(settings, ["caches", cache], async |last| {
        let client = connected(settings, last).await?;
        loop {
            let missing = match client.known_owners(StreamName::from(cache), ShardKind::Cache).await? {
                Some(owners) => owners.iter().find_map(unserved),
                None => Some("the broker does not know it".to_owned()),
            };
            let Some(why) = missing else { break };
            *last = why;
            tokio::time::sleep(LOOK_PAUSE).await;
        }
        client.close().await;
        Ok(())
    });
}

/// Changes a stream or cache. Unless `no_wait` is set, waits until every broker applies the change, and reports a timeout.
///
/// # Errors The error of the control plane.
pub fn patch_and_wait<T: DeserializeOwned>(
    api: &Api,
    path: &[&str],
    patch: &impl Serialize,
    no_wait: bool,
) -> Outcome<T> {
    #[derive(Deserialize)]
    struct Response<T> {
        served: Option<bool>,
        #[serde(flatten)]
        view: T,
    }
    if no_wait {
        return api.patch(path, patch);
    }
    let Response { served, view } =
        api.patch_with(path, &format!("wait_ms={}", APPLIED_WAIT.as_millis()), patch)?;
    if served == Some(false) {
        remark(
            "the change is stored, but some brokers may still apply the old settings; see `felix cluster health`",
        );
    }
    Ok(view)
}

/// Runs `look` until it succeeds or times out. `look` stores its latest observation in the string that it gets.
/// That shows that these credentials work. The control plane then confirms every other core.
fn wait(settings: &Settings, resource: [&str; 2], look: impl AsyncFnOnce(&mut String) -> Outcome) {
    if settings.brokers().is_err() || settings.token().is_err() || settings.tenant().is_err() {
        return;
    }
    let waited = on_runtime(async {
        let mut last = "no broker responded".to_owned();
        match tokio::time::timeout(SERVED_WAIT, look(&mut last)).await {
            Ok(outcome) => outcome,
            Err(_) => Err(Failure::other(format!("after {} s {last}", SERVED_WAIT.as_secs()))),
        }
    });
    match waited {
        Err(failure) => remark(&format!("it may not be served yet: {failure}")),
        Ok(()) if routed_view(settings, resource).is_ok_and(|view| view["served"] == false) => {
            remark("it may not be served by every broker yet; see `felix cluster health`");
        }
        Ok(()) => {}
    }
}

fn routed_view(settings: &Settings, [kind, name]: [&str; 2]) -> Outcome<serde_json::Value> {
    let (namespace, name) = name.split_once('/').unwrap_or((settings.namespace(), name));
    let (api, path) =
        (Api::of(settings)?, ["v1", "tenants", settings.tenant()?, "namespaces", namespace, kind, name]);
    spare_pipe(api.token())?;
    api.query(&path, &format!("wait_ms={}", ROUTED_WAIT.as_millis()))
}

async fn connected(settings: &Settings, last: &mut String) -> Outcome<Client> {
    let began = Instant::now();
    loop {
        match connect(settings).await {
            Err(failure) if failure.kind == Kind::Refused && began.elapsed() < NEW_TENANT_WAIT => {
                tokio::time::sleep(NEW_TENANT_WAIT / 10).await;
            }
            Err(failure) if failure.kind == Kind::Unreachable => *last = failure.to_string(),
            connected => return connected,
        }
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}

async fn look(settings: &Settings, stream: &str, shards: u32, last: &mut String) -> Outcome {
    let client = connected(settings, last).await?;
    loop {
        let Some(why) = missing(settings, stream, shards, &owners_of(&client, stream).await?).await? else {
            client.close().await;
            return Ok(());
        };
        *last = why;
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}

/// Describes what is not served yet, if anything.
async fn missing(
    settings: &Settings,
    stream: &str,
    shards: u32,
    owners: &[ShardOwner],
) -> Outcome<Option<String>> {
    if owners.len() != shards as usize {
        return Ok(Some("the broker does not know it".to_owned()));
    }
    if let Some(why) = owners.iter().find_map(unserved) {
        return Ok(Some(why));
    }
    // Each named broker must confirm that it leads its shards.
    let others: BTreeSet<String> =
        owners.iter().filter_map(ShardOwner::dialable).map(|at| at.to_string()).collect();
    for address in others {
        let client = connect_to(settings, std::slice::from_ref(&address)).await?;
        let theirs = owners_of(&client, stream).await?;
        client.close().await;
        let there = |owner: &&ShardOwner| owner.dialable().is_some_and(|at| at.to_string() == address);
        let led = owners.iter().filter(there);
        for owner in led {
            let reported = theirs.iter().find(|reported| reported.shard == owner.shard);
            match reported {
                Some(reported)
                    if (reported.node_id.is_none() || reported.node_id == owner.node_id)
                        && reported.unavailable.is_none() => {}
                _ => return Ok(Some(format!("{address} does not serve shard {}", owner.shard))),
            }
        }
    }
    Ok(None)
}

fn unserved(owner: &ShardOwner) -> Option<String> {
    owner.unavailable.as_ref().map(|reason| format!("no broker serves shard {} ({reason})", owner.shard))
}

/// The list is empty if the request is worth repeating.
async fn owners_of(client: &Client, stream: &str) -> Outcome<Vec<ShardOwner>> {
    match client.shard_owners(StreamName::from(stream)).await {
        Err(error) if error.is_worth_another_read() => Ok(Vec::new()),
        owners => Ok(owners?),
    }
}
