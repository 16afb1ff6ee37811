//! Random operations against a model, then a power loss or a kill between any two disk operations.

use super::*;

#[derive(Clone, Default)]
struct ModelLog {
    start: Position,
    batches: Vec<Batch>,
}

impl ModelLog {
    fn last(&self) -> Position {
        self.batches.last().map_or(self.start, Batch::position)
    }
}

/// The replica after an operation.
#[derive(Clone, Default)]
struct Version {
    term: u64,
    logs: [ModelLog; LOGS],
}

/// The versions that were pushed, synced and settled at a position of the disk's trace.
#[derive(Clone, Copy, Default)]
struct Promise {
    position: usize,
    pushed: usize,
    synced: usize,
    settled: [usize; LOGS],
}

struct Run {
    rig: TestVolume,
    rng: SimRng,
    versions: Vec<Version>,
    syncs: VecDeque<usize>,
    promise: Promise,
    promises: Vec<Promise>,
}

impl Run {
    fn new(seed: u64, policy: Fsync) -> Run {
        let versions = vec![Version { term: 9, ..Version::default() }];
        let mut run = Run {
            rig: TestVolume::new(policy),
            rng: SimRng::new(seed),
            versions,
            syncs: VecDeque::new(),
            promise: Promise::default(),
            promises: Vec::new(),
        };
        run.observe();
        run
    }

    fn push(&mut self, op: DiskOp) {
        let mut next = self.versions[self.promise.pushed].clone();
        match op.clone() {
            DiskOp::Append { log, batch } => next.logs[log].batches.push(batch),
            DiskOp::Truncate { log, end } => next.logs[log].batches.retain(|batch| batch.offsets.end <= end),
            DiskOp::Reset { log, start } => next.logs[log] = ModelLog { start, batches: Vec::new() },
            DiskOp::Trim { log, start } => {
                next.logs[log].batches.retain(|batch| batch.offsets.start >= start.end);
                next.logs[log].start = start;
            }
            DiskOp::Sync(state) => {
                next.term = state.ballot.term.0;
                self.syncs.push_back(self.versions.len());
            }
        }
        self.promise.pushed = self.versions.len();
        self.versions.push(next);
        self.rig.push(op);
        self.observe();
    }

    fn observe(&mut self) {
        for event in self.rig.events.drain(..) {
            match event {
                DiskEvent::Synced => self.promise.synced = self.syncs.pop_front().unwrap(),
                DiskEvent::Settled { log, end } => {
                    let reached =
                        self.versions.iter().rposition(|version| version.logs[log].last().end < end);
                    self.promise.settled[log] = reached.unwrap() + 1;
                }
                DiskEvent::Failed { why, .. } => panic!("{why}"),
                _ => {}
            }
        }
        self.promises.push(Promise { position: self.rig.disk.position(), ..self.promise });
    }

    fn act(&mut self) {
        let log = usize::from(self.rng.below(4) == 0);
        let Version { term, logs } = self.versions[self.promise.pushed].clone();
        let (model, end) = (&logs[log], logs[log].last().end.0);
        let some = model.batches.get(self.rng.below(model.batches.len() as u64 + 1) as usize);
        let choice = self.rng.below(20);
        match (choice, some) {
            (0 | 1, Some(batch)) => self.push(DiskOp::Truncate { log, end: batch.offsets.start }),
            (2, _) => {
                let end = some.map_or(Offset(end + 5), |batch| batch.offsets.end);
                self.push(DiskOp::Reset { log, start: Position { term: Generation(term), end } });
            }
            (3, _) => {}
            (4, Some(batch)) => self.push(DiskOp::Trim { log, start: batch.position() }),
            (5, _) => self.push(DiskOp::Sync(in_term(term))),
            (6, _) => self.push(DiskOp::Append { log, batch: marker(term, end..end + 1, Content::Start) }),
            _ => {
                let bytes = [10, 300, 1_500, 20_000, 40_000][self.rng.below(5) as usize];
                self.push(DiskOp::Append { log, batch: records(term, end, bytes) });
            }
        }
        if self.rng.below(6) == 0 {
            let model = &self.versions[self.promise.pushed].logs[log];
            assert!(self.rig.read(log, model.start.end) == model.batches, "pages show the queued changes");
            self.observe();
        }
        // As in the protocol, a cut and a new ballot are durable before the next append.
        if choice <= 3 {
            self.push(DiskOp::Sync(in_term(term + 1)));
        }
        while self.rng.below(4) > 0 || (choice <= 3 && !self.syncs.is_empty()) {
            self.rig.step();
            self.observe();
        }
    }

    fn check(&self, mut rig: TestVolume, position: usize, stays_intact: bool) {
        let promise = self.promises.iter().rfind(|promise| promise.position <= position).unwrap();
        let state = rig.open(2).unwrap();
        assert_eq!(state.replica, ReplicaId(1));
        assert!(state.intact || !stays_intact);
        let possible = &self.versions[promise.synced..=promise.pushed];
        assert!(possible.iter().any(|version| in_term(version.term).ballot == state.ballot));
        for log in 0..LOGS {
            let start =
                Position { term: rig.log(log).replica().unwrap().start_term, end: rig.log(log).start() };
            let found = ModelLog { start, batches: rig.read(log, start.end) };
            assert_history(&rig, log, start, &found.batches);
            assert!(possible.iter().any(|version| version.logs[log].start == start));
            let first = if state.intact { promise.settled[log].max(promise.synced) } else { promise.synced };
            // An append may overtake a trim, so the log may start earlier than its version does.
            let mut logs = self.versions[first..=promise.pushed].iter().map(|version| &version.logs[log]);
            assert!(logs.any(|model| {
                let kept = model.batches.partition_point(|batch| batch.offsets.start < start.end);
                model.last() == found.last() && found.batches.ends_with(&model.batches[kept..])
            }));
        }
    }
}

/// Checks every `stride`th position.
fn crash_everywhere(seed: u64, acts: usize, stride: usize) {
    let policy = [Fsync::OnCommit, Fsync::Periodic, Fsync::None][seed as usize % 3];
    println!("seed {seed}");
    let mut run = Run::new(seed, policy);
    (0..acts).for_each(|_| run.act());
    let mut replay = run.rig.disk.trace().replay();
    for position in (run.promises[0].position..=run.rig.disk.position()).step_by(stride) {
        println!("seed {seed}, position {position}");
        replay.advance_to(position);
        let image = replay.image_after_power_loss(&mut run.rng);
        run.check(TestVolume::boot(image, policy, 2), position, policy == Fsync::OnCommit);
        if run.rng.below(4) == 0 {
            run.check(TestVolume::boot(replay.image_after_kill(), policy, 1), position, true);
        }
    }
}

#[test]
fn a_crash_during_creation_leaves_a_usable_replica_whose_id_stays_once_reported() {
    let mut rig = TestVolume::boot(empty(), Fsync::Periodic, 1);
    let first = rig.disk.position();
    rig.open(1).unwrap();
    for position in first..=rig.disk.position() {
        let image = rig.disk.trace().image(position, &mut SimRng::new(position as u64));
        let state = TestVolume::boot(image, Fsync::Periodic, 2).open(2).unwrap();
        assert_eq!(state, State::new(state.replica));
        assert!(position < rig.disk.position() || state.replica == ReplicaId(1));
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_crash_keeps_what_was_synced_and_an_intact_replica_keeps_what_was_settled() {
        let seeds = if std::env::var_os("FELIX_TEST_LONG").is_some() { 10 } else { 2 };
        for seed in 0..seeds {
            crash_everywhere(seed, 40, 1);
        }
        for seed in 0..3 * seeds {
            crash_everywhere(seed, 600, 301);
        }
    }
}
