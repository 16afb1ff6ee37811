//! Chooses the connection and the stream that carry a queue's batches. Scope: per publisher and route.
//! Owns: the publisher's bundlers, and its traffic to each core.
//! Invariants: a queue changes its path only while it has no flights, so its records stay in order.
//!
//! A queue uses the client's *home* connection to the broker, or one to the shard's own core if the traffic pays for it.
//! On either, it joins the publisher's bundler. It gets its own stream if it carries bulk, or if it has no acks, because
//! then only flow control can slow it down.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use felix_wire::client::bundle::BundleWindow;
use felix_wire::id::CoreId;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::bundler::{self, Call, Member, State};
use super::{Driver, Leave};
use crate::client::Via;
use crate::connection::{AuthedStream, Link, StreamPermit, Use};
use crate::error::Error;
use crate::leaders::Leaders;
use crate::path::Path;
use crate::publish::queue::Load;
use crate::publish::traffic::Traffic;
use crate::publish::window::share;
use crate::topology::ShardOwner;

/// A queue keeps its own stream for this long after it last carried bulk.
const BULK_FOR: Duration = Duration::from_secs(10);

/// What the queues of one route share.
#[derive(Default)]
pub(crate) struct Paths {
    bundlers: Mutex<Vec<Running>>,
    traffic: Mutex<HashMap<Destination, Arc<Traffic>>>,
}

/// A broker's node id, and its core if that is known.
type Destination = (Option<String>, Option<CoreId>);

struct Running {
    link: Weak<Link>,
    calls: mpsc::WeakUnboundedSender<Call>,
    state: watch::Receiver<State>,
}

/// The connection that a queue uses.
pub(super) struct QueuePath {
    pub(super) link: Arc<Link>,
    /// The shard's leader. Its core is set only if the queue follows the shard from core to core.
    pub(super) owner: Option<ShardOwner>,
    /// The leader with its core, and whether the link was chosen for that core.
    target: Option<ShardOwner>,
    is_direct: bool,
}

/// The stream that a queue uses.
pub(super) enum Carrier {
    Own(Box<AuthedStream>),
    Shared(mpsc::UnboundedSender<Call>, BundleWindow),
}

/// Why a queue should leave its path.
#[derive(Clone, Copy)]
pub(crate) enum Change {
    Relook,
    Switch,
}

impl Paths {
    /// The traffic to the core of `owner`, if the broker has a choice of cores and the queue may stay at home.
    fn traffic(&self, owner: Option<&ShardOwner>, link: &Link, is_heavy: bool) -> Option<Arc<Traffic>> {
        let (owner, cores) = owner.zip(link.granted().cores.filter(|cores| *cores > 1))?;
        let cores = if owner.core.is_some() { 1 } else { cores as usize };
        let mut traffic = self.traffic.lock().unwrap_or_else(PoisonError::into_inner);
        let new = || Arc::new(Traffic::new(cores, is_heavy, Instant::now()));
        Some(traffic.entry((owner.node_id.clone(), owner.core)).or_insert_with(new).clone())
    }
}

impl QueuePath {
    /// Completes once the queue should look for another path. `shards` is the shard count, unless the queue is retiring.
    pub(super) async fn outdated(
        &self,
        leaders: &Leaders,
        shards: Option<u32>,
        traffic: Option<&Traffic>,
    ) -> Change {
        let (owner, target) = (self.owner.as_ref(), self.target.as_ref());
        let pays_or_not = async {
            traffic?.until_heavy(!self.is_direct).await;
            if !self.is_direct {
                // The queue keeps sending during the handshake.
                drop(Box::pin(leaders.link_to(target, Use::Publishes, Via::Leader)).await);
            }
            Some(())
        };
        tokio::select! {
            _ = leaders.grown_from(shards.unwrap_or_default()), if shards.is_some() => Change::Relook,
            () = leaders.succeeded(owner) => Change::Relook,
            () = leaders.changed_core(owner) => Change::Relook,
            Some(()) = pays_or_not => Change::Switch,
        }
    }
}

impl Driver {
    /// Connects to `owner`, and returns the path, a permit for a stream on it, and whether the queue shares that stream.
    pub(super) async fn choose_path(
        &mut self,
        owner: Option<&ShardOwner>,
    ) -> Result<(QueuePath, StreamPermit, bool), Error> {
        let leaders = self.core.leaders.clone();
        let via = if self.queue.is_idempotent() { Via::Leader } else { Via::AnyBroker };
        let (home, _) = leaders.link_by(owner, Use::Requests, via, Path::Home).await?;
        let is_direct = self.paths.traffic(owner, &home, false).is_some_and(|traffic| traffic.is_heavy());
        let shares =
            self.core.options().acked() && !self.is_bulk(home.granted().bundle_window, Instant::now());
        let (link, permit) = match is_direct {
            true => leaders.link_to(owner, Use::Publishes, via).await?,
            false => leaders.link_by(owner, Use::Publishes, via, Path::Home).await?,
        };
        // Connecting may have revealed the shard's core.
        let known = leaders
            .owner(self.shard, None)
            .filter(|known| owner.is_some_and(|owner| owner.node_id == known.node_id));
        let target = known.or_else(|| owner.cloned());
        self.traffic = self.paths.traffic(target.as_ref(), &link, is_direct);
        let owner = owner.map(|owner| match is_direct {
            true => owner.reached_by(&link),
            false => ShardOwner { core: None, ..owner.clone() },
        });
        Ok((QueuePath { link, owner, target, is_direct }, permit, shares))
    }

    /// Whether the queue has recently needed a good part of its share of `window`.
    pub(super) fn is_bulk(&mut self, window: BundleWindow, now: Instant) -> bool {
        let mut limit = share(window);
        if self.bulk_at.is_some() {
            limit = Load { batches: limit.batches.div_ceil(2), bytes: limit.bytes / 4 };
        }
        if self.queue.load().exceeds(limit) {
            self.bulk_at = Some(now);
        }
        self.bulk_at.take_if(|at| now >= *at + BULK_FOR);
        self.bulk_at.is_some()
    }

    /// Waits until the publisher has a stream of bundles on `link`. A new one takes `permit`.
    pub(super) async fn find_bundler(
        &self,
        link: &Arc<Link>,
        mut permit: StreamPermit,
    ) -> Result<Carrier, Error> {
        loop {
            let (calls, mut state) = self.running_bundler(link, permit);
            match state.wait_for(|state| !matches!(state, State::Opening)).await.as_deref() {
                Ok(State::Open(window)) => return Ok(Carrier::Shared(calls, *window)),
                Ok(State::Failed(error)) => return Err(error.clone()),
                Ok(State::Opening | State::Sealed) if link.is_live() => {}
                _ => return Err(Error::lost("the connection was closed")),
            }
            let full =
                || Error::NoStream { message: "the connection has no room for another stream".to_owned() };
            permit = link.permit(Use::Publishes).ok_or_else(full)?;
        }
    }

    fn running_bundler(
        &self,
        link: &Arc<Link>,
        permit: StreamPermit,
    ) -> (mpsc::UnboundedSender<Call>, watch::Receiver<State>) {
        let mut bundlers = self.paths.bundlers.lock().unwrap_or_else(PoisonError::into_inner);
        bundlers.retain(|running| matches!(*running.state.borrow(), State::Opening | State::Open(_)));
        let on_link = bundlers.iter().filter(|running| running.link.as_ptr() == Arc::as_ptr(link));
        let mut found = on_link.filter_map(|running| Some((running.calls.upgrade()?, running.state.clone())));
        if let Some(found) = found.next() {
            return found;
        }
        let ((calls, received), (sender, state)) =
            (mpsc::unbounded_channel(), watch::channel(State::Opening));
        bundlers.push(Running { link: Arc::downgrade(link), calls: calls.downgrade(), state: state.clone() });
        tokio::spawn(bundler::run(self.core.clone(), link.clone(), permit, self.shards, sender, received));
        (calls, state)
    }

    /// Lends this driver to a bundler, and watches the route meanwhile. Returns `None` if the runtime shuts down.
    pub(super) async fn use_bundler(
        mut self: Box<Self>,
        calls: mpsc::UnboundedSender<Call>,
        window: BundleWindow,
        path: &QueuePath,
    ) -> Option<(Box<Self>, Leave)> {
        self.queue.stream_opened(self.core.options().in_flight_max.min(share(window).batches));
        let (leaders, inbox, shard) = (self.core.leaders.clone(), self.inbox.clone(), self.shard);
        let (shards, traffic) = (self.retiring.is_none().then_some(self.shards.shards), self.traffic.clone());
        let unrepeatable = (!self.queue.is_idempotent()).then_some(&*path.link);
        let (member, returned) = Member::new(self, path.owner.clone());
        inbox.redirect(Some((calls.clone(), shard)));
        // If the bundler is gone, this drops the member and so ends the wait below.
        drop(calls.send(Call::Join(member)));
        let outdated = async {
            let change = path.outdated(&leaders, shards, traffic.as_deref()).await;
            drop(calls.send(Call::Change(shard, change)));
        };
        let abandoned = async {
            let error = leaders.abandoned(path.owner.as_ref(), unrepeatable).await;
            drop(calls.send(Call::Abandon(shard, Box::new(error))));
        };
        let returned = tokio::select! {
            biased;
            returned = returned => returned.ok(),
            _ = async { tokio::join!(outdated, abandoned, std::future::pending::<()>()) } => None,
        };
        inbox.redirect(None);
        returned
    }
}
