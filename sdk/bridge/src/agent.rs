//! `felix bridge run`. Scope: per process, with one loop for each pair.
//! Invariants: pairs fail independently; every shard of a pair is checked before any is copied; a stopped pair is checked
//! again and again, so it continues as soon as the cause is gone.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_sdk_tools::interrupt;
use futures::future::join_all;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::audit::Event;
use super::checkpoint::Checkpoint;
use super::copy::{Budget, Copier};
use super::file::Pair;
use super::link::{End, Link, REGION_SETTING};
use super::monitor::{self, Live, Phase};
use super::state::{Problem, State, Store};
use super::{Bridge, Failure, Kind, Outcome, each, groups, upkeep};

/// The interval at which an agent saves its state, measures the lag and checks the streams.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// A standby takes over when the active agent has been silent or failing for this long.
pub const TAKEOVER: Duration = Duration::from_secs(5);
/// The pause before a stopped pair is checked again.
const STOPPED_PAUSE: Duration = Duration::from_secs(3);
/// How long the agent tries to hand over its pairs when it is interrupted.
const SHUTDOWN: Duration = Duration::from_secs(3);

struct Agent {
    bridge: Bridge,
    budget: Arc<Budget>,
    /// Set once the audit trail has the configuration.
    announced: OnceCell<()>,
}

struct PairAgent<'a> {
    agent: &'a Agent,
    pair: &'a Pair,
    live: &'a Live,
    /// When this or another agent was last seen copying. A new agent takes over at once, since it usually replaces a dead one.
    active_seen: Option<Instant>,
    /// The last refusal in the audit trail.
    audited: Option<String>,
}

pub async fn run(bridge: Bridge, listen: Option<SocketAddr>) -> Outcome {
    bridge.source.check().and(bridge.destination.check())?;
    let mut interrupt = interrupt::first()?;
    let live_pairs = Vec::from_iter(bridge.pairs.iter().cloned().map(Live::new));
    if let Some(address) = listen.or(bridge.listen) {
        monitor::serve(address, live_pairs.clone()).await?;
    }
    let agent = &Agent { bridge, budget: Arc::default(), announced: OnceCell::new() };
    let pairs = agent.bridge.pairs.iter().zip(&live_pairs);
    let mut pairs = Vec::from_iter(pairs.map(|(pair, live)| PairAgent {
        agent,
        pair,
        live,
        active_seen: None,
        audited: None,
    }));
    let work = async {
        agent.check_start().await?;
        join_all(pairs.iter_mut().map(PairAgent::run)).await;
        Ok(())
    };
    tokio::select! {
        ended = work => return ended,
        () = interrupt.wait() => {}
    }
    // Without this, a standby only takes over a little later.
    drop(timeout(SHUTDOWN, join_all(pairs.iter().map(|pair| pair.publish(None, false)))).await);
    Ok(())
}

impl Agent {
    /// Fails if the settings are unusable, or if no pair's regions are allowed.
    async fn check_start(&self) -> Outcome {
        let (bridge, mut refusals) = (&self.bridge, Vec::new());
        for pair in &bridge.pairs {
            match Link::open(bridge, pair, false).await {
                Err(failure) if failure.kind == Kind::Usage => return Err(failure),
                Err(failure) if failure.message.contains(REGION_SETTING) => refusals.push(failure),
                _ => return Ok(()),
            }
        }
        for (pair, refusal) in bridge.pairs.iter().zip(&refusals) {
            drop(self.audit_refusal(pair, &refusal.message).await);
        }
        refusals.pop().map_or(Ok(()), Err)
    }

    async fn announce(&self) -> Outcome {
        let write = || {
            let Bridge { pairs, copies_groups, trail, .. } = &self.bridge;
            #[cfg(unix)]
            let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
            #[cfg(not(unix))]
            let host = std::env::var("COMPUTERNAME").unwrap_or_default();
            let version = env!("CARGO_PKG_VERSION").to_owned();
            trail.write(None, Event::Config { streams: pairs.clone(), groups: *copies_groups, host, version })
        };
        self.announced.get_or_try_init(write).await.copied()
    }

    async fn audit_refusal(&self, pair: &Pair, reason: &str) -> Outcome {
        self.announce().await?;
        self.bridge.trail.write(Some(pair), Event::Refused { reason: reason.to_owned() }).await
    }
}

impl PairAgent<'_> {
    /// Returns when the pair has been promoted.
    async fn run(&mut self) {
        let measure = measure(&self.agent.bridge, self.pair, self.live);
        let attempts = async {
            while self.live.lock().phase != Phase::Promoted {
                if let Err(failure) = Box::pin(self.attempt()).await {
                    self.report(&failure).await;
                    sleep(if failure.kind == Kind::Conflict { STOPPED_PAUSE } else { HEARTBEAT }).await;
                }
            }
        };
        tokio::select! {
            () = attempts => {}
            never = measure => match never {},
        }
        drop(timeout(SHUTDOWN, self.agent.audit_refusal(self.pair, "the destination was promoted")).await);
    }

    /// Copies until the streams change or the pair is taken away.
    async fn attempt(&mut self) -> Outcome {
        let bridge = &self.agent.bridge;
        let store = Store::open(bridge, self.pair).await?;
        let stored = store.find().await?;
        if store.is_promoted(stored.as_ref()).await? {
            self.live.enter(Phase::Promoted, None);
            return Ok(());
        }
        if stored.as_ref().is_some_and(|state| self.stands_by(state)) {
            self.live.enter(Phase::Standby, None);
            sleep(HEARTBEAT).await;
            return Ok(());
        }
        let link = Arc::new(Link::checked(bridge, self.pair, stored.as_ref(), true).await?);
        self.agent.announce().await?;
        let mut state = match stored {
            Some(state) => {
                // Even a stopped pair must keep what its source keeps.
                self.update_settings(&link, &store).await;
                state
            }
            None => store.create().await.and(State::new(&link).await)?,
        };
        state.find_checkpoints(&link).await?;
        let shards = state.open_shards(&link.source).await?;
        if link.destination.stream.open_shards() < shards {
            return grow(&link).await;
        }
        // A promotion reports the lag, even if the source is lost before the first heartbeat.
        state.lag = state.measure(&link.source).await?;
        if self.take_over(&link, &store, state).await? {
            self.update_settings(&link, &store).await;
            let copied = self.copy(&link, &store, shards).await;
            self.active_seen = Some(Instant::now());
            if self.live.lock().phase == Phase::Copying {
                self.audited = None;
            }
            copied?;
        }
        Ok(())
    }

    /// `upkeep::follow` repeats this, and reports failures.
    async fn update_settings(&self, link: &Link, store: &Store) {
        if self.agent.bridge.copies_settings {
            drop(upkeep::prepare(link, store).await);
        }
    }

    /// Takes in the stored state. Returns whether another agent is copying.
    fn stands_by(&mut self, state: &State) -> bool {
        let is_held = state.agent.as_ref().is_some_and(|active| *active != self.agent.bridge.trail.agent);
        let before = self.live.replace_state(state.clone());
        if is_held && before.version != state.version && state.problem.is_none() {
            self.active_seen = self.active_seen.map(|_| Instant::now());
        }
        is_held && self.active_seen.is_some_and(|seen| seen.elapsed() < TAKEOVER)
    }

    /// Becomes the active agent. Returns false if an operator has changed the state meanwhile.
    async fn take_over(&self, link: &Link, store: &Store, mut state: State) -> Outcome<bool> {
        let Bridge { source, trail, .. } = &self.agent.bridge;
        // The heartbeat will replace the anchor, which must not hide a rewritten trail.
        if let Some(anchor) = &state.anchor
            && (link.source.cluster.find(&trail.name).await?.is_none()
                || !anchor.holds(&End::open(source, &trail.name).await?).await?)
        {
            trail.write(None, Event::Broken { offset: anchor.offset }).await?;
        }
        // The active agent's heartbeats may have replaced the version that was read.
        if let Some(current) =
            store.load().await?.filter(|current| current.agent.is_some() && current.agent == state.agent)
        {
            state.version = current.version;
        }
        state.agent = Some(trail.agent.clone());
        if !store.save(&mut state).await? {
            return Ok(false);
        }
        self.live.replace_state(state);
        let regions = [&link.source, &link.destination].map(|end| end.regions.join(","));
        let start =
            Event::Start { source_id: link.source.id.clone(), regions, principals: link.principals() };
        trail.queue(link, start).await.written().await.map(|()| true)
    }

    async fn copy(&self, link: &Arc<Link>, store: &Store, shards: u32) -> Outcome {
        let Agent { bridge, budget, .. } = self.agent;
        let copier = Copier {
            link: link.clone(),
            store: store.clone(),
            trail: bridge.trail.clone(),
            live: self.live.clone(),
            budget: budget.clone(),
            bulk: link.destination.cluster.bulk.log(&self.pair.destination)?,
            shard: 0,
        };
        if link.destination.stream.shards > shards {
            self.live.warn(
                "the destination got its added shards before the older records were copied, so a reader that \
                 replays it may see a moved key out of order",
            );
        }
        self.live.lock().faults.clear();
        let mut copiers =
            JoinSet::from_iter((0..shards).map(|shard| Copier { shard, ..copier.clone() }.run()));
        let ended = tokio::select! {
            Some(ended) = copiers.join_next() => Err(ended.unwrap_or_else(|error| Failure::other(error.to_string()))),
            ended = self.heartbeat(link, store) => ended,
            ended = self.watch(link, shards) => ended,
            never = upkeep::follow(bridge, link, store, self.live) => match never {},
            never = groups::follow(link, store, self.live), if bridge.copies_groups => match never {},
        };
        copiers.shutdown().await;
        ended
    }

    /// Saves the progress, until someone else changes the state, or the copy may have missed tombstones.
    async fn heartbeat(&self, link: &Link, store: &Store) -> Outcome {
        let (source, mut target) = (&link.source.stream, self.live.state().lag);
        loop {
            sleep(HEARTBEAT).await;
            if self.live.lock().state.caught_up.as_ref().is_some_and(|last| last.has_expired(source)) {
                return Ok(());
            }
            self.live.lock().state.catch_up(&mut target, source);
            let problem = self.live.fault();
            let mut state = State { problem, anchor: self.agent.bridge.trail.latest(), ..self.live.state() };
            if !store.save(&mut state).await? {
                return Ok(());
            }
            self.live.lock().state.version = state.version;
            self.live.enter(Phase::of(state.problem.as_ref()), state.problem.map(|problem| problem.reason));
        }
    }

    /// Returns when more shards can be copied or the source's compaction has changed, and fails when the pair must stop.
    /// Copying needs no control plane, so other failures are ignored.
    async fn watch(&self, link: &Link, shards: u32) -> Outcome {
        loop {
            let before = self.live.state();
            sleep(HEARTBEAT).await;
            let state = self.live.state();
            let has_changed = async {
                let now = Link::checked(&self.agent.bridge, self.pair, Some(&state), false).await?;
                // A shard that writes notices foreign records by itself.
                let idle = (0..shards).filter(|shard| state.checkpoint(*shard) == before.checkpoint(*shard));
                each(idle, async |shard| {
                    let saved = state.checkpoint(shard);
                    match link.destination.stats(shard, 0).await?.tail.0 == saved.destination {
                        true => Ok(saved),
                        false => Checkpoint::find(link, shard, saved).await,
                    }
                })
                .await?;
                Outcome::Ok(
                    state.open_shards(&now.source).await? > shards
                        || now.source.stream.cleanup != link.source.stream.cleanup,
                )
            };
            match has_changed.await {
                Ok(true) => return Ok(()),
                Err(failure) if failure.kind == Kind::Conflict => return Err(failure),
                _ => {}
            }
        }
    }

    /// Reports a failure wherever that is still possible.
    async fn report(&mut self, failure: &Failure) {
        let (bridge, problem) = (&self.agent.bridge, Problem::from(failure));
        self.live.enter(Phase::of(Some(&problem)), Some(problem.reason.clone()));
        [&*bridge.source, &bridge.destination].iter().for_each(|side| side.note(failure));
        if problem.stopped && self.audited.as_ref() != Some(&problem.reason) {
            let audited = self.agent.audit_refusal(self.pair, &problem.reason).await;
            self.audited = audited.ok().map(|()| problem.reason.clone());
        }
        drop(timeout(SHUTDOWN, self.publish(Some(problem), true)).await);
    }

    /// Saves the state if this is the active agent. Unless it `stays`, it gives up the pair.
    async fn publish(&self, problem: Option<Problem>, stays: bool) -> Outcome<State> {
        let (bridge, current) = (&self.agent.bridge, self.live.state());
        let change = |state: &mut State| {
            let is_active = state.agent.as_ref() == Some(&bridge.trail.agent) && state.agent == current.agent;
            let (agent, anchor) = (current.agent.clone().filter(|_| stays), bridge.trail.latest());
            *state =
                State { agent, anchor, problem: problem.clone(), version: state.version, ..current.clone() };
            is_active
        };
        Store::open(bridge, self.pair).await?.update(change).await
    }
}

/// Gives the destination the source's next shard count. Taking the same steps gives its readers the same key order.
async fn grow(link: &Link) -> Outcome {
    let (source, End { cluster, stream, .. }) = (&link.source.stream, &link.destination);
    if stream.growing().is_none() {
        let next = source.growth.iter().map(|growth| growth.from).find(|count| *count > stream.shards);
        cluster.grow(&link.pair.destination, next.unwrap_or(source.shards)).await?;
    }
    Err(Failure::other("waiting for the destination to add shards"))
}

/// Keeps the lag up to date, even while the destination is unreachable.
async fn measure(bridge: &Bridge, pair: &Pair, live: &Live) -> Infallible {
    let mut source = None;
    loop {
        sleep(HEARTBEAT / 2).await;
        source = End::open(&bridge.source, &pair.source).await.ok().or(source);
        let state = live.state();
        if let Some(source) = source.as_ref().filter(|source| source.id == state.source_id) {
            live.set_lag(state.measure(source).await);
        }
        sleep(HEARTBEAT / 2).await;
    }
}
