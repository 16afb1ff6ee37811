//! `compare-queues`: what delayed records and key order cost a consumer group. Scope: one run.
//! Invariants: each side has its own single-shard stream and gets the same keyed records; only consuming them is timed.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use felix_wire::client::directive::DELIVER_AT_HEADER;
use felix_wire::client::group::details::{self, DetailsRequest, GroupOptions};
use felix_wire::client::group::status::Body;
use felix_wire::client::{
    AckMode, AckOutcome, Entry, Headers, Message, PublishAck, PublishHead, annotated, encode_publish,
};
use felix_wire::id::{HolderId, RequestId};
use serde_json::json;

use crate::cluster::Cluster;
use crate::engine::{Error, Metrics, Output, Report, Rig, Settings, alternate};
use crate::load::LoadError;
use crate::load::dialog::Dialog;
use crate::load::endpoint::Endpoint;
use crate::measure::Latency;
use crate::proc::resident_bytes;
use crate::requests::groups::{Pages, group_of};
use crate::requests::talk::{Work, authenticate};
use crate::requests::{RequestKind, RequestPlan, usual_shape};
use crate::shape::Storage;
use crate::target::Target;

/// The sides of the comparison, which also name their streams.
const SIDES: [&str; 4] = ["delayed", "unordered", "ordered", "blocked"];
const KEYS: u64 = 10_000;
const BATCH_RECORDS: usize = 250;
/// The limit on the time without a record or a publish ack.
const DEADLINE: Duration = Duration::from_secs(60);
/// A delay that outlasts the run.
const DAY_MS: u64 = 86_400_000;
/// To measure lateness, one record in a hundred comes due within this period.
const DUE_PERIOD_MS: u64 = 2_000;
const MEMORY_MIB_MAX: f64 = 64.0;
const LATE_MS_MAX: f64 = 100.0;

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct CompareQueues {
    /// Number of records that stay delayed.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    delayed: u64,
    /// Records that each side consumes in each round.
    #[arg(long, default_value_t = 500_000, value_parser = clap::value_parser!(u64).range(100..=4_000_000))]
    records: u64,
    /// Polls of 64 records in flight. With more, records of an ordered group wait for their keys more often.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    polls: u32,
    /// Settle each page in one request, as the SDK's workers do, instead of one for each run of offsets.
    #[arg(long)]
    worker: bool,
    /// Number of alternating rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    #[command(flatten)]
    rig: Rig,
}

#[derive(Clone, Copy)]
struct Job {
    key: u64,
    /// In milliseconds since 1970, or 0 without a delay.
    due_ms: u64,
}

impl CompareQueues {
    pub(crate) fn run(&self) -> Result<Report, Error> {
        let mut report = Report::new("compare-queues", self.rig.cpus, Output::Both);
        let broker = self.rig.broker(&Settings::new(Storage::Memory, usual_shape().mtu), &[])?;
        for side in SIDES {
            broker.create_durable_stream(side, 1)?;
            self.with_queue(&broker, side, |queue| queue.configure(matches!(side, "ordered" | "blocked")))?;
        }
        let blocker = Job { key: 0, due_ms: unix_time().as_millis() as u64 + DAY_MS };
        self.with_queue(&broker, "blocked", |queue| queue.publish(&[blocker]))?;
        let memory_mib = self.delay_records(&broker, blocker)?;
        let jobs: Vec<_> =
            (0..self.records).map(|index| Job { key: scatter(index) % KEYS, due_ms: 0 }).collect();
        let trials = alternate(self.rounds, SIDES, |side| {
            let count = jobs.iter().filter(|job| SIDES[side] != "blocked" || job.key != blocker.key).count();
            self.with_queue(&broker, SIDES[side], |queue| {
                queue.publish(&jobs)?;
                let began = Instant::now();
                queue.consume(count, 0)?;
                let records_per_s = count as f64 / began.elapsed().as_secs_f64();
                let mb_per_s = records_per_s * f64::from(queue.plan.shape.record_bytes) / 1e6;
                Ok(Metrics { records_per_s, mb_per_s, clean: true, ..Metrics::default() })
            })
        })?;
        let late_ms =
            self.with_queue(&broker, "delayed", |queue| queue.lateness(jobs))?.summary().p99_us / 1e3;
        report.passed = memory_mib <= MEMORY_MIB_MAX && late_ms <= LATE_MS_MAX;
        report.line(format!(
            "{} delayed records: {memory_mib:.1} MiB (at most {MEMORY_MIB_MAX}); \
             due records are {late_ms:.1} ms late at p99 (at most {LATE_MS_MAX})",
            self.delayed
        ));
        report.add(
            json!({ "delayed_records": self.delayed, "memory_mib": memory_mib, "late_p99_ms": late_ms }),
        );
        report.add(json!({ "records": self.records, "polls": self.polls, "worker": self.worker }));
        let [delayed, unordered, ordered, blocked] = trials.map(|side| side.series(|m| m.records_per_s));
        for (side, rate, baseline, least) in [
            ("delayed", &delayed, &unordered, 0.9),
            ("ordered", &ordered, &unordered, 0.7),
            ("blocked", &blocked, &ordered, 0.9),
        ] {
            let ratio = rate.over(baseline);
            report.passed &= ratio.median >= least;
            report.line(format!(
                "{side}: {rate} against {baseline} records/s, ratio {ratio} (at least {least})"
            ));
            report
                .add(json!({ side: { "records_per_s": rate, "baseline_per_s": baseline, "ratio": ratio } }));
        }
        Ok(report)
    }

    /// Publishes the delayed records. Returns by how many MiB the broker grows while the group reads past them.
    fn delay_records(&self, broker: &Cluster, delayed: Job) -> Result<f64, Error> {
        let mut jobs = vec![delayed; self.delayed as usize];
        jobs.push(Job { due_ms: 0, ..delayed });
        self.with_queue(broker, "delayed", |queue| queue.publish(&jobs))?;
        let before = resident_bytes(broker.ready().pids.broker)?;
        self.with_queue(broker, "delayed", |queue| queue.consume(1, 0))?;
        Ok(resident_bytes(broker.ready().pids.broker)?.saturating_sub(before) as f64 / f64::from(1 << 20))
    }

    fn with_queue<T: Send>(
        &self,
        broker: &Cluster,
        side: &str,
        work: impl FnOnce(&mut Queue<'_>) -> Result<T, LoadError> + Send,
    ) -> Result<T, Error> {
        let plan = &RequestPlan::new(
            Target::from_ready(broker.ready(), side)?,
            RequestKind::GroupPage,
            usual_shape(),
        );
        self.rig.on_client(side, || {
            let mut endpoint = Endpoint::open(plan.target.address, plan.shape.mtu)?;
            let key = endpoint.connect(&plan.target, plan.target.address, None)?;
            let mut queue = Queue {
                plan,
                polls: self.polls,
                holder: self.worker.then_some(HolderId(1)),
                dialog: Dialog::open(&mut endpoint, key, DEADLINE)?,
            };
            authenticate(&mut queue.dialog, plan)?;
            work(&mut queue).inspect(|_| queue.dialog.close())
        })
    }
}

/// A connection to one side's stream and group.
struct Queue<'a> {
    plan: &'a RequestPlan,
    polls: u32,
    holder: Option<HolderId>,
    dialog: Dialog<'a>,
}

impl Queue<'_> {
    fn configure(&mut self, ordered: bool) -> Result<(), LoadError> {
        let body = Body::new(&DetailsRequest {
            target: group_of(&self.plan.target),
            set: Some(GroupOptions { ordered, ..GroupOptions::default() }),
            inherit: false,
            progress: None,
            jobs: None,
        });
        let request = body.named(details::NAME, RequestId(1));
        self.dialog
            .call("group settings", &request, |reply| matches!(reply, Message::Extension(_)).then_some(()))
    }

    /// Each value starts with its record's due time.
    fn publish(&mut self, jobs: &[Job]) -> Result<(), LoadError> {
        let Target { tenant, namespace, stream, .. } = &self.plan.target;
        let acked = Some((RequestId(1), AckMode::PerBatch));
        let head = PublishHead { tenant, namespace, stream, key: None, acked, producer: None };
        let encode = |job: &Job| {
            let (mut value, mut headers) = (job.due_ms.to_le_bytes().to_vec(), Vec::new());
            value.resize(self.plan.shape.record_bytes as usize, 0);
            if job.due_ms > 0 {
                Headers::push(
                    &mut headers,
                    DELIVER_AT_HEADER.as_bytes(),
                    Some(job.due_ms.to_string().as_bytes()),
                );
            }
            let headers = Headers::decode(&headers).expect("a valid list");
            Entry { key: Some(&job.key.to_le_bytes()), headers, ..Entry::plain(&value) }.to_bytes()
        };
        for batch in jobs.chunks(BATCH_RECORDS) {
            let (entries, mut out) = (Vec::from_iter(batch.iter().map(encode)), BytesMut::new());
            annotated::wrap(&mut out, 0, |out| {
                encode_publish(&head, entries.iter().map(|entry| &entry[..]), out)
                    .expect("the names are short");
            });
            let reply = self.dialog.exchange(out.freeze())?;
            if let AckOutcome::Error { message, .. } =
                PublishAck::decode(reply.flags, &reply.payload)?.outcome
            {
                return Err(LoadError::Refused { what: "a publish", message: message.to_string() });
            }
        }
        Ok(())
    }

    /// Polls and acks `count` records. Returns how late the delayed ones arrived.
    fn consume(&mut self, count: usize, wait_ms: u64) -> Result<Latency, LoadError> {
        let (mut pages, mut lateness) = (Pages::new(self.plan), Latency::default());
        pages.holder = self.holder;
        let (mut received, mut in_flight) = (0, 0);
        let (mut out, mut front, mut heard) = (BytesMut::new(), Bytes::new(), self.dialog.endpoint.now());
        loop {
            pages.set_polling(if received < count { self.polls } else { 0 }, wait_ms);
            while pages.write_request(RequestId(1), self.plan.form, &mut out) {
                in_flight += 1;
            }
            if in_flight == 0 {
                return Ok(lateness);
            }
            while self.dialog.write(&mut front)? && !out.is_empty() {
                front = out.split().freeze();
            }
            let now = self.dialog.turn("a record", heard, None)?;
            while let Some(frame) = self.dialog.next_frame()? {
                let reply = Message::decode_frame(&frame)?;
                pages.handle_reply(&reply).ok_or_else(|| LoadError::unexpected("a poll or ack", &reply))?;
                in_flight -= 1;
                let Message::GroupRecords(page) = reply else { continue };
                for due_ms in page.records.iter().filter_map(|record| record.payload.first_chunk()) {
                    (received, heard) = (received + 1, now);
                    if *due_ms != [0; 8] {
                        lateness.record(
                            unix_time().saturating_sub(Duration::from_millis(u64::from_le_bytes(*due_ms))),
                        );
                    }
                }
            }
        }
    }

    /// Delays some of the jobs until well after the rest have been consumed. They come due in no particular order.
    fn lateness(&mut self, mut jobs: Vec<Job>) -> Result<Latency, LoadError> {
        let began = Instant::now();
        self.publish(&jobs)?;
        self.consume(jobs.len(), 0)?;
        let first_ms = (unix_time() + 2 * began.elapsed()).as_millis() as u64;
        jobs.iter_mut().step_by(100).for_each(|job| job.due_ms = first_ms + job.key % DUE_PERIOD_MS);
        self.publish(&jobs)?;
        self.consume(jobs.len(), 500)
    }
}

fn unix_time() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// A repeatable random number. Keys that took turns would never wait for each other.
fn scatter(index: u64) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(index)
}
