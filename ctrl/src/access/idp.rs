//! Verifies the tokens of OpenID Connect providers. Scope: one per active instance.
//! Owns: the providers' cached keys. Invariants: a provider is contacted over HTTPS, without redirects, and at a private
//! address only if the operator allows it, because tenants choose the URLs; stale keys are used only after an attempt
//! to fetch them again has failed.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use felix_control::IdpIssuer;
use felix_wire::text::excerpt;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use reqwest::Url;
use serde_json::Value;

use crate::access::tokens::LEEWAY_SECONDS;
use crate::access::vault::fingerprint;
use crate::clock;

const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
const DOCUMENT_BYTES_MAX: usize = 64 << 10;
/// The least time from one fetch to the next, and so the longest that a provider's new key is rejected.
const REFETCH_GAP: Duration = Duration::from_secs(5);
/// Keys are refetched after `KEYS_FRESH`, and keep working through an outage until `KEYS_USABLE`.
const KEYS_FRESH: Duration = Duration::from_secs(300);
const KEYS_USABLE: Duration = Duration::from_secs(24 * 3_600);
const PROVIDERS_MAX: usize = 4_096;
const GROUPS_MAX: usize = 256;
/// Some firewalls reject requests without one.
const USER_AGENT: &str = concat!("felix-ctrl/", env!("CARGO_PKG_VERSION"));

/// The operator's limits on providers.
#[derive(Clone, Debug)]
pub struct IdpSettings {
    pub algorithms: Vec<Algorithm>,
    pub allow_private_addresses: bool,
    pub ca_file: Option<PathBuf>,
    /// The cluster's `oidc_ca`, as PEM.
    pub ca: Option<String>,
    pub proxy: Option<String>,
}

impl Default for IdpSettings {
    fn default() -> IdpSettings {
        IdpSettings {
            algorithms: vec![Algorithm::ES256, Algorithm::RS256],
            allow_private_addresses: false,
            ca_file: None,
            ca: None,
            proxy: None,
        }
    }
}

/// Why a provider's token was not accepted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IdpError {
    #[error("the identity token is not valid: {0}")]
    Invalid(String),
    #[error("cannot get the identity provider's keys; see the felix-ctrl log")]
    Unreachable,
    #[error("cannot check the token with Kubernetes; see the felix-ctrl log")]
    Kubernetes,
}

/// Who a provider vouches for.
pub(crate) struct Identity {
    pub principal: String,
    pub groups: Vec<String>,
    pub issued_at: u64,
    /// Why `groups` may lack some.
    pub missing_groups: Option<String>,
}

/// The key sets of all providers.
#[derive(Default)]
pub(crate) struct Providers(Mutex<HashMap<String, Arc<Provider>>>);

#[derive(Default)]
struct Provider {
    keys: Mutex<Keys>,
    /// Held during a fetch.
    next_fetch: tokio::sync::Mutex<Duration>,
}

#[derive(Default)]
struct Keys {
    all: Vec<Jwk>,
    fresh_until: Duration,
    usable_until: Duration,
    failing: bool,
}

impl Providers {
    pub(crate) async fn verify(
        &self,
        settings: &IdpSettings,
        idp: &IdpIssuer,
        token: &str,
    ) -> Result<Identity, IdpError> {
        let invalid = |why: &str| IdpError::Invalid(excerpt(why));
        let header = jsonwebtoken::decode_header(token).map_err(|_| invalid("malformed"))?;
        if !settings.algorithms.contains(&header.alg) {
            return Err(invalid("its algorithm is not allowed"));
        }
        let provider = self.provider(idp);
        let is_stale = clock::since_boot() > provider.keys().fresh_until;
        if is_stale || provider.find(header.kid.as_deref()).is_none() {
            // In a task, so that a caller who gives up does not cancel it.
            _ = tokio::spawn(Arc::clone(&provider).refresh(settings.clone(), idp.clone())).await;
        }
        let Some(key) = provider.find(header.kid.as_deref()) else {
            return Err(if provider.keys().failing {
                IdpError::Unreachable
            } else {
                invalid("unknown signing key")
            });
        };
        let mut validation = Validation::new(header.alg);
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        validation.set_issuer(&[&idp.issuer]);
        validation.set_audience(&idp.audiences);
        (validation.leeway, validation.validate_nbf) = (LEEWAY_SECONDS, true);
        let claims = jsonwebtoken::decode::<Value>(token, &key, &validation)
            .map_err(|e| invalid(&e.to_string()))?
            .claims;
        identity(idp, &claims)
    }

    fn provider(&self, idp: &IdpIssuer) -> Arc<Provider> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() >= PROVIDERS_MAX {
            all.clear();
        }
        Arc::clone(all.entry(format!("{:?}", (&idp.issuer, &idp.discovery_url, &idp.jwks_url))).or_default())
    }
}

impl Provider {
    fn keys(&self) -> MutexGuard<'_, Keys> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A token may omit the key id if the provider has one key.
    fn find(&self, kid: Option<&str>) -> Option<DecodingKey> {
        let keys = self.keys();
        let is_named =
            |key: &&Jwk| kid.map_or(keys.all.len() == 1, |kid| key.common.key_id.as_deref() == Some(kid));
        let key = keys.all.iter().find(is_named).filter(|_| clock::since_boot() < keys.usable_until)?;
        DecodingKey::from_jwk(key).ok()
    }

    async fn refresh(self: Arc<Self>, settings: IdpSettings, idp: IdpIssuer) {
        let mut next_fetch = self.next_fetch.lock().await;
        if clock::since_boot() < *next_fetch {
            return;
        }
        let fetched = tokio::time::timeout(FETCH_TIMEOUT, fetch_keys(&settings, &idp)).await;
        let now = clock::since_boot();
        *next_fetch = now + REFETCH_GAP;
        match fetched.unwrap_or_else(|_| Err("timed out".to_owned())) {
            Ok(all) => {
                *self.keys() = Keys {
                    all,
                    fresh_until: now + KEYS_FRESH,
                    usable_until: now + KEYS_USABLE,
                    failing: false,
                }
            }
            Err(error) => {
                tracing::warn!(issuer = idp.issuer, error, "cannot get an identity provider's keys");
                self.keys().failing = true;
            }
        }
    }
}

fn identity(idp: &IdpIssuer, claims: &Value) -> Result<Identity, IdpError> {
    let subject =
        claim(claims, &idp.claim_mappings.subject_claim).as_str().filter(|subject| !subject.is_empty());
    let subject = subject.ok_or_else(|| IdpError::Invalid("the subject claim is missing".to_owned()))?;
    check_verified(claims, &idp.claim_mappings.subject_claim)?;
    let name = idp.claim_mappings.groups_claim.as_deref();
    let groups = match name.map(|name| claim(claims, name)) {
        Some(Value::Array(all)) => &all[..],
        one => one.map_or(&[][..], std::slice::from_ref),
    };
    let missing_groups = name.and_then(|name| match groups {
        [Value::Null] if !claims["_claim_names"][name].is_null() || claims["hasgroups"] == true => Some(
            "the provider left the groups out, because there are too many; have it send only those for Felix"
                .to_owned(),
        ),
        [Value::Null] => Some(format!("the token has no claim `{}`", excerpt(name))),
        all if all.len() > GROUPS_MAX => {
            Some(format!("only the first {GROUPS_MAX} of its {} groups count", all.len()))
        }
        _ => None,
    });
    let groups = groups.iter().filter_map(Value::as_str).take(GROUPS_MAX);
    Ok(Identity {
        principal: fingerprint(format!("{}|{subject}", idp.issuer)),
        groups: groups.map(|group| format!("group:{}#{group}", idp.issuer)).collect(),
        issued_at: claims["iat"].as_u64().unwrap_or(0),
        missing_groups,
    })
}

/// Anyone can enter another user's address at many providers, which then send `email_verified: false` with it. Providers
/// that omit that claim are trusted to issue only verified addresses.
fn check_verified(claims: &Value, subject_claim: &str) -> Result<(), IdpError> {
    let name = format!("{subject_claim}_verified");
    match claim(claims, &name) {
        Value::Null | Value::Bool(true) => Ok(()),
        // Some providers send it as text.
        Value::String(text) if text == "true" => Ok(()),
        _ => Err(IdpError::Invalid(format!("its claim `{}` is not true", excerpt(&name)))),
    }
}

/// The claim of this name, or else the one at this path, such as `realm_access.roles`. Names may contain dots too.
fn claim<'a>(claims: &'a Value, name: &str) -> &'a Value {
    let nested = |(at, _): (usize, &str)| Some(claim(claims.get(&name[..at])?, &name[at + 1..]));
    claims.get(name).or_else(|| name.match_indices('.').find_map(nested)).unwrap_or(&Value::Null)
}

/// Checks what can be checked of a provider's URL without resolving it.
pub(crate) fn check_url(settings: &IdpSettings, text: &str) -> Result<Url, &'static str> {
    let url = Url::parse(text).map_err(|_| "expected an https:// URL")?;
    let address = match url.host_str().ok_or("expected an https:// URL")? {
        "localhost" => Some(IpAddr::from([127, 0, 0, 1])),
        host => host.trim_matches(['[', ']']).parse().ok(),
    };
    match url.scheme() {
        _ if address.is_some_and(is_private) && !settings.allow_private_addresses => Err(PRIVATE),
        "https" => Ok(url),
        "http" if address.is_some_and(|address| address.is_loopback()) => Ok(url),
        _ => Err("expected an https:// URL"),
    }
}

const PRIVATE: &str = "the address is private; an operator can allow that with oidc_allow_private_addresses";

async fn fetch_keys(settings: &IdpSettings, idp: &IdpIssuer) -> Result<Vec<Jwk>, String> {
    let mut jwks_url = idp.jwks_url.clone().unwrap_or_default();
    if jwks_url.is_empty() {
        let standard = format!("{}/.well-known/openid-configuration", idp.issuer.trim_end_matches('/'));
        let discovery = fetch(settings, idp.discovery_url.as_ref().unwrap_or(&standard)).await?;
        if discovery["issuer"] != idp.issuer {
            return Err("the discovery document names another issuer".to_owned());
        }
        jwks_url.push_str(discovery["jwks_uri"].as_str().ok_or("the discovery document has no jwks_uri")?);
    }
    let set = fetch(settings, &jwks_url).await?;
    let keys = set["keys"].as_array().ok_or("the response is not a key set")?;
    let keys = keys.iter().filter_map(|key| serde_json::from_value::<Jwk>(key.clone()).ok());
    Ok(keys.filter(|key| key.common.public_key_use != Some(PublicKeyUse::Encryption)).collect())
}

async fn fetch(settings: &IdpSettings, url: &str) -> Result<Value, String> {
    let url = check_url(settings, url)?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']).to_owned();
    let resolved = tokio::net::lookup_host((host.as_str(), url.port_or_known_default().unwrap_or(443))).await;
    let addresses: Vec<SocketAddr> = match resolved {
        // Behind a proxy, outside names often do not resolve.
        Err(_) if settings.proxy.is_some() => Vec::new(),
        resolved => resolved.map_err(|error| error.to_string())?.collect(),
    };
    if !settings.allow_private_addresses && addresses.iter().any(|address| is_private(address.ip())) {
        return Err(PRIVATE.to_owned());
    }
    let failed = |error: reqwest::Error| crate::root_cause(&error);
    let client = reqwest::Client::builder()
        .redirect(reqwest::redirect::Policy::none())
        .user_agent(USER_AGENT)
        .no_proxy();
    let mut client = match &settings.proxy {
        Some(proxy) => client.proxy(reqwest::Proxy::all(proxy).map_err(failed)?),
        // The client must use the addresses that were checked, not resolve the name again.
        None => client.resolve_to_addrs(&host, &addresses),
    };
    let from_file = settings.ca_file.as_ref().map(felix_wire::text::read_pem).transpose();
    let from_file = from_file.map_err(|error| format!("oidc_ca: {error}"))?;
    if let Some(pem) = from_file.or_else(|| settings.ca.clone().map(String::into_bytes)) {
        client = client.tls_certs_merge(reqwest::Certificate::from_pem_bundle(&pem).map_err(failed)?);
    } else if url.scheme() == "http" {
        client = client.tls_certs_only([]);
    }
    let mut response = client.build().map_err(failed)?.get(url).send().await.map_err(failed)?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(failed)? {
        body.extend_from_slice(&chunk);
        if body.len() > DOCUMENT_BYTES_MAX {
            return Err("the response is larger than 64 KiB".to_owned());
        }
    }
    let document = serde_json::from_slice(&body).ok().filter(|_| response.status().is_success());
    document.ok_or_else(|| format!("expected JSON, but the response was {}", response.status()))
}

fn is_private(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(v4) => {
            let [first, second, ..] = v4.octets();
            let shared = first == 100 && second & 0xc0 == 64;
            v4.is_private() || v4.is_loopback() || v4.is_link_local() || first == 0 || first >= 224 || shared
        }
        // Only 2000::/3 is global.
        IpAddr::V6(v6) => v6.segments()[0] & 0xe000 != 0x2000,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::access::tokens::SigningKeys;

    #[test]
    fn groups_are_found_at_a_path_and_missing_ones_are_explained() {
        let read = |name: &str, mut claims: Value| {
            let mappings = serde_json::json!({"groups_claim": name});
            let idp = serde_json::from_value(serde_json::json!({"issuer": "i", "claim_mappings": mappings}))
                .unwrap();
            claims["sub"] = "me".into();
            identity(&idp, &claims)
                .map(|identity| (identity.groups.len(), identity.missing_groups.unwrap_or_default()))
                .unwrap()
        };
        for name in ["realm_access.roles", "a.example/roles", "a.example.roles"] {
            let claims = serde_json::json!({
                "realm_access": {"roles": ["x"]}, "a.example/roles": "x", "a.example": {"roles": ["x"]},
            });
            assert_eq!(read(name, claims), (1, String::new()), "{name}");
        }
        assert!(
            read("groups", serde_json::json!({"_claim_names": {"groups": "src1"}})).1.contains("too many")
        );
        assert!(read("groups", serde_json::json!({})).1.contains("no claim `groups`"));
        assert!(read("groups", serde_json::json!({"groups": vec!["g"; 301]})).1.contains("256 of its 301"));
    }

    #[test]
    fn an_unverified_address_identifies_nobody() {
        let accepts = |subject_claim: &str, verified: Value| {
            let idp = json!({"issuer": "i", "claim_mappings": {"subject_claim": subject_claim}});
            let claims = json!({"sub": "me", "email": "boss@example.com", "email_verified": verified});
            identity(&serde_json::from_value(idp).unwrap(), &claims).is_ok()
        };
        assert_eq!(
            [json!(false), json!("false"), json!(0)].map(|verified| accepts("email", verified)),
            [false; 3]
        );
        assert_eq!(
            [json!(true), json!("true"), Value::Null].map(|verified| accepts("email", verified)),
            [true; 3]
        );
        assert!(accepts("sub", json!(false)));
    }

    #[tokio::test]
    async fn stale_keys_are_used_only_while_the_provider_is_down() {
        let signer = SigningKeys::generate().unwrap();
        let served = Arc::new(Mutex::new(json!(signer.jwks()).to_string()));
        let document = Arc::clone(&served);
        let keys = axum::routing::get(move || std::future::ready(document.lock().unwrap().clone()));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, axum::Router::new().route("/", keys)).into_future());

        let idp = json!({"issuer": "i", "audiences": ["felix"], "jwks_url": url});
        let idp: IdpIssuer = serde_json::from_value(idp).unwrap();
        let expires = clock::wall().as_secs() + 3_600;
        let claims = json!({"iss": "i", "aud": "felix", "sub": "me", "tid": "", "perms": [], "iat": 0, "exp": expires});
        let token = signer.sign(&serde_json::from_value(claims).unwrap()).unwrap();
        let (providers, algorithms) = (Providers::default(), vec![Algorithm::EdDSA]);
        let settings = IdpSettings { algorithms, allow_private_addresses: true, ..IdpSettings::default() };
        let signs_in_later = async || {
            let provider = providers.provider(&idp);
            *provider.next_fetch.lock().await = Duration::ZERO;
            provider.keys().fresh_until = Duration::ZERO;
            providers.verify(&settings, &idp, &token).await.is_ok()
        };
        assert!(signs_in_later().await);
        *served.lock().unwrap() = "the provider is down".to_owned();
        assert!(signs_in_later().await);
        *served.lock().unwrap() = json!(SigningKeys::generate().unwrap().jwks()).to_string();
        assert!(!signs_in_later().await, "the key was withdrawn");
    }

    #[test]
    fn private_addresses_need_the_setting_and_plain_http_needs_loopback() {
        let open = IdpSettings { allow_private_addresses: true, ..IdpSettings::default() };
        let allowed = |url| [&IdpSettings::default(), &open].map(|settings| check_url(settings, url).is_ok());
        assert_eq!(allowed("https://login.example/realm"), [true, true]);
        for private in [
            "https://10.1.2.3",
            "https://[fd00::1]",
            "https://[::ffff:192.168.0.1]",
            "http://localhost:1",
            "http://0x7f.1",
        ] {
            assert_eq!(allowed(private), [false, true], "{private}");
        }
        for never in ["http://login.example", "http://10.1.2.3", "file:///keys", "keys"] {
            assert_eq!(allowed(never), [false, false], "{never}");
        }
    }
}
