//! A replay from a stream restores the rows that a database has lost.

use crate::servers::Postgres;
use crate::support::burst::publish_all;
use crate::support::{Broker, Publish};
use crate::{bridge_config, config_with_listener, wait_for_empty_queue};
use serde_json::Value;

/// Together with the messages on the other topic, a period has fewer than 1,000 messages. If more were published in one
/// millisecond, their timestamps would spill into the next millisecond.
const MESSAGES_PER_PERIOD: usize = 450;

/// Builds test messages that vary in payload type, topic and RETAIN flag.
fn build_test_message(period: usize, number: usize) -> Publish {
    let payload = match number % 4 {
        0 => format!(r#"{{"period":{period},"v":{number}.5}}"#).into_bytes(),
        1 => format!("text {number}").into_bytes(),
        2 => vec![0, 0xff, number as u8],
        // These rows differ only in their time.
        _ => b"21.5".to_vec(),
    };
    Publish { retain: number.is_multiple_of(7), ..Publish::new(&format!("t/{period}/{}", number % 3), payload) }
}

/// Writes three periods, deletes the second, and replays it. Returns all rows before the deletion and after the replay.
fn delete_and_replay(shards: u16) -> [Vec<String>; 2] {
    let database = Postgres::start();
    let sink = bridge_config(&database.url(), "table = 'mqtt'");
    // With three shards, this name puts the stream in another shard than the sink's queue.
    let config = config_with_listener(&format!("{sink}[streams.recent]\ntopics = ['t/#', 'other']\n"));
    let broker = Broker::configured_with(&config, &[], &[&format!("store.shards={shards}")]);
    for period in 0..3 {
        // The stream's offsets must differ from the positions in the sink's queue.
        let with_other = |number| [build_test_message(period, number), Publish::new("other", "not for the sink")];
        let messages = (0..MESSAGES_PER_PERIOD).flat_map(with_other);
        assert_eq!(publish_all(&mut broker.v5("publisher"), messages), 0);
        // This wait also ensures that two periods do not share a millisecond.
        wait_for_empty_queue(&broker);
    }
    // Each row begins with its time, which always has six decimals.
    let query = "select to_char(time, 'YYYY-MM-DD HH24:MI:SS.US'), to_jsonb(mqtt) - 'time' from mqtt order by 1, 2";
    let rows = || database.query(query).lines().map(str::to_owned).collect::<Vec<_>>();
    let original = rows();
    assert_eq!(original.len(), 3 * MESSAGES_PER_PERIOD);
    let [from, to] = [1, 2].map(|period| {
        let time = r#"to_char(min(time) at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.MS"Z"')"#;
        database.query(&format!("select {time} from mqtt where topic like 't/{period}/%'"))
    });
    database.query(&format!("delete from mqtt where time >= '{from}' and time < '{to}'"));
    assert_eq!(rows().len(), 2 * MESSAGES_PER_PERIOD);

    let output = broker.ctl(&["--json", "replay", "start", "out", "t/#", "--from", &from, "--to", &to, "--yes"]);
    let replay: Value = serde_json::from_str(&output).unwrap();
    assert!(replay["state"] == "finished" && replay["queued"] == MESSAGES_PER_PERIOD, "{replay}");
    wait_for_empty_queue(&broker);
    [original, rows()]
}

#[track_caller]
fn assert_same_rows(original: &[String], restored: &[String]) {
    assert_eq!(original.iter().zip(restored).find(|(original, restored)| original != restored), None);
    assert_eq!(restored.len(), original.len());
}

#[test]
fn a_replayed_period_restores_identical_rows() {
    let [original, restored] = delete_and_replay(1);
    assert_same_rows(&original, &restored);
}

#[test]
fn with_several_shards_replayed_rows_differ_only_below_a_millisecond() {
    let [original, restored] = delete_and_replay(3).map(|rows| {
        let truncate = |row: &String| {
            let (time, rest) = row.split_once('|').unwrap();
            format!("{}|{rest}", &time[..time.len() - 3])
        };
        let mut rows: Vec<_> = rows.iter().map(truncate).collect();
        rows.sort();
        rows
    });
    assert_same_rows(&original, &restored);
}
