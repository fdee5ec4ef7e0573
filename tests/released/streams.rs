//! Streams, dead letters and administrative data.

use crate::archive::{Part, connect, expect_messages, numbered_text, parts, reserve_stored_ports, start_hub};
use crate::sessions;
use crate::support::broker::free_port;
use crate::support::command::{nightjar, run_ok};
use crate::support::{Broker, Client, Connect};
use serde_json::Value;

/// The number of readings in `packed`, and how many of them preceded the first erasure.
const READINGS: usize = 4500;
const EARLY_READINGS: usize = 4300;
const BANNED: u8 = 0x8a;

fn json_lines(broker: &Broker, arguments: &[&str]) -> Vec<Value> {
    broker.ctl(arguments).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Checks that the records have all the fields that the release has reported. They may have gained others.
#[track_caller]
fn assert_same_records(now: &[Value], then: &Value) {
    assert_eq!(now.len(), then.as_array().unwrap().len());
    for (now, then) in now.iter().zip(then.as_array().unwrap()) {
        assert!(then.as_object().unwrap().iter().all(|(field, value)| now[field] == *value), "{then} became {now}");
    }
}

fn check_records(broker: &Broker, filter: &str, recorded: &Value) {
    assert_same_records(&json_lines(broker, &["history", filter, "--format", "jsonl"]), &recorded["stream"]);
    assert_same_records(&json_lines(broker, &["dead-letters", "export", "--all"]), &recorded["dead letters"]);
}

/// `history` has a stream of 3,000 messages whose reader has consumed 100, the dead letters of the removed session
/// `gone`, an account and an API key.
#[test]
fn streams_and_accounts_open() {
    for (part, is_restored) in parts("history", 5).flat_map(|part| [(part, false), (part, true)]) {
        let (address, recorded) = (format!("127.0.0.1:{}", free_port()), part.recorded(".json"));
        let settings = [&*format!("admin.address={address}")];
        let broker = if is_restored { part.restore(&settings) } else { part.open("", &settings) };
        check_records(&broker, "plant/#", &recorded["seen"]);
        let mut reader = connect(&broker, Connect::v5("reader"));
        (100..3000).for_each(|n| drop(reader.expect_payload(numbered_text(n))));
        assert!(broker.ctl(&["account", "list"]).contains("operator1") && broker.ctl(&["audit"]).contains("gone"));
        let mut with_key = nightjar();
        with_key.env("NIGHTJAR_ADMIN_TOKEN", recorded["key"].as_str().unwrap());
        assert!(
            run_ok(with_key.args(["ctl", "stream", "list", "--url", &format!("http://{address}")])).contains("plant")
        );
    }
}

/// `packed` has what protocol 6 has added. `finalized` is the cluster of the release before, upgraded, finalized and
/// then filled in the same way.
#[test]
fn compressed_data_opens_on_the_stored_ports() {
    let ports = reserve_stored_ports();
    for (part, is_restored) in
        parts("packed", 6).chain(parts("finalized", 6)).flat_map(|part| [(part, false), (part, true)])
    {
        let (_hub, mut at_hub) = start_hub(&ports);
        let nodes = match (is_restored, part.name) {
            (true, _) => vec![part.restore(&[])],
            (false, "packed") => vec![part.open("", &[])],
            (false, _) => part.open_cluster(3, &ports),
        };
        check_packed(part, nodes.last().unwrap(), &mut at_hub);
        if part.name == "finalized" {
            sessions::check(&nodes);
        }
    }
}

fn reading(n: usize) -> (String, String) {
    let samples = vec![(n % 10).to_string(); 660].join(", ");
    (format!("meter/{}/reading", n % 50), format!(r#"{{"n": {n}, "unit": "°C", "samples": [{samples}]}}"#))
}

fn readings_of(meters: &[usize]) -> Vec<(String, String)> {
    (0..READINGS).filter(|n| meters.contains(&(n % 50))).map(reading).collect()
}

fn orders(customer: &str) -> Vec<(String, String)> {
    (0..100).map(|n| (format!("order/{customer}",), reading(n).1)).collect()
}

/// A stream has the readings of 50 meters. Those of 1 and 2 are also queued for a session, those of 3 are dead letters,
/// 4 has a reader, 5 is replayed into a session, 6 waits for a bridge, and 8 and the early readings of 9 are erased.
fn check_packed(part: Part, broker: &Broker, at_hub: &mut Client) {
    let session = |id| connect(broker, Connect::v5(id));
    let from_history = |(topic, payload)| (format!("$history/meters/{topic}"), payload);
    expect_messages(&mut session("archive"), &[orders("archive"), readings_of(&[1, 2])].concat());
    expect_messages(
        &mut session("historian"),
        &Vec::from_iter(readings_of(&[4]).into_iter().skip(10).map(from_history)),
    );
    expect_messages(&mut session("replayed"), &readings_of(&[5]));
    expect_messages(at_hub, &readings_of(&[6]));

    let kept = || (0..READINGS).filter(|n| n % 50 != 8 && (n % 50 != 9 || *n >= EARLY_READINGS));
    let mut reader = session("new reader");
    reader.subscribe("$history/meters/meter/#", 1);
    expect_messages(&mut reader, &Vec::from_iter(kept().map(reading).map(from_history)));
    // A query for one topic reads the index.
    for meter in [7, 8, 9] {
        let lines = json_lines(broker, &["history", &format!("meter/{meter}/reading"), "--format", "jsonl"]);
        let offsets = lines.iter().map(|line| line["offset"].as_u64().unwrap() as usize - 1);
        assert!(offsets.eq(kept().filter(|n| n % 50 == meter)), "meter {meter}");
    }
    let recorded = part.recorded(".json");
    check_records(broker, "meter/#", &recorded);
    for (id, letters) in [("closed", orders("closed")), ("retired", readings_of(&[3]))] {
        let mut returned = session(id);
        returned.subscribe(&letters[0].0, 1);
        broker.ctl(&["dead-letters", "replay", "--destination", id]);
        expect_messages(&mut returned, &letters);
    }
    check_administrative_data(broker, &recorded);
}

fn check_administrative_data(broker: &Broker, recorded: &Value) {
    let mut bans = broker.ctl_json(&["ban", "list"]).as_array().unwrap().clone();
    bans.sort_by_key(|ban| ban["value"].to_string());
    assert_same_records(&bans, &recorded["bans"]);
    let codes = ["flooding", "stolen", "repaired", "chatty"].map(|id| Connect::v5(id).open_any(broker).1);
    assert_eq!(codes, [BANNED, BANNED, 0, 0]);
    // The release has stored the second setting as `home_interval`.
    let settings = broker.ctl(&["config"]);
    assert!(["catch_up_rate = 77", "primary_check_interval = \"45s\""].iter().all(|line| settings.contains(line)));
    assert!(broker.ctl(&["account", "list"]).contains("monitor1"));
    assert!(broker.ctl(&["alerts", "webhook", "list"]).contains("chat"));
}
