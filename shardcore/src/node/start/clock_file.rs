//! Saves the steady clock, so that TTLs and retention ages survive a clock step followed by a restart.
//!
//! The file is one sector, overwritten in place, so an update is atomic and needs no free space. It is optional: without
//! it, steady time starts at the wall clock's time.
//!
//! Each save also probes the drive, so a dead drive is noticed even if its logs are idle.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::time::Duration;

use felix_runtime::clock::{Clock, Timeline};

use crate::node::storage::DriveProbes;

const NAME: &str = ".felix-clock";
const FILE_BYTES: usize = 512;
const POLL: Duration = Duration::from_millis(250);
const SAVE_EVERY_MS: u64 = 5_000;
/// How far ahead the saved floor is: past the next save, so that no value expires beyond it.
const FLOOR_AHEAD_MS: u64 = SAVE_EVERY_MS + 1_000;

/// The process's timeline and its copies on disk.
pub(crate) struct ClockFile {
    paths: Vec<PathBuf>,
    boot_id: u128,
    clock: Clock,
    timeline: Timeline,
    saved_ms: u64,
    failing: bool,
    probes: DriveProbes,
}

impl ClockFile {
    /// Resumes the timeline saved in `directories`, and keeps saving it there until the process exits.
    pub(crate) fn start(
        directories: &[PathBuf],
        boot_id: [u8; 16],
        clock: Clock,
    ) -> io::Result<(Timeline, DriveProbes)> {
        let paths: Vec<_> = directories.iter().map(|directory| directory.join(NAME)).collect();
        let (boot_id, now) = (u128::from_be_bytes(boot_id), clock.reading());
        let resume = |path: &PathBuf| {
            let resumed = Timeline::resume(&felix_wire::text::read_text(path).ok()?, boot_id, now);
            if resumed.is_none() {
                tracing::warn!(path = %path.display(), "ignoring a malformed clock file");
            }
            resumed
        };
        let timeline = paths.iter().find_map(resume).unwrap_or_else(|| Timeline::new(now));
        let probes = DriveProbes::new(paths.len());
        let mut file = ClockFile {
            paths,
            boot_id,
            clock,
            timeline: timeline.clone(),
            saved_ms: 0,
            failing: false,
            probes: probes.clone(),
        };
        file.poll();
        std::thread::Builder::new().name("felix-clock".to_owned()).spawn(move || {
            loop {
                std::thread::sleep(POLL);
                file.poll();
            }
        })?;
        Ok((timeline, probes))
    }

    fn poll(&mut self) {
        let (skew_ms, now) = (self.timeline.skew_ms(), self.clock.reading());
        self.timeline.observe(now);
        let step_ms = skew_ms.saturating_sub(self.timeline.skew_ms());
        let steady_ms = self.timeline.steady_ms(now.wall_ms);
        if step_ms != 0 {
            tracing::warn!(
                step_ms,
                "the system clock stepped; TTLs and retention keep counting elapsed time"
            );
        } else if steady_ms.saturating_sub(self.saved_ms) < SAVE_EVERY_MS {
            return;
        }
        self.saved_ms = steady_ms;
        self.save(&self.timeline.checkpoint(self.boot_id, now, steady_ms.saturating_add(FLOOR_AHEAD_MS)));
    }

    fn save(&mut self, checkpoint: &str) {
        let sector = format!("{checkpoint:width$}\n", width = FILE_BYTES - 1);
        let mut options = OpenOptions::new();
        options
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .custom_flags(libc::O_DSYNC | libc::O_NOFOLLOW);
        let reported = std::mem::take(&mut self.failing);
        for (volume, path) in self.paths.iter().enumerate() {
            let written = options.open(path).and_then(|file| file.write_all_at(sector.as_bytes(), 0));
            self.probes.record(volume, written.as_ref().err());
            if let Err(error) = written {
                self.failing = true;
                if !reported {
                    tracing::warn!(path = %path.display(), %error, "cannot save the clock file; retrying");
                }
            }
        }
    }
}
