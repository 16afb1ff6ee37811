//! The mailbox between a publisher's handles and one queue's task. Scope: per publisher and shard.
//! Owns: what the task has not taken yet: items, flushes, the request to retire, and the result of a route lookup.
//! Invariants: every waiter is notified, even if the task ends; items are taken in arrival order.
//! Not here: the task itself (`driver`).

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::{Notify, mpsc, oneshot};

use crate::error::{Error, PublishError};
use crate::publish::driver::Call;
use crate::publish::item::Item;

/// The result of a route lookup, for the queues that waited for it.
#[derive(Debug, Clone)]
pub(crate) enum Look {
    /// The same shards as before; owners may have changed.
    SameShards,
    /// The lookup failed.
    Failed(Error),
    /// The stream is gone.
    Gone(PublishError),
}

/// What a queue does with new items.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Open,
    /// Keeps items, but sends nothing until the queues of the old table have ended.
    Held,
    Retired,
}

/// The order to end a queue, because the shard count has changed.
pub(crate) struct Retirement {
    /// Takes the items that the queue still has.
    pub(crate) items: oneshot::Sender<VecDeque<Item>>,
    /// The shard still exists, and can tell which unanswered frames it has stored.
    pub(crate) has_grown: bool,
}

/// The result of a push.
pub(crate) enum Pushed {
    Taken {
        /// The queue has no task yet.
        start: bool,
    },
    Closed(Item),
    Retired(Item),
}

/// The mailbox of one queue's task.
pub(crate) struct Inbox {
    state: Mutex<InboxState>,
    /// Wakes the queue's task.
    pub(crate) bell: Notify,
}

struct InboxState {
    mode: Mode,
    started: bool,
    closed: bool,
    items: VecDeque<Item>,
    flushes: Vec<oneshot::Sender<()>>,
    retiring: Option<Retirement>,
    look: Option<Look>,
    /// The bundler that takes the mail instead of the queue's task, and the queue's shard.
    bundler: Option<(mpsc::UnboundedSender<Call>, u32)>,
}

/// What a queue's task takes from its inbox in one go.
pub(crate) struct Mail {
    pub(crate) items: VecDeque<Item>,
    pub(crate) flushes: Vec<oneshot::Sender<()>>,
    pub(crate) retiring: Option<Retirement>,
    pub(crate) look: Option<Look>,
    pub(crate) closed: bool,
}

impl Inbox {
    pub(crate) fn new(mode: Mode) -> Self {
        let state = InboxState {
            mode,
            started: false,
            closed: false,
            items: VecDeque::new(),
            flushes: Vec::new(),
            retiring: None,
            look: None,
            bundler: None,
        };
        Self { state: Mutex::new(state), bell: Notify::new() }
    }

    /// Everything that has come since the last call.
    pub(crate) fn take(&self) -> Mail {
        let mut state = self.lock();
        Mail {
            items: std::mem::take(&mut state.items),
            flushes: std::mem::take(&mut state.flushes),
            retiring: state.retiring.take(),
            look: state.look.take(),
            closed: state.closed,
        }
    }

    /// Discards the result of an earlier route lookup.
    pub(crate) fn clear_look(&self) {
        self.lock().look = None;
    }

    pub(crate) fn push(&self, item: Item) -> Pushed {
        let mut state = self.lock();
        match state.mode {
            Mode::Retired => return Pushed::Retired(item),
            _ if state.closed => return Pushed::Closed(item),
            Mode::Held => {
                state.items.push_back(item);
                return Pushed::Taken { start: false };
            }
            Mode::Open => {}
        }
        state.items.push_back(item);
        let start = !std::mem::replace(&mut state.started, true);
        if state.items.len() == 1 {
            self.notify(state, Call::Items);
        }
        Pushed::Taken { start }
    }

    /// `None` when there is nothing to wait for.
    pub(crate) fn request_flush(&self) -> Option<oneshot::Receiver<()>> {
        let mut state = self.lock();
        if state.mode == Mode::Retired || (!state.started && state.mode == Mode::Open) {
            return None;
        }
        let (done, wait) = oneshot::channel();
        state.flushes.push(done);
        self.notify(state, Call::Mail);
        Some(wait)
    }

    /// Retires the queue. The receiver yields the items that it still has.
    pub(crate) fn retire(&self, has_grown: bool) -> oneshot::Receiver<VecDeque<Item>> {
        let (done, wait) = oneshot::channel();
        let mut state = self.lock();
        state.mode = Mode::Retired;
        if state.started {
            state.retiring = Some(Retirement { items: done, has_grown });
        } else {
            drop(done.send(std::mem::take(&mut state.items)));
        }
        self.notify(state, Call::Mail);
        wait
    }

    /// Opens a held queue, putting `first` before its queued items. Returns true if its task must be started.
    pub(crate) fn release(&self, first: VecDeque<Item>) -> bool {
        let mut state = self.lock();
        let later = std::mem::replace(&mut state.items, first);
        state.items.extend(later);
        state.mode = Mode::Open;
        let needed = !state.items.is_empty() || !state.flushes.is_empty();
        needed && !std::mem::replace(&mut state.started, true)
    }

    /// Notifies all waiters that the queue's task is ending.
    pub(crate) fn ended(&self) {
        let mut state = self.lock();
        state.started = false;
        state.flushes.clear();
        if let Some(retiring) = state.retiring.take() {
            drop(retiring.items.send(std::mem::take(&mut state.items)));
        }
    }

    pub(crate) fn close(&self) {
        self.lock().closed = true;
        self.ring();
    }

    pub(crate) fn set_look(&self, look: Look) {
        let mut state = self.lock();
        state.look = Some(look);
        self.notify(state, Call::Items);
    }

    /// Makes the queue take its mail.
    pub(crate) fn ring(&self) {
        self.notify(self.lock(), Call::Mail);
    }

    /// Announces new mail to a bundler from now on, or to the queue's task again.
    pub(crate) fn redirect(&self, bundler: Option<(mpsc::UnboundedSender<Call>, u32)>) {
        let is_back = bundler.is_none();
        self.lock().bundler = bundler;
        if is_back {
            self.bell.notify_one();
        }
    }

    fn notify(&self, state: MutexGuard<'_, InboxState>, call: fn(u32) -> Call) {
        if let Some((bundler, shard)) = &state.bundler {
            return drop(bundler.send(call(*shard)));
        }
        drop(state);
        self.bell.notify_one();
    }

    fn lock(&self) -> MutexGuard<'_, InboxState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
