//! Registers a subscription to one shard with its broker. Scope: per subscribed shard.
//! Invariants: a subscription lives as long as its [`Source`].
//! Not here: retrying and reading (`reader`).

use std::borrow::Cow;
use std::sync::Arc;

use bytes::BytesMut;
use felix_wire::client::{Message, StartPosition, Subscribe, Subscribed};
use felix_wire::id::{Offset, ShardIndex};
use tokio::time::timeout;

use crate::client::Via;
use crate::connection::{Link, StreamPermit, decode};
use crate::error::Error;
use crate::follow;
use crate::leaders::Leaders;
use crate::path::Path;
use crate::read_ahead::ReadAhead;
use crate::read_buffer::ReadBuffer;
use crate::subscribe::Filter;
use crate::topology::ShardOwner;

/// A registered subscription and its event stream.
pub(crate) struct Source {
    pub(super) recv: ReadAhead,
    pub(super) incarnation: Option<u64>,
    /// The start and live offsets from the broker's response.
    pub(super) start: Option<Offset>,
    pub(super) live: Option<Offset>,
    pub(super) leader: Option<ShardOwner>,
    pub(super) path: Path,
    /// Keeps the connection open while the stream is read.
    pub(super) link: Arc<Link>,
    _permit: StreamPermit,
}

pub(super) type Reply = follow::Reply<Subscribed, Source>;

/// Subscribes to one shard.
#[derive(Clone)]
pub(super) struct Opener {
    pub(super) leaders: Arc<Leaders>,
    pub(super) shard: u32,
    pub(super) buffer: Arc<ReadBuffer>,
    pub(super) filter: Option<Arc<Filter>>,
}

impl Opener {
    /// One attempt: tries the known owner, then follows `not_leader` redirects.
    pub(super) async fn try_brokers(
        &self,
        owner: Option<ShardOwner>,
        start: StartPosition,
        path: Path,
    ) -> Result<Reply, Error> {
        let subscribe = |leader: Option<ShardOwner>| async move {
            let (link, permit) = self.link(leader.as_ref(), path).await?;
            let reply = self.subscribe((&link, permit), leader.as_ref(), start, path).await;
            reply.inspect_err(|e| self.leaders.shared.note(e, &link))
        };
        follow::try_brokers(&self.leaders, self.shard, owner, subscribe).await
    }

    /// Subscribes at the known owner, unless `path` leads to the connection `current`.
    pub(super) async fn apart_from(
        &self,
        current: &Arc<Link>,
        start: StartPosition,
        path: Path,
    ) -> Option<Reply> {
        let leader = self.leaders.owner(self.shard, None);
        let (link, permit) = self.link(leader.as_ref(), path).await.ok()?;
        if Arc::ptr_eq(&link, current) {
            return None;
        }
        self.subscribe((&link, permit), leader.as_ref(), start, path).await.ok()
    }

    async fn link(
        &self,
        leader: Option<&ShardOwner>,
        path: Path,
    ) -> Result<(Arc<Link>, StreamPermit), Error> {
        self.leaders.link_by(leader, self.buffer.connection(), Via::Leader, path).await
    }

    async fn subscribe(
        &self,
        (link, permit): (&Arc<Link>, StreamPermit),
        leader: Option<&ShardOwner>,
        start: StartPosition,
        path: Path,
    ) -> Result<Reply, Error> {
        let (mut stream, identity) = (link.open().await?, &self.leaders.shared.identity);
        let request = Subscribe {
            tenant_id: Cow::Borrowed(&identity.tenant),
            namespace: Cow::Borrowed(self.leaders.name.namespace()),
            stream: Cow::Borrowed(self.leaders.name.stream()),
            subscription_id: None,
            start: (start != StartPosition::Latest).then_some(start),
            shard: (self.shard != 0).then_some(ShardIndex(self.shard)),
            queue_capacity: None,
        };
        let (request, mut frame) = (Message::Subscribe(request), BytesMut::new());
        match &self.filter {
            Some(filter) => filter.conditions.encode_subscribe(&request, &mut frame),
            None => _ = request.encode_frame(&mut frame),
        }
        let waited = identity.deadlines.request;
        let exchange = async {
            stream.send.write_chunk(frame.freeze()).await.map_err(Error::lost_by)?;
            // The subscription lives as long as its event stream.
            drop(stream.send.finish());
            stream.recv.next().await
        };
        let response = timeout(waited, exchange).await;
        let response = response.map_err(|_| Error::TimedOut { what: "subscribe", waited })??;
        let Some(frame) = response else { return Err(Error::lost("the broker ended the stream")) };
        match decode(&frame)? {
            Message::Subscribed(response) => {
                let recv = link.events(response.subscription_id, &self.buffer).await?;
                let source = Source {
                    recv: ReadAhead::new(recv, self.buffer.read_ahead_bytes(path)),
                    incarnation: Message::incarnation(&frame.payload),
                    start: response.start_offset,
                    live: response.live_offset,
                    leader: leader.map(|leader| leader.reached_by(link)),
                    path,
                    link: link.clone(),
                    _permit: permit,
                };
                Ok(Reply::Started(response, Box::new(source)))
            }
            other => Reply::declined("subscribe", self.shard, other),
        }
    }
}
