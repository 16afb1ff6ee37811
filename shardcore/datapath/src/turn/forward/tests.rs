//! Frames that a correct broker never sends. Forwarding as clients see it is tested with the sessions.

use std::sync::Arc;

use bytes::Bytes;
use felix_control::{AuthSnapshot, TenantAuth};
use felix_wire::client::Records;
use felix_wire::error_code::ErrorCode;
use felix_wire::id::{Generation, Incarnation, Offset, ShardIndex};
use felix_wire::peer::{Field, Malformed};

use super::frame::{Binding, Forward, FromOwner, ToOwner};
use super::*;
use crate::admin_messages::{Keys, Routes, StreamName};
use crate::env::Env;
use crate::fixtures::cores::conn_key;
use crate::fixtures::credentials::{Credentials, NAMESPACE, TENANT};
use crate::fixtures::peers::{env, node, parts};
use crate::peer::tests::decoders::chunks;
use crate::peer::{Peers, TestCa};
use crate::shard::request::{KeysRequest, Request};
use crate::turn::clients::Clients;

/// A broker that knows the tenant and no streams, so a permitted forward waits for routes.
struct Owner {
    inbound: Inbound,
    clients: Clients,
    env: Env,
}

impl Owner {
    /// Binding 0 has a token for `action`.
    fn new(action: &str) -> Owner {
        let parts = || parts(TestCa::get().tls(&node(0)), 1);
        let env = Env { routes: Arc::new(Routes::new(1, [], [TENANT.into()])), ..env(1) };
        let mut owner = Owner { inbound: Inbound::default(), clients: Clients::new(parts().quic, &env), env };
        owner.clients.set_keys(Credentials::get().keys(1, owner.env.now, true));
        owner.inbound.link_up(conn_key(), node(1), &mut Peers::new(parts()));
        owner.take(bind(0, &Credentials::get().token_for("s", 60, &[action]))).unwrap();
        owner
    }

    /// The code with which the frame is refused at once.
    fn take(&mut self, frame: ToOwner) -> Result<Option<ErrorCode>, Malformed> {
        let admitted = self.inbound.receive(conn_key(), encode(frame), &mut self.clients, &self.env)?;
        Ok(admitted.map(|admitted| admitted.place.unwrap_err().code))
    }
}

fn encode(frame: impl Field) -> Bytes {
    Bytes::from(chunks(&[frame]).concat()).slice(4..)
}

fn bind(number: usize, token: &str) -> ToOwner {
    let name = StreamName { tenant: TENANT.into(), namespace: NAMESPACE.into(), stream: "s".into() };
    ToOwner::Bind {
        number,
        binding: Binding { token: token.into(), name, incarnation: Incarnation(1), shards: 1 },
    }
}

fn forward(binding: usize, work: Work) -> ToOwner {
    ToOwner::Forward(Forward { id: 0, binding, shard: ShardIndex(0), generation: Generation(1), work })
}

fn publish(records: usize) -> Work {
    Work::Publish { acked: true, records: Records::from_payloads(vec!["x"; records]) }
}

#[test]
fn a_token_that_a_link_has_used_stops_working_when_its_principal_is_revoked_or_its_tenant_deleted() {
    let revoked = TenantAuth { revoked: [("s".to_owned(), 60)].into(), ..TenantAuth::default() };
    for tenant in [Some(revoked), None] {
        let mut owner = Owner::new("cache.read");
        assert_eq!(owner.take(forward(0, publish(1))), Ok(Some(ErrorCode::Forbidden)));
        let mut keys = Keys { version: 2, ..Keys::default() };
        if tenant.is_some() {
            keys.tenants = owner.clients.keys().tenants.clone();
        }
        let tenants = tenant.map(|settings| (TENANT.to_owned(), settings)).into_iter().collect();
        keys.auth = Arc::new(AuthSnapshot { version: 1, tenants, ..AuthSnapshot::default() });
        owner.clients.set_keys(Arc::new(keys));
        let read = Work::Request(Request::CacheGet { key: "k".into() });
        assert_eq!(owner.take(forward(0, read)), Ok(Some(ErrorCode::Unauthenticated)));
    }
}

#[test]
fn each_forward_needs_its_own_permission() {
    for held in ["stream.publish", "cache.read", "cache.write"] {
        let list = KeysRequest { counters: false, prefix: Bytes::new(), from: None };
        for (needed, work) in [
            ("stream.publish", publish(1)),
            ("cache.read", Work::Request(Request::CacheGet { key: "k".into() })),
            ("cache.read", Work::Request(Request::Keys(Box::new(list)))),
            ("cache.write", Work::Request(Request::CounterAdd { key: "k".into(), delta: 1, number: None })),
        ] {
            assert_eq!(
                Owner::new(held).take(forward(0, work)),
                Ok((held != needed).then_some(ErrorCode::Forbidden))
            );
        }
    }
}

#[test]
fn a_binding_expires_with_its_token() {
    let mut owner = Owner::new("cache.read");
    assert_eq!(owner.take(forward(0, publish(1))), Ok(Some(ErrorCode::Forbidden)));
    owner.env.unix_ms = 100_000;
    assert_eq!(owner.take(forward(0, publish(1))), Ok(Some(ErrorCode::Unauthenticated)));
}

#[test]
fn frames_beyond_the_limits_of_a_link_are_malformed() {
    let huge = "x".repeat(BINDING_BYTES_MAX);
    let long_key = Work::Request(Request::CacheGet { key: huge.clone().into() });
    for frame in
        [bind(2, ""), bind(1, &huge), forward(1, publish(1)), forward(0, publish(0)), forward(0, long_key)]
    {
        assert!(Owner::new("stream.publish").take(frame).is_err());
    }
    let mut owner = Owner::new("stream.publish");
    assert_eq!((0..=FORWARDS_MAX).find(|_| owner.take(forward(0, publish(1))).is_err()), Some(FORWARDS_MAX));

    let mut outbound = Outbound::default();
    outbound.link_up(conn_key(), node(1));
    let response = Response::Published { base: Offset(0), logged: true };
    assert!(outbound.receive(conn_key(), encode(FromOwner::Response { id: 0, response })).is_err());
}
