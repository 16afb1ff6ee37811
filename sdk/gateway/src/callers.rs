//! One SDK identity for each credential in use, on connections that they share. Scope: per process.
//! Invariants: an identity serves only requests with exactly its credential and tenant; brokers authorize every request, so
//! nothing here decides access; callers are bounded, idle ones give way, and readers cannot hold every place.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Instant;

use aws_lc_rs::digest::{Context, SHA256};
use felix_control::{Audience, IssuedToken, NameKind, RefreshRequest, check_name};
use felix_sdk_client::internal::{
    HostPort, Http, KeptSettings, REFUSED, check_tls_files, expiry_refusal, has_own_connection, path,
};
use felix_sdk_client::{
    Client, ClientBuilder, Deadlines, Error, ErrorCode, SharedClient, StreamName, TokenResult,
};
use felix_sdk_tools::claims::claims;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::settings::Settings;
use tokio::sync::{OnceCell, Semaphore};
use ureq::http::Method;

use super::limits::{
    BAD_KEYS_MAX, CALLER_IDLE, HANDLES_MAX, IDENTITY_PATIENCE, LOGINS_MAX, NOT_FOUND_PATIENCE,
    READ_AHEAD_BYTES,
};
use super::pool::{Pool, Share};
use super::problem::Problem;

/// Where the cluster is, and what to trust.
pub struct Cluster {
    brokers: Vec<String>,
    settings: Settings,
    has_certificate: bool,
}

/// What a request presents.
pub struct Credential<'a> {
    pub secret: &'a str,
    /// The `Felix-Tenant` header.
    pub tenant: Option<&'a str>,
}

pub struct Callers {
    cluster: Arc<Cluster>,
    client: SharedClient,
    pub pool: Arc<Pool>,
    /// The callers that have an event stream or a poll.
    pub readers: Arc<Pool>,
    /// What a caller with its own connections counts as.
    unshared_weight: usize,
    /// By the hash of the credential.
    known: Mutex<HashMap<Vec<u8>, Arc<Login>>>,
    logins: Semaphore,
    bad_keys: Mutex<HashMap<IpAddr, u32>>,
}

/// Concurrent first requests share one attempt.
type Login = OnceCell<Result<Arc<Caller>, Problem>>;

pub struct Caller {
    pub client: Client,
    pub tenant: Arc<str>,
    used: Mutex<Instant>,
    handles: Mutex<HashMap<HandleKey, Box<dyn Any + Send>>>,
    /// What it counts as in a pool.
    weight: usize,
    /// Its place among the readers, which its event streams and polls hold together.
    reading: Mutex<Weak<Share>>,
    _share: Share,
}

#[derive(PartialEq, Eq, Hash)]
struct HandleKey {
    kind: TypeId,
    name: StreamName,
    variant: String,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Cluster {
    /// Checks the settings without contacting the cluster.
    pub fn new(settings: Settings, has_certificate: bool) -> Outcome<Cluster> {
        if settings.lacks_brokers() {
            return Err(Failure::usage(
                "no broker is configured; pass --brokers, or set FELIX_BROKERS, which the package's service reads from \
                 /etc/felix/gateway/gateway.env",
            ));
        }
        let brokers = settings.brokers().map_err(|failure| Failure::usage(failure.message))?;
        brokers.iter().try_for_each(|broker| HostPort::parse(broker).map(drop))?;
        let cluster = Cluster { brokers, settings, has_certificate };
        check_tls_files(&cluster.builder())?;
        if let Ok(url) = cluster.settings.controlplane_url() {
            Http::new(url, cluster.settings.controlplane_ca_file()).map_err(Failure::usage)?;
        }
        Ok(cluster)
    }

    fn builder(&self) -> ClientBuilder {
        let deadlines = Deadlines { not_found: NOT_FOUND_PATIENCE, ..Deadlines::default() };
        let mut builder = Client::builder()
            .deadlines(deadlines)
            .stream_window(READ_AHEAD_BYTES)
            .identity_patience(IDENTITY_PATIENCE);
        builder = self.brokers.iter().fold(builder, ClientBuilder::broker);
        builder = self.settings.ca_file().into_iter().fold(builder, ClientBuilder::ca_file);
        builder = self.settings.server_name().into_iter().fold(builder, ClientBuilder::server_name);
        match self.settings.client_certificate().filter(|_| self.has_certificate) {
            Some([chain, key]) => builder.client_certificate(chain, key),
            None => builder,
        }
    }

    /// Gets a token for a service key. Blocking.
    fn trade(&self, tenant: &str, key: String) -> TokenResult {
        let url = self.settings.controlplane_url();
        let url =
            url.map_err(|_| format!("{REFUSED}: this gateway has no --controlplane-url, so send a token"))?;
        // Trading a refresh token would spend it.
        let target = path(&["v1", "tenants", tenant, "token", "refresh"]) + "?keys_only=true";
        let body =
            serde_json::to_vec(&RefreshRequest { refresh_token: key, audience: Some(Audience::Broker) })?;
        let http = Http::learning(url, self.settings.controlplane_ca_file(), self.settings.learned())?;
        match http.send(&Method::POST, &target, None, Some(&body)) {
            Ok(ok) if ok.is_success() => Ok(serde_json::from_slice::<IssuedToken>(&ok.body)?.felix_token),
            Ok(response) if matches!(response.status, 400..=404) => {
                Err(format!("{REFUSED}: it is not a valid service key of `{tenant}`; the header Felix-Tenant names the tenant").into())
            }
            Ok(response) => Err(response.message().into()),
            Err(failure) => Err(failure.to_string().into()),
        }
    }
}

impl Credential<'_> {
    /// A token has three parts, and a service key has two.
    pub fn is_key(&self) -> bool {
        self.secret.matches('.').count() == 1
    }

    fn hash(&self) -> Vec<u8> {
        let mut hash = Context::new(&SHA256);
        [self.tenant.unwrap_or_default(), "\n", self.secret]
            .iter()
            .for_each(|part| hash.update(part.as_bytes()));
        hash.finish().as_ref().to_vec()
    }
}

impl Callers {
    pub fn new(cluster: Cluster, shared_max: u32, unshared_max: u32) -> Callers {
        let pool = Pool::new("callers", "--max-shared-callers or --max-callers", shared_max.into());
        Callers {
            client: cluster.builder().share_connections(),
            cluster: Arc::new(cluster),
            readers: pool.for_readers("reading_callers", "callers for event streams and polls"),
            unshared_weight: shared_max.div_ceil(unshared_max) as usize,
            pool,
            known: Mutex::default(),
            logins: Semaphore::new(LOGINS_MAX),
            bad_keys: Mutex::default(),
        }
    }

    /// The caller with this credential, which is connected first if necessary.
    pub async fn find(&self, credential: Credential<'_>, address: IpAddr) -> Result<Arc<Caller>, Problem> {
        let hash = credential.hash();
        let login = lock(&self.known).entry(hash.clone()).or_default().clone();
        let found = login.get_or_init(|| Box::pin(self.connect(&credential, address))).await.clone();
        match &found {
            Ok(caller) => *lock(&caller.used) = Instant::now(),
            Err(_) => drop(lock(&self.known).remove(&hash)),
        }
        found
    }

    async fn connect(&self, credential: &Credential<'_>, address: IpAddr) -> Result<Arc<Caller>, Problem> {
        let (tenant, secret) = (self.tenant(credential)?, credential.secret.to_owned());
        let _permit = self.logins.acquire().await;
        let builder = self.client.identity().tenant(&*tenant);
        let builder = if credential.is_key() {
            if lock(&self.bad_keys).get(&address).is_some_and(|count| *count >= BAD_KEYS_MAX) {
                return Err(Problem::overloaded("too many invalid service keys came from this address"));
            }
            let (cluster, tenant) = (self.cluster.clone(), tenant.clone());
            builder.token_provider(move || {
                let (cluster, tenant, key) = (cluster.clone(), tenant.clone(), secret.clone());
                async { tokio::task::spawn_blocking(move || cluster.trade(&tenant, key)).await? }
            })
        } else {
            builder.token(secret)
        };
        let client = builder.connect().await.map_err(|error| match error {
            // The gateway's own files have become unusable.
            Error::Config { .. } => Problem::unavailable(error),
            _ if error.is_code(&ErrorCode::LimitExceeded) => Problem::overloaded(error),
            Error::Token { ref message } if message.starts_with(REFUSED) => {
                *lock(&self.bad_keys).entry(address).or_default() += 1;
                error.into()
            }
            _ => error.into(),
        })?;
        let weight = if has_own_connection(&client) { self.unshared_weight } else { 1 };
        let _share = loop {
            match self.pool.take(&tenant, weight) {
                Err(_) if self.evict() => {}
                taken => break taken?,
            }
        };
        Ok(Arc::new(Caller {
            client,
            tenant,
            used: Mutex::new(Instant::now()),
            handles: Mutex::default(),
            weight,
            reading: Mutex::default(),
            _share,
        }))
    }

    /// Counts a caller among the readers until the result is dropped.
    pub fn admit_reader(&self, caller: &Caller) -> Result<Arc<Share>, Problem> {
        let mut reading = lock(&caller.reading);
        if let Some(share) = reading.upgrade() {
            return Ok(share);
        }
        let share = Arc::new(self.readers.take(&caller.tenant, caller.weight)?);
        *reading = Arc::downgrade(&share);
        Ok(share)
    }

    /// The tenant that a credential claims to be for. The cluster verifies that.
    fn tenant(&self, credential: &Credential<'_>) -> Result<Arc<str>, Problem> {
        let tenant = if credential.is_key() {
            let named = credential.tenant.or(self.cluster.settings.tenant().ok());
            named
                .ok_or_else(|| Problem::unauthenticated("a service key needs the header Felix-Tenant"))?
                .to_owned()
        } else if let Some(expired) = expiry_refusal(credential.secret) {
            return Err(expired.into());
        } else {
            match claims(credential.secret) {
                None => {
                    return Err(Problem::unauthenticated("the credential is not a token or a service key"));
                }
                Some(claims) if claims.aud != Audience::Broker.as_str() => {
                    return Err(Problem::unauthenticated("the token is not for brokers"));
                }
                Some(claims) if credential.tenant.is_some_and(|named| named != claims.tid) => {
                    return Err(Problem::unauthenticated("the token is not for the tenant in Felix-Tenant"));
                }
                Some(claims) => claims.tid,
            }
        };
        check_name(NameKind::Tenant, &tenant).map_err(Problem::unauthenticated)?;
        Ok(tenant.into())
    }

    /// Forgets the caller that has been idle for longest. Returns false if none is idle.
    fn evict(&self) -> bool {
        let mut known = lock(&self.known);
        let idle = known.iter().filter_map(|(hash, login)| Some((idle_since(login)?, hash)));
        let oldest = idle.min().map(|(_, hash)| hash.clone());
        oldest.is_some_and(|hash| known.remove(&hash).is_some())
    }

    /// Forgets idle callers, abandoned logins and rejected keys.
    pub fn sweep(&self) {
        lock(&self.bad_keys).clear();
        lock(&self.known).retain(|_, login| match login.get() {
            Some(Ok(_)) => idle_since(login).is_none_or(|at| at.elapsed() < CALLER_IDLE),
            _ => Arc::strong_count(login) > 1,
        });
    }
}

/// When a caller without requests in flight last began one.
fn idle_since(login: &Login) -> Option<Instant> {
    let caller = login.get()?.as_ref().ok().filter(|caller| Arc::strong_count(caller) == 1)?;
    Some(*lock(&caller.used))
}

impl Caller {
    /// Returns the cached handle for a stream or cache, or calls `open` and caches the result. `open` must fail for an
    /// unknown name, so that such names are not cached.
    pub async fn handle<T: Clone + Send + 'static, F: Future<Output = Result<T, Problem>>>(
        &self,
        name: &StreamName,
        variant: String,
        open: impl FnOnce() -> F,
    ) -> Result<T, Problem> {
        let key = HandleKey { kind: TypeId::of::<T>(), name: name.clone(), variant };
        if let Some(found) = lock(&self.handles).get(&key).and_then(|handle| handle.downcast_ref::<T>()) {
            return Ok(found.clone());
        }
        let new = Box::pin(open()).await?;
        let mut handles = lock(&self.handles);
        if handles.len() >= HANDLES_MAX {
            drop(handles.extract_if(|_, _| true).next());
        }
        let kept = handles.entry(key).or_insert_with(|| Box::new(new.clone()));
        Ok(kept.downcast_ref().cloned().unwrap_or(new))
    }

    /// Drops the handles of a name that may have been deleted or recreated. Its groups' settings stay, for the next stream.
    pub fn forget(&self, name: &StreamName) {
        let settings = TypeId::of::<Arc<KeptSettings>>();
        lock(&self.handles).retain(|key, _| key.name != *name || key.kind == settings);
    }
}
