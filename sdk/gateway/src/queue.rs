//! Long polls over all shards of a group. Scope: per caller and group.
//! Invariants: a poll at a broker is never cancelled, and records that no request takes are released without using an
//! attempt; however many requests wait, each shard has one waiting poll.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use felix_sdk_client::internal::{KeptSettings, Order, Polled, jitter_seed, original_shard_count};
use felix_sdk_client::{Claim, ClaimToken, Delivery, Group, Poll, Record, RequestError};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::rotation::ShardRotation;

/// How long one shard may keep a request from trying the next.
const SHARD_PATIENCE: Duration = Duration::from_millis(250);
/// How long a poll waits at its broker. It may outlive the requests by as much.
const BROKER_WAIT: Duration = Duration::from_secs(2);
/// How long claimed records wait for a request.
const HOLD: Duration = Duration::from_millis(250);
/// How soon a change of the group's settings is noticed.
const STATUS_TTL: Duration = Duration::from_secs(10);

pub type Claimed = Result<Vec<(Delivery, Record)>, RequestError>;

pub struct Queue {
    pub group: Group,
    pub settings: Arc<KeptSettings>,
    settings_read_at: Mutex<Option<Instant>>,
    order: Arc<Order>,
    /// The shards that `order` has allowed.
    opened: Mutex<HashSet<u32>>,
    rotation: Mutex<ShardRotation>,
    status_read_at: Mutex<Option<Instant>>,
    /// The request that has waited longest holds the lock.
    watch: tokio::sync::Mutex<Watch>,
}

#[derive(Default)]
struct Watch {
    polls: FuturesUnordered<BoxFuture<'static, Offer>>,
    shards: HashSet<u32>,
}

/// The result of one poll, until it is taken or has been held for too long.
#[derive(Clone)]
struct Offer {
    shard: u32,
    claimed: Arc<Mutex<Option<Claimed>>>,
}

impl Offer {
    /// `None` if there are no records and no error.
    fn take(&self) -> Option<Claimed> {
        self.claimed.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Queue {
    pub async fn open(group: Group, settings: Arc<KeptSettings>) -> Result<Arc<Queue>, RequestError> {
        let order = Order::new(original_shard_count(&group).await?, false);
        let rotation = Mutex::new(ShardRotation::new(jitter_seed() as u16));
        let (settings_read_at, status_read_at, watch) = Default::default();
        Ok(Arc::new(Queue {
            group,
            settings,
            settings_read_at,
            order,
            opened: Mutex::default(),
            rotation,
            status_read_at,
            watch,
        }))
    }

    /// Claims up to `max` records of one shard. If all are empty, waits for one record until `deadline` or `stop`.
    pub async fn poll(
        self: &Arc<Self>,
        max: u32,
        deadline: Instant,
        stop: impl Future<Output = ()>,
    ) -> Claimed {
        let shards = self.group.shard_count().await?;
        self.read_settings_if_due();
        let (mut slow, now) = (FuturesUnordered::new(), Instant::now());
        // After a shorter wait, a record that was just published might not have been reported yet.
        let order = self.rotation().order(shards, deadline > now + SHARD_PATIENCE, now);
        for shard in order {
            slow.push(self.claim(shard, max, Duration::ZERO));
            let Ok(offer) = timeout(SHARD_PATIENCE, slow.next()).await else {
                self.rotation().found(shard, false);
                continue;
            };
            if let Some(claimed) = offer.and_then(|offer| offer.take()) {
                return claimed;
            }
        }
        let are_all_slow = slow.len() == shards as usize;
        let (mut slow, mut stop) =
            (slow.filter_map(|offer| std::future::ready(offer.take())), std::pin::pin!(stop));
        // A second poll of the same shards would claim records that the next request then skips.
        if are_all_slow {
            tokio::select! {
                biased;
                claimed = slow.next() => if let Some(claimed) = claimed {
                    return claimed;
                },
                () = &mut stop => return Ok(Vec::new()),
            }
        }
        tokio::select! {
            biased;
            Some(claimed) = slow.next() => return claimed,
            () = stop => return Ok(Vec::new()),
            watched = timeout_at(deadline, self.watch(deadline)) => if let Ok(Some(claimed)) = watched {
                return claimed;
            },
        }
        // A shard that has not responded must not pass for an empty one.
        slow.next().await.unwrap_or(Ok(Vec::new()))
    }

    /// The token for a claim's text. Call it for every claim that leaves the gateway.
    pub fn take_token(&self, claim: Claim) -> Option<ClaimToken> {
        self.group.take_token(claim)
    }

    /// The claims of one poll that must run alone. If the broker does not respond, that is every last retry. Call it before
    /// [`Queue::take_token`].
    pub async fn suspects(&self, mut claims: Vec<Claim>) -> Vec<Claim> {
        claims.retain(|claim| claim.attempts > 1 && self.group.is_last_attempt(*claim));
        if claims.is_empty() {
            return claims;
        }
        let checked = timeout(BROKER_WAIT, Box::pin(self.group.suspects(&claims))).await;
        checked.ok().and_then(Result::ok).unwrap_or(claims)
    }

    /// In the background, because the shard with the settings may be down while the others have records.
    fn read_settings_if_due(self: &Arc<Self>) {
        let mut read_at = self.settings_read_at.lock().unwrap_or_else(PoisonError::into_inner);
        if read_at.is_none_or(|at| at.elapsed() >= STATUS_TTL) {
            *read_at = Some(Instant::now());
            let this = self.clone();
            tokio::spawn(async move { this.settings.read().await });
        }
    }

    /// Updates the attempt limit that [`Group::is_last_attempt`] uses.
    async fn refresh(&self, shard: u32) {
        let read_at = || self.status_read_at.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = read_at().is_none_or(|at| at.elapsed() >= STATUS_TTL);
        if is_due && let Ok(Ok(_)) = timeout(BROKER_WAIT, self.group.status(shard)).await {
            *read_at() = Some(Instant::now());
        }
    }

    fn rotation(&self) -> MutexGuard<'_, ShardRotation> {
        self.rotation.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn watch(self: &Arc<Self>, deadline: Instant) -> Option<Claimed> {
        let mut watch = self.watch.lock().await;
        loop {
            let shards = self.group.shard_count().await.ok().filter(|_| Instant::now() < deadline);
            for shard in 0..shards.unwrap_or(0) {
                if watch.shards.insert(shard) {
                    self.rotation().watched(shard, Instant::now() + BROKER_WAIT + SHARD_PATIENCE);
                    watch.polls.push(self.claim(shard, 1, BROKER_WAIT));
                }
            }
            // Every finished poll is handled before the next round, which visits all shards.
            let mut next = watch.polls.next().await;
            next.as_ref()?;
            while let Some(offer) = next {
                watch.shards.remove(&offer.shard);
                if let Some(claimed) = offer.take() {
                    return Some(claimed);
                }
                next = watch.polls.next().now_or_never().flatten();
            }
        }
    }

    /// Polls one shard in a task of its own.
    fn claim(self: &Arc<Self>, shard: u32, max_records: u32, wait: Duration) -> BoxFuture<'static, Offer> {
        let (this, offer) = (self.clone(), Offer { shard, claimed: Arc::default() });
        let ((done, finished), task_offer) = (oneshot::channel(), offer.clone());
        tokio::spawn(async move {
            let next_poll = Instant::now() + wait.min(SHARD_PATIENCE);
            let claimed = this.poll_shard(shard, Poll { max_records, wait, reclaim: false }).await;
            this.rotation().found(shard, claimed.as_ref().is_ok_and(|records| !records.is_empty()));
            if claimed.as_ref().is_ok_and(Vec::is_empty) {
                // A broker may end a wait at once, which must not cause a busy loop.
                if Instant::now() < next_poll {
                    sleep_until(next_poll).await;
                }
                return;
            }
            if claimed.is_ok() {
                this.refresh(shard).await;
            }
            *task_offer.claimed.lock().unwrap_or_else(PoisonError::into_inner) = Some(claimed);
            if done.send(()).is_ok() {
                sleep(HOLD).await;
            }
            let unwanted = task_offer.take().and_then(Result::ok).unwrap_or_default();
            // A claim that cannot be released expires.
            futures::future::join_all(
                unwanted.iter().map(|(delivery, _)| this.group.release(delivery.claim)),
            )
            .await;
            if !unwanted.is_empty() {
                this.rotation().found(shard, true);
            }
        });
        finished.map(|_| offer).boxed()
    }

    async fn poll_shard(&self, shard: u32, poll: Poll) -> Claimed {
        let opened = || self.opened.lock().unwrap_or_else(PoisonError::into_inner);
        if !opened().contains(&shard) {
            Box::pin(self.settings.prepare(&self.group, shard)).await?;
            // In an ordered group, a shard that was added waits for the older records.
            let Ok(allowed) = timeout(BROKER_WAIT, Box::pin(self.order.opened(&self.group, shard))).await
            else {
                return Ok(Vec::new());
            };
            allowed?;
            opened().insert(shard);
        }
        // Unlike `Group::poll`, this never follows a recreated stream, so all claims are from one incarnation.
        Ok(self.group.poll_under(None, shard, poll).await?.into_iter().map(Polled::decode).collect())
    }
}
