//! A queue in which tenants take turns, and each tenant's entries keep their order. Sans-io. Scope: values.

use std::collections::VecDeque;

/// Entries that wait, by tenant.
#[derive(Debug)]
pub(crate) struct Turns<Tenant, Entry>(VecDeque<(Tenant, VecDeque<Entry>)>);

impl<Tenant, Entry> Default for Turns<Tenant, Entry> {
    fn default() -> Self {
        Turns(VecDeque::new())
    }
}

impl<Tenant: PartialEq, Entry> Turns<Tenant, Entry> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn push(&mut self, tenant: Tenant, entry: Entry) {
        match self.0.iter_mut().find(|(other, _)| *other == tenant) {
            Some((_, entries)) => entries.push_back(entry),
            None => self.0.push_back((tenant, VecDeque::from([entry]))),
        }
    }

    /// Removes the first entry that `may_go`, and moves its tenant to the back. Other entries keep their places.
    pub(crate) fn pop_if(&mut self, may_go: impl Fn(&Tenant, &Entry) -> bool) -> Option<Entry> {
        let (at, index) = self.0.iter().enumerate().find_map(|(at, (tenant, entries))| {
            Some((at, entries.iter().position(|entry| may_go(tenant, entry))?))
        })?;
        let (tenant, mut entries) = self.0.remove(at)?;
        let entry = entries.remove(index);
        if !entries.is_empty() {
            self.0.push_back((tenant, entries));
        }
        entry
    }

    pub(crate) fn retain(&mut self, keeps: impl Fn(&Entry) -> bool) {
        self.0.retain_mut(|(_, entries)| {
            entries.retain(&keeps);
            !entries.is_empty()
        });
    }
}
