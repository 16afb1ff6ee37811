//! Moves a running subscription to another connection. Scope: per subscribed shard, while one broker serves it.
//! Owns: the second subscription, until it replaces the first.
//! Invariants: the first subscription is read until it has reached the start of the second, so nothing is lost, even of an
//! in-memory stream; the cursor drops what both deliver; if the second cannot be opened, the first goes on.
//! Not here: choosing the path (`path`).

use std::future::pending;
use std::pin::Pin;

use felix_wire::client::StartPosition;
use felix_wire::id::Offset;
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep, sleep};

use crate::limits::PATH_QUIET;
use crate::path::{Path, ReaderPath};
use crate::subscribe::cursor::Cursor;
use crate::subscribe::source::{Opener, Reply, Source};
use crate::topology::ShardOwner;

pub(super) struct Switch {
    opener: Opener,
    /// The path and the core that were tried last.
    path: Path,
    owner: Option<ShardOwner>,
    /// A task, so that it proceeds while the reader waits for the application.
    opening: Option<JoinSet<Option<Reply>>>,
    successor: Option<Box<Source>>,
    /// Wakes a reader that is away from home and gets no more events.
    review: Option<Pin<Box<Sleep>>>,
}

impl Switch {
    pub(super) fn new(opener: Opener, source: &Source) -> Self {
        let (path, owner) = (source.path, source.leader.clone());
        Self { opener, path, owner, opening: None, successor: None, review: None }
    }

    /// Takes the next step towards the path that `wanted` has chosen. Call it before each frame.
    pub(super) fn advance(
        &mut self,
        source: &mut Source,
        cursor: &Cursor,
        wanted: &ReaderPath,
        now: Instant,
    ) {
        let (path, position) = (wanted.get(now), cursor.position().map(|position| position.next));
        // A log can be read again from any offset. A ring may have dropped it by then.
        let logged = position.filter(|_| cursor.boot().is_none());
        if let Some(next) = self.successor.take_if(|next| next.start <= position) {
            *source = *next;
            self.owner.clone_from(&source.leader);
        }
        let is_far = |next: &mut Box<Source>| {
            next.start
                .zip(logged)
                .is_some_and(|(start, at)| wanted.is_far(start.get().saturating_sub(at.get())))
        };
        if self.successor.take_if(is_far).is_some() {
            return self.open(source, logged, self.path);
        }
        if self.path == self.opener.buffer.quiet_path() && path == self.path {
            self.review = None;
            return;
        }
        self.review.get_or_insert_with(|| Box::pin(sleep(PATH_QUIET)));
        if self.opening.is_some() || self.successor.is_some() || path == self.path && !self.has_moved(source)
        {
            return;
        }
        // A live reader moves at the shard's end, because the broker would read the records before it from the log again.
        self.open(source, logged.filter(|at| Some(*at) < source.live), path);
    }

    /// Starts to open the second subscription, at `from` or else at the shard's end.
    fn open(&mut self, source: &Source, from: Option<Offset>, path: Path) {
        let start = from.map_or(StartPosition::Latest, StartPosition::Offset);
        (self.path, self.owner) = (path, self.opener.leaders.owner(self.opener.shard, None));
        let (opener, link) = (self.opener.clone(), source.link.clone());
        self.opening.insert(JoinSet::new()).spawn(async move { opener.apart_from(&link, start, path).await });
    }

    /// Completes when `advance` may have something to do without a new frame. Cancel-safe.
    pub(super) async fn wait(&mut self, cursor: &Cursor) {
        if let Some(opening) = &mut self.opening {
            if let Some(Ok(Some(Reply::Started(response, source)))) = opening.join_next().await
                && source.start.is_some()
                && cursor.matches(&response, source.incarnation)
            {
                self.successor = Some(source);
            }
            self.opening = None;
        } else if let Some(review) = &mut self.review {
            review.as_mut().await;
            review.as_mut().reset(Instant::now() + PATH_QUIET);
        } else {
            pending().await
        }
    }

    /// Whether the reader follows its shard's core, and the shard is on another one now.
    fn has_moved(&self, source: &Source) -> bool {
        let leaders = &self.opener.leaders;
        let Some(owner) = self.owner.as_ref().filter(|_| self.path == Path::Core) else { return false };
        leaders.check_cores(Some(owner), &source.link);
        leaders.has_left_core(owner)
    }
}
