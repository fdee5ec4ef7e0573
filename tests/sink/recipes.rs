//! The recipes of the manual, with payloads in the formats of those devices.

use crate::endpoint::Endpoint;
use crate::servers::TimeSeriesDatabase;
use crate::support::Broker;
use crate::{config_with_listener, wait_for_outcome_counts};
use serde_json::{Value, json};

/// Runs a recipe with another address and without its token, and publishes the messages.
fn run_recipe(name: &str, address: &str, messages: &[(&str, &str)]) {
    let page = std::fs::read_to_string("docs/expressions.md").unwrap();
    let block = page.split_once(&format!("[bridges.{name}]")).unwrap().1.split_once("```").unwrap().0;
    let lines: Vec<_> =
        block.lines().filter(|line| !line.starts_with("address") && !line.starts_with("token")).collect();
    let broker = Broker::configured(
        &config_with_listener(&format!("[bridges.out]\naddress = '{address}'\n{}", lines.join("\n"))),
        &[],
    );
    let mut client = broker.v5("device");
    for (topic, payload) in messages {
        client.publish(topic, *payload, 1);
    }
    assert_eq!(wait_for_outcome_counts(&broker)["dead"], json!({}));
}

/// Runs a recipe against InfluxDB, and returns the stored points.
fn run_influx_recipe(name: &str, messages: &[(&str, &str)]) -> Vec<Vec<Value>> {
    let influx = TimeSeriesDatabase::start_influxdb();
    run_recipe(name, &format!("{}/write?db=plant&u=admin&p=secret", influx.origin), messages);
    serde_json::from_value(influx.query_influxql(&format!("select * from {name}"))).unwrap()
}

#[test]
fn zigbee2mqtt_recipe_stores_only_device_readings() {
    let found = run_influx_recipe(
        "zigbee",
        &[
            ("zigbee2mqtt/bridge/state", r#"{"state":"online"}"#),
            ("zigbee2mqtt/hall/door/availability", r#"{"state":"online"}"#),
            ("zigbee2mqtt/lamp/set", r#"{"state":"ON"}"#),
            ("zigbee2mqtt/lamp/set/color", r#"{"x":1}"#),
            ("zigbee2mqtt/lamp/get/state", r#"{"state":""}"#),
            ("zigbee2mqtt/button/action", "single"),
            ("zigbee2mqtt/hall/door", r#"{"battery":97,"contact":true,"voltage":null,"update":{"state":"idle"}}"#),
        ],
    );
    assert_eq!((found.len(), json!(found[0][1..])), (1, json!([97, true, "hall/door"])));
}

#[test]
fn tasmota_recipe_stores_sensor_values() {
    let sensor = r#"{"Time":"2024-01-01T12:00:00","DS18B20-1":{"Temperature":21.5},"ENERGY":{"Power":[7,8]}}"#;
    let found = run_influx_recipe(
        "tasmota",
        &[("tele/plug/LWT", "Online"), ("tele/plug/SENSOR", sensor), ("tele/plug/SENSOR", "")],
    );
    assert_eq!((found.len(), json!(found[0][1..])), (1, json!([21.5, 7, 8, "plug"])));
}

#[test]
fn weather_recipe_stores_one_point_per_reading() {
    let found = run_influx_recipe(
        "weather",
        &[("weather/roof", r#"{"readings":[{"ts":1700000000,"wind":3},{"ts":1700000900,"wind":4}]}"#)],
    );
    assert_eq!(
        json!(found),
        json!([[1_700_000_000_000_000_000_u64, "roof", 3], [1_700_000_900_000_000_000_u64, "roof", 4]])
    );
}

#[test]
fn chat_recipe_posts_only_escaped_alarms() {
    let endpoint = Endpoint::start(200);
    let topic = r#"plant/","channel":"<!everyone>"#;
    let payloads = [r#"{"temperature":80}"#, r#"{"temperature":"unavailable"}"#, "on", r#"{"temperature":80.5}"#];
    run_recipe("chat", &endpoint.url, &payloads.map(|payload| (topic, payload)));
    let bodies: Vec<_> = endpoint.requests().iter().flat_map(|request| request.messages()).collect();
    assert_eq!(bodies, [json!({"text": r#"plant/","channel":"&lt;!everyone> is at 80.5 °C"#})]);
}
