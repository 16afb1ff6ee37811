//! Blocking HTTP requests to a control plane with one or more instances.
//! Invariants: no redirect is followed and no proxy is used; a write goes to another instance only if it was never sent.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use felix_wire::control::percent_encode;
use felix_wire::input::{excerpt, host_port, read_pem};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use ureq::http::{Method, Request};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, Timeout};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The same if there is another instance to try.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: u64 = 512 << 20;
/// Pauses before repeating a request that was answered `busy` or `rate_limited`. Neither has had an effect.
const BUSY_PAUSES_MS: [u64; 3] = [250, 500, 1_000];

#[derive(Clone, Debug)]
pub(crate) struct Http {
    agent: Agent,
    urls: Vec<String>,
    /// The instance that last responded.
    current: Arc<AtomicUsize>,
}

pub(crate) struct Response {
    pub status: u16,
    pub location: Option<String>,
    pub body: Vec<u8>,
}

/// No response arrived.
pub(crate) struct NoResponse {
    pub url: String,
    pub error: ureq::Error,
}

impl Http {
    /// `urls` are separated by commas. `ca_file` replaces the system's CAs.
    pub(crate) fn new(urls: &str, ca_file: Option<&Path>) -> Result<Http, String> {
        let complete = |url: &str| match url.trim().trim_end_matches('/') {
            url if url.starts_with("http://") || url.starts_with("https://") => Ok(url.to_owned()),
            url if host_port(url, None).is_ok() => {
                Ok(format!("{}://{url}", if ca_file.is_some() { "https" } else { "http" }))
            }
            url => Err(format!(
                "`{}` is not supported: the control plane's URL must start with http:// or https://",
                excerpt(url)
            )),
        };
        let urls: Vec<String> = urls.split(',').map(complete).collect::<Result<_, _>>()?;
        let roots = ca_file.map_or(Ok(RootCerts::PlatformVerifier), roots)?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let agent = Agent::config_builder()
            .http_status_as_error(false)
            .proxy(None)
            // ureq would follow a redirect with a GET, and a login page would then pass for success.
            .max_redirects(0)
            .tls_config(
                TlsConfig::builder().unversioned_rustls_crypto_provider(provider).root_certs(roots).build(),
            )
            .timeout_connect(Some(if urls.len() > 1 { FAILOVER_TIMEOUT } else { CONNECT_TIMEOUT }))
            .timeout_global(Some(REQUEST_TIMEOUT))
            .build()
            .new_agent();
        Ok(Http { agent, urls, current: Arc::default() })
    }

    /// The instance in use.
    pub(crate) fn url(&self) -> &str {
        &self.urls[self.current.load(Relaxed) % self.urls.len()]
    }

    /// `target` is an encoded path and query, and `body` is JSON.
    pub(crate) fn send(
        &self,
        method: &Method,
        target: &str,
        header: Option<(&str, &str)>,
        body: Option<&[u8]>,
    ) -> Result<Response, NoResponse> {
        let (mut others, mut pauses) = (self.urls.len() - 1, BUSY_PAUSES_MS.into_iter());
        loop {
            let url = self.url().to_owned();
            let outcome =
                self.send_to(&url, method, target, header, body).map_err(|error| NoResponse { url, error });
            let is_busy = |response: &Response| {
                response.status == 429 || response.error().is_some_and(|error| error.code == "busy")
            };
            match &outcome {
                Err(failure) if others > 0 && (failure.was_never_sent() || method == Method::GET) => {
                    others -= 1;
                    self.current.fetch_add(1, Relaxed);
                }
                Ok(response)
                    if is_busy(response)
                        && let Some(pause) = pauses.next() =>
                {
                    std::thread::sleep(Duration::from_millis(pause))
                }
                _ => return outcome,
            }
        }
    }

    fn send_to(
        &self,
        url: &str,
        method: &Method,
        target: &str,
        header: Option<(&str, &str)>,
        body: Option<&[u8]>,
    ) -> Result<Response, ureq::Error> {
        let request = Request::builder().method(method).uri(format!("{url}{target}"));
        let request = header.into_iter().fold(request, |request, (name, value)| request.header(name, value));
        let mut response = match body {
            Some(body) => self.agent.run(request.header("Content-Type", "application/json").body(body)?)?,
            None => self.agent.run(request.body(())?)?,
        };
        let location =
            response.headers().get("Location").and_then(|value| value.to_str().ok()).map(str::to_owned);
        let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?;
        Ok(Response { status: response.status().as_u16(), location, body })
    }
}

impl Response {
    pub(crate) fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// The control plane's error, if this is one.
    pub(crate) fn error(&self) -> Option<felix_wire::control::ErrorBody> {
        if self.is_success() { None } else { serde_json::from_slice(&self.body).ok() }
    }

    /// What an error says.
    pub(crate) fn message(&self) -> String {
        match (self.error(), &self.location) {
            (Some(error), _) => error.message,
            (None, Some(location)) => format!("the request was redirected to `{}`", excerpt(location)),
            (None, None) => format!(
                "unexpected HTTP {} response: `{}`",
                self.status,
                excerpt(String::from_utf8_lossy(&self.body).trim())
            ),
        }
    }
}

impl NoResponse {
    /// Whether the request cannot have had an effect.
    pub(crate) fn was_never_sent(&self) -> bool {
        use io::ErrorKind::{AddrNotAvailable, ConnectionRefused, HostUnreachable, NetworkUnreachable};
        match &self.error {
            _ if self.tls_error().is_some() => true,
            ureq::Error::HostNotFound
            | ureq::Error::ConnectionFailed
            | ureq::Error::Timeout(Timeout::Connect | Timeout::Resolve) => true,
            // The standard library gives DNS failures no error kind of their own.
            ureq::Error::Io(error) => {
                matches!(
                    error.kind(),
                    ConnectionRefused | HostUnreachable | NetworkUnreachable | AddrNotAvailable
                ) || error.to_string().starts_with("failed to lookup address")
            }
            _ => false,
        }
    }

    /// The error, if the handshake failed.
    pub(crate) fn tls_error(&self) -> Option<&rustls::Error> {
        let error = match &self.error {
            ureq::Error::Rustls(error) => error,
            ureq::Error::Io(error) => error.get_ref()?.downcast_ref()?,
            _ => return None,
        };
        matches!(error, rustls::Error::InvalidCertificate(_) | rustls::Error::InvalidMessage(_))
            .then_some(error)
    }
}

impl std::fmt::Display for NoResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let url = &self.url;
        match self.tls_error() {
            Some(error @ rustls::Error::InvalidCertificate(_)) => {
                write!(
                    f,
                    "cannot verify the control plane at {url}: {error}; check its CA file (FELIX_CONTROLPLANE_CA) and its name"
                )
            }
            Some(_) => write!(f, "the control plane at {url} does not speak TLS; use http://"),
            None => write!(f, "no answer from the control plane at {url}: {}", self.error),
        }
    }
}

/// `/` and each segment, percent-encoded.
pub(crate) fn path(segments: &[&str]) -> String {
    segments.iter().map(|segment| format!("/{}", percent_encode(segment))).collect()
}

fn roots(path: &Path) -> Result<RootCerts, String> {
    let pem = read_pem(path).map_err(|error| format!("CA file {}: {error}", path.display()))?;
    let all = Vec::from_iter(
        CertificateDer::pem_slice_iter(&pem).flatten().map(|der| Certificate::from_der(&der).to_owned()),
    );
    match all.is_empty() {
        true => Err(format!("CA file {}: it has no certificate", path.display())),
        false => Ok(RootCerts::new_with_certs(&all)),
    }
}
