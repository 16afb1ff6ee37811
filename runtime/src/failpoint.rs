//! Named points at which a test can kill this process. Scope: per process; compiled only with debug assertions.
//! Owns: the armed failpoint, its hit count and the current phase.
//! Invariants: without `FELIX_FAILPOINT` nothing happens; with `FELIX_FAILPOINT=NAME:N` the process dies of SIGKILL,
//! running no further code, the N-th time a thread reaches NAME. With `FELIX_FAILPOINT=list` each name is printed to
//! standard error when it is first reached.
//! Not here: the names of disk operations (`file::watch`).

/// What the process is doing. It is the first part of every failpoint name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Recovery,
    Run,
    Stop,
}

#[cfg(debug_assertions)]
pub(crate) use armed::is_armed;
#[cfg(debug_assertions)]
pub use armed::{enter, hit};

/// Sets the current phase.
#[cfg(not(debug_assertions))]
#[inline]
pub fn enter(_phase: Phase) {}

/// A thread has reached `place`.
#[cfg(not(debug_assertions))]
#[inline]
pub fn hit(_place: &str) {}

/// Whether a test has armed a failpoint.
#[cfg(not(debug_assertions))]
#[inline]
pub(crate) fn is_armed() -> bool {
    false
}

/// Milliseconds that a test adds to this process's wall clock, from the file named by `FELIX_FAILPOINT_CLOCK`.
#[inline]
pub(crate) fn clock_offset_ms() -> i64 {
    static FILE: std::sync::OnceLock<Option<std::ffi::OsString>> = std::sync::OnceLock::new();
    if !cfg!(debug_assertions) {
        return 0;
    }
    let file = FILE.get_or_init(|| std::env::var_os("FELIX_FAILPOINT_CLOCK")).as_ref();
    file.and_then(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok()).unwrap_or(0)
}

#[cfg(debug_assertions)]
mod armed {
    use std::collections::BTreeSet;
    use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
    use std::sync::{Mutex, OnceLock};

    use super::Phase;

    const ENV: &str = "FELIX_FAILPOINT";

    enum Armed {
        Never,
        /// Prints names and kills nothing. Locked because any thread may reach a failpoint first; release builds do not
        /// include it.
        List(Mutex<BTreeSet<String>>),
        At {
            name: String,
            /// Hits left until the process is killed.
            left: AtomicU64,
        },
    }

    // Global, because a failpoint applies to the whole process.
    static ARMED: OnceLock<Armed> = OnceLock::new();
    static PHASE: AtomicU8 = AtomicU8::new(0);

    fn armed() -> &'static Armed {
        ARMED.get_or_init(|| parse(std::env::var(ENV).ok().as_deref()))
    }

    fn parse(text: Option<&str>) -> Armed {
        match text {
            None => Armed::Never,
            Some("list") => Armed::List(Mutex::default()),
            Some(text) => {
                let (name, times) = text.rsplit_once(':').unwrap_or((text, "1"));
                let times = times.parse().unwrap_or(1);
                Armed::At { name: name.to_owned(), left: AtomicU64::new(times) }
            }
        }
    }

    /// Sets the current phase.
    pub fn enter(phase: Phase) {
        PHASE.store(phase as u8, Ordering::Relaxed);
    }

    /// Whether any failpoint is armed.
    pub(crate) fn is_armed() -> bool {
        !matches!(armed(), Armed::Never)
    }

    /// A thread has reached `place`.
    pub fn hit(place: &str) {
        let phase = match PHASE.load(Ordering::Relaxed) {
            0 => "recovery",
            1 => "run",
            _ => "stop",
        };
        match armed() {
            Armed::Never => {}
            Armed::List(seen) => {
                let name = format!("{phase}.{place}");
                let mut seen = seen.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
                if !seen.contains(&name) {
                    eprintln!("failpoint {name}");
                    seen.insert(name);
                }
            }
            Armed::At { name, left } => {
                let same = name.strip_prefix(phase).and_then(|rest| rest.strip_prefix('.')) == Some(place);
                if same && left.fetch_sub(1, Ordering::Relaxed) == 1 {
                    die();
                }
            }
        }
    }

    fn die() -> ! {
        // SAFETY: no memory is involved; the signal cannot be handled.
        unsafe { libc::kill(libc::getpid(), libc::SIGKILL) };
        // The signal may reach another thread first, so stop this thread here.
        loop {
            std::hint::spin_loop();
        }
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn a_place_is_named_with_how_often_it_is_passed() {
            let at = |text| match parse(Some(text)) {
                Armed::At { name, left } => (name, left.into_inner()),
                _ => panic!("{text} is a place"),
            };
            assert_eq!(at("run.before.sync.shards:3"), ("run.before.sync.shards".to_owned(), 3));
            assert_eq!(at("stop.turn"), ("stop.turn".to_owned(), 1));
            assert!(matches!(parse(None), Armed::Never) && matches!(parse(Some("list")), Armed::List(_)));
        }
    }
}
