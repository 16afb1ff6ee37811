//! Lets a client with a window of small requests work at the same time as the core. Sans-io. Scope: one per core.
//! Invariants: a core that never waits reads as much as it can; reading is cut short at most once for each wait.
//!
//! If the core replies to a whole window at once, the client sends the next one at once, and each side idles while the
//! other works. So after a wait the core replies to the first requests early. From then on the window travels in parts.

/// The requests of the first turn after a wait. Smaller parts cost more in sends than the overlap gains.
const FIRST_REQUESTS: u64 = 32;
/// Larger requests arrive in several trains anyway.
const REQUEST_BYTES_MAX: usize = 1_024;

/// Decides when a turn stops reading early.
#[derive(Debug, Default)]
pub struct Overlap {
    has_waited: bool,
    /// The mean size of the last turn's requests, if they were small and many, and were answered in that turn.
    request_bytes: Option<usize>,
}

impl Overlap {
    /// The core has had nothing to do.
    pub fn note_wait(&mut self) {
        self.has_waited = true;
    }

    /// The most bytes that this turn should read from clients, if it should stop early.
    pub fn take_limit(&mut self) -> Option<usize> {
        let request_bytes = self.request_bytes.filter(|_| std::mem::take(&mut self.has_waited))?;
        // The extra half lets a turn with exactly that many requests find the end of its stream.
        Some(FIRST_REQUESTS as usize * request_bytes + request_bytes / 2)
    }

    /// Notes what a turn has read. Splitting requests that wait for a disk would only cost more writes.
    pub fn note_turn(&mut self, requests: u64, bytes: usize, are_done: bool) {
        if let Some(mean) = bytes.checked_div(requests as usize) {
            let applies = are_done && requests >= FIRST_REQUESTS / 2 && mean <= REQUEST_BYTES_MAX;
            *self = Overlap { has_waited: false, request_bytes: applies.then_some(mean) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_turn_after_a_wait_is_short_and_only_for_many_small_requests_that_need_no_disk() {
        for (requests, bytes, are_done, limit) in [
            (64, 64 * 300, true, Some(32 * 300 + 150)),
            (64, 64 * 300, false, None),
            (64, 64 * 2_000, true, None),
            (1, 300, true, None),
        ] {
            let mut overlap = Overlap::default();
            overlap.note_turn(requests, bytes, are_done);
            assert_eq!(overlap.take_limit(), None, "the core is busy");
            overlap.note_turn(0, 0, true);
            overlap.note_wait();
            assert_eq!([overlap.take_limit(), overlap.take_limit()], [limit, None]);
        }
    }
}
