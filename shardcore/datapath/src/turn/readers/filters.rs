//! Gives filtered subscriptions their turns to scan. Scope: part of [`Readers`].
//! Invariants: the scans of one turn do a bounded amount of work, because flow control does not slow a filter that matches
//! nothing; a subscription requests pages only as it scans them, so that also paces its reads.
//! Not here: the scan itself (`projection::stream`).

use std::time::Duration;

use super::Readers;
use super::subscriptions::Sub;
use crate::env::Env;
use crate::turn::context::Context;

/// The work of all scans in a turn, and of one before the next has its turn. It is counted in bytes read from a log.
const TURN_WORK: usize = 2 << 20;
const QUANTUM_WORK: usize = 256 << 10;
/// The least that a subscription's turn counts.
const VISIT_WORK: usize = 1 << 10;
/// How often a client gets its position while no record matches.
const REPORT_EVERY: Duration = Duration::from_secs(1);

impl Readers {
    /// Continues the waiting scans in rotation.
    pub(super) fn scan(&mut self, cx: &mut Context) {
        let mut work = 0;
        while work < TURN_WORK
            && let Some(token) = self.scanning.pop_front()
        {
            let Some((_, Sub { cursor: Some(cursor), awaits_scan, .. })) = self.subs.get(token) else {
                continue;
            };
            *awaits_scan = false;
            cursor.allow_scan(QUANTUM_WORK);
            self.write_subscription(token, cx);
            let cursor = self.subs.peek(token).and_then(|sub| sub.cursor.as_ref());
            work += cursor.map_or(QUANTUM_WORK, |cursor| cursor.scan_work().max(VISIT_WORK));
        }
    }

    /// Sends their positions to the clients whose filters have matched nothing for a while.
    pub(super) fn report_positions(&mut self, env: &Env) {
        for (_, (outlet, sub)) in &mut self.subs.0 {
            if env.now >= outlet.wrote_at + REPORT_EVERY
                && outlet.unwritten.is_empty()
                && sub.cursor.as_mut().is_some_and(|cursor| cursor.request_report())
            {
                self.active.push_back(outlet.token);
            }
        }
    }
}
