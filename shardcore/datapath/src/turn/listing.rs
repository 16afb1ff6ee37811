//! Lists the subscriptions of all cores for an operator. Scope: one [`Listings`] per core.
//! Invariants: each core replies once; listings in flight and their rows are bounded; a subscription is shown only to a
//! caller who may inspect its stream.
//! Not here: parsing the query (`session::inspect`).

use std::sync::Arc;

use felix_runtime::quic::{ConnKey, StreamId};
use felix_wire::client::inspect::SubscriptionView;
use felix_wire::client::{Message, SubscriptionsListInfo};
use felix_wire::id::{CoreId, Offset, RequestId, SubscriptionId};
use slab::Slab;

use super::context::Context;
use super::readers::Readers;
use crate::projection::stream::subscription::SlowSubscriber;
use crate::session::ListAction;
use crate::session::inspect::{ListPlace, ListQuery};
use crate::session::refusal::Refusal;
use crate::session::replies::{ReplySlot, ReplyTo};
use crate::turn::core::Mail;

/// The most listings that one core may have in flight.
const LISTINGS_MAX: usize = 16;

/// One subscription.
#[derive(Debug)]
pub struct ListRow {
    pub(super) place: ListPlace,
    pub(super) id: Option<SubscriptionId>,
    pub(super) connection: u64,
    pub(super) peer: Option<String>,
    pub(super) subject: Arc<str>,
    pub(super) depth: u64,
    pub(super) capacity: u64,
    pub(super) dropped: u64,
    pub(super) position: Option<Offset>,
    pub(super) tail: Offset,
    pub(super) age_ms: u64,
}

/// A listing message between cores.
#[derive(Debug)]
pub enum ListMail {
    Request { listing: usize, query: Arc<ListQuery> },
    Rows { listing: usize, rows: Vec<ListRow> },
}

/// A listing request in progress.
#[derive(Debug)]
pub(crate) struct Listing {
    conn: ConnKey,
    stream: StreamId,
    slot: ReplySlot,
    request_id: RequestId,
    query: Arc<ListQuery>,
    /// Cores that have not answered.
    outstanding: u16,
    rows: Vec<ListRow>,
}

/// The listings that wait for other cores.
#[derive(Default)]
pub(crate) struct Listings {
    listings: Slab<Listing>,
}

impl Listings {
    /// Requests the subscriptions of all cores.
    pub(super) fn list(&mut self, conn: ConnKey, action: ListAction, readers: &Readers, cx: &mut Context) {
        let ListAction { stream, slot, request_id, query } = action;
        if self.listings.len() >= LISTINGS_MAX {
            let refusal = Refusal::too_many_requests();
            if let Some(session) = cx.clients.get(conn) {
                session.reply_to_list(ReplyTo { stream, slot }, Err(&refusal));
            }
            return cx.clients.touch(conn, stream);
        }
        let (query, outstanding, rows) = (Arc::new(query), cx.env.cores, Vec::new());
        let listing =
            Listing { conn, stream, slot, request_id, query: Arc::clone(&query), outstanding, rows };
        let listing = self.listings.insert(listing);
        let here = cx.env.core;
        for core in (0..cx.env.cores).map(CoreId).filter(|core| *core != here) {
            cx.post(core, Mail::List(ListMail::Request { listing, query: Arc::clone(&query) }));
        }
        let rows = list_rows(&query, readers, cx);
        self.take_rows(listing, rows, cx);
    }

    /// Takes a message from another core.
    pub(super) fn handle(&mut self, from: CoreId, mail: ListMail, readers: &Readers, cx: &mut Context) {
        match mail {
            ListMail::Request { listing, query } => {
                let rows = list_rows(&query, readers, cx);
                cx.post(from, Mail::List(ListMail::Rows { listing, rows }));
            }
            ListMail::Rows { listing, rows } => self.take_rows(listing, rows, cx),
        }
    }

    fn take_rows(&mut self, listing: usize, rows: Vec<ListRow>, cx: &mut Context) {
        let Some(entry) = self.listings.get_mut(listing) else { return };
        entry.rows.extend(rows);
        entry.rows.sort_unstable_by(|a, b| a.place.cmp(&b.place));
        entry.rows.truncate(entry.query.rows_max + 1);
        entry.outstanding -= 1;
        if entry.outstanding > 0 {
            return;
        }
        let Listing { conn, stream, slot, request_id, query, mut rows, .. } = self.listings.remove(listing);
        let more = rows.len() > query.rows_max;
        rows.truncate(query.rows_max);
        let policy = match cx.env.limits.slow_subscriber {
            SlowSubscriber::Block => "block",
            SlowSubscriber::DropNew => "drop_new",
            SlowSubscriber::DropOld => "drop_old",
        };
        let info = SubscriptionsListInfo {
            node_id: cx.env.routes.cluster.node.as_ref().map_or("", |node| node.as_str()).into(),
            subscriptions: rows.iter().map(|row| row.view(policy)).collect(),
            next_cursor: rows.last().filter(|_| more).map(|row| row.place.cursor()),
            request_id,
        };
        if let Some(session) = cx.clients.get(conn) {
            session
                .reply_to_list(ReplyTo { stream, slot }, Ok(&Message::SubscriptionsListInfo(Box::new(info))));
            cx.clients.touch(conn, stream);
        }
    }
}

impl ListRow {
    fn view<'v>(&'v self, policy: &'v str) -> SubscriptionView<'v> {
        SubscriptionView {
            tenant_id: (&*self.place.tenant).into(),
            namespace: (&*self.place.namespace).into(),
            stream: (&*self.place.stream).into(),
            shard: self.place.shard,
            subscriber_id: self.place.subscriber,
            subscription_id: self.id,
            connection: Some(self.connection),
            peer: self.peer.as_deref().map(Into::into),
            principal: Some((&*self.subject).into()),
            policy: policy.into(),
            depth: self.depth,
            capacity: self.capacity,
            dropped: self.dropped,
            position: self.position,
            tail: self.tail,
            age_ms: self.age_ms,
        }
    }
}

/// This core's first matching subscriptions, up to one more than fits the response.
fn list_rows(query: &ListQuery, readers: &Readers, cx: &mut Context) -> Vec<ListRow> {
    let wanted = |row: &ListRow| {
        query.shard.is_none_or(|shard| shard == row.place.shard)
            && query.subject.as_ref().is_none_or(|subject| **subject == *row.subject)
            && query.dropping.is_none_or(|dropping| dropping == (row.dropped > 0))
            && query.after.as_ref().is_none_or(|after| row.place > *after)
    };
    let mut rows = readers.list(query, cx);
    rows.retain(wanted);
    rows.sort_unstable_by(|a, b| a.place.cmp(&b.place));
    rows.truncate(query.rows_max + 1);
    rows
}
