//! The Raft log and vote: an append-only file, with a copy in memory for reading.
//! Invariants: a change is synced before it is acknowledged; only the last line can be torn, and any other bad line is
//! damage; the file is replaced only by renaming a complete one over it; entries are purged only once a snapshot on
//! disk covers them.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use felix_wire::text::write_private;
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogId, LogState, RaftLogReader, StorageIOError, Vote};
use tokio::sync::watch;

use super::record::{self, FORMAT, Record};
use super::{Entry, RaftResult, Types, on_disk};
use crate::store::StoreError;

const FILE_NAME: &str = "log";

#[derive(Clone)]
pub(crate) struct Log {
    path: PathBuf,
    contents: Arc<Mutex<Contents>>,
    /// The last entry in the snapshot on disk, once the log is paired with its state machine.
    pub snapshot: Option<watch::Receiver<Option<LogId<u64>>>>,
}

#[derive(Default)]
pub(crate) struct Contents {
    pub member: u64,
    vote: Option<Vote<u64>>,
    pub purged: Option<LogId<u64>>,
    pub entries: BTreeMap<u64, Entry>,
    /// Where the newest line for each index starts in the file.
    offsets: BTreeMap<u64, u64>,
}

impl Log {
    /// Writes the log of a new member. A founder's first entry is in its snapshot.
    pub(crate) fn create(directory: &Path, member: u64, first: Option<LogId<u64>>) -> io::Result<()> {
        let vote = first.map(|first| Vote::new(first.leader_id.term, member));
        write_private(
            &directory.join(FILE_NAME),
            &Contents { member, vote, purged: first, ..Contents::default() }.encode_head(),
        )
    }

    pub(crate) fn open(directory: &Path) -> Result<Log, StoreError> {
        let path = directory.join(FILE_NAME);
        let failed = |error: io::Error| StoreError::Open(format!("{}: {error}", path.display()));
        let bytes = fs::read(&path).map_err(failed)?;
        let (mut contents, mut lines) = (Contents::default(), bytes.split_inclusive(|byte| *byte == b'\n'));
        match lines.next().and_then(record::decode) {
            Some(Record::Header { format: found @ 2.., .. }) => {
                return Err(StoreError::NewerFormat { found, known: FORMAT });
            }
            Some(Record::Header { member, .. }) => contents.member = member,
            _ => return Err(super::damaged(&path)),
        }
        let mut offset = bytes.iter().position(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        for line in lines {
            match record::decode(line) {
                Some(record) => contents.apply(record, offset as u64),
                None if line.ends_with(b"\n") => return Err(super::damaged(&path)),
                None => write_private(&path, &bytes[..offset]).map_err(failed)?,
            }
            offset += line.len();
        }
        contents.forget_leadership();
        Ok(Log { path, contents: Arc::new(Mutex::new(contents)), snapshot: None })
    }

    pub(crate) fn contents(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn write(&self, records: Vec<Record>) -> RaftResult<()> {
        let log = self.clone();
        on_disk(move || {
            let mut file = File::options().append(true).open(&log.path)?;
            let (mut offset, lines) =
                (file.metadata()?.len(), Vec::from_iter(records.iter().map(record::encode)));
            file.write_all(&lines.concat())?;
            file.sync_data()?;
            for (record, line) in records.into_iter().zip(lines) {
                log.contents().apply(record, offset);
                offset += line.len() as u64;
            }
            Ok(())
        })
        .await
    }
}

impl Contents {
    pub(crate) fn last(&self) -> Option<LogId<u64>> {
        self.entries.last_key_value().map(|(_, entry)| entry.log_id).or(self.purged)
    }

    fn apply(&mut self, record: Record, offset: u64) {
        match record {
            Record::Vote { term, member, committed } => {
                self.vote = Some(Vote { committed, ..Vote::new(term, member) })
            }
            Record::Purged(at) => {
                let first = self.purged.insert(at.into()).index + 1;
                (self.entries, self.offsets) =
                    (self.entries.split_off(&first), self.offsets.split_off(&first));
            }
            Record::Truncated(index) => {
                drop((self.entries.split_off(&index), self.offsets.split_off(&index)))
            }
            other => {
                if let Some(entry) = other.into_entry() {
                    self.offsets.insert(entry.log_id.index, offset);
                    self.entries.insert(entry.log_id.index, entry);
                }
            }
        }
    }

    /// The lines before the entries.
    /// Makes a former leader win an election before it leads again. openraft would resume its term, and so would a disk
    /// image of it: two leaders would then write different entries under the same ids.
    fn forget_leadership(&mut self) {
        let membership = self.entries.values().rev().find_map(|entry| match &entry.payload {
            EntryPayload::Membership(membership) => Some(membership),
            _ => None,
        });
        // A leader that is removing itself cannot stand for election, and may be needed to finish the change.
        if membership.is_none_or(|membership| membership.voter_ids().any(|voter| voter == self.member))
            && let Some(vote) = &mut self.vote
        {
            vote.committed &= vote.leader_id.voted_for() != Some(self.member);
        }
    }

    fn encode_head(&self) -> Vec<u8> {
        let header = [Record::Header { format: FORMAT, member: self.member }].into_iter();
        let state = self.vote.iter().map(Record::from).chain(self.purged.map(|id| Record::Purged(id.into())));
        header.chain(state).flat_map(|record| record::encode(&record)).collect()
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> RaftResult<Vec<Entry>> {
        Ok(self.contents().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> RaftResult<LogState<Types>> {
        let contents = self.contents();
        Ok(LogState { last_purged_log_id: contents.purged, last_log_id: contents.last() })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> RaftResult<()> {
        self.write(vec![vote.into()]).await
    }

    async fn read_vote(&mut self) -> RaftResult<Option<Vote<u64>>> {
        Ok(self.contents().vote)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> RaftResult<()>
    where
        I: IntoIterator<Item = Entry, IntoIter: Send> + Send,
    {
        self.write(entries.into_iter().map(|entry| Record::from(&entry)).collect()).await?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, from: LogId<u64>) -> RaftResult<()> {
        self.write(vec![Record::Truncated(from.index)]).await
    }

    async fn purge(&mut self, up_to: LogId<u64>) -> RaftResult<()> {
        // openraft purges for a snapshot from the leader while the state machine is still saving it.
        if let Some(snapshot) = &mut self.snapshot {
            let saved = snapshot.wait_for(|saved| *saved >= Some(up_to)).await.map(drop);
            saved
                .map_err(|_| StorageIOError::write(&io::Error::other("cannot save the leader's snapshot")))?;
        }
        let log = self.clone();
        // Raft sends no heartbeats meanwhile, so the remaining lines are copied rather than encoded again.
        on_disk(move || {
            let mut contents = log.contents();
            contents.apply(Record::Purged(up_to.into()), 0);
            let (mut bytes, first) = (contents.encode_head(), contents.offsets.values().next().copied());
            drop(contents);
            let (head_bytes, mut file) = (bytes.len() as u64, File::open(&log.path)?);
            let kept_from = file.seek(first.map_or(SeekFrom::End(0), SeekFrom::Start))?;
            file.read_to_end(&mut bytes)?;
            write_private(&log.path, &bytes)?;
            log.contents().offsets.values_mut().for_each(|offset| *offset = *offset - kept_from + head_bytes);
            Ok(())
        })
        .await
    }
}
