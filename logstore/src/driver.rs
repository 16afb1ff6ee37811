//! Passes operations between a disk and an engine or a recovery. Scope: one per engine or recovery.
//! Owns: the operation that did not fit in the disk's queue.
//! Invariants: operations are submitted in the order of their creation; every completion reaches its requester.
//! Not here: when to call it (the core's turn), the disk.

use felix_runtime::clock::Tick;
use felix_runtime::file::{Disk, Done, Full, Op, Token};

use crate::engine::Engine;
use crate::recovery::{Recovered, Recovery, RecoveryError};

/// Connects an engine or a recovery to a disk.
#[derive(Debug, Default)]
pub struct Driver {
    held: Option<(Token, Op)>,
}

impl Driver {
    /// Passes completions to the engine, polls it and submits its operations, until there is no more progress. Returns
    /// the completions whose tokens are not the engine's.
    pub fn turn(&mut self, disk: &mut impl Disk, engine: &mut Engine, now: Tick) -> Vec<Done> {
        let mut others = Vec::new();
        loop {
            while let Some(done) = disk.poll_done() {
                let kept = Done { token: done.token, result: done.result.clone() };
                if !engine.complete(now, done) {
                    others.push(kept);
                }
            }
            engine.poll(now);
            if !self.submit(disk, || engine.poll_op()) {
                return others;
            }
        }
    }

    /// Drives a recovery in the same way. Returns its result once it has finished.
    pub fn recover(
        &mut self,
        disk: &mut impl Disk,
        recovery: &mut Recovery,
    ) -> Option<Result<Recovered, RecoveryError>> {
        loop {
            while let Some(done) = disk.poll_done() {
                recovery.complete(done);
            }
            if let Some(result) = recovery.poll_result() {
                return Some(result);
            }
            if !self.submit(disk, || recovery.poll_op()) {
                return None;
            }
        }
    }

    /// Submits operations until none is left or the disk's queue is full. Returns true if any was accepted.
    fn submit(&mut self, disk: &mut impl Disk, mut next: impl FnMut() -> Option<(Token, Op)>) -> bool {
        let mut any = false;
        while let Some((token, op)) = self.held.take().or_else(&mut next) {
            match disk.submit(token, op) {
                Ok(()) => any = true,
                Err(Full { token, op }) => {
                    self.held = Some((token, op));
                    break;
                }
            }
        }
        any
    }
}
