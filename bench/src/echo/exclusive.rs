//! The echo and its load in one process. Their counts must agree.

use std::time::Duration;

use super::*;
use crate::load::LoadError;
use crate::load::exclusive::{against, clean, publish};
use crate::measure::LoadReport;
use crate::raw_disk::RawError;
use crate::shape::Shape;
use crate::sink::SinkCounts;

fn shape(record_bytes: u32) -> Shape {
    Shape { record_bytes, inflight: 1, warmup_s: 0.1, duration_s: 0.3, ..crate::requests::usual_shape() }
}

fn run_load(
    spin: Duration,
    commit_dir: Option<PathBuf>,
    shape: &Shape,
) -> (Result<LoadReport, LoadError>, SinkCounts) {
    let echo = start(&SinkOptions { spin, ..SinkOptions::default() }, commit_dir).unwrap();
    against(echo, |target| run("echo", &target, shape))
}

#[test]
fn every_request_is_answered_once_by_its_number() {
    for (bytes, spin) in [(1, Duration::ZERO), (256, Duration::from_micros(50)), (200_000, Duration::ZERO)] {
        let (report, echo) = clean(run_load(spin, None, &shape(bytes)));
        assert_eq!((echo.answered, echo.committed, echo.broken_streams), (report.sent_batches, 0, 0));
        assert!(report.batches > 0 && report.batches < report.sent_batches);
        assert_eq!(report.payload_bytes, report.batches * u64::from(bytes));
        assert_eq!(report.ack_latency.count, report.batches);
    }
}

#[test]
fn with_a_folder_each_reply_follows_a_write() {
    let folder = tempfile::tempdir().unwrap();
    let (report, echo) = clean(run_load(Duration::ZERO, Some(folder.path().to_owned()), &shape(256)));
    assert_eq!((echo.answered, echo.committed), (report.sent_batches, report.sent_batches));
    let file = std::fs::read(folder.path().join(commits::FILE)).unwrap();
    let written = file.chunks(4_096).filter(|block| block.iter().all(|byte| *byte == 0x5a)).count() as u64;
    assert_eq!(written, echo.committed.min(COMMIT_FILE_BYTES / 4_096), "each commit is a block of its own");
}

#[test]
fn a_folder_that_is_not_there_is_an_error() {
    let outcome = start(&SinkOptions::default(), Some(PathBuf::from("/nowhere/at/all")));
    assert!(matches!(outcome, Err(SinkError::File(RawError::Volume { .. }))));
}

#[test]
fn more_than_one_request_at_a_time_is_refused() {
    let two = Shape { inflight: 2, ..shape(16) };
    let (outcome, echo) = run_load(Duration::ZERO, None, &two);
    assert!(matches!(outcome.unwrap_err(), LoadError::Shape(_)));
    assert_eq!(echo.connections, 0);
}

#[test]
fn a_publishing_load_is_no_client_of_an_echo() {
    let (outcome, echo) = publish(start(&SinkOptions::default(), None).unwrap(), shape(16));
    // Read as a length, a frame's magic exceeds the limit.
    assert!(matches!(outcome.unwrap_err(), LoadError::Closed(_)));
    assert_eq!(echo.broken_streams, 1);
}
