//! SASL, and what a client's topic names mean. Scope: one [`Login`] per connection.
//! Invariants: a connection keeps its tenant, subject and namespace when it logs in again; permissions are checked before
//! existence; every bad token gets the same message.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use felix_control::{Action as Right, Claims, NameKind, check_name};
use felix_kafka::messages::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use felix_kafka::{Request, Response, ResponseError};
use felix_runtime::clock::Tick;
use felix_wire::id::ShardIndex;
use felix_wire::unverified::unverified_claims;
use rustls_pki_types::CertificateDer;

use super::request::Step;
use super::service_key::ServiceKey;
use super::{Action, Cx, Name, errors};
use crate::access::certificate::names_presenter;
use crate::access::{Granted, Principal, TokenClock, Verdict};
use crate::admin_messages::{FromCore, Keys, StreamRoute};
use crate::budgets::Budget;
use crate::count::counters::Counter;
use crate::count::tenants::TenantSlot;
use crate::env::Env;
use crate::route::{Place, Placing, place};

/// How long a login waits for its tenant's keys.
const KEYS_WAIT: Duration = Duration::from_secs(5);
/// How long a login waits for a namespace that may just have been created.
const NAMESPACE_WAIT: Duration = Duration::from_secs(5);
const NO_NAMESPACE: &str =
    "the login's namespace does not exist; list the tenant's with `felix namespace ls`";
/// A client would log in again and again during a shorter session.
const SESSION_MIN: Duration = Duration::from_secs(1);
const NO_CONTROL_PLANE: &str = "the control plane cannot check its service key now";
const BAD_TOKEN: &str = "authentication failed: the password must be a service key or a broker token that has not expired, and the user its tenant or tenant/namespace";

#[derive(Clone, Copy)]
enum Mechanism {
    Plain,
    OAuthBearer,
}

/// The identity of a connection.
#[derive(Clone, Debug)]
pub(super) struct Client {
    pub principal: Arc<Principal>,
    /// With one, topics are bare stream names.
    pub namespace: Option<Name>,
    pub tenant: TenantSlot,
    pub ip: IpAddr,
}

/// The authentication state of a connection.
pub(super) struct Login {
    pub ip: IpAddr,
    pub certificates: Vec<CertificateDer<'static>>,
    /// Set between the handshake and the authentication.
    mechanism: Option<Mechanism>,
    /// After version 0 of the handshake, the next frame is the SASL message itself.
    pub expects_bare_message: bool,
    /// It has announced a client library that includes all compression codecs.
    pub has_every_codec: bool,
    client: Option<Client>,
    pub key: Option<ServiceKey>,
    /// Whether the current authentication has requested its tenant's signing keys.
    has_requested_keys: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct Credentials<'a> {
    tenant: String,
    namespace: Option<&'a str>,
    token: &'a str,
}

impl Login {
    pub(crate) fn new(ip: IpAddr) -> Login {
        Login {
            ip,
            certificates: Vec::new(),
            mechanism: None,
            expects_bare_message: false,
            has_every_codec: false,
            client: None,
            key: None,
            has_requested_keys: false,
        }
    }

    /// When its token expires. `None` if it must still log in.
    pub(crate) fn expires_at(&self, env: &Env) -> Option<Tick> {
        let Some(client) = &self.client else {
            return env.limits.kafka.anonymous_tenant.as_ref().map(|_| Tick::MAX);
        };
        Some(env.now + lifetime(&client.principal, env))
    }

    /// Renews the token of a service key. Returns when to call this again.
    pub(crate) fn renew(&mut self, cx: &mut Cx<'_>) -> Tick {
        match (&mut self.key, &mut self.client, self.mechanism) {
            (Some(key), Some(client), None) => key.renew(&mut client.principal, cx),
            _ => Tick::MAX,
        }
    }

    pub(crate) fn is_revoked(&self, keys: &Keys) -> bool {
        self.client.as_ref().is_some_and(|client| client.principal.is_revoked(keys))
    }

    /// Whether its tenant has exceeded the publish quota.
    pub(crate) fn is_throttled(&self, cx: &Cx<'_>) -> bool {
        self.client.as_ref().is_some_and(|client| cx.core.tenants.quotas.is_in_debt(&client.principal.tenant))
    }

    /// The client, which is the anonymous one if the broker has that and the connection has not logged in.
    pub(crate) fn client(&mut self, cx: &mut Cx<'_>) -> Result<&Client, &'static str> {
        if let (None, None, Some(tenant)) =
            (&self.client, self.mechanism, &cx.core.env.limits.kafka.anonymous_tenant)
        {
            self.accept(Arc::new(Principal::anonymous(tenant)), None, cx)?;
        }
        self.client
            .as_ref()
            .ok_or("it sent a request without logging in; configure SASL PLAIN or OAUTHBEARER")
    }

    pub(crate) fn tenant(&self) -> TenantSlot {
        self.client.as_ref().map_or(TenantSlot::SHARED, |client| client.tenant)
    }

    pub(crate) fn end(&mut self, cx: &mut Cx<'_>) {
        if let Some(client) = self.client.take() {
            cx.core.tenants.quotas.release_kafka(&client.principal.tenant);
        }
    }

    pub(crate) fn handshake(&mut self, request: &SaslHandshakeRequest, version: i16) -> Step {
        let response =
            SaslHandshakeResponse::default().with_mechanisms(vec!["PLAIN".into(), "OAUTHBEARER".into()]);
        let (error, why) = match request.mechanism.as_str() {
            name @ ("PLAIN" | "OAUTHBEARER") => {
                self.expects_bare_message = version == 0;
                self.mechanism =
                    Some(if name == "PLAIN" { Mechanism::Plain } else { Mechanism::OAuthBearer });
                return Step::respond(response);
            }
            _ => (ResponseError::UnsupportedSaslMechanism, "its SASL mechanism is not PLAIN or OAUTHBEARER"),
        };
        Step::Last(Box::new(response.with_error_code(error.code()).into()), why)
    }

    pub(crate) fn authenticate(&mut self, request: SaslAuthenticateRequest, cx: &mut Cx<'_>) -> Step {
        let Some(mechanism) = self.mechanism else {
            return refuse(ResponseError::IllegalSaslState, "SaslHandshake must come first", cx);
        };

        let Some(Credentials { tenant, namespace, token }) = parse(mechanism, &request.auth_bytes) else {
            return refuse_token("its user name, namespace or token is malformed", cx);
        };
        if cx.current.is_first_run {
            self.key = ServiceKey::trade(&tenant, token, cx);
            self.has_requested_keys = false;
        }
        let token = match self.key.as_ref().map(|key| &key.traded) {
            None => token,
            Some(None) => return Step::Start(Box::new(Request::SaslAuthenticate(request))),
            Some(Some(Ok(token))) => token,
            Some(Some(Err(error))) if error.status == 0 => return Step::Close(NO_CONTROL_PLANE),
            Some(Some(Err(_))) => return refuse_token("its password is not a service key of its tenant", cx),
        };
        let env = cx.core.env;
        let clock = TokenClock { now_s: env.unix_ms / 1_000, leeway_s: env.limits.token_leeway.as_secs() };
        let replied = self.has_requested_keys && cx.core.keys.resolves(&tenant, cx.current.arrived);
        let is_final = replied || env.routes.is_known() && !env.routes.has_tenant(&tenant);
        let principal = match cx.core.access.verify(&tenant, token, clock, cx.core.keys, is_final) {
            Verdict::Accepted(principal)
                if !env.limits.bind_subject || names_presenter(&self.certificates, &principal) =>
            {
                principal
            }
            Verdict::Accepted(_) => return refuse_token("its token is for another client certificate", cx),
            Verdict::Refused { .. } if self.key.is_some() => return Step::Close(NO_CONTROL_PLANE),
            Verdict::Refused { why: "expired" } => return refuse_token("its token has expired", cx),
            Verdict::Refused { why: "revoked" } => return refuse_token("its token was revoked", cx),
            Verdict::Refused { .. } => {
                return refuse_token("its password is not a broker token of its tenant", cx);
            }
            Verdict::NeedKeys { kid } if cx.polls(KEYS_WAIT) => {
                if !std::mem::replace(&mut self.has_requested_keys, true) {
                    cx.shared.actions.push(Action::Admin(FromCore::NeedKeys { tenant: tenant.into(), kid }));
                }
                return Step::Start(Box::new(Request::SaslAuthenticate(request)));
            }
            // Clients give up after an authentication error, but reconnect after a close.
            Verdict::NeedKeys { .. } => return Step::Close("the keys to check its token are not available"),
        };
        if self.client.is_none() && namespace.is_some_and(|name| !has_namespace(&tenant, name, env)) {
            return match cx.polls(NAMESPACE_WAIT) {
                true => Step::Start(Box::new(Request::SaslAuthenticate(request))),
                false if env.routes.is_known() => {
                    refuse(ResponseError::SaslAuthenticationFailed, NO_NAMESPACE, cx)
                }
                false => Step::Close("this broker has not loaded the catalog yet"),
            };
        }
        self.begin_session(principal, namespace.map(Name::from), cx)
    }

    fn begin_session(&mut self, principal: Arc<Principal>, namespace: Option<Name>, cx: &mut Cx<'_>) -> Step {
        let lifetime = lifetime(&principal, cx.core.env);
        if lifetime < SESSION_MIN && self.key.is_none() {
            return refuse_token("its token has expired", cx);
        }
        match self.accept(principal, namespace, cx) {
            // A connection quota is full. Clients give up after an authentication error, but retry after a close.
            Err(why) if self.client.is_none() => return Step::Close(why),
            Err(why) => return refuse(ResponseError::SaslAuthenticationFailed, why, cx),
            Ok(()) => cx.core.env.counters.add(Counter::AuthAccepted, 1),
        }
        // Some clients keep the lifetime in 32 bits. Zero means unlimited, as the broker renews a key's token itself.
        let lifetime_ms =
            if self.key.is_some() { 0 } else { lifetime.as_millis().min(i32::MAX as u128) as i64 };
        Step::respond(
            SaslAuthenticateResponse::default()
                .with_error_message(None)
                .with_session_lifetime_ms(lifetime_ms),
        )
    }

    fn accept(
        &mut self,
        principal: Arc<Principal>,
        namespace: Option<Name>,
        cx: &mut Cx<'_>,
    ) -> Result<(), &'static str> {
        match &self.client {
            None => {
                let (env, open) = (cx.core.env, cx.core.env.counters.get(Counter::KafkaConnections));
                let capacity = env.capacity(env.claim(Budget::KafkaConnections, open as usize));
                cx.core.tenants.quotas.admit_kafka(&principal.tenant, capacity)?;
            }
            Some(old)
                if (&old.principal.tenant, &old.principal.subject, &old.namespace)
                    != (&principal.tenant, &principal.subject, &namespace) =>
            {
                return Err("a connection cannot change its tenant, subject or namespace");
            }
            _ => {}
        }
        let tenant = cx.core.tenants.slot(&principal.tenant);
        (self.mechanism, self.client) = (None, Some(Client { principal, namespace, tenant, ip: self.ip }));
        Ok(())
    }
}

impl Client {
    /// The tenant, namespace and stream that a topic name stands for. Without a login namespace, the name is split at its
    /// first dot, unless only the default namespace has such a stream.
    pub(crate) fn stream_name<'a>(
        &'a self,
        topic: &'a str,
        env: &'a Env,
    ) -> Option<(&'a str, &'a str, &'a str)> {
        let (namespace, stream) = match &self.namespace {
            Some(namespace) => (&**namespace, topic),
            None => {
                let whole = env.limits.kafka.default_namespace.as_deref().map(|default| (default, topic));
                let exists = |(namespace, stream): (&str, &str)| {
                    let name = (&*self.principal.tenant, namespace, stream);
                    self.principal.sees_stream(name, ()).is_ok()
                        && env.routes.stream(name, &mut String::new()).is_some()
                };
                topic
                    .split_once('.')
                    .filter(|split| !whole.is_some_and(exists) || exists(*split))
                    .or(whole)?
            }
        };
        Some((&self.principal.tenant, namespace, stream))
    }

    /// The topic name of a stream of its tenant, if the client can name it.
    pub(crate) fn topic_name(&self, namespace: &str, stream: &str, env: &Env) -> Option<String> {
        let is_default = env.limits.kafka.default_namespace.as_deref() == Some(namespace);
        match &self.namespace {
            Some(default) => (**default == *namespace).then(|| stream.to_owned()),
            None if is_default && !stream.contains('.') => Some(stream.to_owned()),
            None => (!namespace.contains('.')).then(|| format!("{namespace}.{stream}")),
        }
    }

    /// The durable stream of a topic, if the client has the permission, or with `None` any permission on it.
    pub(crate) fn topic(
        &self,
        topic: &str,
        right: Option<Right>,
        cx: &mut Cx<'_>,
    ) -> Result<Granted<Arc<StreamRoute>>, ResponseError> {
        let env = cx.core.env;
        let name = self.stream_name(topic, env).ok_or(ResponseError::UnknownTopicOrPartition)?;
        let granted = match right {
            Some(right) => self.principal.stream(right, name, ()),
            None => self.principal.sees_stream(name, ()),
        };
        let granted = granted.map_err(|_| ResponseError::TopicAuthorizationFailed)?;
        match env.routes.stream(name, cx.core.scratch).filter(|route| route.is_durable()) {
            Some(route) => Ok(granted.map(|()| Arc::clone(route))),
            None if env.routes.is_known() => Err(ResponseError::UnknownTopicOrPartition),
            None => Err(ResponseError::LeaderNotAvailable),
        }
    }
}

/// Where this broker serves a partition of a topic.
pub(super) fn partition(
    topic: &Result<Granted<Arc<StreamRoute>>, ResponseError>,
    index: i32,
) -> Result<Granted<Place>, ResponseError> {
    let by = Placing::Shard(ShardIndex(index.cast_unsigned()));
    topic.as_ref().map_err(|error| *error)?.try_map(|route| place(route, by)).map_err(errors::of_route)
}

fn has_namespace(tenant: &str, namespace: &str, env: &Env) -> bool {
    // A broker can learn of a stream before its namespace.
    env.routes.cluster.namespaces.contains(&(tenant.to_owned(), namespace.to_owned()))
        || env.routes.iter().any(|route| *route.name.tenant == *tenant && *route.name.namespace == *namespace)
}

/// How much longer the token is accepted.
fn lifetime(principal: &Principal, env: &Env) -> Duration {
    let expires_s = principal.expires_s.saturating_add(env.limits.token_leeway.as_secs());
    Duration::from_millis(expires_s.saturating_mul(1_000).saturating_sub(env.unix_ms))
}

fn refuse(error: ResponseError, why: &'static str, cx: &Cx<'_>) -> Step {
    Step::Last(refusal(error, why, cx), why)
}

/// The client gets one message for every reason. Only the log shows which applied.
fn refuse_token(why: &'static str, cx: &Cx<'_>) -> Step {
    Step::Last(refusal(ResponseError::SaslAuthenticationFailed, BAD_TOKEN, cx), why)
}

fn refusal(error: ResponseError, message: &'static str, cx: &Cx<'_>) -> Box<Response> {
    cx.core.env.counters.add(Counter::AuthRefused, 1);
    let response = SaslAuthenticateResponse::default().with_error_code(error.code());
    Box::new(response.with_error_message(Some(message.into())).into())
}

/// Reads the client's message of RFC 4616 or RFC 7628.
fn parse(mechanism: Mechanism, message: &[u8]) -> Option<Credentials<'_>> {
    let message = str::from_utf8(message).ok()?;
    let credentials = match mechanism {
        Mechanism::Plain => {
            let (user, password) = message.split_once('\0')?.1.split_once('\0')?;
            let (tenant, namespace) =
                user.split_once('/').map_or((user, None), |(tenant, namespace)| (tenant, Some(namespace)));
            Credentials { tenant: tenant.to_owned(), namespace, token: password.trim() }
        }
        Mechanism::OAuthBearer => {
            let value = |key| message.split('\x01').skip(1).find_map(|pair| pair.strip_prefix(key));
            let (scheme, token) = value("auth=")?.split_once(' ')?;
            let token = scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())?;
            // The tenant only selects the keys that the token is then checked with.
            let claims: Claims = unverified_claims(token)?;
            Credentials { tenant: claims.tid, namespace: value("namespace="), token }
        }
    };
    let is_valid = check_name(NameKind::Tenant, &credentials.tenant).is_ok()
        && credentials.namespace.is_none_or(|name| check_name(NameKind::Namespace, name).is_ok());
    is_valid.then_some(credentials)
}
