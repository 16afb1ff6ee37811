//! Helper threads for operations that do not use the ring: names, directories, lengths, locks. Scope: a few per core
//! and volume, so that a volume that hangs blocks no other.
//! Owns: the threads, the queued jobs and the unpolled results.
//! Invariants: each job yields one result, which wakes the core; threads start on demand, up to a limit; they
//! use the process's CPU affinity, not the core's.
//! Not here: what a job does (`carry`).
//!
//! There are several threads because a directory sync waits for the file system, which commits all waiting syncs
//! together.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;

use crossbeam::channel::{self, Receiver, Sender};

use super::VolumeId;
use crate::waker::CoreWaker;

const THREADS_MAX: usize = 4;

type Job<A> = Box<dyn FnOnce() -> A + Send>;

/// A pool of threads for blocking jobs. `A` is a job's result.
pub(super) struct Threads<A> {
    /// The most threads that a volume gets.
    pub per_volume: usize,
    lanes: BTreeMap<VolumeId, Lane<A>>,
    reply: Sender<Reply<A>>,
    replies: Receiver<Reply<A>>,
    bell: CoreWaker,
}

struct Reply<A> {
    volume: VolumeId,
    result: thread::Result<A>,
}

/// The threads of one volume.
struct Lane<A> {
    jobs: Arc<JobQueue<A>>,
    started: usize,
    /// Jobs whose result has not been polled.
    busy: usize,
}

/// The jobs that wait for a thread. A channel's receiver would spin and yield before it sleeps, and each yield interrupts
/// the core whose CPU the thread is on.
struct JobQueue<A> {
    state: Mutex<Waiting<A>>,
    changed: Condvar,
}

struct Waiting<A> {
    jobs: VecDeque<Job<A>>,
    is_closed: bool,
}

impl<A> JobQueue<A> {
    fn new() -> Arc<JobQueue<A>> {
        let state = Mutex::new(Waiting { jobs: VecDeque::new(), is_closed: false });
        Arc::new(JobQueue { state, changed: Condvar::new() })
    }

    fn push(&self, job: Job<A>) {
        self.lock().jobs.push_back(job);
        self.changed.notify_one();
    }

    /// Waits for a job. Returns `None` once the queue is closed and empty.
    fn pop(&self) -> Option<Job<A>> {
        let state = self.changed.wait_while(self.lock(), |state| state.jobs.is_empty() && !state.is_closed);
        state.unwrap_or_else(PoisonError::into_inner).jobs.pop_front()
    }

    fn lock(&self) -> MutexGuard<'_, Waiting<A>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<A> Drop for Lane<A> {
    fn drop(&mut self) {
        self.jobs.lock().is_closed = true;
        self.jobs.changed.notify_all();
    }
}

impl<A: Send + 'static> Threads<A> {
    /// Creates an empty pool. Each result signals `bell`.
    pub(crate) fn new(bell: CoreWaker) -> Threads<A> {
        // No channel holds more than the caller has in flight, which `FilesSettings::ops_max` bounds.
        let (reply, replies) = channel::unbounded();
        Threads { per_volume: THREADS_MAX, lanes: BTreeMap::new(), reply, replies, bell }
    }

    /// Runs `job` on a thread of `volume`. The caller bounds the number of concurrent jobs.
    ///
    /// # Errors
    /// When there is no thread and none can be started.
    pub(crate) fn start(
        &mut self,
        volume: VolumeId,
        job: impl FnOnce() -> A + Send + 'static,
    ) -> io::Result<()> {
        let lane =
            self.lanes.entry(volume).or_insert_with(|| Lane { jobs: JobQueue::new(), started: 0, busy: 0 });
        if lane.busy >= lane.started && lane.started < self.per_volume {
            match start_thread(volume, lane.jobs.clone(), self.reply.clone(), self.bell.clone()) {
                Ok(()) => lane.started += 1,
                Err(error) if lane.started == 0 => return Err(error),
                Err(_) => {}
            }
        }
        lane.busy += 1;
        lane.jobs.push(Box::new(job));
        Ok(())
    }

    /// Returns a function that delivers the result of a job that runs elsewhere. `volume` must have had a job before.
    pub(crate) fn expect(&mut self, volume: VolumeId) -> impl FnOnce(A) + Send + use<A> {
        self.lanes.entry(volume).and_modify(|lane| lane.busy += 1);
        let (reply, bell) = (self.reply.clone(), self.bell.clone());
        move |result| {
            let _ = reply.send(Reply { volume, result: Ok(result) });
            bell.wake();
        }
    }

    /// The next available result. If the job panicked, the panic resumes here.
    pub(crate) fn next(&mut self) -> Option<A> {
        let reply = self.replies.try_recv().ok()?;
        Some(self.taken(reply))
    }

    /// Waits for the next result. None if no job is outstanding.
    pub(crate) fn wait(&mut self) -> Option<A> {
        self.lanes.values().find(|lane| lane.busy > 0)?;
        let reply = self.replies.recv().ok()?;
        Some(self.taken(reply))
    }

    fn taken(&mut self, Reply { volume, result }: Reply<A>) -> A {
        self.lanes.entry(volume).and_modify(|lane| lane.busy -= 1);
        result.unwrap_or_else(|panic| panic::resume_unwind(panic))
    }
}

fn start_thread<A: Send + 'static>(
    volume: VolumeId,
    jobs: Arc<JobQueue<A>>,
    reply: Sender<Reply<A>>,
    bell: CoreWaker,
) -> io::Result<()> {
    thread::Builder::new().name("felix-files".to_owned()).spawn(move || {
        leave_the_cores_processor();
        while let Some(job) = jobs.pop() {
            let result = panic::catch_unwind(AssertUnwindSafe(job));
            if reply.send(Reply { volume, result }).is_err() {
                return;
            }
            bell.wake();
        }
    })?;
    Ok(())
}

/// Resets the thread's affinity, which it inherits from the core and is a single CPU if the core is pinned.
fn leave_the_cores_processor() {
    let size = size_of::<libc::cpu_set_t>();
    // SAFETY: all bits zero is an empty set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is to a set of that size. The main thread's id equals the process id.
    let read = unsafe { libc::sched_getaffinity(libc::getpid(), size, &raw mut set) };
    if read == 0 {
        // SAFETY: as above. A failure only leaves the affinity unchanged.
        unsafe { libc::sched_setaffinity(0, size, &raw const set) };
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const VOLUME: VolumeId = VolumeId(0);

    #[test]
    fn jobs_that_hang_on_one_volume_do_not_block_another() {
        let mut pool = Threads::new(CoreWaker::new());
        let (release, hang) = channel::bounded::<()>(0);
        for hang in vec![hang; 2 * THREADS_MAX] {
            pool.start(VOLUME, move || hang.recv_timeout(std::time::Duration::from_secs(60)).is_ok())
                .expect("a thread");
        }
        pool.start(VolumeId(1), || true).expect("a thread");
        assert_eq!(pool.wait(), Some(true));
        drop(release);
    }

    #[test]
    fn jobs_that_wait_for_each_other_run_at_once_and_a_panic_reaches_the_caller() {
        let mut pool = Threads::new(CoreWaker::new());
        let (go, went) = mpsc::channel();
        pool.start(VOLUME, move || went.recv().expect("sent")).expect("a thread");
        pool.start(VOLUME, move || {
            go.send(5).expect("waited for");
            6
        })
        .expect("a thread");
        let mut both = [pool.wait(), pool.wait()];
        both.sort_unstable();
        assert_eq!(both, [Some(5), Some(6)]);
        for _ in 0..20 {
            pool.start(VOLUME, || 7).expect("a thread");
        }
        assert_eq!(pool.lanes[&VOLUME].started, THREADS_MAX);
        assert!((0..20).all(|_| pool.wait() == Some(7)) && pool.wait().is_none());
        pool.start(VOLUME, || panic!("of the job")).expect("a thread");
        let panicked = panic::catch_unwind(AssertUnwindSafe(|| pool.wait()));
        assert!(panicked.is_err());
    }
}
