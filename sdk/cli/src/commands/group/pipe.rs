//! Finds out whether the reader of standard output has taken what was written. Scope: per command.
//! Only Linux reports that to a writer, and only for a pipe. Any other output has taken a record once it is flushed.

use std::io;
use std::time::{Duration, Instant};

use felix_sdk_tools::output::is_output_closed;

/// A pipe has no event for becoming empty. A reader that waits for input empties it within about this time.
const SPIN: Duration = Duration::from_micros(50);
const PAUSE_MAX: Duration = Duration::from_millis(10);

/// Standard output, if it is a pipe.
#[derive(Clone, Copy)]
pub struct Pipe(());

impl Pipe {
    #[cfg(target_os = "linux")]
    pub fn of_output() -> Option<Pipe> {
        use rustix::fs::{FileType, fstat};
        (FileType::from_raw_mode(fstat(io::stdout()).ok()?.st_mode) == FileType::Fifo).then_some(Pipe(()))
    }

    #[cfg(not(target_os = "linux"))]
    pub fn of_output() -> Option<Pipe> {
        None
    }

    /// Blocks until the pipe is empty, or until the deadline. Returns whether it is empty.
    ///
    /// # Errors `BrokenPipe` if the reader has left without taking everything.
    pub fn wait_until_empty(self, deadline: Instant) -> io::Result<bool> {
        let began = Instant::now();
        loop {
            // In this order, because a reader may take the last bytes and leave between the two calls.
            let is_closed = is_output_closed();
            #[cfg(target_os = "linux")]
            if rustix::io::ioctl_fionread(io::stdout())? == 0 {
                return Ok(true);
            }
            if is_closed {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            let now = Instant::now();
            if now >= deadline {
                return Ok(false);
            }
            if now - began > SPIN {
                std::thread::sleep(((now - began) / 4).min(PAUSE_MAX));
            }
        }
    }
}
