//! Membership requests that are refused before they reach the group.

use felix_wire::client::{GroupHeartbeat, GroupJoin, GroupLeave, GroupList, GroupMembers};
use felix_wire::id::{MembershipId, ShardIndex};

use super::*;

fn join(stream: &str, group: &str, member: &str, term_ms: Option<u64>) -> Message<'static> {
    Message::GroupJoin(GroupJoin {
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        stream: stream.to_owned().into(),
        group: group.to_owned().into(),
        member: member.to_owned().into(),
        instance: 1,
        term_ms,
        request_id: RequestId(1),
    })
}

fn heartbeat(member: &str) -> Message<'static> {
    Message::GroupHeartbeat(GroupHeartbeat {
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        stream: "s".into(),
        group: "g".into(),
        member: member.to_owned().into(),
        session: MembershipId(1),
        released: Vec::new(),
        seen: None,
        wait_ms: 0,
        request_id: RequestId(1),
    })
}

fn leave() -> Message<'static> {
    Message::GroupLeave(GroupLeave {
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        stream: "s".into(),
        group: "g".into(),
        member: "m".into(),
        session: MembershipId(1),
        request_id: RequestId(1),
    })
}

fn members() -> Message<'static> {
    Message::GroupMembers(GroupMembers {
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        stream: "s".into(),
        group: "g".into(),
        request_id: RequestId(1),
    })
}

fn groups(stream: &'static str) -> Message<'static> {
    Message::GroupList(GroupList {
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        stream: stream.into(),
        shard: ShardIndex(0),
        after: "".into(),
        request_id: RequestId(1),
    })
}

#[test]
fn groups_are_listed_only_to_whoever_manages_some() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let consumes = pair.authed(&token("c", &["stream.subscribe", "stream.publish"]));
    let manages = pair.authed(&token("m", &["stream.manage"]));
    for stream in ["s", "nowhere"] {
        assert_eq!(pair.refusal(consumes, &groups(stream)).0, ErrorCode::Forbidden, "{stream}");
    }
    let (_, why) = pair.refusal(manages, &join("s\n", &"g".repeat(999), "m", None));
    let lacks =
        format!("permission denied: the token lacks group.consume on group:{TENANT}/{NAMESPACE}/s?/ggg");
    assert!(why.starts_with(&lacks) && why.len() < 500, "{why}");
    assert_eq!(pair.refusal(manages, &groups("s")).0, ErrorCode::InvalidRequest, "it is not durable");
    assert_eq!(pair.refusal(manages, &groups("nowhere")).0, ErrorCode::NotFound);
}

#[test]
fn to_be_a_member_needs_the_right_to_consume_and_to_see_them_that_to_manage_the_group() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let consumes = pair.authed(&token("c", &["stream.subscribe"]));
    let manages = pair.authed(&token("m", &["stream.manage"]));
    for message in [join("s", "g", "m", None), heartbeat("m"), leave(), members()] {
        let may_consume = !matches!(message, Message::GroupMembers(_));
        let (may, may_not) = if may_consume { (consumes, manages) } else { (manages, consumes) };
        assert_eq!(pair.refusal(may_not, &message).0, ErrorCode::Forbidden, "{message:?}");
        let (code, why) = pair.refusal(may, &message);
        assert_eq!((code, why.contains("durable")), (ErrorCode::InvalidRequest, true), "{why}");
    }
    let (code, _) = pair.refusal(consumes, &join("nowhere", "g", "m", None));
    assert_eq!(code, ErrorCode::NotFound);
}

#[test]
fn names_and_terms_that_cannot_be_are_refused_with_their_reason() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = pair.authed(&token("c", &["stream.subscribe"]));
    for name in ["", "a\nb", &"m".repeat(129)] {
        for message in [join("s", "g", name, None), heartbeat(name)] {
            let (code, why) = pair.refusal(stream, &message);
            assert_eq!(
                (code, why.contains("a member name must")),
                (ErrorCode::InvalidRequest, true),
                "{why}"
            );
        }
    }
    for group in ["", "a\nb", &"g".repeat(256)] {
        let (code, why) = pair.refusal(stream, &join("s", group, "m", None));
        assert_eq!((code, why.contains("a group name must")), (ErrorCode::InvalidRequest, true), "{why}");
    }
    for term in [0, 999, 600_001, u64::MAX] {
        let (code, why) = pair.refusal(stream, &join("s", "g", "m", Some(term)));
        assert_eq!((code, why.contains("a term must")), (ErrorCode::InvalidRequest, true), "{why}");
    }
}
