//! Token sources and token refresh. Scope: one per client.
//! Owns: the token in use, the time of its next refresh, and whether the client is left without a usable token.
//! Invariants: one provider call runs at a time, with a deadline, while other callers use an unexpired token; a token
//! is kept for two thirds of the time to its `exp`; after a failed refresh an unexpired token stays in use and the
//! provider is not called for a while.
//! Not here: presenting the token (`connection`).

use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::unverified::unverified_claims;
use tokio::sync::watch;

use crate::error::{Error, Refusal};
use crate::limits::{IDENTITY_PATIENCE, REVOKED_PATIENCE, TOKEN_PROVIDER_TIMEOUT, TOKEN_REFRESH_PAUSE};
use crate::trace::event;

/// The return type of a token provider.
pub type TokenResult = Result<String, Box<dyn std::error::Error + Send + Sync>>;

/// How the error of a provider that did not respond starts. The CLI picks its exit status by it.
pub const TIMED_OUT: &str = "the token provider timed out";
/// The same for a service key or refresh token that the control plane rejected.
pub const REFUSED: &str = "the credential was refused";

type ProviderFuture = Pin<Box<dyn Future<Output = TokenResult> + Send>>;

#[derive(Clone)]
pub(crate) enum TokenSource {
    /// Never renewed.
    Fixed(Arc<str>),
    /// Reread after two thirds of the token's lifetime, or when the token is refused.
    File(PathBuf),
    /// Called on the same schedule as a file is read.
    Provider(Arc<dyn Fn() -> ProviderFuture + Send + Sync>),
}

impl TokenSource {
    async fn fetch(&self) -> Result<Arc<str>, Error> {
        let fetched = match self {
            Self::Fixed(token) => return Ok(token.clone()),
            Self::File(path) => {
                let path = path.clone();
                let shown = path.display().to_string();
                let read = tokio::task::spawn_blocking(move || felix_wire::text::read_token(path));
                match read.await {
                    Ok(Ok(text)) => {
                        one_token(&text).map(str::to_owned).map_err(|why| format!("{shown}: {why}"))
                    }
                    Ok(Err(e)) => Err(format!("{shown}: {e}")),
                    Err(e) => Err(format!("{shown}: {e}")),
                }
            }
            Self::Provider(provider) => {
                match tokio::time::timeout(TOKEN_PROVIDER_TIMEOUT, provider()).await {
                    Ok(result) => result.map_err(|e| e.to_string()),
                    Err(_) => Err(format!("{TIMED_OUT} after {TOKEN_PROVIDER_TIMEOUT:?}")),
                }
            }
        };
        fetched.map(Arc::from).map_err(|message| Error::Token { message })
    }
}

/// Trims `text` and checks that it is a single token.
///
/// # Errors The reason that it is invalid. The text is left out because it may be most of a secret.
pub fn one_token(text: &str) -> Result<&str, &'static str> {
    let token = text.trim();
    if token.is_empty() {
        return Err("the token is empty");
    }
    if token.lines().nth(1).is_some() {
        return Err("the token has more than one line");
    }
    match token.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(token),
        false => Err("the token contains invalid characters, such as a space"),
    }
}

/// The client's token, shared by all its connections.
pub(crate) struct Tokens {
    source: TokenSource,
    cell: Mutex<TokenCell>,
    fetching: tokio::sync::Mutex<()>,
    patience: Duration,
    /// Why the client has no usable token, until a broker accepts one.
    pub(crate) unusable: watch::Sender<Option<Error>>,
}

impl Tokens {
    pub(crate) fn new(source: TokenSource) -> Self {
        Self {
            source,
            cell: Mutex::default(),
            fetching: tokio::sync::Mutex::default(),
            patience: IDENTITY_PATIENCE,
            unusable: watch::Sender::default(),
        }
    }

    pub(crate) fn with_patience(self, patience: Option<Duration>) -> Self {
        Self { patience: patience.unwrap_or(self.patience), ..self }
    }

    fn cell(&self) -> MutexGuard<'_, TokenCell> {
        self.cell.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The token to present now, fetched from the source if a refresh is due.
    ///
    /// # Errors
    /// [`Error::Token`] when the source fails and no unexpired token is held.
    pub(crate) async fn current(&self) -> Result<Arc<str>, Error> {
        let plan = self.cell().plan(unix_millis());
        let _guard = match (plan, self.fetching.try_lock()) {
            (Plan::Use(token), _) | (Plan::Fetch { fallback: Some(token) }, Err(_)) => return Ok(token),
            (_, Ok(guard)) => guard,
            (_, Err(_)) => self.fetching.lock().await,
        };
        let plan = self.cell().plan(unix_millis());
        let fallback = match plan {
            Plan::Use(token) => return Ok(token),
            Plan::Fetch { fallback } => fallback,
        };
        match self.source.fetch().await {
            Ok(token) => {
                self.cell().obtained(token.clone(), unix_millis());
                Ok(token)
            }
            Err(error) => {
                event!(WARN, %error, "cannot get a token");
                self.cell().failed(unix_millis());
                fallback.ok_or(error)
            }
        }
    }

    /// A newer token after `refused` was not accepted; `None` when the source has no other one.
    ///
    /// # Errors
    /// [`Error::Token`] when the source fails.
    pub(crate) async fn after_refusal(&self, refused: &str) -> Result<Option<Arc<str>>, Error> {
        if matches!(self.source, TokenSource::Fixed(_)) {
            return Ok(None);
        }
        let _guard = self.fetching.lock().await;
        // Another task may already have replaced the refused token.
        if let Some(held) = self.cell().held().filter(|held| &***held != refused) {
            return Ok(Some(held.clone()));
        }
        let token = self.source.fetch().await?;
        self.cell().obtained(token.clone(), unix_millis());
        Ok((&*token != refused).then_some(token))
    }

    /// The token to present after a broker sent `refusal` for `refused`.
    ///
    /// # Errors
    /// [`Error::Auth`] if there is no other token, or [`Error::Token`] if the source failed but may recover.
    pub(crate) async fn replacement(&self, refused: &str, refusal: Refusal) -> Result<Arc<str>, Error> {
        match self.after_refusal(refused).await {
            Err(Error::Token { message }) if refusal.is_token_revoked() && message.starts_with(REFUSED) => {
                Err(Error::Auth(Refusal {
                    message: format!("{}, and {message}", refusal.message),
                    ..refusal
                }))
            }
            newer => newer?.ok_or(Error::Auth(refusal)),
        }
    }

    /// Notes how an authentication ended. Any other refusal may come from one broker that lacks the token's key.
    pub(crate) fn note(&self, error: Option<&Error>) {
        let is_final = |error: &Error| match error {
            Error::Auth(refusal) => refusal.is_token_revoked() || self.expired().is_some(),
            error => matches!(error, Error::Token { .. }),
        };
        if error.is_none_or(is_final) {
            self.unusable
                .send_if_modified(|old| std::mem::replace(old, error.cloned()).is_some() != error.is_some());
        }
    }

    /// The token in use, without a refresh.
    pub(crate) fn held(&self) -> Option<Arc<str>> {
        self.cell().held().cloned()
    }

    /// The error to report if the token in use has expired.
    pub(crate) fn expired(&self) -> Option<Error> {
        self.cell().held().and_then(|token| expiry_refusal(token)).map(Error::Auth)
    }

    /// How long a running subscription, watch or consumer waits for a token that the broker accepts.
    pub(crate) fn patience(&self, refusal: Option<&Refusal>) -> Duration {
        let is_revoked = refusal.is_some_and(Refusal::is_token_revoked);
        match &self.source {
            TokenSource::Fixed(token) if is_revoked || expiry_refusal(token).is_some() => Duration::ZERO,
            _ if is_revoked => self.patience.min(REVOKED_PATIENCE),
            _ => self.patience,
        }
    }

    /// How long until the token should be replaced; `None` while that is not known.
    pub(crate) fn time_to_renewal(&self) -> Option<Duration> {
        match self.source {
            TokenSource::Fixed(_) => None,
            _ => self.cell().renewal_in(unix_millis()),
        }
    }
}

/// Names the cause when a broker rejected an expired `token`. Brokers give no reason for that.
pub(crate) fn explain_refusal(refusal: Refusal, token: &str) -> Refusal {
    match expiry_refusal(token).filter(|expired| expired.code == refusal.code) {
        Some(expired) => Refusal { message: expired.message, ..refusal },
        None => refusal,
    }
}

/// The refusal that `token` gets if it has expired.
pub fn expiry_refusal(token: &str) -> Option<Refusal> {
    let seconds = unix_millis().checked_sub(expiry_ms(token)?)? / 1_000;
    Some(Refusal {
        code: Some(ErrorCode::Unauthenticated),
        retry: RetryClass::Fatal,
        message: format!("the token expired {seconds} s ago; supply a new token"),
        reason: None,
        retry_after: None,
    })
}

/// Milliseconds since 1970: tokens carry wall-clock times.
fn unix_millis() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[derive(Debug, PartialEq, Eq)]
enum Plan {
    Use(Arc<str>),
    /// Fetch from the source, and use the fallback if that fails.
    Fetch {
        fallback: Option<Arc<str>>,
    },
}

#[derive(Debug)]
struct Held {
    token: Arc<str>,
    /// `None`: kept until refused.
    lifetime: Option<Lifetime>,
}

#[derive(Debug, Clone, Copy)]
struct Lifetime {
    refresh_at_ms: u64,
    expires_at_ms: u64,
}

/// Decides when to fetch a token, without any I/O. Times are Unix milliseconds.
#[derive(Debug, Default)]
struct TokenCell {
    held: Option<Held>,
    /// The earliest next fetch after a failure.
    fetch_not_before_ms: u64,
}

impl TokenCell {
    fn held(&self) -> Option<&Arc<str>> {
        self.held.as_ref().map(|held| &held.token)
    }

    fn plan(&self, now_ms: u64) -> Plan {
        let Some(held) = &self.held else { return Plan::Fetch { fallback: None } };
        let Some(lifetime) = held.lifetime else { return Plan::Use(held.token.clone()) };
        if now_ms >= lifetime.expires_at_ms {
            return Plan::Fetch { fallback: None };
        }
        if now_ms < lifetime.refresh_at_ms.max(self.fetch_not_before_ms) {
            return Plan::Use(held.token.clone());
        }
        Plan::Fetch { fallback: Some(held.token.clone()) }
    }

    fn obtained(&mut self, token: Arc<str>, now_ms: u64) {
        let lifetime = expiry_ms(&token).map(|expires_at_ms| {
            let left = expires_at_ms.saturating_sub(now_ms);
            Lifetime { refresh_at_ms: now_ms + left / 3 * 2, expires_at_ms }
        });
        // Pause if the source returned the same token (a file not yet rewritten), to avoid a busy loop.
        let unchanged = self.held.as_ref().is_some_and(|held| held.token == token);
        self.fetch_not_before_ms = if unchanged { now_ms + pause_ms() } else { 0 };
        self.held = Some(Held { token, lifetime });
    }

    fn failed(&mut self, now_ms: u64) {
        self.fetch_not_before_ms = now_ms + pause_ms();
    }

    fn renewal_in(&self, now_ms: u64) -> Option<Duration> {
        let lifetime = self.held.as_ref()?.lifetime?;
        let due = lifetime.refresh_at_ms.max(self.fetch_not_before_ms);
        Some(Duration::from_millis(due.saturating_sub(now_ms)))
    }
}

fn pause_ms() -> u64 {
    u64::try_from(TOKEN_REFRESH_PAUSE.as_millis()).unwrap_or(u64::MAX)
}

/// A JWT's `exp` claim in milliseconds. It is unverified, and used only to schedule a refresh or explain a refusal.
fn expiry_ms(token: &str) -> Option<u64> {
    let claims: serde_json::Value = unverified_claims(token)?;
    claims.get("exp")?.as_u64()?.checked_mul(1_000)
}

#[cfg(test)]
mod tests;
