//! Replicas on a simulated disk with two volumes, one for each log. A replica is polled only when its host would poll it.

use felix_replica::Session;
use felix_runtime::file::Disk;
use felix_runtime::sim::{SimDisk, TraceDisk};
use felix_wire::id::Incarnation;

use super::*;
use crate::logs::LogSource;
use crate::logs::tests::settings;

pub(crate) struct TestVolume {
    pub disk: TraceDisk<SimDisk>,
    pub logs: Logs,
    pub replicas: Vec<ReplicaDisk>,
    pub events: Vec<DiskEvent>,
    pub snapshots: Vec<Option<Snapshot>>,
    pub recovered: Vec<LogState>,
}

pub(crate) fn key(replica: usize, log: usize) -> ShardKey {
    ShardKey { name: (replica * LOGS + log) as u128, incarnation: Incarnation(1) }
}

pub(crate) fn empty() -> DiskImage {
    DiskImage::empty(&[1 << 30; LOGS])
}

impl TestVolume {
    /// Recovers the volumes and starts the engines. Another `boot` means that the machine has restarted.
    pub(crate) fn boot(image: DiskImage, policy: Fsync, boot: u8) -> TestVolume {
        let (disk, logs, recovered) = crate::logs::tests::boot(image, settings(policy), boot);
        TestVolume { disk, logs, replicas: Vec::new(), events: Vec::new(), snapshots: Vec::new(), recovered }
    }

    /// One new replica with the id 1 and a ballot of term 9.
    pub(crate) fn new(policy: Fsync) -> TestVolume {
        let mut rig = TestVolume::boot(empty(), policy, 1);
        assert_eq!(rig.open(1).unwrap(), State::new(ReplicaId(1)));
        rig.push(DiskOp::Sync(in_term(9)));
        rig.settle();
        rig.events.clear();
        rig
    }

    pub(crate) fn restart(mut self, boot: u8) -> TestVolume {
        TestVolume::boot(self.disk.inner().image(), self.logs.settings().policy, boot)
    }

    pub(crate) fn bring(&mut self, log: usize) -> LogAt {
        let key = key(self.replicas.len(), log);
        let found = self.recovered.extract_if(.., |state| state.key == key).next();
        let source = found.map_or(LogSource::New, |state| LogSource::Recovered(Box::new(state)));
        self.logs
            .find(key)
            .or_else(|| self.logs.bring(log as u16, key, source, self.logs.whole_config()))
            .unwrap()
    }

    pub(crate) fn add(&mut self, fresh: u64) {
        let logs = std::array::from_fn(|log| self.bring(log));
        self.replicas.push(ReplicaDisk::open(
            logs,
            Identity { fresh, ..Identity::default() },
            &mut self.logs,
        ));
        self.poll(self.replicas.len() - 1);
    }

    pub(crate) fn open(&mut self, fresh: u64) -> Result<State, Arc<str>> {
        self.add(fresh);
        self.until(|rig| !rig.events.is_empty());
        match &self.events[0] {
            DiskEvent::Opened { state, .. } => Ok(*state),
            _ => Err(self.failure().unwrap()),
        }
    }

    pub(crate) fn failure(&self) -> Option<Arc<str>> {
        if let Some(DiskEvent::Failed { why, .. }) = self.events.last() { Some(why.clone()) } else { None }
    }

    pub(crate) fn log(&self, log: usize) -> &Log {
        self.logs.log(self.replicas[0].logs[log]).unwrap()
    }

    pub(crate) fn poll(&mut self, replica: usize) {
        self.events.extend(std::iter::from_fn(|| self.replicas[replica].poll(&mut self.logs)));
    }

    /// Gives every replica the operation.
    pub(crate) fn push(&mut self, op: DiskOp) {
        for replica in 0..self.replicas.len() {
            self.replicas[replica].push(op.clone());
            self.poll(replica);
        }
    }

    pub(crate) fn append(&mut self, batch: Batch) {
        self.push(DiskOp::Append { log: 0, batch });
    }

    /// Runs the engines now if they have pending work, or else when the disk or a timer is next due.
    pub(crate) fn step(&mut self) {
        let sim = self.disk.inner();
        if !self.logs.is_due() {
            sim.advance_to(sim.next_due().into_iter().chain(self.logs.next_timeout()).min().unwrap());
        }
        let now = sim.now();
        while let Some(done) = self.disk.poll_done() {
            self.logs.complete(now, done);
        }
        self.logs.poll(now);
        while let Some((volume, event)) = self.logs.poll_event() {
            if let Event::Snapshot { snapshot, .. } = &event {
                self.snapshots.push(snapshot.as_deref().cloned());
            }
            let log = usize::from(volume);
            if let Some(replica) =
                self.replicas.iter().position(|disk| Some(disk.logs[log].log) == event.log())
            {
                self.replicas[replica].handle_event(log, &event);
                self.poll(replica);
            }
        }
        while let Some((token, op)) = self.logs.poll_op() {
            self.disk.submit(token, op).unwrap();
        }
    }

    #[track_caller]
    pub(crate) fn until(&mut self, done: impl Fn(&TestVolume) -> bool) {
        for _ in 0..100_000 {
            if done(self) {
                return;
            }
            self.step();
        }
        panic!("no progress; failure: {:?}", self.failure());
    }

    pub(crate) fn pass(&mut self, seconds: u64) {
        let until = self.disk.inner().now() + Duration::from_secs(seconds);
        while self.disk.inner().now() < until {
            self.step();
        }
    }

    #[track_caller]
    pub(crate) fn settle(&mut self) {
        self.until(|rig| {
            rig.replicas.iter().all(ReplicaDisk::is_idle) && (0..LOGS).all(|log| rig.log(log).is_settled())
        });
        assert_eq!(self.failure(), None);
    }

    pub(crate) fn request(&mut self, log: usize, from: Offset) {
        let session = Session { ballot: Ballot::default(), number: 0 };
        self.replicas[0].read(Read { log, from, peer: "peer".parse().unwrap(), session });
        self.poll(0);
    }

    pub(crate) fn take_page(&mut self) -> Option<Vec<Batch>> {
        match self.events.extract_if(.., |event| matches!(event, DiskEvent::Page { .. })).next() {
            Some(DiskEvent::Page { batches, .. }) => Some(batches),
            _ => None,
        }
    }

    /// Everything from `from` on, encoded as [`records`] does.
    pub(crate) fn read(&mut self, log: usize, from: Offset) -> Vec<Batch> {
        let mut all: Vec<Batch> = Vec::new();
        loop {
            self.request(log, all.last().map_or(from, |last| last.offsets.end));
            self.until(|rig| rig.events.iter().any(|event| matches!(event, DiskEvent::Page { .. })));
            match self.take_page().unwrap() {
                page if page.is_empty() => return all,
                page => all.extend(page.iter().map(normalize)),
            }
        }
    }
}
