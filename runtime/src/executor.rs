//! Runs each core on its own thread, and provides the I/O handle for the core's single task.
//! Scope: one [`CoreIo`] per core, used only on its own thread.
//! Owns: the core's glommio executor, its socket and its wait.
//! Invariants: a startup failure is returned by [`spawn_core`], never later; the wait returns at once while anything is
//! ready; no wakeup is lost; a panic ends the core and is reported by [`CoreJoin::join`] (release builds abort the
//! process instead).
//! Not here: what a turn does, in which order cores are stopped, and the executors of volumes (`background`).
//!
//! `glommio-ng`, glommio's community fork, starts the cores; it compiles no C, and glommio 0.9 does not build with
//! glibc 2.43. Cores do not sleep in its reactor, which rearms preemption timers and issues a process-wide `membarrier` for
//! every sleep. A plain thread replaces it where io_uring or locked memory is lacking.

pub(crate) mod background;
mod buffers;
mod dma_probe;
mod poller;
mod sockets;
#[cfg(test)]
mod tests;
mod wait;
mod watchdog;

use std::any::Any;
use std::future::Future;
use std::io;
use std::sync::mpsc;
use std::time::Duration;

use glommio::{
    BuilderErrorKind, ExecutorJoinHandle, GlommioError, LocalExecutorBuilder, Placement, ReactorErrorKind,
};

use crate::clock::{Clock, Tick};
use crate::udp::{PortSocket, UdpIo};
use crate::waker::CoreWaker;
pub use background::Background;
pub(crate) use sockets::TCP_OPERATION;
use wait::Wait;
pub use wait::Wake;

/// Effectively disables preemption, which no task needs: a core's task blocks in the kernel itself, and a volume's tasks
/// are short. If the timer fires while the thread is waiting for a CPU, glommio goes to sleep without running its tasks.
const PREEMPT: Duration = Duration::from_secs(60);
/// The minimum registered memory for an executor. It counts against the memlock limit; larger buffers come from the heap.
const IO_MEMORY_BYTES: usize = 64 * 1024;
/// How long a core may take to start before it counts as failed.
const START_DEADLINE: Duration = Duration::from_secs(20);
/// The deadline is counted in this many steps, so that a pause of the whole process uses up only one.
const START_STEPS: u32 = 200;

/// The settings of one core.
#[derive(Debug, Clone)]
pub struct CoreSpec {
    /// Which core of the process this is, from 0.
    pub index: u16,
    /// The CPU to pin to. `None` leaves it to the kernel, for tests or when there are more cores than CPUs.
    pub cpu: Option<usize>,
    /// How long to look for work before parking. Zero parks at once.
    pub spin: Duration,
    /// The prefix of the thread's name.
    pub name: String,
    /// The limit on receive memory pinned by retained datagrams; see [`UdpIo::new`].
    pub pinned_bytes: usize,
    /// The process's clock: the same for every core.
    pub clock: Clock,
    /// The waker through which mailboxes and other threads wake this core.
    pub waker: CoreWaker,
}

#[derive(Debug, thiserror::Error)]
pub enum ExecutorError {
    /// `RLIMIT_MEMLOCK` is below what an executor needs.
    #[error("core {core}: memlock limit is {limit_bytes} bytes, an executor needs {needed_bytes}")]
    MemLock { core: u16, limit_bytes: u64, needed_bytes: u64 },
    /// The ring or the thread could not be created, or the CPU does not exist.
    #[error("core {core} could not start: {reason}")]
    Start { core: u16, reason: String },
    #[error("core {core} did not start within {waited:?}")]
    StartTimeout { core: u16, waited: Duration },
    /// Its task panicked; whatever the core held is gone.
    #[error("core {core} panicked: {message}")]
    Panicked { core: u16, message: String },
}

/// The I/O handle passed to a core's task.
pub struct CoreIo {
    /// Which core this is.
    pub index: u16,
    pub udp: UdpIo,
    clock: Clock,
    waker: CoreWaker,
    wait: Wait,
}

impl CoreIo {
    /// The current time.
    pub fn now(&self) -> Tick {
        self.clock.now()
    }

    pub fn clock(&self) -> Clock {
        self.clock
    }

    /// This core's waker, for other threads to clone.
    pub fn waker(&self) -> &CoreWaker {
        &self.waker
    }
}

/// A running core.
#[derive(Debug)]
pub struct CoreJoin<T: Send + 'static> {
    core: u16,
    handle: Handle<io::Result<T>>,
}

#[derive(Debug)]
enum Handle<T: Send + 'static> {
    Executor(ExecutorJoinHandle<T>),
    /// Used where the host denies an executor its rings.
    Thread(std::thread::JoinHandle<T>),
}

impl<T: Send + 'static> Handle<T> {
    fn join(self) -> Result<T, GlommioError<()>> {
        match self {
            Handle::Executor(handle) => handle.join(),
            Handle::Thread(handle) => handle.join().map_err(|panic| {
                GlommioError::BuilderError(BuilderErrorKind::ThreadPanic(panic_message(&*panic)))
            }),
        }
    }
}

impl<T: Send + 'static> CoreJoin<T> {
    pub fn core(&self) -> u16 {
        self.core
    }

    /// Waits for the core's task to return. The core's other tasks are then dropped, so the task must have shut them
    /// down first.
    ///
    /// # Errors
    /// `Panicked` when a task of the core panicked.
    pub fn join(self) -> Result<T, ExecutorError> {
        let core = self.core;
        match self.handle.join() {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) => Err(ExecutorError::Start { core, reason: error.to_string() }),
            Err(error) => Err(describe(core, error)),
        }
    }
}

/// Starts a core: a thread, pinned if a CPU is given, whose executor runs `task` to completion. Returns once the core
/// is up.
///
/// # Errors
/// The thread, the CPU or a ring is unavailable. Nothing is left running, except after `StartTimeout`, when the thread
/// is still stuck in the kernel.
pub fn spawn_core<F, Fut, T>(
    spec: CoreSpec,
    socket: PortSocket,
    task: F,
) -> Result<CoreJoin<T>, ExecutorError>
where
    F: FnOnce(CoreIo) -> Fut + Send + 'static,
    Fut: Future<Output = T> + 'static,
    T: Send + 'static,
{
    let core = spec.index;
    let (started, starting) = mpsc::channel();
    let name = format!("{}-{core}", spec.name);
    let run = move || async move {
        let io = open(spec, socket)?;
        let _ = started.send(());
        io::Result::Ok(task(io).await)
    };
    let handle = match offer_to_executor(core, &name, run) {
        Ok(executor) => Handle::Executor(executor),
        Err(run) => {
            let builder = std::thread::Builder::new().name(name);
            let thread = builder.spawn(move || run_without_executor(run()));
            Handle::Thread(thread.map_err(|error| describe(core, error.into()))?)
        }
    };
    let mut steps = (0..START_STEPS).map(|_| starting.recv_timeout(START_DEADLINE / START_STEPS));
    match steps.find(|step| *step != Err(mpsc::RecvTimeoutError::Timeout)) {
        Some(Ok(())) => Ok(CoreJoin { core, handle }),
        None => Err(ExecutorError::StartTimeout { core, waited: START_DEADLINE }),
        Some(Err(_)) => Err(match handle.join() {
            Err(error) => describe(core, error),
            Ok(Err(error)) => ExecutorError::Start { core, reason: error.to_string() },
            Ok(Ok(_)) => ExecutorError::Start { core, reason: "the thread exited during startup".to_owned() },
        }),
    }
}

/// Every executor is unbound, because glommio's own pinning panics if it cannot read the CPU topology in `/sys`.
fn executor_builder(name: &str) -> LocalExecutorBuilder {
    LocalExecutorBuilder::new(Placement::Unbound).name(name).io_memory(IO_MEMORY_BYTES).preempt_timer(PREEMPT)
}

/// Starts an executor and passes `run` to it. Returns `run` if the executor does not start, as happens when other
/// processes of the same user have used up the memlock limit.
fn offer_to_executor<F, Fut, T>(core: u16, name: &str, run: F) -> Result<ExecutorJoinHandle<io::Result<T>>, F>
where
    F: FnOnce() -> Fut + Send + 'static,
    Fut: Future<Output = io::Result<T>> + 'static,
    T: Send + 'static,
{
    if !crate::probe::executor_fits(core) {
        return Err(run);
    }
    // The channel has no buffer, so a send succeeds only once the executor is running.
    let (sender, receiver) = crossbeam::channel::bounded::<F>(0);
    let spawned = executor_builder(name)
        .spawn(move || async move { receiver.recv().map_err(|_| io::ErrorKind::TimedOut)?().await });
    let Ok(executor) = spawned else { return Err(run) };
    let Err(unsent) = sender.send_timeout(run, START_DEADLINE) else { return Ok(executor) };
    // A thread that is stuck in the kernel cannot be joined.
    let error = match unsent.is_disconnected().then(|| executor.join()) {
        Some(Err(error)) => describe(core, error),
        _ => ExecutorError::StartTimeout { core, waited: START_DEADLINE },
    };
    tracing::info!(%error, "no executor; this core runs on a plain thread");
    Err(unsent.into_inner())
}

/// A core's task waits in the kernel and never yields, so one poll runs it to its end.
fn run_without_executor<T>(task: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    futures::FutureExt::now_or_never(task)
        .unwrap_or_else(|| Err(io::Error::other("the task needs an executor")))
}

fn open(spec: CoreSpec, socket: PortSocket) -> io::Result<CoreIo> {
    if let Some(id) = spec.cpu
        && (id >= libc::CPU_SETSIZE as usize || !core_affinity::set_for_current(core_affinity::CoreId { id }))
    {
        return Err(io::Error::other(format!("cannot pin a thread to CPU {id}")));
    }
    let udp = UdpIo::new(socket, spec.pinned_bytes);
    let wait = Wait::new(spec.spin, spec.waker.open_event()?);
    Ok(CoreIo { index: spec.index, udp, clock: spec.clock, waker: spec.waker, wait })
}

fn describe(core: u16, error: GlommioError<()>) -> ExecutorError {
    match error {
        GlommioError::ReactorError(ReactorErrorKind::MemLockLimit(limit_bytes, needed_bytes)) => {
            ExecutorError::MemLock { core, limit_bytes, needed_bytes }
        }
        GlommioError::BuilderError(BuilderErrorKind::ThreadPanic(message)) => {
            ExecutorError::Panicked { core, message }
        }
        other => ExecutorError::Start { core, reason: other.to_string() },
    }
}

fn panic_message(payload: &(dyn Any + Send)) -> String {
    match (payload.downcast_ref::<&str>(), payload.downcast_ref::<String>()) {
        (Some(text), _) => (*text).to_owned(),
        (None, Some(text)) => text.clone(),
        (None, None) => "no message".to_owned(),
    }
}
