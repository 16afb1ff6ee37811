//! `auth`: which identity a stream acts as, and for how long.
//! Scope: functions of a session. Invariants: a newer token for an identity, on any stream of the connection, replaces
//! its permissions and extends it; once its last token has expired, none of its requests are served.

use std::sync::Arc;

use felix_runtime::clock::Tick;
use felix_runtime::quic::{Dir, StreamId, VarInt};
use felix_wire::client::{Auth, AuthOk, Message};
use felix_wire::compression::Codec;
use felix_wire::features::Features;
use felix_wire::flags::Flags;
use felix_wire::frame::Frame;
use felix_wire::limits::SHARED_STREAMS_MIN;

use super::acks::AckDialect;
use super::refusal::Refusal;
use super::stream::{ClientWords, Phase};
use super::{Cx, KEYS_WAIT, STREAMS_FIRST, Session, bundle, write_error};
use crate::access::certificate::names_presenter;
use crate::access::{Principal, TokenClock, Verdict};
use crate::admin_messages::Keys;
use crate::count::counters::Counter;

/// Flag bits this broker reads or writes.
const SERVER_FLAGS: Flags = Flags(0x3fff);

/// What every broker serves. Only a client with a private version learns of the private bits.
const SERVED: Features = Features::KNOWN
    .without(Features::ACK_ON_COMMIT)
    .without(LOGGED)
    .union(Features::SDK.without(Features::BACKLOG_SAFE))
    .union(Features::METADATA_ENABLED)
    .union(Features::QUEUES_ENABLED)
    .union(Codec::available());

/// The time for a refusal to reach a client. Its retries would otherwise take the slots that are kept for other tenants.
const TURNED_AWAY_GRACE: std::time::Duration = std::time::Duration::from_millis(500);

/// Features that are served only if the broker has log directories.
const LOGGED: Features = Features::CONSUMER_GROUP
    .union(Features::GROUP_DEAD_LETTERS)
    .union(Features::GROUP_CONSUMER)
    .union(Features::GROUP_SKIPPED)
    .union(Features::GROUP_PUBLISHER)
    .union(Features::GROUP_ADMIN)
    .union(Features::GROUP_CLAIM_CONTROL)
    .union(Features::ATOMIC_COMMIT)
    .union(Features::PUBLISH_CONDITIONAL)
    .union(Features::STREAM_READ)
    .union(Features::RECORD_TIMESTAMPS);

impl Session {
    /// Handles the first frame of a stream.
    pub(super) fn authenticate(&mut self, id: StreamId, frame: Frame, cx: &mut Cx<'_>) {
        let message = if frame.flags == 0 { Message::decode(&frame.payload).ok() } else { None };
        let Some(Message::Auth(auth)) = message else {
            if message.is_none() {
                self.violation(cx);
            }
            return self.refuse_auth(id, &Refusal::unauthenticated(), "no auth first", cx);
        };
        let words = client_words(&auth, &frame.payload, cx);
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.dialect.codes = words.features.contains(Features::ERROR_CODES);
        }
        if cx.draining {
            return self.refuse_auth(id, &Refusal::draining(), "draining", cx);
        }
        self.check_token(id, (&auth.tenant_id, &auth.token), words, None, cx);
    }

    /// Retries the streams that wait for keys, after new keys or routes arrive. Some may have to keep waiting.
    pub(crate) fn keys_changed(&mut self, cx: &mut Cx<'_>) -> Vec<StreamId> {
        let waiting = |p: &Phase| matches!(p, Phase::WaitingKeys { .. });
        let ids: Vec<StreamId> = self.streams.values().filter(|s| waiting(&s.phase)).map(|s| s.id).collect();
        for id in &ids {
            let Some(stream) = self.streams.get_mut(id) else { continue };
            let phase = std::mem::replace(&mut stream.phase, Phase::Silent);
            if let Phase::WaitingKeys { tenant, token, client, since } = phase {
                self.check_token(*id, (&tenant, &token), client, Some(since), cx);
            }
            self.flush(*id, cx);
        }
        ids
    }

    /// Refuses streams that have waited too long for keys, without blaming their tokens.
    pub(super) fn refuse_waiting(&mut self, cx: &mut Cx<'_>) {
        self.keys_due = None;
        let mut late = Vec::new();
        for stream in self.streams.values() {
            let Phase::WaitingKeys { since, .. } = stream.phase else { continue };
            if cx.now >= since + KEYS_WAIT {
                late.push(stream.id);
            } else {
                let due = since + KEYS_WAIT;
                self.keys_due = Some(self.keys_due.map_or(due, |at| at.min(due)));
            }
        }
        for id in late {
            self.refuse_auth(id, &Refusal::no_keys(), "no key set in time", cx);
            self.flush(id, cx);
        }
    }

    /// Marks the identities whose tokens have been revoked.
    pub(crate) fn apply_revocations(&mut self, keys: &Keys) {
        self.identities
            .iter_mut()
            .for_each(|identity| identity.revoked |= identity.principal.is_revoked(keys));
    }

    /// Whether an identity has been revoked, but `handle_timeout` has not ended it yet.
    pub(crate) fn has_pending_revocation(&self) -> bool {
        self.identities.iter().any(|identity| identity.revoked && !identity.expired)
    }

    /// Whether a stream of this connection has authenticated for the tenant.
    pub fn has_tenant(&self, tenant: &str) -> bool {
        self.identities.iter().any(|identity| *identity.principal.tenant == *tenant)
    }

    /// The tenants that count the connection as theirs.
    pub fn tenants(&self) -> std::collections::BTreeSet<&str> {
        self.identities.iter().map(|identity| &*identity.principal.tenant).collect()
    }

    /// The tenant of an identity.
    pub(crate) fn tenant_name(&self, identity: usize) -> Arc<str> {
        Arc::clone(&self.identities[identity].principal.tenant)
    }

    /// Whether a stream waits for keys.
    pub(crate) fn waits_for_keys(&self) -> bool {
        self.streams.values().any(|s| matches!(s.phase, Phase::WaitingKeys { .. }))
    }

    fn check_token(
        &mut self,
        id: StreamId,
        (tenant, token): (&str, &str),
        words: ClientWords,
        keys_requested_at: Option<Tick>,
        cx: &mut Cx<'_>,
    ) {
        let clock = TokenClock { now_s: cx.now_s, leeway_s: cx.limits.token_leeway.as_secs() };
        // Until the catalog has been read, any tenant may exist.
        let may_fetch_keys = !cx.routes.is_known() || cx.routes.has_tenant(tenant);
        let replied = keys_requested_at.is_some_and(|since| cx.keys.resolves(tenant, since));
        match cx.access.verify(tenant, token, clock, cx.keys, replied || !may_fetch_keys) {
            Verdict::Accepted(principal)
                if cx.limits.bind_subject
                    && !names_presenter(
                        &cx.quic.peer_certificates(self.key).unwrap_or_default(),
                        &principal,
                    ) =>
            {
                self.refuse_auth(id, &Refusal::unauthenticated(), "another client certificate", cx);
            }
            Verdict::Accepted(principal) if self.has_tenant(tenant) => self.accept(id, principal, words, cx),
            Verdict::Accepted(principal) => {
                match cx.tenants.quotas.admit(tenant, cx.env.capacity(cx.quic.max_connections())) {
                    Ok(()) => self.accept(id, principal, words, cx),
                    Err(why) => {
                        self.turned_away_until.get_or_insert(cx.now + TURNED_AWAY_GRACE);
                        self.refuse_auth(id, &Refusal::limit(why), "quota", cx);
                    }
                }
            }
            Verdict::Refused { why: why @ "revoked" } => self.refuse_auth(id, &Refusal::revoked(), why, cx),
            Verdict::Refused { why } => self.refuse_auth(id, &Refusal::unauthenticated(), why, cx),
            Verdict::NeedKeys { kid } => {
                let Some(stream) = self.streams.get_mut(&id) else { return };
                let tenant: Arc<str> = tenant.into();
                let since = keys_requested_at.unwrap_or(cx.now);
                stream.phase = Phase::WaitingKeys {
                    tenant: Arc::clone(&tenant),
                    token: token.into(),
                    client: words,
                    since,
                };
                let due = since + KEYS_WAIT;
                self.keys_due = Some(self.keys_due.map_or(due, |at| at.min(due)));
                if keys_requested_at.is_none() {
                    cx.actions.push(super::Action::NeedKeys { tenant, kid });
                }
            }
        }
    }

    fn accept(&mut self, id: StreamId, principal: Arc<Principal>, words: ClientWords, cx: &mut Cx<'_>) {
        if !self.is_authenticated() {
            self.is_shared = words.caller.is_some();
            // Unauthenticated connections get fewer streams, because each costs memory.
            self.allow_streams(STREAMS_FIRST, cx);
            // The window comes from the core's budget. If that is used up, the connection keeps its small window.
            let left = cx.limits.windows_bytes_max.saturating_sub(*cx.windows_bytes);
            let window = self.base_window(cx.limits).min(left);
            if window > cx.limits.conn_window_before_auth as usize {
                *cx.windows_bytes += window;
                self.window_bytes = window;
                cx.quic.set_receive_window(self.key, window as u64);
            }
        }
        let paused = cx.tenants.quotas.pauses_new_stream(&principal.tenant);
        let Some(identity) = self.identity_of(principal, words.caller, cx.tenants) else {
            return self.refuse_auth(id, &Refusal::limit("too many identities"), "too many identities", cx);
        };
        self.no_identity_since = None;
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.phase = Phase::Open { identity };
        (stream.identity, stream.paused) = (Some(identity), paused);
        stream.reader.set_max_payload(cx.limits.frame_bytes_max);
        stream.reader.place_runs();
        stream.features = words.features;
        if words.features.contains(Features::BINARY_MESSAGES) {
            stream.reader.take_binary_messages();
        }
        stream.dialect = AckDialect {
            ordered: words.features.contains(Features::PUBLISH_PIPELINE),
            codes: words.features.contains(Features::ERROR_CODES),
            flags: words.flags.map_or(Flags::UNANNOUNCED, |f| f),
            reads_reused: words.features.contains(Features::SEQUENCE_REUSED),
            positions: words.features.contains(Features::POSITIONS),
        };
        cx.counters.add(Counter::AuthAccepted, 1);
        if id.dir() == Dir::Uni {
            return; // This gets no response.
        }
        if words.flags.is_none() {
            Message::Ok.encode_frame(stream.responses());
            return;
        }
        Message::AuthOk(auth_ok(words, cx)).encode_frame(stream.responses());
    }

    fn refuse_auth(&mut self, id: StreamId, refusal: &Refusal, why: &'static str, cx: &mut Cx<'_>) {
        cx.counters.add(Counter::AuthRefused, 1);
        tracing::debug!(why, "a stream was not authenticated");
        let Some(stream) = self.streams.get_mut(&id) else { return };
        write_error(stream, refusal);
        if !stream.read_done {
            cx.quic.stop_sending(self.key, id, VarInt::from_u32(0));
        }
        self.read_no_more(id);
    }
}

fn client_words(auth: &Auth<'_>, payload: &[u8], cx: &Cx<'_>) -> ClientWords {
    let shares =
        auth.features().contains(Features::SHARED_CONNECTIONS) && cx.limits.streams_max >= SHARED_STREAMS_MIN;
    ClientWords {
        flags: auth.client_flags,
        features: auth.features(),
        private_version: auth.common_version(),
        extended: auth.reads_features_hi(),
        caller: shares.then(|| Auth::identity(payload)).flatten(),
    }
}

fn auth_ok(words: ClientWords, cx: &Cx<'_>) -> AuthOk {
    let only_if = |condition, features| if condition { features } else { Features::NONE };
    let served = SERVED
        | only_if(cx.limits.has_logs, LOGGED)
        | only_if(words.caller.is_some(), Features::SHARED_CONNECTIONS)
        | only_if(cx.routes.cluster.has_kafka(), Features::KAFKA_ENABLED);
    let served = if words.private_version.is_some() { served } else { served.intersection(Features::KNOWN) };
    let (lo, hi) = served.words(words.extended);
    let offers = |features| words.features.contains(features);
    AuthOk {
        server_flags: SERVER_FLAGS,
        server_features: Some(lo),
        server_features_hi: hi,
        listener_ports: None,
        publish_window: offers(Features::PUBLISH_PIPELINE).then_some(cx.limits.publish_window),
        cores: offers(Features::CORE_HINTS).then_some(u32::from(cx.cores)),
        core: offers(Features::CORE_HINTS).then_some(cx.core),
        bundle_window: offers(Features::PUBLISH_BUNDLES | Features::BINARY_MESSAGES)
            .then(|| bundle::window(cx.limits)),
        private_version: words.private_version,
    }
}
