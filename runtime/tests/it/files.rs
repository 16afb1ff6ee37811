//! File I/O on real file systems: below the target directory, and on tmpfs.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use felix_runtime::executor::{CoreIo, Wake};
use felix_runtime::file::{
    BLOCK_BYTES, Disk, DiskError, DiskPath, Done, EntryKind, FileId, Files, FilesSettings, LockKind, Op,
    OpenFlags, OpenMode, Outcome, SharedBuf, Token, VolumeId,
};

use crate::cores::one_core;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// How long a test waits for one completion before it fails.
const LONG: Duration = Duration::from_secs(60);
const SETTINGS: FilesSettings = FilesSettings { ops_max: 64, pool_bytes: 4 << 20 };

/// A directory that is removed on drop.
struct Dir(PathBuf);

impl Dir {
    fn new(parent: &Path, test: &str) -> Dir {
        let path = parent.join(format!("felix-files-{}-{test}", std::process::id()));
        fs::create_dir_all(&path).expect("a directory for the test");
        Dir(path)
    }

    /// On the volume the tests are built on.
    fn on_disk(test: &str) -> Dir {
        Dir::new(Path::new(env!("CARGO_TARGET_TMPDIR")), test)
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        // On failure, the leftovers stay in the target directory.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// A core with one volume that runs one operation at a time.
struct TestCore {
    io: CoreIo,
    files: Files,
    volume: VolumeId,
}

impl TestCore {
    fn start(&mut self, token: u64, op: Op) {
        self.files.submit(Token(token), op).expect("room for an operation");
    }

    fn next(&mut self) -> Done {
        let until = self.io.now() + LONG;
        loop {
            if let Some(done) = self.files.poll_done() {
                return done;
            }
            assert!(self.io.now() < until, "no answer");
            self.files.hand_over();
            self.io.wait(Some(until));
        }
    }

    fn run(&mut self, op: Op) -> Result<Outcome, DiskError> {
        self.start(u64::MAX, op);
        let done = self.next();
        assert_eq!(done.token, Token(u64::MAX));
        done.result
    }

    fn ok(&mut self, op: Op) -> Outcome {
        let text = format!("{op:?}");
        self.run(op).unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    fn fails(&mut self, op: Op) -> DiskError {
        let text = format!("{op:?}");
        self.run(op).expect_err(&text)
    }

    fn path(&self, name: &str) -> DiskPath {
        DiskPath::new(self.volume, name).expect("a path")
    }

    fn root(&self) -> DiskPath {
        DiskPath::root(self.volume)
    }

    fn open(&mut self, name: &str, flags: OpenFlags) -> (FileId, u64) {
        match self.ok(Op::Open { path: self.path(name), flags }) {
            Outcome::Opened { file, len } => (file, len),
            other => panic!("{other:?}"),
        }
    }

    fn create(&mut self, name: &str) -> FileId {
        self.open(name, OpenFlags::plain(OpenMode::Create)).0
    }

    fn blocks(&self, fill: u8, count: usize) -> SharedBuf {
        let mut buf = self.files.pool().take(count * BLOCK_BYTES).expect("room in the pool");
        buf.push_zeros(count * BLOCK_BYTES).fill(fill);
        buf.freeze()
    }

    fn read(&mut self, file: FileId, at: u64, max: usize) -> Vec<u8> {
        let room = self.files.pool().read_room(max).expect("room in the pool");
        match self.ok(Op::Read { file, at, room }) {
            Outcome::Read(bytes) => bytes.to_vec(),
            other => panic!("{other:?}"),
        }
    }

    fn len(&mut self, file: FileId) -> u64 {
        match self.ok(Op::Len { file }) {
            Outcome::Len(len) => len,
            other => panic!("{other:?}"),
        }
    }
}

/// Runs `test` on a core of its own with a volume in `dir`, then closes the files.
fn on_core<T: Send + 'static>(
    dir: &Dir,
    settings: FilesSettings,
    test: impl FnOnce(&mut TestCore) -> T + Send + 'static,
) -> T {
    let root = dir.0.clone();
    let (join, _, _) = one_core(Duration::ZERO, move |mut io| async move {
        let mut files = Files::with_fallback(&mut io, settings);
        let volume = files.open_volume(&root).expect("a usable volume");
        let mut core = TestCore { io, files, volume };
        let result = test(&mut core);
        core.files.close();
        result
    });
    join.join().expect("the core ends")
}

fn plain(mode: OpenMode) -> OpenFlags {
    OpenFlags::plain(mode)
}

#[test]
fn a_direct_read_sees_a_buffered_write_that_was_never_synced() {
    let dir = Dir::on_disk("buffered");
    on_core(&dir, SETTINGS, |core| {
        let direct = core.create("a");
        let (file, _) = core.open("a", OpenFlags { buffered: true, ..plain(OpenMode::Write) });
        let data = core.blocks(7, 2);
        core.ok(Op::Write { file, at: 0, data });
        assert_eq!(core.read(direct, 0, 2 * BLOCK_BYTES), vec![7; 2 * BLOCK_BYTES]);
    });
}

#[test]
fn what_was_written_through_either_handle_is_read_back() {
    let dir = Dir::on_disk("read-back");
    on_core(&dir, SETTINGS, |core| {
        let file = core.create("a");
        let (dsync, _) = core.open("a", OpenFlags::dsync(OpenMode::Write));
        core.ok(Op::Presize { file, len: 16 * BLOCK });
        assert_eq!(core.len(file), 16 * BLOCK);
        let mut numbered = core.files.pool().take(4 * BLOCK_BYTES).expect("room in the pool");
        (0..4 * BLOCK_BYTES / 8).for_each(|at| numbered.push(&(at as u64).to_le_bytes()));
        let numbered = numbered.freeze();
        core.ok(Op::Write { file, at: 0, data: numbered.clone() });
        core.ok(Op::Sync { file });
        let data = core.blocks(7, 64);
        core.ok(Op::Write { file: dsync, at: 16 * BLOCK, data });
        assert_eq!(core.len(file), 80 * BLOCK);
        assert_eq!(core.read(dsync, 0, 4 * BLOCK_BYTES), &numbered[..]);
        assert_eq!(core.read(file, 4 * BLOCK, BLOCK_BYTES), vec![0; BLOCK_BYTES]);
        assert_eq!(core.read(file, 79 * BLOCK, 4 * BLOCK_BYTES), vec![7; BLOCK_BYTES], "the file ends there");
        assert!(core.read(file, 80 * BLOCK, 1).is_empty());
        core.ok(Op::SetLen { file, len: BLOCK + 1 });
        assert_eq!(core.read(file, BLOCK, 1), &numbered[BLOCK_BYTES..=BLOCK_BYTES]);
        drop(numbered);
        core.ok(Op::Close { file });
        let (file, len) = core.open("a", plain(OpenMode::Read));
        assert_eq!(len, BLOCK + 1);
        assert_eq!(core.fails(Op::Write { file, at: 0, data: core.blocks(0, 1) }), DiskError::WrongMode);
    });
    assert_eq!(fs::metadata(dir.0.join("a")).expect("the file is there").len(), BLOCK + 1);
}

/// Processor time of this thread.
fn thread_cpu() -> Duration {
    let text = fs::read_to_string("/proc/thread-self/schedstat").expect("the kernel counts");
    let nanos = text.split(' ').next().and_then(|text| text.parse().ok()).expect("a number");
    Duration::from_nanos(nanos)
}

#[test]
fn directories_and_names_are_created_listed_renamed_and_removed() {
    let dir = Dir::on_disk("names");
    on_core(&dir, SETTINGS, |core| {
        let (sub, inner) = (core.path("sub"), core.path("sub/x"));
        core.ok(Op::MakeDir { path: sub.clone() });
        core.create("a");
        let moved = core.create("sub/x");
        core.ok(Op::SyncDir { dir: sub.clone() });
        assert_eq!(core.fails(Op::RemoveDir { path: sub.clone() }), DiskError::NotEmpty);
        core.ok(Op::Rename { from: inner.clone(), to: core.path("b") });
        core.ok(Op::SyncDir { dir: core.root() });
        let data = core.blocks(9, 1);
        core.ok(Op::Write { file: moved, at: 0, data });
        assert_eq!(core.len(moved), BLOCK, "an open file does not mind its name");
        core.ok(Op::RemoveDir { path: sub.clone() });
        core.ok(Op::Unlink { path: core.path("a") });
        let Outcome::Listed(entries) = core.ok(Op::List { dir: core.root() }) else { panic!() };
        let entries: Vec<_> = entries.iter().map(|entry| (entry.name.as_str(), entry.kind)).collect();
        assert_eq!(entries, [("b", EntryKind::File)]);
        let Outcome::Space(space) = core.ok(Op::Space { volume: core.volume }) else { panic!() };
        assert!(space.free_bytes > 0 && space.free_bytes < space.total_bytes, "{space:?}");
    });
    assert_eq!(fs::read(dir.0.join("b")).expect("the file is there"), vec![9; BLOCK_BYTES]);
}

#[test]
fn errors_name_what_is_wrong() {
    let dir = Dir::on_disk("errors");
    std::os::unix::fs::symlink("/etc/passwd", dir.0.join("link")).expect("a link");
    on_core(&dir, SETTINGS, |core| {
        let file = core.create("a");
        core.ok(Op::MakeDir { path: core.path("d") });
        let open = |path, mode| Op::Open { path, flags: plain(mode) };
        let other_volume = DiskPath::new(VolumeId(9), "a").expect("a path");
        let wrong = [
            (open(core.path("a"), OpenMode::CreateNew), DiskError::Exists),
            (open(core.path("b"), OpenMode::Write), DiskError::Missing),
            (open(core.path("no/b"), OpenMode::Create), DiskError::Missing),
            (open(core.path("d"), OpenMode::Read), DiskError::Io { errno: 21 }),
            (open(core.path("a"), OpenMode::Directory), DiskError::Missing),
            (open(core.path("link"), OpenMode::Read), DiskError::Io { errno: 40 }),
            (open(other_volume, OpenMode::Create), DiskError::NoVolume),
            (Op::MakeDir { path: core.path("d") }, DiskError::Exists),
            (Op::Unlink { path: core.path("b") }, DiskError::Missing),
            (Op::Rename { from: core.path("b"), to: core.path("c") }, DiskError::Missing),
            (Op::Write { file, at: 1, data: core.blocks(0, 1) }, DiskError::Misaligned),
            (Op::Sync { file: FileId(999) }, DiskError::StaleFile),
        ];
        for (op, error) in wrong {
            let text = format!("{op:?}");
            assert_eq!(core.fails(op), error, "{text}");
        }
        core.ok(Op::Close { file });
        assert_eq!(core.fails(Op::Close { file }), DiskError::StaleFile);
    });
}

#[test]
fn operations_beyond_the_bound_are_given_back_and_a_close_waits_for_those_before() {
    let dir = Dir::on_disk("bound");
    on_core(&dir, FilesSettings { ops_max: 4, ..SETTINGS }, |core| {
        let file = core.create("a");
        for token in 0..3 {
            let data = core.blocks(token as u8, 1);
            core.start(token, Op::Write { file, at: token * BLOCK, data });
        }
        core.start(3, Op::Close { file });
        let full = core.files.submit(Token(4), Op::Len { file }).expect_err("four are in flight");
        assert!(full.token == Token(4) && matches!(full.op, Op::Len { .. }));
        let mut order = Vec::new();
        while core.files.in_flight() > 0 {
            let done = core.next();
            done.result.expect("it works");
            order.push(done.token.0);
        }
        assert_eq!(order.pop(), Some(3), "the close came before {order:?}");
        assert_eq!(core.files.pool().used_bytes(), 0, "buffers came back");
    });
}

#[test]
fn locks_exclude_other_holders_and_are_waited_for() {
    let dir = Dir::on_disk("locks");
    fs::write(dir.0.join("a"), []).expect("a file");
    let other = fs::OpenOptions::new().write(true).open(dir.0.join("a")).expect("opened");
    other.lock().expect("free");
    let (release, wait_for_release) = std::sync::mpsc::channel();
    let holder = std::thread::spawn(move || {
        wait_for_release.recv().expect("told to");
        other.unlock().expect("held");
    });
    on_core(&dir, SETTINGS, move |core| {
        let lock = |file, kind, wait| Op::Lock { file, kind, wait };
        let (one, _) = core.open("a", plain(OpenMode::Write));
        let (two, _) = core.open("a", OpenFlags::dsync(OpenMode::Write));
        let started = core.io.now();
        let wait = Duration::from_millis(20);
        assert_eq!(core.fails(lock(one, LockKind::Exclusive, wait)), DiskError::Locked);
        assert!(core.io.now().saturating_since(started) >= wait);
        core.start(1, lock(one, LockKind::Exclusive, LONG));
        release.send(()).expect("somebody waits");
        core.next().result.expect("the lock came free");
        assert_eq!(core.fails(lock(two, LockKind::Shared, Duration::ZERO)), DiskError::Locked);
        core.ok(lock(one, LockKind::Shared, Duration::ZERO));
        core.ok(lock(two, LockKind::Shared, Duration::ZERO));
        let directory = Op::Open { path: core.root(), flags: plain(OpenMode::Directory) };
        let Outcome::Opened { file: directory, .. } = core.ok(directory) else { panic!() };
        core.ok(lock(directory, LockKind::Exclusive, Duration::ZERO));
        assert_eq!(core.fails(Op::Sync { file: directory }), DiskError::WrongMode);
    });
    holder.join().expect("the holder ends");
    let after = fs::OpenOptions::new().write(true).open(dir.0.join("a")).expect("opened");
    after.try_lock().expect("closing gives up the lock");
}

#[test]
fn no_space_is_named_and_does_not_end_the_file() {
    let dir = Dir::new(Path::new("/dev/shm"), "no-space");
    on_core(&dir, SETTINGS, |core| {
        let file = core.create("a");
        assert_eq!(core.fails(Op::Presize { file, len: 1 << 50 }), DiskError::NoSpace);
        let data = core.blocks(3, 2);
        core.ok(Op::Write { file, at: 0, data });
        core.ok(Op::Sync { file });
        assert_eq!(core.read(file, 0, 2 * BLOCK_BYTES), vec![3; 2 * BLOCK_BYTES]);
    });
}

#[test]
fn an_immediate_completion_ends_the_wait() {
    let dir = Dir::on_disk("at-once");
    on_core(&dir, SETTINGS, |core| {
        let file = core.create("a");
        let submitted = [Op::Len { file }, Op::Sync { file: FileId(999) }];
        for (token, op) in (1..).zip(submitted) {
            let began = core.io.now();
            core.start(token, op);
            core.files.hand_over();
            assert_eq!(core.io.wait(Some(began + Duration::from_secs(5))), Wake::Rung);
            assert_eq!(core.files.poll_done().expect("an answer").token, Token(token));
            // And only that one.
            core.files.hand_over();
            let until = core.io.now() + Duration::from_millis(20);
            assert_eq!(core.io.wait(Some(until)), Wake::Deadline);
        }
    });
}

#[test]
fn closing_waits_for_everything_in_flight() {
    let dir = Dir::on_disk("close");
    on_core(&dir, SETTINGS, |core| {
        let file = core.create("a");
        for token in 0..16 {
            let data = core.blocks(token as u8 + 1, 4);
            core.start(token, Op::Write { file, at: token * 4 * BLOCK, data });
        }
    });
    let bytes = fs::read(dir.0.join("a")).expect("the file is there");
    assert_eq!(bytes.len(), 64 * BLOCK_BYTES);
    for (at, block) in bytes.chunks(4 * BLOCK_BYTES).enumerate() {
        assert!(block.iter().all(|byte| *byte == at as u8 + 1), "write {at} was cut off");
    }
    let open = fs::read_dir("/proc/self/fd").expect("procfs is there").flatten();
    let left = open.filter(|fd| fs::read_link(fd.path()).is_ok_and(|to| to.starts_with(&dir.0))).count();
    assert_eq!(left, 0, "files stayed open");
}

fn descriptors_below(dir: &Path) -> usize {
    let targets = fs::read_dir("/proc/self/fd").unwrap().filter_map(|fd| fs::read_link(fd.ok()?.path()).ok());
    targets.filter(|target| target.starts_with(dir)).count()
}

#[test]
fn many_open_files_share_a_few_descriptors() {
    let dir = Dir::on_disk("parking");
    let many = fs::canonicalize(&dir.0).unwrap().join("many");
    fs::create_dir(&many).unwrap();
    on_core(&dir, SETTINGS, move |core| {
        core.files.limit_descriptors("many", 3);
        let mut files = Vec::new();
        for name in 0..20 {
            files.push(core.open(&format!("many/{name}"), plain(OpenMode::CreateNew)).0);
        }
        // All at once, so that operations queue for a descriptor, and a close queues behind them.
        for (fill, &file) in (0..).zip(&files) {
            core.start(0, Op::Write { file, at: 0, data: core.blocks(fill, 1) });
            core.start(0, Op::Write { file, at: BLOCK, data: core.blocks(fill, 1) });
        }
        core.start(0, Op::Close { file: files.remove(0) });
        for _ in 0..41 {
            core.next().result.expect("it succeeds");
        }
        assert_eq!(fs::read(many.join("0")).unwrap().len(), 2 * BLOCK_BYTES);
        core.ok(Op::Lock { file: files[0], kind: LockKind::Shared, wait: LONG });
        for (fill, &file) in (1..).zip(&files) {
            assert_eq!(core.read(file, 0, 2 * BLOCK_BYTES), [fill; 2 * BLOCK_BYTES]);
            assert!(descriptors_below(&many) <= 3);
        }
        core.ok(Op::Sync { file: files[0] });
        let other = fs::File::open(many.join("1")).unwrap();
        assert!(other.try_lock().is_err(), "the lock returns with the descriptor");
        // Another file under the same name is never written by mistake.
        fs::rename(many.join("0"), many.join("2")).unwrap();
        let write = Op::Write { file: files[1], at: 0, data: core.blocks(9, 1) };
        assert_eq!(core.fails(write), DiskError::Missing);
    });
}

mod exclusive {
    use super::*;

    #[test]
    fn a_core_that_never_pauses_sees_completions_in_time() {
        let dir = Dir::on_disk("busy");
        let mut waits = on_core(&dir, SETTINGS, |core| {
            let file = core.create("a");
            // Write the blocks first, so that the timed writes are plain overwrites.
            for at in 0..25 {
                let data = core.blocks(0, 16);
                core.ok(Op::Write { file, at: at * 16 * BLOCK, data });
            }
            let mut waits = Vec::new();
            for at in 0..400 {
                let data = core.blocks(1, 1);
                let submitted = Instant::now();
                core.start(at, Op::Write { file, at: at * BLOCK, data });
                while core.files.poll_done().is_none() {
                    // A turn that always finds work.
                    let turn = Instant::now();
                    while turn.elapsed() < Duration::from_micros(30) {
                        std::hint::spin_loop();
                    }
                    core.files.hand_over();
                    assert!(submitted.elapsed() < LONG, "no answer");
                }
                waits.push(submitted.elapsed());
            }
            waits
        });
        waits.sort_unstable();
        let median = waits[waits.len() / 2];
        println!("median {median:?}, 99 of 100 within {:?}", waits[waits.len() * 99 / 100]);
        // 0.5 ms on an idle machine; here the processors are shared with other tests.
        assert!(median < Duration::from_millis(5), "half of the writes took over {median:?}");
    }

    #[test]
    fn a_first_file_that_is_empty_does_not_switch_to_polling() {
        let dir = Dir::on_disk("empty-first");
        let (wall, busy) = on_core(&dir, SETTINGS, |core| {
            let (file, len) = core.open("empty", OpenFlags::dsync(OpenMode::CreateNew));
            assert_eq!(len, 0);
            let (started, cpu) = (Instant::now(), thread_cpu());
            for at in 0..200 {
                let data = core.blocks(1, 16);
                core.ok(Op::Write { file, at: at * 16 * BLOCK, data });
            }
            (started.elapsed(), thread_cpu() - cpu)
        });
        // A busy-polling ring would use the whole CPU while a write is in flight.
        assert!(busy < wall / 2, "the core was busy for {busy:?} of {wall:?} while it waited for its disk");
    }
}
