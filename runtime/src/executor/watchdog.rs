//! Bounds every sleep of a glommio executor that has work. Scope: one thread for each volume's executor.
//! Invariants: while a [`Watch`] exists, the executor is woken every [`SLEEP_MAX`]; otherwise neither thread runs.
//!
//! glommio goes to sleep without a timeout if it is preempted just before it runs its tasks, although they are ready.
//! A glommio timer cannot bound that sleep, because the task that would rearm the timer is one of them.

use std::convert::Infallible;
use std::io;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::task::Waker;
use std::time::Duration;

const SLEEP_MAX: Duration = Duration::from_millis(100);

/// A handle to the watchdog's thread, which ends after the last handle and the last watch are dropped.
#[derive(Debug, Clone)]
pub(super) struct Watchdog {
    watches: Sender<Receiver<Infallible>>,
}

/// Stands for one piece of work. Drop it when the work is done.
#[derive(Debug)]
pub(super) struct Watch {
    _pending: Sender<Infallible>,
}

impl Watchdog {
    /// `waker` may belong to any task of the executor.
    pub(crate) fn start(waker: Waker) -> io::Result<Watchdog> {
        let (watches, watched) = mpsc::channel::<Receiver<Infallible>>();
        std::thread::Builder::new().name("felix-watchdog".to_owned()).spawn(move || {
            for work in watched {
                while work.recv_timeout(SLEEP_MAX) == Err(RecvTimeoutError::Timeout) {
                    waker.wake_by_ref();
                }
            }
        })?;
        Ok(Watchdog { watches })
    }

    pub(crate) fn watch(&self) -> Watch {
        let (pending, work) = mpsc::channel();
        self.watches.send(work).expect("the thread runs as long as it has a handle");
        Watch { _pending: pending }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::task::Wake;

    use super::*;

    struct Reporter(Sender<()>);

    impl Wake for Reporter {
        fn wake(self: Arc<Self>) {
            self.0.send(()).unwrap();
        }
    }

    #[test]
    fn an_executor_is_woken_repeatedly_while_it_has_work_and_only_then() {
        let (reporter, wakes) = mpsc::channel();
        let watchdog = Watchdog::start(Arc::new(Reporter(reporter)).into()).unwrap();
        assert_eq!(wakes.recv_timeout(2 * SLEEP_MAX), Err(RecvTimeoutError::Timeout));
        let (first, second) = (watchdog.watch(), watchdog.watch());
        drop((first, watchdog));
        for _ in 0..3 {
            wakes.recv_timeout(Duration::from_secs(60)).unwrap();
        }
        drop(second);
        // The thread ends, and drops the waker.
        let mut later = (0..100).map(|_| wakes.recv_timeout(Duration::from_secs(60)));
        assert_eq!(later.find(Result::is_err), Some(Err(RecvTimeoutError::Disconnected)));
    }
}
