//! Completes reads that have met damage with batches from other members. Scope: part of [`Repairs`](super::Repairs).
//! Invariants: a batch is used only if its checksum is valid and its term is the one that this log has at its offsets; a
//! reader gets batches, a gap or a retryable error, and never skips what a silent member may have.

use std::ops::Range;
use std::time::Duration;

use felix_logstore::engine::ReadId;
use felix_logstore::record;
use felix_replica::{Ballot, Batch, Content, LOGS, Repair, Replica, Search, SearchStep, Session, Span};
use felix_runtime::clock::Tick;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::{NodeId, Offset};

use super::{Exchange, RepairEvent, Repairs};
use crate::count::counters::Counter;
use crate::env::Env;
use crate::logs::replica_disk::{TermSearch, to_stored};
use crate::logs::{LogAt, Logs, PageLoss, PageReader, ParkedRead};
use crate::replication::{ReplicaLog, Replicas};

/// How long a reader waits before it gets a retryable error.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// Ranges that a core searches for at once.
const SEARCHES_MAX: usize = 16;

/// Something that waits for a damaged range.
pub(super) struct Need {
    at: LogAt,
    waiter: Waiter,
    /// The damaged offsets, and those of them that the waiter wants.
    damaged: Range<Offset>,
    wanted: Range<Offset>,
    /// How far a lender's log must be compacted.
    cleaned: Offset,
    deadline: Tick,
    /// `None` while an earlier need searches for the same offset, or too many others do.
    search: Option<Search>,
}

#[derive(Clone, Copy)]
enum Waiter {
    Reader(ParkedRead),
    /// A page for a member that is catching up.
    Page(ReadId),
    /// The replica is opening, and needs only the terms.
    Terms,
}

impl Need {
    fn wants_terms(&self) -> bool {
        matches!(self.waiter, Waiter::Terms)
    }

    /// Its part of consecutive batches. Members compact their logs separately, so their boundaries can differ.
    fn page_from(&self, batches: &[record::Batch]) -> Vec<record::Batch> {
        let mut room = if let Waiter::Reader(read) = self.waiter { read.bytes_max } else { usize::MAX };
        let mut page = Vec::new();
        for batch in batches.iter().filter(|batch| batch.head().end() > self.wanted.start) {
            if !page.is_empty() && (batch.head().base >= self.wanted.end || batch.bytes().len() > room) {
                break;
            }
            room = room.saturating_sub(batch.bytes().len());
            page.push(batch.slice(self.damaged.clone()));
        }
        page
    }
}

impl Repairs {
    /// Whether a read of the log waits for another member.
    pub(crate) fn is_borrowing(&self, at: LogAt) -> bool {
        self.needs.iter().any(|need| need.at == at)
    }

    /// The search that a reply belongs to.
    fn search_of(&mut self, exchange: &Exchange, env: &Env) -> Option<&mut Search> {
        let needs = self.needs.iter_mut().filter(|need| need.at == exchange.at);
        needs
            .filter_map(|need| need.search.as_mut())
            .find(|search| session_of(search, env) == exchange.session)
    }
}

impl Replicas {
    /// Makes a failed read wait for the `damaged` offsets. Returns false if the read is not one that can wait.
    pub(crate) fn borrow(
        &mut self,
        at: LogAt,
        read: ReadId,
        damaged: Range<Offset>,
        logs: &mut Logs,
        env: &Env,
    ) -> bool {
        let Some((&ReplicaLog { slot, log }, stored)) = self.by_log.get(&at).zip(logs.log(at)) else {
            return false;
        };
        let replica = &self.all[slot];
        // No later pass would remove a superseded record that came back into the compacted part of the log.
        let cleaned = Some(stored.cleaned().end()).filter(|cleaned| {
            matches!(logs.reader_of(read), Some(PageReader::Rewrite(_)))
                && damaged.start < *cleaned
                && env.routes.cluster.is_compacted(replica.id.stream)
        });
        let (waiter, wanted) = if let Some(parked) = logs.park_read(read) {
            (Waiter::Reader(parked), parked.page.from..parked.until.min(damaged.end))
        } else if let Some(from) = replica.files.as_ref().and_then(|files| files.disk.reads_from(log, read)) {
            (Waiter::Page(read), from..damaged.end)
        } else {
            return false;
        };
        let (cleaned, deadline) = (cleaned.unwrap_or_default(), env.now + WAIT_MAX);
        self.repairs.needs.push(Need { at, waiter, damaged, wanted, cleaned, deadline, search: None });
        self.repairs.wake_at(env.now);
        true
    }

    /// Requests the terms that damage hides from a replica that is opening.
    pub(crate) fn borrow_terms(&mut self, slot: usize, env: &Env) {
        let replica = &mut *self.all[slot];
        let Some(files) = replica.files.as_mut().filter(|_| !replica.leaving) else { return };
        for log in 0..LOGS {
            let at = files.logs[log];
            let hidden = files.disk.term_search(log).and_then(|search| search.hidden());
            if let Some(damaged) = hidden.filter(|_| !self.repairs.is_borrowing(at)) {
                self.repairs.needs.push(Need {
                    at,
                    waiter: Waiter::Terms,
                    wanted: damaged.clone(),
                    damaged,
                    cleaned: Offset(0),
                    deadline: env.now + WAIT_MAX,
                    search: None,
                });
                self.repairs.wake_at(env.now);
            }
        }
    }

    /// Ends the searches that are late, and advances the others.
    pub(crate) fn run_searches(&mut self, logs: &mut Logs, env: &Env) {
        // A replica that changes cores gets no responses until it has arrived, and its move waits for these reads.
        let is_leaving = |at| self.by_log.get(&at).is_none_or(|log| self.all[log.slot].leaving);
        let is_over = |need: &mut Need| need.deadline <= env.now || is_leaving(need.at);
        for need in self.repairs.needs.extract_if(.., is_over).collect::<Vec<_>>() {
            self.give_up(&need, logs);
        }
        let mut searched = Vec::new();
        // A step that ends needs also makes the next run due, so none is passed over for long.
        for index in 0.. {
            let Some(need) = self.repairs.needs.get(index) else { return };
            let subject = (need.at, need.wanted.start, need.cleaned);
            self.repairs.wake_at(need.deadline);
            if searched.len() < SEARCHES_MAX && !searched.contains(&subject) {
                searched.push(subject);
                self.run_search(index, logs, env);
            }
        }
    }

    fn run_search(&mut self, index: usize, logs: &mut Logs, env: &Env) {
        let Some(members) = self.lenders(&self.repairs.needs[index], env) else { return };
        let Repairs { needs, searches_started, .. } = &mut self.repairs;
        let need = &mut needs[index];
        let (at, from, wants_terms) = (need.at, need.wanted.start, need.wants_terms());
        let search = need.search.get_or_insert_with(|| {
            *searches_started += 1;
            Search::new(*searches_started << u16::BITS | u64::from(env.core.0), need.damaged.end, env.now)
        });
        let step = search.poll(members, env.now);
        let (session, timeout) = (session_of(search, env), search.next_timeout());
        let request = match wants_terms {
            true => Repair::GetTerms { from },
            false => Repair::Borrow { offsets: need.wanted.clone(), cleaned: need.cleaned },
        };
        self.repairs.wake_at(timeout);
        match step {
            SearchStep::Wait => {}
            SearchStep::Request(members) => {
                for member in members {
                    self.send_repair(&Exchange { at, member, session }, request.clone(), logs, env);
                }
            }
            SearchStep::Lost { until } => {
                // If the log has changed so that there is no gap to declare, the need ends like a late one.
                self.repairs.needs[index].deadline = env.now;
                self.repairs.wake_at(env.now);
                match wants_terms {
                    true => self.term_search(at).into_iter().for_each(TermSearch::assume_hidden),
                    false => self.declare_gap(at, from..until, logs, env),
                }
            }
        }
    }

    /// The members that may have what is needed. Deregistering a broker gives up its copy.
    fn lenders(&self, need: &Need, env: &Env) -> Option<Vec<NodeId>> {
        let replica = self.owner(need.at)?;
        let may_lend = |node: &NodeId| match *node == replica.node {
            true => !need.wants_terms(),
            false => !env.routes.cluster.brokers.get(node).is_some_and(|broker| broker.has_left),
        };
        let members = replica.route.assignment.members.iter().map(|member| member.node.clone());
        Some(members.filter(may_lend).collect())
    }

    fn give_up(&mut self, need: &Need, logs: &mut Logs) {
        match need.waiter {
            Waiter::Reader(ParkedRead { page, .. }) => {
                let start = logs.start(need.at);
                let loss = if page.from < start { PageLoss::TooOld(start) } else { PageLoss::Repairing };
                self.repairs.events.push_back(RepairEvent::Failed { page, loss });
            }
            // The member gets a short page, and fetches again.
            Waiter::Page(_) => self.resume(need, Vec::new(), logs),
            Waiter::Terms => {}
        }
    }

    pub(super) fn take_refusal(&mut self, exchange: &Exchange, until: Offset, env: &Env) {
        if let Some(search) = self.repairs.search_of(exchange, env) {
            search.lacks(&exchange.member, exchange.session.number, until);
            self.repairs.wake_at(env.now);
        }
    }

    pub(super) fn take_terms(&mut self, exchange: &Exchange, spans: &[Span], committed: Offset, env: &Env) {
        if self.repairs.search_of(exchange, env).is_none() {
            return;
        }
        match self.term_search(exchange.at).map(|search| search.learn(spans, committed)) {
            Some(true) => self.repairs.needs.retain(|need| !(need.at == exchange.at && need.wants_terms())),
            Some(false) => self.take_refusal(exchange, Offset(u64::MAX), env),
            None => {}
        }
    }

    /// Takes a member's page. A late one is as good as any other, which lets a slow link make progress.
    pub(super) fn take_loan(
        &mut self,
        exchange: &Exchange,
        batches: &[Batch],
        cleaned: Offset,
        logs: &mut Logs,
        env: &Env,
    ) {
        let at = exchange.at;
        let Some(&ReplicaLog { slot, log }) = self.by_log.get(&at).filter(|_| self.repairs.is_borrowing(at))
        else {
            return;
        };
        let replica = &self.all[slot];
        let Some((protocol, first)) = replica.protocol().zip(batches.first()) else { return };
        let history = protocol.history(log);
        if !history.shares(first) {
            return self.take_refusal(exchange, first.offsets.end, env);
        }
        let mut end = first.offsets.start;
        let follows = |batch: &&Batch| {
            std::mem::replace(&mut end, batch.offsets.end) == batch.offsets.start && history.shares(batch)
        };
        let verify = |batch: &Batch| match planted::is(Defect::RepairDropsRecords) {
            true => {
                to_stored(&Batch { content: Content::Skip, ..batch.clone() }, replica.route.first_term).ok()
            }
            false => to_stored(batch, replica.route.first_term).ok(),
        };
        let verified: Vec<record::Batch> = batches.iter().take_while(follows).map_while(verify).collect();
        self.satisfy_needs(at, &verified, cleaned, logs, env);
    }

    /// Replaces offsets that no member can read with a skip, as far as they have one term.
    fn declare_gap(&mut self, at: LogAt, lost: Range<Offset>, logs: &mut Logs, env: &Env) {
        let Some((&ReplicaLog { slot, log }, stored)) = self.by_log.get(&at).zip(logs.log(at)) else {
            return;
        };
        let (replica, from) = (&mut *self.all[slot], lost.start);
        let span_in =
            |protocol: &Replica| protocol.history(log).spans().find(|span| span.offsets.contains(&from));
        let Some(span) = replica.protocol().and_then(span_in) else { return };
        let until = lost.end.min(span.offsets.end).min(Offset(from.0.saturating_add(u32::MAX.into())));
        let gap = Batch { term: span.term, offsets: from..until, content: Content::Skip };
        let Ok(gap) = to_stored(&gap, replica.route.first_term) else { return };
        let records = stored.holes().count_records(from..until);
        if records > 0 {
            replica.lost_records += records;
            env.counters.add(Counter::LogLostRecords, records);
            tracing::error!(
                shard = replica.name(), log, %from, %until, records,
                "records are damaged on every replica, and are now a gap"
            );
            self.wake(slot);
        }
        self.satisfy_needs(at, &[gap], Offset(u64::MAX), logs, env);
    }

    /// Resumes every reader that waits for one of these consecutive batches.
    fn satisfy_needs(
        &mut self,
        at: LogAt,
        batches: &[record::Batch],
        cleaned: Offset,
        logs: &mut Logs,
        env: &Env,
    ) {
        let Some((first, last)) = batches.first().zip(batches.last()) else { return };
        let offsets = first.head().base..last.head().end();
        let is_met = |need: &mut Need| {
            need.at == at
                && !need.wants_terms()
                && !need.wanted.is_empty()
                && offsets.contains(&need.wanted.start)
                && need.cleaned <= cleaned
        };
        for need in self.repairs.needs.extract_if(.., is_met).collect::<Vec<_>>() {
            self.resume(&need, need.page_from(batches), logs);
        }
        self.repairs.wake_at(env.now);
    }

    /// Completes a read as if the log had returned these batches.
    fn resume(&mut self, &Need { at, waiter, .. }: &Need, batches: Vec<record::Batch>, logs: &mut Logs) {
        let read = match waiter {
            Waiter::Reader(parked) => logs.resume_read(at, parked),
            Waiter::Page(read) => read,
            Waiter::Terms => return,
        };
        if let Some(engine) = logs.engine(at) {
            engine.note_holes(at.log, &batches);
        }
        self.repairs.events.push_back(RepairEvent::Borrowed { at, read, batches });
    }

    /// The search for the terms of a log that is opening. Its replica runs next.
    fn term_search(&mut self, at: LogAt) -> Option<&mut TermSearch> {
        let ReplicaLog { slot, log } = *self.by_log.get(&at)?;
        self.wake(slot);
        self.all[slot].files.as_mut()?.disk.term_search(log)
    }
}

fn session_of(search: &Search, env: &Env) -> Session {
    Session { ballot: Ballot { process: env.boot, ..Ballot::default() }, number: search.round() }
}
