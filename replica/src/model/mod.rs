//! Runs real replicas over abstract logs and links. One seed determines the cluster, the schedule and the faults.
//! This file is the replicas' host; `schedule` chooses what happens, `control` assigns, and `oracle` checks the results.

mod control;
mod disk;
mod oracle;
mod schedule;
mod tests;

use std::collections::VecDeque;

use felix_runtime::clock::Tick;
use felix_runtime::sim::SimRng;
use felix_wire::id::{Generation, NodeId, Offset};

use crate::{
    Assignment, Batch, Body, Content, DiskOp, Halt, LOGS, Message, Output, Read, Replica, ReplicaId, Voter,
};
use disk::{Disk, Log};
use oracle::{Oracle, Verdict, require};

struct Node {
    replica: Replica,
    disk: Disk,
    process: Process,
}

/// What a restart forgets.
#[derive(Default)]
struct Process {
    id: u64,
    /// The newest term that it was assigned.
    term: Generation,
    /// The voters of the newest assignment that it knows, and that assignment's revision.
    voters: (u64, Vec<Voter>),
    released: [Offset; LOGS],
    applied: [Offset; LOGS],
    pages: VecDeque<Read>,
    /// Confirmation rounds of reads, and whether each read was current.
    reads: Vec<(u64, bool)>,
    /// What a majority must have synced before the requested trim.
    barriers: [Offset; LOGS],
    halted: bool,
    resigned: bool,
    paused: bool,
    disk_stalled: bool,
}

/// One direction of a connection.
#[derive(Clone, Default)]
struct Link {
    queue: VecDeque<Message>,
    blocked: bool,
    /// It drops messages until its sender notices.
    failed: bool,
}

struct TestCluster {
    rng: SimRng,
    now: Tick,
    /// Settled writes survive a power loss, as with `on_commit`.
    durable: bool,
    power_lost: bool,
    /// Every node, with its first replica.
    voters: Vec<Voter>,
    nodes: Vec<Node>,
    /// By sender and receiver.
    links: Vec<Vec<Link>>,
    assignments: Vec<Assignment>,
    /// The newest assignment may be from before a voter change that has completed, so it cannot be reverted.
    restored: bool,
    /// An older image of each node's disk.
    images: Vec<Option<Disk>>,
    /// Nodes that did not vote when voters lost power, so they may hold committed records that are gone.
    outlived: Vec<bool>,
    /// Such a node has halted. Rebuilding it is the control plane's job.
    needs_rebuild: bool,
    /// The newest term that has served.
    serving_term: Generation,
    oracles: [Oracle; LOGS],
    served: usize,
    confirmed: usize,
    released: usize,
    changes: usize,
    handovers: usize,
    trace: bool,
}

impl TestCluster {
    fn new(rng: SimRng, count: usize, durable: bool) -> TestCluster {
        let voter =
            |index| Voter { node: NodeId::new(&format!("n{index}")).unwrap(), replica: ReplicaId(index) };
        let voters: Vec<Voter> = (0..count as u64).map(voter).collect();
        let node = |voter: &Voter| {
            let disk = Disk::new(voter.replica);
            let process = Process { id: voter.replica.0, ..Process::default() };
            Node { replica: recover(voter, process.id, &disk), disk, process }
        };
        TestCluster {
            rng,
            now: Tick::ZERO,
            durable,
            power_lost: false,
            nodes: voters.iter().map(node).collect(),
            voters,
            links: vec![vec![Link::default(); count]; count],
            assignments: Vec::new(),
            restored: false,
            images: vec![None; count],
            outlived: vec![false; count],
            needs_rebuild: false,
            serving_term: Generation(0),
            oracles: Default::default(),
            served: 0,
            confirmed: 0,
            released: 0,
            changes: 0,
            handovers: 0,
            trace: std::env::var_os("SEED").is_some(),
        }
    }

    fn index(&self, node: &NodeId) -> usize {
        self.voters.iter().position(|voter| voter.node == *node).unwrap()
    }

    /// Gives a node the assignment that is `age` revisions old.
    fn assign(&mut self, at: usize, age: usize) {
        let Some(assignment) = self.assignments.iter().nth_back(age) else { return };
        let node = &mut self.nodes[at];
        node.process.term = node.process.term.max(assignment.ballot.term);
        if assignment.revision >= node.process.voters.0 {
            node.process.voters = (assignment.revision, assignment.voters.clone());
        }
        node.replica.assign(assignment.clone());
    }

    fn restart(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.disk.kill();
        node.process = Process { id: self.rng.next_u64(), ..Process::default() };
        node.replica = recover(&self.voters[at], node.process.id, &node.disk);
        (0..self.nodes.len()).for_each(|other| self.fail_link(at, other));
        self.excuse_power_losses();
    }

    fn excuse_power_losses(&mut self) {
        for at in 0..self.nodes.len() {
            self.outlived[at] |= self.power_lost && !self.is_voter(at);
        }
        for log in (0..LOGS).filter(|_| self.power_lost) {
            let voters = (0..self.nodes.len()).filter(|at| self.is_voter(*at));
            let logs: Vec<&Log> = voters.map(|at| &self.nodes[at].disk.current[log]).collect();
            self.oracles[log].power_lost(&logs);
        }
    }

    /// Messages from `at` that are in flight may still arrive.
    fn fail_link(&mut self, at: usize, other: usize) {
        self.links[other][at].queue.clear();
        self.links[other][at].failed = true;
        self.links[at][other].failed = true;
    }

    /// Delivers one message or, on a failed link, reconnects. Returns whether anything happened.
    fn deliver(&mut self, from: usize, to: usize) -> bool {
        let link = &mut self.links[from][to];
        if link.blocked {
            return false;
        }
        if let Some(message) = link.queue.pop_front() {
            self.nodes[to].replica.receive(&self.voters[from].node, message);
        } else if link.failed {
            for (one, other) in [(from, to), (to, from)] {
                self.links[one][other].queue.clear();
                self.links[one][other].failed = false;
                self.nodes[one].replica.link_failed(&self.voters[other].node);
            }
        } else {
            return false;
        }
        true
    }

    fn complete_disk(&mut self, at: usize) -> bool {
        let Node { replica, disk, process } = &mut self.nodes[at];
        match (!process.disk_stalled).then(|| disk.complete()).flatten() {
            Some(DiskOp::Append { log, batch }) => replica.settled(log, batch.offsets.end),
            Some(DiskOp::Sync(_)) => replica.synced(),
            Some(_) => {}
            None => return false,
        }
        true
    }

    fn complete_read(&mut self, at: usize) -> bool {
        let Node { replica, disk, process } = &mut self.nodes[at];
        let Some(read) = process.pages.pop_front() else { return false };
        let log = &disk.current[read.log];
        let count = if read.from < log.start.end { 0 } else { 1 << self.rng.below(4) };
        replica.page_read(&read, log.since(read.from).iter().take(count).cloned().collect());
        true
    }

    fn write(&mut self, at: usize, log: usize) -> Verdict {
        let Node { replica, disk, process } = &mut self.nodes[at];
        let base = disk.current[log].last().end;
        let content = Content::Records(self.rng.next_u64().to_le_bytes().to_vec().into());
        let batch =
            Batch { term: process.term, offsets: base..Offset(base.0 + 1 + self.rng.below(3)), content };
        replica.appended(log, &batch);
        self.carry_out(at, Output::Disk(DiskOp::Append { log, batch }))
    }

    fn read(&mut self, at: usize, log: usize) {
        let Node { replica, process, .. } = &mut self.nodes[at];
        let current = replica.visible(log) >= self.oracles[log].end();
        process.reads.extend(replica.confirm(0).map(|round| (round, current)));
    }

    fn trim(&mut self, at: usize, log: usize) {
        let Node { replica, disk, process } = &mut self.nodes[at];
        let batches = &disk.current[log].batches;
        if let Some(batch) = batches.get(self.rng.below(batches.len() as u64 + 1) as usize)
            && replica.trim(log, batch.offsets.end)
        {
            process.barriers[log] = replica.committed(log);
        }
    }

    /// Ends a node's turn, and returns whether it produced anything.
    fn poll(&mut self, at: usize) -> Result<bool, &'static str> {
        let outputs: Vec<Output> = self.nodes[at].replica.poll(self.now).collect();
        let any = !outputs.is_empty();
        outputs.into_iter().try_for_each(|output| self.carry_out(at, output))?;
        Ok(any)
    }

    fn carry_out(&mut self, at: usize, output: Output) -> Verdict {
        if self.trace {
            println!("n{at}: {output:?}");
        }
        let Node { replica, disk, process } = &mut self.nodes[at];
        match output {
            Output::Send { to, message } => {
                let promises = matches!(message.body, Body::Vote(_) | Body::Ack(_));
                require(
                    !promises || message.session.ballot == disk.state.ballot,
                    "a vote or ack lacks its stored ballot",
                )?;
                let to = self.index(&to);
                let link = &mut self.links[at][to];
                link.queue.extend((!link.failed).then_some(message));
            }
            Output::Disk(op) => {
                self.check_change(at, &op)?;
                self.nodes[at].disk.submit(op);
            }
            Output::Read(read) => process.pages.push_back(read),
            Output::Committed { log, end } => {
                let from = std::mem::replace(&mut process.applied[log], end);
                self.oracles[log].committed(&disk.written[log], from..end, disk.state.ballot.term)?;
            }
            Output::Released { log, end } => {
                require(process.term == self.serving_term, "a deposed leader acknowledged a write")?;
                let from = std::mem::replace(&mut process.released[log], end).max(process.applied[log]);
                self.oracles[log].released(&disk.written[log], from..end, process.term)?;
                self.released += 1;
            }
            Output::Confirmed { round } => {
                for (_, current) in process.reads.extract_if(.., |(needed, _)| *needed <= round) {
                    require(current, "a stale read was confirmed")?;
                    self.confirmed += 1;
                }
            }
            Output::Serving => {
                self.served += 1;
                self.serving_term = self.serving_term.max(process.term);
                for (log, oracle) in self.oracles.iter().enumerate() {
                    oracle.serving(&disk.written[log], replica.committed(log), process.term)?;
                }
            }
            Output::NotServing => (process.reads, process.barriers, process.released) = Default::default(),
            Output::Resign => process.resigned = true,
            Output::PowerLost => require(self.power_lost, "a power loss was reported without one")?,
            Output::Halted(Halt::DiskFailed) => process.halted = true,
            Output::Halted(Halt::Diverged) => {
                require(self.outlived[at], "a replica diverged")?;
                self.needs_rebuild = true;
            }
        }
        Ok(())
    }

    fn check_change(&mut self, at: usize, op: &DiskOp) -> Verdict {
        let Node { replica, disk, process } = &self.nodes[at];
        require(!process.halted, "a halted replica wrote")?;
        match *op {
            DiskOp::Append { log, ref batch } => self.oracles[log].appended(&disk.current[log], batch),
            DiskOp::Trim { log, start } => {
                require(start.end <= replica.committed(log), "a trim passed the commit offset")?;
                let synced = |log: &Log| log.synced.max(log.start.end);
                let holds = |voter: &&Voter| {
                    let disk = &self.nodes[self.index(&voter.node)].disk;
                    disk.state.replica != voter.replica || synced(&disk.written[log]) >= process.barriers[log]
                };
                let voters = &process.voters.1;
                require(2 * voters.iter().filter(holds).count() > voters.len(), "a trim preceded its barrier")
            }
            _ => Ok(()),
        }
    }
}

fn recover(voter: &Voter, process: u64, disk: &Disk) -> Replica {
    Replica::new(voter.node.clone(), process, disk.state, disk.written.each_ref().map(Log::history))
}
