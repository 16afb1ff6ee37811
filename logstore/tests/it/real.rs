//! The engine on the real disk of the test machine, under the target directory.

use crate::machine::*;
use felix_logstore::log::LogConfig;
use felix_wire::id::Offset;

/// A record whose length and bytes are derived from `number`.
fn record(number: usize) -> Vec<u8> {
    let len = [64, 700, 5_000, 90_000][number % 4] + number % 61;
    (0..len).map(|at| (at * 31 + number) as u8).collect()
}

#[test]
fn a_log_on_a_real_disk_is_whole_after_a_stop_and_after_none() {
    let dir = Dir::new();
    let records: Vec<Vec<u8>> = (0..400).map(record).collect();
    for round in 0..4 {
        let (known, new) = records.split_at(round * 100);
        let (known, new) = (known.to_vec(), new[..100].to_vec());
        on_core(&dir, move |core| {
            let mut engine = core.engine();
            let log = engine.find(KEY).unwrap_or_else(|| core.create(&mut engine));
            assert!(core.read_all(&mut engine, log) == known, "round {round}");
            core.publish(&mut engine, log, &new, [1, 8][round % 2]);
            if round % 2 == 0 {
                core.close(&mut engine);
            }
        });
    }
}

#[test]
fn writing_and_reading_at_depth_keeps_every_byte() {
    let dir = Dir::new();
    on_core(&dir, move |core| {
        let mut engine = core.engine();
        let log = core.create(&mut engine);
        let records: Vec<Vec<u8>> = (0..256).map(|number| vec![number as u8; 256 << 10]).collect();
        let began = core.io.now();
        core.publish(&mut engine, log, &records, 8);
        let written = core.io.now().saturating_since(began);
        let began = core.io.now();
        let read = core.read_all(&mut engine, log);
        let reading = core.io.now().saturating_since(began);
        assert!(read == records);
        println!("64 MiB written durably in {written:?}, read in {reading:?}");
        assert_eq!(engine.log(log).expect("there").settled_end(), Offset(256));
    });
}

#[test]
fn recovery_reads_only_the_headers_of_a_thousand_sealed_segments() {
    let dir = Dir::new();
    let config = LogConfig { segment_bytes_max: 64 << 10, ..log_config() };
    let logs = config.clone();
    on_core(&dir, move |core| {
        let mut engine = core.engine_with(|_| {}, &logs);
        let log = core.create_as(&mut engine, KEY, logs);
        let records: Vec<Vec<u8>> = (0..1_000).map(|number| vec![number as u8; 36 << 10]).collect();
        core.publish(&mut engine, log, &records, 8);
        core.close(&mut engine);
    });
    on_core(&dir, move |core| {
        let mut engine = core.engine_with(|_| {}, &config);
        let blocks_read = core.disk.segment_reads.bytes / 4_096;
        let log = engine.find(KEY).expect("there");
        let segments = engine.log(log).expect("there").sealed().count();
        println!("{blocks_read} blocks read from {segments} segments");
        // A segment holds ten blocks. The allowance is for those that the commit file still has pieces of.
        assert!(segments >= 1_000 && (segments..3 * segments).contains(&blocks_read));
        assert_eq!(core.read_all(&mut engine, log).len(), 1_000);
    });
}
