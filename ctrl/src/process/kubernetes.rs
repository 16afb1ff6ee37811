//! Calls to the API server of the Kubernetes cluster that the control plane runs in.
//! Invariants: only the API server decides whether a token is valid, so a token ends with its pod; a pod joins only under
//! its own name, and only with a token for the audience `felix-join`.

use std::path::PathBuf;
use std::time::Duration;

use felix_control::{Authorities, KUBERNETES_ISSUER};
use felix_wire::text::{excerpt, read_pem, read_token};
use reqwest::Method;
use serde_json::{Value, json};

use crate::access::idp::{Identity, IdpError};

const JOIN_AUDIENCE: &str = "felix-join";
const TIMEOUT: Duration = Duration::from_secs(4);

/// The settings for these calls.
#[derive(Clone, Debug)]
pub struct Kubernetes {
    /// Names the service accounts `<release>-broker` and `<release>-ctrl`, and the ConfigMap `<release>-ca`.
    pub release: String,
    pub url: String,
    pub account_dir: PathBuf,
}

/// What a pod may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Broker,
    Instance,
}

/// A pod of this release.
pub(crate) struct Pod {
    pub name: String,
    pub role: Role,
    pub zone: Option<String>,
}

impl Kubernetes {
    /// Who an application's token belongs to.
    pub(crate) async fn identify(&self, token: &str, audiences: &[String]) -> Result<Identity, IdpError> {
        let user = self.review(token, audiences).await?;
        let groups = user["groups"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let claims = jsonwebtoken::dangerous::insecure_decode::<Value>(token).map(|token| token.claims);
        Ok(Identity {
            principal: user["username"].as_str().unwrap_or_default().to_owned(),
            groups: groups.map(|group| format!("group:{KUBERNETES_ISSUER}#{group}")).collect(),
            issued_at: claims.unwrap_or_default()["iat"].as_u64().unwrap_or(0),
            missing_groups: None,
        })
    }

    /// The pod that a join token was projected into.
    pub(crate) async fn identify_pod(&self, token: &str) -> Result<Pod, IdpError> {
        let user = self.review(token, &[JOIN_AUDIENCE.to_owned()]).await?;
        let prefix =
            format!("system:serviceaccount:{}:{}-", self.namespace().map_err(unreachable)?, self.release);
        let role = match user["username"].as_str().and_then(|name| name.strip_prefix(&prefix)) {
            Some("broker") => Role::Broker,
            Some("ctrl") => Role::Instance,
            _ => return Err(IdpError::Invalid(format!("only {prefix}broker and {prefix}ctrl may join"))),
        };
        let extra = |name: &str| user["extra"][format!("authentication.kubernetes.io/{name}")][0].as_str();
        let name =
            extra("pod-name").ok_or_else(|| IdpError::Invalid("it is not bound to a pod".to_owned()))?;
        let mut zone = None;
        if let Some(node) = extra("node-name").filter(|_| role == Role::Broker) {
            let node =
                self.call(Method::GET, &format!("/api/v1/nodes/{node}"), None).await.map_err(unreachable)?;
            zone = node["metadata"]["labels"]["topology.kubernetes.io/zone"].as_str().map(str::to_owned);
        }
        Ok(Pod { name: name.to_owned(), role, zone })
    }

    /// Writes the CA certificates into the release's ConfigMap.
    pub(crate) async fn publish(&self, all: &Authorities) -> Result<(), String> {
        let path = format!("/api/v1/namespaces/{}/configmaps/{}-ca", self.namespace()?, self.release);
        let patch = json!({"data": {"ca.pem": all.brokers, "controlplane-ca.pem": all.controlplane}});
        self.call(Method::PATCH, &path, Some(patch)).await.map(drop)
    }

    async fn review(&self, token: &str, audiences: &[String]) -> Result<Value, IdpError> {
        let request = json!({"spec": {"token": token, "audiences": audiences}});
        let review =
            self.call(Method::POST, "/apis/authentication.k8s.io/v1/tokenreviews", Some(request)).await;
        let mut status = review.map_err(unreachable)?["status"].take();
        let mut granted = status["audiences"].as_array().into_iter().flatten();
        let is_for_us = granted.any(|audience| audiences.iter().any(|wanted| audience == wanted));
        let is_account = status["user"]["username"]
            .as_str()
            .is_some_and(|name| name.starts_with("system:serviceaccount:"));
        match status["authenticated"] == true && is_for_us && is_account {
            true => Ok(status["user"].take()),
            false => Err(IdpError::Invalid(format!(
                "it must be a service account's token for the audience {}; Kubernetes reports: {:.300}",
                excerpt(&audiences.join(" or ")),
                status["error"].as_str().unwrap_or("no error")
            ))),
        }
    }

    fn namespace(&self) -> Result<String, String> {
        self.read("namespace", read_token)
    }

    /// The kubelet replaces these files, so they are read for each call.
    fn read<T>(&self, name: &str, read: fn(PathBuf) -> std::io::Result<T>) -> Result<T, String> {
        let path = self.account_dir.join(name);
        read(path.clone()).map_err(|error| format!("{}: {error}", path.display()))
    }

    async fn call(&self, method: Method, path: &str, body: Option<Value>) -> Result<Value, String> {
        let failed = |error: reqwest::Error| format!("{}: {}", self.url, crate::root_cause(&error));
        let roots = reqwest::Certificate::from_pem_bundle(&self.read("ca.crt", read_pem)?).map_err(failed)?;
        let client = reqwest::Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none());
        let client = client.tls_certs_only(roots).timeout(TIMEOUT).build().map_err(failed)?;
        let media_type =
            if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let request =
            client.request(method, format!("{}{path}", self.url)).header("content-type", media_type);
        let request = request.bearer_auth(self.read("token", read_token)?);
        let response = request
            .body(body.map(|body| body.to_string()).unwrap_or_default())
            .send()
            .await
            .map_err(failed)?;
        let (status, document) = (response.status(), response.json::<Value>().await.map_err(failed)?);
        if status.is_success() {
            Ok(document)
        } else {
            Err(format!("{path}: {status}: {}", document["message"]))
        }
    }
}

fn unreachable(error: String) -> IdpError {
    tracing::warn!(error, "cannot use the Kubernetes API");
    IdpError::Kubernetes
}
