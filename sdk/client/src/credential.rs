//! Gets tokens from the control plane with a service key or a refresh token.
//! Invariants: processes that share a refresh token take turns under a lock, and store its successor before doing
//! anything else; no process waits for a control plane to come up while it holds the lock; the latest token is cached
//! next to the credential, so that short commands work while the control plane is down.

use std::fs::File;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use felix_control::{Audience, Claims, ExchangeRequest, IssuedToken, RefreshRequest, TOKEN_ISSUER};
use felix_wire::text::{read_text, read_token, write_private};
use felix_wire::unverified::unverified_claims;
use ureq::http::Method;

use crate::client::ClientBuilder;
use crate::http::{Call, Http, Outcome, RETRY_GAP, TAKEOVER_WAIT, path};
use crate::learned::Learned;
use crate::token::REFUSED;

/// A refresh whose response was lost can be repeated for ten seconds.
const ATTEMPTS: u32 = 3;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Without a valid token, a client waits this long for a control plane that is starting.
const START_WAIT: Duration = Duration::from_secs(5);
const BUSY_PAUSE: Duration = Duration::from_secs(1);

/// How a client's token error starts if no control plane responded. The CLI picks its exit status by it.
pub const UNREACHABLE: &str = "cannot renew the token";

/// A file with a service key (`felix key create`) or a refresh token (`felix token exchange`), and where to use it.
///
/// A refresh token is replaced at each use, so its directory must be writable. A service key may be read-only and shared.
/// The file may also hold a token of an identity provider that something else renews, such as a Kubernetes service account's.
///
/// ```no_run
/// # use felix_sdk_client as felix_sdk;
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use felix_sdk::{Client, Credential};
///
/// let key = Credential::new("https://felix.example.com:8443", "main", "app.key").ca_file("controlplane-ca.pem");
/// let builder = Client::builder().broker("felix.example.com:5000").ca_file("ca.pem").tenant("main");
/// let client = builder.credential(key).connect().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential {
    #[doc(hidden)]
    pub controlplane_url: String,
    #[doc(hidden)]
    pub ca_file: Option<PathBuf>,
    #[doc(hidden)]
    pub tenant: String,
    #[doc(hidden)]
    pub file: PathBuf,
    #[doc(hidden)]
    pub learned: Learned,
}

/// Why a credential gave no token.
#[derive(Debug, thiserror::Error)]
pub enum CredentialError {
    #[error("{0}")]
    Unusable(String),
    #[error("{0}")]
    Unreachable(String),
    #[error("{0}")]
    Refused(String),
}

/// The contents of the credential file and its token cache.
struct Stored {
    secret: String,
    /// The prefix that marks a token cache as belonging to this credential.
    owner: String,
    token: Option<String>,
    /// The remaining fraction of the token's lifetime.
    left: f64,
}

impl Stored {
    fn token_with(&self, left: f64) -> Option<String> {
        self.token.clone().filter(|_| self.left > left)
    }
}

impl Credential {
    /// `controlplane_url` may list several instances, separated by commas. With [`Credential::ca_file`] one is enough:
    /// each renewal learns the other instances and the brokers, and saves them next to `file` if it can.
    pub fn new(
        controlplane_url: impl Into<String>,
        tenant: impl Into<String>,
        file: impl Into<PathBuf>,
    ) -> Credential {
        let (controlplane_url, file) = (controlplane_url.into(), file.into());
        let learned = Learned::of(&file, &controlplane_url);
        Credential { controlplane_url, ca_file: None, tenant: tenant.into(), file, learned }
    }

    /// Trusts the PEM certificates in this file for the control plane, instead of the system's.
    #[must_use]
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Credential {
        self.ca_file = Some(path.into());
        self
    }

    pub(crate) fn http(&self) -> Result<Http, String> {
        Http::learning(&self.controlplane_url, self.ca_file.as_deref(), Some(&self.learned))
    }

    /// A token other than `spent`. Blocking.
    #[doc(hidden)]
    pub fn token(&self, audience: Audience, spent: Option<&str>) -> Result<String, CredentialError> {
        let stored = self.read(audience, spent)?;
        if let Some(token) = stored.token_with(0.5) {
            return Ok(token);
        }
        match self.refresh(audience, spent, stored.left <= 0.0) {
            Err(error @ CredentialError::Unreachable(_)) => {
                self.read(audience, spent)?.token_with(0.0).ok_or(error)
            }
            outcome => outcome,
        }
    }

    fn read(&self, audience: Audience, spent: Option<&str>) -> Result<Stored, CredentialError> {
        let secret = read_token(&self.file).map_err(|error| self.unusable(&error))?;
        let id = match secret.rsplit_once('.') {
            // Its signature tells it from the token of another principal.
            Some((_, signature)) if is_identity_token(&secret) => signature,
            Some((id, _)) if !id.contains('.') => id,
            _ => {
                return Err(
                    self.unusable(&"expected a service key from `felix key create`, or a refresh token")
                );
            }
        };
        let owner = format!("{id} {} ", self.tenant);
        let cached = read_text(self.sibling(audience.as_str())).ok();
        let token = cached.and_then(|text| Some(text.strip_prefix(&owner)?.to_owned()));
        let token = token.filter(|token| Some(token.as_str()) != spent);
        Ok(Stored { left: token.as_deref().and_then(lifetime_left).unwrap_or(0.0), secret, owner, token })
    }

    /// With `waits`, it gives a control plane time to start or to elect an active instance.
    fn refresh(
        &self,
        audience: Audience,
        spent: Option<&str>,
        waits: bool,
    ) -> Result<String, CredentialError> {
        let http = self.http().map_err(CredentialError::Unusable)?;
        let (began, mut attempts) = (Instant::now(), 1..=ATTEMPTS);
        let left = |wait: Duration| if waits { wait.saturating_sub(began.elapsed()) } else { Duration::ZERO };
        loop {
            let failure = match http.find_ready(left(TAKEOVER_WAIT)) {
                Some(Ok(response)) => return Err(CredentialError::Unreachable(response.message())),
                Some(failure) => failure,
                None => match self.request_under_lock(&http, audience, spent)? {
                    Ok(token) => return Ok(token),
                    Err(failure) => failure,
                },
            };
            let (why, pause) = match failure {
                Ok(response) if response.status >= 500 || response.status == 429 => {
                    let pause = if response.is_unavailable() { RETRY_GAP } else { BUSY_PAUSE };
                    (response.message(), Some(pause))
                }
                Ok(response) => {
                    let why = format!("{}: {}", self.file.display(), response.message());
                    return Err(CredentialError::Refused(why));
                }
                Err(failure)
                    if failure.was_never_sent()
                        && failure.tls_error().is_none()
                        && !left(START_WAIT).is_zero() =>
                {
                    std::thread::sleep(RETRY_GAP);
                    continue;
                }
                Err(failure) => (failure.to_string(), (!failure.was_never_sent()).then_some(RETRY_GAP)),
            };
            match pause.filter(|_| attempts.next() != Some(ATTEMPTS)) {
                Some(pause) => std::thread::sleep(pause),
                None => return Err(CredentialError::Unreachable(why)),
            }
        }
    }

    /// Sends one request under the lock, unless another process has got a token meanwhile.
    fn request_under_lock(
        &self,
        http: &Http,
        audience: Audience,
        spent: Option<&str>,
    ) -> Result<Result<String, Outcome>, CredentialError> {
        // Without a writable directory there is no lock, and no cache.
        let lock = File::create(self.sibling("lock")).and_then(|file| file.lock().map(|()| file));
        let stored = self.read(audience, spent)?;
        if let Some(token) = stored.token_with(0.5) {
            return Ok(Ok(token));
        }
        let bearer = is_identity_token(&stored.secret).then(|| format!("Bearer {}", stored.secret));
        let (verb, body) = match bearer {
            Some(_) => {
                ("exchange", serde_json::to_vec(&ExchangeRequest { audience, ..ExchangeRequest::default() }))
            }
            None => {
                let request =
                    RefreshRequest { refresh_token: stored.secret.clone(), audience: Some(audience) };
                ("refresh", serde_json::to_vec(&request))
            }
        };
        let outcome = http.send_once(Call {
            method: &Method::POST,
            target: &path(&["v1", "tenants", &self.tenant, "token", verb]),
            header: bearer.as_deref().map(|bearer| ("Authorization", bearer)),
            body: Some(&body.map_err(|error| self.unusable(&error))?),
            failover_timeout: Some(ATTEMPT_TIMEOUT),
        });
        let success = outcome.as_ref().ok().filter(|response| response.is_success());
        let Some(issued) = success.and_then(|ok| serde_json::from_slice::<IssuedToken>(&ok.body).ok()) else {
            return Ok(Err(outcome));
        };
        if bearer.is_none() && issued.refresh_token != stored.secret {
            write_private(&self.file, issued.refresh_token.as_bytes())
                .map_err(|error| self.unusable(&error))?;
        }
        let cache = self.sibling(audience.as_str());
        _ = lock.and_then(|_held| write_private(&cache, (stored.owner + &issued.felix_token).as_bytes()));
        Ok(Ok(issued.felix_token))
    }

    fn sibling(&self, suffix: &str) -> PathBuf {
        self.file.with_added_extension(suffix)
    }

    fn unusable(&self, why: &dyn std::fmt::Display) -> CredentialError {
        CredentialError::Unusable(format!("{}: {why}", self.file.display()))
    }
}

/// Whether this is a JWT that Felix has not issued.
fn is_identity_token(text: &str) -> bool {
    let claims = unverified_claims::<serde_json::Value>(text);
    claims.is_some_and(|claims| claims["iss"].as_str().is_some_and(|issuer| issuer != TOKEN_ISSUER))
}

/// The remaining fraction of a token's lifetime.
fn lifetime_left(token: &str) -> Option<f64> {
    let claims: Claims = unverified_claims(token)?;
    let left = claims.exp as f64 - UNIX_EPOCH.elapsed().ok()?.as_secs_f64();
    Some(left / claims.exp.saturating_sub(claims.iat).max(1) as f64)
}

impl ClientBuilder {
    /// Gets tokens from the control plane and renews them before they expire. This also sets the tenant, and adds the
    /// brokers that the credential has learned.
    pub fn credential(self, credential: Credential) -> Self {
        let last = Arc::new(Mutex::new(None::<String>));
        self.learning(Some(credential.learned.clone())).tenant(&credential.tenant).token_provider(move || {
            let (credential, last) = (credential.clone(), Arc::clone(&last));
            let fetch = move || {
                let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
                let token =
                    credential.token(Audience::Broker, last.as_deref()).map_err(|error| match error {
                        CredentialError::Unusable(why) => why,
                        CredentialError::Unreachable(why) => format!("{UNREACHABLE}: {why}"),
                        CredentialError::Refused(why) => format!("{REFUSED}: {why}"),
                    })?;
                Ok(last.insert(token).clone())
            };
            async { tokio::task::spawn_blocking(fetch).await? }
        })
    }
}
