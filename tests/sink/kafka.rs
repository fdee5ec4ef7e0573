//! The Kafka sink, against Apache Kafka.

use crate::kafka_server::{Kafka, values_with_key};
use crate::support::burst::publish_all;
use crate::support::{Broker, Publish, prop};
use crate::{
    assert_bridge_test, bridge_config, config_with_listener, publish_numbers, start_with_sink, wait_for_bridge_error,
    wait_for_outcome_counts,
};
use serde_json::json;

#[test]
#[ignore = "needs Java: make test-kafka"]
fn records_keep_their_order_and_properties_through_outages() {
    let mut kafka = Kafka::start(1, "auto.create.topics.enable=false\nmessage.max.bytes=20000");
    let mut broker = start_with_sink(&kafka.url("plant"), "");
    let key = |number: usize| format!("t/é{}", "x".repeat(number % 30));
    let mut messages: Vec<_> = (0..3_000).map(|number| Publish::new(&key(number), number.to_string())).collect();
    messages.insert(1_500, Publish::new(&key(0), "x".repeat(30_000)));
    publish_all(&mut broker.v5("publisher"), messages);
    wait_for_bridge_error(&broker, "create the topic");
    broker.crash();
    kafka.run_tool("create plant 7 1");
    assert_eq!(wait_for_outcome_counts(&broker)["dead"], json!({"too_large": 1}));

    kafka.kill(0);
    let properties = [prop::user("a", "1"), prop::user("a", "2"), prop::user("mqtt-id", "x")];
    broker.v5("publisher").publish_as(properties.into_iter().fold(Publish::new("t/p", "").qos(1), Publish::prop));
    wait_for_bridge_error(&broker, "refused");
    kafka.start_again(0);
    assert_eq!(wait_for_outcome_counts(&broker)["delivered"], 3_001);

    broker.ctl(&["bridge", "set", "out", "kafka_key=payload.id", "each=payload.all", "time=item.t", "body=item.v"]);
    for time in [4_000_000_000_u64, 1_700_000_000] {
        let payload = json!({"id": 7, "all": [{"t": time, "v": 1}, {"t": time - 60, "v": 2}]});
        broker.v5("publisher").publish("t/a", payload.to_string(), 1);
    }
    assert_eq!(wait_for_outcome_counts(&broker)["dead"], json!({"too_large": 1, "rejected": 1}));

    let records = kafka.run_tool("read plant");
    for first in 0..30 {
        assert_eq!(values_with_key(&records, &key(first)), Vec::from_iter((first..3_000).step_by(30)));
    }
    let headers = records.iter().find(|record| record["key"] == "t/p").unwrap()["headers"].as_array().unwrap();
    assert!(headers[0].as_str().unwrap().starts_with("mqtt-id=msg_"));
    assert_eq!(headers[1..], ["mqtt-topic=t/p", "mqtt-user-a=1", "mqtt-user-a=2", "mqtt-user-mqtt-id=x"]);
    let times: Vec<_> =
        records.iter().filter(|record| record["key"] == "7").map(|record| record["time"].clone()).collect();
    assert_eq!(times, [1_700_000_000_000_u64, 1_699_999_940_000]);
    assert_eq!(values_with_key(&records, "7"), [1, 2]);
}

#[test]
#[ignore = "needs Java: make test-kafka"]
fn tls_sasl_compression_and_quotas_work() {
    let kafka = Kafka::start(1, "quota.window.num=2");
    let lines =
        "ca = '{folder}/ca'\nusername = 'plant'\npassword = 's3cret'\nsasl_mechanism = 'PLAIN'\nmode = 'paused'";
    let tables = bridge_config(&kafka.secure_url("plant"), lines);
    let broker = Broker::configured(&config_with_listener(&tables), &[("ca", &kafka.authority.certificate())]);
    assert_bridge_test(&broker, &[], false, "create the topic");
    assert_bridge_test(&broker, &["ca=system"], false, "`ca`");
    assert_bridge_test(
        &broker,
        &["username=none", "password=none", "sasl_mechanism=none"],
        false,
        "set sasl_mechanism",
    );
    let without_tls = format!("address={}", kafka.secure_url("plant").replace("kafkas", "kafka"));
    assert_bridge_test(&broker, &[&without_tls, "ca=system"], false, "kafkas://");
    for (round, (sasl, compression)) in
        (0..).zip([("PLAIN", "gzip"), ("SCRAM-SHA-256", "lz4"), ("SCRAM-SHA-512", "snappy")])
    {
        let settings = [format!("sasl_mechanism={sasl}"), format!("compression={compression}")];
        broker.ctl(&["bridge", "set", "out", "mode=running", &settings[0], &settings[1]]);
        assert_bridge_test(&broker, &["password=wrong"], false, "check username, the password");
        publish_numbers(&broker, round * 100..round * 100 + 100);
        wait_for_outcome_counts(&broker);
        assert_bridge_test(&broker, &["--topic", "t/n", "--message", "0"], true, "key: t/n\n");
    }
    assert_bridge_test(&broker, &["--topic", "t/n", "--message", "300", "--send"], true, "accepted the message");
    // Each batch exceeds the quota, so Kafka throttles every response.
    kafka.run_tool("quota nightjar-out 30000");
    broker.ctl(&["bridge", "set", "out", "compression=none", "mode=paused"]);
    publish_numbers(&broker, 301..2_301);
    broker.ctl(&["bridge", "resume", "out"]);
    wait_for_outcome_counts(&broker);
    assert_eq!(values_with_key(&kafka.run_tool("read plant"), "t/n"), Vec::from_iter(0..2_301));
}

#[test]
#[ignore = "needs Java: make test-kafka"]
fn requests_adapt_to_the_limits_and_records_can_have_the_send_time() {
    let kafka = Kafka::start(1, "socket.request.max.bytes=100000");
    kafka.run_tool("create plant 1 1");
    kafka.run_tool("set plant/max.message.bytes 10");
    let broker = start_with_sink(&kafka.url("plant"), "");
    publish_numbers(&broker, 0..10);
    assert_eq!(wait_for_bridge_error(&broker, "rejects every message")["queue"]["messages"], 10);
    broker.ctl(&["bridge", "pause", "out"]);
    kafka.run_tool("set plant/max.message.bytes 30000");
    // Kafka closes the connection at this message.
    broker.v5("publisher").publish("t/n", "x".repeat(200_000), 1);
    publish_numbers(&broker, 10..2_000);
    broker.ctl(&["bridge", "resume", "out"]);
    assert_eq!(wait_for_outcome_counts(&broker)["dead"], json!({"rejected": 1}));

    broker.ctl(&["bridge", "set", "out", "each=payload", "time=1000000000 + item", "kafka_timestamp=send"]);
    broker.v5("publisher").publish("t/each", json!(Vec::from_iter(0..3_000)).to_string(), 1);
    assert_eq!(wait_for_outcome_counts(&broker)["delivered"], 2_001);
    let records = kafka.run_tool("read plant");
    assert_eq!(values_with_key(&records, "t/n"), Vec::from_iter(0..2_000));
    assert_eq!(values_with_key(&records, "t/each"), Vec::from_iter(0..3_000));
    for (index, record) in records[2_000..].iter().enumerate() {
        assert!(record["headers"][0].as_str().unwrap().ends_with(&format!(".{index}")), "{record}");
        assert!(record["headers"].to_string().contains("mqtt-time=2001-09-09"), "{record}");
        assert!(record["time"].as_u64() >= records[0]["time"].as_u64(), "{record}");
    }
}
