//! Kills, failed starts and data that only one of the brokers has.

use super::Installation;
use super::Program::{Mosquitto, Nightjar};
use crate::support::broker::free_port;
use crate::support::command::{run_ok, run_with_code, stdout_and_stderr};
use crate::support::{Connect, Will, need, secs, wait_until};
use rustix::process::Signal;
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;

/// Enough data to catch an import or an export in progress.
fn large_payloads() -> Vec<String> {
    (0..400).map(|number| format!("{number:>50000}")).collect()
}

#[test]
fn a_kill_during_the_import_damages_nothing() {
    let (mut installation, payloads) = (Installation::persistent(""), large_payloads());
    installation.run(Mosquitto, |installation| {
        installation.create_reader();
        installation.publish(&payloads);
    });
    let original = installation.database();
    installation.launch(Nightjar);
    wait_until("the import writes", secs(60), || {
        ["data/nightjar.importing", "data/nightjar"].iter().any(|name| installation.path(name).exists())
    });
    installation.kill();
    assert!(installation.database() == original);
    installation.launch(Nightjar);
    installation.wait_for_log("this is Nightjar");
    installation.signal(Signal::HUP);
    installation.wait_for_log("listening");
    installation.stop();
    installation.run(Nightjar, |installation| installation.expect_queue(&payloads));
}

#[test]
fn a_kill_during_the_export_damages_nothing() {
    let (mut installation, payloads) = (Installation::persistent(""), large_payloads());
    installation.run(Mosquitto, Installation::create_reader);
    let original = installation.database();
    installation.start(Nightjar);
    installation.publish(&payloads);
    installation.signal(Signal::TERM);
    wait_until("the export writes", secs(60), || {
        installation.path("data/mosquitto.db.unfinished").exists() || installation.exit_status().is_some()
    });
    installation.kill();
    installation.expect_log("run `nightjar export mosquitto --conf");
    let database = installation.database();
    assert!(database == original || database.len() > payloads.concat().len());

    installation.run(Nightjar, |installation| assert!(!installation.log().contains("imported mosquitto's data")));
    installation.run(Mosquitto, |installation| installation.expect_queue(&payloads));
}

#[test]
fn a_stop_during_an_autosave_exports_everything() {
    let (mut installation, payloads) = (Installation::persistent(""), large_payloads());
    installation.run(Nightjar, |installation| {
        installation.create_reader();
        installation.publish(&payloads);
        installation.signal(Signal::USR1);
        wait_until("the export writes", secs(60), || {
            ["data/mosquitto.db.unfinished", "data/mosquitto.db"].iter().any(|name| installation.path(name).exists())
        });
    });
    assert!(installation.path("data/nightjar/mosquitto-exported").exists());
    installation.run(Mosquitto, |installation| installation.expect_queue(&payloads));
}

#[test]
fn the_command_exports_after_a_kill() {
    let mut installation = Installation::persistent("");
    installation.start(Nightjar);
    installation.create_reader();
    installation.publish(&["acknowledged"]);
    let _device = installation.connect(&Connect::v5("device").will(Will::new("state", "offline").qos(1)));
    run_with_code(&mut installation.export_command(), 4);
    installation.kill();
    let output = stdout_and_stderr(&run_with_code(&mut installation.export_command(), 0));
    assert!(output.contains("pending wills that mosquitto will not publish: 1"), "{output}");
    assert!(output.contains("1 session, 1 queued message and 0 retained messages"), "{output}");
    installation.run(Mosquitto, |installation| {
        installation.expect_queue(&["acknowledged"]);
        installation.publish(&["newer"]);
    });

    // A second export would revert what mosquitto has done.
    let output = stdout_and_stderr(&run_with_code(&mut installation.export_command(), 2));
    assert!(output.contains("mosquitto has run since the last export"), "{output}");
    installation.run(Nightjar, |installation| installation.expect_queue(&["newer"]));
}

#[test]
fn a_running_broker_exports_at_the_interval_and_at_sigusr1() {
    for interval in [1, 0] {
        let mut installation = Installation::persistent(&format!("autosave_interval {interval}"));
        installation.start(Nightjar);
        installation.create_reader();
        installation.publish(&["saved"]);
        if interval == 0 {
            installation.signal(Signal::USR1);
        }
        installation.wait_for_log("sessions=1 queued=1");
        installation.kill();
        installation.run(Mosquitto, |installation| installation.expect_queue(&["saved"]));
    }
}

#[test]
fn the_operator_chooses_if_both_brokers_have_new_data() {
    for (renamed, expected) in [("data/nightjar", "from mosquitto"), ("data/mosquitto.db", "from Nightjar")] {
        let mut installation = Installation::persistent("");
        installation.run(Mosquitto, Installation::create_reader);
        installation.start(Nightjar);
        installation.publish(&["from Nightjar"]);
        installation.kill();
        installation.run(Mosquitto, |installation| installation.publish(&["from mosquitto"]));

        let (database, names) = (installation.database(), installation.file_names("data"));
        let error = installation.start_failing();
        assert!(error.contains(&format!("rename {}\n", installation.path(renamed).display())), "{error}");
        assert!(installation.database() == database && installation.file_names("data") == names);
        fs::rename(installation.path(renamed), installation.path("data/unused")).unwrap();
        installation.run(Nightjar, |installation| installation.expect_queue(&[expected]));
    }
}

#[test]
fn data_that_mosquitto_cannot_hold_is_reported_and_not_replaced() {
    let mut installation = Installation::persistent("");
    installation.write("config/nightjar.toml", "[streams.plant]\ntopics = [\"plant/#\"]");
    installation.run(Nightjar, Installation::create_reader);
    // An empty stream is no obstacle.
    installation.run(Mosquitto, |installation| installation.publish(&["first"]));
    installation.run(Nightjar, |installation| installation.publish(&["second", "third"]));
    installation.expect_log("not exported: messages in streams: 2");
    installation.run(Mosquitto, |installation| installation.expect_queue(&["first", "second", "third"]));
    assert!(installation.start_failing().contains("Choose the data to continue with"));
}

#[test]
fn a_start_that_finds_the_port_in_use_does_not_hide_later_data_of_mosquitto() {
    let mut installation = Installation::persistent("");
    installation.run(Mosquitto, Installation::create_reader);
    let occupant = TcpListener::bind(("127.0.0.1", installation.port)).unwrap();
    installation.start_failing();
    drop(occupant);
    installation.run(Mosquitto, |installation| installation.publish(&["later"]));
    installation.run(Nightjar, |installation| installation.expect_queue(&["later"]));
}

#[test]
fn a_damaged_database_stops_the_start_and_stays() {
    let mut installation = Installation::persistent("");
    installation.write("data/mosquitto.db", "this is not a database of mosquitto");
    assert!(installation.start_failing().contains("mosquitto.db"));
    assert_eq!(installation.file_names("data"), ["mosquitto.db", "mosquitto.db.lock"]);
}

#[test]
fn a_cluster_node_imports_nothing() {
    let mut installation = Installation::persistent("");
    installation.run(Mosquitto, Installation::create_reader);
    let cluster = format!("[cluster]\nlisten = \"127.0.0.1:{}\"\nsecret = \"{}\"", free_port(), "ab".repeat(32));
    installation.write("config/nightjar.toml", &cluster);
    assert!(installation.start_failing().contains("a cluster node cannot import"));
    assert_eq!(installation.file_names("data"), ["mosquitto.db", "mosquitto.db.lock"]);
}

#[test]
fn an_import_with_an_unset_clock_keeps_the_expiry_times() {
    let mut installation = Installation::persistent("");
    installation.run(Mosquitto, |installation| {
        installation.create_reader();
        installation.publish(&["kept"]);
    });
    let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    need("libfaketime", Path::new(&library).exists());
    installation.variables = vec![
        ("LD_PRELOAD", library),
        ("FAKETIME", "@1970-01-02 00:00:00".to_owned()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ("NO_FAKE_STAT", "1".to_owned()),
    ];
    installation.run(Nightjar, |installation| installation.expect_log("1970-01-02"));
    installation.variables.clear();
    installation.run(Mosquitto, |installation| installation.expect_queue(&["kept"]));
}

#[test]
fn an_export_by_root_belongs_to_the_owner_of_the_database() {
    need("root", rustix::process::geteuid().is_root());
    let mut installation = Installation::persistent("");
    installation.run(Nightjar, Installation::create_reader);
    chown(installation.path("data/mosquitto.db"), Some(1883), Some(1883)).unwrap();
    run_ok(&mut installation.export_command());
    assert_eq!(installation.path("data/mosquitto.db").metadata().unwrap().uid(), 1883);
}
