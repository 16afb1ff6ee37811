//! Routes the requests for one stream or cache to its shards' owners. Scope: per application handle.
//! Invariants: a request goes to the known owner, or else to the broker in use; either way, the broker decides which
//! shard a key belongs to.
//! Not here: the route (`leaders`), the connection (`path`), whether to retry (`plan`), one attempt (`exchange`).

use std::borrow::Cow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use felix_wire::client::{Message, ShardKind};
use felix_wire::features::Features;
use felix_wire::frame::HEADER_LEN;
use felix_wire::id::RequestId;
use felix_wire::limits::FRAME_PAYLOAD_MAX;
use felix_wire::routing::shard_for;
use tokio::time::{Instant, timeout};

use crate::backoff::jitter_seed;
use crate::client::{Shared, Via};
use crate::connection::{Link, StreamPermit, Use};
use crate::debug::debug_fields;
use crate::error::Error;
use crate::leaders::Leaders;
use crate::name::StreamName;
use crate::path::{Path, RequestPath};
use crate::request::error::RequestError;
use crate::request::exchange::{Build, Failed, Read, Reply, Terms, exchange};
use crate::request::plan::{Next, Plan, Repeat};
use crate::request::pool::Pace;
use crate::topology::ShardOwner;

/// A request's requirements and retry policy.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Call {
    /// The request's name in error messages.
    pub(crate) what: &'static str,
    /// Features that only some brokers have.
    pub(crate) needs: Features,
    pub(crate) shard: u32,
    pub(crate) repeat: Repeat,
    /// For a long poll, how long the broker may wait before it responds.
    pub(crate) waits: Option<Duration>,
    /// The request names the shard count that chose `shard`, so only the caller can reroute it.
    pub(crate) declares_shards: bool,
    /// `not_found` is retried for a while, because a new stream may not have reached the broker yet.
    pub(crate) awaits_creation: bool,
    /// The response depends on the connection, so it uses the home connection even if the handle is busy.
    pub(crate) stays_home: bool,
}

impl Call {
    pub(crate) fn new(what: &'static str, shard: u32, repeat: Repeat) -> Self {
        Self {
            what,
            needs: Features::NONE,
            shard,
            repeat,
            waits: None,
            declares_shards: false,
            awaits_creation: true,
            stays_home: false,
        }
    }

    /// A request that only a broker with storage serves. Such a broker has all the features that need logs.
    pub(crate) fn with_storage(what: &'static str, shard: u32, repeat: Repeat) -> Self {
        Self { needs: Features::STREAM_READ, ..Self::new(what, shard, repeat) }
    }
}

/// The result of a request.
pub(crate) struct Outcome<T> {
    pub(crate) result: Reply<T>,
    /// An earlier attempt may have been applied.
    pub(crate) maybe_applied: bool,
}

/// A stream or cache as the target of requests.
pub(crate) struct Place {
    shared: Arc<Shared>,
    name: StreamName,
    pub(crate) leaders: Arc<Leaders>,
    path: Mutex<RequestPath>,
}

debug_fields!(Place { name });

impl Place {
    /// # Errors
    /// [`Error::Config`] when the name has no namespace and the client no default.
    pub(crate) fn new(shared: Arc<Shared>, name: StreamName, kind: ShardKind) -> Result<Arc<Self>, Error> {
        let name = shared.resolve(name)?;
        let leaders = Leaders::new(shared.clone(), name.clone(), kind);
        Ok(Arc::new(Self { shared, name, leaders, path: Mutex::default() }))
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    pub(crate) fn tenant(&self) -> &str {
        &self.shared.identity.tenant
    }

    /// Tenant, namespace, and stream or cache, as a request names them.
    pub(crate) fn names(&self) -> (Cow<'_, str>, Cow<'_, str>, Cow<'_, str>) {
        (self.tenant().into(), self.name.namespace().into(), self.name.stream().into())
    }

    pub(crate) fn name(&self) -> &StreamName {
        &self.name
    }

    /// The shard count, at least 1.
    ///
    /// # Errors `not_found` if the name stays unknown for a while, or the lookup's error.
    pub(crate) async fn shard_count(&self) -> Result<u32, RequestError> {
        Ok(self.leaders.route().await?.shards.shards.max(1))
    }

    /// Returns `shard` if it exists. It may have been added since the last lookup.
    ///
    /// # Errors
    /// As [`Place::shard_count`], or [`RequestError::Invalid`].
    pub(crate) async fn checked_shard(&self, shard: u32) -> Result<u32, RequestError> {
        if shard >= self.shard_count().await? {
            self.look_again(Instant::now()).await;
        }
        match self.shard_count().await? {
            shards if shard < shards => Ok(shard),
            shards => Err(RequestError::invalid(format!(
                "there is no shard {shard}; the stream has {shards} shards"
            ))),
        }
    }

    /// The shard of a key.
    ///
    /// # Errors
    /// As [`Place::shard_count`].
    pub(crate) async fn shard_of(&self, key: &[u8]) -> Result<u32, RequestError> {
        let shards = self.leaders.route().await?.shards;
        Ok(shard_for(Some(key), shards.shards, shards.mapping).get())
    }

    /// Sends a request to the shard's owner, following redirects and retrying where allowed. `message` builds it for a
    /// request id.
    ///
    /// # Errors See [`RequestError`]. A refused sequence number is left to the caller, as [`Reply::Number`]. So is an
    /// outdated shard count, as [`Reply::Refused`], once it is certain that no attempt was applied.
    pub(crate) async fn call<'m, T: Send + 'static>(
        &self,
        call: Call,
        message: impl Fn(RequestId) -> Message<'m> + Sync,
        read: Read<T>,
    ) -> Result<Outcome<T>, RequestError> {
        let stats = &self.shared.identity.stats;
        stats.requests.add(1);
        self.call_until_done(call, &message, read).await.inspect_err(|_| stats.requests_failed.add(1))
    }

    async fn call_until_done<'m, T: Send + 'static>(
        &self,
        call: Call,
        message: Build<'_, 'm>,
        read: Read<T>,
    ) -> Result<Outcome<T>, RequestError> {
        // A drain does not wait for long polls.
        let _in_flight = call.waits.is_none().then_some(self.shared.work.begin_request()?);
        let mut deadlines = self.shared.identity.deadlines;
        if !call.awaits_creation {
            deadlines.not_found = Duration::ZERO;
        }
        let started = Instant::now();
        let mut plan = Plan::new(call.repeat, started, &deadlines);
        let mut named: Option<ShardOwner> = None;
        if self.leaders.is_followed() {
            // A request that names its shard needs the route too, or it could not follow a failover.
            self.leaders.route().await?;
        }
        loop {
            let owner = self.leaders.owner(call.shard, named.take());
            let call = Call { repeat: plan.repeat(), ..call };
            let outcome = self.attempt(owner, call, plan.connect_wait(Instant::now()), message, read).await;
            let (now, random) = (Instant::now(), jitter_seed());
            let cause = match &outcome {
                Ok(Reply::Refused(refusal)) => Some(Error::Refused(refusal.clone())),
                Err(Failed::NoReply(none)) => Some(none.error.clone()),
                _ => None,
            };
            let next = match outcome {
                Ok(Reply::Elsewhere(owner)) => match self.leaders.unreachable(&owner) {
                    Some(refusal) => plan.refused(refusal, now, random),
                    None => plan.elsewhere(owner, now, random),
                },
                Ok(Reply::Refused(refusal)) if call.declares_shards && plan.may_reroute(&refusal) => {
                    return Ok(Outcome { result: Reply::Refused(refusal), maybe_applied: false });
                }
                Ok(Reply::Refused(refusal)) => plan.refused(refusal, now, random),
                Ok(result) => return Ok(Outcome { result, maybe_applied: plan.maybe_applied() }),
                Err(Failed::NoReply(none)) => plan.handle_no_reply(none, now, random),
                Err(Failed::TooLarge { bytes }) => {
                    let limit = FRAME_PAYLOAD_MAX as usize + HEADER_LEN;
                    return Err(RequestError::TooLarge { bytes, limit });
                }
            };
            match next {
                Next::Call(owner) => {
                    self.leaders.learn(&owner);
                    named = Some(owner);
                }
                Next::Again { after, look } => {
                    if let Some(error) = cause {
                        self.shared.identity.retrying(call.what, error, now - started);
                    }
                    self.leaders.back_off(after).await;
                    if look {
                        drop(timeout(plan.connect_wait(Instant::now()), self.look_again(now)).await);
                    }
                }
                Next::Fail(error) => return Err(error),
            }
        }
    }

    /// Sends a request that has no sequence number, and returns its result.
    ///
    /// # Errors As [`Place::call`]. An unexpected sequence error is an unknown outcome.
    pub(crate) async fn send<'m, T: Send + 'static>(
        &self,
        call: Call,
        message: impl Fn(RequestId) -> Message<'m> + Sync,
        read: Read<T>,
    ) -> Result<T, RequestError> {
        match self.call(call, message, read).await?.result {
            Reply::Success(result) => Ok(result),
            _ => Err(RequestError::OutcomeUnknown {
                cause: format!("unexpected sequence error in response to {}", call.what),
                refusal: None,
            }),
        }
    }

    async fn attempt<'m, T: Send + 'static>(
        &self,
        owner: Option<ShardOwner>,
        call: Call,
        connect_wait: Duration,
        message: Build<'_, 'm>,
        read: Read<T>,
    ) -> Result<Reply<T>, Failed> {
        let (leaders, owner) = (&self.leaders, owner.as_ref());
        let connected = timeout(connect_wait, leaders.unless_deposed(owner, self.link(owner, call))).await;
        let (link, permit) = connected
            .unwrap_or_else(|_| Err(self.shared.connect_timed_out(owner)))
            .map_err(Failed::unsent)?;
        if !link.granted().features.contains(call.needs) {
            return Err(Failed::unsent(Error::NotServed { what: call.what }));
        }
        let pace = if call.waits.is_some() { Pace::Waiting } else { Pace::Prompt };
        let patience = self.shared.identity.deadlines.request + call.waits.unwrap_or_default();
        let tag = if let Repeat::Tagged(tag) = call.repeat { Some(tag) } else { None };
        // The home connection carries the requests for every core's shards.
        let keeps_apart = link.granted().cores > Some(1) && self.is_at_home();
        let terms = Terms {
            tag,
            what: call.what,
            shard: call.shard,
            pace,
            keeps_apart,
            due: Instant::now() + patience,
        };
        let unrepeatable = matches!(call.repeat, Repeat::Twice).then_some(&*link);
        let result =
            exchange(&link, permit, terms, message, read, leaders.abandoned(owner, unrepeatable)).await;
        let result = result.map(|(result, bytes)| {
            self.path().count(Instant::now(), bytes, call.waits.is_some());
            match result {
                Reply::Refused(refusal) => Reply::Refused(refusal.naming(&self.name)),
                result => result,
            }
        });
        match &result {
            Ok(Reply::Refused(refusal)) => self.shared.note(&Error::Refused(refusal.clone()), &link),
            Err(Failed::NoReply(none)) => self.shared.note(&none.error, &link),
            _ => {}
        }
        result
    }

    /// The connection for one attempt.
    async fn link(&self, owner: Option<&ShardOwner>, call: Call) -> Result<(Arc<Link>, StreamPermit), Error> {
        let via = if self.leaders.kind == ShardKind::Cache { Via::AnyBroker } else { Via::Leader };
        let what = if call.waits.is_some() { Use::Waiting } else { Use::Requests };
        if call.stays_home || self.is_at_home() {
            let (link, permit) = self.leaders.link_by(owner, what, via, Path::Home).await?;
            if what != Use::Waiting || !link.pools().is_crowded() {
                return Ok((link, permit));
            }
            self.path().leave_home();
        }
        let (link, permit) = self.leaders.link_to(owner, what, via).await?;
        self.leaders.check_cores(owner, &link);
        Ok((link, permit))
    }

    /// Whether requests use the home connection now.
    pub(crate) fn is_at_home(&self) -> bool {
        self.path().get(Instant::now()) == Path::Home
    }

    fn path(&self) -> MutexGuard<'_, RequestPath> {
        self.path.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Refreshes the route, unless a lookup has started after `since`. Keeps the known route on failure.
    pub(crate) async fn look_again(&self, since: Instant) {
        drop(Box::pin(self.leaders.refresh(since)).await);
    }
}
