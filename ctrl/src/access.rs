//! Who may do what: identities, keys, tokens, permissions and the audit log.
//! Not here: the check of each request (`api::auth`).

pub(crate) mod audit;
pub(crate) mod auth_feed;
pub(crate) mod ca;
pub(crate) mod credentials;
pub(crate) mod idp;
pub(crate) mod join;
pub(crate) mod rbac;
pub mod tokens;
pub mod vault;
