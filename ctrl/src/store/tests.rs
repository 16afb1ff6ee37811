use std::path::Path;

use felix_control::Assignment;

use super::*;
use crate::store::row;

fn key(text: &str) -> Key {
    text.as_bytes().to_vec()
}

fn put(text: &str, value: &str) -> (Key, Option<Arc<[u8]>>) {
    (key(text), Some(value.as_bytes().into()))
}

fn write(store: &dyn Store, writes: Vec<(Key, Option<Arc<[u8]>>)>) {
    store.commit(&Batch { expect: Vec::new(), writes }).expect("it has no condition");
}

fn under(store: &dyn Store, prefix: &str) -> Vec<(String, String)> {
    let rows = store.read(&[Want::under(prefix.as_bytes(), usize::MAX)]).unwrap().remove(0);
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    rows.iter().map(|(key, row)| (text(key), text(&row.value))).collect()
}

fn version(store: &dyn Store, of: &str) -> Option<u64> {
    store.read(&[Want::one(key(of))]).unwrap().remove(0).first().map(|(_, row)| row.version)
}

fn behaves_as_a_store(store: &dyn Store) {
    write(store, vec![put("a/1", "one"), put("a/2", "two"), put("b/1", "else")]);
    assert_eq!(under(store, "a/"), [("a/1".into(), "one".into()), ("a/2".into(), "two".into())]);
    let first = version(store, "a/1").unwrap();

    // Conditions: all hold, or nothing is written.
    let conflicting = Batch {
        expect: vec![(key("a/1"), Expect::Version(first)), (key("a/2"), Expect::Absent)],
        writes: vec![put("a/1", "changed")],
    };
    assert!(matches!(store.commit(&conflicting), Err(CommitError::Conflict)));
    assert_eq!(version(store, "a/1"), Some(first));
    let holding = Batch {
        expect: vec![(key("a/1"), Expect::Version(first)), (key("c/1"), Expect::Absent)],
        writes: vec![put("a/1", "changed"), (key("a/2"), None)],
    };
    store.commit(&holding).unwrap();
    assert_eq!(under(store, "a/"), [("a/1".into(), "changed".into())]);
    assert!(version(store, "a/1").unwrap() > first);

    // A version is never reused, even if the row was deleted meanwhile.
    let second = version(store, "a/1").unwrap();
    write(store, vec![(key("a/1"), None)]);
    write(store, vec![put("a/1", "again")]);
    assert!(version(store, "a/1").unwrap() > second + 1);

    // Ranges: limits, and a prefix that is another's prefix.
    write(store, vec![put("n\0a\0x", ""), put("n\0a-b\0y", ""), put("n\0b\0z", "")]);
    assert_eq!(under(store, "n\0a\0").len(), 1);
    let want = Want { from: key("n\0a\0x\0"), until: past(b"n\0"), limit: 1 };
    let empty = Want { from: key("z"), until: key("a"), limit: 9 };
    let found = store.read(&[want, empty]).unwrap();
    assert_eq!(found[0][0].0, key("n\0a-b\0y"));
    assert_eq!((found[0].len(), found[1].len()), (1, 0));
}

#[test]
fn the_memory_store_behaves_as_a_store() {
    behaves_as_a_store(&MemoryStore::default());
}

#[test]
fn the_sled_store_behaves_as_a_store() {
    let folder = tempfile::tempdir().unwrap();
    behaves_as_a_store(&SledStore::open(folder.path()).unwrap());
}

#[test]
fn a_reopened_store_holds_every_row_and_its_version() {
    let folder = tempfile::tempdir().unwrap();
    let store = SledStore::open(folder.path()).unwrap();
    let large = "x".repeat(3 << 20);
    write(&store, vec![put("a", "1"), put("large", &large)]);
    write(&store, vec![put("b", "2"), put("c", "3")]);
    write(&store, vec![(key("c"), None)]);
    let (a, b) = (version(&store, "a"), version(&store, "b"));
    drop(store);
    let store = SledStore::open(folder.path()).unwrap();
    assert_eq!((version(&store, "a"), version(&store, "b"), version(&store, "c")), (a, b, None));
    assert_eq!(under(&store, "large")[0].1.len(), large.len());
    write(&store, vec![put("d", "4")]);
    assert!(version(&store, "d") > b.map(|b| b + 1), "the deletion took a version too");
}

#[test]
fn two_processes_cannot_open_the_same_folder() {
    let folder = tempfile::tempdir().unwrap();
    let _first = SledStore::open(folder.path()).unwrap();
    assert!(matches!(SledStore::open(folder.path()), Err(StoreError::Open(_))));
}

#[test]
fn the_folder_is_closed_to_others() {
    use std::os::unix::fs::PermissionsExt;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("new/store");
    let _store = SledStore::open(&path).unwrap();
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o700);
}

fn change_raw(folder: &Path, change: impl FnOnce(&::sled::Db)) {
    let _close = super::sled::CloseGuard(folder.to_owned());
    let db = ::sled::open(folder).unwrap();
    change(&db);
    db.flush().unwrap();
}

#[test]
fn a_newer_format_is_refused_and_left_as_it_is() {
    let folder = tempfile::tempdir().unwrap();
    drop(SledStore::open(folder.path()).unwrap());
    change_raw(folder.path(), |db| {
        db.insert(b"\0format", &3_u32.to_be_bytes()).unwrap();
    });
    let refused = SledStore::open(folder.path()).err();
    assert!(matches!(refused, Some(StoreError::NewerFormat { found: 3, known: 2 })), "{refused:?}");
    change_raw(folder.path(), |db| {
        assert_eq!(db.get(b"\0format").unwrap().unwrap().as_ref(), 3_u32.to_be_bytes());
    });
}

#[test]
fn a_store_of_format_1_opens_and_gets_format_2_with_its_next_write() {
    let directory = written();
    let journal = directory.path().join("journal");
    std::fs::write(&journal, include_str!("../../tests/golden/v1-journal.jsonl")).unwrap();
    change_raw(directory.path(), |db| drop(db.insert(b"\0format", &1_u32.to_be_bytes()).unwrap()));
    let golden = include_str!("../../tests/golden/v2-journal.jsonl");
    let row: Assignment =
        serde_json::from_str(include_str!("../../tests/golden/v2-assignment.json")).unwrap();
    let writes = vec![
        (row::feature("replication"), Some(b"true"[..].into())),
        (row::assignment(&row.key), Some(serde_json::to_vec(&row).unwrap().into())),
    ];
    SledStore::open(directory.path()).unwrap().commit(&Batch { expect: Vec::new(), writes }).unwrap();
    let written = std::fs::read_to_string(&journal).unwrap();
    assert_eq!(written.lines().last(), golden.lines().last());
    assert_eq!(dump::decode(written.as_bytes()).unwrap().rows, dump::decode(golden.as_bytes()).unwrap().rows);
    change_raw(directory.path(), |db| {
        assert_eq!(db.get(b"\0format").unwrap().unwrap().as_ref(), 2_u32.to_be_bytes());
    });
}

type Damage = fn(&::sled::Db);

#[test]
fn rows_that_cannot_be_ours_are_damage() {
    let damages: [(&str, Damage); 5] = [
        ("no form", |db| drop(db.insert(b"row", b"x").unwrap())),
        ("newer than the newest commit", |db| {
            let mut row = vec![1];
            row.extend_from_slice(&99_u64.to_be_bytes());
            db.insert(b"row", row).unwrap();
        }),
        ("no commit number", |db| drop(db.remove(b"\0commit").unwrap())),
        ("no format", |db| drop(db.remove(b"\0format").unwrap())),
        ("short format", |db| drop(db.insert(b"\0format", b"\0").unwrap())),
    ];
    for (what, damage) in damages {
        let folder = tempfile::tempdir().unwrap();
        drop(SledStore::open(folder.path()).unwrap());
        change_raw(folder.path(), damage);
        drop(SledStore::open(folder.path()).expect("the journal repairs it"));
        change_raw(folder.path(), damage);
        std::fs::remove_file(folder.path().join("journal")).unwrap();
        let refused = SledStore::open(folder.path()).err();
        assert!(matches!(refused, Some(StoreError::Damaged(_))), "{what}: {refused:?}");
    }
}

/// A closed store that holds the rows `a` and `b` after three commits.
fn written() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let store = SledStore::open(directory.path()).unwrap();
    write(&store, vec![put("r/a", "1"), put("r/gone", "")]);
    drop(store);
    let store = SledStore::open(directory.path()).unwrap();
    write(&store, vec![(key("r/gone"), None)]);
    write(&store, vec![put("r/b", "2")]);
    directory
}

fn assert_whole(store: &dyn Store, case: &str) {
    assert_eq!(under(store, "r/"), [("r/a".into(), "1".into()), ("r/b".into(), "2".into())], "{case}");
    assert_eq!((version(store, "r/a"), version(store, "r/b")), (Some(1), Some(3)), "{case}");
}

#[test]
fn damage_to_any_one_file_loses_no_row() {
    let damages: [fn(&mut Vec<u8>); 4] = [
        Vec::clear,
        |bytes| bytes.truncate(bytes.len() / 2),
        |bytes| bytes.fill(0x55),
        |bytes| bytes.iter_mut().skip(150).take(8).for_each(|byte| *byte ^= 1),
    ];
    for prefix in ["db", "conf", "snap.", "journal"] {
        for (number, damage) in damages.iter().enumerate() {
            let directory = written();
            let mut entries = directory.path().read_dir().unwrap().map(Result::unwrap);
            let path = entries.find(|e| e.file_name().to_str().unwrap().starts_with(prefix)).unwrap().path();
            let mut bytes = std::fs::read(&path).unwrap();
            damage(&mut bytes);
            std::fs::write(path, bytes).unwrap();
            let case = format!("{prefix}, damage {number}");
            assert_whole(&SledStore::open(directory.path()).expect(&case), &case);
        }
    }
}

#[test]
fn a_partial_snapshot_does_not_block_startup() {
    let directory = written();
    std::fs::remove_file(directory.path().join("journal")).unwrap();
    std::fs::write(directory.path().join("snap.FFFFFFFFFFFFFFFF.generating"), "").unwrap();
    assert_whole(&SledStore::open(directory.path()).unwrap(), "partial snapshot");
}

#[test]
fn an_emptied_database_without_a_journal_does_not_pass_for_a_new_store() {
    let directory = tempfile::tempdir().unwrap();
    write(&SledStore::open(directory.path()).unwrap(), vec![put("a", "1")]);
    std::fs::remove_file(directory.path().join("journal")).unwrap();
    std::fs::write(directory.path().join("db"), "").unwrap();
    for _ in 0..2 {
        let error = SledStore::open(directory.path()).err().unwrap().to_string();
        assert!(error.contains("felix-ctrl restore"), "{error}");
    }
}

#[test]
fn the_journal_matches_its_golden_file_and_only_its_last_line_may_be_torn() {
    let golden = include_str!("../../tests/golden/v1-journal.jsonl");
    // The two formats differ only in their number, which the checksum covers.
    let contents = |text: &str| {
        let lines = text.lines().map(|line| line.split_once(",\"sha256\"").unwrap().0);
        Vec::from_iter(lines.map(|line| line.replace("\"format\":1", "\"format\":2")))
    };
    assert_eq!(
        contents(&std::fs::read_to_string(written().path().join("journal")).unwrap()),
        contents(golden)
    );
    assert_whole(&MemoryStore::from_dump(golden.as_bytes()).unwrap(), "golden");
    let ends: Vec<usize> = golden.match_indices('\n').map(|(at, _)| at).collect();
    for length in 0..golden.len() {
        let commit = dump::decode(&golden.as_bytes()[..length]).map_or(0, |image| image.version);
        assert_eq!(commit, ends.partition_point(|end| *end <= length) as u64);
    }
    assert!(dump::decode(golden.replace("\"version\":2", "\"version\":7").as_bytes()).is_err());
    assert!(dump::decode(&golden.as_bytes()[ends[0]..]).is_err());
}

#[test]
fn the_journal_stays_bounded() {
    let directory = tempfile::tempdir().unwrap();
    let mut image = memory::Image::default();
    let mut journal = journal::Journal::create(directory.path(), &image).unwrap();
    for round in 0..8 {
        let batch = Batch { expect: Vec::new(), writes: vec![put("a", &round.to_string().repeat(2 << 20))] };
        journal.append(&image, &batch).unwrap();
        image.apply(&batch);
    }
    assert!(directory.path().join("journal").metadata().unwrap().len() < 16 << 20);
    assert!(journal::Journal::read(directory.path()).unwrap() == Some(image));
}
