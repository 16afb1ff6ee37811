//! Bounded rings between the cores of a process, and between a core and an ordinary thread.
//! Scope: one [`Mailboxes`] per core; one end of a channel on each side.
//! Owns: one ring per ordered pair of cores (also from a core to itself).
//! Invariants: nothing waits and nothing is lost: a full ring hands the message back; messages of one pair arrive in
//! order; receiving takes one message from each sender in turn; a batch costs the receiver one wake-up; a silent
//! core costs the others nothing.
//! Not here: what a message means; flow control (the sender counts credits with [`Credit`]).

mod channel;
mod core_set;
mod credit;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crossbeam::queue::ArrayQueue;
use crossbeam::utils::CachePadded;

use crate::waker::CoreWaker;
pub use channel::{
    AsyncReceiver, ChannelError, ChannelSender, CoreReceiver, channel_from_core, channel_to_core,
};
pub use core_set::{CORES_MAX, CoreSet};
pub use credit::Credit;

/// The limit on one core's outstanding requests to another core.
const CREDITS_PER_PAIR: u32 = 1_024;
/// Ring slots per direction where memory allows: our requests plus the replies we owe.
pub const MAILBOX_SLOTS: u32 = 2_048;
const _: () = assert!(MAILBOX_SLOTS >= 2 * CREDITS_PER_PAIR, "a reply must always find a slot");

/// The ring was full. Holds the unsent message.
#[derive(Debug, PartialEq, Eq)]
pub struct Full<T>(pub T);

/// The rings of one core: to every core and from every core.
#[derive(Debug)]
pub struct Mailboxes<T> {
    core: u16,
    to: Vec<Arc<ArrayQueue<T>>>,
    from: Vec<Arc<ArrayQueue<T>>>,
    bells: Vec<CoreWaker>,
    /// By receiver: the senders that have flushed since it last looked.
    senders: Arc<[CachePadded<[AtomicU64; core_set::WORDS]>]>,
    /// Destinations that have new messages and have not been woken yet.
    unrung: CoreSet,
    /// Senders whose rings may hold messages: those still to be served in this round, and those for the next.
    round: CoreSet,
    next_round: CoreSet,
}

/// Creates a ring of `slots` for each ordered pair of cores. Entry `k` of the result belongs to core `k`, which waits
/// on `wakers[k]`.
///
/// # Panics
/// With no slots, or more than [`CORES_MAX`] cores.
pub fn mesh<T>(wakers: &[CoreWaker], slots: u32) -> Vec<Mailboxes<T>> {
    assert!(wakers.len() <= CORES_MAX, "too many cores");
    let cores = wakers.len() as u16;
    let senders: Arc<[_]> = wakers.iter().map(|_| CachePadded::default()).collect();
    let ring = || Arc::new(ArrayQueue::new(slots as usize));
    // rings[a][b]: from a to b
    let rings: Vec<Vec<_>> = (0..cores).map(|_| (0..cores).map(|_| ring()).collect()).collect();
    (0..cores)
        .map(|core| Mailboxes {
            core,
            to: rings[usize::from(core)].clone(),
            from: rings.iter().map(|row| row[usize::from(core)].clone()).collect(),
            bells: wakers.to_vec(),
            senders: Arc::clone(&senders),
            unrung: CoreSet::default(),
            round: CoreSet::default(),
            next_round: CoreSet::default(),
        })
        .collect()
}

impl<T> Mailboxes<T> {
    /// The core these belong to.
    pub fn core(&self) -> u16 {
        self.core
    }

    /// How many cores are connected, this one included.
    pub fn cores(&self) -> u16 {
        self.to.len() as u16
    }

    /// Puts a message into the ring to core `to`. The receiver learns of it at the next [`Mailboxes::flush`].
    ///
    /// # Errors
    /// The message comes back when the ring is full; the receiver has then been woken to empty it.
    ///
    /// # Panics
    /// When there is no such core.
    pub fn try_send(&mut self, to: u16, message: T) -> Result<(), Full<T>> {
        let pushed = self.to[usize::from(to)].push(message);
        self.unrung.insert(to);
        pushed.map_err(|message| {
            self.ring(to);
            Full(message)
        })
    }

    /// Wakes every core that got messages since the last flush, once each. Call it once per turn, before waiting.
    pub fn flush(&mut self) {
        while let Some(to) = self.unrung.next() {
            self.ring(to);
        }
    }

    fn ring(&mut self, to: u16) {
        self.unrung.remove(to);
        let word = &self.senders[usize::from(to)][usize::from(self.core / 64)];
        word.fetch_or(1 << (self.core % 64), Ordering::SeqCst);
        self.bells[usize::from(to)].wake();
    }

    /// The next message and its sending core. Senders are served round-robin.
    pub fn recv(&mut self) -> Option<(u16, T)> {
        loop {
            let sender = self.round.next().or_else(|| self.start_round())?;
            if let Some(message) = self.from[usize::from(sender)].pop() {
                self.next_round.insert(sender);
                return Some((sender, message));
            }
        }
    }

    /// Returns the first sender of the new round.
    fn start_round(&mut self) -> Option<u16> {
        self.round = std::mem::take(&mut self.next_round);
        for (known, word) in self.round.0.iter_mut().zip(&*self.senders[usize::from(self.core)]) {
            if word.load(Ordering::SeqCst) != 0 {
                *known |= word.swap(0, Ordering::SeqCst);
            }
        }
        self.round.next()
    }
}
