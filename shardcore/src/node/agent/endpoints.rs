//! Which control-plane instance the broker talks to. Scope: per process, on the admin thread.
//! Invariants: all calls go to one instance until it fails; then they move to the next, long polls included.

use std::time::Duration;

use reqwest::{Client, Identity, RequestBuilder, Response, StatusCode};
use tokio::sync::watch;

use super::api::{ApiError, describe, unreachable};

/// With several instances: how long to wait for a connection or a response before checking that the instance is alive.
const PATIENCE: Duration = Duration::from_millis(500);
/// An active instance that has lost its majority takes two seconds to report that.
const READY_WAIT: Duration = Duration::from_secs(3);
const CONNECT: Duration = Duration::from_secs(5);

/// The addresses of the control plane and a client for them.
#[derive(Clone)]
pub(crate) struct Route {
    http: Client,
    urls: Vec<String>,
    at: usize,
}

impl Route {
    /// `ca_pem` replaces the system's authorities. `identity_pem` is a client certificate and its key.
    ///
    /// # Errors
    /// A certificate that does not parse, or no usable TLS setup.
    pub(crate) fn new(
        urls: Vec<String>,
        ca_pem: Option<&[u8]>,
        identity_pem: Option<&[u8]>,
    ) -> Result<Route, ApiError> {
        let setup = |error: reqwest::Error| ApiError::Setup(describe(&error));
        let mut builder = Client::builder()
            .connect_timeout(CONNECT)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .pool_max_idle_per_host(8)
            // A control plane of version 0.1.3 refuses a broker whose name lacks the suffix.
            .user_agent(format!("felix-broker/{} (replication)", env!("CARGO_PKG_VERSION")));
        if let Some(pem) = ca_pem {
            builder = builder.tls_certs_only(reqwest::Certificate::from_pem_bundle(pem).map_err(setup)?);
        } else if urls.iter().all(|url| url.starts_with("http://")) {
            // No TLS, so a machine without certificate authorities is fine.
            builder = builder.tls_certs_only([]);
        }
        if let Some(pem) = identity_pem {
            builder = builder.identity(Identity::from_pem(pem).map_err(setup)?);
        }
        if urls.is_empty() {
            return Err(ApiError::Setup("no control plane address is known".to_owned()));
        }
        Ok(Route { http: builder.build().map_err(setup)?, urls, at: 0 })
    }

    fn url(&self) -> &str {
        self.urls[self.at].trim_end_matches('/')
    }

    /// Returns once the instance fails to answer a probe.
    async fn silence(&self) {
        loop {
            tokio::time::sleep(PATIENCE).await;
            if self.probe(self.url(), "live", PATIENCE).await.is_none() {
                return;
            }
        }
    }

    /// Returns once the instance cannot serve requests while another one can. It would hold them until their deadline.
    async fn isolation(&self) {
        loop {
            tokio::time::sleep(PATIENCE).await;
            if self.probe(self.url(), "ready", READY_WAIT).await != Some(StatusCode::SERVICE_UNAVAILABLE) {
                continue;
            }
            for other in self.urls.iter().filter(|url| **url != self.urls[self.at]) {
                if self.probe(other.trim_end_matches('/'), "ready", PATIENCE).await == Some(StatusCode::OK) {
                    return;
                }
            }
        }
    }

    async fn probe(&self, url: &str, name: &str, timeout: Duration) -> Option<StatusCode> {
        let response = self.http.get(format!("{url}/v1/system/{name}")).timeout(timeout).send().await;
        response.ok().map(|response| response.status())
    }
}

/// The route in use, shared by all calls.
#[derive(Clone)]
pub(crate) struct Endpoints(watch::Sender<Route>);

impl Endpoints {
    pub(crate) fn new(route: Route) -> Endpoints {
        Endpoints(watch::Sender::new(route))
    }

    /// The instance in use.
    pub(crate) fn url(&self) -> String {
        self.0.borrow().url().to_owned()
    }

    /// Every instance, in an order that does not depend on which one is in use.
    pub(crate) fn urls(&self) -> Vec<String> {
        self.0.borrow().urls.clone()
    }

    /// Takes a new client and new addresses, and stays with the instance in use if it is among them.
    pub(crate) fn replace(&self, route: Route) {
        let at = route.urls.iter().position(|url| *url == self.url()).unwrap_or(0);
        self.0.send_replace(Route { at, ..route });
    }

    /// Sends a request that `build` creates for a base URL. A `long_poll` is abandoned when other calls move on.
    pub(crate) async fn send(
        &self,
        long_poll: bool,
        build: impl Fn(&Client, &str) -> RequestBuilder,
    ) -> Result<Response, ApiError> {
        let mut routes = self.0.subscribe();
        let mut tries_left = routes.borrow().urls.len();
        loop {
            let route = routes.borrow_and_update().clone();
            let (several, url) = (route.urls.len() > 1, route.url());
            // `None` is a request that may be repeated elsewhere.
            let outcome = tokio::select! {
                sent = build(&route.http, url).send() => Some(sent),
                _ = routes.wait_for(|current| current.url() != url), if long_poll => None,
                () = route.silence(), if several && !long_poll => None,
                () = route.isolation(), if several && !long_poll => None,
            };
            match &outcome {
                Some(Ok(response)) if response.status() != StatusCode::SERVICE_UNAVAILABLE => {}
                _ => self.move_on(url),
            }
            tries_left -= 1;
            match outcome {
                Some(Err(error)) if error.is_connect() && tries_left > 0 => {}
                Some(sent) => return sent.map_err(unreachable),
                None if tries_left > 0 => {}
                None => return Err(ApiError::Unreachable(format!("{url} does not respond"))),
            }
        }
    }

    fn move_on(&self, failed: &str) {
        self.0.send_if_modified(|route| {
            let is_current = route.url() == failed;
            route.at = (route.at + usize::from(is_current)) % route.urls.len();
            is_current
        });
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::{get, post};

    use super::*;

    /// An instance that is alive. Unless it is `ready`, it holds every call.
    async fn instance(ready: bool) -> String {
        let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        let call = move || async move { if ready { status } else { std::future::pending().await } };
        let routes = Router::new()
            .route("/v1/system/live", get(async || ()))
            .route("/v1/system/ready", get(move || async move { status }))
            .route("/call", post(call));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move { axum::serve(listener, routes).await });
        url
    }

    #[tokio::test]
    async fn a_call_leaves_an_instance_without_a_majority() {
        let urls = vec![instance(false).await, instance(true).await];
        let endpoints = Endpoints::new(Route::new(urls.clone(), None, None).unwrap());
        let call =
            |http: &Client, url: &str| http.post(format!("{url}/call")).timeout(Duration::from_secs(20));
        assert_eq!(endpoints.send(false, call).await.unwrap().status(), StatusCode::OK);
        assert_eq!(endpoints.url(), urls[1]);
    }
}
