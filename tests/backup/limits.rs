//! Limits for messages that do not arrive over MQTT.

use crate::support::{Broker, secs, wait_until};
use crate::{lines_of_type, parse_json_lines, run_nightjar, run_nightjar_failing, run_nightjar_ok, write_lines};
use serde_json::json;

#[test]
fn an_import_applies_the_topic_limits() {
    let directory = tempfile::tempdir().unwrap();
    let (file, data) = (directory.path().join("lines"), directory.path().join("data"));
    let topic = "a/".repeat(128) + "a";
    write_lines(
        &file,
        [
            json!({"type": "retained", "topic": topic, "payload": "x"}),
            json!({"type": "session", "client_id": "c", "will": {"topic": topic}}),
            json!({"type": "subscription", "client_id": "c", "filter": format!("$share/g/{topic}")}),
            json!({"type": "queued", "client_id": "c", "topic": topic, "qos": 1}),
        ],
    );
    let text = run_nightjar_failing(2, &[&"store", &"import", &file, &"--data", &data]);
    assert_eq!(text.matches("at most 128 levels (mqtt.max_topic_levels), found 129").count(), 4, "{text}");
    let text = run_nightjar_failing(2, &[&"store", &"import", &file, &"--data", &data, &"--max-topic-length=256"]);
    assert_eq!(text.matches("at most 256 bytes").count(), 4, "{text}");
    assert!(!data.exists());
    run_nightjar_ok(&[&"store", &"import", &file, &"--data", &data, &"--max-topic-levels=129"]);
}

#[test]
fn long_lines_are_imported_completely() {
    let directory = tempfile::tempdir().unwrap();
    let (file, data) = (directory.path().join("lines"), directory.path().join("data"));
    let payload = "\",".repeat(1 << 20);
    write_lines(&file, ["a", "b"].map(|topic| json!({"type": "retained", "topic": topic, "payload": payload})));
    run_nightjar_ok(&[&"store", &"import", &file, &"--data", &data]);
    let lines = parse_json_lines(&run_nightjar_ok(&[&"store", &"export", &"--data", &data]));
    assert_eq!(lines_of_type(&lines, "retained").iter().filter(|line| line["payload"] == payload).count(), 2);
}

#[test]
fn http_publish_applies_the_topic_limits() {
    let broker = Broker::with(&["mqtt.max_topic_levels=2", "mqtt.max_topic_length=5"]);
    let data = broker.data();
    wait_until("the admin API is open", secs(10), || data.join("admin.sock").exists());
    run_nightjar_ok(&[&"ctl", &"--data", &data, &"publish", &"ab/cd", &"x"]);
    for (topic, setting) in [("a/b/c", "mqtt.max_topic_levels"), ("abcdef", "mqtt.max_topic_length")] {
        let output = run_nightjar(&[&"ctl", &"--data", &data, &"publish", &topic, &"x"]);
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(setting), "{output:?}");
    }
}
