//! One run of one cell. Scope: from a new server to its metrics.
//! Owns: the order of its steps, and how counts become metrics.
//! Invariants: throughput and CPU cost come from the same samples of the server; with several generators, only the
//! overlap of their steady windows counts; the broker's counters are polled until they stop changing.
//! Not here: starting servers (`server`), generating load (`agent`).

use std::collections::BTreeMap;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::server::Server;
use super::{Campaign, CampaignError, Site};
use crate::agent::host::Request;
use crate::agent::protocol::Job;
use crate::load::LoadError;
use crate::machine::load_average;
use crate::measure::{GB, Histograms, Load, MB, Outcome, unix_s};
use crate::results::{Cell, CountedAt, Counts, Law, Ledger, SharedCpus, Trial, Usage};
use crate::scrape::Page;
use crate::shape::{Acks, Client, Kind, System};
use crate::threads::in_parallel;
use crate::watch::{APPENDED, Interval, Steady, Watch};

/// How long to wait for the broker's tenant totals, which lag by about a second.
const REST_DEADLINE: Duration = Duration::from_secs(5);
const REST_PAUSE: Duration = Duration::from_millis(100);
/// The most time that agents get to connect.
const LEAD_S_MAX: f64 = 30.0;
/// The minimum number of server samples per window, and the longest interval between them.
const LOOKS_MIN: u32 = 5;
const LOOK_MAX: Duration = Duration::from_secs(1);
const PEER_BYTES: &str = "peer_sent_bytes_total";
const RECEIVED: &str = "publish_records_total";
const SYNCS: &str = "log_sync_seconds_count";

/// A trial, and the raw data that is saved with it.
pub(crate) struct Measured {
    pub trial: Trial,
    pub histograms: Histograms,
    pub intervals: Vec<Interval>,
    pub broker_settings: BTreeMap<String, String>,
}

/// Runs one trial and removes its servers. It is repeated if the agents need longer to connect.
pub(crate) fn run(
    site: &Site,
    campaign: &Campaign,
    cell: &Cell,
    number: u32,
) -> Result<Measured, CampaignError> {
    let mut lead_s = campaign.lead_s(cell);
    loop {
        let measured = measure(site, campaign, cell, number, lead_s);
        // A lost host or a crashed server explains a failed load, so it is reported first.
        site.reset()?;
        match measured {
            Err(CampaignError::Remote(error))
                if error.why == LoadError::Late.to_string() && lead_s < LEAD_S_MAX =>
            {
                lead_s *= 3.0;
            }
            measured => return measured,
        }
    }
}

fn measure(
    site: &Site,
    campaign: &Campaign,
    cell: &Cell,
    number: u32,
    lead_s: f64,
) -> Result<Measured, CampaignError> {
    let disk = Request::Disk { dir: site.storage[0].clone(), cpu: site.seats(cell)[0].cpus[0] };
    let disk = cell.shape.storage.is_durable().then(|| site.brokers[0].remote.call(disk)).transpose()?;
    let (started_unix_s, load_average) = (unix_s(), load_average());
    let mut server = Server::start(site, campaign, cell)?;
    let jobs = site.jobs(cell, &server.job);
    server.create(&jobs)?;
    let stream = jobs.iter().flatten().next().map(|job| job.stream.clone()).unwrap_or_default();
    let (broker_settings, sample) = (server.settings()?, server.sampler());
    // Brokers do not count cache requests as publishes, and a restart resets their counters.
    let counters = || sample()?.page.filter(|_| cell.kind == Kind::Publish || cell.kind.is_application());
    let before = counters();
    let watch = Watch::every((cell.shape.duration() / LOOKS_MIN).min(LOOK_MAX), server.sampler());
    let loads = generate(site, cell, &server, jobs, lead_s)?;
    let seen = watch.stop();
    let mut histograms = Histograms::default();
    loads.iter().for_each(|load| histograms.merge(&load.histograms));
    let generators = Vec::from_iter(loads.into_iter().map(|load| load.outcome));
    let window =
        common_window(&generators).ok_or("the generators did not overlap; raise duration_s".to_owned())?;
    let ledger = ledger(cell, &generators, before.as_ref(), counters);
    let counted = count(cell, &generators, &ledger, &seen.within(window), &histograms);
    let mut trial = Trial { number, started_unix_s, disk, load_average, ledger, generators, ..counted };
    trial.law.allowed *= f64::from(site.generators(cell));
    trial.compression = cell.application.compression;
    trial.counts.stored_bytes_per_record = server.stored_bytes_per_record(&stream)?;
    if let Some((before, after)) = before.zip(counters()) {
        let per_record = |name| (after.total(name) - before.total(name)) / ledger.sent.max(1) as f64;
        trial.counts.peer_bytes_per_record = (cell.topology.replicas > 1).then(|| per_record(PEER_BYTES));
        trial.counts.syncs_per_1000_records =
            cell.shape.storage.is_durable().then(|| 1e3 * per_record(SYNCS));
    }
    trial.usage = usage(site, cell, &server, &trial);
    Ok(Measured { trial, histograms, intervals: seen.intervals(), broker_settings })
}

/// Runs the jobs. In a failover cell, one broker is down for the middle third of their window.
fn generate(
    site: &Site,
    cell: &Cell,
    server: &Server<'_>,
    mut jobs: Vec<Vec<Job>>,
    lead_s: f64,
) -> Result<Vec<Load>, CampaignError> {
    // Clocks drift during a long campaign. The request also keeps agents without a job from timing out.
    let clocks = in_parallel(&site.loads, |host| host.remote.clock())?;
    let (start, (running, ended)) = (unix_s() + lead_s, mpsc::channel::<()>());
    jobs.iter_mut().flatten().for_each(|job| job.start_unix_s = start);
    std::thread::scope(|scope| {
        let loads = scope.spawn(move || {
            let _running = running;
            let hosts = site.loads.iter().zip(jobs).zip(clocks);
            in_parallel(hosts, |((host, jobs), clock)| host.remote.run(jobs, clock.ahead_s))
        });
        let wait = |thirds: f64| {
            let left_s = start + cell.shape.warmup_s + cell.shape.duration_s * thirds / 3.0 - unix_s();
            ended.recv_timeout(Duration::from_secs_f64(left_s.max(0.0))) == Err(RecvTimeoutError::Timeout)
        };
        let outage = match cell.kind {
            Kind::Failover if wait(1.0) => server.outage(|| _ = wait(2.0)),
            Kind::Failover => Err("the load ended before the kill".to_owned().into()),
            _ => Ok(()),
        };
        let loads = loads.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        outage.map(|()| loads.into_iter().flatten().collect())
    })
}

fn usage(site: &Site, cell: &Cell, server: &Server<'_>, trial: &Trial) -> Usage {
    let cpus = server.seats.iter().flat_map(|seat| seat.cpus.iter().map(|cpu| (&seat.host.facts.name, cpu)));
    let cores = server.running.is_none().then(|| std::collections::BTreeSet::from_iter(cpus).len() as f64);
    let hosts = &site.brokers[..site.brokers.len().min(server.seats.len())];
    let machines = if server.running.is_some() { server.seats.len() } else { hosts.len() };
    let stored = 100.0 * trial.mb_per_s * f64::from(cell.topology.replicas) / machines as f64;
    let received = if machines == 1 { 100.0 * trial.mb_per_s } else { stored };
    let disk = hosts.iter().filter_map(|host| host.facts.disk_mb_per_s).reduce(f64::min);
    let busy = |load: &Outcome| 100.0 * load.client_seconds / load.seconds;
    let seats = server.seats.iter().map(|seat| SharedCpus { cores: seat.cores, cpus: seat.cpus.len() });
    let shared_cpus = seats.filter(|seat| seat.cores > seat.cpus).min_by_key(|seat| seat.cpus);
    Usage {
        cores,
        shared_cpus,
        core_percent: if cell.system == System::Nats || shared_cpus.is_some() {
            trial.server_cpus().zip(cores).map(|(used, cores)| 100.0 * used / cores)
        } else {
            trial.server.as_ref().map(|server| server.core_busy_percent)
        },
        disk_percent: disk
            .filter(|_| {
                trial.disk.is_some()
                    && !matches!(cell.kind, Kind::CacheGet | Kind::Replay | Kind::Queue | Kind::Worker)
            })
            .map(|most| stored / most),
        network_percent: hosts[0].facts.network_mb_per_s.map(|most| received / most),
        generator_percent: trial.generators.iter().map(busy).reduce(f64::max),
    }
}

/// The overlap of all generators' windows.
fn common_window(outcomes: &[Outcome]) -> Option<(f64, f64)> {
    let begins = outcomes.iter().map(|outcome| outcome.window_unix_s.0).fold(f64::NEG_INFINITY, f64::max);
    let ends = outcomes.iter().map(|outcome| outcome.window_unix_s.1).fold(f64::INFINITY, f64::min);
    (begins.is_finite() && begins < ends).then_some((begins, ends))
}

fn ledger(
    cell: &Cell,
    outcomes: &[Outcome],
    before: Option<&Page>,
    read: impl Fn() -> Option<Page>,
) -> Ledger {
    let records = u64::from(cell.shape.batch_records);
    let sum = |of: fn(&Outcome) -> u64| outcomes.iter().map(of).sum::<u64>();
    let reads = outcomes.iter().filter_map(|outcome| outcome.read.as_ref());
    let mut ledger = Ledger {
        sent: records * sum(|outcome| outcome.sent_batches),
        refused: records * sum(|outcome| outcome.refused_batches),
        unanswered: records * sum(|outcome| outcome.unanswered_batches),
        ..Ledger::default()
    };
    for read in reads {
        ledger.expected += read.expected_records;
        ledger.delivered += read.delivered_records;
        ledger.missing += read.missing_records;
        ledger.repeated += read.repeated_records;
    }
    let Some(before) = before else { return ledger };
    let grown = |page: &Page, name: &str| (page.total(name) - before.total(name)).max(0.0) as u64;
    let begun = Instant::now();
    loop {
        let is_overdue = begun.elapsed() > REST_DEADLINE;
        if let Some(page) = read() {
            let accepted = grown(&page, "tenant_published_messages_total");
            ledger.shed = records * grown(&page, "publish_shed_total");
            // The SDK may have joined several batches in a publish that was shed.
            if is_overdue && ledger.shed > 0 && !cell.shape.client.is_generator() {
                ledger.shed = grown(&page, RECEIVED).saturating_sub(accepted).max(ledger.shed);
            }
            ledger.accepted = Some(accepted);
            ledger.broker_delivered = Some(grown(&page, "tenant_delivered_messages_total"));
        }
        if ledger.is_balanced() || is_overdue {
            return ledger;
        }
        std::thread::sleep(REST_PAUSE);
    }
}

/// The rates, costs and latencies of the steady window.
fn count(
    cell: &Cell,
    outcomes: &[Outcome],
    ledger: &Ledger,
    steady: &Steady,
    histograms: &Histograms,
) -> Trial {
    let (shape, sum) = (&cell.shape, |of: fn(&Outcome) -> f64| outcomes.iter().map(of).sum::<f64>());
    let answered_per_s = sum(|outcome| outcome.batches as f64 / outcome.seconds);
    let counter = batch_counter(cell, ledger);
    let rate = counter.and_then(|(name, batches)| Some(steady.rate(name)? * batches));
    let deliveries_per_s = outcomes.iter().map(deliveries_per_s).sum::<Option<f64>>();
    // The server's CPU time, and the batches and seconds that it covers.
    let (server, batches, seconds) = match &steady.whole {
        Some(whole) => {
            let appended = counter.and_then(|(name, batches)| Some(whole.counters.get(name)? * batches));
            (whole.cpu.clone(), appended.unwrap_or(answered_per_s * whole.seconds), whole.seconds)
        }
        None => {
            let (server, seconds) =
                outcomes.first().map_or((None, 0.0), |outcome| (outcome.server.clone(), outcome.seconds));
            (server, sum(|outcome| outcome.batches as f64), seconds)
        }
    };
    let deliveries = deliveries_per_s.unwrap_or(0.0) * seconds;
    let batch_bytes = match cell.kind.is_application() {
        true => sum(|outcome| outcome.payload_bytes as f64) / sum(|outcome| outcome.batches as f64).max(1.0),
        false => shape.batch_bytes() as f64,
    };
    let records = f64::from(shape.batch_records);
    let per = |seconds: f64, amount: f64| (amount > 0.0).then(|| seconds / amount);
    let cost = |unit: f64| per(server.as_ref()?.seconds, batches * unit);
    let (ack, service) = (histograms.ack.summary(), histograms.service.summary());
    let batches_per_s = rate.unwrap_or(answered_per_s);
    Trial {
        counted_at: if rate.is_some() { CountedAt::Broker } else { CountedAt::Generator },
        intervals: if rate.is_some() { steady.intervals.len() } else { 1 },
        batches_per_s,
        messages_per_s: batches_per_s * records,
        mb_per_s: batches_per_s * batch_bytes / MB,
        server_s_per_gb: cost(batch_bytes / GB),
        server_s_per_million: cost(records / 1e6),
        client_s_per_gb: per(
            sum(|outcome| outcome.client_seconds),
            sum(|outcome| outcome.payload_bytes as f64 / GB),
        ),
        deliveries_per_s,
        server_us_per_delivery: server.as_ref().and_then(|server| per(1e6 * server.seconds, deliveries)),
        server,
        appended_by_core: steady
            .whole
            .as_ref()
            .map(|whole| whole.appended_by_core.clone())
            .unwrap_or_default(),
        counts: counts(steady, batches * records, deliveries),
        ack,
        service,
        queueing: histograms.queueing.summary(),
        delivery: histograms.delivery.summary(),
        law: Law {
            in_flight: answered_per_s * service.mean_us / 1e6,
            allowed: f64::from(shape.inflight) * f64::from(shape.lanes()),
            in_system: answered_per_s * ack.mean_us / 1e6,
        },
        ..Trial::default()
    }
}

/// The brokers' counter that gives the cell's throughput, and the stored batches that each of its counts stands for.
fn batch_counter(Cell { kind, shape, .. }: &Cell, ledger: &Ledger) -> Option<(&'static str, f64)> {
    match (kind, shape.client, shape.acks) {
        (Kind::Publish, Client::Generator, _) => Some((APPENDED, 1.0)),
        // The SDK joins batches into fewer publishes, and without acks it cannot tell which have arrived or were shed.
        (Kind::Publish, Client::Sdk, Acks::None) => {
            let kept = 1.0 - ledger.shed as f64 / ledger.sent.max(1) as f64;
            Some((RECEIVED, kept / f64::from(shape.batch_records)))
        }
        _ => None,
    }
}

/// A subscriber records a latency for each record that it receives in the window.
fn deliveries_per_s(outcome: &Outcome) -> Option<f64> {
    Some(outcome.read.as_ref()?.delivery_latency.count as f64 / outcome.seconds)
}

fn counts(steady: &Steady, records: f64, deliveries: f64) -> Counts {
    let grown = |name: &str| steady.whole.as_ref()?.counters.get(name).copied();
    let per = |name: &str, amount: f64| grown(name).filter(|_| amount > 0.0).map(|count| count / amount);
    let by_core = steady.whole.iter().flat_map(|whole| whole.delivered_by_core.values().copied());
    let (cores, all, most) =
        (by_core.clone().count(), by_core.clone().sum::<f64>(), by_core.fold(0.0, f64::max));
    let requests = grown("publish_requests_total").or(grown("requests_total"));
    // Older brokers count neither chunks nor reads.
    let delivered = grown("delivered_chunks_total").zip(grown("delivered_bytes_total"));
    Counts {
        records_per_request: requests.map(|requests| records / requests),
        chunks_per_mb: delivered.map(|(chunks, bytes)| chunks * MB / bytes),
        read_amplification: delivered.map(|(_, bytes)| grown("log_read_bytes_total").unwrap_or(0.0) / bytes),
        peak_bytes: steady.intervals.iter().filter_map(|interval| interval.resident_bytes).max(),
        client_connections: grown("connections"),
        frames_per_record: per("broker_frames_total", records),
        datagrams_in_per_record: per("udp_datagrams_total", records),
        datagrams_in_per_delivery: per("udp_datagrams_total", deliveries),
        delivery_skew: (all > 0.0).then(|| most * cores as f64 / all),
        ..Counts::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measure::{CpuUse, LatencySummary, ReadReport};
    use crate::shape::Shape;

    fn outcome(window_unix_s: (f64, f64)) -> Outcome {
        Outcome {
            window_unix_s,
            seconds: 2.0,
            batches: 100,
            payload_bytes: 26_214_400,
            client_seconds: 1.0,
            ..Outcome::default()
        }
    }

    #[test]
    fn only_the_time_that_all_windows_share_counts() {
        assert_eq!(common_window(&[outcome((1.0, 5.0)), outcome((2.0, 6.0))]), Some((2.0, 5.0)));
        assert_eq!(common_window(&[outcome((1.0, 2.0)), outcome((2.0, 6.0))]), None);
        assert_eq!(common_window(&[]), None);
    }

    #[test]
    fn an_sdk_cell_counts_records_and_deliveries_rather_than_the_brokers_publishes() {
        let cell = Cell::new(Shape { client: Client::Sdk, batch_records: 2, ..Shape::canonical() });
        let delivery_latency = LatencySummary { count: 8_000, ..LatencySummary::default() };
        let read = Some(ReadReport { delivery_latency, ..ReadReport::default() });
        let outcomes = [Outcome { read, ..outcome((0.0, 2.0)) }];
        let counters =
            [(APPENDED, 5.0), (RECEIVED, 80.0), ("broker_frames_total", 5.0), ("udp_datagrams_total", 400.0)];
        let whole = Interval {
            seconds: 1.0,
            counters: counters.map(|(name, count)| (name.to_owned(), count)).into(),
            delivered_by_core: [(0, 6.0), (1, 2.0), (2, 0.0), (3, 0.0)].into(),
            cpu: Some(CpuUse { seconds: 0.5, ..CpuUse::default() }),
            ..Interval::default()
        };
        let steady = Steady { intervals: vec![whole.clone()], whole: Some(whole) };
        let with = |cell: &Cell, ledger| count(cell, &outcomes, &ledger, &steady, &Histograms::default());
        let Trial { messages_per_s, deliveries_per_s, server_us_per_delivery, counts, .. } =
            with(&cell, Ledger::default());
        assert_eq!(
            (messages_per_s, deliveries_per_s, server_us_per_delivery),
            (100.0, Some(4_000.0), Some(125.0))
        );
        assert_eq!((counts.frames_per_record, counts.delivery_skew), (Some(0.05), Some(3.0)));
        assert_eq!(
            (counts.datagrams_in_per_record, counts.datagrams_in_per_delivery),
            (Some(4.0), Some(0.1))
        );
        let unacked = Cell::new(Shape { acks: Acks::None, ..cell.shape.clone() });
        let trial = with(&unacked, Ledger { sent: 400, shed: 100, ..Ledger::default() });
        assert_eq!((trial.counted_at, trial.messages_per_s), (CountedAt::Broker, 60.0));
    }

    #[test]
    fn without_counters_the_generators_count() {
        let cell = Cell::new(Shape::canonical());
        let outcomes = [outcome((0.0, 2.0)), outcome((0.0, 2.0))];
        let trial = count(&cell, &outcomes, &Ledger::default(), &Steady::default(), &Histograms::default());
        assert_eq!((trial.counted_at, trial.batches_per_s), (CountedAt::Generator, 100.0));
        assert!((trial.mb_per_s - 26.214_4).abs() < 1e-9 && trial.messages_per_s == 6_400.0);
        assert_eq!((trial.server_s_per_gb, trial.law.allowed), (None, 8.0));
        assert!((trial.client_s_per_gb.unwrap() - 2.0 / 0.052_428_8).abs() < 1e-9);
    }
}
