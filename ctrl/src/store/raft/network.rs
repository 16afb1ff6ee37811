//! Raft's requests between instances, over the peer listener.
//! Invariants: a request names the member that it is for, so an instance with a new directory at an old address is never
//! taken for its predecessor; an append that outlasts openraft's deadline is resumed, not sent again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use felix_control::Instance;
use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, LogId, Raft, RaftNetwork, RaftNetworkFactory, Vote};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::Types;
use super::senders::Senders;
use crate::clock;

/// An append takes entries up to this size, and at least one.
const APPEND_BYTES_MAX: usize = 1 << 20;
/// A small append that takes longer has met a dead connection. Large ones get a second more for each MiB.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_GAP: Duration = Duration::from_millis(100);

type Failure<E> = RPCError<u64, Instance, RaftError<u64, E>>;
type Outcome<T, E = openraft::error::Infallible> = Result<T, Failure<E>>;

#[derive(Clone)]
pub(crate) struct Network {
    /// A client with this instance's certificate, once it has one.
    pub http: watch::Receiver<Option<reqwest::Client>>,
    /// When each member last responded, since boot.
    pub heard: Arc<Mutex<BTreeMap<u64, Duration>>>,
}

impl Network {
    pub(crate) fn heard(&self) -> MutexGuard<'_, BTreeMap<u64, Duration>> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Clone)]
struct Target {
    network: Network,
    member: u64,
    url: String,
}

pub(crate) struct Connection {
    target: Target,
    append: Option<Append>,
}

/// An append in flight.
struct Append {
    vote: Vote<u64>,
    previous: Option<LogId<u64>>,
    last: LogId<u64>,
    task: JoinHandle<Outcome<AppendEntriesResponse<u64>>>,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Connection;

    async fn new_client(&mut self, member: u64, instance: &Instance) -> Connection {
        Connection {
            target: Target { network: self.clone(), member, url: instance.peer_url.clone() },
            append: None,
        }
    }
}

impl RaftNetwork<Types> for Connection {
    async fn append_entries(
        &mut self,
        mut request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Outcome<AppendEntriesResponse<u64>> {
        let Some(wanted) = request.entries.last().map(|entry| entry.log_id) else {
            return self.target.call("append", encode(&request), option.hard_ttl()).await;
        };
        let is_same = |old: &Append| {
            (old.vote, old.previous) == (request.vote, request.prev_log_id) && old.last <= wanted
        };
        let append = self.append.take().filter(is_same).unwrap_or_else(|| {
            let mut bytes = 0;
            request.entries.retain(|entry| {
                let fits = bytes < APPEND_BYTES_MAX;
                bytes += if let (EntryPayload::Normal(line), true) = (&entry.payload, fits) {
                    line.len()
                } else {
                    0
                };
                fits
            });
            let (target, last) =
                (self.target.clone(), request.entries.last().map_or(wanted, |entry| entry.log_id));
            let deadline = APPEND_TIMEOUT + Duration::from_micros(bytes as u64);
            let (vote, previous) = (request.vote, request.prev_log_id);
            Append {
                vote,
                previous,
                last,
                task: tokio::spawn(async move { target.call("append", encode(&request), deadline).await }),
            }
        });
        let (last, outcome) = (append.last, (&mut self.append.insert(append).task).await);
        self.append = None;
        Ok(match outcome.map_err(|error| Unreachable::new(&error))?? {
            AppendEntriesResponse::Success if last < wanted => {
                AppendEntriesResponse::PartialSuccess(Some(last))
            }
            response => response,
        })
    }

    async fn install_snapshot(
        &mut self,
        mut request: InstallSnapshotRequest<Types>,
        option: RPCOption,
    ) -> Outcome<InstallSnapshotResponse<u64>, InstallSnapshotError> {
        let chunk = std::mem::take(&mut request.data);
        self.target.call("snapshot", [encode(&request), vec![b'\n'], chunk].concat(), option.hard_ttl()).await
    }

    async fn vote(&mut self, request: VoteRequest<u64>, option: RPCOption) -> Outcome<VoteResponse<u64>> {
        self.target.call("vote", encode(&request), option.hard_ttl()).await
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY_GAP))
    }
}

impl Target {
    async fn call<T, E>(&self, name: &str, body: Vec<u8>, deadline: Duration) -> Outcome<T, E>
    where
        T: DeserializeOwned,
        E: std::error::Error + DeserializeOwned,
    {
        let http = self.network.http.borrow().clone();
        let http = http.ok_or_else(|| {
            Unreachable::new(&std::io::Error::other("this instance has no certificate yet"))
        })?;
        let request =
            http.post(format!("{}/raft/{}/{name}", self.url, self.member)).timeout(deadline).body(body);
        let response =
            async { request.send().await?.error_for_status()?.json::<Result<T, RaftError<u64, E>>>().await };
        let outcome = response.await.map_err(|error| Unreachable::new(&error))?;
        self.network.heard().insert(self.member, clock::since_boot());
        outcome.map_err(|error| RemoteError::new(self.member, error).into())
    }
}

/// Serves a request of another instance. Returns `None` if it is not understood, or its sender is ignored.
pub(crate) async fn serve(raft: &Raft<Types>, senders: &Senders, name: &str, body: &[u8]) -> Option<Vec<u8>> {
    let admit = |vote: &Vote<u64>| {
        let (sender, members) =
            (vote.leader_id.voted_for(), Arc::clone(&raft.metrics().borrow().membership_config));
        let known = sender.and_then(|sender| Some(sender).zip(members.membership().get_node(&sender)));
        known.is_none_or(|(sender, instance)| senders.admit(sender, &instance.peer_url)).then_some(())
    };
    Some(match name {
        "append" => {
            let request: AppendEntriesRequest<Types> = serde_json::from_slice(body).ok()?;
            admit(&request.vote)?;
            encode(&raft.append_entries(request).await)
        }
        "vote" => {
            let request: VoteRequest<u64> = serde_json::from_slice(body).ok()?;
            admit(&request.vote)?;
            encode(&raft.vote(request).await)
        }
        "snapshot" => {
            let (request, chunk) = body.split_at(body.iter().position(|byte| *byte == b'\n')? + 1);
            let request =
                InstallSnapshotRequest { data: chunk.to_vec(), ..serde_json::from_slice(request).ok()? };
            admit(&request.vote)?;
            encode(&raft.install_snapshot(request).await)
        }
        _ => return None,
    })
}

fn encode(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).expect("messages have string or integer keys")
}
