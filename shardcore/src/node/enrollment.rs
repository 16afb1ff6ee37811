//! Trades a join token for certificates from the cluster's CAs, and renews them. Scope: per process, on the admin thread.
//! Owns: `data_dir/identity`. Invariants: the private key never leaves it, and is stored before it is first used, so a
//! broker can renew after any downtime without a new token.
//! Not here: reloading the certificate files (`tls`, `peers`).

use std::io::ErrorKind::NotFound;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use felix_control::{Enrollment, JoinRequest, JoinToken, Rejection};
use felix_wire::text::{host_port, read_text, read_token};
use rcgen::{CertificateParams, KeyPair};

use super::agent::{ApiError, ControlPlane, Credential, Endpoints, Route};
use super::config::{Config, Settings};
use super::ready_file::{create_dirs, write_private};
use super::{NodeError, identity};

const STATE_FILE: &str = "enrollment.json";
const KEY_FILE: &str = "key.pem";
const RETRY_GAP: Duration = Duration::from_secs(1);
/// Timers stand still while the machine is suspended, so the wall clock is checked this often.
const CHECK_GAP: Duration = Duration::from_secs(60);

/// A broker that gets its certificates from the control plane.
pub(crate) struct Enroller {
    settings: Settings,
    directory: PathBuf,
    key: KeyPair,
    current: Enrollment,
}

/// The directory of the key and certificates, if this broker has joined or is about to.
pub(crate) fn directory(settings: &Settings) -> Option<PathBuf> {
    let directory = Path::new(settings.data_dir.as_ref()?).join("identity");
    let has_token = settings.node_token.is_some() || settings.node_token_file.is_some();
    (settings.join_token_file.is_some() || !has_token && directory.join(STATE_FILE).exists())
        .then_some(directory)
}

/// The broker's id, and its stored certificates if it has joined.
pub(crate) fn stored(settings: &Settings, directory: &Path) -> Result<(String, Option<Enrollment>), String> {
    let path = directory.join(STATE_FILE);
    let saved =
        match read_text(&path) {
            Err(error) if error.kind() == NotFound => None,
            Err(error) => return Err(format!("{}: {error}", path.display())),
            Ok(text) => Some(serde_json::from_str(&text).map_err(|error| {
                format!("{}: {error}; delete it and use a new join token", path.display())
            })?),
        };
    Ok((node_id(settings, saved.as_ref())?, saved))
}

/// The configuration with the defaults of the cluster that the broker has joined, if any.
pub(crate) fn with_cluster_defaults(mut config: Config) -> Config {
    let stored = directory(&config.settings).and_then(|directory| stored(&config.settings, &directory).ok());
    stored.iter().flat_map(|(_, saved)| saved).for_each(|saved| config.inherit(saved));
    config
}

/// The settings with the enrolled name and certificates wherever the operator has set none.
pub(crate) fn settings(configured: &Settings, directory: &Path, node_id: &str) -> Settings {
    let file = |name: &str| Some(directory.join(name).to_string_lossy().into_owned());
    let mut settings = Settings { node_id: Some(node_id.to_owned()), ..configured.clone() };
    if settings.tls_cert.is_none() {
        (settings.tls_cert, settings.tls_key) = (file("broker.pem"), file(KEY_FILE));
    }
    if !settings.has_peers() {
        (settings.peer_cert, settings.peer_key, settings.peer_ca) =
            (file("peer.pem"), file(KEY_FILE), file("peer-ca.pem"));
    }
    if settings.tls_client_cert_bind_subject {
        settings.tls_client_ca = settings.tls_client_ca.or(file("client-ca.pem"));
    }
    settings
}

impl Enroller {
    /// Loads the certificates. Without valid ones it waits for the control plane to issue them.
    ///
    /// # Errors
    /// The files cannot be used, or the control plane refuses the broker.
    pub(crate) async fn open(settings: &Settings, directory: PathBuf) -> Result<Enroller, NodeError> {
        let failed = |name: &str, why: String| {
            NodeError::Enrollment(format!("{}: {why}", directory.join(name).display()))
        };
        let (node_id, saved) = stored(settings, &directory).map_err(NodeError::Enrollment)?;
        let stored_key = match read_text(directory.join(KEY_FILE)) {
            Err(error) if error.kind() == NotFound => None,
            text => Some(text.map_err(|error| failed(KEY_FILE, error.to_string()))?),
        };
        let key = stored_key.as_deref().map_or_else(KeyPair::generate, KeyPair::from_pem);
        let key = key.map_err(|error| failed(KEY_FILE, error.to_string()))?;
        if stored_key.is_none() {
            let written = create_dirs(&directory)
                .and_then(|()| write_private(&directory.join(KEY_FILE), key.serialize_pem().as_bytes()));
            written.map_err(|error| failed(KEY_FILE, error.to_string()))?;
        }
        let mut warned = false;
        let current = loop {
            if let Some(valid) =
                saved.as_ref().filter(|saved| stored_key.is_some() && now_s() + 1 < saved.expires_at)
            {
                break valid.clone();
            }
            match request(settings, &node_id, &key, saved.as_ref()).await {
                Ok(enrollment) => break enrollment,
                Err(
                    error @ (ApiError::Unreachable(_)
                    | ApiError::Refused { status: 429 | 500.., .. }
                    | ApiError::Rejected(Rejection::NodeInUse, _)),
                ) => {
                    if !std::mem::replace(&mut warned, true) {
                        tracing::warn!(%error, "cannot get certificates yet; retrying");
                    }
                    tokio::time::sleep(RETRY_GAP).await;
                }
                Err(error) if saved.is_none() => {
                    let place = std::path::absolute(&directory).unwrap_or(directory.clone());
                    return Err(NodeError::Enrollment(format!(
                        "{error}. {} holds no certificates; if this broker has joined before, check data_dir first",
                        place.display()
                    )));
                }
                Err(error) => return Err(error.into()),
            }
        };
        save(&directory, &current).map_err(|error| failed(STATE_FILE, error.to_string()))?;
        Ok(Enroller { settings: settings.clone(), directory, key, current })
    }

    /// See [`settings`] and [`Config::inherit`].
    pub(crate) fn settings(&self, mut config: Config) -> Settings {
        config.inherit(&self.current);
        settings(&config.settings, &self.directory, &self.current.node_id)
    }

    /// A client that authenticates with the peer certificate, which a task renews from now on.
    ///
    /// # Errors
    /// The stored certificates do not parse.
    pub(crate) fn start(self) -> Result<ControlPlane, ApiError> {
        let credential = Credential::Certificate(self.current.expires_at.into());
        let api = ControlPlane::over(Endpoints::new(self.route()?), credential);
        tokio::spawn(self.keep_renewing(api.clone()));
        Ok(api)
    }

    async fn keep_renewing(mut self, api: ControlPlane) {
        // The first renewal is at once, because the broker's address may have changed.
        let (mut due, mut failing, mut wanted) = (true, false, api.renewal.subscribe());
        loop {
            due |= now_s() >= self.current.renew_at;
            due |= wanted.borrow_and_update().is_due(&self.current);
            if !due {
                let left = Duration::from_secs(self.current.renew_at.saturating_sub(now_s()));
                _ = tokio::time::timeout(left.min(CHECK_GAP), wanted.changed()).await;
                continue;
            }
            match self.renew(&api).await {
                Ok(()) => (due, failing) = (false, false),
                Err(error) if !std::mem::replace(&mut failing, true) => {
                    tracing::warn!(%error, expires_at = self.current.expires_at, "cannot renew the certificates; retrying");
                }
                Err(_) => {}
            }
            tokio::time::sleep(RETRY_GAP).await;
        }
    }

    async fn renew(&mut self, api: &ControlPlane) -> Result<(), ApiError> {
        let enrollment =
            request(&self.settings, &self.current.node_id, &self.key, Some(&self.current)).await?;
        let (directory, copy) = (self.directory.clone(), enrollment.clone());
        let saved = tokio::task::spawn_blocking(move || save(&directory, &copy)).await;
        saved.map_err(std::io::Error::other).flatten().map_err(|error| ApiError::Setup(error.to_string()))?;
        self.current = enrollment;
        api.renewed(self.route()?, self.current.expires_at);
        tracing::info!(expires_at = self.current.expires_at, "renewed the certificates");
        Ok(())
    }

    fn route(&self) -> Result<Route, ApiError> {
        let identity = format!("{}{}", self.current.peer_certificate, self.key.serialize_pem());
        let urls = self.current.instances.iter().map(|instance| instance.peer_url.clone()).collect();
        Route::new(urls, Some(self.current.authorities.controlplane.as_bytes()), Some(identity.as_bytes()))
    }
}

fn join_token(settings: &Settings) -> Result<JoinToken, String> {
    let path = settings.join_token_file.as_deref().unwrap_or_default();
    let text = read_token(path).map_err(|error| format!("join_token_file {path}: {error}"))?;
    let token = JoinToken::decode(&text).filter(|token| token.node_id.is_some());
    token.ok_or_else(|| {
        format!("join_token_file {path}: not a broker's join token; create one with `felix node invite NAME`")
    })
}

/// The token is needed only to join, and may be deleted afterwards.
fn node_id(settings: &Settings, saved: Option<&Enrollment>) -> Result<String, String> {
    let (invited, saved) = match saved {
        Some(saved) => {
            (join_token(settings).ok().and_then(|token| token.node_id), Some(saved.node_id.clone()))
        }
        None => (join_token(settings)?.node_id, None),
    };
    let node_id = saved.or(invited.clone()).unwrap_or_default();
    match invited.iter().chain(&settings.node_id).find(|other| **other != node_id) {
        Some(other) => Err(format!(
            "this broker is `{node_id}`, but node_id or the join token names `{}`; check data_dir and join_token_file",
            felix_wire::text::excerpt(other)
        )),
        None => Ok(node_id),
    }
}

/// Tries the instances that the broker knows, and those in its join token.
async fn request(
    settings: &Settings,
    node_id: &str,
    key: &KeyPair,
    saved: Option<&Enrollment>,
) -> Result<Enrollment, ApiError> {
    let token = join_token(settings).ok();
    let mut urls = Vec::from_iter(
        saved.iter().flat_map(|saved| &saved.instances).map(|instance| instance.peer_url.clone()),
    );
    let mut ca = saved.map(|saved| saved.authorities.controlplane.clone()).unwrap_or_default();
    if let Some(token) = &token {
        urls.extend(token.peer_urls.iter().filter(|url| !urls.contains(url)).cloned().collect::<Vec<_>>());
        ca.push_str(&token.ca);
    }
    let api = ControlPlane::over(
        Endpoints::new(Route::new(urls.clone(), Some(ca.as_bytes()), None)?),
        Credential::Certificate(0.into()),
    );
    let bound = SocketAddr::new(settings.quic_bind.ip(), 1);
    let mut spec = identity::registration(settings, node_id, bound).spec;
    identity::resolve(&mut spec, &urls, true).await.map_err(ApiError::Unreachable)?;
    let host = spec
        .client_addr
        .as_deref()
        .and_then(|addr| host_port(addr, None).ok())
        .map(|(host, _)| host.to_owned());
    let names = Vec::from_iter(["localhost", "127.0.0.1", "::1"].map(str::to_owned).into_iter().chain(host));
    let csr = CertificateParams::new(names).and_then(|params| params.serialize_request(key)?.pem());
    let csr = csr.map_err(|error| ApiError::Setup(error.to_string()))?;
    api.join(&JoinRequest { node_id: node_id.to_owned(), secret: token.map(|token| token.secret), csr }).await
}

/// The CAs are written before the certificates that may need them.
fn save(directory: &Path, enrollment: &Enrollment) -> std::io::Result<()> {
    let files = [
        (STATE_FILE, &serde_json::to_string_pretty(enrollment)?),
        ("peer-ca.pem", &enrollment.authorities.peers),
        ("client-ca.pem", &enrollment.authorities.clients),
        ("peer.pem", &enrollment.peer_certificate),
        ("broker.pem", &enrollment.certificate),
    ];
    // A broker must be able to start on a full drive.
    let mut changed =
        files.iter().filter(|(name, text)| !read_text(directory.join(name)).is_ok_and(|old| old == **text));
    changed.try_for_each(|(name, text)| write_private(&directory.join(name), text.as_bytes()))
}

fn now_s() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
