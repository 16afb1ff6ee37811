//! Finds a lost cluster's offloaded histories in every store.

use felix_control::{OFFLOAD_BACKUP_PREFIX, StoreView, StreamKey};
use felix_sdk_tools::failure::Outcome;

use super::repository::Repository;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    pub store: String,
    pub key: StreamKey,
    /// As a stream's backups list it.
    pub name: String,
    pub incarnation: u64,
}

impl History {
    /// `path` is `tenant/namespace/stream/id`, and the id `<cluster>-<incarnation>` or `<cluster>.<time>-<incarnation>`.
    fn parse(store: &str, path: &str, cluster: &str) -> Option<History> {
        let [tenant_id, namespace, stream, id] =
            <[String; 4]>::try_from(Vec::from_iter(path.split('/').map(str::to_owned))).ok()?;
        let incarnation = id
            .strip_prefix(cluster)
            .filter(|rest| rest.starts_with(['.', '-']))?
            .rsplit_once('-')?
            .1
            .parse()
            .ok()?;
        let (store, name) = (store.to_owned(), format!("{OFFLOAD_BACKUP_PREFIX}{id}"));
        Some(History { store, key: StreamKey { tenant_id, namespace, stream }, name, incarnation })
    }
}

pub fn stores(repository: &Repository<'_>) -> Outcome<Vec<String>> {
    let stores: Vec<StoreView> = repository.retry(|| repository.api.list(&["v1", "stores"], ""))?;
    Ok(stores.into_iter().map(|store| store.name).collect())
}

/// Oldest stream first.
pub fn find(repository: &Repository<'_>, stores: &[String]) -> Outcome<Vec<History>> {
    let mut found = Vec::new();
    for store in stores {
        let paths: Vec<String> =
            repository.retry(|| repository.api.get(&["v1", "stores", store, "histories"]))?;
        found.extend(paths.iter().filter_map(|path| History::parse(store, path, &repository.cluster)));
    }
    found.sort_by_key(|history| history.incarnation);
    Ok(found)
}
