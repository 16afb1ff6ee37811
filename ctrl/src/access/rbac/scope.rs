//! Which objects lie inside which, and narrowing permissions to some of them. Pure.
//! Invariants: a narrowed set never allows a request that the original refuses.

use felix_control::{Action, ObjectKind, ObjectPattern, Permission};
use serde::{Deserialize, Serialize};

/// The permissions that an exchange requested. An absent list keeps everything.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Filter {
    pub actions: Option<Vec<String>>,
    pub resources: Option<Vec<String>>,
    pub permissions: Option<Vec<String>>,
}

impl Filter {
    /// Narrows permissions whose implied permissions are already listed.
    pub(crate) fn apply(&self, all: &[Permission]) -> Vec<Permission> {
        let reads = Vec::from_iter(all.iter().filter_map(reading));
        let wanted = |permission: &&Permission| {
            self.actions
                .as_ref()
                .is_none_or(|actions| actions.iter().any(|name| name == permission.action.as_str()))
        };
        let mut kept: Vec<Permission> = all.iter().chain(&reads).filter(wanted).cloned().collect();
        if let Some(resources) = &self.resources {
            let resources = resources.iter().filter_map(|text| ObjectPattern::parse(text).ok());
            kept = resources
                .flat_map(|to| Vec::from_iter(kept.iter().filter_map(|permission| narrow(permission, &to))))
                .collect();
        }
        if let Some(pairs) = &self.permissions {
            let matching = |pair: Permission| {
                let same = kept.iter().filter(|permission| permission.action == pair.action);
                Vec::from_iter(same.filter_map(|permission| narrow(permission, &pair.object)))
            };
            kept = pairs.iter().filter_map(|text| Permission::parse(text).ok()).flat_map(matching).collect();
        }
        // `stream.subscribe` includes reading, so a token that has it needs no `stream.read`.
        let included = Vec::from_iter(kept.iter().filter_map(reading));
        kept.retain(|permission| !covers(&included, permission));
        let restrictions = restrictions(all, &kept);
        kept.extend(restrictions);
        kept.sort_by_cached_key(ToString::to_string);
        kept.dedup();
        kept
    }
}

/// A permission on groups also limits a permission on their stream to those groups, so it must stay with the latter.
pub(crate) fn restrictions(all: &[Permission], kept: &[Permission]) -> Vec<Permission> {
    let mut found = Vec::new();
    for group in all.iter().filter(|permission| permission.object.kind() == ObjectKind::Group) {
        let limited = |permission: &&Permission| {
            permission.object.kind() == ObjectKind::Stream
                && on_groups(permission.action) == on_groups(group.action)
        };
        found.extend(kept.iter().filter(limited).filter_map(|stream| narrow(group, &stream.object)));
    }
    found
}

/// Whether `held` allows everything that `wanted` allows.
pub(crate) fn covers(held: &[Permission], wanted: &Permission) -> bool {
    let action = |permission: &Permission| {
        permission.action == wanted.action
            || on_groups(permission.action) == wanted.action
            || (permission.action, wanted.action) == (Action::StreamSubscribe, Action::StreamRead)
    };
    let kind = |permission: &Permission| {
        let (held_kind, wanted_kind) = (permission.object.kind(), wanted.object.kind());
        held_kind == wanted_kind
            || matches!(
                (held_kind, wanted_kind),
                (ObjectKind::Stream, ObjectKind::Group) | (ObjectKind::Cluster, ObjectKind::Node)
            )
            || is_scoped(wanted.action)
    };
    held.iter().any(|permission| {
        action(permission) && kind(permission) && contains(&permission.object, &wanted.object)
    })
}

/// Whether `inner` is `outer` or lies inside it. No tenant contains the cluster, and the cluster contains no tenant.
pub(crate) fn contains(outer: &ObjectPattern, inner: &ObjectPattern) -> bool {
    let (ours, theirs) = (segments(outer), segments(inner));
    let covers = |(ours, theirs): (&String, &String)| match ours.strip_suffix('*') {
        Some(prefix) => theirs.starts_with(prefix),
        None => ours == theirs,
    };
    // The fourth segment of a stream is a key, and that of a group is its name.
    is_ancestor(outer.kind(), inner.kind())
        && (ours.len() < 4 || outer.kind() == inner.kind())
        && ours.len() <= theirs.len()
        && ours.iter().zip(&theirs).all(covers)
}

/// The part of a permission that `to` covers.
fn narrow(permission: &Permission, to: &ObjectPattern) -> Option<Permission> {
    if permission.object.kind() == to.kind() && contains(&permission.object, to) {
        return Permission::new(permission.action, to.clone()).ok();
    }
    let mut path = segments(&permission.object);
    for (ours, theirs) in path.iter_mut().zip(segments(to)).filter(|(ours, _)| *ours == "*") {
        *ours = theirs;
    }
    let kind = permission.object.to_string().split_once(':')?.0.to_owned();
    let object = ObjectPattern::parse(&format!("{kind}:{}", path.join("/"))).ok()?;
    contains(to, &object).then_some(Permission { action: permission.action, object })
}

/// The `stream.read` that a `stream.subscribe` includes.
fn reading(permission: &Permission) -> Option<Permission> {
    (permission.action == Action::StreamSubscribe)
        .then(|| Permission { action: Action::StreamRead, object: permission.object.clone() })
}

/// These actions apply to everything inside their object.
fn is_scoped(action: Action) -> bool {
    matches!(action, Action::RbacView | Action::RbacPolicyManage | Action::RbacAssignmentManage)
}

/// What an action on a stream allows on its groups.
fn on_groups(action: Action) -> Action {
    match action {
        Action::StreamSubscribe => Action::GroupConsume,
        Action::StreamManage => Action::GroupManage,
        other => other,
    }
}

fn is_ancestor(outer: ObjectKind, inner: ObjectKind) -> bool {
    use ObjectKind::{Cache, Cluster, Group, Namespace, Node, Stream, Tenant};
    outer == inner
        || matches!(
            (outer, inner),
            (Tenant, Namespace)
                | (Tenant | Namespace, Stream | Cache | Group)
                | (Stream, Group)
                | (Cluster, Node)
        )
}

/// The last one may be a key with slashes in it.
fn segments(object: &ObjectPattern) -> Vec<String> {
    let text = object.to_string();
    text.split_once(':').map_or("", |(_, path)| path).splitn(4, '/').map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use felix_control::{Grants, Object, expand_implied};
    use proptest::prelude::*;
    use proptest::sample::{select, subsequence};

    use super::*;

    const OBJECTS: [&str; 17] = [
        "tenant:t",
        "namespace:t/*",
        "namespace:t/a",
        "stream:t/*/*",
        "stream:t/a/*",
        "stream:t/a/x",
        "stream:t/a/x/k*",
        "stream:t/a/x/k/1",
        "stream:t/b/x",
        "group:t/*/*/*",
        "group:t/a/x/g",
        "group:t/a/x/h",
        "cache:t/*/*",
        "cache:t/a/x",
        "cache:t/a/x/k*",
        "cache:t/a/x/k/1",
        "cluster:*",
    ];

    /// The verdict on each of a fixed list of requests.
    fn verdicts(permissions: &[Permission]) -> Vec<bool> {
        let (grants, mut all) = (Grants::from_permissions(permissions.to_vec()), Vec::new());
        for (action, ns) in Action::ALL.into_iter().flat_map(|action| [(action, "a"), (action, "b")]) {
            all.extend(["g", "h", "i"].map(|group| grants.allows_group(action, "t", ns, "x", group)));
            all.extend(
                ["k", "k/1", "z"].map(|key| grants.allows_cache_key(action, "t", ns, "x", key.as_bytes())),
            );
            all.extend(["k", "k/1", "z"].map(|key| {
                grants.allows(
                    action,
                    Object::StreamKey { tenant: "t", namespace: ns, stream: "x", key: key.as_bytes() },
                )
            }));
            all.extend(["x", "y"].map(|stream| grants.allows_stream(action, "t", ns, stream)));
        }
        all
    }

    fn permissions() -> impl Strategy<Value = Vec<Permission>> {
        let text = (select(&Action::ALL[3..14]), select(&OBJECTS[..]))
            .prop_map(|(action, on)| format!("{action}:{on}"));
        prop::collection::vec(text, 0..12)
            .prop_map(|texts| texts.iter().filter_map(|text| Permission::parse(text).ok()).collect())
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), cases: 1_000, ..ProptestConfig::default() })]

        #[test]
        fn narrowing_never_widens(
            held in permissions(),
            actions in prop::option::of(subsequence(&Action::ALL[..], 0..8)),
            resources in prop::option::of(subsequence(&OBJECTS[..], 0..4)),
        ) {
            let held = expand_implied(&held);
            let filter = Filter {
                actions: actions.map(|all| all.iter().map(ToString::to_string).collect()),
                resources: resources.map(|all| all.iter().map(ToString::to_string).collect()),
                permissions: None,
            };
            let kept = filter.apply(&held);
            prop_assert!(verdicts(&kept).iter().zip(verdicts(&held)).all(|(now, before)| !now || before), "{kept:?}");
        }
    }

    #[test]
    fn a_resource_keeps_the_part_of_each_permission_that_it_covers() {
        let held = expand_implied(&[Permission::parse("tenant.manage:tenant:t").unwrap()]);
        let actions = Some(vec!["stream.publish".to_owned(), "cache.read".to_owned()]);
        let kept = |resource: &str| {
            let filter = Filter {
                actions: actions.clone(),
                resources: Some(vec![resource.to_owned()]),
                permissions: None,
            };
            Vec::from_iter(filter.apply(&held).iter().map(ToString::to_string))
        };
        assert_eq!(kept("namespace:t/a"), ["cache.read:cache:t/a/*", "stream.publish:stream:t/a/*"]);
        assert_eq!(kept("cache:t/a/x/k*"), ["cache.read:cache:t/a/x/k*"]);
        assert_eq!(kept("namespace:u/a"), [""; 0]);
        assert_eq!(kept("cluster:*"), [""; 0]);
    }

    #[test]
    fn subscribing_narrows_to_reading_only_on_request() {
        let texts = ["group.consume:group:t/a/x/k", "stream.subscribe:stream:t/a/*"];
        let held = texts.map(|text| Permission::parse(text).unwrap());
        let kept = |filter: Filter| Vec::from_iter(filter.apply(&held).iter().map(ToString::to_string));
        let (one, keys) = (|text: &str| Some(vec![text.to_owned()]), "stream.read:stream:t/a/x/k*");
        assert_eq!(kept(Filter::default()), texts);
        assert_eq!(
            kept(Filter { actions: one("stream.read"), ..Filter::default() }),
            ["stream.read:stream:t/a/*"]
        );
        assert_eq!(kept(Filter { resources: one("stream:t/a/x/k*"), ..Filter::default() }), [keys]);
        assert_eq!(kept(Filter { permissions: one(keys), ..Filter::default() }), [keys]);
        let keys = [Permission::parse(keys).unwrap()];
        assert!(covers(&held, &keys[0]));
        for wider in ["stream.read:stream:t/a/x", "stream.read:stream:t/a/x/z", "group.consume:group:t/a/x/k"]
        {
            assert!(!covers(&keys, &Permission::parse(wider).unwrap()), "{wider}");
        }
    }
}
