//! Damaged files in a used store, with a trimmed journal and thousands of rows. Each kind of damage is applied to each
//! file in turn. The broker must either keep all data or report the damage.

use crate::support::command::nightjar;
use crate::support::{Broker, Connect, Read, copy_directory, list_files, secs, wait_until};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

const BROKER_SETTINGS: &[&str] =
    &["store.segment_size=128KiB", "store.checkpoint_interval=30ms", "store.shards=4", "store.reserve=64KiB"];

const QUEUED_MESSAGE_COUNT: usize = 1500;
const RETAINED_MESSAGE_COUNT: usize = 300;

#[derive(Clone, Copy, Debug)]
enum Damage {
    /// Zeroes the whole file, and keeps its length.
    Zeros,
    TruncatedToHalf,
    Empty,
    /// Zeroes 4 KiB in the middle of the file, like a lost write.
    Hole,
}

#[test]
fn damaged_file_is_reported_or_repaired_after_a_clean_stop() {
    damage_each_file("damage after a stop", Broker::terminate);
}

#[test]
fn damaged_file_is_reported_or_repaired_after_sigkill() {
    damage_each_file("damage after SIGKILL", Broker::kill);
}

fn damage_each_file(test: &str, end: fn(&mut Broker)) {
    let mut broker = Broker::with(BROKER_SETTINGS);
    fill_store(&broker);
    end(&mut broker);
    let intact = broker.scratch().join("whole");
    copy_directory(&broker.data(), &intact);
    let (mut refused, mut complete) = (0, 0);
    let mut silent = Vec::new();
    for file in list_files(&intact) {
        for damage in [Damage::Zeros, Damage::TruncatedToHalf, Damage::Empty, Damage::Hole] {
            fs::remove_dir_all(broker.data()).unwrap();
            copy_directory(&intact, &broker.data());
            if !damage_file(&broker.data().join(&file), damage) {
                continue;
            }
            let case = format!("{damage:?} {}", file.display());
            if try_start(&mut broker) {
                complete += 1;
                if let Err(lost) = check_stored_messages(&broker) {
                    silent.push(format!("{case}: {lost}"));
                }
                broker.kill();
            } else {
                refused += 1;
                recover_from_damage(&mut broker, &file, &case);
            }
        }
    }
    println!("{test}: {refused} refused, {complete} started, silently lost: {silent:#?}");
    assert!(silent.is_empty(), "{test}");
    assert!(refused > 4, "{test}: too few kinds of damage were detected");
}

/// Stores queued and retained messages, and keeps writing until the journal is trimmed.
fn fill_store(broker: &Broker) {
    let mut s = Connect::v311("kept").persistent().open(broker);
    s.subscribe("q", 1);
    s.disconnect();
    let mut p = broker.v311("p");
    for n in 0..RETAINED_MESSAGE_COUNT {
        p.retain(&format!("r/{n}"), format!("{n}.{}", "r".repeat(n % 50 * 20)), 1);
    }
    for n in 0..QUEUED_MESSAGE_COUNT {
        // A few messages are large enough to span several rows.
        let width = if n % 700 == 7 { 50_000 } else { n % 30 * 10 };
        p.publish("q", format!("{n}.{}", "q".repeat(width)), 1);
    }
    wait_until("the journal is trimmed", secs(20), || {
        p.publish("r/churn", "c".repeat(1000), 1);
        p.retain("r/0", format!("0.{}", "r".repeat(1000)), 1);
        !broker.data().join("journal-0000000000000001").exists()
    });
    p.disconnect();
}

fn check_stored_messages(broker: &Broker) -> Result<(), String> {
    let Some(mut s) = Connect::v311("kept").persistent().try_open(broker.port(), secs(10)) else {
        return Err("no CONNACK for the session".into());
    };
    if !s.session_present {
        return Err("session present = 0".into());
    }
    let mut next = 0;
    while next < QUEUED_MESSAGE_COUNT {
        match s.read_packet(secs(5)) {
            Read::Packet(crate::support::Packet::Publish(m)) if sequence_number(&m.text()) == next => next += 1,
            other => {
                return Err(format!("message {next} of the queue is not there: {}", abbreviate_read_result(&other)));
            }
        }
    }
    let mut r = broker.v311("r");
    r.subscribe("r/#", 0);
    let mut seen = BTreeSet::new();
    while seen.len() < RETAINED_MESSAGE_COUNT {
        match r.read_packet(secs(5)) {
            Read::Packet(crate::support::Packet::Publish(m)) => seen.insert(sequence_number(&m.text())),
            other => {
                return Err(format!(
                    "{} retained of {RETAINED_MESSAGE_COUNT} are there, then {}",
                    seen.len(),
                    abbreviate_read_result(&other)
                ));
            }
        };
    }
    Ok(())
}

fn sequence_number(text: &str) -> usize {
    text.split('.').next().unwrap().parse().unwrap_or(usize::MAX)
}

fn abbreviate_read_result(read: &Read) -> String {
    format!("{read:?}").chars().take(120).collect()
}

/// Starts the broker. Returns true if it serves clients, and false if it exits.
fn try_start(broker: &mut Broker) -> bool {
    broker.launch();
    let mut serves = false;
    wait_until("the broker serves or ends", secs(60), || {
        serves = Connect::v311("probe").try_open(broker.port(), secs(2)).is_some();
        serves || !broker.is_running()
    });
    serves
}

/// Checks that the broker exits with code 3 and names the file and both recovery commands, and that these commands
/// work.
fn recover_from_damage(broker: &mut Broker, file: &Path, case: &str) {
    assert_eq!(broker.wait_exit(secs(1)).code(), Some(3), "{case}: exit code");
    let log = broker.log();
    let line = log.lines().rev().find(|line| line.contains("damaged")).unwrap_or_default();
    let first = file.components().next().unwrap().as_os_str().to_string_lossy();
    for part in [&*first, "nightjar store export", "nightjar store set-aside"] {
        assert!(line.contains(part), "{case}: the line must have {part:?}: {line}");
    }
    let run = |verb: &str| {
        let mut command = nightjar();
        let output = command.args(["store", verb, "--data"]).arg(broker.data()).output().unwrap();
        assert_eq!(output.status.code(), Some(0), "{case}: {verb}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let exported = run("export");
    let last = exported.lines().last().unwrap_or_default();
    assert!(last.starts_with(r#"{"type":"end""#), "{case}: the export is incomplete");
    // A zeroed database file looks like empty tables, so the export can report only damage to the journal.
    assert!(
        !first.starts_with("journal") || exported.contains(r#""type":"damage""#),
        "{case}: the export says what is damaged"
    );
    assert!(exported.lines().count() > 3, "{case}: nothing was exported");
    let command_output = run("set-aside");
    let aside = PathBuf::from(command_output.trim().rsplit(" is now ").next().unwrap());
    assert!(
        aside.join(file).exists() && !broker.data().exists(),
        "{case}: the damaged copy must be kept: {command_output}"
    );
    fs::create_dir_all(broker.data()).unwrap();
    fs::remove_dir_all(aside).unwrap();
}

/// Returns false if this damage does not change the file.
fn damage_file(path: &Path, damage: Damage) -> bool {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let before = fs::read(path).unwrap();
    let length = before.len() as u64;
    match damage {
        Damage::Zeros => file.write_all_at(&vec![0; before.len()], 0).unwrap(),
        Damage::TruncatedToHalf => file.set_len(length / 2).unwrap(),
        Damage::Empty => file.set_len(0).unwrap(),
        Damage::Hole => {
            let hole = before.len().min(4096);
            file.write_all_at(&vec![0; hole], (length - hole as u64) / 2 / 4096 * 4096).unwrap();
        }
    }
    fs::read(path).unwrap() != before
}

/// The broker truncates an incomplete record at the end of the journal, and loses nothing before it.
#[test]
fn damaged_torn_tail_is_repaired_automatically() {
    let mut broker = Broker::with(&["store.checkpoint_interval=1h", "store.shards=1"]);
    let mut s = Connect::v311("kept").persistent().open(&broker);
    s.subscribe("q", 1);
    s.disconnect();
    let mut p = broker.v311("p");
    for n in 0..100 {
        p.publish("q", n.to_string(), 1);
    }
    broker.kill();
    // A kill or a power cut during a write leaves only the first bytes of a record.
    let journal = broker.data().join("journal-0000000000000001");
    let content = fs::read(&journal).unwrap();
    let last = content.windows(4).rposition(|window| window == b"NJR1").expect("a record begins with this");
    let end = last + 32 + u32::from_le_bytes(content[last + 4..last + 8].try_into().unwrap()) as usize;
    let mut next = content[last..end].to_vec();
    next[16] += 1;
    let file = File::options().write(true).open(&journal).unwrap();
    file.write_all_at(&next[..next.len() / 2], end as u64).unwrap();
    broker.start_again();
    let mut s = Connect::v311("kept").persistent().open(&broker);
    assert!(s.session_present);
    for n in 0..100 {
        s.expect_payload(n.to_string());
    }
    s.expect_nothing();
}
