//! Decides when to restart a server that exited. Sans-io. Scope: per server.
//! Invariants: restarts stop after `ATTEMPTS_MAX` in a row; a server that ran for `SETTLED` restarts at once and resets
//! the count.

use std::time::Duration;

/// A server that ran this long counts as healthy.
const SETTLED: Duration = Duration::from_secs(30);
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
const ATTEMPTS_MAX: u32 = 10;

/// Counts a server's consecutive restarts.
#[derive(Debug, Default)]
pub struct Restarts {
    in_a_row: u32,
}

impl Restarts {
    /// The delay before restarting a server that exited after running for `ran`; `None` to give up.
    pub fn ended(&mut self, ran: Duration) -> Option<Duration> {
        if ran >= SETTLED {
            self.in_a_row = 0;
        }
        let earlier = self.in_a_row;
        self.in_a_row = earlier.saturating_add(1);
        match earlier {
            0 => Some(Duration::ZERO),
            1..ATTEMPTS_MAX => Some((PAUSE_FIRST * (1 << (earlier - 1))).min(PAUSE_MAX)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_restart_is_at_once_later_ones_wait_and_at_last_it_is_given_up() {
        let mut restarts = Restarts::default();
        let pauses: Vec<_> = std::iter::from_fn(|| restarts.ended(Duration::from_secs(1)))
            .map(|pause| pause.as_millis())
            .collect();
        assert_eq!(pauses, [0, 100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000, 5_000]);
    }

    #[test]
    fn a_server_that_ran_for_long_starts_from_the_beginning() {
        let mut restarts = Restarts::default();
        for _ in 0..100 {
            assert_eq!(restarts.ended(SETTLED), Some(Duration::ZERO));
        }
    }
}
