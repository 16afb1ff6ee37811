//! One run of one cell. Scope: from a new server to its figures.
//! Owns: the order of its steps, and how counts become figures.
//! Invariants: throughput and CPU cost come from the same samples of the server; with several generators, only the
//! overlap of their steady windows counts; the broker's counters are polled until they stop changing.
//! Not here: starting servers (`server`), generating load (`load`, `crew`).

use std::collections::BTreeMap;
use std::sync::mpsc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::CampaignError;
use super::cell::{Cell, Kind};
use super::crew::Crew;
use super::file::Campaign;
use super::result::{CountedAt, Law, Ledger, Outcome, Trial};
use super::run::Place;
use super::server::Server;
use crate::machine::load_average;
use crate::measure::{GB, Histograms, MB};
use crate::preflight::{self, Qualification};
use crate::scrape::Page;
use crate::watch::{APPENDED, Interval, Steady, Watch, Watched};

/// How long to wait for the broker's tenant totals, which lag by about a second.
const REST_DEADLINE: Duration = Duration::from_secs(5);
const REST_PAUSE: Duration = Duration::from_millis(100);
/// The duration of each row of the short disk check before a durable trial.
const DISK_ROW: Duration = Duration::from_millis(200);
/// The minimum number of server samples per window, and the longest interval between them.
const LOOKS_MIN: u32 = 5;
const LOOK_MAX: Duration = Duration::from_secs(1);

/// A trial, and the raw data that is saved with it.
pub struct Measured {
    pub trial: Trial,
    pub histograms: Histograms,
    pub intervals: Vec<Interval>,
    pub broker_settings: BTreeMap<String, String>,
}

/// Runs one trial.
pub fn run(place: &mut Place<'_>, cell: &Cell, number: u32) -> Result<Measured, CampaignError> {
    let campaign = place.campaign;
    let durable = cell.shape.storage.is_durable();
    let disk = durable.then(|| disk(campaign, cell)).transpose()?;
    let started_unix_s = unix_now();
    let load_before = load_average();
    let generators = cell.generators.unwrap_or(place.crew.as_ref().map_or(1, Crew::len));
    let server = Server::start(campaign, cell, &place.program, generators)?;
    let brokers = &server.brokers;
    let broker_settings = brokers.settings().unwrap_or_default();
    // Brokers do not count cache requests as publishes, and a restart resets their counters.
    let counted_by_broker = cell.kind == Kind::Publish;
    let before = Page::read_all(&brokers.metrics).filter(|_| counted_by_broker);
    let watch = Watch::start(Watched {
        metrics: brokers.metrics.clone(),
        pids: brokers.pids.clone(),
        every: (cell.shape.duration() / LOOKS_MIN).min(LOOK_MAX),
    });
    let loads = generate(place, cell, number, &server)?;
    let seen = watch.stop();
    let (outcomes, parts): (Vec<Outcome>, Vec<Histograms>) = loads.into_iter().unzip();
    let mut histograms = Histograms::default();
    parts.iter().for_each(|part| histograms.merge(part));
    let window = common_window(&outcomes)
        .ok_or_else(|| CampaignError::NoCommonWindow { cell: cell.name.clone(), trial: number })?;
    let ledger = ledger(cell, &outcomes, &server, before.as_ref());
    let steady = if counted_by_broker { seen.within(window) } else { Steady::default() };
    let counted = Counted::of(&outcomes, &steady);
    let trial = counted.trial(cell, number, &histograms, ledger);
    let trial = Trial { started_unix_s, disk, load_average: load_before, generators: outcomes, ..trial };
    drop(server);
    Ok(Measured { trial, histograms, intervals: seen.intervals(), broker_settings })
}

fn unix_now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

fn disk(campaign: &Campaign, cell: &Cell) -> Result<Qualification, CampaignError> {
    Ok(preflight::requalify(&campaign.data_dir, cell.cores().first().copied(), DISK_ROW)?)
}

/// Runs the load on the agents or in this process, together with a failover cell's outage.
fn generate(
    place: &mut Place<'_>,
    cell: &Cell,
    number: u32,
    server: &Server,
) -> Result<Vec<(Outcome, Histograms)>, CampaignError> {
    let campaign = place.campaign;
    let jobs = server.jobs(campaign, cell)?;
    let outage = server.outage(campaign).filter(|_| cell.kind == Kind::Failover);
    let (brokers, (running, load)) = (&server.brokers, mpsc::channel());
    let pid = brokers.pids.first().copied().filter(|_| brokers.cluster.is_empty());
    std::thread::scope(|scope| {
        let outage = outage.map(|outage| scope.spawn(move || outage.run(brokers, &cell.shape, &load)));
        let loads = match &mut place.crew {
            Some(crew) => crew.run(jobs).map_err(CampaignError::from),
            None => (jobs.into_iter().map(|job| job.run(campaign.client_cpu, None, pid)))
                .collect::<Result<_, _>>()
                .map_err(|error| CampaignError::Load { cell: cell.name.clone(), trial: number, error }),
        };
        drop(running);
        let loads = loads?;
        if let Some(outage) = outage {
            outage
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
                .map_err(CampaignError::Outage)?;
        }
        Ok(loads)
    })
}

/// The overlap of all generators' windows.
fn common_window(outcomes: &[Outcome]) -> Option<(f64, f64)> {
    let begins = outcomes.iter().map(|outcome| outcome.window_unix_s.0).fold(f64::NEG_INFINITY, f64::max);
    let ends = outcomes.iter().map(|outcome| outcome.window_unix_s.1).fold(f64::INFINITY, f64::min);
    (begins.is_finite() && begins < ends).then_some((begins, ends))
}

fn ledger(cell: &Cell, outcomes: &[Outcome], server: &Server, before: Option<&Page>) -> Ledger {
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
        if let Some(page) = Page::read_all(&server.brokers.metrics) {
            ledger.accepted = Some(grown(&page, "tenant_published_messages_total"));
            ledger.broker_delivered = Some(grown(&page, "tenant_delivered_messages_total"));
        }
        if ledger.is_balanced() || begun.elapsed() > REST_DEADLINE {
            return ledger;
        }
        std::thread::sleep(REST_PAUSE);
    }
}

/// Rates and costs of the steady window.
struct Counted {
    at: CountedAt,
    intervals: usize,
    batches_per_s: f64,
    /// As counted by the generators, over their own windows.
    answered_per_s: f64,
    server: Option<crate::measure::CpuUse>,
    /// The number of batches that the server's CPU time covers.
    server_batches: f64,
    client_s_per_gb: Option<f64>,
    appended_by_core: BTreeMap<u32, f64>,
}

impl Counted {
    fn of(outcomes: &[Outcome], steady: &Steady) -> Counted {
        let answered_per_s: f64 =
            outcomes.iter().map(|outcome| outcome.batches as f64 / outcome.seconds).sum();
        let rate = steady.rate(APPENDED);
        let whole = steady.whole.as_ref();
        let appended = whole.and_then(|whole| whole.counters.get(APPENDED)).copied();
        let local = outcomes.first().and_then(|outcome| outcome.server.clone());
        // For a server without counters, use the generator's batches and the server's CPU time in the generator's
        // window.
        let (server, server_batches) = match (whole, appended) {
            (Some(whole), Some(appended)) => (whole.cpu.clone(), appended),
            _ => (local, outcomes.iter().map(|outcome| outcome.batches as f64).sum()),
        };
        let payload: u64 = outcomes.iter().map(|outcome| outcome.payload_bytes).sum();
        let client: f64 = outcomes.iter().map(|outcome| outcome.client_seconds).sum();
        Counted {
            at: if rate.is_some() { CountedAt::Broker } else { CountedAt::Generator },
            intervals: if rate.is_some() { steady.intervals.len() } else { 1 },
            batches_per_s: rate.unwrap_or(answered_per_s),
            answered_per_s,
            server,
            server_batches,
            client_s_per_gb: (payload > 0).then(|| client / (payload as f64 / GB)),
            appended_by_core: whole.map(|whole| whole.appended_by_core.clone()).unwrap_or_default(),
        }
    }

    fn trial(self, cell: &Cell, number: u32, histograms: &Histograms, ledger: Ledger) -> Trial {
        let shape = &cell.shape;
        let (batch_bytes, records) = (shape.batch_bytes() as f64, f64::from(shape.batch_records));
        let per = |seconds: f64, amount: f64| (amount > 0.0).then(|| seconds / amount);
        let cost = |unit: f64| {
            self.server.as_ref().and_then(|server| per(server.seconds, self.server_batches * unit))
        };
        let (ack, service) = (histograms.ack.summary(), histograms.service.summary());
        let law = Law {
            in_flight: self.answered_per_s * service.mean_us / 1e6,
            allowed: f64::from(shape.inflight) * f64::from(shape.lanes()),
            in_system: self.answered_per_s * ack.mean_us / 1e6,
        };
        Trial {
            number,
            started_unix_s: 0.0,
            counted_at: self.at,
            intervals: self.intervals,
            batches_per_s: self.batches_per_s,
            messages_per_s: self.batches_per_s * records,
            mb_per_s: self.batches_per_s * batch_bytes / MB,
            server_s_per_gb: cost(batch_bytes / GB),
            server_s_per_million: cost(records / 1e6),
            client_s_per_gb: self.client_s_per_gb,
            server: self.server,
            appended_by_core: self.appended_by_core,
            ack,
            service,
            queueing: histograms.queueing.summary(),
            delivery: histograms.delivery.summary(),
            law,
            ledger,
            disk: None,
            load_average: 0.0,
            generators: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(window_unix_s: (f64, f64)) -> Outcome {
        Outcome {
            generator: "here".to_owned(),
            window_unix_s,
            seconds: 2.0,
            batches: 100,
            payload_bytes: 26_214_400,
            sent_batches: 150,
            refused_batches: 0,
            unanswered_batches: 0,
            client_seconds: 1.0,
            mtu: 1_452,
            sent_packets: 0,
            lost_packets: 0,
            read: None,
            server: None,
            failover_batches: None,
        }
    }

    #[test]
    fn only_the_time_that_all_windows_share_counts() {
        assert_eq!(common_window(&[outcome((1.0, 5.0)), outcome((2.0, 6.0))]), Some((2.0, 5.0)));
        assert_eq!(common_window(&[outcome((1.0, 2.0)), outcome((2.0, 6.0))]), None);
        assert_eq!(common_window(&[]), None);
    }

    #[test]
    fn without_counters_the_generators_count() {
        let cell = Cell::new(crate::shape::Shape::canonical());
        let outcomes = [outcome((0.0, 2.0)), outcome((0.0, 2.0))];
        let counted = Counted::of(&outcomes, &Steady::default());
        let trial = counted.trial(&cell, 1, &Histograms::default(), Ledger::default());
        assert_eq!((trial.counted_at, trial.batches_per_s), (CountedAt::Generator, 100.0));
        assert!((trial.mb_per_s - 26.214_4).abs() < 1e-9 && trial.messages_per_s == 6_400.0);
        assert_eq!((trial.server_s_per_gb, trial.law.allowed), (None, 8.0));
        assert!((trial.client_s_per_gb.unwrap() - 2.0 / 0.052_428_8).abs() < 1e-9);
    }
}
