//! One simulation: brokers and their clients on one network, in virtual time. Owns the network and the phases of a run.
//! Invariants: everything follows from the seeds; a run ends, because faults stop at `heal_at` and every wait has a deadline.
//! Not here: each broker's workload, faults and checks (`scenario`).

use std::time::{Duration, Instant};

use felix_runtime::clock::Tick;
use felix_runtime::sim::SimNet;

use crate::broker::Machine;
use crate::plan::Plan;
use crate::scenario::{DOWN, Scenario};

/// After the network has healed, everything must be done within this.
const DEADLINE: Duration = Duration::from_secs(30);
/// How often to check whether everything is done.
const LOOK: Duration = Duration::from_millis(100);
/// Idle timeouts are over after this.
const COOL_DOWN: Duration = Duration::from_secs(24);
/// A closed connection drains for three probe timeouts, which is up to nine times its first round trip. Pauses and lost
/// handshake packets can stretch that round trip to the idle timeout of 10 s.
const DRAIN_MAX: Duration = Duration::from_secs(96);
/// How long shards may still refuse writes after faults have healed or a process has started.
const HEALING: Duration = Duration::from_secs(2);

/// Totals over all brokers of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub hash: u64,
    pub happened: u64,
    pub acked: u64,
    pub refused: u64,
    pub delivered: u64,
    pub core_moves: u64,
    pub volume_moves: u64,
    pub growth_steps: u64,
    pub proven_unstored: u64,
    /// Named counts of what the run exercised.
    pub met: Vec<(&'static str, u64)>,
}

/// What went wrong and what came before.
#[derive(Clone, Debug, thiserror::Error)]
#[error("seed {seed} at {at}: {what}")]
pub struct Failure {
    pub seed: u64,
    pub at: Tick,
    pub what: String,
    pub last: Vec<String>,
}

/// Brokers and their clients on one network.
pub struct World {
    pub scenarios: Vec<Scenario>,
    now: Tick,
    net: SimNet,
}

impl World {
    /// A world with one broker.
    pub fn new(plan: Plan) -> World {
        World::with_plans([plan])
    }

    /// A world with one broker or cluster per plan, and 1 to 256 brokers in all. Failures name the first plan's seed.
    pub fn with_plans(plans: impl IntoIterator<Item = Plan>) -> World {
        let zero = Instant::now();
        let mut next = 0;
        let start = |plan: Plan| {
            next += usize::from(plan.brokers);
            let last = u8::try_from(next - 1).expect("at most 256 brokers");
            let index = last - (plan.brokers - 1);
            Scenario::new(plan, Machine { index, zero, is_clone: false })
        };
        let mut scenarios: Vec<_> = plans.into_iter().map(start).collect();
        let net = SimNet::new(scenarios[0].shared.rng.next_u64(), scenarios[0].plan.faults);
        World { scenarios, now: Tick::ZERO, net }
    }

    /// Keeps every line for a failure.
    #[must_use]
    pub fn keeping_all(mut self) -> World {
        self.scenarios.iter_mut().for_each(|scenario| scenario.shared.trace.keep = usize::MAX);
        self
    }

    /// Runs every plan to its end.
    ///
    /// # Errors
    /// The first violated guarantee.
    pub fn run(mut self) -> Result<Report, Failure> {
        let mut order: Vec<_> = (0..self.scenarios.len()).collect();
        order.sort_by_key(|index| self.scenarios[*index].plan.heal_at);
        for index in order {
            self.until(self.scenarios[index].plan.heal_at.max(self.now))?;
            self.scenarios[index].heal();
        }
        if self.scenarios.iter().any(|scenario| scenario.plan.storage.is_some()) {
            self.until(self.now + HEALING)?;
        }
        if self.probe()? {
            self.check_and_close()?;
        } else {
            self.each(|scenario, _| scenario.check_safety())?;
        }
        let mut report = Report::default();
        self.scenarios.iter().for_each(|scenario| scenario.add_to(&mut report));
        Ok(report)
    }

    /// Lets the clients finish, then writes to and reads every shard. Returns false if a shard needs an operator.
    fn probe(&mut self) -> Result<bool, Failure> {
        let mut at_rest = self.come_to_rest()?;
        if at_rest && self.start(Scenario::restart_last) {
            self.until(self.now + DOWN + HEALING)?;
            at_rest = self.come_to_rest()?;
        }
        for probe in
            [Scenario::write_to_all, Scenario::request_all, Scenario::read_all, Scenario::await_repairs]
        {
            if at_rest && self.start(probe) {
                at_rest = self.come_to_rest()?;
                self.each(|scenario, _| scenario.check_probe_writes())?;
            }
        }
        Ok(at_rest)
    }

    /// Checks the histories, then that the brokers release everything once their clients have left.
    fn check_and_close(&mut self) -> Result<(), Failure> {
        self.each(|scenario, _| scenario.check_and_disconnect())?;
        // A cluster never stops pinging, so it runs only until it is idle.
        let has_single = self.scenarios.iter().any(|scenario| scenario.plan.brokers == 1);
        let (earliest, latest) = (self.now + COOL_DOWN * u32::from(has_single), self.now + DRAIN_MAX);
        while self.now < earliest
            || self.now < latest && self.scenarios.iter().any(|scenario| scenario.check_idle().is_err())
        {
            self.until(self.now + COOL_DOWN / 24)?;
        }
        self.each(|scenario, _| scenario.check_idle())
    }

    /// Advances time to `end`.
    ///
    /// # Errors
    /// The first violated guarantee.
    pub fn until(&mut self, end: Tick) -> Result<(), Failure> {
        loop {
            self.scenarios.iter_mut().for_each(|scenario| scenario.inject_faults(&mut self.net));
            while let Some(delivery) = self.net.poll(self.now) {
                if let Some(scenario) = self.scenarios.iter_mut().find(|s| s.has_address(delivery.to)) {
                    scenario.receive(delivery);
                }
            }
            self.each(Scenario::step)?;
            let next = self.scenarios.iter_mut().filter_map(Scenario::next).chain(self.net.next_delivery());
            let next = next.min().filter(|next| *next <= end);
            // Everything due has just run, so time must pass.
            self.now = next.map_or(end, |next| next.max(self.now + Duration::from_nanos(1)));
            self.scenarios.iter_mut().for_each(|scenario| scenario.now = self.now);
            if next.is_none() {
                return Ok(());
            }
        }
    }

    /// Waits until all work is done in three consecutive checks: a token may be renewed or expire during the first.
    /// Returns false if a shard needs an operator.
    fn come_to_rest(&mut self) -> Result<bool, Failure> {
        let deadline = self.now + DEADLINE;
        let mut quiet = 0;
        while quiet < 3 {
            if self.scenarios.iter().any(Scenario::needs_operator) {
                return Ok(false);
            }
            quiet += 1;
            self.each(|scenario, _| {
                scenario.restart_if_stuck()?;
                let Some(why) = scenario.unfinished() else { return Ok(()) };
                quiet = 0;
                if scenario.now < deadline {
                    Ok(())
                } else {
                    Err(format!("not done after {DEADLINE:?}: {why}"))
                }
            })?;
            self.until(self.now + LOOK)?;
        }
        Ok(true)
    }

    /// Starts a phase on every durable broker. Returns whether any has work in it.
    fn start(&mut self, phase: fn(&mut Scenario) -> bool) -> bool {
        let durable = self.scenarios.iter_mut().filter(|scenario| scenario.plan.storage.is_some());
        durable.fold(false, |any, scenario| phase(scenario) | any)
    }

    fn each(
        &mut self,
        mut step: impl FnMut(&mut Scenario, &mut SimNet) -> Result<(), String>,
    ) -> Result<(), Failure> {
        let seed = self.scenarios[0].plan.seed;
        for scenario in &mut self.scenarios {
            if let Err(why) = step(scenario, &mut self.net) {
                let what = format!("{}: {why}", scenario.brokers[0].machine.node_id());
                return Err(Failure { seed, at: self.now, what, last: scenario.shared.trace.last() });
            }
        }
        Ok(())
    }
}
