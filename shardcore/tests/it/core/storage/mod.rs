//! Cores with logs on one simulated disk. The tests act as another core, which sends requests and checks the replies.

mod caches;
mod compaction;
mod confirm;
mod dedup;
mod event_times;
mod faults;
mod groups;
mod kafka;
mod kept_state;
mod leases;
mod loading;
mod returned;
mod saved_ids;
mod saved_producers;
mod scrub;
mod streams;
mod tables;
mod watches;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use felix_datapath::admin_messages::{
    CoreLimits, FromCore, KafkaLimits, LogOrder, Owner, Routes, StreamName, StreamRoute, ToCore,
};
use felix_datapath::fixtures::cores::bare_core;
use felix_datapath::id::{JobToken, LogRole, RequestToken, Resource, ShardId, StreamUid, SubToken};
use felix_datapath::logs::{
    LogSource, NotWritten, NumberRefusal, PageLoss, RebuildRate, StoreSettings, VolumeStart,
};
use felix_datapath::projection::producer::ProducerIds;
use felix_datapath::session::refusal::Refusal;
use felix_datapath::shard::mail::{
    Bounce, Job, QueuePosition, Reader, ShardInput, ShardOutput, Start, ToShard, UnknownOutcome,
};
use felix_datapath::shard::request::{Reply, Request, StreamRequest};
use felix_datapath::turn::core::{Core, Mail};
use felix_logstore::driver::Driver;
use felix_logstore::engine::Reservations;
use felix_logstore::id::{Fsync, Run, ShardKey};
use felix_logstore::log::LogState;
use felix_logstore::recovery::{LOCK_WAIT, Recovery, RecoveryConfig};
use felix_logstore::retention::Retention;
use felix_runtime::clock::Tick;
use felix_runtime::file::{BufPool, Disk, DiskError, Done, Token, VolumeId};
use felix_runtime::sim::{DiskFaults, Fault, OpKind, SimDisk, SimRng};
use felix_wire::client::{Records, TrimState};
use felix_wire::error_code::ErrorCode;
use felix_wire::id::{CoreId, Generation, Incarnation, Offset, ProducerId, Sequence, ShardIndex};
use felix_wire::routing::KeyMapping;

const CORES: u16 = 3;
/// The core that the test plays.
const ELSEWHERE: CoreId = CoreId(2);
const SHARD: ShardId = ShardId { stream: StreamUid(1), shard: ShardIndex(0) };
const MIB: u64 = 1 << 20;
const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const IO_ERROR: Fault = Fault::Error(DiskError::Io { errno: 5 });

fn empty_disk(bytes: u64) -> SimDisk {
    SimDisk::new(1, &[bytes], DiskFaults::none(Duration::from_micros(100)))
}

fn settings(policy: Fsync) -> StoreSettings {
    StoreSettings {
        policy,
        flush_every: Duration::from_millis(250),
        segment_bytes_first: 64 << 10,
        segment_bytes_max: MIB,
        slot_bytes: MIB,
        memory_bytes_max: 32 << 20,
        index_bytes_max: 4 << 20,
        space_low_bytes: 8 * MIB,
        space_high_bytes: 16 * MIB,
        retention: Retention::default(),
        retain_every: Duration::from_secs(1),
        compact_bytes_per_sec: 64 << 20,
        compact_keys_max: 64,
        rebuild: RebuildRate::new(None),
        scrub_bytes_per_sec: 0,
        scrub_period: Duration::ZERO,
        scrub_marks: Default::default(),
        offload_after: Duration::from_secs(3_600),
    }
}

/// The cores of one broker, their shared disk, and what they have sent to `ELSEWHERE`.
struct TestBroker {
    disk: SimDisk,
    cores: Vec<Core>,
    /// Maps each disk token to the core that submitted the operation, and that core's token.
    submitted: BTreeMap<Token, (usize, Token)>,
    next_token: u64,
    now: Tick,
    /// The wall time given to the cores, in milliseconds since 1970.
    unix_ms: u64,
    /// The position of the publish queue from `ELSEWHERE`, and the publishes that were returned to it.
    at: QueuePosition,
    returned: VecDeque<Job>,
    incarnation: u64,
    outputs: Vec<ShardOutput>,
    admin_events: Vec<FromCore>,
}

impl TestBroker {
    /// Stops compaction on all cores.
    fn keeps_logs(&mut self) {
        self.cores.iter_mut().for_each(|core| core.hosts_mut().stop_compaction());
    }

    fn new(policy: Fsync) -> TestBroker {
        TestBroker::with_settings(&|| settings(policy))
    }

    fn with_settings(settings: &dyn Fn() -> StoreSettings) -> TestBroker {
        TestBroker::over_with(empty_disk(256 * MIB), settings, 1).0
    }

    /// A broker whose first core leads the shard, with `records` records that each contain their offset.
    fn leading(policy: Fsync, records: u64) -> TestBroker {
        let mut broker = TestBroker::new(policy);
        broker.serve(0, LogSource::New);
        for token in 0..records {
            assert_eq!(broker.stored(token, None), token);
        }
        broker
    }

    /// Recovers the disk and starts the cores. Also returns the recovered logs. `boot` counts the machine's boots.
    fn over(disk: SimDisk, policy: Fsync, boot: u8) -> (TestBroker, Vec<LogState>) {
        TestBroker::over_with(disk, &|| settings(policy), boot)
    }

    fn over_with(
        disk: SimDisk,
        settings: &dyn Fn() -> StoreSettings,
        boot: u8,
    ) -> (TestBroker, Vec<LogState>) {
        TestBroker::with_rebalance_delay(disk, settings, boot, Duration::ZERO)
    }

    fn with_rebalance_delay(
        mut disk: SimDisk,
        settings: &dyn Fn() -> StoreSettings,
        boot: u8,
        initial_rebalance_delay: Duration,
    ) -> (TestBroker, Vec<LogState>) {
        let (run, logs) = recover(&mut disk, boot);
        let pool = BufPool::new(96 << 20);
        let kafka =
            KafkaLimits { buffer_bytes_max: 8 << 20, initial_rebalance_delay, ..KafkaLimits::default() };
        let limits = Arc::new(CoreLimits { ring_bytes_max: 64 << 10, kafka, ..CoreLimits::default() });
        let now = disk.now();
        let reservations = Reservations::default();
        let open = |id: u16| {
            let mut core = bare_core(id, CORES, &limits);
            let (entropy, reservations) = (u64::from(id) + 10 * run.0, reservations.clone());
            let start = VolumeStart { run, boot: [boot; 16], entropy, reservations };
            core.open_logs(settings(), &[start], &pool, now).expect("sound settings");
            core
        };
        let broker = TestBroker {
            cores: vec![open(0), open(1)],
            disk,
            submitted: BTreeMap::new(),
            next_token: 0,
            now,
            unix_ms: 1_000,
            at: QueuePosition { epoch: 0, seq: 0 },
            returned: VecDeque::new(),
            incarnation: 1,
            outputs: Vec::new(),
            admin_events: Vec::new(),
        };
        (broker, logs)
    }

    /// Kills the process and starts another on the same disk, which has no routes yet. Also returns the recovered logs.
    fn kill_and_recover(mut self, policy: Fsync) -> (TestBroker, Vec<LogState>) {
        self.disk.kill();
        TestBroker::over(self.disk, policy, 1)
    }

    /// Kills the process and starts another on the same disk, which leads the shard.
    fn restart(self, policy: Fsync) -> TestBroker {
        TestBroker::take_over(self.incarnation, self.kill_and_recover(policy))
    }

    /// Cuts the power and starts a process after the reboot.
    fn lose_power(mut self, policy: Fsync) -> TestBroker {
        self.disk.crash(&mut SimRng::new(1));
        TestBroker::take_over(self.incarnation, TestBroker::over(self.disk, policy, 2))
    }

    fn take_over(incarnation: u64, (mut broker, logs): (TestBroker, Vec<LogState>)) -> TestBroker {
        let log =
            logs.into_iter().find(|log| log.key.incarnation.0 == incarnation).expect("the log is there");
        broker.incarnation = incarnation;
        broker.serve(0, LogSource::Recovered(Box::new(log)));
        broker
    }

    /// Like [`TestBroker::restart`], but flips a payload bit in the batch at offset `hit` in between.
    fn restart_damaged(self, policy: Fsync, hit: u64) -> TestBroker {
        let incarnation = self.incarnation;
        // The first restart's recovery moves every batch to its segment.
        let mut broker = self.restart(policy);
        broker.disk.kill();
        let mut image = broker.disk.image();
        let mut hits = 0;
        for (path, _) in image.files() {
            let bytes = image.read(&path).expect("it is listed");
            if !path.as_str().contains("shards/") {
                continue;
            }
            let begins = |at: &usize| {
                bytes[*at..].starts_with(b"FLXB") && bytes[at + 24..at + 32] == hit.to_le_bytes()
            };
            for at in (4_096..bytes.len().saturating_sub(128)).step_by(8).filter(begins) {
                image.flip_bit(&path, (at as u64 + 110) * 8).expect("it is there");
                hits += 1;
            }
        }
        assert_eq!(hits, 1, "one batch at offset {hit}");
        let disk = SimDisk::from_image(1, image, DiskFaults::none(Duration::from_micros(100)));
        TestBroker::take_over(incarnation, TestBroker::over(disk, policy, 1))
    }

    /// Publishes a record that contains `token`, and returns the reply.
    fn publish_and_wait(&mut self, token: u64, producer: Option<(ProducerId, Sequence)>) -> ShardOutput {
        self.publish(0, token, producer);
        self.run(Duration::from_millis(20));
        let output = self.outputs.pop().expect("an answer");
        assert!(self.outputs.is_empty(), "{:?} and {output:?}", self.outputs);
        output
    }

    /// Publishes a record that contains `token`, and returns its offset.
    fn stored(&mut self, token: u64, producer: Option<(ProducerId, Sequence)>) -> u64 {
        match self.publish_and_wait(token, producer) {
            ShardOutput::Published { token: acked, base, logged: true, .. } if acked.0 == token => base.0,
            other => panic!("not stored: {other:?}"),
        }
    }

    fn route(&self, owner: Owner) -> Arc<StreamRoute> {
        let name = StreamName { tenant: "t".into(), namespace: "n".into(), stream: "s".into() };
        Arc::new(StreamRoute {
            resource: Resource::Stream,
            uid: StreamUid(self.incarnation),
            name,
            incarnation: Incarnation(self.incarnation),
            mapping: KeyMapping::Modulo,
            growth: None,
            log: Some(Retention::default()),
            owners: vec![owner],
        })
    }

    /// Makes the core lead the shard, with its log from `source`.
    fn serve(&mut self, core: u16, source: LogSource) {
        let owner = Owner::Here { core: CoreId(core), generation: Generation(1) };
        let route = self.route(owner);
        let key = route.log_key(LogRole::Records, ShardIndex(0));
        self.order(usize::from(core), LogOrder::Open { key, volume: 0, source });
        let mut routes = Routes::new(u64::from(core) + self.incarnation, [route], [Arc::from("t")]);
        routes.cluster.formats_0_2 = true;
        self.set_routes(routes);
        self.run(Duration::from_millis(20));
    }

    /// The key of one of the shard's logs.
    fn log_key(&self, role: LogRole) -> ShardKey {
        self.route(Owner::Nobody { reason: "moving" }).log_key(role, ShardIndex(0))
    }

    fn order(&mut self, core: usize, order: LogOrder) {
        self.cores[core].handle_admin(self.now, ToCore::Logs([order].into()));
    }

    /// Allows the core to open a log, which is new unless it is among the `found` ones.
    fn open_log(&mut self, core: usize, key: ShardKey, found: &mut Vec<LogState>) {
        let at = found.iter().position(|log| log.key == key);
        let source = at.map_or(LogSource::New, |at| LogSource::Recovered(Box::new(found.swap_remove(at))));
        self.order(core, LogOrder::Open { key, volume: 0, source });
    }

    fn set_routes(&mut self, routes: Routes) {
        let routes = Arc::new(routes);
        for core in &mut self.cores {
            core.handle_admin(self.now, ToCore::Routes(Arc::clone(&routes)));
        }
    }

    /// Replaces the first core's limits.
    fn set_limits(&mut self, limits: CoreLimits) {
        self.cores[0].env_mut().limits = Arc::new(limits);
    }

    /// From now on, only disk operations of this kind have a fault.
    fn inject(&mut self, kind: OpKind, fault: Fault) {
        self.disk.choose_faults(move |op| (op.kind == kind).then_some(fault));
    }

    /// Like [`TestBroker::inject`], but only for the files in `directory`.
    fn inject_in(&mut self, directory: &'static str, kind: OpKind, fault: Fault) {
        self.disk.choose_faults(move |op| {
            let inside = op.path.is_some_and(|path| path.as_str().contains(directory));
            (inside && op.kind == kind).then_some(fault)
        });
    }

    /// Moves the start of the shard's log, as retention does.
    fn move_start(&mut self, start: u64) {
        let at = self.cores[0].stream(SHARD).unwrap().log().expect("a log");
        let logs = self.cores[0].hosts_mut().logs_mut().expect("logs");
        logs.engine(at).expect("there").move_start(at.log, Offset(start));
    }

    /// Trims the shard, and waits for the reply.
    fn trim(&mut self, before: u64, state: TrimState) {
        self.request(1, Request::Stream(Box::new(StreamRequest::Trim { before: Offset(before), state })));
        let deadline = self.now + 20 * SECOND;
        while self.outputs.is_empty() && self.now < deadline {
            self.run(MS);
        }
        let output = self.outputs.pop();
        assert!(matches!(output, Some(ShardOutput::Replied { reply: Reply::Trimmed(_), .. })), "{output:?}");
    }

    /// Sends a request to the shard on the first core.
    fn request(&mut self, token: u64, request: Request) {
        self.submit(0, ShardInput::Request { token: RequestToken(token), request });
    }

    /// Sends a request as a core does, retrying while it is returned because its log is loading.
    fn call(&mut self, request: Request) -> Reply {
        self.request(1, request.clone());
        self.run(MS * 30);
        for _ in 0..20 {
            // The groups log may have to be created first.
            if self.outputs.is_empty() {
                self.run(MS * 30);
            }
        }
        if matches!(self.outputs[..], [ShardOutput::RequestReturned { .. }]) {
            self.outputs.clear();
            self.request(1, request);
            self.run(MS * 30);
        }
        let replies = self.replies();
        let [(1, reply)] = &replies[..] else { panic!("not one answer: {replies:?}") };
        reply.clone()
    }

    /// The replies to requests since the last call, by token. Acks of publishes are dropped.
    fn replies(&mut self) -> Vec<(u64, Reply)> {
        let replies = self.outputs.drain(..).filter_map(|output| match output {
            ShardOutput::Replied { token, reply } => Some((token.0, reply)),
            ShardOutput::Published { .. } => None,
            other => panic!("another answer: {other:?}"),
        });
        replies.collect()
    }

    fn submit(&mut self, core: usize, what: ShardInput) {
        let shard = ShardId { stream: StreamUid(self.incarnation), ..SHARD };
        let to = ToShard { shard, generation: Generation(1), what };
        self.cores[core].set_time(self.unix_ms);
        self.cores[core].handle_mail(self.now, ELSEWHERE, Mail::ToShard(to));
    }

    /// Publishes one record that contains `token`, on a publish queue that has never been broken.
    fn publish(&mut self, core: usize, token: u64, producer: Option<(ProducerId, Sequence)>) {
        let records = Records::from_payloads([token.to_be_bytes()]);
        self.send(core, Job::new(JobToken(token), records, producer));
    }

    fn send(&mut self, core: usize, job: Job) {
        let at = self.at;
        self.at.seq += 1;
        self.submit(core, ShardInput::Publish { at, job });
    }

    /// Runs turns until the cores are quiet, without completing any disk operation.
    fn turn(&mut self) {
        loop {
            let before = self.at;
            self.turn_once();
            if self.at == before {
                return;
            }
        }
    }

    fn turn_once(&mut self) {
        for from in 0..self.cores.len() {
            while self.cores[from].turn(self.now, self.unix_ms) {}
            while let Some((token, op)) = self.cores[from].poll_disk() {
                let disk_token = Token(self.next_token);
                self.next_token += 1;
                self.submitted.insert(disk_token, (from, token));
                self.disk.submit(disk_token, op).expect("room for every operation");
            }
            while let Some(mail) = self.cores[from].poll_mail(ELSEWHERE) {
                let Mail::FromShard(output) = mail else { continue };
                match output.what {
                    ShardOutput::Bounced { job, why: Bounce::Full } => self.returned.push_back(job),
                    // Resend the returned publishes in order, as a publish queue does.
                    ShardOutput::Room => {
                        self.at = QueuePosition { epoch: self.at.epoch + 1, seq: 0 };
                        for job in std::mem::take(&mut self.returned) {
                            self.send(from, job);
                        }
                    }
                    other => self.outputs.push(other),
                }
            }
            while let Some(message) = self.cores[from].poll_admin() {
                self.admin_events.push(message);
            }
        }
    }

    /// Delivers the disk's completions, and returns whether there were any.
    fn complete(&mut self) -> bool {
        let before = self.submitted.len();
        while let Some(done) = self.disk.poll_done() {
            let Some((core, token)) = self.submitted.remove(&done.token) else { continue };
            self.cores[core].complete_disk(self.now, Done { token, result: done.result });
        }
        self.submitted.len() < before
    }

    /// Runs the cores and the disk for `time`.
    fn run(&mut self, time: Duration) {
        let until = self.now + time;
        loop {
            self.turn();
            // The disk completes a close at once, without a due time.
            if self.complete() {
                continue;
            }
            let timeouts = self.cores.iter_mut().filter_map(Core::next_timeout);
            let due = timeouts.chain(self.disk.next_due()).min().unwrap_or(until).min(until);
            self.now = due.max(self.now + Duration::from_nanos(1));
            self.disk.advance_to(self.now);
            self.complete();
            if self.now >= until {
                return self.turn();
            }
        }
    }

    /// Replies to publishes since the last call: token, and the offset if it was written.
    fn settled(&mut self) -> Vec<(u64, Option<u64>)> {
        let outputs = std::mem::take(&mut self.outputs);
        let settled = outputs.into_iter().filter_map(|output| match output {
            ShardOutput::Published { token, base, logged: true, .. } => Some((token.0, Some(base.0))),
            ShardOutput::Unknown { token, .. } => Some((token.0, None)),
            ShardOutput::Subscribed { .. } | ShardOutput::Page { .. } => None,
            other => panic!("another answer: {other:?}"),
        });
        settled.collect()
    }

    /// Reads the records starting at `from`, page by page, as a subscription that is behind its feed does.
    fn read(&mut self, core: usize, from: u64) -> Vec<u64> {
        let token = SubToken(99);
        let mut at = from;
        let mut found = Vec::new();
        self.submit(core, ShardInput::Subscribe { token, start: Start::At(Offset(from)), hold: false });
        self.run(Duration::from_millis(10));
        let mut end = None;
        for output in std::mem::take(&mut self.outputs) {
            if let ShardOutput::Subscribed { end: log_end, .. } = output {
                end = Some(log_end.0);
            }
        }
        let end = end.expect("a subscription from an offset that is held");
        while at < end {
            let pull =
                ShardInput::Pull { reader: Reader::CatchUp(token), from: Offset(at), bytes_max: 4_096 };
            self.submit(core, pull);
            self.run(Duration::from_millis(10));
            for output in std::mem::take(&mut self.outputs) {
                let ShardOutput::Page { page, .. } = output else { panic!("no page: {output:?}") };
                for slot in page.slots.iter().filter(|slot| slot.end().0 > at) {
                    let skip = at.saturating_sub(slot.base.0) as usize;
                    found.extend(slot.records.iter().skip(skip).map(number));
                }
                at = at.max(page.next.0);
            }
        }
        found
    }
}

fn number(payload: &[u8]) -> u64 {
    payload.first_chunk().map_or(u64::MAX, |bytes| u64::from_be_bytes(*bytes))
}

fn recover(disk: &mut SimDisk, boot: u8) -> (Run, Vec<LogState>) {
    let entropy = disk.counts().completed;
    let config = RecoveryConfig {
        volume: VolumeId(0),
        boot: [boot; 16],
        entropy,
        first_token: 0,
        lock_wait: LOCK_WAIT,
    };
    let mut recovery = Recovery::new(config, BufPool::new(32 << 20));
    let mut driver = Driver::default();
    loop {
        if let Some(result) = driver.recover(disk, &mut recovery) {
            let found = result.expect("the volume can be used");
            assert!(found.refused.is_empty(), "{:?}", found.refused);
            return (found.run, found.logs);
        }
        let due = disk.next_due().expect("recovery waits for the disk only");
        disk.advance_to(due);
    }
}

#[test]
fn a_publish_is_acked_when_its_bytes_are_durable_and_not_before() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    for token in 0..3 {
        broker.publish(0, token, None);
    }
    for _ in 0..10 {
        broker.turn();
    }
    assert_eq!(broker.settled(), [], "the disk has not answered");
    assert_eq!(broker.cores[0].stream(SHARD).unwrap().end(), Offset(0), "and nothing can be read");
    broker.run(Duration::from_millis(20));
    assert_eq!(broker.settled(), [(0, Some(0)), (1, Some(1)), (2, Some(2))]);
    assert_eq!(broker.read(0, 1), [1, 2]);
}

#[test]
fn what_was_acked_is_there_after_a_kill_and_offsets_go_on() {
    for policy in [Fsync::OnCommit, Fsync::Periodic, Fsync::None] {
        let mut broker = TestBroker::leading(policy, 0);
        for token in 0..200 {
            broker.publish(0, token, None);
            broker.run(Duration::from_millis(1));
        }
        assert_eq!(broker.settled().len(), 200);
        let mut broker = broker.restart(policy);
        broker.publish(0, 200, None);
        broker.run(Duration::from_millis(400));
        let base = broker.settled()[0].1.expect("written");
        assert!(base >= 200, "{base}");
        assert_eq!(broker.read(0, 0), (0..=200).collect::<Vec<_>>());
    }
}

#[test]
fn a_failed_write_leaves_the_outcome_unknown_and_the_log_refuses_until_the_next_start() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 1);
    broker.inject_in("slots/", OpKind::Write, IO_ERROR);
    broker.publish(0, 1, None);
    broker.run(Duration::from_millis(20));
    assert_eq!(broker.settled(), [(1, None)], "nobody can say whether it is there");
    let output = broker.publish_and_wait(2, None);
    assert!(
        matches!(output, ShardOutput::Refused { token: JobToken(2), why: NotWritten::Stopped { volume: 0 } }),
        "{output:?}"
    );
    assert_eq!(broker.read(0, 0), [0], "what was answered stays readable");
    broker.disk.choose_faults(|_| None);
    let mut broker = broker.restart(Fsync::OnCommit);
    broker.publish(0, 3, None);
    broker.run(Duration::from_millis(20));
    assert!(matches!(broker.settled()[..], [(3, Some(_))]));
    let read = broker.read(0, 0);
    assert!(read == [0, 3] || read == [0, 1, 3], "{read:?}");
}

/// Creating the log must be retried, or its shard would be unavailable until the broker restarts.
#[test]
fn log_creation_is_retried_when_the_disk_works_again() {
    let mut broker = TestBroker::new(Fsync::OnCommit);
    broker.inject(OpKind::MakeDir, IO_ERROR);
    broker.serve(0, LogSource::New);
    broker.run(Duration::from_millis(20));
    assert!(broker.cores[0].stream(SHARD).is_none(), "there is no log");
    broker.disk.choose_faults(|_| None);
    broker.run(Duration::from_millis(500));
    assert_eq!(broker.stored(1, None), 0);
}

#[test]
fn a_reader_below_the_ring_is_served_from_the_log() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    for token in 0..300u64 {
        let mut payload = vec![0; 1_500];
        payload[..8].copy_from_slice(&token.to_be_bytes());
        let records = Records::from_payloads([payload]);
        broker.send(0, Job::new(JobToken(token), records, None));
        broker.run(Duration::from_micros(300));
    }
    broker.run(Duration::from_millis(20));
    assert_eq!(broker.settled().len(), 300);
    assert!(
        broker.cores[0].stream(SHARD).unwrap().ring_bytes() <= 64 << 10,
        "the ring holds the newest only"
    );
    assert_eq!(broker.read(0, 0), (0..300).collect::<Vec<_>>());
}

#[test]
fn a_resent_idempotent_publish_is_stored_once_even_after_a_kill() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    let idempotent = |sequence| Some((ProducerId(7), Sequence(sequence)));
    broker.publish(0, 10, idempotent(0));
    broker.turn();
    // Resend while the first attempt is in flight.
    let again = Records::from_payloads([10u64.to_be_bytes()]);
    broker.send(0, Job::new(JobToken(99), again, idempotent(0)));
    broker.run(Duration::from_millis(20));
    assert_eq!(broker.settled(), [(10, Some(0)), (99, Some(0))]);
    assert_eq!(broker.stored(11, idempotent(1)), 1);
    let mut broker = broker.restart(Fsync::OnCommit);
    assert_eq!(broker.stored(11, idempotent(1)), 1, "after the log was read");
    broker.publish(0, 13, idempotent(3));
    broker.publish(0, 12, idempotent(2));
    broker.run(Duration::from_millis(20));
    let gap = NotWritten::Number(NumberRefusal::Gap { expected: Sequence(2) });
    let outputs = std::mem::take(&mut broker.outputs);
    assert!(
        matches!(&outputs[..], [
            ShardOutput::Refused { token: JobToken(13), why },
            ShardOutput::Published { token: JobToken(12), base: Offset(2), .. },
        ] if *why == gap),
        "{outputs:?}"
    );
    assert_eq!(broker.read(0, 0), [10, 11, 12]);
}

/// Loading producers must skip the offset gap after the last record, or the core's turn would never end.
#[test]
fn an_idempotent_publish_right_after_a_power_loss_is_decided() {
    let mut broker = TestBroker::leading(Fsync::None, 0);
    assert_eq!(broker.stored(0, Some((ProducerId(7), Sequence(0)))), 0);
    broker.inject(OpKind::Presize, Fault::Stall(Duration::from_millis(100)));
    let mut broker = broker.lose_power(Fsync::None);
    broker.publish(0, 1, Some((ProducerId(8), Sequence(0))));
    broker.turn();
    assert_eq!(broker.settled(), [], "its segment is not there yet");
    broker.run(Duration::from_millis(500));
    let settled = broker.settled();
    assert!(matches!(settled[..], [(1, Some(offset))] if offset > 1_000), "{settled:?}");
}

#[test]
fn a_log_moves_to_another_core_with_all_it_holds() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    for token in 0..50 {
        broker.publish(0, token, None);
    }
    broker.run(Duration::from_millis(20));
    assert_eq!(broker.settled().len(), 50);
    let key = broker.log_key(LogRole::Records);
    broker.order(0, LogOrder::Release { key });
    broker.run(Duration::from_millis(50));
    let released = broker.admin_events.drain(..).find_map(|event| match event {
        FromCore::LogReleased { source, .. } => Some(source),
        _ => None,
    });
    broker.outputs.clear();
    broker.serve(1, released.expect("the log was given away"));
    broker.publish(1, 50, None);
    broker.run(Duration::from_millis(20));
    assert_eq!(broker.settled(), [(50, Some(50))]);
    assert_eq!(broker.read(1, 0), (0..=50).collect::<Vec<_>>());
}

/// A publish is in flight, and a second copy of it waits for the first, when the log is taken away.
fn outputs_when_the_log_goes(order: impl Fn(ShardKey) -> LogOrder) -> Vec<ShardOutput> {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    let idempotent = |sequence| Some((ProducerId(5), Sequence(sequence)));
    assert_eq!(broker.stored(0, idempotent(0)), 0);
    for token in [1, 2] {
        let records = Records::from_payloads([b"the same"]);
        broker.send(0, Job::new(JobToken(token), records, idempotent(1)));
    }
    broker.turn();
    let key = broker.log_key(LogRole::Records);
    broker.order(0, order(key));
    broker.run(Duration::from_millis(50));
    std::mem::take(&mut broker.outputs)
}

#[test]
fn publishes_in_flight_learn_that_their_stream_was_deleted() {
    let outputs =
        outputs_when_the_log_goes(|key| LogOrder::Delete { key, volume: 0, source: LogSource::New });
    assert!(
        matches!(
            outputs[..],
            [
                ShardOutput::Refused { token: JobToken(1), why: NotWritten::Deleted },
                ShardOutput::Refused { token: JobToken(2), why: NotWritten::Deleted }
            ]
        ),
        "{outputs:?}"
    );
    let refusal = Refusal::not_written(NotWritten::Deleted);
    assert_eq!((refusal.code, &*refusal.message), (ErrorCode::NotFound, "the stream was deleted"));
}

#[test]
fn what_was_on_its_way_when_its_shard_moved_has_an_unknown_outcome_and_no_log_failed() {
    let outputs = outputs_when_the_log_goes(|key| LogOrder::Release { key });
    assert!(
        matches!(
            outputs[..],
            [
                ShardOutput::Unknown { token: JobToken(1), why: UnknownOutcome::Moved },
                ShardOutput::Unknown { token: JobToken(2), why: UnknownOutcome::Moved }
            ]
        ),
        "{outputs:?}"
    );
    assert_eq!(Refusal::outcome_unknown(UnknownOutcome::Moved).code, ErrorCode::LeadershipLost);
}

#[test]
fn a_deleted_incarnation_is_gone_and_the_next_begins_empty() {
    let mut broker = TestBroker::new(Fsync::OnCommit);
    for incarnation in 1..=20 {
        broker.incarnation = incarnation;
        broker.serve(0, LogSource::New);
        assert_eq!(broker.stored(incarnation, None), 0);
        assert_eq!(broker.read(0, 0), [incarnation]);
        let key = broker.log_key(LogRole::Records);
        broker.order(0, LogOrder::Delete { key, volume: 0, source: LogSource::New });
        broker.run(Duration::from_millis(50));
        let deleted = broker
            .admin_events
            .drain(..)
            .any(|event| matches!(event, FromCore::LogDeleted { key: k } if k == key));
        assert!(deleted, "its files are gone");
        broker.outputs.clear();
    }
    broker.disk.kill();
    assert!(recover(&mut broker.disk, 1).1.is_empty(), "no life is left on the disk");
}
