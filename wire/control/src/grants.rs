//! What one token allows, compiled once and queried often. Scope: one per accepted token.
//! Owns: the rules of the token. Invariants: deny by default; a check allocates nothing.

use bytes::Bytes;

use super::permission::{
    Action, ActionSet, KeyPattern, Object, ObjectKind, ObjectPattern, Permission, PermissionError,
};
use super::token::Claims;
use felix_wire::client::filter::Filter;

/// The rules of one token, merged by object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grants {
    rules: Vec<(ActionSet, ObjectPattern)>,
}

impl Grants {
    /// Compiles the permissions of a verified token. An unknown action, an object that does not parse and an object in
    /// another tenant than the token's are errors: such a token is refused whole.
    pub fn from_claims(claims: &Claims) -> Result<Grants, PermissionError> {
        let mut permissions = Vec::with_capacity(claims.perms.len());
        for text in &claims.perms {
            let permission = Permission::parse(text)?;
            if permission.object.tenant().is_some_and(|tenant| tenant != claims.tid) {
                return Err(PermissionError::OtherTenant);
            }
            permissions.push(permission);
        }
        Ok(Grants::from_permissions(permissions))
    }

    /// Merges the permissions as they are; what they imply at minting is not added.
    pub fn from_permissions(permissions: impl IntoIterator<Item = Permission>) -> Grants {
        let mut rules: Vec<(ActionSet, ObjectPattern)> = Vec::new();
        for permission in permissions {
            match rules.iter_mut().find(|(_, object)| *object == permission.object) {
                Some((actions, _)) => *actions = actions.with(permission.action),
                None => rules.push((ActionSet::of(permission.action), permission.object)),
            }
        }
        Grants { rules }
    }

    /// Whether some rule allows the action on the object. `stream.subscribe` counts as `stream.read`. For groups use
    /// [`Grants::allows_group`].
    pub fn allows(&self, action: Action, object: Object<'_>) -> bool {
        match action {
            Action::StreamRead => self.any(ActionSet::of(action).with(Action::StreamSubscribe), object),
            _ => self.any(ActionSet::of(action), object),
        }
    }

    /// A stream action on the whole stream; a grant on some of its keys is not enough.
    pub fn allows_stream(&self, action: Action, tenant: &str, namespace: &str, stream: &str) -> bool {
        self.allows(action, Object::Stream { tenant, namespace, stream })
    }

    /// One filter for each `stream.read` rule on some keys of the stream.
    pub fn readable_keys(&self, tenant: &str, namespace: &str, stream: &str) -> impl Iterator<Item = Filter> {
        let rules = self.rules.iter().filter(|(set, _)| set.meets(ActionSet::of(Action::StreamRead)));
        rules.filter_map(move |(_, object)| {
            let mut filter = Filter::default();
            match object.keys_of(tenant, namespace, stream)? {
                KeyPattern::Exact(key) => filter.add_key(Bytes::copy_from_slice(key.as_bytes())),
                KeyPattern::Prefix(prefix) => {
                    filter.add_key_prefix(Bytes::copy_from_slice(prefix.as_bytes()))
                }
            }
            Some(filter)
        })
    }

    /// `cache.read` or `cache.write` on one key.
    pub fn allows_cache_key(
        &self,
        action: Action,
        tenant: &str,
        namespace: &str,
        cache: &str,
        key: &[u8],
    ) -> bool {
        self.allows(action, Object::CacheKey { tenant, namespace, cache, key })
    }

    /// `cache.read` or `cache.write` on every key that begins with `prefix`: one rule has to cover them all.
    pub fn allows_cache_prefix(
        &self,
        action: Action,
        tenant: &str,
        namespace: &str,
        cache: &str,
        prefix: &[u8],
    ) -> bool {
        self.allows(action, Object::Keys { tenant, namespace, cache, prefix })
    }

    /// `group.consume` or `group.manage` on one group of a stream.
    ///
    /// `stream.subscribe` counts as `group.consume` and `stream.manage` as `group.manage`. A rule on the stream covers
    /// its groups, unless the token names groups of that stream: then only the named ones are allowed.
    pub fn allows_group(
        &self,
        action: Action,
        tenant: &str,
        namespace: &str,
        stream: &str,
        group: &str,
    ) -> bool {
        let actions = match action {
            Action::GroupConsume => ActionSet::of(action).with(Action::StreamSubscribe),
            Action::GroupManage => ActionSet::of(action).with(Action::StreamManage),
            _ => return false,
        };
        let narrowed = |(set, object): &(ActionSet, ObjectPattern)| {
            set.meets(actions) && object.covers_a_group_of(tenant, namespace, stream)
        };
        self.any(actions, Object::Group { tenant, namespace, stream, group })
            || (self.any(actions, Object::Stream { tenant, namespace, stream })
                && !self.rules.iter().any(narrowed))
    }

    /// `group.manage` on some group of the stream, whether or not that group exists yet.
    pub fn manages_a_group_of(&self, tenant: &str, namespace: &str, stream: &str) -> bool {
        let actions = ActionSet::of(Action::GroupManage).with(Action::StreamManage);
        let names = |(set, object): &(ActionSet, ObjectPattern)| {
            set.meets(actions) && object.covers_a_group_of(tenant, namespace, stream)
        };
        self.any(actions, Object::Stream { tenant, namespace, stream }) || self.rules.iter().any(names)
    }

    /// Any permission on some group of the stream, whether or not that group exists yet.
    pub fn names_a_group_of(&self, tenant: &str, namespace: &str, stream: &str) -> bool {
        self.rules.iter().any(|(_, object)| object.covers_a_group_of(tenant, namespace, stream))
    }

    /// Whether some rule gives the action on the cache, or on some of its keys.
    pub fn allows_a_key_of(&self, action: Action, tenant: &str, namespace: &str, cache: &str) -> bool {
        let action = ActionSet::of(action);
        self.rules
            .iter()
            .any(|(set, object)| set.meets(action) && object.covers_a_key_of(tenant, namespace, cache))
    }

    /// Whether these grants have every rule that `earlier` has for the action. Objects are compared as written, so a
    /// wider rule does not count.
    pub fn keeps(&self, action: Action, earlier: &Grants) -> bool {
        let has_action = |rule: &&(ActionSet, ObjectPattern)| rule.0.meets(ActionSet::of(action));
        let mut earlier = earlier.rules.iter().filter(has_action);
        earlier.all(|(_, object)| self.rules.iter().filter(has_action).any(|(_, granted)| granted == object))
    }

    /// Whether some rule gives the action on some object of that family.
    pub fn holds_any(&self, action: Action, kind: ObjectKind) -> bool {
        self.rules.iter().any(|(set, object)| set.meets(ActionSet::of(action)) && object.kind() == kind)
    }

    fn any(&self, actions: ActionSet, object: Object<'_>) -> bool {
        self.rules.iter().any(|(set, pattern)| set.meets(actions) && pattern.matches(object))
    }
}

#[cfg(test)]
mod tests;
