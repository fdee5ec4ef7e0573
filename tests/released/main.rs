//! Compatibility with earlier releases: their data directories open without loss, and their interfaces still exist.
//!
//! Each release has a data directory left by `kill -9` and a list of its interfaces. Both files are named after its
//! commit.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use nightjar_test_support as support;
use std::collections::{BTreeSet, HashMap};
use std::process::Command;
use support::command::{nightjar, run_ok};
use support::{Broker, Connect, Packet, Read, secs, wait_until};

const RELEASE_COMMITS: [&str; 2] = ["05fe04b", "5e8adba"];

fn release_file(release: &str, ending: &str) -> String {
    format!("tests/released/{release}.{ending}")
}

/// The topic and payload of message `n` of the 300 queued ones, which alternate between QoS 1 and 2.
fn queued_message(n: usize) -> (String, String) {
    let rest = if n % 50 == 7 { "ä".repeat(9000) } else { "x".repeat(n % 90) };
    (format!("queue/{}", n % 7), format!("{n} {rest}"))
}

#[test]
fn data_directories_of_all_releases_can_be_opened() {
    RELEASE_COMMITS.into_iter().for_each(|release| check_stored_data(&start_on_release_data(release)));
}

#[test]
fn data_directories_of_all_releases_can_be_backed_up_and_restored() {
    for release in RELEASE_COMMITS {
        let mut broker = start_on_release_data(release);
        let file = broker.scratch().join("backup");
        wait_until("the admin API is open", secs(10), || broker.data().join("admin.sock").exists());
        run_nightjar(&["ctl", "--data", broker.data().to_str().unwrap(), "backup", file.to_str().unwrap()]);
        broker.kill();
        let mut restored = Broker::prepare(&["session.expiry_v3=unlimited"]);
        run_nightjar(&["store", "restore", file.to_str().unwrap(), "--data", restored.data().to_str().unwrap()]);
        restored.start_again();
        check_stored_data(&restored);
    }
}

fn start_on_release_data(release: &str) -> Broker {
    let mut broker = Broker::prepare(&["session.expiry_v3=unlimited"]);
    let unpacked = Command::new("tar")
        .args(["-xzf", &release_file(release, "tar.gz"), "-C"])
        .arg(broker.scratch())
        .status()
        .unwrap();
    assert!(unpacked.success());
    broker.start_again();
    broker
}

fn check_stored_data(broker: &Broker) {
    let mut session = Connect::v311("old").clean(false).open(broker);
    assert!(session.session_present);
    let mut received = [Vec::new(), Vec::new()];
    for _ in 0..300 {
        let message = session.expect_publish();
        let text = String::from_utf8(message.payload).unwrap();
        received[usize::from(message.qos) - 1].push((message.topic, text));
    }
    for (qos, received) in received.into_iter().enumerate() {
        let sent: Vec<_> = (0..300).filter(|n| n % 2 == qos).map(queued_message).collect();
        assert!(received == sent, "the queue at QoS {} is another", qos + 1);
    }

    let mut jobs = BTreeSet::new();
    for worker in ["worker1", "worker2"] {
        let mut worker = Connect::v5(worker).clean(false).expiry(3600).open(broker);
        assert!(worker.session_present);
        while let Read::Packet(packet) = worker.read_packet(secs(1)) {
            if let Packet::Publish(job) = packet {
                jobs.insert(String::from_utf8(job.payload).unwrap());
            }
        }
    }
    assert_eq!(jobs, (0..40).map(|n| format!("job {n}")).collect());

    let mut reader = broker.v5("reader");
    reader.subscribe("kept/#", 0);
    let mut kept = BTreeSet::new();
    while let Read::Packet(packet) = reader.read_packet(secs(1)) {
        if let Packet::Publish(message) = packet {
            kept.insert(message.topic);
        }
    }
    let deleted = 3;
    let mut expected: BTreeSet<String> =
        (0..200).filter(|n| *n != deleted).map(|n| format!("kept/{}/{n}", n % 20)).collect();
    expected.extend(["kept/binary", "kept/large", "kept/will"].map(str::to_owned));
    assert_eq!(kept, expected);
}

fn run_nightjar(arguments: &[&str]) -> String {
    run_ok(nightjar().args(arguments))
}

#[test]
fn interfaces_of_all_releases_still_exist() {
    let settings = run_nightjar(&["config-docs"]);
    let metrics = run_nightjar(&["config-docs", "--metrics"]);
    let document = nightjar::admin::document();
    let mut helps = HashMap::new();
    let mut has_command = |name: &str| {
        let (command, last) = name.rsplit_once(' ').unwrap_or(("", name));
        let help = helps.entry(command.to_owned()).or_insert_with(|| {
            let words: Vec<&str> = command.split(' ').filter(|word| !word.is_empty()).chain(["--help"]).collect();
            run_nightjar(&words)
        });
        help.split(|c: char| !(c.is_ascii_alphanumeric() || c == '-')).any(|word| word == last)
    };
    let names: String = RELEASE_COMMITS
        .into_iter()
        .map(|release| std::fs::read_to_string(release_file(release, "txt")).unwrap())
        .collect();
    let (mut missing_items, mut seen) = (Vec::new(), 0);
    for line in names.lines().filter(|line| !line.starts_with('#')) {
        let (kind, name) = line.split_once(' ').unwrap();
        seen += 1;
        let is_present = match kind {
            // A current name is a heading, and an older name is listed in bold.
            "setting" => settings.contains(&format!("### `{name}`\n")) || settings.contains(&format!("**`{name}`**")),
            "metric" => metrics.contains(&format!("`{name}`")),
            "route" => {
                let (method, path) = name.split_once(' ').unwrap();
                document["paths"][path][method.to_lowercase()].is_object()
            }
            "command" => has_command(name),
            other => panic!("{other} is no kind of name"),
        };
        if !is_present {
            missing_items.push(line);
        }
    }
    assert!(seen > 700, "{seen}");
    assert!(missing_items.is_empty(), "{missing_items:#?}");
}
