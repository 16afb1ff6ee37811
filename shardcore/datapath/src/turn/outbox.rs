//! Mail that a core has not yet put into its mailboxes. Scope: one per core.
//! Invariants: mail for one core keeps its order; `waiting` holds exactly the cores with mail.

use std::collections::VecDeque;

use felix_runtime::mailbox::{CoreSet, MAILBOX_SLOTS};
use felix_wire::id::CoreId;

use super::context::Mail;

/// One queue for each destination.
pub(crate) struct Outbox {
    queues: Vec<VecDeque<Mail>>,
    waiting: CoreSet,
}

impl Outbox {
    pub(crate) fn new(cores: u16) -> Outbox {
        Outbox { queues: (0..cores).map(|_| VecDeque::new()).collect(), waiting: CoreSet::default() }
    }

    #[inline]
    pub(crate) fn push(&mut self, to: CoreId, mail: Mail) {
        if let Some(queue) = self.queues.get_mut(usize::from(to.0)) {
            queue.push_back(mail);
            self.waiting.insert(to.0);
        }
    }

    /// Queues mail that no credit bounds. Returns false if the queue is full, and drops it as the network would.
    pub(crate) fn offer(&mut self, to: CoreId, mail: Mail) -> bool {
        let has_room =
            self.queues.get(usize::from(to.0)).is_some_and(|queue| queue.len() < MAILBOX_SLOTS as usize);
        has_room.then(|| self.push(to, mail)).is_some()
    }

    /// The newest mail for a core.
    pub(crate) fn last(&self, to: CoreId) -> Option<&Mail> {
        self.queues.get(usize::from(to.0))?.back()
    }

    pub(crate) fn pop(&mut self, to: CoreId) -> Option<Mail> {
        let queue = self.queues.get_mut(usize::from(to.0))?;
        if queue.len() <= 1 {
            self.waiting.remove(to.0);
        }
        queue.pop_front()
    }

    /// Like `pop`, but joins consecutive messages to and from shards. Datagrams stay apart, because only the number of
    /// mailbox slots bounds them.
    pub(crate) fn pop_batch(&mut self, to: CoreId) -> Option<Mail> {
        let queue = self.queues.get_mut(usize::from(to.0))?;
        let len =
            queue.iter().take_while(|mail| matches!(mail, Mail::ToShard(_) | Mail::FromShard(_))).count();
        if len < 2 {
            return self.pop(to);
        }
        if len < queue.len() {
            return Some(Mail::Batch(queue.drain(..len).collect()));
        }
        self.waiting.remove(to.0);
        // The buffer itself travels, and the next turn probably needs as much.
        Some(Mail::Batch(std::mem::replace(queue, VecDeque::with_capacity(len)).into()))
    }

    /// Undoes `pop` or `pop_batch`.
    pub(crate) fn put_back(&mut self, to: CoreId, mail: Mail) {
        self.queues[usize::from(to.0)].push_front(mail);
        self.waiting.insert(to.0);
    }

    /// The cores that it has mail for.
    pub(crate) fn waiting(&self) -> CoreSet {
        self.waiting.clone()
    }

    /// The number of messages, counting each of a batch.
    pub(crate) fn depth(&self) -> usize {
        self.waiting().map(|to| self.queues[usize::from(to)].iter().map(Mail::count).sum::<usize>()).sum()
    }
}
