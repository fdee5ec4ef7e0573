//! `format = "influx"`, against the real servers.

use crate::endpoint::Endpoint;
use crate::servers::TimeSeriesDatabase;
use crate::support::burst::publish_all;
use crate::support::{Broker, Publish, wait_until};
use crate::{
    CONDITION_TIMEOUT, bridge_config, config_with_listener, publish_numbers, start_with_sink, wait_for_bridge_error,
    wait_for_empty_queue, wait_for_outcome_counts,
};
use serde_json::{Value, json};
use std::time::{SystemTime, UNIX_EPOCH};

const PLANT_SINK_SETTINGS: &str =
    "topics = ['plant/# out 1']\nformat = 'influx'\ninflux_topic = 'plant/{line}/{_measurement}'";

/// Publishes messages whose names and values need escaping in the line protocol.
fn publish_special_characters(broker: &Broker) {
    let payload = json!({"a b": {"c,=\"": 1.5}, "time": 2, "note": "x\"\\\ny,z=1 5", "on": true});
    broker.v5("publisher").publish("plant/a, b=\\/odd", payload.to_string(), 1);
}

#[test]
fn check_09_a_point_has_the_same_time_when_it_is_sent_again() {
    let endpoint = Endpoint::start(503);
    let tables = bridge_config(&endpoint.url, &format!("{PLANT_SINK_SETTINGS}\ntoken_file = '{{folder}}/token'"));
    let mut broker = Broker::configured(&config_with_listener(&tables), &[("token", "abc\n")]);
    broker.v5("publisher").publish("plant/line 1/temp", "21", 1);
    endpoint.wait_for_requests(2);
    broker.crash();
    endpoint.set_response_status(200);
    wait_for_empty_queue(&broker);
    let requests = endpoint.requests();
    let time: u128 =
        requests[0].body_text().strip_prefix(r"temp,line=line\ 1 value=21 ").unwrap().trim_end().parse().unwrap();
    assert!(
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos().abs_diff(time) < CONDITION_TIMEOUT.as_nanos()
    );
    assert!(requests.iter().all(|request| request.body == requests[0].body), "{requests:?}");
    assert_eq!(requests[0].headers["authorization"], "Token abc");
}

#[test]
fn influxdb_stores_every_point() {
    let influx = TimeSeriesDatabase::start_influxdb();
    let lines = format!("{PLANT_SINK_SETTINGS}\nusername = 'admin'\npassword = 'wrong'");
    let broker = start_with_sink(&format!("{}/write?db=other", influx.origin), &lines);
    let mut client = broker.v5("burst");
    publish_all(&mut client, (0..3_000).map(|number| Publish::new("plant/line 1/temp", number.to_string())));
    wait_for_bridge_error(&broker, "HTTP 401");
    broker.ctl(&["bridge", "set", "out", "password=secret"]);
    wait_for_bridge_error(&broker, "database not found");
    broker.ctl(&["bridge", "set", "out", &format!("address={}/write?db=plant", influx.origin)]);
    wait_for_empty_queue(&broker);
    publish_special_characters(&broker);
    // Two of these payloads cause type conflicts, and two have no fields.
    for payload in [r#"{"value":"a"}"#, r#"{"value":"b"}"#, "{}", "", "offline"] {
        client.publish("plant/line 1/temp", payload, 1);
    }
    client.publish("plant/unmatched", "1e300", 1);
    let account = wait_for_outcome_counts(&broker);
    assert_eq!((&account["dead"], &account["discarded"]), (&json!({}), &json!({"no_values": 2})));
    let row = |query| json!(influx.query_influxql(query)[0].as_array().expect(query)[1..]);
    assert_eq!(row("select count(value), sum(value) from temp where line = 'line 1'"), json!([3_000, 4_498_500]));
    assert_eq!(row("select count(value_string) from temp"), json!([2]));
    assert_eq!(row("select text from temp"), json!(["offline"]));
    assert_eq!(row("select topic, value from mqtt"), json!(["plant/unmatched", 1e300]));
    let expected = json!([1.5, "a, b=_", "x\"\\\\ny,z=1 5", true, 2]);
    assert_eq!(row(r#"select "a b_c,=_", line, note, "on", time_ from odd"#), expected);
}

#[test]
fn victoria_metrics_stores_the_numbers() {
    let server = TimeSeriesDatabase::start_victoria_metrics();
    let broker = start_with_sink(&format!("{}/api/v2/write?org=home&bucket=plant", server.origin), PLANT_SINK_SETTINGS);
    broker.v5("publisher").publish("plant/line 1/temp", "21", 1);
    publish_special_characters(&broker);
    wait_for_empty_queue(&broker);
    let expected = [
        json!(["temp_value", "line 1", [21]]),
        json!(["odd_a b_c,=_", "a, b=_", [1.5]]),
        json!(["odd_time_", "a, b=_", [2]]),
    ];
    wait_until("the series can be read", CONDITION_TIMEOUT, || {
        server.post_form("/internal/force_flush", "");
        let export = server.post_form("/api/v1/export", r#"match[]={line!=""}"#).unwrap();
        let series = export.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let found: Vec<_> =
            series.map(|one| json!([one["metric"]["__name__"], one["metric"]["line"], one["values"]])).collect();
        expected.iter().all(|series| found.contains(series))
    });
}

#[test]
fn reported_line_numbers_isolate_rejected_points_without_bisection() {
    let endpoint = Endpoint::start(200);
    endpoint.set_response_script(|request| {
        let bad = (1..).zip(request.body_text().lines()).filter(|(_, line)| line.contains("7 1"));
        let data: Vec<_> = bad.map(|(number, _)| json!({"line_number": number, "error_message": "too old"})).collect();
        (if data.is_empty() { 200 } else { 400 }, json!({"error": "partial write", "data": data}).to_string())
    });
    let broker = start_with_sink(&endpoint.url, "format = 'influx'\nmode = 'paused'");
    publish_numbers(&broker, 0..100);
    broker.ctl(&["bridge", "resume", "out"]);
    assert_eq!(wait_for_outcome_counts(&broker)["dead"], json!({"rejected": 10}));
    assert_eq!(
        Vec::from_iter(endpoint.requests().iter().map(|request| request.body_text().lines().count())),
        [100, 90]
    );
}

#[test]
#[ignore = "needs Java: make test-kafka"]
fn questdb_stores_each_reading_once() {
    let server = TimeSeriesDatabase::start_questdb();
    let broker =
        start_with_sink(&format!("{}/write", server.origin), &format!("{PLANT_SINK_SETTINGS}\nmode = 'paused'"));
    for payload in [r#"{"v":"a"}"#, r#"{"v":1,"PM2.5":2}"#, r#"{"PM2.5":"off","timestamp":3}"#] {
        broker.v5("publisher").publish("plant/1/a:b", payload, 1);
    }
    broker.ctl(&["bridge", "resume", "out"]);
    assert_eq!(wait_for_outcome_counts(&broker)["delivered"], 3);
    wait_until("the rows can be read", CONDITION_TIMEOUT, || {
        let result = server.post_form("/exec?query=select+v,v_float,PM2_5,PM2_5_string,timestamp_+from+a_b", "");
        let expected = r#"[["a",null,null,null,null],[null,1.0,2.0,null,null],[null,null,null,"off",3.0]]"#;
        result.is_some_and(|result| result.contains(expected))
    });
}
