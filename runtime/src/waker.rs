//! Wakes a core from other threads.
//! Scope: one per core (or per waiting task), cloned to every sender.
//! Owns: one flag, and two ways to wake its waiter: an eventfd for a thread that sleeps in the kernel, and a registered
//! waker for an async task.
//! Invariants: a wakeup is never lost: it ends the current wait or the next one. Wakeups before a wait coalesce. Waking
//! makes a system call only if the thread is asleep.
//! Not here: the reason for a wakeup; the woken side checks its mailboxes.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Context;

use crossbeam::utils::CachePadded;
use futures::task::AtomicWaker;

/// Wakes one core or task. Cheap to clone; all clones wake the same waiter.
#[derive(Debug, Clone, Default)]
pub struct CoreWaker {
    bell: Arc<CachePadded<Bell>>,
}

#[derive(Debug, Default)]
struct Bell {
    rung: AtomicBool,
    /// The thread sleeps on `event`, or is about to.
    asleep: AtomicBool,
    event: OnceLock<File>,
    task: AtomicWaker,
}

impl CoreWaker {
    pub fn new() -> CoreWaker {
        CoreWaker::default()
    }

    /// Ends the current wait, or the next one. Callable from any thread; enqueue the message first.
    pub fn wake(&self) {
        // The caller that set the flag wakes the sleeper, so later callers have nothing to do until the flag is
        // cleared.
        if self.bell.rung.swap(true, Ordering::SeqCst) {
            return;
        }
        if self.bell.asleep.load(Ordering::SeqCst)
            && let Some(mut event) = self.bell.event.get()
        {
            // Fails only if the counter is full, and then the sleeper wakes anyway.
            let _ = event.write(&1u64.to_ne_bytes());
        }
        self.bell.task.wake();
    }

    /// Clears the flag and returns whether it was set. Check the mailboxes after this call, not before.
    pub(crate) fn take(&self) -> bool {
        self.bell.rung.load(Ordering::Relaxed) && self.bell.rung.swap(false, Ordering::SeqCst)
    }

    /// Registers the task to wake next, replacing the previous task. Call [`CoreWaker::take`] afterwards, because a
    /// wakeup may have just arrived.
    pub(crate) fn register(&self, context: &Context<'_>) {
        self.bell.task.register(context.waker());
    }

    /// Makes [`CoreWaker::sleep`] possible. Returns the event, which becomes readable to end a sleep.
    ///
    /// # Errors
    /// When the process has no descriptor left.
    pub(crate) fn open_event(&self) -> io::Result<BorrowedFd<'_>> {
        // SAFETY: no pointers are involved.
        let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the kernel just gave us this descriptor; nobody else has it.
        let event = File::from(unsafe { OwnedFd::from_raw_fd(fd) });
        // Keep the existing eventfd, if any.
        Ok(self.bell.event.get_or_init(|| event).as_fd())
    }

    /// Calls `block` unless the waker has already been signaled. `block` must return once the event is readable, and
    /// returns whether it is.
    ///
    /// # Panics
    /// If [`CoreWaker::open_event`] has not been called.
    pub(crate) fn sleep(&self, block: impl FnOnce() -> bool) {
        let mut event = self.bell.event.get().expect("a core opens its event before it sleeps");
        // Either the waking side sees `asleep` and writes the event, or we see its flag: both are sequentially
        // consistent.
        self.bell.asleep.store(true, Ordering::SeqCst);
        if !self.bell.rung.load(Ordering::SeqCst) && block() {
            // Resets the counter.
            let _ = event.read(&mut [0u8; 8]);
        }
        self.bell.asleep.store(false, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;
    use std::task::Poll;
    use std::thread;

    use futures::executor::block_on;
    use futures::future::poll_fn;

    use super::*;

    async fn rung(waker: &CoreWaker) {
        poll_fn(|context| {
            waker.register(context);
            if waker.take() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Sleeps until woken; false after a minute.
    fn sleep_until_rung(waker: &CoreWaker) -> bool {
        for _ in 0..60 {
            if waker.take() {
                return true;
            }
            waker.sleep(|| {
                let mut fd = libc::pollfd {
                    fd: std::os::fd::AsRawFd::as_raw_fd(waker.bell.event.get().unwrap()),
                    events: libc::POLLIN,
                    revents: 0,
                };
                // SAFETY: the pointer is to one pollfd that lives through the call.
                unsafe { libc::poll(&raw mut fd, 1, 1_000) > 0 }
            });
        }
        waker.take()
    }

    /// Wakes `PER_THREAD` times from each of three threads, and calls `wait` until it has seen every wakeup.
    fn ring_from_three_threads(waker: &CoreWaker, mut wait: impl FnMut(&CoreWaker)) {
        const PER_THREAD: u64 = 30_000;
        let produced = Arc::new(AtomicU64::new(0));
        let threads: Vec<_> = (0..3)
            .map(|_| {
                let (waker, produced) = (waker.clone(), produced.clone());
                thread::spawn(move || {
                    for _ in 0..PER_THREAD {
                        produced.fetch_add(1, Ordering::Release);
                        waker.wake();
                    }
                })
            })
            .collect();
        // Only a wakeup ends a wait, so the test would detect a lost final wakeup.
        while produced.load(Ordering::Acquire) < 3 * PER_THREAD {
            wait(waker);
        }
        for thread in threads {
            thread.join().expect("the ringing thread ends");
        }
    }

    #[test]
    fn a_ring_before_the_wait_ends_it_and_many_are_one() {
        let waker = CoreWaker::new();
        waker.wake();
        waker.clone().wake();
        block_on(rung(&waker));
        assert!(!waker.take());
        waker.open_event().expect("a descriptor");
        waker.wake();
        waker.sleep(|| panic!("there was a ring already"));
        assert!(waker.take() && !waker.take());
    }

    #[test]
    fn no_ring_to_a_waiting_task_is_lost() {
        ring_from_three_threads(&CoreWaker::new(), |waker| block_on(rung(waker)));
    }

    #[test]
    fn no_ring_to_a_sleeping_thread_is_lost() {
        let waker = CoreWaker::new();
        waker.open_event().expect("a descriptor");
        ring_from_three_threads(&waker, |waker| assert!(sleep_until_rung(waker), "a ring was lost"));
    }
}
