//! Which records of a stream a principal may read. Sans-io. Scope: part of [`Principal`].
//! Invariants: only a subscription can be limited to some keys; every other read needs the whole stream.
//! Not here: leaving out the other records (`projection::stream::select`).

use std::sync::Arc;

use felix_control::{Action, Object};
use felix_wire::client::filter::Filter;

use super::{Forbidden, Granted, Principal};

impl Principal {
    /// Authorizes a subscription. If the principal may read only some keys, it returns the filters of which each record
    /// must match one. Naming another key is forbidden, instead of matching nothing.
    pub fn subscription<'n>(
        &self,
        name: (&'n str, &'n str, &'n str),
        keys: impl IntoIterator<Item = &'n [u8]>,
    ) -> Result<Granted<Option<Arc<[Filter]>>>, Forbidden<'n>> {
        let (tenant, namespace, stream) = name;
        self.stream(Action::StreamRead, name, None).or_else(|missing| {
            let permitted = Arc::<[Filter]>::from_iter(self.grants.readable_keys(tenant, namespace, stream));
            if permitted.is_empty() {
                return Err(missing);
            }
            let mut named = keys.into_iter().map(|key| Object::StreamKey { tenant, namespace, stream, key });
            match named.find(|key| !self.grants.allows(Action::StreamRead, *key)) {
                Some(object) => Err(Forbidden { object, ..missing }),
                None => self.granted(true, tenant, (missing.action, missing.object), Some(permitted)),
            }
        })
    }

    /// Authorizes looking up a stream's offsets and sizes, which reveal no record. A reader needs them to choose where to
    /// start, and an operator to choose where to trim.
    pub(crate) fn measures<'n>(
        &self,
        name: (&'n str, &'n str, &'n str),
    ) -> Result<Granted<()>, Forbidden<'n>> {
        let as_reader = self.subscription(name, []).map(|granted| granted.map(drop));
        as_reader.or_else(|missing| self.inspects(name, false, ()).map_err(|_| missing))
    }
}
