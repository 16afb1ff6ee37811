//! Rows replicated among the instances by openraft. The Raft leader is the active instance.
//! Owns: this member's role, and changes of membership. Invariants: one change of membership runs at a time; learners
//! become voters only if that leaves an odd number of them.
//! Not here: the files (`files`, `log`, `state`, `record`), the requests (`network`).

mod files;
mod log;
mod network;
mod record;
mod senders;
mod state;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io::{self, Cursor};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLockReadGuard};
use std::time::Duration;

use felix_control::{Instance, MemberView, RandomId};
use openraft::{ChangeMembers, Raft, RaftMetrics, ServerState, SnapshotPolicy, StorageIOError};
use tokio::runtime::Handle;
use tokio::sync::watch;

use self::files::AuthorityFile;
pub(crate) use self::files::RaftFiles;
use self::network::Network;
use self::senders::Senders;
use self::state::State;
use super::group::Removal;
use super::memory::Image;
use super::{Batch, CommitError, Key, MemberError, Role, Row, SledStore, Store, StoreError, Want, dump};
use crate::access::ca::Authority;
use crate::blocking;
use crate::clock;
use crate::store::{ledger, row};

openraft::declare_raft_types!(pub Types: D = Arc<str>, R = bool, NodeId = u64, Node = Instance);

type Entry = openraft::Entry<Types>;
type SnapshotMeta = openraft::SnapshotMeta<u64, Instance>;
type RaftResult<T> = Result<T, openraft::StorageError<u64>>;

const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// A snapshot is taken after this many entries or bytes, which bounds the log in memory.
const SNAPSHOT_ENTRIES: u64 = 10_000;
const SNAPSHOT_BYTES: usize = 32 << 20;
const VOTERS_MAX: usize = 7;
const MEMBERS_MAX: usize = 16;
/// A member counts as reachable for this long after a response, and as caught up within this many entries.
const HEARD_WITHIN: Duration = Duration::from_secs(3);
const CAUGHT_UP_LAG: u64 = 64;

/// A running member.
pub(crate) struct RaftStore {
    pub(super) role: watch::Sender<Role>,
    raft: Raft<Types>,
    member: u64,
    state: Arc<State>,
    network: Network,
    senders: Senders,
    authority_file: AuthorityFile,
    resigned: AtomicBool,
    changing_members: tokio::sync::Mutex<()>,
    pub(super) runtime: Handle,
    _lock: SledStore,
}

impl RaftStore {
    /// Starts the member on the current runtime. `instance` must be the address that the group knows.
    pub(crate) async fn start(
        files: RaftFiles,
        instance: Instance,
        http: watch::Receiver<Option<reqwest::Client>>,
    ) -> Result<Arc<RaftStore>, StoreError> {
        // A follower waits for the longest election timeout plus a random one: 1.0 to 1.2 s.
        let config = openraft::Config {
            heartbeat_interval: 100,
            election_timeout_min: 400,
            election_timeout_max: 600,
            install_snapshot_timeout: 60_000,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_ENTRIES),
            // Enough for a follower that is a moment behind. An entry can hold megabytes.
            max_in_snapshot_log_to_keep: 2,
            ..openraft::Config::default()
        };
        let (member, authority_file) = (files.member(), files.authority_file());
        let (log, machine, lock) = files.into_parts();
        let (state, network) = (Arc::clone(&machine.state), Network { http, heard: Arc::default() });
        let raft = Raft::new(member, Arc::new(config), network.clone(), log, machine).await;
        let store = Arc::new(RaftStore {
            role: watch::Sender::new(Role::Unknown),
            raft: raft.map_err(|error| StoreError::Open(error.to_string()))?,
            member,
            state,
            network,
            senders: Senders::default(),
            authority_file,
            resigned: AtomicBool::new(false),
            changing_members: tokio::sync::Mutex::new(()),
            runtime: Handle::current(),
            _lock: lock,
        });
        tokio::spawn(Arc::clone(&store).follow_metrics(instance));
        Ok(store)
    }

    async fn follow_metrics(self: Arc<Self>, instance: Instance) {
        let mut metrics = self.raft.metrics();
        loop {
            let role = self.role_of(&metrics.borrow_and_update(), &instance);
            self.role.send_if_modified(|old| std::mem::replace(old, role.clone()) != role);
            if self.state.unsaved_bytes.load(Ordering::Relaxed) > SNAPSHOT_BYTES {
                _ = self.raft.trigger().snapshot().await;
            }
            if metrics.changed().await.is_err() {
                let stopped = metrics.borrow().running_state.clone().err().map(|error| error.to_string());
                self.role
                    .send_replace(Role::Failed(format!("Raft has stopped: {}", stopped.unwrap_or_default())));
                return;
            }
        }
    }

    fn role_of(&self, metrics: &RaftMetrics<u64, Instance>, instance: &Instance) -> Role {
        let members = metrics.membership_config.membership();
        if let Some(known) =
            members.get_node(&self.member).filter(|known| known.peer_url != instance.peer_url)
        {
            return Role::Failed(format!(
                "the group knows this member at {}; restore peer_bind and advertise_host",
                known.peer_url
            ));
        }
        match metrics
            .current_leader
            .filter(|leader| *leader != self.member)
            .and_then(|leader| members.get_node(&leader))
        {
            Some(leader) => Role::Standby(leader.peer_url.clone()),
            None if metrics.state == ServerState::Leader && !self.resigned.load(Ordering::SeqCst) => {
                Role::Active(metrics.current_term)
            }
            None => Role::Unknown,
        }
    }

    /// Serves `/raft/MEMBER/NAME`. Returns `None` if it is for another member, malformed or ignored.
    pub(crate) async fn serve(&self, path: &str, body: &[u8]) -> Option<Vec<u8>> {
        network::serve(
            &self.raft,
            &self.senders,
            path.strip_prefix(&format!("/raft/{}/", self.member))?,
            body,
        )
        .await
    }

    pub(super) async fn is_active(&self, term: u64) -> bool {
        self.raft.ensure_linearizable().await.is_ok() && self.raft.metrics().borrow().current_term == term
    }

    pub(super) async fn activate(self: &Arc<Self>, term: u64) -> Result<Arc<dyn Store>, StoreError> {
        // A leader that restarts in its old term is confirmed before it has replayed its log.
        let logged = self.raft.metrics().borrow().last_log_index;
        let ready = async {
            self.is_active(term).await
                && self.raft.wait(None).applied_index_at_least(logged, "activate").await.is_ok()
        };
        if tokio::time::timeout(COMMIT_TIMEOUT, ready).await != Ok(true) {
            return Err(unavailable("no majority confirms this leader"));
        }
        let version = self.state.rows.image().version;
        Ok(Arc::new(Session {
            store: Arc::clone(self),
            version: Mutex::new(Some(version)),
            proposed: AtomicU64::new(version),
        }))
    }

    /// Whether this member has a vote, as far as it knows.
    pub(crate) fn is_voter(&self) -> bool {
        self.raft.metrics().borrow().membership_config.voter_ids().any(|voter| voter == self.member)
    }

    /// Goes silent, so that the others elect a leader.
    pub(super) fn resign(&self) -> bool {
        let members = self.members();
        let voters = || members.iter().filter(|member| member.role != "learner");
        let others = voters().filter(|member| member.reachable && member.role == "standby").count();
        let resigns = 2 * others > voters().count() || !matches!(*self.role.borrow(), Role::Active(_));
        if resigns {
            self.resigned.store(true, Ordering::SeqCst);
            self.raft.runtime_config().heartbeat(false);
            self.raft.runtime_config().elect(false);
            self.role.send_if_modified(|role| {
                matches!(role, Role::Active(_)) && std::mem::replace(role, Role::Unknown) != Role::Unknown
            });
        }
        resigns
    }

    pub(super) fn authority(&self) -> Result<Option<Authority>, StoreError> {
        let rows = self.state.rows.read(&[Want::one(row::authority())])?;
        let applied: Option<Authority> =
            rows.iter().flatten().next().map(|(_, row)| ledger::parse(row)).transpose()?;
        match (applied, self.authority_file.read()?) {
            (Some(new), saved) if saved.as_ref().is_none_or(|saved| saved.version < new.version) => {
                self.authority_file.write(&new).map(|()| Some(new))
            }
            (_, saved) => Ok(saved),
        }
    }

    pub(super) fn members(&self) -> Vec<MemberView> {
        let (metrics, heard) = (self.raft.metrics().borrow().clone(), self.network.heard().clone());
        let view = |(id, instance): (&u64, &Instance)| {
            let matched = metrics.replication.as_ref().and_then(|all| *all.get(id)?);
            let role = match metrics.membership_config.voter_ids().any(|voter| voter == *id) {
                false => "learner",
                true if metrics.current_leader == Some(*id) => "active",
                true => "standby",
            };
            MemberView {
                id: RandomId(*id).into(),
                instance: instance.clone(),
                role: role.to_owned(),
                reachable: *id == self.member
                    || heard.get(id).is_some_and(|at| clock::since_boot() < *at + HEARD_WITHIN),
                lag: metrics
                    .last_log_index
                    .zip(matched)
                    .map(|(last, matched)| last.saturating_sub(matched.index)),
            }
        };
        metrics.membership_config.nodes().map(view).collect()
    }

    pub(crate) async fn add_learner(&self, member: u64, instance: Instance) -> Result<(), MemberError> {
        let _changing = self.changing_members.lock().await;
        if self.members().len() >= MEMBERS_MAX {
            return Err(MemberError::Refused(format!("a group can have at most {MEMBERS_MAX} members")));
        }
        self.change(ChangeMembers::AddNodes([(member, instance)].into())).await
    }

    /// Gives caught-up learners a vote, and finishes a change that an earlier leader began.
    pub(crate) async fn promote_learners(&self) -> Result<(), MemberError> {
        let _changing = self.changing_members.lock().await;
        let sets = self.raft.metrics().borrow().membership_config.membership().get_joint_config().clone();
        let mut voters = sets.last().cloned().unwrap_or_default();
        let members = self.members();
        let is_ready =
            |member: &&MemberView| member.reachable && member.lag.is_some_and(|lag| lag <= CAUGHT_UP_LAG);
        let mut ready =
            Vec::from_iter(members.iter().filter(is_ready).map(id_of).filter(|id| !voters.contains(id)));
        let all_well = members.iter().all(|member| member.reachable || member.role == "learner");
        ready.truncate(if all_well && sets.len() == 1 { VOTERS_MAX.saturating_sub(voters.len()) } else { 0 });
        if (voters.len() + ready.len()).is_multiple_of(2) {
            ready.pop();
        }
        if ready.is_empty() && sets.len() == 1 {
            return Ok(());
        }
        voters.extend(ready);
        self.change(ChangeMembers::ReplaceAllVoters(voters)).await
    }

    pub(super) async fn remove(&self, Removal { old, new }: &Removal) -> Result<(), MemberError> {
        let _changing = self.changing_members.lock().await;
        self.network.heard().remove(&id_of(old));
        if old.role == "learner" {
            return self.change(ChangeMembers::RemoveNodes([id_of(old)].into())).await;
        }
        let voters: BTreeSet<u64> = self.raft.metrics().borrow().membership_config.voter_ids().collect();
        let voters = voters.into_iter().filter(|id| *id != id_of(old)).chain(new.as_ref().map(id_of));
        self.change(ChangeMembers::ReplaceAllVoters(voters.collect())).await
    }

    async fn change(&self, change: ChangeMembers<u64, Instance>) -> Result<(), MemberError> {
        match tokio::time::timeout(COMMIT_TIMEOUT, self.raft.change_membership(change, false)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(MemberError::Refused(format!("cannot change the members now: {error}"))),
            Err(_) => Err(unavailable("timed out changing the members").into()),
        }
    }
}

/// The store during one period of being active.
struct Session {
    store: Arc<RaftStore>,
    /// The version of the last commit that this session wrote or started from. `None` after a failed commit.
    version: Mutex<Option<u64>>,
    /// The newest commit that can be this session's.
    proposed: AtomicU64,
}

impl Session {
    /// The rows, unless another instance has written: a decision must not see them change.
    fn image(&self) -> Result<RwLockReadGuard<'_, Image>, StoreError> {
        Some(self.store.state.rows.image())
            .filter(|image| image.version <= self.proposed.load(Ordering::SeqCst))
            .ok_or_else(|| unavailable("another instance has taken over"))
    }
}

impl Store for Session {
    fn read(&self, wants: &[Want]) -> Result<Vec<Vec<(Key, Row)>>, StoreError> {
        Ok(self.image()?.read(wants))
    }

    fn commit(&self, batch: &Batch) -> Result<(), CommitError> {
        let (mut version, store) = (self.version.lock().unwrap_or_else(PoisonError::into_inner), &self.store);
        if !self.image()?.holds(batch) {
            return Err(CommitError::Conflict);
        }
        let next = version.take().ok_or_else(|| unavailable("an earlier write failed"))? + 1;
        self.proposed.store(next, Ordering::SeqCst);
        let line = String::from_utf8_lossy(&dump::encode_commit(next, batch)).into();
        match store
            .runtime
            .block_on(async { tokio::time::timeout(COMMIT_TIMEOUT, store.raft.client_write(line)).await })
        {
            Ok(Ok(response)) if response.data => *version = Some(next),
            Ok(_) => return Err(unavailable("another instance has taken over").into()),
            Err(_) => return Err(unavailable("no majority stored the write in time").into()),
        }
        Ok(())
    }
}

fn id_of(member: &MemberView) -> u64 {
    RandomId::try_from(member.id.clone()).unwrap_or_default().0
}

fn unavailable(why: &str) -> StoreError {
    StoreError::Unavailable(why.to_owned())
}

fn damaged(path: &Path) -> StoreError {
    StoreError::Damaged(format!(
        "{} is missing or corrupt; start a new instance with an empty data_dir and run `felix cluster member replace`",
        path.display()
    ))
}

/// Runs blocking work. A failure stops Raft.
async fn on_disk<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> RaftResult<T> {
    let outcome = blocking::try_run(work).await.map_err(io::Error::other).flatten();
    outcome.map_err(|error| StorageIOError::write(&error).into())
}
