//! A store that several instances share. One of them is active and uses it; the others stand by.
//! Invariants: a write succeeds only if no other instance has written since its instance became active, so a deposed instance
//! can change nothing; after a write with an unknown outcome, the instance must activate again.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use felix_control::{Instance, MemberView, RandomId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};

use super::postgres::PostgresStore;
use super::raft::RaftStore;
use super::{Store, StoreError};
use crate::access::ca::Authority;

/// How long the active instance tries to confirm its role before it gives up.
const CONFIRM_WAIT: Duration = Duration::from_secs(2);
const CONFIRM_RETRY: Duration = Duration::from_millis(20);

/// What this instance is, as far as it knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// In this Raft term or lease epoch.
    Active(u64),
    /// The active instance has this peer URL.
    Standby(String),
    Unknown,
    /// The instance must exit.
    Failed(String),
}

/// Asks to join a Raft group.
#[derive(Serialize, Deserialize, JsonSchema)]
pub(crate) struct NewMember {
    pub secret: String,
    pub id: RandomId,
    pub instance: Instance,
}

/// Why the members did not change.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MemberError {
    #[error("no member has this id; see `felix cluster members`")]
    Unknown,
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A removal that was found to be safe.
pub(crate) struct Removal {
    pub(super) old: MemberView,
    pub(super) new: Option<MemberView>,
}

#[derive(Clone)]
pub(crate) enum Group {
    Raft(Arc<RaftStore>),
    Postgres(Arc<PostgresStore>),
}

impl Group {
    pub(crate) fn role(&self) -> watch::Receiver<Role> {
        match self {
            Group::Raft(raft) => raft.role.subscribe(),
            Group::Postgres(postgres) => postgres.role.subscribe(),
        }
    }

    /// The rows as the previous active instance left them.
    pub(crate) async fn activate(&self, epoch: u64) -> Result<Arc<dyn Store>, StoreError> {
        match self {
            Group::Raft(raft) => raft.activate(epoch).await,
            Group::Postgres(postgres) => postgres.activate(epoch).await,
        }
    }

    /// Lets another instance take over permanently. Returns false if no other instance can.
    pub(crate) async fn resign(&self) -> bool {
        match self {
            Group::Raft(raft) => raft.resign(),
            Group::Postgres(postgres) => postgres.resign().await,
        }
    }

    /// The CAs, which a standby needs too.
    pub(crate) async fn authority(&self) -> Result<Option<Authority>, StoreError> {
        match self {
            Group::Raft(raft) => raft.authority(),
            Group::Postgres(postgres) => postgres.authority().await,
        }
    }

    /// Every instance. Only the active one knows which are reachable.
    pub(crate) async fn members(&self) -> Result<Vec<MemberView>, StoreError> {
        match self {
            Group::Raft(raft) => Ok(raft.members()),
            Group::Postgres(postgres) => postgres.members().await,
        }
    }

    /// Checks that the group keeps working without `old`, whose vote goes to `new`.
    pub(crate) async fn plan_removal(&self, old: &str, new: Option<&str>) -> Result<Removal, MemberError> {
        let members = self.members().await?;
        let find =
            |id: &str| members.iter().find(|member| member.id == id).cloned().ok_or(MemberError::Unknown);
        let removal = Removal { old: find(old)?, new: new.map(find).transpose()? };
        let refuse = |why: &str| Err(MemberError::Refused(why.to_owned()));
        let stays =
            |member: &&MemberView| member.id != old && (member.role != "learner" || Some(&*member.id) == new);
        let reachable = members.iter().filter(stays).filter(|member| member.reachable).count();
        match (self, &removal.new) {
            (Group::Postgres(_), Some(_)) => {
                refuse("PostgreSQL instances need no replacing; start the new one and remove the old one")
            }
            (Group::Postgres(_), None) if removal.old.reachable => {
                refuse("the instance is running; stop it first")
            }
            (Group::Raft(_), Some(new))
                if new.role != "learner" || !new.reachable || removal.old.role == "learner" =>
            {
                refuse("only a running learner can replace a voter")
            }
            (Group::Raft(_), _) if 2 * reachable <= members.iter().filter(stays).count() => {
                refuse("the remaining voters would have no running majority")
            }
            _ => Ok(removal),
        }
    }

    pub(crate) async fn remove(&self, removal: Removal) -> Result<(), MemberError> {
        match self {
            Group::Raft(raft) => raft.remove(&removal).await,
            Group::Postgres(postgres) => Ok(postgres.forget(&removal.old.instance).await?),
        }
    }

    async fn is_active(&self, epoch: u64) -> bool {
        match self {
            Group::Raft(raft) => raft.is_active(epoch).await,
            Group::Postgres(postgres) => postgres.is_active(epoch).await,
        }
    }
}

/// Confirms that this instance is still the active one, so that it serves no stale rows and renews no leases.
pub(crate) struct Confirmer {
    group: Group,
    epoch: u64,
    started: AtomicU64,
    /// The number of the last check that succeeded. Locked during a check.
    succeeded: Mutex<u64>,
}

impl Confirmer {
    pub(crate) fn new(group: Group, epoch: u64) -> Arc<Confirmer> {
        Arc::new(Confirmer { group, epoch, started: AtomicU64::new(0), succeeded: Mutex::new(0) })
    }

    /// Runs on the store's runtime, so that a busy request thread is not mistaken for a lost majority.
    pub(crate) async fn confirm(self: &Arc<Self>) -> bool {
        let runtime = match &self.group {
            Group::Raft(raft) => &raft.runtime,
            Group::Postgres(postgres) => &postgres.runtime,
        };
        let confirmer = Arc::clone(self);
        runtime.spawn(async move { confirmer.check().await }).await.unwrap_or(false)
    }

    /// Concurrent callers share a check, but only one that started after they were called.
    async fn check(&self) -> bool {
        let before = self.started.load(Ordering::SeqCst);
        let confirm = async {
            let mut succeeded = self.succeeded.lock().await;
            while *succeeded <= before && *self.group.role().borrow() == Role::Active(self.epoch) {
                let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
                match self.group.is_active(self.epoch).await {
                    true => *succeeded = number,
                    false => tokio::time::sleep(CONFIRM_RETRY).await,
                }
            }
            *succeeded > before
        };
        tokio::time::timeout(CONFIRM_WAIT, confirm).await.unwrap_or(false)
    }
}
