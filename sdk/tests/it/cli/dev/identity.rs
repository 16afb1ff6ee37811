//! Lost or swapped catalogs and volumes, with the real servers. Each remedy is run as the refusal prints it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use felix_harness::Signal;

use crate::cli::{Dev, Place, Process, signal, wait_for};

/// A cluster with one record in `orders`, whose retention is set, and one key in the cache `c`.
fn filled(place: &Place) -> Dev {
    let dev = place.start("");
    place.run("stream set orders --retention-age 9h --yes").ok();
    place.pipe("pub orders", b"kept\n").ok();
    place.run("cache create c").ok();
    place.run("cache put c key value").ok();
    dev
}

#[track_caller]
fn assert_filled(place: &Place) {
    assert_eq!(place.read("orders"), "kept\n");
    assert_eq!(place.run("cache get c key").ok().trim(), "value");
}

fn create(place: &Place, stream: &str) {
    place.run(&format!("stream create {stream} --durable --shards 1")).ok();
    place.pipe(&format!("pub {stream}"), stream).ok();
}

/// What a start that must fail prints.
#[track_caller]
fn refusal(place: &Place) -> String {
    let mut dev = Process(place.dev("").spawn().unwrap());
    let status = wait_for("the refusal", || {
        assert!(!place.ready_file().exists(), "it started");
        dev.0.try_wait().unwrap()
    });
    assert_eq!(status.code(), Some(1));
    std::io::read_to_string(dev.0.stderr.take().unwrap()).unwrap()
}

/// The backquoted remedy that begins with `start`.
#[track_caller]
fn remedy<'a>(text: &'a str, start: &str) -> &'a str {
    let quoted = text.split('`').find(|part| part.starts_with(start));
    quoted.unwrap_or_else(|| panic!("no {start} in {text}"))
}

fn replace(place: &Place, from: &str, to: &str) {
    let _ = fs::remove_dir_all(place.data().join(to));
    fs::rename(place.data().join(from), place.data().join(to)).unwrap();
}

fn logs(place: &Place) -> Vec<PathBuf> {
    fs::read_dir(place.data().join("broker/log/shards")).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn orphans(place: &Place, count: usize) -> Vec<String> {
    wait_for("the orphans", || {
        let listed = place.json("cluster orphans");
        let ids = listed.as_array().unwrap().iter().map(|item| item["id"].as_str().unwrap().to_owned());
        (ids.len() == count).then(|| ids.collect())
    })
}

#[test]
fn a_start_with_an_empty_catalog_deletes_nothing_and_the_catalog_can_be_rebuilt() {
    let place = Place::new();
    filled(&place).stop();
    replace(&place, "ctrl", "saved");
    assert!(refusal(&place).contains("belong to cluster"));
    replace(&place, "saved", "ctrl");
    let dev = place.start("");
    assert_filled(&place);
    let settings = || {
        let mut info = place.json("stream info orders");
        // The sizes appear with the broker's first report.
        info.as_object_mut()
            .unwrap()
            .retain(|name, _| !["stored_bytes", "uncompressed_bytes"].contains(&&**name));
        info
    };
    let before = settings();
    dev.stop();
    replace(&place, "ctrl", "lost");
    let dev = place.start(remedy(&refusal(&place), "--adopt-cluster"));
    place.run("cluster adopt").ok();
    assert_eq!(settings(), before);
    dev.stop();
    let _dev = place.start("");
    assert_filled(&place);
}

#[test]
fn logs_that_predate_ids_are_protected_and_adopted_too() {
    let place = Place::new();
    filled(&place).stop();
    for file in ["storage-ids.json", "log/volume.json", "log/.stream-settings"] {
        let _ = fs::remove_file(place.data().join("broker").join(file));
    }
    replace(&place, "ctrl", "lost");
    let _dev = place.start(remedy(&refusal(&place), "--adopt-cluster"));
    assert_filled(&place);
}

#[test]
fn missing_storage_is_refused_until_the_loss_is_accepted() {
    for lost in ["broker", "broker/log"] {
        let place = Place::new();
        filled(&place).stop();
        replace(&place, lost, "saved");
        refusal(&place);
        assert!(
            !place.data().join("broker/log/slots").exists(),
            "the refused directory keeps no commit slots"
        );
        replace(&place, "saved", lost);
        let dev = place.start("");
        assert_filled(&place);
        dev.stop();
        replace(&place, lost, "saved");
        refusal(&place);
        let _dev = place.start(remedy(&refusal(&place), "--accept-lost-volume"));
        assert_eq!(place.read("orders"), "");
    }
}

#[test]
fn a_missing_log_directory_is_not_recreated() {
    let place = Place::new();
    let dev = filled(&place);
    let before = logs(&place);
    create(&place, "s");
    signal(dev.pid("broker"), Signal::STOP);
    for log in logs(&place).iter().filter(|log| !before.contains(log)) {
        fs::remove_dir_all(log).unwrap();
    }
    for _ in 0..2 {
        dev.restart("broker");
        let refused = place.pipe("pub s", b"again\n");
        assert!(refused.status != 0 && refused.stderr.contains("missing"), "{refused:?}");
    }
    assert_filled(&place);
}

#[test]
fn a_deletion_that_the_broker_missed_is_carried_out_on_its_return() {
    let place = Place::new();
    let dev = filled(&place);
    let before = logs(&place).len();
    create(&place, "s");
    place.run("cache create d").ok();
    place.run("cache put d key value").ok();
    let names = place.data().join("broker/log/.stream-names");
    wait_for("the names", || fs::read_to_string(&names).ok().filter(|text| text.contains("/d ")));
    signal(dev.pid("broker"), Signal::STOP);
    place.run("stream rm s --yes").ok();
    place.run("cache rm d --yes").ok();
    dev.restart("broker");
    wait_for("the removal", || logs(&place).len() == before);
    assert_filled(&place);
}

#[test]
fn streams_newer_than_a_restored_backup_can_be_adopted_or_discarded() {
    for restart_broker in [false, true] {
        let place = Place::new();
        let dev = filled(&place);
        create(&place, "recreated");
        let backup = place.data().join("backup");
        place.run(&format!("cluster backup {}", backup.display())).ok();
        place.run("stream rm recreated --yes").ok();
        for stream in ["junk", "new", "recreated"] {
            create(&place, stream);
        }
        if restart_broker {
            dev.restart("broker");
        }
        let mut restore = Command::new(Path::new(env!("CARGO_BIN_EXE_felix")).with_file_name("felix-ctrl"));
        restore.current_dir(place.data()).args(["restore", "backup", "--data-dir", "restored"]);
        assert!(restore.output().unwrap().status.success());
        replace(&place, "ctrl", "lost");
        replace(&place, "restored", "ctrl");
        dev.restart("ctrl");
        let junk = orphans(&place, 3).remove(0);
        let before = logs(&place);
        if restart_broker {
            dev.restart("broker");
            wait_for("the count", || {
                let listed = place.json("cluster orphans");
                listed[0]["records"] == 1
            });
            place.run(&format!("cluster discard {junk}")).fails(2, "up to 1 record(s)");
        } else {
            place.run(&format!("cluster discard {junk}")).fails(2, "shows their offsets): pass --yes");
        }
        place.run(&format!("cluster discard {junk} --yes")).ok();
        wait_for("the removal", || before.iter().find(|log| !log.exists()));
        let conflict = place.run("cluster adopt").stderr;
        assert_eq!(place.read("new"), "new\n");
        let remove = remedy(&conflict, "felix stream rm").trim_start_matches("felix");
        place.run(&format!("{remove} --yes")).ok();
        place.run("cluster adopt").ok();
        wait_for("the broker's catalog", || place.run("stream stats recreated").status == 0);
        place.pipe("pub recreated", b"more\n").ok();
        assert_eq!(place.read("recreated"), "recreated\nmore\n");
        orphans(&place, 0);
        assert_filled(&place);
    }
}
