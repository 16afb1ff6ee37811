use std::fs;

use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::{StoreBuilder, Suite, blank_ent, log_id};
use openraft::{StoredMembership, Vote};
use tempfile::TempDir;

use super::log::Log;
use super::state::{self, Machine};
use super::*;

struct Empty;

impl StoreBuilder<Types, Log, Machine, TempDir> for Empty {
    async fn build(&self) -> RaftResult<(TempDir, Log, Machine)> {
        let directory = tempfile::tempdir().unwrap();
        state::create(directory.path(), &state::meta(None, StoredMembership::default()), &Default::default())
            .unwrap();
        Log::create(directory.path(), 7, None).unwrap();
        let (log, machine) = (Log::open(directory.path()).unwrap(), Machine::open(directory.path()).unwrap());
        Ok((directory, log, machine))
    }
}

#[test]
fn the_storage_passes_the_suite_of_openraft() {
    Suite::test_all(Empty).unwrap();
}

#[tokio::test]
async fn a_torn_log_keeps_its_complete_lines_and_any_other_damage_is_refused() {
    let (directory, mut log, _) = Empty.build().await.unwrap();
    let path = directory.path().join("log");
    log.save_vote(&Vote::new(2, 7)).await.unwrap();
    log.blocking_append((1..=3).map(|index| blank_ent::<Types>(1, 7, index))).await.unwrap();
    log.truncate(log_id(1, 7, 3)).await.unwrap();
    let before = fs::read(&path).unwrap().len();
    log.blocking_append([blank_ent::<Types>(2, 7, 3)]).await.unwrap();
    let whole = fs::read(&path).unwrap();
    for length in before..=whole.len() {
        fs::write(&path, &whole[..length]).unwrap();
        let mut log = Log::open(directory.path()).unwrap();
        assert_eq!(
            log.contents().last(),
            Some(if length == whole.len() { log_id(2, 7, 3) } else { log_id(1, 7, 2) })
        );
        log.save_vote(&Vote::new(3, 7)).await.unwrap();
        assert_eq!(Log::open(directory.path()).unwrap().read_vote().await.unwrap(), Some(Vote::new(3, 7)));
    }
    for at in (0..whole.len() - 1).filter(|at| whole[*at] != b' ') {
        let mut flipped = whole.clone();
        flipped[at] ^= 1;
        fs::write(&path, flipped).unwrap();
        assert!(matches!(Log::open(directory.path()), Err(StoreError::Damaged(_))), "byte {at}");
    }
}

#[tokio::test]
async fn a_purged_log_reopens_with_its_vote_and_remaining_entries() {
    let (directory, mut log, _) = Empty.build().await.unwrap();
    for term in 1..=6 {
        let first = 3 * term;
        log.blocking_append((first..first + 4).map(|index| blank_ent::<Types>(term, 7, index)))
            .await
            .unwrap();
        log.save_vote(&Vote::new(term, 7)).await.unwrap();
        log.truncate(log_id(term, 7, first + 3)).await.unwrap();
        log.purge(log_id(term, 7, first + term % 3)).await.unwrap();
        let mut reopened = Log::open(directory.path()).unwrap();
        assert!(reopened.contents().entries.keys().copied().eq(first + term % 3 + 1..first + 3));
        assert_eq!(reopened.contents().last(), Some(log_id(term, 7, first + 2)));
        assert_eq!(reopened.read_vote().await.unwrap(), Some(Vote::new(term, 7)));
        if term > 3 {
            log = reopened;
        }
    }
}

#[tokio::test]
async fn the_log_is_purged_only_once_the_leaders_snapshot_is_on_disk() {
    let directory = tempfile::tempdir().unwrap();
    let open = || RaftFiles::open(SledStore::open(directory.path()).unwrap(), None);
    let (mut log, mut machine, lock) = open().unwrap().into_parts();
    let on_disk = || Log::open(&lock.path().join("raft")).unwrap().contents().last();
    let (mut purging, last) = (log.clone(), log_id(1, 7, 9));
    let mut purge = std::pin::pin!(purging.purge(last));
    assert!(tokio::time::timeout(Duration::from_millis(300), &mut purge).await.is_err());
    assert_eq!(on_disk(), None);
    let rows = Box::new(Cursor::new(dump::encode(0, Image::default().rows.iter())));
    machine.install_snapshot(&state::meta(Some(last), StoredMembership::default()), rows).await.unwrap();
    purge.await.unwrap();
    assert_eq!(on_disk(), Some(last));

    drop(machine);
    assert!(log.purge(log_id(1, 7, 12)).await.is_err(), "a failed state machine must not hang Raft");
    Log::open(&lock.path().join("raft")).unwrap().purge(log_id(1, 7, 12)).await.unwrap();
    let error = RaftFiles::open(lock, None).err().unwrap().to_string();
    assert!(error.contains("felix cluster member replace"), "{error}");
}

#[test]
fn the_golden_files_of_format_1_open() {
    let directory = tempfile::tempdir().unwrap();
    let sled = SledStore::open(directory.path()).unwrap();
    fs::create_dir(directory.path().join("raft")).unwrap();
    fs::write(directory.path().join("raft/log"), include_bytes!("golden/log")).unwrap();
    fs::write(directory.path().join("raft/snapshot"), include_bytes!("golden/snapshot")).unwrap();
    let rows = RaftFiles::open(sled, None).unwrap().replay().unwrap();
    assert_eq!(rows.read(&[Want::one(row::namespace("t", "golden"))]).unwrap()[0].len(), 1);
}
