//! Exports of a stream without a running broker.

use crate::support::{Broker, Publish, prop};
use crate::{back_up, parse_json_lines, run_nightjar_failing, run_nightjar_ok};

#[test]
fn an_exported_stream_equals_its_history() {
    let mut broker = Broker::with(&["streams.plant.topics=plant/#"]);
    let mut publisher = broker.v5("p");
    let text = Publish::new("plant/a", "21.5 °C").qos(2).retain();
    publisher.publish_as(text.prop(prop::content_type("text/plain")).prop(prop::user("room", "attic")));
    publisher.publish("plant/b", [0, 159, 146, 150], 1);
    // More bytes than the export reads at a time.
    for _ in 0..3 {
        publisher.publish("plant/c", "x".repeat(600_000), 1);
    }
    let (file, data) = (broker.scratch().join("backup"), broker.data());
    back_up(&data, &file);
    let history = broker.ctl(&["history", "plant/#", "--format", "jsonl"]);
    assert_eq!(parse_json_lines(&history).len(), 5);
    broker.kill();
    for (option, source) in [("--backup", &file), ("--data", &data)] {
        let export = run_nightjar_ok(&[&"store", &"export", &option, source, &"--stream", &"plant"]);
        assert!(export == history, "{option}: {:?}", export.lines().next());
    }
    assert!(!run_nightjar_ok(&[&"store", &"export", &"--backup", &file]).contains("plant/b"));
    let error = run_nightjar_failing(2, &[&"store", &"export", &"--backup", &file, &"--stream", &"typo"]);
    assert!(error.contains("\"typo\"") && error.contains("\"plant\""), "{error}");
}
