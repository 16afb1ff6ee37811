//! Chooses the work and the faults of a seed, then heals the cluster and checks that it recovers.

use std::time::Duration;

use felix_runtime::sim::SimRng;

use super::TestCluster;
use super::disk::Disk;
use super::oracle::{Verdict, require};
use crate::leader::COMMIT_DELAY;
use crate::lease::TAKEOVER_WAIT;
use crate::planted::Defect;
use crate::{Halt, LOGS, ReplicaId, Takeover};

const STEPS: usize = 6_000;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Appoint,
    /// Cuts the leader off and appoints another node.
    Failover,
    Heal,
    Kill,
    PowerLoss,
    Blackout,
    Wipe,
    FailDisk,
    StallDisk,
    Pause,
    FailLink,
    BlockLink,
    FillQueue,
    Congest,
    ChangeVoters,
    RevertChange,
    HandOver,
    SwitchConsistency,
    /// Saves an image of a disk, or goes back to the saved one.
    RollBack,
    RestoreCatalog,
}

/// Runs one seed.
pub(crate) fn run(seed: u64) -> Result<TestCluster, &'static str> {
    use Fault::*;
    let mut rng = SimRng::new(seed);
    let count = [1, 2, 3, 3, 3, 3, 3, 3, 3, 4, 5, 5][rng.below(12) as usize];
    let mut cluster = TestCluster::new(rng.fork(), count, rng.below(3) == 0);
    // Each seed leaves some faults out, so that the others combine more deeply.
    let mut faults = vec![
        Kill, PowerLoss, Blackout, Wipe, FailDisk, StallDisk, Pause, FailLink, BlockLink, FillQueue, Congest,
    ];
    let operated = seed.is_multiple_of(2);
    if operated {
        faults.extend([
            ChangeVoters,
            ChangeVoters,
            RevertChange,
            HandOver,
            SwitchConsistency,
            RollBack,
            RestoreCatalog,
        ]);
    }
    faults.retain(|_| rng.below(5) < 2);
    faults.extend([Appoint, Failover, Failover, Heal]);
    let (calm, busy, trims) = (20 << rng.below(4), 2 << rng.below(4), rng.below(2) == 0);
    cluster.appoint(0);
    if operated && rng.below(2) == 0 {
        cluster.switch_consistency();
    }
    for _ in 0..STEPS {
        cluster.now += rng.duration(Duration::from_millis(40));
        let (at, log) = (cluster.pick(), usize::from(rng.below(4) == 0));
        if rng.below(calm) == 0 {
            cluster.inject(faults[rng.below(faults.len() as u64) as usize], at);
        } else if cluster.nodes[at].process.paused {
            continue;
        } else if cluster.nodes[at].replica.is_serving() && rng.below(busy) == 0 {
            match rng.below(12) {
                0 if trims => cluster.trim(at, log),
                0..4 => cluster.read(at, log),
                _ => cluster.write(at, log)?,
            }
            // A request from another core precedes the other inputs of its turn.
            if seed % 3 == 1 {
                cluster.give_inputs(at);
            }
        } else {
            cluster.give_inputs(at);
        }
        cluster.poll(at)?;
        if operated && rng.below(2) == 0 {
            cluster.take_report(at);
        }
    }
    let recovered = cluster.recover();
    if !cluster.needs_rebuild {
        recovered?;
    }
    Ok(cluster)
}

impl TestCluster {
    pub(super) fn pick(&mut self) -> usize {
        self.rng.below(self.nodes.len() as u64) as usize
    }

    fn give_inputs(&mut self, at: usize) {
        for _ in 0..=self.rng.below(8) {
            let (from, age) = (self.pick(), self.rng.below(8).saturating_sub(5));
            match self.rng.below(10) {
                // A leader that is cut off does not hear from the control plane either.
                0 if !self.links[at][at].blocked => self.assign(at, age as usize),
                1 => _ = self.complete_read(at),
                2..4 => _ = self.complete_disk(at),
                _ => _ = self.deliver(from, at),
            }
        }
    }

    fn inject(&mut self, fault: Fault, at: usize) {
        let (other, all) = (self.pick(), 0..self.nodes.len());
        if self.trace {
            println!("== {fault:?} n{at} (other: n{other})");
        }
        match fault {
            Fault::Appoint => self.appoint(at),
            Fault::Failover => {
                self.heal();
                self.isolate(self.leader());
                self.appoint(at);
            }
            Fault::Heal => self.heal(),
            Fault::Kill => self.restart(at),
            Fault::PowerLoss => self.lose_power(at),
            Fault::Blackout => {
                all.filter(|node| *node != other).for_each(|node| self.lose_power(node));
                self.appoint(at);
            }
            Fault::Wipe => {
                if self.can_lose(at) {
                    self.nodes[at].disk = Disk::new(ReplicaId(self.rng.next_u64()));
                    self.restart(at);
                }
            }
            Fault::RollBack => self.roll_back(at),
            Fault::ChangeVoters => self.change_voters(),
            Fault::RevertChange => self.revert_change(),
            Fault::HandOver => self.set_successor(at),
            Fault::SwitchConsistency => self.switch_consistency(),
            Fault::RestoreCatalog => self.restore_catalog(at),
            Fault::FailDisk => self.nodes[at].replica.halt(Halt::DiskFailed),
            Fault::StallDisk => self.nodes[at].process.disk_stalled = true,
            Fault::FillQueue => self.nodes[at].replica.set_full(self.rng.below(2) == 0),
            Fault::Congest => self
                .nodes
                .iter_mut()
                .for_each(|node| node.replica.stop_shipping(&self.voters[at].node, other % LOGS)),
            Fault::Pause => self.nodes[at].process.paused = true,
            Fault::FailLink => self.fail_link(at, other),
            Fault::BlockLink => self.links[at][other].blocked = true,
        }
    }

    fn roll_back(&mut self, at: usize) {
        let Some(mut image) = self.images[at].take() else {
            return self.images[at] = Some(self.nodes[at].disk.clone());
        };
        if self.can_lose(at) {
            if !Defect::RollbackKeepsId.planted() {
                image.state.replica = ReplicaId(self.rng.next_u64());
            }
            self.nodes[at].disk = image;
            self.restart(at);
        }
    }

    fn lose_power(&mut self, at: usize) {
        if !self.durable {
            self.power_lost = true;
            self.nodes[at].disk.lose_power(&mut self.rng);
        }
        self.restart(at);
    }

    pub(super) fn isolate(&mut self, at: usize) {
        for other in 0..self.nodes.len() {
            self.links[at][other].blocked = true;
            self.links[other][at].blocked = true;
            if self.rng.below(2) == 0 {
                self.fail_link(other, at);
            }
        }
    }

    pub(super) fn heal(&mut self) {
        self.links.iter_mut().flatten().for_each(|link| link.blocked = false);
        for at in 0..self.nodes.len() {
            self.nodes[at].replica.set_full(false);
            let process = &mut self.nodes[at].process;
            (process.paused, process.disk_stalled) = (false, false);
            if process.halted {
                self.restart(at);
            }
        }
    }

    /// Runs until nothing is left to do. No time passes, so recovery cannot depend on a timer.
    pub(super) fn settle(&mut self) -> Verdict {
        for _ in 0..10_000 {
            let mut active = false;
            for at in 0..self.nodes.len() {
                self.assign(at, 0);
                active |= self.complete_read(at) | self.complete_disk(at);
                (0..self.nodes.len()).for_each(|from| active |= self.deliver(from, at));
                active |= self.poll(at)?;
            }
            if !active {
                return Ok(());
            }
        }
        Err("the cluster never becomes idle")
    }

    /// Any intact majority must serve, and after that all replicas must agree.
    fn recover(&mut self) -> Verdict {
        self.heal();
        self.revert_change();
        if self.restored {
            return self.settle();
        }
        let (count, mut leader, absent) = (self.nodes.len(), self.leader(), self.pick());
        let voters = self.current().voters.len();
        if !self.is_voter(leader) || self.current().ballot.process != self.nodes[leader].process.id {
            leader = (0..count).find(|at| self.is_voter(*at)).unwrap();
            self.appoint(leader);
        }
        let intact: Vec<usize> =
            (0..count).filter(|at| self.is_voter(*at) && self.nodes[*at].disk.state.intact).collect();
        if absent != leader && 2 * intact.iter().filter(|at| **at != absent).count() > voters {
            self.isolate(absent);
            self.nodes[leader].replica.link_failed(&self.voters[absent].node);
        } else if 2 * intact.len() <= voters && (0..count).filter(|at| self.is_voter(*at)).count() < voters {
            // A wiped voter and a power loss together need an operator.
            return self.settle();
        }
        self.settle()?;
        if self.current().takeover != Takeover::Normal {
            self.now += TAKEOVER_WAIT;
            self.settle()?;
        }
        require(self.nodes[leader].replica.is_serving(), "a majority does not serve")?;
        (0..LOGS).try_for_each(|log| self.write(leader, log))?;
        self.heal();
        self.settle()?;
        self.now += COMMIT_DELAY;
        self.settle()?;
        for node in &self.nodes {
            require(
                node.disk.state.intact && node.replica.next_timeout().is_none(),
                "a replica has not recovered",
            )?;
            for (log, expected) in self.nodes[leader].disk.written.iter().enumerate() {
                let found = &node.disk.written[log];
                let complete =
                    node.replica.committed(log) == expected.last().end && found.start >= expected.start;
                require(
                    complete && found.batches == expected.since(found.start.end),
                    "replicas disagree after healing",
                )?;
            }
        }
        Ok(())
    }
}
