//! An export of a damaged data directory contains all readable data, and reports the damage.

use crate::support::Broker;
use crate::{lines_of_type, parse_json_lines, run_nightjar, run_nightjar_ok, write_lines};
use serde_json::json;
use std::fs;
use std::path::{Path, PathBuf};

/// Exports a damaged data directory. Returns the export and its number of retained messages.
#[track_caller]
fn export_damaged_directory(data: &Path) -> (String, usize) {
    let output = run_nightjar(&[&"store", &"export", &"--data", &data]);
    let (export, output_text) = (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap());
    let lines = parse_json_lines(&export);
    assert!(output.status.success() && output_text.contains("from a damaged store"), "{output_text}");
    assert!(!lines_of_type(&lines, "damage").is_empty());
    let count = lines_of_type(&lines, "retained").len();
    (export, count)
}

/// Flips a bit in each occurrence of `text` in the database files.
fn flip_bit_in_text(data: &Path, text: &str) {
    let file = data.join("sled/db");
    let mut bytes = fs::read(&file).unwrap();
    let found = bytes.windows(text.len()).enumerate().filter(|(_, part)| *part == text.as_bytes());
    let places: Vec<usize> = found.map(|(at, _)| at).collect();
    assert!(!places.is_empty());
    places.into_iter().for_each(|at| bytes[at] ^= 1);
    fs::write(file, bytes).unwrap();
}

fn numbered_payload(n: usize) -> String {
    format!("P{n:06}{}", "x".repeat(1_000))
}

/// Imports `count` retained messages into a new data directory below `directory`, and returns its path.
fn import_retained_messages(directory: &Path, count: usize) -> PathBuf {
    let (data, file) = (directory.join("data"), directory.join("lines"));
    write_lines(
        &file,
        (0..count).map(|n| json!({"type": "retained", "topic": format!("r/{n}"), "payload": numbered_payload(n)})),
    );
    run_nightjar_ok(&[&"store", &"import", &file, &"--data", &data]);
    data
}

#[test]
fn a_damaged_page_loses_only_its_own_rows() {
    let directory = tempfile::tempdir().unwrap();
    // Enough messages to fill several sled segments.
    let data = import_retained_messages(directory.path(), 10_000);
    flip_bit_in_text(&data, "P000100");
    let (export, count) = export_damaged_directory(&data);
    assert!((9_800..10_000).contains(&count), "{count}");
    let raw = run_nightjar_ok(&[&"store", &"export", &"--data", &data, &"--raw"]);
    assert!(raw.lines().filter(|line| line.starts_with("row ")).count() > 1_000);
    let file = directory.path().join("lines");
    fs::write(&file, export).unwrap();
    let imported = run_nightjar(&[&"store", &"import", &file, &"--data", &directory.path().join("new")]);
    assert!(imported.status.success() && String::from_utf8(imported.stderr).unwrap().contains("from a damaged store"));
}

#[test]
fn damage_in_the_newest_segment_loses_only_later_writes() {
    let directory = tempfile::tempdir().unwrap();
    let data = import_retained_messages(directory.path(), 2_000);
    flip_bit_in_text(&data, "P001600");
    let (_, count) = export_damaged_directory(&data);
    // The rest of the 256 KiB write batch that contains the damage is also lost.
    assert!((1_600 - 256..=1_600).contains(&count), "{count}");
}

#[test]
fn rows_of_damaged_tables_are_recovered_from_the_journal() {
    let mut broker = Broker::with(&["store.shards=1", "store.segment_size=4MiB"]);
    // Each restart writes a checkpoint.
    for round in 0..3 {
        let mut publisher = broker.v311("p");
        (round * 50..round * 50 + 50)
            .for_each(|n| assert_eq!(publisher.retain(&format!("r/{n}"), numbered_payload(n), 1), 0));
        broker.restart();
    }
    broker.terminate();
    flip_bit_in_text(&broker.data(), "P000010");
    assert_eq!(export_damaged_directory(&broker.data()).1, 150);
}

#[test]
fn missing_tables_are_reported_as_damage() {
    let mut broker = Broker::with(&["store.shards=1"]);
    let mut publisher = broker.v311("p");
    // Write enough that the first journal segments are deleted.
    (0..40).for_each(|n| assert_eq!(publisher.retain(&format!("r/{n}"), "x".repeat(100_000), 1), 0));
    broker.checkpoint();
    broker.restart();
    broker.v311("p").retain("last", "x", 1);
    broker.checkpoint();
    broker.terminate();
    fs::remove_dir_all(broker.data().join("sled")).unwrap();
    let damage =
        format!("{:?}", lines_of_type(&parse_json_lines(&export_damaged_directory(&broker.data()).0), "damage"));
    assert!(damage.contains("rows are lost"), "{damage}");
}
