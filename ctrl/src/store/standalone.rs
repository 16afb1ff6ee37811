//! The embedded store of an instance that may still become a Raft member.
//! Invariants: after the handover no call reaches the store, whose rows Raft then replaces with a marker.

use std::sync::{PoisonError, RwLock};

use super::{Batch, CommitError, Key, Row, SledStore, Store, StoreError, Want};

pub(crate) struct StandaloneStore(RwLock<Option<SledStore>>);

impl StandaloneStore {
    pub(crate) fn new(sled: SledStore) -> StandaloneStore {
        StandaloneStore(RwLock::new(Some(sled)))
    }

    /// Waits for the calls in flight.
    pub(crate) fn hand_over(&self) -> Result<SledStore, StoreError> {
        self.0.write().unwrap_or_else(PoisonError::into_inner).take().ok_or_else(handed_over)
    }

    fn with<T>(&self, call: impl FnOnce(&SledStore) -> T) -> Result<T, StoreError> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).as_ref().map(call).ok_or_else(handed_over)
    }
}

impl Store for StandaloneStore {
    fn read(&self, wants: &[Want]) -> Result<Vec<Vec<(Key, Row)>>, StoreError> {
        self.with(|sled| sled.read(wants))?
    }

    fn commit(&self, batch: &Batch) -> Result<(), CommitError> {
        self.with(|sled| sled.commit(batch))?
    }
}

fn handed_over() -> StoreError {
    StoreError::Unavailable("the catalog has moved into a Raft group".to_owned())
}
