//! The simulated volumes of one broker, shared by its cores. Scope: one per broker; they outlive the broker's process.
//! Owns: the machine's disks, the core and token behind each disk token, and the undelivered completions.
//! Invariants: a completion goes to the core that submitted the operation, under the token that it chose; nothing
//! completes after a crash.
//! Not here: which operations are submitted, and when crashes happen.

use std::collections::{BTreeMap, VecDeque};

use felix_runtime::clock::Tick;
use felix_runtime::file::{Disk, Done, Full, Op, Token};
use felix_runtime::sim::{SimDisk, SimRng};

/// Multiplexes the cores' operations onto one simulated disk.
pub struct Disks {
    /// The machine's disks, for their faults and contents. Operations go through a `Seat`.
    pub machine: SimDisk,
    submitted: BTreeMap<Token, (usize, Token)>,
    next_token: u64,
    completions: Vec<VecDeque<Done>>,
}

/// One core's handle to the disks.
pub(crate) struct Seat<'a> {
    disks: &'a mut Disks,
    core: usize,
}

impl Disks {
    /// `disk` for `cores` cores.
    pub fn new(disk: SimDisk, cores: usize) -> Disks {
        let completions = std::iter::repeat_with(VecDeque::new).take(cores).collect();
        Disks { machine: disk, submitted: BTreeMap::new(), next_token: 0, completions }
    }

    /// The handle through which a core submits operations and takes completions.
    pub(crate) fn seat(&mut self, core: usize) -> Seat<'_> {
        Seat { disks: self, core }
    }

    /// Runs everything that is due at `now`, and distributes the completions.
    pub fn advance(&mut self, now: Tick) {
        self.machine.advance_to(now);
        while let Some(Done { token, result }) = self.machine.poll_done() {
            if let Some((core, token)) = self.submitted.remove(&token) {
                self.completions[core].push_back(Done { token, result });
            }
        }
    }

    /// Whether a completion is waiting for that core.
    pub(crate) fn has_completion(&self, core: usize) -> bool {
        self.completions.get(core).is_some_and(|completions| !completions.is_empty())
    }

    /// Kills the process. The operations that it has submitted to the kernel still complete.
    pub fn kill(&mut self) {
        self.machine.kill();
        self.forget();
    }

    /// Power is lost and comes back.
    pub(crate) fn lose_power(&mut self, rng: &mut SimRng) {
        self.machine.crash(rng);
        self.forget();
    }

    fn forget(&mut self) {
        self.submitted.clear();
        self.completions.iter_mut().for_each(VecDeque::clear);
    }
}

impl Disk for Seat<'_> {
    fn submit(&mut self, token: Token, op: Op) -> Result<(), Full> {
        let disk_token = Token(self.disks.next_token);
        match self.disks.machine.submit(disk_token, op) {
            Ok(()) => {
                self.disks.next_token += 1;
                self.disks.submitted.insert(disk_token, (self.core, token));
                Ok(())
            }
            Err(Full { op, .. }) => Err(Full { token, op }),
        }
    }

    fn poll_done(&mut self) -> Option<Done> {
        self.disks.completions[self.core].pop_front()
    }

    fn in_flight(&self) -> usize {
        let submitted = self.disks.submitted.values().filter(|(core, _)| *core == self.core).count();
        submitted + self.disks.completions[self.core].len()
    }
}
