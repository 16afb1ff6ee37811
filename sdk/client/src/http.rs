//! Blocking HTTP requests to a control plane with one or more instances.
//! Invariants: no redirect is followed and no proxy is used; a write goes to another instance only if it had no effect.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use felix_control::{ADDRESSES_HEADER, percent_encode};
use felix_wire::addresses::Addresses;
use felix_wire::text::{excerpt, host_port, read_pem};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use ureq::http::{Method, Request};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, AsSendBody, Timeout};

use crate::learned::{Learned, merge};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The connect timeout if there is another instance to try, and the timeout of a readiness probe.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request waits for an instance to become active: longer than an election or a lease.
pub(crate) const TAKEOVER_WAIT: Duration = Duration::from_secs(8);
pub(crate) const RETRY_GAP: Duration = Duration::from_millis(200);
/// An instance that served a request within this time is not probed.
const READY_FOR: Duration = Duration::from_secs(1);
/// The message prefix of an instance that neither served nor forwarded a request. The code, `unavailable`, is not
/// enough, because unknown outcomes use it too.
const NO_ACTIVE: &str = "no instance is active";
const RESPONSE_BYTES_MAX: u64 = 512 << 20;
/// Pauses before repeating a request that was answered `busy` or `rate_limited`. Neither has had an effect.
const BUSY_PAUSES_MS: [u64; 3] = [250, 500, 1_000];

#[derive(Clone, Debug)]
pub struct Http {
    agent: Agent,
    urls: Vec<String>,
    current: Arc<Mutex<Current>>,
    learned: Option<Learned>,
}

/// The instance in use.
#[derive(Clone, Copy, Debug, Default)]
struct Current {
    index: usize,
    served_at: Option<Instant>,
}

/// One request.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub method: &'a Method,
    /// An encoded path and query.
    pub target: &'a str,
    pub header: Option<(&'a str, &'a str)>,
    /// JSON.
    pub body: Option<&'a [u8]>,
    /// How long to wait for the response if there is another instance to try.
    pub failover_timeout: Option<Duration>,
}

pub(crate) type Outcome = Result<Response, NoResponse>;

pub struct Response {
    pub status: u16,
    pub location: Option<String>,
    pub body: Vec<u8>,
}

/// No response arrived.
pub struct NoResponse {
    pub url: String,
    pub error: ureq::Error,
}

impl Http {
    /// `urls` are separated by commas. `ca_file` replaces the system's CAs.
    pub fn new(urls: &str, ca_file: Option<&Path>) -> Result<Http, String> {
        Http::learning(urls, ca_file, None)
    }

    /// Also uses and updates the instances that were learned from `urls`. Requests carry secrets, so that needs a CA
    /// file: anybody can get a certificate from the system's CAs.
    pub fn learning(urls: &str, ca_file: Option<&Path>, learned: Option<&Learned>) -> Result<Http, String> {
        let learned = learned.filter(|learned| learned.is_from(urls) && ca_file.is_some()).cloned();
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
        let mut urls: Vec<String> = urls.split(',').map(complete).collect::<Result<_, _>>()?;
        let known = learned.iter().flat_map(|learned| learned.read().instances);
        let known = Vec::from_iter(known.filter(|url| url.starts_with("https://")));
        merge(&mut urls, known.clone());
        // The instance that served the last request comes first, so that a dead machine delays only one command.
        let index = urls.iter().position(|url| Some(url) == known.first()).unwrap_or(0);
        let http = Http::over(urls, ca_file.map_or(Ok(RootCerts::PlatformVerifier), roots)?);
        http.current().index = index;
        Ok(Http { learned, ..http })
    }

    /// A client for instances under the CA in a join token.
    pub fn trusting(urls: Vec<String>, ca_pem: &str) -> Option<Http> {
        roots_in(ca_pem.as_bytes()).filter(|_| !urls.is_empty()).map(|roots| Http::over(urls, roots))
    }

    fn over(urls: Vec<String>, roots: RootCerts) -> Http {
        let provider = Arc::new(crate::tls::default_provider());
        let agent = Agent::config_builder()
            .user_agent(concat!("felix/", env!("CARGO_PKG_VERSION")))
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
        Http { agent, urls, current: Arc::default(), learned: None }
    }

    /// The instance in use.
    pub fn url(&self) -> &str {
        &self.urls[self.current().index]
    }

    /// `target` is an encoded path and query, and `body` is JSON.
    pub fn send(
        &self,
        method: &Method,
        target: &str,
        header: Option<(&str, &str)>,
        body: Option<&[u8]>,
    ) -> Outcome {
        let call = Call { method, target, header, body, failover_timeout: None };
        let (mut others, mut pauses) = (self.urls.len() - 1, BUSY_PAUSES_MS.into_iter());
        loop {
            if self.urls.len() > 1
                && let Some(failure) = self.find_ready(TAKEOVER_WAIT)
            {
                return failure;
            }
            let outcome = self.send_once(call);
            let is_busy = |response: &Response| {
                response.status == 429 || response.error().is_some_and(|error| error.code == "busy")
            };
            let moves_on = match &outcome {
                Ok(response) => {
                    response.found_no_active() || response.is_unavailable() && method == Method::GET
                }
                Err(failure) => failure.was_never_sent() || method == Method::GET,
            };
            match &outcome {
                _ if moves_on && others > 0 => others -= 1,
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

    /// Sends a request to the instance in use. If that fails, the next instance is in use afterwards.
    pub(crate) fn send_once(&self, call: Call<'_>) -> Outcome {
        let index = self.current().index;
        let outcome = self.send_to(index, call, call.failover_timeout.filter(|_| self.urls.len() > 1));
        *self.current() = match &outcome {
            Ok(response) if !response.is_unavailable() => Current { index, served_at: Some(Instant::now()) },
            _ => Current { index: (index + 1) % self.urls.len(), served_at: None },
        };
        outcome
    }

    /// Chooses an instance that can serve requests. One that is cut off would hold a request for seconds, during which a
    /// write could not be sent elsewhere. Waits up to `wait` for a takeover, and returns the failure if there is no choice.
    pub(crate) fn find_ready(&self, wait: Duration) -> Option<Outcome> {
        let (Current { index: first, served_at }, began) = (*self.current(), Instant::now());
        if served_at.is_some_and(|at| at.elapsed() < READY_FOR) {
            return None;
        }
        let target = "/v1/system/ready";
        let probe = Call { method: &Method::GET, target, header: None, body: None, failover_timeout: None };
        loop {
            let (mut inactive, mut doubtful, mut down) = (None, None, None);
            for index in (first..self.urls.len()).chain(0..first) {
                match self.send_to(index, probe, Some(FAILOVER_TIMEOUT)) {
                    Ok(response) if response.found_no_active() => inactive = Some(response),
                    Ok(response) if response.status < 500 => {
                        self.current().index = index;
                        return None;
                    }
                    Err(failure) if failure.was_never_sent() => down = down.or(Some(failure)),
                    // It may only be slow, or draining.
                    _ => doubtful = doubtful.or(Some(index)),
                }
            }
            match (inactive, doubtful) {
                (Some(_), _) if began.elapsed() < wait => std::thread::sleep(RETRY_GAP),
                (Some(response), _) => return Some(Ok(response)),
                (None, Some(index)) => {
                    self.current().index = index;
                    return None;
                }
                (None, None) => return down.map(Err),
            }
        }
    }

    fn current(&self) -> MutexGuard<'_, Current> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn send_to(&self, index: usize, call: Call<'_>, timeout: Option<Duration>) -> Outcome {
        let url = &self.urls[index];
        self.exchange(url, call, timeout).map_err(|error| NoResponse { url: url.clone(), error })
    }

    fn exchange(
        &self,
        url: &str,
        call: Call<'_>,
        timeout: Option<Duration>,
    ) -> Result<Response, ureq::Error> {
        let request = Request::builder().method(call.method).uri(format!("{url}{}", call.target));
        let request =
            call.header.into_iter().fold(request, |request, (name, value)| request.header(name, value));
        let request = self.learned.iter().fold(request, |request, _| request.header(ADDRESSES_HEADER, "1"));
        let mut response = match call.body {
            Some(body) => {
                self.run(request.header("Content-Type", "application/json").body(body)?, timeout)?
            }
            // Without a length, ureq ends a chunked body in a second write, which a server that has replied may reset.
            None if [Method::POST, Method::PUT, Method::PATCH].contains(call.method) => {
                self.run(request.body(&b""[..])?, timeout)?
            }
            None => self.run(request.body(())?, timeout)?,
        };
        if let Some((learned, header)) = self.learned.as_ref().zip(response.headers().get(ADDRESSES_HEADER))
            && let Ok(Addresses { instances, brokers }) = serde_json::from_slice(header.as_bytes())
        {
            learned.update(|addresses| {
                *addresses = Addresses { instances: vec![url.to_owned()], brokers };
                merge(&mut addresses.instances, instances);
            });
        }
        let location =
            response.headers().get("Location").and_then(|value| value.to_str().ok()).map(str::to_owned);
        let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?;
        Ok(Response { status: response.status().as_u16(), location, body })
    }

    /// `timeout` is for the response alone, so that a failure to connect is recognized as one.
    fn run(
        &self,
        request: Request<impl AsSendBody>,
        timeout: Option<Duration>,
    ) -> Result<ureq::http::Response<ureq::Body>, ureq::Error> {
        self.agent.run(self.agent.configure_request(request).timeout_recv_response(timeout).build())
    }
}

impl Response {
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// The control plane's error, if this is one.
    pub fn error(&self) -> Option<felix_control::ErrorBody> {
        if self.is_success() { None } else { serde_json::from_slice(&self.body).ok() }
    }

    /// Whether the instance is cut off from the others or from its store. The request has had no effect.
    pub fn found_no_active(&self) -> bool {
        self.status == 503 && self.error().is_some_and(|error| error.message.starts_with(NO_ACTIVE))
    }

    /// Whether the instance, or a gateway before it, has failed. Another instance may work.
    pub fn is_unavailable(&self) -> bool {
        (502..=504).contains(&self.status) && self.error().is_none_or(|error| error.code == "unavailable")
    }

    /// The message of an error response.
    pub fn message(&self) -> String {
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
    pub fn was_never_sent(&self) -> bool {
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
    pub fn tls_error(&self) -> Option<&rustls::Error> {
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
pub fn path(segments: &[&str]) -> String {
    segments.iter().map(|segment| format!("/{}", percent_encode(segment))).collect()
}

fn roots(path: &Path) -> Result<RootCerts, String> {
    let pem = read_pem(path).map_err(|error| format!("CA file {}: {error}", path.display()))?;
    roots_in(&pem).ok_or_else(|| format!("CA file {}: it has no certificate", path.display()))
}

fn roots_in(pem: &[u8]) -> Option<RootCerts> {
    let all = Vec::from_iter(
        CertificateDer::pem_slice_iter(pem).flatten().map(|der| Certificate::from_der(&der).to_owned()),
    );
    (!all.is_empty()).then(|| RootCerts::new_with_certs(&all))
}
