//! The consumer groups of one shard of a durable stream, with their log. Sans-io.
//! Scope: one per shard whose groups have had a request, next to its `super::Shard` on the same core. Owns: the
//! groups' state machine, its log, the waiting polls and the records being read for them.
//! Invariants: a response is sent only when every change that it reveals is settled in the group log; every delivered
//! record is settled in the stream's log.
//! Not here: what a request does (`projection::group`), admitting requests (`host`).

mod ahead;
mod blocked;
mod compact;
mod fetch;
mod growth;
mod ids;
mod jobs;
mod producers;
mod stalls;
mod unsaved;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use felix_logstore::holes::Holes;
use felix_logstore::record::Batch;
use felix_runtime::clock::Tick;
use felix_wire::id::{ClaimToken, CoreId, LeaseId, Offset};
use felix_wire::limits::GROUP_LIST_MAX;
use slab::Slab;

use super::ShardCx;
use super::instance::Instance;
use super::log::{Committed, Failure, ShardLog, Timeouts, Writer};
use super::request::{GroupRequest, GroupWhat, Parked, Reply, Request, RequestRefused};
use super::standby::Projection;
use crate::env::Env;
use crate::id::{RequestToken, Requester};
use crate::logs::{LogAt, PageLoss};
use crate::projection::group::{
    Clock, GroupOutput, GroupPage, GroupRefused, GroupsCore, Notice, Poll, PollId,
};
use ahead::Ahead;
use blocked::Blocked;
use fetch::Fetching;
use ids::IdWriter;
use producers::ProducerWriter;
use stalls::FailedReads;
use unsaved::{Saved, Unsaved};

/// The most dead letters in one response.
const DEAD_LETTERS_MAX: usize = 65_536;

/// A poll that has had no reply yet.
#[derive(Debug)]
struct OpenPoll {
    requester: Requester,
    group: Box<str>,
    record_bytes_max: usize,
}

/// The location and extent of a shard's records.
#[derive(Debug, Clone)]
pub struct RecordsAt {
    pub at: LogAt,
    pub start: Offset,
    /// One past the last that can be read.
    pub end: Offset,
    pub holes: Holes,
}

/// Serves the group requests of one shard and writes their log.
#[derive(Debug)]
pub struct GroupShard {
    instance: Instance,
    groups: GroupsCore,
    log: ShardLog,
    records: LogAt,
    polls: BTreeMap<PollId, OpenPoll>,
    poll_of: BTreeMap<(CoreId, RequestToken), PollId>,
    next_poll: u64,
    fetches: Slab<Fetching>,
    ahead: Ahead,
    blocked: Blocked,
    unsaved: Unsaved,
    ids: IdWriter,
    producers: ProducerWriter,
    failed_reads: FailedReads,
    handover: Option<jobs::Handover>,
    /// Set when the leader resumes after saving its claims.
    forget_claims_at: Option<Tick>,
    /// Replies not yet handed to the log.
    replies: Vec<(Requester, Reply)>,
    outputs: Vec<GroupOutput>,
}

impl GroupShard {
    /// The groups stored in `log`. Call `read_on` next.
    pub fn open(log: ShardLog, records: RecordsAt, env: &Env) -> GroupShard {
        let mut groups = GroupsCore::new(env.limits.groups, records.start, records.end);
        groups.set_holes(&records.holes);
        set_clock(&mut groups, env);
        if !log.is_replaying() {
            groups.replayed();
        }
        GroupShard {
            instance: log.instance(),
            groups,
            log,
            records: records.at,
            polls: BTreeMap::new(),
            poll_of: BTreeMap::new(),
            next_poll: 0,
            fetches: Slab::new(),
            ahead: Ahead::default(),
            blocked: Blocked::default(),
            unsaved: Unsaved::default(),
            ids: IdWriter::default(),
            producers: ProducerWriter::default(),
            failed_reads: FailedReads::default(),
            handover: None,
            forget_claims_at: None,
            replies: Vec::new(),
            outputs: Vec::new(),
        }
    }

    /// Takes the time. Call it before anything that may change a group.
    pub(crate) fn set_clock(&mut self, env: &Env) {
        set_clock(&mut self.groups, env);
    }

    /// See [`GroupsCore::stalled_at`].
    pub(crate) fn stalled_at(&self) -> Option<usize> {
        self.groups.stalled_at()
    }

    /// Takes over from a standby, before `read_on`.
    pub(crate) fn adopt(&mut self, projection: Projection) {
        if let Projection::Groups(groups) = projection {
            self.groups.adopt(*groups);
            self.log.skip_replay();
        }
    }

    /// Identifies the shard and this opening of it.
    pub(crate) fn instance(&self) -> &Instance {
        &self.instance
    }

    /// Why the groups cannot be served until their log is repaired.
    pub fn broken(&self) -> Option<&Arc<str>> {
        self.log.broken()
    }

    /// Where the log of the groups is.
    pub fn log(&self) -> LogAt {
        self.log.at()
    }

    /// How many groups there are, and how many polls wait.
    pub fn counts(&self) -> (usize, usize) {
        (self.groups.len(), self.polls.len())
    }

    /// See [`GroupsCore::memory_bytes`].
    pub(crate) fn memory_bytes(&self) -> usize {
        self.groups.memory_bytes()
    }

    /// The bytes that its log needs for the current state.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.groups.live_bytes()
    }

    /// See [`GroupsCore::set_full`].
    pub(crate) fn set_full(&mut self, full: bool) {
        self.groups.set_full(full);
    }

    /// The first groups by name. There are none while the log is being replayed.
    pub fn list(&self, most: usize) -> GroupPage {
        self.groups.list("", if self.is_replaying() { 0 } else { most }, |_| true)
    }

    /// Follows its logs to another engine.
    pub fn relocate(&mut self, to: &impl Fn(LogAt) -> LogAt) {
        self.log.relocate(to);
        self.records = to(self.records);
    }

    /// Losses and rewinds since the last call, by group.
    pub(crate) fn take_notices(&mut self) -> BTreeMap<Box<str>, Notice> {
        self.groups.take_notices()
    }

    /// Whether the groups are unavailable because their log cannot be read or written.
    pub(crate) fn is_unread(&self) -> bool {
        self.log.is_unread()
    }

    /// Whether its log is still being read.
    pub(crate) fn is_replaying(&self) -> bool {
        self.log.is_replaying()
    }

    /// Whether nothing waits.
    #[cfg(any(test, feature = "sim"))]
    pub fn is_idle(&self) -> bool {
        self.polls.is_empty() && self.unsaved.is_empty() && self.replies.is_empty() && self.log.is_idle()
    }

    /// Starts reading the first page of its log.
    pub(crate) fn read_on(&self, cx: &mut ShardCx<'_>) {
        self.log.read_on(cx);
    }

    /// Handles a request.
    pub fn request(&mut self, requester: Requester, request: Box<GroupRequest>, cx: &mut ShardCx<'_>) {
        let request = Request::Group(request);
        if self.log.is_backed_up() || self.unsaved.holds_up() {
            return self.log.park(requester, request, cx);
        }
        self.carry_out(requester, request, cx);
        self.flush(cx);
    }

    fn carry_out(&mut self, requester: Requester, request: Request, cx: &mut ShardCx<'_>) {
        debug_assert!(!self.is_replaying(), "no request sees a group that is partly replayed");
        if self.is_handing_over() {
            return self.instance.give_back(requester, request, cx.out);
        }
        let Request::Group(request) = request else { return };
        let superseded = self.check_fences(&request).err().map(RequestRefused::Group);
        let GroupRequest { group, lease, fence, mut what } = *request;
        if let Some(why) = superseded.or_else(|| self.refuses(&what, cx)) {
            return self.replies.push((requester, Reply::Refused(why)));
        }
        if matches!(what, GroupWhat::Status | GroupWhat::List(_)) {
            self.update_holes(cx);
        }
        if let GroupWhat::Report(from) = &mut what {
            from.read_only = self.has_no_space(cx);
        }
        let (now, out) = (cx.now, &mut self.outputs);
        let done = |done: Result<(), GroupRefused>| done.map(|()| Reply::Written);
        let reply = match what {
            GroupWhat::Poll { .. } => return self.poll(requester, group, (lease, fence.token), what, cx),
            GroupWhat::Ack { offset, count } => done(self.groups.ack(&group, (offset, count), now, out)),
            GroupWhat::Nack(nack) => done(self.groups.nack(&group, &nack, now, out)),
            GroupWhat::Release(records, connection) => Ok(self.release(&group, &records, connection, now)),
            GroupWhat::Extend { offset, attempts, by } => {
                self.groups.extend(&group, (offset, attempts), by, now, out).map(Reply::Extended)
            }
            GroupWhat::DeadLetter { offset, reason } => {
                done(self.groups.dead_letter(&group, offset, &reason, now, out))
            }
            GroupWhat::Jobs(request) => self.jobs(&group, request, cx),
            GroupWhat::DeadLetters => {
                self.groups.dead_letters(&group, DEAD_LETTERS_MAX).map(Reply::DeadLetters)
            }
            GroupWhat::Discard { offset } => done(self.groups.discard(&group, offset, now, out)),
            GroupWhat::Redrive { offset } => done(self.groups.redrive(&group, offset, now, out)),
            GroupWhat::Seek { to, if_new } => self
                .groups
                .seek(&group, (to, if_new), now, out)
                .map(|(offset, moved)| Reply::Position { offset, moved }),
            GroupWhat::Describe => self.groups.describe(&group).map(Reply::Group),
            GroupWhat::Status => self.groups.status(&group).map(Box::new).map(Reply::GroupStatus),
            GroupWhat::Report(from) => self.groups.report(&group, &from, now, out).map(Reply::Claims),
            GroupWhat::Details { connection } => {
                self.groups.details_for(&group, connection).map(Box::new).map(Reply::GroupDetails)
            }
            GroupWhat::Unsettled(offsets) => {
                Ok(Reply::Inquiry(self.groups.unsettled(&group, offsets).into()))
            }
            GroupWhat::Settled(offsets) => Ok(Reply::Inquiry(self.groups.settled(&group, offsets).into())),
            GroupWhat::Configure { options, if_unset } => {
                let configured = self.groups.configure(&group, options, if_unset, now, out);
                configured.and_then(|()| self.groups.details(&group)).map(Box::new).map(Reply::Configured)
            }
            GroupWhat::Export { from } => {
                self.groups.export(&group, from).map(Box::new).map(Reply::GroupDetails)
            }
            GroupWhat::Import(progress) => {
                self.groups.import(&group, &progress, now, out).map(Box::new).map(Reply::Configured)
            }
            GroupWhat::Delete => self.groups.delete(&group, now, out).map(Reply::Existed),
            GroupWhat::List(managed) => {
                Ok(Reply::Groups(self.groups.list(&group, GROUP_LIST_MAX, |name| managed.has(name))))
            }
        };
        let reply = reply.unwrap_or_else(|why| Reply::Refused(RequestRefused::Group(why)));
        self.replies.push((requester, reply));
    }

    fn poll(
        &mut self,
        requester: Requester,
        group: Box<str>,
        (lease, token): (Option<LeaseId>, Option<ClaimToken>),
        what: GroupWhat,
        cx: &mut ShardCx<'_>,
    ) {
        let GroupWhat::Poll {
            connection,
            max_records,
            record_bytes_max,
            wait,
            visibility,
            member,
            reclaim,
            holder,
        } = what
        else {
            return;
        };
        let id = PollId(self.next_poll);
        self.next_poll += 1;
        let wait_until = (wait > Duration::ZERO).then(|| cx.now + wait);
        let poll = Poll {
            id,
            connection,
            max_records,
            visibility,
            wait_until,
            member,
            reclaim,
            lease,
            holder,
            token,
        };
        match self.groups.poll(&group, poll, cx.now, &mut self.outputs) {
            Ok(()) => {
                self.polls.insert(id, OpenPoll { requester, group, record_bytes_max });
                self.poll_of.insert((requester.core, requester.token), id);
            }
            Err(why) => self.replies.push((requester, Reply::Refused(RequestRefused::Group(why)))),
        }
    }

    /// Cancels a poll: it claims no records and gets an empty response.
    pub(crate) fn cancel(&mut self, requester: Requester, cx: &mut ShardCx<'_>) {
        let Some(poll) = self.poll_of.get(&(requester.core, requester.token)).copied() else {
            if self.log.take_parked_of(requester).is_some() {
                self.instance.reply(requester, Reply::Polled(Vec::new()), cx.out);
            }
            return;
        };
        self.groups.cancel(poll, cx.now, &mut self.outputs);
        self.end_poll(poll, Reply::Polled(Vec::new()));
        self.flush(cx);
    }

    /// Replies to all polls with no records.
    pub(crate) fn cancel_all(&mut self, cx: &mut ShardCx<'_>) {
        let polls: Vec<PollId> = self.polls.keys().copied().collect();
        for poll in polls {
            self.groups.cancel(poll, cx.now, &mut self.outputs);
            self.end_poll(poll, Reply::Polled(Vec::new()));
        }
        self.flush(cx);
    }

    fn end_poll(&mut self, poll: PollId, reply: Reply) {
        let Some(OpenPoll { requester, .. }) = self.polls.remove(&poll) else { return };
        self.poll_of.remove(&(requester.core, requester.token));
        self.replies.push((requester, reply));
    }

    /// Starts the reads that the groups need, logs their changes, and queues the replies behind those.
    fn flush(&mut self, cx: &mut ShardCx<'_>) {
        // Read-ahead can complete a poll at once, which may unblock another.
        while !self.outputs.is_empty() {
            for output in std::mem::take(&mut self.outputs) {
                match output {
                    GroupOutput::Fetch(fetch) => self.fetch(fetch, cx),
                    GroupOutput::Empty(poll) => self.end_poll(poll, Reply::Polled(Vec::new())),
                }
            }
        }
        match self.save(cx) {
            Saved::All => {}
            Saved::Waits => return,
            Saved::Short => self.doubt_writes(cx),
        }
        let after = self.groups.claimed_end();
        for (requester, reply) in std::mem::take(&mut self.replies) {
            self.log.reply_after(after, requester, reply, cx);
        }
    }

    fn fail_replies(&mut self, failure: Failure, cx: &mut ShardCx<'_>) {
        for (requester, _) in self.replies.drain(..) {
            Writer::Request(requester).fail(&self.instance, failure, cx.out);
        }
    }

    /// Applies a page of the replay.
    pub(crate) fn replay_page(&mut self, read: Result<&[Batch], &PageLoss>, cx: &mut ShardCx<'_>) {
        if let Err(error) = read.unwrap_or_default().iter().try_for_each(|batch| self.groups.replay(batch)) {
            return self.log.break_down(error.to_string());
        }
        self.log.page_read(read, cx.now);
        self.log.read_on(cx);
        if !self.log.is_replaying() {
            self.groups.replayed();
            // Adopting claims takes them out of the log. During a handover, the same batch must put them back.
            self.save_due_claims(cx);
            self.flush(cx);
        }
    }

    /// Replies to the committed changes.
    pub fn committed(&mut self, committed: Committed, cx: &mut ShardCx<'_>) {
        self.log.commit(committed, cx.out);
    }

    /// Resumes work when the log has room again.
    pub(crate) fn log_has_room(&mut self, cx: &mut ShardCx<'_>) {
        self.log.set_full(false);
        self.go_on(cx);
    }

    /// Retries the changes and requests that were waiting for room.
    fn go_on(&mut self, cx: &mut ShardCx<'_>) {
        self.flush(cx);
        self.save_due_claims(cx);
        while !self.unsaved.holds_up()
            && let Some(Parked { requester, request, .. }) = self.log.unpark()
        {
            self.carry_out(requester, request, cx);
            self.flush(cx);
        }
    }

    /// Takes the groups out of service until the next start.
    pub(crate) fn log_stopped(&mut self, cx: &mut ShardCx<'_>) {
        self.stop(Failure::Stopped, cx);
        self.log.break_down("the group log is read-only after a failed write; restart the broker".into());
    }

    /// Records up to `end` can be read.
    pub(crate) fn shard_ends(&mut self, end: Offset, cx: &mut ShardCx<'_>) {
        if !self.log.is_replaying() && !self.unsaved.holds_up() {
            self.groups.shard_ends(end, cx.now, &mut self.outputs);
            self.flush(cx);
        }
    }

    /// Records that the stream's records now start at `start`.
    pub(crate) fn shard_starts(&mut self, start: Offset, cx: &mut ShardCx<'_>) {
        self.update_holes(cx);
        if self.log.is_replaying() {
            return self.groups.starts_during_replay(start);
        }
        self.groups.shard_starts(start, cx.now, &mut self.outputs);
        self.flush(cx);
    }

    fn update_holes(&mut self, cx: &ShardCx<'_>) {
        self.groups.set_holes(&cx.logs().holes(self.records));
    }

    /// When `handle_deadline` is next due.
    pub(crate) fn next_deadline(&self) -> Option<Tick> {
        self.groups.next_deadline().filter(|_| !self.log.is_replaying() && !self.unsaved.holds_up())
    }

    /// Ends the claims, delays and waits that are due.
    pub(crate) fn handle_deadline(&mut self, cx: &mut ShardCx<'_>) {
        if self.next_deadline().is_some_and(|due| due <= cx.now) {
            // Acks are refused on a full volume, so an expired claim says nothing about its record.
            self.groups.spare_last_attempts(self.has_no_space(cx));
            self.groups.tick(cx.now, &mut self.outputs);
            self.flush(cx);
        }
    }

    /// Fails requests that have waited too long and retries unsaved changes. The stream's records end at `end`.
    pub(crate) fn handle_timeout(&mut self, timeouts: Timeouts, end: Offset, cx: &mut ShardCx<'_>) {
        self.ahead.rest();
        self.blocked.age();
        self.failed_reads.expire(cx.now);
        self.update_holes(cx);
        self.log.handle_timeout(timeouts, cx);
        if self.log.broken().is_none() && !self.log.is_replaying() {
            if !self.unsaved.is_empty() && !self.log.is_full() {
                self.go_on(cx);
            }
            if !self.unsaved.holds_up() {
                self.groups.expire(cx.now);
                self.forget_stale_claims(cx);
            }
            self.shard_ends(end, cx);
            self.groups.scout(cx.now, &mut self.outputs);
            if !self.outputs.is_empty() {
                self.flush(cx);
            }
            self.groups.rest(cx.now);
        }
    }

    /// Replies to everything that waits.
    pub fn stop(&mut self, failure: Failure, cx: &mut ShardCx<'_>) {
        self.log.stop(failure, cx);
        self.fail_replies(failure, cx);
        // An open poll has claimed nothing.
        self.poll_of.clear();
        for (_, OpenPoll { requester, .. }) in std::mem::take(&mut self.polls) {
            self.instance.reply(requester, Reply::Polled(Vec::new()), cx.out);
        }
    }
}

fn set_clock(groups: &mut GroupsCore, env: &Env) {
    groups.set_clock(Clock { now: env.now, steady_ms: env.steady_ms }, &env.timeline);
}
