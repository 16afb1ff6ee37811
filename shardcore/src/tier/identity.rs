//! Checks that a store is the one that the cluster has used so far. Scope: part of [`Tier`].
//! Invariants: nothing new is written to a store, and nothing is reported as deleted or absent there, unless it has the id that
//! the control plane has recorded. An unmounted or private directory would otherwise pass for an empty store.

use std::collections::BTreeMap;
use std::rc::Rc;

use object_store::PutMode;
use object_store::path::Path;

use super::Tier;
use super::bucket::Bucket;
use super::error::Result;

/// Holds the id as text, at the top of the store.
pub(crate) const ID_FILE: &str = "felix-store-id";

/// By the name of the store.
pub(crate) type StoreIds = BTreeMap<String, String>;

impl Tier {
    /// Gives a new store its id. It waits for the control plane's first response.
    pub(super) async fn checked_bucket(&self, name: &str) -> Result<Rc<Bucket>> {
        let (bucket, path) = (self.bucket(name)?, Path::from(ID_FILE));
        let recorded = async |required: bool| {
            let mut ids = self.store_ids.subscribe();
            let known =
                ids.wait_for(|ids| ids.as_ref().is_some_and(|ids| !required || ids.contains_key(name))).await;
            known.ok()?.as_ref()?.get(name).cloned()
        };
        let read = async || -> Result<Option<String>> {
            let bytes = bucket.get(&path).await?;
            Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned()))
        };
        let (mut expected, mut found) = (recorded(false).await, read().await?);
        if expected.is_none() {
            if found.is_none() {
                bucket.has_id.set(false);
                bucket
                    .put(&path, format!("{:032x}\n", rand::random::<u128>()).into(), PutMode::Create)
                    .await?;
                found = read().await?;
            }
            let id =
                found.clone().filter(|id| id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit()));
            let id = id.ok_or_else(|| bucket.unavailable(format!("{ID_FILE} is corrupt; delete it")))?;
            bucket.found_id.replace(Some(id));
            self.changed.notify_one();
            expected = recorded(true).await;
        }
        if found == expected {
            bucket.has_id.set(true);
            return Ok(bucket);
        }
        Err(bucket.unavailable(format!(
            "this is not the store that the cluster uses; mount the shared directory, or correct the bucket. \
             If you have replaced the store, put a file {ID_FILE} with the text {} there",
            expected.unwrap_or_default()
        )))
    }
}
