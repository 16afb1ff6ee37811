//! Opens the configured store, and joins a Raft group if this instance is new to it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_control::{ErrorBody, Instance, JoinToken, RandomId};
use tokio::runtime::Handle;

use super::ServiceError;
use super::tls::{self, Tls};
use crate::access::ca::Authority;
use crate::process::config::{Config, StorageBackend};
use crate::process::plane::{ControlPlane, Settings};
use crate::store::{
    Group, MemoryStore, NewMember, PostgresStore, RaftFiles, RaftStore, SledStore, StandaloneStore,
};

const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// A group that is not ready for a new member is asked again after this long.
const JOIN_RETRY: Duration = Duration::from_millis(250);

/// A store that is open, or can be once the instance knows its address.
pub(crate) enum Backend {
    /// With its embedded store, if it has one.
    Standalone(Arc<ControlPlane>, Option<Arc<StandaloneStore>>),
    Raft(Box<SledStore>),
    Postgres,
}

impl Backend {
    pub(crate) fn open(config: &Config, settings: &Settings) -> Result<Backend, ServiceError> {
        if config.postgres().is_some() {
            // Not a rule of the configuration, because `restore` and `recover` listen nowhere.
            if config.bind.ip().is_unspecified() && config.advertise_host.is_none() {
                let why = "bind is a wildcard address, so PostgreSQL instances need advertise_host";
                return Err(ServiceError::Other(why.to_owned()));
            }
            return Ok(Backend::Postgres);
        }
        let Some(directory) = config.store_folder() else {
            return Ok(Backend::Standalone(
                ControlPlane::open(Arc::new(MemoryStore::default()), settings.clone())?,
                None,
            ));
        };
        if config.require_catalog && config.join_token_file.is_none() && !SledStore::exists(&directory)? {
            return Err(no_catalog(directory.display()));
        }
        let sled = SledStore::open(&directory)?;
        if !RaftFiles::exist(&sled)? && config.backend() != StorageBackend::Raft {
            let store = Arc::new(StandaloneStore::new(sled));
            return Ok(Backend::Standalone(
                ControlPlane::open(store.clone(), settings.clone())?,
                Some(store),
            ));
        }
        match config.peer_bind {
            Some(_) => Ok(Backend::Raft(Box::new(sled))),
            None => Err(ServiceError::Other(
                "data_dir belongs to a Raft member, which needs peer_bind".to_owned(),
            )),
        }
    }

    /// Starts a shared store on `runtime`. Returns `None` for a standalone one.
    pub(crate) async fn start(
        self,
        config: &Config,
        address: &Instance,
        tls: &Tls,
        runtime: &Handle,
    ) -> Result<Option<Group>, ServiceError> {
        let (config, address, http) = (config.clone(), address.clone(), tls.http.clone());
        let started = runtime.spawn(async move {
            Ok(match (self, config.postgres()) {
                (Backend::Raft(sled), _) => {
                    let is_new = !RaftFiles::exist(&sled)?;
                    if is_new && config.join_token_file.is_some() {
                        read_token(&config)?;
                    }
                    let files = RaftFiles::open(*sled, config.join_token_file.is_none().then_some(&address))?;
                    if files.last_entry().is_none() && files.authority_file().read()?.is_none() {
                        files.authority_file().write(&join(&config, files.member(), &address).await?)?;
                    }
                    Some(Group::Raft(RaftStore::start(files, address, http).await?))
                }
                (Backend::Postgres, Some(settings)) => {
                    let store = PostgresStore::open(&settings).await?;
                    if config.require_catalog && store.is_empty().await? {
                        return Err(no_catalog("the database"));
                    }
                    store.start(address);
                    Some(Group::Postgres(store))
                }
                _ => None,
            })
        });
        started.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }
}

fn no_catalog(place: impl std::fmt::Display) -> ServiceError {
    ServiceError::Other(format!(
        "{place} holds no catalog, and require_catalog is set; check the path, restore a backup, or rejoin the Raft \
         group with a token from `felix cluster invite`"
    ))
}

fn read_token(config: &Config) -> Result<JoinToken, ServiceError> {
    let failed = |why: String| ServiceError::Other(format!("join_token_file: {why}"));
    let path = config
        .join_token_file
        .as_ref()
        .ok_or_else(|| failed("this instance has not joined yet, so it needs one".to_owned()))?;
    let text =
        felix_wire::text::read_token(path).map_err(|error| failed(format!("{}: {error}", path.display())))?;
    let token = JoinToken::decode(&text).filter(|token| token.node_id.is_none());
    token.ok_or_else(|| {
        failed("not an instance's join token; create one with `felix cluster invite`".to_owned())
    })
}

async fn join(config: &Config, member: u64, address: &Instance) -> Result<Authority, ServiceError> {
    let JoinToken { secret, peer_urls, ca, .. } = read_token(config)?;
    let failed = |why: String| ServiceError::Other(format!("cannot join the group: {why}"));
    let http = tls::client(&ca)
        .and_then(|client| client.timeout(JOIN_TIMEOUT).build())
        .map_err(|error| failed(crate::root_cause(&error)))?;
    let (request, began) =
        (NewMember { secret, id: RandomId(member), instance: address.clone() }, Instant::now());
    loop {
        let (mut errors, mut may_pass) = (Vec::new(), false);
        for url in peer_urls.iter().filter(|url| **url != address.peer_url) {
            let outcome = async {
                let response = http.post(format!("{url}/v1/cluster/members")).json(&request).send().await?;
                match response.status().is_success() {
                    true => response.json().await.map(Ok),
                    false => response.json::<ErrorBody>().await.map(Err),
                }
            };
            match outcome.await {
                Ok(Ok(authority)) => return Ok(authority),
                Ok(Err(refusal)) if !matches!(&*refusal.code, "unavailable" | "busy") => {
                    return Err(failed(refusal.message));
                }
                Ok(Err(refusal)) => {
                    may_pass = true;
                    errors.push(format!("{url}: {}", refusal.message));
                }
                Err(error) => errors.push(format!("{url}: {}", crate::root_cause(&error))),
            }
        }
        if errors.is_empty() {
            errors.push("the token names no instance but one at this address; check peer_bind".to_owned());
        }
        if !may_pass || began.elapsed() > JOIN_TIMEOUT {
            return Err(failed(errors.join("; ")));
        }
        tokio::time::sleep(JOIN_RETRY).await;
    }
}
