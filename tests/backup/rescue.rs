//! Exports of damaged folders have all that can be read, and say that they are not whole.

use crate::support::Broker;
use crate::{done, of_type, parse, run, write_lines};
use serde_json::json;
use std::fs;
use std::path::{Path, PathBuf};

/// Exports a damaged folder. Returns the lines, and how many retained messages they have.
#[track_caller]
fn rescue(data: &Path) -> (String, usize) {
    let output = run(&[&"store", &"export", &"--data", &data]);
    let (export, said) = (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap());
    let lines = parse(&export);
    assert!(output.status.success() && said.contains("from a damaged store"), "{said}");
    assert!(!of_type(&lines, "damage").is_empty());
    let count = of_type(&lines, "retained").len();
    (export, count)
}

/// Flips a bit in each copy of this text in the tables.
fn damage(data: &Path, text: &str) {
    let file = data.join("sled/db");
    let mut bytes = fs::read(&file).unwrap();
    let found = bytes.windows(text.len()).enumerate().filter(|(_, part)| *part == text.as_bytes());
    let places: Vec<usize> = found.map(|(at, _)| at).collect();
    assert!(!places.is_empty());
    places.into_iter().for_each(|at| bytes[at] ^= 1);
    fs::write(file, bytes).unwrap();
}

fn payload(n: usize) -> String {
    format!("P{n:06}{}", "x".repeat(1_000))
}

/// Imports so many retained messages into a folder in this one, which it returns.
fn import(folder: &Path, count: usize) -> PathBuf {
    let (data, file) = (folder.join("data"), folder.join("lines"));
    write_lines(
        &file,
        (0..count).map(|n| json!({"type": "retained", "topic": format!("r/{n}"), "payload": payload(n)})),
    );
    done(&[&"store", &"import", &file, &"--data", &data]);
    data
}

#[test]
fn a_damaged_page_costs_its_own_rows() {
    let folder = tempfile::tempdir().unwrap();
    // Several segments of the tables.
    let data = import(folder.path(), 10_000);
    damage(&data, "P000100");
    let (export, count) = rescue(&data);
    assert!((9_800..10_000).contains(&count), "{count}");
    let raw = done(&[&"store", &"export", &"--data", &data, &"--raw"]);
    assert!(raw.lines().filter(|line| line.starts_with("row ")).count() > 1_000);
    let file = folder.path().join("lines");
    fs::write(&file, export).unwrap();
    let imported = run(&[&"store", &"import", &file, &"--data", &folder.path().join("new")]);
    assert!(imported.status.success() && String::from_utf8(imported.stderr).unwrap().contains("from a damaged store"));
}

#[test]
fn damage_in_the_newest_segment_costs_what_was_written_since() {
    let folder = tempfile::tempdir().unwrap();
    let data = import(folder.path(), 2_000);
    damage(&data, "P001600");
    let (_, count) = rescue(&data);
    // What was written at once with it is lost too: 256 KiB.
    assert!((1_600 - 256..=1_600).contains(&count), "{count}");
}

#[test]
fn what_the_journal_still_has_is_not_lost_with_the_tables() {
    let mut broker = Broker::with(&["store.shards=1", "store.segment_size=4MiB"]);
    // Each stop makes a checkpoint.
    for round in 0..3 {
        let mut publisher = broker.v311("p");
        (round * 50..round * 50 + 50).for_each(|n| assert_eq!(publisher.retain(&format!("r/{n}"), payload(n), 1), 0));
        broker.restart();
    }
    broker.terminate();
    damage(&broker.data(), "P000010");
    assert_eq!(rescue(&broker.data()).1, 150);
}

#[test]
fn tables_that_are_gone_are_damage() {
    let mut broker = Broker::with(&["store.shards=1"]);
    let mut publisher = broker.v311("p");
    // So much that the first segments of the journal go.
    (0..40).for_each(|n| assert_eq!(publisher.retain(&format!("r/{n}"), "x".repeat(100_000), 1), 0));
    broker.checkpoint();
    broker.restart();
    broker.v311("p").retain("last", "x", 1);
    broker.checkpoint();
    broker.terminate();
    fs::remove_dir_all(broker.data().join("sled")).unwrap();
    let damage = format!("{:?}", of_type(&parse(&rescue(&broker.data()).0), "damage"));
    assert!(damage.contains("rows are lost"), "{damage}");
}
