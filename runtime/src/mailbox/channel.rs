//! One bounded queue between an ordinary thread and a core.
//! Scope: one per direction and purpose. Owns: the queue and whether its ends are still there.
//! Invariants: nothing waits on the core's side; a full queue hands the message back; messages arrive in order (per
//! sender); the receiver sees the channel close only after the last message.
//! Not here: rings between cores (`Mailboxes`).

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Poll;

use crossbeam::queue::ArrayQueue;

use crate::waker::CoreWaker;

/// Why a send failed. Holds the unsent message.
#[derive(Debug, PartialEq, Eq)]
pub enum ChannelError<T> {
    /// The queue is full.
    Full(T),
    /// The receiver is gone.
    Closed(T),
}

#[derive(Debug)]
struct Channel<T> {
    queue: ArrayQueue<T>,
    bell: CoreWaker,
    senders: AtomicUsize,
    receiver_gone: AtomicBool,
}

/// A channel from any thread to the core that waits on `bell`.
///
/// # Panics
/// With no slots.
pub fn channel_to_core<T>(slots: u32, bell: &CoreWaker) -> (ChannelSender<T>, CoreReceiver<T>) {
    let channel = Channel::start(slots, bell.clone());
    (ChannelSender { channel: channel.clone() }, CoreReceiver { end: ReceiverEnd { channel } })
}

/// A channel to a task of any async runtime, for example from a core to the admin thread.
///
/// # Panics
/// With no slots.
pub fn channel_from_core<T>(slots: u32) -> (ChannelSender<T>, AsyncReceiver<T>) {
    let channel = Channel::start(slots, CoreWaker::new());
    (ChannelSender { channel: channel.clone() }, AsyncReceiver { end: ReceiverEnd { channel } })
}

impl<T> Channel<T> {
    fn start(slots: u32, bell: CoreWaker) -> Arc<Channel<T>> {
        Arc::new(Channel {
            queue: ArrayQueue::new(slots as usize),
            bell,
            senders: AtomicUsize::new(1),
            receiver_gone: AtomicBool::new(false),
        })
    }
}

/// The sending end; clones share the queue.
#[derive(Debug)]
pub struct ChannelSender<T> {
    channel: Arc<Channel<T>>,
}

impl<T> ChannelSender<T> {
    /// Puts the message into the queue and wakes the receiver.
    ///
    /// # Errors
    /// The message comes back when the queue is full or the receiver is gone. A message that was queued just before the
    /// receiver went is dropped with it.
    pub fn try_send(&self, message: T) -> Result<(), ChannelError<T>> {
        if self.channel.receiver_gone.load(Ordering::Acquire) {
            return Err(ChannelError::Closed(message));
        }
        let pushed = self.channel.queue.push(message).map_err(ChannelError::Full);
        self.channel.bell.wake();
        pushed
    }
}

impl<T> Clone for ChannelSender<T> {
    fn clone(&self) -> Self {
        self.channel.senders.fetch_add(1, Ordering::Relaxed);
        ChannelSender { channel: self.channel.clone() }
    }
}

impl<T> Drop for ChannelSender<T> {
    fn drop(&mut self) {
        if self.channel.senders.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.channel.bell.wake();
        }
    }
}

#[derive(Debug)]
struct ReceiverEnd<T> {
    channel: Arc<Channel<T>>,
}

impl<T> ReceiverEnd<T> {
    /// `Ready(None)` once the last sender is gone and the queue is empty.
    fn next(&self) -> Poll<Option<T>> {
        if let Some(message) = self.channel.queue.pop() {
            return Poll::Ready(Some(message));
        }
        if self.channel.senders.load(Ordering::Acquire) == 0 {
            // The last sender may have sent a message between the two checks.
            return Poll::Ready(self.channel.queue.pop());
        }
        Poll::Pending
    }
}

impl<T> Drop for ReceiverEnd<T> {
    fn drop(&mut self) {
        self.channel.receiver_gone.store(true, Ordering::Release);
        while self.channel.queue.pop().is_some() {}
    }
}

/// The receiving end on a core. The core polls it once per turn, and a send ends the core's wait.
#[derive(Debug)]
pub struct CoreReceiver<T> {
    end: ReceiverEnd<T>,
}

impl<T> CoreReceiver<T> {
    /// The next message, if there is one.
    pub fn try_recv(&mut self) -> Option<T> {
        self.end.channel.queue.pop()
    }

    /// Whether every sender is gone and every message taken.
    pub fn is_closed(&self) -> bool {
        self.end.channel.senders.load(Ordering::Acquire) == 0 && self.end.channel.queue.is_empty()
    }
}

/// The receiving end in an async task.
#[derive(Debug)]
pub struct AsyncReceiver<T> {
    end: ReceiverEnd<T>,
}

impl<T> AsyncReceiver<T> {
    /// Waits for the next message; `None` when every sender is gone and every message taken. Dropping the future loses
    /// nothing.
    pub async fn recv(&mut self) -> Option<T> {
        poll_fn(|context| {
            if let Poll::Ready(next) = self.end.next() {
                return Poll::Ready(next);
            }
            let bell = &self.end.channel.bell;
            bell.register(context);
            // Clear any earlier wakeup: the poll below finds its messages.
            let _ = bell.take();
            self.end.next()
        })
        .await
    }

    /// The next message, if there is one.
    pub fn try_recv(&mut self) -> Option<T> {
        self.end.channel.queue.pop()
    }
}
